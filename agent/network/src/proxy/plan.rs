//! The proxy's state: what exists in the API, and what has to change in the kernel for it. Pure.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};

use coracle_apimachinery::ordering::{Gather, Order};
use coracle_apimachinery::quarantine::{self, Work};
use coracle_tasks::budget::Budget;

use super::super::netlink::route::octets;
use super::super::nft::{ElementData, Family, Transaction};
use super::super::{HostPort, Protocol};
use super::desired::{
    Contribution, ElementKey, Endpoints, Frontend, FrontendAddress, NodeFacts, address_key, contribution, frontends,
    port_key, target,
};
use super::detoured::{DetouredServices, HostEndpoints, may_be_on_host};
use super::external;
use super::grants::{Grant, Grants};
use super::health::Health;
use super::machine::{Machine, Port};
use super::model::{Endpoint, Key, Service, Slice};
use super::tables::{Balancer, Map};
use crate::detours::Detours;

/// A pod attached to this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalPod {
    /// The pod's addresses.
    pub ips: Vec<IpAddr>,
    /// Its `hostPort`s.
    pub ports: Vec<HostPort>,
}

/// What the kernel is to hold, and what of it changed since the last [`Plan::take`].
#[derive(Debug, Default)]
pub struct Plan {
    node: NodeFacts,
    services: BTreeMap<Key, Service>,
    /// Slices by Service, then by own name.
    slices: BTreeMap<Key, BTreeMap<String, Slice>>,
    /// Which Service a slice was filed under.
    slice_owner: HashMap<Key, Key>,
    pods: BTreeMap<String, LocalPod>,
    diverted: BTreeSet<(IpAddr, Map)>,
    machine: Machine,
    grants: Grants,
    /// Services in the [`quarantine`], which have nothing in the kernel.
    set_aside: BTreeSet<Key>,
    /// New reasons why a Service is not served in full, with its uid; the caller takes them.
    pub warnings: Vec<(Key, String, String)>,
    /// What each changed Service had in the kernel before the change.
    before: BTreeMap<Key, Contribution>,
    /// Frontends for UDP that each changed Service had before the change.
    datagrams: BTreeSet<Frontend>,
    pods_before: Option<BTreeMap<ElementKey, ElementData>>,
    /// Where the UDP `hostPort`s led before pods changed.
    host_datagrams: BTreeMap<Frontend, (IpAddr, u16)>,
    /// The Services with an endpoint that is, or may come to be, at either end of a detour.
    on_hosts: BTreeSet<Key>,
    /// What the kernel holds for detours.
    detour_elements: BTreeMap<ElementKey, ElementData>,
    /// Shared chains that exist; they stay.
    balancers: BTreeSet<(Family, Balancer, u32)>,
}

/// What to do in one transaction.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Diff {
    old: Contribution,
    pub(super) new: Contribution,
    /// UDP frontends whose flows must go to these endpoints only.
    pub datagrams: BTreeMap<Frontend, BTreeSet<(IpAddr, u16)>>,
}

impl Plan {
    /// An empty cluster.
    pub fn new(node: NodeFacts) -> Self {
        Self { node, ..Self::default() }
    }

    /// What was received, without anything that was concluded from it.
    pub fn renewed(self) -> Self {
        let Self { node, services, slices, slice_owner, pods, diverted, machine, .. } = self;
        let mut fresh = Self { node, slices, slice_owner, pods, diverted, machine, ..Self::default() };
        fresh.on_hosts = fresh.services_with(&|endpoint| may_be_on_host(endpoint, &fresh.node.detours));
        // Claims are made anew by the first check.
        services.into_iter().for_each(|(key, service)| fresh.set_service(&key, Some(service)));
        fresh
    }

    /// The zone that this node is in, by its label.
    pub fn set_zone(&mut self, zone: Option<String>) {
        if self.node.zone != zone {
            self.service_keys().iter().for_each(|key| self.touch(key));
            self.node.zone = zone;
        }
    }

