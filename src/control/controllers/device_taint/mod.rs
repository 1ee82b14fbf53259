//! Pods leave devices with NoExecute taints (KEP-5055): at once, or as long after as their claims tolerate.
//!
//! | module | what it holds |
//! | --- | --- |
//! | here | when the loops start, and which changes concern them |
//! | `taints` | the taints of all devices, and when they end an allocation (pure) |
//! | `evict` | the loop over claims |
//! | `rule` | the loop over DeviceTaintRules, which writes their status |

mod evict;
mod rule;
mod taints;

use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::client::resource::{DEVICE_TAINT_RULES, PODS, RESOURCE_CLAIMS, RESOURCE_SLICES};
use coracle_apimachinery::client::{Api, Informer, Informers, Key, Object, Subscription};
use coracle_apimachinery::device_claim;
use coracle_controller_runtime::{Controller, Events, Queue, Term, enqueue_self};
use futures::future::join;
use k8s_openapi::api::resource::v1::{DeviceTaintRule, ResourceClaim};
use parking_lot::Mutex;
use tokio::sync::Notify;

use self::taints::Taints;
use crate::resource_claim::has_claims;

/// The service account, the source of events, and the manager of the condition.
const NAME: &str = "device-taint-eviction-controller";
/// In the queue of claims, where no other key lacks a namespace.
const ALL_CLAIMS: &str = "*";
/// Changes of taints are gathered for so long, since each makes every claim be checked.
const BATCH_DELAY: Duration = Duration::from_secs(1);

/// What both loops work with.
struct Shared {
    api: Api,
    pods: Arc<Informer>,
    claims: Arc<Informer>,
    rules: Arc<Informer>,
    taints: Mutex<Taints>,
    claim_queue: Arc<Queue>,
    rule_queue: Arc<Queue>,
}

/// Starts the loops with the first rule, or with the first NoExecute taint in a cluster that has claims.
pub fn start(term: &Term) {
    let api = term.api(NAME);
    let (events, cancel) = (term.recorder.events(&api, NAME), term.cancel.clone());
    term.start_task("device-taint-eviction", move || {
        let (api, events, cancel) = (api.clone(), events.clone(), cancel.clone());
        async move {
            first_use(api.informers()).await;
            let (evict, report) = loops(api, &events);
            Box::pin(join(evict.run(&events, cancel.clone()), report.run(&events, cancel))).await;
        }
    });
}

/// Needs no watch of its own: the garbage collector follows the metadata, and the scheduler the slices once claims are used.
async fn first_use(informers: &Informers) {
    let (tainted, claimed) = (Arc::new(Notify::new()), Arc::new(Notify::new()));
    let (by_rule, by_slice, by_claim) = (tainted.clone(), tainted.clone(), claimed.clone());
    let _rules = informers.metadata_of(&DEVICE_TAINT_RULES).subscribe(move |_| by_rule.notify_one());
    let _claims = informers.metadata_of(&RESOURCE_CLAIMS).subscribe(move |_| by_claim.notify_one());
    tokio::select! {
        () = tainted.notified() => return,
        () = claimed.notified() => {}
    }
    let _slices = informers.of(&RESOURCE_SLICES).subscribe(move |delta| {
        if delta.new.as_ref().is_some_and(|slice| slice.mentions("\"NoExecute\"")) {
            by_slice.notify_one();
        }
    });
    tainted.notified().await;
}

