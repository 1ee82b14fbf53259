//! The files of pods on the disk of the data directory. Needs neither the API, nor a running node, nor free space. All calls block.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use coracle_apimachinery::ordering::Gather;
use coracle_common::instance::Instance;
use coracle_common::pod::containers;
use coracle_common::room;
use coracle_host::tree;
use coracle_runtime::cgroup::{Hierarchy, slices};
use coracle_runtime::halt::{self, LeftContainer};
use coracle_runtime::layers::WritableLayer;
use coracle_runtime::{FilesystemUsage, labels, qos, stats};
use coracle_volumes::sizes;
use k8s_openapi::api::core::v1::Pod;

use super::rank::{self, PodUsage};
use super::signals::{Resource, Shortage};
use super::{GRACE, benefit, growth, record};
use crate::setup::{files, pod_logs};
use crate::status::is_finished;
use crate::worker::packed;

pub(super) const SIGNIFICANT: FilesystemUsage =
    FilesystemUsage { used_bytes: room::SIGNIFICANT.bytes, inodes_used: room::SIGNIFICANT.inodes };

/// The pods of one instance, as their cached copies describe them.
pub struct PodFiles {
    agent_dir: PathBuf,
    instance: Instance,
    pods: Vec<Pod>,
    layers: Vec<WritableLayer>,
}

/// What each pod's writable paths hold, by uid.
pub struct Footprints(BTreeMap<String, FilesystemUsage>);

impl Footprints {
    /// Whether no pod is covered.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The uid of the pod that has grown most, if that is by at least `least`.
    pub(super) fn grown_most(&self, before: &Footprints, least: u64, resource: Resource) -> Option<&str> {
        let growths = self.0.iter().filter_map(|(uid, now)| {
            Some((amount(*now, resource).checked_sub(amount(*before.0.get(uid)?, resource))?, uid.as_str()))
        });
        growths.max().filter(|(growth, _)| *growth >= least).map(|(_, uid)| uid)
    }
}

impl PodFiles {
    /// As they are now.
    pub fn read(data_dir: &Path) -> Self {
        let (agent_dir, instance) = (data_dir.join("agent"), Instance::of(data_dir));
        let layers = WritableLayer::all(&agent_dir, &instance.run_dir());
        let reduce = |pod: Pod| if is_finished(&pod) { packed::outline(&pod) } else { pod };
        Self { pods: files::load_durable(&agent_dir.join("pods")).map(reduce).collect(), layers, agent_dir, instance }
    }

    /// The pod whose folder or writable layer contains `path`, as `NAMESPACE/NAME`.
    pub fn owner(&self, path: &Path) -> Option<String> {
        let owns = |pod: &&Pod| {
            path.starts_with(self.folder(pod)) || self.layers_of(pod).any(|layer| path.starts_with(&layer.folder))
        };
        self.pods.iter().find(owns).map(|pod| format!("{}/{}", containers::namespace(pod), containers::name(pod)))
    }

    /// Deletes the writable layers of these containers, and what the pods with these uids have left.
    pub fn free(&self, exited: &[String], ended: &[String]) {
        self.layers.iter().filter(|layer| exited.contains(&layer.id)).for_each(WritableLayer::free);
        let pods = self.pods.iter().filter(|pod| ended.iter().any(|uid| uid == containers::uid(pod)));
        pods.for_each(|pod| self.erase(pod));
    }

    /// [`PodFiles::free`] for all that has ended. The node must not be running.
    pub fn free_ended(&self) {
        let Ok(cgroups) = Hierarchy::detect() else { return };
        self.layers.iter().filter(|layer| !layer.is_in_use(&cgroups)).for_each(WritableLayer::free);
        // An eviction may have been interrupted.
        self.pods.iter().filter(|pod| self.has_ended(pod)).for_each(|pod| self.end(pod));
    }

