//! Traefik's Middleware `headers`.

use http::header::{self, HeaderName, HeaderValue};
use serde_json::{Map, Value};

use super::options::Headers;
use super::settings::{host_header, scheme_redirect};
use super::steps::{header_names, redirect_status};
use crate::builder::Builder;
use crate::decode::owned;
use crate::filter::{Filter, HeaderChanges, LiteralCors};

/// They delimit messages and connections, so only the proxy sets them.
const FRAMING: [&str; 6] = ["connection", "content-length", "keep-alive", "te", "transfer-encoding", "upgrade"];

/// Adds the settings that cannot be applied to `skipped`.
pub(super) fn translate(
    builder: &mut Builder<'_>,
    spec: &Headers<'_>,
    is_version_3: bool,
    skipped: &mut Vec<String>,
) -> Result<Vec<Filter>, String> {
    let mut filters = Vec::new();
    let (permanent, temporary) = (spec.ssl_redirect, spec.ssl_temporary_redirect);
    if is_version_3 && (permanent || temporary) {
        skipped.push("sslRedirect, as in Traefik 3,".to_owned());
    } else if permanent || temporary {
        filters.extend([Filter::PreserveMethod, scheme_redirect("https", None, redirect_status(!temporary))]);
    }
    filters.extend(cors(builder, spec)?);

    let mut request = custom(spec.request, "customRequestHeaders", skipped)?;
    if let Some(at) = request.set.iter().position(|(name, _)| name == header::HOST) {
        let host = request.set.remove(at).1.to_str().ok().and_then(host_header);
        filters.push(Filter::RewriteHost(host.ok_or("customRequestHeaders.Host must be a host name")?));
    }
    let mut response = HeaderChanges::default();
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
    let custom_response = custom(spec.response, "customResponseHeaders", skipped)?;
    response.set.retain(|(name, _)| !custom_response.remove.contains(name));
    response.set.extend(custom_response.set);
    response.remove = custom_response.remove;

    let is_used = |changes: &HeaderChanges| *changes != HeaderChanges::default();
    filters.extend(Some(request).filter(is_used).map(Filter::RequestHeaders));
    filters.extend(Some(response).filter(is_used).map(Filter::ResponseHeaders));
    if !spec.is_development {
        restrict_hosts_and_scheme(spec, &mut filters, skipped)?;
    }
    let has_inert_fields = spec.is_development
        || spec.force_sts_header
        || spec.sts_preload
        || spec.sts_include_subdomains
        || spec.https_headers.is_some()
        || !spec.host_headers.is_empty();
    if is_version_3 && filters.is_empty() && skipped.is_empty() && !has_inert_fields {
        return Err("at least one field must be set".to_owned());
    }
    Ok(filters)
}

fn restrict_hosts_and_scheme(
    spec: &Headers<'_>,
    filters: &mut Vec<Filter>,
    skipped: &mut Vec<String>,
) -> Result<(), String> {
    if !spec.allowed_hosts.is_empty() {
        let headers = header_names("hostsProxyHeaders", &spec.host_headers)?;
        filters.push(Filter::AllowHosts { hosts: owned(&spec.allowed_hosts), headers });
    }
    if let Some(value) = strict_transport_security(spec) {
        let changes =
            HeaderChanges { set: vec![(header::STRICT_TRANSPORT_SECURITY, value)], ..HeaderChanges::default() };
        let signs = custom(spec.https_headers, "sslProxyHeaders", skipped)?.set;
        filters.push(if spec.force_sts_header {
            Filter::ResponseHeaders(changes)
        } else {
            Filter::HttpsResponseHeaders { changes, signs }
        });
    }
    Ok(())
}

/// Long policies are often written over several lines.
pub(super) fn header_value(text: &str) -> Option<HeaderValue> {
    HeaderValue::from_bytes(text.trim().replace(['\r', '\n'], " ").as_bytes()).ok()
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

fn cors(builder: &mut Builder<'_>, spec: &Headers<'_>) -> Result<Option<Filter>, String> {
    let patterns = spec.origin_patterns.iter().map(|text| builder.pattern(text)).collect::<Result<_, _>>()?;
    let mut cors = LiteralCors { origins: owned(&spec.allow_origins), patterns, ..LiteralCors::default() };
    let joined = |name, list: &[&str]| Some((name, header_value(&list.join(",")).filter(|it| !it.is_empty())?));
    cors.other
        .set
        .extend(joined(header::ACCESS_CONTROL_ALLOW_CREDENTIALS, &["true"]).filter(|_| spec.allow_credentials));
    cors.preflight = cors.other.clone();
    cors.preflight.set.extend(joined(header::ACCESS_CONTROL_ALLOW_METHODS, &spec.allow_methods));
    cors.preflight.set.extend(joined(header::ACCESS_CONTROL_ALLOW_HEADERS, &spec.allow_headers));
    cors.other.set.extend(joined(header::ACCESS_CONTROL_EXPOSE_HEADERS, &spec.expose_headers));
    cors.other.add.extend(joined(header::VARY, &["Origin"]).filter(|_| spec.add_vary_header));
    let is_used = spec.max_age.0 > 0 || cors != LiteralCors::default();
    cors.preflight.set.push((header::ACCESS_CONTROL_MAX_AGE, spec.max_age.0.into()));
    Ok(is_used.then(|| Filter::LiteralCors(Box::new(cors))))
}