    /// The nodes that this one cannot reach.
    pub fn set_lost_nodes(&mut self, nodes: BTreeSet<String>) {
        let changed: BTreeSet<String> = self.node.lost_nodes.symmetric_difference(&nodes).cloned().gather();
        for key in self.services_with(&|endpoint| endpoint.is_on(&changed)) {
            self.touch(&key);
        }
        self.node.lost_nodes = nodes;
    }

    /// The nodes that this one reaches at other addresses than their own.
    pub fn set_detours(&mut self, detours: Detours) {
        let on_hosts = self.services_with(&|endpoint| may_be_on_host(endpoint, &detours));
        let before = std::mem::take(&mut self.on_hosts);
        before.union(&on_hosts).for_each(|key| self.touch(key));
        self.on_hosts = on_hosts;
        self.node.detours = detours;
    }

    /// The current detours.
    pub fn detours(&self) -> &Detours {
        &self.node.detours
    }

    /// Where this node reaches the servers that are behind port forwards.
    pub fn set_forwards(&mut self, forwards: BTreeMap<SocketAddr, SocketAddr>) {
        if forwards != self.node.forwards {
            self.services_with(&|endpoint| endpoint.node.is_none()).iter().for_each(|key| self.touch(key));
            self.node.forwards = forwards;
        }
    }

    /// The current port forward of a server.
    pub fn forward(&self, server: SocketAddr) -> Option<SocketAddr> {
        self.node.forwards.get(&server).copied()
    }

    /// The slices that the ingress proxy must use instead of those of the API.
    pub fn detoured_services(&self) -> DetouredServices {
        let detours = &self.node.detours;
        let pod_ranges = detours.overlay.as_ref().map(|overlay| overlay.pod_ranges.clone());
        let mut services = DetouredServices { pod_ranges, slices: BTreeMap::new() };
        for key in self.on_hosts.iter().filter(|key| **key != crate::ingress::own_service()) {
            let mut slices: Vec<Slice> = self.slices_of(key).cloned().collect();
            for slice in &mut slices {
                slice.endpoints.retain(|endpoint| !endpoint.is_withheld(detours));
                slice.endpoints.iter_mut().for_each(|endpoint| endpoint.ip = endpoint.resolve(detours));
            }
            services.slices.insert(key.clone(), slices);
        }
        services
    }

    fn host_endpoints(&self) -> HostEndpoints {
        HostEndpoints::new(self.on_hosts.iter().flat_map(|key| self.slices_of(key)), &self.node.detours)
    }

    fn has_endpoint(&self, key: &Key, test: &dyn Fn(&Endpoint) -> bool) -> bool {
        self.slices_of(key).flat_map(|slice| &slice.endpoints).any(test)
    }

    fn services_with(&self, test: &dyn Fn(&Endpoint) -> bool) -> BTreeSet<Key> {
        self.slices.keys().filter(|key| self.has_endpoint(key, test)).cloned().gather()
    }

    /// Those of all slices.
    pub(super) fn endpoints(&self) -> impl Iterator<Item = &Endpoint> + Clone {
        self.slices.values().flat_map(BTreeMap::values).flat_map(|slice| &slice.endpoints)
    }

    /// A Service exists with this content, or (`None`) not.
    pub fn set_service(&mut self, key: &Key, service: Option<Service>) {
        if self.services.get(key) == service.as_ref() {
            return;
        }
        self.touch(key);
        match service {
            Some(service) => self.services.insert(key.clone(), service),
            None => self.services.remove(key),
        };
    }

    /// An EndpointSlice exists with this content, or (`None`) not.
    pub fn set_slice(&mut self, key: &Key, slice: Option<Slice>) {
        if let Some(owner) = self.slice_owner.get(key).cloned() {
            let known = self.slices.get(&owner).and_then(|slices| slices.get(&key.name));
            if known == slice.as_ref() {
                return;
            }
            self.touch(&owner);
            self.slice_owner.remove(key);
            if let Some(slices) = self.slices.get_mut(&owner) {
                slices.remove(&key.name);
                if slices.is_empty() {
                    self.slices.remove(&owner);
                }
            }
            if self.on_hosts.contains(&owner)
                && !self.has_endpoint(&owner, &|it| may_be_on_host(it, &self.node.detours))
            {
                self.on_hosts.remove(&owner);
            }
        }
        if let Some(slice) = slice {
            let owner = slice.service.clone();
            self.touch(&owner);
            if slice.endpoints.iter().any(|endpoint| may_be_on_host(endpoint, &self.node.detours)) {
                self.on_hosts.insert(owner.clone());
            }
            self.slice_owner.insert(key.clone(), owner.clone());
            self.slices.entry(owner).or_default().insert(key.name.clone(), slice);
        }
    }

