//! The path of one request: checks, route, filters, backend.

use std::borrow::Cow;
use std::net::IpAddr;
use std::ops::ControlFlow;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use coracle_apimachinery::body::Body;
use coracle_apimachinery::regexp::{Exhausted, Steps};
use coracle_http::server::Service;
use coracle_routes::challenges;
use coracle_routes::condition::Subject;
use coracle_routes::table::Affinity;
use futures::FutureExt;
use http::header::{CONNECTION, COOKIE, HOST, PROXY_AUTHORIZATION, SET_COOKIE, TRANSFER_ENCODING, UPGRADE};
use http::request::Parts;
use http::uri::PathAndQuery;
use http::{HeaderValue, Method, StatusCode, Uri, Version};
use http_body::Body as _;
use hyper::body::Incoming;
use hyper::upgrade::OnUpgrade;

use crate::clients::{self, Clients};
use crate::filters::Effects;
use crate::gauge::Level;
use crate::headers::{self, X_FORWARDED_FOR, X_FORWARDED_HOST, X_FORWARDED_PORT, X_FORWARDED_PROTO, X_REAL_IP};
use crate::oddities::Oddities;
use crate::record::Record;
use crate::response::{self, Response};
use crate::router::{Backend, NoRoute, Route};
use crate::server::{Connection, passing};
use crate::timer::FOREVER;
use crate::tunnel::Upgraded;
use crate::upload::Upload;
use crate::upstream::{Failure, Logins, Outgoing, Payload, Policy, Visitor, forward, has_challenge};
use crate::work::{self, Overload, Work};
use crate::{health, path, tunnel};

/// The longest body that is read to its end after an early response, only to keep the client's connection.
const MAX_DRAINED: u64 = 256 << 10;

/// The service of one connection.
pub(crate) fn service(connection: Arc<Connection>) -> Service {
    let logins = Arc::<Logins>::default();
    Service::new(move |request: http::Request<Incoming>| {
        // HTTP/1.0, which nginx uses by default, ends a body without a length by closing the connection.
        let closer = (request.version() == Version::HTTP_10).then(|| connection.closer.clone());
        handle(connection.clone(), logins.clone(), request).inspect(move |response| {
            if let Some(closer) = closer
                && response.body().size_hint().exact().is_none()
            {
                closer.reset_unless_shut_down();
            }
        })
    })
}

/// A request that has a route.
pub(crate) struct Exchange {
    /// What filters change and the backend receives.
    pub outgoing: Outgoing,
    /// As the client sent it.
    pub authority: HeaderValue,
    /// Normalized, and not rewritten.
    pub target: PathAndQuery,
    pub oddities: Oddities,
    pub work: Work,
    /// Between the client and the first trusted proxy.
    pub is_https: bool,
    /// The port of a URL whose authority has none.
    pub default_port: u16,
    /// Only an authentication server receives it.
    pub proxy_authorization: Option<HeaderValue>,
    client_upgrade: Option<OnUpgrade>,
}

