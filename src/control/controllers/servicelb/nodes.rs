//! The nodes' own addresses, on which their service proxies answer: rules and labels are those of k3s's ServiceLB.
//!
//! A node's external addresses, else its internal ones; with a node labelled `svccontroller.k3s.cattle.io/enablelb=true` only such
//! nodes, and of these, for a Service labelled `svccontroller.k3s.cattle.io/lbpool`, those with the same label or with
//! `lbpool.svccontroller.k3s.cattle.io/POOL=true`.
//!
//! A port of a node belongs to one Service, the one that has it, else the oldest that asks for it. Ports that lead to the machine itself are never given away.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;

use coracle_apimachinery::client::Object;
use coracle_apimachinery::client::resource::NODES;
use coracle_apimachinery::ingress_ports::{PortHolders, REPORT_ANNOTATION};
use coracle_apimachinery::load_balancer::MACHINE_TCP_PORTS;
use k8s_openapi::api::core::v1::{Node, Service};

use super::{OVERLAY_PORT, addresses, may_balance};

const ENABLED: &str = "svccontroller.k3s.cattle.io/enablelb";
const POOL: &str = "svccontroller.k3s.cattle.io/lbpool";
const POOL_PREFIX: &str = "lbpool.svccontroller.k3s.cattle.io/";
/// Ports of all load balancers of a namespace: each is recorded for each node.
const NAMESPACE_PORTS_MAX: usize = 20_000;

/// What matters of a node.
#[derive(Debug, Default)]
pub(super) struct Candidate {
    name: String,
    enabled: bool,
    pools: Vec<String>,
    addresses: Vec<IpAddr>,
    /// It runs the ingress proxy. The node protects the ports of that itself, also before it has reported them.
    has_proxy: bool,
}

/// What matters of a Service.
#[derive(Debug, Default)]
pub(super) struct Request {
    name: String,
    pool: Option<String>,
    /// `spec.ipFamilies` has IPv4, has IPv6.
    families: (bool, bool),
    ports: Vec<(String, i32)>,
    /// The nodes with ready endpoints, if no other may answer.
    only: Option<BTreeSet<String>>,
    /// One of its ports that the ingress proxy had first.
    proxy_port: Option<u16>,
}

/// Which Service has a port: by node, protocol and port.
type Taken<'a> = HashMap<(&'a str, &'a str, i32), &'a str>;

/// The addresses of each Service, or why it has none. Services come in the order of their rank.
pub(super) fn assign<'a>(
    services: &'a [Request],
    nodes: &'a [Candidate],
    api_port: i32,
) -> Vec<Result<Vec<IpAddr>, String>> {
    let restricted = nodes.iter().any(|node| node.enabled);
    let mut taken = Taken::new();
    let reserved = |protocol: &str, port: i32| {
        let is_of_machine = port == api_port || MACHINE_TCP_PORTS.map(i32::from).contains(&port);
        protocol == "TCP" && is_of_machine || (protocol, port) == OVERLAY_PORT
    };
    let mut counted = HashMap::<&str, usize>::new();
    let one = |service: &'a Request| match service.ports.iter().find(|(protocol, port)| reserved(protocol, *port)) {
        Some((protocol, port)) => {
            Err(format!("port {port}/{protocol} is reserved for the nodes themselves: choose another port"))
        }
        None => {
            let count = counted.entry(service.name.split('/').next().unwrap_or_default()).or_default();
            if *count + service.ports.len() > NAMESPACE_PORTS_MAX {
                return Err(format!(
                    "the load balancers of a namespace may have at most {NAMESPACE_PORTS_MAX} ports in total"
                ));
            }
            *count += service.ports.len();
            place(service, nodes, restricted, &mut taken)
        }
    };
    services.iter().map(one).collect()
}

