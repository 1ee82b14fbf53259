//! The API server of a kubeconfig's context.
//!
//! The files are read again, and a credential plug-in runs again, when the credential expires or the server rejects it or is not
//! reached. So a dashboard that stays open follows renewed certificates and a rotated CA.

mod credential;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use coracle_apimachinery::body::Body;
use coracle_apimachinery::client::{Client, Exchange};
use coracle_apimachinery::error_chain::explain;
use coracle_apimachinery::status::Status;
use coracle_http::connect::Connector;
use coracle_http::kubeconfig::{Kubeconfig, KubeconfigError};
use coracle_http::kubeconfig_file::{Context, User};
use coracle_http::pool::{self, HttpClient, PoolOptions, SendErrorKind};
use coracle_http::proxy::Proxies;
use futures::future::BoxFuture;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, header};
use hyper::body::Incoming;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::time::Instant;

use self::credential::CredentialError;
use crate::dns::resolve::Resolver;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Until the head of a response; a little longer than an API server's own limit.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(70);
const POOL: PoolOptions = PoolOptions {
    user_agent: "coracle-dashboard",
    lenient: false,
    idle_timeout: Duration::from_secs(20),
    max_idle_per_host: 8,
    buffer_max: 32 << 10,
};
/// Failures lead to at most one reload in this time.
const RELOAD_INTERVAL: Duration = Duration::from_secs(5);
/// Bytes that are read of a response that is not passed on.
const SHORT_RESPONSE_MAX: usize = 256 << 10;
pub const JSON: &str = "application/json";

/// Why a cluster cannot be called.
#[derive(Debug, thiserror::Error)]
pub enum AccessError {
    #[error(transparent)]
    Kubeconfig(#[from] KubeconfigError),
    #[error(transparent)]
    Credential(#[from] CredentialError),
    #[error("server {0}: expected https://, or without --bind-address a loopback address such as 127.0.0.1")]
    NotEncrypted(String),
    #[error("its context now names the server {0}; start this command again")]
    Moved(String),
}

/// A request that got no response.
#[derive(Debug)]
pub struct SendFailure {
    pub cause: Cause,
    pub status: Status,
}

/// Whether another attempt may get a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// The kubeconfig, the request or the server's certificate is at fault.
    Lasting,
    /// The connection could not be opened, or broke.
    Connection,
    Timeout,
}

impl Cause {
    fn of(kind: SendErrorKind) -> Cause {
        match kind {
            SendErrorKind::Invalid | SendErrorKind::Certificate | SendErrorKind::NotTls => Cause::Lasting,
            SendErrorKind::Connect | SendErrorKind::Handshake | SendErrorKind::Interrupted => Cause::Connection,
        }
    }
}

impl SendFailure {
    fn unusable(error: &dyn std::error::Error) -> SendFailure {
        let message = format!("the kubeconfig cannot be used: {}", explain(error));
        SendFailure { cause: Cause::Lasting, status: Status::new(StatusCode::BAD_GATEWAY, "Kubeconfig", message) }
    }

    fn unreachable(server: &str, cause: Cause, why: &dyn std::fmt::Display) -> SendFailure {
        let message = format!("the cluster at {server} is unreachable: {why}");
        SendFailure { cause, status: Status::new(StatusCode::BAD_GATEWAY, "Unreachable", message) }
    }
}

/// One cluster, which stays the same when the current context of its kubeconfig changes.
#[derive(Clone)]
pub struct Cluster {
    paths: Vec<PathBuf>,
    context: String,
    server: String,
    namespace: String,
    uses_credential: bool,
    uses_proxies: bool,
    pool: PoolOptions,
    /// Replaces the address of `server`, but not the name that its certificate must have.
    address: Option<SocketAddr>,
    access: Arc<tokio::sync::Mutex<Option<Arc<Access>>>>,
}

/// A credential and its connections; the default is the kubeconfig's. Callers share no connection, because the API server closes
/// every one that has carried a token when that is revoked.
#[derive(Clone, Default)]
pub struct Caller {
    token: Option<HeaderValue>,
    connections: Arc<Mutex<Option<Connections>>>,
}

type Connections = (Weak<Access>, HttpClient);

/// One reading of the kubeconfig.
struct Access {
    config: Kubeconfig,
    connector: Connector,
    impersonation: HeaderMap,
    loaded: Instant,
    expires: Option<jiff::Timestamp>,
}

impl Caller {
    /// `token` is a value of `Authorization`.
    pub fn with_token(token: HeaderValue) -> Caller {
        Caller { token: Some(token), connections: Arc::default() }
    }

    pub fn has_token(&self) -> bool {
        self.token.is_some()
    }

