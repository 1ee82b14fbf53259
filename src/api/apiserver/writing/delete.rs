//! delete and deletecollection: preconditions, grace, finalizers, propagation.

use super::metadata::{FINALIZER_FOREGROUND, FINALIZER_ORPHAN};
use super::unsafe_delete;
use super::write::{encode, reservations};
use crate::definitions::conversion;
use crate::encoding::codec::{self, BodyFormat};
use crate::kinds::resources::{Dependents, Resource};
use crate::reading::collection;
use crate::reading::list::as_item;
use crate::routing::call::Call;
use crate::routing::metering;
use crate::routing::options::{DeleteOptions, ListOptions, Propagation};
use coracle_admission::{Operation, Request};
use coracle_apimachinery::body::Body;
use coracle_apimachinery::json::{Shape, from_slice};
use coracle_apimachinery::names::FINALIZER_CLEANUP;
use coracle_apimachinery::status::{self, Status};
use coracle_storage::heavy;
use coracle_storage::object::{self, finalizers, meta, metadata_mut};
use coracle_store::{Compare, KeyValue, Op};
use http::{Response, StatusCode};
use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};
use std::borrow::Cow;
use std::pin::pin;
use std::slice::from_mut;

/// Attempts while others write the same object.
const ATTEMPTS: usize = 64;
/// Stored bytes of the objects that the response to a deletecollection lists. It is held in memory, because its status code is
/// known only after the last deletion. Further objects are deleted too, and counted in a warning.
const LISTED_MAX: usize = 4 * 1024 * 1024;
/// Grace of a pod that does not say.
const DEFAULT_GRACE: i64 = 30;

/// What is to become of an object.
#[derive(Clone, Debug, PartialEq)]
enum Plan {
    /// It goes now.
    Remove,
    /// It stays for now, changed like this.
    Mark(Value),
    /// It is on its way already.
    Keep,
}

fn stamp(time: Timestamp) -> Value {
    Value::String(time.strftime("%Y-%m-%dT%H:%M:%SZ").to_string())
}

fn bump_generation(object: &mut Value) {
    let generation = object.pointer("/metadata/generation").and_then(Value::as_i64).unwrap_or(0);
    if generation > 0 {
        metadata_mut(object).insert("generation".to_owned(), json!(generation + 1));
    }
}

/// How long a pod may take to end; none for kinds that end at once.
fn grace(resource: &Resource, object: &Value, asked: Option<i64>) -> Option<i64> {
    if resource.kind != "Pod" || !resource.group.is_empty() {
        return None;
    }
    let wanted = asked.or_else(|| object.pointer("/spec/terminationGracePeriodSeconds").and_then(Value::as_i64));
    let unscheduled = object.pointer("/spec/nodeName").and_then(Value::as_str).unwrap_or_default().is_empty();
    let phase = object.pointer("/status/phase").and_then(Value::as_str).unwrap_or_default();
    if unscheduled || matches!(phase, "Succeeded" | "Failed") {
        return Some(0);
    }
    Some(match wanted.unwrap_or(DEFAULT_GRACE) {
        seconds if seconds < 0 => 1,
        seconds => seconds,
    })
}

/// The finalizers after the propagation policy is taken into account.
fn policy_finalizers(resource: &Resource, object: &Value, options: &DeleteOptions) -> Vec<String> {
    let old = finalizers(object);
    let (orphan, foreground) = match (resource.dependents, options.orphan_dependents, options.propagation) {
        (Dependents::None, ..) => (false, false),
        (_, Some(orphan), _) => (orphan, false),
        (_, None, Some(policy)) => (policy == Propagation::Orphan, policy == Propagation::Foreground),
        (default, None, None) => {
            let first = old.iter().find(|f| matches!(**f, FINALIZER_ORPHAN | FINALIZER_FOREGROUND));
            match first {
                Some(found) => (*found == FINALIZER_ORPHAN, *found == FINALIZER_FOREGROUND),
                None => (default == Dependents::Orphan, false),
            }
        }
    };
    let mut new: Vec<String> =
        old.into_iter().filter(|f| !matches!(*f, FINALIZER_ORPHAN | FINALIZER_FOREGROUND)).map(str::to_owned).collect();
    if orphan {
        new.push(FINALIZER_ORPHAN.to_owned());
    }
    if foreground {
        new.push(FINALIZER_FOREGROUND.to_owned());
    }
    new
}

