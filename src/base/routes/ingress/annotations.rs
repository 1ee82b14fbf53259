//! Reads annotations, and judges those that nothing has read.

use std::collections::BTreeMap;

use serde_json::{Map, Value};

use crate::message::Message;
use crate::report::PROBLEMS_MAX;

pub(super) const NGINX: &str = "nginx.ingress.kubernetes.io/";
pub(super) const TRAEFIK: &str = "traefik.ingress.kubernetes.io/";

const DOMAIN: &str = "ingress.kubernetes.io";

/// Annotations with these prefixes, or below [`DOMAIN`], configure some ingress controller.
const CONTROLLER_PREFIXES: [&str; 10] = [
    "nginx.ingress.",
    "traefik.",
    "nginx.org/",
    "nginx.com/",
    "appprotect.f5.com/",
    "haproxy.org/",
    "haproxy-ingress.github.io/",
    "haproxy.router.openshift.io/",
    "konghq.com/",
    "k8s.apisix.apache.org/",
];

/// The annotations of ingress-nginx whose values are read. No proxy gets the value of any other one.
const NGINX_NAMES: &str = "affinity allowlist-source-range app-root auth-keepalive \
    auth-keepalive-timeout auth-method auth-proxy-set-headers auth-realm auth-request-redirect auth-response-headers \
    auth-secret auth-secret-type auth-signin auth-signin-redirect-param auth-snippet \
    auth-tls-pass-certificate-to-upstream auth-tls-secret auth-tls-verify-client auth-tls-verify-depth auth-type \
    auth-url auth-withheld backend-protocol canary connection-proxy-header cors-allow-credentials cors-allow-headers \
    cors-allow-methods cors-allow-origin cors-expose-headers cors-max-age custom-http-errors default-backend \
    denylist-source-range enable-cors force-ssl-redirect limit-burst-multiplier limit-connections limit-rpm limit-rps \
    permanent-redirect permanent-redirect-code proxy-body-size proxy-connect-timeout proxy-http-version \
    proxy-next-upstream proxy-next-upstream-tries proxy-read-timeout proxy-request-buffering proxy-send-timeout \
    proxy-ssl-name proxy-ssl-secret proxy-ssl-verify rewrite-target satisfy session-cookie-domain \
    session-cookie-expires session-cookie-max-age session-cookie-name session-cookie-path session-cookie-samesite \
    session-cookie-secure ssl-passthrough ssl-redirect temporal-redirect temporal-redirect-code upstream-hash-by \
    upstream-vhost use-regex whitelist-source-range x-forwarded-prefix";
/// The prefixes of the other annotations that routes read.
const OWN_PREFIXES: [&str; 3] = ["coracle.io/", "kubernetes.io/", "cert-manager.io/"];

/// An annotation whose name has one of these words restricts access. Words also catch misspellings and other controllers' names.
const PROTECTIVE_WORDS: [&str; 21] = [
    "auth",
    "allowlist",
    "whitelist",
    "denylist",
    "blacklist",
    "blocklist",
    "sourcerange",
    "cidrs",
    "snippet",
    "modsecurity",
    "owasp",
    "waf",
    "appprotect",
    "jwt",
    "oidc",
    "plugin",
    "policies",
    "middleware",
    "tlsoptions",
    "clientca",
    "routerentrypoint",
];

/// Names with a protective word that only tune or relax a protection.
const HARMLESS_PREFIXES: [&str; 10] = [
    "auth-cache-",
    "auth-keepalive",
    "auth-always-set-cookie",
    "auth-realm",
    "auth-request-redirect",
    "auth-tls-error-page",
    "auth-tls-verify-depth",
    "limit-allowlist",
    "limit-whitelist",
    "modsecurity-transaction-id",
];

/// Values that describe what the proxy does anyway.
const ALWAYS_TRUE: [(&str, &str); 9] = [
    ("proxy-buffering", "off"),
    ("proxy-request-buffering", "off"),
    ("proxy-http-version", "1.1"),
    ("proxy-max-temp-file-size", "0"),
    ("preserve-trailing-slash", "true"),
    ("auth-always-set-cookie", "true"),
    ("proxy-ssl-server-name", "on"),
    ("affinity-mode", "persistent"),
    ("satisfy", "all"),
];