    /// A pod is attached to this node, by its uid, or (`None`) gone.
    pub fn set_pod(&mut self, uid: &str, pod: Option<LocalPod>) {
        if self.pods.get(uid) == pod.as_ref() {
            return;
        }
        self.touch_pods();
        match pod {
            Some(pod) => self.pods.insert(uid.to_owned(), pod),
            None => self.pods.remove(uid),
        };
    }

    /// The addresses of the pods that belong in [`Map::Tunnelled`] and in [`Map::Confined`].
    pub fn set_diverted(&mut self, addresses: BTreeSet<(IpAddr, Map)>) {
        self.touch_pods();
        self.diverted = addresses;
    }

    /// All known Services.
    pub fn service_keys(&self) -> Vec<Key> {
        self.services.keys().cloned().collect()
    }

    /// Those of all Services.
    pub fn cluster_ips(&self) -> impl Iterator<Item = IpAddr> {
        self.services.values().flat_map(|service| &service.cluster_ips).copied()
    }

    /// The ports on which external addresses and host ports can collide with something else, and those whose listeners decide
    /// where a detour ends.
    pub fn exposed_ports(&self) -> BTreeSet<Port> {
        let ports = self.services.values().filter(|one| !one.external_ips.is_empty()).flat_map(|one| &one.ports);
        ports.map(|port| (port.protocol, port.port)).chain(self.pod_ports()).chain(self.host_endpoints().own).gather()
    }

    fn pod_ports(&self) -> impl Iterator<Item = Port> {
        self.pods.values().flat_map(|pod| &pod.ports).map(|port| (port.protocol, port.host_port))
    }

    /// What belongs to the machines now. The ports of Services, pods and the ingress are filled in here.
    pub fn set_machine(&mut self, mut machine: Machine) {
        let exposed = self.exposed_ports();
        for (pod, port) in self.pods.values().flat_map(|pod| pod.ports.iter().map(move |port| (pod, port))) {
            let targets = pod.ips.iter().map(|ip| (port.host_ip.filter(|at| !at.is_unspecified()), *ip));
            machine.host_ports.entry((port.protocol, port.host_port)).or_default().extend(targets);
        }
        if let Some(service) = self.services.get(&crate::ingress::own_service()) {
            machine.ingress_ports.clone_from(&service.port_holders);
        }
        for (key, service) in self.services.iter().filter(|_| !exposed.is_empty()) {
            let ports = service.ports.iter().filter_map(|port| Some((port.protocol, port.node_port?)));
            machine.node_ports.extend(ports.filter(|port| exposed.contains(port)).map(|port| (port, key.clone())));
        }
        if machine == self.machine {
            return;
        }
        let external = self.services.iter().filter(|(_, service)| !service.external_ips.is_empty());
        for key in external.map(|(key, _)| key.clone()).collect::<Vec<_>>() {
            self.touch(&key);
        }
        if machine.nodes != self.machine.nodes {
            self.touch(&crate::ingress::own_service());
        }
        self.touch_pods();
        self.machine = machine;
    }

    /// Why Services are not served in full.
    pub fn notices(&self) -> &BTreeMap<Key, String> {
        &self.grants.notices
    }

    /// Host ports of pods on which a process of the host listens.
    pub fn withheld_host_ports(&self) -> BTreeSet<Port> {
        let ports = self.pods.values().flat_map(|pod| &pod.ports);
        ports.filter(|port| self.is_withheld(port)).map(|port| (port.protocol, port.host_port)).gather()
    }

    fn is_withheld(&self, port: &HostPort) -> bool {
        self.machine.is_listened((port.protocol, port.host_port), port.host_ip.filter(|ip| !ip.is_unspecified()))
    }

