//! Translates Traefik's Middlewares into filters. The API stores their `spec` unchecked, so every value is checked here.

use std::time::Duration;

use coracle_apimachinery::names;
use http::{HeaderName, StatusCode};

use super::access::{self, UserFormat};
use super::annotations::Findings;
use super::credentials::GUARD_FIELD;
use super::middleware::Middleware;
use super::options::{self, Options, is_unset};
use super::settings::{BackendTrust, Settings};
use super::{bodies, headers, transport};
use crate::builder::Builder;
use crate::decode::owned;
use crate::filter::{AuthOptions, BasicAuth, Filter, PathChange, RateLimit, Redirect, Source};
use crate::message::Message;
use crate::objects::Kind;
use crate::references::{Keys, Named};
use crate::table::{Name, Pattern, Retry};

/// Fields that the proxy lacks and that restrict nothing.
const HARMLESS_FIELDS: [&str; 16] = [
    "accessControlAllowOrigin",
    "allowEncodedNullCharacter",
    "caOptional",
    "disableRetryOnNetworkError",
    "headerField",
    "ipv6Subnet",
    "maxRequestBodyBytes",
    "nativeLB",
    "publicKey",
    "redis",
    "retryExpression",
    "retryNonIdempotentMethod",
    "sslForceHost",
    "sslHost",
    "status",
    "timeout",
];
/// Bytes of a body for an authentication server.
const FORWARDED_BODY_MAX: u64 = 8 << 20;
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
        Options::Errors(spec) => {
            named.service(bodies::page_service(spec, namespace));
            transport::references(middleware.objects, Kind::ServersTransport, namespace, spec.service.transport, named);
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
    if let Some(Filter::SecretHeaders { is_withheld: true, .. }) = middleware.mark {
        // A guard closes a stream on this node too, which would otherwise be served without it.
        let is_guard = middleware.unknown.iter().any(|(field, value)| *field == GUARD_FIELD && !is_unset(value));
        let guard = is_guard.then_some(Filter::Respond(StatusCode::SERVICE_UNAVAILABLE));
        return settings.late_filters.extend(guard.into_iter().chain(middleware.mark.clone()));
    }
    if matches!(middleware.options, Options::Harmless) {
        let message = format!("Middleware {name}: {kind} is not supported and is skipped");
        return findings.add("IgnoredMiddleware", message);
    }
    let mut step = Step { builder, name, settings, findings, skipped: Vec::new() };
    let translated =
        step.translate(&middleware.options).and_then(|filters| step.skip_unknown(middleware).map(|()| filters));
    let translated = translated
        .map_err(|error| error.or_about(Kind::Middleware, name).prefixed(&format!("Middleware {name}: {kind:.100}: ")));
    if let Some(filters) = step.findings.required(translated) {
        step.settings.late_filters.extend(filters.into_iter().chain(middleware.mark.clone()));
        let problem = |field| ("IgnoredMiddleware", format!("Middleware {name}: {kind}.{field} has no effect"));
        step.findings.extend(step.skipped.into_iter().map(problem));
    }
}

/// Whether a field that the proxy lacks is known to restrict nothing.
pub(super) fn is_harmless(field: &str) -> bool {
    HARMLESS_FIELDS.contains(&field)
}

/// Traefik redirects GET with 301 or 302, and other methods with 308 or 307.
pub(super) fn redirect_status(permanent: bool) -> StatusCode {
    if permanent { StatusCode::MOVED_PERMANENTLY } else { StatusCode::FOUND }
}

struct Step<'r, 'b> {
    builder: &'r mut Builder<'b>,
    name: &'r Name,
    settings: &'r mut Settings,
    findings: &'r mut Findings,
    /// The fields that have no effect.
    skipped: Vec<String>,
}

