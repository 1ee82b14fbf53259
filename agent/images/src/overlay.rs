//! Mounts unpacked layers with overlayfs, for root filesystems and image volumes.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::Path;

use nix::errno::Errno;
use nix::mount::MsFlags;
use nix::sched::{CloneFlags, unshare};

/// mount(2) silently truncates options to one page, including the final NUL.
const MAX_OPTIONS: usize = 4095;
/// Layers are named by descriptors, which are shorter than paths whatever the data directory.
const DESCRIPTORS: &str = "/proc/self/fd/";

/// The writable part of a mount.
#[derive(Debug, Clone, Copy)]
pub struct Upper<'a> {
    pub folder: &'a Path,
    pub work: &'a Path,
    /// One SELinux context for all files.
    pub label: Option<&'a str>,
}

/// Takes layers from the lowest to the highest and returns them in overlayfs's order, the highest first, each only once.
///
/// overlayfs refuses a folder that is listed twice. The highest occurrence hides everything of the lower ones.
#[must_use]
pub fn stack(layers: &[String]) -> Vec<&str> {
    let mut seen = BTreeSet::new();
    layers.iter().rev().map(String::as_str).filter(|layer| seen.insert(*layer)).collect()
}

/// Mounts a [`stack`] of the layers in `folder` at `target`. Without `upper` it is read-only and needs two layers or more.
///
/// # Errors
/// When a layer cannot be opened or the kernel refuses the mount.
pub fn mount(folder: &Path, stack: &[impl AsRef<Path>], upper: Option<Upper<'_>>, target: &Path) -> io::Result<()> {
    let lower = stack.iter().map(|layer| File::open(folder.join(layer))).collect::<io::Result<Vec<File>>>()?;
    let writable = match upper {
        Some(upper) => Some((File::open(upper.folder)?, File::open(upper.work)?)),
        None => None,
    };
    let options = |prefix: &str| {
        let path = |file: &File| format!("{prefix}{}", file.as_raw_fd());
        let mut options = format!("lowerdir={}", lower.iter().map(path).collect::<Vec<_>>().join(":"));
        if let Some((folder, work)) = &writable {
            options.push_str(&format!(",upperdir={},workdir={}", path(folder), path(work)));
        }
        if let Some(label) = upper.and_then(|upper| upper.label) {
            // It may hold commas.
            options.push_str(&format!(",context=\"{label}\""));
        }
        options
    };
    match mount_with(&options(DESCRIPTORS), upper.is_some(), target) {
        Err(Errno::E2BIG) => {}
        other => return Ok(other?),
    }
    // Relative names fit for any number of layers. The working directory that they need must be this thread's alone.
    let target = std::path::absolute(target)?;
    let relative = || {
        unshare(CloneFlags::CLONE_FS)?;
        nix::unistd::chdir(DESCRIPTORS)?;
        Ok(mount_with(&options(""), upper.is_some(), &target)?)
    };
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().spawn_scoped(scope, relative)?;
        thread.join().unwrap_or_else(|_| Err(io::Error::other("the mounting thread panicked")))
    })
}

fn mount_with(options: &str, writable: bool, target: &Path) -> nix::Result<()> {
    let attempt = |options: &str, flags| match options.len() {
        ..=MAX_OPTIONS => nix::mount::mount(Some("overlay"), target, Some("overlay"), flags, Some(options)),
        _ => Err(Errno::E2BIG),
    };
    if !writable {
        return attempt(options, MsFlags::MS_RDONLY);
    }
    // `volatile`: what a container wrote to its own layer need not survive a power cut, so unmounting never waits for the
    // disk. Kernels before 5.10 do not know it.
    match attempt(&format!("{options},volatile"), MsFlags::empty()) {
        Err(errno) if errno != Errno::E2BIG => attempt(options, MsFlags::empty()),
        other => other,
    }
}

/// Mounts the merged `layers` of `folder` at `path`, without a writable one. The caller makes the mount read-only.
///
/// # Errors
/// When the kernel refuses the mount.
pub fn mount_view(folder: &Path, layers: &[String], path: &Path) -> std::io::Result<()> {
    let bind = |from: &Path| {
        Ok(nix::mount::mount(Some(from), path, None::<&str>, nix::mount::MsFlags::MS_BIND, None::<&str>)?)
    };
    match stack(layers).as_slice() {
        [] => bind(path),
        // The kernel merges two layers or more.
        [layer] => bind(&folder.join(layer)),
        stack => mount(folder, stack, None, path),
    }
}