/// What is wrong with an Ingress.
#[derive(Default)]
pub(super) struct Findings {
    /// Why its routes must not serve.
    pub closed: Vec<Message>,
    /// Whether the missing protection would have covered the other paths of its hosts too.
    pub closes_hosts: bool,
    pub problems: Vec<(&'static str, Message)>,
}

impl Findings {
    /// Drops repetitions, and what no report has room for.
    pub(super) fn trim(&mut self) {
        fn first_distinct<T: PartialEq>(list: &mut Vec<T>) {
            for item in std::mem::take(list) {
                if list.len() < PROBLEMS_MAX && !list.contains(&item) {
                    list.push(item);
                }
            }
        }
        first_distinct(&mut self.closed);
        first_distinct(&mut self.problems);
    }

    /// Records why the routes must not serve.
    pub(super) fn close(&mut self, message: impl Into<Message>) {
        self.closed.push(message.into());
    }

    pub(super) fn add(&mut self, reason: &'static str, message: impl Into<Message>) {
        self.problems.push((reason, message.into()));
    }

    pub(super) fn extend(&mut self, problems: impl IntoIterator<Item = (&'static str, String)>) {
        problems.into_iter().for_each(|(reason, message)| self.add(reason, message));
    }

    /// The value of a setting without which the route must not serve.
    pub(super) fn required<T>(&mut self, result: Result<T, impl Into<Message>>) -> Option<T> {
        result.map_err(|error| self.close(error)).ok()
    }

    /// The value of a setting that has a safe default.
    pub(super) fn optional<T>(&mut self, result: Result<Option<T>, String>) -> Option<T> {
        result.map_err(|error| self.add("InvalidAnnotation", format!("{error}; it is ignored"))).ok()?
    }

    pub(super) fn unsupported(&mut self, message: String) {
        self.add("IgnoredAnnotation", message);
    }
}

/// The annotations of one object that have not been read yet.
pub(super) struct Annotations<'a> {
    unread: BTreeMap<&'a str, &'a str>,
    /// Bytes of the values that were read.
    pub size: usize,
}

impl<'a> Annotations<'a> {
    pub(super) fn of(object: &'a Value) -> Self {
        let all = object["metadata"]["annotations"].as_object().into_iter().flatten();
        let ours = all.filter(|(key, _)| configures_a_controller(key));
        let unread = ours.filter_map(|(key, value)| Some((key.as_str(), value.as_str()?.trim()))).collect();
        Self { unread, size: 0 }
    }

    /// Reads a value. An empty one counts as absent, as charts often render it.
    pub(super) fn take(&mut self, prefix: &str, name: &str) -> Option<&'a str> {
        let key = format!("{prefix}{name}");
        debug_assert!(is_read(&key), "proxies do not get the value of {key}");
        let value = self.unread.remove(key.as_str())?;
        self.size += value.len();
        Some(value).filter(|value| !value.is_empty())
    }

    /// Marks all with this prefix as read, and returns whether there were any.
    pub(super) fn take_all(&mut self, prefix: &str) -> bool {
        let before = self.unread.len();
        self.unread.retain(|key, _| !key.starts_with(prefix));
        self.unread.len() < before
    }

