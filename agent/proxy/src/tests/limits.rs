//! Bad requests, slow clients, and the end of a listener.

use std::sync::Arc;
use std::time::Duration;

use coracle_routes::filter::Filter;
use http::{Request, StatusCode};
use http_body_util::BodyExt;
use tokio::io::AsyncWriteExt;

use super::support::*;
use crate::gauge::FakeMemory;
use crate::{Limits, Options};

const GET: &[u8] = b"GET / HTTP/1.1\r\nHost: a\r\n\r\n";

async fn limited(limits: Limits) -> Stage {
    Stage::with(Options { limits, ..Options::default() }, route(vec![])).await
}

#[tokio::test]
async fn ambiguous_requests_are_refused_and_end_their_connection() {
    let stage = Stage::new(route(vec![])).await;
    for headers in [
        "Host: a\r\nContent-Length: 5\r\nTransfer-Encoding: chunked",
        "Host: a\r\nTransfer-Encoding: chunked\r\nContent-Length: 5",
        "Host: a\r\nContent-Length: 5\r\nContent-Length: 6",
        "Host: a\r\nContent-Length: +5",
        "Host: a\r\nTransfer-Encoding: gzip, chunked",
        "Host: a\r\nTransfer-Encoding: chunked\r\nTransfer-Encoding: chunked",
        "Host: a\r\nTransfer-Encoding : chunked",
        "Host: a\r\nA: b\r\n Transfer-Encoding: chunked",
        "Host: a\r\nHost: b",
        "Host: a@b",
        "No-Host: a",
    ] {
        let response =
            stage.raw(format!("POST / HTTP/1.1\r\n{headers}\r\n\r\n0\r\n\r\nGET / HTTP/1.1\r\nHost: a\r\n\r\n")).await;
        check(&response, 400, &["!200 OK"]);
    }
    assert_eq!(stage.web.seen.lock().begun, 0);
    check(&stage.send("POST /", "Transfer-Encoding: chunked\r\n\r\n2\r\nhi\r\nzz\r\n").await, 400, &[]);
    assert!(stage.web.seen.lock().requests.is_empty());
}

#[tokio::test]
async fn no_spelling_of_a_path_passes_a_protected_rule() {
    let stage = Stage::new(route(vec![])).await;
    let closed = route(vec![Filter::Respond(StatusCode::FORBIDDEN)]);
    stage.rules(vec![rule("/admin/open", route(vec![])), rule("/admin", closed), rule("", route(vec![]))]);
    for path in ["/admin", "//admin", "/%61dmin/", "/./admin", "/x/../admin", "/x/%2e%2e/admin", "/admin/open/.."] {
        check(&stage.get(path).await, 403, &[]);
    }
    for path in
        ["/admin%2fx", "/admin;x", "/admin%5cx", "/x/..%2fadmin", "/x/..;/admin", "/admin//open", "/admin%00", "/%"]
    {
        check(&stage.get(path).await, 400, &[]);
    }
    assert_eq!(stage.web.seen.lock().begun, 0);
    check(&stage.get("/admin/../api/group%2Fadmin;v=1").await, 200, &["GET /api/group%2Fadmin;v=1 "]);
}

#[tokio::test]
async fn request_heads_are_bounded() {
    let stage = Stage::new(route(vec![])).await;
    let header = |size: usize| format!("Cookie: {}\r\n\r\n", "x".repeat(size));
    check(&stage.send("GET /", &header(60 << 10)).await, 200, &[]);
    check(&stage.send("GET /", &header(64 << 10)).await, 431, &[]);
    check(&stage.send("GET /", &format!("{}\r\n", "A: b\r\n".repeat(100))).await, 431, &[]);
    check(&stage.get(&"/a".repeat(4097)).await, 414, &[]);
}

#[tokio::test]
async fn connections_beyond_the_limits_are_closed() {
    let defaults = Limits::default();
    for limits in [Limits { connections: 1, ..defaults }, Limits { connections_per_client: 1, ..defaults }] {
        let stage = limited(limits).await;
        let first = stage.connect().await;
        stage.metric("coracle_ingress_connections 1").await;
        assert_eq!(stage.get("/").await, "");
        stage.metric("coracle_ingress_refused_connections_total 1").await;
        drop(first);
        stage.metric("coracle_ingress_connections 0").await;
        check(&stage.get("/").await, 200, &[]);
    }
}

#[tokio::test]
async fn without_memory_connections_and_then_requests_are_refused_while_open_streams_go_on() {
    let memory = Arc::new(FakeMemory::default());
    let stage = Stage::with(Options { memory: Some(memory.clone()), ..Options::default() }, route(vec![])).await;
    let (mut kept, mut tunnel) = (stage.connect().await, stage.connect().await);
    let upgrade = b"GET /upgrade HTTP/1.1\r\nHost: a\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n";
    tunnel.write_all(upgrade).await.unwrap();
    read_until(&mut tunnel, "\r\n\r\n").await;

    memory.set(&stage.proxy.0.gauge, 70);
    assert_eq!(read_to_end(&mut stage.connect().await).await, "");
    stage.metric("coracle_ingress_refused_connections_total 1").await;
    kept.write_all(GET).await.unwrap();
    check(&read_until(&mut kept, "body=.").await, 200, &[]);

    memory.set(&stage.proxy.0.gauge, 80);
    kept.write_all(GET).await.unwrap();
    check(&read_to_end(&mut kept).await, 503, &["Connection: close"]);
    tunnel.write_all(b"ping").await.unwrap();
    read_until(&mut tunnel, "ping").await;

    memory.set(&stage.proxy.0.gauge, 69);
    check(&stage.get("/").await, 200, &[]);
}

