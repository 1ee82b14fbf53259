//! The filters of HTTP and gRPC rules that name no other object.

use std::time::Duration;

use coracle_apimachinery::json::text;
use http::header::{CONNECTION, CONTENT_LENGTH, TRANSFER_ENCODING, UPGRADE};
use http::uri::PathAndQuery;
use http::{HeaderName, HeaderValue, StatusCode};
use serde_json::Value;

use super::api;
use super::condition::Fault;
use super::matches::header_name;
use crate::decode::owned;
use crate::filter::{Cors, Filter, HeaderChanges, PathChange, Redirect};
use crate::withheld::{SUBSTITUTE_TEXT, is_secret_header};

/// The default of the API, in seconds.
const CORS_MAX_AGE: u64 = 5;

/// Compiles one entry of `filters`. `prefix` is the path of the rule's only match, if that is a prefix.
pub(super) fn compile(filter: &api::Filter<'_>, prefix: Option<&str>) -> Result<Vec<Filter>, Fault> {
    let single = match filter.kind {
        "RequestHeaderModifier" => Filter::RequestHeaders(header_changes(&filter.request_header_modifier)?),
        "ResponseHeaderModifier" => Filter::ResponseHeaders(header_changes(&filter.response_header_modifier)?),
        "RequestRedirect" => Filter::Redirect(redirect(&filter.request_redirect, prefix)?),
        "CORS" => Filter::Cors(Box::new(cors(&filter.cors))),
        "URLRewrite" => {
            let spec = &filter.url_rewrite;
            let host = spec.hostname.map(header_value).transpose()?.map(Filter::RewriteHost);
            let path = path_change(&spec.path, prefix)?.map(Filter::RewritePath);
            return Ok(host.into_iter().chain(path).collect());
        }
        other => return Err(Fault::unsupported(format!("filters of type {other:?} are not supported"))),
    };
    Ok(vec![single])
}

/// The share of requests that a mirror receives, as numerator and denominator.
pub(super) fn mirrored_share(spec: &api::Mirror<'_>) -> (u32, u32) {
    let number = |value: Option<i64>| u32::try_from(value?).ok();
    let numerator = number(spec.percent.or(spec.fraction.numerator)).unwrap_or(100);
    (numerator, number(spec.fraction.denominator).unwrap_or(100).max(1))
}

/// Whether a filter sets a request header that may be a credential.
pub(super) fn has_secret_header(filter: &api::Filter<'_>) -> bool {
    let spec = &filter.request_header_modifier;
    spec.set.iter().chain(&spec.add).any(|entry| is_secret_header(entry.name, entry.value))
}

/// Replaces the values of those headers in the `spec` of a route, and returns whether there were any.
pub(crate) fn redact_headers(spec: &mut Value) -> bool {
    fn list<'a>(object: &'a mut Value, pointer: &str) -> impl Iterator<Item = &'a mut Value> + use<'a> {
        object.pointer_mut(pointer).and_then(Value::as_array_mut).into_iter().flatten()
    }
    let mut is_changed = false;
    let mut redact_filters = |owner: &mut Value| {
        for filter in list(owner, "/filters") {
            for pointer in ["/requestHeaderModifier/set", "/requestHeaderModifier/add"] {
                for entry in list(filter, pointer).filter(|it| is_secret_header(text(it, "name"), text(it, "value"))) {
                    (entry["value"], is_changed) = (SUBSTITUTE_TEXT.into(), true);
                }
            }
        }
    };
    for rule in list(spec, "/rules") {
        redact_filters(rule);
        list(rule, "/backendRefs").for_each(&mut redact_filters);
    }
    is_changed
}

fn header_changes(spec: &api::HeaderModifier<'_>) -> Result<HeaderChanges, Fault> {
    let pairs = |entries: &[api::Entry<'_>]| -> Result<Vec<_>, Fault> {
        let mut pairs: Vec<(HeaderName, HeaderValue)> = Vec::new();
        for entry in entries {
            coracle_apimachinery::budget::checkpoint();
            let name = changeable(entry.name)?;
            // Of entries with the same name only the first counts.
            if pairs.iter().all(|(known, _)| *known != name) {
                pairs.push((name, header_value(entry.value)?));
            }
        }
        Ok(pairs)
    };
    let remove = spec.remove.iter().copied().map(changeable).collect::<Result<_, _>>()?;
    Ok(HeaderChanges { remove, set: pairs(&spec.set)?, add: pairs(&spec.add)? })
}

fn changeable(name: &str) -> Result<HeaderName, Fault> {
    let name = header_name(name)?;
    if [CONNECTION, CONTENT_LENGTH, TRANSFER_ENCODING, UPGRADE].contains(&name) {
        return Err(Fault::unsupported(format!("header {name} belongs to the connection and cannot be changed")));
    }
    Ok(name)
}

/// The message omits the value, which may be a credential.
fn header_value(value: &str) -> Result<HeaderValue, Fault> {
    HeaderValue::from_bytes(value.as_bytes()).map_err(|_| Fault::unsupported("a header value has a control character"))
}

fn redirect(spec: &api::UrlChange<'_>, prefix: Option<&str>) -> Result<Redirect, Fault> {
    let code = u16::try_from(spec.status_code.unwrap_or(302)).unwrap_or_default();
    let status = StatusCode::from_u16(code).ok().filter(|_| matches!(code, 301..=303 | 307 | 308));
    let status =
        status.ok_or_else(|| Fault::unsupported(format!("statusCode is {code}; use 301, 302, 303, 307 or 308")))?;
    let scheme = match spec.scheme {
        scheme @ (None | Some("http" | "https")) => scheme.map(str::to_owned),
        Some(other) => return Err(Fault::unsupported(format!("scheme is {other:?}; use http or https"))),
    };
    Ok(Redirect {
        status,
        only_other_scheme: false,
        scheme,
        host: spec.hostname.map(str::to_owned),
        port: api::port(spec.port),
        path: path_change(&spec.path, prefix)?,
    })
}

fn path_change(spec: &api::PathModifier<'_>, prefix: Option<&str>) -> Result<Option<PathChange>, Fault> {
    let path = |field: &str, value: &str| {
        let path = format!("/{}", value.trim_start_matches('/'));
        match path.parse::<PathAndQuery>() {
            Ok(parsed) if parsed.path() == path => Ok(path),
            _ => Err(Fault::unsupported(format!("{field} is {path:?}; use a percent-encoded path without a query"))),
        }
    };
    match (spec.kind, prefix) {
        ("", _) => Ok(None),
        ("ReplaceFullPath", _) => Ok(Some(PathChange::Full(path("replaceFullPath", spec.replace_full_path)?))),
        ("ReplacePrefixMatch", Some(from)) => Ok(Some(PathChange::Prefix {
            from: from.to_owned(),
            to: path("replacePrefixMatch", spec.replace_prefix_match)?,
        })),
        ("ReplacePrefixMatch", None) => {
            Err(Fault::unsupported("ReplacePrefixMatch requires one match, of type PathPrefix"))
        }
        (other, _) => Err(Fault::unsupported(format!("path changes of type {other:?} are not supported"))),
    }
}

fn cors(spec: &api::Cors<'_>) -> Cors {
    Cors {
        origins: owned(&spec.allow_origins),
        methods: owned(&spec.allow_methods),
        headers: owned(&spec.allow_headers),
        expose: owned(&spec.expose_headers),
        credentials: spec.allow_credentials,
        max_age: Some(Duration::from_secs(
            spec.max_age.and_then(|age| u64::try_from(age).ok()).unwrap_or(CORS_MAX_AGE),
        )),
    }
}
