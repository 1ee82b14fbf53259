//! Connections of browsers.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::body::{Body, BoxError};
use coracle_http::listener::Connections;
use coracle_http::places::{ConnectionLimits, ConnectionSlot, Rank};
use coracle_http::server::{self, Service};
use coracle_http::{Io, tls};
use futures::FutureExt;
use tokio::net::{TcpListener, TcpStream};

use crate::{Dashboard, routes};

const CONNECTIONS: ConnectionLimits = ConnectionLimits { handshakes: 64, callers: 256, members: 0 };
/// For the TLS handshake, and for each request's head.
const HEAD_TIMEOUT: Duration = Duration::from_secs(30);
/// The largest request head, in bytes. Browsers send the cookies of every other program on `localhost`.
const HEAD_MAX: usize = 128 << 10;

impl Dashboard {
    /// Serves until the future is dropped.
    pub async fn serve(self: Arc<Self>, socket: TcpListener) {
        let serve = |stream, peer: SocketAddr, slot| {
            let dashboard = self.clone();
            async move {
                if let Err(error) = dashboard.serve_connection(stream, slot).await {
                    tracing::debug!(%error, %peer, "connection to the dashboard failed");
                }
            }
            .boxed()
        };
        Connections::new(CONNECTIONS).accept(&socket, &serve).await;
    }

    async fn serve_connection(self: Arc<Self>, stream: TcpStream, slot: Arc<ConnectionSlot>) -> Result<(), BoxError> {
        stream.set_nodelay(true)?;
        let local = stream.local_addr()?.ip().to_canonical();
        let mut stream: Io = Box::new(stream);
        if let Some(own) = &self.certificate {
            let secured = tokio::time::timeout(HEAD_TIMEOUT, tls::accept(own.tls.clone(), stream)).await??;
            stream = secured;
        }
        slot.promote(Rank::Stranger);
        let service =
            Service::new(move |request| routes::respond(self.clone(), request.map(Body::new), local, slot.clone()));
        let mut options = server::http1_options(Some(HEAD_TIMEOUT));
        Ok(server::http1(options.max_buf_size(HEAD_MAX), stream, service).await?)
    }
}
