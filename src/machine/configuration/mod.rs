//! What a server or an agent is started with. The command line wins over the environment, that over the drop-ins, and those over the
//! configuration file; a list is replaced as a whole, except for the flags of components.
//!
//! | file | what it holds |
//! | --- | --- |
//! | [`flags`] | the schema of all sources, and the checks that turn flags into settings |
//! | [`value`] | a value, where it was given, and the forms that flags accept |
//! | [`sources`] | the command line and the environment |
//! | [`mod@file`] | the configuration file and its drop-ins |
//! | [`k3s`] | what the flags and keys of k3s mean here |
//! | `translate` | settings of k3s and of upstream's components become our flags |
//! | `doubts` | settings that probably do not do what their author meant |
//! | [`named_files`] | the files that `show-config` reads although a start does not need them |
//! | [`of_k3s`] | the settings of a k3s that is migrated |
//! | `secrecy` | which settings are secret |
//! | [`exposure`] | keeps secret settings from the machine's other users |
//! | `recorded` | the settings for a recovery point |
//! | `listing` | the settings with their sources, without secrets |

pub mod doubts;
pub mod exposure;
pub mod file;
pub mod flags;
pub mod k3s;
mod listing;
pub mod named_files;
pub mod of_k3s;
mod recorded;
pub(crate) mod secrecy;
pub mod sources;
mod translate;
pub mod value;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{anyhow, bail};
use clap::{CommandFactory, FromArgMatches};
use coracle_apimachinery::error_chain::explain;
use coracle_common::findings::{Code, Finding, Findings};
use coracle_node::DATA_DIR;

use self::file::Syntax;
use self::flags::node::NodeArgs;
use self::flags::{Start, agent, node_identity, s3, settings};
use self::k3s::{Class, keys};
use self::sources::{Environment, find_flag};
use self::translate::{Fault, Translation};
use self::value::{Layer, Origin, Value};

/// Where the configuration file is looked for.
pub const CONFIG: &str = "/etc/coracle/config.yaml";
/// Where the administrator's kubeconfig is written.
pub const KUBECONFIG: &str = "/etc/coracle/coracle.yaml";
/// The certificate and key of an agent, in its data folder.
pub(crate) const AGENT_CERTIFICATE: &str = "agent/client.pem";

/// Flags that a machine can do without. A bad value stops a first start; on a member of a cluster it is a finding, so that a
/// configuration that once started the machine always does.
const DISPENSABLE: &[&str] = &[
    "airgap-extra-registry",
    "alsologtostderr",
    "api-audiences",
    "default-not-ready-toleration-seconds",
    "default-unreachable-toleration-seconds",
    "etcd-expose-metrics",
    "event-ttl",
    "eviction-max-pod-grace-period",
    "eviction-minimum-reclaim",
    "eviction-pressure-transition-period",
    "eviction-soft",
    "eviction-soft-grace-period",
    "image-maximum-gc-age",
    "kube-reserved",
    "lb-server-port",
    "log-format",
    "max-container-restart-period",
    "memory-swap",
    "minimum-image-ttl-duration",
    "node-label",
    "node-monitor-grace-period",
    "node-monitor-period",
    "node-startup-grace-period",
    "pod-max-pids",
    "provider-id",
    "service-account-extend-token-expiration",
    "service-account-issuer",
    "service-account-jwks-uri",
    "service-account-max-token-expiration",
    "service-proxy-metrics-address",
    "shutdown-grace-period",
    "shutdown-grace-period-critical-pods",
    "single-process-oom-kill",
    "snapshot-name",
    "system-default-registry",
    "system-reserved",
    "terminated-pod-gc-threshold",
    "with-node-id",
    "write-kubeconfig-group",
    "write-kubeconfig-mode",
    "write-kubeconfig-name",
];

/// Which command is configured.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Role {
    Server,
    Agent,
}

impl Role {
    /// The name of its command.
    pub fn name(self) -> &'static str {
        match self {
            Role::Server => "server",
            Role::Agent => "agent",
        }
    }
}

/// Why a setting has no effect.
#[derive(Debug, Clone)]
pub struct Note {
    pub class: Class,
    /// The setting and where it was given.
    pub place: String,
    pub reason: String,
}

/// This argument requests the help or the version, which the command line prints.
#[derive(Debug, thiserror::Error)]
#[error("{0} is not a setting")]
pub struct HelpRequest(pub String);

/// The settings to start with.
pub enum Checked {
    Server(Box<coracle_server::Settings>),
    Agent(Box<coracle_node::Settings>),
}

/// All sources, merged and translated.
#[derive(Debug, Clone)]
pub struct Configuration {
    role: Role,
    pub(crate) flags: Layer,
    /// Whether the data folder belongs to a cluster already.
    is_member: bool,
    /// The settings without effect.
    pub notes: BTreeMap<String, Note>,
    /// Bad values that were left out.
    pub dropped: Vec<String>,
    /// Likely mistakes that do not prevent the start.
    doubts: Vec<String>,
}

