//! The footprint of a namespace: the memory that its objects occupy in the caches of servers and nodes.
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
//! | `account` | when an account is full, and when it is counted again |
//! | `census` | counting in the store; the limit |

mod account;
mod census;
#[cfg(test)]
mod tests;
mod weight;

use self::account::{Account, Growth, SMALL_GROWTH};
pub use self::census::OVERRIDES;
use self::census::{Census, SYSTEM};
use self::weight::Form;
use crate::kinds::resources::Resource;
use crate::routing::call::Call;
use bytes::Bytes;
use coracle_apimachinery::client::ApiError;
use coracle_apimachinery::ordering::Gather;
use coracle_apimachinery::status::Status;
use coracle_auth::identity::SYSTEM_MASTERS;
use coracle_common::findings::{Code, Finding};
use coracle_store::{Store, StoreError};
use coracle_tasks::budget;
use parking_lot::Mutex;
use serde_json::json;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::OwnedMutexGuard;
use tokio::time::Instant;

/// An account without writes for this long is dropped when the table would grow.
const ACCOUNT_TTL: Duration = Duration::from_secs(600);
/// How long a refusal remains a finding; control loops retry sooner.
const FINDING_TTL: Duration = Duration::from_secs(90);
const MAX_FINDINGS: usize = 10;

/// The accounts of this server, by key prefix or, for a whole namespace, by its name. Clones share them.
#[derive(Clone, Default)]
pub struct Footprints(Arc<Mutex<HashMap<Bytes, Entry>>>);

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
    /// The limits at which this server has refused writes lately.
    pub fn findings(&self) -> Vec<Finding> {
        let entries = self.0.lock();
        let recent =
            entries.values().filter_map(|entry| entry.refused.as_ref()).filter(|(at, _)| at.elapsed() < FINDING_TTL);
        recent.take(MAX_FINDINGS).map(|(_, what)| Finding::coded(Code::NamespaceLimit, what, remedy())).collect()
    }

    fn account(&self, key: &Bytes, now: Instant) -> Arc<tokio::sync::Mutex<Account>> {
        let mut entries = self.0.lock();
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

/// Charges the namespace for storing `value` in place of `stored`.
///
/// # Errors
/// 403 when the namespace is at its limit.
pub async fn charge(call: &Call<'_>, value: &[u8], stored: Option<&[u8]>, dry_run: bool) -> Result<(), Status> {
    let (resource, namespace) = (call.resource, call.namespace());
    if namespace == SYSTEM && resource.group.is_empty() && resource.kind == "ConfigMap" {
        return census::check_overrides(value);
    }
    let Some(scope) = scope(call) else { return Ok(()) };
    let form = Form::of(resource);
    let weight = form.weigh(value).saturating_sub(stored.map_or(0, |stored| form.weigh(stored)));
    if weight == 0 || (weight <= SMALL_GROWTH && call.identity.is_control_loop()) {
        return Ok(());
    }
    let growth = Growth { weight, is_update: stored.is_some() };
    let mut account = open(call, scope, growth, dry_run).await?;
    let is_shared = matches!(scope, Scope::Kind) && is_multiplied(resource) && account.is_beyond_guarantee();
    let shared = if is_shared { Some(open(call, Scope::Multiplied, growth, dry_run).await?) } else { None };
    if !dry_run {
        account.take(growth);
        if let Some(mut shared) = shared {
            shared.take(growth);
        }
    }
    Ok(())
}

/// The footprint of a stored object.
pub fn of_object(resource: &Resource, json: &[u8]) -> u64 {
    Form::of(resource).weigh(json)
}

/// The footprint of a pod's JSON.
pub fn of_pod(json: &[u8]) -> u64 {
    Form::Encoded.weigh(json)
}

/// The limit of a namespace whose objects weigh at least `weight`, if it has one. Blocks.
///
/// # Errors
/// The store cannot be read.
pub fn limit_of(store: &Store, namespace: &str, weight: u64) -> Result<Option<u64>, StoreError> {
    (namespace != SYSTEM).then(|| census::limit(store, namespace, weight)).transpose()
}

/// Locks the account of `scope`, if it has room for `growth`.
async fn open(
    call: &Call<'_>,
    scope: Scope,
    growth: Growth,
    dry_run: bool,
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
        account = budget::unmetered(Box::pin(recount(call, scope, account))).await?;
    }
    let Some(limit) = account.exceeded(growth) else { return Ok(account) };
    // Controllers copy the text into conditions, so a generated name or the current weight would trigger another pass each time.
    let what = format!("namespace {namespace} has reached its limit of {} MiB for {objects}", limit >> 20);
    let status = Status::forbidden(&resource.group, &resource.plural, "", format!("{what}; {}", remedy()));
    let cause = json!({"reason": ApiError::NAMESPACE_FULL, "field": "metadata.namespace", "message": what});
    if let Some(entry) = footprints.0.lock().get_mut(&key).filter(|_| !dry_run) {
        entry.refused = Some((now, what));
    }
    Err(status.with_causes(vec![cause]))
}

fn remedy() -> String {
    format!("delete some of them, or raise the namespace's limit in the ConfigMap {SYSTEM}/{OVERRIDES}")
}

/// `None` for a write that is never refused.
fn scope(call: &Call<'_>) -> Option<Scope> {
    let (user, is_loop) = (call.identity.user(), call.identity.is_control_loop());
    let is_administrator = user.in_group(SYSTEM_MASTERS) && !is_loop;
    let is_system = is_loop || user.as_node().is_some();
    let is_report = is_system && call.subresource_name() == "status";
    if is_administrator || matches!(call.namespace(), "" | SYSTEM) || is_report {
        return None;
    }
    Some(if is_system || expires(call.resource) { Scope::Kind } else { Scope::Namespace })
}

fn is_multiplied(resource: &Resource) -> bool {
    let kinds = ["Pod", "PersistentVolumeClaim", "ResourceClaim", "EndpointSlice", "Endpoints"];
    resource.definition().is_none() && kinds.contains(&&*resource.kind)
}

fn expires(resource: &Resource) -> bool {
    resource.ttl_seconds > 0
}

/// The count owns the lock, so that a client cannot start several by abandoning its requests.
async fn recount(
    call: &Call<'_>,
    scope: Scope,
    mut account: OwnedMutexGuard<Account>,
) -> Result<OwnedMutexGuard<Account>, Status> {
    if let Some(end) = account.paused_until() {
        tokio::time::sleep_until(end).await;
    }
    let (census, store) = (census_of(call, scope), call.server.backend().store().clone());
    let counted = coracle_tasks::spawn_blocking(move || {
        let begin = Instant::now();
        let count = census.count(&store).map_err(Status::internal)?;
        account.set_count(count, begin.elapsed(), Instant::now());
        Ok(account)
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
        Scope::Kind => (vec![kind(call.resource)], if Form::of(call.resource) == Form::Encoded { 2 } else { 4 }),
        Scope::Multiplied => (all(is_multiplied), 2),
        Scope::Namespace => (all(|resource| !expires(resource)), 1),
    };
    Census { namespace: namespace.to_owned(), kinds: kinds.into_iter().gather(), divisor }
}
