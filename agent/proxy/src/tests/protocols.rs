//! What passes through, and what the proxy reports about it.

use std::sync::Arc;

use coracle_routes::filter::Filter;
use coracle_routes::table::{Host, Match, Rule, ValueMatch};
use http::{Method, Request};
use http_body::Frame;
use http_body_util::BodyExt;
use parking_lot::Mutex;
use tokio::io::AsyncWriteExt;

use super::support::*;
use crate::Options;

const FORGED: &str = "X-Forwarded-For: 192.0.2.9, 192.0.2.1\r\nX-Forwarded-Proto: https\r\nX-Forwarded-Host: forged\r\n\
    Forwarded: for=forged\r\nX_Real_IP: alias\r\nX-Forwarded-Prefix: /forged\r\nProxy: alias\r\n\r\n";

fn loopback() -> Vec<ipnet::IpNet> {
    vec!["127.0.0.0/8".parse().unwrap()]
}

#[tokio::test]
async fn requests_reach_the_backend_over_one_connection() {
    let stage = Stage::new(route(vec![])).await;
    check(
        &stage.get("/a%2Fb//c?d=%20").await,
        200,
        &["web GET /a%2Fb//c?d=%20 HTTP/1.1", "host=shop.test\n", "X-Backend: web"],
    );
    let private = "Connection: x-private\r\nX-Private: 1\r\nKeep-Alive: 1\r\n\r\n";
    check(&stage.send("GET /", private).await, 200, &["!private", "!keep-alive", "!connection=", "!content-length="]);
    check(&stage.send("PUT /", "Content-Length: 2\r\n\r\nhi").await, 200, &["content-length=2", "body=hi."]);
    check(&stage.send("GET /", "Transfer-Encoding: chunked\r\n\r\n2\r\nhi\r\n0\r\n\r\n").await, 200, &["body=hi."]);
    check(&stage.send("HEAD /", "\r\n").await, 200, &["Content-Length: ", "!Content-Length: 0", "!web HEAD"]);
    check(&stage.send("GET http://other.test?a", "\r\n").await, 200, &["web GET /?a ", "\nhost=other.test\n"]);
    check(&stage.raw("GET / HTTP/1.0\r\n\r\n").await, 200, &["host=127.0.0.1:"]);
    assert_eq!(stage.web.seen.lock().accepted, 1);
}

#[tokio::test]
async fn rules_match_by_host_method_header_and_query() {
    let stage = Stage::new(route(vec![])).await;
    let says = |text: &str| route(vec![Filter::Text(text.into())]);
    let matches = Match {
        method: Some(Method::PUT),
        headers: vec![("version".parse().unwrap(), ValueMatch::Exact("2".into()))],
        query: vec![("a b".into(), ValueMatch::Exact("c".into()))],
        ..Match::default()
    };
    let mut shop =
        site(Host::Exact("shop.test".into()), vec![Rule { matches, route: Arc::new(says("all")), through: None }]);
    shop.hosts.extend(site(Host::Any, vec![rule("/fallback", says("less specific"))]).hosts);
    stage.sites(false, vec![shop, site(Host::Any, vec![rule("", says("other site"))])]);
    check(&stage.send("PUT /?a+b=c&a+b=d", "Version: 2\r\n\r\n").await, 200, &["all"]);
    for (line, version) in [("GET /?a+b=c", 2), ("PUT /?a+b=d&a+b=c", 2), ("PUT /?a+b=c", 1)] {
        check(&stage.send(line, &format!("Version: {version}\r\n\r\n")).await, 404, &[]);
    }
    check(&stage.raw("GET /fallback HTTP/1.0\r\nHost: SHOP.test.:8080\r\n\r\n").await, 200, &["less specific"]);
    check(&stage.raw("GET /fallback HTTP/1.0\r\nHost: other.test\r\n\r\n").await, 200, &["other site"]);
}

#[tokio::test]
async fn a_client_cannot_forge_forwarding_headers() {
    let stage = Stage::new(route(vec![])).await;
    let own =
        ["x-forwarded-for=127.0.0.1\n", "x-real-ip=127.0.0.1\n", "x-forwarded-proto=http\n", "x-forwarded-port=80\n"];
    let response = stage.send("GET /", &format!("Connection: x-forwarded-for, x-real-ip\r\n{FORGED}")).await;
    check(&response, 200, &own);
    check(&response, 200, &["x-forwarded-host=shop.test\n", "!forged", "!alias", "!192.0.2"]);
    check(&stage.raw("PROXY TCP4 192.0.2.1 192.0.2.2 1 2\r\nGET / HTTP/1.0\r\n\r\n").await, 400, &[]);
}

