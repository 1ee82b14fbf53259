//! Registries: finding an image, the credentials for it, and bringing it onto this node.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | [`config`] | `registries.yaml`: which endpoints an image may be had from |
//! | `yaml` | the keys of that file |
//! | [`credentials`] | who may pull what: docker configurations and the images they fit |
//! | [`provider`] | credential provider plug-ins |
//! | [`addresses`] | where requests may go |
//! | [`transport`] | single exchanges and their bounds |
//! | [`challenge`] | how a registry wants to be authorized |
//! | `token` | bearer tokens from a token service |
//! | [`client`] | requests to one endpoint: authorization, redirects, retries |
//! | [`cluster`] | the cluster's API as the registry of pushed images |
//! | [`gateway`] | a loopback registry through which a CRI runtime pulls a pushed image |
//! | [`download`] | blobs on their way to the disk |
//! | [`file`](mod@file) | downloads of other files, over the same transport |
//! | [`error`] | what went wrong, in words that may be shown to users of pods |
//!
//! A registry is not trusted: what it sends has a bound, content is used only when it has the digest that names it, and
//! credentials go only where the user or the administrator said.

pub mod addresses;
pub mod challenge;
pub mod client;
pub mod cluster;
pub mod config;
pub mod credentials;
pub mod download;
pub mod error;
pub mod file;
pub mod gateway;
pub mod provider;
#[cfg(test)]
pub mod testing;
mod token;
pub mod transport;
mod yaml;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Weak};

use coracle_image_format::Reference;
use parking_lot::Mutex;

pub use credentials::{Credentials, Keyring};
pub use error::{Failures, RegistryError};

use self::client::{Pauses, Session};
use self::config::{ConfigFile, Endpoint, Tls};
use self::provider::Providers;
use self::transport::Clients;
use coracle_common::cluster_images::DOMAIN;
use coracle_common::dns::resolve::Resolver;
use coracle_common::findings::Finding;
use coracle_http::addresses::is_loopback;
use coracle_http::proxy::Proxies;

/// What the command line says about registries.
#[derive(Debug, Clone)]
pub struct RegistryOptions {
    /// `registries.yaml`; need not exist, read again when it changes.
    pub config_file: PathBuf,
    /// Whether the registry itself is tried after its mirrors.
    pub default_endpoint: bool,
    /// Configuration of credential provider plug-ins; need not exist.
    pub credential_provider_config: PathBuf,
    /// Folder of their programs.
    pub credential_provider_bin_dir: PathBuf,
}

impl Default for RegistryOptions {
    /// Paths like those of k3s.
    fn default() -> Self {
        Self {
            config_file: "/etc/coracle/registries.yaml".into(),
            default_endpoint: true,
            credential_provider_config: "/var/lib/coracle/credentialprovider/config.yaml".into(),
            credential_provider_bin_dir: "/var/lib/coracle/credentialprovider/bin".into(),
        }
    }
}

/// The registries as this node reaches them.
pub struct Registries {
    config: ConfigFile,
    default_endpoint: bool,
    resolver: Resolver,
    proxies: Arc<Proxies>,
    providers: Providers,
    pauses: Arc<Pauses>,
    /// Connections and trusted certificates, as long as a pull needs them.
    clients: Mutex<BTreeMap<(Tls, bool), Weak<Clients>>>,
}

/// One way to get an image: an endpoint, and whose credentials it is shown.
pub struct Attempt {
    pub session: Session,
    /// Which of the pod's credentials they are; `None` for those of the node, or none at all.
    pub pod_credentials: Option<usize>,
}

impl Registries {
    /// Reads the configuration of plug-ins; `registries.yaml` is read when it is needed. Names are resolved by the servers
    /// in `resolv_conf`.
    ///
    /// # Errors
    /// When the plug-ins are not usable.
    pub fn new(options: RegistryOptions, resolv_conf: PathBuf) -> Result<Self, String> {
        let providers = Providers::load(&options.credential_provider_config, &options.credential_provider_bin_dir)?;
        let config = ConfigFile::new(options.config_file);
        // Logs what is wrong with it now, not only when a pull needs it.
        let _ = config.current();
        Ok(Self {
            config,
            default_endpoint: options.default_endpoint,
            resolver: Resolver::new(resolv_conf),
            proxies: Arc::new(Proxies::new(|name| std::env::var(name).ok())),
            providers,
            pauses: Arc::default(),
            clients: Mutex::default(),
        })
    }

    /// Takes the proxy settings from these variables instead of the process's environment.
    pub fn use_proxies(&mut self, variable: impl Fn(&str) -> Option<String>) {
        self.proxies = Arc::new(Proxies::new(variable));
    }

    /// The proxy settings, to add exceptions to those in `NO_PROXY`.
    pub fn proxies_mut(&mut self) -> &mut Proxies {
        Arc::make_mut(&mut self.proxies)
    }

    /// The fault of `registries.yaml` as it is now, or what is ignored in it.
    pub fn finding(&self) -> Option<Finding> {
        let what = match self.config.current() {
            Err(error) => format!("no image can be pulled: {error}"),
            Ok(config) if config.warnings.is_empty() => return None,
            Ok(config) => format!("parts of registries.yaml are ignored: {}", config.warnings.join("; ")),
        };
        Some(Finding::new(what, "correct the file; no restart is needed"))
    }

    /// What is ignored in `registries.yaml`, and why.
    pub fn warnings(&self) -> Vec<String> {
        self.config.current().map(|config| config.warnings.clone()).unwrap_or_default()
    }

