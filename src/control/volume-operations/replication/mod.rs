//! The leader's controller of replicated volumes. It decides; the nodes report and act.
//!
//! A replicated volume is a `local-path` volume whose data lives in two copies. Everything follows from the annotations of its
//! PersistentVolume, and each write names the revision that was read, so any leader continues at any point.
//!
//! | module | what it holds |
//! | --- | --- |
//! | `signals` | which volumes and claims there are, and what wakes them |
//! | `admission` | when a new claim may get its volume, and on which node |
//! | `worker` | the loop of one volume, and its status |
//! | `import`, `export` | from a folder to the copies, and back |
//! | `pass` | one round: the reports, the plan, the write, the orders |
//! | `plan`, `filling` | the decisions of a round |
//! | `users` | the pods of a volume, and on which copy they belong |
//! | `secondary`, `growth` | the node for a second copy; claims that request more |
//! | `orders` | the sending of orders, and the delay of repeated ones |
//! | `retired` | the removal of copies that have left the record |
//! | `nodes` | the requests to a node, and whether it can hold a copy |
//!
//! | task | runs |
//! | --- | --- |
//! | the controller | for the term; it only waits until a volume or a claim asks for copies |
//! | two for each volume: its passes, and its retired copies | while the volume has one of the annotations |
//! | one for each node: a long poll | while a record names the node |

mod admission;
mod export;
mod filling;
mod growth;
mod import;
#[cfg(test)]
mod interruption_tests;
mod nodes;
mod orders;
mod pass;
mod plan;
#[cfg(test)]
mod plan_tests;
mod retired;
mod secondary;
mod signals;
mod users;
mod worker;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::client::resource::STORAGE_CLASSES;
use coracle_apimachinery::client::{Api, Key};
use coracle_controller_runtime::Events;
use coracle_tasks::Task;
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

pub(crate) use self::nodes::{NewCopy, RequestError};
use self::signals::{Signals, Slot};
use self::worker::Worker;
use crate::Host;
use crate::cluster::Cluster;
use crate::settings::Settings;

/// After a panic.
const RESTART_DELAY: Duration = Duration::from_secs(5);

type Handle = AbortOnDropHandle<()>;

pub(crate) async fn run(api: Api, events: Events, settings: Settings, host: Arc<dyn Host>) {
    let signals = Arc::new(Signals::default());
    api.informers().of(&STORAGE_CLASSES).synced().await;
    let _subscriptions = signals.subscribe(api.informers());
    signals.changed.notified().await;
    // Boxed, so that the waiting task stays small.
    let serve = async move {
        let situation = host.situation().await;
        serve(Arc::new(Cluster::new(api, events, settings, host, situation).await), signals).await;
    };
    serve.boxed().await;
}

async fn serve(cluster: Arc<Cluster>, signals: Arc<Signals>) {
    let _subscriptions = signals.subscribe_to_users(&cluster);
    let _admission = supervise("new claims".to_owned(), (cluster.clone(), signals.clone()), |(cluster, signals)| {
        admission::run(cluster, signals).boxed()
    });
    let mut volumes = BTreeMap::<Key, (Arc<Slot>, [Handle; 2])>::new();
    let mut polls = BTreeMap::<String, Handle>::new();
    loop {
        let slots = signals.slots();
        volumes.retain(|key, (own, _)| slots.get(key).is_some_and(|slot| Arc::ptr_eq(slot, own)));
        let nodes: Vec<_> = slots.values().flat_map(|slot| slot.nodes()).collect();
        for (key, slot) in slots {
            volumes.entry(key).or_insert_with(|| (slot.clone(), start_volume(&cluster, &slot)));
        }
        polls.retain(|node, _| nodes.contains(node));
        for node in nodes {
            polls.entry(node).or_insert_with_key(|node| {
                supervise(node.clone(), (cluster.clone(), signals.clone(), node.clone()), |(cluster, signals, node)| {
                    nodes::poll(cluster, signals, node).boxed()
                })
            });
        }
        signals.changed.notified().await;
    }
}

fn start_volume(cluster: &Arc<Cluster>, slot: &Arc<Slot>) -> [Handle; 2] {
    let (name, shared) = (slot.key.name(), (cluster.clone(), slot.clone()));
    [
        supervise(name.to_owned(), shared.clone(), |(cluster, slot)| Worker::new(cluster, slot).run().boxed()),
        supervise(name.to_owned(), shared, |(cluster, slot)| retired::run(cluster, slot).boxed()),
    ]
}

/// A panic about one volume or node restarts only its own task.
fn supervise<T: Clone + Send + 'static>(subject: String, input: T, start: fn(T) -> BoxFuture<'static, ()>) -> Handle {
    AbortOnDropHandle::new(coracle_tasks::spawn(async move {
        loop {
            let work = start(input.clone());
            Task::Controller.contain_future(&subject, work).await;
            sleep(RESTART_DELAY).await;
        }
    }))
}
