//! Statistics. Cgroups are read directly where they show the container, since they count more than CRI reports. The runtime
//! provides the rest: the writable layer, and containers in a virtual machine.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_apimachinery::ordering::Gather;
use coracle_runtime::{
    CgroupStats, ContainerFilter, ContainerState, ContainerStats, ContainerStatus, FilesystemUsage, PodSandboxFilter,
    PodSandboxState, PodSandboxStats, RuntimeResult, StatsProvider, stats,
};
use futures::future::BoxFuture;

use super::Remote;
use super::messages::{self as wire, Map};

impl Remote {
    /// What the runtime reports of the container with this id, or of all.
    async fn reported(&self, id: &str) -> BTreeMap<String, wire::ContainerStats> {
        let filter = Some(wire::ContainerStatsFilter { id: id.to_owned(), label_selector: self.owned(Map::new()) });
        // containerd fails the whole call if one container ends meanwhile.
        let response = self.endpoint.query("ListContainerStats", &wire::ListContainerStatsRequest { filter }).await;
        let wire::ListContainerStatsResponse { stats } = response.unwrap_or_default();
        stats.into_iter().filter_map(|mut one| Some((one.id.take()?.value, one))).gather()
    }

    fn measure(&self, pod_cgroup: &str, container: &ContainerStatus, reported: wire::ContainerStats) -> ContainerStats {
        let id = &container.id;
        // The names that containerd and CRI-O use with either driver.
        let names =
            [id.clone(), format!("cri-containerd-{id}.scope"), format!("crio-{id}"), format!("crio-{id}.scope")];
        let counted = names.iter().find_map(|name| self.cgroups.stats(&format!("{pod_cgroup}/{name}")).ok());
        let layer = reported.writable_layer.clone().unwrap_or_default();
        ContainerStats {
            id: id.clone(),
            metadata: container.metadata.clone(),
            labels: container.labels.clone(),
            usage: counted.filter(|usage| usage.process_count > 0).unwrap_or_else(|| usage(reported)),
            writable_layer: FilesystemUsage {
                used_bytes: number(layer.used_bytes),
                inodes_used: number(layer.inodes_used),
            },
            logs: stats::measure_logs(&container.log_path),
        }
    }

    async fn pod_stats(&self, filter: &PodSandboxFilter) -> RuntimeResult<Vec<PodSandboxStats>> {
        let sandboxes = self.sandboxes(filter).await?;
        let running = ContainerFilter { state: Some(ContainerState::Running), ..ContainerFilter::default() };
        let (containers, mut reported) = (self.containers(&running).await?, self.reported("").await);
        let mut found = Vec::new();
        for sandbox in sandboxes.into_iter().filter(|sandbox| sandbox.status.state == PodSandboxState::Ready) {
            let Some(config) = self.config_of(&sandbox.status.metadata) else { continue };
            let cgroup = self.cgroup_path(&config.linux.cgroup_parent);
            let own = containers.iter().filter(|container| container.sandbox_id == sandbox.status.id);
            let own = own.map(|one| self.measure(&cgroup, one, reported.remove(&one.id).unwrap_or_default()));
            found.push(PodSandboxStats {
                containers: own.collect(),
                usage: self.cgroups.stats(&cgroup).unwrap_or_else(|_| stats::empty()),
                network: sandbox.pid.map(stats::interfaces_of).unwrap_or_default(),
                shared_memory: None,
                id: sandbox.status.id,
                metadata: sandbox.status.metadata,
            });
            // The files of many pods take a while to read.
            tokio::task::yield_now().await;
        }
        Ok(found)
    }
}

/// Bounded, so that the sums over pods and the node cannot overflow.
fn number(value: Option<wire::UInt64Value>) -> u64 {
    value.map_or(0, |value| value.value.min(1 << 52))
}

fn usage(reported: wire::ContainerStats) -> CgroupStats {
    let (cpu, memory) = (reported.cpu.unwrap_or_default(), reported.memory.unwrap_or_default());
    CgroupStats {
        cpu: Duration::from_nanos(cpu.usage_core_nano_seconds.unwrap_or_default().value),
        memory_usage_bytes: number(memory.usage_bytes),
        memory_working_set_bytes: number(memory.working_set_bytes),
        memory_rss_bytes: number(memory.rss_bytes),
        ..stats::empty()
    }
}

impl StatsProvider for Remote {
    fn container_stats<'a>(&'a self, container_id: &'a str) -> BoxFuture<'a, RuntimeResult<ContainerStats>> {
        Box::pin(async move {
            let container = self.container(container_id).await?;
            let cgroup = self.cgroup_path(&self.current_config(&container.sandbox_id).await?.linux.cgroup_parent);
            let reported = self.reported(container_id).await.remove(container_id);
            Ok(self.measure(&cgroup, &container, reported.unwrap_or_default()))
        })
    }

    fn list_pod_sandbox_stats<'a>(
        &'a self,
        filter: &'a PodSandboxFilter,
    ) -> BoxFuture<'a, RuntimeResult<Vec<PodSandboxStats>>> {
        Box::pin(self.pod_stats(filter))
    }
}
