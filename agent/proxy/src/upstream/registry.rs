//! What backends have in common across tables: the endpoints of each target, and TLS settings.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::address::is_private;
use coracle_http::tls::{self, OwnCertificate};
use coracle_routes::table::{Backend, BackendTls, Protocol, Reuse, Target, Trust};
use parking_lot::Mutex;
use ring::digest::{SHA256, digest};
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::{Failure, Resolver};

/// How long an endpoint that could not be reached is tried last.
const AVOID: Duration = Duration::from_secs(5);
/// How long requests wait for a new endpoint once all have failed. A pod can stop before the proxy has learnt of its successor.
const REPLACEMENT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the addresses of an external name are used, and how long their absence is.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(10);
const RESOLVE_RETRY_DELAY: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(crate) struct Registry {
    targets: BTreeMap<Target, Arc<Endpoints>>,
    tls: Vec<Arc<TlsClient>>,
    last_tls_id: u64,
    unreachable: BTreeSet<IpAddr>,
    /// See [`crate::proxy::Shared::keeps_case`].
    pub keeps_case: bool,
}

/// Where and how a backend is reached.
#[derive(Clone)]
pub(crate) struct Upstream {
    /// `None` for an invalid backend.
    pub endpoints: Option<Arc<Endpoints>>,
    pub(super) protocol: Protocol,
    pub(super) reuse: Reuse,
    pub(super) tls: Option<Arc<TlsClient>>,
}

pub(super) struct TlsClient {
    /// Connections are reused only under the settings that verified them. Never zero.
    pub id: u64,
    /// `None` stands for the endpoint's address.
    pub name: Option<ServerName<'static>>,
    config: Arc<ClientConfig>,
    /// Replaces `config` on a private path.
    private_config: Option<Arc<ClientConfig>>,
    settings: Arc<BackendTls>,
}

pub(crate) struct Endpoints {
    external: Option<Box<External>>,
    rotation: Mutex<Rotation>,
    /// Signals a change of the endpoints or of their reachability.
    changed: Notify,
}

struct External {
    host: String,
    port: u16,
    /// Locked during a lookup.
    valid_until: tokio::sync::Mutex<Option<Instant>>,
}

#[derive(Default)]
struct Rotation {
    all: Vec<Endpoint>,
    next: usize,
    /// Spares requests the search.
    has_unreachable: bool,
    /// When a request first failed to connect to all of these endpoints.
    failed_at: Option<Instant>,
}

#[derive(Clone, Copy)]
pub(crate) struct Endpoint {
    pub address: SocketAddr,
    /// Names it in affinity cookies, alike on all nodes.
    pub token: u64,
    avoid_until: Option<Instant>,
    is_unreachable: bool,
}

impl Registry {
    pub(crate) fn set_endpoints(&mut self, target: &Target, addresses: Vec<SocketAddr>) {
        let is_empty = addresses.is_empty();
        self.endpoints(target).set(addresses, &self.unreachable);
        if is_empty && self.targets.get(target).is_some_and(|endpoints| Arc::strong_count(endpoints) == 1) {
            self.targets.remove(target);
        }
    }

    pub(crate) fn set_unreachable(&mut self, addresses: BTreeSet<IpAddr>) {
        for endpoints in self.targets.values() {
            endpoints.rotation.lock().mark(&addresses);
            endpoints.changed.notify_waiters();
        }
        self.unreachable = addresses;
    }

    pub(crate) fn upstream(&mut self, backend: &Backend) -> Upstream {
        let tls = backend.tls.as_ref().map(|settings| self.tls(settings));
        // With unusable TLS settings, nothing may be sent in plain text instead.
        let target = backend.target.as_ref().filter(|_| !matches!(tls, Some(None)));
        let endpoints = target.map(|target| self.endpoints(target));
        Upstream { endpoints, protocol: backend.protocol, reuse: backend.reuse, tls: tls.flatten() }
    }

    /// Forgets what no route uses, except endpoints that a later table may need.
    pub(crate) fn prune(&mut self) {
        self.tls.retain(|client| Arc::strong_count(client) > 1);
        self.targets.retain(|_, endpoints| {
            Arc::strong_count(endpoints) > 1 || (endpoints.external.is_none() && !endpoints.is_empty())
        });
    }

    fn endpoints(&mut self, target: &Target) -> Arc<Endpoints> {
        let new = || {
            let external = match target {
                Target::Service { .. } => None,
                Target::External { host, port } => Some(Box::new(External {
                    host: host.clone(),
                    port: *port,
                    valid_until: tokio::sync::Mutex::default(),
                })),
            };
            Arc::new(Endpoints { external, rotation: Mutex::default(), changed: Notify::new() })
        };
        self.targets.entry(target.clone()).or_insert_with(new).clone()
    }

