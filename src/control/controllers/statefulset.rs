//! StatefulSets: pods with names and claims of their own, made and replaced in order.

mod claims;

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use coracle_apimachinery::client::resource::{CONTROLLER_REVISIONS, PERSISTENT_VOLUME_CLAIMS, PODS, STATEFUL_SETS};
use coracle_apimachinery::client::{Api, Informer, Key, Object};
use coracle_apimachinery::ordering::Gather;
use coracle_controller_runtime::{
    Controller, EventType, Events, Next, Queue, Reconcile, ReconcileError, Term, enqueue_owner, enqueue_self,
};
use futures::future::{BoxFuture, FutureExt};
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{StatefulSet, StatefulSetSpec, StatefulSetStatus};
use k8s_openapi::api::core::v1::{PersistentVolumeClaimVolumeSource, PodTemplateSpec, Volume};

use self::claims::claim_name;
use super::workload::history::{self, History, REVISION_HASH};
use super::workload::owner::claim_all;
use super::workload::template::{PodName, controller_reference, pod};
use super::workload::{next_available, pace, scaled};

/// Pods and claims that one pass creates at most.
const BURST: usize = 500;

/// Starts the loop.
pub fn start(term: &Term) {
    let queue = Arc::new(Queue::default());
    let (sets, pods) = (term.informers.of(&STATEFUL_SETS), term.informers.of(&PODS));
    let (revisions, claims) = (term.informers.of(&CONTROLLER_REVISIONS), term.informers.of(&PERSISTENT_VOLUME_CLAIMS));
    let api = term.api("statefulset-controller");
    let subscriptions = vec![
        enqueue_self(&queue, &sets),
        enqueue_owner(&queue, &STATEFUL_SETS, &sets, &pods),
        claims::enqueue_on_deletion(&queue, &sets, &claims),
    ];
    let reconcile = Arc::new(StatefulSets {
        events: term.recorder.events(&api, "statefulset-controller"),
        api,
        sets: sets.clone(),
        pods: pods.clone(),
        revisions: revisions.clone(),
        claims: claims.clone(),
    });
    let needs = vec![sets, pods, revisions, claims];
    term.start(Controller { name: "statefulset", queue, concurrency: 8, needs, subscriptions, reconcile });
}

/// A pod of the set.
#[derive(Clone, Debug)]
pub struct Member {
    /// Number at the end of its name.
    pub ordinal: i32,
    /// Name of its revision.
    pub revision: String,
    /// Being deleted.
    pub terminating: bool,
    /// Failed or succeeded.
    pub ended: bool,
    /// Running and ready.
    pub ready: bool,
    /// Ready for long enough.
    pub available: bool,
}

/// What the set specifies.
#[derive(Clone, Debug)]
pub struct Desired {
    /// First ordinal.
    pub start: i32,
    /// Number of pods.
    pub replicas: i32,
    /// One after the other.
    pub ordered: bool,
    /// Replaces pods of older revisions by itself.
    pub rolling: bool,
    /// Ordinals below keep the current revision.
    pub partition: Option<i32>,
    /// How many pods an update may take away at once.
    pub max_unavailable: i32,
    /// Name of the revision before the update.
    pub current: String,
    /// Name of the newest revision.
    pub update: String,
    /// `status.currentReplicas`.
    pub current_replicas: i32,
}

/// One thing to do.
#[derive(Debug, PartialEq, Eq)]
pub enum Change {
    /// Create the pod of an ordinal in a revision.
    Create {
        /// The ordinal.
        ordinal: i32,
        /// Of the newest revision rather than the current one.
        updated: bool,
    },
    /// Delete the pod of an ordinal.
    Delete(i32),
}

