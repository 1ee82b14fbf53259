//! The connections of pulls, for requests to other servers that the administrator has configured.

use std::error::Error;
use std::sync::Arc;

use bytes::Bytes;
use coracle_apimachinery::error_chain::explain;
use coracle_common::dns::resolve::Resolver;
use coracle_http::tls::HandshakeError;
use http::header::{PROXY_AUTHORIZATION, USER_AGENT};
use http::{HeaderValue, Request, Response};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper_util::client::legacy::Client;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use url::Url;

use super::addresses::AddressScope;
use super::connect::{AGENT, ConnectError, Connector};
use super::proxy::Proxies;
use super::transport::sensitive;

/// An HTTP/1.1 client that follows no redirects and has no timeout once it is connected.
#[derive(Clone)]
pub struct HttpClient {
    client: Client<Connector, Full<Bytes>>,
    proxies: Arc<Proxies>,
}

/// Why a request has no response.
#[derive(Debug, thiserror::Error)]
pub enum SendError {
    /// The URL or the proxy is invalid.
    #[error("{0}")]
    Invalid(String),
    /// The request was not sent.
    #[error("{0}")]
    Connect(String),
    /// The server's certificate was rejected.
    #[error("{0}")]
    Certificate(String),
    /// The server does not use TLS.
    #[error("{0}")]
    NotTls(String),
    /// The request may have been received.
    #[error("{0}")]
    Interrupted(String),
}

impl HttpClient {
    /// A client that may connect to any address.
    pub fn new(resolver: &Resolver, proxies: Proxies, tls: Arc<rustls::ClientConfig>) -> Self {
        let proxies = Arc::new(proxies);
        let connector = Connector::new(resolver, AddressScope::Named, proxies.clone(), tls);
        Self { client: Client::builder(TokioExecutor::new()).pool_timer(TokioTimer::new()).build(connector), proxies }
    }

    /// Sends a request with an absolute URL.
    ///
    /// # Errors
    /// When no response arrives.
    pub async fn send(&self, mut request: Request<Full<Bytes>>) -> Result<Response<Incoming>, SendError> {
        let invalid = |error: &dyn Error| SendError::Invalid(error.to_string());
        let url = Url::parse(&request.uri().to_string()).map_err(|error| invalid(&error))?;
        let proxy = self.proxies.find(&url).map_err(|error| invalid(&error))?;
        request.headers_mut().insert(USER_AGENT, HeaderValue::from_static(AGENT));
        if let Some(credentials) = proxy.and_then(|proxy| proxy.request_credentials(&url)) {
            let value = sensitive(&credentials.basic()).map_err(|error| invalid(&error))?;
            request.headers_mut().insert(PROXY_AUTHORIZATION, value);
        }
        self.client.request(request).await.map_err(|error| {
            let cause = error.source().unwrap_or(&error);
            let via = proxy.map(|proxy| format!(" (through the proxy {proxy})")).unwrap_or_default();
            let Some(connect) = cause.downcast_ref::<ConnectError>() else {
                return SendError::Interrupted(explain(cause) + &via);
            };
            let text = format!("{connect}{via}");
            match connect {
                ConnectError::Tls(HandshakeError::Certificate(_)) => SendError::Certificate(text),
                ConnectError::Tls(HandshakeError::NotTls) => SendError::NotTls(text),
                _ => SendError::Connect(text),
            }
        })
    }
}
