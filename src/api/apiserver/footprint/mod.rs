//! The footprint of a namespace: the bytes that it stores, and the memory that its objects occupy in caches.
//!
//! Informers, the scheduler, the indexes of RBAC, and the nodes' copies of Services and policies all grow in proportion to stored
//! objects, so one limit on the path of every write bounds them all, and whatever a control loop derives. Clients write against the
//! account of the whole namespace. Control loops and nodes write against an account for each kind, so that a flood of one kind does
//! not stop the others, or the events that report it. Kinds that multiply also share an account, so that their limits do not add up.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | here | which account a write is charged to; refusals |
//! | `weight` | what one object counts |
//! | `derived` | what compiled routes, certificates and expressions add to the total |
//! | `routing` | which Secrets and ConfigMaps the routes name |
//! | `account` | when an account is full, and when it is counted again |
//! | `census` | counting in the store; the limit |
//! | `finished` | deleting finished pods to make room |
//! | `total` | the limit of all objects together, which follows the server's memory |

mod account;
mod census;
mod derived;
mod finished;
#[cfg(test)]
mod finished_tests;
mod routing;
#[cfg(test)]
mod tests;
mod total;
mod weight;

use self::account::{Account, Ceiling, Growth, Limit, SMALL_GROWTH};
use self::census::{Census, SYSTEM};
pub use self::census::{OVERRIDES, check_overrides, configured};
use self::routing::{Role, Routing};
use self::total::Total;
pub use self::total::{KEY as TOTAL_KEY, Scale, limit as total_limit};
use self::weight::Form;
pub use self::weight::Weight;
use crate::kinds::resources::Resource;
use crate::routing::call::Call;
use bytes::Bytes;
use coracle_admission::pod::MIRROR;
use coracle_apimachinery::client::ApiError;
use coracle_apimachinery::ordering::Gather;
use coracle_apimachinery::status::Status;
use coracle_auth::identity::SYSTEM_MASTERS;
use coracle_common::findings::{Code, Finding};
use coracle_storage::scan;
use coracle_store::{Store, StoreError};
use coracle_tasks::budget;
use parking_lot::Mutex;
use serde_json::json;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::OwnedMutexGuard;
use tokio::time::Instant;

/// An account without writes for this long is dropped when the table would grow.
const ACCOUNT_TTL: Duration = Duration::from_secs(600);
/// How long a refusal remains a finding; control loops retry sooner.
const FINDING_TTL: Duration = Duration::from_secs(90);
const MAX_FINDINGS: usize = 10;
/// An object with a usual status is at most this long, which includes a pod's termination messages, plus a multiple of its `spec`.
const USUAL_LENGTH: usize = 16 << 10;
const USUAL_SPEC_FACTOR: usize = 8;

/// The accounts of this server, by key prefix or, for a whole namespace, by its name. Clones share them.
#[derive(Clone, Default)]
pub struct Footprints {
    entries: Arc<Mutex<HashMap<Bytes, Entry>>>,
    keeps_finished_pods: Arc<AtomicBool>,
    total: Arc<Total>,
    routing: Arc<Routing>,
}

struct Entry {
    /// Locked while it is counted.
    account: Arc<tokio::sync::Mutex<Account>>,
    used: Instant,
    refused: Option<(Instant, String)>,
}

/// The objects among which a write is counted.
#[derive(Clone, Copy)]
enum Scope {
    Kind,
    /// The kinds of which one small object can yield any number.
    Multiplied,
    /// All kinds except events.
    Namespace,
}

impl Footprints {
    /// Makes a full namespace refuse writes instead of losing finished pods.
    pub fn keep_finished_pods(&self) {
        self.keeps_finished_pods.store(true, Ordering::Relaxed);
    }