#[tokio::test]
async fn silent_and_slow_clients_are_disconnected() {
    let defaults = Limits::default();
    let stage = limited(Limits { first_request: SHORT, ..defaults }).await;
    let silent = tokio::join!(stage.raw(""), stage.raw("GET / HTTP/1.1\r\nHost"), stage.raw("PRI * HTTP/2.0\r\n"));
    assert_eq!((silent.0.as_str(), silent.1.as_str()), ("", ""));

    let stage = limited(Limits { idle: SHORT, request_body: SHORT, ..defaults }).await;
    check(&stage.raw(GET).await, 200, &[]);
    check(&stage.send("POST /", "Content-Length: 9\r\n\r\nhi").await, 408, &[]);
}

#[tokio::test]
async fn a_client_that_does_not_read_is_disconnected_but_not_one_that_waits() {
    let stage = limited(Limits { idle: SHORT, download: SHORT, ..Limits::default() }).await;
    let (mut waiting, mut stalled) = (stage.connect().await, stage.connect().await);
    waiting.write_all(b"GET /silent HTTP/1.1\r\nHost: a\r\n\r\n").await.unwrap();
    stalled.write_all(b"GET /endless HTTP/1.1\r\nHost: a\r\n\r\n").await.unwrap();
    let mut client = Http2::new(stage.connect().await).await;
    let _unread = client.send(Request::get("http://a/endless"), full("")).await;
    eventually(|| stage.web.seen.lock().closed == 2).await;
    stage.metric("coracle_ingress_connections 1").await;
    drop(waiting);
    eventually(|| stage.web.seen.lock().closed == 3).await;
}

#[tokio::test]
async fn a_drain_finishes_requests_and_announces_the_end() {
    let mut stage = Stage::new(route(vec![])).await;
    let (mut uploading, mut idle) = (stage.connect().await, stage.connect().await);
    uploading.write_all(b"PUT / HTTP/1.1\r\nHost: a\r\nContent-Length: 2\r\n\r\nh").await.unwrap();
    idle.write_all(GET).await.unwrap();
    read_until(&mut idle, "body=.").await;
    let (mut client, (sender, body)) = (Http2::new(stage.connect().await).await, pipe());
    let streaming = client.send(Request::put("http://a/stream"), body.boxed_unsync()).await;
    eventually(|| stage.web.seen.lock().begun == 3).await;

    let draining = tokio::spawn(stage.serving.take().unwrap().drain(Duration::from_secs(600)));
    assert_eq!(read_to_end(&mut idle).await, "");
    assert!(!draining.is_finished());
    uploading.write_all(b"i").await.unwrap();
    check(&read_to_end(&mut uploading).await, 200, &["Connection: close", "body=hi."]);
    sender.send(http_body::Frame::data("late".into())).await.unwrap();
    drop(sender);
    assert_eq!(text(streaming).await, "late");
    soon(draining).await.unwrap();
}

#[tokio::test]
async fn a_drain_closes_what_remains_at_its_timeout() {
    let mut stage = Stage::new(route(vec![])).await;
    let (mut waiting, mut tunnel) = (stage.connect().await, stage.connect().await);
    waiting.write_all(b"GET /silent HTTP/1.1\r\nHost: a\r\n\r\n").await.unwrap();
    tunnel
        .write_all(b"GET /upgrade HTTP/1.1\r\nHost: a\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n")
        .await
        .unwrap();
    read_until(&mut tunnel, "\r\n\r\n").await;
    eventually(|| stage.web.seen.lock().begun == 2).await;
    soon(stage.serving.take().unwrap().drain(SHORT)).await;
    assert_eq!(read_to_end(&mut waiting).await + &read_to_end(&mut tunnel).await, "");
}

#[tokio::test]
async fn a_successor_accepts_on_the_same_socket() {
    let (old, new) = (Stage::new(route(vec![])).await, Stage::new(route(vec![Filter::Text("new".into())])).await);
    let socket = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let mut serving = old.proxy.serve(PORT, socket.try_clone().unwrap()).unwrap();
    let old = Stage { address: socket.local_addr().unwrap(), ..old };
    check(&old.get("/").await, 200, &["web GET"]);
    serving.stop_accepting().await;
    let mut queued = old.connect().await;
    queued.write_all(GET).await.unwrap();
    let _serving = new.proxy.serve(PORT, socket).unwrap();
    check(&read_until(&mut queued, "\r\n\r\nnew").await, 200, &[]);
}

#[tokio::test]
async fn a_response_that_leaves_the_body_unread_announces_the_end_of_the_connection() {
    let stage = Stage::new(route(vec![])).await;
    stage.rules(vec![rule("/private", route(vec![Filter::Respond(StatusCode::UNAUTHORIZED)]))]);
    for (path, status) in [("/private", 401), ("/unrouted", 404)] {
        let response = stage.raw(format!("POST {path} HTTP/1.1\r\nHost: a\r\nContent-Length: 9\r\n\r\nhi")).await;
        check(&response, status, &["Connection: close"]);
    }
}

#[tokio::test]
async fn the_stream_of_a_refused_upload_is_not_reset() {
    let stage = Stage::new(route(vec![Filter::Respond(StatusCode::FORBIDDEN)])).await;
    let mut client = Http2::new(stage.connect().await).await;
    let (sender, body) = pipe();
    let response = client.send(Request::put("http://a/"), body.boxed_unsync()).await;
    assert_eq!(text(response).await, "403 Forbidden\n");
    // More than the stream's window.
    for _ in 0..crate::options::STREAM_WINDOW / 1024 + 64 {
        soon(sender.send(http_body::Frame::data(vec![0; 1024].into()))).await.unwrap();
    }
    assert_eq!(stage.web.seen.lock().begun, 0);
}
