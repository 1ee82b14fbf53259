//! Exchanges with backends in memory.
#![allow(clippy::disallowed_methods, reason = "a peer that is independent of coracle-http")]

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_apimachinery::body::Body;
use coracle_http::client::{self, Http1Options};
use coracle_http::{Io, Lenient};
use http::{HeaderMap, HeaderValue, Method, Request, Response};
use http_body::Frame;
use http_body_util::BodyExt;
use hyper::ext::ReasonPhrase;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::Instant;

use super::lease::DETACHED_SEND_TIMEOUT;
use super::link::Link;
use super::pool::{Key, MAX_BOUND};
use super::watched::Watched;
use super::*;
use crate::clients::Clients;
use crate::options::{MAX_BUFFER, MAX_HEAD};
use crate::tests::mutation::variations;
use crate::tests::support::soon;
use crate::timer::FOREVER;
use crate::upload::RequestBody;

const KEY: Key = Key {
    address: SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 80),
    is_http2: false,
    tls: 0,
    keeps_case: false,
    visitor: None,
};

#[derive(Debug, Default, PartialEq)]
struct Received {
    status: StatusCode,
    reason: Option<ReasonPhrase>,
    headers: HeaderMap,
    body: Vec<u8>,
    trailers: HeaderMap,
}

impl Received {
    fn new<B>(head: &Response<B>) -> Self {
        let reason = head.extensions().get().cloned();
        Self { status: head.status(), reason, headers: head.headers().clone(), ..Self::default() }
    }

    fn add(&mut self, frame: Frame<Bytes>) {
        match frame.into_data() {
            Ok(data) => self.body.extend(data),
            Err(frame) => self.trailers = frame.into_trailers().unwrap(),
        }
    }
}

/// A backend that responds to one request, `step` bytes at a time, and then closes the connection or leaves it open.
fn backend(response: &[u8], step: usize, closes: bool) -> Io {
    let ((near, mut far), response) = (tokio::io::duplex(step), response.to_vec());
    tokio::spawn(async move {
        let mut request = Vec::new();
        while !request.ends_with(b"\r\n\r\n") {
            request.push(far.read_u8().await?);
        }
        far.write_all(&response).await?;
        if closes {
            far.shutdown().await?;
        }
        far.read_to_end(&mut request).await
    });
    Box::new(near)
}

async fn link(io: Io) -> Link {
    Link::new(Box::new(Lenient::new(io)), KEY, Arc::default()).await.unwrap()
}

/// Makes one request, and returns the connection to `pool` if that is allowed.
async fn exchange(io: Io, pool: Option<&Arc<Pool>>) -> Result<Received, Failure> {
    let mut lease = Lease::new(pool.cloned(), KEY, link(io).await);
    let head = lease.send(Request::new(RequestBody::default())).await.map_err(|(failure, _)| failure)?;
    let mut received = Received::new(&head);
    while let Some(frame) = lease.frame().await {
        received.add(frame?);
    }
    lease.release();
    Ok(received)
}

async fn receive_strictly(io: Io) -> hyper::Result<Received> {
    let mut options = Http1Options::new();
    options.max_header_size(MAX_HEAD).max_buf_size(MAX_BUFFER).max_headers(1000);
    let (mut response, _connection) = client::http1_once(options, io, Request::new(Body::empty())).await?;
    let mut received = Received::new(&response);
    while let Some(frame) = response.body_mut().frame().await {
        received.add(frame?);
    }
    Ok(received)
}

#[tokio::test(start_paused = true)]
async fn the_mistakes_of_old_servers_are_repaired() {
    for (field, expected) in [("A: b \r\n \t c\r\n\td", Some("b c d")), ("A \t: b", Some("b")), ("A b: c", None)] {
        let response = format!("HTTP/1.1 200 OK\r\n{field}\r\nContent-Length: 2\r\n\r\nhi");
        for step in [1, MAX_BUFFER] {
            let exchanging = exchange(backend(response.as_bytes(), step, false), None);
            let received = tokio::time::timeout(Duration::from_secs(30), exchanging).await.unwrap().unwrap();
            assert_eq!(received.headers.get("a").map(|value| value.to_str().unwrap()), expected, "{field}");
            assert_eq!(received.body, b"hi");
        }
        let truncated = backend(&response.as_bytes()[..response.len() - 1], MAX_BUFFER, true);
        assert!(exchange(truncated, None).await.is_err(), "{field}");
    }
}

