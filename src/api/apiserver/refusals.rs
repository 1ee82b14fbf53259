//! Counts the requests of service accounts that were refused or named an unknown kind, as evidence for the diagnosis.
//!
//! Requests that succeed never reach this module. Whether a request would still fail is decided when the evidence is read, so an
//! entry ends as soon as the right is granted, the kind is installed or the account is deleted.

use std::time::{Duration, Instant};

use coracle_auth::rbac::Verdict;
use coracle_auth::{Attributes, Authorizer, Identity, UserInfo};
use coracle_common::evidence::refusal::{Refusal, Request};
use coracle_common::evidence::{Limits, Table};
use coracle_storage::objects::Metadata;
use parking_lot::Mutex;

use crate::kinds::registry::Snapshot;
use crate::routing::request::RequestInfo;

/// A row outlasts the longest back-off of a crashing container, which is five minutes.
const LIMITS: Limits = Limits { per_namespace: 128, total: 1024, expiry: Duration::from_secs(600) };
/// Bytes that are kept of each text of a request. No valid name is longer.
const TEXT_MAX: usize = 253;
const POD_NAME: &str = "authentication.kubernetes.io/pod-name";

/// The failed requests of the last minutes, by the namespace of their account.
pub struct Refusals {
    table: Mutex<Table<Request, Counter>>,
}

#[derive(Clone, Default)]
struct Counter {
    count: u64,
    /// The object of the last request, which a rule with `resourceNames` may allow. It never leaves the server.
    name: String,
    /// That of the account, which tells it from a later one of the same name. Only a token of this cluster is sure to have it.
    uid: String,
}

impl Default for Refusals {
    fn default() -> Self {
        Self { table: Mutex::new(Table::new(LIMITS)) }
    }
}

impl Refusals {
    /// Counts a request that the authorizer has refused, or one for a resource that is not served.
    pub(crate) fn count(&self, caller: &Identity, info: &RequestInfo<'_>) {
        let attributes = info.attributes();
        let path = if attributes.is_resource { "" } else { attributes.path };
        // The images of the registry are authorized as a resource that discovery does not list.
        if !info.is_image {
            self.add(caller, &Attributes { path, ..attributes });
        }
    }

    /// Counts a 404 for `/apis/GROUP/VERSION`. Clients that map kinds by discovery never request the resource of a missing kind.
    pub(crate) fn count_discovery(&self, caller: &Identity, path: &str) {
        if let Some((group, version)) = path.strip_prefix("/apis/").and_then(|rest| rest.split_once('/')) {
            self.add(caller, &Attributes { group, version: version.trim_end_matches('/'), ..Attributes::default() });
        }
    }

    fn add(&self, caller: &Identity, attributes: &Attributes<'_>) {
        // Neither a person who tries an account's rights nor a controller of this process is an application.
        if caller.impersonator().is_none() && !caller.is_control_loop() {
            self.record(caller.user(), attributes);
        }
    }

    fn record(&self, user: &UserInfo, attributes: &Attributes<'_>) {
        let Some((namespace, account)) = user.as_service_account() else { return };
        let kept = |text: &str| text[..text.floor_char_boundary(TEXT_MAX)].to_owned();
        let pod = user.extra.get(POD_NAME).and_then(|names| names.first());
        let request = Request {
            account: kept(account),
            pod: kept(pod.map_or("", String::as_str)),
            verb: kept(attributes.verb),
            group: kept(attributes.group),
            version: kept(attributes.version),
            resource: kept(attributes.resource),
            subresource: kept(attributes.subresource),
            scope: kept(attributes.namespace),
            path: kept(attributes.path),
        };
        let mut table = self.table.lock();
        let counter = table.update(namespace, request, Instant::now());
        if counter.uid != user.uid {
            *counter = Counter { uid: kept(&user.uid), ..Counter::default() };
        }
        counter.count += 1;
        counter.name = kept(attributes.name);
    }

    /// The requests of one namespace's accounts, or of all, that would still fail.
    pub(crate) fn list(&self, namespace: Option<&str>, kinds: &Snapshot, authorizer: &Authorizer) -> Vec<Refusal> {
        let mut rows = Vec::new();
        for (home, request, counter, age) in self.table.lock().rows(Instant::now()) {
            if namespace.is_none_or(|wanted| wanted == home) {
                let refusal = Refusal {
                    namespace: home.to_owned(),
                    request: request.clone(),
                    is_unknown_kind: !is_served(kinds, request),
                    count: counter.count,
                    age: age.as_secs(),
                };
                rows.push((refusal, counter.clone()));
            }
        }
        rows.retain(|(refusal, counter)| refusal.is_unknown_kind || lacks_right(authorizer, refusal, &counter.name));
        rows.retain(|(refusal, counter)| counter.uid.is_empty() || has_account(authorizer, refusal, &counter.uid));
        rows.into_iter().map(|(refusal, _)| refusal).collect()
    }
}

fn is_served(kinds: &Snapshot, request: &Request) -> bool {
    let Request { group, version, resource, path, .. } = request;
    if !path.is_empty() || kinds.find_remote(group, version).is_some_and(|service| service.remote.is_some()) {
        return true;
    }
    if resource.is_empty() {
        return kinds.find_group(group).is_some_and(|found| found.versions.contains(version));
    }
    kinds.find(group, version, resource).is_some()
}

/// A namespace that is created again may have another tenant, who must not read what its predecessor has requested.
fn has_account(authorizer: &Authorizer, refusal: &Refusal, uid: &str) -> bool {
    let found =
        authorizer.objects().get::<Metadata>("", "serviceaccounts", &refusal.namespace, &refusal.request.account);
    found.ok().flatten().is_some_and(|account| account.metadata.uid == uid)
}

/// Only RBAC is consulted, because the remedy is a role, and because a diagnosis must not call a webhook for each row.
fn lacks_right(authorizer: &Authorizer, refusal: &Refusal, name: &str) -> bool {
    let request = &refusal.request;
    let is_resource = !request.resource.is_empty();
    if !is_resource && request.path.is_empty() {
        return false;
    }
    let attributes = Attributes {
        verb: &request.verb,
        group: &request.group,
        version: &request.version,
        resource: &request.resource,
        subresource: &request.subresource,
        name,
        namespace: &request.scope,
        path: &request.path,
        is_resource,
        ..Attributes::default()
    };
    let user = UserInfo::service_account(&refusal.namespace, &request.account, "");
    authorizer.rbac().is_ok_and(|rbac| !matches!(rbac.authorize(&user, &attributes), Verdict::Allowed(_)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Harness;

    #[tokio::test]
    async fn the_requests_of_a_deleted_account_are_not_shown_to_its_successor() {
        let api = Harness::new();
        let refusals = Refusals::default();
        let refuse = |account: &str, uid: &str, resource: &str| {
            let request = Attributes { verb: "list", version: "v1", resource, ..Attributes::default() };
            refusals.record(&UserInfo::service_account("default", account, uid), &request);
        };
        // The harness has only the account `default`, with the uid `s`.
        refuse("deleted", "s", "pods");
        refuse("default", "earlier", "secrets");
        refuse("default", "earlier", "nodes");
        refuse("default", "s", "nodes");
        let listed = refusals.list(None, &api.server.registry().snapshot(), api.server.authorizer());
        let [refusal] = &listed[..] else { panic!("expected one refusal: {listed:?}") };
        assert_eq!((refusal.request.resource.as_str(), refusal.count), ("nodes", 1));
    }
}
