//! The DNS zones of `--acme-dns-file`, and the namespaces that may use them.

use coracle_apimachinery::names;
use serde::Deserialize;

use super::dns::{DnsError, Environment, Provider};

/// An entry of the file.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ZoneSpec {
    zone: String,
    namespaces: Vec<String>,
    provider: Option<String>,
    #[serde(default)]
    env: Environment,
    #[serde(default)]
    resolvers: Vec<String>,
}

/// A domain with all names below it. Other namespaces get none of them by any challenge: the CA remembers an authorization for the
/// account, and would not validate the name again.
#[derive(Clone, Debug)]
pub struct Zone {
    pub(super) name: String,
    namespaces: Vec<String>,
    pub(super) provider: Option<Provider>,
}

/// What is wrong with the entry of a zone.
#[derive(Debug, thiserror::Error)]
pub enum ZoneError {
    #[error("zone {0:?} must be a domain such as example.com, and be listed once")]
    Name(String),
    #[error("zone {0}: namespaces has {1:?} but needs names of namespaces, or \"*\"")]
    Namespace(String, String),
    #[error("zone {0}: {1}")]
    Provider(String, DnsError),
    #[error("zone {0}: {1} is not a setting of its provider")]
    Unused(String, String),
}

impl Zone {
    /// # Errors
    /// For the first invalid entry.
    pub fn check(specs: Vec<ZoneSpec>) -> Result<Vec<Self>, ZoneError> {
        let mut zones = Vec::<Self>::new();
        for ZoneSpec { zone, namespaces, provider, mut env, mut resolvers } in specs {
            let name = zone.trim_end_matches('.').to_ascii_lowercase();
            if !names::dns1123_subdomain(&name).is_empty() || zones.iter().any(|other| other.name == name) {
                return Err(ZoneError::Name(zone));
            }
            if let Some(bad) = namespaces.iter().find(|it| *it != "*" && !names::dns1123_label(it).is_empty()) {
                return Err(ZoneError::Namespace(name, bad.clone()));
            }
            let provider = provider.map(|provider| Provider::new(&provider, &mut env)).transpose();
            let mut provider = provider.map_err(|error| ZoneError::Provider(zone, error))?;
            provider.iter_mut().for_each(|provider| provider.resolvers.append(&mut resolvers));
            if let Some(unused) = env.into_keys().next().or(resolvers.first().map(|_| "resolvers".to_owned())) {
                return Err(ZoneError::Unused(name, unused));
            }
            zones.push(Self { name, namespaces, provider });
        }
        Ok(zones)
    }

    pub(crate) fn permits(&self, namespace: &str) -> bool {
        self.namespaces.iter().any(|listed| listed == "*" || listed == namespace)
    }
}

/// Whether a host is a domain or below it.
pub(crate) fn is_within(host: &str, domain: &str) -> bool {
    host.strip_suffix(domain).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
}
