//! A table in the form that requests use: indexed, and linked to endpoints and counters.
//!
//! # Layout
//! | module | content |
//! | --- | --- |
//! | `hosts` | lookup by name |
//! | `rules` | lookup by path, method, headers and query |
//! | `scope` | what the owner of a name admits |
//! | `tls` | default certificates and TLS options |
//! | `linker` | applies the changes of a table |

mod hosts;
mod linker;
mod rules;
mod scope;
mod tls;

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

use coracle_apimachinery::regexp::{Exhausted, Steps};
use coracle_routes::Kind;
use coracle_routes::cluster::telemetry::RouteLabel;
use coracle_routes::condition::Subject;
use coracle_routes::owners::Owner;
use coracle_routes::table;
use http::StatusCode;
use http::request::Parts;
use ipnet::IpNet;

use self::hosts::HostMap;
pub(crate) use self::linker::{Linked, Linker};
use self::rules::Rules;
pub(crate) use self::rules::after_segments;
use self::scope::Scope;
use crate::filters::Chain;
use crate::health::{FrontPage, Health};
use crate::metrics::Stats;
use crate::options::contains;
use crate::path;
use crate::server::Identity;
use crate::upstream::Upstream;
use crate::work::Work;

/// Clones share their parts until one is changed.
#[derive(Clone, Default)]
pub(crate) struct Router {
    ports: BTreeMap<u16, Arc<(table::Transport, HostMap<Site>)>>,
    owners: Arc<HostMap<Arc<Owner>>>,
    tls: Arc<tls::Settings>,
}

#[derive(Clone, Copy)]
pub(crate) struct Port<'a> {
    pub is_tls: bool,
    /// The port that clients dial.
    pub public: u16,
    sites: &'a HostMap<Site>,
    owners: &'a HostMap<Arc<Owner>>,
}

#[derive(Clone)]
struct Site {
    identities: Box<[Arc<Identity>]>,
    hosts: HostMap<Arc<Rules<Rule>>>,
    streams: HostMap<Vec<Arc<Stream>>>,
    tenants: Box<[Arc<Tenant>]>,
}

struct Tenant {
    namespace: String,
    identities: Box<[Arc<Identity>]>,
}

struct Rule {
    route: Arc<Route>,
    priority: Option<table::Priority>,
    through: Option<Arc<str>>,
}

pub(crate) struct Route {
    pub label: Option<Arc<RouteLabel>>,
    pub filters: Chain,
    pub backends: Backends,
    pub timeouts: table::Timeouts,
    pub retry: Option<Box<table::Retry>>,
    pub affinity: Option<Box<table::Affinity>>,
    /// That of the first rule that leads here.
    pub front: FrontPage,
    /// The Secrets that it needs and this node lacks. With any, it only responds with 503.
    pub withheld: Box<[table::Name]>,
    pub stats: Arc<Stats>,
}

pub(crate) struct Stream {
    pub terminate: bool,
    pub has_host: bool,
    pub tcp: table::Tcp,
    through: Option<Arc<str>>,
    source_ranges: Vec<IpNet>,
    /// As [`Route::withheld`]. With any, it has no backends.
    pub withheld: Box<[table::Name]>,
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
    pub label: Option<Arc<str>>,
    pub upstream: Upstream,
    pub health: Arc<Health>,
    pub filters: Chain,
}

impl Router {
    pub(crate) fn port(&self, number: u16) -> Option<Port<'_>> {
        let (transport, sites) = &**self.ports.get(&number)?;
        Some(Port { is_tls: transport.tls, public: transport.public.unwrap_or(number), sites, owners: &self.owners })
    }

    /// The first stream that may take a server name, and its certificates.
    pub(crate) fn handshake(&self, port: u16, name: &str) -> (Option<Arc<Stream>>, Vec<Arc<Identity>>) {
        let scope = self.port(port).and_then(|port| Scope::new(port, name));
        scope.map(|scope| (scope.stream(&mut |it| !it.tcp.is_plain).cloned(), scope.identities())).unwrap_or_default()
    }

    /// The stream for a name, if all conditions held.
    pub(crate) fn first_stream(&self, port: u16, is_plain: bool, name: &str) -> Option<Arc<Stream>> {
        Scope::new(self.port(port)?, name)?.stream(&mut |it| it.tcp.is_plain == is_plain).cloned()
    }

    /// The stream of a connection. If the steps run out it is refused, since the undecided rule may be its protection.
    pub(crate) fn stream(&self, port: u16, is_plain: bool, subject: &Subject<'_>) -> io::Result<Option<Arc<Stream>>> {
        let Some(scope) = self.port(port).and_then(|port| Scope::new(port, subject.host)) else { return Ok(None) };
        let (mut steps, mut last) = (Work::new().inline, Ok(false));
        let found = scope.stream(&mut |stream| {
            last = stream.takes(is_plain, subject, &mut steps);
            !matches!(last, Ok(false))
        });
        if found.is_some_and(|stream| last.is_err() || !subject.peer.is_some_and(|peer| stream.admits(peer))) {
            return Err(io::Error::other("the stream has no backend or does not allow the client"));
        }
        Ok(found.cloned())
    }
}

