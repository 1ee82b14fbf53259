//! Traefik's Middlewares from their JSON to the wire, and the habits of both controllers.

use std::io::Read;
use std::sync::Arc;

use coracle_routes::filter::{Dialect, Filter};
use coracle_routes::{Kind, Objects};
use http::Request;
use http_body::Frame;
use http_body_util::BodyExt;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::support::*;
use crate::{Limits, Options};

/// The filters of an Ingress of class `traefik` with these Middlewares.
fn compiled(specs: &[Value]) -> Vec<Filter> {
    let mut objects = Objects::default();
    objects.insert(Kind::Settings, Arc::new(coracle_routes::cluster::of_new_cluster(&json!({}))));
    let mut put = |kind, name: &str, annotations: Value, spec: Value| {
        let metadata = json!({"namespace": "shop", "name": name, "annotations": annotations});
        objects.insert(kind, Arc::new(json!({"metadata": metadata, "spec": spec})));
    };
    put(Kind::Service, "auth", json!({}), json!({"ports": [{"port": 80}]}));
    let mut names = Vec::new();
    for (number, spec) in specs.iter().enumerate() {
        put(Kind::Middleware, &number.to_string(), json!({}), spec.clone());
        names.push(format!("shop-{number}@kubernetescrd"));
    }
    let backend = json!({"service": {"name": "auth", "port": {"number": 80}}});
    let annotations = json!({"traefik.ingress.kubernetes.io/router.middlewares": names.join(",")});
    put(Kind::Ingress, "web", annotations, json!({"ingressClassName": "traefik", "defaultBackend": backend}));
    let table = coracle_routes::compile(&objects, &coracle_routes::Options::default()).table;
    table.ports[&80].sites[0].hosts[0].rules[0].route.filters.to_vec()
}

async fn behind(specs: &[Value]) -> (Stage, Server) {
    let (stage, auth) = (Stage::new(route(compiled(specs))).await, Server::start("auth", None).await);
    stage.endpoints("auth", &[auth.address]);
    (stage, auth)
}

fn chunked(body: &str) -> String {
    format!("Transfer-Encoding: chunked\r\n\r\n{:x}\r\n{body}\r\n0\r\n\r\n", body.len())
}

#[tokio::test]
async fn a_chunked_body_gets_a_length_within_the_share_of_its_namespace() {
    let options = Options { limits: Limits { bodies: 256 << 10, ..Limits::default() }, ..Options::default() };
    let filters = compiled(&[json!({"buffering": {"maxRequestBodyBytes": 300_000}})]);
    let stage = Stage::with(options, route(filters)).await;
    for (tens, framing) in [(10_000, "content-length=100000\n"), (20_000, "=chunked\n"), (1, "content-length=10\n")] {
        let body = "0123456789".repeat(tens);
        check(&stage.send("PUT /", &chunked(&body)).await, 200, &[framing, &format!("body={body}.")]);
    }
    check(&stage.send("PUT /", &chunked(&"x".repeat(300_001))).await, 413, &[]);
}

#[tokio::test]
async fn responses_are_compressed_as_they_arrive() {
    let (stage, _auth) = behind(&[json!({"compress": {}})]).await;
    check(
        &stage.send("GET /", "Accept-Encoding: gzip\r\n\r\n").await,
        200,
        &["!Content-Encoding", "Vary: Accept-Encoding"],
    );
    let mut client = Http2::new(stage.connect().await).await;
    for (accepted, chosen) in [("zstd, br, gzip", "gzip"), ("gzip;q=0.5, zstd", "zstd"), ("gzip;q=0, br", "")] {
        let ((sender, body), request) = (pipe(), Request::put("http://a/stream").header("accept-encoding", accepted));
        sender.send(Frame::data("event".into())).await.unwrap();
        let mut response = client.send(request, body.boxed_unsync()).await;
        assert_eq!(response.headers().get("content-encoding").map_or("", |it| it.to_str().unwrap()), chosen);
        let first = soon(response.frame()).await.unwrap().unwrap().into_data().unwrap();
        drop(sender);
        let whole = [first.clone(), soon(response.collect()).await.unwrap().to_bytes()].concat();
        let decoder = |bytes: Vec<u8>| -> Box<dyn Read> {
            let source = std::io::Cursor::new(bytes);
            match chosen {
                "gzip" => Box::new(flate2::read::GzDecoder::new(source)),
                "zstd" => Box::new(zstd::Decoder::new(source).unwrap()),
                _ => Box::new(source),
            }
        };
        decoder(first.to_vec()).read_exact(&mut [0; 5]).unwrap();
        assert_eq!(std::io::read_to_string(decoder(whole)).unwrap(), "event");
    }
}