    /// Services whose endpoints on this node load balancers ask for.
    pub fn health(&self) -> Health {
        let asked = self.services.iter().filter_map(|(key, service)| Some((key, service, service.health_port?)));
        let health = asked.map(|(key, service, port)| {
            let ips: BTreeSet<IpAddr> = Endpoints::new(service, self.slices_of(key))
                .all()
                // Terminating endpoints still get traffic, but the load balancer is to stop sending it.
                .filter(|endpoint| endpoint.local && endpoint.ready)
                .map(|endpoint| endpoint.ip)
                .filter(|ip| self.node.families.contains(&Family::of(*ip)))
                .gather();
            (port, (key.clone(), ips.len()))
        });
        health.collect()
    }

    /// All known EndpointSlices.
    pub fn slice_keys(&self) -> Vec<Key> {
        self.slice_owner.keys().cloned().collect()
    }

    /// Remembers what a Service has in the kernel, before it changes.
    fn touch(&mut self, key: &Key) {
        if self.before.contains_key(key) {
            return;
        }
        let old = self.contribution(key);
        if let Some(grant) = self.grants.get(key) {
            self.datagrams.extend(grant.frontends().filter(|frontend| frontend.protocol == Protocol::Udp));
        }
        self.before.insert(key.clone(), old);
    }

    /// Remembers what the pods have in the kernel, before it changes.
    fn touch_pods(&mut self) {
        if self.pods_before.is_none() {
            self.pods_before = Some(self.pod_elements());
            self.host_datagrams = self.udp_host_ports();
        }
    }

    fn contribution(&self, key: &Key) -> Contribution {
        let Some((service, grant)) = self.served(key) else { return Contribution::default() };
        let endpoints = Endpoints::new(service, self.slices_of(key));
        let mut wanted = contribution(key, service, &endpoints, &self.node, grant.endpoints, |it| grant.has(it));
        if *key == crate::ingress::own_service() {
            wanted.elements.extend(external::routes(self.slices_of(key), &self.machine, &self.node));
        }
        wanted
    }

    /// The contribution of a changed Service, as a unit of work.
    fn attempt(&mut self, key: &Key) -> Contribution {
        self.set_aside.remove(key);
        let service = self.services.get(key);
        let endpoints: usize = self.slices_of(key).map(|slice| slice.endpoints.len()).sum();
        let (name, version) = (key.to_string(), || quarantine::digest((format!("{service:?}"), endpoints)));
        let work = Work { component: "service-proxy", key: &name };
        work.attempt(Budget::OBJECT, &version, || self.contribution(key)).unwrap_or_else(|refusal| {
            let warning = service.zip(refusal.message).map(|(service, text)| (key.clone(), service.uid.clone(), text));
            self.warnings.extend(warning);
            self.set_aside.insert(key.clone());
            Contribution::default()
        })
    }

    /// A Service that has any frontend.
    fn served(&self, key: &Key) -> Option<(&Service, &Grant)> {
        let service = self.services.get(key).filter(|_| !self.set_aside.contains(key));
        service.zip(self.grants.get(key).filter(|grant| grant.frontends().next().is_some()))
    }

    fn slices_of(&self, key: &Key) -> impl Iterator<Item = &Slice> + Clone {
        self.slices.get(key).into_iter().flat_map(BTreeMap::values)
    }

    /// Settles who owns which frontend and returns what has to change; the changes count as done.
    pub fn take(&mut self) -> Diff {
        self.settle_claims();
        let mut diff = Diff::default();
        let before = std::mem::take(&mut self.before);
        for (key, old) in before {
            let new = self.attempt(&key);
            self.expect_datagrams(&key, &mut diff);
            diff.old.merge(old);
            diff.new.merge(new);
        }
        for frontend in std::mem::take(&mut self.datagrams) {
            diff.datagrams.entry(frontend).or_default();
        }
        if let Some(old) = self.pods_before.take() {
            diff.old.elements.extend(old);
            diff.new.elements.extend(self.pod_elements());
            let (old, new) = (std::mem::take(&mut self.host_datagrams), self.udp_host_ports());
            for (frontend, _) in missing(&old, &new).chain(missing(&new, &old)) {
                diff.datagrams.entry(*frontend).or_default().extend(new.get(frontend));
            }
        }
        let mut elements = self.host_endpoints().elements(&self.node.detours, &self.machine);
        elements.retain(|(family, ..), _| self.node.families.contains(family));
        if elements != self.detour_elements {
            diff.new.elements.extend(elements.clone());
            diff.old.elements.extend(std::mem::replace(&mut self.detour_elements, elements));
        }
        diff.old.balancers.clone_from(&self.balancers);
        self.balancers.extend(&diff.new.balancers);
        diff
    }

