//! Lets a server decide on each request, as Traefik's ForwardAuth and ingress-nginx's `auth-url` do.

use std::time::Duration;

use coracle_apimachinery::regexp::Exhausted;
use coracle_routes::filter::{AuthOptions, ExternalAuth, HeaderChanges, Refusal};
use coracle_routes::table::Timeouts;
use coracle_tasks::budget;
use http::header::{
    CONNECTION, CONTENT_LENGTH, HOST, LOCATION, PROXY_AUTHORIZATION, SET_COOKIE, UPGRADE, WWW_AUTHENTICATE,
};
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use http_body_util::BodyExt;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use tokio::time::Instant;

use super::Effects;
use crate::headers::{self, X_FORWARDED_FOR, X_FORWARDED_HOST, X_FORWARDED_PORT, X_FORWARDED_PROTO, X_REAL_IP};
use crate::record::Record;
use crate::request::Exchange;
use crate::response::{self, Response};
use crate::upstream::{Failure, Outgoing, Payload, Policy, Upstream, forward};
use crate::work::Overload;

const TIMEOUT: Duration = Duration::from_secs(30);
/// For the body of an admitting response, which is read only so that the connection can be reused.
const DISCARD_TIMEOUT: Duration = Duration::from_millis(50);
/// Bytes that a template may grow to, and all templates for the headers of one request together. A template can repeat a variable.
pub(super) const EXPANDED_MAX: usize = 256 << 10;
pub(super) const COMPONENT: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// Returns the refusal. A server that cannot be reached admits no request.
pub(super) async fn check(
    auth: &ExternalAuth,
    upstream: Option<&Upstream>,
    exchange: &mut Exchange,
    effects: &mut Effects<'_>,
    record: &mut Record,
) -> Option<Response> {
    if auth.refusal == Refusal::Forward {
        exchange.outgoing.target = super::dialect::sanitized(&exchange.outgoing.target);
    }
    let Some(payload) = payload(&auth.options, exchange, record).await else {
        return Some(response::status(StatusCode::UNAUTHORIZED));
    };
    let policy = Policy::new(&Timeouts { request: Some(TIMEOUT), ..Timeouts::default() }, Instant::now());
    let connection = &record.connection;
    let result = match (upstream, request(auth, exchange, payload, connection.is_trusted)) {
        (Some(upstream), Some(request)) => {
            forward(connection.shared(), connection.pool(), upstream, &request, &policy).await
        }
        _ => Err(Failure::NoBackend),
    };
    crate::health::count_authentication(record, result.as_ref().err());
    let mut verdict = match result {
        Ok(reply) if !reply.response.status().is_informational() => reply.into_response(&policy),
        other => {
            record.fail(&other.err().unwrap_or(Failure::Upgrade));
            return Some(response::status(StatusCode::INTERNAL_SERVER_ERROR));
        }
    };
    if auth.options.response_limit.is_some_and(|bytes| !verdict.body_mut().limit(bytes)) {
        return Some(response::status(StatusCode::UNAUTHORIZED));
    }
    let refusal = match &auth.refusal {
        Refusal::Forward if verdict.status().is_success() => None,
        Refusal::Forward => return Some(forwarded_refusal(auth, verdict)),
        Refusal::Status { sign_in } => refusal_by_status(&verdict, sign_in.as_deref(), exchange),
    };
    // The server may have started or refreshed a session.
    let cookies = verdict.headers().get_all(SET_COOKIE).iter().filter(|cookie| {
        let name = cookie.as_bytes().split(|byte| *byte == b'=').next();
        auth.refusal != Refusal::Forward || auth.options.cookies.iter().any(|listed| name == Some(listed.as_bytes()))
    });
    let add = cookies.map(|cookie| (SET_COOKIE, cookie.clone())).collect();
    effects.change_response(HeaderChanges { add, ..HeaderChanges::default() });
    if copy_headers(auth, verdict.headers(), exchange).is_err() {
        return Some(response::status(record.overload(&Overload::Steps)));
    }
    let discarding = async { while let Some(Ok(_)) = verdict.body_mut().frame().await {} };
    let _ = tokio::time::timeout(DISCARD_TIMEOUT, discarding).await;
    refusal
}

/// The body for the server; `None` if it is too large.
async fn payload(options: &AuthOptions, exchange: &Exchange, record: &mut Record) -> Option<Payload> {
    let (Some(bytes), Some(upload)) = (options.body_limit, exchange.upload()) else { return Some(Payload::None) };
    let is_whole = upload.limit(bytes) && super::buffer(upload, record).await.ok()?;
    is_whole.then(|| upload.buffered())?.map(Payload::Whole)
}

/// Replaces the client's values with the server's. The server has seen them, since `Authorization` is often among them.
fn copy_headers(auth: &ExternalAuth, verdict: &HeaderMap, exchange: &mut Exchange) -> Result<(), Exhausted> {
    let (request, mut matched) = (&mut exchange.outgoing.headers, Vec::new());
    if let Some(pattern) = &auth.options.response_pattern {
        for name in request.keys().chain(verdict.keys()).filter(|name| **name != HOST) {
            for spelling in [name.as_str(), &name.as_str().replace(['_', '.'], "-")] {
                matched.extend(
                    pattern.0.is_match(&title_case(spelling), &mut exchange.work.inline)?.then(|| name.clone()),
                );
            }
        }
    }
    let names = || auth.response_headers.iter().chain(&matched);
    names().for_each(|name| headers::remove_with_aliases(request, name));
    for (name, value) in verdict.iter().filter(|(name, _)| names().any(|listed| listed == *name)) {
        request.append(name, value.clone());
    }
    Ok(())
}

