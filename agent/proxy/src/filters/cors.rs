//! Cross-origin resource sharing, as in the Fetch standard.

use coracle_routes::filter::{Cors, Dialect, HeaderChanges, LiteralCors};
use http::header::{
    ACCESS_CONTROL_ALLOW_CREDENTIALS, ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS,
    ACCESS_CONTROL_ALLOW_ORIGIN, ACCESS_CONTROL_EXPOSE_HEADERS, ACCESS_CONTROL_MAX_AGE, ACCESS_CONTROL_REQUEST_HEADERS,
    ACCESS_CONTROL_REQUEST_METHOD, ORIGIN, VARY,
};
use http::{HeaderName, HeaderValue, Method, StatusCode};

use super::Effects;
use crate::request::Exchange;
use crate::response::{self, Response};
use crate::upstream::Outgoing;

/// More than a scheme, the longest host name and a port take, in bytes.
const MAX_ORIGIN: usize = 512;

/// Responds to a preflight request, and marks the response to any other.
pub(super) fn apply(cors: &Cors, request: &Outgoing, effects: &mut Effects<'_>) -> Option<Response> {
    // ingress-nginx ignores other origins, needs none for `*`, and takes every OPTIONS for a preflight.
    let (is_nginx, any) = (request.dialect == Some(Dialect::Nginx), HeaderValue::from_static("*"));
    let (headers, origin) = (&request.headers, request.headers.get(ORIGIN).or(is_nginx.then_some(&any)));
    let is_preflight = request.method == Method::OPTIONS
        && (is_nginx || origin.is_some() && headers.contains_key(ACCESS_CONTROL_REQUEST_METHOD));
    let mut changes = HeaderChanges::default();
    // The filter replaces the backend's own policy.
    changes.remove.extend([ACCESS_CONTROL_ALLOW_ORIGIN, ACCESS_CONTROL_ALLOW_CREDENTIALS]);
    changes.add.push((VARY, HeaderValue::from_static("Origin")));
    let is_allowed = |origin: &&HeaderValue| {
        origin.len() <= MAX_ORIGIN
            && origin.to_str().is_ok_and(|origin| cors.origins.iter().any(|pattern| origin_matches(pattern, origin)))
    };
    let origin = origin.filter(is_allowed);
    if let Some(origin) = origin {
        let mut set =
            |name: HeaderName, value: Option<HeaderValue>| changes.set.extend(value.map(|value| (name, value)));
        // With credentials, browsers take `*` literally.
        let is_public = !cors.credentials && has_wildcard(&cors.origins);
        set(ACCESS_CONTROL_ALLOW_ORIGIN, Some(if is_public { HeaderValue::from_static("*") } else { origin.clone() }));
        set(ACCESS_CONTROL_ALLOW_CREDENTIALS, cors.credentials.then(|| HeaderValue::from_static("true")));
        set(ACCESS_CONTROL_EXPOSE_HEADERS, joined(cors.expose.iter().filter(|name| !cors.credentials || *name != "*")));
        if is_preflight || is_nginx {
            let allowed = |list: &[String], requested: HeaderName| {
                if has_wildcard(list) { headers.get(requested).cloned() } else { joined(list.iter()) }
            };
            set(ACCESS_CONTROL_ALLOW_METHODS, allowed(&cors.methods, ACCESS_CONTROL_REQUEST_METHOD));
            set(ACCESS_CONTROL_ALLOW_HEADERS, allowed(&cors.headers, ACCESS_CONTROL_REQUEST_HEADERS));
            set(ACCESS_CONTROL_MAX_AGE, cors.max_age.map(|age| age.as_secs().into()));
        }
    }
    effects.change_response(changes);
    (is_preflight && (origin.is_some() || !is_nginx)).then(|| response::empty(StatusCode::NO_CONTENT))
}

/// As [`apply`], by Traefik's rules.
pub(super) fn apply_literal(
    cors: &LiteralCors,
    exchange: &mut Exchange,
    effects: &mut Effects<'_>,
) -> Option<Response> {
    let (request, steps) = (&exchange.outgoing, &mut exchange.work.inline);
    let origin = request.headers.get(ORIGIN).and_then(|origin| origin.to_str().ok()).unwrap_or_default();
    let is_preflight = request.method == Method::OPTIONS
        && !origin.is_empty()
        && request.headers.contains_key(ACCESS_CONTROL_REQUEST_METHOD);
    let listed = cors.origins.iter().map(String::as_str).find(|listed| *listed == "*" || *listed == origin);
    let allowed = listed
        .or_else(|| cors.patterns.iter().any(|it| it.0.is_match(origin, steps).unwrap_or(false)).then_some(origin));
    let mut changes = if is_preflight { &cors.preflight } else { &cors.other }.clone();
    changes.set.extend(allowed.and_then(|origin| Some((ACCESS_CONTROL_ALLOW_ORIGIN, origin.try_into().ok()?))));
    effects.change_response(changes);
    is_preflight.then(|| response::empty(StatusCode::OK))
}

fn has_wildcard(list: &[String]) -> bool {
    list.iter().any(|member| member == "*")
}

fn joined<'a>(members: impl Iterator<Item = &'a String>) -> Option<HeaderValue> {
    let text = members.map(String::as_str).collect::<Vec<_>>().join(", ");
    HeaderValue::from_bytes(text.as_bytes()).ok().filter(|value| !value.is_empty())
}

fn origin_matches(pattern: &str, origin: &str) -> bool {
    let (pattern, origin) = (pattern.to_ascii_lowercase(), origin.to_ascii_lowercase());
    let default_port = if pattern.starts_with("https:") { ":443" } else { ":80" };
    let pattern = pattern.strip_suffix(default_port).unwrap_or(&pattern);
    match pattern.split_once('*') {
        None => pattern == origin,
        Some(("", "")) => true,
        Some((before, after)) => {
            let labels = origin.strip_prefix(before).and_then(|rest| rest.strip_suffix(after));
            let is_name = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
            labels.is_some_and(|labels| !labels.is_empty() && labels.bytes().all(is_name))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_stands_for_labels_only() {
        assert!(origin_matches("https://*.example.com", "https://a.b.example.com"));
        assert!(origin_matches("https://Example.com:443", "https://example.com"));
        for origin in
            ["https://example.com", "http://a.example.com", "https://a/.example.com", "https://a.example.com:1"]
        {
            assert!(!origin_matches("https://*.example.com", origin), "{origin}");
        }
    }
}
