//! Connections to one HTTPS server, kept while they are of use.

use super::dial::{Dialer, Target};
use bytes::Bytes;
use coracle_apimachinery::body::Body;
use coracle_apimachinery::error_chain::explain;
use coracle_http::Io;
use coracle_http::client::{self, Http1Options, Http1Sender};
use coracle_http::tls::{self, HandshakeError};
use futures::future::BoxFuture;
use http::{Request, Response};
use hyper::body::Incoming;
use parking_lot::Mutex;
use rustls::ClientConfig;
use rustls_pki_types::ServerName;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Connections that are kept while nobody needs them.
const IDLE_MAX: usize = 8;
/// How long a connection is kept that nobody needs. Servers close theirs after 90 seconds or more.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the TLS handshake may take.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// The way to one server. Each connection carries one request at a time.
pub struct Connections {
    target: Target,
    tls: Option<(Arc<ClientConfig>, ServerName<'static>)>,
    idle: Mutex<Vec<(Http1Sender, Instant)>>,
}

impl Connections {
    /// Connects when it is called; the server must prove to have this name.
    pub fn new(target: Target, name: ServerName<'static>, tls: Arc<ClientConfig>) -> Connections {
        Connections { target, tls: Some((tls, name)), idle: Mutex::default() }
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

    fn take_idle(&self) -> Option<Http1Sender> {
        let mut idle = self.idle.lock();
        idle.retain(|(sender, since)| !sender.is_closed() && since.elapsed() < IDLE_TIMEOUT);
        let at = idle.iter().rposition(|(sender, _)| sender.is_ready())?;
        Some(idle.swap_remove(at).0)
    }

    /// It is ready again when its answer has been read.
    fn keep(&self, sender: Http1Sender) {
        let mut idle = self.idle.lock();
        if idle.len() < IDLE_MAX {
            idle.push((sender, Instant::now()));
        }
    }

    /// Boxed, so that it is not compiled again in each crate that calls a webhook.
    fn connect<'a>(&'a self, dialer: &'a Dialer) -> BoxFuture<'a, Result<Http1Sender, String>> {
        Box::pin(async move {
            let stream: Io = match &self.tls {
                None => dialer.dial(&self.target).await?,
                Some((config, name)) => {
                    let handshake =
                        tls::connect(config.clone(), name.clone(), dialer.dial_https(&self.target, config).await?);
                    match tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await {
                        Ok(Ok(stream)) => stream,
                        Ok(Err(error)) => return Err(HandshakeError::from(error).to_string()),
                        Err(_) => return Err("net/http: TLS handshake timeout".to_owned()),
                    }
                }
            };
            let (sender, _) = client::http1(Http1Options::new(), stream).await.map_err(|error| explain(&error))?;
            Ok(sender)
        })
    }
}
