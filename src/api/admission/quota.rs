//! ResourceQuota: a write that would use more of a namespace than allowed is refused; one that fits is charged before it is
//! stored, in the quota's status, against a concurrent writer by compare-and-swap. The quota controller recomputes the true
//! usage, so a charge for a write that then failed does not stay.

use super::{Operation, Request, World};
use bytes::Bytes;
use coracle_apimachinery::quota::{Evaluator, devices};
use coracle_apimachinery::reading::Item;
use coracle_apimachinery::resource::{ResourceList, add, from_json, to_json};
use coracle_apimachinery::status::Status;
use coracle_auth::Attributes;
use coracle_storage::object;
use coracle_storage::objects::{prefix, required};
use coracle_store::{Compare, Op, Txn};
use serde_json::Value;
use std::collections::HashMap;
use std::sync::{Arc, Weak};
use tokio::sync::Mutex;

/// Attempts against concurrent writers.
const ATTEMPTS: usize = 10;
/// Bytes of the quotas that one write charges. They are stored in one transaction, which cannot be longer.
const CHARGED_MAX: usize = 8 << 20;
/// What upstream says when somebody else was always faster.
const BUSY: &str = "object updated concurrently";
const DEVICES_GROUP: &str = "resource.k8s.io";

/// One lock for each namespace that is being charged. Of concurrent charges only one can succeed, and the others would each write
/// the whole quotas to the log and retry.
#[derive(Default)]
pub struct Locks(parking_lot::Mutex<HashMap<String, Weak<Mutex<()>>>>);

impl Locks {
    fn of(&self, namespace: &str) -> Arc<Mutex<()>> {
        let mut locks = self.0.lock();
        locks.get(namespace).and_then(Weak::upgrade).unwrap_or_else(|| {
            locks.retain(|_, lock| lock.strong_count() > 0);
            let lock = Arc::default();
            locks.insert(namespace.to_owned(), Arc::downgrade(&lock));
            lock
        })
    }
}

/// Checks and charges. Last of all plug-ins.
pub async fn charge(world: &World, request: &Request<'_>) -> Result<(), Status> {
    if request.namespace.is_empty() || !matches!(request.operation, Operation::Create | Operation::Update) {
        return Ok(());
    }
    if !world.quotas.read().map_err(Status::internal)?.has_namespace(request.namespace) {
        return Ok(());
    }
    let evaluator = Evaluator::new(request.group, request.resource);
    if !evaluator.is_charged(request.subresource, request.old, request.object) {
        return Ok(());
    }
    let mut asked = evaluator.usage(request.object);
    if request.is(DEVICES_GROUP, "resourceclaims") {
        add(&mut asked, &devices::extended_usage(request.object, &Stored { world, request })?);
    }
    let mut guard = None;
    for _ in 0..ATTEMPTS {
        let charges = plan(world, &evaluator, request, &asked)?;
        if charges.is_empty() || request.dry_run {
            return Ok(());
        }
        if guard.is_none() {
            let lock = world.quota_locks.of(request.namespace);
            guard = lock.clone().try_lock_owned().ok();
            if guard.is_none() {
                // Its holder is about to change the quotas.
                drop(charges);
                guard = Some(lock.lock_owned().await);
                continue;
            }
        }
        if commit(world, charges).await? {
            return Ok(());
        }
    }
    Err(Status::conflict("", "resourcequotas", "", BUSY))
}

/// The objects around a new ResourceClaim.
struct Stored<'a, 'r> {
    world: &'a World,
    request: &'a Request<'r>,
}

impl devices::Lookup for Stored<'_, '_> {
    type Error = Status;

    fn resource_of(&self, class: &str) -> Result<Option<String>, Status> {
        let class: Option<Value> = self.world.get(DEVICES_GROUP, "deviceclasses", "", class)?;
        Ok(class.and_then(|class| class["spec"]["extendedResourceName"].as_str().map(str::to_owned)))
    }

    fn pod(&self, name: &str) -> Result<Option<Value>, Status> {
        self.world.get("", "pods", self.request.namespace, name)
    }

