//! Whether the service runs with other files than the installed ones.
//!
//! A run says so in a marker before it changes a file, and removes the marker after the restart. The next run thus finishes
//! what an interrupted one has begun. The marker is in `/run`, because a reboot is a restart too.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use coracle_common::instance::Instance;
use coracle_migrate::switch::files::{self, FileError, failed};

use super::service::Init;
use super::{Plan, start};

/// Must precede each change of a file that the service reads at its start.
pub fn require(plan: &Plan) -> Result<(), FileError> {
    // A process that is not there is started in any case.
    if is_required(plan) || (plan.service.init == Init::None && start::running(plan).is_none()) {
        return Ok(());
    }
    files::write(&marker(plan), b"", 0o600)
}

pub fn is_required(plan: &Plan) -> bool {
    marker(plan).exists()
}

pub fn finish(plan: &Plan) -> Result<(), FileError> {
    files::remove(&marker(plan))
}

/// Replaces a file of the service, unless it has this content already.
pub fn write_if_changed(plan: &Plan, path: &Path, content: &str, mode: u32) -> Result<(), FileError> {
    if files::read(path)?.is_some_and(|found| found == content.as_bytes()) {
        return Ok(());
    }
    require(plan)?;
    files::write(path, content.as_bytes(), mode)?;
    // The umask may have narrowed the mode.
    std::fs::set_permissions(path, PermissionsExt::from_mode(mode)).map_err(failed("set the mode of", path))
}

/// The marker of a service of systemd or OpenRC.
pub fn marker_of(service: &str) -> PathBuf {
    format!("/run/{service}.needs-restart").into()
}

/// A service manager knows the service by its name. Without one, only the data directory identifies it.
fn marker(plan: &Plan) -> PathBuf {
    match plan.service.init {
        Init::Systemd | Init::OpenRc => marker_of(&plan.service.name),
        Init::None => Instance::of(&plan.effective.data_dir).run_dir().join("needs-restart"),
    }
}
