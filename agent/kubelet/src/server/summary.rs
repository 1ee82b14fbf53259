//! `/stats/summary`, as `k8s.io/kubelet/pkg/apis/stats/v1alpha1` defines it.

use std::time::{Duration, SystemTime};

use coracle_common::pod::containers;
use coracle_runtime::{CgroupStats, FilesystemUsage, NetworkInterfaceUsage, PodSandboxStats, stats};
use http::Response;
use serde_json::{Value, json};

use super::sample::{Cgroup, Sample, field, proc};
use super::{Body, Refusal, volume_stats};
use crate::context::Context;
use crate::node::usage::{Usage, rfc3339};
use crate::worker::PodStatuses;

/// `is_full`: more than CPU and memory.
///
/// # Errors
/// The runtime does not respond.
pub async fn respond(
    context: &Context,
    statuses: &PodStatuses,
    usage: Usage,
    is_full: bool,
) -> Result<Response<Body>, Refusal> {
    let (sample, now) = (Sample::take(context, statuses).await?, rfc3339(SystemTime::now()));
    let mut volumes = Vec::new();
    for pod in &sample.pods {
        let uid = &pod.metadata.uid;
        volumes.push(if is_full { volume_stats::summary(context, statuses, uid, &now).await } else { Vec::new() });
    }
    let images: u64 = context.images.list().await.unwrap_or_default().iter().map(|image| image.size).sum();
    let name = context.config.node_name.clone();
    let render = move |sample: &Sample| {
        let summary = Summary { sample, usage, now, is_full };
        let mut all = json!({"node": summary.node(name, images)});
        all["pods"] = sample.pods.iter().zip(volumes).map(|(pod, volumes)| summary.pod(pod, volumes)).collect();
        all.to_string()
    };
    sample.respond("application/json", Box::new(render)).await
}

struct Summary<'a> {
    sample: &'a Sample,
    usage: Usage,
    now: String,
    is_full: bool,
}

fn numbers(key: &str, text: &str, values: &[(&str, u64)]) -> Value {
    let mut object = json!({key: text});
    for (name, value) in values {
        object[*name] = (*value).into();
    }
    object
}

