//! The pods of a replicated volume: on which copy they can run, and their deletion where the volume no longer is.

use std::collections::BTreeSet;
use std::slice::from_ref;
use std::time::Duration;

use coracle_apimachinery::client::resource::PERSISTENT_VOLUMES;
use coracle_apimachinery::conditions;
use coracle_apimachinery::failover::{CLUSTER_RESTORED, NOT_SEEN_SINCE_RESTORE, SERVER_ISOLATED};
use coracle_apimachinery::volume::claim_names;
use coracle_controllers::failover::requests_fence;
use coracle_controllers::local_path::copies::PARAMETER;
use coracle_volume_types::replicated::{Record, Replica, Standing};
use futures::FutureExt;
use tokio::time::{Instant, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::worker::{Current, Worker};
use crate::cluster::{Cluster, Outcome};
use crate::pods::{Tie, User};
use crate::record::Claim;
use crate::replicated::{self, replicas};
use crate::volume::annotation;

/// The claims that are placed together. Further ones stay where they are.
const GROUP_MAX: usize = 32;
/// The placement of pods may wait for a webhook that ran on the dead node.
const VERDICT_TIMEOUT: Duration = Duration::from_secs(3);
/// A placement reads the whole cluster, so its result serves several passes.
const VERDICT_AGE_MAX: Duration = Duration::from_secs(3);
/// A controller of any kind may name another node for each successor, so their deletion ends until the primary changes.
const STRAY_ROUNDS_MAX: u32 = 10;

/// How often pods on other nodes were deleted, since the copy with this ID became the primary.
#[derive(Default)]
pub(super) struct Strays {
    primary: String,
    rounds: u32,
}

/// On which copy a volume should be the primary.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Belonging {
    Primary,
    Secondary,
    /// It stays, but has a reason to leave, and the secondary may come to suit.
    Open,
}

/// The stop of the pods for a conversion.
#[derive(Default)]
pub(super) enum Stopping {
    #[default]
    NotBegun,
    Running(AbortOnDropHandle<Outcome>),
    Done,
}

/// The recent results of placements on the nodes of the copies.
#[derive(Default)]
pub(super) struct Verdicts(Vec<(String, Instant, Verdict)>);

#[derive(Clone, PartialEq)]
enum Verdict {
    Fits,
    Rejected(String),
    Unknown,
}

impl Worker {
    /// Begins to stop the pods on the node, and returns whether they have ended. The volume must be held.
    pub(super) fn have_pods_stopped(&mut self, current: &Current, node: &str) -> bool {
        let Some(claim) = current.claim.clone() else { return true };
        match &mut self.stopping {
            Stopping::NotBegun => {
                let (cluster, slot, node) = (self.cluster.clone(), self.slot.clone(), node.to_owned());
                self.stopping = Stopping::Running(AbortOnDropHandle::new(coracle_tasks::spawn(async move {
                    let is_elsewhere = |user: &User| user.object.node.as_deref() != Some(node.as_str());
                    let result = cluster.stop(&[claim], None, &is_elsewhere).await;
                    *slot.failure.lock() = result.as_ref().err().map(ToString::to_string);
                    if result.is_ok() {
                        slot.wake.notify_one();
                    }
                    result
                })));
            }
            Stopping::Running(task) => match task.now_or_never() {
                Some(Ok(Ok(()))) => self.stopping = Stopping::Done,
                Some(_) => self.stopping = Stopping::NotBegun,
                None => {}
            },
            Stopping::Done => {}
        }
        matches!(self.stopping, Stopping::Done)
    }

    /// Why the pods could not follow a failover. In doubt there is none, since a volume without its primary serves nobody.
    pub(super) async fn failover_obstacle(&mut self, current: &Current, heir: &Replica) -> Option<String> {
        let claim = current.claim.as_ref()?;
        if self.cluster.pods_of(from_ref(claim), Tie::Node).found.is_empty() {
            return None;
        }
        let mut movable = self.cluster.replicated_group(claim);
        movable.retain(|other| other == claim || self.cluster.has_current_copy(other, &heir.node));
        match self.verdict(&movable, &heir.node).await {
            Verdict::Rejected(why) => Some(why),
            Verdict::Fits | Verdict::Unknown => None,
        }
    }

