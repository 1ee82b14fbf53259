//! The kubelet's metrics, read from cgroups on request.

use std::time::SystemTime;

use coracle_apimachinery::metrics::{MEDIA_TYPE, Text};
use coracle_apimachinery::ordering::Order;
use coracle_common::exposition::Format;
use http::{Response, StatusCode};

use super::sample::{self, Sample, seconds};
use super::{Body, Refusal, answer, volume_stats};
use crate::context::Context;
use crate::worker::PodStatuses;

/// Samples by the name of their metric, as the format groups them.
#[derive(Default)]
pub struct Families(Vec<(String, Text)>);

impl Families {
    pub fn finish(self) -> Text {
        let mut text = Text::default();
        for (name, samples) in self.0 {
            let counts = name.ends_with("_total") && !name.contains("inodes") || name.ends_with("failcnt");
            text.metric(&name, if counts { "counter" } else { "gauge" }, &name.replace('_', " "));
            text.append(&samples.finish());
        }
        text
    }
}

/// Adds the samples of one cgroup.
pub struct Series<'a> {
    pub families: &'a mut Families,
    pub prefix: &'a str,
    pub labels: Vec<(&'a str, &'a str)>,
    pub at: SystemTime,
}

impl Series<'_> {
    pub fn add(&mut self, name: &str, more: &[(&str, &str)], value: Option<f64>) {
        let Some(value) = value else { return };
        let (name, all) = (format!("{}_{name}", self.prefix), &mut self.families.0);
        let index = all.iter().position(|(known, _)| *known == name).unwrap_or(all.len());
        if index == all.len() {
            all.push((name.clone(), Text::default()));
        }
        let mut labels = [&self.labels[..], more].concat();
        labels.order_by(|a, b| a.0.cmp(b.0));
        all[index].1.sample_at(&name, &labels, value, self.at);
    }

    pub fn add_all(&mut self, more: &[(&str, &str)], values: &[(&str, u64)]) {
        for (name, value) in values {
            self.add(name, more, Some(*value as f64));
        }
    }
}

/// Counters of the whole machine.
#[derive(Default)]
pub struct Machine {
    /// Since the epoch.
    pub boot_seconds: u64,
    pub swap_bytes: u64,
    pub free_swap_bytes: u64,
    pub cpu_nanoseconds: u64,
    pub total_bytes: u64,
    pub free_bytes: u64,
    pub anonymous_bytes: u64,
    pub available_bytes: u64,
    pub max_pid: u64,
    pub processes: u64,
}

impl Machine {
    /// Reads them from `/proc`.
    pub fn read() -> Self {
        let text = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
        let meminfo = text("/proc/meminfo");
        let field = |name: &str| sample::field(&meminfo, name).unwrap_or(0) * 1024;
        let stat = text("/proc/stat");
        let ticks: u64 = stat
            .lines()
            .next()
            .map(|line| {
                // user, nice, system, then idle and iowait which are no work, then the rest up to steal.
                let all: Vec<u64> = line.split_whitespace().skip(1).filter_map(|text| text.parse().ok()).collect();
                all.iter().take(8).enumerate().filter(|(at, _)| !matches!(at, 3 | 4)).map(|(_, ticks)| ticks).sum()
            })
            .unwrap_or(0);
        let loadavg = text("/proc/loadavg");
        let processes = loadavg.split_whitespace().nth(3).and_then(|pair| pair.split_once('/')?.1.parse().ok());
        Self {
            boot_seconds: sample::field(&stat, "btime ").unwrap_or(0),
            swap_bytes: field("SwapTotal:"),
            free_swap_bytes: field("SwapFree:"),
            cpu_nanoseconds: ticks * 10_000_000,
            total_bytes: field("MemTotal:"),
            free_bytes: field("MemFree:"),
            anonymous_bytes: field("AnonPages:"),
            available_bytes: field("MemAvailable:"),
            max_pid: text("/proc/sys/kernel/pid_max").trim().parse().unwrap_or(0),
            processes: processes.unwrap_or(0),
        }
    }
}

/// `/metrics/resource`: what metrics-server scrapes.
///
/// # Errors
/// When the runtime does not answer.
pub async fn resource_metrics(context: &Context, statuses: &PodStatuses) -> Result<Response<Body>, Refusal> {
    Sample::take(context, statuses).await?.respond(MEDIA_TYPE, Box::new(resources)).await
}

fn resources(sample: &Sample) -> String {
    let mut families = Families::default();
    for cgroup in sample.pods.iter().flat_map(|pod| sample.of_pod(pod)).chain([sample.root()]) {
        let usage = &cgroup.usage;
        let mut series = Series { families: &mut families, prefix: "node", labels: Vec::new(), at: usage.at };
        if let Some(pod) = cgroup.pod {
            series.prefix = "pod";
            series.labels = vec![("namespace", &*pod.metadata.namespace), ("pod", &*pod.metadata.name)];
        }
        if cgroup.container.is_some() {
            series.prefix = "container";
            series.labels.push(("container", cgroup.name));
            series.add("start_time_seconds", &[], cgroup.started.map(seconds));
            series
                .add_all(&[], &[("swap_limit_bytes", sample::field(&cgroup.read("memory.swap.max"), "").unwrap_or(0))]);
        }
        series.add("cpu_usage_seconds_total", &[], Some(usage.cpu.as_secs_f64()));
        let (memory, swap) = (usage.memory_working_set_bytes, usage.memory_swap_bytes);
        series.add_all(&[], &[("memory_working_set_bytes", memory), ("swap_usage_bytes", swap)]);
    }
    let mut text = families.finish();
    text.gauge("resource_scrape_error", "Always 0: an error fails the scrape.", &[], 0);
    text.finish()
}

/// `/metrics`: the kubelet itself, and the volumes of claims.
pub async fn metrics(
    context: &Context,
    statuses: &PodStatuses,
    ingress: &str,
    has_dns: bool,
    format: Format,
) -> Response<Body> {
    let mut text = format.text();
    crate::metrics::write(&mut text, &context.config.node_name, statuses);
    text.append(&volume_stats::metrics(context, statuses).await);
    if has_dns {
        coracle_network::dns::metrics::write(&mut text);
    }
    text.append(ingress);
    answer(StatusCode::OK, format.media_type(), format.encode(text))
}
