//! TLS handshakes on an [`Io`]. The caller sets the timeout.
#![allow(clippy::disallowed_methods, reason = "the one instantiation")]

use std::io;
use std::sync::Arc;

use futures::future::BoxFuture;
use rustls::pki_types::ServerName;
use rustls::server::Accepted;
use rustls::{ClientConfig, ClientConnection, ServerConfig, ServerConnection};
use tokio_rustls::{TlsAcceptor, TlsConnector, client, server};

use crate::{Io, Stream};

/// An encrypted stream with its session. The box coerces to [`Io`].
pub type ClientStream = Box<dyn Encrypted<ClientConnection>>;
/// The same for the side that accepted.
pub type ServerStream = Box<dyn Encrypted<ServerConnection>>;

/// A stream after its handshake.
pub trait Encrypted<Session>: Stream {
    /// What was negotiated.
    fn session(&self) -> &Session;

    /// Bounds the encrypted bytes that wait to be written.
    fn set_buffer_limit(&mut self, bytes: usize);
}

impl Encrypted<ClientConnection> for client::TlsStream<Io> {
    fn session(&self) -> &ClientConnection {
        self.get_ref().1
    }

    fn set_buffer_limit(&mut self, bytes: usize) {
        self.get_mut().1.set_buffer_limit(Some(bytes));
    }
}

impl Encrypted<ServerConnection> for server::TlsStream<Io> {
    fn session(&self) -> &ServerConnection {
        self.get_ref().1
    }

    fn set_buffer_limit(&mut self, bytes: usize) {
        self.get_mut().1.set_buffer_limit(Some(bytes));
    }
}

/// The client's handshake with the server `name`.
pub fn connect(
    config: Arc<ClientConfig>,
    name: ServerName<'static>,
    io: Io,
) -> BoxFuture<'static, io::Result<ClientStream>> {
    Box::pin(async move { Ok(Box::new(TlsConnector::from(config).connect(name, io).await?) as ClientStream) })
}

/// The server's handshake.
pub fn accept(config: Arc<ServerConfig>, io: Io) -> BoxFuture<'static, io::Result<ServerStream>> {
    Box::pin(async move { Ok(Box::new(TlsAcceptor::from(config).accept(io).await?) as ServerStream) })
}

/// The rest of the server's handshake, after the caller has read the ClientHello.
pub fn accept_after(
    hello: Accepted,
    config: Arc<ServerConfig>,
    io: Io,
) -> BoxFuture<'static, io::Result<ServerStream>> {
    let handshake = server::StartHandshake::from_parts(hello, io).into_stream(config);
    Box::pin(async move { Ok(Box::new(handshake.await?) as ServerStream) })
}