    /// Only a scheduler's claim is. A search for earlier claims would read the whole namespace, and miss concurrent ones.
    fn is_credited(&self, _: &str, _: &str) -> bool {
        let (group, version, resource, subresource) = (DEVICES_GROUP, "v1", "resourceclaims", "binding");
        ["update", "patch"].into_iter().any(|verb| {
            let attributes =
                Attributes { verb, group, version, resource, subresource, is_resource: true, ..Attributes::default() };
            self.world.authorizer.authorize(self.request.identity, &attributes).allowed
        })
    }
}

/// A quota with its new status.
struct Charge {
    key: String,
    revision: u64,
    stored: Bytes,
}

fn plan(
    world: &World,
    evaluator: &Evaluator,
    request: &Request<'_>,
    asked: &ResourceList,
) -> Result<Vec<Charge>, Status> {
    let mut charges = Vec::new();
    let head = object::head("v1", "ResourceQuota");
    let mut bytes = 0;
    let mut keep = |item: &Item<'_>, quota: Value| -> Result<(), Status> {
        let Some(quota) = charged(evaluator, request, asked, quota)? else { return Ok(()) };
        // The encoder's buffer is many times as long as a small quota.
        let stored = Bytes::copy_from_slice(&object::encode(&head, &quota)?);
        bytes += stored.len();
        if bytes > CHARGED_MAX {
            return Err(request.forbidden(format_args!(
                "the ResourceQuotas that count it have more than {} MiB together; delete or shorten some of them",
                CHARGED_MAX >> 20
            )));
        }
        let key = prefix("", "resourcequotas", item.namespace) + item.name;
        charges.push(Charge { key, revision: item.revision, stored });
        Ok(())
    };
    let refusal = world.authorizer.objects().scan("", "resourcequotas", request.namespace).find(|item| {
        // It is written back to the store, so it needs its `managedFields`.
        let quota = coracle_apimachinery::json::from_slice(item.json)?;
        Ok(keep(&item, quota).err())
    });
    required(refusal)?.map_or(Ok(charges), Err)
}

/// The quota with the request's usage added, or `None` if that does not change it.
fn charged(
    evaluator: &Evaluator,
    request: &Request<'_>,
    asked: &ResourceList,
    mut quota: Value,
) -> Result<Option<Value>, Status> {
    let object = &*request.object;
    let name = quota["metadata"]["name"].as_str().unwrap_or("").to_owned();
    let hard = from_json(Some(&quota["status"]["hard"]));
    let counted: Vec<&String> = hard.keys().filter(|resource| evaluator.counts(resource)).collect();
    if counted.is_empty() || !evaluator.in_scope(&quota["spec"], object) {
        return Ok(None);
    }
    if let Some(why) = evaluator.unspecified(&counted, object) {
        return Err(request.forbidden(format_args!("failed quota: {name}: {why}")));
    }
    let used = from_json(Some(&quota["status"]["used"]));
    if counted.iter().any(|resource| !used.contains_key(*resource)) {
        let mut names: Vec<&str> = counted.iter().map(|resource| resource.as_str()).collect();
        names.sort_unstable();
        return Err(request.forbidden(format_args!("status unknown for quota: {name}, resources: {}", names.join(","))));
    }
    let before = request.old.filter(|old| request.updates() && evaluator.in_scope(&quota["spec"], old));
    let more = delta(asked, before.map(|old| evaluator.usage(old)), &hard);
    if more.is_empty() {
        return Ok(None);
    }
    let mut total = used.clone();
    add(&mut total, &more);
    let exceeded: Vec<&String> = more.keys().filter(|resource| total.get(*resource) > hard.get(*resource)).collect();
    if !exceeded.is_empty() {
        let show = |list: &ResourceList| {
            let entry = |resource: &&String| Some(format!("{resource}={}", list.get(*resource)?));
            exceeded.iter().filter_map(entry).collect::<Vec<_>>().join(",")
        };
        return Err(request.forbidden(format_args!(
            "exceeded quota: {name}, requested: {}, used: {}, limited: {}",
            show(&more),
            show(&used),
            show(&hard)
        )));
    }
    quota["status"]["used"] = to_json(&total);
    Ok(Some(quota))
}

