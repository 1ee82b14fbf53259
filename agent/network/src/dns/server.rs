//! One query, from its bytes to those of the response.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use coracle_common::dns::wire;
use coracle_tasks::fair::{Lane, Turn};
use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::{Name, RecordType};
use parking_lot::RwLock;

use super::answer::{self, Resolution};
use super::clients::Clients;
use super::config::Config;
use super::index::Index;
use super::metrics;
use super::relay::{Relay, Request};
use super::search::{self, Search};

/// Queries that wait for upstream at once, at most half of them for one namespace; more are refused with `SERVFAIL`.
const RELAYED: usize = 1024;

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
    pub(super) clients: Arc<Clients>,
    relayed: Lane,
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
    work: Work,
    _permit: Turn,
}

/// What a query waits for.
enum Work {
    Relay(Request),
    Search(Search),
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
            clients: Arc::default(),
            relayed: Lane::new(RELAYED),
        }
    }

    pub(super) fn begin(&self, bytes: &[u8], peer: SocketAddr, tcp: bool) -> Progress {
        let received = Instant::now();
        let Some(query) = wire::read(bytes) else { return Progress::Done(wire::format_error(bytes)) };
        let (transport, limit) = if tcp { ("tcp", u16::MAX) } else { ("udp", wire::udp_limit(&query)) };
        let client = Client { peer, transport, query_size: bytes.len(), limit, received };
        let Some(mut resolution) = self.decide(&query) else { return Progress::Done(None) };
        if let Some(work) = self.upstream_work(&mut resolution) {
            if let Some(permit) = self.relayed.try_enter(self.clients.owner(peer.ip())) {
                return Progress::Waiting(Box::new(Waiting { client, resolution, work, _permit: permit }));
            }
            metrics::REJECTS.add(&[]);
            resolution.fail(ResponseCode::ServFail);
        }
        Progress::Done(client.response(resolution))
    }

    pub(super) async fn complete(&self, mut waiting: Box<Waiting>) -> Option<Vec<u8>> {
        let resolution = &mut waiting.resolution;
        match waiting.work {
            Work::Relay(request) => resolution.add_upstream(Box::pin(self.relay.query(&request)).await),
            Work::Search(search) => {
                if let Ok(Some(answers)) = tokio::time::timeout(search::TIMEOUT, Box::pin(search.answers(self))).await {
                    resolution.replace_denial(answers);
                }
            }
        }
        waiting.client.response(waiting.resolution)
    }

    /// Resolves a name for a [`Search`], which holds a permit.
    pub(super) async fn lookup(&self, name: &Name, kind: RecordType) -> Option<Message> {
        let mut query = Message::query();
        query.add_query(Query::query(name.clone(), kind));
        let mut resolution = self.decide(&query)?;
        if let Some(request) = self.uncached(&mut resolution) {
            resolution.add_upstream(Box::pin(self.relay.query(&request)).await);
        }
        Some(resolution.finish())
    }

    fn decide(&self, query: &Message) -> Option<Resolution> {
        answer::decide(query, &self.index.read(), &self.config.read(), self.ready.load(Ordering::Acquire))
    }

    /// Completes a resolution as far as this node can, and returns the rest.
    fn upstream_work(&self, resolution: &mut Resolution) -> Option<Work> {
        let domain = || self.index.read().domain();
        if let Some(question) = resolution.denied() {
            return Search::of(question, &domain(), &self.relay.host().conf).map(Work::Search);
        }
        let name = &resolution.request.as_ref()?.question.name;
        if search::is_expanded_cluster_name(name, &domain(), &self.relay.host().conf) {
            resolution.fail(ResponseCode::NXDomain);
            return None;
        }
        self.uncached(resolution).map(Work::Relay)
    }

    /// Takes the request of a resolution, unless the cache has its response.
    fn uncached(&self, resolution: &mut Resolution) -> Option<Request> {
        let request = resolution.request.take()?;
        let Some(cached) = self.relay.cached(&request) else { return Some(request) };
        resolution.plugin = "cache";
        resolution.add_upstream(Some(cached));
        None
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

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use coracle_tasks::fair::Owner;

    use super::*;
    use crate::dns::testing::{config, index, query};
    use crate::ipam::Attachment;

    #[tokio::test]
    async fn the_pods_of_a_namespace_share_512_forwarded_queries() {
        let shared = Shared::new(index(), Relay::new("/none".into(), Vec::new()));
        *shared.config.write() = config(&[]).0;
        let address = |host: u8| IpAddr::from([10, 42, 0, host]);
        let attach = |uid: &str, namespace: &str, host| {
            let pod = Attachment { namespace: namespace.into(), ips: vec![address(host)], ..Attachment::default() };
            shared.clients.set(uid, Some(&pod));
        };
        let bytes = query("example.org.", RecordType::A).to_vec().unwrap();
        let forward = |host| match shared.begin(&bytes, SocketAddr::new(address(host), 1024), false) {
            Progress::Waiting(waiting) => Some(waiting),
            Progress::Done(_) => None,
        };
        let mut held = Vec::new();
        for host in 2..20_u8 {
            attach(&host.to_string(), "busy", host);
            held.extend(std::iter::from_fn(|| forward(host)));
        }
        assert_eq!(held.len(), 512);

        attach("next", "quiet", 2);
        shared.clients.set("2", None);
        assert_eq!(shared.clients.owner(address(2)), Owner::new("quiet", ""));
        assert!(forward(2).is_some());
        shared.clients.set("3", None);
        assert!(forward(3).is_some());
    }
}