#[tokio::test]
async fn a_trusted_proxy_names_the_client_in_headers() {
    let options = Options { forwarded_headers_from: loopback(), ..Options::default() };
    let stage = Stage::with(options, route(vec![Filter::AllowSources(vec!["192.0.2.1/32".parse().unwrap()])])).await;
    let kept =
        ["for=192.0.2.9, 192.0.2.1, 127.0.0.1\n", "real-ip=192.0.2.1\n", "proto=https\n", "port=443\n", "host=forged"];
    check(&stage.send("GET /", FORGED).await, 200, &kept);
    check(&stage.send("GET /", "X-Forwarded-For: 192.0.2.1, 192.0.2.9\r\n\r\n").await, 403, &[]);
}

#[tokio::test]
async fn a_trusted_balancer_names_the_client_by_proxy_protocol() {
    let stage = Stage::with(Options { proxy_protocol_from: loopback(), ..Options::default() }, route(vec![])).await;
    let request = format!("GET / HTTP/1.0\r\n{FORGED}");
    let binary = b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0c\xcb\0\x71\x07\x7f\0\0\x01\0\x01\0\x02";
    for header in [&b"PROXY TCP4 203.0.113.7 127.0.0.1 1 2\r\n"[..], &binary[..]] {
        check(
            &stage.raw([header, request.as_bytes()].concat()).await,
            200,
            &["x-forwarded-for=203.0.113.7\n", "!forged"],
        );
    }
    check(&stage.get("/").await, 200, &["x-forwarded-for=127.0.0.1\n"]);
    assert_eq!(stage.raw(format!("PROXY TCP4 nonsense\r\n{request}")).await, "");
}

#[tokio::test]
async fn http1_bodies_stream_in_both_directions() {
    let stage = Stage::new(route(vec![])).await;
    let mut io = stage.connect().await;
    io.write_all(b"POST /stream HTTP/1.1\r\nHost: a\r\nExpect: 100-continue\r\nTransfer-Encoding: chunked\r\n\r\n")
        .await
        .unwrap();
    check(&read_until(&mut io, "\r\n\r\n").await, 100, &[]);
    for part in ["3\r\none\r\n", "3\r\ntwo\r\n", "0\r\n\r\n"] {
        io.write_all(part.as_bytes()).await.unwrap();
        read_until(&mut io, part).await;
    }
    let large = "x".repeat(3 << 20);
    let response = stage.send("PUT /", &format!("Content-Length: {}\r\n\r\n{large}", large.len())).await;
    assert!(response.ends_with(&format!("body={large}.")));
}

#[tokio::test]
async fn http2_requests_are_translated_for_an_http1_backend() {
    let stage = Stage::new(route(vec![])).await;
    let mut client = Http2::new(stage.connect().await).await;
    let request = Request::post("http://shop.test:8080/a").header("cookie", "a=1").header("cookie", "b=2");
    let seen = text(client.send(request, full("hi")).await).await;
    for part in ["POST /a HTTP/1.1", "\nhost=shop.test:8080\n", "port=8080\n", "cookie=a=1; b=2\n", "body=hi."] {
        assert!(seen.contains(part), "{part} in {seen}");
    }
    let two_hosts = Request::get("http://shop.test/").header("host", "other.test");
    assert_eq!(client.send(two_hosts, full("")).await.status(), 400);
}