#[tokio::test]
async fn a_refusal_becomes_the_sign_in_page() {
    let errors = json!({"status": ["401-403"], "statusRewrites": {"401": 302}, "errorRequestHeaders": [],
        "service": {"name": "auth", "port": 80}, "query": "/in/{originalStatus}?rd={url}"});
    let (stage, _auth) = behind(&[json!({"errors": errors}), json!({"forwardAuth": {"address": "http://auth"}})]).await;
    check(
        &stage.send("POST /a?b", "X-Status: 401\r\n\r\n").await,
        302,
        &["auth GET /in/401?rd=http%3A%2F%2Fshop.test%2Fa%3Fb ", "!x-status"],
    );
    check(&stage.send("GET /", "X-Status: 404\r\n\r\n").await, 404, &["auth GET / "]);
    assert_eq!(stage.web.seen.lock().begun, 0);
}

#[tokio::test]
async fn the_authentication_server_sees_the_credentials_that_it_replaces() {
    let forward = json!({"address": "http://auth", "authResponseHeaders": ["Authorization"], "forwardBody": true,
        "maxBodySize": 2, "authResponseHeadersRegex": "^X-(Back|User)", "addAuthCookiesToResponse": ["auth"]});
    let (stage, auth) =
        behind(&[json!({"stripPrefixRegex": {"regex": ["/v[0-9]"]}}), json!({"forwardAuth": forward})]).await;
    let response =
        stage.send("PUT //v1//a", &format!("Authorization: mine\r\nX_User: mine\r\n{}", chunked("hi"))).await;
    check(&response, 200, &["web PUT /a ", "prefix=/v1\n", "x-backend=auth\n", "!mine", "Cookie: auth=1", "body=hi."]);
    let seen = auth.seen.lock().requests[0].clone();
    assert!(["authorization=mine\n", "uri=/a\n", "body=hi."].iter().all(|part| seen.contains(part)), "{seen}");
    check(&stage.send("PUT /", &chunked("long")).await, 401, &[]);
}

#[tokio::test]
async fn what_traefik_refuses_is_not_served() {
    let options = Options { forwarded_headers_from: vec!["127.0.0.1/32".parse().unwrap()], ..Options::default() };
    let stage = Stage::with(options, route(vec![])).await;
    let allow = |strategy| json!({"ipAllowList": {"sourceRange": ["192.0.2.1", "127.0.0.1"], "ipStrategy": strategy}});
    for (spec, status) in [
        (allow(json!({"depth": 1})), 403),
        (allow(json!({"depth": 2})), 200),
        (allow(json!({"depth": 3})), 403),
        (allow(json!({"excludedIPs": ["192.0.2.2"]})), 200),
        (allow(json!({"excludedIPs": ["192.0.2.0/24"]})), 403),
        (json!({"headers": {"allowedHosts": ["other.test"]}}), 500),
        (json!({"headers": {"allowedHosts": ["Shop.test"]}}), 200),
        (json!({"redirectScheme": {"scheme": "http", "port": "8080"}}), 302),
        (json!({"headers": {}}), 503),
        (json!({"encodedCharacters": {}}), 400),
        (json!({"buffering": {"maxResponseBodyBytes": 9}}), 500),
        (json!({"redirectRegex": {"regex": "test/admin.*", "replacement": "test/"}}), 302),
    ] {
        stage.rules(vec![rule("", route(compiled(&[spec])))]);
        check(&stage.send("GET //admin/%2f", "X-Forwarded-For: 192.0.2.1, 192.0.2.2\r\n\r\n").await, status, &[]);
    }
}

