//! The footprint of all objects together, which must fit into the memory of a server.
//!
//! It is counted in the store and not measured in this process: a follower has few caches until it leads, a cache may start only
//! with the next restart, and the allocator keeps memory after a deletion. Counts run beside the writes, which wait for one only
//! if they outrun it or would be refused.

mod reclaim;

use super::account::{self, SMALL_GROWTH};
use super::census::{self, OVERRIDES, SYSTEM};
use super::routing::Role;
use super::weight::{Form, Weight, around_managed_fields};
use super::{FINDING_TTL, derived, expires, is_report};
use crate::kinds::resources::Resource;
use crate::routing::call::Call;
use crate::service::ApiServer;
use bytes::Bytes;
use coracle_apimachinery::client::SizeEstimator;
use coracle_apimachinery::ordering::Gather;
use coracle_apimachinery::status::Status;
use coracle_auth::identity::SYSTEM_MASTERS;
use coracle_common::findings::{Code, Finding};
use coracle_store::{Store, StoreError};
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// The key in [`OVERRIDES`] that replaces the limit. No namespace can have this name.
pub const KEY: &str = "_total";
/// The memory of a busy server without objects.
const BASE_MEMORY: u64 = 64 << 20;
/// How often [`KEY`] is read while objects grow.
const LIMIT_TTL: Duration = Duration::from_secs(2);
/// The most that an ordinary write adds. Only such writes may use the reserve beyond the limit.
const ORDINARY: u64 = 64 << 10;
/// A namespace is large from the limit divided by this.
const LARGE_DIVISOR: u64 = 32;
/// A count begins when the limit divided by this has been admitted.
const STEP_DIVISOR: u64 = 16;
/// The same before the first count, and beyond the limit.
const SHORT_STEP_DIVISOR: u64 = 64;
/// Writes wait for the count when the limit divided by this has been admitted.
const CREDIT_DIVISOR: u64 = 8;

/// This server's account of the whole cluster.
#[derive(Default)]
pub struct Total {
    state: Mutex<State>,
    counted: Notify,
}

#[derive(Default)]
struct State {
    limit: u64,
    /// Whether [`KEY`] has set the limit, which more memory then does not raise.
    is_configured: bool,
    limit_read: Option<Instant>,
    count: Count,
    /// The end and the duration of the last count.
    counted: Option<(Instant, Duration)>,
    is_counting: bool,
    /// Whether the last count failed, in which case `count` is older than `counted`.
    has_count_failed: bool,
    /// Since the last count began. Ordinary writes have their own credit, so that a flood of large ones does not delay them.
    admitted_ordinary: u64,
    admitted_large: u64,
    refused: Option<Instant>,
    /// The earliest next attempt for each namespace whose finished pods have lately made no room.
    reclaim_after: BTreeMap<String, Instant>,
}

#[derive(Default)]
struct Count {
    weight: u64,
    /// The large namespaces. The empty name stands for cluster-scoped objects.
    large: BTreeMap<String, u64>,
}

/// What a write adds.
#[derive(Clone, Copy)]
struct Growth<'a> {
    namespace: &'a str,
    weight: u64,
    change: Change,
    is_dry_run: bool,
}

#[derive(Clone, Copy)]
enum Change {
    Creation,
    Update,
    /// A small update, a status, or the renewal of a usual certificate.
    Upkeep,
    /// What a node writes to join and to stay. It is essential unless such objects are what fills the cluster.
    Registration,
    /// What the cluster needs to stay up or to be repaired. It is never refused, and never waits.
    Essential,
}

enum Decision {
    Admit,
    AwaitCount,
    Refuse,
}

impl Total {
    /// Present if this server has refused a write lately.
    pub fn finding(&self) -> Option<Finding> {
        let state = self.state.lock();
        if state.refused?.elapsed() >= FINDING_TTL {
            return None;
        }
        let largest = match state.count.large.iter().max_by_key(|(_, weight)| **weight) {
            Some((name, weight)) if name.is_empty() => format!("; cluster-scoped objects take {} MiB", weight >> 20),
            Some((name, weight)) => format!("; namespace {name} takes {} MiB", weight >> 20),
            None => String::new(),
        };
        Some(Finding::coded(Code::MemoryLimit, state.problem() + largest.as_str(), state.remedy()))
    }

