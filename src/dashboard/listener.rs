//! Connections of browsers.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::body::{Body, BoxError};
use coracle_apiserver::transport::listener::accept;
use coracle_http::places::{ConnectionLimits, ConnectionSlot, ConnectionSlots, Rank};
use coracle_webhook::Stream;
use http::Request;
use hyper::body::Incoming;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::{TcpListener, TcpStream};

use crate::{Dashboard, routes};

/// With their connections to the cluster they stay below the usual limit of 1024 open files.
const CONNECTIONS: ConnectionLimits = ConnectionLimits { handshakes: 64, callers: 256, members: 0 };
/// For the TLS handshake, and for each request's head.
const HEAD_TIMEOUT: Duration = Duration::from_secs(30);
/// The largest request head, in bytes. Browsers send the cookies of every other program on `localhost`.
const HEAD_MAX: usize = 128 << 10;

impl Dashboard {
    /// Serves until the future is dropped.
    pub async fn serve(self: Arc<Self>, socket: TcpListener) {
        let slots = ConnectionSlots::new(CONNECTIONS);
        loop {
            let Some((stream, peer)) = accept(&socket).await else { continue };
            let (dashboard, slot) = (self.clone(), Arc::new(slots.enter(peer.ip())));
            tokio::spawn(async move {
                let served = Box::pin(dashboard.serve_connection(stream, slot.clone()));
                if let Some(Err(error)) = slot.evicted().run_until_cancelled(served).await {
                    tracing::debug!(%error, %peer, "connection to the dashboard failed");
                }
            });
        }
    }

    async fn serve_connection(self: Arc<Self>, stream: TcpStream, slot: Arc<ConnectionSlot>) -> Result<(), BoxError> {
        stream.set_nodelay(true)?;
        let local = stream.local_addr()?.ip().to_canonical();
        let stream: Box<dyn Stream> = match &self.certificate {
            Some(own) => Box::new(tokio::time::timeout(HEAD_TIMEOUT, own.acceptor.accept(stream)).await??),
            None => Box::new(stream),
        };
        slot.promote(Rank::Stranger);
        let service = hyper::service::service_fn(move |request: Request<Incoming>| {
            let (dashboard, slot) = (self.clone(), slot.clone());
            async move { Ok::<_, Infallible>(routes::respond(dashboard, request.map(Body::new), local, slot).await) }
        });
        let mut builder = hyper::server::conn::http1::Builder::new();
        builder.timer(TokioTimer::new()).header_read_timeout(HEAD_TIMEOUT).max_buf_size(HEAD_MAX);
        Ok(builder.serve_connection(TokioIo::new(stream), service).with_upgrades().await?)
    }
}
