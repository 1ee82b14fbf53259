//! HTTPS for probes and hooks. They check that something responds, not who it is: as upstream, certificates are not verified.

use std::sync::Arc;

use coracle_http::Io;
use coracle_http::tls::{self, ClientStream, Trust};
use rustls::InvalidMessage;
use rustls::pki_types::ServerName;

use super::{Cause, protocol};

/// The ALPN name of HTTP/2.
pub(super) const HTTP2: &[u8] = b"h2";

/// The handshake. A `host` that is a name is sent as SNI.
pub(super) async fn connect(host: &str, stream: Io) -> Result<ClientStream, Cause> {
    let mut config = Arc::unwrap_or_clone(tls::config(Trust::Anybody, None).map_err(protocol)?);
    config.alpn_protocols = vec![HTTP2.to_vec(), b"http/1.1".to_vec()];
    let name = ServerName::try_from(host.to_owned()).map_err(protocol)?;
    tls::connect(Arc::new(config), name, stream).await.map_err(|error| {
        match error.get_ref().and_then(|inner| inner.downcast_ref()) {
            Some(rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType)) => Cause::NotTls,
            _ => protocol(error),
        }
    })
}
