//! Translates Traefik's Middlewares into filters. The API stores their `spec` unchecked, so every type is checked here.

use std::time::Duration;

use coracle_apimachinery::json::text_at;
use coracle_apimachinery::{duration, names};
use http::{HeaderName, StatusCode};
use serde_json::{Map, Value};

use super::access::{self, UserFormat};
use super::annotations::Findings;
use super::headers;
use super::middleware::Middleware;
use super::settings::{BackendTrust, Settings, scheme_redirect};
use crate::builder::Builder;
use crate::filter::{BasicAuth, Filter, PathChange, RateLimit};
use crate::objects::Kind;
use crate::references::{Keys, Named};
use crate::table::{Name, Pattern, Retry};

/// Types that the proxy lacks and that restrict nothing.
const HARMLESS_TYPES: [&str; 5] = ["circuitBreaker", "compress", "contentType", "errors", "grpcWeb"];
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
    let (spec, namespace) = (middleware.spec, &middleware.name.namespace);
    for (pointer, keys) in [
        ("/basicAuth/secret", Keys::TraefikUsers),
        ("/forwardAuth/tls/caSecret", Keys::Roots),
        ("/forwardAuth/tls/certSecret", Keys::Certificate),
    ] {
        let name = text_at(spec, pointer);
        if names::dns1123_subdomain(name).is_empty() {
            named.add(Kind::Secret, Name::new(namespace, name), keys);
        }
    }
    if let Some(service) = access::service_of_url(text_at(spec, "/forwardAuth/address"), namespace) {
        named.service(service);
    }
}

/// Appends the filters of a Middleware that is not a chain.
pub(super) fn add(
    builder: &mut Builder<'_>,
    middleware: &Middleware<'_>,
    settings: &mut Settings,
    findings: &mut Findings,
) {
    let name = middleware.name;
    settings.size += middleware.size;
    for (kind, value) in middleware.spec.as_object().into_iter().flatten() {
        if HARMLESS_TYPES.contains(&kind.as_str()) {
            findings
                .problems
                .push(("IgnoredMiddleware", format!("Middleware {name}: {kind} is not supported and is skipped")));
            continue;
        }
        let translated = Fields::of(value).and_then(|fields| {
            let mut step = Step { builder: &mut *builder, name, settings: &mut *settings, fields };
            let filters = step.translate(kind)?;
            Ok((filters, step.fields.finish()?))
        });
        let translated = translated.map_err(|error| format!("Middleware {name}: {kind:.100}: {error}"));
        if let Some((filters, skipped)) = findings.required(translated) {
            settings.late_filters.extend(filters);
            let problem = |field| ("IgnoredMiddleware", format!("Middleware {name}: {kind}.{field} has no effect"));
            findings.problems.extend(skipped.into_iter().map(problem));
        }
    }
}

/// The fields of an object, which must all be read or harmless. Errors quote no value, as headers may hold credentials.
pub(super) struct Fields<'a> {
    object: &'a Map<String, Value>,
    read: Vec<&'static str>,
    /// Settings that were read and cannot be applied.
    pub skipped: Vec<String>,
}

impl<'a> Fields<'a> {
    fn of(value: &'a Value) -> Result<Self, String> {
        let object = value.as_object().ok_or("must be an object")?;
        Ok(Self { object, read: Vec::new(), skipped: Vec::new() })
    }

