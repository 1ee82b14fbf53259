//! systemd's units during a migration.
//!
//! The unit of each distribution starts only while its gate file exists, and at most one of these files does. While neither exists,
//! the worker's unit, which starts at boot and after a kill, continues the journal until one does.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use coracle_common::child;

use super::files::{self, FileError};
use super::journal::DIRECTORY;
use crate::installation::{Installation, Role};

/// Where the administrator's units are.
pub const UNITS: &str = "/etc/systemd/system";
/// The unit that executes the journal.
pub const WORKER: &str = "coracle-migrate.service";
/// Outlasts the removal of the installed binary, until the migration has ended.
pub const KEPT_BINARY: &str = "/var/lib/coracle-migration/bin/coracle";
const STANDBY: &str = "coracle-migrate-standby.service";
const DROP_IN: &str = "coracle-migration.conf";
const MOUNT_DROP_IN: &str = "k3s-volumes.conf";
const K3S_GATE: &str = "start-k3s";
const CORACLE_GATE: &str = "start-coracle";

#[derive(Debug, thiserror::Error)]
pub enum ServiceError {
    #[error(transparent)]
    File(#[from] FileError),
    #[error("{command}: {output}")]
    Failed { command: String, output: String },
}

/// The unit of one of the two distributions.
pub struct Unit {
    pub name: String,
    gate: &'static str,
}

impl Unit {
    pub fn k3s(k3s: &Installation) -> Unit {
        Unit { name: format!("{}.service", k3s.service.name), gate: K3S_GATE }
    }

    pub fn coracle(role: Role) -> Unit {
        let name = if role == Role::Server { "coracle.service" } else { "coracle-agent.service" };
        Unit { name: name.to_owned(), gate: CORACLE_GATE }
    }

    fn drop_ins(&self, units: &Path) -> PathBuf {
        units.join(format!("{}.d", self.name))
    }

    /// Makes the unit depend on its gate file.
    pub fn add_gate(&self) -> Result<(), ServiceError> {
        let text = format!(
            "# k3s and Coracle must not run together. `coracle migrate --revert` and `--finish` remove this file.\n\
             [Unit]\nRequiresMountsFor={DIRECTORY}\nConditionPathExists={DIRECTORY}/{}\n",
            self.gate
        );
        files::write(&self.drop_ins(UNITS.as_ref()).join(DROP_IN), text.as_bytes(), 0o644)?;
        reload()
    }

    /// Makes the unit unconditional again.
    pub fn remove_gate(&self) -> Result<(), ServiceError> {
        self.remove_drop_in(UNITS.as_ref(), DROP_IN)?;
        reload()?;
        self.close_gate()
    }

    /// Makes the unit wait for the disk of k3s's data directory, if only the volumes stay on it. Without that disk k3s had no pods,
    /// while Coracle would start them on empty folders.
    pub fn require_volumes(&self, k3s: &Installation, data_dir: &Path, units: &Path) -> Result<(), FileError> {
        if !files::share_disk(&k3s.storage_dir, &k3s.data_dir) || files::share_disk(&k3s.storage_dir, data_dir) {
            return Ok(());
        }
        let path = k3s.data_dir.canonicalize().map_err(files::failed("resolve", &k3s.data_dir))?;
        let text = format!("[Unit]\nRequiresMountsFor=\"{}\"\n", escape(&path.to_string_lossy()).replace('%', "%%"));
        files::write(&self.drop_ins(units).join(MOUNT_DROP_IN), text.as_bytes(), 0o644)
    }

    /// Undoes [`Self::require_volumes`].
    pub fn forget_volumes(&self, units: &Path) -> Result<(), FileError> {
        self.remove_drop_in(units, MOUNT_DROP_IN)
    }

    fn remove_drop_in(&self, units: &Path, name: &str) -> Result<(), FileError> {
        files::remove(&self.drop_ins(units).join(name))?;
        let _ = std::fs::remove_dir(self.drop_ins(units));
        Ok(())
    }

    /// Lets this unit start, and not the other.
    pub fn open_gate(&self) -> Result<(), ServiceError> {
        files::remove(&Path::new(DIRECTORY).join(if self.gate == K3S_GATE { CORACLE_GATE } else { K3S_GATE }))?;
        Ok(files::write(&Path::new(DIRECTORY).join(self.gate), &[], 0o600)?)
    }

    fn close_gate(&self) -> Result<(), ServiceError> {
        Ok(files::remove(&Path::new(DIRECTORY).join(self.gate))?)
    }

    /// Prevents any further start.
    pub fn disable(&self) -> Result<(), ServiceError> {
        self.close_gate()?;
        self.unless_removed(set_enabled("disable", &self.name))
    }

    pub fn enable(&self) -> Result<(), ServiceError> {
        set_enabled("enable", &self.name)
    }

    /// Does not wait, since k3s may report that it is ready only after the thaw.
    pub fn start(&self) -> Result<(), ServiceError> {
        systemctl(&["start", "--no-block", &self.name])
    }

    pub fn stop(&self) -> Result<(), ServiceError> {
        self.unless_removed(systemctl(&["stop", &self.name]))
    }

    /// Whether it runs, or is about to. A k3s that is frozen may never report that it is ready.
    pub fn is_started(&self) -> bool {
        matches!(self.property("ActiveState").as_deref(), Some("active" | "activating"))
    }

    /// A unit that was removed with its package must not block the way back.
    fn unless_removed(&self, result: Result<(), ServiceError>) -> Result<(), ServiceError> {
        if result.is_err() && self.property("LoadState").as_deref() == Some("not-found") { Ok(()) } else { result }
    }

