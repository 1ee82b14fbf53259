//! Single HTTP exchanges with an endpoint and with the servers that it refers to.

use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coracle_apimachinery::body::Body;
use coracle_apimachinery::error_chain::explain;
use coracle_common::dns::resolve::Resolver;
use coracle_http::addresses::literal;
use coracle_http::connect::{Connector, Peer};
use coracle_http::pool::{HttpClient, PoolOptions, SendError, SendErrorKind};
use coracle_http::proxy::Proxies;
use coracle_http::tls::{self, OwnCertificate, Trust};
use http::header::{ACCEPT, LOCATION};
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use http_body_util::BodyExt;
use parking_lot::Mutex;
use url::{Position, Url};

use super::addresses::{self, AddressScope, Names};
use super::config::Tls;
use super::error::{Fault, RegistryError};

/// Redirects that one request may follow, as in Go.
pub(super) const MAX_REDIRECTS: usize = 10;
/// Until the head of a response, and between two pieces of its body.
pub(super) const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// For a whole body that is kept in memory.
const DOCUMENT_TIMEOUT: Duration = Duration::from_secs(60);

/// One request.
#[derive(Clone)]
pub(super) struct Request {
    pub method: Method,
    pub url: Url,
    pub headers: HeaderMap,
    pub body: Bytes,
    /// It may leave an HTTPS endpoint for plain HTTP: it carries no secret, and a forged response is detected or harmless.
    pub allows_plain: bool,
}

/// Whether a request was sent with TLS.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Scheme {
    Http,
    Https,
}

/// A response whose body has not been read.
pub struct Response {
    /// The request as errors describe it.
    pub request: String,
    /// The scheme of the URL that was requested first, before any redirect.
    pub(super) scheme: Scheme,
    pub(super) inner: http::Response<Body>,
}

/// Connections to one endpoint and to what it refers to.
pub struct Clients {
    named: HttpClient,
    referred: HttpClient,
    reach: AddressScope,
    referred_by_node: HttpClient,
    /// By endpoint: whether all its responses came from an address of this machine. What its name resolves to is no evidence,
    /// because its owner can change that between two requests.
    on_node: Mutex<HashMap<String, bool>>,
    proxies: Arc<Proxies>,
}

impl Clients {
    /// Reads the certificates that `tls` names. `loopback` is whether the endpoint is on this machine.
    ///
    /// # Errors
    /// When one of them is not usable.
    pub fn new(tls: &Tls, loopback: bool, resolver: &Resolver, proxies: Arc<Proxies>) -> Result<Self, String> {
        let connector = Connector::new(Arc::new(resolver.clone()), proxies.clone(), client_config(tls)?);
        let client = |reach| {
            let connector = connector.clone().restricted(Arc::new(Names { resolver: resolver.clone(), reach }));
            HttpClient::new(connector, PoolOptions { lenient: true, ..PoolOptions::default() })
        };
        let reach = AddressScope::Referred { loopback };
        Ok(Self {
            named: client(AddressScope::Named),
            referred: client(reach),
            reach,
            referred_by_node: client(AddressScope::ReferredByNode),
            on_node: Mutex::default(),
            proxies,
        })
    }

