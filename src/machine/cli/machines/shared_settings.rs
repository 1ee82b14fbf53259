//! The settings that each server reads for itself, although all should agree: authentication, admission, backups and the like.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use clap::{ArgAction, Args};
use serde::{Deserialize, Serialize};

use crate::configuration::flags::cluster::ClusterArgs;
use crate::configuration::flags::node::NodeArgs;
use crate::configuration::flags::server::ServerArgs;
use crate::configuration::sources::find_flag;
use crate::configuration::{Configuration, file};

/// Prefixes of the server flags that describe one machine, act only once, or are translated into other flags.
const NOT_SHARED: &str = "advertise-address agent-token bind-address cluster-reset controller-manager-bind-address disable-agent \
                          kube- scheduler-bind-address secrets-encryption snapshot-dir witness write-kubeconfig";

/// The values by the name of their flag. Some are secret.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct SharedSettings(BTreeMap<String, Vec<String>>);

impl SharedSettings {
    pub fn of(server: &Configuration) -> Self {
        // A joining server receives the cluster-wide settings from the cluster. A copy would undo their later changes.
        let others = ClusterArgs::augment_args(NodeArgs::augment_args(clap::Command::new("others")));
        let all = ServerArgs::augment_args(clap::Command::new("server"));
        let mut shared = BTreeMap::new();
        for (name, values) in &server.flags {
            let is_own = NOT_SHARED.split(' ').any(|prefix| name.starts_with(prefix));
            if is_own || values.is_empty() || find_flag(&others, name).is_some() {
                continue;
            }
            let Some(flag) = find_flag(&all, name) else { continue };
            let overridden = if matches!(flag.get_action(), ArgAction::Append) { 0 } else { values.len() - 1 };
            shared.insert(name.clone(), values.iter().skip(overridden).map(|value| value.text.clone()).collect());
        }
        Self(shared)
    }

    /// Leaves out what the new server sets itself.
    pub fn missing_in(&self, own: &Configuration) -> Self {
        let mut missing = self.clone();
        missing.0.retain(|name, _| !own.flags.contains_key(name));
        missing
    }

    pub fn names(&self) -> Vec<&str> {
        self.0.keys().map(String::as_str).collect()
    }

    /// For a check within this process; they must not reach a command line.
    pub fn arguments(&self) -> Vec<String> {
        self.pairs().map(|(name, value)| format!("--{name}={value}")).collect()
    }

    /// Files are not copied, because they may refer to further files, programs and sockets.
    pub fn require_files(&self) -> anyhow::Result<()> {
        let files = self.pairs().filter(|(name, _)| name.ends_with("-file") || name.ends_with("-config"));
        let missing: Vec<_> = files
            .filter(|(_, path)| !Path::new(path).exists())
            .map(|(name, path)| format!("{path} ({name})"))
            .collect();
        ensure!(
            missing.is_empty(),
            "all servers need these files, so copy them to the machine: {}",
            missing.join(", ")
        );
        Ok(())
    }

    /// Writes the configuration file `main`, or a new drop-in if that exists. Returns the path.
    pub fn save(&self, main: &Path) -> anyhow::Result<PathBuf> {
        let text =
            format!("# `coracle node add` copied these settings from another server.\n{}", file::text_of(&self.0)?);
        let mut path = main.to_owned();
        let mut number = 0;
        while path.exists() {
            number += 1;
            path = format!("{}.d/node-add-{number}.yaml", main.display()).into();
        }
        path.parent()
            .map_or(Ok(()), std::fs::create_dir_all)
            .and_then(|()| coracle_common::files::write_durably(&path, text.as_bytes(), 0o600))
            .with_context(|| format!("write {}", path.display()))?;
        Ok(path)
    }

    fn pairs(&self) -> impl Iterator<Item = (&String, &String)> {
        self.0.iter().flat_map(|(name, values)| values.iter().map(move |value| (name, value)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::configuration::Role;

    fn load(file: &Path, flags: &str) -> Configuration {
        let mut arguments = vec![format!("--config={}", file.display()), "--data-dir=/nonexistent".to_owned()];
        arguments.extend(flags.split_whitespace().map(str::to_owned));
        Configuration::load(Role::Server, &arguments, &|_| None).unwrap()
    }

    fn shared(flags: &str) -> SharedSettings {
        SharedSettings::of(&load(Path::new("/dev/null"), flags))
    }

    #[test]
    fn settings_of_one_machine_and_those_that_the_cluster_stores_are_not_copied() {
        let flags = "--node-name=a --bind-address=192.0.2.1 --cluster-cidr=10.9.0.0/16 --agent-token=secret --disable-agent \
                     --kube-apiserver-arg=anonymous-auth=false --snapshot-retention=3";
        assert_eq!(shared(flags).arguments(), ["--anonymous-auth=false", "--snapshot-retention=3"]);
    }

    #[test]
    fn saved_settings_are_read_back_and_replace_none_of_the_machine() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("config.yaml");
        std::fs::write(&file, "event-ttl: 3h\n").unwrap();
        let given = shared("--audit --event-ttl=2h --snapshot-retention=3 --tls-san=a.test,b.test");
        given.missing_in(&load(&file, "")).save(&file).unwrap();
        let expected = shared("--audit --event-ttl=3h --snapshot-retention=3 --tls-san=a.test,b.test");
        assert_eq!(SharedSettings::of(&load(&file, "")).arguments(), expected.arguments());
    }

    #[test]
    fn a_missing_file_is_named() {
        let error = shared("--audit-policy-file=/nonexistent/policy").require_files().unwrap_err();
        assert!(error.to_string().ends_with("/nonexistent/policy (audit-policy-file)"), "{error}");
    }
}
