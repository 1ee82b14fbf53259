//! A table in the form that requests use: indexed, and linked to endpoints and counters.
//!
//! # Layout
//! | module | content |
//! | --- | --- |
//! | `hosts` | lookup by name |
//! | `rules` | lookup by path, method, headers and query |

mod hosts;
mod rules;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

use coracle_routes::Kind;
use coracle_routes::table::{self, Table};
use http::StatusCode;
use http::request::Parts;
use ipnet::IpNet;

use self::hosts::HostMap;
use self::rules::Rules;
pub(crate) use self::rules::after_segments;
use crate::filters::Chain;
use crate::metrics::{Metrics, Stats};
use crate::options::contains;
use crate::path;
use crate::server::Identity;
use crate::upstream::{Registry, Upstream};

#[derive(Default)]
pub(crate) struct Router(BTreeMap<u16, Port>);

pub(crate) struct Port {
    pub is_tls: bool,
    /// The port that clients dial.
    pub public: u16,
    sites: HostMap<Site>,
}

struct Site {
    identities: Box<[Arc<Identity>]>,
    hosts: HostMap<Rules<Arc<Route>>>,
    streams: HostMap<Arc<Stream>>,
}

pub(crate) struct Route {
    pub filters: Chain,
    pub backends: Backends,
    pub timeouts: table::Timeouts,
    pub retry: Option<table::Retry>,
    pub affinity: Option<table::Affinity>,
    pub stats: Arc<Stats>,
}

pub(crate) struct Stream {
    pub terminate: bool,
    source_ranges: Vec<IpNet>,
    pub backends: Backends,
    pub stats: Arc<Stats>,
}

/// Those with a positive weight.
pub(crate) struct Backends {
    pub all: Box<[Backend]>,
    turn: AtomicU32,
}

pub(crate) struct Backend {
    weight: u32,
    pub upstream: Upstream,
    pub filters: Chain,
}

impl Router {
    pub(crate) fn new(table: Table, registry: &mut Registry, metrics: &Metrics) -> Self {
        let mut linker = Linker { registry, metrics, routes: BTreeMap::new(), identities: BTreeMap::new() };
        let ports = table.ports.into_iter().map(|(number, port)| {
            let sites = port.sites.into_iter().map(|site| (site.host.clone(), linker.site(site))).collect();
            (number, Port { is_tls: port.tls, public: port.public.unwrap_or(number), sites })
        });
        Self(ports.collect())
    }

    pub(crate) fn port(&self, number: u16) -> Option<&Port> {
        self.0.get(&number)
    }

    /// The stream and the certificates for a server name.
    pub(crate) fn handshake(&self, port: u16, name: &str) -> (Option<Arc<Stream>>, Vec<Arc<Identity>>) {
        let Some(port) = self.port(port) else { return (None, Vec::new()) };
        let stream = port.sites.matches(name).next().and_then(|site| site.streams.matches(name).next());
        let certified = port.sites.matches(name).find(|site| !site.identities.is_empty());
        (stream.cloned(), certified.map(|site| site.identities.to_vec()).unwrap_or_default())
    }
}

impl Port {
    /// The route of a request with a normalized path, or the status of its refusal.
    pub(crate) fn route(
        &self,
        server_name: Option<&str>,
        host: &str,
        request: &Parts,
    ) -> Result<&Arc<Route>, StatusCode> {
        let site = self.sites.matches(host).next().ok_or(StatusCode::NOT_FOUND)?;
        if self.is_tls && site.streams.matches(host).next().is_some() {
            return Err(StatusCode::MISDIRECTED_REQUEST);
        }
        let find = |path: &str| site.hosts.matches(host).find_map(|rules| rules.find(request, path));
        let path = request.uri.path();
        let route = find(&path::decode(path));
        let is_other_site =
            |name: &str| !self.sites.matches(name).next().is_some_and(|named| std::ptr::eq(named, site));
        // Tunnels and CDNs in front of Ingresses commonly send one server name for all hosts.
        if server_name.is_some_and(|name| name != host && is_other_site(name))
            && route.is_none_or(|route| route.stats.kind() != Some(Kind::Ingress))
        {
            return Err(StatusCode::MISDIRECTED_REQUEST);
        }
        let route = route.ok_or(StatusCode::NOT_FOUND)?;
        // The backend might read the path as one that another rule protects.
        if !path::is_plain(path)
            && path::readings(path)
                .iter()
                .filter_map(|reading| find(reading))
                .any(|other| !route.is_as_strict_as(other))
        {
            return Err(StatusCode::BAD_REQUEST);
        }
        Ok(route)
    }
}

