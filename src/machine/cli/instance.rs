//! Commands such as `status` find their instance where its server does: in the environment, the installed service and the
//! configuration file.

use std::ffi::OsString;
use std::path::PathBuf;

use anyhow::Context;
use clap::parser::ValueSource;
use clap::{ArgMatches, CommandFactory, FromArgMatches};

use super::args::{Cli, Command};
use super::uninstall;
use crate::configuration::CONFIG;
use crate::configuration::sources::{find_flag, variable, variable_of};
use crate::configuration::value::{self, Origin, Value};
use crate::configuration::{self, process_environment};

/// Flags of the server that other commands have, too.
const SHARED: [&str; 7] = [
    "config",
    "data-dir",
    "disable-default-registry-endpoint",
    "image-credential-provider-bin-dir",
    "image-credential-provider-config",
    "private-registry",
    "resolv-conf",
];

/// Which instance a caller means, as far as it says.
pub struct Lookup {
    config: Option<PathBuf>,
    data_dir: Option<PathBuf>,
    /// Whether the command line has `--config` or `--data-dir`.
    pub is_typed: bool,
}

/// A command line.
pub struct Parsed {
    pub command: Command,
    /// The command and its subcommands, such as `volume ls`.
    pub name: String,
    /// The instance as the user has named it. The `--data-dir` in `command` may also come from the configuration.
    pub lookup: Lookup,
}

impl Lookup {
    /// From the flags `--config` and `--data-dir`, else from their variables.
    pub fn new(config: Option<PathBuf>, data_dir: Option<PathBuf>) -> Lookup {
        let path = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
        Lookup {
            config: config.or_else(|| path("CORACLE_CONFIG_FILE")),
            data_dir: data_dir.or_else(|| path("CORACLE_DATA_DIR")),
            is_typed: false,
        }
    }

    /// Whether a flag or a variable names the instance. `CORACLE_CONFIG_FILE=/dev/null` only turns the configuration off.
    pub fn is_named(&self) -> bool {
        self.is_typed || self.data_dir.is_some() || self.config.as_ref().is_some_and(|file| file.is_file())
    }

    /// For the instance of a command. The service's settings apply only to the installed one.
    pub fn of(instance: &super::client::Instance) -> Lookup {
        let is_installed = Lookup::new(None, None).data_dir().is_ok_and(|dir| dir == instance.data_dir);
        Lookup::new(instance.config.clone(), (!is_installed).then(|| instance.data_dir.clone()))
    }

    /// As [`Lookup::setting`], by the flag's name.
    ///
    /// # Errors
    /// The configuration cannot be read.
    pub fn text(&self, name: &str) -> anyhow::Result<Option<String>> {
        Ok(server_flag(name).map(|flag| self.setting(&flag)).transpose()?.flatten().map(|value| value.text))
    }

    /// The same for a flag with a default.
    ///
    /// # Errors
    /// The configuration cannot be read.
    pub fn text_or_default(&self, name: &str) -> anyhow::Result<String> {
        let default = || Some(server_flag(name)?.get_default_values().first()?.to_str()?.to_owned());
        self.text(name)?.or_else(default).with_context(|| format!("--{name} has no default"))
    }

    /// The instance's data folder.
    ///
    /// # Errors
    /// The configuration cannot be read: a guess could reach another instance.
    pub fn data_dir(&self) -> anyhow::Result<PathBuf> {
        let configured = || uninstall::installed_data_dir(self.config.clone());
        let sudo = if nix::unistd::geteuid().is_root() { "" } else { "use sudo, or " };
        let found = self.data_dir.clone().map_or_else(configured, Ok);
        found.with_context(|| format!("find the data directory ({sudo}specify it with --data-dir)"))
    }

