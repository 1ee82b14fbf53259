//! Turns each reading of the node into a sample: what each object has done since the reading before.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::clock;
use coracle_common::evidence::Source;
use coracle_common::evidence::responses::Responses;
use coracle_common::history::{Figures, NODE};
use coracle_common::pod::{containers, workload};
use coracle_volumes::Usage as Space;
use coracle_volumes::sizes::{Measured, Sizes};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, PodStatus};
use tokio_util::sync::CancellationToken;

use super::frame::Rows;
use super::namespaces::Namespaces;
use super::timeline::Moment;
use crate::context::Context;
use crate::node::usage::{Totals, Usage};
use crate::status::is_terminal;
use crate::worker::{PodStatuses, Published};

/// The ingress proxy outlives the agent. The counts that it first reports within this time may be recorded already.
const ADOPTION_TIME: Duration = Duration::from_secs(20);
/// A pod that is first seen within this time of its start has had all its restarts since the previous reading.
const START_TIME: Duration = Duration::from_secs(60);
/// Bytes of `KIND/NAME`. The name in an owner reference has no limit of its own.
const OBJECT_MAX: usize = 320;

/// The figures of one pod, claim or backend.
#[derive(Debug, PartialEq)]
pub(super) struct Observation {
    pub namespace: String,
    pub object: String,
    /// The revision of the pod or claim behind it, if there is one.
    pub revision: Option<u64>,
    pub figures: Figures,
}

impl Observation {
    pub(super) fn of_pod(pod: &Pod, kind: &str, name: &str, figures: Figures) -> Self {
        let revision = pod.metadata.resource_version.as_ref().and_then(|text| text.parse().ok());
        // The file of a static pod may be older than its namespace.
        let revision = if containers::is_static(pod) { None } else { revision };
        let namespace = containers::namespace(pod).to_owned();
        Self { namespace, object: format!("{kind}/{name}"), revision, figures }
    }

    /// `None` unless the folder has a claim and a known size.
    fn of_folder(folder: Measured) -> Option<Self> {
        let Measured { namespace, claim, revision, requested, size, is_bound, .. } = folder;
        let used_kib = size.filter(|_| is_bound)?.bytes >> 10;
        let figures = Figures { used_kib, capacity_kib: requested.unwrap_or(0) >> 10, ..Figures::default() };
        Some(Self { namespace, object: format!("{}/{claim}", super::CLAIM), revision, figures })
    }
}

/// Each is unknown until it has been read once.
#[derive(Clone, Copy, Default)]
struct PodCounters {
    cpu: Option<Duration>,
    restarts: Option<u64>,
}

/// The counters of the previous reading.
#[derive(Default)]
pub(super) struct Sampler {
    /// The time since the first reading.
    running: Duration,
    node_cpu: Option<Duration>,
    /// By uid.
    pods: HashMap<String, PodCounters>,
    /// Requests and errors by the namespace, the Service, and the kind and name of the route.
    backends: BTreeMap<[String; 4], [u64; 2]>,
    pub namespaces: Namespaces,
}

/// Records until `stop`, and then writes the period in progress.
pub async fn run(context: Arc<Context>, statuses: PodStatuses, usage: Usage, ingress: Source, stop: CancellationToken) {
    stop.run_until_cancelled(Box::pin(follow(&context, &statuses, &usage, &ingress))).await;
    if let Ok(Err(error)) = coracle_tasks::spawn_blocking(move || context.history.save()).await {
        tracing::warn!(%error, "failed to write the history");
    }
}

async fn follow(context: &Arc<Context>, statuses: &PodStatuses, usage: &Usage, ingress: &Source) {
    let mut sampler = Sampler::default();
    let mut previous: Option<(Duration, Moment)> = None;
    let mut has_warned = false;
    let mut readings = usage.totals();
    while readings.changed().await.is_ok() {
        let totals = readings.borrow_and_update().clone();
        let uptime = clock::uptime();
        let moment = Moment::before(Duration::ZERO);
        let earlier = previous.replace((uptime, moment.clone()));
        let elapsed = earlier.as_ref().map_or(Duration::ZERO, |(then, _)| uptime.saturating_sub(*then));
        let responses = ingress(None).await.responses;
        let (mut node, mut observations) = sampler.observe(&totals, &statuses.read(), responses, elapsed);
        if elapsed.is_zero() {
            continue;
        }
        observations.extend(std::mem::take(&mut *context.history.claims.lock()).into_values());
        observations.extend(Sizes::global().all().into_iter().filter_map(Observation::of_folder));
        if earlier.is_some_and(|(_, then)| !then.is_same_period(&moment)) {
            let pods = statuses.read();
            sampler.namespaces.prune(|name| pods.values().any(|one| containers::namespace(&one.pod) == name));
        }
        for observation in &observations {
            sampler.namespaces.require(&observation.namespace, false);
        }
        Box::pin(sampler.namespaces.refresh(&context.api)).await;
        let mut rows = sampler.rows(observations);
        let context = context.clone();
        let record = move || {
            node.add(&fill(&coracle_volumes::usage::of_file_system(&context.config.data_dir).unwrap_or_default()));
            rows.insert(String::new(), BTreeMap::from([(NODE.to_owned(), node)]));
            context.history.record(moment, rows, elapsed)
        };
        if let Ok(Err(error)) = coracle_tasks::spawn_blocking(record).await
            && !std::mem::replace(&mut has_warned, true)
        {
            tracing::warn!(%error, "failed to write the history");
        }
    }
}

