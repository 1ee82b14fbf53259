use std::time::Duration;

use coracle_apimachinery::body::Body;
use coracle_http::client::{self, Http1Options};
use http::uri::PathAndQuery;
use http::{HeaderMap, Method, Request};
use http_body_util::BodyExt;
use hyper::ext::ReasonPhrase;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::*;
use crate::options::MAX_HEAD;
use crate::tests::mutation::variations;
use crate::upload::RequestBody;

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

async fn receive(connection: &mut Connection) -> Result<Received, ExchangeError> {
    let mut sender = Sender::new(&Method::GET, &PathAndQuery::from_static("/"), false, RequestBody::default());
    sender.end_head();
    let mut received = Received::new(&connection.send(sender).await?);
    while let Some(frame) = poll_fn(|cx| connection.poll_frame(cx)).await {
        received.add(frame?);
    }
    Ok(received)
}

async fn receive_with_hyper(io: Io) -> hyper::Result<Received> {
    let mut options = Http1Options::new();
    options.max_header_size(MAX_HEAD).max_buf_size(MAX_BUFFER).max_headers(1000);
    let (mut response, _connection) = client::http1_once(options, io, Request::new(Body::empty())).await?;
    let mut received = Received::new(&response);
    while let Some(frame) = response.body_mut().frame().await {
        received.add(frame?);
    }
    Ok(received)
}

/// Whether a space is before the status, at the start of a line, or in the name of a field.
fn has_stray_space(response: &[u8]) -> bool {
    response.split(|byte| *byte == b'\n').any(|line| match line.strip_prefix(b"HTTP/1.") {
        Some(status) => matches!(status, [_, b' ', b' ' | b'\t', ..]),
        None => line.iter().take_while(|byte| **byte != b':').any(|byte| b" \t".contains(byte)),
    })
}

#[tokio::test]
async fn the_mistakes_of_old_servers_are_repaired_and_end_the_connection() {
    for (field, expected) in [
        ("A: b \r\n \t c\r\n\td", Some("b c d")),
        ("A \t: b", Some("b")),
        ("A b: c", None),
        ("Transfer-Encoding: identity", None),
    ] {
        let response = format!("HTTP/1.1  200 OK\r\n{field}\r\nContent-Length: 2\r\n\r\nhi");
        for step in [1, MIN_READ] {
            let mut connection = Connection::new(backend(response.as_bytes(), step, false));
            let received =
                tokio::time::timeout(Duration::from_secs(30), receive(&mut connection)).await.unwrap().unwrap();
            assert_eq!(received.headers.get("a").map(|value| value.to_str().unwrap()), expected, "{field}");
            assert_eq!(received.body, b"hi");
            assert!(!connection.finish(), "{field}");
        }
    }
}

#[tokio::test]
async fn a_response_that_becomes_readable_after_a_failed_write_is_received() {
    let (reader, mut far) = tokio::io::duplex(64);
    let (closed, _) = tokio::io::duplex(64);
    tokio::spawn(async move { far.write_all(b"HTTP/1.1 413 \r\n\r\n").await });
    let received = receive(&mut Connection::new(Box::new(tokio::io::join(reader, closed)))).await;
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
    for (count, length) in [(1000, 1), (1001, 1), (1, MAX_HEAD - 25), (1, MAX_HEAD - 24), (1, MAX_HEAD - 23)] {
        let fields = format!("a: {}\r\n", "b".repeat(length)).repeat(count);
        responses.push(format!("HTTP/1.1 200 OK\r\n{fields}\r\n").into());
    }
    let mut accepted = 0;
    for (index, response) in responses.iter().enumerate() {
        let expected = receive_with_hyper(backend(response, MAX_BUFFER, true)).await.ok();
        // hyper does not look for `chunked` in a list that has other bytes than ASCII.
        let codings = expected.as_ref().map(|expected| expected.headers.get_all("transfer-encoding"));
        if codings.is_some_and(|codings| codings.iter().any(|list| list.to_str().is_err())) {
            continue;
        }
        let has_bare_line_feed = response.windows(2).any(|pair| pair[0] != b'\r' && pair[1] == b'\n');
        accepted += usize::from(expected.is_some());
        for step in [MAX_BUFFER, 1 + index % 40 + response.len() / 100] {
            let mut connection = Connection::new(backend(response, step, true));
            let received = receive(&mut connection).await;
            // hyper refuses the heads that are repaired here.
            if expected.is_none() && received.is_ok() && has_stray_space(response) {
                continue;
            }
            // hyper accepts one among trailers, where it makes the end of the body ambiguous.
            if has_bare_line_feed && matches!(received, Err(ExchangeError::Malformed(Malformed::Chunk))) {
                continue;
            }
            assert_eq!(received.ok(), expected, "{}", response.escape_ascii());
        }
    }
    assert!(accepted > 500, "{accepted}");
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
        ("1.1 200 OK\r\n\r\nhi", false),
        ("1.1 200 OK\r\nContent-Length: 2\r\n\r\nhiHTTP/1.1 200 OK\r\n\r\n", false),
        ("1.1 200 OK\r\nContent-Length: 9\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n", false),
    ] {
        let mut connection = Connection::new(backend(format!("HTTP/{response}").as_bytes(), MIN_READ, true));
        receive(&mut connection).await.unwrap();
        assert_eq!(connection.finish(), is_reusable, "{response}");
    }
}

#[tokio::test]
async fn another_protocol_is_refused_without_waiting_for_a_line() {
    let mut connection = Connection::new(backend(b"\0\0\0\x04\0\0\0\0\0", MIN_READ, false));
    let received = tokio::time::timeout(Duration::from_secs(30), receive(&mut connection)).await.unwrap();
    assert!(received.unwrap_err().is_malformed());
}

#[tokio::test]
async fn a_request_arrives_whole_through_partial_writes() {
    for step in 1..40 {
        let (mut near, mut far) = tokio::io::duplex(step);
        let target = PathAndQuery::from_static("/a?b");
        let mut sender = Sender::new(&Method::PUT, &target, false, Bytes::from("a body").into());
        for (name, value) in [("cookie", "a=1"), ("cookie", "b=2"), ("content-length", "6")] {
            sender.add_header(&name.parse().unwrap(), &value.parse().unwrap());
        }
        sender.end_head();
        tokio::spawn(poll_fn(move |cx| sender.poll_send(cx, &mut near)));
        let mut request = String::new();
        far.read_to_string(&mut request).await.unwrap();
        assert_eq!(request, "PUT /a?b HTTP/1.1\r\nCookie: a=1; b=2\r\nContent-Length: 6\r\n\r\na body");
    }
}

#[tokio::test(start_paused = true)]
async fn an_upload_outlasts_its_response_but_not_for_ever() {
    for (pause, is_whole) in [(DEFAULT_READ_TIMEOUT / 2, true), (DEFAULT_READ_TIMEOUT * 2, false)] {
        let (near, mut far) = tokio::io::duplex(64);
        far.write_all(b"HTTP/1.1 204 \r\n\r\n").await.unwrap();
        let body = Bytes::from(vec![b'x'; 1000]);
        let mut sender = Sender::new(&Method::PUT, &PathAndQuery::from_static("/"), false, body.clone().into());
        sender.end_head();
        let mut connection = Connection::new(Box::new(near));
        connection.send(sender).await.unwrap();
        assert!(!connection.finish());
        drop(connection);
        tokio::time::sleep(pause).await;
        let mut request = Vec::new();
        far.read_to_end(&mut request).await.unwrap();
        assert_eq!(request.ends_with(&body), is_whole);
    }
}