    /// Sends a request on behalf of the endpoint `base`, unless it goes where a registry must not send this node. Redirects are
    /// not followed; `first` is the URL with which they began.
    pub(super) async fn send(&self, base: &Url, first: &Url, request: &Request) -> Result<Response, RegistryError> {
        let url = &request.url;
        let is_named = is_same_server(base, url);
        let client = if is_named { &self.named } else { self.referred(base, request)? };
        let mut shown = describe(&request.method, first);
        if url.origin() != first.origin() {
            // Path and query of storage behind a registry hold signatures.
            shown = format!("{shown} (redirected to {})", origin(url));
        }
        let mut outgoing = http::Request::new(request.body.clone().into());
        let uri = format!("{}{}", origin(url), &url[Position::BeforePath..Position::AfterQuery]).parse();
        *outgoing.uri_mut() = uri.map_err(|_| RegistryError::Damaged(format!("{shown}: invalid URL")))?;
        *outgoing.method_mut() = request.method.clone();
        let headers = outgoing.headers_mut();
        headers.insert(ACCEPT, HeaderValue::from_static("*/*"));
        headers.extend(request.headers.clone());
        if let Some(proxy) = self.proxies.find(url).map_err(|error| RegistryError::Config(error.to_string()))? {
            shown = format!("{shown} through the proxy {proxy}");
        }
        match tokio::time::timeout(READ_TIMEOUT, client.send(outgoing)).await {
            Ok(Ok(inner)) => {
                if is_named {
                    self.record_peer(base, inner.extensions().get());
                }
                let scheme = if first.scheme() == "http" { Scheme::Http } else { Scheme::Https };
                Ok(Response { request: shown, scheme, inner: inner.map(Body::new) })
            }
            Ok(Err(error)) => Err(transport_error(shown, &error)),
            Err(_) => {
                let why = "timed out while waiting for a response".to_owned();
                Err(RegistryError::Transport { request: shown, why, fault: Fault::Timeout })
            }
        }
    }

    fn record_peer(&self, base: &Url, peer: Option<&Peer>) {
        let address = peer.and_then(|peer| peer.0).or_else(|| literal(base));
        let is_own = || address.is_some_and(|ip| !ip.to_canonical().is_loopback() && addresses::is_own(ip));
        let mut on_node = self.on_node.lock();
        let known = on_node.entry(origin(base)).or_insert(true);
        *known = *known && is_own();
    }

    fn referred(&self, base: &Url, request: &Request) -> Result<&HttpClient, RegistryError> {
        let url = &request.url;
        let (reach, client) = match self.on_node.lock().get(&origin(base)) {
            Some(true) => (AddressScope::ReferredByNode, &self.referred_by_node),
            _ => (self.reach, &self.referred),
        };
        let why = match url.scheme() {
            _ if !reach.allows_url(url) => "the address belongs to this machine or its infrastructure",
            "https" => return Ok(client),
            "http" if request.allows_plain || base.scheme() == "http" => return Ok(client),
            "http" => "credentials and tags of an HTTPS registry need HTTPS",
            _ => "the scheme is not supported",
        };
        Err(RegistryError::Damaged(format!("{} refers to {}, which is refused: {why}", origin(base), origin(url))))
    }
}

impl Response {
    pub fn status(&self) -> StatusCode {
        self.inner.status()
    }

    pub fn headers(&self) -> &HeaderMap {
        self.inner.headers()
    }

    /// Where a redirect from `url` leads; `None` for any other response.
    pub(super) fn redirect(&self, url: &Url) -> Result<Option<Url>, RegistryError> {
        if !matches!(self.status().as_u16(), 301..=303 | 307 | 308) {
            return Ok(None);
        }
        let location = self.headers().get(LOCATION).map(|value| String::from_utf8_lossy(value.as_bytes()));
        let target = location.and_then(|location| url.join(&location).ok());
        target
            .map(Some)
            .ok_or_else(|| RegistryError::Damaged(format!("{}: redirect without a valid location", self.request)))
    }

    /// The next piece of the body; `None` at its end.
    ///
    /// # Errors
    /// When the connection breaks or stalls.
    pub async fn chunk(&mut self) -> Result<Option<Bytes>, RegistryError> {
        let why = match tokio::time::timeout(READ_TIMEOUT, self.inner.body_mut().frame()).await {
            // Trailers end the body.
            Ok(Some(Ok(frame))) => return Ok(frame.into_data().ok()),
            Ok(None) => return Ok(None),
            Ok(Some(Err(error))) => explain(&*error),
            Err(_) => "timed out while reading the response".to_owned(),
        };
        Err(RegistryError::interrupted(self.request.clone(), &why))
    }

