//! The S3 settings as they were given. They stay unchecked text until they are used, because they may be incomplete without the
//! Secret or the flags of a command, and a server must start whatever they hold.

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::{Context, anyhow, ensure};
use base64::{Engine, engine::general_purpose::STANDARD};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::destination::Destination;
use super::target::Target;

/// The variable that holds the passphrase. There is no flag, because `ps` would show it.
pub const PASSPHRASE: &str = "CORACLE_SNAPSHOT_PASSPHRASE";
pub(super) const ACCESS_KEY: &str = "AWS_ACCESS_KEY_ID";
pub(super) const SECRET_KEY: &str = "AWS_SECRET_ACCESS_KEY";
pub(super) const SESSION_TOKEN: &str = "AWS_SESSION_TOKEN";
pub(super) const CREDENTIALS_FILE: &str = "AWS_SHARED_CREDENTIALS_FILE";
pub(super) const PROFILE: &str = "AWS_PROFILE";
pub(super) const METADATA_ENDPOINT: &str = "AWS_EC2_METADATA_SERVICE_ENDPOINT";
const VARIABLES: [&str; 7] =
    [PASSPHRASE, ACCESS_KEY, SECRET_KEY, SESSION_TOKEN, CREDENTIALS_FILE, PROFILE, METADATA_ENDPOINT];

/// A setting: `snapshot-s3-NAME` here and `etcd-s3-NAME` in k3s. The flags document each.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Key {
    /// `access-key`
    AccessKey,
    /// `bucket`
    Bucket,
    /// `bucket-lookup-type`
    BucketLookupType,
    /// `config-secret`
    ConfigSecret,
    /// `endpoint`
    Endpoint,
    /// `endpoint-ca`
    EndpointCa,
    /// `folder`
    Folder,
    /// `insecure`
    Insecure,
    /// `instance-role`
    InstanceRole,
    /// `proxy`
    Proxy,
    /// `region`
    Region,
    /// `retention`
    Retention,
    /// `secret-key`
    SecretKey,
    /// `session-token`
    SessionToken,
    /// `skip-ssl-verify`
    SkipSslVerify,
    /// `sse`
    Sse,
    /// `sse-kms-key-id`
    SseKmsKeyId,
    /// `storage-class`
    StorageClass,
    /// `timeout`
    Timeout,
}

/// The settings from one source.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Options {
    /// `snapshot-s3`, if it was given.
    pub enabled: Option<bool>,
    /// `backup-to`, or the place that `volume-backup` implies. [`Options::at`] sets it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub destination: Option<Destination>,
    /// The other settings; none is empty.
    pub values: BTreeMap<Key, String>,
    /// The file that holds the passphrase.
    pub passphrase_file: Option<PathBuf>,
    /// The environment variables that matter.
    pub environment: BTreeMap<String, String>,
}

/// Omits the values, several of which are secret.
impl std::fmt::Debug for Options {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Options").field("enabled", &self.enabled).field("keys", &self.values.keys()).finish()
    }
}

impl Options {
    /// Adds the variables that matter.
    #[must_use]
    pub fn with_environment(self, variable: impl Fn(&str) -> Option<String>) -> Options {
        let set = |name: &str| Some((name.to_owned(), variable(name).filter(|text| !text.trim().is_empty())?));
        Options { environment: VARIABLES.into_iter().filter_map(set).collect(), ..self }
    }

    /// Enables uploads to this destination.
    #[must_use]
    pub fn at(mut self, destination: Destination) -> Options {
        if let Destination::S3 { bucket, folder } = &destination {
            self.values.extend([(Key::Bucket, bucket.clone()), (Key::Folder, format!("/{folder}"))]);
        }
        Options { enabled: Some(true), destination: Some(destination), ..self }
    }

    /// The destination, if it is in the file system.
    pub fn folder(&self) -> Option<&std::path::Path> {
        match &self.destination {
            Some(Destination::Folder(path)) => Some(path),
            _ => None,
        }
    }

    /// Whether snapshots are uploaded.
    pub fn is_enabled(&self) -> bool {
        self.enabled == Some(true)
    }

    /// The value of a setting.
    pub fn get(&self, key: Key) -> Option<&str> {
        self.values.get(&key).map(String::as_str)
    }

    pub(super) fn variable(&self, name: &str) -> Option<&str> {
        self.environment.get(name).map(|text| text.trim())
    }

    pub(super) fn has_passphrase(&self) -> bool {
        self.passphrase_file.is_some() || self.environment.contains_key(PASSPHRASE)
    }