    /// Everything, for tables that are empty.
    pub fn everything(&mut self) -> Diff {
        let _ = self.take();
        let mut diff = Diff::default();
        for key in self.service_keys() {
            diff.new.merge(self.contribution(&key));
        }
        diff.new.elements.extend(self.pod_elements());
        diff.new.elements.extend(self.detour_elements.clone());
        self.balancers.clone_from(&diff.new.balancers);
        diff
    }

    /// Renews the claims of changed Services, oldest first, then of those for which that has made room.
    fn settle_claims(&mut self) {
        let mut changed: Vec<Key> = self.before.keys().cloned().collect();
        changed.order_by_key(|key| self.services.get(key).map(|service| &service.created));
        let spent: BTreeMap<&str, usize> =
            changed.iter().map(|key| (&*key.namespace, self.grants.spent(&key.namespace))).gather();
        changed.iter().for_each(|key| self.claim(key));
        for (namespace, before) in spent {
            if self.grants.spent(namespace) < before {
                self.grants.starved(namespace).iter().for_each(|key| self.claim(key));
            }
        }
        for key in self.before.keys() {
            if let Some((notice, service)) = self.grants.settle(key).zip(self.services.get(key)) {
                self.warnings.push((key.clone(), service.uid.clone(), notice));
            }
        }
    }

    fn claim(&mut self, key: &Key) {
        self.touch(key);
        let service = self.services.get(key);
        let slices = self.slices.get(key).into_iter().flat_map(BTreeMap::values);
        let endpoints = service.map(|service| Endpoints::new(service, slices));
        let affected = self.grants.claim(key, service.zip(endpoints.as_ref()), &self.node.families, &self.machine);
        affected.iter().for_each(|other| self.touch(other));
    }

    fn expect_datagrams(&self, key: &Key, diff: &mut Diff) {
        let Some((service, grant)) = self.served(key) else { return };
        let endpoints = Endpoints::new(service, self.slices_of(key));
        for port in service.ports.iter().filter(|port| port.protocol == Protocol::Udp) {
            for family in &self.node.families {
                let targets: BTreeSet<_> =
                    endpoints.targets(port, *family, &self.node, grant.endpoints).into_iter().flatten().gather();
                for frontend in frontends(service, port, &[*family]) {
                    let dns =
                        matches!(frontend.at, FrontendAddress::Cluster(ip) if self.node.cluster_dns.contains(&ip));
                    if grant.has(&frontend) && !dns {
                        diff.datagrams.insert(frontend, targets.clone());
                    }
                }
            }
        }
    }

    /// Adds the cluster DNS to the UDP frontends: flows that began before its rule was there lead to port 53 of the node.
    pub fn expect_dns(&self, diff: &mut Diff) {
        for &ip in &self.node.cluster_dns {
            let frontend =
                Frontend { at: FrontendAddress::Cluster(ip), protocol: Protocol::Udp, port: crate::dns::PORT };
            diff.datagrams.insert(frontend, [(ip, crate::dns::LISTEN_PORT)].into());
        }
    }

    /// Where each `hostPort` leads.
    fn host_ports(&self) -> BTreeMap<Frontend, (IpAddr, u16)> {
        let mut targets = BTreeMap::new();
        for pod in self.pods.values() {
            for ip in pod.ips.iter().filter(|ip| self.node.families.contains(&Family::of(**ip))) {
                for port in pod.ports.iter().filter(|port| !self.is_withheld(port)) {
                    let at = match port.host_ip.filter(|ip| !ip.is_unspecified()) {
                        None => FrontendAddress::Node(Family::of(*ip)),
                        Some(at) if Family::of(at) == Family::of(*ip) => FrontendAddress::External(at),
                        Some(_) => continue,
                    };
                    // The scheduler keeps two pods with one port apart; while one replaces the other the first stays.
                    let frontend = Frontend { at, protocol: port.protocol, port: port.host_port };
                    targets.entry(frontend).or_insert((*ip, port.container_port));
                }
            }
        }
        targets
    }

