//! `registries.yaml`, as k3s spells it: mirrors, credentials and TLS of registries.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use coracle_apimachinery::regexp::{self, Regex, Steps};
use coracle_http::addresses;
use coracle_image_format::Reference;
use coracle_schema::text::parse_bool;
use parking_lot::Mutex;
use serde_json::Value;
use url::{Position, Url};

use super::credentials::{Credentials, decode_auth};
use super::{transport, yaml};

/// How a registry is trusted, and how this node shows who it is.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Tls {
    pub ca_file: Option<PathBuf>,
    pub cert_file: Option<PathBuf>,
    /// Without it the key is in `cert_file`.
    pub key_file: Option<PathBuf>,
    pub insecure_skip_verify: bool,
}

/// One place where an image may be had.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint {
    /// `https://host:port/v2`.
    pub base: Url,
    /// Name of the repository there.
    pub repository: String,
    /// The registry that this endpoint stands in for: sent as `ns`, so that one mirror can serve several.
    pub mirrored: Option<String>,
    /// From the file. They win over those of pods on a mirror and lose on the registry itself.
    pub credentials: Option<Credentials>,
    /// Whether credentials for the image's registry may be shown here.
    pub takes_pod_credentials: bool,
    pub tls: Tls,
    /// The other scheme is tried when the server does not speak that of `base`, as containerd does where either may be meant.
    pub either_scheme: bool,
    /// Another endpoint is tried after this one.
    pub has_fallback: bool,
}

/// The checked file.
#[derive(Debug, Default)]
pub struct Config {
    mirrors: BTreeMap<String, CheckedMirror>,
    hosts: BTreeMap<String, (Option<Credentials>, Tls)>,
    /// What is ignored, and why. They hold no secrets.
    pub warnings: Vec<String>,
}

#[derive(Debug, Default)]
struct CheckedMirror {
    endpoints: Vec<(Url, String)>,
    rewrites: Vec<(Regex, String)>,
}

impl Config {
    /// Understands the text of the file. A mistake in one entry is a warning and leaves the others working.
    ///
    /// # Errors
    /// When it is not YAML of the right shape. The text never shows a secret.
    pub fn parse(text: &str) -> Result<Self, String> {
        let (file, warnings) = yaml::parse(text).map_err(|error| error.to_string())?;
        let mut config = Self { warnings, ..Self::default() };
        for section in ["configs", "mirrors"] {
            let add = if section == "configs" { Self::add_host } else { Self::add_mirror };
            for (host, entry) in file[section].as_object().into_iter().flatten() {
                if host.contains(['/', '@']) || (host.contains('*') && host != "*") {
                    let host = host.rsplit('@').next().unwrap_or_default();
                    config.warnings.push(format!("{section}.{host:?} is ignored: expected HOST, HOST:PORT or \"*\""));
                } else {
                    // The name that containerd has for the wildcard.
                    add(&mut config, if host == "_default" { "*" } else { host }, entry);
                }
            }
        }
        Ok(config)
    }

    /// What is wrong with the certificates and keys that the file names. A pull reads only those of its own registry.
    #[must_use]
    pub fn unusable_files(&self) -> Vec<String> {
        let with_files = self.hosts.iter().filter(|(_, (_, tls))| tls.ca_file.is_some() || tls.cert_file.is_some());
        let faults = with_files.filter_map(|(host, (_, tls))| Some((host, transport::client_config(tls).err()?)));
        faults.map(|(host, error)| format!("configs.{host:?}.tls: {error}")).collect()
    }

