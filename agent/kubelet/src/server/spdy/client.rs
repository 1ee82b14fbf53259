//! The client's side, for the streaming server of a CRI runtime. All streams are opened at the start.

use std::collections::HashMap;
use std::io;

use bytes::Bytes;
use coracle_apimachinery::body::Body;
use coracle_http::client::{Http1Options, http1_once};
use futures::future::BoxFuture;
use http::{Request, StatusCode, Uri, header};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::sync::mpsc;

use super::headers::{self, Inflater};
use super::{Connection, FRAMES, NAME, Output, PIECES, PROTOCOL_VERSION, Stream, frame};

/// Connects to an `http` URL and opens one stream for each list of headers. The returned future carries the data until the
/// server closes the connection.
///
/// # Errors
/// The server cannot be reached, or does not switch to SPDY.
pub async fn open(
    url: &str,
    protocol: &'static str,
    wanted: &[Vec<(&str, &str)>],
) -> io::Result<(Vec<Stream>, BoxFuture<'static, ()>)> {
    let (reader, mut writer) = tokio::io::split(upgrade(url, protocol).await?);
    let (frames, mut outgoing) = mpsc::channel::<Bytes>(FRAMES);
    let (mut streams, mut inputs) = (Vec::new(), HashMap::new());
    // The streams of a client have odd numbers.
    for (stream, headers) in (1..).step_by(2).zip(wanted) {
        writer.write_all(&frame::syn_stream(stream, &headers::block(headers, stream == 1))).await?;
        let (sender, input) = mpsc::channel(PIECES);
        inputs.insert(stream, sender);
        streams.push(Stream {
            headers: Vec::new(),
            input,
            output: Output { stream, frames: frames.clone(), open: true },
        });
    }
    let connection = Connection {
        reader: BufReader::new(reader),
        inflater: Inflater::new().map_err(io::Error::other)?,
        frames,
        // Without a receiver, so a stream that the server opens ends the connection.
        streams: mpsc::channel(1).0,
        inputs,
        replied: true,
    };
    let write = async move {
        // After a failed write there may still be output to read.
        while let Some(frame) = outgoing.recv().await {
            let _ = writer.write_all(&frame).await;
        }
    };
    let carry = async move {
        tokio::select! {
            ended = connection.run() => tracing::debug!(error = ?ended.err(), "connection to a streaming server closed"),
            () = write => {}
        }
    };
    Ok((streams, Box::pin(carry)))
}

async fn upgrade(url: &str, protocol: &'static str) -> io::Result<TokioIo<Upgraded>> {
    let uri: Uri = url.parse().map_err(io::Error::other)?;
    let host = uri.authority().filter(|_| uri.scheme_str() == Some("http"));
    let host = host.ok_or_else(|| io::Error::other("its URL is not http; turn TLS off for streaming"))?.as_str();
    let socket = TcpStream::connect(host).await?;
    socket.set_nodelay(true)?;
    let request = Request::post(uri.path_and_query().map_or("/", |path| path.as_str()))
        .header(header::HOST, host)
        .header(header::CONNECTION, "Upgrade")
        .header(header::UPGRADE, NAME)
        .header(PROTOCOL_VERSION, protocol)
        .body(Body::empty())
        .map_err(io::Error::other)?;
    let (response, _connection) =
        http1_once(Http1Options::new(), Box::new(socket), request).await.map_err(io::Error::other)?;
    if response.status() != StatusCode::SWITCHING_PROTOCOLS {
        return Err(io::Error::other(format!("it responded with {}", response.status())));
    }
    hyper::upgrade::on(response).await.map(TokioIo::new).map_err(io::Error::other)
}
