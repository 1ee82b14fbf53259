//! Whether evicting pods would relieve a disk. Upstream evicts all of them when other files fill it, which stops a small site
//! and frees nothing.

use std::collections::{BTreeSet, VecDeque};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use coracle_common::room;
use k8s_openapi::api::core::v1::Pod;

use super::pod_files::{Footprints, PodFiles, SIGNIFICANT, amount};
use super::rank::{self, PodUsage};
use super::signals::{Resource, Shortage};

/// The bytes or inodes that are worth evictions.
pub fn least_gain(shortage: &Shortage) -> u64 {
    let least = room::least_gain(shortage.wanted());
    if shortage.signal.resource() == Resource::Inodes { least.inodes } else { least.bytes }
}

/// The bytes or inodes that the eviction of a pod would free.
pub(super) fn held(usage: Option<&PodUsage>, shortage: &Shortage) -> u64 {
    match usage {
        Some(usage) if usage.is_incomplete => least_gain(shortage),
        Some(usage) => usage.of(shortage.signal.resource()),
        None => 0,
    }
}

/// Keeps the pods whose files are significant, or none if together they hold less than `least`.
pub(super) fn select(pods: &mut Vec<(&Pod, Option<PodUsage>)>, shortage: &Shortage, least: u64) {
    let resource = shortage.signal.resource();
    let held = |usage: &Option<PodUsage>| held(usage.as_ref(), shortage);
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

/// Reports the index of the pod and the bytes of each deleted file that is open or mapped on the disk of `dir`. No walk finds them. Blocks.
pub(super) fn deleted_files(dir: &Path, uids: &[String], limit: Duration, report: &dyn Fn(usize, u64)) {
    // An overlay has its own device number, but the size of the disk below it.
    let disk_size = |path: &Path| room::measure(path).ok().map(|disk| disk.capacity.bytes);
    let mut processes = vec![Vec::new(); uids.len()];
    for process in entries("/proc".into()) {
        // systemd's slices spell a uid with underscores.
        let cgroup = fs::read_to_string(process.join("cgroup")).unwrap_or_default().replace('_', "-");
        if let Some(pod) = uids.iter().position(|uid| cgroup.contains(uid)) {
            processes[pod].push(process);
        }
    }
    let (own, mut seen, started) = (disk_size(dir), BTreeSet::new(), Instant::now());
    visit_files(&processes, &mut |pod, file| {
        if fs::read_link(file).is_ok_and(|target| target.to_string_lossy().ends_with(" (deleted)"))
            && disk_size(file) == own
            && let Ok(data) = fs::metadata(file)
            && seen.insert((pod, data.ino()))
        {
            report(pod, data.blocks() * 512);
        }
        started.elapsed() < limit
    });
}

/// Visits the open and then the mapped files of each pod until `visit` returns false. Pods take turns: one may have millions.
fn visit_files(processes: &[Vec<PathBuf>], visit: &mut dyn FnMut(usize, &Path) -> bool) {
    let files = processes.iter().map(|own| {
        ["fd", "map_files"].into_iter().flat_map(move |kind| own.iter().flat_map(move |it| entries(it.join(kind))))
    });
    let mut turns: VecDeque<_> = files.enumerate().collect();
    while let Some((pod, mut files)) = turns.pop_front() {
        match files.next() {
            Some(file) if visit(pod, &file) => turns.push_back((pod, files)),
            Some(_) => return,
            None => {}
        }
    }
}

fn entries(dir: PathBuf) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::eviction::signals::Signal;

    #[test]
    fn a_deleted_file_that_is_open_twice_counts_once() {
        let (dir, count) = (std::env::temp_dir(), std::cell::Cell::new(0));
        let cgroup = [fs::read_to_string("/proc/self/cgroup").unwrap().replace('_', "-")];
        // Other processes of the cgroup have deleted files too, such as programs that were upgraded.
        let others = std::cell::RefCell::new(Vec::new());
        deleted_files(&dir, &cgroup, Duration::MAX, &|_, bytes| others.borrow_mut().push(bytes));
        let file = tempfile::tempfile_in(&dir).unwrap();
        let mut second = file.try_clone().unwrap();
        let mut size = 0;
        while size == 0 || others.borrow().contains(&size) {
            std::io::Write::write_all(&mut second, &vec![1; 1236 << 10]).unwrap();
            size = file.metadata().unwrap().blocks() * 512;
        }
        deleted_files(&dir, &cgroup, Duration::MAX, &|_, bytes| count.set(count.get() + u32::from(bytes == size)));
        assert_eq!(count.get(), 1);
    }

    #[test]
    fn a_pod_with_many_files_does_not_hide_those_of_another() {
        let dir = tempfile::tempdir().unwrap();
        for file in (0..50).map(|n| format!("1/map_files/{n}")).chain(["2/fd/0".into(), "3/map_files/0".into()]) {
            fs::create_dir_all(dir.path().join(file)).unwrap();
        }
        let (process, mut visited) = (|pid: &str| dir.path().join(pid), Vec::new());
        visit_files(&[vec![process("1"), process("2")], vec![process("3")]], &mut |pod, file| {
            visited.push((pod, file.ends_with("fd/0")));
            visited.len() < 3
        });
        assert_eq!(visited, [(0, true), (1, false), (0, false)]);
    }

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
