//! One reading of a node for a scrape. What only scrapers use is read here, and not by the periodic statistics.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use coracle_network::names::LINK_PREFIX;
use coracle_runtime::cgroup::Hierarchy;
use coracle_runtime::{
    CgroupStats, ContainerStats, NetworkInterfaceUsage, PodSandboxFilter, PodSandboxStats, block_io, labels, stats,
};
use coracle_volumes::Usage;
use http::{Response, StatusCode};
use k8s_openapi::api::core::v1::ContainerStatus;

use super::stats::Machine;
use super::{Body, Refusal, answer};
use crate::context::Context;
use crate::worker::{PodStatuses, Published};

/// The node and its pods.
pub struct Sample {
    pub pods: Vec<PodSandboxStats>,
    /// By uid.
    pub published: BTreeMap<String, Published>,
    pub machine: Machine,
    /// The file system of the data directory.
    pub disk: Usage,
    cgroups: Hierarchy,
    /// The cgroup of all pods while there are none.
    kubepods: String,
}

/// A container, a pod, a group of pods or the machine.
pub struct Cgroup<'a> {
    pub usage: CgroupStats,
    pub pod: Option<&'a PodSandboxStats>,
    pub container: Option<&'a ContainerStats>,
    /// Empty except for a container, as is the image.
    pub name: &'a str,
    pub image: &'a str,
    pub started: Option<SystemTime>,
    cgroups: &'a Hierarchy,
    /// The file that was read last, and its text.
    last: RefCell<(String, String)>,
}

fn internal(error: impl ToString) -> Refusal {
    Refusal(StatusCode::INTERNAL_SERVER_ERROR, error.to_string())
}

/// The number after `key` at the start of a line.
pub fn field(text: &str, key: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(key)?.split_whitespace().next()?.parse().ok())
}

/// A file below `/proc`; empty if the kernel lacks it.
pub fn proc(file: &str) -> String {
    std::fs::read_to_string(format!("/proc/{file}")).unwrap_or_default()
}

/// Since the epoch.
pub fn seconds(at: SystemTime) -> f64 {
    at.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64()
}

impl Sample {
    /// # Errors
    /// The runtime does not respond.
    pub async fn take(context: &Context, statuses: &PodStatuses) -> Result<Self, Refusal> {
        let pods = context.stats.list_pod_sandbox_stats(&PodSandboxFilter::default()).await.map_err(internal)?;
        Ok(Self {
            pods,
            published: statuses.read().clone(),
            machine: Machine::read(),
            disk: coracle_volumes::usage::of_file_system(&context.config.data_dir).unwrap_or_default(),
            cgroups: Hierarchy::detect().map_err(internal)?,
            kubepods: format!("{}/kubepods", context.cgroup_root),
        })
    }

    /// Renders it on a blocking thread, since that reads many files.
    ///
    /// # Errors
    /// `render` panics.
    pub async fn respond(
        self,
        kind: &str,
        render: Box<dyn FnOnce(&Sample) -> String + Send>,
    ) -> Result<Response<Body>, Refusal> {
        let text = coracle_tasks::spawn_blocking(move || render(&self)).await.map_err(internal)?;
        Ok(answer(StatusCode::OK, kind, text))
    }