/// Decides what a delete does to an object as it is now.
fn plan(resource: &Resource, object: &Value, options: &DeleteOptions, now: Timestamp) -> Result<Plan, Status> {
    check_preconditions(resource, object, options)?;
    if resource.kind == "Namespace" && resource.group.is_empty() {
        return plan_namespace(object, options, now, resource);
    }
    let deleting = object.pointer("/metadata/deletionTimestamp").and_then(Value::as_str);
    let pending_grace = object.pointer("/metadata/deletionGracePeriodSeconds").and_then(Value::as_i64).unwrap_or(0);
    let asked = options.grace_period_seconds.map(|s| if s < 0 { 1 } else { s });
    let mut marked = object.clone();
    if deleting.is_none() {
        (resource.strategy.prepare_delete)(&mut marked);
    }
    let mut graceful = None;
    if let Some(grace) = grace(resource, object, asked) {
        match deleting {
            Some(_) if pending_grace == 0 => {}
            Some(timestamp) => match asked {
                Some(period) if period < pending_grace => {
                    let period = shorten(&mut marked, timestamp, pending_grace, period, now);
                    graceful = Some(period);
                }
                _ => return Ok(Plan::Keep),
            },
            None => {
                let end = now.saturating_add(SignedDuration::from_secs(grace)).map_err(Status::internal)?;
                let metadata = metadata_mut(&mut marked);
                metadata.insert("deletionTimestamp".to_owned(), stamp(end));
                metadata.insert("deletionGracePeriodSeconds".to_owned(), json!(grace));
                bump_generation(&mut marked);
                graceful = Some(grace);
            }
        }
    }
    let kept = policy_finalizers(resource, &marked, options);
    let metadata = metadata_mut(&mut marked);
    if kept.is_empty() {
        metadata.remove("finalizers");
    } else {
        metadata.insert("finalizers".to_owned(), json!(kept));
    }
    match graceful {
        None if kept.is_empty() => Ok(Plan::Remove),
        Some(0) if kept.is_empty() => Ok(Plan::Remove),
        None => {
            if deleting.is_none() {
                metadata.insert("deletionTimestamp".to_owned(), stamp(now));
                // A new generation would make the conditions of a definition look outdated.
                if resource.group == "apiextensions.k8s.io" {
                    return Ok(Plan::Mark(marked));
                }
                bump_generation(&mut marked);
            }
            let metadata = metadata_mut(&mut marked);
            metadata.insert("deletionGracePeriodSeconds".to_owned(), json!(0));
            Ok(if marked == *object { Plan::Keep } else { Plan::Mark(marked) })
        }
        Some(_) => Ok(Plan::Mark(marked)),
    }
}

/// Moves the end of a pod that is ending already; gives the new grace.
fn shorten(marked: &mut Value, timestamp: &str, pending: i64, period: i64, now: Timestamp) -> i64 {
    let end = timestamp
        .parse::<Timestamp>()
        .ok()
        .and_then(|t| t.saturating_add(SignedDuration::from_secs(period - pending)).ok())
        .unwrap_or(now);
    let (end, period) = if end < now { (now, period.min(1)) } else { (end, period) };
    let metadata = metadata_mut(marked);
    metadata.insert("deletionTimestamp".to_owned(), stamp(end));
    metadata.insert("deletionGracePeriodSeconds".to_owned(), json!(period));
    period
}

