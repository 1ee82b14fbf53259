//! Executes the filters of a route or a backend.
//!
//! # Layout
//! | module | content |
//! | --- | --- |
//! | `dialect` | the habits of Traefik and ingress-nginx |
//! | `source` | whose request it is |
//! | `basic_auth`, `htpasswd` | passwords |
//! | `external_auth` | a server that admits requests |
//! | `cors` | cross-origin resource sharing |
//! | `limits` | the rate and the number of requests |
//! | `rewrite` | new paths and redirects |
//! | `compress`, `error_pages` | other bodies for responses |
//! | `mirror` | copies of requests |

mod basic_auth;
mod compress;
mod cors;
mod dialect;
mod error_pages;
mod external_auth;
mod htpasswd;
mod limits;
mod mirror;
mod rewrite;
mod source;

use std::borrow::Cow;
use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;
use coracle_apimachinery::intern::Interned;
use coracle_routes::filter::{Compression, Dialect, Encoding, ErrorPages, Filter, Filters, HeaderChanges, Source};
use http::header::{AUTHORIZATION, CONTENT_LENGTH, HOST, TRANSFER_ENCODING};
use http::{HeaderMap, StatusCode};
use http_body::Body as _;
use tokio_util::task::AbortOnDropHandle;

pub(crate) use self::basic_auth::Passwords;
pub(crate) use self::compress::Encoder;
pub(crate) use self::limits::{Limiter, Permit};
pub(crate) use self::mirror::MAX_MIRRORS;
use self::mirror::Mirror;
use crate::headers::{is_grpc, remove_with_aliases};
use crate::memory::Share;
use crate::options::contains;
use crate::record::Record;
use crate::request::Exchange;
use crate::response::{self, Response};
use crate::server::Connection;
use crate::upload::Upload;
use crate::upstream::{Failure, Registry, Upstream};
use crate::work::Overload;

/// Filters, each with the backend that it calls. The filters of such a backend are not run.
pub(crate) struct Chain(Box<[(Interned<Filter>, Option<Upstream>)]>);

/// What filters leave to be done later.
#[derive(Default)]
pub(crate) struct Effects<'a> {
    /// Applied in reverse, and also to the proxy's own responses.
    response: Vec<Effect<'a>>,
    mirrors: Vec<Mirror>,
    fallback: Option<(&'a [RangeInclusive<u16>], &'a Upstream)>,
    /// Selects the endpoint.
    pub key: Option<String>,
}

