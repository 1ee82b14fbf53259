//! Sockets of the responder: UDP and TCP.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use coracle_common::dns::wire;
use hickory_proto::op::ResponseCode;
use parking_lot::RwLock;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;

use super::answer::{self, Resolution};
use super::config::Config;
use super::index::Index;
use super::metrics;
use super::relay::{Relay, Request};

/// Queries that wait for upstream at once; more are refused with `SERVFAIL`.
const RELAYED: usize = 512;
/// Open TCP connections.
const CONNECTIONS: usize = 128;
/// A TCP connection without a query ends.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Pause after an address could not be bound or a socket failed.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// What every socket needs.
#[derive(Debug)]
pub struct Shared {
    /// All names.
    pub index: RwLock<Index>,
    /// The server blocks.
    pub config: RwLock<Config>,
    /// Whether the index was filled once.
    pub ready: AtomicBool,
    /// Everything else.
    pub relay: Relay,
    relayed: Arc<Semaphore>,
    connections: Arc<Semaphore>,
}

/// How far a query gets without waiting.
enum Progress {
    /// With the response, if there is to be one.
    Done(Option<Vec<u8>>),
    Waiting(Box<Waiting>),
}

/// A query that waits for upstream.
struct Waiting {
    client: Client,
    resolution: Resolution,
    request: Request,
    _permit: OwnedSemaphorePermit,
}

/// How a query arrived.
struct Client {
    peer: SocketAddr,
    transport: &'static str,
    query_size: usize,
    /// The largest response that it accepts.
    limit: u16,
    received: Instant,
}

impl Shared {
    /// Over an index that is not filled yet.
    pub fn new(index: Index, relay: Relay) -> Self {
        Self {
            index: RwLock::new(index),
            config: RwLock::default(),
            ready: AtomicBool::new(false),
            relay,
            relayed: Arc::new(Semaphore::new(RELAYED)),
            connections: Arc::new(Semaphore::new(CONNECTIONS)),
        }
    }

    fn begin(&self, bytes: &[u8], peer: SocketAddr, tcp: bool) -> Progress {
        let received = Instant::now();
        let Some(query) = wire::read(bytes) else { return Progress::Done(wire::format_error(bytes)) };
        let (transport, limit) = if tcp { ("tcp", u16::MAX) } else { ("udp", wire::udp_limit(&query)) };
        let client = Client { peer, transport, query_size: bytes.len(), limit, received };
        let decided =
            answer::decide(&query, &self.index.read(), &self.config.read(), self.ready.load(Ordering::Acquire));
        let Some(mut resolution) = decided else { return Progress::Done(None) };
        if let Some(request) = resolution.request.take() {
            if let Some(cached) = self.relay.cached(&request) {
                resolution.plugin = "cache";
                resolution.add_upstream(Some(cached));
            } else if let Ok(permit) = self.relayed.clone().try_acquire_owned() {
                return Progress::Waiting(Box::new(Waiting { client, resolution, request, _permit: permit }));
            } else {
                metrics::REJECTS.add(&[]);
                resolution.fail(ResponseCode::ServFail);
            }
        }
        Progress::Done(client.response(resolution))
    }

    async fn complete(&self, mut waiting: Box<Waiting>) -> Option<Vec<u8>> {
        waiting.resolution.add_upstream(Box::pin(self.relay.query(&waiting.request)).await);
        waiting.client.response(waiting.resolution)
    }
}

