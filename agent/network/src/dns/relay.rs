//! Queries for names outside the cluster: the cache, then upstream servers in turn.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use coracle_common::dns::resolv_conf::ResolvConf;
use coracle_common::dns::wire;
use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::RecordType;
use parking_lot::Mutex;
use tokio::sync::OnceCell;

use super::cache::{Cache, Key, Lifetimes};
use super::exchange::{Response, exchange};
use super::upstream::{Forward, Server, Servers};
use super::{PORT, metrics};

/// How long all servers together may take, as in CoreDNS.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Rounds over the servers that do not respond.
const ROUNDS: usize = 2;
/// How often the host's file is read at most.
const RELOAD_INTERVAL: Duration = Duration::from_secs(5);
/// Least time between two warnings about failed exchanges.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// A question for upstream.
#[derive(Debug, Clone)]
pub struct Request {
    /// Where it goes.
    pub forward: Arc<Forward>,
    /// The question.
    pub question: Query,
    /// The DO bit.
    pub dnssec_ok: bool,
    /// The CD bit.
    pub checking_disabled: bool,
    /// `None` when the server block has no cache.
    pub cache: Option<Lifetimes>,
}

impl Request {
    fn key(&self) -> Key {
        let flags = (self.dnssec_ok, self.checking_disabled);
        Key { forward: self.forward.id, question: self.question.clone(), flags }
    }

    fn message(&self) -> Message {
        let mut query = Message::query();
        query.add_query(self.question.clone());
        query.metadata.recursion_desired = true;
        // The response is shared with clients that may want the bit.
        query.metadata.authentic_data = true;
        query.metadata.checking_disabled = self.checking_disabled;
        query.edns = Some(wire::edns(self.dnssec_ok));
        query
    }
}

/// Sends requests upstream.
#[derive(Debug)]
pub struct Relay {
    file: PathBuf,
    /// Addresses of the responder itself, which the host's file may name.
    own: Vec<IpAddr>,
    host: Mutex<Option<Arc<Host>>>,
    cache: Mutex<Cache>,
    /// Equal requests share one exchange. This also ends a forwarding loop: a query that comes back waits for itself until the
    /// timeout and is not sent again.
    pending: Mutex<HashMap<Key, Arc<OnceCell<Option<Message>>>>>,
    warned: Mutex<Option<Instant>>,
}

/// Removes an exchange from the pending ones when a request for it ends or is cancelled.
struct Pending<'a> {
    relay: &'a Relay,
    key: Key,
    response: Arc<OnceCell<Option<Message>>>,
}

impl Drop for Pending<'_> {
    fn drop(&mut self) {
        let mut pending = self.relay.pending.lock();
        if pending.get(&self.key).is_some_and(|response| Arc::ptr_eq(response, &self.response)) {
            pending.remove(&self.key);
        }
    }
}

/// The host's file, as it was last read.
#[derive(Debug)]
pub(super) struct Host {
    /// Its search domains are those that pods inherit.
    pub conf: ResolvConf,
    servers: Vec<Arc<Server>>,
    read: Instant,
}

impl Relay {
    /// `file` is the host's resolv.conf, whose changes are followed.
    pub fn new(file: PathBuf, own: Vec<IpAddr>) -> Self {
        let (host, cache, pending, warned) = Default::default();
        Self { file, own, host, cache, pending, warned }
    }

    /// The response from the cache.
    pub fn cached(&self, request: &Request) -> Option<Message> {
        request.cache?;
        let found = self.cache.lock().get(&request.key(), Instant::now());
        metrics::count_cache(found.as_ref().map(|(_, denial)| *denial));
        found.map(|(message, _)| message)
    }

    /// The numbers of cached responses with data, and of denials.
    pub fn cache_counts(&self) -> (usize, usize) {
        self.cache.lock().counts(Instant::now())
    }

    /// The response from upstream; `None` when no server responds.
    pub async fn query(&self, request: &Request) -> Option<Message> {
        let key = request.key();
        let response = self.pending.lock().entry(key.clone()).or_default().clone();
        let pending = Pending { relay: self, key, response };
        let fetch = || async {
            let response = self.try_servers(request).await?;
            Some(match request.cache {
                Some(lifetimes) => self.cache.lock().insert(request.key(), response, lifetimes, Instant::now()),
                None => response.message,
            })
        };
        pending.response.get_or_init(fetch).await.clone()
    }