    fn add_host(&mut self, host: &str, entry: &Value) {
        let mut warn = |text: &str| self.warnings.push(format!("configs.{host:?}.{text}"));
        let credentials = match credentials(&entry["auth"]) {
            Ok(Some(_)) if host == "*" => {
                Err("auth is ignored: it would be sent to any host named in an image reference")
            }
            other => other,
        };
        let credentials = credentials.map_err(&mut warn).unwrap_or_default();
        let file = |key: &str| text(&entry["tls"][key]).map(PathBuf::from);
        let insecure_skip_verify = match text(&entry["tls"]["insecure_skip_verify"]).map(parse_bool) {
            Some(Some(skips)) => skips,
            None => false,
            Some(None) => {
                warn("tls.insecure_skip_verify is ignored: expected true or false");
                false
            }
        };
        let tls = Tls {
            ca_file: file("ca_file"),
            cert_file: file("cert_file"),
            key_file: file("key_file"),
            insecure_skip_verify,
        };
        if tls.key_file.is_some() && tls.cert_file.is_none() {
            warn("tls.key_file is ignored without cert_file");
        }
        if entry["auth"].is_object() || entry["tls"].is_object() {
            self.hosts.insert(host.to_owned(), (credentials, tls));
        }
    }

    fn add_mirror(&mut self, host: &str, entry: &Value) {
        let mut warn = |text: String| self.warnings.push(format!("mirrors.{host:?}.{text}"));
        let mut mirror = CheckedMirror::default();
        let mut listed = entry["endpoint"].as_array().into_iter().flatten().filter_map(text).peekable();
        let has_endpoints = listed.peek().is_some();
        for endpoint in listed {
            match endpoint_url(endpoint) {
                Some(found) if mirror.endpoints.iter().any(|(known, _)| *known == found.0) => {}
                Some(found) => mirror.endpoints.push(found),
                None => {
                    let shown = endpoint.rsplit('@').next().and_then(|rest| rest.split('?').next()).unwrap_or_default();
                    warn(format!(
                        "endpoint {shown:?} is ignored: expected [http[s]://]HOST[:PORT][/PATH] without user or query"
                    ));
                }
            }
        }
        for (pattern, replacement) in entry["rewrite"].as_object().into_iter().flatten() {
            match regexp::compile(pattern) {
                Ok(regex) => mirror.rewrites.push((regex, text(replacement).unwrap_or_default().to_owned())),
                Err(_) => warn(format!("rewrite {pattern:?} is ignored: it is not a regular expression")),
            }
        }
        if has_endpoints {
            self.mirrors.insert(host.to_owned(), mirror);
        } else if !mirror.rewrites.is_empty() {
            warn("rewrite is ignored without an endpoint".to_owned());
        }
    }

    /// Where to look for an image, in this order. The registry itself comes last, unless `default_endpoint` forbids it
    /// for registries with mirrors.
    ///
    /// # Errors
    /// When the image's name makes no URL.
    pub fn endpoints(&self, image: &Reference, default_endpoint: bool) -> Result<Vec<Endpoint>, String> {
        let (registry, repository) = image.name.split_once('/').ok_or("the name has no registry")?;
        let (own, own_host) = endpoint_url(registry).ok_or_else(|| format!("{registry:?} is not a host"))?;
        let named = self.mirrors.get(registry);
        // As k3s: the entry for all others is for registries of which the file says nothing.
        let mirror = match named {
            None if !self.hosts.contains_key(registry) => self.mirrors.get("*"),
            named => named,
        };
        let mut endpoints = Vec::new();
        for (base, host) in mirror.iter().flat_map(|mirror| &mirror.endpoints) {
            let (credentials, tls) = self.host(host, base).cloned().unwrap_or_default();
            let itself = same_place(base, &own);
            let may_be_https = itself || tls != Tls::default() || addresses::is_loopback(base);
            endpoints.push(Endpoint {
                base: base.clone(),
                repository: mirror.map_or_else(|| repository.to_owned(), |mirror| mirror.rewritten(repository)),
                mirrored: (!itself).then(|| registry.to_owned()),
                credentials,
                takes_pod_credentials: named.is_some() || itself,
                either_scheme: base.scheme() == "http" && base.port().is_some() && may_be_https,
                has_fallback: true,
                tls,
            });
        }
        let is_listed =
            endpoints.iter().any(|endpoint| same_place(&endpoint.base, &own) && endpoint.base.path() == own.path());
        if (default_endpoint || mirror.is_none()) && !is_listed {
            let found = self.host(&own_host, &own).or_else(|| self.hosts.get("*"));
            let (credentials, tls) = found.cloned().unwrap_or_default();
            // Only a registry on this machine gets plain HTTP unless the file says so.
            let either_scheme = own.scheme() == "http" && own.port().is_some();
            let mut base = own;
            if either_scheme && tls != Tls::default() {
                let _ = base.set_scheme("https");
            }
            endpoints.push(Endpoint {
                base,
                repository: repository.to_owned(),
                mirrored: None,
                credentials,
                takes_pod_credentials: true,
                tls,
                either_scheme,
                has_fallback: false,
            });
        }
        if let Some(last) = endpoints.last_mut() {
            last.has_fallback = false;
        }
        Ok(endpoints)
    }

