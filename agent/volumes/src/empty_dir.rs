//! Scratch space that lives as long as its pod, on disk, in memory or in huge pages.

use std::fs::{self, DirBuilder, Permissions};
use std::io::ErrorKind;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, lchown};
use std::path::{Path, PathBuf};

use coracle_apimachinery::quantity;
use coracle_apimachinery::resource::ResourceList;
use coracle_host::mounts;
use k8s_openapi::api::core::v1::EmptyDirVolumeSource;
use nix::mount::{MsFlags, mount};
use serde::{Deserialize, Serialize};

use super::{Mounted, Usage, Volume, VolumeError, remove_folder, usage};

/// An emptyDir.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct EmptyDir {
    path: PathBuf,
    in_memory: bool,
    /// Bytes that a volume in memory may hold.
    size: Option<i64>,
    /// `fsGroup`
    group: Option<u32>,
    /// Bytes of a page, for a volume of huge pages.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    page_size: Option<i64>,
}

impl EmptyDir {
    /// The volume of `source` at `path`. `memory_limit` bounds what lies in memory and has no `sizeLimit`.
    ///
    /// # Errors
    /// When the node has no such medium.
    pub fn new(
        path: PathBuf,
        source: &EmptyDirVolumeSource,
        memory_limit: Option<i64>,
        group: Option<u32>,
    ) -> Result<Self, VolumeError> {
        let in_memory = match source.medium.as_deref().unwrap_or_default() {
            "" => false,
            "Memory" => true,
            medium => return Err(VolumeError::Unsupported(format!("emptyDir medium {medium:?}"))),
        };
        let limit = source.size_limit.as_ref().map(quantity::value).filter(|bytes| *bytes > 0);
        Ok(Self { path, in_memory, size: [limit, memory_limit].into_iter().flatten().min(), group, page_size: None })
    }

    /// The volume of the medium `HugePages` or `HugePages-<size>`, for a pod with these requests.
    ///
    /// # Errors
    /// When the pod requests no pages of that size, or the size is ambiguous.
    pub fn of_huge_pages(
        path: PathBuf,
        medium: &str,
        requests: &ResourceList,
        group: Option<u32>,
    ) -> Result<Self, VolumeError> {
        let bytes = |size: &str| quantity::Quantity::parse(size).map_or(0, |size| size.value());
        let wanted = medium.strip_prefix("HugePages-").map(bytes);
        let requested = requests.keys().filter_map(|name| name.strip_prefix("hugepages-")).map(bytes);
        let sizes: Vec<_> = requested.filter(|size| wanted.is_none_or(|wanted| wanted == *size)).collect();
        let why = match sizes[..] {
            [size] => return Ok(Self { path, in_memory: false, size: None, group, page_size: Some(size) }),
            [] => "there is no resource request for such huge pages",
            _ => "the pod requests multiple huge page sizes; specify one, such as HugePages-2Mi",
        };
        Err(VolumeError::Invalid(format!("medium {medium}: {why}")))
    }
}

impl Volume for EmptyDir {
    fn mounted(&self) -> Mounted {
        Mounted { path: self.path.clone(), ..Mounted::default() }
    }

    /// The folder has no permissions until it is finished: what a container has made of them since then stays.
    fn set_up(&self) -> Result<(), VolumeError> {
        let path = &self.path;
        DirBuilder::new().recursive(true).mode(0o755).create(parent(path)).map_err(VolumeError::io("create", path))?;
        match DirBuilder::new().mode(0o0).create(path) {
            Err(error) if error.kind() != ErrorKind::AlreadyExists => {
                return Err(VolumeError::io("create", path)(error));
            }
            _ => {}
        }
        if self.in_memory && !mounts::is_mounted(path)? {
            let size = self.size.map_or_else(String::new, |size| format!(",size={size}"));
            let options = format!("mode=0{size}");
            let attempt = |options: &str| mount(Some("tmpfs"), path, Some("tmpfs"), MsFlags::empty(), Some(options));
            // Kernels before 6.4 cannot keep a tmpfs out of swap.
            attempt(&format!("{options},noswap"))
                .or_else(|_| attempt(&options))
                .map_err(|errno| VolumeError::io("mount tmpfs on", path)(errno.into()))?;
        }
        if let Some(size) = self.page_size
            && !mounts::is_mounted(path)?
        {
            let options = format!("mode=0,pagesize={size}");
            mount(Some("nodev"), path, Some("hugetlbfs"), MsFlags::empty(), Some(options.as_str()))
                .map_err(|errno| VolumeError::io("mount hugetlbfs on", path)(errno.into()))?;
        }
        let data = fs::symlink_metadata(path).map_err(VolumeError::io("stat", path))?;
        if data.mode() & 0o777 != 0 {
            return Ok(());
        }
        // New files inherit the group of a set-group-ID folder.
        let mode = if self.group.is_some() { 0o2777 } else { 0o777 };
        // Sticky like any tmpfs, as upstream: some programs accept no other folder as their `/tmp`.
        let mode = if self.in_memory { mode | 0o1000 } else { mode };
        lchown(path, None, self.group).map_err(VolumeError::io("chown", path))?;
        fs::set_permissions(path, Permissions::from_mode(mode)).map_err(VolumeError::io("chmod", path))
    }

    fn tear_down(&self) -> Result<(), VolumeError> {
        // Its tmpfs, its shared mount, and what a container has mounted into it.
        mounts::detach_below(&self.path)?;
        remove_folder(&self.path)
    }

    fn usage(&self) -> Result<Usage, VolumeError> {
        usage::of_folder(&self.path)
    }
}

fn parent(path: &Path) -> &Path {
    path.parent().unwrap_or(Path::new("/"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_goes_with_all_that_was_put_into_it_and_may_go_twice() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().canonicalize().unwrap().join("a/b");
        let volume = EmptyDir::new(path.clone(), &EmptyDirVolumeSource::default(), None, None).unwrap();
        let mode = || fs::metadata(&path).unwrap().mode() & 0o777;
        volume.set_up().unwrap();
        assert_eq!(mode(), 0o777);
        fs::write(path.join("file"), "kept").unwrap();
        fs::set_permissions(&path, Permissions::from_mode(0o700)).unwrap();
        volume.set_up().unwrap();
        assert_eq!((mode(), fs::read(path.join("file")).unwrap()), (0o700, b"kept".to_vec()), "an agent starts again");
        assert!(volume.usage().unwrap().used_bytes > 0);
        volume.tear_down().unwrap();
        volume.tear_down().unwrap();
        assert!(!path.exists());
    }

    #[test]
    fn the_smaller_limit_bounds_memory() {
        let source =
            |size: &str| serde_json::from_value(serde_json::json!({"medium": "Memory", "sizeLimit": size})).unwrap();
        let size = |limit: &str, memory| EmptyDir::new(PathBuf::new(), &source(limit), memory, None).unwrap().size;
        assert_eq!((size("1Ki", Some(2048)), size("4Ki", Some(2048)), size("0", None)), (Some(1024), Some(2048), None));
    }
}