/// Plans one pass.
pub fn plan(desired: &Desired, members: &[Member]) -> Vec<Change> {
    let by_ordinal: BTreeMap<i32, &Member> = members.iter().map(|member| (member.ordinal, member)).gather();
    let range = desired.start..desired.start.saturating_add(desired.replicas);
    let mut changes = Vec::new();
    for ordinal in range.clone() {
        match by_ordinal.get(&ordinal) {
            None => {
                changes.push(Change::Create { ordinal, updated: !wants_current(desired, ordinal) });
                if desired.ordered || changes.len() >= BURST {
                    return changes;
                }
            }
            Some(member) if member.ended => {
                if !member.terminating {
                    changes.push(Change::Delete(ordinal));
                }
                if desired.ordered {
                    return changes;
                }
            }
            Some(member) if desired.ordered && (member.terminating || !member.available) => return changes,
            Some(_) => {}
        }
    }
    if !changes.is_empty() {
        return changes;
    }
    let unhealthy =
        members.iter().filter(|member| member.terminating || !member.available).map(|member| member.ordinal);
    let first_unhealthy = unhealthy.min();
    for member in by_ordinal.values().rev().filter(|member| !range.contains(&member.ordinal)) {
        if member.terminating {
            if desired.ordered {
                return changes;
            }
            continue;
        }
        if desired.ordered && !member.available && first_unhealthy != Some(member.ordinal) {
            return changes;
        }
        changes.push(Change::Delete(member.ordinal));
        if desired.ordered {
            return changes;
        }
    }
    if changes.is_empty() && desired.rolling {
        update(desired, &by_ordinal, range, &mut changes);
    }
    changes
}

/// Takes pods of older revisions away, from the last to the partition, as many as may be missing.
fn update(desired: &Desired, members: &BTreeMap<i32, &Member>, range: std::ops::Range<i32>, changes: &mut Vec<Change>) {
    let members = members.range(range).rev().map(|(_, member)| *member);
    let missing = members.clone().filter(|member| member.terminating || !member.available);
    let budget = usize::try_from(desired.max_unavailable).unwrap_or(0).saturating_sub(missing.count());
    let from = desired.start.saturating_add(desired.partition.unwrap_or(0));
    let outdated =
        members.filter(|member| member.ordinal >= from && member.revision != desired.update && !member.terminating);
    // Those that are missing already cost no budget, else a bad revision could never be left. Only a parallel set has any here.
    let broken = outdated.clone().filter(|member| !member.available);
    let healthy = outdated.filter(|member| member.available).take(budget);
    changes.extend(broken.chain(healthy).map(|member| Change::Delete(member.ordinal)));
}

fn wants_current(desired: &Desired, ordinal: i32) -> bool {
    desired.rolling
        && match desired.partition {
            None => ordinal < desired.start.saturating_add(desired.current_replicas),
            Some(partition) => ordinal < desired.start.saturating_add(partition),
        }
}

struct StatefulSets {
    api: Api,
    events: Events,
    sets: Arc<Informer>,
    pods: Arc<Informer>,
    revisions: Arc<Informer>,
    claims: Arc<Informer>,
}

fn ordinal(set: &str, pod: &str) -> Option<i32> {
    pod.strip_prefix(set)?.strip_prefix('-')?.parse().ok().filter(|ordinal| *ordinal >= 0)
}

fn member(set: &Object, pod: &Object, min_ready: i32, now: Timestamp) -> Option<Member> {
    let running = pod.phase() == "Running";
    Some(Member {
        ordinal: ordinal(set.key.name(), pod.key.name())?,
        revision: pod.labels.get(REVISION_HASH).unwrap_or_default().to_owned(),
        terminating: pod.deleting.is_some(),
        ended: pod.is_finished() && pace::Hold::FIRST.left(pod, now).is_none(),
        ready: running && pod.pod.ready,
        available: running && pod.is_available(min_ready, now),
    })
}

impl Reconcile for StatefulSets {
    fn reconcile<'a>(&'a self, key: &'a Key) -> BoxFuture<'a, Result<Next, ReconcileError>> {
        self.sync(key).boxed()
    }
}

