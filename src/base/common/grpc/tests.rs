use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::mpsc;

use super::*;

const TIMEOUT: Duration = Duration::from_secs(60);

/// `prost` encodes a `String` as a message with one field.
async fn handle(call: Call) -> Result<Reply, GrpcError> {
    let text: String = call.message()?;
    match call.path.as_str() {
        "/test/Repeat" => Ok(Reply::one(&text.repeat(1000))),
        "/test/Fail" => Err(GrpcError::status(Code::NotFound, text)),
        "/test/Hang" => std::future::pending().await,
        "/test/Words" => {
            let (sender, receiver) = mpsc::channel(8);
            text.split(' ').for_each(|word| sender.try_send(word.to_owned()).unwrap());
            Ok(Reply::stream(receiver))
        }
        _ => Err(call.unimplemented()),
    }
}

fn start() -> (tempfile::TempDir, PathBuf) {
    let folder = tempfile::tempdir().unwrap();
    let socket = folder.path().join("socket");
    tokio::spawn(serve(listen(&socket).unwrap(), handle));
    (folder, socket)
}

async fn unary(socket: &Path, method: &str, text: &str, limit: usize) -> Result<String, String> {
    call_unix(socket, "test", method, &text.to_owned(), TIMEOUT, limit).await.map_err(|error| error.to_string())
}

#[test]
fn status_codes_are_shown_as_go_prints_them() {
    assert_eq!(Code::from_number(0), None);
    for (number, name) in [(1, "Canceled"), (2, "Unknown"), (5, "NotFound"), (16, "Unauthenticated"), (17, "Unknown")] {
        let error = GrpcError::status(Code::from_number(number).unwrap(), "text");
        assert_eq!(error.to_string(), format!("rpc error: code = {name} desc = text"));
    }
    assert!((1..=16).all(|number| Code::from_number(number).unwrap() as usize == number));
}

#[tokio::test]
async fn a_response_may_be_as_large_as_the_caller_allows() {
    let (_folder, socket) = start();
    let text = "a".repeat(100);
    assert_eq!(unary(&socket, "Repeat", &text, LARGE).await.unwrap(), text.repeat(1000));
    assert!(unary(&socket, "Repeat", &text, SMALL).await.unwrap_err().ends_with("exceeds the limit of 65536"));
}

#[tokio::test]
async fn failures_reach_the_caller() {
    let (_folder, socket) = start();
    let text = "100%25 + é\nmore";
    assert_eq!(unary(&socket, "Fail", text, SMALL).await, Err(format!("rpc error: code = NotFound desc = {text}")));
    assert!(unary(&socket, "Other", "", SMALL).await.unwrap_err().contains("Unimplemented"));
    assert!(unary(&socket, "Words", "a b", SMALL).await.unwrap_err().contains("more than one message"));
    let late = call_unix::<()>(&socket, "test", "Hang", &(), Duration::from_millis(20), SMALL).await;
    assert_eq!(late.unwrap_err().to_string(), "no response within 20ms");
}

#[tokio::test]
async fn a_stream_yields_its_messages_and_ends() {
    let (_folder, socket) = start();
    let mut words = stream_unix::<String>(&socket, "test", "Words", &"a  b".to_owned(), SMALL).await.unwrap();
    for expected in [Some("a"), Some(""), Some("b"), None] {
        assert_eq!(words.next().await.unwrap().as_deref(), expected);
    }
}

#[tokio::test]
async fn a_path_is_accepted_as_the_authority() {
    let (_folder, socket) = start();
    let http2 = |kind: u8, flags: u8, stream: u8, payload: &[u8]| {
        [&[0, 0, u8::try_from(payload.len()).unwrap(), kind, flags, 0, 0, 0, stream], payload].concat()
    };
    let request = [
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(),
        http2(4, 0, 0, b""),
        http2(1, 4, 1, b"\x83\x86\x44\x0b/test/Words\x41\x0b/run/a.sock"),
        http2(0, 1, 1, &frame(&"served".to_owned())),
    ];
    let mut stream = tokio::net::UnixStream::connect(socket).await.unwrap();
    stream.write_all(&request.concat()).await.unwrap();
    let mut response = Vec::new();
    while !response.windows(6).any(|bytes| bytes == b"served") {
        assert_ne!(tokio::time::timeout(TIMEOUT, stream.read_buf(&mut response)).await.unwrap().unwrap(), 0);
    }
}
