//! Sends one request to a backend, within its timeouts and again where that is safe.

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;

use coracle_http::Io;
use coracle_routes::condition::Subject;
use coracle_routes::filter::Dialect;
use coracle_routes::table::{Protocol, Retry, Reuse, Timeouts};
use http::header::{CONNECTION, CONTENT_LENGTH};
use http::{HeaderValue, StatusCode, Version};
use hyper_util::rt::TokioIo;
use tokio::time::{Instant, timeout_at};

use super::link::{Link, dial};
use super::pool::{IDLE_TIMEOUT, Key};
use super::registry::{Endpoint, Endpoints};
use super::{Failure, Lease, Outgoing, Pool, Upstream, logins, spelling};
use crate::clients::Clients;
use crate::headers;
use crate::metrics::Event;
use crate::proxy::Shared;
use crate::response::{Response, ResponseBody};
use crate::router::Backend;
use crate::timer::{FOREVER, limit};
use crate::upload::RequestBody;

const DEFAULT_CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Long enough for long polling, event streams and silent WebSockets.
pub(crate) const DEFAULT_READ_TIMEOUT: Duration = Duration::from_secs(3600);
/// Retries of a request that no backend received.
const UNSENT_RETRIES: u32 = 4;
/// Retries of an idempotent request whose connection broke. Few, because the request may be the cause.
const BROKEN_RETRIES: u32 = 2;
const MAX_CONFIGURED_RETRIES: u32 = 10;
/// A request that cannot be repeated avoids connections that the backend may be closing for idleness. Common servers do after 2 s.
const FRESH: Duration = Duration::from_secs(1);

/// The timeouts and retries of one request.
pub(crate) struct Policy<'a> {
    connect: Duration,
    pub read: Duration,
    send: Duration,
    head: Duration,
    attempt: Duration,
    deadline: Instant,
    pub retry: Option<&'a Retry>,
    /// The token of the preferred endpoint.
    pub sticky: Option<u64>,
    /// Those that were made.
    pub retries: AtomicU32,
}

/// The head of a backend's response.
pub(crate) struct Reply {
    pub response: http::Response<()>,
    pub endpoint: Endpoint,
    lease: Lease,
    deadline: Instant,
}

/// How far a failed attempt got.
#[derive(Clone, Copy, PartialEq)]
enum Reach {
    Unconnected,
    Unsent,
    /// The backend may have acted on it.
    Sent,
}

/// Which requests share a connection with an attempt.
enum Sharing<'a> {
    /// Those of all clients share it, unless it has been idle for longer than this.
    Shared(Duration),
    /// Those of the visitor with this number share it, in the pool of the client's connection.
    Bound(&'a Arc<Pool>, u64),
    None,
}

impl Policy<'_> {
    pub(crate) fn new(timeouts: &Timeouts, started: Instant) -> Self {
        Self {
            connect: limit(timeouts.connect, DEFAULT_CONNECT_TIMEOUT),
            read: limit(timeouts.read, DEFAULT_READ_TIMEOUT),
            send: limit(timeouts.send, DEFAULT_READ_TIMEOUT),
            head: limit(timeouts.head.or(timeouts.read), DEFAULT_READ_TIMEOUT),
            attempt: limit(timeouts.backend_request, FOREVER),
            deadline: started + limit(timeouts.request, FOREVER),
            retry: None,
            sticky: None,
            retries: AtomicU32::new(0),
        }
    }
}

impl Reply {
    /// Returns the stream after the response 101.
    pub(crate) async fn upgrade(&mut self) -> Option<Io> {
        Some(Box::new(TokioIo::new(hyper::upgrade::on(&mut self.response).await.ok()?)))
    }

    pub(crate) fn into_response(self, policy: &Policy<'_>) -> Response {
        let (lease, deadline) = (self.lease, self.deadline);
        let mut response = self.response.map(|()| ResponseBody::download(lease, policy.read, deadline));
        *response.version_mut() = Version::HTTP_11;
        headers::clean_response(response.headers_mut());
        if response.status() == StatusCode::NO_CONTENT {
            // HTTP/2 clients reset a stream that has one (RFC 9110, 8.6).
            response.headers_mut().remove(CONTENT_LENGTH);
        }
        response
    }
}