fn place<'a>(
    service: &'a Request,
    nodes: &'a [Candidate],
    restricted: bool,
    taken: &mut Taken<'a>,
) -> Result<Vec<IpAddr>, String> {
    let fits = |node: &&Candidate| {
        !restricted || node.enabled && service.pool.as_ref().is_none_or(|pool| node.pools.contains(pool))
    };
    let (mut addresses, mut conflict, mut eligible) = (BTreeSet::new(), None, 0);
    for node in nodes.iter().filter(fits) {
        eligible += 1;
        if let Some(port) = service.proxy_port.filter(|_| node.has_proxy) {
            conflict = Some(format!(
                "port {port}/TCP of the nodes is taken by the ingress proxy: use an Ingress, another port, or --disable ingress"
            ));
            continue;
        }
        let ports = service.ports.iter().map(|(protocol, port)| (node.name.as_str(), protocol.as_str(), *port));
        if let Some((port, owner)) = ports.clone().find_map(|port| Some((port, *taken.get(&port)?))) {
            conflict = Some(format!("port {}/{} of the nodes is taken by Service {owner}", port.2, port.1));
            continue;
        }
        taken.extend(ports.map(|port| (port, service.name.as_str())));
        if service.only.as_ref().is_none_or(|only| only.contains(&node.name)) {
            let family = |ip: &&IpAddr| if ip.is_ipv4() { service.families.0 } else { service.families.1 };
            addresses.extend(node.addresses.iter().filter(family).copied());
        }
    }
    match conflict {
        _ if !addresses.is_empty() => Ok(addresses.into_iter().collect()),
        Some(conflict) => Err(conflict),
        None if eligible == 0 => Err("no ready node is eligible for it (see the ServiceLB labels)".to_owned()),
        // With externalTrafficPolicy Local there is nothing to reach yet.
        None if service.only.is_some() => Ok(Vec::new()),
        None => Err("no ready node has an address of its IP families".to_owned()),
    }
}

/// `None` for nodes that are not ready or left out. One that cannot be decoded offers no address.
pub(super) fn candidate(object: &Object) -> Option<Candidate> {
    let name = object.key.name().to_owned();
    let enabled = object.labels.get(ENABLED) == Some("true");
    let Ok(node) = crate::isolation::decode::<Node>(&NODES, object) else {
        // Its label must still keep load balancers off the nodes without one.
        return enabled.then(|| Candidate { name, enabled, ..Candidate::default() });
    };
    if !may_balance(object, &node) {
        return None;
    }
    let external = addresses(&node, "ExternalIP");
    Some(Candidate {
        name,
        enabled,
        pools: node.metadata.labels.iter().flatten().filter_map(|(key, value)| pool_of(key, value)).collect(),
        addresses: if external.is_empty() { addresses(&node, "InternalIP") } else { external },
        has_proxy: node.metadata.annotations.is_some_and(|all| all.contains_key(REPORT_ANNOTATION)),
    })
}

/// The pool that a label puts a node in.
fn pool_of(key: &str, value: &str) -> Option<String> {
    let pool = if key == POOL { value } else { key.strip_prefix(POOL_PREFIX).filter(|_| value == "true")? };
    Some(pool.to_owned())
}