    async fn try_servers(&self, request: &Request) -> Option<Response> {
        let forward = &request.forward;
        let mut servers = match &forward.servers {
            Servers::Listed(servers) => servers.clone(),
            Servers::Host | Servers::Own => self.host().servers.clone(),
        };
        forward.order(&mut servers);
        // A check is a query for the root: one that comes back through a loop must not cause the next.
        let checks = servers.len() > 1 && !request.question.name.is_root();
        servers.iter().filter(|server| checks && server.is_down()).for_each(|server| server.check(forward.tcp));
        if servers.iter().all(|server| server.is_down()) {
            metrics::ALL_DOWN.add(&[]);
        }
        let (deadline, mut rejection) = (tokio::time::Instant::now() + TIMEOUT, None);
        for (attempt, server) in std::iter::repeat_n(&servers, ROUNDS).flatten().enumerate() {
            // Another healthy server may know better, but a rejection does not wait for one that is down.
            if rejection.is_some() && (attempt >= servers.len() || server.is_down()) {
                break;
            }
            let (started, exchange) = (Instant::now(), exchange(server.address, request.message(), forward.tcp));
            let Ok(result) = tokio::time::timeout_at(deadline, exchange).await else { break };
            server.set_down(result.is_err());
            match result {
                Ok(response) => {
                    let code = response.message.metadata.response_code;
                    metrics::count_exchange(server.address, code, started.elapsed());
                    if !matches!(code, ResponseCode::ServFail | ResponseCode::Refused) {
                        return Some(response);
                    }
                    rejection = Some(response);
                }
                Err(error) => {
                    self.warn(server.address, &error);
                    if checks {
                        server.check(forward.tcp);
                    }
                }
            }
        }
        rejection
    }

    fn warn(&self, server: SocketAddr, error: &std::io::Error) {
        let mut warned = self.warned.lock();
        if warned.is_none_or(|warned| warned.elapsed() >= WARNING_INTERVAL) {
            *warned = Some(Instant::now());
            tracing::warn!(%server, %error, "upstream DNS server failed");
        }
    }

    pub(super) fn host(&self) -> Arc<Host> {
        let mut last = self.host.lock();
        if let Some(host) = last.as_ref().filter(|host| host.read.elapsed() < RELOAD_INTERVAL) {
            return host.clone();
        }
        let mut conf = ResolvConf::read(&self.file);
        // Pods inherit neither `domain` nor the domain of the host's name.
        let text = std::fs::read(&self.file).unwrap_or_default();
        let text = String::from_utf8_lossy(&text);
        let line = text.lines().rfind(|line| line.split_whitespace().next() == Some("search"));
        conf.search = ResolvConf::parse(line.unwrap_or_default(), "").search;
        let addresses = conf.servers.iter().copied().filter(|it| !self.own.contains(&it.ip()));
        // A server that stays keeps its health.
        let known = |address| last.as_ref()?.servers.iter().find(|server| server.address == address).cloned();
        let servers = addresses.map(|address| known(address).unwrap_or_else(|| Server::new(address))).collect();
        last.insert(Arc::new(Host { conf, servers, read: Instant::now() })).clone()
    }
}