    /// The file's credentials for a server that a registry redirected to. They need HTTPS, since the file did not choose the scheme.
    pub(super) fn credentials_after_redirect(&self, url: &Url) -> Option<&Credentials> {
        let (_, host) = endpoint_url(&url[Position::BeforeHost..Position::AfterPort])?;
        self.host(&host, url).filter(|_| url.scheme() == "https")?.0.as_ref()
    }

    /// What is configured for a host, by the name that users know or the one it is reached by.
    fn host(&self, host: &str, base: &Url) -> Option<&(Option<Credentials>, Tls)> {
        self.hosts.get(&base[Position::BeforeHost..Position::AfterPort]).or_else(|| self.hosts.get(host))
    }
}

impl CheckedMirror {
    /// The first rule that changes the name.
    fn rewritten(&self, repository: &str) -> String {
        // The expressions are the administrator's, and names are short.
        let steps = &mut Steps::new(u64::MAX);
        let mut changed =
            self.rewrites.iter().filter_map(|(pattern, by)| pattern.replace_all(repository, by, steps).ok());
        changed.find(|name| name != repository).unwrap_or_else(|| repository.to_owned())
    }
}

/// A value that is set and not empty.
fn text(value: &Value) -> Option<&str> {
    value.as_str().filter(|text| !text.is_empty())
}

/// The first form that is set, in containerd's order.
fn credentials(auth: &Value) -> Result<Option<Credentials>, &'static str> {
    let pair = |username: &str, secret: &str| {
        Ok(Some(Credentials { username: username.to_owned(), secret: secret.to_owned() }))
    };
    match ["username", "password", "identity_token", "auth"].map(|key| text(&auth[key])) {
        [Some(username), password, ..] => pair(username, password.unwrap_or_default()),
        [_, _, Some(token), _] => pair("", token),
        [.., Some(auth)] => {
            decode_auth(auth).map(Some).ok_or("auth.auth is ignored: it is not base64 of username:password")
        }
        [_, Some(token), ..] => pair("", token),
        _ => Ok(None),
    }
}

/// Whether both are the same server, however it is spoken to.
fn same_place(one: &Url, other: &Url) -> bool {
    (one.host_str(), one.port_or_known_default()) == (other.host_str(), other.port_or_known_default())
}

/// The base of the API at `[scheme://]host[:port][/path]`, and the host as users name it.
fn endpoint_url(text: &str) -> Option<(Url, String)> {
    let (scheme, rest) = match text.split_once("://") {
        Some((scheme, rest)) => (Some(scheme), rest),
        None => (None, text),
    };
    let host = rest.split('/').next().filter(|host| !host.is_empty())?;
    let shown = if host == "registry-1.docker.io" { "docker.io" } else { host };
    let reached = if host == "docker.io" { "registry-1.docker.io" } else { host };
    let parse = |scheme: &str| Url::parse(&format!("{scheme}://{reached}{}", &rest[host.len()..])).ok();
    let mut url = match scheme.map(str::to_lowercase).as_deref() {
        Some(scheme @ ("http" | "https")) => parse(scheme)?,
        Some(_) => return None,
        None => match parse("https")? {
            url if addresses::is_loopback(&url) && url.port().is_some() => parse("http")?,
            url => url,
        },
    };
    if !url.username().is_empty() || url.password().is_some() || url.query().is_some() || url.fragment().is_some() {
        return None;
    }
    match url.path().trim_end_matches('/') {
        "" | "/v2" => url.set_path("/v2"),
        path => {
            let path = path.to_owned();
            url.set_path(&path);
        }
    }
    Some((url, shown.to_owned()))
}

