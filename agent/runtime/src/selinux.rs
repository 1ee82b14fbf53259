//! SELinux: under which context a container runs whose pod asks for one (`seLinuxOptions`), and which its files have.
//!
//! Containers that ask for none run as the agent does: then the node's policy has nothing to say about their files.

use std::ffi::{CStr, OsStr};
use std::fs;
use std::io::{self, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use coracle_host::tree;
use rustix::fs::{XattrFlags, lsetxattr};

use super::{RuntimeError, RuntimeResult, SelinuxOptions};

/// The kernel's interface; mounted where SELinux is on.
const INTERFACE: &str = "/sys/fs/selinux";
/// Contexts where the node's policy names no others.
const DEFAULTS: Contexts<&str> =
    Contexts { process: "system_u:system_r:container_t:s0", files: "system_u:object_r:container_file_t:s0" };

/// Contexts of a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Contexts<T> {
    /// Of its processes.
    pub process: T,
    /// Of its root file system and its volumes.
    pub files: T,
}

/// The contexts of a container; `None`: it gets none of its own. Upstream's runtimes also ignore options where there is no SELinux.
///
/// # Errors
/// The node's policy knows no such context.
pub fn contexts(wanted: Option<&SelinuxOptions>, privileged: bool) -> RuntimeResult<Option<Contexts<String>>> {
    let is_enabled = || Path::new(INTERFACE).join("enforce").exists();
    let Some(wanted) = wanted.filter(|_| !privileged && is_enabled()) else { return Ok(None) };
    let contexts = apply(&policy(), wanted);
    for context in [&contexts.process, &contexts.files] {
        check_characters(context)?;
        // The kernel answers whether it is one.
        let checked = fs::File::options().read(true).write(true).open(Path::new(INTERFACE).join("context"));
        checked.and_then(|mut file| file.write_all(format!("{context}\0").as_bytes())).map_err(|error| {
            RuntimeError::Invalid(format!("the node's SELinux policy does not define the context {context}: {error}"))
        })?;
    }
    Ok(Some(contexts))
}

/// A context becomes a quoted mount option, and the kernel checks it only up to the first NUL.
fn check_characters(context: &str) -> RuntimeResult<()> {
    if context.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-.,:".contains(&byte)) {
        return Ok(());
    }
    Err(RuntimeError::Invalid(format!("SELinux context {context:?}: expected letters, digits and _-.,: only")))
}

/// What the node's policy has for containers.
fn policy() -> Contexts<String> {
    let read = |path: &Path| fs::read_to_string(path).unwrap_or_default();
    let config = read(Path::new("/etc/selinux/config"));
    let name = config.lines().find_map(|line| line.trim().strip_prefix("SELINUXTYPE=")).unwrap_or("targeted");
    contexts_of(&read(&Path::new("/etc/selinux").join(name.trim()).join("contexts/lxc_contexts")))
}

/// Reads `lxc_contexts(5)`.
fn contexts_of(text: &str) -> Contexts<String> {
    let find = |key: &str, default: &str| {
        let values = text.lines().filter_map(|line| line.split_once('=')).filter(|(known, _)| known.trim() == key);
        values.map(|(_, value)| value.trim().trim_matches('"').to_owned()).next().unwrap_or_else(|| default.to_owned())
    };
    Contexts { process: find("process", DEFAULTS.process), files: find("file", DEFAULTS.files) }
}

/// Puts what a pod names in the place of the policy's parts; files have the level of the process.
fn apply(policy: &Contexts<String>, wanted: &SelinuxOptions) -> Contexts<String> {
    let join = |context: &str, parts: [&str; 4]| {
        let mut known = context.splitn(4, ':');
        let parts = parts.map(|part| match (known.next().unwrap_or_default(), part) {
            (known, "") => known,
            (_, part) => part,
        });
        parts.join(":")
    };
    let SelinuxOptions { user, role, type_, level } = wanted;
    Contexts {
        process: join(&policy.process, [user.as_str(), role, type_, level]),
        files: join(&policy.files, ["", "", "", level]),
    }
}

/// Labels everything below a folder, or a file.
///
/// # Errors
/// What the file system says.
pub fn relabel(path: &Path, context: &str) -> io::Result<()> {
    let label = |path: &Path| lsetxattr(path, "security.selinux", context.as_bytes(), XattrFlags::empty());
    match label(path) {
        // A mount with the option `context`, or a file system without labels.
        Err(rustix::io::Errno::OPNOTSUPP) => return Ok(()),
        result => result?,
    }
    if !fs::symlink_metadata(path)?.is_dir() {
        return Ok(());
    }
    tree::walk(path, |folder: &OwnedFd, name: &CStr| {
        // The last part of a path is not followed.
        label(&Path::new(&format!("/proc/self/fd/{}", folder.as_raw_fd())).join(OsStr::from_bytes(name.to_bytes())))?;
        let data = tree::status_at(folder, name)?;
        Ok(data.st_mode & libc::S_IFMT == libc::S_IFDIR)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_changes_the_parts_that_it_names() {
        let policy =
            contexts_of("process = \"system_u:system_r:lxc_t:s0\"\n# file = x\nfile = \"u:r:lxc_file_t:s0\"\n");
        let wanted = SelinuxOptions { level: "s0:c1,c2".to_owned(), ..SelinuxOptions::default() };
        let found = apply(&policy, &wanted);
        assert_eq!((&*found.process, &*found.files), ("system_u:system_r:lxc_t:s0:c1,c2", "u:r:lxc_file_t:s0:c1,c2"));
        let wanted = SelinuxOptions { type_: "spc_t".to_owned(), ..SelinuxOptions::default() };
        let found = apply(&contexts_of(""), &wanted);
        assert_eq!((&*found.process, &*found.files), ("system_u:system_r:spc_t:s0", DEFAULTS.files));
    }

    #[test]
    fn a_context_cannot_end_its_mount_option() {
        assert!(check_characters("system_u:object_r:container_file_t:s0-s0:c1,c2.c5").is_ok());
        for level in ["s0\",upperdir=/etc,x=\"", "s0\0", "s0\n", "s0\\"] {
            assert!(check_characters(&format!("u:r:t:{level}")).is_err(), "{level:?}");
        }
    }
}
