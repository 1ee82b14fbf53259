//! The flags and variables of a service, as the user has spelled them.

use std::collections::BTreeMap;

use clap::{Arg, ArgAction, CommandFactory};

use super::error::InstallError;
use super::quoting;
use crate::configuration::flags::Start;
use crate::configuration::k3s::{Meaning, keys};
use crate::configuration::secrecy::{self, Secrecy};
use crate::configuration::sources::{self, find_flag};
use crate::configuration::value::may_be_empty;
use crate::configuration::{self, Configuration, Role};

/// Variables that the service reads, beside its own and those of [`Configuration::reads_variable`].
const OTHER_VARIABLES: [&str; 3] =
    ["AWS_EC2_METADATA_SERVICE_ENDPOINT", "CONTAINERD_ALL_PROXY", "CONTAINERD_all_proxy"];

/// The name and the key of a word that belongs to no flag.
pub const STRAY: &str = "stray-argument";

/// The flags of a server, which include those of an agent.
pub struct Schema(clap::Command);

/// One flag with its value. It may be invalid, because an installation without a start only warns about that.
#[derive(Clone)]
pub struct Flag {
    /// As [`Schema::key`]. Each flag of a component has its own, such as `kubelet-arg:max-pods`.
    pub key: String,
    pub words: Vec<String>,
    name: String,
    value: Option<String>,
}

#[derive(Clone, Default)]
pub struct Settings {
    pub flags: Vec<Flag>,
    pub variables: BTreeMap<String, String>,
    /// The names and lines of variables that were added by hand, such as `PATH`. They are only copied.
    pub foreign: Vec<(String, String)>,
    /// The names of the flags that have become variables.
    pub moved: Vec<String>,
}

impl Schema {
    pub fn load() -> Schema {
        Schema(Start::command().find_subcommand(Role::Server.name()).cloned().unwrap_or_default())
    }

    /// One name for all spellings of a setting: its flag, its letter, its name in k3s and its variable.
    fn name(&self, spelling: &str) -> String {
        let typed = spelling.split('=').next().unwrap_or_default().trim_start_matches('-');
        let typed = typed.to_ascii_lowercase().replace('_', "-");
        // This variable is not that of `--log`.
        if typed == "coracle-log" {
            return "log-filter".to_owned();
        }
        let typed = typed.strip_prefix("coracle-").unwrap_or(&typed);
        let variable = Some(sources::variable_of(typed));
        let flag =
            find_flag(&self.0, typed).or_else(|| self.0.get_arguments().find(|it| sources::variable(it) == variable));
        match (flag.and_then(Arg::get_long), keys::find(typed).map(|key| key.row.meaning("any"))) {
            (Some(name), _) | (None, Some(Meaning::Flag(name))) => name.to_owned(),
            _ => typed.to_owned(),
        }
    }

    /// Settings with the same key replace each other. A token and its file have the same.
    pub fn key(&self, spelling: &str) -> String {
        let name = self.name(spelling);
        name.strip_suffix("-file").filter(|secret| secret.ends_with("token")).unwrap_or(&name).to_owned()
    }

    /// The variable that can take the place of a flag whose value is secret, or is one URL with credentials.
    fn variable_of_secret(&self, flag: &Flag) -> Option<String> {
        let definition = find_flag(&self.0, &flag.name)?;
        let has_credentials = matches!(definition.get_action(), ArgAction::Set)
            && flag.value.as_ref().is_some_and(|value| !secrecy::in_value(value).is_empty());
        sources::variable(definition).filter(|_| has_credentials || secrecy::of(&flag.name) == Secrecy::Secret)
    }

    /// Divides a command line into its flags.
    pub fn flags(&self, mut words: &[String]) -> Vec<Flag> {
        let mut flags = Vec::new();
        while let Some(first) = words.first() {
            let read = |count: usize| {
                let (name, mut values) = sources::command_line(&self.0, words.get(..count)?).ok()?.pop_first()?;
                Some((count, name, values.pop().map(|value| value.text)))
            };
            let is_word = |word: &&String| !word.starts_with('-');
            let found = match words.get(1).filter(is_word) {
                Some(_) => read(2).or_else(|| read(1)),
                None => read(1).or_else(|| read(2)),
            };
            let (count, name, value) = match found {
                Some(found) => found,
                None if is_word(&first) => (1, STRAY.to_owned(), None),
                None => (1 + words[1..].iter().take_while(is_word).count(), first.clone(), None),
            };
            let (own, rest) = words.split_at(count);
            let mut key = self.key(&name);
            if let Some(value) = value.as_ref().filter(|_| key.ends_with("-arg")) {
                key = format!(
                    "{key}:{}",
                    value.trim_start_matches('-').split(['+', '=', ' ']).next().unwrap_or_default()
                );
            }
            flags.push(Flag { key, words: own.to_vec(), name: self.name(&name), value });
            words = rest;
        }
        flags
    }
}

impl Flag {
    /// How a message names it. It never includes the value, which a flag with one hyphen may have attached.
    fn spelling(&self) -> String {
        let typed = self.words[0].split('=').next().unwrap_or_default();
        if self.key == STRAY {
            return "that belongs to no flag".to_owned();
        }
        if typed.starts_with("--") || typed.len() == 2 {
            return typed.escape_default().to_string();
        }
        format!("--{}", self.name.escape_default())
    }

    /// Whether it names a file that the installer wrote for a token, and that is gone or has moved with the data directory.
    pub fn names_lost_token(&self) -> bool {
        let path = self.value.as_deref().map(std::path::Path::new);
        let is_lost = |path: &std::path::Path| path.ends_with(super::TOKEN_FILE) && !super::has_content(path);
        self.name == "token-file" && path.is_some_and(is_lost)
    }
}

