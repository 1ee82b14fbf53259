//! The annotations of ingress-nginx.

use std::time::Duration;

use http::{HeaderName, HeaderValue, Method, StatusCode};

use super::access::{self, UserFormat};
use super::annotations::{Annotations, Findings, NGINX, boolean, list};
use super::credentials;
use super::default_backend::DefaultBackend;
use super::settings::{self, Cookie, HttpsRedirect, Matcher, PendingAuth, Settings};
use super::spec::Ingress;
use crate::builder::Builder;
use crate::excerpts::Omission;
use crate::filter::{BasicAuth, Cors, Filter, HeaderChanges, RateLimit};
use crate::message::Message;
use crate::objects::Kind;
use crate::references::{Keys, Named};
use crate::table::{Name, Protocol, Retry, Reuse};
use crate::{resolve, withheld};

/// Splits a URL into the groups that [`URL_VARIABLES`] name.
const URL_PARTS: &str = r"^([a-z]+)://((\[[^\]]*\]|[^/:]*)[^/]*)(.*)$";
/// The variables of a redirect's target.
const URL_VARIABLES: [(&str, &str); 4] =
    [("scheme", "${1}"), ("http_host", "${2}"), ("host", "${3}"), ("request_uri", "${4}")];
/// The variables that the proxy replaces for an authentication server, besides `http_*`.
const AUTH_VARIABLES: &str = "scheme pass_access_scheme host server_name best_http_host request_method request_uri \
    escaped_request_uri uri args query_string is_args remote_addr";
/// Each of them is expanded for every request.
const AUTH_HEADERS_MAX: usize = 100;
const DEFAULT_BODY_SIZE: u64 = 1 << 20;
const CORS_METHODS: &str = "GET,PUT,POST,DELETE,PATCH,OPTIONS";
const CORS_HEADERS: &str =
    "DNT,Keep-Alive,User-Agent,X-Requested-With,If-Modified-Since,Cache-Control,Content-Type,Range,Authorization";
const CORS_MAX_AGE: u64 = 1_728_000;

fn value<'a>(ingress: &Ingress<'a>, name: &str) -> Option<&'a str> {
    crate::objects::annotation(ingress.object, &format!("{NGINX}{name}")).map(str::trim).filter(|it| !it.is_empty())
}

pub(super) fn references(ingress: &Ingress<'_>, named: &mut Named) {
    let users = if value(ingress, "auth-secret-type") == Some("auth-map") { Keys::All } else { Keys::AuthFile };
    for (name, keys) in [
        ("auth-secret", users),
        ("auth-tls-secret", Keys::Roots),
        ("proxy-ssl-secret", Keys::Roots),
        ("proxy-ssl-secret", Keys::ClientCertificate),
    ] {
        if let Some(secret) = value(ingress, name).and_then(|text| own_secret(ingress.namespace(), text)) {
            named.add(Kind::Secret, secret, keys);
        }
    }
    if let Some(name) = value(ingress, "auth-proxy-set-headers").and_then(|text| own_secret(ingress.namespace(), text))
    {
        named.add(Kind::ConfigMap, name, Keys::All);
    }
    if let Some(service) = value(ingress, "default-backend") {
        named.service(Name::new(ingress.namespace(), service));
    }
    if let Some(service) = value(ingress, "auth-url").and_then(|url| access::service_of_url(url, ingress.namespace())) {
        named.service(service);
    }
}

/// Whether the Ingress turns all paths of its hosts into regular expressions.
pub(super) fn uses_regex(ingress: &Ingress<'_>) -> bool {
    value(ingress, "use-regex").and_then(boolean) == Some(true)
        || value(ingress, "rewrite-target").is_some_and(|target| ingress.paths.iter().any(|path| path.path != target))
}

/// Whether the Ingress only takes a share of another one's requests.
pub(super) fn is_canary(ingress: &Ingress<'_>) -> bool {
    ingress.class != "traefik" && value(ingress, "canary").and_then(boolean) == Some(true)
}

