//! Responses without a length that exceed a limit or break off.

use std::io::ErrorKind;

use coracle_routes::filter::Filter;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::support::*;
use crate::{Limits, Options};

const REQUEST: &str = "GET / HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n";
const START: &str = "Transfer-Encoding: chunked\r\n\r\n5\r\nfirst\r\n";

#[tokio::test]
async fn a_limit_on_responses_decides_before_the_head_is_sent() {
    for (rest, status, parts) in [
        ("4\r\nlast\r\n0\r\n\r\n", 200, &["Content-Length: 9\r\n", "\r\n\r\nfirstlast"][..]),
        ("6\r\nsecond\r\n0\r\n\r\n", 500, &["!first"]),
        ("", 502, &["!first"]),
    ] {
        let stage = Stage::new(route(vec![Filter::ResponseLimit(9)])).await;
        let (mut client, mut backend) = begin(&stage, &scripted(&stage).await, REQUEST).await;
        backend.write_all(format!("HTTP/1.1 200 OK\r\n{START}{rest}").as_bytes()).await.unwrap();
        drop(backend);
        check(&read_to_end(&mut client).await, status, parts);
    }
}

#[tokio::test]
async fn a_response_that_is_not_buffered_flows_and_lacks_its_end_beyond_the_limit() {
    for (bodies, header) in [(0, ""), (1 << 20, "Content-Type: text/event-stream\r\n")] {
        for (rest, is_whole) in [("4\r\nlast\r\n0\r\n\r\n", true), ("6\r\nsecond\r\n0\r\n\r\n", false)] {
            let options = Options { limits: Limits { bodies, ..Limits::default() }, ..Options::default() };
            let stage = Stage::with(options, route(vec![Filter::ResponseLimit(9)])).await;
            let (mut client, mut backend) = begin(&stage, &scripted(&stage).await, REQUEST).await;
            backend.write_all(format!("HTTP/1.1 200 OK\r\n{header}{START}").as_bytes()).await.unwrap();
            check(&read_until(&mut client, "first").await, 200, &[]);
            backend.write_all(rest.as_bytes()).await.unwrap();
            assert_eq!(read_to_end(&mut client).await.ends_with("0\r\n\r\n"), is_whole, "{header}{rest}");
        }
    }
}

#[tokio::test]
async fn a_client_with_http_1_0_gets_a_reset_instead_of_the_end_of_an_incomplete_response() {
    for (rest, expected) in [("0\r\n\r\n", Ok(0)), ("", Err(ErrorKind::ConnectionReset))] {
        let stage = Stage::new(route(vec![])).await;
        let (mut client, mut backend) = begin(&stage, &scripted(&stage).await, "GET / HTTP/1.0\r\n\r\n").await;
        backend.write_all(format!("HTTP/1.1 200 OK\r\n{START}").as_bytes()).await.unwrap();
        read_until(&mut client, "first").await;
        backend.write_all(rest.as_bytes()).await.unwrap();
        drop(backend);
        assert_eq!(soon(client.read_to_end(&mut Vec::new())).await.map_err(|error| error.kind()), expected);
    }
}