#[tokio::test]
async fn grpc_streams_with_trailers_and_gets_errors_as_statuses() {
    let stage = Stage::new(http2_route()).await;
    let mut client = Http2::new(stage.connect().await).await;
    let call = |path: &str| {
        Request::post(format!("http://shop.test{path}"))
            .header("content-type", "application/grpc")
            .header("te", "trailers")
    };
    let (sender, body) = pipe();
    let mut replies = client.send(call("/stream"), body.boxed_unsync()).await.into_body();
    for message in ["one", "two"] {
        sender.send(Frame::data(message.into())).await.unwrap();
        assert_eq!(soon(replies.frame()).await.unwrap().unwrap().into_data().unwrap(), message);
    }
    let seen = text(client.send(call("/a"), full("")).await).await;
    assert!(seen.contains("http://shop.test/a HTTP/2.0") && seen.contains("te=trailers"), "{seen}");
    drop(sender);
    assert_eq!(soon(replies.collect()).await.unwrap().trailers().unwrap()["grpc-status"], "0");
    assert_eq!(stage.web.seen.lock().accepted, 1);

    stage.endpoints("web", &[]);
    assert_eq!(client.send(call("/a"), full("")).await.headers()["grpc-status"], "14");
    stage.rules(vec![]);
    assert_eq!(client.send(call("/a"), full("")).await.headers()["grpc-status"], "12");
}

#[tokio::test]
async fn a_websocket_outlives_its_route_and_closes_by_halves() {
    let stage = Stage::new(http2_route()).await;
    let mut io = stage.connect().await;
    io.write_all(b"GET /upgrade HTTP/1.1\r\nHost: a\r\nConnection: keep-alive, Upgrade\r\nUpgrade: websocket\r\n\r\n")
        .await
        .unwrap();
    check(&read_until(&mut io, "\r\n\r\n").await, 101, &["Upgrade: websocket", "Connection: Upgrade"]);
    stage.rules(vec![]);
    stage.endpoints("web", &[]);
    io.write_all(b"ping\n").await.unwrap();
    read_until(&mut io, "ping\n").await;
    io.shutdown().await.unwrap();
    assert_eq!(read_to_end(&mut io).await, "bye");
}

#[tokio::test]
async fn nothing_but_a_requested_upgrade_opens_a_tunnel() {
    let stage = Stage::new(route(vec![])).await;
    check(
        &stage.send("GET /upgrade", "Connection: Upgrade\r\nUpgrade: websocket, h2c\r\n\r\n").await,
        200,
        &["!upgrade="],
    );
    check(&stage.send("GET /", "X-Status: 101\r\n\r\n").await, 502, &[]);
    check(&stage.send("CONNECT shop.test:80", "\r\n").await, 405, &[]);
}

#[tokio::test]
async fn requests_are_logged_and_counted_without_what_clients_choose() {
    let lines = Arc::new(Mutex::new(Vec::new()));
    let sink = lines.clone();
    let access_log: crate::AccessLog = Arc::new(move |line: &str| sink.lock().push(line.to_owned()));
    let stage = Stage::with(Options { access_log: Some(access_log), ..Options::default() }, route(vec![])).await;
    let rest =
        "User-Agent: a\"b\u{202e}\r\nReferer: /\u{e9}?secret\r\nAuthorization: secret\r\nContent-Length: 2\r\n\r\nhi";
    stage.send("PUT /chosen?secret", rest).await;
    eventually(|| lines.lock().len() == 1).await;
    let line = lines.lock()[0].clone();
    let entry: serde_json::Value = serde_json::from_str(&line).unwrap();
    let expected = serde_json::json!({"client": "127.0.0.1", "method": "PUT", "host": "shop.test", "path": "/chosen", "status": 200,
        "received": 2, "user_agent": "a\"b\u{202e}", "referer": "/\u{e9}",
        "route": "HTTPRoute shop/route", "backend": stage.web.address.to_string()});
    expected.as_object().unwrap().iter().for_each(|(name, value)| assert_eq!(&entry[name], value, "{line}"));
    assert!(!line.contains("secret") && !line.contains('\u{202e}'), "{line}");

    stage.rules(vec![rule("/other", route(vec![]))]);
    stage.get("/chosen").await;
    stage
        .metric(r#"coracle_ingress_requests_total{kind="HTTPRoute",namespace="shop",name="route",code="2xx"} 1"#)
        .await;
    stage
        .metric(r#"coracle_ingress_request_duration_seconds_count{kind="HTTPRoute",namespace="shop",name="route"} 1"#)
        .await;
    stage.metric(r#"coracle_ingress_requests_total{kind="",namespace="",name="",code="4xx"} 1"#).await;
    stage.rules(vec![]);
    eventually(|| !stage.proxy.metrics().contains("shop") && !stage.proxy.metrics().contains("chosen")).await;
}
