//! An installation in the place of k3s (`INSTALL_CORACLE_AS_K3S`), or beside it.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{OpenOptionsExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use coracle_migrate::switch::files::{self, failed};
use nix::sys::signal::{SigSet, Signal};
use parking_lot::Mutex;

use super::Plan;
use super::error::InstallError;
use super::service::{Init, Service, ask_systemd};
use crate::cli::client::print_line;
use crate::cli::kubectl;
use crate::cli::uninstall::{K3S_TRACES, PACKAGED_UNITS};
use crate::configuration::Role;

/// The directories that have a link `coracle` to [`LINK_TARGET`].
const ROOTS: [&str; 2] = ["/etc", "/var/lib"];
const LINK_TARGET: &str = "rancher/k3s";
const DATA_DIR: &str = "/var/lib/rancher/k3s";
const KUBECONFIG: &str = "/etc/rancher/k3s/k3s.yaml";
/// The variables of k3s's installer that have a counterpart. The others choose a release of k3s.
const INSTALLER_VARIABLES: [&str; 7] =
    ["EXEC", "NAME", "BIN_DIR", "SYSTEMD_DIR", "SKIP_ENABLE", "SKIP_START", "FORCE_RESTART"];

/// The links that this run has made. They are removed unless the installation proceeds, because a later run would take them for
/// the choice of k3s's place.
#[derive(Default)]
pub struct NewLinks(Arc<Mutex<Vec<PathBuf>>>);

impl NewLinks {
    /// Until the result is dropped, SIGINT and SIGTERM remove the links before they end the process.
    fn watch() -> io::Result<NewLinks> {
        let links = NewLinks::default();
        let shared = Arc::clone(&links.0);
        interruptions().thread_block()?;
        std::thread::Builder::new().spawn(move || {
            if let Ok(signal) = interruptions().wait() {
                // The lock prevents further links until the process has ended.
                let mut paths = shared.lock();
                remove_links(&mut paths);
                std::process::exit(128 + signal as i32);
            }
        })?;
        Ok(links)
    }

    pub fn keep(self) {
        self.0.lock().clear();
    }
}

impl Drop for NewLinks {
    fn drop(&mut self) {
        remove_links(&mut self.0.lock());
        // A service that runs as a child would inherit the mask.
        let _ = interruptions().thread_unblock();
    }
}

fn interruptions() -> SigSet {
    SigSet::from_iter([Signal::SIGINT, Signal::SIGTERM])
}

fn remove_links(paths: &mut Vec<PathBuf>) {
    for link in paths.drain(..) {
        let _ = fs::remove_file(link);
    }
}

/// Gives the variables of k3s their names here if `is_k3s`, and otherwise warns about them.
/// Returns the names that the user gave, by the new ones.
pub fn adopt_variables(environment: &mut BTreeMap<String, String>, is_k3s: bool) -> BTreeMap<String, String> {
    let mut spellings = BTreeMap::new();
    for (theirs, value) in environment.clone().into_iter().filter(|(_, value)| !value.is_empty()) {
        let is_of_installer =
            theirs.strip_prefix("INSTALL_K3S_").is_some_and(|name| INSTALLER_VARIABLES.contains(&name));
        if !theirs.starts_with("K3S_") && !is_of_installer {
            continue;
        }
        let ours = theirs.replacen("K3S_", "CORACLE_", 1);
        if !is_k3s {
            print_line(format_args!("warning: {theirs} is ignored: set {ours}, or INSTALL_CORACLE_AS_K3S=true"));
        } else if environment.get(&ours).is_none_or(String::is_empty) {
            environment.insert(ours.clone(), value);
            spellings.insert(ours, theirs);
        }
    }
    spellings
}