enum Effect<'a> {
    Headers(Cow<'a, HeaderChanges>),
    Compress(&'a Compression, Encoding),
    ErrorPages(&'a ErrorPages, &'a Upstream),
    Limit(u64),
}

impl Chain {
    pub(crate) fn new(filters: &Filters, registry: &mut Registry) -> Self {
        registry.keeps_case |= filters.iter().any(|filter| matches!(filter, Filter::Dialect(Dialect::Nginx)));
        let linked = filters.shared().iter().map(|filter| {
            let backend = match &**filter {
                Filter::ExternalAuth(auth) => Some(&auth.backend),
                Filter::ErrorPages(pages) => Some(&pages.backend),
                Filter::Mirror { backend, .. } | Filter::Fallback { backend, .. } => Some(&**backend),
                _ => None,
            };
            (filter.clone(), backend.map(|backend| registry.upstream(backend)))
        });
        Self(linked.collect())
    }

    /// The filters that keep some clients out.
    pub(crate) fn guards(&self) -> impl Iterator<Item = &Filter> {
        self.0.iter().map(|(filter, _)| &**filter).filter(|filter| filter.is_guard())
    }

    /// Returns the response if a filter gives one.
    pub(crate) async fn run<'a>(
        &'a self,
        exchange: &mut Exchange,
        effects: &mut Effects<'a>,
        record: &mut Record,
    ) -> Option<Response> {
        let refuse_unless = |allowed: bool, status: StatusCode| (!allowed).then(|| response::status(status));
        let (mut preserves_method, mut counted) = (false, &Source::Client);
        for (filter, upstream) in &self.0 {
            let filter: &Filter = filter;
            coracle_tasks::budget::checkpoint();
            let clients = &exchange.outgoing.clients;
            let response = match filter {
                Filter::Respond(status) => Some(response::status(*status)),
                Filter::Text(text) => Some(response::text(StatusCode::OK, text.clone())),
                Filter::Dialect(dialect) => {
                    dialect::apply(*dialect, exchange);
                    exchange.oddities.refusal(*dialect).map(response::status)
                }
                Filter::AllowSources(ranges) => refuse_unless(is_from(ranges, exchange, record), StatusCode::FORBIDDEN),
                Filter::AllowBy { source, ranges, status } => {
                    refuse_unless(source::is_allowed(ranges, source, &exchange.outgoing, &record.connection), *status)
                }
                Filter::AllowHosts { hosts, headers } => refuse_unless(
                    has_host(hosts, headers, &exchange.outgoing.headers),
                    StatusCode::INTERNAL_SERVER_ERROR,
                ),
                Filter::DenyEscapes(escapes) => {
                    let path = exchange.outgoing.target.path().to_ascii_uppercase();
                    refuse_unless(!escapes.iter().any(|escape| path.contains(escape)), StatusCode::BAD_REQUEST)
                }
                Filter::DenySources(ranges) => {
                    refuse_unless(clients.all(|client| !contains(ranges, client)), StatusCode::FORBIDDEN)
                }
                Filter::BodyLimit(bytes) => refuse_unless(
                    exchange.upload().is_none_or(|upload| upload.limit(*bytes)),
                    StatusCode::PAYLOAD_TOO_LARGE,
                ),
                Filter::RateLimit(limit) => {
                    let origin = record.stats.as_ref().map(|stats| &stats.origin);
                    let client = source::address(counted, &exchange.outgoing);
                    let limiter = &record.connection.shared().limiter;
                    (!limiter.admit(origin, client, limit, record.started)).then(|| limits::refusal(limit))
                }
                Filter::ConcurrencyLimit { requests, per_client, status } => {
                    let origin = record.stats.as_ref().map(|stats| &stats.origin);
                    let client = per_client.then(|| source::address(counted, &exchange.outgoing));
                    let permit = record.connection.shared().limiter.enter(origin, client, *requests);
                    refuse_unless(permit.map(|permit| record.permits.push(permit)).is_some(), *status)
                }
                Filter::PreserveMethod | Filter::CountBy(_) | Filter::SecretHeaders { .. } => None,
                Filter::Buffer => match exchange.upload().filter(|upload| upload.length().is_none()) {
                    Some(upload) if !is_grpc(&exchange.outgoing.headers) => {
                        buffer(upload, record).await.err().map(response::status)
                    }
                    _ => None,
                },
                Filter::LiteralCors(cors) => cors::apply_literal(cors, exchange, effects),
                // Backends take these headers for verified.
                Filter::BasicAuth(auth) if is_from(&auth.exempt, exchange, record) => {
                    exchange.outgoing.headers.remove(AUTHORIZATION);
                    None
                }
                Filter::ExternalAuth(auth) if is_from(&auth.options.exempt, exchange, record) => {
                    auth.response_headers.iter().for_each(|it| remove_with_aliases(&mut exchange.outgoing.headers, it));
                    None
                }
                Filter::BasicAuth(auth) => {
                    if let Some(line) = record.line()
                        && let Some((name, _)) = basic_auth::credentials(&exchange.outgoing.headers)
                    {
                        line.user(&name);
                    }
                    let passwords = &record.connection.shared().passwords;
                    Box::pin(basic_auth::check(auth, passwords, record.namespace(), &mut exchange.outgoing.headers))
                        .await
                }
                Filter::ExternalAuth(auth) => {
                    Box::pin(external_auth::check(auth, upstream.as_ref(), exchange, effects, record)).await
                }
                Filter::Cors(cors) => cors::apply(cors, &exchange.outgoing, effects),
                Filter::Redirect(_) | Filter::RedirectRegex { .. } | Filter::RewritePath(_) => {
                    let is_middleware = preserves_method && matches!(filter, Filter::RedirectRegex { .. });
                    rewrite::apply(filter, is_middleware, exchange, record).await
                }
                Filter::RedirectScheme(to) => rewrite::redirect_scheme(to, exchange),
                Filter::PassCertificates => {
                    let name = http::HeaderName::from_static("x-forwarded-tls-client-cert");
                    let all = record.connection.session.as_ref().and_then(|session| session.certificates.clone());
                    exchange.outgoing.headers.remove(&name);
                    exchange.outgoing.headers.extend(all.map(|all| (name, all)));
                    None
                }
                Filter::RewriteHost(host) => {
                    exchange.outgoing.headers.insert(HOST, host.clone());
                    None
                }
                Filter::RequestHeaders(changes) => {
                    change_request(changes, &mut exchange.outgoing.headers);
                    None
                }
                Filter::ResponseHeaders(changes) => effects.defer(Effect::Headers(Cow::Borrowed(changes))),
                Filter::HttpsResponseHeaders { changes, signs } => {
                    let is_https = exchange.is_https
                        || signs.iter().any(|(name, value)| exchange.outgoing.headers.get(name) == Some(value));
                    if is_https { effects.defer(Effect::Headers(Cow::Borrowed(changes))) } else { None }
                }
                Filter::ResponseLimit(bytes) => effects.defer(Effect::Limit(*bytes)),
                Filter::Compress(settings) => compress::negotiate(settings, &exchange.outgoing)
                    .and_then(|encoding| effects.defer(Effect::Compress(settings, encoding))),
                Filter::ErrorPages(pages) => {
                    upstream.as_ref().and_then(|upstream| effects.defer(Effect::ErrorPages(pages, upstream)))
                }
                Filter::Fallback { statuses, .. } => {
                    effects.fallback = upstream.as_ref().map(|upstream| (&statuses[..], upstream));
                    None
                }
                Filter::HashBy(template) => {
                    effects.key = external_auth::expand(template, exchange);
                    None
                }
                Filter::Mirror { numerator, denominator, body_max, .. } => {
                    if rand::random_range(0..(*denominator).max(1)) < *numerator {
                        effects.mirrors.extend(
                            upstream.as_ref().map(|upstream| {
                                Mirror::new(record.namespace(), upstream, &exchange.outgoing, *body_max)
                            }),
                        );
                    }
                    None
                }
            };
            if let Some(mut response) = response {
                if preserves_method && exchange.outgoing.method != http::Method::GET {
                    *response.status_mut() = match response.status() {
                        StatusCode::MOVED_PERMANENTLY => StatusCode::PERMANENT_REDIRECT,
                        StatusCode::FOUND => StatusCode::TEMPORARY_REDIRECT,
                        other => other,
                    };
                }
                return Some(response);
            }
            preserves_method = matches!(filter, Filter::PreserveMethod);
            counted = if let Filter::CountBy(source) = filter { source } else { &Source::Client };
        }
        None
    }
}

