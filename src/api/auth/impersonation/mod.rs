//! Acting as another user. In a constrained mode the caller needs a permission for the request and one for each attribute of that
//! user; with the legacy verb `impersonate`, only the latter.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | `headers` | the user that a request names |
//! | `mode` | the constrained modes and their verbs |
//! | here | the permissions that are checked |

mod headers;
mod mode;
#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::collections::BTreeMap;

use coracle_apimachinery::field::{aggregate, quote};
use coracle_apimachinery::names;
use coracle_apimachinery::status::Status;

pub use self::headers::take_headers;
pub use self::mode::Mode;
pub(crate) use self::mode::underlying_verb;
use crate::identity::{SYSTEM_ANONYMOUS, SYSTEM_AUTHENTICATED, SYSTEM_MASTERS, SYSTEM_NODES, SYSTEM_UNAUTHENTICATED};
use crate::{Attributes, Authorizer, Identity, UserInfo};

const AUTHENTICATION: &str = "authentication.k8s.io";
const ASSOCIATED_NODE_KEYS: &str = "authentication.kubernetes.io/associated-node-keys";
/// From so many groups or extra values on, a constrained mode first tries one check for all of them.
const WILDCARD_THRESHOLD: usize = 4;

/// The identity under which `caller` makes `request`.
///
/// # Errors
/// 403 of the first mode that applies, when no mode allows it.
pub async fn impersonate(
    caller: &Identity,
    wanted: UserInfo,
    request: &Attributes<'_>,
    authorizer: &Authorizer,
) -> Result<Identity, Status> {
    let mut refusal = None;
    for mode in Mode::ALL {
        if !mode.applies(caller.user(), &wanted) {
            continue;
        }
        let checks = Checks::new(authorizer, caller.user(), Some(mode));
        let outcome = match checks.request(request).await {
            Ok(()) => checks.user(&wanted).await,
            refused => refused,
        };
        match outcome {
            Ok(()) => return Ok(caller.acting_as(with_implied_groups(wanted, true), Some(mode))),
            Err(status) => refusal = refusal.or(Some(status)),
        }
    }
    let legacy = Checks::new(authorizer, caller.user(), None);
    legacy.user(&wanted).await.map_err(|status| refusal.unwrap_or(status))?;
    Ok(caller.acting_as(with_implied_groups(wanted, false), None))
}

/// For a request that needs a second verb: whether the constraint of `identity`, if it has one, covers that too. Upstream does not
/// check this, so there a constraint to `get` allows commands over a WebSocket.
///
/// # Errors
/// 403 if it does not.
pub async fn check_constraint(
    identity: &Identity,
    request: &Attributes<'_>,
    authorizer: &Authorizer,
) -> Result<(), Status> {
    let (Some(caller), Some(mode)) = (identity.impersonator(), identity.constraint()) else { return Ok(()) };
    let Err(refusal) = Checks::new(authorizer, caller, Some(mode)).request(request).await else { return Ok(()) };
    // Permissions only add up: a constrained one takes nothing from a caller who also has the legacy verb.
    let mut wanted = identity.user().clone();
    let implied = with_implied_groups(UserInfo { name: wanted.name.clone(), ..UserInfo::default() }, false);
    wanted.groups.retain(|group| !implied.in_group(group));
    Checks::new(authorizer, caller, None).user(&wanted).await.map_err(|_| refusal)
}

fn with_implied_groups(mut user: UserInfo, is_constrained: bool) -> UserInfo {
    if user.groups.is_empty() {
        if let Some((namespace, name)) = user.as_service_account() {
            user.groups = UserInfo::service_account(namespace, name, "").groups;
        } else if is_constrained && mode::node_name(&user).is_some() {
            user.groups.push(SYSTEM_NODES.to_owned());
        }
    }
    let implied = if user.name == SYSTEM_ANONYMOUS { SYSTEM_UNAUTHENTICATED } else { SYSTEM_AUTHENTICATED };
    if !user.in_group(implied) && !user.in_group(SYSTEM_UNAUTHENTICATED) {
        user.groups.push(implied.to_owned());
    }
    user
}

/// The checks of one mode.
struct Checks<'a> {
    authorizer: &'a Authorizer,
    caller: Cow<'a, UserInfo>,
    /// None for legacy impersonation.
    mode: Option<Mode>,
}