    fn tls(&mut self, settings: &Arc<BackendTls>) -> Option<Arc<TlsClient>> {
        if let Some(known) = self.tls.iter().find(|client| client.settings == *settings) {
            return Some(known.clone());
        }
        let name = Some(settings.server_name.clone()).filter(|name| !name.is_empty());
        let name = name.map(ServerName::try_from).transpose().ok()?;
        // Each configuration holds its own copy of the machine's CAs.
        let similar = self.tls.iter().find(|client| {
            let (a, b) = (&client.settings, settings);
            (&a.trust, &a.subject_alt_names, &a.client_certificate)
                == (&b.trust, &b.subject_alt_names, &b.client_certificate)
        });
        let (config, private_config) = match similar {
            Some(similar) => (similar.config.clone(), similar.private_config.clone()),
            None => client_configs(settings)
                .inspect_err(|error| tracing::warn!(%error, "invalid TLS settings of a backend"))
                .ok()?,
        };
        self.last_tls_id += 1;
        let client =
            Arc::new(TlsClient { id: self.last_tls_id, name, config, private_config, settings: settings.clone() });
        self.tls.push(client.clone());
        Some(client)
    }
}

/// The `config` and `private_config` of a [`TlsClient`].
fn client_configs(settings: &BackendTls) -> Result<(Arc<ClientConfig>, Option<Arc<ClientConfig>>), tls::ConfigError> {
    let own = settings.client_certificate.as_ref().map(|own| OwnCertificate::from_pem(&own.chain, &own.key));
    let own = own.transpose()?;
    let config = |trust| tls::config_for_names(trust, own.as_ref(), &settings.subject_alt_names);
    Ok(match &settings.trust {
        Trust::Unverified => (config(tls::Trust::Anybody)?, None),
        Trust::UnlessPrivate(pem) => {
            (config(tls::Trust::SystemAnd(tls::certificates(pem)))?, Some(config(tls::Trust::Anybody)?))
        }
        Trust::System => (config(tls::Trust::SystemAnd(Vec::new()))?, None),
        Trust::Roots(pem) => (config(tls::Trust::Only(tls::certificates(pem)))?, None),
    })
}

impl TlsClient {
    /// The configuration for a connection between two addresses. A name can lead anywhere, so only they show whether it stays on this
    /// machine, in a private range or on one IPv6 link.
    pub(super) fn config(&self, local: IpAddr, peer: IpAddr) -> &ClientConfig {
        let is_near = match (local, peer) {
            (IpAddr::V6(local), IpAddr::V6(peer)) => local.segments()[..4] == peer.segments()[..4],
            _ => local == peer,
        };
        match &self.private_config {
            Some(config) if is_near || is_private(peer) => config,
            _ => &self.config,
        }
    }
}

impl Upstream {
    pub(crate) fn has_tls(&self) -> bool {
        self.tls.is_some()
    }

    /// Rendezvous hashing: all nodes agree, and an endpoint that goes moves only its own keys.
    pub(crate) fn token_for(&self, key: &str) -> Option<u64> {
        let hasher = BuildHasherDefault::<DefaultHasher>::default();
        let (key, rotation) = (hasher.hash_one(key), self.endpoints.as_ref()?.rotation.lock());
        rotation.all.iter().map(|endpoint| endpoint.token).max_by_key(|token| hasher.hash_one(key ^ *token))
    }
}

impl Rotation {
    fn mark(&mut self, unreachable: &BTreeSet<IpAddr>) {
        self.all.iter_mut().for_each(|endpoint| endpoint.is_unreachable = unreachable.contains(&endpoint.address.ip()));
        self.has_unreachable = self.all.iter().any(|endpoint| endpoint.is_unreachable);
    }
}

impl Endpoints {
    fn set(&self, addresses: Vec<SocketAddr>, unreachable: &BTreeSet<IpAddr>) {
        let endpoints = addresses.into_iter().map(|address| {
            let hash = digest(&SHA256, address.to_string().as_bytes());
            let token = hash.as_ref().first_chunk().map_or(0, |bytes| u64::from_be_bytes(*bytes));
            Endpoint { address, token, avoid_until: None, is_unreachable: false }
        });
        let all = endpoints.collect();
        let mut rotation = self.rotation.lock();
        rotation.all = all;
        rotation.failed_at = None;
        rotation.mark(unreachable);
        drop(rotation);
        self.changed.notify_waiters();
    }

    /// Waits briefly for an endpoint that was not `tried`. A backend that stays down delays requests only at first.
    pub(super) async fn await_replacement(&self, tried: &[SocketAddr], deadline: Instant) {
        let mut until = deadline;
        while !self.is_external() {
            let changed = self.changed.notified();
            {
                let mut rotation = self.rotation.lock();
                if rotation.all.iter().any(|endpoint| !tried.contains(&endpoint.address)) {
                    return;
                }
                until = until.min(*rotation.failed_at.get_or_insert_with(Instant::now) + REPLACEMENT_TIMEOUT);
            }
            if tokio::time::timeout_at(until, changed).await.is_err() {
                return;
            }
        }
    }