fn loops(api: Api, events: &Events) -> (Controller, Controller) {
    let [pods, claims, slices, rules] =
        [&PODS, &RESOURCE_CLAIMS, &RESOURCE_SLICES, &DEVICE_TAINT_RULES].map(|of| api.informers().of(of));
    let (claim_queue, rule_queue) = (Arc::default(), Arc::default());
    let shared = Arc::new(Shared { api, pods, claims, rules, taints: Mutex::default(), claim_queue, rule_queue });
    let evict = Controller {
        name: "device-taint-eviction",
        queue: shared.claim_queue.clone(),
        concurrency: 4,
        needs: vec![shared.claims.clone(), shared.pods.clone(), shared.rules.clone(), slices.clone()],
        subscriptions: vec![
            follow_slices(&shared, &slices),
            follow_rules(&shared),
            enqueue_self(&shared.claim_queue, &shared.claims),
            enqueue_claims_of_bound(&shared),
        ],
        reconcile: Arc::new(evict::Evictions::new(shared.clone(), events.clone())),
    };
    let report = Controller {
        name: "device-taint-rule",
        queue: shared.rule_queue.clone(),
        concurrency: 1,
        needs: vec![shared.rules.clone(), shared.claims.clone(), shared.pods.clone(), slices],
        subscriptions: Vec::new(),
        reconcile: Arc::new(rule::Reports(shared)),
    };
    (evict, report)
}

fn follow_slices(shared: &Arc<Shared>, slices: &Arc<Informer>) -> Subscription {
    let shared = shared.clone();
    slices.subscribe(move |delta| {
        let Some(key) = delta.latest().map(|slice| &slice.key) else { return };
        let slice = delta.new.as_ref().and_then(|slice| slice.decode().ok());
        if shared.taints.lock().set_slice(key, slice) {
            shared.claim_queue.add_after(Key::new("", ALL_CLAIMS), BATCH_DELAY);
        }
    })
}

fn follow_rules(shared: &Arc<Shared>) -> Subscription {
    let own = shared.clone();
    shared.rules.subscribe(move |delta| {
        let Some(latest) = delta.latest() else { return };
        let rule = delta.new.as_ref().and_then(|rule| rule.decode::<DeviceTaintRule>().ok());
        if own.taints.lock().set_rule(&latest.key, &latest.uid, rule.map(|rule| rule.spec)) {
            own.rule_queue.add(latest.key.clone());
            own.claim_queue.add_after(Key::new("", ALL_CLAIMS), BATCH_DELAY);
        }
    })
}

/// A pod is bound after its claims are reserved for it, and is not evicted before.
fn enqueue_claims_of_bound(shared: &Shared) -> Subscription {
    let queue = shared.claim_queue.clone();
    shared.pods.subscribe(move |delta| {
        let is_known = |pod: &Object| delta.old.as_ref().is_some_and(|old| old.uid == pod.uid && old.node == pod.node);
        let bound = delta.new.as_deref().filter(|pod| pod.node.is_some() && !is_known(pod) && has_claims(pod));
        if let Some(Ok(pod)) = bound.map(Object::decode) {
            device_claim::all_claims(&pod).into_iter().filter_map(|entry| entry.claim).for_each(|key| queue.add(key));
        }
    })
}

impl Shared {
    fn allocated_claims(&self) -> Vec<Arc<Object>> {
        let mut claims: Vec<Arc<Object>> = self.claims.read().iter().cloned().collect();
        claims.retain(|claim| claim.mentions("\"allocation\""));
        claims
    }

    /// The pods that an eviction would delete. A reservation alone proves nothing: the pod must name the claim too.
    fn users(&self, key: &Key, claim: &ResourceClaim) -> Vec<Arc<Object>> {
        let names_claim = |pod: &Object| {
            let entries = pod.decode().map(|pod| device_claim::all_claims(&pod)).unwrap_or_default();
            entries.iter().any(|entry| entry.claim.as_ref() == Some(key))
        };
        let mut pods = self.holders(key, claim);
        pods.retain(|pod| names_claim(pod));
        pods
    }

    /// The bound pods for which a claim is reserved. It decodes none, so the count for each rule does not depend on their size.
    fn holders(&self, key: &Key, claim: &ResourceClaim) -> Vec<Arc<Object>> {
        let pods = device_claim::consumers(claim).iter().filter_map(|consumer| {
            self.pods.get(&Key::new(key.namespace(), &consumer.name)).filter(|pod| *pod.uid == consumer.uid)
        });
        pods.filter(|pod| pod.is_active() && pod.node.is_some()).collect()
    }
}