    /// The value of another flag of its server.
    ///
    /// # Errors
    /// The configuration cannot be read.
    pub fn setting(&self, flag: &clap::Arg) -> anyhow::Result<Option<Value>> {
        let (name, variable) = (flag.get_long().unwrap_or_default(), variable(flag).unwrap_or_default());
        let from_service = |name: &str, short, variable: &str| self.installed(name, short, variable);
        let aliases = flag.get_all_aliases().unwrap_or_default().into_iter().map(|alias| (alias, variable_of(alias)));
        for (key, variable) in [(name, variable)].into_iter().chain(aliases) {
            let given = process_environment(&variable).filter(|text| !text.is_empty());
            if let Some(text) = given.or_else(|| from_service(key, flag.get_short(), &variable)) {
                return Ok(Some(Value::new(name, &text, Origin::Variable(variable))));
            }
        }
        let named =
            self.config.clone().or_else(|| from_service("config", Some('c'), "CORACLE_CONFIG_FILE").map(PathBuf::from));
        let files = configuration::read_file(
            named.as_deref().unwrap_or(CONFIG.as_ref()),
            named.is_some(),
            configuration::file::Syntax::Lenient,
        )?;
        Ok(files.value(name)?.cloned())
    }

    /// A variable in the environment of the installed service.
    pub fn of_service(&self, variable: &str) -> Option<String> {
        self.installed(variable, None, variable)
    }

    fn installed(&self, name: &str, short: Option<char>, variable: &str) -> Option<String> {
        let is_installed = self.config.is_none() && self.data_dir.is_none();
        is_installed.then(|| uninstall::installed_setting(name, short, variable)).flatten()
    }

    /// Where its server writes the kubeconfig for users.
    ///
    /// # Errors
    /// The configuration cannot be read.
    pub fn kubeconfig(&self) -> anyhow::Result<PathBuf> {
        Ok(self.text("write-kubeconfig")?.map_or_else(|| crate::configuration::KUBECONFIG.into(), PathBuf::from))
    }
}

/// Parses the command line of any command but `server` and `agent`, with what its server's configuration adds.
///
/// # Errors
/// A [`clap::Error`], or the configuration cannot be read.
pub fn parse(mut arguments: Vec<OsString>) -> anyhow::Result<Parsed> {
    let mut cli = without_variables(Cli::command());
    let matches = match cli.try_get_matches_from_mut(&arguments) {
        Ok(matches) => matches,
        // Help names the variables.
        Err(error) if !error.use_stderr() => {
            return Err(Cli::command().try_get_matches_from(&arguments).err().unwrap_or(error).into());
        }
        Err(error) => return Err(error.into()),
    };
    let (mut command, mut chosen) = (&cli, &matches);
    let mut names = Vec::new();
    while let Some((inner, inner_matches)) =
        chosen.subcommand().and_then(|(name, all)| Some((command.find_subcommand(name)?, all)))
    {
        (command, chosen) = (inner, inner_matches);
        names.push(command.get_name());
    }
    let name = names.join(" ");
    for warning in super::duration::warnings(command, chosen) {
        super::terminal::print_error(format_args!("warning: {warning}"));
    }
    let is_typed = |id: &str| chosen.value_source(id) == Some(ValueSource::CommandLine);
    let shared = || command.get_arguments().filter(|flag| flag.get_long().is_some_and(|name| SHARED.contains(&name)));
    let typed = |name: &str| {
        let id = shared().find(|flag| flag.get_long() == Some(name))?.get_id().as_str();
        path_of(chosen, id).filter(|_| is_typed(id))
    };
    let mut lookup = Lookup::new(typed("config"), typed("data-dir"));
    lookup.is_typed = typed("config").is_some() || typed("data-dir").is_some();
    let takes_kubeconfig = match Cli::from_arg_matches(&matches)?.command {
        Command::Images(images) => images.command.uses_cluster(),
        command => matches!(command, Command::Dashboard(_) | Command::DeletedPods(_) | Command::Status(_)),
    };
    let may_lack_instance = takes_kubeconfig && !nix::unistd::geteuid().is_root();
    let mut added: Vec<OsString> = Vec::new();
    // `uninstall` must know what was named and what was found.
    for flag in shared().filter(|flag| !is_typed(flag.get_id().as_str()) && command.get_name() != "uninstall") {
        match flag.get_long() {
            Some("config") => {}
            // The configuration of this machine may be closed to a user who names a cluster.
            Some("data-dir") if path_of(chosen, "kubeconfig").is_some() => {}
            Some("data-dir") if may_lack_instance && lookup.data_dir().is_err() => {}
            Some("data-dir") => added.extend(["--data-dir".into(), lookup.data_dir()?.into()]),
            _ => {
                let values =
                    lookup.setting(flag)?.map(|value| value.for_flag(flag)).transpose().map_err(anyhow::Error::msg)?;
                added.extend(
                    values.iter().flatten().flat_map(|value| value::arguments(flag, value)).map(OsString::from),
                );
            }
        }
    }
    let end = arguments.iter().position(|argument| argument == "--").unwrap_or(arguments.len());
    arguments.splice(end..end, added);
    Ok(Parsed { command: Cli::from_arg_matches(&cli.try_get_matches_from(arguments)?)?.command, name, lookup })
}

