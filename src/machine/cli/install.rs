//! `coracle install`: installs this binary and its service. install.sh ends with this command, once it has verified a binary.
//!
//! A run first makes its plan and checks it. Only then does it write, and every step can be repeated.
//!
//! | file | what it holds |
//! | --- | --- |
//! | `options` | the arguments and variables of a run |
//! | `settings` | the flags and variables of a service |
//! | `binary` | which binary is installed, and where |
//! | `saved`, `merge` | the settings of earlier runs, and which of them stay |
//! | `checks` | the checks of the settings and of the machine |
//! | `replication` | the packages for replicated volumes |
//! | `disk` | the disk of the data directory |
//! | `k3s` | an installation in the place of k3s |
//! | `service`, `templates`, `quoting` | the files of the service |
//! | `restart`, `start`, `wait` | whether it needs a start, and that start |
//! | `quickstart` | the example |

mod binary;
mod checks;
mod disk;
mod error;
mod k3s;
mod merge;
mod options;
mod quickstart;
pub(super) mod quoting;
mod replication;
mod restart;
mod saved;
mod service;
mod settings;
mod start;
mod templates;
mod wait;

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, anyhow};
use clap::Args;
use coracle_apimachinery::error_chain::explain;
use coracle_apimachinery::release::Stamp;
use coracle_common::files::private_folder;
use coracle_migrate::switch::files::{self, FileError, failed};
use coracle_migrate::switch::service::UNITS;
use coracle_node::DATA_DIR;
use coracle_node::saved_token::{self, TOKEN_FILE};

use self::binary::Binary;
use self::checks::Effective;
use self::error::InstallError;
#[cfg(test)]
pub(crate) use self::options::OWN_FLAGS;
use self::options::Options;
pub(super) use self::restart::marker_of as restart_marker;
pub(super) use self::saved::reminder;
pub(super) use self::service::start_file;
use self::service::{Init, Service};
use self::settings::{Schema, Settings};
use self::templates::Definition;
use super::client::{Client, Instance, print_line};
use super::kubectl;
use super::terminal::shell_word;
use crate::configuration::Role;

const REPLICATION: &str = "INSTALL_CORACLE_REPLICATION";
const TOKEN: &str = "CORACLE_TOKEN";
const AGENT_TOKEN: &str = "CORACLE_AGENT_TOKEN";
const AGENT_TOKEN_FILE: &str = "agent-join-token";

/// `coracle install`.
#[derive(Debug, Args)]
pub struct InstallArgs {
    /// `server` or `agent`, and the flags of that command (default: server)
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "ARGS")]
    pub args: Vec<String>,
}

/// What a run installs.
struct Plan {
    options: Options,
    binary: Binary,
    service: Service,
    /// They name the files of the tokens instead of the tokens.
    settings: Settings,
    effective: Effective,
    token: Option<String>,
    agent_token: Option<String>,
    /// A second node cannot run beside that of k3s, so only the programs are installed.
    is_beside_k3s: bool,
}

/// Runs the command. It succeeds only when the node is Ready, unless the start is skipped.
pub fn run(args: &InstallArgs) -> anyhow::Result<ExitCode> {
    if args.args.iter().any(|argument| argument == "--help" || argument == "-h") {
        let role = if args.args[0] == "agent" { "agent" } else { "server" };
        let binary = std::env::current_exe().context("find this binary")?;
        return Err(coracle_common::child::command(binary).args([role, "--help"]).exec()).context("print the help");
    }
    let nothing_installed = |error: InstallError| anyhow!("{}; nothing was installed", explain(&error));
    let (plan, links) = Plan::make(&args.args).map_err(nothing_installed)?;
    plan.prepare_replication().map_err(|error| anyhow!("{}; Coracle was not installed", explain(&error)))?;
    plan.place_binary().map_err(nothing_installed)?;
    links.keep();
    plan.place_kubectl()?;
    if plan.is_beside_k3s {
        return Err(InstallError::K3sRuns(plan.binary.path.display().to_string()).into());
    }
    k3s::provide_names(&plan)?;
    // They may be in the shell for another purpose.
    for name in plan.settings.variables.keys().filter(|name| name.starts_with("AWS_")) {
        print_line(format_args!("saving {name} for the service"));
    }
    plan.save_tokens()?;
    service::write(&plan)?;
    let data_dir = &plan.effective.data_dir;
    if plan.service.init == Init::None && !super::uninstall::installed_data_dir(None).is_ok_and(|dir| dir == *data_dir)
    {
        print_line(format_args!(
            "commands such as `coracle status` and `coracle uninstall` need CORACLE_DATA_DIR={} in their environment",
            shell_word(&data_dir.to_string_lossy())
        ));
    }
    let mut started = start::run(&plan)?;
    if plan.options.is_quickstart {
        wait::until_ready(&plan, &mut started)?;
        quickstart::run(&plan, &mut started)?;
    } else if plan.options.starts() {
        wait::until_ready(&plan, &mut started)?;
        if plan.service.role == Role::Server {
            print_line(format_args!("the administrator's kubeconfig is {}", plan.effective.kubeconfig.display()));
        }
    }
    Ok(ExitCode::SUCCESS)
}

