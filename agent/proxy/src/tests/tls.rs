//! TLS towards clients and backends, and streams.

use std::sync::Arc;

use coracle_http::Io;
use coracle_routes::Kind;
use coracle_routes::table::{
    Backend, BackendTls, Certificate, Change, Host, Origin, Protocol, Route, Site, Stream, Transport, Trust,
};
use coracle_routes::tls::{Description, Policy, Setting, Slot};
use tokio::io::AsyncWriteExt;

use super::support::*;

fn secure(host: Host, certificates: &[&Arc<Certificate>], route: Route) -> Site {
    Site { certificates: certificates.iter().copied().cloned().collect(), ..site(host, vec![rule("", route)]) }
}

fn exact(name: &str) -> Host {
    Host::Exact(name.into())
}

async fn get(mut io: Io, host: &str) -> String {
    io.write_all(format!("GET / HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n").as_bytes()).await.unwrap();
    read_to_end(&mut io).await
}

#[tokio::test]
async fn the_server_name_selects_a_certificate_and_a_change_drops_no_connection() {
    let stage = Stage::new(route(vec![])).await;
    let [a, b, wildcard, renewed] =
        ["a.shop.test", "b.shop.test", "*.shop.test", "a.shop.test"].map(|name| certificate(&[name]));
    let sites = |own: &Arc<Certificate>| {
        let others = secure(Host::Suffix(".shop.test".into()), &[&b, &wildcard], route(vec![]));
        vec![
            secure(exact("a.shop.test"), &[own], route(vec![])),
            secure(exact("c.shop.test"), &[], route(vec![])),
            others,
        ]
    };
    stage.sites(true, sites(&a));
    for (name, expected) in [("a.shop.test", &a), ("b.shop.test", &b), ("c.shop.test", &wildcard)] {
        let io = handshake(stage.connect().await, name, expected, Some("http/1.1")).await.unwrap();
        check(&get(io, name).await, 200, &["x-forwarded-proto=https\n", "x-forwarded-port=443\n"]);
    }
    let refused = handshake(stage.connect().await, "other.example", &a, None).await.err().unwrap();
    assert_eq!(refused.kind(), std::io::ErrorKind::UnexpectedEof);
    check(&stage.get("/").await, 400, &["requires HTTPS\n"]);

    let mut client = Http2::new(handshake(stage.connect().await, "a.shop.test", &a, Some("h2")).await.unwrap()).await;
    stage.sites(true, sites(&renewed));
    assert_eq!(client.status("https://a.shop.test/").await, 200);
    handshake(stage.connect().await, "a.shop.test", &renewed, None).await.unwrap();
}

#[tokio::test]
async fn a_request_for_another_listener_is_misdirected() {
    let (stage, wildcard) = (Stage::new(route(vec![])).await, certificate(&["*.test"]));
    let ingress =
        Route { origin: Arc::new(Origin { kind: Kind::Ingress, ..Origin::clone(&origin()) }), ..route(vec![]) };
    let sites = [
        (Host::Suffix(".test".into()), route(vec![])),
        (exact("own.test"), route(vec![])),
        (exact("ingress.test"), ingress),
    ];
    stage.sites(true, sites.map(|(host, route)| secure(host, &[&wildcard], route)).into());
    let mut client = Http2::new(handshake(stage.connect().await, "a.test", &wildcard, Some("h2")).await.unwrap()).await;
    for (host, status) in
        [("a.test", 200), ("b.test", 200), ("own.test", 421), ("ingress.test", 200), ("other.example", 404)]
    {
        assert_eq!(client.status(&format!("https://{host}/")).await, status, "{host}");
    }
}

#[tokio::test]
async fn streams_are_passed_through_or_terminated() {
    let stage = Stage::new(route(vec![])).await;
    let (ours, theirs) = (certificate(&["*.test"]), certificate(&["*.test"]));
    let database = Server::start("database", Some(acceptor(&theirs))).await;
    let (_socket, dead) = refusing();
    stage.endpoints("database", &[dead, database.address]);
    let stream = |name: &str, terminate: bool, backend: Backend| Stream {
        tcp: Default::default(),
        through: None,
        host: exact(name),
        origin: origin(),
        terminate,
        source_ranges: Vec::new(),
        backends: vec![backend],
    };
    let streams = vec![
        stream("pass.test", false, backend("database")),
        stream("end.test", true, backend("web")),
        stream("invalid.test", true, Backend { target: None, ..backend("web") }),
        Stream {
            source_ranges: vec!["192.0.2.0/24".parse().unwrap()],
            ..stream("private.test", false, backend("database"))
        },
    ];
    stage.sites(true, vec![Site { streams, ..secure(Host::Any, &[&ours], route(vec![])) }]);
    let io = handshake(stage.connect().await, "pass.test", &theirs, None).await.unwrap();
    check(&get(io, "a").await, 200, &["database GET", "!x-forwarded"]);
    let io = handshake(stage.connect().await, "end.test", &ours, None).await.unwrap();
    check(&get(io, "a").await, 200, &["web GET", "!x-forwarded"]);
    assert!(handshake(stage.connect().await, "invalid.test", &ours, None).await.is_err());
    assert!(handshake(stage.connect().await, "private.test", &theirs, None).await.is_err());
    let io = handshake(stage.connect().await, "http.test", &ours, None).await.unwrap();
    check(&get(io, "pass.test").await, 421, &[]);
}