    /// Reads a body that must not be larger than `limit` bytes.
    pub(super) async fn read_bounded(mut self, limit: u64) -> Result<Vec<u8>, RegistryError> {
        let shown = self.request.clone();
        let too_large = || RegistryError::Damaged(format!("{shown}: the response is larger than {limit} bytes"));
        if http_body::Body::size_hint(self.inner.body()).lower() > limit {
            return Err(too_large());
        }
        let read = async {
            let mut body = Vec::new();
            while let Some(chunk) = self.chunk().await? {
                if (body.len() + chunk.len()) as u64 > limit {
                    return Err(too_large());
                }
                body.extend_from_slice(&chunk);
            }
            Ok(body)
        };
        let read = tokio::time::timeout(DOCUMENT_TIMEOUT, read).await;
        read.unwrap_or_else(|_| Err(RegistryError::interrupted(shown.clone(), "the response took too long")))
    }
}

/// Whether `url` is on the server that `from` names: the same origin, or its move from port 80 to HTTPS.
pub(super) fn is_same_server(from: &Url, url: &Url) -> bool {
    from.origin() == url.origin() || (url.scheme() == "https" && (from.host(), from.port()) == (url.host(), url.port()))
}

/// `scheme://host[:port]`, without credentials.
pub(super) fn origin(url: &Url) -> String {
    format!("{}://{}", url.scheme(), &url[Position::BeforeHost..Position::AfterPort])
}

/// `GET request to https://host/path`, without a query, which may hold a signature.
pub(super) fn describe(method: &Method, url: &Url) -> String {
    format!("{method} request to {}{}", origin(url), url.path())
}

/// A header value that is not logged.
pub(super) fn sensitive(text: &str) -> Result<HeaderValue, RegistryError> {
    let mut value = HeaderValue::from_bytes(text.as_bytes())
        .map_err(|_| RegistryError::Damaged("credentials contain characters that HTTP does not allow".to_owned()))?;
    value.set_sensitive(true);
    Ok(value)
}

fn transport_error(request: String, error: &SendError) -> RegistryError {
    let (fault, hint) = match error.kind {
        SendErrorKind::Interrupted => return RegistryError::interrupted(request, &error.cause),
        SendErrorKind::NotTls => {
            (Fault::NotTls, "; for plain HTTP give the registry an http:// endpoint in registries.yaml")
        }
        SendErrorKind::Handshake => (Fault::Interrupted, ""),
        SendErrorKind::Invalid | SendErrorKind::Connect | SendErrorKind::Certificate => (Fault::Connect, ""),
    };
    RegistryError::Transport { request, why: format!("{}{hint}", error.cause), fault }
}

pub(super) fn client_config(settings: &Tls) -> Result<Arc<rustls::ClientConfig>, String> {
    let read =
        |key: &str, path: &Path| std::fs::read(path).map_err(|error| format!("{key} {}: {error}", path.display()));
    let trust = match &settings.ca_file {
        _ if settings.insecure_skip_verify => Trust::Anybody,
        None => Trust::SystemAnd(Vec::new()),
        Some(file) => {
            let roots = tls::certificates(&read("ca_file", file)?);
            if roots.is_empty() {
                return Err(format!("ca_file {}: no certificate in PEM found", file.display()));
            }
            Trust::SystemAnd(roots)
        }
    };
    let Some(certificate) = &settings.cert_file else {
        return tls::config(trust, None).map_err(|error| error.to_string());
    };
    let key = settings.key_file.as_ref().unwrap_or(certificate);
    OwnCertificate::from_pem(&read("cert_file", certificate)?, &read("key_file", key)?)
        .and_then(|own| tls::config(trust, Some(&own)))
        .map_err(|error| format!("cert_file {}, key_file {}: {error}", certificate.display(), key.display()))
}