    pub(super) fn get(&mut self, field: &'static str) -> Option<&'a Value> {
        self.read.push(field);
        self.object.get(field).filter(|value| !value.is_null())
    }

    /// Empty if it is absent.
    pub(super) fn text(&mut self, field: &'static str) -> Result<&'a str, String> {
        self.get(field).map_or(Ok(""), |value| value.as_str().ok_or_else(|| format!("{field} must be a string")))
    }

    fn required_text(&mut self, field: &'static str) -> Result<&'a str, String> {
        Some(self.text(field)?).filter(|text| !text.is_empty()).ok_or_else(|| format!("{field} is required"))
    }

    pub(super) fn flag(&mut self, field: &'static str) -> Result<bool, String> {
        self.get(field)
            .map_or(Ok(false), |value| value.as_bool().ok_or_else(|| format!("{field} must be true or false")))
    }

    /// Zero if it is absent.
    pub(super) fn number(&mut self, field: &'static str) -> Result<u64, String> {
        let parse = |value: &Value| value.as_u64().or_else(|| value.as_str()?.parse().ok());
        self.get(field).map_or(Ok(0), |value| parse(value).ok_or_else(|| format!("{field} must be a whole number")))
    }

    fn count(&mut self, field: &'static str) -> Result<u32, String> {
        Ok(u32::try_from(self.number(field)?).unwrap_or(u32::MAX))
    }

    pub(super) fn texts(&mut self, field: &'static str) -> Result<Vec<&'a str>, String> {
        let Some(value) = self.get(field) else { return Ok(Vec::new()) };
        let texts = value.as_array().and_then(|items| items.iter().map(Value::as_str).collect::<Option<Vec<_>>>());
        texts.ok_or_else(|| format!("{field} must be a list of strings"))
    }

    fn header_names(&mut self, field: &'static str) -> Result<Vec<HeaderName>, String> {
        access::header_names(self.texts(field)?.into_iter()).ok_or_else(|| format!("{field} must list header names"))
    }

    /// Seconds as a number, or a duration in Go's notation.
    fn duration(&mut self, field: &'static str) -> Result<Option<Duration>, String> {
        let Some(value) = self.get(field) else { return Ok(None) };
        let seconds = value.as_u64().or_else(|| value.as_str()?.parse().ok()).map(Duration::from_secs);
        let parsed = seconds.or_else(|| duration::parse_unsigned(value.as_str()?));
        parsed.map(Some).ok_or_else(|| format!("{field} must be a duration such as 1s"))
    }

    /// The fields that have no effect. An unknown one is an error, because it may be a restriction or a misspelt one.
    fn finish(mut self) -> Result<Vec<String>, String> {
        for (field, value) in self.object.iter().filter(|(field, _)| !self.read.contains(&field.as_str())) {
            if is_unset(value) {
                continue;
            }
            if !HARMLESS_FIELDS.contains(&field.as_str()) {
                return Err(format!("{field:.100} may restrict access and is not supported"));
            }
            self.skipped.push(field.clone());
        }
        Ok(self.skipped)
    }
}

/// Whether a value is Go's zero value.
fn is_unset(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(flag) => !flag,
        Value::Number(number) => number.as_u64() == Some(0),
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(members) => members.values().all(is_unset),
    }
}

/// Traefik redirects GET with 301 or 302, and other methods with 308 or 307.
pub(super) fn redirect_status(permanent: bool) -> StatusCode {
    if permanent { StatusCode::MOVED_PERMANENTLY } else { StatusCode::FOUND }
}

struct Step<'r, 'b, 'a> {
    builder: &'r mut Builder<'b>,
    name: &'r Name,
    settings: &'r mut Settings,
    fields: Fields<'a>,
}

impl Step<'_, '_, '_> {
    fn translate(&mut self, kind: &str) -> Result<Vec<Filter>, String> {
        let path = |change| Ok(vec![Filter::RewritePath(change)]);
        match kind {
            "addPrefix" => path(PathChange::Prepend(self.path("prefix")?)),
            "replacePath" => path(PathChange::Full(self.path("path")?)),
            "stripPrefix" => {
                path(PathChange::Strip(self.fields.texts("prefixes")?.into_iter().map(str::to_owned).collect()))
            }
            "stripPrefixRegex" => {
                let pattern = format!("^(?:{})", self.fields.texts("regex")?.join("|"));
                let pattern = self.builder.pattern(&pattern)?;
                path(PathChange::Regex { pattern, replacement: String::new(), whole: false })
            }
            "replacePathRegex" => {
                let (pattern, replacement) = (self.pattern()?, self.fields.text("replacement")?.trim().to_owned());
                path(PathChange::Regex { pattern, replacement, whole: false })
            }
            "redirectScheme" => self.redirect_scheme(),
            "redirectRegex" => {
                let (url, location) = (self.pattern()?, self.fields.required_text("replacement")?.to_owned());
                let status = redirect_status(self.fields.flag("permanent")?);
                Ok(vec![Filter::PreserveMethod, Filter::RedirectRegex { url, location, status }])
            }
            "ipAllowList" | "ipWhiteList" => {
                let ranges = access::ranges(self.fields.texts("sourceRange")?.into_iter());
                Ok(vec![Filter::AllowSources(ranges.ok_or("sourceRange must list addresses or CIDR ranges")?)])
            }
            "basicAuth" => self.basic_auth(),
            "forwardAuth" => self.forward_auth(),
            "headers" => headers::translate(&mut self.fields),
            "buffering" => {
                let limit = Some(self.fields.number("maxRequestBodyBytes")?).filter(|bytes| *bytes > 0);
                Ok(limit.map(Filter::BodyLimit).into_iter().collect())
            }
            "rateLimit" => self.rate_limit(),
            "inFlightReq" => {
                let (requests, status) = (self.fields.count("amount")?, StatusCode::TOO_MANY_REQUESTS);
                Ok(vec![Filter::ConcurrencyLimit { requests, per_client: false, status }])
            }
            "retry" => {
                let attempts = self.fields.count("attempts")?.saturating_sub(1).min(RETRIES_MAX);
                let backoff = self.fields.duration("initialInterval")?.unwrap_or_default();
                self.settings.retry = Some(Retry { attempts, codes: Vec::new(), backoff });
                Ok(Vec::new())
            }
            _ => Err("this type may restrict access and is not supported".to_owned()),
        }
    }

    fn path(&mut self, field: &'static str) -> Result<String, String> {
        let path = self.fields.required_text(field)?;
        let path = if path.starts_with('/') { path.to_owned() } else { format!("/{path}") };
        let is_valid = path.parse::<http::uri::PathAndQuery>().is_ok_and(|parsed| parsed.path() == path);
        if is_valid { Ok(path) } else { Err(format!("{field} must be a path without a query")) }
    }

    fn pattern(&mut self) -> Result<Pattern, String> {
        self.builder.pattern(self.fields.required_text("regex")?.trim())
    }

    fn redirect_scheme(&mut self) -> Result<Vec<Filter>, String> {
        let scheme = self.fields.required_text("scheme")?;
        if !matches!(scheme, "http" | "https") {
            return Err("scheme must be http or https".to_owned());
        }
        let port = if self.fields.object.get("port").is_some_and(is_unset) { 0 } else { self.fields.number("port")? };
        let port = u16::try_from(port).map_err(|_| "port must be at most 65535")?;
        let status = redirect_status(self.fields.flag("permanent")?);
        Ok(vec![Filter::PreserveMethod, scheme_redirect(scheme, Some(port).filter(|port| *port != 0), status)])
    }

    fn rate_limit(&mut self) -> Result<Vec<Filter>, String> {
        let (average, burst) = (self.fields.count("average")?, self.fields.count("burst")?.max(1));
        let period =
            self.fields.duration("period")?.filter(|period| !period.is_zero()).unwrap_or(Duration::from_secs(1));
        let limit = |interval| Filter::RateLimit(RateLimit { interval, burst, status: StatusCode::TOO_MANY_REQUESTS });
        Ok(period.checked_div(average).map(limit).into_iter().collect())
    }

    fn basic_auth(&mut self) -> Result<Vec<Filter>, String> {
        let secret = Name::new(&self.name.namespace, self.fields.required_text("secret")?);
        let users = access::users(self.builder.objects, &secret, UserFormat::Traefik)?;
        self.settings.size += users.iter().map(|(user, hash)| user.len() + hash.len()).sum::<usize>();
        let realm = Some(self.fields.text("realm")?).filter(|realm| !realm.is_empty()).unwrap_or("traefik");
        let user_header = match self.fields.text("headerField")? {
            "" => None,
            name => Some(HeaderName::try_from(name).map_err(|_| "headerField must be a header name")?),
        };
        let remove_header = self.fields.flag("removeHeader")?;
        Ok(vec![Filter::BasicAuth(BasicAuth { realm: access::realm(realm), users, remove_header, user_header })])
    }

    fn forward_auth(&mut self) -> Result<Vec<Filter>, String> {
        let trust = self.trust()?;
        let address = self.fields.required_text("address")?;
        let auth = access::external_auth(self.builder, &self.name.namespace, address, &trust);
        let mut auth = auth.map_err(|error| format!("address {error}"))?;
        // The server always receives the proxy's `X-Forwarded-*`, which include those of trusted proxies.
        self.fields.flag("trustForwardHeader")?;
        auth.request_headers = self.fields.header_names("authRequestHeaders")?;
        auth.response_headers = self.fields.header_names("authResponseHeaders")?;
        if self.fields.flag("preserveRequestMethod")? {
            auth.method = None;
        }
        Ok(vec![Filter::ExternalAuth(Box::new(auth))])
    }

    fn trust(&mut self) -> Result<BackendTrust, String> {
        let mut trust = BackendTrust::default();
        let Some(tls) = self.fields.get("tls") else { return Ok(trust) };
        let mut tls = Fields::of(tls).map_err(|error| format!("tls {error}"))?;
        let secret = |name: &str| (!name.is_empty()).then(|| Name::new(&self.name.namespace, name));
        let (ca, client) = (secret(tls.text("caSecret")?), secret(tls.text("certSecret")?));
        if tls.flag("insecureSkipVerify")? {
            self.fields.skipped.push("tls.insecureSkipVerify (name the server's CA in tls.caSecret)".to_owned());
        }
        trust.roots = ca.map(|name| access::roots(self.builder.objects, &name)).transpose()?;
        self.settings.size += trust.roots.as_ref().map_or(0, Vec::len);
        let client = client.map(|name| self.builder.certificate(&name)).transpose();
        trust.client_certificate = client.map_err(|error| error.to_string())?;
        tls.finish()?;
        Ok(trust)
    }
}