/// Checks that the cluster's responder at `server` knows the API's Service.
///
/// # Errors
/// What it responds instead, in words.
pub async fn check(server: IpAddr, domain: &str) -> Result<(), String> {
    let name =
        wire::name(&format!("kubernetes.default.svc.{domain}")).ok_or("the cluster domain is not a valid name")?;
    let mut query = Message::query();
    query.add_query(Query::query(name, RecordType::A));
    let response = exchange(SocketAddr::new(server, PORT), query, false).await.map_err(|error| error.to_string())?;
    match response.message.metadata.response_code {
        ResponseCode::NoError => Ok(()),
        code => Err(code.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::super::testing::{FakeServer, config, eventually, query, record, with_address};
    use super::*;

    fn relay() -> Relay {
        Relay::new("/dev/null".into(), Vec::new())
    }

    /// Makes requests that go to these servers in turn.
    fn requests(servers: &[&FakeServer], options: &str) -> impl Fn(&str) -> Request + use<> {
        let addresses: Vec<String> = servers.iter().map(|server| server.address.to_string()).collect();
        let text = format!("forward . {} {{\n policy sequential\n {options}\n}}", addresses.join(" "));
        let (config, _) = config(&[("a.override", &text)]);
        let (_, block) = config.block(&hickory_proto::rr::Name::root());
        let (forward, cache) = (block.forwards[0].clone(), block.cache);
        move |name| {
            let question = query(name, RecordType::A).queries.remove(0);
            Request { forward: forward.clone(), question, dnssec_ok: false, checking_disabled: false, cache }
        }
    }

    async fn first_address(relay: &Relay, request: Request) -> String {
        relay.query(&request).await.unwrap().answers[0].data.to_string()
    }

    #[tokio::test]
    async fn a_dead_server_is_passed_over_until_a_health_check_succeeds() {
        let alive = Arc::new(std::sync::atomic::AtomicBool::new(false));
        let switch = alive.clone();
        let first = FakeServer::start(move |query, _| {
            switch.load(std::sync::atomic::Ordering::Relaxed).then(|| with_address(query, "192.0.2.1"))
        });
        let second = FakeServer::start(|query, _| Some(with_address(query, "192.0.2.2")));
        let (relay, request) = (relay(), requests(&[&first, &second], ""));
        for name in ["a.test.", "b.test.", "c.test."] {
            assert_eq!(first_address(&relay, request(name)).await, "192.0.2.2");
        }
        assert_eq!(first.names().into_iter().filter(|name| name != ".").collect::<Vec<_>>(), ["a.test."]);
        alive.store(true, std::sync::atomic::Ordering::Relaxed);
        eventually(async || first_address(&relay, request("d.test.")).await == "192.0.2.1").await;
    }

    #[tokio::test]
    async fn a_rejection_is_returned_only_if_no_other_server_knows_better() {
        let refusing = FakeServer::start(|query, _| Some(wire::response(query, ResponseCode::Refused)));
        let good = FakeServer::start(|query, _| Some(with_address(query, "192.0.2.2")));
        assert_eq!(first_address(&relay(), requests(&[&refusing, &good], "")("a.test.")).await, "192.0.2.2");
        let response = relay().query(&requests(&[&refusing], "")("b.test.")).await.unwrap();
        assert_eq!(response.metadata.response_code, ResponseCode::Refused);
        assert_eq!(refusing.names(), ["a.test.", "b.test."]);
    }

    #[tokio::test]
    async fn truncation_leads_to_tcp_and_formerr_to_a_query_without_edns() {
        let server = FakeServer::start(|query, tcp| {
            if query.edns.is_some() {
                let mut rejection = wire::response(query, ResponseCode::FormErr);
                (rejection.edns, rejection.queries) = (None, Vec::new());
                return Some(rejection);
            }
            let mut response = wire::response(query, ResponseCode::NoError);
            response.metadata.truncation = !tcp;
            response.add_answers((0..200).filter(|_| tcp).map(|n| record(&format!("a.test. 9 A 192.0.2.{n}"))));
            Some(response)
        });
        assert_eq!(relay().query(&requests(&[&server], "")("a.test.")).await.unwrap().answers.len(), 200);
        let only_tcp = FakeServer::start(|query, tcp| tcp.then(|| with_address(query, "192.0.2.3")));
        assert_eq!(first_address(&relay(), requests(&[&only_tcp], "force_tcp")("a.test.")).await, "192.0.2.3");
    }

    #[tokio::test]
    async fn equal_requests_share_one_exchange_and_then_the_cache() {
        let server = FakeServer::start(|query, _| {
            let flags = (wire::dnssec_ok(query), query.metadata.checking_disabled);
            Some(with_address(query, if flags == (true, true) { "192.0.2.11" } else { "192.0.2.1" }))
        });
        let (relay, request) = (relay(), requests(&[&server], ""));
        let (lower, upper) = (request("a.test."), request("A.TEST."));
        assert!(relay.cached(&lower).is_none());
        let (one, other) = tokio::join!(relay.query(&lower), relay.query(&upper));
        assert!(one.is_some() && one == other && relay.cached(&upper).is_some());
        assert_eq!(server.names(), ["a.test."]);
        let validating = Request { dnssec_ok: true, checking_disabled: true, ..lower };
        assert!(relay.cached(&validating).is_none());
        assert_eq!(first_address(&relay, validating).await, "192.0.2.11");
        assert!(relay.pending.lock().is_empty());
    }

    #[tokio::test]
    async fn a_cancelled_request_leaves_no_exchange_pending() {
        let server = FakeServer::start(|_, _| None);
        let (relay, request) = (relay(), requests(&[&server], "")("a.test."));
        let mut query = Box::pin(relay.query(&request));
        assert!(futures::FutureExt::now_or_never(&mut query).is_none());
        assert_eq!(relay.pending.lock().len(), 1);
        drop(query);
        assert!(relay.pending.lock().is_empty());
    }

    #[test]
    fn the_responder_is_not_its_own_upstream() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "nameserver 10.43.0.10\nnameserver 192.0.2.53\n").unwrap();
        let servers = Relay::new(file.path().to_owned(), vec!["10.43.0.10".parse().unwrap()]).host().servers.clone();
        assert_eq!(servers.iter().map(|server| server.address.to_string()).collect::<Vec<_>>(), ["192.0.2.53:53"]);
    }
}
