//! Which Secrets serve the requests for which backends.
//!
//! It is read from the table that the proxies compile, so default, wildcard and generated certificates count where they are served.

use std::collections::{BTreeMap, BTreeSet};

use coracle_proxy::Proxy;
use coracle_routes::filter::{Filter, Filters};
use coracle_routes::table::{Backend, Change, Host, Name, Origin, Site, Table, Target};
use coracle_routes::withheld::Credentials;
use coracle_routes::{Compiler, Objects, Options};

/// For the Secrets that are needed together, the Services behind them. `None` is a route without one, or with a backend outside the
/// cluster. An empty set is a default certificate that no route uses.
pub(super) type Needs = BTreeMap<Vec<Name>, BTreeSet<Option<Name>>>;

pub(super) struct Uses {
    pub compiler: Compiler,
    table: Table,
    /// It has only the certificates of the table, and serves no port.
    handshakes: Proxy,
}

/// A rule or a stream.
struct Use<'a> {
    host: &'a Host,
    origin: &'a Origin,
    filters: &'a Filters,
    backends: &'a [Backend],
    ends_tls: bool,
}

impl Uses {
    pub(super) fn new(options: Options) -> Self {
        Self { compiler: Compiler::new(options), table: Table::default(), handshakes: Proxy::new(Default::default()) }
    }

    /// Returns whether the table has changed.
    pub(super) fn update(&mut self, objects: &mut Objects, changed: &BTreeSet<Origin>) -> bool {
        let Self { compiler, table, handshakes } = self;
        let mut is_changed = false;
        handshakes.change_table(|apply| {
            compiler.update(objects, changed, &mut |change| {
                is_changed = true;
                without_routes(&change).into_iter().for_each(&mut *apply);
                table.apply(change);
            });
        });
        is_changed
    }

    pub(super) fn needs(&self) -> Needs {
        let mut needs = Needs::new();
        for (number, port) in &self.table.ports {
            // Clients without a server name need a certificate even where no route serves all names.
            if port.tls {
                for secret in self.certificates(*number, &Host::Any) {
                    needs.entry(vec![secret]).or_default();
                }
            }
            for site in &port.sites {
                self.add_site(&mut needs, *number, site, port.tls);
            }
        }
        needs
    }

    fn add_site(&self, needs: &mut Needs, port: u16, site: &Site, is_tls: bool) {
        let rules = site.hosts.iter().flat_map(|host| {
            host.rules.iter().map(|rule| &rule.route).map(|route| Use {
                host: &host.host,
                origin: &route.origin,
                filters: &route.filters,
                backends: &route.backends,
                ends_tls: is_tls,
            })
        });
        let streams = site.streams.iter().map(|stream| Use {
            host: &stream.host,
            origin: &stream.origin,
            filters: Filters::NONE,
            backends: &stream.backends,
            ends_tls: stream.terminate,
        });
        let (wider, mut by_host) = (site.host.covering(), BTreeMap::new());
        for one in rules.chain(streams).filter(|one| !one.is_closed()) {
            let services = || one.services().chain(one.backends.is_empty().then_some(None));
            let mut add = |secrets: Vec<Name>| needs.entry(secrets).or_default().extend(services());
            let credentials = Credentials::of(one.filters, one.backends).all;
            if !credentials.is_empty() {
                add(credentials.into_iter().collect());
            }
            if !one.ends_tls {
                continue;
            }
            // A catch-all is copied into the sites of other routes, whose keys its backends must not get.
            let is_inherited = wider[1..].contains(one.host);
            let host = if is_inherited { &site.host } else { one.host };
            let is_named = |secret: &Name| self.compiler.certificates(one.origin).iter().any(|it| it.secret == *secret);
            let certificates = by_host.entry(host).or_insert_with(|| self.certificates(port, host));
            certificates.iter().filter(|it| !is_inherited || is_named(it)).for_each(|it| add(vec![it.clone()]));
        }
    }

    fn certificates(&self, port: u16, host: &Host) -> Vec<Name> {
        match host {
            Host::Exact(name) => self.handshakes.certificates(port, name),
            Host::OneLabel(suffix) | Host::Suffix(suffix) => {
                self.handshakes.certificates(port, &format!("any--label{suffix}"))
            }
            Host::Any => self.handshakes.certificates(port, ""),
        }
    }
}

impl Use<'_> {
    fn services(&self) -> impl Iterator<Item = Option<Name>> {
        let targets = self.backends.iter().filter(|it| it.weight > 0).filter_map(|it| it.target.as_ref());
        targets.map(|target| match target {
            Target::Service { service, .. } => Some(service.clone()),
            Target::External { .. } => None,
        })
    }

    /// Whether its clients get only errors.
    fn is_closed(&self) -> bool {
        let has_errors = !self.backends.is_empty() || matches!(self.filters.iter().last(), Some(Filter::Respond(_)));
        has_errors && self.services().next().is_none()
    }
}

fn without_routes(change: &Change) -> Option<Change> {
    match change {
        Change::Name { .. } => None,
        Change::Site { port, host, site: Some(Site { certificates, tenants, .. }) } => {
            let (certificates, tenants) = (certificates.clone(), tenants.clone());
            let site = Site { host: host.clone(), certificates, tenants, hosts: Vec::new(), streams: Vec::new() };
            Some(Change::Site { port: *port, host: host.clone(), site: Some(site) })
        }
        other => Some(other.clone()),
    }
}
