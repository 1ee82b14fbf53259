//! Connections to one HTTPS server, kept while they are of use.

use super::dial::{Dialed, Dialer, Target};
use super::rotation::Rotation;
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
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Connections to one address that are kept while nobody needs them.
const IDLE_PER_ADDRESS_MAX: usize = 8;
/// The same for all addresses together.
const IDLE_MAX: usize = 32;
/// How long a connection is kept that nobody needs. Servers close theirs after 90 seconds or more.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the TLS handshake may take.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// The way to one server. Each connection carries one request at a time.
pub struct Connections {
    target: Target,
    tls: Option<(Arc<ClientConfig>, ServerName<'static>)>,
    rotation: Rotation,
    /// With the time of their last use, the oldest first.
    idle: Mutex<Vec<(Connection, Instant)>>,
}

struct Connection {
    sender: Http1Sender,
    address: Option<SocketAddr>,
}

impl Connections {
    /// Connects when it is called; the server must prove to have this name.
    pub fn new(target: Target, name: ServerName<'static>, tls: Arc<ClientConfig>) -> Connections {
        Connections { target, tls: Some((tls, name)), rotation: Rotation::default(), idle: Mutex::default() }
    }

    /// Plain HTTP, for a server on this machine.
    pub(crate) fn without_tls(target: Target) -> Connections {
        Connections { target, tls: None, rotation: Rotation::default(), idle: Mutex::default() }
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
        let (response, connection) = self.exchange(dialer, None, request, repeats).await?;
        self.keep(connection);
        Ok(response)
    }

    /// Sends a request that may be repeated to the ready endpoints of a Service in turn. The caller gives up at `deadline`.
    pub(crate) async fn send_in_turn(
        &self,
        dialer: &Dialer,
        request: Request<Bytes>,
        deadline: tokio::time::Instant,
    ) -> Result<Response<Incoming>, String> {
        let mut turn = self.rotation.next(dialer, &self.target, deadline);
        let endpoint = turn.as_ref().map(|turn| turn.endpoint);
        let result = self.exchange(dialer, endpoint, request, true).await;
        if let Some(turn) = &mut turn {
            turn.has_responded = Some(result.as_ref().is_ok_and(|(_, connection)| connection.address == endpoint));
        }
        let (response, connection) = result?;
        self.keep(connection);
        Ok(response)
    }

    /// Uses another endpoint if `endpoint` accepts no connection.
    async fn exchange(
        &self,
        dialer: &Dialer,
        endpoint: Option<SocketAddr>,
        request: Request<Bytes>,
        repeats: bool,
    ) -> Result<(Response<Incoming>, Connection), String> {
        // The other side may close a kept connection at any moment; a new one gets the truth.
        while let Some(mut connection) = self.take_idle(endpoint) {
            match connection.sender.try_send_request(request.clone().map(Body::full)).await {
                Ok(response) => return Ok((response, connection)),
                Err(mut error) => {
                    let was_sent = error.take_message().is_none();
                    if was_sent && !repeats {
                        return Err(explain(error.error()));
                    }
                }
            }
        }
        let mut connection = self.connect(dialer, endpoint).await?;
        let response =
            connection.sender.send_request(request.map(Body::full)).await.map_err(|error| explain(&error))?;
        Ok((response, connection))
    }

    /// Sends a request over a connection of its own: one that lasts, or that becomes another protocol.
    ///
    /// # Errors
    /// As [`Connections::send`].
    pub async fn send_alone(&self, dialer: &Dialer, request: Request<Body>) -> Result<Response<Incoming>, String> {
        let mut sender = self.connect(dialer, None).await?.sender;
        sender.send_request(request).await.map_err(|error| explain(&error))
    }

    /// A kept connection to this endpoint, or to any if there is none.
    fn take_idle(&self, endpoint: Option<SocketAddr>) -> Option<Connection> {
        let mut idle = self.idle.lock();
        idle.retain(|(kept, since)| !kept.sender.is_closed() && since.elapsed() < IDLE_TIMEOUT);
        let fits = |kept: &Connection| kept.sender.is_ready() && (endpoint.is_none() || kept.address == endpoint);
        let at = idle.iter().rposition(|(kept, _)| fits(kept))?;
        Some(idle.remove(at).0)
    }

    /// It is ready again when its answer has been read.
    fn keep(&self, connection: Connection) {
        let mut idle = self.idle.lock();
        if idle.iter().filter(|(kept, _)| kept.address == connection.address).count() >= IDLE_PER_ADDRESS_MAX {
            return;
        }
        if idle.len() >= IDLE_MAX {
            idle.remove(0);
        }
        idle.push((connection, Instant::now()));
    }

    /// Boxed, so that it is not compiled again in each crate that calls a webhook.
    fn connect<'a>(
        &'a self,
        dialer: &'a Dialer,
        first: Option<SocketAddr>,
    ) -> BoxFuture<'a, Result<Connection, String>> {
        Box::pin(async move {
            let (stream, address): Dialed = match &self.tls {
                None => dialer.dial(&self.target, first).await?,
                Some((config, name)) => {
                    let (stream, address) = dialer.dial_https(&self.target, first, config).await?;
                    let handshake = tls::connect(config.clone(), name.clone(), stream);
                    match tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await {
                        Ok(Ok(stream)) => (Box::new(coracle_http::Lenient::new(stream)) as Io, address),
                        Ok(Err(error)) => return Err(HandshakeError::from(error).to_string()),
                        Err(_) => return Err("net/http: TLS handshake timeout".to_owned()),
                    }
                }
            };
            let (sender, _) = client::http1(Http1Options::new(), stream).await.map_err(|error| explain(&error))?;
            Ok(Connection { sender, address })
        })
    }
}
