//! The last steps of a container's process and of a command in it: working directory, look-up, execve.
//!
//! Results and messages are those of runc, which users search for.

use std::ffi::{CStr, CString};
use std::fs;
use std::io::{self, Write};
use std::os::fd::FromRawFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, AtFlags, OFlag, OpenHow, ResolveFlag, openat2};
use nix::sys::stat::{Mode, umask};
use nix::unistd::{AccessFlags, execve, faccessat, fchdir};

/// `PATH` of a container whose image and pod set none.
pub const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Exit code of a process whose program was found but refused by the kernel.
const EXEC_FAILED: i32 = 255;

/// Sets the umask to 022. Modes that containers see must not depend on how the node's service was started.
pub fn reset_umask() {
    umask(Mode::from_bits_truncate(0o022));
}

/// An empty file in memory that can be sealed and executed.
///
/// # Errors
/// The kernel refuses.
pub fn memory_file(name: &CStr) -> io::Result<fs::File> {
    let flags = libc::MFD_CLOEXEC | libc::MFD_ALLOW_SEALING;
    // SAFETY: the name is terminated. MFD_EXEC (6.3) is not known to older kernels, which then refuse it.
    let fd = unsafe {
        let fd = libc::memfd_create(name.as_ptr(), flags | 0x10);
        if fd >= 0 { fd } else { libc::memfd_create(name.as_ptr(), flags) }
    };
    if fd < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the descriptor is new and owned here.
    Ok(unsafe { fs::File::from_raw_fd(fd) })
}

/// Replaces the session keyring, which would otherwise be shared with the node's service and all other containers.
pub fn leave_session_keyring() {
    // The call fails only without keyring support or where a filter forbids it; the container cannot use keys there either.
    // SAFETY: plain numbers; a null name requests an anonymous keyring.
    unsafe { libc::syscall(libc::SYS_keyctl, libc::KEYCTL_JOIN_SESSION_KEYRING, 0usize) };
}

/// Enters `cwd` and calls `become_user`.
///
/// Root enters first, because the container's user may lack access. On a file system that squashes root, the user retries.
///
/// # Errors
/// The message for the container's status.
pub fn enter_directory(cwd: &str, become_user: impl FnOnce() -> Result<(), String>) -> Result<(), String> {
    let enter = || {
        // A link in `/proc` could lead to a folder that a process outside of the container has open.
        let how = OpenHow::new()
            .flags(OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC)
            .resolve(ResolveFlag::RESOLVE_NO_MAGICLINKS);
        fchdir(openat2(AT_FDCWD, &Path::new("/").join(cwd), how)?)
    };
    let failed = |errno: Errno| format!("chdir to cwd ({cwd:?}) failed: {}", describe(errno));
    match enter() {
        Err(Errno::EACCES | Errno::EPERM) => become_user().and_then(|()| enter().map_err(failed)),
        entered => entered.map_err(failed).and_then(|()| become_user()),
    }
}

/// A program that has been found, ready for execve.
#[derive(Debug)]
pub struct Program {
    path: CString,
    args: Vec<CString>,
    env: Vec<CString>,
}

impl Program {
    /// Looks `args[0]` up with the rights of this process, in the `PATH` of `env` unless it has a slash.
    ///
    /// # Errors
    /// The message for the container's status.
    pub fn find(args: &[String], env: &[String]) -> Result<Self, String> {
        let name = args.first().map_or("", String::as_str);
        let path = look_up(name, env).map_err(|reason| format!("exec: {name:?}: {reason}"))?;
        let argument = |text: &[u8]| CString::new(text).map_err(|_| "an argument contains a NUL byte".to_owned());
        let variable = |text: &String| {
            let name = text.split('=').next().unwrap_or_default();
            CString::new(text.as_str())
                .map_err(|_| format!("invalid environment variable {name:?}: contains a NUL byte"))
        };
        Ok(Self {
            path: argument(path.as_os_str().as_bytes())?,
            args: args.iter().map(|text| argument(text.as_bytes())).collect::<Result<_, _>>()?,
            env: env.iter().map(variable).collect::<Result<_, _>>()?,
        })
    }

    /// Becomes the program. A refusal by the kernel, such as `exec format error`, goes to standard error and so to the log.
    pub fn execute(&self) -> ! {
        crate::reset_signals();
        let Err(errno) = execve(&self.path, &self.args, &self.env);
        let message = format!("exec {}: {}\n", self.path.to_string_lossy(), describe(errno));
        let _ = io::stderr().write_all(message.as_bytes());
        // SAFETY: ends a forked process without running its parent's destructors.
        unsafe { libc::_exit(EXEC_FAILED) }
    }
}

fn look_up(name: &str, env: &[String]) -> Result<PathBuf, String> {
    if name.contains('/') {
        return check_executable(Path::new(name)).map(|()| name.into());
    }
    let folders = env.iter().rev().find_map(|variable| variable.strip_prefix("PATH=")).unwrap_or(DEFAULT_PATH);
    folders
        .split(':')
        .map(|folder| Path::new(if folder.is_empty() { "." } else { folder }).join(name))
        .find(|path| check_executable(path).is_ok())
        .ok_or_else(|| "executable file not found in $PATH".to_owned())
}

fn check_executable(path: &Path) -> Result<(), String> {
    let metadata = fs::metadata(path).map_err(|error| {
        let errno = Errno::from_raw(error.raw_os_error().unwrap_or(libc::EINVAL));
        format!("stat {}: {}", path.display(), describe(errno))
    })?;
    if metadata.is_dir() {
        return Err(describe(Errno::EISDIR));
    }
    match faccessat(AT_FDCWD, path, AccessFlags::X_OK, AtFlags::AT_EACCESS) {
        // Other errors come from a seccomp filter that lacks the call; execve decides then.
        Err(Errno::EACCES) => Err(describe(Errno::EACCES)),
        _ => Ok(()),
    }
}

fn describe(errno: Errno) -> String {
    errno.desc().to_lowercase()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn the_search_passes_over_folders_and_files_that_cannot_be_executed() {
        let dir = tempfile::tempdir().unwrap();
        let place = |name: &str| dir.path().join(name);
        fs::create_dir_all(place("a/tool")).unwrap();
        for (folder, mode) in [("b", 0o644), ("c", 0o755)] {
            fs::create_dir(place(folder)).unwrap();
            fs::write(place(folder).join("tool"), "").unwrap();
            fs::set_permissions(place(folder).join("tool"), PermissionsExt::from_mode(mode)).unwrap();
        }
        let search = |folders: &[&str]| {
            let folders: Vec<_> = folders.iter().map(|folder| place(folder).display().to_string()).collect();
            look_up("tool", &[format!("PATH={}", folders.join(":"))])
        };
        assert_eq!(search(&["absent", "a", "b", "c"]), Ok(place("c/tool")));
        assert_eq!(search(&["a", "b"]), Err("executable file not found in $PATH".to_owned()));
    }
}