impl<'a> Effects<'a> {
    /// Returns the filter's response, which is none.
    fn defer(&mut self, effect: Effect<'a>) -> Option<Response> {
        self.response.push(effect);
        None
    }

    fn change_response(&mut self, changes: HeaderChanges) {
        self.response.push(Effect::Headers(Cow::Owned(changes)));
    }

    /// The backend that gets the request after this outcome.
    pub(crate) fn fallback(&self, outcome: Result<StatusCode, &Failure>) -> Option<&'a Upstream> {
        let (statuses, upstream) = self.fallback?;
        let status = outcome.unwrap_or_else(Failure::status).as_u16();
        let is_listed = statuses.iter().any(|range| range.contains(&status));
        (is_listed || (statuses.is_empty() && matches!(outcome, Err(Failure::NoEndpoint)))).then_some(upstream)
    }

    pub(crate) fn change_responses(&self) -> bool {
        !self.response.is_empty()
    }

    pub(crate) async fn apply(&self, response: &mut Response, exchange: &Exchange, record: &mut Record) {
        for effect in self.response.iter().rev() {
            let status = response.status();
            match effect {
                Effect::Headers(changes) => change_unless_framing(changes, response.headers_mut()),
                _ if status.is_informational() => {}
                Effect::Compress(settings, encoding) => compress::apply(settings, *encoding, response, record),
                Effect::ErrorPages(pages, upstream) => {
                    if pages.statuses.iter().any(|range| range.contains(&status.as_u16())) {
                        Box::pin(error_pages::replace(pages, upstream, response, exchange, record)).await;
                    }
                }
                Effect::Limit(bytes) => {
                    if let Err(failure) = Box::pin(limit(response, *bytes, Share::new(record))).await {
                        record.fail(&failure);
                        *response = response::status(failure.status());
                    }
                }
            }
        }
    }

    /// `body` is `None` if it is not available as a whole.
    pub(crate) fn send_mirrors(&mut self, connection: &Arc<Connection>, body: Option<&Bytes>) {
        self.mirrors.drain(..).for_each(|mirror| mirror.send(connection, body));
    }
}

