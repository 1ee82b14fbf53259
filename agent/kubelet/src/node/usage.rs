//! What the node and its pods use now: cgroup counters read twice, some seconds apart. `metrics.k8s.io` is made of it.

mod history;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use coracle_apimachinery::ordering::Gather;
use coracle_runtime::labels;
use coracle_runtime::{PodSandboxFilter, PodSandboxStats};
use k8s_openapi::jiff::Timestamp;
use parking_lot::RwLock;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use self::history::History;
use crate::context::Context;
use crate::server::stats::Machine;

/// metrics-server's resolution.
const INTERVAL: Duration = Duration::from_secs(15);
/// Until the second reading, so that a node that starts is soon seen.
const FIRST_INTERVAL: Duration = Duration::from_secs(2);

/// Counters at one time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Counters {
    at: SystemTime,
    cpu: Duration,
    memory: u64,
}

impl Counters {
    /// `usage` of a `NodeMetrics` or container since an earlier reading; nothing when the counter began anew.
    fn since(&self, earlier: &Counters) -> Option<Value> {
        let cores = self.cores_since(earlier)?;
        Some(json!({"cpu": format!("{:.0}n", cores * 1e9), "memory": format!("{}Ki", self.memory / 1024)}))
    }

    fn cores_since(&self, earlier: &Counters) -> Option<f64> {
        let window = self.at.duration_since(earlier.at).ok().filter(|window| !window.is_zero())?;
        Some(self.cpu.checked_sub(earlier.cpu)?.as_secs_f64() / window.as_secs_f64())
    }
}

/// One reading of everything.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Reading {
    node: Counters,
    pods: Vec<Pod>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Pod {
    namespace: String,
    name: String,
    /// By id; a container that started again is another one.
    containers: BTreeMap<String, (String, Counters)>,
}

/// The CPU time that a cgroup or the machine has used so far, and its present working set in bytes.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Total {
    pub cpu: Duration,
    pub memory: u64,
}

/// One reading of the node and of whole pods, whose counters continue when a container restarts.
#[derive(Debug, Clone, Default)]
pub(crate) struct Totals {
    pub node: Total,
    /// By their uids.
    pub pods: BTreeMap<String, Total>,
}

impl Totals {
    fn new(node: &Counters, pods: &[PodSandboxStats]) -> Self {
        let pods = pods.iter().map(|pod| {
            (pod.metadata.uid.clone(), Total { cpu: pod.usage.cpu, memory: pod.usage.memory_working_set_bytes })
        });
        // Two sandboxes of one pod share its cgroup.
        Self { node: Total { cpu: node.cpu, memory: node.memory }, pods: pods.gather() }
    }
}

/// The one before the last, if there was one, and the last.
type Readings = (Option<Reading>, Reading);

/// The last two readings, and the samples of those before. Clones are one.
#[derive(Clone, Default)]
pub struct Usage {
    readings: Arc<RwLock<Option<Readings>>>,
    history: Arc<RwLock<History>>,
    totals: watch::Sender<Totals>,
}

impl Usage {
    /// Reads until shutdown.
    pub async fn run(self, context: Arc<Context>, shutdown: CancellationToken) {
        let mut pause = FIRST_INTERVAL;
        loop {
            match context.stats.list_pod_sandbox_stats(&PodSandboxFilter::default()).await {
                Ok(pods) => {
                    context.observations.record(&pods, Duration::from_micros(context.config.cpu_period));
                    let reading = read(&pods);
                    self.totals.send_replace(Totals::new(&reading.node, &pods));
                    self.add(reading);
                }
                Err(error) => tracing::debug!(%error, "failed to collect pod statistics"),
            }
            if shutdown.run_until_cancelled(tokio::time::sleep(pause)).await.is_none() {
                return;
            }
            pause = INTERVAL;
        }
    }

    fn add(&self, reading: Reading) {
        let mut readings = self.readings.write();
        let last = readings.take().map(|(_, last)| last);
        self.history.write().add(last.as_ref(), &reading);
        *readings = Some((last, reading));
    }

    /// Changes with each reading.
    pub(crate) fn totals(&self) -> watch::Receiver<Totals> {
        self.totals.subscribe()
    }

    /// The cores that a container, or with `None` the node, used between the last two readings.
    pub fn cores(&self, id: Option<&String>) -> Option<f64> {
        let counters = |reading: &Reading| match id {
            Some(id) => reading.pods.iter().find_map(|pod| Some(pod.containers.get(id)?.1)),
            None => Some(reading.node),
        };
        let readings = self.readings.read();
        let (earlier, last) = readings.as_ref()?;
        counters(last)?.cores_since(&counters(earlier.as_ref()?)?)
    }

    /// The samples of a pod's containers in the last 15 minutes: `{CONTAINER: [[time, cores, bytes]]}`.
    #[must_use]
    pub fn history(&self, namespace: &str, pod: &str) -> Value {
        self.history.read().of(namespace, pod)
    }

