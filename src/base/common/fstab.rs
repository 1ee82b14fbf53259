//! Tables in the format of fstab(5), which `/proc/self/mounts` has too. A disk that is not mounted leaves a folder of another one.

use std::path::{Path, PathBuf};

/// The mount points above `path`, except the root.
pub fn mount_points(path: &Path, table: &str) -> Vec<PathBuf> {
    let entries = table.lines().filter(|line| !line.trim_start().starts_with('#'));
    let points = entries.filter_map(|line| Some(PathBuf::from(line.split_whitespace().nth(1)?.replace("\\040", " "))));
    points.filter(|point| path.starts_with(point) && point.parent().is_some()).collect()
}

/// A mount point above `path` that `fstab` has and `mounts` lacks.
pub fn unmounted(path: &Path, fstab: &str, mounts: &str) -> Option<PathBuf> {
    let mounted = mount_points(path, mounts);
    mount_points(path, fstab).into_iter().find(|point| !mounted.contains(point))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_share_of_fstab_must_be_mounted() {
        let fstab = "/dev/a / ext4\n# nas:/old /mnt nfs\nnas:/b /mnt/my\\040nas/ nfs\n/dev/b none swap";
        let missing = |path: &str, mounts| unmounted(path.as_ref(), fstab, mounts);
        assert_eq!(missing("/mnt/my nas/b", ""), Some("/mnt/my nas".into()));
        assert_eq!(missing("/mnt/my nas/b", "nas:/b /mnt/my\\040nas nfs4 rw"), None);
        assert_eq!(missing("/mnt/other", ""), None);
    }
}
