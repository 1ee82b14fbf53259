//! Unary gRPC calls without a gRPC library: one HTTP/2 request on a connection of its own.

use bytes::Bytes;
use http::{Request, header};
use http_body_util::{BodyExt, Full, Limited};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::task::AbortOnDropHandle;

/// The largest response, in bytes.
const MAX_BODY: usize = 64 * 1024;
/// A flag for compression and the length of the message.
const PREFIX: usize = 5;

/// Why a call has no response.
#[derive(Debug, thiserror::Error)]
pub enum GrpcError {
    /// The connection broke, or the peer does not speak gRPC.
    #[error("{0}")]
    Transport(String),
    /// The peer answered with another status than OK.
    #[error("rpc error: code = {code} desc = {message}")]
    Status { code: String, message: String },
}

fn transport(error: impl std::fmt::Display) -> GrpcError {
    GrpcError::Transport(error.to_string())
}

/// Sends one protobuf message to `http://HOST/SERVICE/METHOD` and returns the response's. The caller sets the timeout.
///
/// # Errors
/// See [`GrpcError`].
pub async fn call<S>(stream: S, url: &str, user_agent: &str, message: &[u8]) -> Result<Bytes, GrpcError>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let handshake = hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream));
    let (mut sender, connection) = handshake.await.map_err(transport)?;
    let _connection = AbortOnDropHandle::new(tokio::spawn(connection));
    let length = u32::try_from(message.len()).map_err(transport)?;
    let request = Request::post(url)
        .header(header::CONTENT_TYPE, "application/grpc")
        .header(header::USER_AGENT, user_agent)
        .header(header::TE, "trailers")
        .body(Full::new(Bytes::from([&[0], &length.to_be_bytes()[..], message].concat())));
    let (head, body) = sender.send_request(request.map_err(transport)?).await.map_err(transport)?.into_parts();
    let body = Limited::new(body, MAX_BODY).collect().await.map_err(transport)?;
    let status = body.trailers().unwrap_or(&head.headers);
    let find = |name: &str| status.get(name).and_then(|value| value.to_str().ok()).map(str::to_owned);
    if let Some(code) = find("grpc-status").filter(|code| code != "0") {
        return Err(GrpcError::Status { code, message: find("grpc-message").unwrap_or_default() });
    }
    let body = body.to_bytes();
    Ok(body.slice(PREFIX.min(body.len())..))
}
