//! Keeps a host name from the routes and certificates of namespaces that its owner does not permit.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use coracle_routes::owners::{Owner, SYSTEM_NAMESPACE};

use super::{Port, Site, Stream};
use crate::metrics::Stats;
use crate::server::Identity;

/// The part of a port that may serve one name.
pub(super) struct Scope<'a, 'n> {
    port: Port<'a>,
    name: &'n str,
    /// The most specific one.
    pub site: &'a Site,
    /// `None` also if the compiler has isolated the name.
    owner: Option<&'a Owner>,
    /// An owner can share with thousands of namespaces, which must not be searched for each rule.
    permitted: RefCell<BTreeMap<String, bool>>,
}

impl<'a, 'n> Scope<'a, 'n> {
    /// `None` if no site matches the name.
    pub(super) fn new(port: Port<'a>, name: &'n str) -> Option<Self> {
        let site = port.sites.matches(name).next()?;
        let owner = if site.tenants.is_empty() { None } else { port.owners.matches(name).next().map(Arc::as_ref) };
        Some(Self { port, name, site, owner, permitted: RefCell::default() })
    }

    /// Searches the sites up to the first with a permitted listener: those of other namespaces hide nothing.
    pub(super) fn find<T>(&self, mut search: impl FnMut(&'a Site) -> Option<T>) -> Option<T> {
        if self.owner.is_none() {
            return search(self.site);
        }
        for site in self.port.sites.matches(self.name) {
            let found = search(site);
            if found.is_some() || site.tenants.iter().any(|tenant| self.permits(&tenant.namespace)) {
                return found;
            }
        }
        None
    }

    /// Whether the object of `stats` may serve the name `through` the namespace of a Gateway.
    pub(super) fn admits(&self, through: Option<&str>, stats: &Stats) -> bool {
        let (Some(owner), Some(through)) = (self.owner, through) else { return true };
        let namespace = stats.origin.as_ref().map_or("", |origin| origin.name.namespace.as_str());
        owner.admits_with(through, namespace, &|namespace| self.permits(namespace))
    }

    /// The first admitted stream that `takes` the connection.
    pub(super) fn stream(&self, takes: &mut dyn FnMut(&Stream) -> bool) -> Option<&'a Arc<Stream>> {
        self.find(|site| {
            site.streams
                .matches(self.name)
                .flatten()
                .find(|it| self.admits(it.through.as_deref(), &it.stats) && takes(it))
        })
    }

    /// Those of the owner come first. Without a permitted one those of any listener apply, since the owner's routes may be on it.
    pub(super) fn identities(&self) -> Vec<Arc<Identity>> {
        let permitted = |site: &Site| {
            let (owner, mut own, mut others) = (self.owner?, Vec::new(), Vec::new());
            for tenant in
                site.tenants.iter().filter(|it| it.namespace == SYSTEM_NAMESPACE || self.permits(&it.namespace))
            {
                let list = if tenant.namespace == owner.namespace { &mut own } else { &mut others };
                list.extend_from_slice(&tenant.identities[..]);
            }
            own.append(&mut others);
            (!own.is_empty()).then_some(own)
        };
        let sites = || self.port.sites.matches(self.name);
        let any = || sites().find(|site| !site.identities.is_empty()).map(|site| site.identities.to_vec());
        sites().find_map(permitted).or_else(any).unwrap_or_default()
    }

    fn permits(&self, namespace: &str) -> bool {
        let Some(owner) = self.owner.filter(|owner| owner.namespace != namespace) else { return true };
        let mut permitted = self.permitted.borrow_mut();
        let known = permitted.get(namespace).copied();
        known.unwrap_or_else(|| *permitted.entry(namespace.to_owned()).or_insert(owner.permits(namespace)))
    }
}
