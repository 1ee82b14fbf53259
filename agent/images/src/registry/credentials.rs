//! Credentials for registries and the images they fit, by the rules of the kubelet's keyring
//! (`pkg/credentialprovider`).

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use coracle_image_format::json::{self, Field};

/// Decodes like Go: with or without padding, whatever the unused bits are.
const LENIENT_BASE64: GeneralPurpose = GeneralPurpose::new(
    &base64::alphabet::STANDARD,
    GeneralPurposeConfig::new()
        .with_decode_allow_trailing_bits(true)
        .with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

/// What a registry is shown.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Credentials {
    /// Empty when `secret` is an identity token (an OAuth2 refresh token) instead of a password.
    pub username: String,
    pub secret: String,
}

impl Credentials {
    /// The value of an authorization header with the scheme `Basic`.
    pub(crate) fn basic(&self) -> String {
        format!("Basic {}", STANDARD.encode(format!("{}:{}", self.username, self.secret)))
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials").field("username", &self.username).finish_non_exhaustive()
    }
}

/// Why a docker configuration cannot be used. Never shows its content.
#[derive(Debug, thiserror::Error)]
pub enum CredentialsError {
    #[error("the docker configuration is not valid JSON")]
    Json,
    #[error("auth of {0:?} is not base64 of username:password")]
    Auth(String),
}

/// A docker configuration.
#[derive(Default)]
struct DockerConfig {
    auths: BTreeMap<String, Entry>,
}

impl Field for DockerConfig {
    fn read(&mut self, text: &str) -> serde_json::Result<()> {
        json::fields(text, &mut [("auths", &mut self.auths)])
    }
}

/// One entry of a docker configuration.
#[derive(Default)]
struct Entry {
    username: String,
    password: String,
    auth: String,
}

impl Field for Entry {
    fn read(&mut self, text: &str) -> serde_json::Result<()> {
        let Self { username, password, auth } = self;
        json::fields(text, &mut [("username", username), ("password", password), ("auth", auth)])
    }
}

/// Splits docker's `auth`: base64 of `username:password`, padded or not, also wrapped in lines as `base64` prints it.
pub fn decode_auth(auth: &str) -> Option<Credentials> {
    let text = String::from_utf8(LENIENT_BASE64.decode(auth.trim().replace(['\r', '\n'], "")).ok()?).ok()?;
    let (username, secret) = text.split_once(':')?;
    Some(Credentials { username: username.to_owned(), secret: secret.to_owned() })
}

/// Credentials by registry and path.
#[derive(Debug, Clone, Default)]
pub struct Keyring(BTreeMap<String, Vec<Credentials>>);

impl Keyring {
    /// `kubernetes.io/dockerconfigjson`: `{"auths": {"host": {...}}}`.
    ///
    /// # Errors
    /// When it is not what it should be.
    pub fn from_config_json(text: &[u8]) -> Result<Self, CredentialsError> {
        Self::from_entries(json::parse::<DockerConfig>(text).map_err(|_| CredentialsError::Json)?.auths)
    }

    /// `kubernetes.io/dockercfg`: `{"host": {...}}`.
    ///
    /// # Errors
    /// When it is not what it should be.
    pub fn from_dockercfg(text: &[u8]) -> Result<Self, CredentialsError> {
        Self::from_entries(json::parse(text).map_err(|_| CredentialsError::Json)?)
    }

    /// The node's own, from the first usable of these files: `config.json` or `.dockercfg`. A damaged one is logged.
    pub fn of_node(files: impl IntoIterator<Item = PathBuf>) -> Self {
        let read = |file: PathBuf| {
            let parse = if file.ends_with(".dockercfg") { Self::from_dockercfg } else { Self::from_config_json };
            let parsed = parse(coracle_schema::text::read_lossy(&file).ok()?.as_bytes());
            parsed
                .inspect_err(
                    |error| tracing::error!(%error, path = %file.display(), "cannot use the docker configuration"),
                )
                .ok()
        };
        files.into_iter().find_map(read).unwrap_or_default()
    }