fn plan_namespace(
    object: &Value,
    options: &DeleteOptions,
    now: Timestamp,
    resource: &Resource,
) -> Result<Plan, Status> {
    let pending = object.pointer("/spec/finalizers").and_then(Value::as_array).is_some_and(|f| !f.is_empty());
    if object.pointer("/metadata/deletionTimestamp").is_none() {
        let mut marked = object.clone();
        let kept = policy_finalizers(resource, object, options);
        let metadata = metadata_mut(&mut marked);
        metadata.insert("deletionTimestamp".to_owned(), stamp(now));
        if kept.is_empty() {
            metadata.remove("finalizers");
        } else {
            metadata.insert("finalizers".to_owned(), json!(kept));
        }
        if !pending && kept.is_empty() {
            return Ok(Plan::Remove);
        }
        bump_generation(&mut marked);
        marked["status"]["phase"] = json!("Terminating");
        return Ok(Plan::Mark(marked));
    }
    if pending {
        let why = "The system is ensuring all content is removed from this namespace.  Upon completion, this namespace will automatically be purged by the system.";
        return Err(Status::conflict("", "namespaces", meta(object, "name"), why));
    }
    Ok(if finalizers(object).is_empty() { Plan::Remove } else { Plan::Keep })
}

/// The preconditions of a delete.
///
/// # Errors
/// 409 when the object is another one than the caller meant.
pub fn check_preconditions(resource: &Resource, object: &Value, options: &DeleteOptions) -> Result<(), Status> {
    let name = meta(object, "name");
    let conflict = |why: String| Err(Status::conflict(&resource.group, &resource.kind, name, why));
    if let Some(uid) = options.uid.as_deref().filter(|uid| *uid != meta(object, "uid")) {
        return conflict(format!(
            "the UID in the precondition ({uid}) does not match the UID in record ({}). The object might have been deleted and then recreated",
            meta(object, "uid")
        ));
    }
    let version = meta(object, "resourceVersion");
    if let Some(wanted) = options.resource_version.as_deref().filter(|wanted| *wanted != version) {
        return conflict(format!(
            "the ResourceVersion in the precondition ({wanted}) does not match the ResourceVersion in record ({version}). The object might have been modified"
        ));
    }
    Ok(())
}

/// What a delete left.
pub struct Deleted {
    /// The object as it was, or as it is now while something keeps it.
    pub object: Value,
    pub gone: bool,
}

/// The options of a delete: body or query.
pub async fn read_options(call: &Call<'_>, body: Body) -> Result<DeleteOptions, Status> {
    let format = BodyFormat::of(call.headers)?;
    let bytes = body.collect(codec::BODY_MAX).await?;
    let value = (!bytes.is_empty()).then(|| codec::decode_delete_options(&bytes, format)).transpose()?;
    let options = DeleteOptions::new(value.as_ref(), call.query)?;
    if options.propagation.is_none() && options.orphan_dependents.is_none() {
        call.warn(call.resource.orphan_warning.map(str::to_owned));
    }
    Ok(options)
}

/// The verb delete.
pub async fn delete(call: &Call<'_>, body: Body) -> Result<Response<Body>, Status> {
    let options = read_options(call, body).await?;
    if options.is_unsafe {
        return Box::pin(unsafe_delete::delete(call, &options)).await;
    }
    let mut deleted = remove(call, &call.info.name, call.namespace(), &options).await?;
    let cascades = options.orphan_dependents == Some(false);
    let code = if !deleted.gone && cascades { StatusCode::ACCEPTED } else { StatusCode::OK };
    if deleted.gone && !call.resource.returns_deleted {
        let uid = meta(&deleted.object, "uid");
        let shown = status::deleted(&call.resource.group, &call.resource.plural, &call.info.name, uid);
        return call.value(code, &shown);
    }
    if deleted.gone && grace(call.resource, &deleted.object, None).is_some() {
        mark_ended(&mut deleted.object);
    }
    conversion::convert(call.dialer(), call.resource, call.info.version, from_mut(&mut deleted.object)).await?;
    call.stored_value(code, deleted.object)
}