    /// Waits for a count that begins after this call.
    async fn count_again(&self, server: &ApiServer) {
        // One that is under way may have begun earlier.
        let counts = 1 + usize::from(self.state.lock().is_counting);
        for _ in 0..counts {
            let counted = self.counted.notified();
            self.state.lock().start_count(server);
            counted.await;
        }
    }

    /// Decides, records the decision, and starts a count if one is needed.
    fn try_take(&self, server: &ApiServer, growth: Growth<'_>) -> Decision {
        let now = Instant::now();
        let mut state = self.state.lock();
        if state.limit_read.is_none_or(|at| now >= at + LIMIT_TTL) {
            let default = limit_for(coracle_tasks::capacity::memory() as u64);
            if state.limit_read.replace(now).is_none() {
                state.limit = default;
            }
            // Decrypting the ConfigMap may wait for a KMS.
            let read = MutexGuard::unlocked(&mut state, || census::configured(server.backend().store(), KEY));
            if let Ok(configured) = read {
                state.limit = configured.unwrap_or(default);
                state.is_configured = configured.is_some();
            }
        }
        let decision = state.decide(growth, now);
        match decision {
            _ if growth.is_dry_run => {}
            Decision::Admit if growth.weight <= ORDINARY => state.admitted_ordinary += growth.weight,
            Decision::Admit => state.admitted_large += growth.weight,
            Decision::Refuse | Decision::AwaitCount => {}
        }
        if matches!(decision, Decision::AwaitCount) || state.is_count_due() {
            state.start_count(server);
        }
        decision
    }
}

impl State {
    fn start_count(&mut self, server: &ApiServer) {
        if !self.is_counting {
            self.is_counting = true;
            coracle_tasks::spawn(recount(server.clone()));
        }
    }

    fn admitted(&self) -> u64 {
        self.admitted_ordinary + self.admitted_large
    }

    fn is_count_due(&self) -> bool {
        let has_room = self.counted.is_some() && self.count.weight + self.admitted() < self.limit;
        self.admitted() >= self.limit / if has_room { STEP_DIVISOR } else { SHORT_STEP_DIVISOR }
    }

    /// How far `growth` would take the cluster beyond its limit and reserve. `None` if the limit does not apply.
    fn excess(&self, growth: Growth<'_>) -> Option<u64> {
        let taken = self.count.large.get(growth.namespace).copied().unwrap_or(0);
        let is_large = taken > 0;
        // Large namespaces stop first, so that none can use up the reserve of the others.
        let reserve = match growth.change {
            Change::Essential => return None,
            Change::Registration if taken < self.limit / 2 => return None,
            Change::Registration | Change::Upkeep if is_large => self.limit / 8,
            Change::Registration | Change::Upkeep => self.limit / 2,
            _ if growth.weight > ORDINARY => 0,
            Change::Creation if is_large => 0,
            Change::Update if is_large => self.limit / 16,
            Change::Creation | Change::Update => self.limit / 4,
        };
        Some((self.count.weight + self.admitted() + growth.weight).saturating_sub(self.limit + reserve))
    }

    /// As [`State::excess`], but `None` after a failed count: deletions would not show, so each refusal would delete more pods.
    fn to_reclaim(&self, growth: Growth<'_>) -> Option<u64> {
        if self.has_count_failed { None } else { self.excess(growth) }
    }

    fn decide(&self, growth: Growth<'_>, now: Instant) -> Decision {
        let Some(excess) = self.excess(growth) else { return Decision::Admit };
        if excess > 0 {
            let is_recent = self.counted.is_some_and(|(end, took)| now < end + account::recount_delay(took));
            return if is_recent && !self.is_count_due() { Decision::Refuse } else { Decision::AwaitCount };
        }
        let admitted = if growth.weight <= ORDINARY { self.admitted_ordinary } else { self.admitted_large };
        // A full server must not gain much with each restart.
        let divisor = if self.counted.is_some() { CREDIT_DIVISOR } else { SHORT_STEP_DIVISOR / 2 };
        if admitted < self.limit / divisor { Decision::Admit } else { Decision::AwaitCount }
    }

    /// Tenants read it, so it names no namespace.
    fn problem(&self) -> String {
        let origin = if self.is_configured { "an administrator has set" } else { "fits this server's memory" };
        format!("the cluster's objects have reached the limit of {} MiB that {origin}", self.limit >> 20)
    }

