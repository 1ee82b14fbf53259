//! Backends that end an exchange abruptly, or before its upload has ended.
#![allow(clippy::disallowed_methods, reason = "a peer that is independent of coracle-http")]

use std::sync::Arc;

use coracle_http::Io;
use coracle_routes::table::{Backend, BackendTls, Route, Timeouts, Trust};
use http::Request;
use http_body::Frame;
use http_body_util::BodyExt;
use tokio::io::AsyncWriteExt;

use super::support::*;

const GET: &str = "GET / HTTP/1.1\r\nHost: a\r\n\r\n";

fn post(length: usize) -> String {
    format!("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: {length}\r\n\r\n")
}

/// A proxy whose backend sends `response` over TLS, and closes its socket without close_notify.
async fn closing_without_alert(response: String) -> Stage {
    let tls = BackendTls {
        server_name: String::new(),
        trust: Trust::Unverified,
        subject_alt_names: Vec::new(),
        client_certificate: None,
    };
    let backends = vec![Backend { tls: Some(Arc::new(tls)), ..backend("web") }];
    let stage = Stage::new(Route { backends, ..route(vec![]) }).await;
    let (listener, acceptor) = (scripted(&stage).await, acceptor(&certificate(&["web"])));
    tokio::spawn(async move {
        let mut io: Io = Box::new(acceptor.accept(listener.accept().await.unwrap().0).await.unwrap());
        read_until(&mut io, "\r\n\r\n").await;
        io.write_all(response.as_bytes()).await.unwrap();
        io.flush().await.unwrap();
    });
    stage
}

#[tokio::test]
async fn only_a_declared_end_makes_a_page_without_close_notify_an_error() {
    let page = "x".repeat(300_000);
    for (framing, is_whole) in [
        ("Connection: close\r\n\r\n", true),
        ("Content-Length: 300000\r\n\r\n", true),
        ("Content-Length: 300001\r\n\r\n", false),
        ("Transfer-Encoding: chunked\r\n\r\n493e0\r\n", false),
    ] {
        let stage = closing_without_alert(format!("HTTP/1.1 200 OK\r\n{framing}{page}")).await;
        let response = Http2::new(stage.connect().await).await.send(Request::get("http://a/"), full("")).await;
        let received = soon(response.into_body().collect()).await.ok().map(|body| body.to_bytes().len());
        assert_eq!(received, is_whole.then_some(page.len()), "{framing}");
    }
}

#[tokio::test]
async fn a_tunnel_delivers_what_preceded_an_end_without_close_notify() {
    let (upgrade, data) = ("Connection: upgrade\r\nUpgrade: a\r\n\r\n", "x".repeat(300_000));
    let stage = closing_without_alert(format!("HTTP/1.1 101 \r\n{upgrade}{data}")).await;
    let received = stage.raw(format!("GET / HTTP/1.1\r\nHost: a\r\n{upgrade}")).await;
    assert!(received.ends_with(&data));
}

#[tokio::test]
async fn the_next_request_works_after_the_early_refusal_of_a_short_upload() {
    let stage = Stage::new(route(vec![])).await;
    let listener = scripted(&stage).await;
    let body = "x".repeat(100_000);
    for sent in [0, body.len()] {
        let (mut client, mut refusing) = begin(&stage, &listener, &(post(body.len()) + &body[..sent])).await;
        refusing.write_all(b"HTTP/1.1 413 \r\nContent-Length: 0\r\n\r\n").await.unwrap();
        check(&read_until(&mut client, "\r\n\r\n").await, 413, &["!Connection: close"]);
        soon(client.write_all(format!("{}{GET}", &body[sent..]).as_bytes())).await.unwrap();
        let mut next: Io = Box::new(soon(listener.accept()).await.unwrap().0);
        assert!(read_until(&mut next, "\r\n\r\n").await.starts_with("GET / "));
        next.write_all(b"HTTP/1.1 204 \r\nConnection: close\r\n\r\n").await.unwrap();
        check(&read_until(&mut client, "\r\n\r\n").await, 204, &[]);
    }
}

#[tokio::test]
async fn the_early_refusal_of_a_long_upload_announces_the_end_of_the_connection() {
    let stage = Stage::new(route(vec![])).await;
    let listener = scripted(&stage).await;
    for request in [post(1 << 30), "POST / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n".to_owned()] {
        let (mut client, mut backend) = begin(&stage, &listener, &request).await;
        backend.write_all(b"HTTP/1.1 413 \r\nContent-Length: 0\r\n\r\n").await.unwrap();
        check(&read_to_end(&mut client).await, 413, &["Connection: close"]);
        assert_eq!(read_to_end(&mut backend).await, "");
    }
}

fn with_send_timeout(route: Route) -> Route {
    Route { timeouts: Timeouts { send: Some(40 * SHORT), ..Timeouts::default() }, ..route }
}

#[tokio::test]
async fn an_upload_that_outlasts_its_response_ends_when_the_backend_stops_reading() {
    let stage = Stage::new(with_send_timeout(route(vec![]))).await;
    let listener = scripted(&stage).await;
    let (mut client, mut backend) = begin(&stage, &listener, &post(1 << 40)).await;
    backend.write_all(b"HTTP/1.1 204 \r\n\r\n").await.unwrap();
    check(&read_until(&mut client, "\r\n\r\n").await, 204, &[]);
    let part = vec![b'x'; 1 << 16];
    soon(async { while client.write_all(&part).await.is_ok() {} }).await;
}

#[tokio::test]
async fn an_http2_connection_with_a_stuck_upload_is_closed() {
    let stage = Stage::new(with_send_timeout(http2_route())).await;
    let listener = scripted(&stage).await;
    let backend = tokio::spawn(async move {
        let mut connection = h2::server::handshake(listener.accept().await.unwrap().0).await.unwrap();
        drop(listener);
        let (_unread, mut responder) = connection.accept().await.unwrap().unwrap();
        responder.send_response(http::Response::new(()), true).unwrap();
        while let Some(Ok(_)) = connection.accept().await {}
    });
    let (mut client, (sender, body)) = (Http2::new(stage.connect().await).await, pipe());
    assert_eq!(client.send(Request::put("http://a/"), body.boxed_unsync()).await.status(), 200);
    soon(async { while sender.send(Frame::data(vec![0; 1 << 16].into())).await.is_ok() {} }).await;
    // The next request finds the retired connection, long before the periodic sweep would.
    assert_eq!(client.status("http://a/").await, 502);
    soon(backend).await.unwrap();
}
