//! Traefik's annotations on Ingresses and Services.

use serde_json::Value;

use super::annotations::{Annotations, Findings, TRAEFIK, boolean};
use super::settings::{self, Cookie, Matcher, Settings};
use crate::message::Message;
use crate::objects::{Kind, annotation};
use crate::table::{Name, Protocol};

/// Whether the Ingress names one of Traefik's ACME resolvers, which stands for a TLS entry without a Secret.
pub(super) fn requests_certificate(ingress: &Value) -> bool {
    annotation(ingress, &format!("{TRAEFIK}router.tls.certresolver")).is_some_and(|name| !name.trim().is_empty())
}

pub(super) fn names_entry_points(ingress: &Value) -> bool {
    ["entrypoints", "entryPoints"].iter().any(|name| annotation(ingress, &format!("{TRAEFIK}router.{name}")).is_some())
}

/// Reads the annotations of a router. `middleware` resolves `router.middlewares`, and `entry` reads the entry points.
pub(super) fn read(annotations: &mut Annotations<'_>, settings: &mut Settings, findings: &mut Findings) {
    annotations.take(TRAEFIK, "router.middlewares");
    annotations.take(TRAEFIK, "router.entrypoints");
    annotations.take(TRAEFIK, "router.entryPoints");
    // `tls::section` reads them.
    let has_resolver = annotations.take(TRAEFIK, "router.tls.certresolver").is_some();
    let has_domains = annotations.take_all(&format!("{TRAEFIK}router.tls.domains"));
    annotations.take(TRAEFIK, "router.tls.options");
    settings.skip_http |=
        findings.required(annotations.flag(TRAEFIK, "router.tls")).flatten().unwrap_or(has_resolver || has_domains);
    let priority = annotations.parse(TRAEFIK, "router.priority", "a whole number", |text| text.parse().ok());
    settings.priority = findings.optional(priority).filter(|priority| *priority != 0);
    let matcher =
        annotations.parse(TRAEFIK, "router.pathmatcher", "Path, PathPrefix or PathRegexp", |text| match text {
            "Path" => Some(Matcher::TraefikExact),
            "PathPrefix" => Some(Matcher::PathType),
            "PathRegexp" => Some(Matcher::TraefikRegex),
            _ => None,
        });
    settings.matcher = findings.required(matcher).flatten().unwrap_or(settings.matcher);
}

/// What a Service's annotations request.
pub(super) struct ServiceSettings {
    pub protocol: Option<(Protocol, bool)>,
    pub pass_host: bool,
    pub transport: String,
    pub cookie: Option<Cookie>,
    pub findings: Findings,
}

/// Reads the annotations of a Service.
pub(super) fn read_service(name: &Name, service: &Value) -> ServiceSettings {
    let mut annotations = Annotations::of(service);
    let mut own = Findings::default();
    let protocol = annotations.parse(TRAEFIK, "service.serversscheme", "http, https or h2c", super::transport::scheme);
    let protocol = own.optional(protocol);
    let pass_host = own.optional(annotations.flag(TRAEFIK, "service.passhostheader")).unwrap_or(true);
    let cookie = sticky_cookie(&name.name, &mut annotations, &mut own);
    let transport = annotations.take(TRAEFIK, "service.serverstransport").unwrap_or_default().to_owned();
    annotations.retain(TRAEFIK);
    annotations.finish(&mut own);
    own.trim();
    let mut findings = Findings::default();
    let of_service =
        |message: Message| message.or_about(Kind::Service, name).prefixed(&format!("Service {}: ", name.name));
    findings.problems.extend(own.problems.into_iter().map(|(reason, message)| (reason, of_service(message))));
    findings.closed.extend(own.closed.into_iter().map(of_service));
    ServiceSettings { protocol, pass_host, transport, cookie, findings }
}

fn sticky_cookie(service: &str, annotations: &mut Annotations<'_>, findings: &mut Findings) -> Option<Cookie> {
    const PREFIX: &str = "traefik.ingress.kubernetes.io/service.sticky.cookie";
    let enabled = findings.optional(annotations.flag(PREFIX, ""));
    let name = findings.optional(annotations.parse(PREFIX, ".name", "a cookie name", settings::cookie_name));
    let path = findings.optional(annotations.parse(PREFIX, ".path", "a path", settings::attribute));
    let is_enabled = enabled.unwrap_or(name.is_some());
    let mut flag = |name| findings.optional(annotations.parse(PREFIX, name, "true or false", boolean)) == Some(true);
    let (secure, http_only) = (flag(".secure"), flag(".httponly"));
    let max_age = findings.optional(annotations.parse(PREFIX, ".maxage", "seconds", |text| text.parse().ok()));
    let cookie = Cookie {
        name: name.unwrap_or_else(|| format!("_{service}")),
        path: path.or_else(|| Some("/".to_owned())),
        domain: findings.optional(annotations.parse(PREFIX, ".domain", "a domain", settings::attribute)),
        max_age: max_age.filter(|seconds| *seconds > 0),
        same_site: findings.optional(annotations.parse(
            PREFIX,
            ".samesite",
            "none, lax or strict",
            settings::same_site,
        )),
        secure,
        http_only,
    };
    is_enabled.then_some(cookie)
}