impl Plan {
    fn make(arguments: &[String]) -> Result<(Plan, k3s::NewLinks), InstallError> {
        if !nix::unistd::geteuid().is_root() {
            return Err(InstallError::NotRoot);
        }
        let schema = Schema::load();
        let options = Options::read(&schema, arguments)?;
        let binary = Binary::choose(&options)?;
        let mut service = Service::choose(&options, &binary)?;
        // The configuration is read through these links.
        let links = if options.is_k3s { k3s::link_directories(binary.directory())? } else { k3s::NewLinks::default() };
        let (saved_role, saved) = saved::read(&schema, &options, &service)?;
        service.role = options.role.or(saved_role).unwrap_or(service.role);
        let saved_data_dir =
            saved_role.map(|role| saved.value(role, "data-dir").map_or_else(|| DATA_DIR.into(), PathBuf::from));
        let mut given = options.given.clone();
        if service.role == Role::Agent {
            if options.is_quickstart {
                return Err(InstallError::QuickstartOfAgent);
            }
            // An agent has no use for them, and they may be set for all machines.
            given.variables.retain(|name, _| name != AGENT_TOKEN && !name.starts_with("AWS_"));
        }
        let mut settings = merge::run(&schema, &options, &given, saved)?;
        let effective = checks::of_settings(&options, &binary.source, &service, &settings)?;
        if options.is_k3s {
            k3s::refuse_data(&effective.data_dir)?;
        }

        let mut take = |name: &str| settings.variables.remove(name).filter(|token| !token.is_empty());
        let token = take(TOKEN);
        let agent_token = take(AGENT_TOKEN).filter(|_| service.role == Role::Server);
        let mut name_file = |flag: &str, name: &str| {
            settings
                .flags
                .extend(schema.flags(&[flag.to_owned(), effective.data_dir.join(name).display().to_string()]));
        };
        // The file that an earlier run wrote does for an upgrade.
        let has_file = has_content(&effective.data_dir.join(TOKEN_FILE)) && !options.unsets("token");
        if token.is_some() || (has_file && !effective.has_token) {
            name_file("--token-file", TOKEN_FILE);
        }
        if agent_token.is_some() {
            name_file("--agent-token-file", AGENT_TOKEN_FILE);
        }

        let is_first_node = effective.has_node && options.starts() && !options.is_k3s && !service.file().is_file();
        let is_beside_k3s = is_first_node && service.init == Init::Systemd && k3s::is_running(&service);
        let plan = Plan { options, binary, service, settings, effective, token, agent_token, is_beside_k3s };
        checks::of_earlier_instance(&plan, saved_data_dir)?;
        if plan.effective.has_node && !plan.is_beside_k3s {
            if plan.options.starts() {
                checks::of_network(&plan.effective.data_dir)?;
            }
            checks::of_machine(&plan)?;
        }
        Ok((plan, links))
    }

    fn prepare_replication(&self) -> Result<(), InstallError> {
        if !self.options.is_on(REPLICATION) {
            return Ok(());
        }
        if !self.effective.has_node {
            print_line(format_args!("warning: ignoring {REPLICATION}, because this machine runs no pods"));
            return Ok(());
        }
        match replication::prepare() {
            Err(error @ InstallError::NoReplication(_)) => checks::refuse(&self.options, error),
            outcome => outcome,
        }
    }

    fn place_binary(&self) -> Result<(), InstallError> {
        if !self.binary.is_current && !self.is_beside_k3s {
            restart::require(self)?;
        }
        self.binary.place()
    }