    pub(super) async fn belonging(&mut self, current: &Current, primary: &Replica, secondary: &Replica) -> Belonging {
        let (cluster, claims) = (self.cluster.clone(), current.claim.as_slice());
        let users = cluster.users(claims);
        let is_leaving = !cluster.takes_pods(&primary.node);
        let has_pending_pod = users.iter().any(|user| user.object.node.is_none());
        if is_used_on(&users, &primary.node) || !(is_leaving || has_pending_pod) {
            return Belonging::Primary;
        }
        if !cluster.takes_pods(&secondary.node) {
            return Belonging::Open;
        }
        let Some(claim) = &current.claim else { return Belonging::Secondary };
        let mut movable = cluster.replicated_group(claim);
        movable.retain(|other| {
            let is_idle = |record: Record| !is_used_on(&cluster.users(from_ref(other)), &record.primary.node);
            [primary, secondary].iter().all(|copy| cluster.has_current_copy(other, &copy.node))
                && cluster.record_of(other).is_some_and(is_idle)
        });
        let leading = movable.first().and_then(|first| cluster.record_of(first));
        let is_led_away = leading.is_some_and(|record| record.primary.node == secondary.node);
        let fits_primary = !is_leaving && !matches!(self.verdict(&movable, &primary.node).await, Verdict::Rejected(_));
        if fits_primary && !is_led_away {
            return Belonging::Open;
        }
        let fits_secondary = self.verdict(&movable, &secondary.node).await == Verdict::Fits;
        if hands_over(fits_primary, fits_secondary, is_led_away) { Belonging::Secondary } else { Belonging::Open }
    }

    /// Whether the pods of the claims could run on the node, if these volumes were there.
    async fn verdict(&mut self, claims: &[Claim], node: &str) -> Verdict {
        self.verdicts.0.retain(|(_, at, _)| at.elapsed() < VERDICT_AGE_MAX);
        if let Some((_, _, verdict)) = self.verdicts.0.iter().find(|(own, ..)| own == node) {
            return verdict.clone();
        }
        let verdict = match timeout(VERDICT_TIMEOUT, self.cluster.obstacle(claims, node).boxed()).await {
            Ok(Ok(obstacle)) if !claims.is_empty() => obstacle.map_or(Verdict::Fits, Verdict::Rejected),
            _ => Verdict::Unknown,
        };
        self.verdicts.0.push((node.to_owned(), Instant::now(), verdict.clone()));
        verdict
    }

    /// Deletes the pods that a controller replaces on the primary's node, without waiting for their own. They cannot write any more.
    pub(super) async fn delete_strays(&mut self, current: &Current, record: &Record) -> Outcome {
        if record.seed.is_some() || record.standing == Standing::Void {
            return Ok(());
        }
        let cluster = &self.cluster;
        let mut strays = cluster.users(current.claim.as_slice());
        // The successor of a pod whose template names the node would be a stray too.
        strays.retain(|user| is_stray(user, &record.primary.node) && cluster.pinned_node(&user.object).is_none());
        if self.strays.primary != record.primary.id {
            self.strays = Strays { primary: record.primary.id.clone(), rounds: 0 };
        }
        if strays.is_empty() || self.strays.rounds >= STRAY_ROUNDS_MAX {
            return Ok(());
        }
        // In a new term, the cache of pods may be ahead of that of volumes.
        let latest = replicated::record(&cluster.api.get(&PERSISTENT_VOLUMES, &current.object.key).await?);
        if latest.is_none_or(|latest| latest.primary != record.primary) {
            return Ok(());
        }
        for User { object, .. } in strays {
            cluster.delete_pod(&object.key, &object.uid, 0).await?;
            tracing::info!(pod = %object.key, volume = current.name(), "deleted a pod whose volume is on another node");
        }
        self.strays.rounds += 1;
        Ok(())
    }
}

impl Cluster {
    pub(super) fn record_of(&self, claim: &Claim) -> Option<Record> {
        replicated::record(&self.bound(claim).ok()?.0)
    }

    fn has_current_copy(&self, claim: &Claim, node: &str) -> bool {
        self.record_of(claim).is_some_and(|record| {
            record.standing == Standing::Both && replicas(&record).any(|replica| replica.node == node)
        })
    }

    /// The claim, and those with or awaiting copies that share a pod with it, directly or through others, in the order of their names.
    pub(super) fn replicated_group(&self, claim: &Claim) -> Vec<Claim> {
        let (mut group, mut seen, mut searched) = (vec![claim.clone()], BTreeSet::from([claim.name.clone()]), 0);
        while searched < group.len() && group.len() < GROUP_MAX {
            let pods = self.pods_of(&group[searched..], Tie::Node).found;
            searched = group.len();
            let names = pods.iter().flat_map(claim_names).filter(|name| seen.insert(name.clone()));
            let others = names.map(|name| Claim { namespace: claim.namespace.clone(), name });
            group.extend(others.filter(|other| self.wants_copies(other)).take(GROUP_MAX - searched));
        }
        group.sort();
        group
    }

