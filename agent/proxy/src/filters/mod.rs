//! Executes the filters of a route or a backend.
//!
//! # Layout
//! | module | content |
//! | --- | --- |
//! | `basic_auth`, `htpasswd` | passwords |
//! | `external_auth` | a server that admits requests |
//! | `cors` | cross-origin resource sharing |
//! | `limits` | the rate and the number of requests |
//! | `rewrite` | new paths and redirects |
//! | `mirror` | copies of requests |

mod basic_auth;
mod cors;
mod external_auth;
mod htpasswd;
mod limits;
mod mirror;
mod rewrite;

use std::sync::Arc;

use bytes::Bytes;
use coracle_routes::filter::{Filter, HeaderChanges};
use http::header::HOST;
use http::{HeaderMap, StatusCode};

pub(crate) use self::basic_auth::Passwords;
pub(crate) use self::limits::{Limiter, Permit};
pub(crate) use self::mirror::MAX_MIRRORS;
use self::mirror::Mirror;
use crate::headers::remove_with_aliases;
use crate::options::contains;
use crate::record::Record;
use crate::request::Exchange;
use crate::response::{self, Response};
use crate::server::Connection;
use crate::upstream::{Registry, Upstream};

/// Filters, each with the backend that it calls. The filters of such a backend are not run.
pub(crate) struct Chain(Box<[(Filter, Option<Upstream>)]>);

/// What filters leave to be done later.
#[derive(Default)]
pub(crate) struct Effects<'a> {
    /// Applied in reverse, and also to the proxy's own responses.
    response: Vec<std::borrow::Cow<'a, HeaderChanges>>,
    mirrors: Vec<Mirror>,
}

impl Chain {
    pub(crate) fn new(filters: &[Filter], registry: &mut Registry) -> Self {
        let linked = filters.iter().map(|filter| {
            let backend = match filter {
                Filter::ExternalAuth(auth) => Some(&auth.backend),
                Filter::Mirror { backend, .. } => Some(&**backend),
                _ => None,
            };
            (filter.clone(), backend.map(|backend| registry.upstream(backend)))
        });
        Self(linked.collect())
    }

    /// The filters that keep some clients out.
    pub(crate) fn guards(&self) -> impl Iterator<Item = &Filter> {
        self.0.iter().map(|(filter, _)| filter).filter(|filter| {
            matches!(filter, Filter::Respond(_) | Filter::AllowSources(_) | Filter::DenySources(_))
                || matches!(filter, Filter::BasicAuth(_) | Filter::ExternalAuth(_))
        })
    }

    /// Returns the response if a filter gives one.
    pub(crate) async fn run<'a>(
        &'a self,
        exchange: &mut Exchange,
        effects: &mut Effects<'a>,
        record: &mut Record,
    ) -> Option<Response> {
        let refuse_unless = |allowed: bool, status: StatusCode| (!allowed).then(|| response::status(status));
        let mut preserves_method = false;
        for (filter, upstream) in &self.0 {
            coracle_tasks::budget::checkpoint();
            let clients = &exchange.outgoing.clients;
            let response = match filter {
                Filter::Respond(status) => Some(response::status(*status)),
                Filter::Text(text) => Some(response::text(StatusCode::OK, text.clone())),
                Filter::AllowSources(ranges) => {
                    refuse_unless(clients.all(|client| contains(ranges, client)), StatusCode::FORBIDDEN)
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
                    let limiter = &record.connection.shared().limiter;
                    refuse_unless(limiter.admit(origin, clients.last, limit, record.started), limit.status)
                }
                Filter::ConcurrencyLimit { requests, per_client, status } => {
                    let origin = record.stats.as_ref().map(|stats| &stats.origin);
                    let client = per_client.then_some(clients.last);
                    let permit = record.connection.shared().limiter.enter(origin, client, *requests);
                    refuse_unless(permit.map(|permit| record.permits.push(permit)).is_some(), *status)
                }
                Filter::PreserveMethod => None,
                Filter::BasicAuth(auth) => {
                    let passwords = &record.connection.shared().passwords;
                    Box::pin(basic_auth::check(auth, passwords, record.namespace(), &mut exchange.outgoing.headers))
                        .await
                }
                Filter::ExternalAuth(auth) => {
                    Box::pin(external_auth::check(auth, upstream.as_ref(), exchange, effects, record)).await
                }
                Filter::Cors(cors) => cors::apply(cors, &exchange.outgoing, effects),
                Filter::Redirect(_) | Filter::RedirectRegex { .. } | Filter::RewritePath(_) => {
                    rewrite::apply(filter, exchange, record).await
                }
                Filter::RewriteHost(host) => {
                    exchange.outgoing.headers.insert(HOST, host.clone());
                    None
                }
                Filter::RequestHeaders(changes) => {
                    change_request(changes, &mut exchange.outgoing.headers);
                    None
                }
                Filter::ResponseHeaders(changes) => {
                    effects.response.push(std::borrow::Cow::Borrowed(changes));
                    None
                }
                Filter::Mirror { numerator, denominator, .. } => {
                    if rand::random_range(0..(*denominator).max(1)) < *numerator {
                        effects
                            .mirrors
                            .extend(upstream.as_ref().map(|upstream| Mirror::new(upstream, &exchange.outgoing)));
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
        }
        None
    }
}

impl Effects<'_> {
    fn change_response(&mut self, changes: HeaderChanges) {
        self.response.push(std::borrow::Cow::Owned(changes));
    }

    /// Changes a response's headers, except those that frame it.
    pub(crate) fn apply(&self, headers: &mut HeaderMap) {
        use http::header::{CONTENT_LENGTH, TRANSFER_ENCODING};
        if self.response.is_empty() {
            return;
        }
        let length = headers.get(CONTENT_LENGTH).cloned();
        self.response.iter().rev().for_each(|changes| change(changes, headers));
        headers.remove(TRANSFER_ENCODING);
        match length {
            Some(length) => headers.insert(CONTENT_LENGTH, length),
            None => headers.remove(CONTENT_LENGTH),
        };
    }

    /// `body` is `None` if it is not available as a whole.
    pub(crate) fn send_mirrors(&mut self, connection: &Arc<Connection>, body: Option<&Bytes>) {
        self.mirrors.drain(..).for_each(|mirror| mirror.send(connection, body));
    }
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
