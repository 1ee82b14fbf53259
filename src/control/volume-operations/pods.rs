//! The pods of claims: which claims they tie together, and stopping them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::client::resource::{JOBS, PODS, REPLICA_SETS, STATEFUL_SETS};
use coracle_apimachinery::client::{Key, Object};
use coracle_apimachinery::volume::claim_names;
use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::cluster::{Cluster, Failure, Outcome, decode};
use crate::record::Claim;
use crate::refusal::Refusal;
use crate::restic::is_given_up;
use crate::run::POLL_INTERVAL;
use crate::volume::Volume;

/// Claims that are copied or moved together.
const GROUP_MAX: usize = 32;
/// The longest grace period that a restore or move grants.
const GRACE_MAX: i64 = 600;
const STOP_TIMEOUT: Duration = Duration::from_secs(900);

/// A pod that has not ended.
pub(crate) struct User {
    pub object: Arc<Object>,
    pub pod: Pod,
}

/// What the claims of a group must have in common.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Tie {
    /// They must be on one node, or a pod could not start.
    Node,
    /// Their data must be of one moment. A Job that does not run, such as a nightly export of many claims, does not require that.
    Moment,
}

/// What was found in objects of which some may be unreadable.
pub(crate) struct Search<T> {
    pub found: Vec<T>,
    pub failure: Option<Failure>,
}

impl<T> Search<T> {
    /// For a decision about data.
    pub fn complete(self) -> Outcome<Vec<T>> {
        self.failure.map_or(Ok(self.found), Err)
    }
}

impl Cluster {
    /// The readable pods that use one of the claims, which are of one namespace.
    pub fn users(&self, claims: &[Claim]) -> Vec<User> {
        self.users_in(namespace_of(claims), Some(claims)).found
    }

    /// The pods of a namespace that use one of the `claims`, or else any claim. Others are not decoded.
    pub fn users_in(&self, namespace: &str, claims: Option<&[Claim]>) -> Search<User> {
        let is_candidate = |pod: &Object| match claims {
            Some(claims) => claims.iter().any(|claim| names(pod, claim) || may_generate(pod, claim)),
            None => pod.mentions_any(&["claimName", "volumeClaimTemplate"]),
        };
        let all: Vec<_> = self.pods.read().namespace(namespace).filter(|pod| !pod.is_finished()).cloned().collect();
        let mut search = Search { found: Vec::new(), failure: None };
        for object in all.into_iter().filter(|pod| is_candidate(pod) && !is_given_up(pod)) {
            match decode(&PODS, &object) {
                Ok(pod) if claims.is_none_or(|claims| uses(&pod, claims)) => search.found.push(User { object, pod }),
                Ok(_) => {}
                Err(failure) => search.failure = Some(failure),
            }
        }
        search
    }

    /// The pods that use one of the claims, and those that workloads would create for them.
    pub fn pods_of(&self, claims: &[Claim], tie: Tie) -> Search<Pod> {
        let users = self.users_in(namespace_of(claims), Some(claims));
        let mut planned = self.planned_in(namespace_of(claims), Some(claims));
        planned.found.retain(|it| (tie == Tie::Node || !it.is_batch) && uses(&it.pod, claims));
        let pods = users.found.into_iter().map(|user| user.pod).chain(planned.found.into_iter().map(|it| it.pod));
        Search { found: pods.collect(), failure: users.failure.or(planned.failure) }
    }

    /// The `local-path` volumes that bind the pod to their node.
    pub fn local_volumes(&self, pod: &Pod) -> Vec<Volume> {
        let namespace = pod.metadata.namespace.clone().unwrap_or_default();
        let claims = claim_names(pod).map(|name| Claim { namespace: namespace.clone(), name });
        claims.filter_map(|claim| self.volume(&claim).ok()).filter(|it| !it.site.is_shared && !it.is_host).collect()
    }

    /// The volume of the claim and those on its node that share a pod with it, directly or through others, in the order of their names.
    pub fn group(&self, claim: &Claim, tie: Tie, is_member: &dyn Fn(&Volume) -> bool) -> Outcome<Vec<Volume>> {
        let first = self.volume(claim)?;
        let (mut claims, mut seen) = (vec![claim.clone()], BTreeSet::from([claim.name.clone()]));
        let mut searched = 0;
        while searched < claims.len() {
            let pods = self.pods_of(&claims[searched..], tie).complete()?;
            searched = claims.len();
            for name in pods.iter().flat_map(claim_names).filter(|name| seen.insert(name.clone())) {
                let other = Claim { namespace: claim.namespace.clone(), name };
                let is_near = |it: &Volume| {
                    it.site.is_shared == first.site.is_shared && (it.site.is_shared || it.site.node == first.site.node)
                };
                // A host's folder cannot follow the others. The affinity of its volume speaks for it.
                let is_tied = |it: &Volume| is_near(it) && (tie == Tie::Moment || !it.is_host) && is_member(it);
                claims.extend(self.volume(&other).is_ok_and(|volume| is_tied(&volume)).then_some(other));
            }
            if claims.len() > GROUP_MAX {
                return Err(Failure::Refused(Refusal::GroupTooLarge { claim: claim.clone(), most: GROUP_MAX }));
            }
        }
        claims.sort();
        claims.iter().map(|claim| self.volume(claim)).collect()
    }