async fn handle(
    connection: Arc<Connection>,
    logins: Arc<Logins>,
    mut request: http::Request<Incoming>,
) -> http::Response<Body> {
    if connection.shared().has_withheld_routes.load(Relaxed) {
        request = match Box::pin(passing::divert(&connection, request)).await {
            ControlFlow::Continue(request) => request,
            ControlFlow::Break(response) => return response,
        };
    }
    let (parts, body) = request.into_parts();
    if connection.entrance().entry.is_for_metrics() {
        connection.progress(false, false, tokio::time::Instant::now());
        let mut response = crate::traefik::scrape(connection.shared(), parts.uri.path());
        // So that each scrape is admitted under the current settings.
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        return response.map(Body::new);
    }
    let (is_http1, is_head) = (parts.version < Version::HTTP_2, parts.method == Method::HEAD);
    let is_grpc = !is_http1 && headers::is_grpc(&parts.headers);
    let has_body = !body.is_end_stream();
    let mut record = Record::of_request(connection.clone(), &parts);
    let timeout = if is_grpc { FOREVER } else { connection.shared().options.limits.request_body };
    record.upload = has_body.then(|| Upload::new(body, timeout, !is_http1 && !is_grpc));
    let payload = record.upload.clone().map_or(Payload::None, Payload::Upload);
    let (mut upgraded, mut must_close) = (None, false);
    let redirect = connection.redirect(&parts);
    let outcome = {
        let responding = pin!(async {
            let (mut exchange, route) = Exchange::new(&connection, logins, parts, payload, &mut record).await?;
            record.stats = Some(route.stats.clone());
            if let Some(trace) = &mut record.trace {
                trace.route.clone_from(&route.label);
            }
            let mut effects = Effects::default();
            let mut response = exchange.run(&route, &mut effects, &mut record, &mut upgraded).await;
            if effects.change_responses() {
                effects.apply(&mut response, &exchange, &mut record).await;
            }
            Ok::<_, StatusCode>(response)
        });
        work::BUDGET.drive(responding).await
    };
    let mut response = match outcome.unwrap_or_else(|exceeded| Err(record.overload(&Overload::Budget(exceeded)))) {
        Ok(response) => response,
        Err(status) => {
            (upgraded, must_close) = (None, status != StatusCode::NOT_FOUND);
            let redirect = redirect.filter(|_| !must_close);
            redirect
                .map_or_else(|| response::status(status), |(status, location)| response::redirect(status, &location))
        }
    };
    record.status = response.status().as_u16();
    if let Some(trace) = &mut record.trace {
        trace.respond(&response);
    }
    if let Some(upgraded) = upgraded {
        connection.mark_upgraded();
        tokio::spawn(tunnel::forward_upgraded(upgraded, record));
        return response.map(Body::new);
    }
    must_close = must_close || (is_http1 && !keep_connection(&record, &response));
    if is_grpc {
        response::adapt_to_grpc(&mut response);
    } else if is_http1 && (must_close || connection.is_draining()) {
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    } else if is_head && !is_http1 {
        response.body_mut().omit();
    }
    record.progress(false);
    response.body_mut().record = Some(record);
    response.map(Body::new)
}

/// Arranges that the rest of the upload is read, where that is worth it. Otherwise the response must announce the end of the
/// connection: hyper closes one with an unread body only after it has sent the head.
fn keep_connection(record: &Record, response: &Response) -> bool {
    let Some(upload) = &record.upload else { return true };
    let is_short = upload.length().is_some_and(|length| length <= MAX_DRAINED);
    let is_login = response.status() == StatusCode::UNAUTHORIZED && has_challenge(response.headers());
    let is_kept = is_login || (record.backend.is_some() && (is_short || upload.has_arrived()));
    if is_kept {
        upload.drain();
    }
    is_kept
}

/// Refuses what another server could frame differently.
fn check_framing(connection: &Connection, request: &Parts) -> Result<(), StatusCode> {
    let mut codings = request.headers.get_all(TRANSFER_ENCODING).iter();
    let is_clear = codings.next().is_none_or(|coding| {
        coding.as_bytes().eq_ignore_ascii_case(b"chunked") && codings.next().is_none() && !connection.saw_two_lengths()
    });
    if is_clear && !connection.saw_fragment() { Ok(()) } else { Err(StatusCode::BAD_REQUEST) }
}

/// The one authority of a request (RFC 9112, 3.2; RFC 9113, 8.3.1).
pub(crate) fn authority(connection: &Connection, request: &Parts) -> Option<HeaderValue> {
    let mut hosts = request.headers.get_all(HOST).iter();
    match (request.uri.authority(), hosts.next(), hosts.next()) {
        (_, _, Some(_)) => None,
        (Some(target), Some(host), _) if request.version == Version::HTTP_2 => {
            host.as_bytes().eq_ignore_ascii_case(target.as_str().as_bytes()).then(|| host.clone())
        }
        (Some(target), _, _) => HeaderValue::try_from(target.as_str()).ok(),
        (None, Some(host), _) if !host.is_empty() => Some(host.clone()),
        (None, None, _) if request.version == Version::HTTP_11 => None,
        (None, _, _) => HeaderValue::try_from(connection.local.to_string()).ok(),
    }
}

fn normalized_target(uri: &Uri) -> Option<PathAndQuery> {
    let target = uri.path_and_query()?;
    if target.as_str().starts_with('/') && path::is_plain(target.path()) {
        return Some(target.clone());
    }
    let mut text = path::normalize(target.path())?;
    if let Some(query) = target.query() {
        text.extend(["?", query]);
    }
    PathAndQuery::try_from(text).ok()
}