    fn from_entries(entries: BTreeMap<String, Entry>) -> Result<Self, CredentialsError> {
        let mut keyring = Self::default();
        for (location, entry) in entries {
            let credentials = if entry.auth.is_empty() {
                Credentials { username: entry.username, secret: entry.password }
            } else {
                decode_auth(&entry.auth).ok_or_else(|| CredentialsError::Auth(location.clone()))?
            };
            // Docker leaves an empty entry where a helper program keeps the password.
            if credentials != Credentials::default() {
                keyring.add(&location, credentials);
            }
        }
        Ok(keyring)
    }

    /// Credentials for a host, a host with a path, or a URL of either. Labels of the host may hold `*`.
    pub fn add(&mut self, location: &str, credentials: Credentials) {
        let place = location.strip_prefix("https://").or_else(|| location.strip_prefix("http://")).unwrap_or(location);
        let (host, path) = place.split_once('/').unwrap_or((place, ""));
        // Docker's own configuration names registries by the URL of their API.
        let path = path.strip_prefix("v1/").or_else(|| path.strip_prefix("v2/")).unwrap_or(path);
        let path = if path == "v1" || path == "v2" { "" } else { path };
        let key = if path.is_empty() { host.to_owned() } else { format!("{host}/{path}") };
        self.0.entry(key).or_default().push(credentials);
    }

    /// What fits the image `docker.io/library/busybox` (a full name without tag), the longer paths first.
    pub fn find(&self, image: &str) -> Vec<&Credentials> {
        let fitting = self.0.iter().rev().filter(|(key, _)| fits(key, image));
        let found: Vec<_> = fitting.flat_map(|(_, credentials)| credentials).collect();
        if found.is_empty() && image.starts_with("docker.io/") {
            return self.0.get("index.docker.io").into_iter().flatten().collect();
        }
        found
    }
}

/// Whether a location covers an image: the same port, each label of the host, and the path as a prefix.
pub fn fits(location: &str, image: &str) -> bool {
    let split = |text: &str| {
        let (authority, path) = text.split_once('/').unwrap_or((text, ""));
        let (host, port) = match authority.rsplit_once(':') {
            Some((host, port)) if !port.ends_with(']') => (host.to_owned(), port.to_owned()),
            _ => (authority.to_owned(), String::new()),
        };
        (host, port, path.to_owned())
    };
    let ((host, port, path), (image_host, image_port, image_path)) = (split(location), split(image));
    let labels: Vec<&str> = host.split('.').collect();
    let image_labels: Vec<&str> = image_host.split('.').collect();
    port == image_port
        && labels.len() == image_labels.len()
        && image_path.starts_with(&path)
        && labels.iter().zip(image_labels).all(|(pattern, label)| matches(pattern.as_bytes(), label.as_bytes()))
}

