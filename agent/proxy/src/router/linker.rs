//! Applies the changes of a table to a [`Router`].

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU32;
use std::sync::{Arc, Weak};

use coracle_routes::filter::{Filter, Filters};
use coracle_routes::table::{self, Change};
use coracle_routes::tls::Setting;
use coracle_routes::withheld::Credentials;
use http::StatusCode;

use super::rules::Rules;
use super::{Backend, Backends, Route, Router, Rule, Site, Stream, Tenant};
use crate::filters::Chain;
use crate::health::FrontPage;
use crate::metrics::Metrics;
use crate::server::Identity;
use crate::upstream::Registry;

/// Unused entries are removed after one change for so many entries, which keeps the cost of each change constant.
const ENTRIES_PER_CHANGE: usize = 32;

/// The converted parts of tables by their address, so that shared parts stay shared and a key is loaded once.
#[derive(Default)]
pub(crate) struct Linked {
    /// The first reference keeps the address in use.
    routes: BTreeMap<usize, (Weak<table::Route>, Weak<Route>)>,
    /// An identity holds its certificate.
    identities: BTreeMap<usize, Weak<Identity>>,
    changes: usize,
    /// See [`crate::proxy::Shared::has_withheld_routes`].
    pub has_withheld_routes: bool,
}

pub(crate) struct Linker<'a> {
    pub linked: &'a mut Linked,
    pub registry: &'a mut Registry,
    pub metrics: &'a Metrics,
}