impl Configuration {
    /// Reads all sources. `arguments` are those behind the name of the command.
    ///
    /// # Errors
    /// A [`HelpRequest`], or a [`clap::Error`] for an unknown flag; else every bad key and value in one message.
    pub fn load(role: Role, arguments: &[String], environment: Environment<'_>) -> anyhow::Result<Configuration> {
        let cli = Start::command();
        let (command, server) = (subcommand(&cli, role)?, subcommand(&cli, Role::Server)?);
        let mut of_k3s = sources::k3s_environment(command, environment);
        let mut given = if k3s::replaces_k3s() { std::mem::take(&mut of_k3s) } else { Layer::new() };
        given.extend(sources::environment(command, environment));
        given.extend(sources::command_line(command, arguments).map_err(|argument| usage(role, &argument))?);
        let named = last_path(&given, "config");
        let mut files =
            file::read(server, named.as_deref().unwrap_or(CONFIG.as_ref()), named.is_some(), Syntax::Strict)
                .map_err(|error| anyhow!("read configuration {error}"))?;
        let mut translation = Translation::new(role, command, server);
        if let Some(value) = files.settings.remove("config").and_then(|mut values| values.pop()) {
            translation.note(&value, Class::Moot, "a configuration file cannot refer to another one");
        }
        let mut settings = files.settings;
        let strongest = if given.contains_key("data-dir") { &given } else { &settings };
        let data_dir = last_path(strongest, "data-dir").unwrap_or_else(|| DATA_DIR.into());
        for (name, values) in given {
            // As in k3s: one flag of a component must not cancel the others, such as its audit log.
            let is_added = name.ends_with("-arg");
            let known = settings.entry(name).or_default();
            known.retain(|_| is_added);
            known.extend(values);
        }
        for value in of_k3s.values().flatten().filter(|value| !settings.contains_key(&value.key)) {
            translation.note(value, Class::Unsupported, "the variable must begin with CORACLE_ instead of K3S_");
        }
        translation.run(&settings, &data_dir);
        let is_member = is_member(&data_dir);
        let (mut faults, mut dropped) = (Vec::new(), Vec::new());
        let of_files =
            files.faults.into_iter().map(|(key, text)| Fault { flag: keys::find(&key).is_none().then_some(key), text });
        for fault in of_files.chain(std::mem::take(&mut translation.faults)) {
            let is_dispensable =
                fault.flag.as_deref().is_none_or(|flag| DISPENSABLE.contains(&flag) || flag.starts_with(s3::PREFIX));
            if is_member && is_dispensable { dropped.push(fault.text) } else { faults.push(fault.text) }
        }
        let misleading = translation.notes.values().filter(|note| note.class == Class::Misleading && !is_member);
        faults.extend(misleading.map(|note| format!("{}: not supported: {}; remove it", note.place, note.reason)));
        let mut doubts = Vec::new();
        let mut found = doubts::find(server, &translation.flags, &files.replaced, environment);
        if role == Role::Server {
            found.extend(doubts::of_join_token(&translation.flags));
        }
        doubts::add_slips(&mut found, files.slips);
        for doubt in found {
            if doubt.is_certain && !is_member { faults.push(doubt.text) } else { doubts.push(doubt.text) }
        }
        if !faults.is_empty() {
            bail!("invalid configuration:\n  {}", faults.join("\n  "));
        }
        if let Some(value) = translation.flags.get("with-node-id").and_then(|values| values.last()).cloned()
            && value.text == "true"
            && is_member
            && node_identity::read_id(&data_dir).is_none()
        {
            translation.note(&value, Class::Moot, "this node has joined without an ID and keeps its name");
        }
        let text =
            |name: &str| translation.flags.get(name).and_then(|values| values.last()).map(|value| value.text.trim());
        let uses_s3 = text(s3::PREFIX) == Some("true")
            || text("backup-to").is_some_and(|place| place.starts_with("s3://"))
            || text("volume-backup").is_some_and(|place| place.eq_ignore_ascii_case("s3") || place == "true");
        if !uses_s3 {
            let unused = translation.flags.iter().filter(|(name, _)| name.starts_with(&format!("{}-", s3::PREFIX)));
            for value in unused.filter_map(|(_, values)| values.last().cloned()).collect::<Vec<_>>() {
                translation.note(&value, Class::Moot, "without snapshot-s3, only `coracle snapshot --s3` uses it");
            }
        }
        Ok(Configuration { role, flags: translation.flags, is_member, notes: translation.notes, dropped, doubts })
    }

    /// Whether the data folder belongs to a cluster already.
    pub fn is_member(&self) -> bool {
        self.is_member
    }