pub(crate) async fn forward(
    shared: &Shared,
    pool: &Arc<Pool>,
    upstream: &Upstream,
    outgoing: &Outgoing,
    policy: &Policy<'_>,
) -> Result<Reply, Failure> {
    let endpoints = upstream.endpoints.as_ref().ok_or(Failure::NoBackend)?;
    if endpoints.is_external() {
        let refreshing = Box::pin(timeout_at(policy.deadline, endpoints.refresh(&shared.resolver)));
        refreshing.await.map_err(|_| Failure::Timeout)??;
    }
    let (mut unsent, mut broken) = (UNSENT_RETRIES, BROKEN_RETRIES);
    let mut configured = policy.retry.map_or(0, |retry| retry.attempts.min(MAX_CONFIGURED_RETRIES));
    let spend = |budget: &mut u32| budget.checked_sub(1).map(|rest| *budget = rest).is_some();
    let mut tried = Vec::new();
    let mut body = outgoing.payload.rewind().unwrap_or_default();
    let login = outgoing.visitor.as_ref().and_then(|visitor| visitor.endpoint(upstream));
    let is_login = login.is_some() || logins::has_credentials(&outgoing.headers);
    let sticky = login.or(policy.sticky);
    let mut endpoint = endpoints.choose(sticky, &tried, Instant::now()).ok_or(Failure::NoEndpoint)?;
    let mut may_reuse = true;
    loop {
        let is_proxy = shared.resolver.nodes.leads_to_proxy(endpoint.address);
        let may_return = is_proxy || endpoints.is_external();
        if may_return && is_closed_stream(shared, upstream, endpoint.address.port(), is_proxy, &outgoing.clients) {
            return Err(Failure::Reentry(endpoint.address));
        }
        let clients = may_return.then(|| outgoing.clients.header(&outgoing.headers, is_proxy)).flatten();
        let result = Attempt { pool, shared, upstream, endpoints, outgoing, policy, endpoint, may_reuse, is_login }
            .run(body, clients)
            .await;
        if let Some(status) = outgoing.payload.upload().and_then(|upload| upload.failure()) {
            return Err(Failure::Upload(status));
        }
        let (is_free, is_configured) = match &result {
            Ok(reply) => {
                (false, policy.retry.is_some_and(|retry| retry.codes.contains(&reply.response.status().as_u16())))
            }
            Err((Failure::Upload(_), _)) => (false, false),
            Err((_, Reach::Unconnected | Reach::Unsent)) => (spend(&mut unsent), true),
            Err(_) if !outgoing.is_idempotent() => (false, false),
            Err((Failure::Exchange(error), _)) => (!error.is_parse() && spend(&mut broken), true),
            Err((Failure::Unreachable(_), _)) => (spend(&mut broken), true),
            Err(_) => (false, true),
        };
        let is_unreachable = matches!(result, Err((_, Reach::Unconnected)));
        if is_unreachable {
            endpoints.avoid(endpoint.address);
        }
        let finish = |result: Result<Reply, (Failure, Reach)>| result.map_err(|(failure, _)| failure);
        if !is_free && !is_configured {
            return finish(result);
        }
        tried.push(endpoint.address);
        if is_free && matches!(result, Err((Failure::Connect(..), _))) {
            Box::pin(endpoints.await_replacement(&tried, policy.deadline)).await;
        }
        let Some(next) = endpoints.choose(sticky, &tried, Instant::now()) else { return finish(result) };
        // Without another endpoint, connecting again at once would fail again.
        let is_free = is_free && !(is_unreachable && tried.contains(&next.address));
        let backoff = policy.retry.filter(|_| !is_free).map_or(Duration::ZERO, |retry| retry.backoff.min(FOREVER));
        if !(is_free || spend(&mut configured)) || Instant::now() + backoff >= policy.deadline {
            return finish(result);
        }
        let Some(rewound) = outgoing.payload.rewind() else { return finish(result) };
        // What closed one pooled connection has probably closed the others.
        (body, endpoint, may_reuse) = (rewound, next, result.is_ok() || is_unreachable);
        drop(result);
        shared.metrics.count(Event::Retry);
        policy.retries.fetch_add(1, Relaxed);
        if !backoff.is_zero() {
            Box::pin(tokio::time::sleep(backoff)).await;
        }
    }
}

