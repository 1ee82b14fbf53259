//! The service that a run installs: its name, its init system and its files.

use std::path::{Path, PathBuf};

use coracle_common::child;
use coracle_common::files::private_folder;
use coracle_migrate::switch::files::{self, FileError, failed};
use coracle_migrate::switch::service::{UNITS, has_systemd};
use coracle_node::DATA_DIR;

use super::binary::Binary;
use super::error::InstallError;
use super::options::Options;
use super::templates::{self, Definition};
use super::{Plan, disk, k3s, quoting, restart};
use crate::cli::client::print_line;
use crate::cli::kubectl;
use crate::cli::uninstall::SCRIPTS;
use crate::configuration::Role;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Init {
    Systemd,
    OpenRc,
    /// Coracle runs as a background process.
    None,
}

pub struct Service {
    pub init: Init,
    pub name: String,
    pub role: Role,
    /// The directory of systemd's units.
    pub units: PathBuf,
    /// Without a service manager, this link beside the binary leads to the [`start_file`].
    pub start_link: PathBuf,
}

impl Service {
    pub fn choose(options: &Options, binary: &Binary) -> Result<Service, InstallError> {
        let init = if options.is_on("INSTALL_CORACLE_SKIP_SYSTEMD") {
            Init::None
        } else if has_systemd() && kubectl::find("systemctl").is_some() {
            Init::Systemd
        } else if Path::new("/run/openrc").is_dir() && kubectl::find("rc-service").is_some() {
            Init::OpenRc
        } else {
            Init::None
        };
        if init != Init::None && (binary.path.is_relative() || !is_plain(&binary.path.to_string_lossy(), "/._+@:-")) {
            let expected = "an absolute path that contains only letters, digits and /._+@:-, as a service requires";
            return Err(options.invalid("INSTALL_CORACLE_BIN_DIR", expected));
        }
        let suffix = options.text("INSTALL_CORACLE_NAME").map(|name| format!("-{name}")).unwrap_or_default();
        let start_link = binary.directory().join(format!(".coracle{suffix}.start"));
        let units = options.path("INSTALL_CORACLE_SYSTEMD_DIR").or_else(|| linked_units(&start_link));
        let units = units.unwrap_or_else(|| UNITS.into());
        let exists = |name: &str| {
            units.join(format!("{name}.service")).is_file()
                || (init == Init::OpenRc && Path::new(SCRIPTS).join(name).is_file())
        };
        let (name, role) = match options.text("INSTALL_CORACLE_NAME") {
            Some(name) if name == "pods" || name.ends_with("-pods") || !is_plain(name, "._-") => {
                let expected = "only letters, digits and ._-; the name must not be pods or end in -pods";
                return Err(options.invalid("INSTALL_CORACLE_NAME", expected));
            }
            Some(name) => (format!("coracle-{name}"), options.role.unwrap_or(Role::Server)),
            None => {
                let role =
                    options.role.unwrap_or(if exists(name_of(Role::Agent)) { Role::Agent } else { Role::Server });
                let other = name_of(if role == Role::Agent { Role::Server } else { Role::Agent });
                if exists(other) {
                    return Err(InstallError::OtherRole(other));
                }
                (name_of(role).to_owned(), role)
            }
        };
        Ok(Service { init, name, role, units, start_link })
    }

    /// The unit of systemd, or the script of OpenRC.
    pub fn file(&self) -> PathBuf {
        match self.init {
            Init::OpenRc => Path::new(SCRIPTS).join(&self.name),
            Init::Systemd | Init::None => self.units.join(format!("{}.service", self.name)),
        }
    }

    /// The data directory of the last run without a service manager.
    pub fn linked_data_dir(&self) -> Option<PathBuf> {
        Some(self.start_link.read_link().ok()?.parent()?.parent()?.to_owned())
    }

    pub fn environment_file(&self) -> PathBuf {
        match self.init {
            Init::OpenRc => Path::new("/etc/conf.d").join(&self.name),
            Init::Systemd | Init::None => self.file().with_added_extension("env"),
        }
    }
}

/// The name of the service, unless `INSTALL_CORACLE_NAME` gives another.
pub fn name_of(role: Role) -> &'static str {
    match role {
        Role::Server => "coracle",
        Role::Agent => "coracle-agent",
    }
}

/// Without a service manager, this file has the arguments in its first line, and then the variables.
pub fn start_file(data_dir: &Path, role: Role) -> PathBuf {
    data_dir.join(role.name()).join("start")
}

