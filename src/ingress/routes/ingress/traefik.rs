//! Traefik's annotations on Ingresses and Services.

use serde_json::Value;

use super::annotations::{Annotations, Findings, TRAEFIK, boolean, list};
use super::settings::{self, Cookie, Matcher, Settings};
use crate::objects::annotation;
use crate::table::Protocol;

/// Whether the Ingress names one of Traefik's ACME resolvers, which stands for a TLS entry without a Secret.
pub(super) fn requests_certificate(ingress: &Value) -> bool {
    annotation(ingress, &format!("{TRAEFIK}router.tls.certresolver")).is_some_and(|name| !name.trim().is_empty())
}

/// Reads the annotations of a router. `middleware` resolves `router.middlewares`.
pub(super) fn read(annotations: &mut Annotations<'_>, settings: &mut Settings, findings: &mut Findings) {
    annotations.take(TRAEFIK, "router.middlewares");
    let names = annotations.take(TRAEFIK, "router.entrypoints");
    if let Some(names) = names.or_else(|| annotations.take(TRAEFIK, "router.entryPoints")) {
        let (http, https) = (["web", "http"], ["websecure", "https"]);
        let has = |known: [&str; 2]| list(names).any(|name| known.contains(&name));
        let message =
            || format!("annotation {TRAEFIK}router.entrypoints is \"{names:.100}\", but only web and websecure exist");
        if !has(http) && !has(https) {
            findings.closed.push(message());
        } else {
            (settings.skip_http, settings.skip_https) = (!has(http), !has(https));
            if list(names).any(|name| !http.contains(&name) && !https.contains(&name)) {
                findings.unsupported(message());
            }
        }
    }
    let has_resolver = annotations.take(TRAEFIK, "router.tls.certresolver").is_some();
    if findings.required(annotations.flag(TRAEFIK, "router.tls")).flatten().unwrap_or(has_resolver) {
        settings.skip_http = true;
        if std::mem::take(&mut settings.skip_https) {
            findings.closed.push(format!("annotation {TRAEFIK}router.tls needs the entry point websecure"));
        }
    }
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
    pub cookie: Option<Cookie>,
    pub findings: Findings,
}

/// Reads the annotations of a Service.
pub(super) fn read_service(name: &str, service: &Value) -> ServiceSettings {
    let mut annotations = Annotations::of(service);
    let mut own = Findings::default();
    let protocol = annotations.parse(TRAEFIK, "service.serversscheme", "http, https or h2c", |text| match text {
        "http" => Some((Protocol::Http1, false)),
        "https" => Some((Protocol::Http1, true)),
        "h2c" => Some((Protocol::Http2, false)),
        _ => None,
    });
    let protocol = own.optional(protocol);
    let pass_host = own.optional(annotations.flag(TRAEFIK, "service.passhostheader")).unwrap_or(true);
    let cookie = sticky_cookie(name, &mut annotations, &mut own);
    if annotations.take(TRAEFIK, "service.serverstransport").is_some() {
        own.unsupported(format!(
            "annotation {TRAEFIK}service.serverstransport is not supported, and backends are always verified; name their \
             CA in the annotation {}proxy-ssl-secret of the Ingress",
            super::annotations::NGINX
        ));
    }
    annotations.retain(TRAEFIK);
    annotations.finish(&mut own);
    own.trim();
    let mut findings = Findings::default();
    let of_service = |message: String| format!("Service {name}: {message}");
    findings.problems.extend(own.problems.into_iter().map(|(reason, message)| (reason, of_service(message))));
    findings.closed.extend(own.closed.into_iter().map(of_service));
    ServiceSettings { protocol, pass_host, cookie, findings }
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
