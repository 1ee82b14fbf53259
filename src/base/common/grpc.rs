//! gRPC without a gRPC library: `prost` messages over hyper's HTTP/2. Each call has a connection of its own.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | `client` | [`call`], [`call_unix`], [`stream`] and [`stream_unix`] |
//! | `server` | [`listen`] and [`serve`], for a Unix socket |
//! | `authority` | lets the server accept clients that send a socket's path as the host |

mod authority;
mod client;
mod server;
#[cfg(test)]
mod tests;

use bytes::{Buf, Bytes, BytesMut};
use prost::Message;

pub use self::client::{Metadata, Streaming, call, call_unix, call_unix_with, stream, stream_unix};
pub use self::server::{Call, Reply, listen, serve};

/// A limit for messages that hold a few names, in bytes.
pub const SMALL: usize = 64 << 10;
/// The limit of a message in gRPC's own libraries, in bytes.
pub const LARGE: usize = 4 << 20;
/// A flag for compression and the length of the message.
const PREFIX: usize = 5;
const CONTENT_TYPE: &str = "application/grpc";

/// A gRPC status other than OK, with its number. Errors show the variant's name, which is the name that Go prints.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Code {
    /// The call was canceled.
    Canceled = 1,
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
    /// The connection broke, the call timed out, or the peer does not speak the protocol.
    #[error("{0}")]
    Transport(String),
    /// The peer answered with another status than OK.
    #[error("rpc error: code = {code:?} desc = {message}")]
    Status { code: Code, message: String },
}

impl GrpcError {
    /// A status for a server to respond with.
    pub fn status(code: Code, message: impl Into<String>) -> Self {
        Self::Status { code, message: message.into() }
    }

    /// The status, if the peer sent one.
    #[must_use]
    pub fn code(&self) -> Option<Code> {
        match self {
            Self::Status { code, .. } => Some(*code),
            Self::Transport(_) => None,
        }
    }
}

fn transport(error: impl std::fmt::Display) -> GrpcError {
    GrpcError::Transport(error.to_string())
}

/// A message with its prefix.
fn frame(message: &impl Message) -> Bytes {
    let length = message.encoded_len();
    let mut framed = BytesMut::with_capacity(PREFIX + length);
    framed.extend_from_slice(&[0]);
    framed.extend_from_slice(&u32::try_from(length).unwrap_or(u32::MAX).to_be_bytes());
    // The only error is a lack of space, and this buffer grows.
    let _ = message.encode(&mut framed);
    framed.freeze()
}

/// Takes the first message out of `buffer` once it is complete.
fn unframe(buffer: &mut BytesMut, limit: usize) -> Result<Option<Bytes>, GrpcError> {
    let Some(&[compressed, a, b, c, d]) = buffer.first_chunk::<PREFIX>() else { return Ok(None) };
    let length = usize::try_from(u32::from_be_bytes([a, b, c, d])).unwrap_or(usize::MAX);
    if compressed != 0 {
        return Err(transport("a compressed message, or no gRPC"));
    }
    if length > limit {
        return Err(transport(format!("a message of {length} bytes exceeds the limit of {limit}")));
    }
    if buffer.len() - PREFIX < length {
        return Ok(None);
    }
    buffer.advance(PREFIX);
    Ok(Some(buffer.split_to(length).freeze()))
}