fn title_case(name: &str) -> String {
    let mut previous = '-';
    name.chars().map(|c| if std::mem::replace(&mut previous, c) == '-' { c.to_ascii_uppercase() } else { c }).collect()
}

fn forwarded_refusal(auth: &ExternalAuth, mut verdict: Response) -> Response {
    if let (Some(url), StatusCode::UNAUTHORIZED) = (&auth.options.sign_in, verdict.status()) {
        return response::redirect(StatusCode::FOUND, url);
    }
    let location = verdict.headers().get(LOCATION).and_then(|location| location.to_str().ok());
    if let Some(path) =
        location.filter(|it| auth.options.resolves_location && it.starts_with('/') && !it.starts_with("//"))
    {
        let scheme = if auth.backend.tls.is_some() { "https" } else { "http" };
        if let Ok(url) = format!("{scheme}://{}{path}", auth.host.to_str().unwrap_or_default()).try_into() {
            verdict.headers_mut().insert(LOCATION, url);
        }
    }
    verdict
}

fn request(auth: &ExternalAuth, exchange: &Exchange, payload: Payload, is_trusted: bool) -> Option<Outgoing> {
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
    let has_original = auth.refusal != Refusal::Forward;
    let target = if has_original { &exchange.target } else { &original.target };
    let (url, method, target) = (exchange.url(target), original.method.as_str(), target.as_str());
    let mut set = |name: HeaderName, value: &str| {
        headers::remove_with_aliases(&mut headers, &name);
        if !value.is_empty() {
            headers.insert(name, HeaderValue::from_bytes(value.as_bytes()).ok()?);
        }
        Some(())
    };
    for (name, value) in
        [("x-forwarded-host", exchange.authority()), ("x-forwarded-method", method), ("x-forwarded-uri", target)]
    {
        // A proxy in front may replace the host, but would only pass on a method or a target that the client wrote.
        let is_kept = auth.options.keeps_forwarded && (!is_trusted || X_FORWARDED_HOST == name);
        let earlier = original.headers.get(name).filter(|_| is_kept);
        set(HeaderName::from_static(name), earlier.and_then(|it| it.to_str().ok()).unwrap_or(value))?;
    }
    for (name, value) in [("x-original-method", method), ("x-original-uri", target), ("x-original-url", url.as_str())] {
        set(HeaderName::from_static(name), if has_original { value } else { "" })?;
    }
    let mut room = EXPANDED_MAX;
    for (name, template) in &auth.options.set {
        let value = expand(template, exchange)?;
        room = room.checked_sub(value.len())?;
        set(name.clone(), &value)?;
    }
    Some(Outgoing {
        method: auth.method.as_ref().unwrap_or(&original.method).clone(),
        target: expand(&auth.path_and_query, exchange)?.try_into().ok()?,
        headers,
        payload,
        dialect: original.dialect,
        spelling: original.spelling.clone(),
        hops: original.hops.clone(),
        clients: original.clients.clone(),
        visitor: original.visitor.clone(),
        is_upgrade: false,
    })
}

fn refusal_by_status(verdict: &Response, sign_in: Option<&str>, exchange: &Exchange) -> Option<Response> {
    let redirect = |template: &str| match expand(template, exchange) {
        Some(url) => response::redirect(StatusCode::FOUND, &url),
        None => response::status(StatusCode::URI_TOO_LONG),
    };
    Some(match (verdict.status(), sign_in) {
        (status, _) if status.is_success() => return None,
        (StatusCode::UNAUTHORIZED, Some(path)) if path.starts_with('/') && !path.starts_with("//") => {
            redirect(&format!("$scheme://$http_host{path}"))
        }
        (StatusCode::UNAUTHORIZED, Some(url)) => redirect(url),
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

/// Replaces nginx's variables, which the compiler lists too. Unknown ones stay. `None` beyond [`EXPANDED_MAX`].
pub(super) fn expand(template: &str, exchange: &Exchange) -> Option<String> {
    let mut parts = template.split('$');
    let mut text = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        budget::checkpoint();
        let end = part.find(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_').unwrap_or(part.len());
        let (name, rest) =
            part.strip_prefix('{').and_then(|braced| braced.split_once('}')).unwrap_or(part.split_at(end));
        match name {
            "scheme" | "pass_access_scheme" => text.push_str(exchange.scheme()),
            "host" | "server_name" => {
                text.push_str(headers::split_authority(exchange.authority()).unwrap_or_default().0)
            }
            "http_host" | "best_http_host" => text.push_str(exchange.authority()),
            "request_method" => text.push_str(exchange.outgoing.method.as_str()),
            "request_uri" => text.push_str(exchange.target.as_str()),
            "escaped_request_uri" => text.extend(utf8_percent_encode(exchange.target.as_str(), COMPONENT)),
            "uri" => text.push_str(&crate::path::canonical(exchange.target.path())),
            "args" | "query_string" => text.extend(exchange.target.query()),
            "is_args" => text.extend(exchange.target.query().map(|_| "?")),
            "remote_addr" => text.push_str(&exchange.outgoing.clients.last.to_string()),
            _ if name.starts_with("http_") => {
                let value = exchange.outgoing.headers.get(name["http_".len()..].replace('_', "-"));
                text.extend(value.and_then(|value| value.to_str().ok()));
            }
            _ => text.extend(["$", name]),
        }
        text.push_str(rest);
        if text.len() > EXPANDED_MAX {
            return None;
        }
    }
    Some(text)
}
