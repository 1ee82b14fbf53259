//! What a tenant's Service cannot take from others, and what it can cost.

use std::collections::BTreeSet;
use std::net::IpAddr;

use serde_json::{Value, json};

use super::desired::{NodeFacts, address_key, target};
use super::grants::{ENDPOINTS_MAX, NAMESPACE_BUDGET, SERVICE_BUDGET};
use super::machine::Machine;
use super::model::{EXTERNAL_FRONTENDS_MAX, Key, Service, Slice};
use super::plan::{LocalPod, Plan};
use super::tables::Map;
use crate::nft::{ElementData, Family};
use crate::{HostPort, Protocol};

const NODE: &str = "192.0.2.1";
const PEER: &str = "192.0.2.2";

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn key(namespace: &str, name: &str) -> Key {
    Key { namespace: namespace.into(), name: name.into() }
}

/// A node on which a host process listens on 9100.
fn machine() -> Machine {
    let mut machine =
        Machine { ranges: vec!["10.42.0.0/15".parse().unwrap()], api_ports: [6443].into(), ..Machine::default() };
    machine.nodes.all = [ip(NODE), ip(PEER)].into();
    machine.nodes.internal.clone_from(&machine.nodes.all);
    machine.nodes.has_dns_metrics = true;
    machine.sockets.addresses.insert(ip(NODE));
    machine.sockets.listeners.insert((Protocol::Tcp, 9100), [ip("::")].into());
    machine
}

fn plan() -> Plan {
    Plan::new(NodeFacts { families: vec![Family::Ip], ..NodeFacts::default() })
}

fn addresses(first: u32, count: usize) -> Vec<String> {
    (first..).take(count).map(|n| std::net::Ipv4Addr::from_bits(n).to_string()).collect()
}

fn ports(count: usize) -> Vec<Value> {
    (1..=count).map(|n| json!({"name": format!("p{n}"), "port": n})).collect()
}

/// Sets a Service whose endpoints have its own ports.
fn set(plan: &mut Plan, key: &Key, object: &Value, endpoints: &[String]) {
    plan.set_service(key, Service::parse(object.to_string().as_bytes()).unwrap());
    let endpoints: Vec<Value> = endpoints.iter().map(|ip| json!({"addresses": [ip]})).collect();
    let metadata = json!({"namespace": key.namespace, "labels": {"kubernetes.io/service-name": key.name}});
    let slice =
        json!({"metadata": metadata, "addressType": "IPv4", "ports": object["spec"]["ports"], "endpoints": endpoints});
    plan.set_slice(key, Slice::parse(slice.to_string().as_bytes(), "here").unwrap());
    plan.set_machine(machine());
}

fn external(cluster_ip: &str, address: &str, port: u16) -> Value {
    json!({"spec": {"clusterIP": cluster_ip, "externalIPs": [address], "ports": [{"port": port}]}})
}

fn balancer(cluster_ip: &str, address: &str, port: u16) -> Value {
    let spec = json!({"type": "LoadBalancer", "clusterIP": cluster_ip, "ports": [{"port": port}]});
    json!({"spec": spec, "status": {"loadBalancer": {"ingress": [{"ip": address}]}}})
}

fn leads_to(plan: &mut Plan, address: &str, port: u16, endpoint: &str) -> bool {
    let first = [address_key(ip(address), Protocol::Tcp, port), vec![0; 4]].concat();
    let found = plan.everything().new.elements.remove(&(Family::Ip, Map::Endpoints, first));
    found == Some(ElementData::Value(target(ip(endpoint), port)))
}

#[test]
fn no_service_takes_what_belongs_to_the_cluster_or_a_machine() {
    for object in [external, balancer] {
        for (address, port, is_served) in [
            (NODE, 80, true),
            ("203.0.113.9", 22, true),
            ("203.0.113.9", 9100, true),
            ("10.43.0.1", 443, false),
            ("10.42.1.7", 80, false),
            ("169.254.1.1", 80, false),
            (NODE, 22, false),
            (NODE, 6443, false),
            (NODE, 9100, false),
            (NODE, 30080, false),
            (PEER, 6443, false),
            (PEER, 9153, false),
            (PEER, 9100, false),
        ] {
            let mut plan = plan();
            let other = json!({"spec": {"clusterIP": "10.43.0.6", "ports": [{"port": 80, "nodePort": 30080}]}});
            set(&mut plan, &key("owner", "s"), &other, &[]);
            set(&mut plan, &key("n", "s"), &object("10.43.0.5", address, port), &["10.42.0.2".into()]);
            assert_eq!(leads_to(&mut plan, address, port, "10.42.0.2"), is_served, "{address} {port}");
            assert!(leads_to(&mut plan, "10.43.0.5", port, "10.42.0.2"));
            assert_eq!(plan.notices().is_empty(), is_served || (address, port) == (PEER, 9100), "{address} {port}");
        }
    }
}