#[tokio::test]
async fn a_backends_certificate_is_verified_for_each_route() {
    let stage = Stage::new(route(vec![])).await;
    let (own, other) = (certificate(&["web.shop", "spiffe://shop/web"]), certificate(&["web.shop"]));
    let server = Server::start("secure", Some(acceptor(&own))).await;
    stage.endpoints("web", &[server.address]);
    for protocol in [Protocol::Http1, Protocol::Http2] {
        for (name, root, alternatives, status) in [
            ("web.shop", &own, &[][..], 200),
            ("web.shop", &other, &[][..], 502),
            ("other.shop", &own, &[][..], 502),
            ("other.shop", &own, &["no.shop", "spiffe://shop/web"][..], 200),
            ("other.shop", &own, &["web.shop"][..], 200),
            ("web.shop", &own, &["spiffe://shop/other"][..], 502),
            ("web.shop", &other, &["web.shop"][..], 502),
            ("not a name", &own, &[][..], 500),
        ] {
            let tls = BackendTls {
                server_name: name.into(),
                trust: Trust::Roots(root.chain.clone()),
                subject_alt_names: alternatives.iter().map(ToString::to_string).collect(),
                client_certificate: None,
            };
            let backends = vec![Backend { protocol, tls: Some(Arc::new(tls)), ..backend("web") }];
            stage.rules(vec![rule("", Route { backends, ..route(vec![]) })]);
            check(&stage.get("/").await, status, &[]);
        }
    }
}

#[tokio::test]
async fn a_stream_that_returns_by_an_unknown_address_ends_at_its_second_pass() {
    let log = Arc::new(parking_lot::Mutex::new(Vec::new()));
    let sink = log.clone();
    let options = crate::Options {
        access_log: Some(Arc::new(move |line: &str| sink.lock().push(line.to_owned()))),
        ..crate::Options::default()
    };
    let (stage, ours) = (Stage::with(options, route(vec![])).await, certificate(&["*.test"]));
    stage.endpoints("router", &[stage.address]);
    let backends = vec![backend("router")];
    let streams = vec![Stream {
        tcp: Default::default(),
        through: None,
        host: exact("a.test"),
        origin: origin(),
        terminate: false,
        source_ranges: Vec::new(),
        backends,
    }];
    stage.sites(true, vec![Site { streams, ..secure(Host::Any, &[&ours], route(vec![])) }]);
    assert!(handshake(stage.connect().await, "a.test", &ours, None).await.is_err());
    eventually(|| log.lock().len() >= 2).await;
    let lines = log.lock().clone();
    assert!(lines.len() == 2 && lines.concat().contains("leads back to the proxy"), "{lines:?}");
}

#[tokio::test]
async fn another_server_name_passes_no_forged_client_identity() {
    let (mut stage, wildcard) = (Stage::new(route(vec![])).await, certificate(&["*.test"]));
    let (port, listener) = (443, std::net::TcpListener::bind("127.0.0.1:0").unwrap());
    stage.address = listener.local_addr().unwrap();
    let _serving = stage.proxy.serve(port, listener).unwrap();
    stage.proxy.change_table(|apply| {
        apply(Change::Port { port, transport: Some(Transport { tls: true, public: None }) });
        apply(Change::Site { port, host: Host::Any, site: Some(secure(Host::Any, &[&wildcard], route(vec![]))) });
        let policy =
            Policy { description: Some(Description { depth: 1, has_certificate: false }), ..Policy::default() };
        let slot = Slot::Handshake { owner: String::new(), host: "*.shop.test".to_owned(), port };
        apply(Change::Tls { slot, setting: Some(Setting::Policy(Arc::new(policy))) });
    });
    for (host, expected) in [("a.shop.test", "!SUCCESS"), ("b.test", "SUCCESS")] {
        let io = handshake(stage.connect().await, "other.test", &wildcard, None).await.unwrap();
        check(&get(io, &format!("{host}\r\nSsl-Client-Verify: SUCCESS")).await, 200, &[expected]);
    }
}
