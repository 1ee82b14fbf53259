//! A table in the form that requests use: indexed, and linked to endpoints and counters.
//!
//! # Layout
//! | module | content |
//! | --- | --- |
//! | `hosts` | lookup by name |
//! | `rules` | lookup by path, method, headers and query |
//! | `linker` | applies the changes of a table |

mod hosts;
mod linker;
mod rules;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

use coracle_apimachinery::regexp::Steps;
use coracle_routes::Kind;
use coracle_routes::table;
use http::StatusCode;
use http::request::Parts;
use ipnet::IpNet;

use self::hosts::HostMap;
pub(crate) use self::linker::{Linked, Linker};
use self::rules::Rules;
pub(crate) use self::rules::after_segments;
use crate::filters::Chain;
use crate::metrics::Stats;
use crate::options::contains;
use crate::path;
use crate::server::Identity;
use crate::upstream::Upstream;

/// Clones share their parts until one is changed.
#[derive(Clone, Default)]
pub(crate) struct Router(BTreeMap<u16, Arc<Port>>);

#[derive(Clone, Default)]
pub(crate) struct Port {
    pub is_tls: bool,
    /// The port that clients dial.
    pub public: u16,
    sites: HostMap<Site>,
}

#[derive(Clone)]
struct Site {
    identities: Box<[Arc<Identity>]>,
    hosts: HostMap<Arc<Rules<Arc<Route>>>>,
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
    pub(crate) fn port(&self, number: u16) -> Option<&Port> {
        self.0.get(&number).map(Arc::as_ref)
    }

    /// The stream and the certificates for a server name.
    pub(crate) fn handshake(&self, port: u16, name: &str) -> (Option<Arc<Stream>>, Vec<Arc<Identity>>) {
        let Some(port) = self.port(port) else { return (None, Vec::new()) };
        let stream = port.sites.matches(name).next().and_then(|site| site.streams.matches(name).next());
        let certified = port.sites.matches(name).find(|site| !site.identities.is_empty());
        (stream.cloned(), certified.map(|site| site.identities.to_vec()).unwrap_or_default())
    }
}

pub(crate) enum NoRoute {
    Refused(StatusCode),
    /// The steps ran out at a rule of this object.
    Undecided(Arc<Stats>),
}

impl Port {
    /// The route of a request with a normalized path.
    pub(crate) fn route(
        &self,
        server_name: Option<&str>,
        host: &str,
        request: &Parts,
        steps: &mut Steps,
    ) -> Result<&Arc<Route>, NoRoute> {
        let site = self.sites.matches(host).next().ok_or(NoRoute::Refused(StatusCode::NOT_FOUND))?;
        if self.is_tls && site.streams.matches(host).next().is_some() {
            return Err(NoRoute::Refused(StatusCode::MISDIRECTED_REQUEST));
        }
        let mut find = |path: &str| {
            let found = site.hosts.matches(host).find_map(|rules| rules.find(request, path, steps).transpose());
            found.transpose().map_err(|route| NoRoute::Undecided(route.stats.clone()))
        };
        let path = request.uri.path();
        let route = find(&path::decode(path))?;
        let is_other_site =
            |name: &str| !self.sites.matches(name).next().is_some_and(|named| std::ptr::eq(named, site));
        // Tunnels and CDNs in front of Ingresses commonly send one server name for all hosts.
        if server_name.is_some_and(|name| name != host && is_other_site(name))
            && route.is_none_or(|route| route.stats.kind() != Some(Kind::Ingress))
        {
            return Err(NoRoute::Refused(StatusCode::MISDIRECTED_REQUEST));
        }
        let route = route.ok_or(NoRoute::Refused(StatusCode::NOT_FOUND))?;
        // The backend might read the path as one that another rule protects.
        if !path::is_plain(path) {
            let decoded = path::decode(path);
            for reading in path::readings(path).iter().filter(|reading| **reading != decoded) {
                if find(reading)?.is_some_and(|other| !route.is_as_strict_as(other)) {
                    return Err(NoRoute::Refused(StatusCode::BAD_REQUEST));
                }
            }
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
