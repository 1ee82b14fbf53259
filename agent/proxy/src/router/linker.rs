//! Applies the changes of a table to a [`Router`].

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU32;
use std::sync::{Arc, Weak};

use coracle_routes::table::{self, Change, Transport};

use super::rules::Rules;
use super::{Backend, Backends, Route, Router, Site, Stream};
use crate::filters::Chain;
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
            Change::Port { port, transport: None } => drop(router.0.remove(&port)),
            Change::Port { port, transport: Some(Transport { tls, public }) } => {
                let entry = Arc::make_mut(router.0.entry(port).or_default());
                (entry.is_tls, entry.public) = (tls, public.unwrap_or(port));
            }
            Change::Site { port, host, site } => {
                let Some(port) = router.0.get_mut(&port).map(Arc::make_mut) else { return };
                port.sites.set(&host, site.map(|site| self.site(site)));
            }
            Change::Name { port, site, host, stream } => {
                let port = router.0.get_mut(&port).map(Arc::make_mut);
                let Some(site) = port.and_then(|port| port.sites.get_mut(&site)) else { return };
                site.streams.set(&host.host, stream.map(|stream| self.stream(stream)));
                site.hosts.set(&host.host, (!host.rules.is_empty()).then(|| self.rules(host.rules)));
            }
        }
    }

    /// Forgets what no router uses, when that is due.
    pub(crate) fn prune(self) {
        let Linked { routes, identities, changes } = self.linked;
        if changes.saturating_mul(ENTRIES_PER_CHANGE) >= routes.len() {
            *changes = 0;
            routes.retain(|_, (_, route)| route.strong_count() > 0);
            identities.retain(|_, identity| identity.strong_count() > 0);
            self.registry.prune();
            self.metrics.prune();
        }
    }

    fn site(&mut self, site: table::Site) -> Site {
        Site {
            identities: site.certificates.into_iter().map(|pem| self.identity(pem)).collect(),
            hosts: site.hosts.into_iter().map(|host| (host.host, self.rules(host.rules))).collect(),
            streams: site.streams.into_iter().map(|stream| (stream.host.clone(), self.stream(stream))).collect(),
        }
    }

    fn identity(&mut self, pem: Arc<table::Certificate>) -> Arc<Identity> {
        let known = self.linked.identities.entry(Arc::as_ptr(&pem).addr()).or_default();
        let identity = known.upgrade().unwrap_or_else(|| Arc::new(Identity::new(pem)));
        *known = Arc::downgrade(&identity);
        identity
    }

    fn rules(&mut self, rules: Vec<table::Rule>) -> Arc<Rules<Arc<Route>>> {
        Arc::new(Rules::new(rules.into_iter().map(|rule| (rule.matches, self.route(&rule.route))).collect()))
    }

    fn stream(&mut self, stream: table::Stream) -> Arc<Stream> {
        let (backends, stats) = (self.backends(&stream.backends), self.metrics.of(&stream.origin));
        Arc::new(Stream { terminate: stream.terminate, source_ranges: stream.source_ranges, backends, stats })
    }

    fn route(&mut self, route: &Arc<table::Route>) -> Arc<Route> {
        let address = Arc::as_ptr(route).addr();
        if let Some(linked) = self.linked.routes.get(&address).and_then(|(_, linked)| linked.upgrade()) {
            return linked;
        }
        let linked = Arc::new(Route {
            filters: Chain::new(&route.filters, self.registry),
            backends: self.backends(&route.backends),
            timeouts: route.timeouts,
            retry: route.retry.clone(),
            affinity: route.affinity.clone(),
            stats: self.metrics.of(&route.origin),
        });
        self.linked.changes += 1;
        self.linked.routes.insert(address, (Arc::downgrade(route), Arc::downgrade(&linked)));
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