    fn property(&self, name: &str) -> Option<String> {
        run("systemctl show", child::command("systemctl").args(["show", "--value", "--property", name, &self.name]))
            .ok()
    }

    /// Writes Coracle's units, which are given as names and texts, and the environment of this one.
    pub fn install(
        &self,
        texts: &[(String, String)],
        environment: &BTreeMap<String, String>,
    ) -> Result<(), ServiceError> {
        self.add_gate()?;
        let units = Path::new(UNITS);
        for (name, text) in texts {
            files::write(&units.join(name), text.as_bytes(), 0o644)?;
        }
        let lines: String = environment.iter().map(|(name, value)| format!("{name}=\"{}\"\n", escape(value))).collect();
        files::write(&units.join(format!("{}.env", self.name)), lines.as_bytes(), 0o600)?;
        reload()
    }
}

/// For use within double quotes.
fn escape(value: &str) -> String {
    value.replace('\\', r"\\").replace('"', "\\\"")
}

/// Whether systemd manages this machine.
pub fn has_systemd() -> bool {
    Path::new("/run/systemd/system").is_dir()
}

/// Installs and enables the worker's unit.
pub fn install_worker(binary: &Path) -> Result<(), ServiceError> {
    install_unit(WORKER, "continue the migration from k3s", binary, "--resume")
}

/// Lets the worker start although its unit, or the `installed` binary, was removed.
pub fn repair_worker(installed: &Path) -> Result<(), ServiceError> {
    if installed.exists() {
        // Nothing is written without need, since the disk may be full.
        let unit = files::read(&Path::new(UNITS).join(WORKER))?.unwrap_or_default();
        let is_intact = String::from_utf8_lossy(&unit).contains(&format!("\"{}\"", installed.display()));
        return if is_intact { Ok(()) } else { install_worker(installed) };
    }
    // A migration that an earlier release began has none.
    if !Path::new(KEPT_BINARY).exists() {
        keep_binary("/proc/self/exe".as_ref())?;
    }
    install_worker(KEPT_BINARY.as_ref())
}

/// Creates [`KEPT_BINARY`], as a hard link where that is possible.
pub fn keep_binary(binary: &Path) -> Result<(), FileError> {
    let kept = Path::new(KEPT_BINARY);
    let folder = kept.with_file_name("");
    files::remove(kept)?;
    coracle_common::files::private_folder(&folder).map_err(files::failed("create", &folder))?;
    if binary.canonicalize().and_then(|binary| std::fs::hard_link(binary, kept)).is_ok() {
        return files::sync(&folder);
    }
    files::write(kept, &std::fs::read(binary).map_err(files::failed("read", binary))?, 0o700)
}

/// Starts the unit that notices the loss of the worker, now and at boot.
pub fn start_standby() -> Result<(), ServiceError> {
    install_unit(STANDBY, "go back to k3s if the migration stops running", KEPT_BINARY.as_ref(), "--standby")?;
    systemctl(&["restart", STANDBY]).inspect_err(|_| drop(systemctl(&["disable", "--now", STANDBY])))
}

fn install_unit(name: &str, description: &str, binary: &Path, flag: &str) -> Result<(), ServiceError> {
    let text = format!(
        "[Unit]\nDescription=Coracle: {description}\nWants=network-online.target\n\
         After=network-online.target remote-fs.target\nRequiresMountsFor={DIRECTORY} /var/lib/coracle /var/lib/rancher/k3s\n\
         StartLimitIntervalSec=0\n\n\
         [Service]\nType=exec\nExecStart=\"{}\" migrate {flag}\nRestart=on-failure\n\
         RestartForceExitStatus=SIGHUP SIGINT SIGTERM SIGPIPE\nRestartSec=2\nLimitNOFILE=1048576\n\n\
         [Install]\nWantedBy=multi-user.target\n",
        binary.display()
    );
    files::write(&Path::new(UNITS).join(name), text.as_bytes(), 0o644)?;
    set_enabled("enable", name)?;
    reload()
}

/// Removes the units of the worker and the standby, and their binary. The processes end by themselves.
pub fn remove_worker() -> Result<(), ServiceError> {
    for name in [STANDBY, WORKER] {
        files::remove(&Path::new(UNITS).join(name))?;
        files::remove(&Path::new(UNITS).join("multi-user.target.wants").join(name))?;
    }
    files::remove(KEPT_BINARY.as_ref())?;
    reload()
}

fn set_enabled(verb: &str, unit: &str) -> Result<(), ServiceError> {
    systemctl(&[verb, unit])?;
    Ok(files::sync(&Path::new(UNITS).join("multi-user.target.wants"))?)
}

fn reload() -> Result<(), ServiceError> {
    systemctl(&["daemon-reload"])
}

pub fn systemctl(arguments: &[&str]) -> Result<(), ServiceError> {
    run(&format!("systemctl {}", arguments.join(" ")), child::command("systemctl").args(arguments)).map(drop)
}

/// Runs a program and returns what it has printed.
pub fn run(name: &str, command: &mut Command) -> Result<String, ServiceError> {
    let ended = command.stdin(Stdio::null()).output().map_err(files::failed("run", name.as_ref()))?;
    let output = String::from_utf8_lossy(&[ended.stdout, ended.stderr].concat()).trim().to_owned();
    if ended.status.success() { Ok(output) } else { Err(ServiceError::Failed { command: name.to_owned(), output }) }
}
