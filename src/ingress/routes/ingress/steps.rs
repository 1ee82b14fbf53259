//! Translates Traefik's Middlewares into filters. The API stores their `spec` unchecked, so every value is checked here.

use std::time::Duration;

use coracle_apimachinery::names;
use http::{HeaderName, StatusCode};

use super::access::{self, UserFormat};
use super::annotations::Findings;
use super::headers;
use super::middleware::Middleware;
use super::options::{self, Options, is_unset};
use super::settings::{BackendTrust, Settings, scheme_redirect};
use crate::builder::Builder;
use crate::decode::owned;
use crate::filter::{BasicAuth, Filter, PathChange, RateLimit};
use crate::objects::Kind;
use crate::references::{Keys, Named};
use crate::table::{Name, Pattern, Retry};

/// Fields that the proxy lacks and that restrict nothing.
const HARMLESS_FIELDS: [&str; 20] = [
    "accessControlAllowOrigin",
    "accessControlAllowOriginListRegex",
    "addAuthCookiesToResponse",
    "forceSlash",
    "hostsProxyHeaders",
    "isDevelopment",
    "maxBodySize",
    "maxResponseBodyBytes",
    "maxResponseBodySize",
    "memRequestBodyBytes",
    "memResponseBodyBytes",
    "preserveLocationHeader",
    "publicKey",
    "redis",
    "rejectStatusCode",
    "retryExpression",
    "sourceCriterion",
    "sslForceHost",
    "sslHost",
    "sslProxyHeaders",
];
/// Retries of one request.
const RETRIES_MAX: u32 = 10;

pub(super) fn references(middleware: &Middleware<'_>, named: &mut Named) {
    let namespace = &middleware.name.namespace;
    let mut secret = |name: &str, keys| {
        if names::dns1123_subdomain(name).is_empty() {
            named.add(Kind::Secret, Name::new(namespace, name), keys);
        }
    };
    match &middleware.options {
        Options::BasicAuth(spec) => secret(spec.secret, Keys::TraefikUsers),
        Options::ForwardAuth(spec) => {
            secret(spec.tls.ca_secret, Keys::Roots);
            secret(spec.tls.cert_secret, Keys::Certificate);
            if let Some(service) = access::service_of_url(spec.address, namespace) {
                named.service(service);
            }
        }
        _ => {}
    }
}

/// Appends the filters of a Middleware that is not a chain.
pub(super) fn add(
    builder: &mut Builder<'_>,
    middleware: &Middleware<'_>,
    settings: &mut Settings,
    findings: &mut Findings,
) {
    let (name, kind) = (middleware.name, middleware.kind);
    settings.size += middleware.size;
    if matches!(middleware.options, Options::Harmless) {
        let message = format!("Middleware {name}: {kind} is not supported and is skipped");
        return findings.problems.push(("IgnoredMiddleware", message));
    }
    let mut step = Step { builder, name, settings, skipped: Vec::new() };
    let translated =
        step.translate(&middleware.options).and_then(|filters| step.skip_unknown(middleware).map(|()| filters));
    let translated = translated.map_err(|error| format!("Middleware {name}: {kind:.100}: {error}"));
    if let Some(filters) = findings.required(translated) {
        step.settings.late_filters.extend(filters);
        let problem = |field| ("IgnoredMiddleware", format!("Middleware {name}: {kind}.{field} has no effect"));
        findings.problems.extend(step.skipped.into_iter().map(problem));
    }
}

/// Traefik redirects GET with 301 or 302, and other methods with 308 or 307.
pub(super) fn redirect_status(permanent: bool) -> StatusCode {
    if permanent { StatusCode::MOVED_PERMANENTLY } else { StatusCode::FOUND }
}

struct Step<'r, 'b> {
    builder: &'r mut Builder<'b>,
    name: &'r Name,
    settings: &'r mut Settings,
    /// The fields that have no effect.
    skipped: Vec<String>,
}

impl Step<'_, '_> {
    fn translate(&mut self, options: &Options<'_>) -> Result<Vec<Filter>, String> {
        let rewrite = |change| Ok(vec![Filter::RewritePath(change)]);
        match options {
            Options::AddPrefix(spec) => rewrite(PathChange::Prepend(path("prefix", spec.prefix)?)),
            Options::ReplacePath(spec) => rewrite(PathChange::Full(path("path", spec.path)?)),
            Options::StripPrefix(spec) => rewrite(PathChange::Strip(owned(&spec.prefixes))),
            Options::StripPrefixRegex(spec) => {
                let pattern = self.builder.pattern(&format!("^(?:{})", spec.regex.join("|")))?;
                rewrite(PathChange::Regex { pattern, replacement: String::new(), whole: false })
            }
            Options::ReplacePathRegex(spec) => {
                let (pattern, replacement) = (self.pattern(spec.regex)?, spec.replacement.trim().to_owned());
                rewrite(PathChange::Regex { pattern, replacement, whole: false })
            }
            Options::RedirectScheme(spec) => redirect_scheme(spec),
            Options::RedirectRegex(spec) => {
                let (url, location) =
                    (self.pattern(spec.regex)?, required("replacement", spec.replacement)?.to_owned());
                let status = redirect_status(spec.permanent);
                Ok(vec![Filter::PreserveMethod, Filter::RedirectRegex { url, location, status }])
            }
            Options::IpAllowList(spec) => {
                let ranges = access::ranges(spec.source_range.iter().copied());
                Ok(vec![Filter::AllowSources(ranges.ok_or("sourceRange must list addresses or CIDR ranges")?)])
            }
            Options::BasicAuth(spec) => self.basic_auth(spec),
            Options::ForwardAuth(spec) => self.forward_auth(spec),
            Options::Headers(spec) => headers::translate(spec, &mut self.skipped),
            Options::Buffering(spec) => {
                let limit = Some(spec.max_request_body_bytes.0).filter(|bytes| *bytes > 0);
                Ok(limit.map(Filter::BodyLimit).into_iter().collect())
            }
            Options::RateLimit(spec) => Ok(rate_limit(spec).into_iter().collect()),
            Options::InFlightReq(spec) => {
                let (requests, status) = (spec.amount.count(), StatusCode::TOO_MANY_REQUESTS);
                Ok(vec![Filter::ConcurrencyLimit { requests, per_client: false, status }])
            }
            Options::Retry(spec) => {
                let attempts = spec.attempts.count().saturating_sub(1).min(RETRIES_MAX);
                self.settings.retry = Some(Retry { attempts, codes: Vec::new(), backoff: spec.initial_interval.0 });
                Ok(Vec::new())
            }
            Options::Chain(_) | Options::Harmless | Options::Unknown => {
                Err("this type may restrict access and is not supported".to_owned())
            }
        }
    }