impl Settings {
    /// The settings of this run. An empty variable is not set, except where that has a meaning.
    pub fn given(
        schema: &Schema,
        arguments: &[String],
        environment: &BTreeMap<String, String>,
    ) -> Result<Settings, InstallError> {
        let mut settings = Settings { flags: schema.flags(arguments), ..Settings::default() };
        for flag in &settings.flags {
            // It would end the line of a service's file, and the rest would be a directive.
            if flag.words.concat().contains(['\n', '\r']) {
                return Err(InstallError::LineBreak(format!("the argument {}", flag.spelling())));
            }
            if flag.value.is_none() && schema.variable_of_secret(flag).is_some() {
                return Err(InstallError::MissingValue(flag.spelling()));
            }
        }
        settings.variables = environment.clone();
        settings
            .variables
            .retain(|name, value| is_for_service(name) && (!value.is_empty() || may_be_empty(&schema.key(name))));
        settings.hide_secrets(schema);
        if settings.variables.contains_key(super::TOKEN) && settings.flags.iter().any(|flag| flag.key == "token") {
            return Err(InstallError::TwoTokens);
        }
        Ok(settings)
    }

    /// Turns secret flags into variables. Every user can read the arguments of a service, but not its environment.
    pub fn hide_secrets(&mut self, schema: &Schema) {
        self.flags.retain(|flag| {
            let (Some(variable), Some(value)) = (schema.variable_of_secret(flag), &flag.value) else {
                return true;
            };
            // An empty flag hides the value in the configuration file, but an empty token must not replace a saved one.
            if value.is_empty() {
                return !["token", "agent-token"].contains(&flag.key.as_str());
            }
            self.variables.retain(|name, _| schema.key(name) != flag.key);
            self.variables.insert(variable, value.clone());
            self.moved.push(flag.name.clone());
            false
        });
    }

    pub fn keys(&self, schema: &Schema) -> Vec<String> {
        let variables = self.variables.keys().chain(self.foreign.iter().map(|(name, _)| name));
        self.flags.iter().map(|flag| flag.key.clone()).chain(variables.map(|name| schema.key(name))).collect()
    }

    pub fn arguments(&self) -> Vec<String> {
        self.flags.iter().flat_map(|flag| flag.words.clone()).collect()
    }

    /// The value of a setting, also from the configuration file, even if other settings are invalid.
    pub fn value(&self, role: Role, name: &str) -> Option<String> {
        let value =
            configuration::intended_value(role, &self.arguments(), &|name| self.variables.get(name).cloned(), name);
        value.filter(|value| !value.is_empty())
    }

    /// The variables as systemd's `EnvironmentFile` and a shell read them.
    pub fn environment_file(&self) -> String {
        let own = self.variables.iter().map(|(name, value)| quoting::assignment(name, value));
        Vec::from_iter(own.chain(self.foreign.iter().map(|(_, line)| line.clone()))).join("\n") + "\n"
    }
}

/// Whether the installer saves this variable for the service.
pub fn is_for_service(name: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_uppercase() || byte.is_ascii_digit() || byte == b'_';
    (name.starts_with("CORACLE_") && name.bytes().all(is_plain))
        || Configuration::reads_variable(name)
        || OTHER_VARIABLES.contains(&name)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(line: &str) -> Vec<String> {
        line.split(' ').map(str::to_owned).collect()
    }

    #[test]
    fn all_spellings_of_a_setting_have_one_key() {
        let schema = Schema::load();
        for (key, spellings) in [
            ("server", "-s --server=a CORACLE_URL url"),
            ("token", "-t --cluster-secret --token-file CORACLE_TOKEN_FILE"),
            ("write-kubeconfig", "-o CORACLE_KUBECONFIG_OUTPUT"),
            ("snapshot-s3-secret-key", "--etcd-s3-secret-key CORACLE_ETCD_S3_SECRET_KEY"),
            ("http-proxy", "HTTP_PROXY http_proxy"),
        ] {
            for spelling in spellings.split(' ') {
                assert_eq!(schema.key(spelling), key, "{spelling}");
            }
        }
    }

    #[test]
    fn a_command_line_is_divided_also_where_it_is_invalid() {
        let flags = Schema::load().flags(&words("-d/data --audit --kubelet-arg --max-pods=9 --typo a b --tls-san c"));
        let found = Vec::from_iter(flags.iter().map(|flag| (flag.key.as_str(), flag.words.len())));
        assert_eq!(found, [("data-dir", 1), ("audit", 1), ("kubelet-arg:max-pods", 2), ("typo", 3), ("tls-san", 2)]);
    }

    #[test]
    fn secret_flags_become_variables() {
        let given = |line| Settings::given(&Schema::load(), &words(line), &BTreeMap::new());
        let settings = given("-ta --etcd-s3-secret-key b --audit --alert-url=").unwrap();
        assert_eq!(settings.arguments(), ["--audit", "--alert-url="]);
        assert_eq!(settings.environment_file(), "CORACLE_SNAPSHOT_S3_SECRET_KEY=\"b\"\nCORACLE_TOKEN=\"a\"\n");
        let settings = given("--etcd-s3-proxy http://me:pass@proxy --acme-directory https://ca").unwrap();
        assert_eq!(settings.arguments(), ["--acme-directory", "https://ca"]);
        assert_eq!(settings.environment_file(), "CORACLE_SNAPSHOT_S3_PROXY=\"http://me:pass@proxy\"\n");
        for flag in ["--token", "-t", "--etcd-s3-secret-key"] {
            assert!(matches!(given(flag), Err(InstallError::MissingValue(named)) if named == flag), "{flag}");
        }
        assert!(matches!(given("--token=a --token-file=/b"), Err(InstallError::TwoTokens)));
    }
}