    /// The limits at which this server has refused writes lately.
    pub fn findings(&self) -> Vec<Finding> {
        let entries = self.entries.lock();
        let recent =
            entries.values().filter_map(|entry| entry.refused.as_ref()).filter(|(at, _)| at.elapsed() < FINDING_TTL);
        let of_namespaces =
            recent.take(MAX_FINDINGS).map(|(_, what)| Finding::coded(Code::NamespaceLimit, what, remedy()));
        of_namespaces.chain(self.total.finding()).collect()
    }

    fn account(&self, key: &Bytes, now: Instant) -> Arc<tokio::sync::Mutex<Account>> {
        let mut entries = self.entries.lock();
        if let Some(entry) = entries.get_mut(key) {
            entry.used = now;
            return entry.account.clone();
        }
        if entries.len() == entries.capacity() {
            entries.retain(|_, entry| now - entry.used < ACCOUNT_TTL);
        }
        let account = Arc::default();
        entries.insert(key.clone(), Entry { account: Arc::clone(&account), used: now, refused: None });
        account
    }
}

/// Charges the namespace and the cluster for storing `value` in place of `stored`.
///
/// # Errors
/// 403 when either is at its limit.
pub async fn charge(call: &Call<'_>, value: &[u8], stored: Option<&[u8]>, dry_run: bool) -> Result<(), Status> {
    let (resource, namespace) = (call.resource, call.namespace());
    if namespace == SYSTEM && resource.group.is_empty() && resource.kind == "ConfigMap" {
        return check_overrides(value);
    }
    let scope = scope(call);
    // Most of these are heartbeats, which are not worth weighing. A shorter route can weigh more, or name a larger object.
    if scope.is_none() && Role::of(resource) != Role::Route && stored.is_some_and(|stored| value.len() <= stored.len())
    {
        return Ok(());
    }
    let form = Form::of(resource);
    if is_report(call) && stored.is_some_and(|it| is_usual_report(form, value, it) && !is_own_mirror_pod(call, it)) {
        return Ok(());
    }
    let weight = form.weigh(value).saturating_sub(stored.map_or(Weight::ZERO, |stored| form.weigh(stored)));
    let is_small = SMALL_GROWTH.covers(weight);
    let routing = &call.server.footprints().routing;
    let derived = routing.growth(call.server.backend().store(), resource, value, stored);
    // Of a definition, the total counts the stored bytes.
    let with_derived = weight + Weight { memory: derived.weight, stored: derived.weight };
    let is_free =
        with_derived == Weight::ZERO || (SMALL_GROWTH.covers(with_derived) && call.identity.is_control_loop());
    if !is_free {
        let created = stored.is_none().then_some(value);
        if let Some(scope) = scope {
            let ceiling = match stored {
                None => Ceiling::Limit,
                Some(_) if is_small || is_report(call) => Ceiling::Double,
                Some(_) => Ceiling::QuarterMore,
            };
            // Updates reclaim too: the Jobs and finished pods of control loops alone can take a namespace beyond the ceiling for
            // updates.
            let may_reclaim = call.identity.user().as_node().is_none();
            charge_namespace(call, scope, Growth { weight, ceiling, is_dry_run: dry_run, may_reclaim }, created)
                .await?;
        }
        total::charge(call, with_derived, created, dry_run).await?;
    }
    if !dry_run && !derived.names.is_empty() {
        routing.admit(derived.names);
    }
    Ok(())
}

async fn charge_namespace(call: &Call<'_>, scope: Scope, growth: Growth, created: Option<&[u8]>) -> Result<(), Status> {
    let mut account = open(call, scope, growth, created).await?;
    let is_shared = matches!(scope, Scope::Kind) && is_multiplied(call.resource) && account.is_beyond_guarantee();
    let shared = if is_shared { Some(open(call, Scope::Multiplied, growth, created).await?) } else { None };
    if !growth.is_dry_run {
        account.take(growth);
        if let Some(mut shared) = shared {
            shared.take(growth);
        }
    }
    Ok(())
}

/// The footprint of a stored object.
pub fn of_object(resource: &Resource, json: &[u8]) -> Weight {
    Form::of(resource).weigh(json)
}

