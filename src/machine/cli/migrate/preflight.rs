//! What the switch needs of the machine.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use coracle_migrate::installation::{Init, Installation, Role};
use coracle_migrate::paths::{CONFIG_DIR, OWN_CONFIG, OWN_DATA};
use coracle_migrate::report::Report;
use coracle_migrate::switch::journal::Journal;
use coracle_migrate::switch::{files, service};
use nix::errno::Errno;
use nix::unistd::{AccessFlags, access};

use crate::cli::{check_config, uninstall};

/// Reports what blocks, and changes nothing.
pub fn check(k3s: &Installation, report: &mut Report) {
    if k3s.service.init != Init::Systemd || !service::has_systemd() {
        let remedy = "create a new cluster and move the volumes, as docs/coming-from-k3s.md describes";
        return report.blocks("service-manager", k3s.service.file.display(), "a migration requires systemd", remedy);
    }
    for directory in k3s.scripts.iter().filter_map(|script| script.parent()).chain([service::UNITS.as_ref()]) {
        if access(directory, AccessFlags::W_OK) == Err(Errno::EROFS) {
            let text = "it is read-only, so k3s's service and scripts cannot be disabled";
            report.blocks("read-only", directory.display(), text, "mount it writable");
        }
    }
    if Journal::load().is_ok_and(|journal| journal.is_some_and(|journal| !journal.step.is_final())) {
        return;
    }
    let mut units = BTreeSet::from_iter(uninstall::installed_service(super::data_dir()).map(|service| service.name));
    // Whatever instance these run, the migration would overwrite one, and the installer refuses a machine that has both.
    let (_, is_packaged) = uninstall::installed_binary();
    let usual = [Role::Server, Role::Agent].map(|role| service::Unit::coracle(role).name);
    units.extend(usual.into_iter().filter(|name| !is_packaged && Path::new(service::UNITS).join(name).is_file()));
    let own = OWN_CONFIG.iter().map(|name| Path::new(CONFIG_DIR).join(name));
    let own = own.chain(OWN_DATA.iter().map(|name| super::data_dir().join(name)));
    for path in units.into_iter().map(PathBuf::from).chain(own.filter(|path| files::exists(path))) {
        let remedy = "move it away, or remove that instance with `coracle uninstall`";
        report.blocks("coracle-exists", path.display(), "it belongs to an installation of Coracle", remedy);
    }
}

/// Reports what Coracle's node would lack. A revert does not depend on it.
pub fn check_node(k3s: &Installation, report: &mut Report) {
    if let Err(error) = crate::cli::install::require_disk(super::data_dir()) {
        report.blocks("machine", format!("Node {}", k3s.node_name), error.to_string(), "mount that disk");
    }
    for required in check_config::requirements(super::data_dir()).into_iter().filter(|it| !it.optional) {
        if let Some(mut remedy) = required.failure {
            if remedy.contains("--data-dir") {
                remedy += &format!("; for a migration, mount that disk at {}", super::data_dir().display());
            }
            let text = format!("it fails a requirement of Coracle: {}", required.name);
            report.blocks("machine", format!("Node {}", k3s.node_name), text, remedy);
        }
    }
}