    /// The `nodeName` in the template of the pod's controller.
    pub fn pinned_node(&self, pod: &Object) -> Option<String> {
        let owner = pod.controller()?;
        let kind = [&REPLICA_SETS, &STATEFUL_SETS, &JOBS].into_iter().find(|kind| kind.kind == owner.kind)?;
        let found: Value =
            self.api.informers().of(kind).get(&Key::new(pod.key.namespace(), &owner.name))?.decode().ok()?;
        found.pointer("/spec/template/spec/nodeName")?.as_str().map(str::to_owned)
    }

    /// Deletes the pods of the claims that have a node and are not `spared`, and waits for their end. Those on the `lost` node
    /// are deleted without it.
    pub async fn stop(
        &self,
        claims: &[Claim],
        lost: Option<&str>,
        is_spared: &(dyn Fn(&User) -> bool + Sync),
    ) -> Outcome {
        let (begun, mut first) = (Instant::now(), None);
        loop {
            let mut users = self.users_in(namespace_of(claims), Some(claims)).complete()?;
            users.retain(|user| user.object.node.is_some() && !is_spared(user));
            // A successor whose template names the node has one at once, but cannot mount a held volume.
            let first: &Vec<_> =
                first.get_or_insert_with(|| users.iter().map(|user| user.object.uid.clone()).collect());
            users.retain(|user| first.contains(&user.object.uid));
            let Some(waiting) = users.first().map(|user| user.object.key.clone()) else { return Ok(()) };
            for User { object, pod } in &users {
                let node = object.node.as_deref().unwrap_or_default();
                let own = pod.spec.as_ref().and_then(|spec| spec.termination_grace_period_seconds).unwrap_or(30);
                let grace = if lost == Some(node) { 0 } else { own.clamp(1, GRACE_MAX) };
                if grace > 0 && !self.is_ready(node) {
                    return Err(Failure::Interrupted(format!(
                        "pod {} cannot be stopped: node {node} is not ready",
                        object.key
                    )));
                }
                if pod.metadata.deletion_grace_period_seconds.is_none_or(|earlier| earlier > grace) {
                    self.delete_pod(&object.key, &object.uid, grace).await?;
                }
            }
            if begun.elapsed() > STOP_TIMEOUT {
                return Err(Failure::Refused(Refusal::PodNotStopped(waiting)));
            }
            sleep(POLL_INTERVAL * 2).await;
        }
    }

    pub async fn delete_pod(&self, key: &Key, uid: &str, grace: i64) -> Outcome {
        let options = json!({"gracePeriodSeconds": grace, "preconditions": {"uid": uid}});
        match self.api.delete_with(&PODS, key, uid, &options).await {
            Err(error) if !error.is_conflict() => Err(error.into()),
            _ => Ok(()),
        }
    }
}

fn namespace_of(claims: &[Claim]) -> &str {
    claims.first().map_or("", |claim| &claim.namespace)
}

/// Whether a pod or workload may name the claim in a volume.
pub(crate) fn names(object: &Object, claim: &Claim) -> bool {
    object.mentions(&format!("\"{}\"", claim.name)) && object.mentions("claimName")
}

/// Whether the claim may come from a template of the pod or StatefulSet, whose name it then contains.
pub(crate) fn may_generate(object: &Object, claim: &Claim) -> bool {
    claim.name.contains(object.key.name()) && object.mentions("volumeClaimTemplate")
}

pub(crate) fn uses(pod: &Pod, claims: &[Claim]) -> bool {
    claim_names(pod).any(|name| claims.iter().any(|claim| claim.name == name))
}

/// Refuses to delete a pod that may not be created again.
pub(crate) fn require_controllers<'a>(users: impl Iterator<Item = &'a User>) -> Outcome {
    for User { object, .. } in users.filter(|user| user.object.node.is_some() && user.object.deleting.is_none()) {
        let refusal = match object.controller() {
            None => Refusal::BarePod(object.key.clone()),
            Some(owner) if owner.kind == "Job" => Refusal::JobPod(object.key.clone()),
            Some(_) => continue,
        };
        return Err(Failure::Refused(refusal));
    }
    Ok(())
}

pub(crate) fn claims_of(volumes: &[Volume]) -> Vec<Claim> {
    volumes.iter().map(|volume| volume.claim.clone()).collect()
}
