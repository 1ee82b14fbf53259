//! Finds what fills a file system, with a bounded walk.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use coracle_kubelet::eviction::pod_files::PodFiles;

/// Entries that one walk visits; larger trees are underestimated.
const MAX_ENTRIES: usize = 200_000;
const MAX_DEPTH: usize = 24;
/// Deep enough for a pod, a volume or a file in /var/log.
const NAMED_DEPTH: usize = 3;

struct Walk {
    counts_inodes: bool,
    /// Not even examined: a network file system may hang.
    skipped: Vec<PathBuf>,
    entries_left: usize,
}

/// The total of a tree, and the deepest path that holds a large part of it.
struct Tree {
    total: u64,
    largest: (u64, PathBuf),
}

/// The largest consumer in the data directory, and the largest outside it if the other files take more.
pub(super) fn describe(data_dir: &Path, counts_inodes: bool) -> String {
    let data_dir = data_dir.canonicalize().unwrap_or_else(|_| data_dir.to_owned());
    let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    let points = mounts.lines().filter_map(|line| line.split(' ').nth(4));
    let skipped: Vec<PathBuf> = points.map(|point| point.replace("\\040", " ").into()).collect();
    let root = data_dir.ancestors().find(|path| skipped.iter().any(|point| point == path)).unwrap_or(&data_dir);
    let mut walk = Walk { counts_inodes, skipped, entries_left: MAX_ENTRIES };
    let amount = |n: u64| if counts_inodes { format!("{n} files") } else { format!("{} MiB", n.div_ceil(1 << 20)) };

    let Tree { total, largest: (size, path) } = walk.visit(&data_dir, 0);
    let pod = PodFiles::read(&data_dir).owner(&path).map(|pod| format!(" (pod {pod})")).unwrap_or_default();
    let inside = format!("{}{pod} holds {}", path.display(), amount(size));
    let used = nix::sys::statvfs::statvfs(&data_dir).map_or(0, |disk| match counts_inodes {
        true => disk.files().saturating_sub(disk.files_free()),
        false => disk.blocks().saturating_sub(disk.blocks_free()) * coracle_common::files::block_size(&disk),
    });
    let others = used.saturating_sub(total);
    if others <= size || walk.entries_left == 0 {
        return inside;
    }
    if root == data_dir {
        return format!("deleted open files, or files outside this mount, hold {}; {inside}", amount(others));
    }
    walk.skipped.push(data_dir.clone());
    walk.entries_left = MAX_ENTRIES;
    let (size, path) = walk.visit(root, 0).largest;
    format!("other files hold {}, of which {} in {}; {inside}", amount(others), amount(size), path.display())
}

impl Walk {
    fn visit(&mut self, path: &Path, depth: usize) -> Tree {
        let data = fs::symlink_metadata(path).ok();
        let mut total = data.as_ref().map_or(0, |data| if self.counts_inodes { 1 } else { data.blocks() * 512 });
        let mut heaviest: Option<Tree> = None;
        let entries = data.filter(|data| data.is_dir() && depth < MAX_DEPTH).and_then(|_| fs::read_dir(path).ok());
        for entry in entries.into_iter().flatten().flatten() {
            let Some(left) = self.entries_left.checked_sub(1) else { break };
            self.entries_left = left;
            let child = entry.path();
            if self.skipped.iter().all(|point| point.as_os_str() != child.as_os_str()) {
                let tree = self.visit(&child, depth + 1);
                total += tree.total;
                heaviest = heaviest.filter(|known| known.total >= tree.total).or(Some(tree));
            }
        }
        let dominant = heaviest.filter(|child| depth < NAMED_DEPTH && child.total > total / 3);
        Tree { total, largest: dominant.map_or_else(|| (total, path.to_owned()), |child| child.largest) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_file_and_a_folder_of_many_files_are_named() {
        let dir = tempfile::tempdir().unwrap();
        let (large, many) = (dir.path().join("large"), dir.path().join("storage/claim"));
        fs::create_dir_all(&many).unwrap();
        fs::write(&large, vec![1; 1 << 20]).unwrap();
        (0..20).for_each(|name| fs::write(many.join(name.to_string()), "").unwrap());
        let visit =
            |counts_inodes, skipped, entries_left| Walk { counts_inodes, skipped, entries_left }.visit(dir.path(), 0);
        assert_eq!(visit(false, Vec::new(), 100).largest.1, large);
        assert_eq!(visit(true, Vec::new(), 100).largest, (21, many.clone()));
        assert_eq!((visit(true, vec![many], 100).total, visit(true, Vec::new(), 5).total), (3, 6));
    }
}