#[test]
fn the_owner_of_an_address_keeps_it_whoever_comes_first_and_after_the_other_is_gone() {
    let in_other_range = json!({"spec": {"clusterIP": "172.30.0.5", "ports": [{"port": 80}]}});
    for (owner, address) in [(balancer("10.43.0.6", NODE, 80), NODE), (in_other_range, "172.30.0.5")] {
        let (mut plan, tenant) = (plan(), key("aaa", "s"));
        set(&mut plan, &tenant, &external("10.43.0.5", address, 80), &["10.42.0.2".into()]);
        assert!(leads_to(&mut plan, address, 80, "10.42.0.2"));
        set(&mut plan, &key("owner", "s"), &owner, &["10.42.0.3".into()]);
        assert!(leads_to(&mut plan, address, 80, "10.42.0.3"));
        let mut plan = plan.renewed();
        assert!(leads_to(&mut plan, address, 80, "10.42.0.3"), "after a restart");
        plan.set_service(&tenant, None);
        assert_eq!(plan.take().counts(), (0, 2), "only the tenant's cluster address goes");
        assert!(plan.notices().is_empty());
    }
}

#[test]
fn a_host_port_yields_to_a_process_of_the_host() {
    let mut plan = plan();
    let port = |host_port| HostPort { protocol: Protocol::Tcp, host_ip: None, host_port, container_port: 1 };
    plan.set_pod("a", Some(LocalPod { ips: vec![ip("10.42.0.2")], ports: vec![port(80), port(9100)] }));
    plan.set_machine(machine());
    assert_eq!(plan.everything().new.elements.keys().filter(|key| key.1 == Map::HostPorts).count(), 1);
    assert_eq!(plan.withheld_host_ports(), BTreeSet::from([(Protocol::Tcp, 9100)]));
}

#[test]
fn the_annotation_gives_the_source_ranges_unless_the_field_does() {
    let ranges = |annotation: &str, field: Value| {
        let mut object = balancer("10.43.0.5", NODE, 80);
        object["metadata"] =
            json!({"annotations": {"service.beta.kubernetes.io/load-balancer-source-ranges": annotation}});
        object["spec"]["loadBalancerSourceRanges"] = field;
        format!("{:?}", Service::parse(object.to_string().as_bytes()).unwrap().unwrap().source_ranges)
    };
    assert_eq!(ranges(" 10.0.0.0/8, 192.0.2.0/24", json!([])), "[10.0.0.0/8, 192.0.2.0/24]");
    assert_eq!(ranges("10.0.0.0/8", json!(["192.0.2.0/24"])), "[192.0.2.0/24]");
    assert_eq!(ranges(" ", Value::Null), "[]");
    assert_eq!(ranges("", json!(["010.0.0.0/8"])), "[10.0.0.0/8]");
}

/// The elements of a table with this Service alone, and its notice.
fn alone(spec: Value, endpoints: usize) -> (usize, Option<String>) {
    let mut plan = plan();
    set(&mut plan, &key("n", "s"), &json!({"spec": spec}), &addresses(0x0a2a_0002, endpoints));
    (plan.everything().new.elements.len(), plan.notices().values().next().cloned())
}

#[test]
fn a_service_past_its_budget_gets_fewer_endpoints() {
    let spec = json!({"clusterIP": "10.43.0.5", "ports": ports(100)});
    let most = SERVICE_BUDGET / 100 - 1;
    assert_eq!(alone(spec.clone(), most), (SERVICE_BUDGET, None));
    let (elements, notice) = alone(spec, most + 1);
    assert!(elements == SERVICE_BUDGET && notice.unwrap().contains("uses 999 of its 1000 endpoints"));
    let spec = json!({"clusterIP": "10.43.0.5", "ports": ports(1)});
    assert_eq!(alone(spec.clone(), ENDPOINTS_MAX), (ENDPOINTS_MAX + 1, None));
    assert!(matches!(alone(spec, ENDPOINTS_MAX + 1), (elements, Some(_)) if elements == ENDPOINTS_MAX + 1));
}

