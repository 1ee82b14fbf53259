//! Clients whose Secrets another node holds.

use std::net::SocketAddr;
use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine};
use coracle_http::Io;
use coracle_routes::filter::{BasicAuth, Filter};
use coracle_routes::table::{Certificate, Change, Host, Name, Rule, Site, Stream, Tcp, Transport};
use http::Request;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::reuse::{self, Windows};
use super::support::*;
use crate::{Options, PEER_NAME, Peer};

const CLIENT: &str = "PROXY TCP4 192.0.2.7 192.0.2.1 5 443\r\n";
const GET: &str = "GET / HTTP/1.1\r\nHost: shop.test\r\nConnection: close\r\n\r\n";
/// `ann:secret`.
const LOGIN: &str = "Basic YW5uOnNlY3JldA==";

/// A proxy with a certificate for its peers.
struct Node {
    stage: Stage,
    peer: Peer,
}

impl Node {
    async fn new(options: Options) -> Self {
        let (stage, own) = (Stage::with(options, route(vec![])).await, certificate(&[PEER_NAME]));
        stage.proxy.set_credential(&String::from_utf8([&own.chain[..], &own.key[..]].concat()).unwrap()).unwrap();
        let certificate = BASE64_STANDARD.encode(&coracle_http::tls::certificates(&own.chain)[0]);
        Self { peer: Peer { certificate, addresses: vec![stage.address], holds_all: true, is_metered: false }, stage }
    }

    /// The first takes its clients' addresses from a load balancer that the second does not trust.
    async fn pair() -> (Self, Self) {
        let options = Options { proxy_protocol_from: vec!["127.0.0.0/8".parse().unwrap()], ..Options::default() };
        let (entry, holder) = (Self::new(options).await, Self::new(Options::default()).await);
        entry.knows("holder", Some(&holder.peer));
        holder.knows("entry", Some(&entry.peer));
        (entry, holder)
    }

    /// Below the public method, which omits loopback addresses.
    fn knows(&self, name: &str, peer: Option<&Peer>) {
        self.stage.proxy.0.peers.set(name, peer.cloned());
    }

    fn serves(&self, certificate: &Certificate, has_key: bool, rules: Vec<Rule>) {
        let key = if has_key { certificate.key.clone() } else { Default::default() };
        let certificates = vec![Arc::new(Certificate { key, ..certificate.clone() })];
        self.stage.sites(true, vec![Site { certificates, ..site(Host::Any, rules) }]);
    }

    async fn visit(&self, expected: &Certificate) -> std::io::Result<String> {
        let mut io = self.stage.connect().await;
        io.write_all(CLIENT.as_bytes()).await?;
        let mut io = handshake(io, "shop.test", expected, None).await?;
        io.write_all(GET.as_bytes()).await?;
        Ok(read_to_end(&mut io).await)
    }
}

/// A pair of which only the second has the key of the returned certificate.
async fn shop() -> (Node, Node, Arc<Certificate>) {
    let ((entry, holder), shop) = (Node::pair().await, certificate(&["shop.test"]));
    let rules = || vec![rule("", route(vec![Filter::AllowSources(vec!["192.0.2.7/32".parse().unwrap()])]))];
    entry.serves(&shop, false, rules());
    holder.serves(&shop, true, rules());
    (entry, holder, shop)
}

/// Everything below `/open` needs no password.
fn protected(has_users: bool) -> Vec<Rule> {
    let users = has_users.then(|| ("ann".to_owned(), bcrypt::hash("secret", 4).unwrap()));
    let auth = BasicAuth {
        realm: "shop".into(),
        secret: Box::new(Name::new("shop", "users")),
        users: users.into_iter().collect(),
        remove_header: true,
        user_header: None,
        exempt: Box::default(),
    };
    vec![rule("/open", route(vec![])), rule("", route(vec![Filter::BasicAuth(auth)]))]
}

#[tokio::test]
async fn a_connection_without_its_key_is_served_by_a_holder_for_the_same_client() {
    let (entry, holder, shop) = shop().await;
    check(&entry.visit(&shop).await.unwrap(), 200, &["x-forwarded-for=192.0.2.7\n", "x-forwarded-proto=https\n"]);
    assert_eq!([&entry, &holder].map(|node| node.stage.web.seen.lock().begun), [0, 1]);
}