impl<'a> Checks<'a> {
    fn new(authorizer: &'a Authorizer, caller: &'a UserInfo, mode: Option<Mode>) -> Checks<'a> {
        let mut caller = Cow::Borrowed(caller);
        if mode == Some(Mode::AssociatedNode) {
            // The decision must be the same on every node, so webhooks get only the keys.
            let extra = &mut caller.to_mut().extra;
            let keys = std::mem::take(extra).into_keys().collect();
            extra.insert(ASSOCIATED_NODE_KEYS.to_owned(), keys);
        }
        Checks { authorizer, caller, mode }
    }

    async fn request(&self, request: &Attributes<'_>) -> Result<(), Status> {
        let Some(mode) = self.mode else { return Ok(()) };
        let verb = mode.request_verb(request.verb);
        self.require(Attributes { verb: &verb, ..*request }).await
    }

    async fn user(&self, wanted: &UserInfo) -> Result<(), Status> {
        let verb = self.mode.map_or("impersonate", Mode::verb);
        let special =
            Attributes { verb, group: AUTHENTICATION, version: "v1", is_resource: true, ..Attributes::default() };
        let common = if self.mode.is_some() { special } else { Attributes { group: "", ..special } };
        let subject = match (self.mode, wanted.as_service_account(), mode::node_name(wanted)) {
            (Some(Mode::AssociatedNode), ..) => Attributes { resource: "nodes", name: "*", ..common },
            (Some(_), _, Some(name)) => Attributes { resource: "nodes", name, ..common },
            (_, Some((namespace, name)), _) => Attributes { resource: "serviceaccounts", namespace, name, ..common },
            _ => Attributes { resource: "users", name: &wanted.name, ..common },
        };
        self.require(subject).await?;
        if !wanted.uid.is_empty() {
            self.require(Attributes { resource: "uids", name: &wanted.uid, ..special }).await?;
        }
        self.groups(&wanted.groups, Attributes { resource: "groups", ..common }).await?;
        self.extra(&wanted.extra, Attributes { resource: "userextras", ..special }).await
    }

    async fn groups(&self, groups: &[String], any: Attributes<'_>) -> Result<(), Status> {
        if self.mode.is_some() {
            if groups.iter().any(String::is_empty) {
                return Err(self.refuse(any, "impersonating the empty string group is not allowed"));
            }
            if groups.iter().any(|group| group == SYSTEM_MASTERS) {
                let masters = Attributes { name: SYSTEM_MASTERS, ..any };
                return Err(self.refuse(masters, "impersonating the system:masters group is not allowed"));
            }
            if groups.len() >= WILDCARD_THRESHOLD && self.require(Attributes { name: "*", ..any }).await.is_ok() {
                return Ok(());
            }
        }
        for group in groups {
            self.require(Attributes { name: group, ..any }).await?;
        }
        Ok(())
    }

    async fn extra(&self, extra: &BTreeMap<String, Vec<String>>, any: Attributes<'_>) -> Result<(), Status> {
        if self.mode.is_some() {
            if let Some(why) = extra.iter().find_map(|(key, values)| extra_fault(key, values)) {
                return Err(self.refuse(any, &why));
            }
            let count: usize = extra.values().map(Vec::len).sum();
            let all = Attributes { subresource: "*", name: "*", ..any };
            if count >= WILDCARD_THRESHOLD && self.require(all).await.is_ok() {
                return Ok(());
            }
        }
        for (key, values) in extra {
            for value in values {
                self.require(Attributes { subresource: key, name: value, ..any }).await?;
            }
        }
        Ok(())
    }

    async fn require(&self, attributes: Attributes<'_>) -> Result<(), Status> {
        let decision = self.authorizer.decide(&self.caller, &attributes).await;
        if decision.allowed { Ok(()) } else { Err(self.refuse(attributes, &decision.reason)) }
    }

    fn refuse(&self, attributes: Attributes<'_>, reason: &str) -> Status {
        let message = attributes.forbidden_message(&self.caller, reason);
        Status::forbidden_message(attributes.group, attributes.resource, attributes.name, message)
    }
}

/// Why no constrained mode accepts an extra attribute.
fn extra_fault(key: &str, values: &[String]) -> Option<String> {
    let faults = names::domain_prefixed_path("extra.key", key);
    if key.is_empty() {
        Some("impersonating the empty string key in extra is not allowed".to_owned())
    } else if let Some(why) = aggregate(faults.iter().map(ToString::to_string)) {
        Some(format!("impersonating an invalid key in extra is not allowed: {why}"))
    } else if key != key.to_lowercase() {
        Some(format!("impersonating a non-lowercase key in extra is not allowed: {}", quote(key)))
    } else {
        values
            .iter()
            .any(String::is_empty)
            .then(|| "impersonating the empty string value in extra is not allowed".to_owned())
    }
}