/// Returns whether the whole body fits. A task of its own reads it, since its share bounds it instead of the request's budget.
async fn buffer(upload: &Arc<Upload>, record: &mut Record) -> Result<bool, StatusCode> {
    let reading = AbortOnDropHandle::new(tokio::spawn(upload.clone().buffer(Share::new(record))));
    let is_whole = reading.await.unwrap_or(Err(StatusCode::INTERNAL_SERVER_ERROR))?;
    if !is_whole {
        let origin = record.stats.as_ref().and_then(|stats| stats.origin.as_deref());
        record.connection.shared().metrics.warn("failed to buffer a whole request body", origin, &Overload::Memory);
    }
    Ok(is_whole)
}

/// Buffers a response without a length, as Traefik does, unless it is a stream whose client waits for each part.
async fn limit(response: &mut Response, bytes: u64, share: Share) -> Result<(), Failure> {
    if !response.body_mut().limit(bytes) {
        return Err(Failure::TooLarge);
    }
    let is_stream = is_grpc(response.headers()) || compress::has_type(response.headers(), &["text/event-stream"]);
    if !is_stream && response.body().size_hint().exact().is_none() {
        // The share bounds this task instead of the request's budget.
        let reading = AbortOnDropHandle::new(tokio::spawn(std::mem::take(response.body_mut()).buffer(share)));
        *response.body_mut() = reading.await.unwrap_or(Err(Failure::Truncated))?;
    }
    Ok(())
}

fn is_from(ranges: &[ipnet::IpNet], exchange: &Exchange, record: &Record) -> bool {
    source::is_allowed(ranges, &Source::Client, &exchange.outgoing, &record.connection)
}

fn has_host(hosts: &[String], names: &[http::HeaderName], headers: &HeaderMap) -> bool {
    let host = names.iter().find_map(|name| headers.get(name).filter(|it| !it.is_empty())).or(headers.get(HOST));
    host.is_some_and(|host| hosts.iter().any(|listed| listed.as_bytes().eq_ignore_ascii_case(host.as_bytes())))
}

fn change_unless_framing(changes: &HeaderChanges, headers: &mut HeaderMap) {
    let length = headers.get(CONTENT_LENGTH).cloned();
    change(changes, headers);
    headers.remove(TRANSFER_ENCODING);
    match length {
        Some(length) => headers.insert(CONTENT_LENGTH, length),
        None => headers.remove(CONTENT_LENGTH),
    };
}

/// A client must not supply as `X_User` what a filter removes or sets as `X-User`. A filter that names an alias means only that.
fn change_request(changes: &HeaderChanges, headers: &mut HeaderMap) {
    let replaced = changes.remove.iter().chain(changes.set.iter().map(|(name, _)| name));
    for name in replaced.filter(|name| !name.as_str().contains(['_', '.'])) {
        remove_with_aliases(headers, name);
    }
    change(changes, headers);
}

fn change(changes: &HeaderChanges, headers: &mut HeaderMap) {
    for name in &changes.remove {
        headers.remove(name);
    }
    for (name, value) in &changes.set {
        headers.insert(name, value.clone());
    }
    for (name, value) in &changes.add {
        headers.append(name, value.clone());
    }
}