impl Exchange {
    pub(crate) async fn new(
        connection: &Connection,
        logins: Arc<Logins>,
        mut request: Parts,
        payload: Payload,
        record: &mut Record,
    ) -> Result<(Self, Arc<Route>), StatusCode> {
        const MALFORMED: StatusCode = StatusCode::BAD_REQUEST;
        if request.method == Method::CONNECT {
            return Err(StatusCode::METHOD_NOT_ALLOWED);
        }
        if connection.shared().gauge.admit() >= Level::Exhausted {
            return Err(record.overload(&Overload::ProxyMemory));
        }
        check_framing(connection, &request)?;
        let authority = authority(connection, &request).ok_or(MALFORMED)?;
        let (host, port) = authority.to_str().ok().and_then(headers::split_authority).ok_or(MALFORMED)?;
        let has_capitals = host.bytes().any(|byte| byte.is_ascii_uppercase());
        let host = if has_capitals { Cow::Owned(host.to_ascii_lowercase()) } else { Cow::Borrowed(host) };
        if request.uri.path().len() > path::MAX_LENGTH {
            return Err(StatusCode::URI_TOO_LONG);
        }
        let target = normalized_target(&request.uri).ok_or(MALFORMED)?;
        let oddities = Oddities::of(&request);
        request.uri = Uri::from(target.clone());
        let hops = headers::next_hop(&request.headers).ok_or(StatusCode::LOOP_DETECTED)?;
        let visitor = Visitor::new(logins, &request.headers);
        let earlier = clients::take_earlier(&mut request.headers);
        let upgrade = headers::upgrade(&request.headers).filter(|_| request.version == Version::HTTP_11);
        let proxy_authorization = request.headers.get(PROXY_AUTHORIZATION).cloned();
        // Rules must not match a header that the client forged or that is removed afterwards.
        headers::clean_request(&mut request.headers, connection.is_trusted);
        request.headers.insert(HOST, authority.clone());
        if let Some(protocol) = &upgrade {
            request.headers.insert(UPGRADE, protocol.clone());
            request.headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
        }
        let (client, is_https) = describe_client(connection, &mut request.headers, &authority, port);
        record.client = client;
        if let Some(line) = record.line() {
            line.headers("request", &request.headers);
        }

        let router = connection.shared().router();
        let listener = router.port(connection.port()).ok_or(StatusCode::NOT_FOUND)?;
        if listener.is_tls != connection.is_tls {
            return Err(StatusCode::MISDIRECTED_REQUEST);
        }
        let mut work = Work::new();
        let subject = Subject { host: &host, peer: Some(connection.peer), earlier: &earlier, ..Subject::default() };
        let mut later = None;
        let route = match listener.route(connection.server_name.as_deref(), subject, &request, &mut work.inline) {
            Ok(route) => route.clone(),
            Err(NoRoute::Refused(status)) => return Err(status),
            Err(NoRoute::Undecided(stats)) => {
                record.stats = Some(stats);
                let route = Box::pin(route_in_queue(record, &mut work, &host, earlier.clone(), &request)).await?;
                // The route may be from a later table.
                later = Some(connection.shared().router());
                route
            }
        };
        let router = later.as_ref().unwrap_or(&router);
        router.identify(connection, &host, &mut request.headers);
        if !router.permits(connection, &host, &route.stats) {
            return Err(StatusCode::MISDIRECTED_REQUEST);
        }

        let client_upgrade = upgrade.and_then(|_| request.extensions.remove::<OnUpgrade>());
        let (method, headers, is_upgrade) = (request.method, request.headers, client_upgrade.is_some());
        let outgoing = Outgoing {
            method,
            target: target.clone(),
            headers,
            payload,
            hops,
            clients: Clients { last: client, earlier },
            visitor: Some(visitor),
            is_upgrade,
            dialect: None,
            spelling: request.extensions,
        };
        let default_port = if is_https == connection.is_tls { listener.public } else { scheme_port(is_https) };
        Ok((
            Self {
                outgoing,
                authority,
                target,
                oddities,
                work,
                is_https,
                default_port,
                proxy_authorization,
                client_upgrade,
            },
            route,
        ))
    }

    pub(crate) fn upload(&self) -> Option<&Arc<Upload>> {
        self.outgoing.payload.upload()
    }

