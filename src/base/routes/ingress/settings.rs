//! What the annotations of one Ingress amount to.

use std::sync::Arc;

use http::{HeaderValue, StatusCode};
use ipnet::IpNet;

use super::default_backend::DefaultBackend;
use crate::filter::{Filter, Redirect};
use crate::table::{Affinity, BackendTls, Certificate, Protocol, Retry, Reuse, Timeouts, Trust, pem};

/// The treatment of all paths of an Ingress.
#[derive(Default)]
pub(super) struct Settings {
    pub skip_http: bool,
    pub https_redirect: HttpsRedirect,
    pub passthrough: bool,
    /// Also the first of `filters`. A stream can enforce nothing else.
    pub allowed_sources: Vec<IpNet>,
    pub filters: Vec<Filter>,
    pub external_auth: Option<PendingAuth>,
    /// Those of Middlewares, which follow external authentication.
    pub late_filters: Vec<Filter>,
    /// The redirect for the path `/`.
    pub app_root: Option<Filter>,
    pub matcher: Matcher,
    /// The new path, with groups as `${1}`.
    pub rewrite: Option<String>,
    /// Traefik's `router.priority`.
    pub priority: Option<i64>,
    pub timeouts: Timeouts,
    pub retry: Option<Retry>,
    pub cookie: Option<Cookie>,
    pub default_backend: Option<DefaultBackend>,
    /// The protocol towards backends, and whether it uses TLS.
    pub protocol: Option<(Protocol, bool)>,
    pub reuse: Option<Reuse>,
    pub trust: BackendTrust,
    /// Bytes of the annotations, Middlewares and Secrets that these settings were made from.
    pub size: usize,
}

/// When plain HTTP is redirected.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum HttpsRedirect {
    #[default]
    Never,
    /// For hosts with a TLS entry.
    WithTls,
    Always,
}

/// How paths are read.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Matcher {
    #[default]
    PathType,
    /// Anchored at the start and in any letter case, as in ingress-nginx.
    NginxRegex,
    /// Traefik's matchers, which apply to `ImplementationSpecific` paths.
    TraefikRegex,
    TraefikExact,
}

/// External authentication whose URL may depend on the host of a rule.
pub(super) struct PendingAuth {
    pub url: String,
    pub method: http::Method,
    pub response_headers: Vec<http::HeaderName>,
    pub sign_in: Option<String>,
    /// Headers for the server, with variables.
    pub set: Vec<(http::HeaderName, String)>,
    pub exempt: Box<[IpNet]>,
    pub reuse: Reuse,
}

/// How the certificate of a backend is verified, and which one is presented to it.
#[derive(Clone, Default)]
pub(super) struct BackendTrust {
    pub is_unverified: bool,
    /// Whether `is_unverified` holds only on a private path, because it is a default that nobody has chosen.
    pub needs_private_path: bool,
    /// As [`BackendTls::subject_alt_names`].
    pub names: Vec<String>,
    /// In PEM. Without them the machine's CAs apply.
    pub roots: Option<Vec<u8>>,
    pub server_name: Option<String>,
    pub client_certificate: Option<Arc<Certificate>>,
}

impl BackendTrust {
    pub(super) fn into_tls(self, default_name: &str) -> BackendTls {
        BackendTls {
            server_name: self.server_name.unwrap_or_else(|| default_name.to_owned()),
            trust: match (self.is_unverified, self.needs_private_path) {
                (true, true) => Trust::UnlessPrivate(pem(self.roots.unwrap_or_default())),
                (true, false) => Trust::Unverified,
                (false, _) => self.roots.map(pem).map_or(Trust::System, Trust::Roots),
            },
            subject_alt_names: self.names,
            client_certificate: self.client_certificate,
        }
    }
}

/// A cookie for session affinity.
#[derive(Default)]
pub(super) struct Cookie {
    pub name: String,
    /// Without one, the path of the rule.
    pub path: Option<String>,
    pub domain: Option<String>,
    pub max_age: Option<u32>,
    pub same_site: Option<&'static str>,
    pub secure: bool,
    pub http_only: bool,
}

impl Cookie {
    pub(super) fn affinity(&self, rule_path: &str) -> Affinity {
        let path = self.path.clone().or_else(|| attribute(rule_path)).filter(|path| path.starts_with('/'));
        let attributes = [
            Some(format!("; Path={}", path.as_deref().unwrap_or("/"))),
            self.domain.as_ref().map(|domain| format!("; Domain={domain}")),
            self.max_age.map(|seconds| format!("; Max-Age={seconds}")),
            self.same_site.map(|mode| format!("; SameSite={mode}")),
            self.secure.then(|| "; Secure".to_owned()),
            self.http_only.then(|| "; HttpOnly".to_owned()),
        ];
        Affinity { cookie: self.name.clone(), attributes: attributes.into_iter().flatten().collect() }
    }
}

/// A cookie's name, which has the syntax of a header's.
pub(super) fn cookie_name(text: &str) -> Option<String> {
    http::HeaderName::try_from(text).ok().map(|_| text.to_owned())
}

/// The value of a cookie's attribute.
pub(super) fn attribute(text: &str) -> Option<String> {
    text.bytes().all(|byte| byte.is_ascii_graphic() && byte != b';').then(|| text.to_owned())
}

pub(super) fn same_site(text: &str) -> Option<&'static str> {
    ["None", "Lax", "Strict"].into_iter().find(|mode| mode.eq_ignore_ascii_case(text))
}

/// A `Host` header.
pub(super) fn host_header(text: &str) -> Option<HeaderValue> {
    text.parse::<http::uri::Authority>().ok().filter(|_| !text.contains(['$', '@']))?;
    HeaderValue::from_str(text).ok()
}

/// Redirects requests that have another scheme.
pub(super) fn scheme_redirect(scheme: &str, port: Option<u16>, status: StatusCode) -> Filter {
    let scheme = Some(scheme.to_owned());
    Filter::Redirect(Redirect { status, only_other_scheme: true, scheme, host: None, port, path: None })
}
