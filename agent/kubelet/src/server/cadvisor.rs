//! `/metrics/cadvisor`: containers and the machine under the names that cAdvisor gives them.

use std::collections::BTreeMap;

use coracle_apimachinery::metrics::{MEDIA_TYPE, Text};
use coracle_apimachinery::ordering::Gather;
use coracle_runtime::block_io::{DeviceIo, device_name};
use coracle_runtime::labels;
use coracle_runtime::{CgroupStats, NetworkInterfaceUsage, PodSandboxFilter, PodSandboxStats};
use http::{Response, StatusCode};
use k8s_openapi::api::core::v1::{Pod, PodStatus};

use super::stats::Machine;
use super::{Body, Refusal, answer};
use crate::context::Context;
use crate::worker::PodStatuses;

/// One cgroup with its labels: the pod's own has neither container nor image.
struct Row<'a> {
    container: &'a str,
    id: &'a str,
    image: &'a str,
    pod: &'a PodSandboxStats,
    usage: &'a CgroupStats,
}

impl<'a> Row<'a> {
    /// The labels of all its metrics, then `last`.
    fn labels(&self, last: (&'a str, &'a str)) -> [(&'a str, &'a str); 7] {
        let pod = &self.pod.metadata;
        [
            ("container", self.container),
            ("id", self.id),
            ("image", self.image),
            ("name", self.id),
            ("namespace", &pod.namespace),
            ("pod", &pod.name),
            last,
        ]
    }
}

type Value = fn(&CgroupStats) -> Option<f64>;

/// Name, type, help, whether there is a label `cpu`, and the value.
#[allow(clippy::cast_precision_loss, reason = "the format's numbers are floats")]
const METRICS: [(&str, &str, &str, bool, Value); 11] = [
    ("container_cpu_usage_seconds_total", "counter", "Cumulative cpu time consumed in seconds.", true, |usage| {
        Some(usage.cpu.as_secs_f64())
    }),
    ("container_cpu_cfs_periods_total", "counter", "Number of elapsed enforcement period intervals.", false, |usage| {
        (usage.quota_periods > 0).then_some(usage.quota_periods as f64)
    }),
    ("container_cpu_cfs_throttled_periods_total", "counter", "Number of throttled period intervals.", false, |usage| {
        (usage.quota_periods > 0).then_some(usage.throttled_periods as f64)
    }),
    ("container_memory_usage_bytes", "gauge", "Current memory usage in bytes.", false, |usage| {
        Some(usage.memory_usage_bytes as f64)
    }),
    ("container_memory_working_set_bytes", "gauge", "Current working set in bytes.", false, |usage| {
        Some(usage.memory_working_set_bytes as f64)
    }),
    ("container_memory_rss", "gauge", "Size of RSS in bytes.", false, |usage| Some(usage.memory_rss_bytes as f64)),
    ("container_memory_swap", "gauge", "Swap in use, in bytes.", false, |usage| Some(usage.memory_swap_bytes as f64)),
    ("container_memory_cache", "gauge", "Number of bytes of page cache memory.", false, |usage| {
        Some(usage.memory_usage_bytes.saturating_sub(usage.memory_rss_bytes) as f64)
    }),
    ("container_spec_memory_limit_bytes", "gauge", "Memory limit for the container.", false, |usage| {
        Some(usage.memory_limit_bytes.unwrap_or(0) as f64)
    }),
    ("container_memory_failures_total", "counter", "Cumulative count of major page faults.", false, |usage| {
        Some(usage.major_page_faults as f64)
    }),
    ("container_processes", "gauge", "Number of processes running inside the container.", false, |usage| {
        Some(usage.process_count as f64)
    }),
];

type Counter = fn(&NetworkInterfaceUsage) -> u64;

const NETWORK: [(&str, &str, Counter); 8] = [
    ("container_network_receive_bytes_total", "Cumulative count of bytes received", |link| link.rx_bytes),
    ("container_network_receive_packets_total", "Cumulative count of packets received", |link| link.rx_packets),
    (
        "container_network_receive_packets_dropped_total",
        "Cumulative count of packets dropped while receiving",
        |link| link.rx_dropped,
    ),
    ("container_network_receive_errors_total", "Cumulative count of errors encountered while receiving", |link| {
        link.rx_errors
    }),
    ("container_network_transmit_bytes_total", "Cumulative count of bytes transmitted", |link| link.tx_bytes),
    ("container_network_transmit_packets_total", "Cumulative count of packets transmitted", |link| link.tx_packets),
    (
        "container_network_transmit_packets_dropped_total",
        "Cumulative count of packets dropped while transmitting",
        |link| link.tx_dropped,
    ),
    ("container_network_transmit_errors_total", "Cumulative count of errors encountered while transmitting", |link| {
        link.tx_errors
    }),
];