    /// The value of a flag that was given.
    pub fn value(&self, name: &str) -> Option<&Value> {
        self.flags.get(name)?.last()
    }

    /// The flags of the command.
    fn parse(&self) -> anyhow::Result<Start> {
        let without_variables = |command: clap::Command| command.mut_args(|flag| flag.env(None));
        let cli = Start::command().mut_subcommand(self.role.name(), without_variables);
        let command = subcommand(&cli, self.role)?;
        let mut arguments = vec!["coracle".to_owned(), self.role.name().to_owned()];
        for (name, values) in &self.flags {
            let Some(flag) = find_flag(command, name) else { continue };
            arguments.extend(values.iter().flat_map(|value| value::arguments(flag, value)));
        }
        Ok(Start::from_arg_matches(&cli.try_get_matches_from(arguments)?)?)
    }

    /// The flags that servers and agents share, not yet checked.
    ///
    /// # Errors
    /// A flag on the command line has a value of the wrong type.
    pub fn node_args(&self) -> anyhow::Result<NodeArgs> {
        match self.parse()? {
            Start::Server(args) => Ok(args.node),
            Start::Agent(args) => Ok(*args),
        }
    }

    /// Checks all settings; nothing is written.
    ///
    /// # Errors
    /// Every fault in one message.
    pub fn check(&mut self) -> anyhow::Result<Checked> {
        loop {
            let checked = match self.parse()? {
                Start::Server(args) => settings::check(*args).map(|all| Checked::Server(Box::new(all))),
                Start::Agent(args) => agent::check(*args).map(|all| Checked::Agent(Box::new(all))),
            };
            match checked {
                Err(error) if self.is_member && self.drop_dispensable(&explain(error.as_ref())) => {}
                Ok(Checked::Server(settings)) if !self.is_member && settings.restore_path.is_none() => {
                    coracle_server::open::join_secrets(&settings).map_err(|error| self.locate(&error))?;
                    // A member starts with invalid S3 settings, and `coracle status` reports them.
                    settings.snapshots.s3.check().map_err(|error| self.locate(&error))?;
                    coracle_server::volumes::check(&settings).map_err(|error| self.locate(&error))?;
                    return Ok(Checked::Server(settings));
                }
                checked => return checked.map_err(|error| self.locate(&error)),
            }
        }
    }

    /// Leaves out one dispensable value that `message` complains about; returns whether there was one.
    fn drop_dispensable(&mut self, message: &str) -> bool {
        let found = message.lines().find_map(|line| {
            let (name, index) = self.subject(line)?;
            if !DISPENSABLE.contains(&name) && !self.flags.get(name)?.get(index)?.is_dispensable {
                return None;
            }
            Some((name, index, self.locate_line(line.trim_start())))
        });
        let Some((name, index, text)) = found else { return false };
        self.dropped.push(text);
        self.flags.get_mut(name).map(|values| values.remove(index)).is_some()
    }

    /// The flag that a line of a message begins with, and which of its values the line is about.
    fn subject<'a>(&self, line: &'a str) -> Option<(&'a str, usize)> {
        let name = line.trim_start().strip_prefix("--")?.split([' ', ':', '=']).next()?;
        let values = self.flags.get(name)?;
        let quoted = values.iter().position(|value| line.contains(&format!("{:?}", value.text)));
        Some((name, quoted.or(values.len().checked_sub(1))?))
    }

    fn locate_line(&self, line: &str) -> String {
        let value = self.subject(line).and_then(|(name, index)| Some((name, self.flags.get(name)?.get(index)?)));
        match value {
            Some((name, value)) if value.origin != Origin::CommandLine => {
                line.replacen(&format!("--{name}"), &value.place(), 1)
            }
            _ => line.to_owned(),
        }
    }

    /// Rewrites an error that names flags, so that it names the file and line or the variable that set them.
    pub fn locate(&self, error: &anyhow::Error) -> anyhow::Error {
        anyhow!(explain(error.as_ref()).lines().map(|line| self.locate_line(line)).collect::<Vec<_>>().join("\n"))
    }

    /// Logs the moot settings, and records the others without effect as findings.
    pub fn report(&self, findings: &Findings) {
        for (setting, Note { class, place, reason }) in &self.notes {
            if *class == Class::Moot {
                tracing::info!(setting, reason, "a setting has no effect");
            } else {
                let finding =
                    Finding::new(format!("{place} is not supported: {reason}"), "remove the setting and restart");
                findings.set_for(Code::SettingUnsupported, setting, Some(finding));
            }
        }
        for (index, fault) in self.dropped.iter().enumerate() {
            let finding = Finding::new(format!("a setting is ignored: {fault}"), "correct or remove it and restart");
            findings.set_for(Code::SettingIgnored, index, Some(finding));
        }
        for (index, doubt) in self.doubts.iter().enumerate() {
            let remedy = "correct it and restart; if a path changes, move the files at the old path first";
            findings.set_for(Code::SettingDoubtful, index, Some(Finding::new(doubt.clone(), remedy)));
        }
    }
}