impl Linker<'_> {
    /// Copies only what `router` shares with the routers of requests in progress on the way to the change.
    pub(crate) fn apply(&mut self, router: &mut Router, change: Change) {
        self.linked.changes += 1;
        match change {
            Change::Port { port, transport: None } => drop(router.ports.remove(&port)),
            Change::Port { port, transport: Some(transport) } => {
                Arc::make_mut(router.ports.entry(port).or_default()).0 = transport
            }
            Change::Tls { slot, setting: None } => drop(Arc::make_mut(&mut router.tls).remove(&slot)),
            Change::Tls { slot, setting: Some(setting) } => {
                let linked = match setting {
                    Setting::Policy(policy) => super::tls::Setting::Policy(policy),
                    Setting::Certificate(pem) => super::tls::Setting::Identity(self.identity(pem)),
                };
                Arc::make_mut(&mut router.tls).insert(slot, linked);
            }
            Change::Owner { host, owner } => Arc::make_mut(&mut router.owners).set(&host, owner),
            Change::Site { port, host, site } => {
                let Some((_, sites)) = router.ports.get_mut(&port).map(Arc::make_mut) else { return };
                sites.set(&host, site.map(|site| self.site(site)));
            }
            Change::Name { port, site, host, streams } => {
                let port = router.ports.get_mut(&port).map(Arc::make_mut);
                let Some(site) = port.and_then(|(_, sites)| sites.get_mut(&site)) else { return };
                site.streams.set(&host.host, (!streams.is_empty()).then(|| self.streams(&streams)));
                site.hosts.set(&host.host, (!host.rules.is_empty()).then(|| self.rules(&host.host, host.rules)));
            }
        }
    }

    /// Forgets what no router uses, when that is due.
    pub(crate) fn prune(self) {
        let Linked { routes, identities, changes, .. } = self.linked;
        if changes.saturating_mul(ENTRIES_PER_CHANGE) >= routes.len() {
            *changes = 0;
            routes.retain(|_, (_, route)| route.strong_count() > 0);
            identities.retain(|_, identity| identity.strong_count() > 0);
            self.registry.prune();
            self.metrics.prune();
        }
    }

    fn site(&mut self, site: table::Site) -> Site {
        let by_host = site.streams.chunk_by(|a, b| a.host == b.host);
        Site {
            identities: site.certificates.into_iter().map(|pem| self.identity(pem)).collect(),
            hosts: site.hosts.into_iter().map(|host| (host.host.clone(), self.rules(&host.host, host.rules))).collect(),
            streams: by_host.map(|streams| (streams[0].host.clone(), self.streams(streams))).collect(),
            tenants: site.tenants.into_iter().map(|tenant| self.tenant(tenant)).collect(),
        }
    }

    fn tenant(&mut self, tenant: table::Tenant) -> Arc<Tenant> {
        let identities = tenant.certificates.into_iter().map(|pem| self.identity(pem)).collect();
        Arc::new(Tenant { namespace: tenant.namespace, identities })
    }

    fn identity(&mut self, pem: Arc<table::Certificate>) -> Arc<Identity> {
        let known = self.linked.identities.entry(Arc::as_ptr(&pem).addr()).or_default();
        let identity = known.upgrade().unwrap_or_else(|| Arc::new(Identity::new(pem)));
        *known = Arc::downgrade(&identity);
        identity
    }

    fn rules(&mut self, host: &table::Host, rules: Vec<table::Rule>) -> Arc<Rules<Rule>> {
        let link = |rule: table::Rule| {
            let priority = rule.matches.priority;
            let route = self.route(host, &rule);
            (rule.matches, Rule { route, through: rule.through, priority })
        };
        Arc::new(Rules::new(rules.into_iter().map(link).collect()))
    }

    fn streams(&mut self, streams: &[table::Stream]) -> Vec<Arc<Stream>> {
        streams.iter().map(|stream| Arc::new(self.stream(stream))).collect()
    }

    fn stream(&mut self, stream: &table::Stream) -> Stream {
        let withheld: Box<[_]> = Credentials::of(Filters::NONE, &stream.backends).withheld.into_iter().collect();
        Stream {
            terminate: stream.terminate,
            has_host: stream.host != table::Host::Any,
            tcp: stream.tcp.clone(),
            through: stream.through.clone(),
            source_ranges: stream.source_ranges.clone(),
            backends: self.backends(&stream.origin, if withheld.is_empty() { &stream.backends } else { &[] }),
            stats: self.metrics.of(&stream.origin),
            withheld,
        }
    }

    fn route(&mut self, host: &table::Host, rule: &table::Rule) -> Arc<Route> {
        let route = &rule.route;
        let address = Arc::as_ptr(route).addr();
        if let Some(linked) = self.linked.routes.get(&address).and_then(|(_, linked)| linked.upgrade()) {
            return linked;
        }
        let withheld: Box<[_]> = Credentials::of(&route.filters, &route.backends).withheld.into_iter().collect();
        let closed =
            (!withheld.is_empty()).then(|| Filters::from_iter([Filter::Respond(StatusCode::SERVICE_UNAVAILABLE)]));
        let filters = closed.as_ref().unwrap_or(&route.filters);
        let backends = if withheld.is_empty() { &route.backends[..] } else { &[][..] };
        self.linked.has_withheld_routes |= !withheld.is_empty();
        let linked = Arc::new(Route {
            withheld,
            label: route.label.clone(),
            filters: Chain::new(filters, self.registry),
            backends: self.backends(&route.origin, backends),
            timeouts: route.timeouts,
            retry: route.retry.clone().map(Box::new),
            affinity: route.affinity.clone().map(Box::new),
            front: FrontPage::new(host, &rule.matches),
            stats: self.metrics.of(&route.origin),
        });
        self.linked.changes += 1;
        self.linked.routes.insert(address, (Arc::downgrade(route), Arc::downgrade(&linked)));
        linked
    }

    fn backends(&mut self, origin: &Arc<table::Origin>, backends: &[table::Backend]) -> Backends {
        let all = backends.iter().filter(|backend| backend.weight > 0).map(|backend| Backend {
            weight: backend.weight,
            label: backend.label.clone(),
            upstream: self.registry.upstream(backend),
            health: self.metrics.health(origin, backend.target.as_ref()),
            filters: Chain::new(&backend.filters, self.registry),
        });
        Backends { all: all.collect(), turn: AtomicU32::new(rand::random()) }
    }
}