/// Whether the backend's server name is that of a passthrough host that refuses these clients. It cannot read their header.
fn is_closed_stream(shared: &Shared, upstream: &Upstream, port: u16, is_proxy: bool, clients: &Clients) -> bool {
    let name = upstream.tls.as_ref().map(|tls| tls.name.as_ref().map(|name| name.to_str()).unwrap_or_default());
    let name = name.map(|name| name.trim_end_matches('.').to_ascii_lowercase());
    let (router, host) = (shared.router(), name.as_deref().unwrap_or_default());
    // Conditions could select another stream for the node than for a client. One for all names must not block all external backends.
    let stream = |is_plain, host| {
        router
            .first_stream(port, is_plain, host)
            .filter(|it| is_proxy || it.has_host)
            .map(|first| (is_plain, host, first))
    };
    [stream(true, ""), stream(false, host).filter(|_| name.is_some())].into_iter().flatten().any(
        |(is_plain, host, first)| {
            !clients.all(|client| {
                let own = router.stream(port, is_plain, &Subject { host, peer: Some(client), ..Subject::default() });
                own.ok().flatten().is_some_and(|own| Arc::ptr_eq(&own, &first))
            })
        },
    )
}

struct Attempt<'a> {
    pool: &'a Arc<Pool>,
    shared: &'a Shared,
    upstream: &'a Upstream,
    endpoints: &'a Arc<Endpoints>,
    outgoing: &'a Outgoing,
    policy: &'a Policy<'a>,
    endpoint: Endpoint,
    may_reuse: bool,
    /// Whether the request has credentials for a connection, or its visitor may have logged in on one.
    is_login: bool,
}

impl Attempt<'_> {
    fn key(&self) -> Key {
        let Self { upstream, outgoing, .. } = self;
        let protocol = match outgoing.dialect {
            _ if outgoing.is_upgrade => Protocol::Http1,
            // Traefik offers HTTP/2 to every backend with TLS, and only gRPC depends on that.
            Some(Dialect::Traefik) if upstream.has_tls() && headers::is_grpc(&outgoing.headers) => Protocol::Http2,
            _ => upstream.protocol,
        };
        Key {
            address: self.endpoint.address,
            is_http2: protocol == Protocol::Http2,
            tls: upstream.tls.as_ref().map_or(0, |tls| tls.id),
            keeps_case: protocol == Protocol::Http1 && outgoing.dialect == Some(Dialect::Nginx),
            visitor: None,
        }
    }

    fn sharing(&self, is_http2: bool, is_repeatable: bool) -> Sharing<'_> {
        let usual = if is_repeatable { 2 * IDLE_TIMEOUT } else { FRESH };
        match (&self.outgoing.visitor, self.upstream.reuse) {
            (Some(visitor), _) if self.is_login => Sharing::Bound(visitor.pool(), visitor.id),
            (None, _) if self.is_login => Sharing::None,
            (_, Reuse::Shared) => Sharing::Shared(usual),
            (_, Reuse::Within(max_idle)) => Sharing::Shared(usual.min(max_idle)),
            // HTTP/2 announces the end of a connection, and Traefik keeps sharing it too.
            (_, Reuse::Never) if is_http2 => Sharing::Shared(usual),
            (_, Reuse::Never) => Sharing::None,
        }
    }

    /// Takes a connection that `sharing` allows, or opens one.
    async fn lease(
        &self,
        mut key: Key,
        sharing: &Sharing<'_>,
        now: Instant,
        deadline: Instant,
    ) -> Result<Lease, Failure> {
        let (pool, max_idle) = match *sharing {
            Sharing::Shared(max_idle) => (Some(self.pool), max_idle),
            Sharing::Bound(pool, visitor) => {
                key.visitor = Some(visitor);
                if let Some(returning) = pool.take_returning() {
                    let _ = Box::pin(timeout_at(deadline.min(now + self.policy.connect), returning)).await;
                }
                (Some(pool), FOREVER)
            }
            Sharing::None => (None, Duration::ZERO),
        };
        let is_chunked = self.outgoing.payload.upload().is_some_and(|upload| upload.length().is_none());
        let needs_1_1 = is_chunked || self.outgoing.is_upgrade;
        if self.may_reuse
            && let Some(link) = pool.and_then(|pool| pool.take(key, max_idle, needs_1_1, now))
        {
            // Such a request can go to another endpoint only if this one has received none of it.
            if let Link::Http1(link) = &link
                && !self.outgoing.is_idempotent()
            {
                link.control.watch_request();
            }
            return Ok(Lease::new(pool.cloned(), key, link));
        }
        let connecting = self.connect(key, deadline);
        let link = Box::pin(self.endpoints.unless_unreachable(key.address, connecting)).await.flatten()?;
        if let Some((pool, shared)) = pool.zip(link.share()) {
            pool.put(key, shared);
        }
        Ok(Lease::new(pool.cloned(), key, link))
    }

    async fn connect(&self, key: Key, deadline: Instant) -> Result<Link, Failure> {
        let protocol: &[u8] = if key.is_http2 { b"h2" } else { b"http/1.1" };
        let control = self.shared.connections.open(key.address.ip(), true);
        let timeout = self.policy.connect.min(deadline - Instant::now());
        let tls = self.upstream.tls.as_deref();
        let io = dial(key.address, tls, Some(protocol), timeout, control.clone(), &self.shared.gauge).await?;
        Ok(Link::new(io, key, control).await?)
    }

    /// `clients` is the header for an endpoint that can be a proxy of this cluster.
    async fn run(self, body: RequestBody, clients: Option<HeaderValue>) -> Result<Reply, (Failure, Reach)> {
        let Self { endpoints, outgoing, policy, endpoint, .. } = self;
        let (started, key) = (Instant::now(), self.key());
        let deadline = policy.deadline.min(started + policy.attempt);
        let is_repeatable =
            outgoing.is_idempotent() && outgoing.payload.upload().is_none_or(|upload| upload.is_repeatable());
        let sharing = self.sharing(key.is_http2, is_repeatable);
        let mut lease =
            self.lease(key, &sharing, started, deadline).await.map_err(|failure| (failure, Reach::Unconnected))?;
        lease.allow_stall(outgoing.is_upgrade || outgoing.payload.is_large());
        let response = {
            let Some(mut request) = outgoing.prepare(body, key, clients) else {
                return Err((Failure::Upload(StatusCode::BAD_REQUEST), Reach::Unsent));
            };
            if outgoing.is_upgrade {
                if !key.keeps_case {
                    *request.extensions_mut() = Box::pin(spelling::of_websocket()).await;
                }
            } else if matches!(sharing, Sharing::None) && !key.is_http2 {
                request.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
            }
            let sending = pin!(lease.send(request));
            // Another request is left alone, since the node may return with its response.
            let mut sending = pin!(async {
                if !is_repeatable {
                    return sending.await;
                }
                endpoints
                    .unless_unreachable(endpoint.address, sending)
                    .await
                    .unwrap_or_else(|failure| Err((failure, false)))
            });
            let overdue = || match outgoing.payload.upload() {
                Some(upload) => deadline.min(upload.backend_deadline(started, policy.head, policy.send)),
                None => deadline.min(started + policy.head),
            };
            loop {
                // The end of an upload changes the timeout without waking this task.
                let check = overdue().min(Instant::now() + policy.head);
                match timeout_at(check, &mut sending).await {
                    Ok(Ok(response)) => break response,
                    Ok(Err((failure, true))) => return Err((failure, Reach::Unsent)),
                    Ok(Err((failure, false))) => return Err((failure, Reach::Sent)),
                    Err(_) if overdue() <= Instant::now() => return Err((Failure::Timeout, Reach::Sent)),
                    Err(_) => {}
                }
            }
        };
        if self.is_login || logins::has_challenge(response.headers()) {
            let visitor = outgoing.visitor.as_ref().inspect(|visitor| visitor.bind(endpoints, endpoint.token));
            lease.bind(visitor.map(|visitor| (visitor.pool().clone(), visitor.id)));
        }
        lease.settle_upload(&outgoing.payload, response.status(), policy.send);
        Ok(Reply { response, endpoint, lease, deadline })
    }
}