    fn wants_copies(&self, claim: &Claim) -> bool {
        match (self.volume(claim), self.request(claim)) {
            (Ok(volume), _) => volume.wants_copies(),
            (Err(_), Ok(request)) => annotation(&self.class(&request).parameters, PARAMETER).is_some(),
            (Err(_), Err(_)) => false,
        }
    }

    /// A node that shuts down is not ready.
    fn takes_pods(&self, name: &str) -> bool {
        let is_cordoned = self.node(name).ok().and_then(|node| node.spec?.unschedulable) == Some(true);
        self.is_ready(name) && !is_cordoned
    }

    /// Its pods stay bound to it, so its volumes leave by the steps of a failover, but after it has written them back.
    pub(super) fn is_shutting_down(&self, name: &str) -> bool {
        let status = self.node(name).ok().and_then(|node| node.status).unwrap_or_default();
        let message = conditions::find(&status.conditions, "Ready").and_then(|ready| ready.message.as_deref());
        message.is_some_and(|message| message.starts_with("node is shutting down"))
    }

    /// Whether the Node is deleted, or not ready for a reason of its own.
    pub(super) fn is_lost(&self, name: &str) -> bool {
        let Ok(node) = self.node(name) else { return !self.has_node(name) };
        node.status.as_ref().and_then(|status| conditions::find(&status.conditions, "Ready")).is_some_and(|ready| {
            let may_serve = [CLUSTER_RESTORED, NOT_SEEN_SINCE_RESTORE, SERVER_ISOLATED].map(Some);
            ready.status != "True" && !may_serve.contains(&ready.reason.as_deref())
        })
    }
}

/// The volumes of a pod all judge the same two nodes, and follow the first of them where both suit. So they meet, and stay.
fn hands_over(fits_primary: bool, fits_secondary: bool, is_led_away: bool) -> bool {
    fits_secondary && (!fits_primary || is_led_away)
}

fn is_used_on(users: &[User], node: &str) -> bool {
    users.iter().any(|user| user.object.node.as_deref() == Some(node))
}

/// A pod that requests a fence is left to it.
fn is_stray(User { object, pod }: &User, primary: &str) -> bool {
    object.node.as_deref().is_some_and(|node| node != primary)
        && object.controller().is_some_and(|owner| owner.kind != "Node")
        && pod.metadata.deletion_grace_period_seconds != Some(0)
        && matches!(requests_fence(object), Ok(false))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use coracle_apimachinery::client::object::parse;
    use coracle_apimachinery::client::resource::PODS;
    use coracle_apimachinery::failover::FENCE;
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn the_volumes_of_a_pod_meet_on_a_node_that_suits_it_in_any_order_and_stay() {
        for fits in [[true, true], [true, false], [false, true]] {
            for start in 0..8 {
                let mut nodes = [start & 1, (start >> 1) & 1, start >> 2];
                let moves = |nodes: &[usize; 3], at: usize| {
                    hands_over(fits[nodes[at]], fits[1 - nodes[at]], nodes[0] != nodes[at])
                };
                for at in [2, 1, 0] {
                    nodes[at] ^= usize::from(moves(&nodes, at));
                }
                assert_eq!(nodes, [nodes[0]; 3], "{fits:?} from {start}");
                assert!(fits[nodes[0]]);
                assert!(!(0..3).any(|at| moves(&nodes, at)));
            }
        }
        assert!(!hands_over(false, false, true));
    }

    #[test]
    fn only_a_replaceable_pod_without_a_fence_on_another_node_is_deleted() {
        let is_deleted = |node: Option<&str>, kind: Option<&str>, annotations: Value| {
            let owner = |kind| json!({"apiVersion": "v1", "kind": kind, "name": "db", "uid": "o", "controller": true});
            let owners = Vec::from_iter(kind.map(owner));
            let metadata = json!({"name": "db", "uid": "u", "ownerReferences": owners, "annotations": annotations});
            let mut pod = json!({"metadata": metadata, "spec": {"containers": []}});
            if let Some(node) = node {
                pod["spec"]["nodeName"] = node.into();
            }
            let object = Arc::new(parse(&PODS, pod.to_string().as_bytes(), false).unwrap());
            is_stray(&User { object, pod: serde_json::from_value(pod).unwrap() }, "new")
        };
        assert!(is_deleted(Some("old"), Some("StatefulSet"), json!({})));
        assert!(!is_deleted(Some("new"), Some("StatefulSet"), json!({})));
        assert!(!is_deleted(None, Some("StatefulSet"), json!({})));
        assert!(!is_deleted(Some("old"), None, json!({})));
        assert!(!is_deleted(Some("old"), Some("StatefulSet"), json!({FENCE: "true"})));
    }
}