impl Step<'_, '_> {
    fn translate(&mut self, options: &Options<'_>) -> Result<Vec<Filter>, Message> {
        let rewrite = |change| Ok(vec![Filter::RewritePath(change)]);
        match options {
            Options::AddPrefix(spec) => rewrite(PathChange::Prepend(path("prefix", spec.prefix)?)),
            Options::ReplacePath(spec) => rewrite(PathChange::Full(path("path", spec.path)?)),
            Options::StripPrefix(spec) => {
                rewrite(PathChange::Strip(spec.prefixes.iter().map(|it| it.trim().to_owned()).collect()))
            }
            Options::StripPrefixRegex(spec) => {
                let pattern = self.builder.pattern(&format!("^(?:{})", spec.regex.join("|")))?;
                rewrite(PathChange::StripRegex(pattern))
            }
            Options::ReplacePathRegex(spec) => {
                let (pattern, replacement) = (self.pattern(spec.regex)?, spec.replacement.trim().to_owned());
                rewrite(PathChange::Regex { pattern, replacement, whole: false })
            }
            Options::RedirectScheme(spec) => Ok(redirect_scheme(spec)?),
            Options::RedirectRegex(spec) => {
                let (url, location) =
                    (self.pattern(spec.regex)?, required("replacement", spec.replacement)?.to_owned());
                let status = redirect_status(spec.permanent);
                Ok(vec![Filter::PreserveMethod, Filter::RedirectRegex { url, location, status }])
            }
            Options::IpAllowList(spec) => Ok(vec![allow_list(spec)?]),
            Options::EncodedCharacters(spec) => {
                let all = [
                    (spec.slash, "%2F"),
                    (spec.backslash, "%5C"),
                    (spec.semicolon, "%3B"),
                    (spec.percent, "%25"),
                    (spec.question_mark, "%3F"),
                    (spec.hash, "%23"),
                ];
                Ok(vec![Filter::DenyEscapes(all.iter().filter(|it| !it.0).map(|it| it.1).collect())])
            }
            Options::BasicAuth(spec) => self.basic_auth(spec),
            Options::ForwardAuth(spec) => self.forward_auth(spec),
            Options::Headers(spec) => {
                let is_version_3 = self.builder.objects.get(Kind::Middleware, self.name).is_some();
                Ok(headers::translate(self.builder, spec, is_version_3, &mut self.skipped)?)
            }
            Options::PassCertificates(spec) => Ok(spec.pem.then_some(Filter::PassCertificates).into_iter().collect()),
            Options::Buffering(spec) => Ok(bodies::buffering(spec)),
            Options::Compress(spec) => Ok(vec![bodies::compress(spec, &mut self.skipped)?]),
            Options::Errors(spec) => self.errors(spec),
            Options::RateLimit(spec) => Ok(count_by(spec.criterion.as_ref())?
                .into_iter()
                .chain(rate_limit(spec))
                .filter(|_| spec.average.0 > 0)
                .collect()),
            Options::InFlightReq(spec) => {
                let (requests, status) = (spec.amount.count(), StatusCode::TOO_MANY_REQUESTS);
                let source = count_by(spec.criterion.as_ref())?;
                let limit = Filter::ConcurrencyLimit { requests, per_client: source.is_some(), status };
                Ok(source.into_iter().chain([limit]).collect())
            }
            Options::Retry(spec) if spec.attempts.0 == 0 => Err("attempts must be at least 1".into()),
            Options::Retry(spec) => {
                let attempts = spec.attempts.count().saturating_sub(1).min(RETRIES_MAX);
                self.settings.retry = Some(Retry { attempts, codes: Vec::new(), backoff: spec.initial_interval.0 });
                Ok(Vec::new())
            }
            Options::Chain(_) | Options::Harmless | Options::Unknown => {
                Err("this type may restrict access and is not supported".into())
            }
        }
    }

