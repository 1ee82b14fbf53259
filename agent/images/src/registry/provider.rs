//! Credential provider plug-ins of the kubelet: programs that know the passwords of a cloud's registry.
//!
//! Configuration and protocol are upstream's (`CredentialProviderConfig` of `kubelet.config.k8s.io/v1`,
//! `credentialprovider.kubelet.k8s.io/v1`).

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use coracle_apimachinery::duration::parse_unsigned;
use coracle_apimachinery::ordering::Gather;
use coracle_schema::{text, yaml};
use coracle_tasks::fair::{Lane, Owner};
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::credentials::{Credentials, Keyring, fits};

/// How long a plug-in may take.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Largest answer that is read.
const MAX_ANSWER: u64 = 1 << 20;
/// How much of a plug-in's complaint is logged, in bytes.
const MAX_COMPLAINT: u64 = 4 << 10;

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct File {
    kind: String,
    api_version: String,
    #[serde(default)]
    providers: Vec<Provider>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Provider {
    name: String,
    match_images: Vec<String>,
    default_cache_duration: String,
    api_version: String,
    #[serde(default)]
    args: Option<Vec<String>>,
    #[serde(default)]
    env: Option<Vec<Variable>>,
}

#[derive(Debug, Deserialize)]
struct Variable {
    name: String,
    #[serde(default)]
    value: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Answer {
    kind: String,
    api_version: String,
    cache_key_type: String,
    cache_duration: Option<String>,
    #[serde(default)]
    auth: Option<BTreeMap<String, Login>>,
}

#[derive(Deserialize)]
struct Login {
    #[serde(default)]
    username: String,
    #[serde(default)]
    password: String,
}

/// One configured program.
#[derive(Debug)]
struct Plugin {
    program: PathBuf,
    cache_duration: Duration,
    config: Provider,
    /// Answers by image, registry or for all, as the plug-in says; with the time when they expire.
    answers: Mutex<HashMap<String, (Instant, Keyring)>>,
    /// Has one turn, so that pulls at the same time start the program once.
    runs: Lane,
}

/// All plug-ins of the node.
#[derive(Debug, Default)]
pub struct Providers(Vec<Plugin>);

impl Providers {
    /// Reads the configuration: a file, or the JSON and YAML files of a folder. Without either there are none.
    ///
    /// # Errors
    /// The text names what is wrong, for whoever starts the node.
    pub fn load(config: &Path, folder: &Path) -> Result<Self, String> {
        let Ok(entries) = fs::read_dir(config) else { return Self::load_file(config, folder) };
        let is_config = |path: &PathBuf| path.is_file() && text::has_extension(path, &["json", "yaml", "yml"]);
        let files: BTreeSet<PathBuf> = entries.flatten().map(|entry| entry.path()).filter(is_config).gather();
        if files.is_empty() {
            return Err(format!("{}: the directory has no *.json, *.yaml or *.yml", config.display()));
        }
        let loaded = files.iter().map(|file| Self::load_file(file, folder)).collect::<Result<Vec<_>, _>>()?;
        Ok(Self(loaded.into_iter().flat_map(|providers| providers.0).collect()))
    }

    fn load_file(config: &Path, folder: &Path) -> Result<Self, String> {
        let text = match text::read(config) {
            Ok(text) => text,
            Err(error) if error.is_not_found() => return Ok(Self::default()),
            Err(error) => return Err(error.to_string()),
        };
        let wrong = |why: String| format!("{}: {why}", config.display());
        let file = yaml::parse_strict(&text).and_then(|document| document.deserialize::<File>());
        let file = file.map_err(|error| wrong(error.to_string()))?;
        if file.kind != "CredentialProviderConfig" || !file.api_version.starts_with("kubelet.config.k8s.io/v1") {
            let expected = "expected a CredentialProviderConfig of kubelet.config.k8s.io/v1";
            return Err(wrong(format!("is a {} of {}; {expected}", file.kind, file.api_version)));
        }
        let plugins = file.providers.into_iter().map(|provider| Plugin::new(provider, folder).map_err(wrong));
        Ok(Self(plugins.collect::<Result<_, _>>()?))
    }

    /// Credentials for the image `host/path`, from every plug-in that is meant for it. One that fails is logged and
    /// passed over, as upstream.
    pub async fn find(&self, image: &str, namespace: &str) -> Vec<Credentials> {
        let mut found = Vec::new();
        for plugin in &self.0 {
            if !plugin.config.match_images.iter().any(|pattern| fits(pattern, image)) {
                continue;
            }
            match plugin.credentials(image, namespace).await {
                Ok(keyring) => found.extend(keyring.find(image).into_iter().cloned()),
                Err(error) => tracing::error!(%error, plugin = plugin.config.name, image, "credential provider failed"),
            }
        }
        found
    }
}

impl Plugin {
    fn new(config: Provider, folder: &Path) -> Result<Self, String> {
        let name = &config.name;
        if name.is_empty() || name.contains(['/', ' ']) || name == "." || name == ".." {
            return Err(format!("providers: {name:?} is not a valid program name"));
        }
        if config.match_images.is_empty() {
            return Err(format!("provider {name:?}: matchImages is empty"));
        }
        if !config.api_version.starts_with("credentialprovider.kubelet.k8s.io/v1") {
            return Err(format!("provider {name:?}: apiVersion {:?} is not supported", config.api_version));
        }
        let cache_duration = duration(&config.default_cache_duration)
            .ok_or_else(|| format!("provider {name:?}: defaultCacheDuration is not a valid duration"))?;
        let program = folder.join(name);
        if !program.is_file() {
            return Err(format!("provider {name:?}: program {} not found", program.display()));
        }
        Ok(Self { program, cache_duration, config, answers: Mutex::default(), runs: Lane::new(1) })
    }

    fn cached(&self, image: &str, registry: &str) -> Option<Keyring> {
        let mut answers = self.answers.lock();
        let now = Instant::now();
        answers.retain(|_, (until, _)| *until > now);
        [image, registry, ""].iter().find_map(|key| answers.get(*key)).map(|(_, keyring)| keyring.clone())
    }

    async fn credentials(&self, image: &str, namespace: &str) -> Result<Keyring, String> {
        let registry = image.split('/').next().unwrap_or(image);
        if let Some(keyring) = self.cached(image, registry) {
            return Ok(keyring);
        }
        let _turn = self.runs.enter(Owner::new(namespace, "")).await;
        if let Some(keyring) = self.cached(image, registry) {
            return Ok(keyring);
        }
        let now = Instant::now();
        let request =
            json!({"kind": "CredentialProviderRequest", "apiVersion": self.config.api_version, "image": image});
        let run = tokio::time::timeout(TIMEOUT, self.run(request.to_string()));
        let output = run.await.map_err(|_| "it timed out after one minute".to_owned())??;
        // The parser's words could repeat a password.
        let answer: Answer = serde_json::from_slice(&output).map_err(|_| "its response is invalid".to_owned())?;
        if answer.kind != "CredentialProviderResponse" || answer.api_version != self.config.api_version {
            return Err(format!("it responded with a {} of {}", answer.kind, answer.api_version));
        }
        let mut keyring = Keyring::default();
        for (location, login) in answer.auth.unwrap_or_default() {
            keyring.add(&location, Credentials { username: login.username, secret: login.password });
        }
        let key = match answer.cache_key_type.as_str() {
            "Image" => image,
            "Registry" => registry,
            "Global" => "",
            other => return Err(format!("it responded with the unknown cacheKeyType {other:?}")),
        };
        let kept = answer.cache_duration.map_or(Some(self.cache_duration), |text| duration(&text));
        if let Some(until) = kept.filter(|kept| !kept.is_zero()).and_then(|kept| now.checked_add(kept)) {
            self.answers.lock().insert(key.to_owned(), (until, keyring.clone()));
        }
        Ok(keyring)
    }

    /// Runs the program with the request as its input.
    async fn run(&self, request: String) -> Result<Vec<u8>, String> {
        let variables = self.config.env.iter().flatten().map(|variable| (&variable.name, &variable.value));
        let mut child = tokio::process::Command::from(coracle_common::child::command_with_credentials(&self.program))
            .args(self.config.args.iter().flatten())
            .envs(variables)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .map_err(|error| format!("{}: {error}", self.program.display()))?;
        let (mut output, mut complaint) = (Vec::new(), Vec::new());
        let (input, stdout, stderr) = (child.stdin.take(), child.stdout.take(), child.stderr.take());
        let write = async {
            if let Some(mut input) = input {
                // A plug-in that does not read its input may still know the answer.
                let _ = input.write_all(request.as_bytes()).await;
            }
        };
        let read = async {
            if let Some(stdout) = stdout {
                let _ = stdout.take(MAX_ANSWER).read_to_end(&mut output).await;
            }
        };
        let listen = async {
            if let Some(stderr) = stderr {
                let _ = stderr.take(MAX_COMPLAINT).read_to_end(&mut complaint).await;
            }
        };
        tokio::join!(write, read, listen);
        let status = child.wait().await.map_err(|error| error.to_string())?;
        let complaint = coracle_apimachinery::redact::mark(String::from_utf8_lossy(&complaint).trim());
        if status.success() { Ok(output) } else { Err(format!("{status}: {complaint}")) }
    }
}

/// A duration as Go writes it: `12h`, `1m30s`, `500ms`. It has no sign, and a number after a unit starts with a digit.
fn duration(text: &str) -> Option<Duration> {
    parse_unsigned(text).filter(|_| !["h.", "m.", "s."].iter().any(|pair| text.contains(pair)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use std::os::unix::fs::PermissionsExt;

    const CONFIG: &str = r"
kind: CredentialProviderConfig
apiVersion: kubelet.config.k8s.io/v1
providers:
- name: cloud
  matchImages: ['*.cloud.example']
  defaultCacheDuration: 12h
  apiVersion: credentialprovider.kubelet.k8s.io/v1
  args: [get]
  env: [{name: REGION, value: north}]
";

    fn place(script: &str) -> (tempfile::TempDir, PathBuf) {
        let dir = tempfile::tempdir().unwrap();
        let config = dir.path().join("config.yaml");
        fs::write(&config, CONFIG).unwrap();
        let program = dir.path().join("cloud");
        fs::write(&program, format!("#!/bin/sh\n{script}\n")).unwrap();
        fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
        (dir, config)
    }

    #[tokio::test]
    async fn a_plugin_is_asked_for_its_images_and_its_answer_is_kept() {
        let (dir, config) = place(
            r#"cat >>$0.log; printf '{"kind":"CredentialProviderResponse","apiVersion":"credentialprovider.kubelet.k8s.io/v1","cacheKeyType":"Registry","auth":{"*.cloud.example":{"username":"%s-%s","password":"p"}}}' "$1" "$REGION""#,
        );
        let providers = Providers::load(&config, dir.path()).unwrap();
        for image in ["eu.cloud.example/a", "eu.cloud.example/b"] {
            assert_eq!(providers.find(image, "a").await[0].username, "get-north");
        }
        assert!(providers.find("docker.io/library/a", "a").await.is_empty());
        let _running = providers.0[0].runs.try_enter(Owner::new("slow", "")).unwrap();
        let cached = providers.find("eu.cloud.example/a", "a").now_or_never();
        assert_eq!(cached.expect("it waits for another namespace's run").len(), 1);
        let log = fs::read_to_string(dir.path().join("cloud.log")).unwrap();
        assert_eq!(log.matches("CredentialProviderRequest").count(), 1, "{log}");
    }

    #[test]
    fn a_folder_of_configurations_is_read_as_one() {
        let (dir, config) = place("true");
        fs::write(dir.path().join("more.yml"), CONFIG.replace("*.cloud", "*.other")).unwrap();
        assert_eq!(Providers::load(dir.path(), dir.path()).unwrap().0.len(), 2);
        fs::remove_file(config).and_then(|()| fs::remove_file(dir.path().join("more.yml"))).unwrap();
        assert!(Providers::load(dir.path(), dir.path()).unwrap_err().contains("has no *.json"));
    }

    #[tokio::test]
    async fn a_plugin_that_fails_gives_nothing() {
        for script in ["exit 1", "echo secret", "echo '{}'"] {
            let (dir, config) = place(script);
            assert!(Providers::load(&config, dir.path()).unwrap().find("eu.cloud.example/a", "a").await.is_empty());
        }
    }

    #[test]
    fn mistakes_in_the_configuration_are_named() {
        let (dir, config) = place("");
        assert!(Providers::load(&dir.path().join("none"), dir.path()).unwrap().0.is_empty());
        for (from, to, word) in [
            ("name: cloud", "name: other", "other not found"),
            ("name: cloud", "name: ../cloud", "not a valid program name"),
            ("12h", "soon", "defaultCacheDuration"),
            ("  args: [get]", "  tokenAttributes: {}", "tokenAttributes"),
        ] {
            fs::write(&config, CONFIG.replace(from, to)).unwrap();
            let error = Providers::load(&config, dir.path()).unwrap_err();
            assert!(error.contains(word) && error.contains("config.yaml"), "{error}");
        }
    }

    #[test]
    fn durations_are_read_as_go_writes_them() {
        let read = |text| duration(text).map(|duration| duration.as_millis());
        assert_eq!(
            [read("12h0m0s"), read("1m30s"), read("500ms"), read("1.5s"), read("0")],
            [Some(43_200_000), Some(90_000), Some(500), Some(1500), Some(0)]
        );
        assert_eq!([read(""), read("5"), read("x"), read("5d")], [None; 4]);
    }
}