impl Route {
    fn guards(&self) -> impl Iterator<Item = &coracle_routes::filter::Filter> {
        self.filters.guards().chain(self.backends.all.iter().flat_map(|backend| backend.filters.guards()))
    }

    fn is_as_strict_as(&self, other: &Self) -> bool {
        std::ptr::eq(self, other) || other.guards().all(|guard| self.filters.guards().any(|own| own == guard))
    }
}

impl Stream {
    pub(crate) fn admits(&self, client: IpAddr) -> bool {
        (self.source_ranges.is_empty() || contains(&self.source_ranges, client))
            && self.backends.all.iter().any(|backend| backend.upstream.endpoints.is_some())
    }
}

impl Backends {
    /// Steps by the golden ratio, which gives each backend its share also of a few requests.
    pub(crate) fn choose(&self) -> Option<&Backend> {
        if self.all.len() <= 1 {
            return self.all.first();
        }
        let total: u64 = self.all.iter().map(|backend| u64::from(backend.weight)).sum();
        let point = (u128::from(self.turn.fetch_add(0x9e37_79b9, Relaxed)) * u128::from(total)) >> 32;
        let mut end = 0;
        self.all.iter().find(|backend| {
            end += u128::from(backend.weight);
            point < end
        })
    }
}

/// Converts the parts of a table. Those that it shares stay shared: they are remembered by address, beside a reference that keeps
/// the address in use.
struct Linker<'a> {
    registry: &'a mut Registry,
    metrics: &'a Metrics,
    routes: BTreeMap<usize, (Arc<table::Route>, Arc<Route>)>,
    identities: BTreeMap<usize, Arc<Identity>>,
}

impl Linker<'_> {
    fn site(&mut self, site: table::Site) -> Site {
        let identities = site.certificates.into_iter().map(|pem| {
            self.identities.entry(Arc::as_ptr(&pem).addr()).or_insert_with(|| Arc::new(Identity::new(pem))).clone()
        });
        let identities = identities.collect();
        let hosts = site.hosts.into_iter().map(|host| {
            let rules = host.rules.into_iter().map(|rule| (rule.matches, self.route(rule.route)));
            (host.host, Rules::new(rules.collect()))
        });
        let hosts = hosts.collect();
        let streams = site.streams.into_iter().map(|stream| {
            let (backends, stats) = (self.backends(&stream.backends), self.metrics.of(&stream.origin));
            let linked = Stream { terminate: stream.terminate, source_ranges: stream.source_ranges, backends, stats };
            (stream.host, Arc::new(linked))
        });
        Site { identities, hosts, streams: streams.collect() }
    }

    fn route(&mut self, route: Arc<table::Route>) -> Arc<Route> {
        let address = Arc::as_ptr(&route).addr();
        if let Some((_, linked)) = self.routes.get(&address) {
            return linked.clone();
        }
        let linked = Arc::new(Route {
            filters: Chain::new(&route.filters, self.registry),
            backends: self.backends(&route.backends),
            timeouts: route.timeouts,
            retry: route.retry.clone(),
            affinity: route.affinity.clone(),
            stats: self.metrics.of(&route.origin),
        });
        self.routes.insert(address, (route, linked.clone()));
        linked
    }

    fn backends(&mut self, backends: &[table::Backend]) -> Backends {
        let all = backends.iter().filter(|backend| backend.weight > 0).map(|backend| Backend {
            weight: backend.weight,
            upstream: self.registry.upstream(backend),
            filters: Chain::new(&backend.filters, self.registry),
        });
        Backends { all: all.collect(), turn: AtomicU32::new(rand::random()) }
    }
}
