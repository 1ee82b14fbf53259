//! Checks the settings and the machine before anything is installed.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use coracle_common::child;
use coracle_common::instance::Instance;
use coracle_migrate::switch::files::failed;
use coracle_node::DATA_DIR;

use super::error::InstallError;
use super::options::Options;
use super::service::{Init, Service};
use super::settings::Settings;
use super::{Plan, TOKEN_FILE, has_content, start};
use crate::cli::check_config::{self, Requirement};
use crate::cli::client::print_line;
use crate::cli::terminal;
use crate::cli::uninstall::record::{is_active, is_installed};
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

/// Without a service manager, nothing would stop the instance in the earlier data directory, and its record would be lost.
pub fn of_earlier_instance(plan: &Plan) -> Result<(), InstallError> {
    let is_named = plan.options.text("INSTALL_CORACLE_NAME").is_some();
    // Earlier installers left no link to the default directory.
    let is_default = !is_named && start::running_in(plan, DATA_DIR.as_ref()).is_some();
    let earlier = plan.service.linked_data_dir().or_else(|| is_default.then(|| DATA_DIR.into()));
    match earlier.filter(|dir| Instance::of(dir) != Instance::of(&plan.effective.data_dir)) {
        Some(dir) if is_installed(&dir) && is_active(&dir) => {
            Err(InstallError::OtherDataDir(terminal::shell_word(&dir.to_string_lossy())))
        }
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
fn refuse(options: &Options, error: InstallError) -> Result<(), InstallError> {
    if options.starts() {
        return Err(error);
    }
    print_line(format_args!("warning: {error}"));
    Ok(())
}