    fn remedy(&self) -> String {
        let setting = format!("{KEY} in the ConfigMap {SYSTEM}/{OVERRIDES}");
        if self.is_configured {
            format!("delete objects, or raise {setting}")
        } else {
            format!("delete objects, or restart the server with more memory; {setting} overrides the limit")
        }
    }
}

/// Charges the cluster for a write that adds `weight`. `created` is the object, if it is new.
///
/// # Errors
/// 403 when the cluster is at its limit.
pub async fn charge(call: &Call<'_>, weight: Weight, created: Option<&[u8]>, is_dry_run: bool) -> Result<(), Status> {
    let cost = cost(call.resource, weight);
    if cost == 0 || expires(call.resource) {
        return Ok(());
    }
    let change = change(call, weight, created.is_some());
    let growth = Growth { namespace: call.namespace(), weight: cost, change, is_dry_run };
    let total = &call.server.footprints().total;
    let mut needs_room = created;
    loop {
        let counted = total.counted.notified();
        match total.try_take(call.server, growth) {
            Decision::Admit => return Ok(()),
            Decision::AwaitCount => counted.await,
            Decision::Refuse => match needs_room.take() {
                Some(created) => Box::pin(reclaim::make_room(call, growth, created)).await?,
                None => break,
            },
        }
    }
    let mut state = total.state.lock();
    if !is_dry_run {
        state.refused = Some(Instant::now());
    }
    Err(super::refusal(call.resource, &state.problem(), &state.remedy()))
}

fn change(call: &Call<'_>, weight: Weight, is_new: bool) -> Change {
    let user = call.identity.user();
    let is_trusted = call.identity.is_control_loop() || user.in_group(SYSTEM_MASTERS);
    let is_system = matches!(call.namespace(), "" | SYSTEM | "kube-node-lease") && weight.memory <= ORDINARY;
    let kind = if call.resource.definition().is_none() { &*call.resource.kind } else { "" };
    let is_for_node = matches!(kind, "Node" | "CSINode" | "Lease" | "CertificateSigningRequest");
    let is_small_update = !is_new && SMALL_GROWTH.covers(weight);
    let is_renewal = !is_new && kind == "Secret" && weight.memory <= derived::SECRET_USUAL;
    if is_trusted && (is_system || is_small_update) {
        Change::Essential
    } else if is_system && is_for_node {
        Change::Registration
    } else if is_small_update || is_renewal || is_report(call) {
        Change::Upkeep
    } else if is_new {
        Change::Creation
    } else {
        Change::Update
    }
}

/// The limit of all objects together on a server with `memory` bytes. Without `memory`, only a configured limit is known. Blocks.
///
/// # Errors
/// The store cannot be read.
pub fn limit(store: &Store, memory: Option<u64>) -> Result<Option<u64>, StoreError> {
    Ok(census::configured(store, KEY)?.or(memory.map(limit_for)))
}

/// The other half is for the reserve, for the store, and for the work on the objects.
fn limit_for(memory: u64) -> u64 {
    (memory.saturating_sub(BASE_MEMORY) / 2).max(memory / 4)
}

/// Definitions are large in ordinary clusters, and most of their text is descriptions, of which no cache has a second copy.
fn cost(resource: &Resource, weight: Weight) -> u64 {
    if &*resource.group == "apiextensions.k8s.io" { weight.stored } else { weight.memory }
}

/// Only [`State::start_count`] may start this, because two counts at once would subtract the same writes twice.
async fn recount(server: ApiServer) {
    let total = server.footprints().total.clone();
    let last = total.state.lock().counted;
    if let Some((end, took)) = last {
        tokio::time::sleep_until(end + account::pause(took)).await;
    }
    let (limit, ordinary, large) = {
        let state = total.state.lock();
        (state.limit, state.admitted_ordinary, state.admitted_large)
    };
    // Writes that are still on their way to the store show in the next count.
    let begin = Instant::now();
    let counted = coracle_tasks::spawn_blocking(move || count(&server, limit)).await;
    let mut state = total.state.lock();
    state.has_count_failed = !matches!(counted, Ok(Ok(_)));
    // A failed count is no reason to stop writes.
    match counted {
        Ok(Ok(count)) => state.count = count,
        Ok(Err(error)) => tracing::warn!(%error, "failed to count the footprint of the cluster"),
        Err(error) => tracing::warn!(%error, "the count of the cluster's footprint has ended early"),
    }
    state.admitted_ordinary -= ordinary;
    state.admitted_large -= large;
    state.counted = Some((Instant::now(), begin.elapsed()));
    state.is_counting = false;
    total.counted.notify_waiters();
}