    /// A field that is not known to be harmless is an error, because it may be a restriction or a misspelt one.
    fn skip_unknown(&mut self, middleware: &Middleware<'_>) -> Result<(), String> {
        for &(field, _) in middleware.unknown.iter().filter(|(_, value)| !is_unset(value)) {
            if !HARMLESS_FIELDS.contains(&field) {
                return Err(format!("{field:.100} may restrict access and is not supported"));
            }
            self.skipped.push(field.to_owned());
        }
        Ok(())
    }

    fn pattern(&mut self, regex: &str) -> Result<Pattern, String> {
        self.builder.pattern(required("regex", regex)?.trim())
    }

    fn basic_auth(&mut self, spec: &options::BasicAuth<'_>) -> Result<Vec<Filter>, String> {
        let secret = Name::new(&self.name.namespace, required("secret", spec.secret)?);
        let users = access::users(self.builder.objects, &secret, UserFormat::Traefik)?;
        self.settings.size += users.iter().map(|(user, hash)| user.len() + hash.len()).sum::<usize>();
        let realm = access::realm(if spec.realm.is_empty() { "traefik" } else { spec.realm });
        let user_header = match spec.header_field {
            "" => None,
            name => Some(HeaderName::try_from(name).map_err(|_| "headerField must be a header name")?),
        };
        Ok(vec![Filter::BasicAuth(BasicAuth { realm, users, remove_header: spec.remove_header, user_header })])
    }

    fn forward_auth(&mut self, spec: &options::ForwardAuth<'_>) -> Result<Vec<Filter>, String> {
        let trust = self.trust(&spec.tls)?;
        let address = required("address", spec.address)?;
        let auth = access::external_auth(self.builder, &self.name.namespace, address, &trust);
        let mut auth = auth.map_err(|error| format!("address {error}"))?;
        auth.request_headers = header_names("authRequestHeaders", &spec.request_headers)?;
        auth.response_headers = header_names("authResponseHeaders", &spec.response_headers)?;
        if spec.preserve_request_method {
            auth.method = None;
        }
        Ok(vec![Filter::ExternalAuth(Box::new(auth))])
    }

    fn trust(&mut self, tls: &options::ClientTls<'_>) -> Result<BackendTrust, String> {
        let mut trust = BackendTrust::default();
        let secret = |name: &str| (!name.is_empty()).then(|| Name::new(&self.name.namespace, name));
        let (ca, client) = (secret(tls.ca_secret), secret(tls.cert_secret));
        if tls.insecure_skip_verify {
            self.skipped.push("tls.insecureSkipVerify (name the server's CA in tls.caSecret)".to_owned());
        }
        trust.roots = ca.map(|name| access::roots(self.builder.objects, &name)).transpose()?;
        self.settings.size += trust.roots.as_ref().map_or(0, Vec::len);
        let client = client.map(|name| self.builder.certificate(&name)).transpose();
        trust.client_certificate = client.map_err(|error| error.to_string())?;
        Ok(trust)
    }
}

fn redirect_scheme(spec: &options::RedirectScheme<'_>) -> Result<Vec<Filter>, String> {
    if !matches!(required("scheme", spec.scheme)?, "http" | "https") {
        return Err("scheme must be http or https".to_owned());
    }
    let port = Some(spec.port.0).filter(|port| *port != 0);
    Ok(vec![Filter::PreserveMethod, scheme_redirect(spec.scheme, port, redirect_status(spec.permanent))])
}

fn rate_limit(spec: &options::RateLimit) -> Option<Filter> {
    let period = if spec.period.0.is_zero() { Duration::from_secs(1) } else { spec.period.0 };
    let (interval, burst) = (period.checked_div(spec.average.count())?, spec.burst.count().max(1));
    Some(Filter::RateLimit(RateLimit { interval, burst, status: StatusCode::TOO_MANY_REQUESTS }))
}

fn path(field: &str, path: &str) -> Result<String, String> {
    let path = if required(field, path)?.starts_with('/') { path.to_owned() } else { format!("/{path}") };
    let is_valid = path.parse::<http::uri::PathAndQuery>().is_ok_and(|parsed| parsed.path() == path);
    if is_valid { Ok(path) } else { Err(format!("{field} must be a path without a query")) }
}

fn header_names(field: &str, names: &[&str]) -> Result<Vec<HeaderName>, String> {
    access::header_names(names.iter().copied()).ok_or_else(|| format!("{field} must list header names"))
}

fn required<'a>(field: &str, text: &'a str) -> Result<&'a str, String> {
    if text.is_empty() { Err(format!("{field} is required")) } else { Ok(text) }
}