    fn udp_host_ports(&self) -> BTreeMap<Frontend, (IpAddr, u16)> {
        self.host_ports().into_iter().filter(|(frontend, _)| frontend.protocol == Protocol::Udp).gather()
    }

    fn pod_elements(&self) -> BTreeMap<ElementKey, ElementData> {
        let mut elements = BTreeMap::new();
        for (Frontend { at, protocol, port }, (ip, to)) in self.host_ports() {
            let (map, key) = match at {
                FrontendAddress::Node(_) => (Map::HostPorts, port_key(protocol, port)),
                FrontendAddress::Cluster(at) | FrontendAddress::External(at) => {
                    (Map::HostPortsByAddress, address_key(at, protocol, port))
                }
            };
            elements.insert((Family::of(ip), map, key), ElementData::Value(target(ip, to)));
        }
        // A listener on one address, such as a resolver on 127.0.0.53, keeps that address: it leads to itself.
        for (&(protocol, port), bound) in &self.machine.sockets.listeners {
            for ip in bound.iter().filter(|ip| !ip.is_unspecified()) {
                if elements.contains_key(&(Family::of(*ip), Map::HostPorts, port_key(protocol, port))) {
                    let key = (Family::of(*ip), Map::HostPortsByAddress, address_key(*ip, protocol, port));
                    elements.insert(key, ElementData::Value(target(*ip, port)));
                }
            }
        }
        elements.extend(external::addresses(&self.machine, &self.node));
        let ips = self.pods.values().flat_map(|pod| &pod.ips);
        for ip in ips.filter(|ip| self.node.families.contains(&Family::of(**ip))) {
            elements.insert((Family::of(*ip), Map::Hairpin, octets(*ip).repeat(2)), ElementData::None);
            for map in [Map::Tunnelled, Map::Confined].into_iter().filter(|map| self.diverted.contains(&(*ip, *map))) {
                elements.insert((Family::of(*ip), map, octets(*ip)), ElementData::None);
            }
        }
        elements
    }
}

impl Contribution {
    /// Adds another one's. Where both have a key (two Services with the same endpoint) the values are alike.
    fn merge(&mut self, other: Self) {
        self.elements.extend(other.elements);
        self.balancers.extend(other.balancers);
        self.chains.extend(other.chains);
        self.sets.extend(other.sets);
    }
}

impl Diff {
    /// Whether the kernel is as it should be.
    pub fn is_empty(&self) -> bool {
        self.old.elements == self.new.elements
            && self.old.chains == self.new.chains
            && self.old.sets == self.new.sets
            && self.new.balancers.is_subset(&self.old.balancers)
    }

    /// Numbers for the log: elements added, elements removed.
    pub fn counts(&self) -> (usize, usize) {
        let added = self.new.elements.iter().filter(|(key, data)| self.old.elements.get(*key) != Some(*data)).count();
        let removed = self.old.elements.iter().filter(|(key, data)| self.new.elements.get(*key) != Some(*data)).count();
        (added, removed)
    }

    /// Names of the dynamic sets that there are to be, with their timeouts in seconds.
    pub fn dynamic_sets(&self, family: Family) -> impl Iterator<Item = (&String, u32)> {
        self.new.sets.iter().filter(move |((of, _), _)| *of == family).map(|((_, name), seconds)| (name, *seconds))
    }

