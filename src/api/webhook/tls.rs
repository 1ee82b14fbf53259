//! Whom a server must prove to be: one for which the configured authority vouches. Webhooks get no certificate of ours.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use coracle_http::tls;
use rustls::ClientConfig;
use std::sync::Arc;

pub use coracle_http::tls::OwnCertificate;

/// Who must vouch for a server.
#[derive(Clone, Copy, Debug)]
pub enum Trust<'a> {
    /// Authorities as PEM in base64; the machine's own when there are none.
    Authorities(Option<&'a str>),
    /// Nobody: whoever answers is the right one.
    Anybody,
}

/// TLS towards a server that somebody else wrote. One connection carries one call at a time, so that calls spread over the
/// endpoints of a Service.
///
/// # Errors
/// The bundle holds no certificate.
pub fn config(trust: Trust<'_>, own: Option<&OwnCertificate>) -> Result<Arc<ClientConfig>, String> {
    let trust = match trust {
        Trust::Authorities(bundle) => {
            let pem = STANDARD.decode(bundle.unwrap_or_default()).map_err(|_| "caBundle is not valid base64")?;
            tls::Trust::of_bundle(&pem).ok_or("unable to load root certificates: unable to parse bytes as PEM block")?
        }
        Trust::Anybody => tls::Trust::Anybody,
    };
    tls::config(trust, own).map_err(|error| error.to_string())
}
