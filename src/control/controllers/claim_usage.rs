//! The condition `Unused` of bound PersistentVolumeClaims, which says since when no pod has needed one (KEP-5541).

use std::collections::BTreeMap;
use std::sync::Arc;

use coracle_apimachinery::client::cache::Delta;
use coracle_apimachinery::client::resource::{PERSISTENT_VOLUME_CLAIMS, PODS};
use coracle_apimachinery::client::{Api, Informer, Key, Object};
use coracle_apimachinery::conditions;
use coracle_apimachinery::volume::claim_names;
use coracle_controller_runtime::{Controller, Next, Queue, Reconcile, ReconcileError, Term, enqueue_self};
use futures::future::{BoxFuture, FutureExt};
use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use serde_json::Value;

const UNUSED: &str = "Unused";

/// Starts the loop.
pub fn start(term: &Term) {
    let queue = Arc::new(Queue::default());
    let (claims, pods) = (term.informers.of(&PERSISTENT_VOLUME_CLAIMS), term.informers.of(&PODS));
    let users = Arc::new(Mutex::new(Users::default()));
    let (counted, changed) = (users.clone(), queue.clone());
    let census = pods.subscribe(move |delta| {
        let claims = counted.lock().count(delta);
        claims.into_iter().for_each(|claim| changed.add(claim));
    });
    let subscriptions = vec![enqueue_self(&queue, &claims), census];
    let reconcile = Arc::new(ClaimUsage { api: term.api("pvc-protection-controller"), claims: claims.clone(), users });
    let needs = vec![claims, pods];
    term.start(Controller { name: "pvc-usage", queue, concurrency: 2, needs, subscriptions, reconcile });
}

/// How many volumes of pods that have not ended name each claim, whether or not those pods have a node.
#[derive(Default)]
struct Users(BTreeMap<Key, usize>);

impl Users {
    /// Takes in a change of a pod, and returns the claims that have gained their first user or lost their last.
    fn count(&mut self, delta: &Delta) -> Vec<Key> {
        let [old, new] = [&delta.old, &delta.new].map(|pod| pod.as_deref().filter(|pod| !pod.is_finished()));
        // The volumes of a pod never change.
        if old.map(|pod| &pod.uid) == new.map(|pod| &pod.uid) {
            return Vec::new();
        }
        let mut changed = Vec::new();
        for claim in new.map(claims_of).unwrap_or_default() {
            if *self.0.entry(claim.clone()).and_modify(|count| *count += 1).or_insert(1) == 1 {
                changed.push(claim);
            }
        }
        for claim in old.map(claims_of).unwrap_or_default() {
            match self.0.get_mut(&claim) {
                Some(count) if *count > 1 => *count -= 1,
                _ => {
                    self.0.remove(&claim);
                    changed.push(claim);
                }
            }
        }
        changed
    }
}

fn claims_of(object: &Object) -> Vec<Key> {
    if !object.mentions_any(&["\"claimName\"", "\"volumeClaimTemplate\""]) {
        return Vec::new();
    }
    let Ok(pod) = object.decode::<Pod>() else { return Vec::new() };
    claim_names(&pod).map(|name| Key::new(object.key.namespace(), &name)).collect()
}

struct ClaimUsage {
    api: Api,
    claims: Arc<Informer>,
    users: Arc<Mutex<Users>>,
}

impl Reconcile for ClaimUsage {
    fn reconcile<'a>(&'a self, key: &'a Key) -> BoxFuture<'a, Result<Next, ReconcileError>> {
        self.sync(key).boxed()
    }
}

impl ClaimUsage {
    async fn sync(&self, key: &Key) -> Result<Next, ReconcileError> {
        let is_tracked = |claim: &Arc<Object>| claim.phase() == "Bound" && claim.deleting.is_none();
        let Some(object) = self.claims.get(key).filter(is_tracked) else {
            return Ok(Next::Done);
        };
        let is_used = self.users.lock().0.contains_key(key);
        let mut claim: Value = object.decode()?;
        if set_usage(&mut claim, is_used) {
            match self.api.update_status(&PERSISTENT_VOLUME_CLAIMS, &object, &claim["status"]).await {
                Err(error) if !error.is_not_found() => return Err(error.into()),
                _ => {}
            }
        }
        Ok(Next::Done)
    }
}

/// Returns false if the condition says so already.
fn set_usage(claim: &mut Value, is_used: bool) -> bool {
    let (status, reason, message) = if is_used {
        ("False", "PodUsingPVC", "A pod is currently referencing this PVC")
    } else {
        ("True", "NoPodsUsingPVC", "No pods are currently referencing this PVC")
    };
    let is_changed = conditions::find_json(claim, UNUSED).is_none_or(|condition| condition["status"] != status);
    if is_changed {
        conditions::set_json(claim, UNUSED, !is_used, reason, message);
    }
    is_changed
}

#[cfg(test)]
mod tests {
    use coracle_apimachinery::client::object::parse;
    use serde_json::json;

    use super::*;

    fn pod(uid: &str, phase: &str) -> Option<Arc<Object>> {
        let pod = json!({"metadata": {"name": "p", "namespace": "n", "uid": uid}, "status": {"phase": phase},
            "spec": {"volumes": [{"name": "a", "persistentVolumeClaim": {"claimName": "data"}}]}});
        Some(Arc::new(parse(&PODS, pod.to_string().as_bytes(), false).unwrap()))
    }

    #[test]
    fn a_claim_is_used_from_its_first_pod_until_its_last_one_has_ended() {
        let (mut users, claim) = (Users::default(), Key::new("n", "data"));
        for (old, new, is_changed, is_used) in [
            (None, pod("a", "Pending"), true, true),
            (pod("a", "Pending"), pod("a", "Running"), false, true),
            (None, pod("b", "Running"), false, true),
            (pod("a", "Running"), None, false, true),
            (pod("b", "Running"), pod("c", "Pending"), false, true),
            (pod("c", "Pending"), pod("c", "Failed"), true, false),
            (pod("c", "Failed"), None, false, false),
        ] {
            let changed = users.count(&Delta { old, new });
            assert_eq!((changed.contains(&claim), users.0.contains_key(&claim)), (is_changed, is_used));
        }
    }

    #[test]
    fn the_condition_is_written_only_when_it_changes() {
        let mut claim = json!({"status": {"conditions": [{"type": "Resizing", "status": "True"}]}});
        assert_eq!(
            [false, false, true, true].map(|is_used| set_usage(&mut claim, is_used)),
            [true, false, true, false]
        );
        let conditions = &claim["status"]["conditions"];
        assert_eq!((&conditions[0]["type"], &conditions[1]["reason"]), (&json!("Resizing"), &json!("PodUsingPVC")));
    }
}
