//! What a cluster without the [wider defaults](WiderDefault) keeps, so that an upgrade neither opens nor breaks one of its routes.

use std::time::Duration;

use coracle_apimachinery::defaults::WiderDefault;

use super::options::Headers;
use crate::decode::owned;
use crate::filter::{Cors, Filter};

/// Types and fields of Middlewares that have no effect there.
const IGNORED: &str = "accessControlAllowOriginListRegex addAuthCookiesToResponse compress errors hostsProxyHeaders \
    isDevelopment maxBodySize maxResponseBodyBytes maxResponseBodySize memRequestBodyBytes memResponseBodyBytes \
    preserveLocationHeader rejectStatusCode sourceCriterion sslProxyHeaders";
/// Those that close the route there.
const CLOSING: &str =
    "allowedHosts authResponseHeadersRegex authSigninURL encodedCharacters forwardBody ipStrategy passTLSClientCert";
/// The statements of an `auth-snippet` that set a header which the proxy sends anyway.
const REDUNDANT_AUTH_HEADERS: [(&str, &str); 7] = [
    ("X-Forwarded-Host", "$http_host"),
    ("X-Forwarded-Host", "$host"),
    ("X-Forwarded-Method", "$request_method"),
    ("X-Forwarded-Proto", "$scheme"),
    ("X-Forwarded-Uri", "$request_uri"),
    ("X-Original-Method", "$request_method"),
    ("X-Original-URL", "$scheme://$http_host$request_uri"),
];

pub(super) fn ignores(name: &str) -> bool {
    IGNORED.split(' ').any(|it| it == name)
}

/// Whether a type or a field of a Middleware needs [`WiderDefault::TraefikKinds`].
pub(super) fn withholds(name: &str) -> bool {
    ignores(name) || CLOSING.split(' ').any(|it| it == name)
}

/// A message for users.
pub(super) fn needs(what: &str, default: WiderDefault) -> String {
    format!("{what} needs `{}`", default.remedy())
}

pub(super) fn is_redundant(snippet: &str) -> bool {
    snippet.split(';').all(|statement| match statement.split_whitespace().collect::<Vec<_>>()[..] {
        [] => true,
        ["proxy_set_header", name, value] => {
            REDUNDANT_AUTH_HEADERS.iter().any(|known| known.0.eq_ignore_ascii_case(name) && known.1 == value)
        }
        _ => false,
    })
}

/// Unlike Traefik's, it replaces the backend's own policy and has wildcards in origins.
pub(super) fn cors(spec: &Headers<'_>, skipped: &mut Vec<String>) -> Option<Filter> {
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
