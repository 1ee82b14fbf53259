//! A small cluster and upstream servers on loopback, for tests.

use std::net::IpAddr;
use std::time::{Duration, Instant};

pub use coracle_common::dns::fake::{FakeServer, query, with_address};
use hickory_proto::rr::{Record, RecordType};

use super::answer;
use super::config::Config;
use super::index::{Endpoint, Index, Port, Service, Slice};
use super::upstream::Servers;

pub fn record(text: &str) -> Record {
    super::template::record(text).unwrap()
}

pub fn lines(records: &[Record]) -> Vec<String> {
    let line = |it: &Record| format!("{} {} IN {} {}", it.name.to_ascii(), it.ttl, it.record_type(), it.data);
    records.iter().map(line).collect()
}

pub fn index() -> Index {
    let mut index = Index::new("cluster.local", Vec::new());
    index.set_namespace("n", true);
    index.set_node("node-1", vec!["192.0.2.1".parse().unwrap()]);
    let key = |name: &str| ("n".to_owned(), name.to_owned());
    let ports = vec![Port { name: "http".into(), protocol: "tcp".into(), port: 80 }];
    index.set_service(&key("web"), Some(Service { ips: vec![[10, 43, 0, 5].into()], external_name: None, ports }));
    for (name, target) in [
        ("twice", "once.n.svc.cluster.local"),
        ("once", "many.n.svc.cluster.local"),
        ("out", "example.org"),
        ("loop", "loop.n.svc.cluster.local"),
    ] {
        index.set_service(&key(name), Some(Service { external_name: Some(target.into()), ..Service::default() }));
    }
    index.set_service(&key("many"), Some(Service::default()));
    let endpoints = (0..100)
        .map(|n| Endpoint { host: format!("h{n}"), ip: IpAddr::from([10, 42, 0, n]), node: None, is_of_pod: false })
        .collect();
    index.set_slice(&key("many-1"), Some(Slice { service: "many".into(), endpoints, ports: Vec::new() }));
    index
}

pub fn config(keys: &[(&str, &str)]) -> (Config, Vec<String>) {
    let data = keys.iter().map(|(key, text)| ((*key).to_owned(), (*text).to_owned())).collect();
    Config::parse(&data, "cluster.local", &["10.43.0.10".parse().unwrap()])
}

/// Where a query is forwarded to, or its answers, or its response code.
pub fn resolve(config: &Config, name: &str, record_type: RecordType) -> String {
    let resolution = answer::decide(&query(name, record_type), &index(), config, true).unwrap();
    if let Some(request) = &resolution.request {
        let to = match &request.forward.servers {
            Servers::Listed(servers) => servers.iter().map(|it| it.address.to_string()).collect::<Vec<_>>().join(" "),
            _ => "the host's servers".to_owned(),
        };
        return format!("forward {} {} to {to}", request.question.name.to_ascii(), request.question.query_type);
    }
    let response = resolution.finish();
    if response.answers.is_empty() {
        format!("{:?}", response.metadata.response_code)
    } else {
        lines(&response.answers).join(", ")
    }
}

pub async fn eventually(mut holds: impl AsyncFnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(30);
    while !holds().await {
        assert!(Instant::now() < deadline, "the condition never held");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
