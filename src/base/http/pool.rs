//! A client for URLs that keeps its connections.
#![allow(clippy::disallowed_methods, reason = "the one instantiation")]

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::body::Body;
use coracle_apimachinery::error_chain::explain;
use futures::future::BoxFuture;
use http::header::{PROXY_AUTHORIZATION, USER_AGENT};
use http::{HeaderValue, Request, Response};
use hyper::body::Incoming;
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::capture_connection;
use hyper_util::rt::TokioTimer;
use url::Url;

use crate::Executor;
use crate::connect::{AGENT, ConnectError, Connector, PoolConnector};
use crate::progress::Progress;
use crate::proxy::Proxies;
use crate::tls::HandshakeError;

/// An HTTP/1.1 client that follows no redirects and has no timeout once it is connected. Clones share the connections.
#[derive(Clone)]
pub struct HttpClient {
    client: Arc<Client<PoolConnector, Body>>,
    proxies: Arc<Proxies>,
    user_agent: &'static str,
}

/// How an [`HttpClient`] differs from others.
#[derive(Clone, Copy, Debug)]
pub struct PoolOptions {
    pub user_agent: &'static str,
    /// Capitalizes header names and skips invalid response headers, for servers that were tested only with Go's client.
    pub lenient: bool,
    pub idle_timeout: Duration,
    pub max_idle_per_host: usize,
    /// Bytes of one read, and of the head of a response; at least 8 KiB. A response that is not being read holds about three times as much.
    pub buffer_max: usize,
}

impl Default for PoolOptions {
    fn default() -> Self {
        Self {
            user_agent: AGENT,
            lenient: false,
            idle_timeout: Duration::from_secs(90),
            max_idle_per_host: 64,
            buffer_max: 408 << 10,
        }
    }
}

/// Why a request has no response.
#[derive(Debug, thiserror::Error)]
#[error("{cause}{via}")]
pub struct SendError {
    pub kind: SendErrorKind,
    pub cause: String,
    /// Names the proxy, if there is one.
    via: String,
}

/// How far a request came.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SendErrorKind {
    /// The URL or the proxy is invalid.
    Invalid,
    /// The request was not sent.
    Connect,
    /// The server's certificate was rejected.
    Certificate,
    /// The server does not use TLS.
    NotTls,
    /// The connection broke during the TLS handshake.
    Handshake,
    /// The request may have been received.
    Interrupted,
}

impl HttpClient {
    pub fn new(connector: Connector, options: PoolOptions) -> Self {
        let proxies = connector.proxies.clone();
        let client = Client::builder(Executor::default())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(options.idle_timeout)
            .pool_max_idle_per_host(options.max_idle_per_host)
            .http1_max_buf_size(options.buffer_max)
            .http1_title_case_headers(options.lenient)
            .http1_ignore_invalid_headers_in_responses(options.lenient)
            .build(PoolConnector(connector));
        Self { client: Arc::new(client), proxies, user_agent: options.user_agent }
    }

    /// Sends a request with an absolute URL.
    pub fn send(&self, mut request: Request<Body>) -> BoxFuture<'_, Result<Response<Incoming>, SendError>> {
        Box::pin(async move {
            let invalid = |cause| SendError { kind: SendErrorKind::Invalid, cause, via: String::new() };
            let url = Url::parse(&request.uri().to_string()).map_err(|error| invalid(error.to_string()))?;
            let proxy = self.proxies.find(&url).map_err(|error| invalid(error.to_string()))?;
            request.headers_mut().insert(USER_AGENT, HeaderValue::from_static(self.user_agent));
            // Through a tunnel the proxy's credentials would reach the server.
            if let Some(value) = proxy.filter(|proxy| proxy.forwards(&url)).and_then(|proxy| proxy.authorization()) {
                request.headers_mut().insert(PROXY_AUTHORIZATION, value);
            }
            self.client.request(request).await.map_err(|error| {
                let cause = error.source().unwrap_or(&error);
                let kind = match cause.downcast_ref() {
                    Some(ConnectError::Tls(HandshakeError::Certificate(_))) => SendErrorKind::Certificate,
                    Some(ConnectError::Tls(HandshakeError::NotTls)) => SendErrorKind::NotTls,
                    Some(ConnectError::Tls(HandshakeError::Other(_))) => SendErrorKind::Handshake,
                    Some(_) => SendErrorKind::Connect,
                    None => SendErrorKind::Interrupted,
                };
                let via = proxy.map(|proxy| format!(" (through the proxy {proxy})")).unwrap_or_default();
                SendError { kind, cause: explain(cause), via }
            })
        })
    }
}

/// Returns when `request` has had no connection of an [`HttpClient`] for `limit`, or when that has [stalled](Progress::stalled).
pub fn stalled(request: &mut Request<Body>, limit: Duration) -> BoxFuture<'static, ()> {
    let mut captured = capture_connection(request);
    Box::pin(async move {
        let connected = async {
            let mut extras = http::Extensions::new();
            if let Some(connection) = &*captured.wait_for_connection_metadata().await {
                connection.get_extras(&mut extras);
            }
            extras.remove::<Progress>().unwrap_or_default()
        };
        if let Ok(progress) = tokio::time::timeout(limit, connected).await {
            progress.stalled(limit).await;
        }
    })
}
