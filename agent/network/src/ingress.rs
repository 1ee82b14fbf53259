//! What the ingress proxy needs to know of Services and Nodes, taken from the watches that every node has anyway.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use coracle_apimachinery::client::watch::{Event, RawObject};
use coracle_apimachinery::ingress_ports::{HOLDERS_ANNOTATION, PortHolders};
use coracle_apimachinery::json::items;
use coracle_common::ingress::{
    ACCESS_LOG_ANNOTATION, ENTRY_PORTS_ANNOTATION, FRONTS_ANNOTATION, NAMESPACE, REPORT_ANNOTATION, SERVICE,
    is_selected,
};
use serde_json::Value;
use tokio::sync::watch;

use crate::Protocol;
use crate::nodes::Node;
use crate::proxy::model::{Key, Service};

/// The cluster as far as it decides which ports this node's proxy has.
#[derive(Debug, Default)]
pub struct View {
    /// Whether Services and Nodes have been listed, by a server or from disk.
    pub is_listed: (bool, bool),
    /// The ports of all routes; `None` without routes.
    pub ports: Option<BTreeSet<u16>>,
    /// The Services that had those ports first.
    pub holders: PortHolders,
    /// Those of them that the administrator has declared, which may be below 1024.
    pub entry_ports: Vec<u16>,
    /// The Services in `kube-system` that lead to the proxies, and so take no port from them.
    pub fronts: Vec<String>,
    /// The file of the access log that Traefik's chart enables; empty without one.
    pub access_log: String,
    /// The labels of the Nodes leave this one without a proxy.
    pub is_excluded: bool,
    /// The Services that have node ports or external addresses.
    pub exposed: BTreeMap<Key, Service>,
    /// The addresses in this node's status.
    pub addresses: Vec<IpAddr>,
    /// This node's report, as the API has it.
    pub report: Option<String>,
}

impl View {
    /// The Service that has a TCP port on this machine, whose links have the addresses `local`.
    pub fn holder(&self, port: u16, local: &[IpAddr]) -> Option<&Key> {
        let holds = |key: &Key, service: &Service| {
            // Other load balancers put their addresses on a link, and their Services precede every listener there.
            let is_here =
                |ip: &IpAddr| self.addresses.contains(ip) || local.contains(ip) && !service.is_load_balancer_ip(*ip);
            let is_first = |ip: &IpAddr| self.holders.admits(port, &key.namespace, &service.uid, Some(*ip));
            let mut ports = service.ports.iter().filter(|one| one.protocol == Protocol::Tcp);
            service.health_port == Some(port)
                || ports.any(|one| {
                    one.node_port == Some(port)
                        || one.port == port
                            && !(key.namespace == NAMESPACE && self.fronts.contains(&key.name))
                            && service.external_ips.iter().any(|ip| is_here(ip) && is_first(ip))
                })
        };
        self.exposed.iter().find(|(key, service)| holds(key, service)).map(|(key, _)| key)
    }
}

/// The source addresses of the proxies' connections to pods: the first address of each node's pod range, which no pod gets.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Sources {
    /// Of all nodes.
    pub all: BTreeSet<IpAddr>,
    /// Of this node.
    pub own: Vec<IpAddr>,
}

/// Keeps a [`View`] current. Both methods return the [`Sources`] when they have changed.
pub(crate) struct Tracker {
    node_name: String,
    view: watch::Sender<View>,
    sources: BTreeMap<String, Vec<IpAddr>>,
    /// The ingress label of the nodes that have one.
    labels: BTreeMap<String, String>,
    /// What the lists in progress have not shown yet.
    unseen_services: BTreeSet<Key>,
    unseen_nodes: Option<BTreeSet<String>>,
}

pub(crate) fn own_service() -> Key {
    Key { namespace: NAMESPACE.to_owned(), name: SERVICE.to_owned() }
}

impl Tracker {
    pub(crate) fn new(node_name: String, view: watch::Sender<View>) -> Self {
        Self {
            node_name,
            view,
            sources: BTreeMap::new(),
            labels: BTreeMap::new(),
            unseen_services: BTreeSet::new(),
            unseen_nodes: None,
        }
    }