impl Sampler {
    /// Returns the figures of the node, and those of its pods and backends.
    pub(super) fn observe(
        &mut self,
        totals: &Totals,
        statuses: &BTreeMap<String, Published>,
        responses: Vec<Responses>,
        elapsed: Duration,
    ) -> (Figures, Vec<Observation>) {
        self.running += elapsed;
        let mut observations = self.observe_pods(totals, statuses, elapsed);
        observations.extend(self.observe_backends(responses));
        let earlier = self.node_cpu.replace(totals.node.cpu).unwrap_or(totals.node.cpu);
        let mut node = Figures::default();
        for observation in &observations {
            node.add(&observation.figures);
        }
        node.microcores = microcores(totals.node.cpu.saturating_sub(earlier), elapsed);
        node.memory_kib = totals.node.memory >> 10;
        (node, observations)
    }

    fn observe_pods(
        &mut self,
        totals: &Totals,
        statuses: &BTreeMap<String, Published>,
        elapsed: Duration,
    ) -> Vec<Observation> {
        let is_first = self.node_cpu.is_none();
        let mut observations = Vec::new();
        for (uid, total) in &totals.pods {
            let is_new = !is_first && !self.pods.contains_key(uid);
            let from = PodCounters { cpu: is_new.then_some(Duration::ZERO), restarts: None };
            let counters = self.pods.entry(uid.clone()).or_insert(from);
            let earlier = *counters;
            // A runtime reports zero for a cgroup that it could not read.
            if !total.cpu.is_zero() {
                counters.cpu = Some(total.cpu);
            }
            let Some(published) = statuses.get(uid) else { continue };
            // After a reboot, a new cgroup belongs to a pod with earlier restarts.
            let baseline = if is_new && has_just_started(&published.status) { Some(0) } else { earlier.restarts };
            let known = baseline.or_else(|| published.pod.status.as_ref().map(count_restarts));
            let restarts = count_restarts(&published.status).max(known.unwrap_or(0));
            counters.restarts = Some(restarts);
            let figures = Figures {
                microcores: microcores(total.cpu.saturating_sub(earlier.cpu.unwrap_or(total.cpu)), elapsed),
                memory_kib: total.memory >> 10,
                restarts: restarts - baseline.unwrap_or(restarts),
                ..Figures::default()
            };
            if figures.microcores == 0 && is_terminal(published.status.phase.as_deref()) {
                continue;
            }
            let (kind, name) = workload::of(&published.pod);
            self.namespaces.require(containers::namespace(&published.pod), is_new);
            observations.push(Observation::of_pod(&published.pod, kind, name, figures));
        }
        // A pod is missing from the readings while its sandbox is replaced.
        let may_return = |uid: &str| statuses.get(uid).is_some_and(|one| !is_terminal(one.status.phase.as_deref()));
        self.pods.retain(|uid, _| totals.pods.contains_key(uid) || may_return(uid));
        observations
    }

    fn observe_backends(&mut self, responses: Vec<Responses>) -> Vec<Observation> {
        // A proxy that has not responded keeps its counters.
        if responses.is_empty() {
            return Vec::new();
        }
        let mut counts: BTreeMap<[String; 4], [u64; 2]> = BTreeMap::new();
        for one in responses.into_iter().filter(|one| !one.service.is_empty()) {
            let [requests, errors] = counts.entry([one.namespace, one.service, one.route_kind, one.route]).or_default();
            *requests = requests.saturating_add(one.requests);
            *errors = errors.saturating_add(one.errors);
        }
        let mut observations = Vec::new();
        for (key, now) in &counts {
            let earlier = match self.backends.get(key) {
                Some(earlier) if earlier[0] <= now[0] => *earlier,
                None if self.running < ADOPTION_TIME => *now,
                // The route or the proxy is new.
                _ => [0, 0],
            };
            let figures = Figures {
                requests: now[0] - earlier[0],
                errors: now[1].saturating_sub(earlier[1]),
                ..Figures::default()
            };
            if figures != Figures::default() {
                let [namespace, service, ..] = key;
                let object = format!("Service/{service}");
                observations.push(Observation { namespace: namespace.clone(), object, revision: None, figures });
            }
        }
        self.backends = counts;
        observations
    }

    /// Adds up the observations of each object. Those of an unknown namespace are left out.
    pub(super) fn rows(&self, observations: Vec<Observation>) -> Rows {
        let mut rows = Rows::new();
        for Observation { namespace, object, revision, figures } in observations {
            if let Some(key) = self.namespaces.key(&namespace, revision)
                && object.len() <= OBJECT_MAX
            {
                rows.entry(key.to_owned()).or_default().entry(object).or_default().add(&figures);
            }
        }
        rows
    }
}

/// Blocks that are reserved for root count as used, as they do for eviction.
pub(super) fn fill(space: &Space) -> Figures {
    let used = space.capacity_bytes.saturating_sub(space.available_bytes);
    Figures { used_kib: used >> 10, capacity_kib: space.capacity_bytes >> 10, ..Figures::default() }
}

fn microcores(cpu: Duration, elapsed: Duration) -> u64 {
    cpu.as_nanos().checked_div(elapsed.as_millis()).and_then(|rate| rate.try_into().ok()).unwrap_or(0)
}

fn has_just_started(status: &PodStatus) -> bool {
    status.start_time.as_ref().is_some_and(|time| Timestamp::now().duration_since(time.0).unsigned_abs() < START_TIME)
}

fn count_restarts(status: &PodStatus) -> u64 {
    let all = status.init_container_statuses.iter().chain(&status.container_statuses).flatten();
    all.map(|container| u64::try_from(container.restart_count).unwrap_or(0)).sum()
}