    /// A field that is not known to be harmless is an error, because it may be a restriction or a misspelt one.
    fn skip_unknown(&mut self, middleware: &Middleware<'_>) -> Result<(), Message> {
        let fields = middleware.unknown.iter().filter(|(_, value)| !is_unset(value)).map(|(field, _)| *field);
        for field in fields {
            if !is_harmless(field) {
                return Err(format!("{field:.100} may restrict access and is not supported").into());
            }
            self.skipped.push(field.to_owned());
        }
        Ok(())
    }

    fn pattern(&mut self, regex: &str) -> Result<Pattern, String> {
        self.builder.pattern(required("regex", regex)?.trim())
    }

    fn errors(&mut self, spec: &options::Errors<'_>) -> Result<Vec<Filter>, Message> {
        if spec.service.kind == "TraefikService" {
            self.skipped.push("service of kind TraefikService".to_owned());
            return Ok(Vec::new());
        }
        Ok(vec![bodies::errors(self.builder, &self.name.namespace, spec, self.findings)?])
    }

    fn basic_auth(&mut self, spec: &options::BasicAuth<'_>) -> Result<Vec<Filter>, Message> {
        let secret = Name::new(&self.name.namespace, required("secret", spec.secret)?);
        let users = access::users(self.builder.objects, &secret, UserFormat::Traefik)?;
        self.settings.size += users.iter().map(|(user, hash)| user.len() + hash.len()).sum::<usize>();
        let realm = access::realm(if spec.realm.is_empty() { "traefik" } else { spec.realm });
        let user_header = match spec.header_field {
            "" => None,
            name => Some(HeaderName::try_from(name).map_err(|_| "headerField must be a header name")?),
        };
        Ok(vec![Filter::BasicAuth(BasicAuth {
            realm,
            secret: Box::new(secret),
            users,
            remove_header: spec.remove_header,
            user_header,
            exempt: Box::default(),
        })])
    }

    fn forward_auth(&mut self, spec: &options::ForwardAuth<'_>) -> Result<Vec<Filter>, Message> {
        let mut trust = self.trust(&spec.tls)?;
        trust.is_unverified = spec.tls.insecure_skip_verify
            && spec.address.starts_with("https:")
            && transport::may_skip_verification(
                self.builder.objects,
                &format!("the server of Middleware {}", self.name),
                self.findings,
            );
        let address = required("address", spec.address)?;
        let auth = access::external_auth(self.builder, &self.name.namespace, address, &trust);
        let mut auth = auth.map_err(|error| format!("address {error}"))?;
        auth.request_headers = header_names("authRequestHeaders", &spec.request_headers)?;
        auth.response_headers = header_names("authResponseHeaders", &spec.response_headers)?;
        let pattern = Some(spec.response_pattern).filter(|text| !text.is_empty());
        auth.options = AuthOptions {
            exempt: Box::default(),
            set: Vec::new(),
            keeps_forwarded: spec.trust_forward_header,
            body_limit: spec.forward_body.then(|| spec.max_body.0.unwrap_or(u64::MAX).min(FORWARDED_BODY_MAX)),
            response_limit: spec.max_response.0,
            response_pattern: pattern.map(|text| self.builder.pattern(text)).transpose()?,
            cookies: owned(&spec.cookies),
            sign_in: (!spec.sign_in.is_empty()).then(|| spec.sign_in.to_owned()),
            resolves_location: !spec.preserve_location,
        };
        if spec.preserve_request_method {
            auth.method = None;
        }
        Ok(vec![Filter::ExternalAuth(Box::new(auth))])
    }

    fn trust(&mut self, tls: &options::ClientTls<'_>) -> Result<BackendTrust, Message> {
        let mut trust = BackendTrust::default();
        let secret = |name: &str| (!name.is_empty()).then(|| Name::new(&self.name.namespace, name));
        let (ca, client) = (secret(tls.ca_secret), secret(tls.cert_secret));
        trust.roots = ca.map(|name| access::roots(self.builder.objects, &name)).transpose()?;
        self.settings.size += trust.roots.as_ref().map_or(0, Vec::len);
        trust.client_certificate = client.map(|name| self.builder.certificate(&name)).transpose()?;
        Ok(trust)
    }
}