    /// The result of `work`, unless the endpoint turns out to be unreachable first, and another is not.
    pub(super) async fn unless_unreachable<T>(
        &self,
        address: SocketAddr,
        work: impl Future<Output = T>,
    ) -> Result<T, Failure> {
        let deserted = async {
            loop {
                let changed = self.changed.notified();
                if self.is_deserted(address) {
                    return Failure::Unreachable(address);
                }
                changed.await;
            }
        };
        tokio::select! {
            biased;
            result = work => Ok(result),
            failure = deserted => Err(failure),
        }
    }

    fn is_deserted(&self, address: SocketAddr) -> bool {
        let rotation = self.rotation.lock();
        rotation.has_unreachable
            && rotation.all.iter().any(|endpoint| endpoint.address == address && endpoint.is_unreachable)
            && rotation.all.iter().any(|endpoint| !endpoint.is_unreachable)
    }

    fn is_empty(&self) -> bool {
        self.rotation.lock().all.is_empty()
    }

    pub(crate) fn has(&self, token: u64) -> bool {
        self.rotation.lock().all.iter().any(|endpoint| endpoint.token == token)
    }

    pub(super) fn is_external(&self) -> bool {
        self.external.is_some()
    }

    /// Resolves an external name when that is due. While one request does, and while DNS fails, the others use the last addresses.
    pub(super) async fn refresh(&self, resolver: &Resolver) -> Result<(), Failure> {
        let Some(external) = &self.external else { return Ok(()) };
        let mut valid_until = match external.valid_until.try_lock() {
            Ok(guard) => guard,
            Err(_) if self.is_empty() => external.valid_until.lock().await,
            Err(_) => return Ok(()),
        };
        if valid_until.is_none_or(|until| until <= Instant::now()) {
            if let Some(addresses) = resolver.resolve(&external.host, external.port).await {
                self.set(addresses, &BTreeSet::new());
            }
            *valid_until = Some(Instant::now() + if self.is_empty() { RESOLVE_RETRY_DELAY } else { RESOLVE_INTERVAL });
        }
        if self.is_empty() { Err(Failure::Unresolved(external.host.clone())) } else { Ok(()) }
    }

    /// The endpoint with the token `sticky`, or the next in turn. Those that failed recently or were `tried` come later, and
    /// unreachable ones last.
    pub(super) fn choose(&self, sticky: Option<u64>, tried: &[SocketAddr], now: Instant) -> Option<Endpoint> {
        let mut rotation = self.rotation.lock();
        let Rotation { all, next, .. } = &mut *rotation;
        let is_new = |endpoint: &Endpoint| !endpoint.is_unreachable && !tried.contains(&endpoint.address);
        let is_good = |endpoint: &Endpoint| is_new(endpoint) && endpoint.avoid_until.is_none_or(|until| until <= now);
        let named = sticky.and_then(|token| all.iter().find(|endpoint| endpoint.token == token && is_good(endpoint)));
        if named.is_some() {
            return named.copied();
        }
        let order = (0..all.len()).map(|offset| (*next + offset) % all.len());
        let first = |wanted: &dyn Fn(&Endpoint) -> bool| order.clone().find(|index| wanted(&all[*index]));
        let index = first(&is_good)
            .or_else(|| first(&is_new))
            .or_else(|| first(&|endpoint| !endpoint.is_unreachable))
            .or_else(|| first(&|endpoint| !tried.contains(&endpoint.address)))
            .or_else(|| first(&|_| true))?;
        *next = index + 1;
        Some(all[index])
    }

    pub(super) fn avoid(&self, address: SocketAddr) {
        if let Some(endpoint) = self.rotation.lock().all.iter_mut().find(|endpoint| endpoint.address == address) {
            endpoint.avoid_until = Some(Instant::now() + AVOID);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;
    use crate::tests::support::target;
    use crate::timer::FOREVER;

    #[tokio::test(start_paused = true)]
    async fn requests_wait_for_a_replacement_only_right_after_the_first_failure() {
        let (mut registry, target) = (Registry::default(), target("web"));
        let [old, new] = [1, 2].map(|port| SocketAddr::from(([10, 0, 0, 1], port)));
        registry.set_endpoints(&target, vec![old]);
        let (endpoints, tried, never) = (registry.endpoints(&target), [old, new], Instant::now() + FOREVER);
        let mut waiting = Box::pin(endpoints.await_replacement(&tried[..1], never));
        assert_eq!((&mut waiting).now_or_never(), None);
        registry.set_endpoints(&target, Vec::new());
        assert_eq!((&mut waiting).now_or_never(), None);
        registry.set_endpoints(&target, vec![new]);
        assert_eq!(waiting.now_or_never(), Some(()));

        let begin = Instant::now();
        for _ in 0..3 {
            endpoints.await_replacement(&tried, never).await;
        }
        assert_eq!(begin.elapsed().as_secs(), REPLACEMENT_TIMEOUT.as_secs());
    }
}