    /// Evicts the first in rank of the pods whose files are significant, if together they hold at least `least`.
    /// Returns whether there was one. The node must not be running.
    pub fn evict_first(&self, shortage: &Shortage, least: u64) -> bool {
        let resource = shortage.signal.resource();
        let candidate = |pod| {
            let used = self.measure(self.ephemeral_paths(pod));
            let volumes = [(String::new(), used.used_bytes)].into_iter().gather();
            let usage = PodUsage { inodes: used.inodes_used, volumes, ..PodUsage::default() };
            (pod, Some(usage))
        };
        let mut candidates: Vec<_> = self.evictable().map(candidate).collect();
        benefit::select(&mut candidates, shortage, least);
        rank::first(resource, &candidates).is_some_and(|(pod, _)| self.evict(pod, shortage))
    }

    /// Measures everything that pods can write to, including persistent volumes.
    pub fn footprints(&self) -> Footprints {
        let of = |pod: &Pod| {
            let mounts = self.running(pod).into_iter().flat_map(|container| container.record.config.mounts);
            let mut paths = self.ephemeral_paths(pod);
            for mount in mounts.filter(|mount| !mount.readonly && !self.agent_dir.starts_with(&mount.host_path)) {
                // A network file system may hang.
                let is_remote =
                    mount.host_path.iter().any(|part| part == "kubernetes.io~nfs" || part == "kubernetes.io~csi");
                if !is_remote && !paths.contains(&mount.host_path) {
                    paths.push(mount.host_path);
                }
            }
            (containers::uid(pod).to_owned(), self.measure(paths))
        };
        Footprints(self.evictable().map(of).gather())
    }

    /// Measures the writable volumes that exceed their claims, or the same share of the disk's inodes. It omits other pods.
    pub fn oversized(&self, resource: Resource) -> Footprints {
        let disk = room::measure(&self.agent_dir).unwrap_or_default().capacity;
        let unit = if resource == Resource::Inodes { disk.bytes.checked_div(disk.inodes).unwrap_or(0) } else { 1 };
        let mut pods = BTreeMap::<String, FilesystemUsage>::new();
        for volume in self.evictable().flat_map(|pod| sizes::of_pod(&self.folder(pod), pod)) {
            let Some((uid, requested)) = volume.pods.into_iter().next().zip(volume.requested) else { continue };
            // A hostPath may contain the whole data directory.
            if self.agent_dir.starts_with(&volume.path) {
                continue;
            }
            let used = self.measure(vec![volume.path]);
            if amount(used, resource).saturating_mul(unit) > requested {
                let sum = pods.entry(uid).or_default();
                sum.used_bytes += used.used_bytes;
                sum.inodes_used += used.inodes_used;
            }
        }
        Footprints(pods)
    }

    /// Whether a pod has been stopped in this shortage because it kept filling the disk.
    pub fn has_stopped_writer(&self) -> bool {
        growth::marker(&self.agent_dir, &self.agent_dir).exists()
    }

    /// Evicts the pod that has grown most, if that is by at least `least` bytes or inodes. Its persistent volumes keep their data.
    /// Returns whether there was one. The node must not be running.
    pub fn evict_growing(&self, before: &Footprints, after: &Footprints, least: u64, shortage: &Shortage) -> bool {
        let uid = after.grown_most(before, least, shortage.signal.resource());
        let writer = self.evictable().find(|pod| Some(containers::uid(pod)) == uid);
        writer.is_some_and(|pod| {
            growth::note_stop(&self.agent_dir, &self.agent_dir);
            self.evict(pod, shortage)
        })
    }

    fn evict(&self, pod: &Pod, shortage: &Shortage) -> bool {
        let message = rank::message(shortage, pod, None);
        tracing::warn!(pod = containers::describe(pod), message, "pod evicted");
        record::write(&self.folder(pod), &message);
        self.end(pod);
        record::write(&self.folder(pod), &message);
        self.has_ended(pod)
    }

