//! Replaces error responses with the pages of a Service, as Traefik's Middleware `errors` and nginx's `custom-http-errors` do.

use coracle_routes::filter::{ErrorPages, Filter};
use http::header::{CONNECTION, CONTENT_LENGTH, HOST, UPGRADE, WWW_AUTHENTICATE};
use http::{HeaderName, HeaderValue, Method, StatusCode};
use percent_encoding::utf8_percent_encode;
use tokio::time::Instant;

use super::external_auth::{COMPONENT, EXPANDED_MAX, expand};
use crate::headers;
use crate::record::Record;
use crate::request::Exchange;
use crate::response::{self, Response};
use crate::upstream::{Failure, Outgoing, Payload, Policy, Upstream, forward};

/// The original response is withheld even if the page is not available.
pub(super) async fn replace(
    pages: &ErrorPages,
    upstream: &Upstream,
    response: &mut Response,
    exchange: &Exchange,
    record: &mut Record,
) {
    let status = response.status();
    let mut page = fetch(pages, upstream, status, exchange, record).await;
    // With nginx a browser still prompts for the password.
    for challenge in response.headers().get_all(WWW_AUTHENTICATE).iter().filter(|_| !pages.route_headers.is_empty()) {
        page.headers_mut().append(WWW_AUTHENTICATE, challenge.clone());
    }
    *response = page;
}

async fn fetch(
    pages: &ErrorPages,
    upstream: &Upstream,
    original: StatusCode,
    exchange: &Exchange,
    record: &mut Record,
) -> Response {
    let rewritten = pages.rewrites.iter().find(|(range, _)| range.contains(&original.as_u16()));
    let status = rewritten.map_or(original, |(_, status)| *status);
    let url = utf8_percent_encode(&exchange.url(&exchange.outgoing.target), COMPONENT).to_string();
    let target = pages.query.replace("{status}", status.as_str()).replace("{originalStatus}", original.as_str());
    if target.matches("{url}").count().saturating_mul(url.len()) > EXPANDED_MAX {
        return response::status(status);
    }
    let Ok(target) = target.replace("{url}", &url).try_into() else { return response::status(status) };
    let mut request = Outgoing {
        method: Method::GET,
        target,
        payload: Payload::None,
        visitor: None,
        is_upgrade: false,
        ..exchange.outgoing.clone()
    };
    headers::remove_where(&mut request.headers, |name| {
        let is_listed = pages.request_headers.as_ref().is_none_or(|all| all.iter().any(|listed| listed == name));
        CONNECTION == name || CONTENT_LENGTH == name || UPGRADE == name || !(is_listed || HOST == name)
    });
    if let Some(Filter::RewriteHost(host)) = pages.backend.filters.iter().next() {
        request.headers.insert(HOST, host.clone());
    }
    let is_nginx = !pages.route_headers.is_empty();
    if is_nginx {
        describe(pages, original, exchange, &mut request);
    }
    let (connection, policy) = (&record.connection, Policy::new(&pages.timeouts, Instant::now()));
    match forward(connection.shared(), connection.pool(), upstream, &request, &policy).await {
        Ok(mut reply) if !reply.response.status().is_informational() => {
            if !is_nginx {
                *reply.response.status_mut() = status;
            }
            // They hold the reason phrase of the page's own status.
            reply.response.extensions_mut().clear();
            reply.into_response(&policy)
        }
        other => {
            record.fail(&other.err().unwrap_or(Failure::Upgrade));
            response::status(status)
        }
    }
}

/// ingress-nginx keeps the method and the query, and describes the error in headers.
fn describe(pages: &ErrorPages, status: StatusCode, exchange: &Exchange, request: &mut Outgoing) {
    request.method = exchange.outgoing.method.clone();
    if let Ok(target) = expand("/$is_args$args", exchange).unwrap_or_default().try_into() {
        request.target = target;
    }
    let own = [
        ("host", "$http_host"),
        ("x-code", status.as_str()),
        ("x-format", "$http_accept"),
        ("x-original-uri", "$request_uri"),
    ];
    for (name, template) in own.into_iter().chain(pages.route_headers.iter().map(|it| (it.0, it.1.as_str()))) {
        let (name, value) = (
            HeaderName::from_static(name),
            HeaderValue::from_bytes(expand(template, exchange).unwrap_or_default().as_bytes()),
        );
        headers::remove_with_aliases(&mut request.headers, &name);
        request.headers.extend(value.ok().filter(|value| !value.is_empty()).map(|value| (name, value)));
    }
}