/// Blocks for as long as it takes to read all objects.
fn count(server: &ApiServer, limit: u64) -> Result<Count, StoreError> {
    let registry = server.registry().snapshot();
    let resources = registry.groups().flat_map(|group| &group.resources).filter(|resource| !expires(resource));
    // The routes come before what they name.
    let kinds: BTreeMap<(bool, Bytes), _> =
        resources.map(|resource| ((Role::of(resource) == Role::Data, resource.collection_key("")), resource)).gather();
    let (store, routing) = (server.backend().store(), &server.footprints().routing);
    let mut survey = routing.begin_count();
    let mut namespaces = BTreeMap::<String, u64>::new();
    let mut scale = Scale::default();
    for ((_, prefix), resource) in kinds {
        census::visit(store, &prefix, &mut |row| {
            let name = String::from_utf8_lossy(&row.key[prefix.len()..]);
            let namespace = name.split_once('/').map_or("", |(namespace, _)| namespace);
            *namespaces.entry(namespace.to_owned()).or_default() +=
                scale.cached(resource, namespace, &row.value) + survey.weigh(resource, namespace, &row.value);
        })?;
    }
    routing.end_count(survey);
    let weight = namespaces.values().sum();
    namespaces.retain(|_, weight| *weight >= limit / LARGE_DIVISOR);
    Ok(Count { weight, large: namespaces })
}

/// Weighs stored objects, which it gets in the order of their keys.
#[derive(Default)]
pub struct Scale(SizeEstimator);

impl Scale {
    /// The bytes that an object counts against the limit of all objects, if all certificates are in use.
    pub fn weigh(&mut self, resource: &Resource, namespace: &str, json: &[u8]) -> u64 {
        self.cached(resource, namespace, json) + derived::weigh(resource, json)
    }

    fn cached(&mut self, resource: &Resource, namespace: &str, json: &[u8]) -> u64 {
        match Form::of(resource) {
            _ if expires(resource) => 0,
            form if form.is_finished_pod(json) => cached_weight(&mut self.0, namespace, json),
            form => cost(resource, form.weigh(json)),
        }
    }
}

/// Finished pods are the most numerous objects of a small cluster, and only their compressed JSON is kept.
fn cached_weight(sizes: &mut SizeEstimator, namespace: &str, finished_pod: &[u8]) -> u64 {
    let saving = sizes.saving(namespace, around_managed_fields(finished_pod).concat());
    Form::Pod.weigh(finished_pod).memory.saturating_sub(saving as u64)
}

#[cfg(test)]
mod tests {
    use super::super::tests::{MERGE, PODS, allow};
    use super::*;
    use crate::testing::Harness;
    use coracle_auth::Identity;
    use coracle_store::{Op, Txn};
    use serde_json::{Value, json};

    const LIMITS: &str = "/api/v1/namespaces/kube-system/configmaps";

    async fn small_cluster() -> Harness {
        let h = Harness::new();
        for name in [SYSTEM, "a", "b", "quiet"] {
            h.post("/api/v1/namespaces", json!({"metadata": {"name": name}})).await;
        }
        allow(&h, "ann").await;
        assert_eq!(h.post(LIMITS, json!({"metadata": {"name": OVERRIDES}, "data": {KEY: "4Mi"}})).await.0, 201);
        tokio::time::advance(LIMIT_TTL).await;
        h
    }

    fn accounts(namespace: &str) -> String {
        format!("/api/v1/namespaces/{namespace}/serviceaccounts")
    }

    fn object(number: usize) -> Value {
        json!({"metadata": {"name": format!("o{number}"), "annotations": {"a": "x".repeat(50_000)}}})
    }

    /// Stores 10 MB of pods as another server would, and lets this one notice them.
    async fn store_pods(h: &Harness, phase: &str) {
        let mut pod = object(0);
        pod["status"] = json!({"phase": phase});
        let put =
            |n| Op::Put { key: format!("/registry/core/pods/a/{n}").into(), value: pod.to_string().into(), lease: 0 };
        h.server.backend().txn(Txn { then: (0..200).map(put).collect(), ..Txn::default() }).await.unwrap();
        h.server.footprints().total.count_again(&h.server).await;
    }