    /// The node's own credentials for an image: those of its files, then those of its plug-ins, which run in a turn of `namespace`.
    pub async fn node_credentials(&self, image: &Reference, namespace: &str) -> Vec<Credentials> {
        let mut provided: Vec<_> = node_keyring().find(&image.name).into_iter().cloned().collect();
        provided.extend(self.providers.find(&image.name, namespace).await);
        provided
    }

    /// All ways to get an image, in the order in which they are to be tried. `pod` are credentials that fit it.
    ///
    /// # Errors
    /// When the configuration is not usable, or the name is that of a pushed image.
    pub async fn attempts(
        self: &Arc<Self>,
        image: &Reference,
        namespace: &str,
        pod: &[Credentials],
    ) -> Result<Vec<Attempt>, RegistryError> {
        if image.host().eq_ignore_ascii_case(DOMAIN) {
            return Err(RegistryError::Config(format!(
                "a node pulls a pushed image only for a pod that names it as {DOMAIN}/NAMESPACE/REPOSITORY[:TAG]; \
                 to have it on every node in advance, run it in a DaemonSet"
            )));
        }
        let provided = self.node_credentials(image, namespace).await;
        let (registries, image, pod) = (self.clone(), image.clone(), pod.to_vec());
        // Certificates are read from files.
        coracle_tasks::spawn_blocking(move || registries.prepare(&image, &pod, &provided))
            .await
            .unwrap_or_else(|error| Err(error.to_string()))
            .map_err(RegistryError::Config)
    }

    fn prepare(
        &self,
        image: &Reference,
        pod: &[Credentials],
        provided: &[Credentials],
    ) -> Result<Vec<Attempt>, String> {
        let config = self.config.current()?;
        let endpoints = config.endpoints(image, self.default_endpoint)?;
        let mut attempts = Vec::new();
        for endpoint in endpoints {
            let clients = self.clients(&endpoint)?;
            for (credentials, pod_credentials) in order(&endpoint, pod, provided) {
                let session =
                    Session::new(endpoint.clone(), clients.clone(), self.pauses.clone(), config.clone(), credentials);
                attempts.push(Attempt { session, pod_credentials });
            }
        }
        if attempts.is_empty() { Err(format!("no endpoint is configured for {}", image.name)) } else { Ok(attempts) }
    }

    fn clients(&self, endpoint: &Endpoint) -> Result<Arc<Clients>, String> {
        let key = (endpoint.tls.clone(), is_loopback(&endpoint.base));
        let mut clients = self.clients.lock();
        clients.retain(|_, clients| clients.strong_count() > 0);
        if let Some(known) = clients.get(&key).and_then(Weak::upgrade) {
            return Ok(known);
        }
        let made = Arc::new(Clients::new(&key.0, key.1, &self.resolver, self.proxies.clone())?);
        clients.insert(key, Arc::downgrade(&made));
        Ok(made)
    }
}

/// Where the kubelet looks for credentials of its own, and what `docker login` of this user left.
fn node_keyring() -> Keyring {
    let homes = || std::env::var_os("HOME").map(PathBuf::from).into_iter().chain([PathBuf::from("/")]);
    let kubelet = |name: &str| std::iter::once(PathBuf::from("/var/lib/kubelet").join(name));
    let current = kubelet("config.json").chain(homes().map(|home| home.join(".docker/config.json")));
    Keyring::of_node(current.chain(kubelet(".dockercfg")).chain(homes().map(|home| home.join(".dockercfg"))))
}

/// Credentials to try at an endpoint, with the index of the pod's. Nobody's, when there are none.
fn order(
    endpoint: &Endpoint,
    pod: &[Credentials],
    provided: &[Credentials],
) -> Vec<(Option<Credentials>, Option<usize>)> {
    let mut candidates = Vec::new();
    let own = endpoint.credentials.iter().map(|credentials| (Some(credentials.clone()), None));
    if endpoint.takes_pod_credentials && (endpoint.mirrored.is_none() || endpoint.credentials.is_none()) {
        candidates.extend(pod.iter().enumerate().map(|(index, credentials)| (Some(credentials.clone()), Some(index))));
        candidates.extend(provided.iter().map(|credentials| (Some(credentials.clone()), None)));
    }
    candidates.extend(own);
    if candidates.is_empty() {
        candidates.push((None, None));
    }
    candidates
}

#[cfg(test)]
mod tests {
    use super::*;

    fn credentials(username: &str) -> Credentials {
        Credentials { username: username.to_owned(), secret: String::new() }
    }

    fn names(mirrored: bool, takes: bool, own: Option<&str>, pod: &[&str]) -> Vec<String> {
        let endpoint = Endpoint {
            base: "https://a.example/v2".parse().unwrap(),
            repository: "x".to_owned(),
            mirrored: mirrored.then(|| "b.example".to_owned()),
            credentials: own.map(credentials),
            takes_pod_credentials: takes,
            tls: Tls::default(),
            either_scheme: false,
            has_fallback: false,
        };
        let pod: Vec<_> = pod.iter().map(|name| credentials(name)).collect();
        let order = order(&endpoint, &pod, &[credentials("cloud")]);
        order.into_iter().map(|(found, _)| found.map_or_else(|| "nobody".to_owned(), |found| found.username)).collect()
    }

    #[test]
    fn credentials_go_where_they_belong() {
        assert_eq!(names(false, true, Some("node"), &["pod"]), ["pod", "cloud", "node"]);
        assert_eq!(names(true, true, Some("mirror"), &["pod"]), ["mirror"]);
        assert_eq!(names(true, true, None, &["pod"]), ["pod", "cloud"]);
        assert_eq!(names(true, false, None, &["pod"]), ["nobody"]);
    }
}
