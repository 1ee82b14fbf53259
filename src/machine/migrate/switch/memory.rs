//! The memory of a distribution on this machine, as the sum of its processes' proportional set sizes.

use std::fs;
use std::path::{Path, PathBuf};

use coracle_volumes::k3s_paths::DATA_DIR;

use super::files;
use crate::installation::Installation;

/// Bytes of k3s, containerd and its shims.
pub fn of_k3s(k3s: &Installation) -> u64 {
    let programs = [k3s.binary.clone(), k3s.data_dir.join("data"), Path::new(DATA_DIR).join("data")];
    let programs = programs.map(|path| path.canonicalize().unwrap_or(path));
    let is_own = |process: &PathBuf| programs.iter().any(|path| program(process).starts_with(path));
    processes().filter(is_own).map(|process| size(&process, "Pss:")).sum()
}

/// Bytes of a pod or a container, by its uid or ID. systemd's cgroup driver writes a uid with underscores.
pub fn of_cgroup(id: &str) -> u64 {
    let is_own = |process: &PathBuf| read(process, "cgroup").replace('_', "-").contains(id);
    processes().filter(is_own).map(|process| size(&process, "Pss:")).sum()
}

/// Bytes of Coracle, its proxy and its shims.
pub fn of_coracle(binary: &Path) -> u64 {
    let is_own = |process: &PathBuf| {
        let program = program(process);
        program == binary || program.to_string_lossy().starts_with("/memfd:coracle-shim")
    };
    // The migration's own processes take a share of the binary's pages, which returns to the others when they exit.
    let is_migration = |process: &Path| read(process, "cmdline").split('\0').nth(1) == Some("migrate");
    processes().filter(is_own).map(|it| size(&it, if is_migration(&it) { "Pss_File:" } else { "Pss:" })).sum()
}

fn processes() -> impl Iterator<Item = PathBuf> {
    files::entries("/proc".as_ref()).into_iter().filter(|path| !path.is_symlink())
}

fn program(process: &Path) -> PathBuf {
    fs::read_link(process.join("exe")).unwrap_or_default()
}

/// Empty for a process that has exited.
fn read(process: &Path, file: &str) -> String {
    fs::read_to_string(process.join(file)).unwrap_or_default()
}

fn size(process: &Path, field: &str) -> u64 {
    let kib = |line: &str| line.strip_prefix(field)?.split_whitespace().next()?.parse::<u64>().ok();
    read(process, "smaps_rollup").lines().find_map(kib).unwrap_or(0) * 1024
}