    pub(crate) fn service(&mut self, event: &Event) -> Option<Sources> {
        let key = |object: &RawObject| Key { namespace: object.namespace.clone(), name: object.name.clone() };
        let had_routes = self.has_routes();
        match event {
            Event::Restarted => {
                self.unseen_services = self.view.borrow().exposed.keys().cloned().chain([own_service()]).collect();
            }
            Event::Applied(object) => {
                self.unseen_services.remove(&key(object));
                self.set_service(key(object), Some(&object.json));
            }
            Event::Deleted(object) => self.set_service(key(object), None),
            Event::Synced => {
                std::mem::take(&mut self.unseen_services).into_iter().for_each(|key| self.set_service(key, None));
                self.view.send_if_modified(|view| !std::mem::replace(&mut view.is_listed.0, true));
            }
        }
        (self.has_routes() != had_routes).then(|| self.sources())
    }

    fn set_service(&self, key: Key, json: Option<&[u8]>) {
        if key == own_service() {
            let service = json.and_then(|json| serde_json::from_slice::<Value>(json).ok());
            let record = service.as_ref().and_then(|it| it["metadata"]["annotations"][HOLDERS_ANNOTATION].as_str());
            let holders = PortHolders::parse(record);
            let list = |key: &str| {
                service
                    .as_ref()
                    .and_then(|it| it["metadata"]["annotations"][key].as_str())
                    .unwrap_or_default()
                    .split(',')
            };
            let entry_ports: Vec<u16> = list(ENTRY_PORTS_ANNOTATION).filter_map(|port| port.parse().ok()).collect();
            let fronts: Vec<String> = list(FRONTS_ANNOTATION).map(str::to_owned).collect();
            let access_log = Vec::from_iter(list(ACCESS_LOG_ANNOTATION)).join(",");
            let ports = service.map(|service| {
                items(&service["spec"]["ports"]).filter_map(|port| u16::try_from(port["port"].as_u64()?).ok()).collect()
            });
            self.view.send_if_modified(|view| {
                let changed = view.ports != ports
                    || view.holders != holders
                    || view.entry_ports != entry_ports
                    || view.fronts != fronts
                    || view.access_log != access_log;
                view.access_log = access_log;
                (view.ports, view.holders, view.entry_ports, view.fronts) = (ports, holders, entry_ports, fronts);
                changed
            });
            return;
        }
        // Most Services have none of these, and are not decoded.
        let is_exposed = |json: &&[u8]| {
            let text = std::str::from_utf8(json).unwrap_or_default();
            ["\"nodePort\"", "\"externalIPs\"", "\"LoadBalancer\""].iter().any(|word| text.contains(word))
        };
        let service = json.filter(is_exposed).and_then(|json| Service::parse(json).ok().flatten());
        self.view.send_if_modified(|view| match service {
            Some(service) if view.exposed.get(&key) == Some(&service) => false,
            Some(service) => {
                view.exposed.insert(key, service);
                true
            }
            None => view.exposed.remove(&key).is_some(),
        });
    }

    pub(crate) fn node(&mut self, event: &Event) -> Option<Sources> {
        let changed = match event {
            Event::Restarted => {
                self.unseen_nodes = Some(self.sources.keys().cloned().collect());
                false
            }
            Event::Applied(object) => {
                self.unseen_nodes.iter_mut().for_each(|unseen| _ = unseen.remove(&object.name));
                if object.name == self.node_name {
                    self.set_own_node(&serde_json::from_slice(&object.json).unwrap_or_default());
                }
                let Node { pod_cidrs: ranges, ingress_label, .. } = Node::parse(&object.json).unwrap_or_default();
                self.labels.remove(&object.name);
                self.labels.extend(ingress_label.map(|value| (object.name.clone(), value)));
                let sources: Vec<IpAddr> = ranges.iter().map(|range| range.network()).collect();
                self.sources.insert(object.name.clone(), sources.clone()) != Some(sources)
            }
            Event::Deleted(object) => {
                self.labels.remove(&object.name);
                self.sources.remove(&object.name).is_some()
            }
            Event::Synced => {
                self.unseen_nodes.take().into_iter().flatten().for_each(|name| _ = self.sources.remove(&name));
                self.labels.retain(|name, _| self.sources.contains_key(name));
                self.view.send_if_modified(|view| !std::mem::replace(&mut view.is_listed.1, true));
                true
            }
        };
        let own = self.labels.get(&self.node_name).map(String::as_str);
        let is_excluded = !is_selected(own, self.labels.values().any(|value| value == "true"));
        self.view.send_if_modified(|view| std::mem::replace(&mut view.is_excluded, is_excluded) != is_excluded);
        (changed && self.unseen_nodes.is_none() && self.has_routes()).then(|| self.sources())
    }