/// `*` stands for any bytes, `?` for one. Takes pattern × text steps at most.
fn matches(pattern: &[u8], text: &[u8]) -> bool {
    let (mut at, mut position) = (0, 0);
    let mut star = None;
    while position < text.len() {
        match pattern.get(at) {
            Some(b'*') => {
                star = Some((at, position));
                at += 1;
            }
            Some(&byte) if byte == b'?' || byte == text[position] => (at, position) = (at + 1, position + 1),
            _ => {
                let Some((star_at, from)) = star else { return false };
                star = Some((star_at, from + 1));
                (at, position) = (star_at + 1, from + 1);
            }
        }
    }
    pattern[at..].iter().all(|byte| *byte == b'*')
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(keyring: &Keyring, image: &str) -> Vec<String> {
        keyring.find(image).iter().map(|credentials| credentials.username.clone()).collect()
    }

    #[test]
    fn both_kinds_of_secrets_are_read() {
        let auth = STANDARD.encode("me:pass:word");
        let text = format!(r#"{{"a.io": {{"auth": "{auth}"}}, "b.io": {{"username": "you", "password": "p"}}}}"#);
        let old = Keyring::from_dockercfg(text.as_bytes()).unwrap();
        let new = Keyring::from_config_json(format!(r#"{{"auths": {text}}}"#).as_bytes()).unwrap();
        for keyring in [old, new] {
            assert_eq!(keyring.find("a.io/x")[0].secret, "pass:word");
            assert_eq!(names(&keyring, "b.io/x"), ["you"]);
            assert!(keyring.find("c.io/x").is_empty());
            assert!(!format!("{keyring:?}").contains("pass"));
        }
        assert!(Keyring::from_dockercfg(br#"{"a.io": {"auth": "%%%"}}"#).unwrap_err().to_string().contains("a.io"));
        assert!(Keyring::from_config_json(b"secret").is_err());
    }

    #[test]
    fn a_node_may_have_a_docker_configuration_of_its_own() {
        let dir = tempfile::tempdir().unwrap();
        let folders = || ["none/config.json", "docker/config.json", ".dockercfg"].map(|name| dir.path().join(name));
        assert!(Keyring::of_node(folders()).find("a.io/x").is_empty());
        std::fs::create_dir(dir.path().join("docker")).unwrap();
        let text = r#"{"auths": {"a.io": {"username": "node", "password": "p"}, "b.io": {}}, "credsStore": "pass"}"#;
        std::fs::write(dir.path().join("docker/config.json"), text).unwrap();
        let keyring = Keyring::of_node(folders());
        assert_eq!(names(&keyring, "a.io/x"), ["node"]);
        assert!(keyring.find("b.io/x").is_empty());
        std::fs::write(dir.path().join("docker/config.json"), "damaged").unwrap();
        std::fs::write(dir.path().join(".dockercfg"), r#"{"a.io": {"username": "legacy", "password": "p"}}"#).unwrap();
        assert_eq!(names(&Keyring::of_node(folders()), "a.io/x"), ["legacy"]);
    }

    #[test]
    fn secrets_are_read_as_leniently_as_go_reads_them() {
        for text in [
            r#"{"Auths": {"a.io": {"Username": "me", "Password": "pass", "auth": null}, "b.io": null}}"#,
            r#"{"auths": {"a.io": {"auth": "bWU6\ncGFzcw==\n", "email": null}}}"#,
            r#"{"auths": {"a.io": {"auth": "bWU6cGFzcx"}}}"#,
        ] {
            let keyring = Keyring::from_config_json(text.as_bytes()).unwrap();
            assert_eq!(keyring.find("a.io/x")[0].basic(), "Basic bWU6cGFzcw==", "{text}");
        }
        assert!(Keyring::from_config_json(br#"{"auths": null}"#).unwrap().find("a.io/x").is_empty());
    }

    #[test]
    fn the_most_specific_location_comes_first() {
        let mut keyring = Keyring::default();
        for location in ["quay.io", "https://quay.io/v2/team", "*.corp.example:5000", "https://index.docker.io/v1/"] {
            keyring.add(location, Credentials { username: location.to_owned(), secret: String::new() });
        }
        assert_eq!(names(&keyring, "quay.io/team/app"), ["https://quay.io/v2/team", "quay.io"]);
        assert_eq!(names(&keyring, "quay.io/other"), ["quay.io"]);
        assert_eq!(names(&keyring, "eu.corp.example:5000/x"), ["*.corp.example:5000"]);
        assert!(names(&keyring, "eu.corp.example/x").is_empty());
        assert!(names(&keyring, "corp.example:5000/x").is_empty());
        assert_eq!(names(&keyring, "docker.io/library/busybox"), ["https://index.docker.io/v1/"]);
    }

    #[test]
    fn stars_stand_for_parts_of_a_label() {
        for (pattern, text, fitting) in
            [("*", "abc", true), ("a*c", "abc", true), ("a?c", "abc", true), ("a*d", "abc", false), ("*b", "abb", true)]
        {
            assert_eq!(matches(pattern.as_bytes(), text.as_bytes()), fitting, "{pattern} {text}");
        }
        assert!(!matches(&b"*a".repeat(2000), &b"a".repeat(1000)));
    }
}