#[tokio::test]
async fn a_watched_request_counts_as_unsent_only_if_the_backend_has_received_none_of_it() {
    for farewell in [None, Some(""), Some("HTTP/1.1 408 \r\n\r\n")] {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = tokio::net::TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (mut backend, _) = listener.accept().await.unwrap();
        if let Some(farewell) = farewell {
            match farewell {
                "" => backend.shutdown().await.unwrap(),
                text => backend.write_all(text.as_bytes()).await.unwrap(),
            }
            stream.readable().await.unwrap();
        }
        // A new connection does not read before its first write, like one whose runtime has not noticed the farewell.
        let control = Connections::default().open(KEY.address.ip(), true);
        control.watch_request();
        let io = Box::new(Lenient::new(Watched::new(stream, control.clone())));
        let mut lease = Lease::new(None, KEY, Link::new(io, KEY, control).await.unwrap());
        let receiving = async move { backend.read_u8().await.is_ok() };
        let (result, has_received) = soon(futures::future::join(lease.send(Request::default()), receiving)).await;
        assert_eq!(has_received, farewell.is_none(), "{farewell:?}");
        assert_eq!(result.unwrap_err().1, farewell.is_some(), "{farewell:?}");
    }
}

#[tokio::test]
async fn a_response_that_becomes_readable_after_a_failed_write_is_received() {
    let (reader, mut far) = tokio::io::duplex(64);
    let (closed, _) = tokio::io::duplex(64);
    let responding = async move {
        // This lets the write fail first.
        tokio::task::yield_now().await;
        far.write_all(b"HTTP/1.1 413 \r\n\r\n").await.unwrap();
    };
    let (received, ()) = tokio::join!(exchange(Box::new(tokio::io::join(reader, closed)), None), responding);
    assert_eq!(received.unwrap().status, StatusCode::PAYLOAD_TOO_LARGE);
}

#[tokio::test]
async fn mutated_responses_mean_what_they_mean_to_hyper_however_they_arrive() {
    let inputs: [&[u8]; 7] = [
        b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\nA:  b c\t\r\nA:\r\n\r\nhi",
        b"HTTP/1.1 200 Fine\r\nTransfer-Encoding: gzip, chunked\r\n\r\n2 ;a=b\r\nhi\r\nA\r\n0123456789\r\n0\r\nA: b\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nContent-Length: 1\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nhi\r\n0\r\n\r\n",
        b"HTTP/1.1 103 Early Hints\r\nLink: a\r\n\r\n\r\nHTTP/1.0 404\nA: b\n\nuntil the end",
        b"HTTP/1.1 200 \xc3\xa9\r\nContent-Length: 2, 2\r\nContent-Length: 02\r\n\r\nhi",
        b"HTTP/1.1 304 Not Modified\r\nContent-Length: 2\r\n\r\n",
        b"HTTP/1.0 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
    ];
    let words = ["\r\n", "\n", "\r", " ", "\t", "+", ",", "content-length:", "transfer-encoding:", "ffffffffffffffff"];
    let mut responses = variations(&inputs, &words, 256);
    for input in inputs {
        for (at, word) in (0..=input.len()).flat_map(|at| words.map(|word| (at, word))) {
            responses.push([&input[..at], word.as_bytes(), &input[at..]].concat());
        }
        responses.extend((0..=input.len()).map(|length| input[..length].to_vec()));
    }
    let mut accepted = 0;
    for (index, response) in responses.iter().enumerate() {
        let received = exchange(backend(response, MAX_BUFFER, true), None).await.ok();
        let in_parts = exchange(backend(response, 1 + index % 40, true), None).await.ok();
        assert_eq!(in_parts, received, "{}", response.escape_ascii());
        // No repair changes a response that needs none.
        if let Ok(expected) = receive_strictly(backend(response, MAX_BUFFER, true)).await {
            assert_eq!(received, Some(expected), "{}", response.escape_ascii());
            accepted += 1;
        }
    }
    assert!(accepted > 500, "{accepted}");
}

