//! The HTTP request of a probe or hook. It behaves as Go's client does under upstream's kubelet.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | here | headers, redirects, one exchange |
//! | `target` | from `httpGet.path` to the request line (pure) |
//! | `tls` | HTTPS without verification |

mod target;
mod tls;

use std::net::IpAddr;

use coracle_apimachinery::body::Body;
use coracle_common::dns::resolve::Resolver;
use coracle_http::Io;
use coracle_http::client::{self, ConnectionGuard, Http1Options};
use http::{HeaderMap, HeaderName, HeaderValue, header};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use k8s_openapi::api::core::v1::{Container, HTTPGetAction, HTTPHeader};
use url::Url;

use super::dial::{DialError, Endpoint, EndpointError};

/// Bytes of a response that are read.
const MAX_BODY: usize = 10 * 1024;
/// Requests of one attempt, redirects included.
const MAX_REQUESTS: usize = 10;
const REDIRECTS: [u16; 5] = [301, 302, 303, 307, 308];

/// A request without a response. Texts are like Go's, tools show them.
#[derive(Debug, thiserror::Error)]
#[error("Get {url:?}: {cause}")]
pub struct GetError {
    /// The request that failed.
    pub url: String,
    /// Why.
    pub cause: Cause,
}

/// Why a request has no response.
#[derive(Debug, thiserror::Error)]
pub enum Cause {
    /// No connection.
    #[error(transparent)]
    Dial(#[from] DialError),
    /// The server does not speak TLS.
    #[error("http: server gave HTTP response to HTTPS client")]
    NotTls,
    /// No response in time.
    #[error("context deadline exceeded (Client.Timeout exceeded while awaiting headers)")]
    Timeout,
    /// Anything else.
    #[error("{0}")]
    Protocol(String),
}

fn protocol(error: impl std::fmt::Display) -> Cause {
    Cause::Protocol(error.to_string())
}

/// A GET request.
#[derive(Debug, Clone)]
pub struct Request {
    /// Where it goes.
    pub endpoint: Endpoint,
    is_https: bool,
    /// Path and query.
    target: String,
    headers: Vec<HTTPHeader>,
    user_agent: &'static str,
}

/// A response whose body has not been read.
pub struct Response {
    inner: http::Response<Incoming>,
    _connection: ConnectionGuard,
}

impl Request {
    /// The request that `action` describes.
    ///
    /// # Errors
    /// See [`EndpointError`].
    pub fn new(
        action: &HTTPGetAction,
        container: &Container,
        pod_ip: Option<IpAddr>,
        user_agent: &'static str,
    ) -> Result<Self, EndpointError> {
        Ok(Self {
            endpoint: Endpoint::new(action.host.as_deref(), &action.port, container, pod_ip)?,
            is_https: action.scheme.as_deref() == Some("HTTPS"),
            target: target::of(action.path.as_deref().unwrap_or_default()),
            headers: action.http_headers.clone().unwrap_or_default(),
            user_agent,
        })
    }

    /// The same request over plain HTTP, which must not carry its credentials.
    #[must_use]
    pub fn without_tls(mut self) -> Self {
        self.is_https = false;
        self.remove_header(&header::AUTHORIZATION);
        self
    }

    /// The error of this request.
    pub fn error(&self, cause: Cause) -> GetError {
        GetError { url: self.url(), cause }
    }

    /// Sends it and follows redirects to the same host, whatever their port and scheme. The caller sets the timeout.
    ///
    /// # Errors
    /// When there is no response.
    pub async fn send(&self, resolver: &Resolver) -> Result<Response, GetError> {
        let (mut request, mut referer) = (self.clone(), None);
        for _ in 0..MAX_REQUESTS {
            let response = request.once(resolver, referer).await.map_err(|cause| request.error(cause))?;
            let Some(next) = request.redirected(&response).map_err(|cause| request.error(cause))? else {
                return Ok(response);
            };
            referer = (next.is_https || !request.is_https).then(|| request.url());
            request = next;
        }
        Err(request.error(protocol(format!("stopped after {MAX_REQUESTS} redirects"))))
    }

    fn url(&self) -> String {
        format!("{}://{}{}", if self.is_https { "https" } else { "http" }, self.endpoint, self.target)
    }

    fn remove_header(&mut self, name: &HeaderName) {
        self.headers.retain(|header| !header.name.eq_ignore_ascii_case(name.as_str()));
    }

