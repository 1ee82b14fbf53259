//! The archive that undoes a reset. It holds keys, so it must not be on the disk that is copied.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;

use anyhow::{Context, ensure};
use flate2::Compression;
use flate2::write::GzEncoder;

use super::node_identity::SHARED_NAMES;
use super::state::{Entry, Kind};
use crate::cli::uninstall::mounts::{ForeignMounts, resolve_parent};

pub(super) fn check(path: &Path, data_dir: &Path) -> anyhow::Result<()> {
    ensure!(path.symlink_metadata().is_err(), "it exists already; choose a new file");
    let folder = path.parent().and_then(|folder| folder.metadata().ok()).filter(fs::Metadata::is_dir);
    let device = folder.context("its directory does not exist")?.dev();
    ensure!(
        device != data_dir.metadata()?.dev() && device != fs::metadata("/")?.dev(),
        "every copy of the disk would contain the keys; choose another disk, or /dev/shm"
    );
    Ok(())
}

/// Writes and syncs the archive, or leaves no file.
pub(super) fn write(path: &Path, data_dir: &Path, entries: &[Entry]) -> io::Result<()> {
    let file = File::options().write(true).create_new(true).mode(0o600).open(path)?;
    let written = (|| {
        let mut archive = tar::Builder::new(GzEncoder::new(file, Compression::fast()));
        archive.follow_symlinks(false);
        for entry in entries.iter().filter(|entry| entry.kind == Kind::Identity) {
            let path = resolve_parent(&data_dir.join(&entry.path));
            append(&mut archive, &path, &entry.path, &ForeignMounts::below(&path))?;
        }
        // Also when empty, so that undoing restores how the node is named.
        let names = fs::read(data_dir.join(SHARED_NAMES)).unwrap_or_default();
        let mut header = tar::Header::new_gnu();
        header.set_metadata(&coracle_node::lock::pid_file(data_dir).metadata()?);
        header.set_size(names.len() as u64);
        archive.append_data(&mut header, SHARED_NAMES, &names[..])?;
        archive.into_inner()?.finish()?.sync_all()?;
        File::open(path.parent().unwrap_or(path))?.sync_all()
    })();
    written.inspect_err(|_| drop(fs::remove_file(path)))
}

/// Mounts are left out: they stay, and undoing the reset must not overwrite their files.
fn append(
    archive: &mut tar::Builder<GzEncoder<File>>,
    path: &Path,
    name: &Path,
    foreign: &ForeignMounts,
) -> io::Result<()> {
    if foreign.cover(path) {
        return Ok(());
    }
    let found = path.symlink_metadata()?;
    if found.is_file() || found.is_dir() || found.is_symlink() {
        archive.append_path_with_name(path, name)?;
    }
    if found.is_dir() {
        for child in fs::read_dir(path)? {
            let child = child?;
            append(archive, &child.path(), &name.join(child.file_name()), foreign)?;
        }
    }
    Ok(())
}
