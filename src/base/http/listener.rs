//! The accept loop of a TCP port.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use crate::places::{ConnectionLimits, ConnectionSlot, ConnectionSlots};

/// Connections that are accepted before all other tasks have their turn. A thousand handshakes at once would keep the workers from
/// the election that the same loss calls for.
const ACCEPTS_IN_A_ROW: usize = 16;
/// Pause after `accept` failed for want of descriptors or memory.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Serves one connection. Its future is dropped when the slot is needed for another.
pub type Handler<'a> = dyn Fn(TcpStream, SocketAddr, Arc<ConnectionSlot>) -> BoxFuture<'static, ()> + Sync + 'a;

/// The open connections of a port, each in its own task. Dropping it closes them.
pub struct Connections {
    slots: Arc<ConnectionSlots>,
    tasks: JoinSet<()>,
}

impl Connections {
    pub fn new(limits: ConnectionLimits) -> Self {
        Self { slots: ConnectionSlots::new(limits), tasks: JoinSet::new() }
    }

    /// Accepts until the future is dropped, which leaves the connections open.
    pub fn accept<'a>(&'a mut self, socket: &'a TcpListener, serve: &'a Handler<'a>) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            for in_a_row in (0..ACCEPTS_IN_A_ROW).cycle() {
                if in_a_row == 0 {
                    tokio::task::yield_now().await;
                }
                while self.tasks.try_join_next().is_some() {}
                let Some((stream, address)) = next(socket).await else { continue };
                let slot = Arc::new(self.slots.enter(address.ip()));
                let served = serve(stream, address, slot.clone());
                self.tasks.spawn(async move {
                    tokio::select! {
                        biased;
                        () = when_woken(slot.evicted().cancelled()) => {
                            tracing::debug!(%address, "closed a connection to make room for another");
                        }
                        () = served => {}
                    }
                });
            }
        })
    }

    /// Closes the connections and waits for their tasks.
    pub async fn close(mut self) {
        self.tasks.shutdown().await;
    }
}

/// The next connection; `None`, after a pause, when accepting failed.
async fn next(socket: &TcpListener) -> Option<(TcpStream, SocketAddr)> {
    match socket.accept().await {
        Ok((stream, mut address)) => {
            // On a socket of both families an IPv4 peer has a mapped address.
            address.set_ip(address.ip().to_canonical());
            Some((stream, address))
        }
        Err(error) => {
            tracing::warn!(%error, "accepting a connection failed");
            tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            None
        }
    }
}

/// Polls `event` only after its own wake-ups. A connection's task is woken for every request, and what else it waits for takes a
/// lock at each poll.
pub async fn when_woken(event: impl Future<Output = ()>) {
    FuturesUnordered::from_iter([event]).next().await;
}