    /// `{"node": NodeMetrics, "pods": [PodMetrics]}` without labels; nothing before the second reading.
    #[must_use]
    pub fn metrics(&self) -> Option<Value> {
        let readings = self.readings.read();
        let (Some(earlier), last) = readings.as_ref()? else { return None };
        let window = last.node.at.duration_since(earlier.node.at).ok()?;
        let (time, window) = (rfc3339(last.node.at), format!("{:.3}s", window.as_secs_f64()));
        let known: BTreeMap<&String, &Counters> =
            earlier.pods.iter().flat_map(|pod| &pod.containers).map(|(id, (_, counters))| (id, counters)).gather();
        let pods = last.pods.iter().filter_map(|pod| {
            let containers = pod.containers.iter().map(|(id, (name, counters))| {
                let usage = counters.since(known.get(id)?)?;
                Some(json!({"name": name, "usage": usage}))
            });
            // Half a pod is misleading: it counts when all its containers do.
            let containers = containers.collect::<Option<Vec<Value>>>().filter(|containers| !containers.is_empty())?;
            let metadata = json!({"name": pod.name, "namespace": pod.namespace});
            Some(json!({"metadata": metadata, "timestamp": time, "window": window, "containers": containers}))
        });
        let pods: Vec<Value> = pods.collect();
        let usage = last.node.since(&earlier.node)?;
        Some(json!({"node": {"timestamp": time, "window": window, "usage": usage}, "pods": pods}))
    }
}

pub(crate) fn rfc3339(at: SystemTime) -> String {
    let at = Timestamp::try_from(at).unwrap_or(Timestamp::UNIX_EPOCH);
    Timestamp::from_second(at.as_second()).unwrap_or(at).to_string()
}

fn read(pods: &[PodSandboxStats]) -> Reading {
    let machine = Machine::read();
    let node = Counters {
        at: SystemTime::now(),
        cpu: Duration::from_nanos(machine.cpu_nanoseconds),
        memory: machine.total_bytes.saturating_sub(machine.available_bytes),
    };
    let pods = pods.iter().map(|pod| {
        let containers = pod.containers.iter().map(|container| {
            let name = container.labels.get(labels::CONTAINER_NAME).unwrap_or(&container.metadata.name).clone();
            let usage = &container.usage;
            let counters = Counters { at: usage.at, cpu: usage.cpu, memory: usage.memory_working_set_bytes };
            (container.id.clone(), (name, counters))
        });
        let (namespace, name) = (pod.metadata.namespace.clone(), pod.metadata.name.clone());
        Pod { namespace, name, containers: containers.collect() }
    });
    Reading { node, pods: pods.collect() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn counters(seconds: u64, cpu: u64) -> Counters {
        let at = SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
        Counters { at, cpu: Duration::from_millis(cpu), memory: 3 << 20 }
    }

    fn reading(seconds: u64, containers: &[(&str, u64)]) -> Reading {
        let containers =
            containers.iter().map(|(id, cpu)| ((*id).to_owned(), ("c".to_owned(), counters(seconds, *cpu))));
        let pod = Pod { namespace: "n".to_owned(), name: "p".to_owned(), containers: containers.collect() };
        Reading { node: counters(seconds, seconds * 500), pods: vec![pod] }
    }

    #[test]
    fn use_is_the_difference_of_two_readings() {
        let usage = Usage::default();
        usage.add(reading(10, &[("1", 1000)]));
        assert_eq!(usage.metrics(), None);
        usage.add(reading(20, &[("1", 3500)]));
        let metrics = usage.metrics().unwrap();
        assert_eq!(metrics["node"]["usage"], json!({"cpu": "500000000n", "memory": "3072Ki"}));
        assert_eq!(metrics["node"]["window"], "10.000s");
        assert_eq!(metrics["pods"][0]["containers"][0]["usage"]["cpu"], "250000000n");
    }

    #[test]
    fn the_history_spans_restarts_and_ends_after_a_quarter_of_an_hour() {
        let usage = Usage::default();
        usage.add(reading(10, &[("1", 1000)]));
        usage.add(reading(20, &[("1", 3500)]));
        usage.add(reading(30, &[("2", 100)]));
        let samples = json!([[10, null, 3 << 20], [20, 0.25, 3 << 20], [30, null, 3 << 20]]);
        assert_eq!(usage.history("n", "p"), json!({"c": samples}));
        assert_eq!(usage.history("other", "p"), json!({}));
        usage.add(reading(925, &[]));
        assert_eq!(usage.history("n", "p")["c"].as_array().unwrap().len(), 1);
        usage.add(reading(940, &[]));
        assert_eq!(usage.history("n", "p"), json!({}));
    }

    #[test]
    fn the_history_is_bounded_when_the_clock_stands_still() {
        let usage = Usage::default();
        (0..200).for_each(|_| usage.add(reading(10, &[("1", 1000)])));
        assert_eq!(usage.history("n", "p")["c"].as_array().unwrap().len(), 60);
    }

    #[test]
    fn a_pod_counts_when_all_its_containers_were_read_twice() {
        let usage = Usage::default();
        usage.add(reading(10, &[("1", 1000)]));
        usage.add(reading(20, &[("1", 1000), ("2", 0)]));
        assert_eq!(usage.metrics().unwrap()["pods"], json!([]));
        usage.add(reading(30, &[("1", 1000), ("2", 0)]));
        assert_eq!(usage.metrics().unwrap()["pods"][0]["containers"].as_array().unwrap().len(), 2);
    }
}
