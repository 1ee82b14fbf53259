//! Stops and removes the services that install.sh has set up, of systemd and of OpenRC. Those of a package are only disabled.

use std::path::Path;

use coracle_apimachinery::error_chain::explain;
use coracle_migrate::installation::Role;
use coracle_migrate::switch::service::Unit;

use super::remove;
use super::target::{Layout, PACKAGED_SERVICES};
use crate::cli::install::restart_marker;
use crate::cli::kubectl;

/// Removes every service of the installed binary.
pub(super) fn remove_all(layout: &Layout<'_>, errors: &mut Vec<String>) {
    for role in [Role::Server, Role::Agent] {
        errors.extend(Unit::coracle(role).forget_volumes(layout.units).err().map(|error| explain(&error)));
    }
    if layout.package.is_some() {
        return disable_packaged();
    }
    for service in layout.units() {
        match service.strip_suffix(".service") {
            Some(name) => {
                // Without its file the unit no longer waits for the grace periods of pods, which are killed anyway.
                let pods = format!("{name}-pods.service");
                remove(&layout.units.join(&pods), errors);
                control("systemctl", &["daemon-reload"]);
                control("systemctl", &["stop", &pods]);
                control("systemctl", &["disable", "--now", &service]);
                control("systemctl", &["reset-failed", &service]);
            }
            None => {
                control("rc-service", &[&service, "stop"]);
                control("rc-update", &["--all", "delete", &service]);
                remove(&Path::new("/etc/logrotate.d").join(&service), errors);
            }
        }
        remove(&restart_marker(service.trim_end_matches(".service")), errors);
        remove(&layout.file_of(&service), errors);
        remove(&layout.environment_of(&service), errors);
        control("systemctl", &["daemon-reload"]);
    }
}

/// Stops the services of the instance in `data_dir`, which is canonical. They stay enabled.
pub(super) fn stop(layout: &Layout<'_>, data_dir: &Path) {
    let is_own =
        |unit: &String| layout.data_dir_of(unit).is_ok_and(|dir| dir.canonicalize().is_ok_and(|dir| dir == data_dir));
    for service in layout.units().into_iter().filter(is_own) {
        match service.ends_with(".service") {
            true => control("systemctl", &["stop", &service]),
            false => control("rc-service", &[&service, "stop"]),
        }
    }
}

/// Also stops a service that was started without being enabled, which would otherwise restart its process.
fn disable_packaged() {
    for name in PACKAGED_SERVICES {
        let service = format!("{name}.service");
        control("systemctl", &["stop", &format!("{name}-pods.service")]);
        control("systemctl", &["stop", &service]);
        control("systemctl", &["disable", &service]);
        control("systemctl", &["reset-failed", &service]);
        control("rc-service", &[name, "stop"]);
        control("rc-update", &["--all", "delete", name]);
    }
}

/// A service manager that is missing or not running has nothing to stop; the process is ended by its pid afterwards.
fn control(program: &str, args: &[&str]) {
    if let Some(program) = kubectl::find(program) {
        let _ = coracle_common::child::command(program).args(args).output();
    }
}