/// Upstream marks a pod before it removes it, and answers with the marked one. Here that takes no second write.
fn mark_ended(pod: &mut Value) {
    if meta(pod, "deletionTimestamp").is_empty() {
        bump_generation(pod);
    }
    let metadata = metadata_mut(pod);
    metadata.insert("deletionTimestamp".to_owned(), stamp(Timestamp::now()));
    metadata.insert("deletionGracePeriodSeconds".to_owned(), json!(0));
}

/// Deletes one object as the options say.
pub async fn remove(call: &Call<'_>, name: &str, namespace: &str, options: &DeleteOptions) -> Result<Deleted, Status> {
    let resource = call.resource;
    let key = resource.key(namespace, name);
    let not_found = || Status::not_found(&resource.group, &resource.plural, name);
    let mut fresh = false;
    let mut admitted = false;
    for _ in 0..ATTEMPTS {
        let Some(existing) = call.server.backend().get(&key)? else {
            if fresh {
                return Err(not_found());
            }
            call.server.backend().barrier().await?;
            fresh = true;
            continue;
        };
        // Decoding alone costs a part of what a write does.
        let object = heavy::run(existing.value.len() / 4, pin!(async { object::decode_kv(&existing) })).await?;
        let planned = match plan(resource, &object, options, Timestamp::now()) {
            // A precondition may fail only because this server is behind.
            Err(_) if !fresh => {
                call.server.backend().barrier().await?;
                fresh = true;
                continue;
            }
            other => spare_built_in_objects(call, name, other?),
        };
        if !std::mem::replace(&mut admitted, true) {
            admit(call, name, namespace, &object, options).await?;
        }
        if options.dry_run {
            return Ok(match planned {
                Plan::Remove => Deleted { object, gone: true },
                Plan::Keep => Deleted { object, gone: false },
                Plan::Mark(marked) => Deleted { object: marked, gone: false },
            });
        }
        if let Some(deleted) = carry_out(call, &key, &existing, object, planned).await? {
            return Ok(deleted);
        }
        call.server.backend().barrier().await?;
        fresh = true;
    }
    Err(call.modified(name))
}

/// Leaves out the cleanup of a definition whose objects must outlive it.
fn spare_built_in_objects(call: &Call<'_>, name: &str, planned: Plan) -> Plan {
    let is_spared = call.resource.group == "apiextensions.k8s.io" && call.server.registry().keeps_objects_of(name);
    match planned {
        Plan::Mark(mut marked) if is_spared => {
            let others: Vec<&str> = finalizers(&marked).into_iter().filter(|one| *one != FINALIZER_CLEANUP).collect();
            if others.is_empty() {
                return Plan::Remove;
            }
            marked["metadata"]["finalizers"] = json!(others);
            Plan::Mark(marked)
        }
        other => other,
    }
}

/// Writes what was planned; none when somebody else wrote first.
async fn carry_out(
    call: &Call<'_>,
    key: &bytes::Bytes,
    existing: &KeyValue,
    object: Value,
    planned: Plan,
) -> Result<Option<Deleted>, Status> {
    let (operation, mut after, gone) = match planned {
        Plan::Keep => return Ok(Some(Deleted { object, gone: false })),
        Plan::Remove => (Op::Delete { key: key.clone() }, object, true),
        Plan::Mark(marked) => {
            let value = encode(call.resource, &*conversion::close(call.dialer(), call.resource, &marked).await?)?;
            (Op::Put { key: key.clone(), value, lease: existing.lease }, marked, false)
        }
    };
    let mut txn = reservations(call.resource, gone.then_some(&after), None);
    txn.compare.push(Compare::ModRevision { key: key.clone(), equals: existing.mod_revision });
    txn.then.push(operation);
    let response = call.server.backend().txn(txn).await?;
    if !response.succeeded {
        return Ok(None);
    }
    if !gone {
        object::set_revision(&mut after, response.revision);
    }
    Ok(Some(Deleted { object: after, gone }))
}

