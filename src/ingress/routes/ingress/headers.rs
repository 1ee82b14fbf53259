//! Traefik's Middleware `headers`.

use std::time::Duration;

use http::header::{self, HeaderName, HeaderValue};

use super::settings::{host_header, scheme_redirect};
use super::steps::{Fields, redirect_status};
use crate::filter::{Cors, Filter, HeaderChanges};

/// Fields that switch a response header on.
const SWITCHES: [(&str, &str, &str); 3] = [
    ("frameDeny", "x-frame-options", "DENY"),
    ("contentTypeNosniff", "x-content-type-options", "nosniff"),
    ("browserXssFilter", "x-xss-protection", "1; mode=block"),
];
/// Fields that hold the value of a response header. They override [`SWITCHES`].
const VALUES: [(&str, &str); 7] = [
    ("customFrameOptionsValue", "x-frame-options"),
    ("customBrowserXSSValue", "x-xss-protection"),
    ("contentSecurityPolicy", "content-security-policy"),
    ("contentSecurityPolicyReportOnly", "content-security-policy-report-only"),
    ("referrerPolicy", "referrer-policy"),
    ("permissionsPolicy", "permissions-policy"),
    ("featurePolicy", "feature-policy"),
];
/// They delimit messages and connections, so only the proxy sets them.
const FRAMING: [&str; 6] = ["connection", "content-length", "keep-alive", "te", "transfer-encoding", "upgrade"];

pub(super) fn translate(fields: &mut Fields<'_>) -> Result<Vec<Filter>, String> {
    let mut filters = Vec::new();
    let (permanent, temporary) = (fields.flag("sslRedirect")?, fields.flag("sslTemporaryRedirect")?);
    if permanent || temporary {
        filters.extend([Filter::PreserveMethod, scheme_redirect("https", None, redirect_status(!temporary))]);
    }
    filters.extend(cors(fields)?);

    let mut request = custom(fields, "customRequestHeaders")?;
    if let Some(at) = request.set.iter().position(|(name, _)| name == header::HOST) {
        let host = request.set.remove(at).1.to_str().ok().and_then(host_header);
        filters.push(Filter::RewriteHost(host.ok_or("customRequestHeaders.Host must be a host name")?));
    }
    let mut response = custom(fields, "customResponseHeaders")?;
    for (field, name, value) in SWITCHES {
        if fields.flag(field)? {
            response.set.push((HeaderName::from_static(name), HeaderValue::from_static(value)));
        }
    }
    for (field, name) in VALUES {
        let value = header_value(fields.text(field)?).ok_or_else(|| format!("{field} must be a header value"))?;
        if !value.is_empty() {
            response.set.push((HeaderName::from_static(name), value));
        }
    }
    response.set.extend(strict_transport_security(fields)?.map(|value| (header::STRICT_TRANSPORT_SECURITY, value)));

    let is_used = |changes: &HeaderChanges| *changes != HeaderChanges::default();
    filters.extend(Some(request).filter(is_used).map(Filter::RequestHeaders));
    filters.extend(Some(response).filter(is_used).map(Filter::ResponseHeaders));
    Ok(filters)
}

/// Long policies are often written over several lines.
fn header_value(text: &str) -> Option<HeaderValue> {
    HeaderValue::from_str(&text.trim().replace(['\r', '\n'], " ")).ok()
}

/// An empty value removes the header.
fn custom(fields: &mut Fields<'_>, field: &'static str) -> Result<HeaderChanges, String> {
    let mut changes = HeaderChanges::default();
    let Some(map) = fields.get(field) else { return Ok(changes) };
    for (key, value) in map.as_object().ok_or_else(|| format!("{field} must map header names to strings"))? {
        let invalid = || format!("{field}.{key:.100} must be a header name with a string");
        let name = HeaderName::try_from(key.as_str()).map_err(|_| invalid())?;
        let value = value.as_str().and_then(header_value).ok_or_else(invalid)?;
        if FRAMING.contains(&name.as_str()) {
            fields.skipped.push(format!("{field}.{key}"));
        } else if value.is_empty() {
            changes.remove.push(name);
        } else {
            changes.set.push((name, value));
        }
    }
    Ok(changes)
}

fn strict_transport_security(fields: &mut Fields<'_>) -> Result<Option<HeaderValue>, String> {
    let seconds = fields.number("stsSeconds")?;
    let subdomains = if fields.flag("stsIncludeSubdomains")? { "; includeSubDomains" } else { "" };
    let preload = if fields.flag("stsPreload")? { "; preload" } else { "" };
    // The header is always sent; browsers ignore it without TLS.
    fields.flag("forceSTSHeader")?;
    Ok(header_value(&format!("max-age={seconds}{subdomains}{preload}")).filter(|_| seconds > 0))
}

fn cors(fields: &mut Fields<'_>) -> Result<Option<Filter>, String> {
    let mut list = |field| fields.texts(field).map(|items| items.into_iter().map(str::to_owned).collect::<Vec<_>>());
    let (origins, methods) = (list("accessControlAllowOriginList")?, list("accessControlAllowMethods")?);
    let (headers, expose) = (list("accessControlAllowHeaders")?, list("accessControlExposeHeaders")?);
    // Traefik sends a literal `*`, with which browsers refuse credentials. The proxy would echo the origin and admit them.
    let credentials = fields.flag("accessControlAllowCredentials")? && !origins.iter().any(|origin| origin == "*");
    let max_age = Some(fields.number("accessControlMaxAge")?).filter(|seconds| *seconds > 0).map(Duration::from_secs);
    // `Vary` is always sent.
    fields.flag("addVaryHeader")?;
    let cors = Cors { origins, methods, headers, expose, credentials, max_age };
    if cors.origins.is_empty() && cors != Cors::default() {
        fields.skipped.push("accessControl* without accessControlAllowOriginList".to_owned());
    }
    Ok((!cors.origins.is_empty()).then(|| Filter::Cors(Box::new(cors))))
}