    fn client(&self, access: &Arc<Access>, options: PoolOptions) -> HttpClient {
        let (current, mut connections) = (Arc::downgrade(access), self.connections.lock());
        connections.take_if(|(used, _)| !used.ptr_eq(&current));
        connections.get_or_insert_with(|| (current, HttpClient::new(access.connector.clone(), options))).1.clone()
    }
}

impl Cluster {
    /// The cluster of the context `name`, else of the current one.
    ///
    /// # Errors
    /// The files cannot be read or lack the context.
    pub fn open(paths: Vec<PathBuf>, name: Option<&str>) -> Result<Cluster, AccessError> {
        let Context { name, namespace, cluster, .. } = Context::read(&paths, name)?;
        let access = Arc::default();
        Ok(Cluster {
            paths,
            context: name,
            server: cluster.server,
            namespace,
            uses_credential: true,
            uses_proxies: false,
            pool: POOL,
            address: None,
            access,
        })
    }

    /// The same cluster through one of its servers.
    ///
    /// # Errors
    /// As [`Cluster::open`].
    pub fn through(&self, address: SocketAddr) -> Result<Cluster, AccessError> {
        Ok(Cluster { address: Some(address), ..Cluster::open(self.paths.clone(), Some(&self.context))? })
    }

    /// Follows `proxy-url`, or else `HTTPS_PROXY` and `NO_PROXY`, as kubectl does.
    #[must_use]
    pub fn with_proxies(self) -> Cluster {
        Cluster { uses_proxies: true, ..self }
    }

    /// Replaces the dashboard's user agent and the limits of its connections.
    #[must_use]
    pub fn with_pool(self, pool: PoolOptions) -> Cluster {
        Cluster { pool, ..self }
    }

    /// A server without TLS may be `kubectl proxy`, which would lend its own rights to any token.
    pub fn without_credential(self) -> Result<Cluster, AccessError> {
        if !self.server.starts_with("https://") {
            return Err(AccessError::NotEncrypted(self.server));
        }
        Ok(Cluster { uses_credential: false, namespace: String::new(), ..self })
    }

    /// The name of the context.
    pub fn context(&self) -> &str {
        &self.context
    }

    /// The URL of the API server.
    pub fn server(&self) -> &str {
        &self.server
    }

    /// The namespace of the context; empty if it has none.
    pub fn namespace(&self) -> &str {
        &self.namespace
    }

    /// Reads the certificates and obtains the credential.
    ///
    /// # Errors
    /// The kubeconfig cannot be used.
    pub async fn prepare(&self) -> Result<(), AccessError> {
        self.access().await.map(drop)
    }

    async fn access(&self) -> Result<Arc<Access>, AccessError> {
        let mut known = self.access.lock().await;
        let is_current = |access: &&Arc<Access>| {
            access.expires.is_none_or(|end| jiff::Timestamp::now() < end) || access.loaded.elapsed() < RELOAD_INTERVAL
        };
        if let Some(access) = known.as_ref().filter(is_current) {
            return Ok(access.clone());
        }
        Ok(known.insert(Arc::new(Box::pin(self.load()).await?)).clone())
    }

    async fn load(&self) -> Result<Access, AccessError> {
        let mut context = Context::read(&self.paths, Some(&self.context))?;
        if context.cluster.server != self.server {
            return Err(AccessError::Moved(context.cluster.server));
        }
        if !self.uses_credential {
            context.user = User::default();
        }
        let expires = credential::run_plugin(&mut context).await?;
        let proxies = if self.uses_proxies { take_proxies(&mut context)? } else { Proxies::default() };
        let config = Kubeconfig::of(&context)?;
        let host = config.url.host().unwrap_or_default().trim_matches(['[', ']']);
        let is_local = host == "localhost" || host.parse().is_ok_and(|ip: std::net::IpAddr| ip.is_loopback());
        if config.url.scheme_str() != Some("https") && !is_local {
            return Err(AccessError::NotEncrypted(context.cluster.server));
        }
        let connector = config.connector(Arc::new(Resolver::new("/etc/resolv.conf".into())), Arc::new(proxies))?;
        let connector = connector.with_timeout(CONNECT_TIMEOUT);
        let impersonation = credential::impersonation(&context.user)?;
        Ok(Access { config, connector, impersonation, loaded: Instant::now(), expires })
    }

    /// Sends a request whose URI is a path.
    ///
    /// # Errors
    /// The kubeconfig cannot be used, or the cluster is unreachable.
    pub async fn send(&self, request: Request<Bytes>, caller: &Caller) -> Result<Response<Incoming>, Status> {
        let deadline = Box::pin(async { tokio::time::sleep(RESPONSE_TIMEOUT).await });
        self.exchange(request.map(Body::full), caller, deadline).await.map_err(|failure| failure.status)
    }

    /// As [`Cluster::send`], for a body of any size. It fails when no data has moved for `stall_limit` before the response begins.
    ///
    /// # Errors
    /// As [`Cluster::send`].
    pub async fn transfer(
        &self,
        mut request: Request<Body>,
        caller: &Caller,
        stall_limit: Duration,
    ) -> Result<Response<Incoming>, SendFailure> {
        let deadline = pool::stalled(&mut request, stall_limit);
        self.exchange(request, caller, deadline).await
    }

