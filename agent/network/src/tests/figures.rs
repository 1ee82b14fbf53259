//! Prints what a large cluster costs one node: `tests/run network-figures`.

use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::time::{Duration, Instant};

use serde_json::json;

use super::cluster::{Cluster, distant_node};
use super::*;
use crate::policy::{Source, testing};

/// Prints the median duration of so many rounds as a row of a table.
fn measure(what: &str, rounds: u32, mut work: impl FnMut(u32)) {
    let round = |n| {
        let started = Instant::now();
        work(n);
        started.elapsed()
    };
    let mut times: Vec<Duration> = (0..rounds).map(round).collect();
    times.sort_unstable();
    println!("| {what} | {:.1?} |", times[times.len() / 2]);
}

fn address(base: [u8; 4], offset: u32) -> IpAddr {
    Ipv4Addr::from_bits(u32::from_be_bytes(base) + offset).into()
}

/// Policy `n` of 1,000. Each of 100 namespaces has ten, which select all its pods; no two have the same peers.
fn policy(n: u32, port: u32) -> RawObject {
    let namespaces = json!({ "matchLabels": { "kubernetes.io/metadata.name": format!("n{}", (n / 10) ^ 1) } });
    let peers = json!([{ "namespaceSelector": namespaces, "podSelector": { "matchLabels": { "app": format!("a{}", n % 10) } } }]);
    let ports = json!([{ "port": port }]);
    let spec = json!({ "ingress": [{ "from": peers, "ports": ports }], "egress": [{ "to": peers, "ports": ports }] });
    testing::policy(&format!("n{}/p{}", n / 10, n % 10), spec)
}

fn remote_pod(n: u32, app: &str) -> RawObject {
    testing::pod(&format!("n{}/p{n}", n % 100), json!({ "app": app }), "other", &[address([10, 42, 8, 0], n)])
}

/// This node runs one pod of each namespace, so that every policy applies to it.
#[test]
#[ignore = "prints figures"]
fn a_thousand_policies_and_ten_thousand_pods() {
    let cluster = Cluster::for_policies("0000a20", 1).unwrap();
    let host = &cluster.hosts[0];
    let spaces: Vec<Space> = (0..110).map(|_| Space::new()).collect();
    let mut ips = Vec::new();
    println!("\n| 1,000 policies, 10,000 pods | median |\n| --- | --- |");
    measure("attach a pod, no policy", 100, |n| {
        ips.push(host.attach_labelled(&format!("n{n}/a9"), &spaces[n as usize])[0])
    });
    let server = (ips[1], 8080);
    let connect = |what: &'static str| {
        let listener = spaces[1].run(move || TcpListener::bind(server).unwrap());
        spaces[0].run(move || measure(what, 3000, |_| drop((TcpStream::connect(server).unwrap(), listener.accept()))));
    };
    connect("open and close a TCP connection, no policy");
    let mut lists = vec![
        (Source::Namespaces, (0..100).map(|n| testing::namespace(&format!("n{n}"), json!({}))).collect()),
        (Source::Pods, (0..9900).map(|n| remote_pod(n, &format!("a{}", n / 100 % 10))).collect()),
        (Source::Policies, (0..1000).map(|n| policy(n, 8080)).collect()),
    ];
    measure("load everything", 1, |_| lists.drain(..).for_each(|(source, objects)| cluster.list(source, objects)));
    connect("open and close a TCP connection, allowed by the last of ten policies at both ends");
    let apply = |source, object| cluster.deliver(source, &[Event::Applied(object)]);
    measure("a policy changes", 21, |n| apply(Source::Policies, policy(500 + n, 443)));
    measure("a peer appears on another node", 21, |n| apply(Source::Pods, remote_pod(10_000 + n, "a0")));
    measure("a pod that is no peer appears", 21, |n| apply(Source::Pods, remote_pod(11_000 + n, "none")));
    measure("attach a pod", 10, |n| drop(host.attach_labelled(&format!("n{n}/a0"), &spaces[100 + n as usize])));
}

/// Each node comes with one Service of 30 endpoints. Times include the 14 ms for which overlay and proxy collect changes.
#[test]
#[ignore = "prints figures"]
fn thousands_of_nodes() {
    for nodes in [1000, 5000] {
        let cluster = Cluster::for_policies("0000a21", 1).unwrap();
        let settled = |what, rounds, work: &dyn Fn(u32)| {
            measure(what, rounds, |n| {
                work(n);
                assert_eq!(cluster.settle(), BTreeSet::new());
            })
        };
        println!("\n| {nodes} nodes and Services, {} endpoints | median |\n| --- | --- |", nodes * 30);
        settled("routes to all nodes", 1, &|_| (0..nodes).for_each(|n| cluster.notify(&distant_node(n))));
        settled("a node reports its status", 11, &|n| cluster.notify(&distant_node(n)));
        settled("a node joins", 11, &|n| cluster.notify(&distant_node(nodes + n)));
        let endpoints = |n: u32, count| (0..count).map(move |i| address([10, 64, 0, 0], n * 30 + i));
        let service = |n, count| {
            let (name, ips) = (format!("s{n}"), endpoints(n, count).map(|ip| ip.to_string()).collect::<Vec<_>>());
            cluster.service(&name, &format!(r#""clusterIP":"{}","ports":[{{"port":80}}]"#, address([10, 43, 1, 0], n)));
            cluster.slice(&name, TO_8080, &ips.iter().map(|ip| (ip.as_str(), "other")).collect::<Vec<_>>());
        };
        settled("rules of all Services", 1, &|_| (0..nodes).for_each(|n| service(n, 30)));
        settled("an endpoint goes", 11, &|n| service(n, 29));
        let mut index = crate::dns::index::Index::new("cluster.local", Vec::new());
        measure("DNS records of one EndpointSlice", nodes, |n| {
            let endpoints: Vec<_> = endpoints(n, 30).map(|ip| json!({ "addresses": [ip] })).collect();
            let metadata = json!({ "labels": { "kubernetes.io/service-name": format!("s{n}") } });
            let slice = json!({ "metadata": metadata, "addressType": "IPv4", "endpoints": endpoints }).to_string();
            let slice = crate::dns::index::Slice::parse(slice.as_bytes()).unwrap().unwrap();
            index.set_slice(&("n".into(), format!("s{n}")), Some(slice));
        });
    }
}

#[test]
#[ignore = "prints figures"]
fn new_connections_during_transactions() {
    changing_rules::count_misses("00000025", "rebuilds", |world, _| world.proxy.send(Input::Disturbed));
    changing_rules::count_misses("00000026", "changes of endpoints", changing_rules::resize);
}
