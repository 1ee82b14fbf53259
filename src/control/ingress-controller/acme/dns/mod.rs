//! The TXT records of DNS-01 challenges (RFC 8555, section 8.4).
//!
//! | module | content |
//! | --- | --- |
//! | `rfc2136`, `cloudflare` | the providers |
//! | `query` | aliases, zones, and whether a record has reached their servers |

mod cloudflare;
mod query;
mod rfc2136;

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_common::dns::resolve::Resolver;
use tokio::time::Instant;

use super::transport::Transport;

/// The CA is requested to validate after this time in any case, since this server may see another view of the zone.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A provider's settings, under the names of Traefik's environment variables.
pub(crate) type Environment = BTreeMap<String, String>;

/// Why a provider is not usable, or a record was not changed. No variant has a credential.
#[derive(Debug, thiserror::Error)]
pub enum DnsError {
    #[error("the DNS provider is {0:?} but must be cloudflare or rfc2136; cert-manager has others")]
    UnknownProvider(String),
    #[error("{0} must be {1}")]
    Setting(&'static str, &'static str),
    #[error("cannot reach {0}: {1}")]
    Unreachable(String, String),
    #[error("{0} responded with {1}")]
    Refused(String, String),
    #[error("the DNS provider has no zone for {0}")]
    NoZone(String),
}

/// Changes the records of some zones.
#[derive(Clone, PartialEq)]
pub(crate) struct Provider {
    api: Api,
    /// Recursive servers as `HOST[:PORT]`, instead of the machine's.
    pub resolvers: Vec<String>,
    /// Between the last change and the first check.
    pub delay: Duration,
    pub is_checked: bool,
}

#[derive(Clone, PartialEq)]
enum Api {
    Rfc2136(rfc2136::Server),
    Cloudflare(cloudflare::Account),
}

/// One value of a TXT record. A wildcard and its domain have two under one name.
pub(super) struct Record<'a> {
    pub provider: &'a Provider,
    pub name: String,
    pub value: String,
}

impl Provider {
    /// Removes the settings that it reads from `environment`.
    pub(crate) fn new(name: &str, environment: &mut Environment) -> Result<Self, DnsError> {
        let take = &mut |names: &[&str]| {
            let values = names.iter().filter_map(|name| environment.remove(*name)).map(|value| value.trim().to_owned());
            values.filter(|value| !value.is_empty()).reduce(|first, _| first)
        };
        let api = match name {
            "rfc2136" => Api::Rfc2136(rfc2136::Server::new(take)?),
            "cloudflare" => Api::Cloudflare(cloudflare::Account::new(take)?),
            _ => return Err(DnsError::UnknownProvider(name.to_owned())),
        };
        Ok(Self { api, resolvers: Vec::new(), delay: Duration::ZERO, is_checked: true })
    }
}

impl std::fmt::Debug for Provider {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Provider").finish_non_exhaustive()
    }
}

impl Record<'_> {
    /// Adds or removes the value, and leaves the others of its name. Both can be repeated.
    pub(super) async fn set(&mut self, is_present: bool, resolver: &Resolver, via: &Transport) -> Result<(), DnsError> {
        let target = query::Servers::recursive(resolver, &self.provider.resolvers).await.canonical(&self.name).await;
        // An alias that leaves the provider's zones is usually a wildcard record, which a record of the name itself overrides.
        if target != self.name && self.change(&target, is_present, resolver, via).await.is_ok() && is_present {
            self.name = target;
            return Ok(());
        }
        self.change(&self.name, is_present, resolver, via).await
    }

    async fn change(&self, name: &str, is_present: bool, resolver: &Resolver, via: &Transport) -> Result<(), DnsError> {
        match &self.provider.api {
            Api::Rfc2136(server) => Box::pin(server.set(resolver, name, &self.value, is_present)).await,
            Api::Cloudflare(account) => Box::pin(account.set(via, name, &self.value, is_present)).await,
        }
    }
}

/// Waits until the authoritative servers have all records, since the CA counts each validation that fails.
pub(super) async fn await_propagation(records: &[Record<'_>], resolver: &Resolver) {
    tokio::time::sleep(records.iter().map(|record| record.provider.delay).max().unwrap_or_default()).await;
    let deadline = Instant::now() + PROPAGATION_TIMEOUT;
    for Record { provider, name, value } in records.iter().filter(|record| record.provider.is_checked) {
        let check = async {
            let recursive = query::Servers::recursive(resolver, &provider.resolvers).await;
            while recursive.is_published(name, value).await != Some(true) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        if tokio::time::timeout_at(deadline, Box::pin(check)).await.is_err() {
            tracing::info!(name, "the record of a challenge is not visible on all name servers; validating anyway");
        }
    }
}

/// A name and its parents, without the top-level domain.
fn domains(name: &str) -> Vec<&str> {
    std::iter::successors(Some(name), |name| name.split_once('.').map(|(_, parent)| parent))
        .filter(|name| name.contains('.'))
        .collect()
}
