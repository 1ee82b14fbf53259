//! What keeps other web sites away from the dashboard, and the cluster's text from becoming code in it.

use std::net::IpAddr;

use coracle_apimachinery::status::Status;
use coracle_http::origin::{Foreign, Links, require_own};
use http::{HeaderMap, HeaderValue, StatusCode};

use crate::certificate::Certificate;

/// Trusted Types without any policy disable every DOM interface that parses markup.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
                      require-trusted-types-for 'script'; trusted-types 'none'";
const HEADERS: [(&str, &str); 6] = [
    ("content-security-policy", POLICY),
    ("cache-control", "no-store"),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    // With `no-referrer`, some browsers send `Origin: null` to the page's own server.
    ("referrer-policy", "same-origin"),
    ("x-content-type-options", "nosniff"),
];

pub(crate) fn protect(headers: &mut HeaderMap) {
    for (name, value) in HEADERS {
        headers.insert(name, HeaderValue::from_static(value));
    }
}

/// Another site may link to a page of the dashboard, which holds no data until its script has run.
pub(crate) fn check(headers: &HeaderMap, local: IpAddr, certificate: Option<&Certificate>) -> Result<(), Status> {
    let covers = certificate.map(|certificate| |host: &str| certificate.covers(host));
    let message = match require_own(headers, local, covers.as_ref().map(|covers| covers as _), Links::Allowed) {
        Ok(()) => return Ok(()),
        Err(Foreign::Page { own_origin }) => format!("the dashboard accepts requests only from {own_origin}"),
        Err(Foreign::Host(host)) => {
            let remedy = match certificate {
                Some(_) => "use a name in its certificate, or add this one with --tls-san",
                None => "use localhost or 127.0.0.1, or start it with --bind-address",
            };
            format!("the dashboard does not respond under the host name {host:?}: {remedy}")
        }
    };
    Err(Status::new(StatusCode::FORBIDDEN, "Forbidden", message))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn passes(headers: &[(&'static str, &str)], certificate: Option<&Certificate>) -> bool {
        let headers = headers.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect();
        check(&headers, "192.0.2.7".parse().unwrap(), certificate).is_ok()
    }

    #[test]
    fn only_own_host_names_are_served() {
        let certificate = Certificate::self_signed(vec!["box.example".into(), "198.51.100.1".into()]).unwrap();
        for host in ["localhost:1", "LOCALHOST", "127.0.0.1:9", "[::1]:9", "192.0.2.7:9"] {
            assert!(passes(&[("host", host)], None), "{host}");
        }
        for host in ["box.example:9", "198.51.100.1"] {
            assert!(passes(&[("host", host)], Some(&certificate)) && !passes(&[("host", host)], None), "{host}");
        }
        for host in ["", "localhost.example", "127.0.0.1.example", "a@localhost", "a.box.example", "192.0.2.8"] {
            assert!(!passes(&[("host", host)], Some(&certificate)), "{host}");
        }
    }

    #[test]
    fn other_pages_may_only_link_to_it() {
        let host = ("host", "localhost:8");
        assert!(passes(&[host, ("origin", "http://localhost:8"), ("sec-fetch-site", "same-origin")], None));
        for origin in ["http://localhost:9", "https://localhost:8", "null", "http://example.com"] {
            assert!(!passes(&[host, ("origin", origin)], None), "{origin}");
        }
        let (foreign, navigation) = (("sec-fetch-site", "same-site"), ("sec-fetch-mode", "navigate"));
        assert!(!passes(&[host, foreign, ("sec-fetch-mode", "no-cors")], None));
        assert!(!passes(&[host, foreign, navigation, ("sec-fetch-dest", "iframe")], None));
        assert!(passes(&[host, foreign, navigation, ("sec-fetch-dest", "document")], None));
    }
}
