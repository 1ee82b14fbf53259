//! Whether evicting pods would relieve a disk. Upstream evicts all of them when other files fill it, which stops a small site
//! and frees nothing.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use k8s_openapi::api::core::v1::Pod;

use super::pod_files::{Footprints, PodFiles, SIGNIFICANT, amount};
use super::rank::{self, PodUsage};
use super::signals::Shortage;

/// Bounds [`least_gain`], in multiples of [`SIGNIFICANT`].
const MAX_FACTOR: u64 = 256;

/// The bytes or inodes that are worth evictions. Not the deficit: a file that grows slowly would take one pod after another.
pub fn least_gain(shortage: &Shortage) -> u64 {
    let significant = amount(SIGNIFICANT, shortage.signal.resource());
    (shortage.threshold / 4).clamp(significant, significant * MAX_FACTOR)
}

/// Keeps the pods whose files are significant, or none if together they hold less than `least`.
pub(super) fn select(pods: &mut Vec<(&Pod, Option<PodUsage>)>, shortage: &Shortage, least: u64) {
    let resource = shortage.signal.resource();
    let held = |usage: &Option<PodUsage>| match usage {
        Some(usage) if usage.is_incomplete => least_gain(shortage),
        Some(usage) => usage.of(resource),
        None => 0,
    };
    pods.retain(|(pod, usage)| !rank::is_critical(pod) && held(usage) >= amount(SIGNIFICANT, resource));
    if pods.iter().map(|(_, usage)| held(usage)).sum::<u64>() < least {
        pods.clear();
    }
}

/// Finds a pod that fills the disk through a persistent volume. Lasts for one shortage.
#[derive(Default)]
pub(super) struct Writers {
    /// What was available when the footprints were measured.
    baseline: Option<(u64, Footprints)>,
}

impl Writers {
    /// Its uid. Walks the volumes only after the shortage has grown. Blocks.
    pub fn growing(&mut self, data_dir: &Path, shortage: &Shortage) -> Option<String> {
        let least = least_gain(shortage);
        if self.baseline.as_ref().is_some_and(|(available, _)| available.abs_diff(shortage.available) < least) {
            return None;
        }
        let (_, before) = self.baseline.replace((shortage.available, PodFiles::read(data_dir).footprints()))?;
        self.baseline.as_ref()?.1.grown_most(&before, least / 2, shortage.signal.resource()).map(str::to_owned)
    }
}

/// The bytes of the deleted files that each of these pods keeps open or mapped on the disk of `dir`. No walk finds them. Blocks.
pub(super) fn deleted_files(dir: &Path, uids: &[String]) -> Vec<u64> {
    // An overlay has its own device number, but the size of the disk below it.
    let disk_size = |path: &Path| nix::sys::statvfs::statvfs(path).ok().map(|disk| disk.blocks());
    let entries = |path: &Path| fs::read_dir(path).into_iter().flatten().flatten().map(|entry| entry.path());
    let (own, mut files) = (disk_size(dir), vec![BTreeMap::new(); uids.len()]);
    for process in entries(Path::new("/proc")) {
        // systemd's slices spell a uid with underscores.
        let cgroup = fs::read_to_string(process.join("cgroup")).unwrap_or_default().replace('_', "-");
        let Some(pod) = uids.iter().position(|uid| cgroup.contains(uid)) else { continue };
        for file in entries(&process.join("fd")).chain(entries(&process.join("map_files"))) {
            if fs::read_link(&file).is_ok_and(|target| target.to_string_lossy().ends_with(" (deleted)"))
                && disk_size(&file) == own
                && let Ok(data) = fs::metadata(&file)
            {
                files[pod].insert(data.ino(), data.blocks() * 512);
            }
        }
    }
    files.iter().map(|sizes| sizes.values().sum()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::eviction::signals::Signal;

    #[test]
    fn pods_are_candidates_only_if_together_they_hold_enough() {
        let (pod, shortage) = (Pod::default(), Shortage { signal: Signal::NodeFs, threshold: 400 << 20, available: 0 });
        let candidates = |mebibytes: &[u64]| {
            let usage = |n: &u64| PodUsage { volumes: [(String::new(), n << 20)].into(), ..PodUsage::default() };
            let mut pods = mebibytes.iter().map(|n| (&pod, Some(usage(n)))).chain([(&pod, None)]).collect();
            select(&mut pods, &shortage, least_gain(&shortage));
            pods.len()
        };
        assert_eq!([candidates(&[0, 10, 50]), candidates(&[0, 50, 50]), candidates(&[0, 5000])], [0, 2, 1]);
    }
}