/// The data folder that a file or its drop-ins name.
///
/// # Errors
/// They cannot be read, or the value is no path.
pub fn data_dir(path: &Path, is_named: bool, syntax: Syntax) -> anyhow::Result<Option<PathBuf>> {
    Ok(read_file(path, is_named, syntax)?.value("data-dir")?.map(|value| PathBuf::from(&value.text)))
}

/// The data folder of a start whose other settings may be invalid.
pub fn intended_data_dir(role: Role, arguments: &[String]) -> Option<PathBuf> {
    let cli = Start::command();
    let command = subcommand(&cli, role).ok()?;
    let mut given = sources::environment(command, &process_environment);
    given.extend(sources::command_line(command, arguments).ok()?);
    let in_file = || match last_path(&given, "config") {
        Some(path) => Some(data_dir(&path, true, Syntax::Lenient).ok()?.unwrap_or_else(|| DATA_DIR.into())),
        None => {
            Some(data_dir(CONFIG.as_ref(), false, Syntax::Lenient).ok().flatten().unwrap_or_else(|| DATA_DIR.into()))
        }
    };
    last_path(&given, "data-dir").or_else(in_file)
}

/// The value of one flag of a start whose other settings may be invalid.
pub fn intended_value(role: Role, arguments: &[String], environment: Environment<'_>, name: &str) -> Option<String> {
    let cli = Start::command();
    let given = sources::lenient(subcommand(&cli, role).ok()?, arguments, environment);
    let in_file = || {
        let path = last_path(&given, "config").unwrap_or_else(|| CONFIG.into());
        read_file(&path, false, Syntax::Lenient).ok()?.settings.remove(name)?.pop()
    };
    given.get(name).and_then(|values| values.last().cloned()).or_else(in_file).map(|value| value.text)
}

/// A configuration file with its drop-ins, for commands that need single keys.
///
/// # Errors
/// They cannot be read.
pub fn read_file(path: &Path, is_named: bool, syntax: Syntax) -> anyhow::Result<file::Files> {
    let cli = Start::command();
    file::read(subcommand(&cli, Role::Server)?, path, is_named, syntax)
        .map_err(|error| anyhow!("read configuration {error}"))
}

/// Whether an argument is a whole name behind one hyphen, as `-debug` and `-disable=x` are, and no letter with its value.
pub fn is_long_flag(argument: &str) -> bool {
    let name = argument.trim_start_matches('-').split('=').next().unwrap_or_default();
    let is_ours = || subcommand(&Start::command(), Role::Server).is_ok_and(|server| find_flag(server, name).is_some());
    name.len() > 1 && (keys::find(name).is_some() || is_ours())
}

/// The environment of this process.
pub fn process_environment(name: &str) -> Option<String> {
    std::env::var_os(name).map(|value| value.to_string_lossy().into_owned())
}

fn subcommand(cli: &clap::Command, role: Role) -> anyhow::Result<&clap::Command> {
    cli.find_subcommand(role.name()).ok_or_else(|| anyhow!("there is no command {}", role.name()))
}

fn last_path(layer: &Layer, name: &str) -> Option<PathBuf> {
    layer.get(name)?.last().filter(|value| !value.text.is_empty()).map(|value| PathBuf::from(&value.text))
}

/// What the parser of the command line has to say about an argument: help, the version, or an error with a suggestion.
fn usage(role: Role, argument: &str) -> anyhow::Error {
    let name = argument.trim_start_matches('-');
    match Start::command().try_get_matches_from(["coracle", role.name(), argument]) {
        Err(error) if keys::find(name).is_none() || !argument.starts_with('-') => {
            if error.use_stderr() {
                error.into()
            } else {
                HelpRequest(argument.to_owned()).into()
            }
        }
        _ => anyhow!("{argument}: expected a flag with its value; see `coracle {} --help`", role.name()),
    }
}

pub(crate) fn is_member(data_dir: &Path) -> bool {
    let server = [coracle_server::settings::db(data_dir).join("wal"), coracle_auth::pki::record::cache_path(data_dir)];
    server.iter().any(|path| path.exists()) || data_dir.join(AGENT_CERTIFICATE).exists()
}

/// Whether the folder is an agent's.
pub(crate) fn is_agent(data_dir: &Path) -> bool {
    let is_server = coracle_server::admin_kubeconfig(data_dir).exists()
        || coracle_server::settings::db(data_dir).join("wal").exists();
    !is_server && ["agent/servers.json", "agent/client.pem"].iter().any(|name| data_dir.join(name).exists())
}

#[cfg(test)]
mod tests;
