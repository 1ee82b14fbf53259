//! Endpoints, retries and timeouts.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use coracle_http::Io;
use coracle_routes::table::{Affinity, Backend, Retry, Route, Target, Timeouts};
use http::Request;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use super::support::*;

const BODY: &str = "Content-Length: 2\r\n\r\nhi";

/// A backend that responds to `responses` requests on each connection, and closes it when the next one has arrived.
async fn closing_after(responses: usize) -> (SocketAddr, Arc<AtomicUsize>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (address, count) = (listener.local_addr().unwrap(), Arc::new(AtomicUsize::new(0)));
    let received = count.clone();
    tokio::spawn(async move {
        loop {
            let mut io: Io = Box::new(listener.accept().await.unwrap().0);
            for index in 0..=responses {
                read_until(&mut io, "\r\n\r\nhi").await;
                received.fetch_add(1, Relaxed);
                if index < responses {
                    io.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await.unwrap();
                }
            }
        }
    });
    (address, count)
}

#[tokio::test]
async fn missing_backends_have_their_own_statuses() {
    let stage = Stage::new(route(vec![])).await;
    let (_socket, dead) = refusing();
    stage.endpoints("web", &[dead]);
    check(&stage.get("/").await, 502, &[]);
    stage.endpoints("web", &[]);
    check(&stage.get("/").await, 503, &[]);
    for backend in [Backend { target: None, ..backend("web") }, Backend { weight: 0, ..backend("web") }] {
        stage.rules(vec![rule("", Route { backends: vec![backend], ..route(vec![]) })]);
        check(&stage.get("/").await, 500, &[]);
    }
}

#[tokio::test]
async fn neither_endpoints_nor_external_targets_lead_to_loopback() {
    let stage = Stage::new(route(vec![])).await;
    stage.proxy.set_endpoints(&target("web"), vec![stage.web.address]);
    check(&stage.get("/").await, 503, &[]);
    let external = Target::External { host: "127.0.0.1".into(), port: stage.web.address.port() };
    stage.rules(vec![rule(
        "",
        Route { backends: vec![Backend { target: Some(external), ..backend("web") }], ..route(vec![]) },
    )]);
    check(&stage.get("/").await, 502, &[]);
    assert_eq!(stage.web.seen.lock().accepted, 0);
}

#[tokio::test]
async fn a_route_to_the_proxy_itself_ends() {
    let stage = Stage::new(route(vec![])).await;
    stage.endpoints("web", &[stage.address]);
    check(&stage.get("/").await, 508, &[]);
}

#[tokio::test]
async fn a_dead_endpoint_fails_no_request_and_is_avoided() {
    let stage = Stage::new(route(vec![])).await;
    let (_socket, dead) = refusing();
    stage.endpoints("web", &[dead, stage.web.address]);
    for _ in 0..3 {
        check(&stage.send("POST /", BODY).await, 200, &["body=hi."]);
    }
    stage.metric("coracle_ingress_retries_total 1").await;
}

#[tokio::test]
async fn safe_requests_leave_an_unreachable_endpoint_and_others_wait_until_it_is_disconnected() {
    let (stage, listener) = (Stage::new(route(vec![])).await, TcpListener::bind("127.0.0.2:0").await.unwrap());
    let silent = listener.local_addr().unwrap();
    stage.endpoints("web", &[silent]);
    // Without another endpoint it is still used.
    stage.proxy.set_unreachable([silent.ip()].into());
    let (mut clients, mut received) = (Vec::new(), Vec::new());
    for method in ["PUT", "POST"] {
        let mut client = stage.connect().await;
        client
            .write_all(format!("{method} / HTTP/1.1\r\nHost: a\r\nConnection: close\r\n{BODY}").as_bytes())
            .await
            .unwrap();
        let mut io: Io = Box::new(soon(listener.accept()).await.unwrap().0);
        read_until(&mut io, "\r\n\r\nhi").await;
        clients.push(client);
        received.push(io);
    }
    stage.proxy.set_unreachable([].into());
    stage.endpoints("web", &[silent, stage.web.address]);
    stage.proxy.set_unreachable([silent.ip()].into());
    check(&read_to_end(&mut clients[0]).await, 200, &["body=hi."]);
    for _ in 0..3 {
        check(&stage.send("POST /", BODY).await, 200, &[]);
    }
    stage.metric("coracle_ingress_retries_total 1").await;
    stage.proxy.disconnect(&[silent.ip()].into());
    check(&read_to_end(&mut clients[1]).await, 502, &[]);
    assert_eq!(stage.web.seen.lock().requests.len(), 4);
}

#[tokio::test]
async fn only_idempotent_requests_are_repeated_after_a_backend_may_have_received_them() {
    let stage = Stage::new(route(vec![])).await;
    stage.endpoints("web", &[closing_after(1).await.0]);
    for _ in 0..3 {
        check(&stage.send("PUT /", BODY).await, 204, &[]);
    }
    let (address, received) = closing_after(0).await;
    stage.endpoints("web", &[address]);
    check(&stage.send("POST /", BODY).await, 502, &[]);
    assert_eq!(received.swap(0, Relaxed), 1);
    check(&stage.send("PUT /", BODY).await, 502, &[]);
    assert_eq!(received.load(Relaxed), 3);
}

