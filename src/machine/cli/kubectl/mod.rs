//! `coracle kubectl`: upstream's kubectl, pointed at the [chosen](super::choice) cluster.
//!
//! The program is the first of: the one in `PATH`, the one of the air-gap bundle, the one that [`fetch`] takes from upstream's image.

mod arguments;
mod elf;
pub mod fetch;
mod manifests;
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
use coracle_node::DATA_DIR;
use nix::sys::memfd::{MFdFlags, memfd_create};

use self::arguments::Arguments;
pub use self::verbs::misdirected;
use super::args::KubectlArgs;
use super::choice;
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
    manifests::check(&args.args)?;
    let kubeconfig = kubeconfig(&Arguments::new(&args.args))?;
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

/// The `KUBECONFIG` that leads kubectl to the chosen cluster, unless the user's own flag or variable does.
fn kubeconfig(arguments: &Arguments<'_>) -> anyhow::Result<Option<OsString>> {
    let lookup = Lookup::new(None, None);
    let request = arguments.request(&lookup);
    let names_file = request.kubeconfig.is_some() || choice::variable().is_some();
    if arguments.is_config()
        && !names_file
        && !lookup.is_named()
        && let Some(files) = choice::user_kubeconfig(request.context)?
    {
        return Ok(Some(std::env::join_paths(files)?));
    }
    let choice = choice::choose(&request)?;
    if names_file {
        return Ok(None);
    }
    Ok(Some(std::env::join_paths(if arguments.is_config() { choice.sources } else { choice.files })?))
}

fn data_dir() -> anyhow::Result<PathBuf> {
    // Other users may be unable to read the configuration.
    let is_root = nix::unistd::geteuid().is_root();
    Lookup::new(None, None).data_dir().or_else(|error| if is_root { Err(error) } else { Ok(DATA_DIR.into()) })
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
}
