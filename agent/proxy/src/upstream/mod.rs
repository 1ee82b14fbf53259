//! The side of the backends.
//!
//! # Layout
//! | module | content |
//! | --- | --- |
//! | `registry` | endpoints and TLS settings, which outlive tables |
//! | `resolver`, `nodes` | the addresses of external names, and which addresses are permitted |
//! | `watched`, `link` | a socket, and hyper's client on it |
//! | `pool`, `logins` | connections that wait for any client, or for the one that has logged in on them |
//! | `lease` | one exchange, and whether another may follow it |
//! | `outgoing`, `spelling` | the request as a backend gets it |
//! | `attempts` | one request with its timeouts and retries, and the choice of its connection |

mod attempts;
mod lease;
mod link;
mod logins;
mod nodes;
mod outgoing;
mod pool;
mod registry;
mod resolver;
mod spelling;
#[cfg(test)]
mod tests;
mod watched;

use std::io;
use std::net::SocketAddr;

use http::StatusCode;

pub(crate) use self::attempts::{DEFAULT_READ_TIMEOUT, Policy, connect_stream, forward};
pub(crate) use self::lease::Lease;
pub(crate) use self::link::MAX_FIELDS;
pub(crate) use self::logins::{Logins, Visitor, has_challenge};
pub(crate) use self::outgoing::{Outgoing, Payload};
pub(crate) use self::pool::Pool;
pub(crate) use self::registry::{Registry, Upstream};
pub(crate) use self::resolver::{Resolver, is_permitted};
pub(crate) use self::watched::Connections;

/// Why a request has no response from a backend.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Failure {
    #[error("the route has no valid backend")]
    NoBackend,
    #[error("the backend has no ready endpoint")]
    NoEndpoint,
    #[error(
        "{0} has no address, or only loopback, link-local and node addresses; name a node's port in an EndpointSlice"
    )]
    Unresolved(String),
    #[error("{0} leads back to the proxy, which would take the node for the client")]
    Reentry(SocketAddr),
    #[error("the backend of this TLS stream leads back to the proxy")]
    Loop,
    #[error("failed to connect to {0}")]
    Connect(SocketAddr, #[source] io::Error),
    #[error("the node of {0} does not respond")]
    Unreachable(SocketAddr),
    #[error("the TLS handshake with {0} failed")]
    Tls(SocketAddr, #[source] Box<coracle_http::tls::HandshakeError>),
    #[error("the exchange with the backend failed")]
    Exchange(#[from] hyper::Error),
    #[error("the backend closed the connection before the end of its response")]
    Truncated,
    #[error("the backend sent `Transfer-Encoding: identity` without `Connection: close`; remove the former")]
    IdentityCoding,
    #[error("the backend switched protocols unexpectedly")]
    Upgrade,
    #[error("the response is larger than a Middleware allows")]
    TooLarge,
    #[error("failed to compress the response")]
    Compression(#[source] io::Error),
    #[error("the backend did not respond in time")]
    Timeout,
    #[error("the request cannot be forwarded: {0}")]
    Upload(StatusCode),
}

impl Failure {
    pub(crate) fn status(&self) -> StatusCode {
        match self {
            Self::NoBackend | Self::TooLarge => StatusCode::INTERNAL_SERVER_ERROR,
            Self::NoEndpoint => StatusCode::SERVICE_UNAVAILABLE,
            Self::Connect(_, error) if error.kind() == io::ErrorKind::TimedOut => StatusCode::GATEWAY_TIMEOUT,
            Self::Timeout => StatusCode::GATEWAY_TIMEOUT,
            Self::Upload(status) => *status,
            _ => StatusCode::BAD_GATEWAY,
        }
    }
}
