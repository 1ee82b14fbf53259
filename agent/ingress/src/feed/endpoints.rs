//! The addresses that the ports of each Service lead to.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use bytes::Bytes;
use coracle_apimachinery::client::watch::Event;
use coracle_apimachinery::ordering::Gather;
use coracle_network::Protocol;
use coracle_network::proxy::model::{Endpoint, Slice};
use coracle_routes::table::Name;

use super::{ENDPOINTS, key};

/// Addresses of all ports of one Service. Ports and endpoints multiply.
const ADDRESSES_MAX: usize = 20_000;

/// All EndpointSlices.
#[derive(Default)]
pub(super) struct Endpoints {
    /// By Service, and then by their own name.
    slices: BTreeMap<Name, BTreeMap<String, Slice>>,
    /// The Service of each slice.
    services: BTreeMap<Name, Name>,
    /// What the list in progress has not shown yet.
    unseen: BTreeSet<Name>,
    pub is_listed: bool,
    /// The Services whose slices have changed; the caller takes them.
    pub changed: BTreeSet<Name>,
}

impl Endpoints {
    pub(super) fn apply(&mut self, event: Event) {
        match event {
            Event::Restarted => (self.unseen, self.is_listed) = (self.services.keys().cloned().collect(), false),
            Event::Synced => {
                std::mem::take(&mut self.unseen).into_iter().for_each(|name| self.set(name, None));
                self.is_listed = true;
            }
            Event::Applied(object) => {
                let slice = Slice::parse(&object.json, "").ok().flatten();
                self.set(Name { namespace: object.namespace, name: object.name }, slice);
            }
            Event::Deleted(object) => self.set(Name { namespace: object.namespace, name: object.name }, None),
        }
    }

    fn set(&mut self, name: Name, slice: Option<Slice>) {
        self.unseen.remove(&name);
        if let Some(service) = self.services.remove(&name) {
            let mut others = self.slices.remove(&service).unwrap_or_default();
            others.remove(&name.name);
            if !others.is_empty() {
                self.slices.insert(service.clone(), others);
            }
            self.changed.insert(service);
        }
        if let Some(slice) = slice {
            let service = Name::new(&name.namespace, &slice.service.name);
            self.slices.entry(service.clone()).or_default().insert(name.name.clone(), slice);
            self.changed.insert(service.clone());
            self.services.insert(name, service);
        }
    }

    /// The line of a Service; `None` when it has no address.
    pub(super) fn line(&self, service: &Name) -> Option<Bytes> {
        line(service, self.slices.get(service)?.values())
    }
}

/// The line of a Service with these slices; `None` when it has no address.
pub(super) fn line<'a>(service: &Name, slices: impl Iterator<Item = &'a Slice>) -> Option<Bytes> {
    let mut by_port = BTreeMap::<&str, Vec<(&Slice, u16)>>::new();
    for slice in slices {
        for port in slice.ports.iter().filter(|port| port.protocol == Protocol::Tcp) {
            by_port.entry(&port.name).or_default().push((slice, port.port));
        }
    }
    let limit = (ADDRESSES_MAX / by_port.len().max(1)).max(1);
    let usable = by_port.iter().map(|(name, slices)| (*name, usable(slices, limit)));
    let ports: BTreeMap<_, _> = usable.filter(|(_, addresses)| !addresses.is_empty()).gather();
    let json = serde_json::to_string(&ports).ok().filter(|_| !ports.is_empty())?;
    Some(format!("+ {} {json}\n", key(ENDPOINTS, service)).into())
}

/// The ready endpoints, or without any those that still serve while they terminate. A pod with two families counts once.
fn usable(slices: &[(&Slice, u16)], limit: usize) -> BTreeSet<SocketAddr> {
    let choices: [fn(&Endpoint) -> bool; 2] = [|one| one.ready, |one| one.serving && one.terminating];
    let found = choices.into_iter().flat_map(|is_usable| {
        [false, true].into_iter().map(move |is_ipv6| {
            let all = slices.iter().flat_map(|(slice, port)| slice.endpoints.iter().map(move |one| (one, *port)));
            let chosen = all.filter(|(one, _)| is_usable(one) && one.ip.is_ipv6() == is_ipv6);
            chosen.map(|(one, port)| SocketAddr::new(one.ip, port)).take(limit).gather::<BTreeSet<_>>()
        })
    });
    found.into_iter().find(|addresses| !addresses.is_empty()).unwrap_or_default()
}