impl StatefulSets {
    async fn sync(&self, key: &Key) -> Result<Next, ReconcileError> {
        let Some(object) = self.sets.get(key) else { return Ok(Next::Done) };
        let Some(selector) = object.selector.as_deref() else { return Ok(Next::Done) };
        let set: StatefulSet = object.decode()?;
        let spec = &set.spec;
        let status = set.status.clone().unwrap_or_default();
        claim_all(&self.api, &STATEFUL_SETS, &object, selector, &self.pods).await?;
        let collisions = status.collision_count.unwrap_or(0);
        let history = history::sync(&self.api, &STATEFUL_SETS, &object, &self.revisions, collisions).await?;
        let desired = desired(spec, &status, &history);
        let min_ready = spec.min_ready_seconds.unwrap_or(0);
        let (mut result, began) = (Ok(()), Timestamp::now());
        if object.deleting.is_none() {
            self.keep_claims_owned(&object, spec, &desired).await?;
            let changes = plan(&desired, &self.members(&object, min_ready));
            let is_creation = |change: &Change| matches!(change, Change::Create { .. });
            let claims = spec.volume_claim_templates.as_ref().map_or(0, Vec::len);
            let wanted = changes.iter().filter(|change| is_creation(change)).count().min(BURST.div_ceil(1 + claims));
            let mut allowed = 0..pace::allowed(&self.events, &STATEFUL_SETS, &object, &self.pods, wanted);
            for change in changes.into_iter().filter(|change| !is_creation(change) || allowed.next().is_some()) {
                result = self.apply(&change, &object, spec, &desired, &history).await;
                if result.is_err() {
                    break;
                }
            }
            result = result.and(self.restore_claims(&object, spec, &desired).await);
        }
        let members = self.members(&object, min_ready);
        let new = new_status(&object, spec, &status, &members, &desired, history.collisions);
        if set.status.as_ref() != Some(&new) {
            match self.api.update_status(&STATEFUL_SETS, &object, &new).await {
                Err(error) if !error.is_not_found() => return Err(error.into()),
                _ => {}
            }
        }
        result?;
        let mut live: HashSet<String> = members.iter().map(|member| member.revision.clone()).collect();
        live.extend([desired.current.clone(), desired.update.clone()]);
        let limit = spec.revision_history_limit.unwrap_or(10);
        history::clean_up(&self.api, key.namespace(), &history.old, &live, limit).await?;
        let owned: Vec<Arc<Object>> = self.pods.read().controlled_by(&object.uid).cloned().collect();
        Ok(pace::Hold::FIRST.next(&owned, began, next_available(&owned, min_ready, Timestamp::now())))
    }

    fn members(&self, set: &Object, min_ready: i32) -> Vec<Member> {
        let now = Timestamp::now();
        self.pods.read().controlled_by(&set.uid).filter_map(|pod| member(set, pod, min_ready, now)).collect()
    }

    async fn apply(
        &self,
        change: &Change,
        object: &Object,
        spec: &StatefulSetSpec,
        desired: &Desired,
        history: &History,
    ) -> Result<(), ReconcileError> {
        let (name, namespace) = (object.key.name(), object.key.namespace());
        match change {
            Change::Delete(ordinal) => {
                let key = Key::new(namespace, &format!("{name}-{ordinal}"));
                let Some(pod) = self.pods.get(&key) else { return Ok(()) };
                self.api.delete(&PODS, &key, &pod.uid).await?;
                let message = format!("delete Pod {} in StatefulSet {name} successful", key.name());
                self.events.record(&STATEFUL_SETS, object, EventType::Normal, "SuccessfulDelete", message);
                Ok(())
            }
            Change::Create { ordinal, updated } => {
                let revision = if *updated {
                    &history.update
                } else {
                    history.old.iter().find(|old| old.name == desired.current).unwrap_or(&history.update)
                };
                let template: PodTemplateSpec = coracle_apimachinery::json::from_value(&revision.template)?;
                let pod_name = format!("{name}-{ordinal}");
                self.ensure_claims(object, spec, *ordinal, &pod_name).await?;
                let template = with_identity(template, spec, name, *ordinal, &revision.name);
                let owner = controller_reference(&STATEFUL_SETS, object);
                let body = pod(&template, PodName::Exact(&pod_name), namespace, &owner)?;
                match self.api.create(&PODS, namespace, &body).await {
                    Ok(_) => {
                        let message = format!("create Pod {pod_name} in StatefulSet {name} successful");
                        self.events.record(&STATEFUL_SETS, object, EventType::Normal, "SuccessfulCreate", message);
                        Ok(())
                    }
                    Err(error) if error.is_namespace_terminating() => Ok(()),
                    Err(error) => {
                        let message = format!("create Pod {pod_name} in StatefulSet {name} failed error: {error}");
                        self.events.record(&STATEFUL_SETS, object, EventType::Warning, "FailedCreate", message);
                        Err(error.into())
                    }
                }
            }
        }
    }
}

