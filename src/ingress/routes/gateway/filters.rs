//! The filters of HTTP and gRPC rules that name no other object.

use std::time::Duration;

use coracle_apimachinery::json::{items, text};
use http::header::{CONNECTION, CONTENT_LENGTH, TRANSFER_ENCODING, UPGRADE};
use http::uri::PathAndQuery;
use http::{HeaderName, HeaderValue, StatusCode};
use serde_json::Value;

use super::condition::Fault;
use super::matches::header_name;
use crate::filter::{Cors, Filter, HeaderChanges, PathChange, Redirect};
use crate::resolve::port_number;

/// The default of the API, in seconds.
const CORS_MAX_AGE: u64 = 5;

/// Compiles one entry of `filters`. `prefix` is the path of the rule's only match, if that is a prefix.
pub(super) fn compile(filter: &Value, prefix: Option<&str>) -> Result<Vec<Filter>, Fault> {
    let single = match text(filter, "type") {
        "RequestHeaderModifier" => Filter::RequestHeaders(header_changes(&filter["requestHeaderModifier"])?),
        "ResponseHeaderModifier" => Filter::ResponseHeaders(header_changes(&filter["responseHeaderModifier"])?),
        "RequestRedirect" => Filter::Redirect(redirect(&filter["requestRedirect"], prefix)?),
        "CORS" => Filter::Cors(Box::new(cors(&filter["cors"]))),
        "URLRewrite" => {
            let spec = &filter["urlRewrite"];
            let host = spec["hostname"].as_str().map(header_value).transpose()?.map(Filter::RewriteHost);
            let path = path_change(&spec["path"], prefix)?.map(Filter::RewritePath);
            return Ok(host.into_iter().chain(path).collect());
        }
        other => return Err(Fault::unsupported(format!("filters of type {other:?} are not supported"))),
    };
    Ok(vec![single])
}

/// The share of requests that a mirror receives, as numerator and denominator.
pub(super) fn mirrored_share(spec: &Value) -> (u32, u32) {
    let number = |value: &Value| value.as_u64().and_then(|number| u32::try_from(number).ok());
    let fraction = &spec["fraction"];
    let numerator = number(&spec["percent"]).or_else(|| number(&fraction["numerator"])).unwrap_or(100);
    (numerator, number(&fraction["denominator"]).unwrap_or(100).max(1))
}

fn header_changes(spec: &Value) -> Result<HeaderChanges, Fault> {
    let pairs = |field: &str| -> Result<Vec<_>, Fault> {
        let mut pairs: Vec<(HeaderName, HeaderValue)> = Vec::new();
        for entry in items(&spec[field]) {
            coracle_apimachinery::budget::checkpoint();
            let name = changeable(text(entry, "name"))?;
            // Of entries with the same name only the first counts.
            if pairs.iter().all(|(known, _)| *known != name) {
                pairs.push((name, header_value(text(entry, "value"))?));
            }
        }
        Ok(pairs)
    };
    let remove = items(&spec["remove"]).filter_map(Value::as_str).map(changeable).collect::<Result<_, _>>()?;
    Ok(HeaderChanges { remove, set: pairs("set")?, add: pairs("add")? })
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

fn redirect(spec: &Value, prefix: Option<&str>) -> Result<Redirect, Fault> {
    let code = u16::try_from(spec["statusCode"].as_u64().unwrap_or(302)).unwrap_or_default();
    let status = StatusCode::from_u16(code).ok().filter(|_| matches!(code, 301..=303 | 307 | 308));
    let status =
        status.ok_or_else(|| Fault::unsupported(format!("statusCode is {code}; use 301, 302, 303, 307 or 308")))?;
    let scheme = match spec["scheme"].as_str() {
        scheme @ (None | Some("http" | "https")) => scheme.map(str::to_owned),
        Some(other) => return Err(Fault::unsupported(format!("scheme is {other:?}; use http or https"))),
    };
    Ok(Redirect {
        status,
        only_other_scheme: false,
        scheme,
        host: spec["hostname"].as_str().map(str::to_owned),
        port: port_number(&spec["port"]),
        path: path_change(&spec["path"], prefix)?,
    })
}

fn path_change(spec: &Value, prefix: Option<&str>) -> Result<Option<PathChange>, Fault> {
    let path = |field: &str| {
        let path = format!("/{}", text(spec, field).trim_start_matches('/'));
        match path.parse::<PathAndQuery>() {
            Ok(parsed) if parsed.path() == path => Ok(path),
            _ => Err(Fault::unsupported(format!("{field} is {path:?}; use a percent-encoded path without a query"))),
        }
    };
    match (text(spec, "type"), prefix) {
        ("", _) => Ok(None),
        ("ReplaceFullPath", _) => Ok(Some(PathChange::Full(path("replaceFullPath")?))),
        ("ReplacePrefixMatch", Some(from)) => {
            Ok(Some(PathChange::Prefix { from: from.to_owned(), to: path("replacePrefixMatch")? }))
        }
        ("ReplacePrefixMatch", None) => {
            Err(Fault::unsupported("ReplacePrefixMatch requires one match, of type PathPrefix"))
        }
        (other, _) => Err(Fault::unsupported(format!("path changes of type {other:?} are not supported"))),
    }
}

fn cors(spec: &Value) -> Cors {
    let list = |field: &str| items(&spec[field]).filter_map(Value::as_str).map(str::to_owned).collect();
    Cors {
        origins: list("allowOrigins"),
        methods: list("allowMethods"),
        headers: list("allowHeaders"),
        expose: list("exposeHeaders"),
        credentials: spec["allowCredentials"] == true,
        max_age: Some(Duration::from_secs(spec["maxAge"].as_u64().unwrap_or(CORS_MAX_AGE))),
    }
}
