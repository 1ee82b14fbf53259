//! authentik's outposts, which serve one path of each protected host from their own namespace.
//!
//! An owner whose route sends requests to a Service of that namespace, as for authentication, thereby allows it this path and no other.

use std::sync::Arc;

use serde_json::Value;

use crate::builder::Builder;
use crate::objects::Kind;
use crate::owners;
use crate::references::Named;
use crate::table::{Host, PathMatch};

const PATH: &str = "/outpost.goauthentik.io";
/// Namespaces that one route allows the path.
const GUESTS_MAX: usize = 8;

/// Whether an object has only paths of an outpost.
pub(super) fn has_only<'a>(mut paths: impl Iterator<Item = &'a str>) -> bool {
    let is_below = |path: &str| path.starts_with(PATH);
    paths.next().is_some_and(is_below) && paths.all(is_below)
}

pub(crate) fn covers(path: &PathMatch) -> bool {
    !matches!(path, PathMatch::Regex(_)) && path.text().starts_with(PATH)
}

/// [`owners::shared_with`], and an entry for the outposts of each other namespace among the `references`.
pub(super) fn shares(namespace: &str, object: &Value, references: &Named) -> Arc<[String]> {
    let services = references.iter().filter(|(it, _)| it.kind == Kind::Service && it.name.namespace != namespace);
    let mut guests: Vec<String> = services.map(|(service, _)| entry(&service.name.namespace)).collect();
    guests.dedup();
    owners::shared_with(object).into_iter().chain(guests.into_iter().take(GUESTS_MAX)).collect()
}

/// Whether the builder's object may use a host, if only as an outpost. The error is a message for users.
pub(super) fn check(builder: &mut Builder<'_>, host: &Host, is_outpost: bool) -> Result<(), String> {
    let checked = builder.owners.check(builder.id.namespace(), host);
    let is_guest = || builder.owners.of(host).is_some_and(|owner| owner.permits(&entry(builder.id.namespace())));
    if checked.is_err() && is_outpost && is_guest() {
        builder.outposts.insert(host.clone());
        return Ok(());
    }
    checked
}

/// No namespace has such a name.
pub(crate) fn entry(namespace: &str) -> String {
    format!("{namespace}{PATH}")
}
