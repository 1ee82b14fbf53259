//! Traefik's Middleware `headers`.

use std::time::Duration;

use http::header::{self, HeaderName, HeaderValue};
use serde_json::{Map, Value};

use super::options::Headers;
use super::settings::{host_header, scheme_redirect};
use super::steps::redirect_status;
use crate::decode::owned;
use crate::filter::{Cors, Filter, HeaderChanges};

/// They delimit messages and connections, so only the proxy sets them.
const FRAMING: [&str; 6] = ["connection", "content-length", "keep-alive", "te", "transfer-encoding", "upgrade"];

/// Adds the settings that cannot be applied to `skipped`.
pub(super) fn translate(spec: &Headers<'_>, skipped: &mut Vec<String>) -> Result<Vec<Filter>, String> {
    let mut filters = Vec::new();
    let (permanent, temporary) = (spec.ssl_redirect, spec.ssl_temporary_redirect);
    if permanent || temporary {
        filters.extend([Filter::PreserveMethod, scheme_redirect("https", None, redirect_status(!temporary))]);
    }
    filters.extend(cors(spec, skipped));

    let mut request = custom(spec.request, "customRequestHeaders", skipped)?;
    if let Some(at) = request.set.iter().position(|(name, _)| name == header::HOST) {
        let host = request.set.remove(at).1.to_str().ok().and_then(host_header);
        filters.push(Filter::RewriteHost(host.ok_or("customRequestHeaders.Host must be a host name")?));
    }
    let mut response = custom(spec.response, "customResponseHeaders", skipped)?;
    for (is_on, name, value) in [
        (spec.frame_deny, "x-frame-options", "DENY"),
        (spec.content_type_nosniff, "x-content-type-options", "nosniff"),
        (spec.browser_xss_filter, "x-xss-protection", "1; mode=block"),
    ] {
        response.set.extend(is_on.then(|| (HeaderName::from_static(name), HeaderValue::from_static(value))));
    }
    // These override the switches.
    for (value, name) in [
        (&spec.frame_options, "x-frame-options"),
        (&spec.browser_xss, "x-xss-protection"),
        (&spec.content_security_policy, "content-security-policy"),
        (&spec.content_security_policy_report_only, "content-security-policy-report-only"),
        (&spec.referrer_policy, "referrer-policy"),
        (&spec.permissions_policy, "permissions-policy"),
        (&spec.feature_policy, "feature-policy"),
    ] {
        response.set.extend(value.0.clone().map(|value| (HeaderName::from_static(name), value)));
    }
    response.set.extend(strict_transport_security(spec).map(|value| (header::STRICT_TRANSPORT_SECURITY, value)));

    let is_used = |changes: &HeaderChanges| *changes != HeaderChanges::default();
    filters.extend(Some(request).filter(is_used).map(Filter::RequestHeaders));
    filters.extend(Some(response).filter(is_used).map(Filter::ResponseHeaders));
    Ok(filters)
}

/// Long policies are often written over several lines.
pub(super) fn header_value(text: &str) -> Option<HeaderValue> {
    HeaderValue::from_str(&text.trim().replace(['\r', '\n'], " ")).ok()
}

/// An empty value removes the header.
fn custom(map: Option<&Map<String, Value>>, field: &str, skipped: &mut Vec<String>) -> Result<HeaderChanges, String> {
    let mut changes = HeaderChanges::default();
    for (key, value) in map.into_iter().flatten() {
        let invalid = || format!("{field}.{key:.100} must be a header name with a string");
        let name = HeaderName::try_from(key.as_str()).map_err(|_| invalid())?;
        let value = value.as_str().and_then(header_value).ok_or_else(invalid)?;
        if FRAMING.contains(&name.as_str()) {
            skipped.push(format!("{field}.{key}"));
        } else if value.is_empty() {
            changes.remove.push(name);
        } else {
            changes.set.push((name, value));
        }
    }
    Ok(changes)
}

fn strict_transport_security(spec: &Headers<'_>) -> Option<HeaderValue> {
    let seconds = spec.sts_seconds.0;
    let subdomains = if spec.sts_include_subdomains { "; includeSubDomains" } else { "" };
    let preload = if spec.sts_preload { "; preload" } else { "" };
    header_value(&format!("max-age={seconds}{subdomains}{preload}")).filter(|_| seconds > 0)
}

fn cors(spec: &Headers<'_>, skipped: &mut Vec<String>) -> Option<Filter> {
    let (origins, methods) = (owned(&spec.allow_origins), owned(&spec.allow_methods));
    let (headers, expose) = (owned(&spec.allow_headers), owned(&spec.expose_headers));
    // Traefik sends a literal `*`, with which browsers refuse credentials. The proxy would echo the origin and admit them.
    let credentials = spec.allow_credentials && !origins.iter().any(|origin| origin == "*");
    let max_age = Some(spec.max_age.0).filter(|seconds| *seconds > 0).map(Duration::from_secs);
    let cors = Cors { origins, methods, headers, expose, credentials, max_age };
    if cors.origins.is_empty() && cors != Cors::default() {
        skipped.push("accessControl* without accessControlAllowOriginList".to_owned());
    }
    (!cors.origins.is_empty()).then(|| Filter::Cors(Box::new(cors)))
}