#[test]
fn external_addresses_times_ports_are_bounded() {
    let spec =
        |count| json!({"clusterIP": "10.43.0.5", "ports": ports(100), "externalIPs": addresses(0xc612_0001, count)});
    let most = EXTERNAL_FRONTENDS_MAX / 100;
    assert_eq!(alone(spec(most), 0), (EXTERNAL_FRONTENDS_MAX, None));
    let (elements, notice) = alone(spec(most + 1), 0);
    assert!(elements == EXTERNAL_FRONTENDS_MAX && notice.unwrap().starts_with("1 of its external addresses"));
}

#[test]
fn a_service_with_too_many_source_ranges_is_closed() {
    let spec = |count| {
        let ranges: Vec<String> = addresses(0xc612_0001, count).iter().map(|ip| format!("{ip}/32")).collect();
        json!({"clusterIP": "10.43.0.5", "ports": ports(1), "loadBalancerSourceRanges": ranges})
    };
    assert_eq!(alone(spec(9_999), 1), (2, None));
    assert!(matches!(alone(spec(10_000), 1), (0, Some(_))));
}

#[test]
fn a_namespace_past_its_budget_leaves_others_whole_and_recovers() {
    let mut plan = plan();
    // Affinity is charged most, so few elements fill the budget: 1 + 101 for each endpoint.
    let sticky =
        |n| json!({"spec": {"clusterIP": format!("10.43.1.{n}"), "ports": ports(1), "sessionAffinity": "ClientIP"}});
    let (endpoints, fitting) = (addresses(0x0a2a_0002, 297), NAMESPACE_BUDGET / (1 + 101 * 297));
    for n in 0..fitting {
        set(&mut plan, &key("n", &format!("s{n}")), &sticky(n), &endpoints);
    }
    plan.take();
    assert!(plan.notices().is_empty());
    set(&mut plan, &key("n", "late"), &sticky(100), &endpoints);
    set(&mut plan, &key("other", "s"), &sticky(101), &endpoints);
    plan.take();
    assert_eq!(plan.notices().keys().collect::<Vec<_>>(), [&key("n", "late")]);
    plan.set_service(&key("n", "s0"), None);
    plan.take();
    assert!(plan.notices().is_empty());
}

#[test]
fn a_port_of_the_ingress_leads_only_to_an_earlier_holder_although_nothing_listens() {
    let annotations = json!({"coracle.io/port-holders": r#"{"80":[{"uid":"first"}]}"#});
    let metadata = json!({"namespace": "kube-system", "annotations": annotations});
    let ingress = json!({"metadata": metadata, "spec": {"clusterIP": "10.43.0.6"}});
    for object in [external, balancer] {
        for (uid, address, is_ingress_disabled, is_served) in [
            ("first", NODE, false, true),
            ("later", NODE, false, false),
            ("later", NODE, true, true),
            ("later", PEER, true, false),
            ("later", "203.0.113.9", false, true),
        ] {
            let (mut plan, mut service) = (plan(), object("10.43.0.5", address, 80));
            service["metadata"]["uid"] = uid.into();
            set(&mut plan, &key("kube-system", "coracle-ingress"), &ingress, &[]);
            set(&mut plan, &key("n", "s"), &service, &["10.42.0.2".into()]);
            plan.set_machine(Machine { is_ingress_disabled, ..machine() });
            assert_eq!(leads_to(&mut plan, address, 80, "10.42.0.2"), is_served, "{uid} {address}");
        }
    }
}

#[test]
fn a_later_load_balancer_leaves_a_host_port_to_its_pod() {
    for (endpoint, is_served) in [("10.42.0.2", true), ("10.42.0.3", false)] {
        let mut plan = plan();
        let port = HostPort { protocol: Protocol::Tcp, host_ip: None, host_port: 80, container_port: 80 };
        plan.set_pod("a", Some(LocalPod { ips: vec![ip("10.42.0.2")], ports: vec![port] }));
        set(&mut plan, &key("n", "s"), &balancer("10.43.0.5", NODE, 80), &[endpoint.into()]);
        assert_eq!(leads_to(&mut plan, NODE, 80, endpoint), is_served);
    }
}

#[test]
fn an_older_load_balancer_that_a_finalizer_keeps_takes_no_port_after_a_restart() {
    let (mut plan, mut older, mut owner) = (plan(), balancer("10.43.0.5", NODE, 80), balancer("10.43.0.6", NODE, 80));
    older["metadata"] = json!({"creationTimestamp": "1", "deletionTimestamp": "3"});
    owner["metadata"] = json!({"creationTimestamp": "2"});
    set(&mut plan, &key("n", "s"), &older, &["10.42.0.2".into()]);
    set(&mut plan, &key("owner", "s"), &owner, &["10.42.0.3".into()]);
    assert!(leads_to(&mut plan, NODE, 80, "10.42.0.3"));
}