    fn end(&self, pod: &Pod) {
        let Ok(cgroups) = Hierarchy::detect() else { return };
        let deadline = Instant::now() + Duration::from_secs(GRACE);
        self.running(pod).iter().for_each(|container| container.stop(&cgroups, &self.agent_dir, deadline));
        // A CRI runtime has no records here, and its cgroups may be slices of systemd.
        let cgroup = qos::cgroup_parent(&self.instance.scoped_name(), pod);
        match halt::kill_all(&cgroups, &cgroup).and_then(|()| halt::kill_all(&cgroups, &slices::path(&cgroup))) {
            Ok(()) => self.erase(pod),
            Err(error) => tracing::warn!(%error, pod = containers::describe(pod), "failed to stop a pod"),
        }
    }

    fn erase(&self, pod: &Pod) {
        self.layers_of(pod).for_each(WritableLayer::free);
        // The pod's worker removes what stays, and reports errors.
        self.empty_dirs(pod).iter().for_each(|path| drop(tree::remove(path)));
        for path in files::mounted(&self.folder(pod)).iter().filter(|path| allocated(path) >= SIGNIFICANT.used_bytes) {
            let _ = fs::write(path, "");
        }
        if self.measure(self.logs(pod).into_iter().collect()).used_bytes >= SIGNIFICANT.used_bytes {
            let _ = pod_logs::remove_all(&self.folder(pod));
        }
    }

    fn has_ended(&self, pod: &Pod) -> bool {
        is_finished(pod) || record::read(&self.folder(pod)).is_some()
    }

    fn evictable(&self) -> impl Iterator<Item = &Pod> {
        self.pods.iter().filter(|pod| !rank::is_critical(pod) && !self.has_ended(pod))
    }

    fn running(&self, pod: &Pod) -> Vec<LeftContainer> {
        let mut all = LeftContainer::all(&self.instance.run_dir(), &self.instance.scoped_name());
        all.retain(|one| one.record.config.labels.get(labels::POD_UID).is_some_and(|uid| uid == containers::uid(pod)));
        all
    }

    fn folder(&self, pod: &Pod) -> PathBuf {
        self.agent_dir.join("pods").join(containers::uid(pod))
    }

    fn layers_of(&self, pod: &Pod) -> impl Iterator<Item = &WritableLayer> {
        self.layers.iter().filter(move |layer| layer.pod_uid == containers::uid(pod))
    }

    fn empty_dirs(&self, pod: &Pod) -> Vec<PathBuf> {
        let entries = fs::read_dir(self.folder(pod).join("volumes/kubernetes.io~empty-dir"));
        entries.into_iter().flatten().flatten().map(|entry| entry.path()).collect()
    }

    fn logs(&self, pod: &Pod) -> Option<PathBuf> {
        fs::read_link(self.folder(pod).join(pod_logs::LINK)).ok()
    }

    fn ephemeral_paths(&self, pod: &Pod) -> Vec<PathBuf> {
        let layers = self.layers_of(pod).map(|layer| layer.folder.clone());
        layers.chain(self.empty_dirs(pod)).chain(self.logs(pod)).chain(files::mounted(&self.folder(pod))).collect()
    }

    /// Paths on other file systems do not count.
    fn measure(&self, paths: Vec<PathBuf>) -> FilesystemUsage {
        let device = |path: &Path| fs::metadata(path).ok().map(|data| data.dev());
        let (own, mut usage) = (device(&self.agent_dir), FilesystemUsage::default());
        paths.iter().filter(|path| device(path) == own).for_each(|path| stats::measure(path, &mut usage));
        usage
    }
}

/// The bytes that a file takes on its disk.
pub(super) fn allocated(file: &Path) -> u64 {
    fs::symlink_metadata(file).map_or(0, |data| data.blocks() * 512)
}

pub(super) fn amount(usage: FilesystemUsage, resource: Resource) -> u64 {
    if resource == Resource::Inodes { usage.inodes_used } else { usage.used_bytes }
}