    pub(crate) fn scheme(&self) -> &'static str {
        if self.is_https { "https" } else { "http" }
    }

    pub(crate) fn authority(&self) -> &str {
        self.authority.to_str().unwrap_or_default()
    }

    pub(crate) fn url(&self, target: &PathAndQuery) -> String {
        format!("{}://{}{target}", self.scheme(), self.authority())
    }

    async fn run<'a>(
        &mut self,
        route: &'a Arc<Route>,
        effects: &mut Effects<'a>,
        record: &mut Record,
        upgraded: &mut Option<Upgraded>,
    ) -> Response {
        if !route.backends.all.is_empty() && self.outgoing.headers.contains_key(challenges::CHECK_HEADER) {
            return response::status(StatusCode::NOT_FOUND);
        }
        if let Some(response) = route.filters.run(self, effects, record).await {
            health::count_filtered(route, self, record, response.status().as_u16());
            return response;
        }
        let sticky = route.affinity.as_ref().and_then(|affinity| self.sticky(route, affinity));
        let preferred = sticky.map(|(backend, _)| backend).or_else(|| self.backend_with_login(route));
        let Some(backend) = preferred.or_else(|| route.backends.choose()) else {
            return failed(record, &Failure::NoBackend);
        };
        if let Some(response) = backend.filters.run(self, effects, record).await {
            return response;
        }
        let mut policy = Policy::new(&route.timeouts, record.started);
        let named = sticky.map(|(_, token)| token);
        policy.sticky = named.or_else(|| effects.key.as_deref().and_then(|key| backend.upstream.token_for(key)));
        policy.retry = route.retry.as_deref();
        if let Some(trace) = &mut record.trace {
            trace.forward(backend);
        }
        let connection = &record.connection;
        if self.upload().is_none() {
            effects.send_mirrors(connection, Some(&bytes::Bytes::new()));
        }
        let mut result =
            forward(connection.shared(), connection.pool(), &backend.upstream, &self.outgoing, &policy).await;
        if let Some(other) = effects.fallback(result.as_ref().map(|reply| reply.response.status()))
            && self.upload().is_none_or(|upload| upload.rewind().is_some())
        {
            drop(result);
            result = Box::pin(forward(connection.shared(), connection.pool(), other, &self.outgoing, &policy)).await;
        }
        effects.send_mirrors(connection, self.upload().and_then(|upload| upload.take_kept()).as_ref());
        let status = result.as_ref().map_or_else(Failure::status, |reply| reply.response.status());
        let received = result.as_ref().map(|reply| reply.response.headers());
        health::count(route, backend, self, record, status.as_u16(), received);
        if let Some(trace) = &mut record.trace {
            trace.receive(status, &policy);
        }
        let mut reply = match result {
            Ok(reply) => reply,
            Err(failure) => return failed(record, &failure),
        };
        record.backend = Some(reply.endpoint.address);
        let token = reply.endpoint.token;
        let mut protocol = None;
        if reply.response.status() == StatusCode::SWITCHING_PROTOCOLS {
            protocol = reply.response.headers().get(UPGRADE).cloned();
            let Some(client) = self.client_upgrade.take() else { return failed(record, &Failure::Upgrade) };
            let Some(backend) = reply.upgrade().await else { return failed(record, &Failure::Upgrade) };
            *upgraded = Some(Upgraded { client, backend, idle: policy.read });
        }
        let mut response = reply.into_response(&policy);
        if let Some(line) = record.line() {
            line.headers("origin", response.headers());
        }
        if let Some(protocol) = protocol {
            response.headers_mut().insert(UPGRADE, protocol);
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("Upgrade"));
        }
        if let Some(affinity) = route.affinity.as_ref().filter(|_| named != Some(token))
            && let Ok(cookie) =
                HeaderValue::from_bytes(format!("{}={token:016x}{}", affinity.cookie, affinity.attributes).as_bytes())
        {
            response.headers_mut().append(SET_COOKIE, cookie);
        }
        response
    }

    fn backend_with_login<'a>(&self, route: &'a Route) -> Option<&'a Backend> {
        let visitor = self.outgoing.visitor.as_ref()?;
        route.backends.all.iter().find(|backend| visitor.endpoint(&backend.upstream).is_some())
    }

    /// The backend and the token of the endpoint that the client's cookie names, if that still exists.
    fn sticky<'a>(&self, route: &'a Route, affinity: &Affinity) -> Option<(&'a Backend, u64)> {
        let lines = self.outgoing.headers.get_all(COOKIE).into_iter();
        let cookies = lines.flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
        let values = cookies.filter_map(|cookie| {
            std::str::from_utf8(cookie).ok()?.trim().strip_prefix(affinity.cookie.as_str())?.strip_prefix('=')
        });
        // Paths and domains can give a client a few cookies of one name.
        values.take(4).filter_map(|value| u64::from_str_radix(value, 16).ok()).find_map(|token| {
            let has_token = |backend: &&Backend| backend.upstream.endpoints.as_ref().is_some_and(|all| all.has(token));
            Some((route.backends.all.iter().find(has_token)?, token))
        })
    }
}