/// The limit of a namespace whose objects weigh at least `weight`, if it has one. Blocks.
///
/// # Errors
/// The store cannot be read.
pub fn limit_of(store: &Store, namespace: &str, weight: Weight) -> Result<Option<Weight>, StoreError> {
    (namespace != SYSTEM).then(|| census::limit(store, namespace, weight)).transpose()
}

/// Locks the account of `scope`, if it has room for `growth`. `created` is the object, if it is new.
async fn open(
    call: &Call<'_>,
    scope: Scope,
    growth: Growth,
    created: Option<&[u8]>,
) -> Result<OwnedMutexGuard<Account>, Status> {
    let (resource, namespace) = (call.resource, call.namespace());
    let (key, objects) = match scope {
        Scope::Kind => (resource.collection_key(namespace), &*resource.plural),
        Scope::Multiplied => (Bytes::from(format!("{namespace}/")), "pods, claims and endpoints"),
        Scope::Namespace => (Bytes::copy_from_slice(namespace.as_bytes()), "objects"),
    };
    let (footprints, now) = (call.server.footprints(), Instant::now());
    let mut account = footprints.account(&key, now).lock_owned().await;
    if account.needs_count(growth, now) {
        // Its cost depends on the namespace, not on this write.
        account = budget::unmetered(Box::pin(recount(call, scope, growth, created, account))).await?;
    }
    let Some(limit) = account.exceeded(growth) else { return Ok(account) };
    let limit = match limit {
        Limit::Memory(bytes) => format!("{} MiB", bytes >> 20),
        Limit::Stored(bytes) => format!("{} MiB of stored data", bytes >> 20),
    };
    // Controllers copy the text into conditions, so a generated name or the current weight would trigger another pass each time.
    let what = format!("namespace {namespace} has reached its limit of {limit} for {objects}");
    let status = refusal(resource, &what, &remedy());
    if let Some(entry) = footprints.entries.lock().get_mut(&key).filter(|_| !growth.is_dry_run) {
        entry.refused = Some((now, what));
    }
    Err(status)
}

/// Its cause makes controllers wait for room.
fn refusal(resource: &Resource, what: &str, remedy: &str) -> Status {
    let cause = json!({"reason": ApiError::NAMESPACE_FULL, "field": "metadata.namespace", "message": what});
    Status::forbidden(&resource.group, &resource.plural, "", format!("{what}; {remedy}")).with_causes(vec![cause])
}

fn remedy() -> String {
    format!("delete some of them, or raise the namespace's limit in the ConfigMap {SYSTEM}/{OVERRIDES}")
}

/// `None` for a write that no limit of a namespace applies to.
fn scope(call: &Call<'_>) -> Option<Scope> {
    let (user, is_loop) = (call.identity.user(), call.identity.is_control_loop());
    let is_administrator = user.in_group(SYSTEM_MASTERS) && !is_loop;
    let is_node = user.as_node().is_some();
    if is_administrator || call.namespace().is_empty() || (call.namespace() == SYSTEM && !is_node) {
        return None;
    }
    // What administrators store there must not stop the reports of nodes.
    if call.namespace() == SYSTEM {
        return Some(Scope::Kind);
    }
    let is_derived = (is_loop || is_node) && !is_report(call);
    Some(if is_derived || expires(call.resource) { Scope::Kind } else { Scope::Namespace })
}

fn is_report(call: &Call<'_>) -> bool {
    call.subresource_name() == "status" && (call.identity.is_control_loop() || call.identity.user().as_node().is_some())
}

/// Whether a status is in proportion to what was admitted. It then never waits for an account, and shows in the next count.
fn is_usual_report(form: Form, value: &[u8], stored: &[u8]) -> bool {
    if value.len() <= USUAL_LENGTH {
        return true;
    }
    let usual = USUAL_LENGTH + USUAL_SPEC_FACTOR * scan::find(stored, &["spec"]).map_or(0, <[u8]>::len);
    // A pod of any size must be able to end, or it could not be deleted.
    if form.is_finished_pod(value) && !form.is_finished_pod(stored) {
        return value.len() <= stored.len() + usual;
    }
    let [annotations, before] = [value, stored].map(|json| scan::find(json, &["metadata", "annotations"]));
    let unchanged = if annotations == before { before.map_or(0, <[u8]>::len) } else { 0 };
    value.len() - unchanged <= usual
}

