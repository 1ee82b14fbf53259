//! Connections to one HTTPS server, kept while they are of use.

use super::dial::{Dialer, Target};
use bytes::Bytes;
use coracle_apimachinery::body::Body;
use coracle_apimachinery::error_chain::explain;
use coracle_http::tls::HandshakeError;
use http::{Request, Response};
use hyper::body::Incoming;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use rustls::ClientConfig;
use rustls_pki_types::ServerName;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio_rustls::TlsConnector;

/// Connections that are kept while nobody needs them.
const IDLE_MAX: usize = 8;
/// How long a connection is kept that nobody needs. Servers close theirs after 90 seconds or more.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the TLS handshake may take.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// The way to one server. Each connection carries one request at a time.
pub struct Connections {
    target: Target,
    tls: Option<(TlsConnector, ServerName<'static>)>,
    idle: Mutex<Vec<(SendRequest<Body>, Instant)>>,
}

impl Connections {
    /// Connects when it is called; the server must prove to have this name.
    pub fn new(target: Target, name: ServerName<'static>, tls: Arc<ClientConfig>) -> Connections {
        Connections { target, tls: Some((tls.into(), name)), idle: Mutex::default() }
    }

    /// Plain HTTP, for a server on this machine.
    pub(crate) fn without_tls(target: Target) -> Connections {
        Connections { target, tls: None, idle: Mutex::default() }
    }

    /// Sends a request over a kept connection if there is one. What `repeats` may arrive twice, when the other side closes the
    /// connection before it has answered.
    ///
    /// # Errors
    /// Nobody is reached, or the connection breaks off; in Go's words.
    pub async fn send(
        &self,
        dialer: &Dialer,
        request: Request<Bytes>,
        repeats: bool,
    ) -> Result<Response<Incoming>, String> {
        // The other side may close a kept connection at any moment; a new one gets the truth.
        while let Some(mut sender) = self.take_idle() {
            match sender.try_send_request(request.clone().map(Body::full)).await {
                Ok(response) => {
                    self.keep(sender);
                    return Ok(response);
                }
                Err(mut error) => {
                    let was_sent = error.take_message().is_none();
                    if was_sent && !repeats {
                        return Err(explain(error.error()));
                    }
                }
            }
        }
        let mut sender = self.connect(dialer).await?;
        let response = sender.send_request(request.map(Body::full)).await.map_err(|error| explain(&error))?;
        self.keep(sender);
        Ok(response)
    }

    /// Sends a request over a connection of its own: one that lasts, or that becomes another protocol.
    ///
    /// # Errors
    /// As [`Connections::send`].
    pub async fn send_alone(&self, dialer: &Dialer, request: Request<Body>) -> Result<Response<Incoming>, String> {
        let mut sender = self.connect(dialer).await?;
        sender.send_request(request).await.map_err(|error| explain(&error))
    }

    fn take_idle(&self) -> Option<SendRequest<Body>> {
        let mut idle = self.idle.lock();
        idle.retain(|(sender, since)| !sender.is_closed() && since.elapsed() < IDLE_TIMEOUT);
        let at = idle.iter().rposition(|(sender, _)| sender.is_ready())?;
        Some(idle.swap_remove(at).0)
    }

    /// It is ready again when its answer has been read.
    fn keep(&self, sender: SendRequest<Body>) {
        let mut idle = self.idle.lock();
        if idle.len() < IDLE_MAX {
            idle.push((sender, Instant::now()));
        }
    }

    async fn connect(&self, dialer: &Dialer) -> Result<SendRequest<Body>, String> {
        let mut stream = dialer.dial(&self.target).await?;
        if let Some((tls, name)) = &self.tls {
            let secured = tokio::time::timeout(HANDSHAKE_TIMEOUT, tls.connect(name.clone(), stream)).await;
            let secured = secured.map_err(|_| "net/http: TLS handshake timeout".to_owned())?;
            stream = Box::new(secured.map_err(|error| HandshakeError::from(error).to_string())?);
        }
        let (sender, connection) = handshake(TokioIo::new(stream)).await.map_err(|error| explain(&error))?;
        tokio::spawn(connection.with_upgrades());
        Ok(sender)
    }
}