/// Finds the route of a request that takes long to match, in the turn of the record's namespace.
async fn route_in_queue(
    record: &mut Record,
    work: &mut Work,
    host: &str,
    earlier: Vec<IpAddr>,
    request: &Parts,
) -> Result<Arc<Route>, StatusCode> {
    let (connection, host, request) = (record.connection.clone(), host.to_owned(), request.clone());
    let job = move |steps: &mut Steps| {
        let router = connection.shared().router();
        let listener = router.port(connection.port()).filter(|listener| listener.is_tls == connection.is_tls);
        let subject = Subject { host: &host, peer: Some(connection.peer), earlier: &earlier, ..Subject::default() };
        match listener.map(|listener| listener.route(connection.server_name.as_deref(), subject, &request, steps)) {
            None => Ok(Err(StatusCode::NOT_FOUND)),
            Some(Ok(route)) => Ok(Ok(route.clone())),
            Some(Err(NoRoute::Refused(status))) => Ok(Err(status)),
            Some(Err(NoRoute::Undecided(_))) => Err(Exhausted),
        }
    };
    let routed = work.queued(&record.connection.shared().matching, record.namespace(), job).await;
    routed.map_err(|overload| record.overload(&overload))?
}

fn failed(record: &mut Record, failure: &Failure) -> Response {
    record.fail(failure);
    response::status(failure.status())
}

pub(crate) fn scheme_port(is_https: bool) -> u16 {
    if is_https { 443 } else { 80 }
}

/// Completes the forwarding headers, of which only a trusted proxy's remain. Returns the client, and whether it used HTTPS.
fn describe_client(
    connection: &Connection,
    headers: &mut http::HeaderMap,
    authority: &HeaderValue,
    port: Option<u16>,
) -> (IpAddr, bool) {
    let (mut client, mut is_https) = (connection.peer, connection.is_tls);
    let (mut chain, mut real_ip) = (None, None);
    if connection.is_trusted {
        // As in Traefik, the trust of an entry point keeps the headers, but source ranges still judge the peer.
        let trusted = connection.trusted_proxies();
        real_ip = headers.get(X_REAL_IP).cloned();
        if crate::options::contains(trusted, client) {
            client = headers::forwarded_client(headers, client, trusted);
            real_ip = HeaderValue::try_from(client.to_string()).ok();
        }
        chain = headers::join(headers, &X_FORWARDED_FOR, ", ", Some(&connection.peer_header));
        if let Some(scheme) = headers::list(headers, &X_FORWARDED_PROTO).next() {
            is_https = scheme.eq_ignore_ascii_case(b"https") || scheme.eq_ignore_ascii_case(b"wss");
        }
    }
    let (scheme, scheme_port) = if is_https { ("https", "443") } else { ("http", "80") };
    headers.reserve(6);
    headers.insert(X_FORWARDED_FOR, chain.unwrap_or_else(|| connection.peer_header.clone()));
    headers.insert(X_REAL_IP, real_ip.unwrap_or_else(|| connection.peer_header.clone()));
    headers.insert(X_FORWARDED_PROTO, HeaderValue::from_static(scheme));
    headers.entry(X_FORWARDED_HOST).or_insert_with(|| authority.clone());
    headers
        .entry(X_FORWARDED_PORT)
        .or_insert_with(|| port.map_or(HeaderValue::from_static(scheme_port), HeaderValue::from));
    (client, is_https)
}