/// Reads the annotations, and appends filters in the order of nginx's phases.
pub(super) fn read<'a>(
    builder: &mut Builder<'_>,
    ingress: &Ingress<'a>,
    annotations: &mut Annotations<'a>,
    settings: &mut Settings,
    findings: &mut Findings,
) {
    let mut reader = Reader { builder, namespace: ingress.namespace(), annotations, settings, findings };
    // Manifests for Traefik often carry a `rewrite-target` that never applied. Only restrictions count there.
    let changes_behaviour = ingress.class != "traefik";
    if ingress.class.is_empty() {
        reader.skip_leftovers(ingress);
    }
    reader.source_ranges();
    reader.limits();
    if changes_behaviour {
        reader.cors();
        reader.redirects(ingress.class == "nginx");
        reader.rewrites(uses_regex(ingress));
        let has_defaults = ingress.class == "nginx";
        reader.upstream(has_defaults.then_some(DEFAULT_BODY_SIZE));
        reader.buffering_and_retries(has_defaults);
        reader.reuse();
        reader.affinity();
        reader.hash();
        reader.default_backend();
    }
    reader.basic_auth();
    reader.external_auth();
    reader.satisfy();
    reader.backend_trust(ingress.class);
    reader.mark_credentials(ingress);
}

struct Reader<'r, 'b, 'a> {
    builder: &'r mut Builder<'b>,
    namespace: &'r str,
    annotations: &'r mut Annotations<'a>,
    settings: &'r mut Settings,
    findings: &'r mut Findings,
}

