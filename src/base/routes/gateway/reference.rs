//! References to Services and Secrets, and the ReferenceGrants that permit them across namespaces.

use serde::Deserialize;
use serde_json::Value;

use super::GROUP;
use super::api::Reference;
use super::condition::Fault;
use crate::incremental::inputs::Input;
use crate::objects::{Kind, Objects};
use crate::table::{Name, Origin};

/// The `spec` of a ReferenceGrant.
#[derive(Default, Deserialize)]
pub(super) struct Grant<'a> {
    #[serde(borrow)]
    pub from: Vec<GrantFrom<'a>>,
    #[serde(borrow)]
    to: Vec<GrantTo<'a>>,
}

#[derive(Deserialize)]
pub(super) struct GrantFrom<'a> {
    group: &'a str,
    kind: &'a str,
    pub namespace: &'a str,
}

#[derive(Deserialize)]
struct GrantTo<'a> {
    #[serde(default)]
    group: &'a str,
    kind: &'a str,
    name: Option<&'a str>,
}

impl<'a> Grant<'a> {
    /// A malformed one permits nothing.
    pub(super) fn of(object: &'a Value) -> Self {
        Self::deserialize(&object["spec"]).unwrap_or_default()
    }
}

/// The Secret that a Gateway names. It need not exist.
pub(super) fn secret(objects: &Objects, gateway: &Name, reference: &Reference<'_>) -> Result<Name, Fault> {
    let from = Origin { kind: Kind::Gateway, name: gateway.clone() };
    resolve(objects, &from, reference, Kind::Secret, "InvalidCertificateRef")
}

/// The Service that a route names. It need not exist.
pub(super) fn service(objects: &Objects, route: &Origin, reference: &Reference<'_>) -> Result<Name, Fault> {
    resolve(objects, route, reference, Kind::Service, "InvalidKind")
}

/// The name in a reference, whose namespace defaults to that of its holder.
pub(super) fn name(holder: &Name, reference: &Reference<'_>) -> Name {
    Name::new(reference.namespace.unwrap_or(&holder.namespace), reference.name)
}

/// Whether a reference is to `kind`, which is also its default.
pub(super) fn is_kind(reference: &Reference<'_>, kind: Kind) -> bool {
    let (group, kind, _) = kind.names();
    reference.group.unwrap_or(group) == group && reference.kind.unwrap_or(kind) == kind
}

/// Checks that `from` may use an object of the core API group.
pub(super) fn check_grant(objects: &Objects, from: &Origin, kind: Kind, to: &Name) -> Result<(), Fault> {
    let (from_kind, to_kind, namespace) = (from.kind.names().1, kind.names().1, from.name.namespace.as_str());
    let is_from = |it: &GrantFrom<'_>| it.group == GROUP && it.kind == from_kind && it.namespace == namespace;
    let is_to =
        |it: &GrantTo<'_>| it.group.is_empty() && it.kind == to_kind && it.name.is_none_or(|name| name == to.name);
    let permits = |grant: &Origin| {
        let grant = objects.get(grant.kind, &grant.name).map(Grant::of);
        grant.is_some_and(|grant| grant.from.iter().any(is_from) && grant.to.iter().any(is_to))
    };
    if to.namespace == namespace || objects.lookup(Input::Grants(&to.namespace, namespace)).into_iter().any(permits) {
        return Ok(());
    }
    let message = format!("{to_kind} {to} requires a ReferenceGrant in its namespace for {from_kind}s of {namespace}");
    Err(Fault::new("RefNotPermitted", message))
}

fn resolve(
    objects: &Objects,
    from: &Origin,
    reference: &Reference<'_>,
    kind: Kind,
    invalid: &'static str,
) -> Result<Name, Fault> {
    if !is_kind(reference, kind) {
        let (group, named) = (reference.group.unwrap_or_default(), reference.kind.unwrap_or_default());
        let message = format!("kind {named:?} of group {group:?} is not supported; use a {}", kind.names().1);
        return Err(Fault::new(invalid, message));
    }
    let name = name(&from.name, reference);
    check_grant(objects, from, kind, &name).map(|()| name)
}
