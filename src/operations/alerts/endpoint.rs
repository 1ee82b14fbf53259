//! A URL that this server calls. All of it except scheme, host and port is secret: the path of a hook or a topic is its password.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use coracle_apimachinery::body::Body;
use coracle_common::dns::resolve::Resolver;
use coracle_http::connect::Connector;
use coracle_http::pool::{HttpClient, PoolOptions, SendError};
use coracle_http::proxy::Proxies;
use coracle_http::tls::{self, ConfigError, Trust};
use http::header::AUTHORIZATION;
use http::{HeaderValue, Method, Request, StatusCode, Uri};
use jiff::Timestamp;
use percent_encoding::percent_decode_str;
use tokio::time::{Instant, timeout_at};
use url::Url;

use super::message::Payload;
use crate::{InvalidReceiver, Settings};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Bytes of a response's body that are read.
const BODY_MAX: usize = 256;

/// Why a request was not accepted. The body of a response may repeat the URL, so no variant has it.
#[derive(Debug, thiserror::Error)]
pub(super) enum CallError {
    #[error("{0}")]
    Tls(ConfigError),
    #[error("{0}")]
    Request(http::Error),
    #[error("{0}")]
    Send(SendError),
    #[error("no response within {} s", REQUEST_TIMEOUT.as_secs())]
    Timeout,
    #[error("it responded with {0}")]
    Refused(StatusCode),
}

/// A checked URL.
#[derive(Clone)]
pub struct Endpoint {
    /// Without credentials.
    uri: Uri,
    authorization: Option<HeaderValue>,
    /// When this process read its settings.
    pub(super) since: Timestamp,
    /// For an https URL.
    pub trust: Trust,
}

impl Endpoint {
    pub(super) fn new(text: &str) -> Result<Self, InvalidReceiver> {
        let mut url = Url::parse(text).map_err(|_| InvalidReceiver::Url)?;
        // The parser skips further slashes, and would send the secret path of `http:///PATH` to the resolver as a host.
        let has_host = text.split_once("://").is_some_and(|(_, rest)| !rest.starts_with(['/', '\\']));
        if !has_host || !matches!(url.scheme(), "http" | "https") || text.trim().contains(char::is_whitespace) {
            return Err(InvalidReceiver::Url);
        }
        let authorization = authorization(&url)?;
        url.set_password(None).and_then(|()| url.set_username("")).map_err(|()| InvalidReceiver::Url)?;
        url.set_fragment(None);
        Ok(Self {
            uri: url.as_str().parse().map_err(|_| InvalidReceiver::Url)?,
            authorization,
            since: Timestamp::now(),
            trust: Trust::SystemAnd(Vec::new()),
        })
    }

    pub(super) fn uri(&self) -> &Uri {
        &self.uri
    }

    /// The part of the URL that may be shown.
    pub(super) fn origin(&self) -> String {
        let authority = self.uri.authority().map_or("", |authority| authority.as_str());
        format!("{}://{authority}", self.uri.scheme_str().unwrap_or_default())
    }

    /// Tells the endpoints of one cluster apart, and is too short to confirm a guess of the URL.
    pub(super) fn id(&self) -> String {
        let digest = ring::digest::digest(&ring::digest::SHA256, self.uri.to_string().as_bytes());
        digest.as_ref().iter().take(2).map(|byte| format!("{byte:02x}")).collect()
    }

    /// Returns the body of the response, or nothing if that is long or late. Calls are rare, so no connection is kept.
    pub(super) async fn call(&self, settings: &Settings, method: Method, payload: Payload) -> Result<Bytes, CallError> {
        let mut proxies = Proxies::of_api_server(|name| std::env::var(name).ok());
        proxies.except_cluster(&settings.cluster_domain, &settings.cluster_cidr, &settings.service_cidr);
        let resolver = Resolver::new(settings.resolv_conf.clone());
        let tls = tls::config(self.trust.clone(), None).map_err(CallError::Tls)?;
        let connector = Connector::new(Arc::new(resolver), Arc::new(proxies), tls);
        let client = HttpClient::new(connector, PoolOptions { max_idle_per_host: 0, ..PoolOptions::default() });
        let mut request = Request::builder().method(method).uri(&self.uri);
        for (name, value) in payload.headers {
            request = request.header(name, value.as_bytes());
        }
        if let Some(value) = &self.authorization {
            request = request.header(AUTHORIZATION, value);
        }
        let request = request.body(Body::full(payload.body)).map_err(CallError::Request)?;
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        let response = timeout_at(deadline, client.send(request)).await;
        let response = response.map_err(|_| CallError::Timeout)?.map_err(CallError::Send)?;
        if !response.status().is_success() {
            return Err(CallError::Refused(response.status()));
        }
        let body = timeout_at(deadline, Body::new(response.into_body()).collect(BODY_MAX)).await;
        Ok(body.ok().and_then(Result::ok).unwrap_or_default())
    }
}

impl fmt::Debug for Endpoint {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.origin())
    }
}

fn authorization(url: &Url) -> Result<Option<HeaderValue>, InvalidReceiver> {
    let decode = |text: &str| percent_decode_str(text).collect::<Vec<u8>>();
    let value = match (url.username(), url.password()) {
        ("", None) => return Ok(None),
        (_, None) => return Err(InvalidReceiver::Credentials),
        ("", Some(token)) => [&b"Bearer "[..], &decode(token)].concat(),
        (user, Some(password)) => format!("Basic {}", STANDARD.encode(decode(&format!("{user}:{password}")))).into(),
    };
    let mut value = HeaderValue::from_bytes(&value).map_err(|_| InvalidReceiver::Credentials)?;
    value.set_sensitive(true);
    Ok(Some(value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_become_a_header_and_only_the_origin_is_shown() {
        for (credentials, header) in [(":tk_hidden", "Bearer tk_hidden"), ("me:a%40b", "Basic bWU6YUBi")] {
            let endpoint = Endpoint::new(&format!("https://{credentials}@ntfy.test:8443/hidden?k=hidden")).unwrap();
            assert_eq!(endpoint.authorization.as_ref().unwrap(), header);
            assert_eq!(endpoint.uri, "https://ntfy.test:8443/hidden?k=hidden");
            assert_eq!(format!("{endpoint:?}"), "https://ntfy.test:8443");
        }
    }
}
