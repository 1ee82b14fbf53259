//! The settings of a real k3s, for `coracle migrate`. Its precedence differs from ours: the environment is the weakest source, and
//! the command line adds to the lists of the files.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::bail;
use clap::CommandFactory;

use super::file::Syntax;
use super::translate::Translation;
use super::value::{Layer, Origin, Value};
use super::{Class, Configuration, Role, Start, last_path, read_file, sources, subcommand};

/// The variables that k3s reads, behind `K3S_`. Units define others for their own use.
const VARIABLES: &str = "AGENT_TOKEN AGENT_TOKEN_FILE APISERVER_PORT DATASTORE_ENDPOINT DATA_DIR DEBUG KUBECONFIG_GROUP \
    KUBECONFIG_MODE KUBECONFIG_NAME KUBECONFIG_OUTPUT LB_SERVER_PORT NODE_NAME RESOLV_CONF SELINUX SUPERVISOR_PORT \
    SYSTEM_DEFAULT_REGISTRY TOKEN TOKEN_FILE URL VPN_AUTH VPN_AUTH_FILE";
/// To k3s any other name in `disable` is a manifest, even `kube-proxy`.
const COMPONENTS: [&str; 6] = ["coredns", "local-storage", "metrics-server", "runtimes", "servicelb", "traefik"];

/// The merged sources.
pub struct K3sSettings {
    role: Role,
    pub config: PathBuf,
    settings: Layer,
    faults: Vec<String>,
    /// The arguments that k3s ignores: all from the first that is neither a flag nor its value.
    ignored: usize,
}

impl K3sSettings {
    /// Reads those of this machine. `config` is the default file.
    ///
    /// # Errors
    /// A file cannot be read.
    pub fn read(
        role: Role,
        arguments: &[String],
        environment: &BTreeMap<String, String>,
        config: PathBuf,
    ) -> anyhow::Result<Self> {
        let cli = Start::command();
        let command = subcommand(&cli, role)?;
        let is_stray = |at: &usize| {
            let before = &arguments[..*at];
            !arguments[*at].starts_with('-')
                && before.last().is_none_or(|flag| flag != "-v")
                && sources::command_line(command, before).is_ok()
        };
        let (used, ignored) = arguments.split_at((0..arguments.len()).find(is_stray).unwrap_or(arguments.len()));
        let given = sources::lenient(command, used, &|_| None);
        let named = environment.get("K3S_CONFIG_FILE").filter(|name| !name.is_empty()).map(PathBuf::from);
        let config = named.or_else(|| last_path(&given, "config")).unwrap_or(config);
        if !config.is_absolute() {
            bail!(
                "k3s's --config is a URL or a relative path; save it as /etc/rancher/k3s/config.yaml and remove the flag"
            );
        }
        let mut files = read_file(&config, false, Syntax::Strict)?;
        for (name, values) in given {
            files.settings.entry(name).or_default().extend(values);
        }
        let is_read = |name: &str| VARIABLES.split(' ').any(|known| name.strip_prefix("K3S_") == Some(known));
        let mut settings =
            sources::k3s_environment(command, &|name| environment.get(name).filter(|_| is_read(name)).cloned());
        settings.extend(files.settings);
        let mut faults: Vec<String> = files.faults.into_iter().map(|(_, text)| text).collect();
        if let Err(flag) = sources::command_line(command, used) {
            faults.push(format!("{}: unknown flag, or no value", flag.split('=').next().unwrap_or_default()));
        }
        Ok(K3sSettings { role, config, settings, faults, ignored: ignored.len() })
    }

    /// Those that another machine has published on its Node. They must not make us read files here.
    ///
    /// # Errors
    /// The role has no command.
    pub fn published(role: Role, arguments: &[String]) -> anyhow::Result<Self> {
        let mut settings = sources::lenient(subcommand(&Start::command(), role)?, arguments, &|_| None);
        let names_file = |value: &Value| value.text.trim().trim_start_matches('-').starts_with("config");
        settings.entry("kubelet-arg".to_owned()).or_default().retain(|value| !names_file(value));
        Ok(K3sSettings { role, config: PathBuf::new(), settings, faults: Vec::new(), ignored: 0 })
    }

    /// The value of a key, unless it is empty.
    pub fn value(&self, name: &str) -> Option<&str> {
        self.settings.get(name)?.last().map(|value| value.text.as_str()).filter(|text| !text.is_empty())
    }

    /// The names in `disable`.
    pub fn disabled(&self) -> Vec<&str> {
        self.settings.get("disable").into_iter().flatten().flat_map(|it| it.text.split(',')).map(str::trim).collect()
    }

    /// As our flags, with the files in k3s's `data_dir`. Invalid values are in [`Configuration::dropped`].
    ///
    /// # Errors
    /// The role has no command.
    pub fn translate(&self, data_dir: &Path) -> anyhow::Result<Configuration> {
        let (cli, mut settings) = (Start::command(), self.settings.clone());
        let components = self.disabled().into_iter().filter(|name| COMPONENTS.contains(name));
        let components = components.filter(|_| self.role == Role::Server);
        settings.insert(
            "disable".to_owned(),
            components.map(|it| Value::new("disable", it, Origin::CommandLine)).collect(),
        );
        if self.role == Role::Server {
            let issuer =
                format!("https://kubernetes.default.svc.{}", self.value("cluster-domain").unwrap_or("cluster.local"));
            let flags = settings.entry("kube-apiserver-arg".to_owned()).or_default();
            apply_default(flags, "api-audiences", &format!("{issuer},k3s"));
            apply_default(flags, "service-account-issuer", &issuer);
        }
        let mut translation =
            Translation::new(self.role, subcommand(&cli, self.role)?, subcommand(&cli, Role::Server)?);
        translation.is_migration = true;
        translation.run(&settings, data_dir);
        if self.ignored > 0 {
            let value = Value::new(
                "arguments",
                "",
                Origin::Variable(format!("the end of k3s's command line (words: {})", self.ignored)),
            );
            translation.note(&value, Class::Unsupported, "k3s also stops reading at a word that is no flag");
        }
        let mut dropped = self.faults.clone();
        dropped.extend(translation.faults.into_iter().map(|it| it.text));
        // These would stop the first start, in the middle of the migration.
        let doubts = super::doubts::of_paths(subcommand(&cli, self.role)?, &translation.flags);
        dropped.extend(doubts.into_iter().filter(|it| it.is_certain).map(|it| it.text));
        Ok(Configuration {
            role: self.role,
            flags: translation.flags,
            is_member: false,
            notes: translation.notes,
            dropped,
            doubts: Vec::new(),
        })
    }
}

/// Adds k3s's own value of a component's flag. `NAME=` replaces it, `NAME+=` appends and `NAME-=` prepends.
fn apply_default(flags: &mut Vec<Value>, name: &str, default: &str) {
    let (mut default, mut values) = (Some(default.to_owned()), Vec::new());
    flags.retain(|flag| {
        let rest = flag.text.trim_start_matches('-').strip_prefix(name).and_then(|rest| rest.split_once('='));
        let Some((sign @ ("" | "+" | "-"), value)) = rest else { return true };
        values.extend(default.take().filter(|_| !sign.is_empty()));
        values.insert(if sign == "-" { 0 } else { values.len() }, value.to_owned());
        false
    });
    let values = default.into_iter().chain(values);
    flags.extend(values.map(|value| Value::new("kube-apiserver-arg", &format!("{name}={value}"), Origin::CommandLine)));
}
