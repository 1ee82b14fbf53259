//! Keeps other web sites away from a server on the user's machine.

use std::net::IpAddr;

use http::uri::Authority;
use http::{HeaderMap, header};

/// Why a request may come from another web site.
#[derive(Debug, PartialEq, Eq)]
pub enum Foreign {
    /// It has this foreign host name, as after DNS rebinding.
    Host(String),
    /// A page whose origin is not this one has sent it.
    Page { own_origin: String },
}

/// Whether other sites may link to a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Links {
    Allowed,
    Refused,
}

/// Checks the host name and the origin of a request. `local` is the address on which it arrived.
/// The port is not compared, since `ssh -L` may change it. A server without TLS has no `certificate_covers`.
///
/// # Errors
/// One of them is foreign.
pub fn require_own(
    headers: &HeaderMap,
    local: IpAddr,
    certificate_covers: Option<&dyn Fn(&str) -> bool>,
    links: Links,
) -> Result<(), Foreign> {
    let text = |name: &str| headers.get(name).map(|value| value.to_str().unwrap_or("?"));
    let authority = text(header::HOST.as_str()).unwrap_or_default();
    let parsed = authority.parse::<Authority>().ok().filter(|_| !authority.contains('@'));
    let host = parsed.as_ref().map_or("", |parsed| parsed.host().trim_matches(['[', ']']));
    let is_own = host.eq_ignore_ascii_case("localhost")
        || host.parse().is_ok_and(|address: IpAddr| address.is_loopback() || address == local)
        || certificate_covers.is_some_and(|covers| covers(host));
    if !is_own {
        return Err(Foreign::Host(host.to_owned()));
    }
    let own_origin = format!("{}://{authority}", if certificate_covers.is_some() { "https" } else { "http" });
    let is_link = text("sec-fetch-mode") == Some("navigate") && text("sec-fetch-dest") == Some("document");
    let is_allowed_link = is_link && links == Links::Allowed;
    let is_foreign = text("origin").is_some_and(|origin| !origin.eq_ignore_ascii_case(&own_origin))
        || !is_allowed_link && text("sec-fetch-site").is_some_and(|site| !matches!(site, "same-origin" | "none"));
    if is_foreign { Err(Foreign::Page { own_origin }) } else { Ok(()) }
}