async fn admit(
    call: &Call<'_>,
    name: &str,
    namespace: &str,
    old: &Value,
    options: &DeleteOptions,
) -> Result<(), Status> {
    let (mut nothing, mut shown) = (Value::Null, Cow::Borrowed(old));
    if call.resource.definition().is_some() {
        conversion::convert(call.dialer(), call.resource, call.info.version, from_mut(shown.to_mut())).await?;
        codec::from_storage(call.resource, call.info.version, shown.to_mut());
    }
    call.admit(Request {
        // An eviction deletes the pod itself.
        subresource: "",
        namespace: if namespace.is_empty() { call.info.namespace } else { namespace },
        name,
        old: Some(&shown),
        dry_run: options.dry_run,
        options: Some(&options.raw),
        ..call.request(Operation::Delete, &mut nothing)
    })
    .await
}

/// The verb deletecollection: deletes what a list with the same options shows.
pub async fn delete_collection(call: &Call<'_>, body: Body) -> Result<Response<Body>, Status> {
    let list = ListOptions::new(call.query, call.resource, false)?;
    let options = read_options(call, body).await?;
    options.check_for_collection()?;
    let mut page = collection::page(call, &list).await?;
    let (mut items, mut listed, mut omitted) = (Vec::new(), 0, 0_usize);
    while let Some(kvs) = page.next_across_compactions().await? {
        for kv in &kvs {
            let (namespace, name) = names_of(call.resource, kv);
            let cost = heavy::cost_of_json(kv.value.len(), Shape::of(&kv.value));
            let removal = pin!(remove(call, &name, &namespace, &options));
            match metering::item(call, pin!(heavy::run_for(call.owner(), cost, removal))).await {
                Ok(_) if listed >= LISTED_MAX => omitted += 1,
                Ok(deleted) => {
                    let mut object = deleted.object;
                    conversion::convert(call.dialer(), call.resource, call.info.version, from_mut(&mut object)).await?;
                    codec::from_storage(call.resource, call.info.version, &mut object);
                    // Kept as text until the end, which takes a fraction of the memory.
                    items.push(as_item(call.resource, object).to_string());
                    listed += cost;
                }
                Err(status) if status.reason() == "NotFound" => {}
                Err(status) => return Err(status),
            }
        }
    }
    call.warn((omitted > 0).then(|| format!("the response is too long: {omitted} deleted objects are not listed")));
    let mut meta = json!({ "resourceVersion": page.revision.to_string() });
    if !page.continue_token.is_empty() {
        meta["continue"] = json!(page.continue_token);
    }
    let respond = async {
        let items: Result<Value, _> = items.iter().map(|item| from_slice::<Value>(item.as_bytes())).collect();
        let api_version = call.resource.api_version(call.info.version);
        let mut list = json!({ "kind": call.resource.list_kind, "apiVersion": api_version, "metadata": meta });
        list["items"] = items.map_err(Status::internal)?;
        call.value(StatusCode::OK, &list)
    };
    heavy::run(listed, pin!(respond)).await
}

