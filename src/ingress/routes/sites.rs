//! Turns the rules of one port into sites, so that no request for a namespace's host name reaches a route that it has not permitted.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coracle_apimachinery::ordering::{Gather, Order};

use crate::builder::Precedence;
use crate::owners::{Owner, Owners};
use crate::report::Report;
use crate::table::{Certificate, Host, Origin, Port, Rule, Site, Stream, VirtualHost};

/// Rules of less specific names that one site takes over. They are copied for each site.
pub(crate) const INHERITED_MAX: usize = 32;
/// Its wildcard and default certificates serve the hosts of all namespaces.
const SYSTEM_NAMESPACE: &str = "kube-system";

/// A rule, and the namespace of the Ingress or Gateway through which it is served.
pub(crate) struct Entry {
    pub namespace: String,
    pub precedence: Precedence,
    pub rule: Rule,
}

/// A site before its rules are ordered. Certificates and streams are paired with a namespace like an [`Entry`].
#[derive(Default)]
pub(crate) struct DraftSite {
    /// Whether a Gateway listens on this name.
    pub isolated: bool,
    pub namespaces: BTreeSet<String>,
    pub certificates: Vec<(String, Arc<Certificate>)>,
    pub rules: BTreeMap<Host, Vec<Entry>>,
    pub streams: BTreeMap<Host, (String, Stream)>,
}

/// The sites of one port.
pub(crate) struct DraftPort {
    pub tls: bool,
    pub public: Option<u16>,
    pub sites: BTreeMap<Host, DraftSite>,
}

impl DraftPort {
    pub(crate) fn new(tls: bool) -> Self {
        Self { tls, public: None, sites: BTreeMap::new() }
    }

    pub(crate) fn finish(mut self, owners: &Owners, reports: &mut BTreeMap<Origin, Report>) -> Port {
        for entries in self.sites.values_mut().flat_map(|site| site.rules.values_mut()) {
            entries.order_by_key(|entry| Reverse(entry.precedence));
        }
        self.guard(owners);
        let sites = self.sites.iter().map(|(host, draft)| self.site(host, draft, owners.of(host), reports)).collect();
        Port { tls: self.tls, public: self.public, sites }
    }

    /// Gives an owned name a site of its own, unless it is served by a listener that only permitted namespaces use.
    fn guard(&mut self, owners: &Owners) {
        let mut owned: Vec<_> = owners.hosts().filter(|(host, _)| !self.sites.contains_key(host)).collect();
        // A new site for a wildcard hides the listeners behind it from the names that it covers.
        owned.sort_by_cached_key(|(host, _)| host.covering().len());
        for (host, owner) in owned {
            let serving = host.covering().iter().find_map(|wider| self.sites.get(wider));
            if serving.is_some_and(|site| !site.isolated || !site.namespaces.iter().all(|name| owner.permits(name))) {
                self.sites.insert(host.clone(), DraftSite::default());
            }
        }
    }

    fn site(
        &self,
        host: &Host,
        draft: &DraftSite,
        owner: Option<&Owner>,
        reports: &mut BTreeMap<Origin, Report>,
    ) -> Site {
        let permits = |namespace: &str| owner.is_none_or(|owner| owner.permits(namespace));
        let mut certificates: Vec<_> = draft.certificates.iter().collect();
        certificates.order_by_key(|(namespace, _)| owner.is_some_and(|owner| owner.namespace != *namespace));
        let mut certificates: Vec<_> = certificates.into_iter().map(|(_, certificate)| certificate.clone()).collect();
        let mut streams: Vec<_> = draft.streams.values().map(|(_, stream)| stream.clone()).collect();
        let mut rules: BTreeMap<&Host, Vec<&Entry>> =
            draft.rules.iter().map(|(name, entries)| (name, entries.iter().collect())).gather();

        let covering = host.covering();
        let wider_sites = covering.iter().skip(1).filter(|_| !draft.isolated).filter_map(|name| self.sites.get(name));
        let mut inherited = 0;
        for wider in wider_sites {
            for name in &covering {
                let entries = wider.rules.get(name).into_iter().flatten();
                for entry in entries.filter(|e| permits(&e.namespace) || permits(&e.rule.route.origin.name.namespace)) {
                    inherited += usize::from(name != host);
                    if name != host && inherited > INHERITED_MAX {
                        let message = format!(
                            "not served for host {host}, which has rules of its own and takes at most {INHERITED_MAX} \
                             from wildcards and rules without a host; name the host in this route"
                        );
                        let report = reports.entry(Origin::clone(&entry.rule.route.origin)).or_default();
                        report.add("LimitExceeded", message);
                        break;
                    }
                    rules.entry(name).or_default().push(entry);
                }
                if draft.rules.is_empty() && streams.is_empty() {
                    let stream = wider.streams.get(name);
                    let stream = stream.filter(|(via, stream)| permits(via) || permits(&stream.origin.name.namespace));
                    streams.extend(stream.map(|(_, stream)| stream.clone()));
                }
            }
            if wider.isolated && wider.namespaces.iter().any(|namespace| permits(namespace)) {
                break;
            }
        }

        for wider in covering.iter().skip(1).filter_map(|name| self.sites.get(name)) {
            if certificates.is_empty() {
                let usable = wider.certificates.iter().filter(|(from, _)| permits(from) || from == SYSTEM_NAMESPACE);
                certificates.extend(usable.take(INHERITED_MAX).map(|(_, certificate)| certificate.clone()));
            }
        }

        let hosts = rules.into_iter().map(|(name, mut entries)| {
            entries.order_by_key(|entry| Reverse(entry.precedence));
            VirtualHost { host: name.clone(), rules: entries.into_iter().map(|entry| entry.rule.clone()).collect() }
        });
        Site { host: host.clone(), certificates, hosts: hosts.collect(), streams }
    }
}