fn desired(spec: &StatefulSetSpec, status: &StatefulSetStatus, history: &History) -> Desired {
    let replicas = spec.replicas.unwrap_or(1);
    let strategy = spec.update_strategy.as_ref();
    let rolling = strategy.and_then(|strategy| strategy.rolling_update.as_ref());
    let max_unavailable = rolling.and_then(|rolling| rolling.max_unavailable.as_ref());
    let current = status.current_revision.clone().filter(|name| history.old.iter().any(|old| old.name == *name));
    Desired {
        start: spec.ordinals.as_ref().and_then(|ordinals| ordinals.start).unwrap_or(0),
        replicas,
        ordered: spec.pod_management_policy.as_deref() != Some("Parallel"),
        rolling: strategy.and_then(|strategy| strategy.type_.as_deref()) != Some("OnDelete"),
        partition: rolling.map(|rolling| rolling.partition.unwrap_or(0)),
        max_unavailable: max_unavailable.map_or(1, |value| scaled(Some(value), replicas, false).max(1)),
        current: current.unwrap_or_else(|| history.update.name.clone()),
        update: history.update.name.clone(),
        current_replicas: status.current_replicas.unwrap_or(0),
    }
}

fn new_status(
    object: &Object,
    spec: &StatefulSetSpec,
    old: &StatefulSetStatus,
    members: &[Member],
    desired: &Desired,
    collisions: i32,
) -> StatefulSetStatus {
    let count = |predicate: &dyn Fn(&Member) -> bool| {
        i32::try_from(members.iter().filter(|member| predicate(member)).count()).unwrap_or(i32::MAX)
    };
    let of = |revision: &str| count(&|member| !member.terminating && member.revision == revision);
    let some = |count: i32| (count != 0).then_some(count);
    let (replicas, ready) = (count(&|_| true), count(&|member| member.ready));
    let updated = of(&desired.update);
    let mut status = StatefulSetStatus {
        observed_generation: Some(object.generation),
        replicas,
        ready_replicas: some(ready),
        available_replicas: Some(count(&|member| member.available)),
        current_replicas: some(of(&desired.current)),
        updated_replicas: some(updated),
        current_revision: Some(desired.current.clone()),
        update_revision: Some(desired.update.clone()),
        collision_count: Some(collisions),
        conditions: old.conditions.clone(),
    };
    let all = spec.replicas.unwrap_or(1);
    if updated == all && ready == all && replicas == all {
        status.current_replicas = status.updated_replicas;
        status.current_revision = status.update_revision.clone();
    }
    status
}

/// The template with the pod's identity and claims.
fn with_identity(
    mut template: PodTemplateSpec,
    spec: &StatefulSetSpec,
    set: &str,
    ordinal: i32,
    revision: &str,
) -> PodTemplateSpec {
    let name = format!("{set}-{ordinal}");
    let labels = template.metadata.get_or_insert_default().labels.get_or_insert_default();
    labels.insert("statefulset.kubernetes.io/pod-name".to_owned(), name.clone());
    labels.insert("apps.kubernetes.io/pod-index".to_owned(), ordinal.to_string());
    labels.insert(REVISION_HASH.to_owned(), revision.to_owned());
    let pod = template.spec.get_or_insert_default();
    pod.hostname = Some(name);
    pod.subdomain = spec.service_name.clone().filter(|name| !name.is_empty());
    let claims = spec.volume_claim_templates.iter().flatten();
    let mut names = HashSet::new();
    let claims =
        claims.map(|claim| claim.metadata.name.as_deref().unwrap_or_default()).filter(|name| names.insert(*name));
    let volume = |name: &str| Volume {
        persistent_volume_claim: Some(PersistentVolumeClaimVolumeSource {
            claim_name: claim_name(name, set, ordinal),
            read_only: Some(false),
        }),
        name: name.to_owned(),
        ..Volume::default()
    };
    // Claims come first, as upstream.
    let mut volumes: Vec<Volume> = claims.map(volume).collect();
    volumes.extend(pod.volumes.take().into_iter().flatten().filter(|own| !names.contains(own.name.as_str())));
    pod.volumes = Some(volumes).filter(|volumes| !volumes.is_empty());
    template
}

#[cfg(test)]
mod tests {
    use super::*;

    fn desired(replicas: i32) -> Desired {
        Desired {
            start: 0,
            replicas,
            ordered: true,
            rolling: true,
            partition: Some(0),
            max_unavailable: 1,
            current: "old".to_owned(),
            update: "new".to_owned(),
            current_replicas: 0,
        }
    }

