//! ResourceClaims of pods: generated from templates, reserved for pods that bypass the scheduler, released when pods end.
//!
//! | module | what it holds |
//! | --- | --- |
//! | here | when the loops start, and which changes concern them |
//! | `pod` | the loop over pods |
//! | `release` | the loop over claims |

mod pod;
mod release;

use std::sync::Arc;

use coracle_apimachinery::client::resource::{PODS, RESOURCE_CLAIM_TEMPLATES, RESOURCE_CLAIMS};
use coracle_apimachinery::client::{Api, Informer, Informers, Object, Subscription};
use coracle_apimachinery::device_claim::all_claims;
use coracle_controller_runtime::{Controller, Events, Queue, Term, enqueue_self};
use futures::future::join;
use tokio::sync::Notify;

use crate::ephemeral::enqueue_owner_of_claim;

/// Starts the loops with the first claim, or the first pod that wants one.
pub fn start(term: &Term) {
    let api = term.api("resource-claim-controller");
    let (events, cancel) = (term.recorder.events(&api, "resource_claim"), term.cancel.clone());
    term.start_task("resource-claim", move || {
        let (api, events, cancel) = (api.clone(), events.clone(), cancel.clone());
        async move {
            first_use(api.informers()).await;
            let (generate, release) = loops(api, &events);
            Box::pin(join(generate.run(&events, cancel.clone()), release.run(&events, cancel))).await;
        }
    });
}

/// Whether a pod may name a claim, in its spec or for its extended resources.
pub fn has_claims(pod: &Object) -> bool {
    pod.mentions_any(&["\"resourceClaims\"", "\"extendedResourceClaimStatus\""])
}

/// A pod that will start no container any more.
fn is_done(pod: &Object) -> bool {
    pod.is_finished() || (pod.deleting.is_some() && pod.node.is_none())
}

/// Needs no watch of its own: the garbage collector follows the metadata of claims anyway.
async fn first_use(informers: &Informers) {
    let used = Arc::new(Notify::new());
    let (by_pod, by_claim) = (used.clone(), used.clone());
    let _pods = informers.of(&PODS).subscribe(move |delta| {
        let is_known = |pod: &Object| delta.old.as_ref().is_some_and(|old| old.uid == pod.uid);
        if delta.new.as_deref().is_some_and(|pod| !is_known(pod) && has_claims(pod)) {
            by_pod.notify_one();
        }
    });
    let _claims = informers.metadata_of(&RESOURCE_CLAIMS).subscribe(move |_| by_claim.notify_one());
    used.notified().await;
}

fn loops(api: Api, events: &Events) -> (Controller, Controller) {
    let [pods, claims, templates] =
        [&PODS, &RESOURCE_CLAIMS, &RESOURCE_CLAIM_TEMPLATES].map(|of| api.informers().of(of));
    let (pod_queue, claim_queue) = (Arc::new(Queue::default()), Arc::new(Queue::default()));
    let generate = Controller {
        name: "resource-claim",
        concurrency: 4,
        needs: vec![pods.clone(), claims.clone(), templates.clone()],
        subscriptions: vec![
            enqueue_pods(&pods, &pod_queue, &claim_queue),
            enqueue_owner_of_claim(&pod_queue, &claims),
            enqueue_users_of_template(&templates, &pods, &pod_queue),
        ],
        queue: pod_queue,
        reconcile: Arc::new(pod::PodClaims {
            api: api.clone(),
            events: events.clone(),
            pods: pods.clone(),
            claims: claims.clone(),
            templates,
        }),
    };
    let release = Controller {
        name: "resource-claim-release",
        concurrency: 4,
        needs: vec![claims.clone(), pods.clone()],
        subscriptions: vec![enqueue_self(&claim_queue, &claims)],
        queue: claim_queue,
        reconcile: Arc::new(release::Release { api, pods, claims }),
    };
    (generate, release)
}

/// A pod that is new or newly bound needs its claims; one that has ended or is gone releases them.
fn enqueue_pods(pods: &Arc<Informer>, pod_queue: &Arc<Queue>, claim_queue: &Arc<Queue>) -> Subscription {
    let (pod_queue, claim_queue) = (pod_queue.clone(), claim_queue.clone());
    pods.subscribe(move |delta| {
        let [before, after] =
            [&delta.old, &delta.new].map(|pod| pod.as_deref().map(|pod| (&pod.uid, &pod.node, is_done(pod))));
        for pod in delta.states().filter(|pod| before != after && has_claims(pod)) {
            if after.is_some_and(|(uid, _, is_done)| *uid == pod.uid && !is_done) {
                pod_queue.add(pod.key.clone());
            } else if let Ok(pod) = pod.decode() {
                all_claims(&pod).into_iter().filter_map(|entry| entry.claim).for_each(|key| claim_queue.add(key));
            }
        }
    })
}

fn enqueue_users_of_template(templates: &Arc<Informer>, pods: &Arc<Informer>, queue: &Arc<Queue>) -> Subscription {
    let (pods, queue) = (pods.clone(), queue.clone());
    templates.subscribe(move |delta| {
        let (None, Some(template)) = (&delta.old, &delta.new) else { return };
        let pods = pods.read();
        let waiting =
            pods.namespace(template.key.namespace()).filter(|pod| pod.phase() == "Pending" && has_claims(pod));
        waiting.for_each(|pod| queue.add(pod.key.clone()));
    })
}