/// Namespace and name in a key.
fn names_of(resource: &Resource, kv: &KeyValue) -> (String, String) {
    let rest = kv.key.strip_prefix(&resource.prefix()[..]).unwrap_or_default();
    let rest = String::from_utf8_lossy(rest).into_owned();
    match rest.split_once('/') {
        Some((namespace, name)) if resource.is_namespaced() => (namespace.to_owned(), name.to_owned()),
        _ => (String::new(), rest),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::resources::RESOURCES;

    fn find(kind: &str) -> &'static Resource {
        RESOURCES.iter().find(|r| r.kind == kind && r.group != "events.k8s.io").unwrap()
    }

    fn pod(node: &str) -> Value {
        json!({ "metadata": { "name": "p", "generation": 1, "uid": "u" }, "spec": { "nodeName": node }, "status": {} })
    }

    fn now() -> Timestamp {
        "2026-01-01T00:00:00Z".parse().unwrap()
    }

    #[test]
    fn a_definition_keeps_its_generation_and_gets_no_grace_period() {
        let definition = json!({ "metadata": { "name": "d", "generation": 1 }, "status": {} });
        let planned = plan(find("CustomResourceDefinition"), &definition, &DeleteOptions::default(), now());
        let Plan::Mark(marked) = planned.unwrap() else { panic!() };
        let expected = json!({ "name": "d", "generation": 1, "deletionTimestamp": "2026-01-01T00:00:00Z",
            "finalizers": ["customresourcecleanup.apiextensions.k8s.io"] });
        assert_eq!(marked["metadata"], expected);
    }

    #[test]
    fn scheduled_pods_get_their_grace_and_others_go_at_once() {
        let options = DeleteOptions::default();
        let Plan::Mark(marked) = plan(find("Pod"), &pod("n"), &options, now()).unwrap() else { panic!() };
        assert_eq!(marked["metadata"]["deletionTimestamp"], "2026-01-01T00:00:30Z");
        assert_eq!(marked["metadata"]["deletionGracePeriodSeconds"], 30);
        assert_eq!(marked["metadata"]["generation"], 2);
        assert_eq!(plan(find("Pod"), &pod(""), &options, now()).unwrap(), Plan::Remove);
        // A second delete changes nothing, unless it gives less time.
        assert_eq!(plan(find("Pod"), &marked, &options, now()).unwrap(), Plan::Keep);
        let sooner = DeleteOptions { grace_period_seconds: Some(5), ..DeleteOptions::default() };
        let Plan::Mark(again) = plan(find("Pod"), &marked, &sooner, now()).unwrap() else { panic!() };
        assert_eq!(again["metadata"]["deletionTimestamp"], "2026-01-01T00:00:05Z");
        let force = DeleteOptions { grace_period_seconds: Some(0), ..DeleteOptions::default() };
        assert_eq!(plan(find("Pod"), &marked, &force, now()).unwrap(), Plan::Remove);
    }

    #[test]
    fn finalizers_keep_an_object_and_policies_add_them() {
        let foreground = DeleteOptions { propagation: Some(Propagation::Foreground), ..DeleteOptions::default() };
        let object = json!({ "metadata": { "name": "d", "uid": "u", "generation": 3 } });
        let Plan::Mark(marked) = plan(find("Deployment"), &object, &foreground, now()).unwrap() else { panic!() };
        assert_eq!(marked["metadata"]["finalizers"], json!(["foregroundDeletion"]));
        assert_eq!(marked["metadata"]["deletionGracePeriodSeconds"], 0);
        assert_eq!(marked["metadata"]["generation"], 4);
        let default = DeleteOptions::default();
        assert_eq!(plan(find("Deployment"), &object, &default, now()).unwrap(), Plan::Remove);
        assert!(matches!(plan(find("Job"), &object, &default, now()).unwrap(), Plan::Mark(_)));
        let background = DeleteOptions { propagation: Some(Propagation::Background), ..DeleteOptions::default() };
        assert_eq!(plan(find("Job"), &object, &background, now()).unwrap(), Plan::Remove);
    }

    #[test]
    fn preconditions() {
        let options = DeleteOptions { uid: Some("v".into()), ..DeleteOptions::default() };
        let refused = plan(find("Pod"), &pod(""), &options, now()).unwrap_err();
        assert_eq!(refused.code(), 409);
        assert!(refused.message().contains("the UID in the precondition (v) does not match the UID in record (u)"));
    }

    #[test]
    fn namespaces_wait_for_their_finalizer() {
        let mut namespace = json!({ "metadata": { "name": "a" }, "spec": { "finalizers": ["kubernetes"] } });
        let options = DeleteOptions::default();
        let Plan::Mark(marked) = plan(find("Namespace"), &namespace, &options, now()).unwrap() else { panic!() };
        assert_eq!(marked["status"]["phase"], "Terminating");
        assert_eq!(plan(find("Namespace"), &marked, &options, now()).unwrap_err().code(), 409);
        namespace["spec"]["finalizers"] = json!([]);
        assert_eq!(plan(find("Namespace"), &namespace, &options, now()).unwrap(), Plan::Remove);
    }
}