/// A node chooses both the number of its mirror pods and the size of their statuses, so those are always charged.
fn is_own_mirror_pod(call: &Call<'_>, stored: &[u8]) -> bool {
    call.identity.user().as_node().is_some()
        && Form::of(call.resource) == Form::Pod
        && scan::find(stored, &["metadata", "annotations", MIRROR]).is_some()
}

fn is_multiplied(resource: &Resource) -> bool {
    let kinds = ["Pod", "PersistentVolumeClaim", "ResourceClaim", "EndpointSlice", "Endpoints"];
    resource.definition().is_none() && kinds.contains(&&*resource.kind)
}

fn expires(resource: &Resource) -> bool {
    resource.ttl_seconds > 0
}

/// Counts, and makes room for `growth` if finished pods are in its way. The task owns the lock, so
/// that a client cannot start several by abandoning its requests.
async fn recount(
    call: &Call<'_>,
    scope: Scope,
    growth: Growth,
    created: Option<&[u8]>,
    mut account: OwnedMutexGuard<Account>,
) -> Result<OwnedMutexGuard<Account>, Status> {
    if let Some(end) = account.paused_until() {
        tokio::time::sleep_until(end).await;
    }
    let census = census_of(call, scope);
    let name = created.and_then(|json| scan::text(json, &["metadata", "name"]));
    let key = name.map(|name| call.resource.key(call.namespace(), &name));
    let server = call.server.clone();
    let counted = coracle_tasks::spawn(async move {
        if !growth.is_dry_run {
            // A follower that is behind would delete pods for objects that are gone.
            server.backend().barrier().await?;
        }
        let namespace = census.namespace.clone();
        let store = server.backend().store().clone();
        let begin = Instant::now();
        let counted = coracle_tasks::spawn_blocking(move || census.count(&store)).await;
        let (count, finished) = counted.map_err(Status::internal)?.map_err(Status::internal)?;
        account.set_count(count, begin.elapsed(), Instant::now());
        let is_name_taken = key.is_some_and(|key| matches!(server.backend().get(&key), Ok(Some(_))));
        if !is_name_taken && let Some(needed) = account.to_reclaim(growth) {
            let freed = finished.delete(&server, &namespace, needed, "the namespace's limit").await;
            account.reclaim(needed, freed, Instant::now());
        }
        Ok::<_, Status>(account)
    });
    counted.await.map_err(Status::internal)?
}

fn census_of(call: &Call<'_>, scope: Scope) -> Census {
    let namespace = call.namespace();
    let kind = |resource: &Arc<Resource>| (resource.collection_key(namespace), Form::of(resource));
    let all = |is_counted: fn(&Resource) -> bool| -> Vec<_> {
        let registry = call.server.registry().snapshot();
        let all = registry.groups().flat_map(|group| &group.resources);
        all.filter(|resource| resource.is_namespaced() && is_counted(resource)).map(kind).collect()
    };
    let (kinds, divisor) = match scope {
        Scope::Kind if matches!(Form::of(call.resource), Form::Encoded | Form::Pod) => (vec![kind(call.resource)], 2),
        Scope::Kind => (vec![kind(call.resource)], 4),
        Scope::Multiplied => (all(is_multiplied), 2),
        Scope::Namespace => (all(|resource| !expires(resource)), 1),
    };
    let may_delete_pods = namespace != SYSTEM && !call.server.footprints().keeps_finished_pods.load(Ordering::Relaxed);
    Census { namespace: namespace.to_owned(), kinds: kinds.into_iter().gather(), divisor, may_delete_pods }
}