    #[tokio::test(start_paused = true)]
    async fn large_namespaces_stop_together_at_the_total_and_a_small_one_continues() {
        let h = small_cluster().await;
        let mut created = 0;
        while h.post(&accounts(["a", "b"][created % 2]), object(created)).await.0 == 201 {
            created += 1;
            assert!(created < 86);
        }
        assert!(created > 75, "{created}");
        let finding = h.server.footprints().findings().remove(0);
        assert!(finding.what.contains("limit of 4 MiB that an administrator has set; namespace "), "{finding:?}");
        let ann = Identity::in_process("ann", &[]);
        assert_eq!(h.send_as(&ann, "POST", &accounts("quiet"), &[], object(0)).await.0, 201);

        // A count that began before the deletion could end after the jump of the clock, and would then pass for recent.
        h.server.footprints().total.count_again(&h.server).await;
        assert_eq!(h.send_as(&ann, "DELETE", &accounts("a"), &[], Value::Null).await.0, 200);
        tokio::time::advance(FINDING_TTL).await;
        assert_eq!(h.post(&accounts("b"), object(100)).await.0, 201);
        assert_eq!(h.server.footprints().findings(), []);
    }

    #[tokio::test(start_paused = true)]
    async fn a_cluster_far_beyond_the_total_stays_up_and_can_be_repaired() {
        let h = small_cluster().await;
        let ann = Identity::in_process("ann", &[]);
        let leases = "/apis/coordination.k8s.io/v1/namespaces/a/leases";
        assert_eq!(h.post(leases, json!({"metadata": {"name": "l"}})).await.0, 201);
        let pod = json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
        assert_eq!(h.post(PODS, pod).await.0, 201);
        store_pods(&h, "Pending").await;
        assert_eq!(h.post(&accounts("quiet"), object(0)).await.0, 403);

        let holder = json!({"spec": {"holderIdentity": "ann"}});
        assert_eq!(h.send_as(&ann, "PATCH", &format!("{leases}/l"), &MERGE, holder).await.0, 200);
        let controller = Identity::task("system:apiserver");
        let status = json!({"status": {"message": "x".repeat(5000)}});
        assert_eq!(h.send_as(&controller, "PATCH", &format!("{PODS}/p/status"), &MERGE, status).await.0, 200);
        assert_eq!(h.send_as(&ann, "POST", "/api/v1/nodes", &[], json!({"metadata": {"name": "n"}})).await.0, 201);
        assert_eq!(h.post(&accounts(SYSTEM), object(0)).await.0, 201);

        let raised = json!({"data": {KEY: "1Gi"}});
        assert_eq!(h.send_as(&ann, "PATCH", &format!("{LIMITS}/{OVERRIDES}"), &MERGE, raised).await.0, 200);
        tokio::time::advance(LIMIT_TTL).await;
        assert_eq!(h.post(&accounts("quiet"), object(0)).await.0, 201);
    }

    const SECRETS: &str = "/api/v1/namespaces/a/secrets";
    const MAPS: &str = "/api/v1/namespaces/a/configmaps";
    const INGRESSES: &str = "/apis/networking.k8s.io/v1/namespaces/a/ingresses";
    const CLASSES: &str = "/apis/networking.k8s.io/v1/ingressclasses";

    fn certificate(length: usize) -> Value {
        json!({"tls.crt": "A".repeat(length), "tls.key": "A".repeat(2400)})
    }

    /// Creates up to 400 Ingresses with a certificate each, and returns how many were accepted.
    async fn fill_with_ingresses(h: &Harness, class: &str) -> usize {
        for created in 0..400 {
            let (name, host) = (format!("o{created}"), format!("o{created}.test"));
            let metadata = json!({"name": name});
            let spec = json!({"ingressClassName": class, "rules": [{"host": host}], "tls": [{"hosts": [host], "secretName": name}]});
            if h.post(SECRETS, json!({"metadata": metadata, "data": certificate(4400)})).await.0 != 201
                || h.post(INGRESSES, json!({"metadata": metadata, "spec": spec})).await.0 != 201
            {
                return created;
            }
        }
        400
    }