fn redirect_scheme(spec: &options::RedirectScheme<'_>) -> Result<Vec<Filter>, String> {
    if !matches!(required("scheme", spec.scheme)?, "http" | "https") {
        return Err("scheme must be http or https".to_owned());
    }
    let port = Some(spec.port.0).filter(|port| *port != 0);
    let (status, scheme) = (redirect_status(spec.permanent), Some(spec.scheme.to_owned()));
    let redirect = Redirect { status, only_other_scheme: false, scheme, host: None, port, path: None };
    Ok(vec![Filter::PreserveMethod, Filter::RedirectScheme(redirect)])
}

fn allow_list(spec: &options::IpAllowList<'_>) -> Result<Filter, String> {
    let ranges =
        access::ranges(spec.source_range.iter().copied()).ok_or("sourceRange must list addresses or CIDR ranges")?;
    Ok(match (source(&spec.strategy)?, spec.status.0) {
        (Source::Client, 0) => Filter::AllowSources(ranges),
        (source, 0) => Filter::AllowBy { source, ranges, status: StatusCode::FORBIDDEN },
        (source, code) => Filter::AllowBy { source, ranges, status: status("rejectStatusCode", code)? },
    })
}

fn source(strategy: &options::IpStrategy<'_>) -> Result<Source, String> {
    Ok(match (strategy.depth.count(), &strategy.excluded[..]) {
        (0, []) => Source::Client,
        (0, excluded) => Source::Excluding(
            access::ranges(excluded.iter().copied()).ok_or("excludedIPs must list addresses or CIDR ranges")?,
        ),
        (depth, _) => Source::Depth(depth),
    })
}

fn count_by(criterion: Option<&options::Criterion<'_>>) -> Result<Option<Filter>, String> {
    Ok(Some(Filter::CountBy(match criterion.map(|it| (&it.strategy, it.header, it.host)) {
        None | Some((None, "", false)) => return Ok(None),
        Some((Some(strategy), "", false)) => source(strategy)?,
        Some((None, "", true)) => Source::Header(http::header::HOST),
        Some((None, name, false)) => {
            Source::Header(name.try_into().map_err(|_| "requestHeaderName must be a header name")?)
        }
        _ => return Err("sourceCriterion can have only one of its fields".to_owned()),
    })))
}

pub(super) fn status(field: &str, code: u64) -> Result<StatusCode, String> {
    let status = u16::try_from(code).ok().filter(|code| (200..600).contains(code));
    status
        .and_then(|code| code.try_into().ok())
        .ok_or_else(|| format!("{field} has {code}, but must be from 200 to 599"))
}

fn rate_limit(spec: &options::RateLimit<'_>) -> Option<Filter> {
    let period = if spec.period.0.is_zero() { Duration::from_secs(1) } else { spec.period.0 };
    let (interval, burst) = (period.checked_div(spec.average.count())?, spec.burst.count().max(1));
    Some(Filter::RateLimit(RateLimit { interval, burst, status: StatusCode::TOO_MANY_REQUESTS }))
}

fn path(field: &str, path: &str) -> Result<String, String> {
    let path = if required(field, path)?.starts_with('/') { path.to_owned() } else { format!("/{path}") };
    let is_valid = path.parse::<http::uri::PathAndQuery>().is_ok_and(|parsed| parsed.path() == path);
    if is_valid { Ok(path) } else { Err(format!("{field} must be a path without a query")) }
}

pub(super) fn header_names(field: &str, names: &[&str]) -> Result<Vec<HeaderName>, String> {
    access::header_names(names.iter().copied()).ok_or_else(|| format!("{field} must list header names"))
}

fn required<'a>(field: &str, text: &'a str) -> Result<&'a str, String> {
    if text.is_empty() { Err(format!("{field} is required")) } else { Ok(text) }
}