impl Request {
    /// `only`: the nodes with ready endpoints, if no other may answer.
    pub(super) fn of(
        object: &Object,
        service: &Service,
        only: Option<BTreeSet<String>>,
        holders: &PortHolders,
    ) -> Self {
        let is_refused = |port: &u16| !holders.admits(*port, object.key.namespace(), &object.uid, None);
        let spec = service.spec.clone().unwrap_or_default();
        let has = |family: &str| spec.ip_families.iter().flatten().any(|own| own == family);
        let ports = spec.ports.iter().flatten();
        Self {
            name: object.key.to_string(),
            pool: object.labels.get(POOL).map(str::to_owned),
            families: (has("IPv4"), has("IPv6")),
            ports: ports.map(|port| (port.protocol.clone().unwrap_or_else(|| "TCP".to_owned()), port.port)).collect(),
            only,
            proxy_port: super::holders::tcp_ports(service).find(is_refused),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(name: &str, address: &str, labels: &[(&str, &str)]) -> Candidate {
        let label = |key: &str| labels.iter().find(|(name, _)| *name == key).map(|(_, value)| (*value).to_owned());
        Candidate {
            name: name.to_owned(),
            enabled: label("enablelb").as_deref() == Some("true"),
            pools: labels.iter().filter_map(|(key, value)| pool_of(key, value)).collect(),
            has_proxy: false,
            addresses: vec![address.parse().unwrap(), "fd00::1".parse().unwrap()],
        }
    }

    fn service(name: &str, port: i32) -> Request {
        Request {
            name: name.to_owned(),
            families: (true, false),
            ports: vec![("TCP".to_owned(), port)],
            ..Request::default()
        }
    }

    fn assigned(services: &[Request], nodes: &[Candidate]) -> Vec<String> {
        let text = |result: Result<Vec<IpAddr>, String>| match result {
            Ok(addresses) => addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(" "),
            Err(reason) => reason,
        };
        assign(services, nodes, 6443).into_iter().map(text).collect()
    }

    #[test]
    fn the_oldest_service_has_a_port_on_all_nodes() {
        let nodes = [node("a", "192.0.2.1", &[]), node("b", "192.0.2.2", &[])];
        let found = assigned(&[service("n/old", 80), service("n/new", 80), service("n/other", 81)], &nodes);
        assert_eq!(found[0], "192.0.2.1 192.0.2.2");
        assert_eq!(found[1], "port 80/TCP of the nodes is taken by Service n/old");
        assert_eq!(found[2], "192.0.2.1 192.0.2.2");
    }

    #[test]
    fn an_isolated_server_keeps_the_addresses_of_silent_nodes() {
        use coracle_apimachinery::client::{object, resource::NODES};
        for (reason, expected) in [("ServerIsolated", true), ("NodeStatusUnknown", false)] {
            let node = serde_json::json!({"metadata": {"name": "a"},
                "status": {"conditions": [{"type": "Ready", "status": "Unknown", "reason": reason}]}});
            let node = object::parse(&NODES, &serde_json::to_vec(&node).unwrap(), false).unwrap();
            assert_eq!(candidate(&node).is_some(), expected, "{reason}");
        }
    }

    #[test]
    fn the_ports_of_a_namespace_are_bounded() {
        let ports = (30_000..).take(NAMESPACE_PORTS_MAX).map(|port| ("TCP".to_owned(), port)).collect();
        let services = [Request { ports, ..service("n/many", 0) }, service("n/one", 80), service("other/one", 80)];
        let found = assigned(&services, &[node("a", "192.0.2.1", &[])]);
        assert_eq!([&found[0], &found[2]], ["192.0.2.1"; 2]);
        assert!(found[1].contains("20000 ports"), "{}", found[1]);
    }

    #[test]
    fn labels_choose_nodes_and_pools() {
        let nodes = [
            node("a", "192.0.2.1", &[]),
            node("b", "192.0.2.2", &[("enablelb", "true"), (POOL, "x")]),
            node("c", "192.0.2.3", &[("enablelb", "true"), (POOL, "y")]),
        ];
        let pooled = Request { pool: Some("y".to_owned()), ..service("n/pooled", 80) };
        assert_eq!(assigned(&[pooled, service("n/any", 80)], &nodes), ["192.0.2.3", "192.0.2.2"]);
    }

    #[test]
    fn a_node_can_be_in_several_pools() {
        let [y, z] = ["y", "z"].map(|pool| format!("lbpool.svccontroller.k3s.cattle.io/{pool}"));
        let nodes = [node("a", "192.0.2.1", &[("enablelb", "true"), (POOL, "x"), (&y, "true"), (&z, "false")])];
        let is_served = |pool: &str| {
            assigned(&[Request { pool: Some(pool.to_owned()), ..service("n/s", 80) }], &nodes) == ["192.0.2.1"]
        };
        assert_eq!(["x", "y", "z"].map(is_served), [true, true, false]);
    }

    #[test]
    fn the_way_into_the_machine_stays_open() {
        let nodes = [node("a", "192.0.2.1", &[])];
        for port in [22, 6443, 10250, 10257, 10259] {
            assert!(assigned(&[service("n/s", port)], &nodes)[0].contains("choose another port"), "{port}");
        }
        let overlay = Request { ports: vec![("UDP".to_owned(), 8472)], ..service("n/s", 80) };
        assert!(assigned(&[overlay], &nodes)[0].contains("choose another port"));
    }

    #[test]
    fn with_the_local_policy_only_nodes_with_endpoints_count() {
        let nodes = [node("a", "192.0.2.1", &[]), node("b", "192.0.2.2", &[])];
        let on = |only: &[&str]| Request {
            only: Some(only.iter().map(|n| (*n).to_owned()).collect()),
            ..service("n/s", 80)
        };
        assert_eq!(assigned(&[on(&["b"])], &nodes), ["192.0.2.2"]);
        assert_eq!(assigned(&[on(&[])], &nodes), [""]);
    }

    #[test]
    fn a_port_of_the_ingress_is_available_only_on_nodes_without_a_proxy() {
        let nodes = [Candidate { has_proxy: true, ..node("a", "192.0.2.1", &[]) }, node("b", "192.0.2.2", &[])];
        let late = [Request { proxy_port: Some(80), ..service("n/late", 80) }];
        assert_eq!(assigned(&late, &nodes), ["192.0.2.2"]);
        assert!(assigned(&late, &nodes[..1])[0].contains("taken by the ingress proxy"));
    }

    #[test]
    fn the_label_of_an_undecodable_node_still_excludes_the_others() {
        let bad = serde_json::json!({"metadata": {"name": "a", "labels": {ENABLED: "true"}}, "spec": {"unschedulable": "yes"}});
        let bad = coracle_apimachinery::client::object::parse(&NODES, bad.to_string().as_bytes(), false).unwrap();
        let mut nodes = vec![node("b", "192.0.2.2", &[])];
        nodes.extend(candidate(&bad));
        assert_eq!(assigned(&[service("n/s", 80)], &nodes), ["no ready node has an address of its IP families"]);
    }
}