    fn member(ordinal: i32, revision: &str, available: bool) -> Member {
        let revision = revision.to_owned();
        Member { ordinal, revision, terminating: false, ended: false, ready: available, available }
    }

    #[test]
    fn pods_are_made_one_after_the_other_unless_parallel() {
        let create = |ordinal| Change::Create { ordinal, updated: true };
        assert_eq!(plan(&desired(3), &[]), [create(0)]);
        assert_eq!(plan(&desired(3), &[member(0, "new", false)]), []);
        assert_eq!(plan(&desired(3), &[member(0, "new", true)]), [create(1)]);
        assert_eq!(plan(&Desired { ordered: false, ..desired(3) }, &[]), [create(0), create(1), create(2)]);
        assert_eq!(plan(&Desired { start: 5, ..desired(1) }, &[]), [create(5)]);
    }

    #[test]
    fn scaling_down_goes_from_the_last_and_waits_for_health() {
        let pods = |last| [member(0, "new", true), member(1, "new", true), member(2, "new", last)];
        assert_eq!(plan(&desired(1), &pods(true)), [Change::Delete(2)]);
        let sick = [member(0, "new", false), member(1, "new", true)];
        assert_eq!(plan(&desired(1), &sick), []);
        let ended = [Member { ended: true, ..member(0, "new", false) }];
        assert_eq!(plan(&desired(1), &ended), [Change::Delete(0)]);
    }

    #[test]
    fn updates_go_from_the_last_to_the_partition() {
        let pods = [member(0, "old", true), member(1, "old", true), member(2, "old", true)];
        assert_eq!(plan(&desired(3), &pods), [Change::Delete(2)]);
        let half = [member(0, "old", true), member(1, "old", true), member(2, "new", true)];
        assert_eq!(plan(&desired(3), &half), [Change::Delete(1)]);
        assert_eq!(plan(&Desired { partition: Some(2), ..desired(3) }, &half), []);
        let at_once = Desired { max_unavailable: 2, ..desired(3) };
        assert_eq!(plan(&at_once, &pods), [Change::Delete(2), Change::Delete(1)]);
        assert_eq!(plan(&Desired { rolling: false, ..desired(3) }, &pods), []);
        // Below the partition the old revision is made again.
        let lost = Desired { partition: Some(2), ..desired(3) };
        assert_eq!(plan(&lost, &[]), [Change::Create { ordinal: 0, updated: false }]);
    }

    #[test]
    fn an_update_takes_away_as_many_pods_as_may_be_unavailable() {
        // A letter a pod: `o`ld or `n`ew, in upper case if it is not available.
        let deleted = |ordered: bool, max_unavailable: i32, pods: &str| -> Vec<i32> {
            let of = |(pod, ordinal): (char, i32)| {
                member(ordinal, if matches!(pod, 'o' | 'O') { "old" } else { "new" }, pod.is_lowercase())
            };
            let members: Vec<Member> = pods.chars().zip(0..).map(of).collect();
            let changes = plan(&Desired { ordered, max_unavailable, ..desired(5) }, &members);
            changes.iter().map(|change| if let Change::Delete(ordinal) = change { *ordinal } else { -1 }).collect()
        };
        assert_eq!(deleted(true, 3, "ooooo"), [4, 3, 2]);
        assert!(deleted(true, 3, "oonnN").is_empty(), "an ordered set waits for the whole batch");
        assert_eq!(deleted(false, 3, "oonnN"), [1, 0]);
        assert!(deleted(false, 2, "oooNN").is_empty());
        assert_eq!(deleted(false, 1, "OoOoo"), [2, 0], "what is unavailable already is replaced");
        assert_eq!(deleted(false, 2, "Ooooo"), [0, 4]);
        assert_eq!(deleted(false, 1, "OoooN"), [0]);
    }

    #[test]
    fn a_parallel_set_of_any_size_plans_one_burst() {
        let parallel = |replicas| Desired { ordered: false, ..desired(replicas) };
        assert_eq!([500, 501, 2_000_000].map(|replicas| plan(&parallel(replicas), &[]).len()), [500; 3]);
        let last = Desired { start: i32::MAX - 1, partition: Some(i32::MAX), ..parallel(i32::MAX) };
        assert_eq!(plan(&last, &[]), [Change::Create { ordinal: i32::MAX - 1, updated: false }]);
    }
}