/// Inode and times of the file as last read.
type Stamp = Option<(u64, i64, i64, u64)>;
/// What the file says, or what is wrong with it.
type Reading = Result<Arc<Config>, String>;

/// The file, read again when it changes.
#[derive(Debug)]
pub struct ConfigFile {
    path: PathBuf,
    read: Mutex<Option<(Stamp, Reading)>>,
}

impl ConfigFile {
    /// `path` need not exist.
    #[must_use]
    pub fn new(path: PathBuf) -> Self {
        Self { path, read: Mutex::default() }
    }

    /// What the file says now.
    ///
    /// # Errors
    /// When it cannot be read or understood; the text names it.
    pub fn current(&self) -> Reading {
        let mut read = self.read.lock();
        let stamp = stamp(&self.path);
        if let Some((known, result)) = &*read
            && *known == stamp
        {
            return result.clone();
        }
        let result = match coracle_schema::text::read(&self.path) {
            Ok(text) => Config::parse(&text),
            Err(error) if error.is_not_found() => Ok(Config::default()),
            Err(error) => Err(error.without_file().to_string()),
        };
        let result = result.map(Arc::new).map_err(|error| format!("{}: {error}", self.path.display()));
        match &result {
            Ok(config) => {
                for warning in &config.warnings {
                    tracing::warn!(path = %self.path.display(), warning, "part of the registry configuration is ignored");
                }
            }
            Err(error) => tracing::error!(%error, "the registry configuration is invalid"),
        }
        *read = Some((stamp, result.clone()));
        result
    }
}