#[tokio::test]
async fn the_heads_of_responses_are_bounded() {
    for (count, length, is_accepted) in
        [(1000, 1, true), (1001, 1, false), (1, MAX_HEAD - 24, true), (1, MAX_HEAD - 23, false)]
    {
        let fields = format!("a: {}\r\n", "b".repeat(length)).repeat(count);
        let response = format!("HTTP/1.1 200 OK\r\n{fields}\r\n");
        for step in [700, MAX_BUFFER] {
            let received = exchange(backend(response.as_bytes(), step, true), None).await;
            assert_eq!(received.is_ok(), is_accepted, "{count} headers of {length} bytes");
        }
    }
}

#[tokio::test]
async fn only_a_connection_whose_response_had_one_clear_end_is_used_again() {
    for (response, is_reusable) in [
        ("1.1 200 OK\r\nContent-Length: 2\r\n\r\nhi", true),
        ("1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n0\r\nA: b\r\n\r\n", true),
        ("1.0 204 \r\nConnection: Keep-Alive\r\n\r\n", true),
        ("1.0 204 \r\n\r\n", false),
        ("1.1 204 \r\nConnection: a, Close\r\nConnection: keep-alive\r\n\r\n", false),
        ("1.1 101 \r\n\r\n", false),
        ("1.1 200 OK\r\n\r\nunsized", false),
        ("1.1 200 OK\r\nContent-Length: 2\r\n\r\nhiHTTP/1.1 200 OK\r\n\r\n", false),
        ("1.1 200 OK\r\nContent-Length: 9\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\nrest", false),
        ("1.1 200 OK\r\nConnection: close\r\nTransfer-Encoding: identity\r\n\r\nunsized", false),
    ] {
        let pool = Arc::default();
        let io = backend(format!("HTTP/{response}").as_bytes(), MAX_BUFFER, response.ends_with("unsized"));
        exchange(io, Some(&pool)).await.unwrap();
        assert_eq!(pool.take(KEY, FOREVER, false, Instant::now()).is_some(), is_reusable, "{response}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_response_whose_end_would_never_come_is_refused() {
    let response = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\nTransfer-Encoding: identity\r\n\r\nhi";
    let exchanging = exchange(backend(response, MAX_BUFFER, false), None);
    let result = tokio::time::timeout(Duration::from_secs(30), exchanging).await.unwrap();
    assert!(matches!(result, Err(Failure::IdentityCoding)));
}

#[tokio::test]
async fn a_body_without_a_length_avoids_a_connection_that_has_fallen_back_to_http_1_0() {
    for (version, is_taken) in [("1.0", false), ("1.1", true)] {
        let (pool, response) = (Arc::default(), format!("HTTP/{version} 204 \r\nConnection: keep-alive\r\n\r\n"));
        exchange(backend(response.as_bytes(), MAX_BUFFER, false), Some(&pool)).await.unwrap();
        assert_eq!(pool.take(KEY, FOREVER, true, Instant::now()).is_some(), is_taken, "{version}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_keeps_only_its_latest_connections() {
    let pool = Arc::<Pool>::default();
    let key = |visitor: usize| Key { visitor: Some(visitor as u64), ..KEY };
    for visitor in 0..=MAX_BOUND {
        pool.put(key(visitor), link(backend(b"", 1, false)).await);
        tokio::time::sleep(Duration::from_secs(100)).await;
    }
    let kept = (0..=MAX_BOUND).filter(|visitor| pool.take(key(*visitor), FOREVER, false, Instant::now()).is_some());
    assert_eq!(kept.collect::<Vec<_>>(), Vec::from_iter(1..=MAX_BOUND));
}

#[tokio::test(start_paused = true)]
async fn another_protocol_is_refused_without_waiting_for_a_line() {
    let exchanging = exchange(backend(b"\0\0\0\x04\0\0\0\0\0", MAX_BUFFER, false), None);
    let received = tokio::time::timeout(Duration::from_secs(30), exchanging).await.unwrap();
    assert!(matches!(received, Err(Failure::Exchange(error)) if error.is_parse()));
}

fn put(body: Bytes, headers: &[(&'static str, &'static str)]) -> (Request<RequestBody>, Payload) {
    let outgoing = Outgoing {
        method: Method::PUT,
        target: "/a?b".parse().unwrap(),
        headers: headers.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect(),
        payload: Payload::Whole(body.clone()),
        hops: HeaderValue::from_static("1"),
        clients: Clients { last: KEY.address.ip(), earlier: Vec::new() },
        visitor: None,
        is_upgrade: false,
        dialect: None,
        spelling: http::Extensions::new(),
    };
    (outgoing.prepare(body.into(), KEY, None).unwrap(), outgoing.payload)
}

#[tokio::test]
async fn a_request_arrives_whole_through_partial_writes() {
    let expected = "PUT /a?b HTTP/1.1\r\nCookie: a=1; b=2\r\nCoracle-Hops: 1\r\nContent-Length: 6\r\n\r\na body";
    for step in 1..40 {
        let (near, mut far) = tokio::io::duplex(step);
        let mut lease = Lease::new(None, KEY, link(Box::new(near)).await);
        let (request, _) = put("a body".into(), &[("cookie", "a=1"), ("cookie", "b=2")]);
        tokio::spawn(async move { lease.send(request).await });
        let mut received = vec![0; expected.len()];
        far.read_exact(&mut received).await.unwrap();
        assert_eq!(String::from_utf8(received).unwrap(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn an_upload_outlasts_its_response_but_not_for_ever() {
    for (pause, is_whole) in [(DETACHED_SEND_TIMEOUT / 2, true), (DETACHED_SEND_TIMEOUT * 2, false)] {
        let (near, mut far) = tokio::io::duplex(64);
        let body = Bytes::from(vec![b'x'; 1000]);
        let (request, payload) = put(body.clone(), &[]);
        let mut lease = Lease::new(None, KEY, link(Box::new(near)).await);
        let responding = async {
            far.read_u8().await.unwrap();
            far.write_all(b"HTTP/1.1 204 \r\n\r\n").await.unwrap();
        };
        let (response, ()) = tokio::join!(lease.send(request), responding);
        lease.settle_upload(&payload, response.unwrap().status(), FOREVER);
        lease.release();
        drop(lease);
        tokio::time::sleep(pause).await;
        let mut request = Vec::new();
        far.read_to_end(&mut request).await.unwrap();
        assert_eq!(request.ends_with(&body), is_whole);
    }
}

#[tokio::test]
async fn a_default_skips_verification_only_on_a_private_path() {
    use coracle_routes::table::{Backend, BackendTls, Trust};

    use crate::tests::support::{self, acceptor, certificate};

    let own = certificate(&["shop.test"]);
    for (local, peer, roots, is_accepted) in [
        ("192.168.1.2", "192.168.7.7", &[][..], true),
        ("203.0.113.2", "203.0.113.2", &[], true),
        ("2001:db8::2", "2001:db8::7", &[], true),
        ("192.168.1.2", "203.0.113.7", &[], false),
        ("203.0.113.2", "203.0.113.7", &[], false),
        ("2001:db8::2", "2001:db8:0:1::7", &[], false),
        ("192.168.1.2", "203.0.113.7", &own.chain[..], true),
    ] {
        let settings = BackendTls {
            server_name: "shop.test".to_owned(),
            trust: Trust::UnlessPrivate(coracle_routes::table::Pem::new(roots.to_vec())),
            subject_alt_names: Vec::new(),
            client_certificate: None,
        };
        let backend = Backend { tls: Some(Arc::new(settings)), ..support::backend("web") };
        let tls = Registry::default().upstream(&backend).tls.unwrap();
        let config = Arc::new(tls.config(local.parse().unwrap(), peer.parse().unwrap()).clone());
        let (near, far) = tokio::io::duplex(1 << 16);
        let connecting = coracle_http::tls::connect(config, tls.name.clone().unwrap(), Box::new(near));
        let (connected, _accepted) = tokio::join!(connecting, acceptor(&own).accept(far));
        assert_eq!(connected.is_ok(), is_accepted, "from {local} to {peer}");
    }
}
