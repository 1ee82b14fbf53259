//! One query, from its bytes to those of the response.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use coracle_common::dns::wire;
use hickory_proto::op::ResponseCode;
use parking_lot::RwLock;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::answer::{self, Resolution};
use super::config::Config;
use super::index::Index;
use super::metrics;
use super::relay::{Relay, Request};

/// Queries that wait for upstream at once; more are refused with `SERVFAIL`.
const RELAYED: usize = 512;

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
}

/// How far a query gets without waiting.
pub(super) enum Progress {
    /// With the response, if there is to be one.
    Done(Option<Vec<u8>>),
    Waiting(Box<Waiting>),
}

/// A query that waits for upstream.
pub(super) struct Waiting {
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
        }
    }

    pub(super) fn begin(&self, bytes: &[u8], peer: SocketAddr, tcp: bool) -> Progress {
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

    pub(super) async fn complete(&self, mut waiting: Box<Waiting>) -> Option<Vec<u8>> {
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