    /// The next request; none if the response is final or leads to another host.
    fn redirected(&self, response: &Response) -> Result<Option<Self>, Cause> {
        let location = response.inner.headers().get(header::LOCATION).filter(|location| !location.is_empty());
        let Some(location) = location.filter(|_| REDIRECTS.contains(&response.status())) else { return Ok(None) };
        let location = String::from_utf8_lossy(location.as_bytes());
        let base = Url::parse(&self.url()).map_err(protocol)?;
        let url = base.join(&location);
        let url = url.map_err(|error| protocol(format!("failed to parse Location header {location:?}: {error}")))?;
        if url.host() != base.host() {
            return Ok(None);
        }
        let port = url.port_or_known_default().filter(|_| matches!(url.scheme(), "http" | "https"));
        let mut next = self.clone();
        next.endpoint.port = port.ok_or_else(|| protocol(format!("unsupported protocol scheme {:?}", url.scheme())))?;
        next.is_https = url.scheme() == "https";
        next.target = url.query().map_or_else(|| url.path().to_owned(), |query| format!("{}?{query}", url.path()));
        // A `Host` of the pod's own outlives only relative redirects.
        if Url::parse(&location).is_ok() {
            next.remove_header(&header::HOST);
        }
        Ok(Some(next))
    }

    fn headers(&self, referer: Option<String>) -> Result<HeaderMap, Cause> {
        let mut headers = HeaderMap::new();
        for own in &self.headers {
            let invalid = || protocol(format!("net/http: invalid header field value for {:?}", own.name));
            let name = HeaderName::try_from(&own.name).map_err(|_| invalid())?;
            let value =
                HeaderValue::from_bytes(own.value.trim_matches([' ', '\t']).as_bytes()).map_err(|_| invalid())?;
            let is_framing = [header::CONTENT_LENGTH, header::TRANSFER_ENCODING, header::TRAILER].contains(&name);
            let is_repeated = [header::HOST, header::USER_AGENT].contains(&name) && headers.contains_key(&name);
            if !is_framing && !is_repeated {
                headers.try_append(name, value).map_err(protocol)?;
            }
        }
        let value = |text: &str| HeaderValue::from_bytes(text.as_bytes()).map_err(protocol);
        if headers.get(header::HOST).is_none_or(HeaderValue::is_empty) {
            headers.try_insert(header::HOST, value(&self.endpoint.to_string())?).map_err(protocol)?;
        }
        let defaults = [(header::USER_AGENT, self.user_agent), (header::ACCEPT, "*/*"), (header::CONNECTION, "close")];
        for (name, default) in defaults.into_iter().chain(referer.as_deref().map(|url| (header::REFERER, url))) {
            // An empty value suppresses the default.
            match headers.get(&name).map(HeaderValue::is_empty) {
                None => drop(headers.try_insert(name, value(default)?).map_err(protocol)?),
                Some(true) => drop(headers.remove(name)),
                Some(false) => {}
            }
        }
        Ok(headers)
    }

    async fn once(&self, resolver: &Resolver, referer: Option<String>) -> Result<Response, Cause> {
        let mut request = http::Request::get(&self.target).body(Body::empty()).map_err(protocol)?;
        *request.headers_mut() = self.headers(referer)?;
        let stream = Box::new(self.endpoint.connect(resolver).await?);
        if !self.is_https {
            return exchange(stream, request).await.map_err(protocol);
        }
        let stream = tls::connect(&self.endpoint.host, stream).await?;
        if stream.session().alpn_protocol() != Some(tls::HTTP2) {
            return exchange(stream, request).await.map_err(protocol);
        }
        let host = request.headers_mut().remove(header::HOST);
        let host = host.as_ref().and_then(|host| host.to_str().ok()).unwrap_or_default();
        *request.uri_mut() = format!("https://{host}{}", self.target).parse().map_err(protocol)?;
        let (inner, _connection) = client::http2_once(stream, request).await.map_err(protocol)?;
        Ok(Response { inner, _connection })
    }
}

impl Response {
    /// The status code.
    pub fn status(&self) -> u16 {
        self.inner.status().as_u16()
    }

    /// The first 10 KiB of the body.
    ///
    /// # Errors
    /// When the body ends before it should.
    pub async fn text(mut self) -> hyper::Result<String> {
        let headers = self.inner.headers();
        // Other bodies end with their connection, and many servers close that without a TLS alert.
        let is_framed = headers.contains_key(header::CONTENT_LENGTH) || headers.contains_key(header::TRANSFER_ENCODING);
        let mut bytes = Vec::new();
        while bytes.len() < MAX_BODY {
            match self.inner.body_mut().frame().await {
                Some(Ok(frame)) => bytes.extend(frame.into_data().unwrap_or_default()),
                Some(Err(error)) if is_framed => return Err(error),
                _ => break,
            }
        }
        bytes.truncate(MAX_BODY);
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }
}

/// Headers of a response; hyper's default is 100, and Go has no such limit.
const MAX_HEADERS: usize = 1024;

async fn exchange(stream: Io, request: http::Request<Body>) -> hyper::Result<Response> {
    // Small servers compare header names by case, and write responses that only a lenient parser reads.
    let mut options = Http1Options::new();
    options
        .title_case_headers(true)
        .allow_spaces_after_header_name_in_responses(true)
        .allow_obsolete_multiline_headers_in_responses(true)
        .ignore_invalid_headers_in_responses(true)
        .max_headers(MAX_HEADERS);
    let (inner, _connection) = client::http1_once(options, stream, request).await?;
    Ok(Response { inner, _connection })
}