/// Connects a stream to one of the backend's endpoints.
pub(crate) async fn connect_stream(shared: &Shared, backend: &Backend) -> Result<(Io, SocketAddr), Failure> {
    let endpoints = backend.upstream.endpoints.as_ref().ok_or(Failure::NoBackend)?;
    endpoints.refresh(&shared.resolver).await?;
    let (mut tried, mut failure) = (Vec::new(), Failure::NoEndpoint);
    for _ in 0..=UNSENT_RETRIES {
        let next = endpoints.choose(None, &tried, Instant::now()).map(|endpoint| endpoint.address);
        let Some(address) = next.filter(|address| !tried.contains(address)) else { break };
        let is_own_port = || shared.router().port(address.port()).is_some() && super::nodes::is_own(address);
        if shared.resolver.nodes.leads_to_proxy(address) || endpoints.is_external() && is_own_port() {
            return Err(Failure::Reentry(address));
        }
        let control = shared.connections.open(address.ip(), false);
        let tls = backend.upstream.tls.as_deref();
        let dialing = Box::pin(dial(address, tls, None, DEFAULT_CONNECT_TIMEOUT, control, &shared.gauge));
        match endpoints.unless_unreachable(address, dialing).await.flatten() {
            Ok(io) => return Ok((io, address)),
            Err(error) => failure = error,
        }
        endpoints.avoid(address);
        tried.push(address);
    }
    Err(failure)
}