    /// Adds the changes to a transaction, in an order in which nothing names what does not exist.
    pub fn write(&self, transaction: &mut Transaction) {
        use super::super::nft::{SetData, SetSpec};
        for ((family, set), seconds) in missing(&self.new.sets, &self.old.sets) {
            let spec =
                SetSpec { key: &[super::super::nft::KeyType::Address], data: SetData::Dynamic { timeout: *seconds } };
            transaction.add_set(*family, set, &spec);
        }
        for (family, balancer, count) in self.new.balancers.difference(&self.old.balancers) {
            let chain = balancer.chain(*count);
            transaction.add_chain(*family, &chain, None);
            for rule in balancer.rules(*family, *count) {
                transaction.add_rule(*family, &chain, &rule);
            }
        }
        let changed: Vec<_> = missing(&self.new.chains, &self.old.chains).collect();
        for ((family, chain), _) in &changed {
            transaction.add_chain(*family, chain, None);
        }
        for ((family, chain), rules) in &changed {
            if self.old.chains.contains_key(&(*family, chain.clone())) {
                transaction.flush_chain(*family, chain);
            }
            for rule in *rules {
                transaction.add_rule(*family, chain, rule);
            }
        }
        self.write_elements(transaction);
        let gone: Vec<_> = self.old.chains.keys().filter(|key| !self.new.chains.contains_key(*key)).collect();
        for (family, chain) in &gone {
            transaction.flush_chain(*family, chain);
        }
        for (family, chain) in gone {
            transaction.delete_chain(*family, chain);
        }
        for (family, set) in self.old.sets.keys().filter(|key| !self.new.sets.contains_key(*key)) {
            transaction.delete_set(*family, set);
        }
    }

    fn write_elements(&self, transaction: &mut Transaction) {
        for map in Map::ALL {
            for family in [Family::Ip, Family::Ip6] {
                let gone = missing_of(&self.old.elements, &self.new.elements, family, map);
                transaction.delete_elements(family, map.name(), gone.map(|(key, _)| key));
                let come = missing_of(&self.new.elements, &self.old.elements, family, map);
                transaction.add_elements(family, map.name(), come);
            }
        }
    }
}

type Elements = BTreeMap<ElementKey, ElementData>;

/// Elements of one map in `these` that are not, or not alike, in `those`.
fn missing_of<'a>(
    these: &'a Elements,
    those: &'a Elements,
    family: Family,
    map: Map,
) -> impl Iterator<Item = (&'a [u8], &'a ElementData)> {
    these
        .range((family, map, Vec::new())..)
        .take_while(move |(key, _)| key.0 == family && key.1 == map)
        .filter(|(key, data)| those.get(*key) != Some(*data))
        .map(|(key, data)| (key.2.as_slice(), data))
}

