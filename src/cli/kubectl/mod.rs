//! `coracle kubectl`: upstream's kubectl, pointed at the server of this machine.
//!
//! The program is the first of: the one in `PATH`, the one of the air-gap bundle, the one that [`fetch`] takes from upstream's image.

mod elf;
pub mod fetch;
mod verbs;

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, bail, ensure};
use coracle_server::admin_kubeconfig;
use nix::sys::memfd::{MFdFlags, memfd_create};

pub use self::verbs::misdirected;
use super::args::{DATA_DIR, KUBECONFIG, KubectlArgs};
use super::instance::Lookup;

/// The program's name.
pub const NAME: &str = "kubectl";
/// Where the bundle's and the fetched kubectl are, in the data directory.
pub const DIRECTORY: &str = "bin";
/// This process's executable, also after the file was replaced.
const OWN_EXECUTABLE: &str = "/proc/self/exe";
/// Bytes of a script that are searched for a call of `coracle kubectl`.
const MAX_SCRIPT: u64 = 16 << 10;
/// `MFD_EXEC`, which kernels before 6.3 reject.
const MEMFD_EXECUTABLE: MFdFlags = MFdFlags::from_bits_retain(0x10);

/// Replaces this process with kubectl.
pub fn run(args: KubectlArgs) -> anyhow::Result<ExitCode> {
    let is_named = variable().is_some() || names_kubeconfig(&args.args);
    let kubeconfig = if is_named { None } else { Some(default_kubeconfig(&data_dir()?)?) };
    let exec = |program: &Path| {
        let variables = kubeconfig.iter().map(|path| ("KUBECONFIG", path));
        // Multi-call binaries such as k3s select kubectl by this name.
        coracle_common::child::command_with_credentials(program).arg0(NAME).args(&args.args).envs(variables).exec()
    };
    let path = std::env::var_os("PATH").unwrap_or_default();
    if let Some(program) = executables(&path, NAME).find(|program| !leads_to_coracle(program)) {
        return Err(exec(&program)).with_context(|| format!("start {}", program.display()));
    }
    let data_dir = data_dir()?;
    let bundled = data_dir.join(DIRECTORY).join(NAME);
    let program = if bundled.is_file() && !leads_to_coracle(&bundled) { bundled } else { fetch::provide(&data_dir)? };
    ensure!(
        !elf::is_truncated(&program),
        "{} is truncated; delete it and run the command again to fetch kubectl, or install from the air-gap bundle again",
        program.display()
    );
    let mut error = exec(&program);
    if error.kind() == ErrorKind::PermissionDenied && is_on_noexec_mount(&program) {
        error = match copy_to_memory(&program) {
            Ok(copy) => exec(Path::new(&format!("/proc/self/fd/{}", copy.as_raw_fd()))),
            Err(error) => error,
        };
    }
    let program = program.display();
    bail!("failed to start {program}: {error}; install it with `sudo install -m 0755 {program} /usr/local/bin/kubectl`")
}

/// The value of `KUBECONFIG`. kubectl treats an empty one as unset, and the one of k3s then connects to k3s's cluster.
pub(super) fn variable() -> Option<OsString> {
    std::env::var_os("KUBECONFIG").filter(|list| !list.is_empty())
}

/// Whether kubectl's arguments include `--kubeconfig`.
fn names_kubeconfig(args: &[OsString]) -> bool {
    let mut flags = args.iter().take_while(|arg| *arg != "--").filter_map(|arg| arg.to_str());
    flags.any(|flag| flag.split('=').next() == Some("--kubeconfig"))
}

fn data_dir() -> anyhow::Result<PathBuf> {
    // Other users may be unable to read the configuration.
    let is_root = nix::unistd::geteuid().is_root();
    Lookup::new(None, None).data_dir().or_else(|error| if is_root { Err(error) } else { Ok(DATA_DIR.into()) })
}

/// On a machine without an instance, `coracle dev up` may have given the user a cluster.
fn default_kubeconfig(data_dir: &Path) -> anyhow::Result<PathBuf> {
    let has_no_instance =
        data_dir == Path::new(DATA_DIR) && !coracle_node::lock::pid_file(data_dir).try_exists().unwrap_or(true);
    match kubeconfig_of(data_dir) {
        Err(error) if has_no_instance => super::credentials::dev_context::current_file().ok_or(error),
        found => found,
    }
}