#[tokio::test]
async fn header_names_are_spelled_as_by_each_controller() {
    for (dialect, sent, returned) in
        [(Dialect::Nginx, "SOAPAction:", "ETag:"), (Dialect::Traefik, "Soapaction:", "Etag:")]
    {
        let stage = Stage::new(route(vec![Filter::Dialect(dialect)])).await;
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        stage.endpoints("web", &[listener.local_addr().unwrap()]);
        let backend = async {
            let mut io: coracle_http::Io = Box::new(soon(listener.accept()).await.unwrap().0);
            let head = read_until(&mut io, "\r\n\r\n").await;
            io.write_all(b"HTTP/1.1 204 No Content\r\nETag: 1\r\n\r\n").await.unwrap();
            head
        };
        let rest = "Connection: upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Key: k\r\nSOAPAction: a\r\n\r\n";
        let (response, head) = tokio::join!(stage.send("GET /", rest), backend);
        check(&response, 204, &[returned]);
        assert!(head.contains(sent) && head.contains("Sec-WebSocket-Key: k"), "{head}");
    }
}

#[tokio::test]
async fn a_paused_download_outlasts_idle_connections() {
    let options = Options { limits: Limits { idle: SHORT, ..Limits::default() }, ..Options::default() };
    let stage = Stage::with(options, route(vec![])).await;
    let mut paused = stage.connect().await;
    paused.write_all(b"GET /endless HTTP/1.1\r\nHost: a\r\n\r\n").await.unwrap();
    for _ in 0..20 {
        check(&stage.raw("GET / HTTP/1.1\r\nHost: a\r\n\r\n").await, 200, &[]);
    }
    soon(paused.read_exact(&mut vec![0; 32 << 20])).await.unwrap();
}

#[tokio::test]
async fn a_download_cannot_pause_without_memory() {
    let options = Options { limits: Limits { idle: SHORT, bodies: 0, ..Limits::default() }, ..Options::default() };
    let limit = Filter::ConcurrencyLimit { requests: 1, per_client: false, status: http::StatusCode::CONFLICT };
    let stage = Stage::with(options, route(vec![limit])).await;
    let mut paused = stage.connect().await;
    paused.write_all(b"GET /endless HTTP/1.1\r\nHost: a\r\n\r\n").await.unwrap();
    soon(paused.read_u8()).await.unwrap();
    soon(async {
        while !stage.get("/").await.starts_with("HTTP/1.1 200") {
            tokio::time::sleep(SHORT).await;
        }
    })
    .await;
}

#[tokio::test]
async fn a_key_stays_with_one_endpoint() {
    let stage = Stage::new(route(vec![Filter::HashBy("$uri".into())])).await;
    let other = Server::start("other", None).await;
    stage.endpoints("web", &[stage.web.address, other.address]);
    for key in 0..40 {
        let (first, second) = (stage.get(&format!("/{key}?a")).await, stage.get(&format!("/{key}?b")).await);
        assert_eq!(first.contains("other GET"), second.contains("other GET"));
    }
    assert!((1..80).contains(&other.seen.lock().begun));
}

#[tokio::test]
async fn a_fallback_gets_the_whole_body_or_no_request() {
    let filter = Filter::Fallback { backend: Box::new(backend("other")), statuses: vec![404..=404, 500..=599] };
    let (stage, other) = (Stage::new(route(vec![filter])).await, Server::start("other", None).await);
    stage.endpoints("other", &[other.address]);
    for (status, size, server) in [(200, 10, "web PUT"), (500, 10, "other PUT"), (500, 100_000, "web PUT")] {
        let body = "x".repeat(size);
        let response = stage.send("PUT /", &format!("X-Status: {status}\r\n{}", chunked(&body))).await;
        check(&response, status, &[server, &format!("body={body}.")]);
    }
}