#[tokio::test]
async fn a_rolling_update_fails_no_request() {
    // The old backend closes its connections before the proxy learns of it. Only HTTP/2 tells which POST was not processed.
    for (route, method) in [(route(vec![]), "PUT"), (http2_route(), "POST")] {
        let stage = Stage::new(route.clone()).await;
        let mut servers = vec![Server::start("a", None).await, Server::start("b", None).await];
        let publish = |servers: &[Server]| stage.endpoints("web", &[servers[0].address, servers[1].address]);
        let stop = tokio_util::sync::CancellationToken::new();
        publish(&servers);
        let mut clients = tokio::task::JoinSet::new();
        // Enough of them for a second thread.
        for _ in 0..36 {
            let (mut client, stop) = (Http2::new(stage.connect().await).await, stop.clone());
            clients.spawn(async move {
                while !stop.is_cancelled() {
                    let response = client.send(Request::builder().method(method).uri("http://a/"), full("hi")).await;
                    assert_eq!(response.status(), 200, "{method}");
                    assert!(text(response).await.ends_with("body=hi."));
                }
            });
        }
        let mut retired = Vec::new();
        for _ in 0..4 {
            eventually(|| servers[1].seen.lock().requests.len() > 60).await;
            // It stays reachable, so that no other test gets its port while it is an endpoint.
            let old = servers.remove(0);
            old.close_connections();
            retired.push(old);
            let served = servers[0].seen.lock().requests.len();
            eventually(|| servers[0].seen.lock().requests.len() > served + 20).await;
            servers.push(Server::start("new", None).await);
            publish(&servers);
            stage.rules(vec![rule("", route.clone())]);
            eventually(|| servers[1].seen.lock().requests.len() > 20).await;
        }
        stop.cancel();
        soon(clients.join_all()).await;
    }
}

#[tokio::test]
async fn configured_retries_repeat_small_bodies_for_listed_statuses() {
    let retry = Retry { attempts: 2, codes: vec![503], backoff: Duration::from_millis(1) };
    let stage = Stage::new(Route { retry: Some(retry), ..route(vec![]) }).await;
    for (status, size, attempts) in [(503, 64 << 10, 3), (500, 2, 1), (503, (64 << 10) + 1, 1)] {
        let body = "x".repeat(size);
        let response =
            stage.send("POST /", &format!("X-Status: {status}\r\nContent-Length: {size}\r\n\r\n{body}")).await;
        check(&response, status, &[&format!("body={body}.")]);
        assert_eq!(std::mem::take(&mut stage.web.seen.lock().requests).len(), attempts);
    }
}

#[tokio::test]
async fn timeouts_end_a_silent_backend() {
    let none = Timeouts::default();
    for timeouts in [
        Timeouts { read: Some(SHORT), ..none },
        Timeouts { backend_request: Some(SHORT), ..none },
        Timeouts { request: Some(SHORT), read: Some(Duration::ZERO), ..none },
    ] {
        let stage = Stage::new(Route { timeouts, ..route(vec![]) }).await;
        check(&stage.send("POST /silent", BODY).await, 504, &[]);
        let mut io = stage.connect().await;
        io.write_all(b"POST /stream HTTP/1.1\r\nHost: a\r\n").await.unwrap();
        io.write_all(b"Content-Length: 9\r\n\r\nhi").await.unwrap();
        assert!(!read_to_end(&mut io).await.ends_with("0\r\n\r\n"));
    }
}

#[tokio::test]
async fn weights_divide_requests_and_a_cookie_pins_an_endpoint() {
    let backends = vec![Backend { weight: 3, ..backend("web") }, backend("canary")];
    let affinity = Some(Affinity { cookie: "route".into(), attributes: "; Path=/".into() });
    let stage = Stage::new(Route { backends, affinity, ..route(vec![]) }).await;
    let canary = Server::start("canary", None).await;
    stage.endpoints("canary", &[canary.address]);
    let mut cookie = String::new();
    for _ in 0..40 {
        let response = stage.get("/").await;
        if response.contains("canary GET") {
            cookie = response.split("Set-Cookie: route=").nth(1).unwrap().split("; Path=/").next().unwrap().to_owned();
        }
    }
    assert!((8..=12).contains(&canary.seen.lock().begun));
    let rest = format!("Cookie: a=b; route={cookie}\r\n\r\n");
    for _ in 0..5 {
        check(&stage.send("GET /", &rest).await, 200, &["canary GET", "!Set-Cookie: route"]);
    }
    stage.endpoints("canary", &[stage.web.address]);
    check(&stage.send("GET /", &rest).await, 200, &["web GET", "Set-Cookie: route"]);
}