    /// Installs the kubectl of an air-gap bundle, which install.sh has verified.
    fn place_kubectl(&self) -> Result<(), FileError> {
        let Some(bundled) = self.options.path("INSTALL_CORACLE_KUBECTL") else { return Ok(()) };
        if binary::is_same(&bundled, &self.kubectl())? {
            return Ok(());
        }
        self.create_data_dir()?;
        binary::copy_program(&bundled, &self.kubectl())
    }

    fn save_tokens(&self) -> Result<(), FileError> {
        let data_dir = &self.effective.data_dir;
        let save = |name: &str, token: &str| {
            self.create_data_dir()?;
            restart::write_if_changed(self, &data_dir.join(name), &format!("{token}\n"), 0o600)
        };
        // The next run would use the file again.
        if self.options.unsets("token") {
            files::remove(&data_dir.join(TOKEN_FILE))?;
        }
        // An agent exchanges the server token for the agent token, which a repeated run must not undo.
        if let Some(token) = &self.token
            && !(self.service.role == Role::Agent && saved_token::is_replaced(data_dir, &format!("{token}\n")))
        {
            files::remove(&data_dir.join(saved_token::REPLACED_FILE))?;
            save(TOKEN_FILE, token)?;
        }
        if let Some(token) = &self.agent_token {
            save(AGENT_TOKEN_FILE, token)?;
        }
        Ok(())
    }

    fn create_data_dir(&self) -> Result<(), FileError> {
        private_folder(&self.effective.data_dir).map_err(failed("create", &self.effective.data_dir))
    }

    /// The log, unless systemd keeps it.
    fn log(&self) -> PathBuf {
        self.effective.data_dir.join(self.service.role.name()).join("coracle.log")
    }

    fn kubectl(&self) -> PathBuf {
        self.effective.data_dir.join(kubectl::DIRECTORY).join(kubectl::NAME)
    }

    fn client(&self) -> anyhow::Result<Client> {
        Client::open(&Instance { data_dir: self.effective.data_dir.clone(), config: None })
    }
}

/// Whether a run would be refused, because a package or an image provides the binary and its service.
pub(super) fn is_packaged() -> bool {
    Options::read(&Schema::load(), &[]).is_ok_and(|options| binary::refuse_package(&options).is_err())
}

/// Whether a run starts the service, as opposed to only installing it.
pub(super) fn starts() -> bool {
    Options::read(&Schema::load(), &[]).is_ok_and(|options| options.starts())
}

/// Installs the packages for replicated volumes, and fails if the machine still cannot hold copies.
pub(super) fn prepare_replication() -> anyhow::Result<()> {
    Ok(replication::prepare()?)
}

/// Fails if the disk that `/etc/fstab` names for the data directory is not mounted.
pub(super) fn require_disk(data_dir: &Path) -> anyhow::Result<()> {
    Ok(disk::require_mounted(data_dir)?)
}

fn has_content(path: &Path) -> bool {
    path.metadata().is_ok_and(|file| file.len() > 0)
}

/// The names and texts of systemd's units for a service without arguments, as a migration installs it.
pub(super) fn units(role: Role, binary: &Path, data_dir: &Path) -> Vec<(String, String)> {
    let name = service::name_of(role);
    let definition = Definition { name, role, binary, arguments: &[], data_dir };
    vec![
        (format!("{name}.service"), definition.unit(UNITS.as_ref())),
        (format!("{name}-pods.service"), definition.pods_unit()),
    ]
}

/// The command line that installs the release of `stamp` on another machine, as a service with `arguments`.
/// Without a release URL, it needs a copy of the binary in the working directory.
pub fn command_line(stamp: &Stamp, arguments: &str) -> String {
    let Some(template) = &stamp.url else { return format!("sudo ./coracle install {arguments}") };
    let script = format!("{}/install.sh", template.replace("{version}", &stamp.version).trim_end_matches('/'));
    format!("curl -sfL {} | sudo sh -s - {arguments}", shell_word(&script))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_release_installs_its_own_version_and_a_build_installs_a_copy() {
        let url = Some("https://example.com/v{version}/".to_owned());
        let release = Stamp { version: "0.2.0".to_owned(), url, ..Stamp::default() };
        let expected = "curl -sfL https://example.com/v0.2.0/install.sh | sudo sh -s - agent";
        assert_eq!(command_line(&release, "agent"), expected);
        assert_eq!(command_line(&Stamp::default(), "agent"), "sudo ./coracle install agent");
    }
}
