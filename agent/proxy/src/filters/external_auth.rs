//! Lets a server decide on each request, as Traefik's ForwardAuth and ingress-nginx's `auth-url` do.

use std::time::Duration;

use coracle_routes::filter::{ExternalAuth, HeaderChanges, Refusal};
use coracle_routes::table::Timeouts;
use coracle_tasks::budget;
use http::header::{CONNECTION, CONTENT_LENGTH, HOST, PROXY_AUTHORIZATION, SET_COOKIE, UPGRADE, WWW_AUTHENTICATE};
use http::{HeaderMap, HeaderValue, StatusCode};
use http_body_util::BodyExt;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use tokio::time::Instant;

use super::Effects;
use crate::headers::{self, X_FORWARDED_FOR, X_FORWARDED_HOST, X_FORWARDED_PORT, X_FORWARDED_PROTO, X_REAL_IP};
use crate::record::Record;
use crate::request::Exchange;
use crate::response::{self, Response};
use crate::upstream::{Failure, Outgoing, Payload, Policy, Upstream, forward};

const TIMEOUT: Duration = Duration::from_secs(30);
/// For the body of an admitting response, which is read only so that the connection can be reused.
const DISCARD_TIMEOUT: Duration = Duration::from_millis(50);
const COMPONENT: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// Returns the refusal. A server that cannot be reached admits no request.
pub(super) async fn check(
    auth: &ExternalAuth,
    upstream: Option<&Upstream>,
    exchange: &mut Exchange,
    effects: &mut Effects<'_>,
    record: &mut Record,
) -> Option<Response> {
    for name in &auth.response_headers {
        headers::remove_with_aliases(&mut exchange.outgoing.headers, name);
    }
    let policy = Policy::new(&Timeouts { request: Some(TIMEOUT), ..Timeouts::default() }, Instant::now());
    let connection = &record.connection;
    let result = match (upstream, request(auth, exchange)) {
        (Some(upstream), Some(request)) => {
            forward(connection.shared(), connection.pool(), upstream, &request, &policy).await
        }
        _ => Err(Failure::NoBackend),
    };
    let mut verdict = match result {
        Ok(reply) if !reply.response.status().is_informational() => reply.into_response(&policy),
        other => {
            record.fail(&other.err().unwrap_or(Failure::Upgrade));
            return Some(response::status(StatusCode::INTERNAL_SERVER_ERROR));
        }
    };
    let refusal = match &auth.refusal {
        Refusal::Forward if verdict.status().is_success() => None,
        Refusal::Forward => return Some(verdict),
        Refusal::Status { sign_in } => {
            // The server may have started or refreshed a session.
            let cookies = verdict.headers().get_all(SET_COOKIE).iter().map(|cookie| (SET_COOKIE, cookie.clone()));
            effects.change_response(HeaderChanges { add: cookies.collect(), ..HeaderChanges::default() });
            refusal_by_status(&verdict, sign_in.as_deref(), exchange)
        }
    };
    for name in &auth.response_headers {
        for value in verdict.headers().get_all(name) {
            exchange.outgoing.headers.append(name, value.clone());
        }
    }
    let discarding = async { while let Some(Ok(_)) = verdict.body_mut().frame().await {} };
    let _ = tokio::time::timeout(DISCARD_TIMEOUT, discarding).await;
    refusal
}

fn request(auth: &ExternalAuth, exchange: &Exchange) -> Option<Outgoing> {
    let original = &exchange.outgoing;
    let describing = [X_FORWARDED_FOR, X_FORWARDED_HOST, X_FORWARDED_PORT, X_FORWARDED_PROTO, X_REAL_IP];
    let mut headers = HeaderMap::new();
    let credentials = exchange.proxy_authorization.clone().map(|value| (PROXY_AUTHORIZATION, value));
    for (name, value) in original.headers.iter().chain(credentials.as_ref().map(|(name, value)| (name, value))) {
        budget::checkpoint();
        let is_wanted =
            auth.request_headers.is_empty() || auth.request_headers.contains(name) || describing.contains(name);
        if is_wanted && ![CONNECTION, CONTENT_LENGTH, UPGRADE].contains(name) {
            headers.append(name, value.clone());
        }
    }
    headers.insert(HOST, auth.host.clone());
    // Servers read either convention, so the client may supply neither.
    let (url, method, target) = (exchange.url(&exchange.target), original.method.as_str(), exchange.target.as_str());
    for (name, value) in [
        ("x-forwarded-host", exchange.authority()),
        ("x-forwarded-method", method),
        ("x-forwarded-uri", target),
        ("x-original-method", method),
        ("x-original-uri", target),
        ("x-original-url", url.as_str()),
        ("x-auth-request-redirect", if auth.refusal == Refusal::Forward { url.as_str() } else { target }),
    ] {
        let name = http::HeaderName::from_static(name);
        headers::remove_with_aliases(&mut headers, &name);
        headers.insert(name, HeaderValue::try_from(value).ok()?);
    }
    Some(Outgoing {
        method: auth.method.as_ref().unwrap_or(&original.method).clone(),
        target: expand(&auth.path_and_query, exchange).try_into().ok()?,
        headers,
        payload: Payload::None,
        hops: original.hops.clone(),
        clients: original.clients.clone(),
        is_upgrade: false,
    })
}

fn refusal_by_status(verdict: &Response, sign_in: Option<&str>, exchange: &Exchange) -> Option<Response> {
    Some(match (verdict.status(), sign_in) {
        (status, _) if status.is_success() => return None,
        (StatusCode::UNAUTHORIZED, Some(url)) => response::redirect(StatusCode::FOUND, &expand(url, exchange)),
        (status @ (StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN), _) => {
            let mut response = response::status(status);
            for challenge in verdict.headers().get_all(WWW_AUTHENTICATE) {
                response.headers_mut().append(WWW_AUTHENTICATE, challenge.clone());
            }
            response
        }
        _ => response::status(StatusCode::INTERNAL_SERVER_ERROR),
    })
}

/// Replaces nginx's variables. Unknown ones stay.
fn expand(template: &str, exchange: &Exchange) -> String {
    let mut parts = template.split('$');
    let mut text = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        budget::checkpoint();
        let end = part.find(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_').unwrap_or(part.len());
        let (name, rest) = part.split_at(end);
        match name {
            "scheme" | "pass_access_scheme" => text.push_str(exchange.scheme()),
            "host" => text.push_str(headers::split_authority(exchange.authority()).unwrap_or_default().0),
            "http_host" | "best_http_host" => text.push_str(exchange.authority()),
            "request_method" => text.push_str(exchange.outgoing.method.as_str()),
            "request_uri" => text.push_str(exchange.target.as_str()),
            "escaped_request_uri" => text.extend(utf8_percent_encode(exchange.target.as_str(), COMPONENT)),
            _ => text.extend(["$", name]),
        }
        text.push_str(rest);
    }
    text
}