    fn set_own_node(&self, node: &Value) {
        let report = node["metadata"]["annotations"][REPORT_ANNOTATION].as_str().map(str::to_owned);
        let addresses: Vec<IpAddr> =
            items(&node["status"]["addresses"]).filter_map(|one| one["address"].as_str()?.parse().ok()).collect();
        self.view.send_if_modified(|view| {
            let changed = view.report != report || view.addresses != addresses;
            (view.report, view.addresses) = (report, addresses);
            changed
        });
    }

    fn has_routes(&self) -> bool {
        self.view.borrow().ports.is_some()
    }

    fn sources(&self) -> Sources {
        if !self.has_routes() {
            return Sources::default();
        }
        let own = self.sources.get(&self.node_name).cloned().unwrap_or_default();
        Sources { all: self.sources.values().flatten().copied().collect(), own }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn applied(namespace: &str, name: &str, mut object: Value) -> Event {
        object["metadata"] = json!({"namespace": namespace, "name": name});
        let json = object.to_string().into();
        Event::Applied(RawObject { namespace: namespace.into(), name: name.into(), uid: String::new(), json })
    }

    fn tracker() -> (Tracker, watch::Receiver<View>) {
        let (sender, view) = watch::channel(View::default());
        let mut tracker = Tracker::new("me".into(), sender);
        for (name, number) in [("me", 0), ("other", 1)] {
            let status = json!({"addresses": [{"type": "InternalIP", "address": format!("192.0.2.{}", number + 1)}]});
            let node = json!({"spec": {"podCIDRs": [format!("10.42.{number}.0/24")]}, "status": status});
            assert_eq!(tracker.node(&applied("", name, node)), None);
        }
        (tracker, view)
    }

    #[test]
    fn proxies_are_peers_only_while_their_service_exists() {
        let (mut tracker, view) = tracker();
        let sources =
            tracker.service(&applied(NAMESPACE, SERVICE, json!({"spec": {"ports": [{"port": 80}]}}))).unwrap();
        assert_eq!(format!("{:?} {:?}", sources.all, sources.own), "{10.42.0.0, 10.42.1.0} [10.42.0.0]");
        assert_eq!(view.borrow().ports, Some([80].into()));
        assert_eq!(tracker.service(&Event::Restarted), None);
        assert_eq!(tracker.service(&Event::Synced), Some(Sources::default()));
        assert_eq!(view.borrow().ports, None);
    }

    #[test]
    fn a_service_holds_a_port_only_on_addresses_of_this_machine() {
        let (mut tracker, view) = tracker();
        let balancer = |ip: &str, port: Value| {
            let spec = json!({"type": "LoadBalancer", "clusterIP": "10.43.0.9", "ports": [port]});
            json!({"spec": spec, "status": {"loadBalancer": {"ingress": [{"ip": ip}]}}})
        };
        let external =
            json!({"spec": {"clusterIP": "10.43.0.9", "externalIPs": ["198.51.100.1"], "ports": [{"port": 85}]}});
        for (name, service) in [
            ("here", balancer("192.0.2.1", json!({"port": 80, "nodePort": 30080}))),
            ("elsewhere", balancer("192.0.2.2", json!({"port": 81}))),
            ("udp", balancer("192.0.2.1", json!({"port": 82, "protocol": "UDP"}))),
            ("virtual", balancer("198.51.100.1", json!({"port": 83}))),
            ("external", external),
        ] {
            tracker.service(&applied("n", name, service));
        }
        let local = ["198.51.100.1".parse().unwrap()];
        let holder = |port| view.borrow().holder(port, &local).map(|key| key.name.clone()).unwrap_or_default();
        assert_eq!([80, 30080, 81, 82, 83, 85].map(holder), ["here", "here", "", "", "", "external"]);
    }
}