type DeviceCounter = fn(&DeviceIo) -> u64;

const BLOCK_IO: [(&str, &str, DeviceCounter); 4] = [
    ("container_fs_reads_total", "Completed reads.", |io| io.reads),
    ("container_fs_writes_total", "Completed writes.", |io| io.writes),
    ("container_fs_reads_bytes_total", "Bytes read.", |io| io.read_bytes),
    ("container_fs_writes_bytes_total", "Bytes written.", |io| io.written_bytes),
];

/// Answers a scrape.
///
/// # Errors
/// When the runtime does not answer.
pub async fn metrics(context: &Context, statuses: &PodStatuses) -> Result<Response<Body>, Refusal> {
    let pods = context.stats.list_pod_sandbox_stats(&PodSandboxFilter::default()).await;
    let pods = pods.map_err(|error| Refusal(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))?;
    let images: BTreeMap<String, String> = statuses
        .read()
        .iter()
        .flat_map(|(uid, found)| {
            images(&found.pod, &found.status).map(move |(name, image)| (format!("{uid}/{name}"), image))
        })
        .gather();
    let mut text = Text::default();
    machine(&mut text);
    let rows = rows(&pods, &images);
    for (name, kind, help, has_cpu, value) in METRICS {
        text.metric(name, kind, help);
        for row in &rows {
            let all = row.labels(("cpu", "total"));
            if let Some(value) = value(row.usage) {
                text.sample_at(name, &all[..all.len() - usize::from(!has_cpu)], value, row.usage.at);
            }
        }
    }
    block_io(&mut text, &rows);
    for (name, help, value) in NETWORK {
        text.metric(name, "counter", help);
        for pod in &pods {
            for link in &pod.network {
                let labels = [
                    ("id", pod.id.as_str()),
                    ("image", ""),
                    ("interface", link.name.as_str()),
                    ("namespace", pod.metadata.namespace.as_str()),
                    ("pod", pod.metadata.name.as_str()),
                ];
                text.sample_at(name, &labels, value(link), pod.usage.at);
            }
        }
    }
    Ok(answer(StatusCode::OK, MEDIA_TYPE, text.finish()))
}

fn block_io(text: &mut Text, rows: &[Row<'_>]) {
    let mut devices = BTreeMap::new();
    for (name, help, value) in BLOCK_IO {
        text.metric(name, "counter", help);
        for row in rows {
            for (number, io) in &row.usage.block_io {
                let device = devices.entry(number).or_insert_with(|| device_name(number));
                text.sample_at(name, &row.labels(("device", device)), value(io), row.usage.at);
            }
        }
    }
}

fn rows<'a>(pods: &'a [PodSandboxStats], images: &'a BTreeMap<String, String>) -> Vec<Row<'a>> {
    let mut rows = Vec::new();
    for pod in pods {
        rows.push(Row { container: "", id: &pod.id, image: "", pod, usage: &pod.usage });
        rows.extend(pod.containers.iter().map(|one| {
            let container = one.labels.get(labels::CONTAINER_NAME).unwrap_or(&one.metadata.name);
            let image = images.get(&format!("{}/{container}", pod.metadata.uid)).map_or("", String::as_str);
            Row { container, id: &one.id, image, pod, usage: &one.usage }
        }));
    }
    rows
}

/// Containers and their images: what runs, else what is asked for.
fn images(pod: &Pod, status: &PodStatus) -> impl Iterator<Item = (String, String)> + use<> {
    let spec = pod.spec.iter().flat_map(|spec| spec.containers.iter().chain(spec.init_containers.iter().flatten()));
    let wanted = spec.map(|one| (one.name.clone(), one.image.clone().unwrap_or_default()));
    let running = status.container_statuses.iter().chain(&status.init_container_statuses).flatten();
    let running = running.map(|one| (one.name.clone(), one.image.clone()));
    let images: BTreeMap<String, String> = wanted.chain(running).filter(|(_, image)| !image.is_empty()).gather();
    images.into_iter()
}

fn machine(text: &mut Text) {
    text.metric("machine_cpu_cores", "gauge", "Number of logical CPU cores.");
    text.sample("machine_cpu_cores", &[], std::thread::available_parallelism().map_or(1, std::num::NonZero::get));
    text.metric("machine_memory_bytes", "gauge", "Amount of memory installed on the machine.");
    text.sample("machine_memory_bytes", &[], Machine::read().total_bytes);
}