    #[tokio::test(start_paused = true)]
    async fn ingresses_and_their_certificates_fill_the_total_and_can_then_be_renewed_and_deleted() {
        let h = small_cluster().await;
        let created = fill_with_ingresses(&h, "coracle").await;
        assert!((80..200).contains(&created), "{created}");

        let ann = Identity::in_process("ann", &[]);
        let renew = async |number: usize, length: usize| {
            let patch = json!({"data": certificate(length)});
            h.send_as(&ann, "PATCH", &format!("{SECRETS}/o{number}"), &MERGE, patch).await.0
        };
        assert_eq!(renew(0, 500_000).await, 403);
        // Each adds 30 KiB, and the reserve has 512.
        let mut grown = 0;
        while renew(grown, 20_000).await == 200 {
            grown += 1;
        }
        assert!((10..30).contains(&grown), "{grown}");

        store_pods(&h, "Pending").await;
        assert_eq!(renew(50, 4396).await, 200);
        assert_eq!(h.send_as(&ann, "DELETE", &format!("{INGRESSES}/o0"), &[], Value::Null).await.0, 200);
    }

    #[tokio::test(start_paused = true)]
    async fn ingresses_of_another_controller_fill_the_total_because_they_can_be_adopted() {
        for name in ["nginx", "other"] {
            let h = small_cluster().await;
            let class = json!({"metadata": {"name": name}, "spec": {"controller": "example.com/other"}});
            assert_eq!(h.post(CLASSES, class).await.0, 201);
            let created = fill_with_ingresses(&h, name).await;
            assert!((80..200).contains(&created), "{name}: {created}");
            assert_eq!(h.send("DELETE", &format!("{CLASSES}/{name}"), &[], Value::Null).await.0, 200);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_config_map_counts_once_a_route_names_it_whichever_comes_first() {
        let h = small_cluster().await;
        let map = |name: &str| json!({"metadata": {"name": name}, "data": {"x-a": "x".repeat(600_000)}});
        let ingress = |name: &str| {
            let annotations = json!({"nginx.ingress.kubernetes.io/auth-proxy-set-headers": name});
            json!({"metadata": {"name": name, "annotations": annotations}, "spec": {"rules": [{"host": "a.test"}]}})
        };
        for name in ["first", "second", "third", "fourth"] {
            assert_eq!(h.post(MAPS, map(name)).await.0, 201);
        }
        assert_eq!(h.post(INGRESSES, ingress("first")).await.0, 201);
        h.server.footprints().total.count_again(&h.server).await;
        assert_eq!(h.post(INGRESSES, ingress("second")).await.0, 403);
        assert_eq!(h.post(INGRESSES, ingress("later")).await.0, 201);
        assert_eq!(h.post(MAPS, map("later")).await.0, 403);
        assert_eq!(h.post(MAPS, map("unused")).await.0, 201);
    }

    #[tokio::test(start_paused = true)]
    async fn a_lease_does_not_grow_beyond_the_total() {
        let h = small_cluster().await;
        let ann = Identity::in_process("ann", &[]);
        let leases = "/apis/coordination.k8s.io/v1/namespaces/a/leases";
        assert_eq!(h.send_as(&ann, "POST", leases, &[], json!({"metadata": {"name": "l"}})).await.0, 201);
        store_pods(&h, "Pending").await;
        let labels: Value = (0..64).map(|number| (number.to_string(), "")).collect();
        let patch = json!({"metadata": {"labels": labels}});
        assert_eq!(h.send_as(&ann, "PATCH", &format!("{leases}/l"), &MERGE, patch).await.0, 403);
    }

    #[tokio::test(start_paused = true)]
    async fn the_status_of_a_mirror_pod_does_not_grow_beyond_the_total() {
        let h = small_cluster().await;
        allow(&h, "system:node:n").await;
        for (name, annotations) in [("ordinary", json!({})), ("mirror", json!({coracle_admission::pod::MIRROR: "x"}))] {
            let pod = json!({"metadata": {"name": name, "annotations": annotations},
                "spec": {"nodeName": "n", "containers": [{"name": "c", "image": "i"}]}});
            assert_eq!(h.post(PODS, pod).await.0, 201);
        }
        store_pods(&h, "Pending").await;
        for (name, expected) in [("ordinary", 200), ("mirror", 403)] {
            let url = format!("{PODS}/{name}/status");
            let status = json!({"status": {"message": "x".repeat(5000)}});
            let (code, response) = h.send_as(&Identity::node("n"), "PATCH", &url, &MERGE, status).await;
            assert_eq!(code, expected, "{name}: {}", response["message"]);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn finished_pods_count_as_they_are_compressed() {
        let h = small_cluster().await;
        store_pods(&h, "Succeeded").await;
        assert_eq!(h.post(&accounts("a"), object(0)).await.0, 201);
    }

    /// Creates and ends a pod of about 50 kB that does not compress. Returns the code of the creation.
    async fn run_pod(h: &Harness, number: usize) -> u16 {
        let noise: String = (0..50_000).map(|_| char::from(rand::random_range(b'a'..=b'z'))).collect();
        let pod = json!({"metadata": {"name": format!("p{number}"), "annotations": {"a": noise}},
            "spec": {"containers": [{"name": "c", "image": "i"}]}});
        let (code, _) = h.post(PODS, pod).await;
        h.send("PATCH", &format!("{PODS}/p{number}/status"), &MERGE, json!({"status": {"phase": "Succeeded"}})).await;
        code
    }

    #[tokio::test(start_paused = true)]
    async fn finished_pods_make_room_at_the_total_only_for_their_own_namespace() {
        let h = small_cluster().await;
        let exists = |number: &usize| {
            let key = Bytes::from(format!("/registry/core/pods/default/p{number}"));
            h.server.backend().get(&key).unwrap().is_some()
        };
        let remaining = || (0..100).filter(exists).collect::<Vec<_>>();
        for number in 0..100 {
            assert_eq!(run_pod(&h, number).await, 201, "{number}");
        }
        let kept = remaining();
        assert!((70..86).contains(&kept.len()), "{kept:?}");
        assert_eq!(kept, (kept[0]..100).collect::<Vec<_>>());
        assert_eq!(h.server.footprints().findings(), []);

        let mut created = 0;
        while h.post(&accounts("a"), object(created)).await.0 == 201 {
            created += 1;
            assert!(created < 30);
        }
        // The reserve of a small namespace takes the cluster beyond the limit.
        for number in 0..2 {
            assert_eq!(h.post(&accounts("b"), object(number)).await.0, 201);
        }
        assert_eq!(run_pod(&h, 99).await, 409);
        h.server.footprints().keep_finished_pods();
        assert_eq!(run_pod(&h, 100).await, 403);
        assert_eq!(remaining(), kept);
    }

    #[tokio::test(start_paused = true)]
    async fn no_finished_pod_goes_for_room_that_a_deletion_has_made() {
        let h = small_cluster().await;
        for number in 0..60 {
            assert_eq!(run_pod(&h, number).await, 201);
        }
        let mut created = 0;
        while h.post(&accounts("a"), object(created)).await.0 == 201 {
            created += 1;
        }
        for number in 0..2 {
            assert_eq!(h.post(&accounts("b"), object(number)).await.0, 201);
        }
        h.server.footprints().total.count_again(&h.server).await;
        assert_eq!(h.send("DELETE", &accounts("a"), &[], Value::Null).await.0, 200);
        assert_eq!(run_pod(&h, 60).await, 201);
        assert_eq!(h.get(&format!("{PODS}/p0")).await.0, 200);
    }

    #[test]
    fn no_kind_of_write_lets_a_large_namespace_take_the_reserve_of_the_others() {
        let now = Instant::now();
        let count = Count { weight: 1200, large: [("full".to_owned(), 1200)].into() };
        let state = State { limit: 1000, count, counted: Some((now, Duration::ZERO)), ..State::default() };
        for change in [Change::Creation, Change::Update, Change::Upkeep, Change::Registration] {
            let growth = Growth { namespace: "full", weight: 1, change, is_dry_run: false };
            assert!(matches!(state.decide(growth, now), Decision::Refuse));
            assert!(matches!(state.decide(Growth { namespace: "quiet", ..growth }, now), Decision::Admit));
        }
    }

    #[test]
    fn no_pod_is_deleted_on_the_evidence_of_a_failed_count() {
        let count = Count { weight: 1200, large: [("full".to_owned(), 1200)].into() };
        let mut state = State { limit: 1000, count, ..State::default() };
        let growth = Growth { namespace: "full", weight: 1, change: Change::Creation, is_dry_run: false };
        assert_eq!(state.to_reclaim(growth), Some(201));
        state.has_count_failed = true;
        assert_eq!(state.to_reclaim(growth), None);
    }

    #[test]
    fn the_limit_follows_the_memory() {
        assert_eq!([64, 256, 4096].map(|mebibytes| limit_for(mebibytes << 20) >> 20), [16, 96, 2016]);
    }
}