/// The instance's own kubeconfig; for a user who may not read that, the one that its server writes for users.
pub(super) fn kubeconfig_of(data_dir: &Path) -> anyhow::Result<PathBuf> {
    if super::agent_status::is_agent(data_dir) {
        bail!(
            "{} is the data directory of an agent: run this command on a server, or set KUBECONFIG",
            data_dir.display()
        );
    }
    let own = admin_kubeconfig(data_dir);
    match File::open(&own) {
        Ok(_) => Ok(own),
        Err(error) if error.kind() == ErrorKind::PermissionDenied => {
            let shared = Lookup::new(None, None).kubeconfig().unwrap_or_else(|_| KUBECONFIG.into());
            ensure!(
                File::open(&shared).is_ok(),
                "this user may not read {}: run the command with sudo, or name a kubeconfig with --kubeconfig",
                own.display()
            );
            Ok(shared)
        }
        Err(error) => bail!(
            "no server was ever started in {}: {}: {error}; set CORACLE_DATA_DIR for another directory",
            data_dir.display(),
            own.display()
        ),
    }
}

/// The first executable of that name on PATH.
pub(super) fn find(name: &str) -> Option<PathBuf> {
    executables(&std::env::var_os("PATH")?, name).next()
}

fn executables<'a>(path: &'a OsString, name: &'a str) -> impl Iterator<Item = PathBuf> + 'a {
    let executable = |path: &PathBuf| path.metadata().is_ok_and(|m| m.is_file() && m.permissions().mode() & 0o111 != 0);
    // Without a directory the name would be looked up in PATH again.
    let directories = std::env::split_paths(path).filter(|directory| !directory.as_os_str().is_empty());
    directories.map(move |directory| directory.join(name)).filter(executable)
}

/// Whether running `program` would run this command again: it is a link to a Coracle binary, or a script that calls one.
fn leads_to_coracle(program: &Path) -> bool {
    let is_named_coracle = |path: &Path| path.file_name().is_some_and(|name| name == "coracle");
    let inode = |path: &Path| path.metadata().ok().map(|data| (data.dev(), data.ino()));
    if inode(program) == inode(OWN_EXECUTABLE.as_ref()) || program.canonicalize().is_ok_and(|to| is_named_coracle(&to))
    {
        return true;
    }
    let mut start = Vec::new();
    let _ = File::open(program).and_then(|file| file.take(MAX_SCRIPT).read_to_end(&mut start));
    let calls_coracle = |line: &str| {
        let words: Vec<&str> = line.split_whitespace().map(|word| word.trim_matches(['"', '\''])).collect();
        words.windows(2).any(|pair| is_named_coracle(pair[0].as_ref()) && pair[1] == NAME)
    };
    start.starts_with(b"#!")
        && String::from_utf8_lossy(&start).lines().filter(|line| !line.trim_start().starts_with('#')).any(calls_coracle)
}

fn is_on_noexec_mount(path: &Path) -> bool {
    nix::sys::statvfs::statvfs(path).is_ok_and(|mount| mount.flags().contains(nix::sys::statvfs::FsFlags::ST_NOEXEC))
}

fn copy_to_memory(program: &Path) -> io::Result<File> {
    let create = |flags| memfd_create(NAME, MFdFlags::MFD_CLOEXEC | flags);
    let mut copy = File::from(create(MEMFD_EXECUTABLE).or_else(|_| create(MFdFlags::empty()))?);
    io::copy(&mut File::open(program)?, &mut copy)?;
    // A file that is open for writing cannot be executed.
    File::open(format!("/proc/self/fd/{}", copy.as_raw_fd()))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn links_and_scripts_that_lead_back_are_recognized() {
        let dir = tempfile::tempdir().unwrap();
        let file = |name: &str, text: &str| {
            std::fs::write(dir.path().join(name), text).unwrap();
            dir.path().join(name)
        };
        let link = |name: &str, target: PathBuf| {
            symlink(target, dir.path().join(name)).unwrap();
            dir.path().join(name)
        };
        assert!(leads_to_coracle(&link("own", std::env::current_exe().unwrap())));
        assert!(leads_to_coracle(&link("other", file("coracle", "another build"))));
        assert!(leads_to_coracle(&file("wrapper", "#!/bin/sh\nexec sudo \"/opt/bin/coracle\" kubectl \"$@\"\n")));
        assert!(!leads_to_coracle(&link("multi-call", file("k3s", "k3s"))));
        assert!(!leads_to_coracle(&file("shim", "#!/bin/sh\n# not coracle kubectl\nexec asdf exec kubectl \"$@\"\n")));
    }

    #[test]
    fn the_kubeconfig_flag_counts_only_before_the_command_of_a_pod() {
        let names = |line: &str| names_kubeconfig(&line.split(' ').map(OsString::from).collect::<Vec<_>>());
        assert!(names("get pods --kubeconfig x") && names("--kubeconfig=x get pods"));
        assert!(!names("exec p -- app --kubeconfig x") && !names("get --kubeconfigs"));
    }
}