fn stamp(path: &Path) -> Stamp {
    fs::metadata(path).ok().map(|data| (data.ino(), data.mtime(), data.mtime_nsec(), data.size()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn urls(config: &Config, image: &str) -> Vec<String> {
        let endpoints = config.endpoints(&Reference::parse(image).unwrap(), true).unwrap();
        endpoints.iter().map(|endpoint| format!("{}/{}", endpoint.base, endpoint.repository)).collect()
    }

    #[test]
    fn without_a_file_images_come_from_where_their_names_say() {
        let config = Config::parse("").unwrap();
        assert_eq!(urls(&config, "busybox"), ["https://registry-1.docker.io/v2/library/busybox"]);
        assert_eq!(urls(&config, "ghcr.io/a/b"), ["https://ghcr.io/v2/a/b"]);
        assert_eq!(urls(&config, "127.0.0.1:5000/a"), ["http://127.0.0.1:5000/v2/a"]);
        assert_eq!(urls(&config, "localhost/a"), ["https://localhost/v2/a"]);
        assert_eq!(urls(&config, "10.0.0.1:5000/a"), ["https://10.0.0.1:5000/v2/a"]);
    }

    #[test]
    fn mirrors_come_first_with_their_rewrites_and_credentials() {
        let config = Config::parse(
            r#"
mirrors:
  docker.io:
    endpoint: ["http://mirror:5000", "https://other/custom/v2"]
    rewrite: { "^library/(.*)": "hub/$1" }
  "*":
    endpoint: [all.example]
  embedded.example:
configs:
  "mirror:5000": { auth: { username: me, password: secret } }
  quiet.example: { tls: { insecure_skip_verify: true } }
"#,
        )
        .unwrap();
        assert_eq!(
            urls(&config, "busybox"),
            [
                "http://mirror:5000/v2/hub/busybox",
                "https://other/custom/v2/hub/busybox",
                "https://registry-1.docker.io/v2/library/busybox"
            ]
        );
        let image = Reference::parse("busybox").unwrap();
        let endpoints = config.endpoints(&image, false).unwrap();
        assert_eq!(endpoints.len(), 2);
        assert_eq!(endpoints[0].credentials.as_ref().unwrap().username, "me");
        assert_eq!(endpoints[0].mirrored.as_deref(), Some("docker.io"));
        assert!(endpoints[0].takes_pod_credentials && endpoints[1].credentials.is_none());
        // The entry for all others is for those of which the file says nothing.
        assert_eq!(urls(&config, "a.example/x"), ["https://all.example/v2/x", "https://a.example/v2/x"]);
        let others = config.endpoints(&Reference::parse("a.example/x").unwrap(), true).unwrap();
        assert!(!others[0].takes_pod_credentials, "secrets for one registry are not shown to a mirror of all");
        assert_eq!(urls(&config, "quiet.example/x"), ["https://quiet.example/v2/x"]);
        assert_eq!(urls(&config, "embedded.example/x"), ["https://all.example/v2/x", "https://embedded.example/v2/x"]);
        assert_eq!(others.iter().map(|endpoint| endpoint.has_fallback).collect::<Vec<_>>(), [true, false]);
    }

    #[test]
    fn an_endpoint_can_say_how_a_registry_itself_is_reached() {
        let config = Config::parse("mirrors: {'127.0.0.1:5000': {endpoint: ['https://127.0.0.1:5000']}}").unwrap();
        let endpoints = config.endpoints(&Reference::parse("127.0.0.1:5000/a").unwrap(), true).unwrap();
        assert_eq!((endpoints.len(), endpoints[0].base.scheme(), &endpoints[0].mirrored), (1, "https", &None));
    }

    #[test]
    fn endpoints_keep_their_port_and_path_and_are_tried_once() {
        let text = "mirrors: {a.io: {endpoint: ['http://m:443', '', 'a.io/v2/cache/', 'http://m:443/v2']}}";
        let expected = ["http://m:443/v2/x", "https://a.io/v2/cache/x", "https://a.io/v2/x"];
        assert_eq!(urls(&Config::parse(text).unwrap(), "a.io/x"), expected);
    }

    #[test]
    fn only_a_registry_on_this_machine_falls_back_from_https() {
        let config = Config::parse("configs: {'*': {tls: {insecure_skip_verify: true}}}").unwrap();
        for (image, either) in [("localhost:5000/a", true), ("localhost/a", false), ("a.io:5000/a", false)] {
            let endpoint = config.endpoints(&Reference::parse(image).unwrap(), true).unwrap().remove(0);
            assert_eq!((endpoint.base.scheme(), endpoint.either_scheme), ("https", either), "{image}");
        }
    }

    #[test]
    fn mistakes_are_named_without_secrets_and_leave_the_rest_working() {
        for (section, entry, word) in [
            (
                "mirrors",
                "a: {endpoints: [x]}",
                "unknown key mirrors.\"a\".endpoints is ignored (known: endpoint, rewrite)",
            ),
            ("mirrors", "a: {endpoint: ['ftp://x']}", "ftp://x"),
            ("mirrors", "a: {endpoint: ['https://me:secret@x']}", "without user"),
            ("mirrors", "a: {rewrite: {'(': x}}", "regular expression"),
            ("mirrors", "a: {rewrite: {x: y}}", "without an endpoint"),
            ("configs", "'https://a': {}", "expected HOST"),
            ("configs", "a: {tls: {key_file: /x}}", "without cert_file"),
            ("configs", "a: {tls: {insecure_skip_verify: maybe}}", "true or false"),
            ("configs", "'*': {auth: {username: secret}}", "any host"),
            ("configs", "a: {auth: {auth: secret}}", "base64"),
            ("configs", "a: {auth: {token: secret}}", "auth.token"),
            ("configs", "a: {auth: {password:secret}}", "auth.password"),
        ] {
            let [mirrors, configs] = ["mirrors", "configs"].map(|name| if name == section { entry } else { "" });
            let config =
                Config::parse(&format!("configs: {{{configs}}}\nmirrors: {{b.io: {{endpoint: [m]}}, {mirrors}}}"))
                    .unwrap();
            let [warning] = &config.warnings[..] else { panic!("{entry}: {:?}", config.warnings) };
            assert!(warning.contains(word) && !warning.contains("secret"), "{warning}");
            assert_eq!(urls(&config, "b.io/x"), ["https://m/v2/x", "https://b.io/v2/x"]);
            assert!(config.hosts.values().all(|(credentials, tls)| credentials.is_none() && !tls.insecure_skip_verify));
        }
        let error = Config::parse("configs: {a: {auth: secret}}").unwrap_err();
        assert_eq!(error, "line 1: configs.a.auth: expected a mapping, found a string");
        let error = Config::parse("mirrors:\n  a:\n    endpoint: https://m").unwrap_err();
        assert_eq!(error, "line 3: mirrors.a.endpoint: expected a list, found a string");
    }

    #[test]
    fn a_file_that_would_lose_a_password_or_a_mirror_is_refused() {
        for password in ["!k7Qm", "&k7Qm", "#k7Qm", "!secret k7Qm"] {
            let error = Config::parse(&format!("configs:\n  a:\n    auth:\n      password: {password}\n")).unwrap_err();
            assert!(error.starts_with("line 4: password: "), "{error}");
            assert!(!error.contains("k7Qm"), "{error}");
        }
        assert!(Config::parse("mirrors:\n---\nconfigs:\n").unwrap_err().contains("second document"));
        assert!(Config::parse("mirrors: {a: {}}\nmirrors: {b: {}}").unwrap_err().contains("duplicate key"));
    }

    #[test]
    fn values_mean_what_they_mean_to_k3s() {
        let config = Config::parse(
            r#"---
mirrors:
configs:
  empty: {auth: {username: "", password: null}, tls: {ca_file: "", cert_file: "", key_file: , insecure_skip_verify: yes}}
  first: {auth: &login {username: 1234, password: 007, auth: eDp5}}
  merged: {auth: {<<: [*login], password: other}}
  twice: {auth: {identity_token: b}, auth: {identity_token: b}}
"#,
        )
        .unwrap();
        assert_eq!(config.warnings, [""; 0]);
        assert_eq!(config.hosts["empty"], (None, Tls { insecure_skip_verify: true, ..Tls::default() }));
        let login =
            |host: &str| config.hosts[host].0.as_ref().map(|own| format!("{}:{}", own.username, own.secret)).unwrap();
        assert_eq!(["first", "merged", "twice"].map(login), ["1234:007", "1234:other", ":b"]);
        assert!(Config::parse("# nothing yet\n").unwrap().warnings.is_empty());
        let after_redirect = |url: &str| config.credentials_after_redirect(&url.parse().unwrap()).is_some();
        assert_eq!(
            ["https://first/x", "http://first/x", "https://first:444/x"].map(after_redirect),
            [true, false, false]
        );
    }

    #[test]
    fn the_file_may_be_in_any_saved_form() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("registries.yaml");
        for (form, bytes) in coracle_schema::text::saved_forms("mirrors:\n  a.io:\n    endpoint: [m]\n---\n") {
            fs::write(&path, bytes).unwrap();
            let config = ConfigFile::new(path.clone()).current().unwrap();
            assert_eq!((&*urls(&config, "a.io/x")[0], config.warnings.len()), ("https://m/v2/x", 0), "{form}");
        }
    }

    #[test]
    fn a_changed_file_counts_at_once() {
        let dir = tempfile::tempdir().unwrap();
        let file = ConfigFile::new(dir.path().join("registries.yaml"));
        assert_eq!(urls(&file.current().unwrap(), "a.io/x"), ["https://a.io/v2/x"]);
        fs::write(&file.path, "mirrors: {a.io: {endpoint: [b.io]}}").unwrap();
        assert_eq!(urls(&file.current().unwrap(), "a.io/x")[0], "https://b.io/v2/x");
        fs::write(&file.path, "mirrors: [").unwrap();
        assert!(file.current().unwrap_err().contains("registries.yaml: "));
    }
}