/// What is asked for beyond `before`, of the resources in `hard`, without what is not more.
fn delta(asked: &ResourceList, before: Option<ResourceList>, hard: &ResourceList) -> ResourceList {
    let mut more = ResourceList::new();
    for (resource, amount) in asked.iter().filter(|(resource, _)| hard.contains_key(*resource)) {
        let mut amount = *amount;
        if let Some(old) = before.as_ref().and_then(|before| before.get(resource)) {
            amount.sub(*old);
        }
        if amount.nanos() > 0 {
            more.insert(resource.clone(), amount);
        }
    }
    more
}

/// Writes the charges; false when somebody else wrote one of the quotas first.
async fn commit(world: &World, charges: Vec<Charge>) -> Result<bool, Status> {
    let mut txn = Txn::default();
    for Charge { key, revision, stored } in charges {
        txn.compare.push(Compare::ModRevision { key: key.clone().into(), equals: revision });
        txn.then.push(Op::Put { key: key.into(), value: stored, lease: 0 });
    }
    Ok(world.backend.txn(txn).await?.succeeded)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Admission;
    use crate::interfaces::testing::ConfigMapsOnly;
    use coracle_auth::{Authorizer, Identity};
    use coracle_common::dns::resolve::Resolver;
    use coracle_storage::backend::{StoreHandle, memory};
    use serde_json::json;

    async fn put(backend: &StoreHandle, quota: Value) {
        let key = format!("/registry/core/resourcequotas/a/{}", quota["metadata"]["name"].as_str().unwrap()).into();
        let op = Op::Put { key, value: quota.to_string().into(), lease: 0 };
        backend.txn(Txn { then: vec![op], ..Txn::default() }).await.unwrap();
    }

    #[tokio::test]
    async fn what_fits_is_charged_and_what_does_not_is_refused() {
        let backend = memory::backend();
        let admission = Admission::new(
            backend.clone(),
            Authorizer::new(backend.store().clone()),
            Resolver::new("/dev/null".into()),
        );
        let world = &*admission.world;
        let hard = json!({ "pods": "2", "requests.cpu": "1" });
        put(
            &backend,
            json!({ "apiVersion": "v1", "kind": "ResourceQuota", "metadata": { "name": "q", "namespace": "a" },
            "spec": { "hard": hard }, "status": { "hard": hard, "used": { "pods": "0", "requests.cpu": "0" } } }),
        )
        .await;
        let identity = Identity::in_process("x", &[]);
        let pod = |cpu: Value| {
            json!({ "metadata": { "name": "p" }, "spec": { "containers": [
            { "name": "c", "resources": { "requests": cpu } }] } })
        };
        let ask = async |mut object: Value| {
            let request = Request {
                identity: &identity,
                operation: Operation::Create,
                group: "",
                version: "v1",
                resource: "pods",
                subresource: "",
                kind: "Pod",
                namespace: "a",
                name: "p",
                object: &mut object,
                old: None,
                dry_run: false,
                options: None,
                interfaces: &ConfigMapsOnly,
            };
            charge(world, &request).await.map_err(|status| status.message().to_owned())
        };
        assert_eq!(ask(pod(json!({ "cpu": "600m" }))).await, Ok(()));
        assert_eq!(
            ask(pod(json!({ "cpu": "600m" }))).await,
            Err("pods \"p\" is forbidden: exceeded quota: q, requested: requests.cpu=600m, used: requests.cpu=600m, limited: requests.cpu=1".into())
        );
        assert_eq!(
            ask(pod(json!({}))).await,
            Err("pods \"p\" is forbidden: failed quota: q: must specify requests.cpu for: c".into())
        );
        assert_eq!(ask(pod(json!({ "cpu": "400m" }))).await, Ok(()));
        assert_eq!(
            ask(pod(json!({ "cpu": "0" }))).await,
            Err("pods \"p\" is forbidden: exceeded quota: q, requested: pods=1, used: pods=2, limited: pods=2".into())
        );
        let row = backend.get(b"/registry/core/resourcequotas/a/q").unwrap().unwrap();
        let stored: Value = serde_json::from_slice(&row.value).unwrap();
        assert_eq!(stored["status"]["used"], json!({ "pods": "2", "requests.cpu": "1" }));
        put(&backend, json!({ "metadata": { "name": "q" }, "status": { "hard": hard } })).await;
        assert_eq!(
            ask(pod(json!({ "cpu": "1" }))).await,
            Err("pods \"p\" is forbidden: status unknown for quota: q, resources: pods,requests.cpu".into())
        );
        for number in 0..8 {
            let metadata =
                json!({ "name": format!("large{number}"), "annotations": { "a": "x".repeat(CHARGED_MAX / 8) } });
            let status = json!({ "hard": { "pods": "2" }, "used": { "pods": "0" } });
            put(&backend, json!({ "metadata": metadata, "status": status })).await;
        }
        let refusal = ask(pod(json!({ "cpu": "1" }))).await.unwrap_err();
        assert!(refusal.contains("more than 8 MiB together"), "{refusal}");
    }

    #[tokio::test]
    async fn only_a_claim_from_a_user_who_may_bind_claims_is_credited() {
        let backend = memory::backend();
        let authorizer = Authorizer::new(backend.store().clone());
        let admission = Admission::new(backend, authorizer, Resolver::new("/dev/null".into()));
        for (groups, is_credited) in [(&["system:masters"][..], true), (&[], false)] {
            let request = Request {
                identity: &Identity::in_process("x", groups),
                operation: Operation::Create,
                group: DEVICES_GROUP,
                version: "v1",
                resource: "resourceclaims",
                subresource: "",
                kind: "ResourceClaim",
                namespace: "a",
                name: "c",
                object: &mut json!({}),
                old: None,
                dry_run: false,
                options: None,
                interfaces: &ConfigMapsOnly,
            };
            let stored = Stored { world: &admission.world, request: &request };
            assert_eq!(devices::Lookup::is_credited(&stored, "p", "u"), is_credited, "{groups:?}");
        }
    }

    #[test]
    fn an_update_is_credited_only_with_what_the_same_quota_counted_before() {
        let pod = |cpu: &str, deadline: Option<u32>| {
            json!({ "spec": { "activeDeadlineSeconds": deadline,
                "containers": [{ "name": "c", "resources": { "requests": { "cpu": cpu } } }] } })
        };
        let quota = json!({ "metadata": { "name": "q" }, "spec": { "scopes": ["Terminating"] },
            "status": { "hard": { "pods": "9", "cpu": "9" }, "used": { "pods": "1", "cpu": "2" } } });
        let evaluator = Evaluator::new("", "pods");
        for (case, old, mut new, expected) in [
            ("enters the scope", pod("2", None), pod("2", Some(60)), Some(json!({ "pods": "2", "cpu": "4" }))),
            ("grows", pod("2", Some(60)), pod("3", Some(60)), Some(json!({ "pods": "1", "cpu": "3" }))),
            ("stays the same", pod("2", Some(60)), pod("2", Some(60)), None),
            ("shrinks", pod("2", Some(60)), pod("1", Some(60)), None),
            ("grows outside the scope", pod("2", None), pod("3", None), None),
        ] {
            let asked = evaluator.usage(&new);
            let request = Request {
                identity: &Identity::in_process("x", &[]),
                operation: Operation::Update,
                group: "",
                version: "v1",
                resource: "pods",
                subresource: "",
                kind: "Pod",
                namespace: "a",
                name: "p",
                object: &mut new,
                old: Some(&old),
                dry_run: false,
                options: None,
                interfaces: &ConfigMapsOnly,
            };
            let after = charged(&evaluator, &request, &asked, quota.clone()).unwrap();
            assert_eq!(after.map(|quota| quota["status"]["used"].clone()), expected, "{case}");
        }
    }
}
