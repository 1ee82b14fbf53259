//! The task that owns queue and world: follows the informers, decides, and sends bindings off.

mod attempt;
mod observe;
#[cfg(test)]
mod tests;
mod write;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::client::cache::Delta;
use coracle_apimachinery::client::resource::PODS;
use coracle_apimachinery::client::{Api, Informer, Informers, Subscription};
use coracle_apimachinery::memory::{Charge, Component};
use coracle_apimachinery::{budget, quarantine};
use coracle_controller_runtime::{Events, Term};
use futures::future::{BoxFuture, FutureExt, join, join_all};
use futures::stream::{FuturesUnordered, StreamExt};
use tokio::sync::mpsc;
use tokio::time::Instant;

use self::observe::{Changes, SOURCES, Source, subscribe};
use crate::bind::BindError;
use crate::decide::Nominations;
use crate::metrics;
use crate::pod_info::PodInfo;
use crate::queue::{Hint, SchedulingQueue};
use crate::world::ClusterSnapshot;

/// Name that pods ask for in `spec.schedulerName`.
const NAME: &str = "default-scheduler";
/// The scheduler in [`quarantine`].
const COMPONENT: &str = "scheduler";

/// Starts the scheduler for a term of leadership.
pub fn start(term: &Term) {
    let api = term.api_as(super::USER);
    let events = term.recorder.events(&api, NAME);
    let (informers, activated) = (term.informers.clone(), term.activated());
    term.start_standby_task("scheduler", move || {
        run(informers.clone(), api.clone(), events.clone(), activated.clone())
    });
}

fn unit_budget() -> budget::Budget {
    budget::Budget::OBJECT.with_cluster()
}

/// How a request to the API ended.
enum Report {
    Bound { pod: Arc<PodInfo>, node: Box<str>, is_nominated: bool, result: Result<(), BindError> },
    Reported,
    DevicesListed,
}

type Requests = FuturesUnordered<BoxFuture<'static, Report>>;

async fn run(informers: Arc<Informers>, api: Api, events: Events, activated: impl Future<Output = ()>) {
    let (sender, mut changes) = mpsc::unbounded_channel::<(Source, Delta)>();
    // All at once, so that the garbage collector shares them instead of starting its own.
    let sources = SOURCES.map(|(resource, source)| (informers.of(resource), source));
    let _subscriptions = sources.each_ref().map(|(informer, source)| subscribe(informer, *source, &sender));
    let pods = informers.of(&PODS);
    let _reports = quarantine::Reports(COMPONENT);
    let mut scheduler = Scheduler::new(api, events, pods, sender);
    // Objects are taken in during the lists and on standby; nothing is decided before both have ended.
    let mut synced = pin!(join(activated, join_all(sources.iter().map(|(informer, _)| informer.synced()))));
    loop {
        tokio::select! {
            Some((source, delta)) = changes.recv() => scheduler.observe(source, &delta),
            _ = &mut synced => break,
        }
    }
    loop {
        while let Ok((source, delta)) = changes.try_recv() {
            scheduler.observe(source, &delta);
            tokio::task::coop::consume_budget().await;
        }
        scheduler.take_turn();
        if scheduler.has_work() {
            scheduler.collect_reports();
            tokio::task::yield_now().await;
            continue;
        }
        for (queue, count) in scheduler.queue.counts() {
            metrics::PENDING.set(&[queue], i64::try_from(count).unwrap_or(i64::MAX));
        }
        let due = scheduler.queue.next_due().unwrap_or_else(|| Instant::now() + Duration::from_secs(3600));
        tokio::select! {
            change = changes.recv() => match change {
                Some((source, delta)) => scheduler.observe(source, &delta),
                None => return,
            },
            Some(report) = scheduler.requests.next(), if !scheduler.requests.is_empty() => scheduler.report(report),
            () = tokio::time::sleep_until(due) => {}
        }
    }
}

struct Scheduler {
    api: Api,
    events: Events,
    pods: Arc<Informer>,
    world: ClusterSnapshot,
    queue: SchedulingQueue,
    nominations: Nominations,
    /// Where the last search for feasible nodes ended.
    last_node: Box<str>,
    requests: Requests,
    changes: Changes,
    device_subscriptions: Vec<Subscription>,
    unit_budget: fn() -> budget::Budget,
    charge: Charge,
}

impl Scheduler {
    fn new(api: Api, events: Events, pods: Arc<Informer>, changes: Changes) -> Self {
        Self {
            api,
            events,
            pods,
            world: ClusterSnapshot::default(),
            queue: SchedulingQueue::default(),
            nominations: Nominations::new(),
            last_node: Box::default(),
            requests: FuturesUnordered::new(),
            changes,
            device_subscriptions: Vec::new(),
            unit_budget,
            charge: Component::Scheduler.charge(0),
        }
    }

    fn has_work(&mut self) -> bool {
        self.queue.has_active()
    }

    fn collect_reports(&mut self) {
        while let Some(Some(report)) = self.requests.next().now_or_never() {
            self.report(report);
        }
    }

    fn report(&mut self, report: Report) {
        match report {
            Report::Bound { pod, node, is_nominated, result } => self.end_binding(&pod, &node, is_nominated, result),
            Report::Reported => {}
            Report::DevicesListed => {
                self.world.devices.is_listed = true;
                self.queue.hint(Hint::DeviceClaim, Instant::now());
            }
        }
    }

    /// Promises a pod this node and no other.
    fn nominate(&mut self, pod: &Arc<PodInfo>, node: Option<&str>) {
        self.withdraw_nomination(&pod.uid, node);
        if let Some(node) = node {
            self.nominations.entry(node.into()).or_default().push(pod.clone());
        }
    }

    /// Ends the promise to a pod. Others may then have room, unless the pod `stays` on that node.
    fn withdraw_nomination(&mut self, uid: &str, stays: Option<&str>) {
        let mut frees = false;
        self.nominations.retain(|node, pods| {
            let before = pods.len();
            pods.retain(|pod| *pod.uid != *uid);
            frees |= pods.len() < before && stays != Some(node);
            !pods.is_empty()
        });
        if frees {
            self.queue.hint(Hint::PodGone, Instant::now());
        }
    }
}
