//! Checks the settings and the machine before anything is installed.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use coracle_common::child;
use coracle_common::instance::Instance;
use coracle_migrate::switch::files::{self, failed};
use coracle_network::NetworkError;
use coracle_node::DATA_DIR;

use super::error::InstallError;
use super::options::Options;
use super::service::{Init, Service};
use super::settings::Settings;
use super::{Plan, TOKEN_FILE, disk, has_content, start};
use crate::cli::check_config::{self, Requirement};
use crate::cli::client::print_line;
use crate::cli::terminal;
use crate::cli::uninstall::record::{is_active, is_installed, program_in};
use crate::configuration::sources::MOVED_FLAGS;
use crate::configuration::{KUBECONFIG, Role};

/// What the settings amount to, together with the configuration file.
pub struct Effective {
    pub data_dir: PathBuf,
    pub kubeconfig: PathBuf,
    pub has_token: bool,
    pub has_node: bool,
}

/// Lets `binary` read the settings as its service will. That takes another process, because the variables differ from ours.
pub fn of_settings(
    options: &Options,
    binary: &Path,
    service: &Service,
    settings: &Settings,
) -> Result<Effective, InstallError> {
    let mut command = child::command_with_credentials(binary);
    command.args(["show-config", service.role.name()]).args(settings.arguments()).envs(&settings.variables);
    command.env(MOVED_FLAGS, settings.moved.join(","));
    let output = command.stdin(Stdio::null()).stderr(Stdio::inherit()).output().map_err(failed("run", binary))?;
    if !output.status.success() {
        refuse(options, InstallError::InvalidSettings)?;
    }
    let listing = String::from_utf8_lossy(&output.stdout);
    let lines = || listing.lines().filter_map(|line| line.split_once('='));
    for (key, text) in lines() {
        match key {
            "unsupported" => print_line(format_args!("warning: ignoring {text}")),
            "doubtful" => print_line(format_args!("warning: {text}")),
            _ => {}
        }
    }
    let shown = |name: &str| lines().find(|(key, value)| *key == name && !value.is_empty()).map(|(_, value)| value);
    let intended = |name: &str| settings.value(service.role, name);
    let value = |name: &str| shown(name).map(str::to_owned).or_else(|| intended(name));
    let effective = Effective {
        data_dir: value("data-dir").map_or_else(|| DATA_DIR.into(), PathBuf::from),
        kubeconfig: value("write-kubeconfig").map_or_else(|| KUBECONFIG.into(), PathBuf::from),
        has_token: shown("has-token") == Some("true") || intended("token").or_else(|| intended("token-file")).is_some(),
        has_node: value("disable-agent").is_none_or(|text| text != "true"),
    };
    if intended("data-dir").is_some_and(|path| path.contains(['\n', '\r'])) {
        return Err(InstallError::LineBreak("the data directory".to_owned()));
    }
    if effective.data_dir.is_relative() && service.init != Init::None {
        return Err(InstallError::RelativeDataDir(effective.data_dir));
    }
    disk::require_mounted(&effective.data_dir).or_else(|error| refuse(options, error))?;
    // A machine that joined in an earlier run needs no token.
    let has_token = effective.has_token || has_content(&effective.data_dir.join(TOKEN_FILE));
    if options.text("CORACLE_URL").is_some() && !has_token {
        return Err(InstallError::NoToken { variable: options.spelling("CORACLE_URL"), data_dir: effective.data_dir });
    }
    if service.role == Role::Agent && value("server").is_none() {
        refuse(options, InstallError::NoServer)?;
    }
    Ok(effective)
}

