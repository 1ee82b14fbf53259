//! Webhooks, policies and bindings from files on this server (`staticManifestsDir`). They run before those of the API, from the first
//! request on, and also see requests for admission's own kinds: no client can change them.
//!
//! | file | what it holds |
//! | --- | --- |
//! | `objects` | files to valid objects |

mod objects;
#[cfg(test)]
mod tests;

use std::fmt;
use std::path::{Path, PathBuf};

use coracle_apimachinery::field::ErrorList;
use coracle_apimachinery::ordering::Order;
use coracle_auth::component_config::Section;
use coracle_schema::{text, yaml};
use parking_lot::{Mutex, RwLock};
use serde_json::Value;
use sha2::{Digest, Sha256};

use super::configurations::Configured;
use super::metrics;
use super::plugins::Plugin;

/// The end of the name of every static object. The API refuses it.
pub const SUFFIX: &str = ".static.k8s.io";

/// Everything that the API would refuse in a new object, but for [`SUFFIX`].
pub type Validate = fn(object: &Value) -> ErrorList;

/// Kind and plural of what a plug-in reads from its directory.
fn kinds(plugin: Plugin) -> &'static [(&'static str, &'static str)] {
    match plugin {
        Plugin::MutatingAdmissionPolicy => &[
            ("MutatingAdmissionPolicy", "mutatingadmissionpolicies"),
            ("MutatingAdmissionPolicyBinding", "mutatingadmissionpolicybindings"),
        ],
        Plugin::MutatingAdmissionWebhook => &[("MutatingWebhookConfiguration", "mutatingwebhookconfigurations")],
        Plugin::ValidatingAdmissionPolicy => &[
            ("ValidatingAdmissionPolicy", "validatingadmissionpolicies"),
            ("ValidatingAdmissionPolicyBinding", "validatingadmissionpolicybindings"),
        ],
        Plugin::ValidatingAdmissionWebhook => &[("ValidatingWebhookConfiguration", "validatingwebhookconfigurations")],
        _ => &[],
    }
}

/// The manifests of one plug-in.
pub struct Directory {
    plugin: Plugin,
    path: PathBuf,
    validate: Validate,
    /// The hash of the last valid files, and what they configure.
    in_force: RwLock<(String, Configured)>,
    /// The hash of the files when they were last read, or why they could not be.
    last_read: Mutex<Result<String, text::Error>>,
}

/// The manifests in a directory, by name.
struct Files {
    contents: Vec<(PathBuf, Vec<u8>)>,
    hash: String,
}

impl Directory {
    /// Reads the configuration of a plug-in for webhooks or policies, and the directory that it names, if any.
    pub(crate) fn open(plugin: Plugin, document: &Value, validate: Validate) -> Result<Option<Directory>, String> {
        let (kind, fields): (&str, &[&str]) = match plugin {
            Plugin::MutatingAdmissionPolicy => ("MutatingAdmissionPolicyConfiguration", &["staticManifestsDir"]),
            Plugin::ValidatingAdmissionPolicy => ("ValidatingAdmissionPolicyConfiguration", &["staticManifestsDir"]),
            _ => ("WebhookAdmissionConfiguration", &["staticManifestsDir", "kubeConfigFile"]),
        };
        let root = Section::document(document, &["apiserver.config.k8s.io/v1"], kind, fields)?;
        let credentials = root.get("kubeConfigFile");
        credentials.require(!credentials.is_set(), "not supported: Coracle sends no credentials to webhooks")?;
        let field = root.get("staticManifestsDir");
        if !field.is_set() {
            return Ok(None);
        }
        let path = PathBuf::from(field.text()?);
        field.require(path.is_absolute(), "must be an absolute file path")?;
        let files = Files::read(&path).map_err(|error| field.error(error))?;
        let configured = objects::load(&files.contents, kinds(plugin), validate).map_err(|error| field.error(error))?;
        metrics::observe_reload(plugin.name(), true);
        let last_read = Mutex::new(Ok(files.hash.clone()));
        Ok(Some(Directory { plugin, path, validate, in_force: RwLock::new((files.hash, configured)), last_read }))
    }

    /// Puts the files in force if they have changed and are all valid. Blocks while it reads them.
    pub fn reload(&self) {
        let files = Files::read(&self.path);
        let read = files.as_ref().map(|files| files.hash.clone()).map_err(Clone::clone);
        if std::mem::replace(&mut *self.last_read.lock(), read.clone()) == read {
            return;
        }
        let load = |files: Files| {
            objects::load(&files.contents, kinds(self.plugin), self.validate).map(|configured| (files.hash, configured))
        };
        let (plugin, loaded) = (self.plugin.name(), files.and_then(load));
        metrics::observe_reload(plugin, loaded.is_ok());
        match loaded {
            Ok(loaded) => {
                *self.in_force.write() = loaded;
                tracing::info!(plugin, "static admission manifests reloaded");
            }
            Err(error) => {
                tracing::error!(plugin, %error, "failed to reload static admission manifests; keeping the previous ones");
            }
        }
    }

    pub(crate) fn plugin(&self) -> Plugin {
        self.plugin
    }

    pub(crate) fn hash(&self) -> String {
        self.in_force.read().0.clone()
    }

    pub(crate) fn configured(&self) -> Configured {
        self.in_force.read().1.clone()
    }
}

impl fmt::Debug for Directory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Directory").field("plugin", &self.plugin).field("path", &self.path).finish_non_exhaustive()
    }
}

impl Files {
    fn read(directory: &Path) -> Result<Files, text::Error> {
        let unreadable = |error: std::io::Error| text::Error::from(error).in_file(directory);
        let mut paths = Vec::new();
        for entry in std::fs::read_dir(directory).map_err(unreadable)? {
            let path = entry.map_err(unreadable)?.path();
            if text::has_extension(&path, &["yaml", "yml", "json"]) && !path.is_dir() {
                paths.push(path);
            } else if let Some(error) = yaml::misnamed_manifest(&path) {
                return Err(error.in_file(&path));
            }
        }
        paths.order_by(|a, b| a.cmp(b));
        let (mut contents, mut digest) = (Vec::new(), Sha256::new());
        for path in paths {
            let bytes = text::read_bytes(&path)?;
            if !bytes.is_empty() {
                // Upstream's hash, so that the metric can be compared with one computed from the files.
                digest.update(&bytes);
                digest.update([0_u8]);
                contents.push((path, bytes));
            }
        }
        Ok(Files { contents, hash: format!("sha256:{}", hex::encode(digest.finalize())) })
    }
}