    /// `deadline` is first polled after a credential plug-in has run.
    async fn exchange(
        &self,
        request: Request<Body>,
        caller: &Caller,
        deadline: BoxFuture<'static, ()>,
    ) -> Result<Response<Incoming>, SendFailure> {
        let access = self.access().await.map_err(|error| SendFailure::unusable(&error))?;
        let (mut parts, body) = request.into_parts();
        let server = self.address.map_or_else(|| self.server.clone(), |address| format!("https://{address}"));
        let uri = format!("{}{}", server.trim_end_matches('/'), parts.uri);
        let invalid = |_| SendFailure { cause: Cause::Lasting, status: Status::bad_request("the path is not valid") };
        parts.uri = uri.parse().map_err(invalid)?;
        let own = access.config.authorization().map_err(|error| SendFailure::unusable(error.as_ref()))?;
        parts.headers.extend(caller.token.clone().or(own).map(|value| (header::AUTHORIZATION, value)));
        parts.headers.extend(access.impersonation.clone());
        let client = caller.client(&access, self.pool);
        let response = tokio::select! {
            response = client.send(Request::from_parts(parts, body)) => {
                response.map_err(|error| SendFailure::unreachable(&server, Cause::of(error.kind), &error))
            }
            () = deadline => Err(SendFailure::unreachable(&server, Cause::Timeout, &"the request timed out")),
        };
        let is_rejected = |response: &Response<_>| !caller.has_token() && response.status() == StatusCode::UNAUTHORIZED;
        if response.as_ref().map_or(true, is_rejected) && access.loaded.elapsed() >= RELOAD_INTERVAL {
            self.access.lock().await.take_if(|known| Arc::ptr_eq(known, &access));
        }
        response
    }

    /// Sends a request without a body.
    pub async fn request(
        &self,
        method: Method,
        target: &str,
        accept: &str,
        caller: &Caller,
    ) -> Result<Response<Body>, Status> {
        let request = Request::builder().method(method).uri(target).header(header::ACCEPT, accept).body(Bytes::new());
        Ok(Box::pin(self.send(request.map_err(Status::internal)?, caller)).await?.map(Body::new))
    }

    /// A client for scans. It sends each request as a GET that accepts only one media type.
    pub fn reader(&self, accept: &'static str, caller: &Caller) -> Client {
        let shared = Arc::new((self.clone(), caller.clone()));
        Client::from_fn(move |request| -> Exchange {
            let shared = shared.clone();
            let target = request.uri().to_string();
            Box::pin(async move {
                let (cluster, caller) = &*shared;
                Ok(cluster.request(Method::GET, &target, accept, caller).await.unwrap_or_else(|it| it.into_response()))
            })
        })
    }

    /// The JSON at a path, of at most `limit` bytes.
    ///
    /// # Errors
    /// The cluster is unreachable or refuses, or its response is incomplete.
    pub async fn get(&self, target: &str, limit: usize, caller: &Caller) -> Result<Bytes, Status> {
        let response = self.request(Method::GET, target, JSON, caller).await?;
        if !response.status().is_success() {
            return Err(refusal(response).await);
        }
        let body = tokio::time::timeout(RESPONSE_TIMEOUT, response.into_body().collect(limit)).await;
        body.map_err(Status::internal)?.map_err(Status::internal)
    }

    /// The `SelfSubjectReview` of a caller.
    ///
    /// # Errors
    /// The cluster is unreachable or refuses.
    pub async fn review_self(&self, caller: &Caller) -> Result<Value, Status> {
        let review = json!({ "apiVersion": "authentication.k8s.io/v1", "kind": "SelfSubjectReview" });
        let request = Request::post("/apis/authentication.k8s.io/v1/selfsubjectreviews");
        let request = request.header(header::CONTENT_TYPE, "application/json").body(review.to_string().into());
        let response = self.send(request.map_err(Status::internal)?, caller).await?.map(Body::new);
        if !response.status().is_success() {
            return Err(refusal(response).await);
        }
        serde_json::from_slice(&read_short(response.into_body()).await).map_err(Status::internal)
    }
}

fn take_proxies(context: &mut Context) -> Result<Proxies, KubeconfigError> {
    match context.cluster.proxy_url.take() {
        Some(url) => Proxies::fixed(&url).ok_or(KubeconfigError::Damaged("proxy-url")),
        None => Ok(Proxies::of_api_server(|name| std::env::var(name).ok())),
    }
}

/// The `Status` of an unsuccessful response, or one made of its text.
pub async fn refusal(response: Response<Body>) -> Status {
    let code = response.status();
    let body = read_short(response.into_body()).await;
    status_in(&body)
        .unwrap_or_else(|| Status::new(code, "", format!("{code}: {}", String::from_utf8_lossy(&body).trim())))
}

fn status_in(body: &[u8]) -> Option<Status> {
    let status: Value = serde_json::from_slice(body).ok()?;
    (status["kind"] == "Status").then(|| Status::from_value(&status))
}

/// Empty if the body is too long, too slow or interrupted.
pub async fn read_short(body: Body) -> Bytes {
    let collected = tokio::time::timeout(CONNECT_TIMEOUT, body.collect(SHORT_RESPONSE_MAX)).await;
    collected.ok().and_then(Result::ok).unwrap_or_default()
}
