//! The offers that other servers keep open to this one.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use coracle_apiserver::transport::protocols::Handler;
use coracle_http::Io;
use coracle_http::progress::Progress;
use futures::FutureExt;
use parking_lot::Mutex;
use tokio::io::{ReadHalf, WriteHalf};
use tokio::sync::{mpsc, oneshot, watch};

use super::wire::{self, HEARTBEAT, HEARTBEAT_INTERVAL, Hello};
use crate::cluster::Cluster;
use crate::peers::Destination;

/// The offers of one server. It has several only while lost connections time out.
const MAX_OFFERS: usize = 4;
/// The callbacks that may be awaited on one offer.
const MAX_PENDING: usize = 64;

/// The open offers, oldest first.
#[derive(Default)]
pub(crate) struct Offers(watch::Sender<Vec<Arc<Offer>>>);

struct Offer {
    /// The ID in the dialler's certificate.
    id: u64,
    /// It distinguishes a member from a copy of its disk, as it does in a direct dial.
    address: SocketAddr,
    progress: Progress,
    tickets: mpsc::Sender<u64>,
    pending: Mutex<BTreeMap<u64, oneshot::Sender<(Io, Progress)>>>,
}

/// Lists an offer until it is dropped.
struct Registration<'a>(&'a Offers, Arc<Offer>);

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        self.0.0.send_modify(|offers| offers.retain(|offer| !Arc::ptr_eq(offer, &self.1)));
    }
}

impl std::fmt::Debug for Offers {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.0.borrow().iter().map(|offer| offer.id)).finish()
    }
}

impl Offers {
    pub fn has(&self, id: u64) -> bool {
        self.0.borrow().iter().any(|offer| offer.id == id)
    }

    fn newest(&self, to: Destination) -> Option<Arc<Offer>> {
        self.0.borrow().iter().rfind(|offer| to.is(offer.id, offer.address)).cloned()
    }

    /// Returns when the destination has an offer.
    pub async fn wait_for(&self, to: Destination) {
        let mut changes = self.0.subscribe();
        while self.newest(to).is_none() && changes.changed().await.is_ok() {}
    }

    /// A stream to the destination's listener, on which the caller must begin TLS. It fails at once without an offer.
    pub async fn request_callback(&self, to: Destination) -> io::Result<(Io, Progress)> {
        let offer = self.newest(to).ok_or(io::ErrorKind::NotConnected)?;
        let callback = offer.request()?;
        let arrival = async {
            tokio::select! {
                Ok(stream) = callback => Ok(stream),
                () = offer.tickets.closed() => Err(io::Error::from(io::ErrorKind::ConnectionAborted)),
            }
        };
        wire::in_time(&offer.progress, arrival).await
    }

    /// Takes a connection of the server `id`.
    async fn accept(&self, id: u64, mut stream: Io, progress: Progress) -> io::Result<()> {
        match Hello::receive(&mut stream, &progress).await? {
            Hello::Offer { address } => self.serve(id, address, stream, progress).await,
            Hello::Callback { ticket } => {
                let waiter = self.take_waiter(id, ticket).ok_or(io::ErrorKind::NotFound)?;
                // A direct connection may have been faster.
                let _ = waiter.send((stream, progress));
                Ok(())
            }
        }
    }

    fn take_waiter(&self, id: u64, ticket: u64) -> Option<oneshot::Sender<(Io, Progress)>> {
        self.0.borrow().iter().filter(|offer| offer.id == id).find_map(|offer| offer.pending.lock().remove(&ticket))
    }

    async fn serve(&self, id: u64, address: SocketAddr, stream: Io, progress: Progress) -> io::Result<()> {
        if self.0.borrow().iter().filter(|offer| offer.id == id).count() >= MAX_OFFERS {
            return Err(io::Error::other("the server has too many offers"));
        }
        let (tickets, requested) = mpsc::channel(MAX_PENDING);
        let offer = Arc::new(Offer { id, address, progress: progress.clone(), tickets, pending: Mutex::default() });
        self.0.send_modify(|offers| offers.push(offer.clone()));
        let _registration = Registration(self, offer);
        let (reader, writer) = tokio::io::split(stream);
        tokio::select! {
            ended = send_tickets(writer, requested) => ended,
            ended = receive_heartbeats(reader, &progress) => ended,
        }
    }
}