#[tokio::test]
async fn a_response_that_breaks_off_at_the_holder_resets_a_client_with_http_1_0() {
    let (entry, holder, shop) = shop().await;
    let (listener, mut io) = (scripted(&holder.stage).await, entry.stage.connect().await);
    io.write_all(CLIENT.as_bytes()).await.unwrap();
    let mut client = handshake(io, "shop.test", &shop, None).await.unwrap();
    client.write_all(b"GET / HTTP/1.0\r\nHost: shop.test\r\n\r\n").await.unwrap();
    let mut backend: Io = Box::new(soon(listener.accept()).await.unwrap().0);
    read_until(&mut backend, "\r\n\r\n").await;
    backend.write_all(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nfirst\r\n").await.unwrap();
    read_until(&mut client, "first").await;
    drop(backend);
    assert_eq!(soon(client.read_u8()).await.unwrap_err().kind(), std::io::ErrorKind::ConnectionReset);
}

#[tokio::test]
async fn only_the_proxies_of_nodes_name_a_client_or_receive_one() {
    let (entry, holder, shop) = shop().await;
    let stranger = Node::new(Options::default()).await;
    holder.knows("entry", Some(&stranger.peer));
    entry.visit(&shop).await.unwrap_err();
    holder.knows("entry", Some(&entry.peer));
    entry.knows("holder", Some(&Peer { certificate: stranger.peer.certificate, ..holder.peer.clone() }));
    entry.visit(&shop).await.unwrap_err();
    entry.knows("holder", Some(&holder.peer));
    check(&entry.visit(&shop).await.unwrap(), 200, &[]);
    assert_eq!(holder.stage.web.seen.lock().begun, 1);
}

#[tokio::test]
async fn holders_that_are_dead_or_have_lost_the_key_are_passed_over() {
    let (entry, holder, shop) = shop().await;
    let (former, silent) = (Node::new(Options::default()).await, std::net::TcpListener::bind("127.0.0.1:0").unwrap());
    let (_socket, refused) = refusing();
    former.knows("entry", Some(&entry.peer));
    former.stage.proxy.set_holders(&shop.secret, Some(Vec::new()));
    let at = |addresses: Vec<SocketAddr>| Peer { addresses, holds_all: false, ..former.peer.clone() };
    entry.knows("dead", Some(&at(vec![silent.local_addr().unwrap(), refused])));
    entry.knows("former", Some(&at(vec![former.stage.address])));
    entry.stage.proxy.set_holders(&shop.secret, Some(vec!["dead".into(), "former".into()]));
    check(&entry.visit(&shop).await.unwrap(), 200, &[]);
    assert_eq!(holder.stage.web.seen.lock().begun, 1);
}

#[tokio::test]
async fn a_link_avoids_a_port_that_a_plain_stream_has_taken() {
    let (entry, holder, shop) = shop().await;
    let listen = || std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let (of_entry, of_holder, of_stream) = (listen(), listen(), listen());
    let [address, secure, plain] = [&of_entry, &of_holder, &of_stream].map(|it| it.local_addr().unwrap());
    for (node, key) in [(&entry, Default::default()), (&holder, shop.key.clone())] {
        let certificates = vec![Arc::new(Certificate { key, ..Certificate::clone(&shop) })];
        let stream = Stream {
            tcp: Tcp { is_plain: true, ..Tcp::default() },
            through: None,
            host: Host::Any,
            origin: origin(),
            terminate: false,
            source_ranges: Vec::new(),
            backends: vec![backend("web")],
        };
        let sites = [
            (secure.port(), true, Site { certificates, ..site(Host::Any, vec![rule("", route(vec![]))]) }),
            (plain.port(), false, Site { streams: vec![stream], ..site(Host::Any, vec![]) }),
        ];
        node.stage.proxy.change_table(|apply| {
            for (port, tls, site) in sites {
                apply(Change::Port { port, transport: Some(Transport { tls, public: None }) });
                apply(Change::Site { port, host: Host::Any, site: Some(site) });
            }
        });
    }
    let _serving = [(&entry, secure, of_entry), (&holder, secure, of_holder), (&holder, plain, of_stream)]
        .map(|(node, key, listener)| node.stage.proxy.serve(key.port(), listener).unwrap());
    entry.knows("holder", Some(&Peer { addresses: vec![plain], ..holder.peer.clone() }));
    let entry = Node { stage: Stage { address, ..entry.stage }, peer: entry.peer };
    check(&entry.visit(&shop).await.unwrap(), 200, &["x-forwarded-for=192.0.2.7\n"]);
}

#[tokio::test]
async fn proxies_that_expect_the_key_of_each_other_do_not_loop() {
    let (entry, holder, shop) = shop().await;
    holder.serves(&shop, false, vec![]);
    entry.visit(&shop).await.unwrap_err();
    eventually(|| [&entry, &holder].iter().all(|node| node.stage.proxy.0.admission.open() == 0)).await;
    entry.stage.metric(r#"coracle_ingress_requests_total{kind="",namespace="",name="",code="stream"} 2"#).await;
}

#[tokio::test]
async fn only_the_requests_that_need_a_password_leave_a_plain_connection() {
    let (entry, holder) = Node::pair().await;
    entry.stage.rules(protected(false));
    holder.stage.rules(protected(true));
    let mut io = entry.stage.connect().await;
    io.write_all(CLIENT.as_bytes()).await.unwrap();
    let login = format!("Authorization: {LOGIN}\r\n");
    for (head, body, status, end) in [
        ("GET /open HTTP/1.1\r\n".to_owned(), "", 200, "body=."),
        ("GET / HTTP/1.1\r\n".to_owned(), "", 401, "Unauthorized\n"),
        (format!("POST / HTTP/1.1\r\n{login}Transfer-Encoding: chunked\r\n"), "1\r\na\r\n0\r\n\r\n", 200, "body=a."),
        ("GET /open HTTP/1.1\r\n".to_owned(), "", 200, "body=."),
        (format!("GET /upgrade HTTP/1.1\r\n{login}Connection: upgrade\r\nUpgrade: echo\r\n"), "", 101, "\r\n\r\n"),
    ] {
        io.write_all(format!("{head}Host: shop.test\r\n\r\n{body}").as_bytes()).await.unwrap();
        let forwarded: &[&str] = if status == 200 { &["x-forwarded-for=192.0.2.7\n"] } else { &[] };
        let head = read_until(&mut io, "\r\n\r\n").await;
        let rest = if status == 101 { String::new() } else { read_until(&mut io, end).await };
        check(&(head + &rest), status, forwarded);
    }
    io.write_all(b"ping").await.unwrap();
    read_until(&mut io, "ping").await;
    assert_eq!([&entry, &holder].map(|node| node.stage.web.seen.lock().begun), [2, 2]);

    entry.knows("holder", None);
    check(&entry.stage.send("GET /", &format!("{login}\r\n")).await, 502, &[]);
    check(&entry.stage.get("/open").await, 200, &[]);
}

#[tokio::test]
async fn a_login_at_a_backend_serves_only_its_own_client_when_requests_are_passed_on() {
    let (entry, holder) = Node::pair().await;
    entry.stage.rules(protected(false));
    holder.stage.rules(protected(true));
    holder.stage.endpoints("web", &[Windows::start().await.address]);
    let mut clients = [entry.stage.connect().await, entry.stage.connect().await];
    for (client, step, expected) in [(0, "first", 401), (1, "last", 403), (0, "last", 200), (1, "", 403), (0, "", 200)]
    {
        let headers = format!("Authorization: {LOGIN}\r\nX-Credentials: {step}\r\n");
        assert_eq!(reuse::status(&mut clients[client], "GET", &headers).await, expected, "{client} {step}");
    }
}

#[tokio::test]
async fn a_response_with_many_headers_returns_from_the_holder() {
    let (entry, holder) = Node::pair().await;
    entry.stage.rules(protected(false));
    holder.stage.rules(protected(true));
    let request = format!("GET / HTTP/1.1\r\nHost: a\r\nAuthorization: {LOGIN}\r\n\r\n");
    let (mut client, mut backend) = begin(&entry.stage, &scripted(&holder.stage).await, &request).await;
    let cookies = "Set-Cookie: a=b\r\n".repeat(900);
    backend.write_all(format!("HTTP/1.1 204 \r\n{cookies}\r\n").as_bytes()).await.unwrap();
    check(&read_until(&mut client, "\r\n\r\n").await, 204, &[&cookies]);
}

#[tokio::test]
async fn a_request_over_http2_with_a_local_key_reaches_the_holder_of_its_password() {
    let ((entry, holder), shop) = (Node::pair().await, certificate(&["shop.test"]));
    entry.serves(&shop, true, protected(false));
    holder.serves(&shop, false, protected(true));
    let mut client =
        Http2::new(handshake(entry.stage.connect().await, "shop.test", &shop, Some("h2")).await.unwrap()).await;
    assert_eq!(client.status("https://shop.test/open").await, 200);
    assert_eq!(client.status("https://other.test/").await, 401);
    let request = Request::post("https://other.test/").header("authorization", LOGIN);
    let page = text(client.send(request, full("order")).await).await;
    for part in ["x-forwarded-proto=https\n", "host=other.test\n", "body=order."] {
        assert!(page.contains(part), "{part} in {page}");
    }
    assert_eq!([&entry, &holder].map(|node| node.stage.web.seen.lock().begun), [1, 1]);
}
