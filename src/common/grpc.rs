//! Unary gRPC calls without a gRPC library: one HTTP/2 request on a connection of its own.

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use coracle_schema::proto::wire::{BYTES, Reader, VARINT, Writer};
use http::{Request, header};
use http_body_util::{BodyExt, Full, Limited};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::task::AbortOnDropHandle;

use crate::query::unescape;

/// The largest response, in bytes.
const MAX_BODY: usize = 64 * 1024;
/// A flag for compression and the length of the message.
const PREFIX: usize = 5;

/// A gRPC status other than OK. Errors show the variant's name, which is the name that Go prints.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Code {
    /// The call was canceled.
    Canceled,
    /// An error of no other kind, or an undefined code.
    Unknown,
    /// The request is invalid in any state.
    InvalidArgument,
    /// The call timed out.
    DeadlineExceeded,
    /// The entity does not exist.
    NotFound,
    /// The entity already exists.
    AlreadyExists,
    /// The caller is not authorized.
    PermissionDenied,
    /// A quota or another resource is used up.
    ResourceExhausted,
    /// The current state does not allow the call.
    FailedPrecondition,
    /// The call conflicts with another one.
    Aborted,
    /// A value is outside the supported range.
    OutOfRange,
    /// The peer does not support the method.
    Unimplemented,
    /// The peer had an internal error.
    Internal,
    /// The service is temporarily unavailable.
    Unavailable,
    /// Data was lost or corrupted.
    DataLoss,
    /// The caller has no valid credentials.
    Unauthenticated,
}

impl Code {
    /// The error that a `grpc-status` number stands for; `None` for OK.
    fn from_number(number: usize) -> Option<Self> {
        Some(match number {
            0 => return None,
            1 => Self::Canceled,
            3 => Self::InvalidArgument,
            4 => Self::DeadlineExceeded,
            5 => Self::NotFound,
            6 => Self::AlreadyExists,
            7 => Self::PermissionDenied,
            8 => Self::ResourceExhausted,
            9 => Self::FailedPrecondition,
            10 => Self::Aborted,
            11 => Self::OutOfRange,
            12 => Self::Unimplemented,
            13 => Self::Internal,
            14 => Self::Unavailable,
            15 => Self::DataLoss,
            16 => Self::Unauthenticated,
            _ => Self::Unknown,
        })
    }

    /// Whether the call may still be in progress in the peer.
    #[must_use]
    pub fn is_uncertain(self) -> bool {
        matches!(
            self,
            Self::Canceled | Self::DeadlineExceeded | Self::Unavailable | Self::ResourceExhausted | Self::Aborted
        )
    }
}

/// Why a call has no response.
#[derive(Debug, thiserror::Error)]
pub enum GrpcError {
    /// The connection broke, or the peer does not speak gRPC.
    #[error("{0}")]
    Transport(String),
    /// The peer answered with another status than OK.
    #[error("rpc error: code = {code:?} desc = {message}")]
    Status { code: Code, message: String },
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
    let find = |name: &str| status.get(name).and_then(|value| value.to_str().ok());
    let code = find("grpc-status").and_then(|code| code.parse().ok());
    let code: usize =
        code.ok_or_else(|| transport(format!("a response with HTTP status {} and no gRPC status", head.status)))?;
    if let Some(code) = Code::from_number(code) {
        let message = unescape(&find("grpc-message").unwrap_or_default().replace('+', "%2B"));
        return Err(GrpcError::Status { code, message });
    }
    let body = body.to_bytes();
    Ok(body.slice(PREFIX.min(body.len())..))
}

/// Calls a plug-in at its Unix socket.
///
/// # Errors
/// See [`GrpcError`]; a timeout is one of transport.
pub async fn call_plugin(
    socket: &Path,
    service: &str,
    method: &str,
    request: Writer,
    timeout: Duration,
) -> Result<Message, GrpcError> {
    let exchange = async {
        let stream = tokio::net::UnixStream::connect(socket).await;
        let stream = stream.map_err(|error| transport(format!("connect to {}: {error}", socket.display())))?;
        call(stream, &format!("http://localhost/{service}/{method}"), "coracle", &request.into_bytes()).await
    };
    let late = |_| transport(format!("no response within {timeout:?}"));
    Message::parse(&tokio::time::timeout(timeout, exchange).await.map_err(late)??)
}

/// The fields of a protobuf message, by number. An absent field is empty or zero; of a repeated one the last counts.
#[derive(Default)]
pub struct Message {
    delimited: Vec<(u32, Vec<u8>)>,
    integers: Vec<(u32, i64)>,
}

impl Message {
    /// Reads one level; nested messages stay bytes.
    ///
    /// # Errors
    /// The bytes are no protobuf message.
    pub fn parse(bytes: &[u8]) -> Result<Message, GrpcError> {
        let (mut reader, mut message) = (Reader::new(bytes), Message::default());
        while let Some((number, wire)) = reader.tag().map_err(transport)? {
            match wire {
                BYTES => message.delimited.push((number, reader.bytes(wire, "").map_err(transport)?.to_vec())),
                VARINT => message.integers.push((number, reader.int(wire, "").map_err(transport)?)),
                _ => reader.skip(wire).map_err(transport)?,
            }
        }
        Ok(message)
    }

    /// Every value of a repeated length-delimited field.
    pub fn all(&self, number: u32) -> impl Iterator<Item = &[u8]> {
        self.delimited.iter().filter(move |field| field.0 == number).map(|field| &field.1[..])
    }

    /// A length-delimited field.
    pub fn bytes(&self, number: u32) -> &[u8] {
        self.all(number).last().unwrap_or_default()
    }

    /// A string field; invalid UTF-8 is replaced.
    pub fn text(&self, number: u32) -> String {
        String::from_utf8_lossy(self.bytes(number)).into_owned()
    }

    /// An integer or enumeration field.
    pub fn int(&self, number: u32) -> i64 {
        self.integers.iter().rfind(|field| field.0 == number).map_or(0, |field| field.1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_codes_are_shown_as_go_prints_them() {
        assert_eq!(Code::from_number(0), None);
        for (number, name) in
            [(1, "Canceled"), (2, "Unknown"), (5, "NotFound"), (16, "Unauthenticated"), (17, "Unknown")]
        {
            let error = GrpcError::Status { code: Code::from_number(number).unwrap(), message: "text".to_owned() };
            assert_eq!(error.to_string(), format!("rpc error: code = {name} desc = text"));
        }
    }
}