fn server_flag(name: &str) -> Option<clap::Arg> {
    find_flag(Cli::command().find_subcommand("server")?, name).cloned()
}

fn path_of(matches: &ArgMatches, id: &str) -> Option<PathBuf> {
    matches.try_get_one::<PathBuf>(id).ok().flatten().cloned()
}

/// The variables of shared flags are read by [`Lookup`], to which an empty one is not set.
fn without_variables(command: clap::Command) -> clap::Command {
    if command.get_name() == "uninstall" {
        return command;
    }
    let is_shared = |flag: &clap::Arg| flag.get_long().is_some_and(|name| SHARED.contains(&name));
    command.mut_args(|flag| if is_shared(&flag) { flag.env(None) } else { flag }).mut_subcommands(without_variables)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::images::args::ImagesCommand;

    #[test]
    fn commands_take_their_instance_from_the_configuration() {
        let dir = tempfile::tempdir().unwrap();
        let config = dir.path().join("config.yaml");
        std::fs::write(
            &config,
            "d: /configured\nprivate-registry: /mirrors.yaml\ndisable-default-registry-endpoint: yes\n",
        )
        .unwrap();
        let command = |line: &str| {
            let line = line.replace("FILE", config.to_str().unwrap());
            parse(["coracle"].into_iter().chain(line.split(' ')).map(OsString::from).collect()).map(|cli| cli.command)
        };
        for line in ["status -c FILE", "token --config FILE list", "snapshot save -c FILE", "member list -c FILE"] {
            let parsed = format!("{:?}", command(line).unwrap());
            assert!(parsed.contains("data_dir: \"/configured\""), "{parsed}");
        }
        assert!(format!("{:?}", command("snapshot -d /typed ls -c FILE").unwrap()).contains("data_dir: \"/typed\""));
        let Command::Images(images) = command("images pull -c FILE -- app").unwrap() else { panic!() };
        let ImagesCommand::Pull(pull) = images.command else { panic!() };
        assert_eq!(
            (images.instance.data_dir, pull.registries.private_registry),
            ("/configured".into(), "/mirrors.yaml".into())
        );
        assert!(pull.registries.disable_default_registry_endpoint && pull.images == ["app"]);
        std::fs::write(&config, "tls-san: [a\n\tdebug true\n data-dir: /configured\n").unwrap();
        assert!(format!("{:?}", command("snapshot ls -c FILE").unwrap()).contains("data_dir: \"/configured\""));
        std::fs::write(&config, "data-dir: [").unwrap();
        assert!(command("status -c FILE").is_err() && command("status -c FILE -d /typed").is_ok());
    }
}