    /// The Secret to read. As in k3s, a configuration that is complete in itself replaces it.
    pub(super) fn secret_name(&self) -> Option<&str> {
        let is_needed = match self.destination {
            Some(Destination::Folder(_)) => false,
            Some(Destination::S3 { .. }) => true,
            None => self.get(Key::Bucket).is_none(),
        };
        self.get(Key::ConfigSecret).filter(|_| is_needed)
    }

    /// Checks what can be checked without the cluster's state and without a request.
    ///
    /// # Errors
    /// Every invalid setting, one a line.
    pub fn check(&self) -> anyhow::Result<()> {
        if self.is_enabled() && self.secret_name().is_none() && self.folder().is_none() {
            Target::new(self)?;
        }
        if self.is_enabled()
            && let Some(passphrase) = self.passphrase()?
        {
            super::seal::check_strength(&passphrase)?;
        }
        Ok(())
    }

    /// These settings, and those of `base` that are not set here. The parts of a credential come from one source.
    pub(super) fn over(&self, base: &Options) -> Options {
        let mut merged = base.clone();
        if self.values.contains_key(&Key::AccessKey) {
            merged.values.remove(&Key::SessionToken);
        }
        if self.environment.contains_key(ACCESS_KEY) {
            merged.environment.remove(SESSION_TOKEN);
        }
        if self.has_passphrase() {
            merged.passphrase_file.clone_from(&self.passphrase_file);
        }
        merged.destination = self.destination.clone().or(merged.destination);
        merged.enabled = self.enabled.or(base.enabled);
        merged.values.extend(self.values.clone());
        merged.environment.extend(self.environment.clone());
        merged
    }

    /// The passphrase without surrounding whitespace. The file is read each time, so that it can change without a restart.
    pub(super) fn passphrase(&self) -> anyhow::Result<Option<String>> {
        let Some(file) = &self.passphrase_file else { return Ok(self.variable(PASSPHRASE).map(str::to_owned)) };
        let fault = |problem: String| anyhow!("--snapshot-passphrase-file {file:?}: {problem}");
        let text = coracle_schema::text::read(file).map_err(|error| fault(error.without_file().to_string()))?;
        ensure!(!text.trim().is_empty(), fault("the file is empty".to_owned()));
        Ok(Some(text.trim().to_owned()))
    }

    /// The settings in a Secret with k3s's keys or ours. `read` finds an object in `kube-system` by resource and name.
    pub(super) fn from_secret(
        name: &str,
        read: impl Fn(&str, &str) -> anyhow::Result<Option<Value>>,
    ) -> anyhow::Result<Options> {
        let secret = read("secrets", name)?.with_context(|| {
            format!("--snapshot-s3-config-secret {name:?}: the namespace kube-system has no such Secret")
        })?;
        let (mut options, mut roots) = (Options::default(), Vec::new());
        for (field, encoded) in entries(&secret["data"]) {
            let Some(key) = field.strip_prefix("etcd-s3-").or_else(|| field.strip_prefix("snapshot-s3-")) else {
                continue;
            };
            let decoded = STANDARD.decode(encoded).unwrap_or_default();
            let text = coracle_schema::text::decode_lossy(&decoded).trim().to_owned();
            match key {
                _ if text.is_empty() => {}
                // Kept in base64, so that a Secret cannot name a file of the server.
                "endpoint-ca" => roots.push(encoded.to_owned()),
                "endpoint-ca-name" => {
                    let map = read("configmaps", &text)?.with_context(|| {
                        format!("Secret {name}: {field} {text:?}: the namespace kube-system has no such ConfigMap")
                    })?;
                    roots.extend(entries(&map["data"]).map(|(_, pem)| STANDARD.encode(pem)));
                    roots.extend(entries(&map["binaryData"]).map(|(_, encoded)| encoded.to_owned()));
                }
                _ => {
                    let key = serde_json::from_value(Value::from(key))
                        .map_err(|_| anyhow!("Secret {name}: unknown key {field:?}; see docs/backup.md"))?;
                    options.values.insert(key, text);
                }
            }
        }
        if !roots.is_empty() {
            options.values.insert(Key::EndpointCa, roots.join(" "));
        }
        Ok(options)
    }
}

fn entries(map: &Value) -> impl Iterator<Item = (&str, &str)> {
    map.as_object().into_iter().flatten().filter_map(|(key, value)| Some((key.as_str(), value.as_str()?)))
}