/// Writes the files of the service.
pub fn write(plan: &Plan) -> Result<(), InstallError> {
    let Plan { service, settings, effective, .. } = plan;
    let (arguments, variables, data_dir) = (settings.arguments(), settings.environment_file(), &effective.data_dir);
    let definition = Definition {
        name: &service.name,
        role: service.role,
        binary: &plan.binary.path,
        arguments: &arguments,
        data_dir,
    };
    let mut contents = Vec::new();
    match service.init {
        Init::Systemd => {
            warn_about_exposed_token(&service.file());
            let own_disk = disk::unit_addition(data_dir);
            // By this folder the next run tells a service that has never started from one whose disk is absent.
            if data_dir != Path::new(DATA_DIR) || own_disk.is_some() {
                prepare_log(plan)?;
            }
            if service.units != Path::new(UNITS) {
                let unit = std::path::absolute(service.file()).map_err(failed("find", &service.units))?;
                let remedy = "give 'coracle uninstall' the data directory, and remove the units yourself";
                record(plan, &service.start_link.with_extension("unit"), &unit, remedy);
            }
            let mut addition = if plan.options.is_k3s { k3s::unit_addition(service) } else { String::new() };
            addition.extend(own_disk);
            contents.push((service.environment_file(), variables, 0o600));
            contents.push((service.file(), definition.unit(&service.units) + &addition, 0o644));
            contents.push((
                service.units.join(format!("{}-pods.service", service.name)),
                definition.pods_unit(),
                0o644,
            ));
        }
        Init::OpenRc => {
            prepare_log(plan)?;
            contents.push((service.environment_file(), format!("set -a\n{variables}set +a\n"), 0o600));
            contents.push((service.file(), definition.openrc(&plan.log()), 0o755));
            let rotations = Path::new("/etc/logrotate.d");
            if rotations.is_dir() {
                contents.push((rotations.join(&service.name), templates::logrotate(&plan.log()), 0o644));
            }
        }
        Init::None => {
            prepare_log(plan)?;
            let target = start_file(&data_dir.canonicalize().unwrap_or_else(|_| data_dir.clone()), service.role);
            record(plan, &service.start_link, &target, "give the installer the data directory in every run");
            let start = format!("{}\n{variables}", quoting::quote(&arguments));
            contents.push((start_file(data_dir, service.role), start, 0o600));
        }
    }
    for (path, content, mode) in contents {
        restart::write_if_changed(plan, &path, &content, mode)?;
    }
    Ok(())
}

/// What `systemctl` prints, whatever its exit code is.
pub fn ask_systemd(arguments: &[&str]) -> String {
    let output = child::command("systemctl").args(arguments).output();
    output.map(|output| String::from_utf8_lossy(&output.stdout).trim().to_owned()).unwrap_or_default()
}

/// The directory of the unit that an earlier run has recorded, unless systemd prefers a unit in the usual directory.
fn linked_units(start_link: &Path) -> Option<PathBuf> {
    let unit = start_link.with_extension("unit").read_link().ok().filter(|unit| unit.is_file())?;
    let is_shadowed = Path::new(UNITS).join(unit.file_name()?).symlink_metadata().is_ok_and(|usual| usual.is_file());
    if is_shadowed { None } else { unit.parent().map(Path::to_owned) }
}

fn prepare_log(plan: &Plan) -> Result<(), FileError> {
    let data_dir = &plan.effective.data_dir;
    let created = private_folder(data_dir).and_then(|()| std::fs::create_dir_all(plan.log().with_file_name("")));
    created.map_err(failed("create", data_dir))
}

/// Leaves a link beside the binary, by which later runs and `coracle uninstall` find the file that defines the service.
fn record(plan: &Plan, link: &Path, target: &Path, remedy: &str) {
    let is_written = plan.options.may_write_beside_binary() && files::link(link, target).is_ok();
    if !is_written && plan.effective.data_dir != Path::new(DATA_DIR) {
        print_line(format_args!("warning: {} is read-only, so {remedy}", plan.binary.directory().display()));
    }
}

fn warn_about_exposed_token(unit: &Path) {
    let flags = [" '--token'", " '--token=", " '--agent-token'", " '--agent-token=", " '--cluster-secret", " '-t"];
    let text = std::fs::read_to_string(unit).unwrap_or_default();
    if text.lines().any(|line| line.starts_with("ExecStart=") && flags.iter().any(|flag| line.contains(flag))) {
        print_line(format_args!(
            "every user of this machine could read the join token in {}: it is being removed from that file; replace \
             it by running 'coracle token rotate' on a server",
            unit.display()
        ));
    }
}

fn is_plain(text: &str, others: &str) -> bool {
    text.chars().all(|character| character.is_ascii_alphanumeric() || others.contains(character))
}