impl Client {
    fn response(&self, resolution: Resolution) -> Option<Vec<u8>> {
        let Self { peer, transport, .. } = *self;
        let (zone, plugin, log) = (resolution.zone.clone(), resolution.plugin, resolution.log);
        let response = &resolution.finish();
        let bytes = wire::encode(response, self.limit)?;
        let (sizes, took) = ((self.query_size, bytes.len()), self.received.elapsed());
        metrics::count(&metrics::Served { response, zone: &zone, plugin, transport, peer, sizes, took });
        if log && let Some(question) = response.queries.first() {
            let (name, rcode) =
                (question.name.to_ascii(), coracle_common::dns::wire::code_label(response.metadata.response_code));
            tracing::info!(client = %peer, name, r#type = %question.query_type, transport, rcode, ?took, "DNS query");
        }
        Some(bytes)
    }
}

/// Serves one address until shutdown. A failure is retried, so that an address that comes later is found.
pub async fn serve(shared: Arc<Shared>, address: SocketAddr, shutdown: CancellationToken) {
    let datagrams = repeat("udp", address, shutdown.clone(), || datagrams(shared.clone(), address));
    let streams = repeat("tcp", address, shutdown, || streams(shared.clone(), address));
    tokio::join!(datagrams, streams);
}

async fn repeat<F: Future<Output = io::Result<()>>>(
    transport: &'static str,
    address: SocketAddr,
    shutdown: CancellationToken,
    mut run: impl FnMut() -> F,
) {
    let mut logged = false;
    loop {
        let result = tokio::select! {
            () = shutdown.cancelled() => return,
            result = run() => result,
        };
        if let Err(error) = result
            && !std::mem::replace(&mut logged, true)
        {
            tracing::warn!(transport, %address, %error, "cannot serve DNS; retrying");
        }
        tokio::select! {
            () = shutdown.cancelled() => return,
            () = tokio::time::sleep(RETRY_DELAY) => {}
        }
    }
}

async fn datagrams(shared: Arc<Shared>, address: SocketAddr) -> io::Result<()> {
    let socket = Arc::new(UdpSocket::bind(address).await?);
    let mut buffer = vec![0; usize::from(wire::MAX_DATAGRAM)];
    loop {
        let (length, peer) = match socket.recv_from(&mut buffer).await {
            Ok(received) => received,
            // An earlier response met a closed port.
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => continue,
            Err(error) => return Err(error),
        };
        match shared.begin(&buffer[..length], peer, false) {
            Progress::Done(None) => {}
            // A full send buffer loses the response, as the network may; the client retries.
            Progress::Done(Some(bytes)) => drop(socket.try_send_to(&bytes, peer)),
            Progress::Waiting(waiting) => {
                let (shared, socket) = (shared.clone(), socket.clone());
                tokio::spawn(async move {
                    if let Some(bytes) = shared.complete(waiting).await {
                        let _ = socket.send_to(&bytes, peer).await;
                    }
                });
            }
        }
    }
}

async fn streams(shared: Arc<Shared>, address: SocketAddr) -> io::Result<()> {
    let listener = TcpListener::bind(address).await?;
    loop {
        let Ok(permit) = shared.connections.clone().acquire_owned().await else { return Ok(()) };
        let (stream, peer) = listener.accept().await?;
        let shared = shared.clone();
        tokio::spawn(async move {
            // A client that goes away or sends nonsense ends its own connection only.
            let _ = connection(&shared, stream, peer).await;
            drop(permit);
        });
    }
}

async fn connection(shared: &Shared, mut stream: TcpStream, peer: SocketAddr) -> io::Result<()> {
    // The second of two pipelined responses must not wait for the acknowledgement of the first.
    stream.set_nodelay(true)?;
    loop {
        let length = tokio::time::timeout(IDLE_TIMEOUT, stream.read_u16()).await??;
        let mut bytes = vec![0; usize::from(length)];
        tokio::time::timeout(IDLE_TIMEOUT, stream.read_exact(&mut bytes)).await??;
        let response = match shared.begin(&bytes, peer, true) {
            Progress::Done(response) => response,
            Progress::Waiting(waiting) => shared.complete(waiting).await,
        };
        let Some(response) = response else { return Ok(()) };
        tokio::time::timeout(IDLE_TIMEOUT, stream.write_all(&wire::framed(&response)?)).await??;
    }
}