impl Summary<'_> {
    fn timed(&self, values: &[(&str, u64)]) -> Value {
        numbers("time", &self.now, values)
    }

    /// The rate of the last two periodic readings, and until then that since the start.
    fn cores(&self, cgroup: &Cgroup<'_>) -> f64 {
        let recent = match cgroup.container {
            Some(container) => self.usage.cores(Some(&container.id)),
            None => self.usage.cores(None).filter(|_| cgroup.is_root()),
        };
        let age = cgroup.started.and_then(|started| started.elapsed().ok()).unwrap_or_default();
        recent.unwrap_or(cgroup.usage.cpu.as_secs_f64() / age.as_secs_f64().max(1.0))
    }

    fn pod_cores(&self, pod: &PodSandboxStats) -> f64 {
        self.sample.of_pod(pod)[1..].iter().map(|container| self.cores(container)).sum()
    }

    /// What the node, pods and containers have in common.
    fn common(&self, cgroup: &Cgroup<'_>, cores: f64) -> Value {
        let usage = &cgroup.usage;
        let mut all = numbers("startTime", &rfc3339(cgroup.started.unwrap_or(usage.at)), &[]);
        if !cgroup.name.is_empty() {
            all["name"] = cgroup.name.into();
        }
        all["cpu"] = self
            .timed(&[("usageNanoCores", (cores * 1e9) as u64), ("usageCoreNanoSeconds", usage.cpu.as_nanos() as u64)]);
        all["memory"] = self.timed(&[
            ("usageBytes", usage.memory_usage_bytes),
            ("workingSetBytes", usage.memory_working_set_bytes),
            ("rssBytes", usage.memory_rss_bytes),
            ("pageFaults", usage.page_faults),
            ("majorPageFaults", usage.major_page_faults),
        ]);
        if let Some(limit) = usage.memory_limit_bytes {
            all["memory"]["availableBytes"] = limit.saturating_sub(usage.memory_working_set_bytes).into();
        }
        all["swap"] = self.timed(&[("swapUsageBytes", usage.memory_swap_bytes)]);
        let total = cgroup.is_root().then_some(self.sample.machine.swap_bytes);
        if let Some(limit) = total.or_else(|| field(&cgroup.read("memory.swap.max"), "")) {
            all["swap"]["swapAvailableBytes"] = limit.saturating_sub(usage.memory_swap_bytes).into();
        }
        for resource in ["cpu", "memory", "io"] {
            for line in ["some", "full"] {
                for key in ["total", "avg10", "avg60", "avg300"] {
                    let Some(value) = cgroup.pressure(resource, line, key) else { break };
                    all[resource]["psi"][line][key] = value.into();
                    all[resource]["time"] = self.now.as_str().into();
                }
            }
        }
        all
    }

    fn disk(&self, used: FilesystemUsage) -> Value {
        let disk = &self.sample.disk;
        self.timed(&[
            ("availableBytes", disk.available_bytes),
            ("capacityBytes", disk.capacity_bytes),
            ("usedBytes", used.used_bytes),
            ("inodesFree", disk.inodes_free),
            ("inodes", disk.inodes),
            ("inodesUsed", used.inodes_used),
        ])
    }

    fn network(&self, cgroup: &Cgroup<'_>) -> Value {
        let interface = |link: &NetworkInterfaceUsage| {
            let values = [
                ("rxBytes", link.rx_bytes),
                ("rxErrors", link.rx_errors),
                ("txBytes", link.tx_bytes),
                ("txErrors", link.tx_errors),
            ];
            numbers("name", &link.name, &values)
        };
        let links = cgroup.interfaces();
        let mut network =
            links.iter().find(|link| link.name == "eth0").or(links.first()).map(interface).unwrap_or_default();
        network["time"] = self.now.as_str().into();
        network["interfaces"] = links.iter().map(interface).collect();
        network
    }

    fn pod(&self, pod: &PodSandboxStats, volumes: Vec<Value>) -> Value {
        let (cgroups, metadata) = (self.sample.of_pod(pod), &pod.metadata);
        let (mut all, mut local) = (self.common(&cgroups[0], self.pod_cores(pod)), FilesystemUsage::default());
        all["podRef"] = json!({"name": metadata.name, "namespace": metadata.namespace, "uid": metadata.uid});
        let mut list = Vec::new();
        for (cgroup, container) in cgroups[1..].iter().zip(&pod.containers) {
            let mut one = self.common(cgroup, self.cores(cgroup));
            for (key, used) in [("rootfs", container.writable_layer), ("logs", container.logs)] {
                local.used_bytes += used.used_bytes;
                local.inodes_used += used.inodes_used;
                if self.is_full {
                    one[key] = self.disk(used);
                }
            }
            list.push(one);
        }
        all["containers"] = list.into();
        if !self.is_full {
            return all;
        }
        let published = self.sample.published.get(&metadata.uid);
        for volume in published.and_then(|one| containers::spec(&one.pod).volumes.as_deref()).unwrap_or_default() {
            let is_on_disk = volume.config_map.is_some()
                || volume.empty_dir.as_ref().is_some_and(|dir| dir.medium.as_deref().is_none_or(str::is_empty));
            if let Some(used) = volumes.iter().find(|used| is_on_disk && used["name"] == volume.name) {
                local.used_bytes += used["usedBytes"].as_u64().unwrap_or(0);
                local.inodes_used += used["inodesUsed"].as_u64().unwrap_or(0);
            }
        }
        all["ephemeral-storage"] = self.disk(local);
        all["network"] = self.network(&cgroups[0]);
        all["process_stats"]["process_count"] = pod.usage.process_count.into();
        all["volume"] = volumes.into();
        all
    }

    fn node(&self, name: String, image_bytes: u64) -> Value {
        let (sample, root, process) = (self.sample, self.sample.root(), self.process());
        let mut all = self.common(&root, self.cores(&root));
        all["nodeName"] = name.into();
        let mut system = vec![self.common(&process, self.cores(&process))];
        if let Some(pods) = sample.groups().first_mut() {
            pods.name = "pods";
            system.push(self.common(pods, sample.pods.iter().map(|pod| self.pod_cores(pod)).sum()));
        }
        all["systemContainers"] = system.into();
        if self.is_full {
            let used = FilesystemUsage { used_bytes: sample.disk.used_bytes, inodes_used: sample.disk.inodes_used };
            all["fs"] = self.disk(used);
            for key in ["imageFs", "containerFs"] {
                all["runtime"][key] = self.disk(FilesystemUsage { used_bytes: image_bytes, ..used });
            }
            all["network"] = self.network(&root);
            all["rlimit"] = self.timed(&[("maxpid", sample.machine.max_pid), ("curproc", sample.machine.processes)]);
        }
        all
    }

    /// This process, which need not have a cgroup of its own; see proc_pid_stat(5).
    fn process(&self) -> Cgroup<'_> {
        let (stat, status) = (proc("self/stat"), proc("self/status"));
        let fields = stat.rsplit(')').next().unwrap_or_default();
        let number = |at: usize| fields.split_whitespace().nth(at - 3).and_then(|text| field(text, "")).unwrap_or(0);
        let bytes = |key: &str| field(&status, key).unwrap_or(0) * 1024;
        let mut process = self.sample.cgroup(CgroupStats {
            cpu: Duration::from_millis(10 * (number(14) + number(15))),
            memory_usage_bytes: bytes("VmRSS:"),
            memory_working_set_bytes: bytes("VmRSS:"),
            memory_rss_bytes: bytes("RssAnon:"),
            memory_swap_bytes: bytes("VmSwap:"),
            page_faults: number(10),
            major_page_faults: number(12),
            ..stats::empty()
        });
        process.name = "kubelet";
        process.started = process.started.map(|boot| boot + Duration::from_millis(10 * number(22)));
        process
    }
}