    /// Reads and parses a value. The error names the annotation, the value and what is `expected`.
    pub(super) fn parse<T>(
        &mut self,
        prefix: &str,
        name: &str,
        expected: &str,
        parse: impl FnOnce(&'a str) -> Option<T>,
    ) -> Result<Option<T>, String> {
        let Some(value) = self.take(prefix, name) else { return Ok(None) };
        parse(value).map(Some).ok_or_else(|| invalid(prefix, name, value, expected))
    }

    pub(super) fn flag(&mut self, prefix: &str, name: &str) -> Result<Option<bool>, String> {
        self.parse(prefix, name, "true or false", boolean)
    }

    /// Forgets the annotations without this prefix.
    pub(super) fn retain(&mut self, prefix: &str) {
        self.unread.retain(|key, _| has_prefix(key, prefix));
    }

    /// Reports the remaining annotations. Those that would restrict access close the routes.
    pub(super) fn finish(self, findings: &mut Findings) {
        for (key, value) in self.unread {
            let name = name_of(key);
            if has_no_effect(name, value) {
                continue;
            }
            let hint = hint(key, value);
            if is_protective(name) {
                findings.close(format!("annotation {key} may restrict access and is not supported{hint}"));
                findings.closes_hosts |=
                    has_prefix(key, NGINX) && (name == "server-snippet" || name.starts_with("auth-tls-"));
            } else {
                findings.unsupported(format!("annotation {key} is not supported here and has no effect{hint}"));
            }
        }
    }
}

/// Removes what no route reads, since snippets hold credentials and deployment tools copy whole objects into annotations. An
/// unsupported annotation keeps its key, and with it its effect.
pub(crate) fn drop_unread(annotations: &mut Map<String, Value>) {
    annotations.retain(|key, value| {
        if !configures_a_controller(key) {
            return OWN_PREFIXES.iter().any(|prefix| key.starts_with(prefix));
        }
        if !is_read(key) && !has_no_effect(name_of(key), value.as_str().unwrap_or_default().trim()) {
            *value = "withheld".into();
        }
        true
    });
}

fn is_read(key: &str) -> bool {
    key.strip_prefix(NGINX).is_some_and(|name| NGINX_NAMES.split(' ').any(|known| known == name))
        || key.strip_prefix(TRAEFIK).is_some_and(|name| name.starts_with("router.") || name.starts_with("service."))
}

/// Whether an annotation that nothing has read requests nothing.
fn has_no_effect(name: &str, value: &str) -> bool {
    value.is_empty() || ALWAYS_TRUE.contains(&(name, value)) || (is_off(value) && is_protective(name))
}

fn configures_a_controller(key: &str) -> bool {
    key.contains(DOMAIN) || CONTROLLER_PREFIXES.iter().any(|prefix| has_prefix(key, prefix))
}

/// The API accepts a key in which the slash is mistyped or missing, and that must not hide a protection.
fn has_prefix(key: &str, prefix: &str) -> bool {
    key.starts_with(if key.contains('/') { prefix } else { prefix.trim_end_matches('/') })
}

/// A key without its prefix.
fn name_of(key: &str) -> &str {
    let parts = key.rsplit_once('/').or_else(|| key.split_once(DOMAIN));
    parts.map_or(key, |(_, name)| name.trim_start_matches(['.', '-', '_']))
}

/// The end of the message about an annotation that nothing has read.
fn hint(key: &str, value: &str) -> &'static str {
    if key.contains(DOMAIN) && !key.contains('/') {
        "; a slash must follow kubernetes.io"
    } else if key.ends_with("-snippet") && value.to_ascii_lowercase().contains("upgrade") {
        "; WebSocket needs no snippet"
    } else if key.ends_with("/custom-http-errors") {
        "; it needs the annotation default-backend"
    } else {
        ""
    }
}

pub(super) fn is_off(value: &str) -> bool {
    matches!(value, "off" | "none") || boolean(value) == Some(false)
}

fn is_protective(name: &str) -> bool {
    let letters: String = name.chars().filter(char::is_ascii_alphabetic).map(|c| c.to_ascii_lowercase()).collect();
    PROTECTIVE_WORDS.iter().any(|word| letters.contains(word))
        && !HARMLESS_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}

fn invalid(prefix: &str, name: &str, value: &str, expected: &str) -> String {
    // Alerts and reports hide a value up to its closing quotation mark.
    let value = format!("{value:.100}").replace('\\', "\\\\").replace('"', "\\\"");
    format!("annotation {prefix}{name} is \"{value}\" but must be {expected}")
}

/// The spellings of Go's `strconv.ParseBool`.
pub(crate) fn boolean(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "true" | "True" | "TRUE" => Some(true),
        "0" | "f" | "F" | "false" | "False" | "FALSE" => Some(false),
        _ => None,
    }
}

/// The items of a list that is separated by commas.
pub(super) fn list(text: &str) -> impl Iterator<Item = &str> {
    text.split(',').map(str::trim).filter(|item| !item.is_empty())
}