/// Links Coracle's directories to those of k3s, which provisioning scripts fill before and after the installation.
pub fn link_directories(bin_dir: &Path) -> Result<NewLinks, InstallError> {
    refuse_data(DATA_DIR.as_ref())?;
    // k3s may have another data directory, or not have started yet.
    let mut programs = [bin_dir.join("k3s")].into_iter().chain(kubectl::find("k3s"));
    if let Some(program) = programs.find(|program| program.exists() && !leads_to(program, "coracle")) {
        return Err(InstallError::K3sInstalled(program));
    }
    let links = NewLinks::watch().map_err(InstallError::Signals)?;
    for root in ROOTS.map(Path::new) {
        let link = root.join("coracle");
        if leads_to(&link, LINK_TARGET) {
            continue;
        }
        if files::exists(&link) {
            return Err(InstallError::NotNew(link));
        }
        let mut paths = links.0.lock();
        let made = fs::create_dir_all(root.join(LINK_TARGET)).and_then(|()| symlink(LINK_TARGET, &link));
        made.map_err(failed("create", &link))?;
        paths.push(link);
    }
    Ok(links)
}

pub fn refuse_data(data_dir: &Path) -> Result<(), InstallError> {
    let trace = K3S_TRACES.iter().map(|trace| data_dir.join(trace)).find(|trace| trace.exists());
    trace.map_or(Ok(()), |trace| Err(InstallError::K3sInstalled(trace)))
}

/// Whether systemd runs k3s. An agent whose servers have moved never finishes its start.
pub fn is_running(service: &Service) -> bool {
    let mut units = [service.units.as_path(), PACKAGED_UNITS.as_ref()].into_iter().flat_map(files::entries);
    units.any(|unit| {
        let name = unit.file_name().unwrap_or_default().to_string_lossy();
        name.starts_with("k3s")
            && name.ends_with(".service")
            && fs::read_to_string(&unit).is_ok_and(|text| !text.lines().any(|line| line.starts_with("Type=oneshot")))
            && ["active", "activating"].contains(&ask_systemd(&["is-active", &name]).as_str())
    })
}

/// Continues the section `[Install]` of the unit. systemd does not follow a link to find the mounts.
pub fn unit_addition(service: &Service) -> String {
    let (alias, file) = (alias(service), environment_file(service));
    let file = file.display();
    format!("Alias={alias}\n\n[Unit]\nRequiresMountsFor={DATA_DIR}\n\n[Service]\nEnvironmentFile=-{file}\n")
}

/// Provides the names that scripts for k3s expect, or warns that its environment file is ignored.
pub fn provide_names(plan: &Plan) -> Result<(), InstallError> {
    let file = environment_file(&plan.service);
    if plan.options.is_k3s && plan.service.init == Init::Systemd {
        // Playbooks add lines to it, such as the token, and fail if it is missing.
        let created = fs::create_dir_all(&plan.service.units)
            .and_then(|()| File::options().append(true).create(true).mode(0o600).open(&file));
        created.map_err(failed("create", &file))?;
    } else if super::has_content(&file) {
        let file = file.display();
        print_line(format_args!("warning: {file} is ignored: it needs systemd and INSTALL_CORACLE_AS_K3S=true"));
    }
    if !plan.options.is_k3s {
        return Ok(());
    }
    let kubeconfig = &plan.effective.kubeconfig;
    if plan.service.role == Role::Server && kubeconfig != Path::new(KUBECONFIG) {
        files::link(KUBECONFIG.as_ref(), kubeconfig.strip_prefix("/etc/coracle").unwrap_or(kubeconfig))?;
    }
    for name in ["k3s", kubectl::NAME] {
        let link = plan.binary.directory().join(name);
        if plan.options.may_write_beside_binary() && kubectl::find(name).is_none() && !link.exists() {
            files::link(&link, "coracle".as_ref())?;
        }
    }
    Ok(())
}

fn alias(service: &Service) -> String {
    format!("{}.service", service.name.replacen("coracle", "k3s", 1))
}

fn environment_file(service: &Service) -> PathBuf {
    service.units.join(format!("{}.env", alias(service)))
}

fn leads_to(link: &Path, target: &str) -> bool {
    link.read_link().is_ok_and(|found| found == Path::new(target))
}