    /// One that belongs to no pod, and exists since the boot.
    pub fn cgroup(&self, usage: CgroupStats) -> Cgroup<'_> {
        let (pod, container, name, image, last) = Default::default();
        let started = Some(UNIX_EPOCH + Duration::from_secs(self.machine.boot_seconds));
        Cgroup { usage, pod, container, name, image, started, cgroups: &self.cgroups, last }
    }

    /// The machine. The root cgroup of version 2 does not count memory.
    pub fn root(&self) -> Cgroup<'_> {
        let (machine, faults) = (&self.machine, proc("vmstat"));
        self.cgroup(CgroupStats {
            path: Some(String::new()),
            cpu: Duration::from_nanos(machine.cpu_nanoseconds),
            memory_usage_bytes: machine.total_bytes.saturating_sub(machine.free_bytes),
            memory_working_set_bytes: machine.total_bytes.saturating_sub(machine.available_bytes),
            memory_rss_bytes: machine.anonymous_bytes,
            memory_swap_bytes: machine.swap_bytes.saturating_sub(machine.free_swap_bytes),
            memory_limit_bytes: Some(machine.total_bytes),
            page_faults: field(&faults, "pgfault ").unwrap_or(0),
            major_page_faults: field(&faults, "pgmajfault ").unwrap_or(0),
            process_count: machine.processes,
            block_io: block_io::read(&self.cgroups, ""),
            ..stats::empty()
        })
    }

    /// The cgroup of all pods, then those of the QoS classes.
    pub fn groups(&self) -> Vec<Cgroup<'_>> {
        let mut paths = Vec::new();
        for path in self.pods.iter().filter_map(|pod| pod.usage.path.as_deref()) {
            for above in path.match_indices('/').map(|(at, _)| &path[..at]) {
                if above.contains("kubepods") && !paths.contains(&above) {
                    paths.push(above);
                }
            }
        }
        if paths.is_empty() {
            paths.push(self.kubepods.as_str());
        }
        paths.iter().filter_map(|path| Some(self.cgroup(self.cgroups.stats(path).ok()?))).collect()
    }

    /// A pod's own cgroup, then its containers.
    pub fn of_pod<'a>(&'a self, pod: &'a PodSandboxStats) -> Vec<Cgroup<'a>> {
        let status = self.published.get(&pod.metadata.uid).map(|published| &*published.status);
        let mut statuses: Vec<&ContainerStatus> = Vec::new();
        if let Some(status) = status {
            for list in
                [&status.container_statuses, &status.init_container_statuses, &status.ephemeral_container_statuses]
            {
                statuses.extend(list.as_deref().unwrap_or_default());
            }
        }
        let started = status.and_then(|status| Some(status.start_time.as_ref()?.0.into()));
        let mut all = vec![Cgroup { pod: Some(pod), started, ..self.cgroup(pod.usage.clone()) }];
        for container in &pod.containers {
            let name = container.labels.get(labels::CONTAINER_NAME).unwrap_or(&container.metadata.name);
            let status = statuses.iter().copied().find(|status| status.name == *name);
            let running = status.and_then(|status| status.state.as_ref()?.running.as_ref());
            all.push(Cgroup {
                pod: Some(pod),
                container: Some(container),
                name,
                image: status.map_or("", |status| status.image.as_str()),
                started: running.and_then(|running| Some(running.started_at.as_ref()?.0.into())),
                ..self.cgroup(container.usage.clone())
            });
        }
        all
    }
}

impl Cgroup<'_> {
    pub fn is_v2(&self) -> bool {
        self.cgroups.is_v2()
    }

    pub fn is_root(&self) -> bool {
        self.usage.path.as_deref() == Some("")
    }

    /// Empty if the kernel lacks the file.
    pub fn read(&self, file: &str) -> String {
        let mut last = self.last.borrow_mut();
        if let Some(path) = self.usage.path.as_ref().filter(|_| last.0 != file) {
            *last = (file.to_owned(), self.cgroups.read(path, file));
        }
        last.1.clone()
    }

    /// A value of a pressure file: `resource` is `cpu`, `memory` or `io`, and `line` is `some` or `full`.
    pub fn pressure(&self, resource: &str, line: &str, key: &str) -> Option<serde_json::Number> {
        let text = self.read(&format!("{resource}.pressure"));
        let mut pairs = text.lines().find(|one| one.starts_with(line))?.split(' ');
        pairs.find_map(|pair| pair.strip_prefix(key)?.strip_prefix('=')?.parse().ok())
    }

    /// Those of a pod or the machine. As in cAdvisor, the host's ends of pods' links do not count.
    pub fn interfaces(&self) -> Vec<NetworkInterfaceUsage> {
        let mut all = match self.pod {
            Some(pod) if self.container.is_none() => pod.network.clone(),
            None if self.is_root() => stats::interfaces_of(nix::unistd::getpid().as_raw()),
            _ => Vec::new(),
        };
        all.retain(|link| ![LINK_PREFIX, "veth", "docker"].iter().any(|prefix| link.name.starts_with(prefix)));
        all
    }
}

#[cfg(test)]
impl Sample {
    /// A node without pods, whose cgroups are ordinary files.
    pub fn fake(cgroups: Hierarchy) -> Self {
        let (pods, published, machine, disk) = Default::default();
        Self { pods, published, machine, disk, cgroups, kubepods: "kubepods".to_owned() }
    }
}
