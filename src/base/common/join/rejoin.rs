//! How a member returns without a token after its certificate has expired or the cluster's CAs were replaced.
//!
//! It sends a secret of its own, and only to a server whose certificate leads to the CA that it knows. Each replaced CA has
//! cross-signed its successor. Servers provide those certificates on request instead of in the handshake, so that the trust of
//! other clients still ends with a rotation.

use std::time::Duration;

use http::StatusCode;
use k8s_openapi::ByteString;
use rustls::pki_types::CertificateDer;
use serde_json::Value;

use super::pinned::{self, ConnectError, PinnedConnection};
use super::request::{RequestError, send};
use crate::dns::resolve::Resolver;
use crate::routes;

/// Rotations that a machine may miss; webpki accepts at most six intermediates.
pub const MAX_SUCCESSION: usize = 5;
/// It allows for round trips of several seconds, and the machine repeats an attempt that has timed out.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);

/// Why a server did not take a member back.
#[derive(Debug, thiserror::Error)]
pub enum RejoinError {
    /// No connection.
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// The request failed or was refused.
    #[error(transparent)]
    Request(#[from] RequestError),
    /// No response.
    #[error("{0} did not respond in time")]
    Timeout(String),
    /// Nothing was sent to it.
    #[error(
        "the CA of {0} is no successor of the one that this machine trusts: the CAs were replaced with `rotate-ca --now` while \
         this machine was offline, or the server belongs to another cluster"
    )]
    OtherCa(String),
}

impl RejoinError {
    /// Whether an administrator has to act.
    #[must_use]
    pub fn is_refusal(&self) -> bool {
        let code = if let Self::Request(RequestError::Refused { code, .. }) = self { Some(*code) } else { None };
        matches!(self, Self::OtherCa(_)) || matches!(code, Some(StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN))
    }
}

/// POSTs `body` to the server at `address`, if `root` or a successor of it has signed that server's certificate.
///
/// # Errors
/// See [`RejoinError`].
pub async fn post(
    resolver: &Resolver,
    address: &str,
    root: &CertificateDer<'static>,
    path: &str,
    body: &Value,
) -> Result<Value, RejoinError> {
    let late = |_| RejoinError::Timeout(address.to_owned());
    let connected = tokio::time::timeout(CONNECT_TIMEOUT, Box::pin(connect(resolver, address, root))).await;
    let sent = Box::pin(send(connected.map_err(late)??.stream, path, None, body));
    Ok(tokio::time::timeout(super::request::TIMEOUT, sent).await.map_err(late)??)
}

async fn connect(
    resolver: &Resolver,
    address: &str,
    root: &CertificateDer<'static>,
) -> Result<PinnedConnection, RejoinError> {
    match pinned::connect(resolver, address, super::CaHash::of(root)).await {
        Err(ConnectError::OtherCluster(_)) => {}
        result => return Ok(result?),
    }
    let stream = pinned::connect_unproved(resolver, address).await?;
    let succession: Vec<ByteString> = match send(stream, routes::JOIN_SUCCESSION.path, None, &Value::Null).await {
        Err(error @ RequestError::Http(_)) => return Err(error.into()),
        // The other end has proved nothing, so its text is not shown.
        result => result.unwrap_or_default(),
    };
    let chain = succession.into_iter().take(MAX_SUCCESSION).map(|der| der.0.into()).collect();
    pinned::connect_through(resolver, address, root, chain).await.map_err(|error| match error {
        ConnectError::Certificate(..) => RejoinError::OtherCa(address.to_owned()),
        error => error.into(),
    })
}
