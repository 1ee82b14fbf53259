//! A small cluster and upstream servers on loopback, for tests.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::{Name, Record, RecordType};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::config::Config;
use super::index::{Index, Port, Service, Slice};
use super::upstream::Servers;
use super::{answer, exchange, wire};

pub fn query(name: &str, record_type: RecordType) -> Message {
    let mut message = Message::query();
    message.add_query(Query::query(Name::from_ascii(name).unwrap(), record_type));
    message
}

pub fn record(text: &str) -> Record {
    super::template::record(text).unwrap()
}

pub fn lines(records: &[Record]) -> Vec<String> {
    let line = |it: &Record| format!("{} {} IN {} {}", it.name.to_ascii(), it.ttl, it.record_type(), it.data);
    records.iter().map(line).collect()
}

/// A response that has this address if the query is for its type.
pub fn with_address(query: &Message, ip: &str) -> Message {
    let mut response = wire::response(query, ResponseCode::NoError);
    super::zone::add_addresses(&mut response, &query.queries[0], &[ip.parse().unwrap()], 60);
    response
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
    let endpoints = (0..100).map(|n| (format!("h{n}"), vec![IpAddr::from([10, 42, 0, n])])).collect();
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

/// A name server on a port of its own; it ends with the runtime.
pub struct FakeServer {
    pub address: SocketAddr,
    names: Arc<Mutex<Vec<String>>>,
}

impl FakeServer {
    /// `respond` gets each query and whether it came over TCP.
    pub fn start(respond: impl Fn(&Message, bool) -> Option<Message> + Send + 'static) -> Self {
        let bind = || {
            let udp = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
            Some((std::net::TcpListener::bind(udp.local_addr().unwrap()).ok()?, udp))
        };
        let (tcp, udp) = (0..100).find_map(|_| bind()).unwrap();
        tcp.set_nonblocking(true).unwrap();
        udp.set_nonblocking(true).unwrap();
        let server = Self { address: udp.local_addr().unwrap(), names: Arc::default() };
        let (tcp, udp) =
            (tokio::net::TcpListener::from_std(tcp).unwrap(), tokio::net::UdpSocket::from_std(udp).unwrap());
        let names = server.names.clone();
        let respond = move |bytes: &[u8], tcp| {
            let query = wire::read(bytes).unwrap();
            names.lock().push(wire::text(&query.queries[0].name));
            respond(&query, tcp).map(|response| response.to_vec().unwrap())
        };
        tokio::spawn(async move {
            let mut buffer = vec![0; 512];
            loop {
                tokio::select! {
                    Ok((length, peer)) = udp.recv_from(&mut buffer) => {
                        let Some(bytes) = respond(&buffer[..length], false) else { continue };
                        udp.send_to(&bytes, peer).await.unwrap();
                    }
                    Ok((mut stream, _)) = tcp.accept() => {
                        let mut query = vec![0; usize::from(stream.read_u16().await.unwrap())];
                        stream.read_exact(&mut query).await.unwrap();
                        let Some(bytes) = respond(&query, true) else { continue };
                        stream.write_all(&exchange::framed(&bytes).unwrap()).await.unwrap();
                    }
                }
            }
        });
        server
    }

    /// The names of all queries so far.
    pub fn names(&self) -> Vec<String> {
        self.names.lock().clone()
    }
}