type Routed<'a> = Result<&'a Arc<Route>, NoRoute>;

pub(crate) enum NoRoute {
    Refused(StatusCode),
    /// The steps ran out at a rule of this object.
    Undecided(Arc<Stats>),
}

impl<'a> Port<'a> {
    /// The route of a request with a normalized path. It must be that of each earlier client too, so that neither a second pass
    /// nor a forged entry evades a rule with `ClientIP`.
    pub(crate) fn route(
        &self,
        sni: Option<&str>,
        subject: Subject<'_>,
        request: &Parts,
        steps: &mut Steps,
    ) -> Routed<'a> {
        let route = self.route_of_peer(sni, subject, request, steps)?;
        for client in subject.earlier {
            let subject = Subject { peer: Some(*client), ..subject };
            if !Arc::ptr_eq(route, self.route_of_peer(sni, subject, request, steps)?) {
                return Err(NoRoute::Refused(StatusCode::FORBIDDEN));
            }
        }
        Ok(route)
    }

    fn route_of_peer(&self, sni: Option<&str>, subject: Subject<'_>, request: &Parts, steps: &mut Steps) -> Routed<'a> {
        let host = subject.host;
        let scope = Scope::new(*self, host).ok_or(NoRoute::Refused(StatusCode::NOT_FOUND))?;
        if self.is_tls && scope.stream(&mut |it| it.takes(false, &subject, steps).unwrap_or(true)).is_some() {
            return Err(NoRoute::Refused(StatusCode::MISDIRECTED_REQUEST));
        }
        let admits = |rule: &Rule| scope.admits(rule.through.as_deref(), &rule.route.stats);
        let mut find = |path: &str| {
            let subject = Subject { path, request: Some(request), ..subject };
            let found = scope.find(|site| site.rule(request, &subject, &admits, steps).transpose());
            let found = found.transpose().map_err(|rule| NoRoute::Undecided(rule.route.stats.clone()));
            found.map(|rule| rule.map(|rule| &rule.route))
        };
        let path = request.uri.path();
        let route = find(&path::decode(path))?;
        let is_other_site =
            |name: &str| !self.sites.matches(name).next().is_some_and(|named| std::ptr::eq(named, scope.site));
        let has_site = || sni.is_some_and(|name| self.sites.matches(name).next().is_some());
        // Tunnels and CDNs in front of Ingresses commonly send one server name for all hosts.
        if sni.is_some_and(|name| name != host && is_other_site(name))
            && route.map_or_else(has_site, |route| {
                !route.stats.kind().is_some_and(|kind| kind.is_ingress() || kind == Kind::ConfigMap)
            })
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

impl Site {
    /// The rule of the most specific name, unless another overtakes it. The error is the rule at which the steps ran out.
    fn rule(
        &self,
        request: &Parts,
        subject: &Subject<'_>,
        admits: &dyn Fn(&Rule) -> bool,
        steps: &mut Steps,
    ) -> Result<Option<&Rule>, &Rule> {
        let mut best: Option<&Rule> = None;
        for rules in self.hosts.matches(subject.host) {
            let lead = best.and_then(|rule| rule.priority);
            let can_win = |rule: &Rule| lead.is_none_or(|lead| rule.priority.is_some_and(|own| own.overtakes(lead)));
            best = rules.find(request, subject, |rule| can_win(rule) && admits(rule), steps)?.or(best);
            if self.hosts.has_one()
                || best.map_or_else(|| rules.ending().is_some_and(admits), |rule| rule.priority.is_none())
            {
                break;
            }
        }
        Ok(best)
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
    fn takes(&self, is_plain: bool, subject: &Subject<'_>, steps: &mut Steps) -> Result<bool, Exhausted> {
        Ok(self.tcp.is_plain == is_plain
            && self.tcp.condition.as_ref().map_or(Ok(true), |it| it.holds(subject, steps))?)
    }

    pub(crate) fn admits(&self, client: IpAddr) -> bool {
        let has_backend = self.backends.all.iter().any(|backend| backend.upstream.endpoints.is_some());
        (self.source_ranges.is_empty() || contains(&self.source_ranges, client))
            && (has_backend || !self.withheld.is_empty())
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
