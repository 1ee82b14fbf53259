//! The settings as a recovery point records them, secrets included.

use std::path::{Path, PathBuf};

use clap::CommandFactory;
use coracle_backup::offsite::index::ServerSettings;

use super::Configuration;
use super::flags::Start;

/// Flags whose file is written, belongs to the machine, or is used only once.
const NOT_RECORDED: [&str; 6] =
    ["audit-log-path", "cluster-reset-restore-path", "ingress-access-log", "log", "resolv-conf", "write-kubeconfig"];

impl Configuration {
    /// The values in effect, and the files that they or their defaults name.
    pub fn recorded(&self) -> ServerSettings {
        let mut recorded = ServerSettings::default();
        for (name, values) in self.flags.iter().filter(|(_, values)| !values.is_empty()) {
            recorded.flags.insert(name.clone(), values.iter().map(|value| value.text.clone()).collect());
        }
        let variables =
            std::env::vars_os().filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
        recorded.variables = variables.filter(|(name, _)| Self::reads_variable(name)).collect();
        let config = self.value("config").map_or(super::CONFIG, |value| &value.text);
        let mut files = vec![PathBuf::from(config), format!("{config}.d").into()];
        let cli = Start::command();
        for flag in cli.find_subcommand(self.role.name()).into_iter().flat_map(clap::Command::get_arguments) {
            let names_file = flag.get_value_names().is_some_and(|names| names.iter().any(|name| name == "FILE"));
            let Some(name) = flag.get_long().filter(|name| names_file && !NOT_RECORDED.contains(name)) else {
                continue;
            };
            match recorded.flags.get(name) {
                // The CA of the S3 endpoint may be given as text.
                Some(given) => files.extend(given.iter().map(Path::new).filter(|it| it.is_file()).map(Path::to_owned)),
                None => files.extend(flag.get_default_values().iter().map(PathBuf::from)),
            }
        }
        recorded.files = files.iter().filter_map(|path| std::path::absolute(path).ok()).collect();
        recorded
    }
}