impl Offer {
    fn request(&self) -> io::Result<oneshot::Receiver<(Io, Progress)>> {
        let ticket = rand::random_range(HEARTBEAT + 1..u64::MAX);
        let mut pending = self.pending.lock();
        pending.retain(|_, waiter| !waiter.is_closed());
        if pending.len() >= MAX_PENDING {
            return Err(io::Error::other("too many callbacks are pending"));
        }
        self.tickets.try_send(ticket).map_err(io::Error::other)?;
        let (waiter, callback) = oneshot::channel();
        pending.insert(ticket, waiter);
        Ok(callback)
    }
}

/// The handler of the protocol. It also accepts servers that it does not know: this one may have missed their join, and a
/// server that was reset must examine its former peers.
pub(crate) fn handler(cluster: Cluster) -> Handler {
    Arc::new(move |stream, progress, identity, address| {
        let cluster = cluster.clone();
        async move {
            let Some(id) = identity.server_id() else { return };
            if id == cluster.node.id() || cluster.is_removed(id).unwrap_or(true) {
                return;
            }
            if let Err(error) = cluster.peers.offers.accept(id, stream, progress).await {
                tracing::debug!(%error, %address, "a connection for callbacks has ended");
            }
        }
        .boxed()
    })
}

/// The first heartbeat confirms the offer.
async fn send_tickets(mut writer: WriteHalf<Io>, mut requested: mpsc::Receiver<u64>) -> io::Result<()> {
    let mut next = Some(HEARTBEAT);
    while let Some(number) = next {
        wire::send(&mut writer, number).await?;
        next = tokio::time::timeout(HEARTBEAT_INTERVAL, requested.recv()).await.unwrap_or(Some(HEARTBEAT));
    }
    Ok(())
}

async fn receive_heartbeats(mut reader: ReadHalf<Io>, progress: &Progress) -> io::Result<()> {
    loop {
        wire::receive(&mut reader, progress).await?;
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::DuplexStream;

    use super::*;

    fn destination(id: u64, port: u16) -> Destination {
        Destination { id: Some(id), address: SocketAddr::from(([192, 168, 1, 10], port)) }
    }

    async fn dial(offers: &Arc<Offers>, id: u64, hello: Hello) -> DuplexStream {
        let (mut near, far) = tokio::io::duplex(1024);
        hello.send(&mut near).await.unwrap();
        let offers = offers.clone();
        tokio::spawn(async move { offers.accept(id, Box::new(far), Progress::default()).await });
        near
    }

    async fn next(stream: &mut DuplexStream) -> io::Result<u64> {
        wire::receive(stream, &Progress::default()).await
    }

    async fn offer_of_server_1() -> (Arc<Offers>, DuplexStream) {
        let offers = Arc::new(Offers::default());
        let mut offer = dial(&offers, 1, Hello::Offer { address: destination(1, 1).address }).await;
        assert_eq!(next(&mut offer).await.unwrap(), HEARTBEAT);
        (offers, offer)
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_requested_server_can_call_back() {
        let (offers, mut offer) = offer_of_server_1().await;
        let respond = async {
            let ticket = next(&mut offer).await.unwrap();
            let mut other = dial(&offers, 2, Hello::Callback { ticket }).await;
            assert_eq!(next(&mut other).await.unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
            dial(&offers, 1, Hello::Callback { ticket }).await
        };
        let (requested, mut callback) = tokio::join!(offers.request_callback(destination(1, 1)), respond);
        wire::send(&mut requested.unwrap().0, 7).await.unwrap();
        assert_eq!(next(&mut callback).await.unwrap(), 7);
    }

    #[tokio::test(start_paused = true)]
    async fn an_offer_stands_for_one_id_at_one_address() {
        let (offers, _offer) = offer_of_server_1().await;
        assert!(offers.newest(destination(2, 1)).is_none());
        assert!(offers.newest(destination(1, 2)).is_none());
        assert!(offers.newest(Destination::any(destination(1, 1).address)).is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_offer_ends_with_its_requests() {
        let (offers, _offer) = offer_of_server_1().await;
        tokio::time::sleep(HEARTBEAT_INTERVAL).await;
        let error = offers.request_callback(destination(1, 1)).await.err().unwrap();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionAborted);
        assert!(!offers.has(1));
    }
}
