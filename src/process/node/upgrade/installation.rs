//! The installed binary: the file that a supervisor starts, and whether an upgrade may replace it.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use coracle_common::instance::Instance;
use coracle_common::room;
use coracle_common::upgrade::release::Binary;
use nix::unistd::{AccessFlags, access};
use serde::{Deserialize, Serialize};

use super::binaries::copy_verified;

/// Packages and the image write their kind into this file.
const PACKAGED: &str = "/usr/lib/coracle/packaged";
/// Where packages install the binary.
const PACKAGED_BINARY: &str = "/usr/bin/coracle";

/// The paths of an instance's binary.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Installation {
    /// Keeps the old binary until the new one has passed its trial.
    pub installed: PathBuf,
    /// The binary on trial. It is on the same file system, so that a rename installs it, and has the same file name, which
    /// becomes the name of the process.
    pub candidate: PathBuf,
}

/// The file of the running program, even if that was replaced since.
pub fn own_path() -> PathBuf {
    let path = std::env::current_exe().unwrap_or_default();
    path.to_str().and_then(|text| text.strip_suffix(" (deleted)")).map_or_else(|| path.clone(), PathBuf::from)
}

impl Installation {
    /// For the binary at `installed`.
    pub fn new(installed: PathBuf, data_dir: &Path) -> Installation {
        let directory = installed.with_file_name(format!(".coracle-{}", Instance::of(data_dir).id()));
        Installation { candidate: directory.join(installed.file_name().unwrap_or_default()), installed }
    }

    fn directory(&self) -> &Path {
        self.installed.parent().unwrap_or(Path::new("/"))
    }

    /// Fails unless the binary can be replaced.
    pub fn check(&self) -> anyhow::Result<()> {
        let path = self.installed.display();
        if let Some(remedy) = fs::read_to_string(PACKAGED).ok().and_then(|kind| owner(kind.trim(), &self.installed)) {
            bail!("{path} belongs to {remedy}");
        }
        let remedy = "replace it by hand and restart the service";
        if let Err(error) = access(self.directory(), AccessFlags::W_OK) {
            bail!("{path} cannot be replaced ({}): {remedy}", error.desc());
        }
        let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
        let is_mounted = mounts.lines().any(|line| line.split(' ').nth(4).map(Path::new) == Some(&self.installed));
        ensure!(!is_mounted, "{path} is a mount point and cannot be replaced: {remedy}");
        Ok(())
    }

    /// Fails unless `held` bytes fit into the data directory and `installed` bytes beside the binary.
    pub fn check_room(&self, data_dir: &Path, held: u64, installed: u64) -> anyhow::Result<()> {
        let device = |path: &Path| fs::metadata(path).map(|data| data.dev()).ok();
        if device(data_dir) == device(self.directory()) {
            return Ok(room::check(data_dir, held + installed)?);
        }
        Ok(room::check(data_dir, held).and_then(|()| room::check(self.directory(), installed))?)
    }

    /// Copies a binary to [`Installation::candidate`], and verifies it on the way.
    pub fn place(&self, binary: &Binary, source: &Path) -> anyhow::Result<()> {
        self.discard();
        let create = || -> io::Result<File> {
            fs::create_dir_all(self.candidate.parent().unwrap_or(self.directory()))?;
            let (file, installed) = (File::create_new(&self.candidate)?, fs::metadata(&self.installed)?);
            // Only root may give a file away; for others it stays their own.
            let _ = std::os::unix::fs::fchown(&file, Some(installed.uid()), Some(installed.gid()));
            file.set_permissions(installed.permissions())?;
            Ok(file)
        };
        let file = create().with_context(|| format!("create {}", self.candidate.display()))?;
        let content = File::open(source).with_context(|| format!("open {}", source.display()))?;
        copy_verified(binary, content, &file)?;
        file.sync_all().with_context(|| format!("write {}", self.candidate.display()))
    }

    /// Makes the candidate the installed binary.
    pub fn promote(&self) -> anyhow::Result<()> {
        let renamed =
            fs::rename(&self.candidate, &self.installed).and_then(|()| File::open(self.directory())?.sync_all());
        renamed.with_context(|| format!("replace {}", self.installed.display()))
    }

    /// Removes the candidate and its directory, if they exist.
    pub fn discard(&self) {
        let _ = fs::remove_file(&self.candidate);
        let _ = self.candidate.parent().map(fs::remove_dir);
    }
}

/// The owner of the binary on a machine with this marker, with the remedy.
fn owner(kind: &str, binary: &Path) -> Option<String> {
    let command = match kind {
        "image" => return Some("a container image: start the container from the new image".to_owned()),
        _ if binary != Path::new(PACKAGED_BINARY) => return None,
        "deb" => "apt install",
        "rpm" => "dnf install",
        "apk" => "apk add",
        _ => "its package manager",
    };
    Some(format!("a package: install the new package with {command}, one machine at a time"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_package_owns_only_its_own_binary() {
        assert!(owner("deb", Path::new(PACKAGED_BINARY)).unwrap().contains("apt install"));
        assert_eq!(owner("deb", Path::new("/usr/local/bin/coracle")), None);
        assert!(owner("image", Path::new("/coracle")).unwrap().contains("new image"));
    }

    #[test]
    fn too_little_room_and_a_missing_directory_are_obstacles() {
        let dir = tempfile::tempdir().unwrap();
        let installation = Installation::new(dir.path().join("coracle"), dir.path());
        installation.check().and_then(|()| installation.check_room(dir.path(), 1, 1)).unwrap();
        let text = installation.check_room(dir.path(), 1 << 60, 0).unwrap_err().to_string();
        assert!(text.contains("free disk space"), "{text}");
        let text = Installation::new(dir.path().join("gone/coracle"), dir.path()).check().unwrap_err().to_string();
        assert!(text.contains("cannot be replaced"), "{text}");
    }
}
