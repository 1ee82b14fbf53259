//! The settings as a recovery point records them, with all secrets except the passphrase. The key of a point's files comes from the
//! CA, so whoever can open an earlier point could otherwise read a later passphrase.

use std::path::{Path, PathBuf};

use clap::CommandFactory;
use coracle_backup::offsite::index::ServerSettings;
use coracle_backup::offsite::options::PASSPHRASE;

use super::Configuration;
use super::flags::Start;

/// Flags whose file is written, belongs to the machine, is used only once, or holds the passphrase.
const NOT_RECORDED: [&str; 7] = [
    "audit-log-path",
    "cluster-reset-restore-path",
    "ingress-access-log",
    "log",
    "resolv-conf",
    "snapshot-passphrase-file",
    "write-kubeconfig",
];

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
        recorded.variables.entry(PASSPHRASE.to_owned()).and_modify(String::clear);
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