#[tokio::test]
async fn a_response_without_content_loses_its_length() {
    let (stage, listener) = (Stage::new(route(vec![])).await, TcpListener::bind("127.0.0.1:0").await.unwrap());
    stage.endpoints("web", &[listener.local_addr().unwrap()]);
    tokio::spawn(async move {
        let mut io: Io = Box::new(listener.accept().await.unwrap().0);
        read_until(&mut io, "\r\n\r\n").await;
        io.write_all(b"HTTP/1.1 204 No Content\r\nContent-Length: 4\r\n\r\n").await.unwrap();
    });
    let mut client = Http2::new(stage.connect().await).await;
    let response = client.send(Request::delete("http://a/"), full("")).await;
    assert_eq!(response.status(), 204);
    assert!(!response.headers().contains_key("content-length"));
}

#[tokio::test]
async fn an_upload_too_large_to_repeat_avoids_an_idle_connection() {
    let stage = Stage::new(route(vec![])).await;
    check(&stage.get("/").await, 200, &[]);
    // The pool reads the clock of another runtime, which a test cannot pause.
    tokio::time::sleep(Duration::from_secs(1) + SHORT).await;
    check(&stage.send("PUT /", &format!("Content-Length: 70000\r\n\r\n{}", "x".repeat(70_000))).await, 200, &[]);
    assert_eq!(stage.web.seen.lock().accepted, 2);
}

#[tokio::test]
async fn an_idle_connection_is_closed_at_once_when_its_backend_ends_it_or_sends_more() {
    let stage = Stage::new(route(vec![])).await;
    let listener = scripted(&stage).await;
    for unsolicited in [None, Some("HTTP/1.1 408 Request Timeout\r\n\r\n"), None] {
        let (mut client, mut backend) = begin(&stage, &listener, "GET / HTTP/1.1\r\nHost: a\r\n\r\n").await;
        backend.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await.unwrap();
        check(&read_until(&mut client, "\r\n\r\n").await, 204, &[]);
        match unsolicited {
            Some(text) => backend.write_all(text.as_bytes()).await.unwrap(),
            None => backend.shutdown().await.unwrap(),
        }
        // The periodic sweep would take longer.
        let rest = tokio::time::timeout(Duration::from_secs(20), read_to_end(&mut backend)).await;
        assert_eq!(rest.unwrap(), "");
    }
}

#[tokio::test]
async fn an_upload_continues_after_a_response_and_while_its_client_reads_none() {
    const LENGTH: usize = 32 << 20;
    let stage = Stage::new(route(vec![])).await;
    let listener = scripted(&stage).await;
    let data = vec![b'x'; LENGTH];
    for response in [0, LENGTH] {
        let request = format!("PUT / HTTP/1.1\r\nHost: a\r\nContent-Length: {LENGTH}\r\n\r\n");
        let (mut client, mut backend) = begin(&stage, &listener, &request).await;
        backend.write_all(format!("HTTP/1.1 200 OK\r\nContent-Length: {response}\r\n\r\n").as_bytes()).await.unwrap();
        check(&read_until(&mut client, "\r\n\r\n").await, 200, &[]);
        // This fills the buffers on the way to the client.
        let _ = tokio::time::timeout(5 * SHORT, backend.write_all(&data[..response])).await;
        let mut received = vec![0; LENGTH];
        soon(async { tokio::try_join!(client.write_all(&data), backend.read_exact(&mut received)) }).await.unwrap();
        assert!(received == data);
    }
}

#[tokio::test]
async fn a_tunnel_begins_with_what_followed_the_response_and_waits_for_a_slow_reader() {
    let stage = Stage::new(route(vec![])).await;
    let listener = scripted(&stage).await;
    let upgrade = "Connection: upgrade\r\nUpgrade: a\r\n\r\n";
    let (mut client, mut backend) = begin(&stage, &listener, &format!("GET / HTTP/1.1\r\nHost: a\r\n{upgrade}")).await;
    backend.write_all(format!("HTTP/1.1 101 \r\n{upgrade}early").as_bytes()).await.unwrap();
    check(&read_until(&mut client, "\r\n\r\nearly").await, 101, &[]);
    let data: Vec<u8> = (0..=250).collect::<Vec<u8>>().repeat(100_000);
    let mut received = vec![0; data.len()];
    let reading = async {
        tokio::time::sleep(5 * SHORT).await;
        client.read_exact(&mut received).await
    };
    soon(async { tokio::try_join!(backend.write_all(&data), reading) }).await.unwrap();
    assert!(received == data);
}

#[tokio::test]
async fn a_client_gets_the_beginning_of_a_broken_response_but_no_end() {
    let stage = Stage::new(route(vec![])).await;
    let listener = scripted(&stage).await;
    let (mut client, mut backend) = begin(&stage, &listener, "GET / HTTP/1.1\r\nHost: a\r\n\r\n").await;
    backend.write_all(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nhi\r\nx\r\n").await.unwrap();
    let response = read_to_end(&mut client).await;
    check(&response, 200, &[]);
    assert!(response.ends_with("\r\n2\r\nhi\r\n"), "{response}");
}