/// Keeps a run from abandoning an installed instance. `of_service` is the data directory in the files of a service.
pub fn of_earlier_instance(plan: &Plan, of_service: Option<PathBuf>) -> Result<(), InstallError> {
    let (service, selected) = (&plan.service, &plan.effective.data_dir);
    let is_named = plan.options.text("INSTALL_CORACLE_NAME").is_some();
    let is_guess = plan.settings.value(service.role, "data-dir").is_none() && !is_active(selected);
    // Earlier installers left no link to the default directory.
    let is_default =
        !is_named && is_installed(DATA_DIR.as_ref()) && start::running_in(plan, DATA_DIR.as_ref()).is_some();
    let earlier = match service.init {
        Init::None => service.linked_data_dir().or_else(|| is_default.then(|| DATA_DIR.into())),
        Init::Systemd | Init::OpenRc => of_service,
    };
    let Some(earlier) = earlier else {
        return if is_guess && !is_named { of_other_binaries(plan) } else { Ok(()) };
    };
    if Instance::of(&earlier) == Instance::of(selected) {
        // Every run leaves one of these folders in a named directory, and on a disk of its own.
        let is_there = [Role::Server, Role::Agent].into_iter().any(|role| selected.join(role.name()).is_dir());
        if !is_there && (selected != Path::new(DATA_DIR) || disk::is_required_by(&service.file())) {
            let folder = word(&selected.join(service.role.name()));
            return Err(InstallError::MissingData { data_dir: word(selected), folder });
        }
        return Ok(());
    }
    if service.init == Init::None && !is_installed(&earlier) {
        let (missing, has_data) = (word(&earlier), !files::entries(selected).is_empty());
        if is_guess && has_data {
            return Err(InstallError::MissingInstance { missing, selected: word(selected) });
        }
        print_line(format_args!(
            "warning: the instance that was installed in {missing} is missing, so this run uses {} and forgets it; if its \
             disk is only not mounted, mount it and install again with --data-dir {missing}",
            word(selected)
        ));
    } else if earlier.exists() && is_active(&earlier) {
        // A service manager would start the process again.
        let stop = match service.init {
            Init::Systemd => format!("systemctl stop {} && ", service.name),
            Init::OpenRc => format!("rc-service {} stop && ", service.name),
            Init::None => String::new(),
        };
        let program = if plan.binary.path.is_file() { word(&plan.binary.path) } else { "coracle".to_owned() };
        return Err(InstallError::OtherDataDir { data_dir: word(&earlier), prefix: stop + &program });
    }
    if !earlier.exists() && is_active(&earlier) {
        let missing = word(&earlier);
        print_line(format_args!("warning: {missing} is missing, but its pods may still run; reboot to end them"));
    }
    Ok(())
}

/// The record of an installation is beside its binary, so a run with another `INSTALL_CORACLE_BIN_DIR` does not find it.
fn of_other_binaries(plan: &Plan) -> Result<(), InstallError> {
    let own = plan.binary.directory().canonicalize().ok();
    for data_dir in Instance::data_dirs().into_iter().filter(|dir| is_installed(dir)) {
        let directory = program_in(&data_dir).and_then(|program| program.parent().map(Path::to_owned));
        if let Some(directory) = directory.filter(|directory| Some(directory) != own.as_ref()) {
            return Err(InstallError::OtherBinDir { data_dir: word(&data_dir), directory: word(&directory) });
        }
    }
    Ok(())
}

/// The node would refuse to start, but only after the installer has written its files and stopped the service.
pub fn of_network(data_dir: &Path) -> Result<(), InstallError> {
    match coracle_network::instances::check(Instance::of(data_dir).id(), &data_dir.join("agent")) {
        Err(error @ NetworkError::OtherInstance(_)) => Err(InstallError::Network(error)),
        // The checks of the machine report a kernel that cannot be read.
        _ => Ok(()),
    }
}

/// Tries what a node needs of the machine.
pub fn of_machine(plan: &Plan) -> Result<(), InstallError> {
    // Alpine mounts no cgroups by default. The trials below report a failure.
    if plan.service.init == Init::OpenRc && plan.options.starts() {
        let mut command = child::command("rc-service");
        command.args(["--ifexists", "--ifstopped", "cgroups", "start"]);
        let _ = command.stdout(Stdio::null()).stderr(Stdio::null()).status();
    }
    let mut is_fit = true;
    for Requirement { name, failure, optional } in check_config::requirements(&plan.effective.data_dir) {
        let Some(remedy) = failure else { continue };
        if !optional {
            is_fit = false;
            let _ = writeln!(std::io::stderr(), "MISSING  {name}: {}", terminal::escape(remedy));
        } else if name.starts_with("cgroup") && !plan.options.starts() {
            // A running node reports these itself.
            print_line(format_args!("lacking  {name} (optional): {remedy}"));
        }
    }
    if is_fit { Ok(()) } else { refuse(&plan.options, InstallError::UnfitMachine) }
}

/// A user who only installs may prepare an image for another machine, or write the configuration later.
pub fn refuse(options: &Options, error: InstallError) -> Result<(), InstallError> {
    if options.starts() {
        return Err(error);
    }
    print_line(format_args!("warning: {error}"));
    Ok(())
}

fn word(path: &Path) -> String {
    terminal::shell_word(&path.to_string_lossy())
}
