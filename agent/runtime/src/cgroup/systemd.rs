//! The cgroups of systemd's units. systemd is the only writer of their files, and restores them whenever it reloads or starts a unit
//! nearby (<https://systemd.io/CGROUP_DELEGATION>). A value lasts only as a property of the unit.
//!
//! Every call of `systemctl` blocks. It gives up by itself on a manager that does not respond.

use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use super::Hierarchy;

/// The property that is `yes` while the files of a unit differ from those that systemd has loaded.
const NEEDS_RELOAD: &str = "NeedDaemonReload";
/// Where `systemctl set-property --runtime` keeps the properties.
pub(super) const DROP_INS: &str = "/run/systemd/system.control";

impl Hierarchy {
    /// Whether systemd manages the root of the unified hierarchy, on a machine or as process 1 of a container.
    pub(crate) fn is_managed_by_systemd(&self) -> bool {
        matches!(self, Hierarchy::V2(root) if root.join("init.scope").is_dir())
    }
}

/// The present value of a property.
pub(crate) fn property(unit: &str, name: &str) -> io::Result<String> {
    systemctl(&["show", "--value", "--property", name, "--", unit])
}

/// Sets properties, each written as `NAME=VALUE`, until the next boot.
pub(crate) fn set_properties(unit: &str, properties: &[String]) -> io::Result<()> {
    let mut arguments = vec!["set-property", "--runtime", "--", unit];
    arguments.extend(properties.iter().map(String::as_str));
    systemctl(&arguments).map(drop)
}

/// The file in which [`set_properties`] leaves one property.
pub(crate) fn drop_in(unit: &str, name: &str) -> PathBuf {
    Path::new(DROP_INS).join(format!("{unit}.d/50-{name}.conf"))
}

/// Whether `systemctl` warns that this unit has changed on disk.
pub(crate) fn needs_reload(unit: &str) -> bool {
    property(unit, NEEDS_RELOAD).is_ok_and(|value| value == "yes")
}

/// Reloads systemd for the sake of `units`, unless that would also activate somebody's changes to another unit.
pub(crate) fn reload_for(units: &[&str]) -> io::Result<()> {
    let listing = systemctl(&["show", "--all", "--property=Id", "--property", NEEDS_RELOAD, "--", "*"])?;
    if let Some(unit) = outdated(&listing).find(|unit| !units.contains(unit)) {
        return Err(io::Error::other(format!("{unit} has changed on disk")));
    }
    systemctl(&["daemon-reload"]).map(drop)
}

/// The units that need a reload in the output of `systemctl show`, which has a paragraph for each unit.
fn outdated(listing: &str) -> impl Iterator<Item = &str> {
    let is_outdated = |unit: &&str| unit.lines().any(|line| line.strip_prefix(NEEDS_RELOAD) == Some("=yes"));
    listing.split("\n\n").filter(is_outdated).filter_map(|unit| unit.lines().find_map(|line| line.strip_prefix("Id=")))
}

/// Returns the output.
pub(crate) fn systemctl(arguments: &[&str]) -> io::Result<String> {
    let output = coracle_common::child::command("systemctl").args(arguments).stdin(Stdio::null()).output();
    let output = output.map_err(|error| io::Error::new(error.kind(), format!("run systemctl: {error}")))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned());
    }
    let message = String::from_utf8_lossy(&output.stderr);
    Err(io::Error::other(format!("systemctl {}: {}", arguments.join(" "), message.trim())))
}
