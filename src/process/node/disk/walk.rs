//! A walk with a bound, which enters no mount.

use std::collections::HashSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

const MAX_DEPTH: usize = 24;
/// Deep enough for a pod, a volume or a file in /var/log.
const NAMED_DEPTH: usize = 3;

pub(super) struct Walk {
    pub counts_inodes: bool,
    /// Not even examined: a network file system may hang.
    pub skipped: HashSet<PathBuf>,
    /// Larger trees are underestimated.
    pub entries_left: usize,
}

/// The total of a tree, and the deepest path that holds a large part of it.
pub(super) struct Tree {
    pub total: u64,
    pub largest: (u64, PathBuf),
}

/// The mount points with their devices, in the order in which they were mounted.
pub(super) struct Mounts(Vec<(PathBuf, String)>);

impl Mounts {
    pub(super) fn read() -> Self {
        let table = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
        let mount = |line: &str| {
            let mut fields = line.split(' ');
            let device = fields.nth(2)?.to_owned();
            Some((PathBuf::from(fields.nth(1)?.replace("\\040", " ")), device))
        };
        Self(table.lines().filter_map(mount).collect())
    }

    pub(super) fn points(&self) -> HashSet<PathBuf> {
        self.0.iter().map(|(point, _)| point.clone()).collect()
    }

    /// The mount point and the device of a path, without a call to its file system.
    pub(super) fn of(&self, path: &Path) -> Option<(&Path, &str)> {
        let above = self.0.iter().filter(|(point, _)| path.starts_with(point));
        above.max_by_key(|(point, _)| point.as_os_str().len()).map(|(point, device)| (&**point, &**device))
    }
}

impl Walk {
    pub(super) fn visit(&mut self, path: &Path, depth: usize) -> Tree {
        let data = fs::symlink_metadata(path).ok();
        let mut total = data.as_ref().map_or(0, |data| if self.counts_inodes { 1 } else { data.blocks() * 512 });
        let mut heaviest: Option<Tree> = None;
        let entries = data.filter(|data| data.is_dir() && depth < MAX_DEPTH).and_then(|_| fs::read_dir(path).ok());
        for entry in entries.into_iter().flatten().flatten() {
            let Some(left) = self.entries_left.checked_sub(1) else { break };
            self.entries_left = left;
            let child = entry.path();
            if !self.skipped.contains(&child) {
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
        assert_eq!(visit(false, HashSet::new(), 100).largest.1, large);
        assert_eq!(visit(true, HashSet::new(), 100).largest, (21, many.clone()));
        assert_eq!(visit(true, HashSet::from([many]), 100).total, 3);
        assert_eq!(visit(true, HashSet::new(), 5).total, 6);
    }
}