impl<'a> Reader<'_, '_, 'a> {
    fn take(&mut self, name: &str) -> Option<&'a str> {
        self.annotations.take(NGINX, name)
    }

    /// An invalid value is reported and ignored.
    fn optional<T>(&mut self, name: &str, expected: &str, parse: impl FnOnce(&'a str) -> Option<T>) -> Option<T> {
        self.findings.optional(self.annotations.parse(NGINX, name, expected, parse))
    }

    /// An invalid value closes the routes.
    fn required<T>(&mut self, name: &str, expected: &str, parse: impl FnOnce(&'a str) -> Option<T>) -> Option<T> {
        self.findings.required(self.annotations.parse(NGINX, name, expected, parse))?
    }

    fn flag(&mut self, name: &str) -> Option<bool> {
        self.findings.optional(self.annotations.flag(NGINX, name))
    }

    fn secret(&mut self, name: &str) -> Option<Name> {
        let namespace = self.namespace;
        self.required(name, "a Secret in the namespace of the Ingress", |text| own_secret(namespace, text))
    }

    /// Under k3s, Traefik serves an Ingress without a class and ignores these, which manifests copy from examples. The redirects
    /// would loop behind a tunnel, and the rewrite would send every path to `/`.
    fn skip_leftovers(&mut self, ingress: &Ingress<'_>) {
        let is_set = |name: &&str| value(ingress, name).and_then(boolean) == Some(true);
        let rewrite = Some("rewrite-target").filter(|name| value(ingress, name) == Some("/"));
        for name in ["ssl-redirect", "force-ssl-redirect"].into_iter().filter(is_set).chain(rewrite) {
            self.take(name);
            self.findings.unsupported(format!(
                "as in Traefik, annotation {NGINX}{name} has no effect; to apply it, set ingressClassName: nginx"
            ));
        }
    }

    fn source_ranges(&mut self) {
        let mut ranges = |name| self.required(name, "addresses or CIDR ranges", |text| access::ranges(list(text)));
        let (allowed, older, denied) =
            (ranges("allowlist-source-range"), ranges("whitelist-source-range"), ranges("denylist-source-range"));
        if let Some(allowed) = allowed.or(older) {
            self.settings.allowed_sources.clone_from(&allowed);
            self.settings.filters.push(Filter::AllowSources(allowed));
        }
        self.settings.filters.extend(denied.map(Filter::DenySources));
    }

    fn limits(&mut self) {
        let status = StatusCode::SERVICE_UNAVAILABLE;
        let mut count =
            |name| self.required(name, "a whole number", |text| text.parse::<u32>().ok()).filter(|n| *n > 0);
        let multiplier = count("limit-burst-multiplier").unwrap_or(5);
        let rates = [(count("limit-rps"), 1), (count("limit-rpm"), 60)];
        let concurrent = count("limit-connections");
        for (requests, seconds) in rates {
            self.settings.filters.extend(requests.map(|requests| {
                let interval = Duration::from_secs(seconds) / requests;
                Filter::RateLimit(RateLimit {
                    interval,
                    burst: requests.saturating_mul(multiplier).saturating_add(1),
                    status,
                })
            }));
        }
        let limit = concurrent.map(|requests| Filter::ConcurrencyLimit { requests, per_client: true, status });
        self.settings.filters.extend(limit);
    }

    fn cors(&mut self) {
        if self.flag("enable-cors") != Some(true) {
            return;
        }
        let mut items = |name, default| list(self.take(name).unwrap_or(default)).map(str::to_owned).collect::<Vec<_>>();
        let (origins, methods) = (items("cors-allow-origin", "*"), items("cors-allow-methods", CORS_METHODS));
        let (headers, expose) = (items("cors-allow-headers", CORS_HEADERS), items("cors-expose-headers", ""));
        // nginx sends a literal `*`, with which browsers refuse credentials. The proxy would echo the origin and admit them.
        let credentials = self.flag("cors-allow-credentials").unwrap_or(true) && !origins.iter().any(|it| it == "*");
        let max_age = self.optional("cors-max-age", "seconds", |text| text.parse().ok()).unwrap_or(CORS_MAX_AGE);
        let cors = Cors { origins, methods, headers, expose, credentials, max_age: Some(Duration::from_secs(max_age)) };
        self.settings.filters.push(Filter::Cors(Box::new(cors)));
    }

    fn redirects(&mut self, by_default: bool) {
        self.settings.passthrough = self.required("ssl-passthrough", "true or false", boolean) == Some(true);
        self.settings.https_redirect = match (self.flag("force-ssl-redirect"), self.flag("ssl-redirect")) {
            (Some(true), _) => HttpsRedirect::Always,
            (_, Some(false)) => HttpsRedirect::Never,
            _ if self.settings.passthrough => HttpsRedirect::Always,
            (_, Some(true)) => HttpsRedirect::WithTls,
            (_, None) if by_default => HttpsRedirect::WithTls,
            (_, None) => HttpsRedirect::Never,
        };
        let defaults =
            [("temporal-redirect", StatusCode::FOUND), ("permanent-redirect", StatusCode::MOVED_PERMANENTLY)];
        for (name, default) in defaults {
            let code = |text: &str| text.parse::<StatusCode>().ok().filter(StatusCode::is_redirection);
            let status = self.optional(&format!("{name}-code"), "a status from 300 to 308", code).unwrap_or(default);
            let expected = "a URL with no other variables than $scheme, $host, $http_host and $request_uri";
            let target = self.required(name, expected, location);
            let redirect = target.and_then(|target| self.redirect(target, status));
            self.settings.filters.extend(redirect);
        }
        let path = |text: &str| {
            location(&format!("$scheme://$http_host{text}")).filter(|_| text.starts_with('/') && text != "/")
        };
        let root = self.optional("app-root", "a path other than /", path);
        self.settings.app_root = root.and_then(|root| self.redirect(root, StatusCode::FOUND));
    }

    fn redirect(&mut self, location: String, status: StatusCode) -> Option<Filter> {
        let url = self.findings.required(self.builder.pattern(URL_PARTS))?;
        Some(Filter::RedirectRegex { url, location, status })
    }

    fn rewrites(&mut self, uses_regex: bool) {
        // These two are reported if invalid; their values were read before, for all Ingresses of a host.
        let is_explicit = self.flag("use-regex") == Some(true);
        self.flag("canary");
        let expected = "a path or URL with no other variables than $1 to $9";
        let group = |name: &str| name.starts_with(|c: char| c.is_ascii_digit()).then(|| format!("${{{name}}}"));
        let path = |text: &str| {
            substitute(text, &group)
                .filter(|_| ["/", "$", "http://", "https://"].iter().any(|start| text.starts_with(start)))
        };
        let target = self.annotations.parse(NGINX, "rewrite-target", expected, path);
        let has_target = target != Ok(None);
        self.settings.rewrite = self.findings.required(target).flatten().filter(|_| uses_regex);
        if uses_regex && (is_explicit || has_target) {
            self.settings.matcher = Matcher::NginxRegex;
        }
        let literal = |text: &str| HeaderValue::from_bytes(text.as_bytes()).ok().filter(|_| !text.contains('$'));
        if let Some(prefix) = self.optional("x-forwarded-prefix", "a path without variables", literal) {
            let set = vec![(HeaderName::from_static("x-forwarded-prefix"), prefix)];
            self.settings.late_filters.push(Filter::RequestHeaders(HeaderChanges { set, ..HeaderChanges::default() }));
        }
        let host = self.optional("upstream-vhost", "a host name without variables", settings::host_header);
        self.settings.late_filters.extend(host.map(Filter::RewriteHost));
    }

    fn upstream(&mut self, default_limit: Option<u64>) {
        let limit = self.required("proxy-body-size", "a size such as 8m, or 0 for no limit", size).or(default_limit);
        self.settings.filters.extend(limit.filter(|bytes| *bytes > 0).map(Filter::BodyLimit));
        let mut timeout = |name| self.optional(name, "seconds", crate::cluster::seconds_or_duration);
        let timeouts = [timeout("proxy-connect-timeout"), timeout("proxy-read-timeout"), timeout("proxy-send-timeout")];
        [self.settings.timeouts.connect, self.settings.timeouts.read, self.settings.timeouts.send] = timeouts;
        self.settings.protocol = self.required("backend-protocol", "HTTP, HTTPS, GRPC or GRPCS", |text| {
            match text.to_ascii_uppercase().as_str() {
                "HTTP" | "AUTO_HTTP" => Some((Protocol::Http1, false)),
                "HTTPS" => Some((Protocol::Http1, true)),
                "GRPC" => Some((Protocol::Http2, false)),
                "GRPCS" => Some((Protocol::Http2, true)),
                _ => None,
            }
        });
    }

    fn buffering_and_retries(&mut self, by_default: bool) {
        let is_grpc = matches!(self.settings.protocol, Some((Protocol::Http2, _)));
        if self.optional("proxy-request-buffering", "on or off", switch).unwrap_or(by_default) && !is_grpc {
            self.settings.late_filters.push(Filter::Buffer);
        }
        let after_timeout = self.optional("proxy-next-upstream", "off, error or error timeout", |text| {
            text.split_whitespace()
                .all(|word| matches!(word, "off" | "error" | "timeout"))
                .then(|| text.contains("timeout"))
        });
        let tries = self
            .optional("proxy-next-upstream-tries", "a number from 1", |text| text.parse::<u32>().ok()?.checked_sub(1));
        if after_timeout.unwrap_or(by_default || tries.is_some()) {
            self.settings.retry = Some(Retry { attempts: tries.unwrap_or(2), ..Retry::default() });
        }
    }

    /// Under nginx, a backend closes its connection after a request that says so, or that is in HTTP/1.0 and does not say otherwise.
    fn reuse(&mut self) {
        let is_old = self
            .optional("proxy-http-version", "1.0 or 1.1", |text| matches!(text, "1.0" | "1.1").then(|| text == "1.0"));
        let closes = self.optional("connection-proxy-header", "close or keep-alive", |text| {
            let closes = text.eq_ignore_ascii_case("close");
            (closes || text.eq_ignore_ascii_case("keep-alive")).then_some(closes)
        });
        if closes.or(is_old) == Some(true) {
            self.settings.reuse = Some(Reuse::Never);
        }
    }

    fn affinity(&mut self) {
        if self.optional("affinity", "cookie", |text| (text == "cookie").then_some(())).is_none() {
            return;
        }
        let mut seconds = |name| self.optional(name, "seconds", |text| text.parse::<u32>().ok());
        let (max_age, expires) = (seconds("session-cookie-max-age"), seconds("session-cookie-expires"));
        let name = self.optional("session-cookie-name", "a cookie name", settings::cookie_name);
        let cookie = Cookie {
            name: name.unwrap_or_else(|| "INGRESSCOOKIE".to_owned()),
            path: self.optional("session-cookie-path", "a path", settings::attribute),
            domain: self.optional("session-cookie-domain", "a domain", settings::attribute),
            max_age: max_age.or(expires),
            same_site: self.optional("session-cookie-samesite", "None, Lax or Strict", settings::same_site),
            secure: self.flag("session-cookie-secure") == Some(true),
            http_only: true,
        };
        self.settings.cookie = Some(cookie);
    }

    fn hash(&mut self) {
        let read =
            |text: &str| Some(text.replace("binary_remote_addr", "remote_addr")).filter(|it| has_known_variables(it));
        let key = self.optional("upstream-hash-by", "a text with variables such as $request_uri or $http_*", read);
        if let Some(key) = key {
            self.settings.filters.push(Filter::HashBy(key));
        }
    }

    fn default_backend(&mut self) {
        let find = |name: &str| DefaultBackend::find(self.builder, &Name::new(self.namespace, name));
        let found =
            self.annotations.parse(NGINX, "default-backend", "a Service of this namespace with a TCP port", find);
        let Some(mut found) = self.findings.optional(found) else { return };
        let status = |text: &str| text.parse::<u16>().ok().filter(|it| (300..600).contains(it)).map(|it| it..=it);
        let read = |text: &str| list(text).map(status).collect::<Option<Vec<_>>>();
        found.statuses = self.optional("custom-http-errors", "statuses from 300 to 599", read).unwrap_or_default();
        self.settings.default_backend = Some(found);
    }

    /// With `any`, an allowlist exempts its clients from authentication, and keeps no others out.
    fn satisfy(&mut self) {
        let mode = self.optional("satisfy", "all or any", |text| matches!(text, "all" | "any").then_some(text));
        if mode != Some("any") {
            return;
        }
        let Settings { filters, external_auth, allowed_sources, .. } = &mut *self.settings;
        let denies = filters.iter().any(|filter| matches!(filter, Filter::DenySources(_)));
        let basic = filters.iter_mut().find_map(|it| if let Filter::BasicAuth(auth) = it { Some(auth) } else { None });
        let exempt = match (basic, external_auth) {
            (None, None) => return,
            (Some(auth), None) if !denies => &mut auth.exempt,
            (None, Some(auth)) if !denies => &mut auth.exempt,
            _ => {
                let limit = "combines only an allowlist with either auth-type or auth-url, so all restrictions apply";
                return self.findings.unsupported(format!("annotation {NGINX}satisfy {limit}"));
            }
        };
        *exempt = std::mem::take(allowed_sources).into();
        filters.retain(|filter| !matches!(filter, Filter::AllowSources(_)));
    }

    fn basic_auth(&mut self) {
        if self.required("auth-type", "basic", |text| (text == "basic").then_some(())).is_none() {
            return;
        }
        let realm = access::realm(self.take("auth-realm").unwrap_or("Authentication Required"));
        let format = self.required("auth-secret-type", "auth-file or auth-map", |text| match text {
            "auth-file" => Some(UserFormat::AuthFile),
            "auth-map" => Some(UserFormat::AuthMap),
            _ => None,
        });
        let secret = self
            .secret("auth-secret")
            .ok_or_else(|| Message::from(format!("basic authentication needs {NGINX}auth-secret")));
        let format = format.unwrap_or(UserFormat::AuthFile);
        let users = secret.and_then(|name| Ok((access::users(self.builder.objects, &name, format)?, name)));
        if let Some((users, secret)) = self.findings.required(users) {
            self.settings.size += users.iter().map(|(user, hash)| user.len() + hash.len()).sum::<usize>();
            self.settings.filters.push(Filter::BasicAuth(BasicAuth {
                realm,
                secret: Box::new(secret),
                users,
                remove_header: true,
                user_header: None,
                exempt: Box::default(),
            }));
        }
    }

    fn mark_credentials(&mut self, ingress: &Ingress<'_>) {
        if ingress.is_withheld {
            self.take(credentials::CLOSING_ANNOTATION);
        }
        if ingress.is_withheld || credentials::are_secret(&ingress.object["metadata"]["annotations"]) {
            self.settings.filters.push(withheld::mark(Kind::Ingress, &ingress.origin.name, ingress.is_withheld));
        }
    }

    fn external_auth(&mut self) {
        let Some(url) = self.take("auth-url") else { return };
        let method = self.required("auth-method", "an HTTP method", |text| text.parse::<Method>().ok());
        let response_headers =
            self.required("auth-response-headers", "header names", |text| access::header_names(list(text)));
        let parameter = self.optional("auth-signin-redirect-param", "a parameter name", settings::cookie_name);
        let sign_in =
            self.optional("auth-signin", "a URL", |text| HeaderValue::from_bytes(text.as_bytes()).ok().map(|_| text));
        let sign_in = sign_in.map(|url| with_return_url(url, parameter.as_deref().unwrap_or("rd")));
        let set = self.auth_headers();
        let set = self.findings.required(set).unwrap_or_default();
        let reuse = self.auth_reuse();
        self.settings.external_auth = Some(PendingAuth {
            url: url.to_owned(),
            method: method.unwrap_or(Method::GET),
            response_headers: response_headers.unwrap_or_default(),
            sign_in,
            set,
            exempt: Box::default(),
            reuse,
        });
    }

    fn auth_reuse(&mut self) -> Reuse {
        let mut number = |name| self.optional(name, "a whole number", |text| text.parse::<u32>().ok());
        match (number("auth-keepalive"), number("auth-keepalive-timeout")) {
            (Some(0), _) | (_, Some(0)) => Reuse::Never,
            (_, Some(seconds)) => Reuse::Within(Duration::from_secs(seconds.into())),
            (_, None) => Reuse::Shared,
        }
    }

    /// The errors quote no value, which may be a credential.
    fn auth_headers(&mut self) -> Result<Vec<(HeaderName, String)>, String> {
        let (objects, namespace) = (self.builder.objects, self.namespace);
        let snippet = self.take("auth-snippet").unwrap_or_default();
        let expected = "a ConfigMap in the namespace of the Ingress";
        let map = self.required("auth-proxy-set-headers", expected, |text| own_secret(namespace, text));
        let redirect = self.take("auth-request-redirect").unwrap_or("$request_uri");
        let mut all = vec![("x-sent-from", "nginx-ingress-controller"), ("x-auth-request-redirect", redirect)];
        if let Some(name) = map {
            let map = objects.get(Kind::ConfigMap, &name).ok_or_else(|| format!("ConfigMap {name} does not exist"))?;
            if let Some(omission) = Omission::of(map, &|_| true) {
                return Err(format!("ConfigMap {name} {omission}"));
            }
            let is_withheld = withheld::is_public_part(map);
            if credentials::has_secret_entry(&map["data"]) {
                self.settings.filters.push(withheld::mark(Kind::ConfigMap, &name, is_withheld));
            }
            if !is_withheld {
                let entries = map["data"].as_object().into_iter().flatten();
                all.extend(entries.filter_map(|(name, value)| Some((name.as_str(), value.as_str()?))));
            }
        }
        let unsupported = || format!("annotation {NGINX}auth-snippet supports only proxy_set_header");
        all.extend(snippet_headers(snippet).ok_or_else(unsupported)?);
        if all.len() > AUTH_HEADERS_MAX {
            return Err(format!("auth-url gets {} headers, but can get {AUTH_HEADERS_MAX}", all.len()));
        }
        all.into_iter()
            .map(|(name, value)| {
                self.settings.size += name.len() + value.len();
                let header = HeaderName::try_from(name).ok().filter(|_| has_known_variables(value));
                let invalid =
                    || format!("header {name:.100} for auth-url can have only the variables http_* {AUTH_VARIABLES}");
                Ok((header.ok_or_else(invalid)?, value.to_owned()))
            })
            .collect()
    }

    /// ingress-nginx verifies only on request. In the other classes, naming a CA or a server is such a request.
    fn backend_trust(&mut self, class: &str) {
        let verifies = self.take("proxy-ssl-verify").map(|value| value != "off");
        self.backend_identity();
        let trust = &mut self.settings.trust;
        let is_bare = self.settings.protocol.is_some() && trust.roots.is_none() && trust.server_name.is_none();
        trust.is_unverified = class != "traefik" && !verifies.unwrap_or(class != "nginx" && !is_bare);
        trust.needs_private_path = verifies.is_none();
    }

    fn backend_identity(&mut self) {
        let name = |text: &str| rustls_pki_types::ServerName::try_from(text).ok().map(|_| text.to_owned());
        self.settings.trust.server_name = self.required("proxy-ssl-name", "a host name", name);
        let Some(name) = self.secret("proxy-ssl-secret") else { return };
        self.settings.trust.roots = self.findings.required(access::roots(self.builder.objects, &name));
        self.settings.size += self.settings.trust.roots.as_ref().map_or(0, Vec::len);
        let secret = self.builder.objects.get(Kind::Secret, &name);
        let has =
            |key| secret.and_then(|secret| resolve::secret_data(secret, key)).is_some_and(|data| !data.is_empty());
        if has("ca.crt") && has("tls.key") {
            let certificate = self.builder.certificate(&name);
            self.settings.trust.client_certificate = self.findings.required(certificate);
        }
    }
}

/// `NAME` or `NAMESPACE/NAME`. Secrets of other namespaces are out of reach.
pub(super) fn own_secret(namespace: &str, text: &str) -> Option<Name> {
    let (written, name) = text.split_once('/').unwrap_or((namespace, text));
    let is_valid = coracle_apimachinery::names::dns1123_subdomain(name).is_empty();
    (written == namespace && is_valid).then(|| Name::new(namespace, name))
}

/// The names and values that an `auth-snippet` sets. `None` if it has another directive than `proxy_set_header`.
pub(super) fn snippet_headers(snippet: &str) -> Option<Vec<(&str, &str)>> {
    let lines = snippet.lines().filter(|line| !line.trim_start().starts_with('#'));
    let statements = lines.flat_map(|line| line.split(';')).map(str::trim).filter(|it| !it.is_empty());
    statements
        .map(|statement| {
            let (name, value) = statement.strip_prefix("proxy_set_header ")?.trim().split_once(' ')?;
            Some((name, value.trim().trim_matches(['"', '\''])))
        })
        .collect()
}

fn has_known_variables(text: &str) -> bool {
    without_variables(text).is_some()
}

/// Whether a text has more than known variables and punctuation.
pub(super) fn has_literal_word(text: &str) -> bool {
    without_variables(text).is_none_or(|rest| rest.contains(char::is_alphanumeric))
}

/// `None` if a variable is unknown.
fn without_variables(text: &str) -> Option<String> {
    let known =
        |name: &str| (name.starts_with("http_") || AUTH_VARIABLES.split(' ').any(|it| it == name)).then(String::new);
    text.split(' ').map(|word| substitute(word, &known)).collect()
}

/// Bytes, with an optional `k`, `m` or `g`. The spellings `Mi` and `MB` are common mistakes whose meaning is clear.
fn size(text: &str) -> Option<u64> {
    let unit = text.trim_start_matches(|c: char| c.is_ascii_digit());
    let factor: u64 = match unit.to_ascii_lowercase().trim_end_matches('b').trim_end_matches('i') {
        "" => 1,
        "k" => 1 << 10,
        "m" => 1 << 20,
        "g" => 1 << 30,
        _ => return None,
    };
    text[..text.len() - unit.len()].parse::<u64>().ok()?.checked_mul(factor)
}

/// The replacement for [`URL_PARTS`] that yields a redirect's target.
fn location(text: &str) -> Option<String> {
    let group =
        |name: &str| URL_VARIABLES.iter().find(|(known, _)| *known == name).map(|(_, group)| (*group).to_owned());
    substitute(text, &group)
}

/// Replaces nginx's `$1`, `$name` and `${name}`. `None` if one is unknown, or if the text cannot be part of a URL.
fn substitute(text: &str, replace: &dyn Fn(&str) -> Option<String>) -> Option<String> {
    if text.contains(|c: char| c.is_control() || c == ' ') {
        return None;
    }
    let mut pieces = text.split('$');
    let mut result = pieces.next()?.to_owned();
    for piece in pieces {
        let (name, rest) = match piece.strip_prefix('{') {
            Some(braced) => braced.split_once('}')?,
            None if piece.starts_with(|c: char| c.is_ascii_digit()) => piece.split_at(1),
            None => piece.split_at(piece.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(piece.len())),
        };
        result.push_str(&replace(name)?);
        result.push_str(rest);
    }
    Some(result)
}

/// Appends the URL to which the client returns after signing in, unless `url` has that parameter.
fn with_return_url(url: &str, parameter: &str) -> String {
    let query = url.split_once('?').map(|(_, query)| query);
    if query.is_some_and(|query| query.split('&').any(|pair| pair.split('=').next() == Some(parameter))) {
        return url.to_owned();
    }
    let separator = if query.is_some() { '&' } else { '?' };
    format!("{url}{separator}{parameter}=$scheme://$http_host$escaped_request_uri")
}

fn switch(text: &str) -> Option<bool> {
    matches!(text, "on" | "off").then(|| text == "on")
}
