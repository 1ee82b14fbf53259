//! The files that `coracle show-config` reads in addition, because a start does not depend on them.

use std::path::Path;

use coracle_common::dns::resolv_conf::ResolvConf;
use coracle_images::registry::config::ConfigFile;
use coracle_images::registry::provider::Providers;
use coracle_node::NodeSettings;
use coracle_schema::{text, yaml};

use super::file::files_in;
use super::{Checked, Configuration};

/// Settings whose file a start takes as empty if it is missing.
const OPTIONAL: [&str; 3] = ["image-credential-provider-config", "private-registry", "resolv-conf"];

/// What is wrong with these files.
#[derive(Default)]
pub struct Report {
    /// Files without which pods would not run.
    pub refused: Vec<String>,
    pub doubts: Vec<String>,
}

pub fn check(configuration: &Configuration, checked: &Checked) -> Report {
    let mut report = Report::default();
    for value in OPTIONAL.into_iter().filter_map(|name| configuration.value(name)) {
        report.doubts.extend(Path::new(&value.text).metadata().err().map(|error| value.fault(&error.to_string())));
    }
    // `/dev/null` is the way to name no server.
    if let Some(value) = configuration.value("resolv-conf").filter(|value| Path::new(&value.text).is_file()) {
        let text = text::read_lossy(value.text.as_ref()).unwrap_or_default();
        if ResolvConf::parse(&text, "").servers.is_empty() {
            report.doubts.push(value.fault("expected a line such as \"nameserver 192.0.2.1\""));
        }
    }
    match checked {
        Checked::Agent(settings) => report.add_node(&settings.data_dir, &settings.node),
        Checked::Server(settings) => {
            if settings.agent {
                report.add_node(&settings.data_dir, &settings.node);
            }
            let passphrase = configuration.value("snapshot-passphrase-file").map(|value| Path::new(&value.text));
            // A pipe yields its text only once.
            let passphrase = passphrase.filter(|path| path.is_file() || !path.exists());
            match passphrase.map(text::read) {
                Some(Err(error)) => report.doubts.push(error.to_string()),
                _ => report.doubts.extend(settings.snapshots.s3.check().err().map(|error| format!("{error:#}"))),
            }
        }
    }
    report
}

impl Report {
    fn add_node(&mut self, data_dir: &Path, node: &NodeSettings) {
        let options = &node.images.registries;
        let providers = Providers::load(&options.credential_provider_config, &options.credential_provider_bin_dir);
        self.refused.extend(providers.err());
        // An external runtime has its own configuration of registries.
        if node.runtime.endpoint.is_none() {
            let file = options.config_file.display();
            match ConfigFile::new(options.config_file.clone()).current() {
                Ok(config) => {
                    let doubts = config.warnings.iter().cloned().chain(config.unusable_files());
                    self.doubts.extend(doubts.map(|doubt| format!("{file}: {doubt}")));
                }
                Err(error) => self.refused.push(error),
            }
        }
        for path in files_in(&data_dir.join("agent/pod-manifests"), &["yaml", "yml", "json"]) {
            let is_hidden = path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"."));
            if !is_hidden && let Err(error) = text::read(&path).and_then(|text| yaml::documents(&text)) {
                self.refused.push(error.in_file(&path).to_string());
            }
        }
    }
}
