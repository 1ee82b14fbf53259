//! Keeps this process responsive when pods use up the machine's memory.
//!
//! Under pressure the kernel evicts the pages of programs long before it kills anything. This process holds the API and the
//! eviction manager, so it must not wait for the disk to get its own code back; see also [`crate::program_pages`].
//!
//! The files of a service and of its slices belong to systemd, so those are protected through their properties.

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use coracle_common::findings::{Code, Finding, Findings};

use super::cgroup::{Hierarchy, LEAF, number, subfolders, systemd, write_file};
use crate::memory_qos::MIN;

/// That of upstream's kubelet. Shims and containers set their own.
const OOM_SCORE_ADJ: &str = "-999";
const PROPERTY: &str = "MemoryMin";
/// The file in the run directory that lists the cgroups whose units have the property from this instance, innermost first.
const RECORD: &str = "protected-units";

/// Applies each protection that the machine permits. `reserve`: bytes that reclaim should leave to this process. The start does not
/// wait for systemd.
pub fn protect(reserve: u64, run_dir: PathBuf, findings: Findings) {
    if let Err(error) = fs::write("/proc/self/oom_score_adj", OOM_SCORE_ADJ) {
        tracing::debug!(%error, "failed to lower oom_score_adj");
    }
    let membership = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let Some(path) = own_cgroup(&membership, std::os::unix::process::parent_id()).map(str::to_owned) else { return };
    let Ok(Hierarchy::V2(root)) = Hierarchy::detect() else { return };
    if path == LEAF {
        if let Err(error) = write_file(&root.join(LEAF).join(MIN), &reserve.to_string()) {
            tracing::debug!(%error, "failed to protect this process from reclaim");
        }
        return;
    }
    coracle_tasks::spawn_blocking(move || {
        let finding = protect_service(&path, reserve, &run_dir).err().map(|error| {
            Finding::new(
                format!("pods can push Coracle's own memory out: {error}"),
                format!("set {PROPERTY}={reserve} on Coracle's service and on its slice"),
            )
        });
        findings.set_for(Code::MemoryQos, "service", finding);
    });
}

/// The cgroup of this process if it may be there for this process: that of a service, or a container's leaf.
fn own_cgroup(membership: &str, parent: u32) -> Option<&str> {
    let path = membership.lines().find_map(|line| line.strip_prefix("0::/"))?;
    (parent == 1 && (path == LEAF || path.ends_with(".service"))).then_some(path)
}

fn unit(cgroup: &str) -> &str {
    cgroup.rsplit('/').next().unwrap_or(cgroup)
}

/// A cgroup's protection is limited by that of its ancestors, so theirs is raised too. None is lowered.
fn protect_service(path: &str, bytes: u64, run_dir: &Path) -> io::Result<()> {
    // A process that was started by hand can be an orphan in the service of cron or sshd, and one in a container cannot reach systemd.
    if !Path::new("/run/systemd/system").is_dir()
        || systemd::property(unit(path), "MainPID")? != std::process::id().to_string()
    {
        return Ok(());
    }
    let mut outdated = Vec::new();
    for cgroup in Path::new(path).ancestors().filter_map(Path::to_str).filter(|cgroup| !cgroup.is_empty()) {
        // The file is no evidence: it may hold a value that the next reload removes. No number stands for `infinity`.
        let present = systemd::property(unit(cgroup), PROPERTY)?.parse::<u64>().unwrap_or(u64::MAX);
        if present >= bytes {
            continue;
        }
        if !systemd::drop_in(unit(cgroup), PROPERTY).exists() {
            writeln!(fs::File::options().create(true).append(true).open(run_dir.join(RECORD))?, "{cgroup}")?;
        }
        let was_outdated = systemd::needs_reload(unit(cgroup));
        systemd::set_properties(unit(cgroup), &[format!("{PROPERTY}={bytes}")])?;
        if !was_outdated && systemd::needs_reload(unit(cgroup)) {
            outdated.push(unit(cgroup));
        }
    }
    // systemd appends the property's file to the unit's drop-ins, and compares that list with the sorted one on disk. If another
    // drop-in sorts later, as `override.conf` does, only a reload ends the false warning that the unit has changed.
    if !outdated.is_empty()
        && let Err(error) = systemd::reload_for(&outdated)
    {
        tracing::info!(%error, "systemd was not reloaded, so systemctl may warn that the service has changed on disk");
    }
    Ok(())
}

/// Takes back the properties of a stopped instance. A slice keeps its own while another protected unit depends on it. Blocks.
pub(crate) fn release(cgroups: &Hierarchy, run_dir: &Path) -> io::Result<()> {
    let (Hierarchy::V2(root), Ok(record)) = (cgroups, fs::read_to_string(run_dir.join(RECORD))) else { return Ok(()) };
    let is_own = |folder: &Path| record.lines().any(|cgroup| root.join(cgroup) == folder);
    let is_protected = |folder: &Path| number(&folder.join(MIN)).is_ok_and(|bytes| bytes > 0);
    for cgroup in record.lines() {
        if subfolders(&root.join(cgroup)).any(|inner| is_protected(&inner) && !is_own(&inner)) {
            break;
        }
        let file = systemd::drop_in(unit(cgroup), PROPERTY);
        match fs::remove_file(&file) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            // The folder stays if it holds other properties.
            _ => _ = file.parent().map(fs::remove_dir),
        }
    }
    systemd::systemctl(&["daemon-reload"]).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_is_protected_and_a_login_session_is_not() {
        assert_eq!(own_cgroup("0::/user.slice/session-1.scope\n", 1), None);
        assert_eq!(own_cgroup("0::/system.slice/ssh.service\n", 77), None);
        assert_eq!(own_cgroup("0::/a.slice/c.service\n", 1), Some("a.slice/c.service"));
        assert_eq!(own_cgroup("0::/init\n", 1), Some("init"));
    }
}