/// Entries of `these` that are not, or not alike, in `those`.
fn missing<'a, K: Ord, V: PartialEq>(
    these: &'a BTreeMap<K, V>,
    those: &'a BTreeMap<K, V>,
) -> impl Iterator<Item = (&'a K, &'a V)> {
    these.iter().filter(|(key, value)| those.get(*key) != Some(*value))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_service_that_is_set_aside_leaves_the_kernel_until_it_changes() {
        let mut plan = Plan::new(NodeFacts { families: vec![Family::Ip], ..NodeFacts::default() });
        let key = Key { namespace: "costly".into(), name: "s".into() };
        let service = |port: u16| {
            let object = json!({"spec": {"clusterIP": "10.43.0.5", "ports": [{"port": port}]}});
            Service::parse(object.to_string().as_bytes()).unwrap()
        };
        let slice = json!({
            "metadata": {"namespace": "costly", "labels": {"kubernetes.io/service-name": "s"}}, "addressType": "IPv4",
            "ports": [{"port": 80}], "endpoints": [{"addresses": ["10.42.0.2"], "conditions": {"ready": true}}],
        });
        plan.set_slice(&key, Slice::parse(slice.to_string().as_bytes(), "here").unwrap());
        let version = quarantine::digest((format!("{:?}", service(81)), 1_usize));
        let mut in_kernel = Contribution::default();
        for port in 80..=82 {
            if port == 81 {
                Work { component: "service-proxy", key: "costly/s" }
                    .overran(version.clone(), coracle_tasks::budget::Exceeded::Memory(0));
            }
            plan.set_service(&key, service(port));
            let diff = plan.take();
            assert_eq!((&diff.old.elements, diff.new.elements.is_empty()), (&in_kernel.elements, port == 81));
            in_kernel = diff.new;
            assert_eq!(plan.everything().new.elements, in_kernel.elements);
        }
    }

    #[test]
    fn endpoints_on_lost_nodes_are_used_only_without_others() {
        let facts = NodeFacts { families: vec![Family::Ip], zone: Some("z".into()), ..NodeFacts::default() };
        let (mut plan, key) = (Plan::new(facts), Key { namespace: "n".into(), name: "s".into() });
        let service = json!({"spec": {"clusterIP": "10.43.0.5", "ports": [{"port": 53, "protocol": "UDP"}]}});
        let endpoint =
            |ip, node, zone| json!({"addresses": [ip], "nodeName": node, "hints": {"forZones": [{"name": zone}]}});
        let slice = json!({
            "metadata": {"namespace": "n", "labels": {"kubernetes.io/service-name": "s"}}, "addressType": "IPv4",
            "ports": [{"port": 53, "protocol": "UDP"}], "endpoints": [endpoint("10.42.1.2", "a", "z"), endpoint("10.42.2.2", "b", "y")],
        });
        plan.set_service(&key, Service::parse(service.to_string().as_bytes()).unwrap());
        plan.set_slice(&key, Slice::parse(slice.to_string().as_bytes(), "here").unwrap());
        let mut targets = |lost: &[&str]| {
            plan.set_lost_nodes(lost.iter().map(ToString::to_string).collect());
            plan.take().datagrams.into_values().flatten().map(|(ip, _)| ip.to_string()).collect::<Vec<_>>().join(" ")
        };
        let found = [&[][..], &["a"], &["a", "b"], &["a", "b", "c"], &["a"]].map(&mut targets);
        assert_eq!(found, ["10.42.1.2", "10.42.2.2", "10.42.1.2", "", "10.42.2.2"], "c changes nothing");
    }

    #[test]
    fn udp_flows_of_a_host_port_follow_its_pod() {
        let mut plan = Plan::new(NodeFacts { families: vec![Family::Ip], ..NodeFacts::default() });
        let ip = |last| IpAddr::from([10, 42, 0, last]);
        let pod = |last, protocol| {
            let port = HostPort { protocol, host_ip: None, host_port: 5353, container_port: 53 };
            Some(LocalPod { ips: vec![ip(last)], ports: vec![port] })
        };
        let frontend = Frontend { at: FrontendAddress::Node(Family::Ip), protocol: Protocol::Udp, port: 5353 };
        for (uid, pod, expected) in [
            ("a", pod(2, Protocol::Udp), Some(vec![(ip(2), 53)])),
            ("b", pod(3, Protocol::Tcp), None),
            ("a", None, Some(Vec::new())),
            ("c", pod(4, Protocol::Udp), Some(vec![(ip(4), 53)])),
        ] {
            plan.set_pod(uid, pod);
            let expected = expected.map(|targets| (frontend, BTreeSet::from_iter(targets)));
            assert_eq!(plan.take().datagrams, BTreeMap::from_iter(expected));
        }
    }

    #[test]
    fn a_node_whose_endpoints_all_terminate_fails_its_health_check() {
        let mut plan = Plan::new(NodeFacts { families: vec![Family::Ip], ..NodeFacts::default() });
        let key = Key { namespace: "n".into(), name: "s".into() };
        let spec = json!({"clusterIP": "10.43.0.5", "ports": [{"port": 80}], "externalTrafficPolicy": "Local", "healthCheckNodePort": 30000});
        plan.set_service(&key, Service::parse(json!({"spec": spec}).to_string().as_bytes()).unwrap());
        for ready in [true, false] {
            let conditions = json!({"ready": ready, "serving": true, "terminating": !ready});
            let slice = json!({
                "metadata": {"namespace": "n", "labels": {"kubernetes.io/service-name": "s"}}, "addressType": "IPv4",
                "ports": [{"port": 80}], "endpoints": [{"addresses": ["10.42.0.2"], "nodeName": "here", "conditions": conditions}],
            });
            plan.set_slice(&key, Slice::parse(slice.to_string().as_bytes(), "here").unwrap());
            assert_eq!(plan.health()[&30000].1, usize::from(ready));
        }
    }
}
