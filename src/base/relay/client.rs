//! A node's part: its connections to hubs, and the route to each peer.
//!
//! Only datagrams and invitations open connections. Without them there is neither a connection nor a timer.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::client::Backoff;
use coracle_apimachinery::ordering::Order;
use coracle_http::Io;
use coracle_http::progress::Progress;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::connection::{Connection, IDLE_TIMEOUT};
use crate::metrics::CLIENT;
use crate::search::{SEARCH_PERIOD, Search};
use crate::transport::{Channel, Relay, Route, Transport};
use crate::wire::Frame;

/// How often searches advance.
const SEARCH_INTERVAL: Duration = Duration::from_millis(100);
/// The delays after a server could not be reached, or has refused the connection.
const REDIAL: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(4));
/// An invitation that arrives this soon after a connection was opened may have crossed it.
const CROSSING_PERIOD: Duration = Duration::from_secs(2);
/// A route follows the peer to another server when nothing has come from the peer for this long. The node with the greater name
/// waits twice as long, so that the two do not swap their servers.
const FOLLOW_DELAY: Duration = Duration::from_millis(400);

/// How a node reaches the hubs.
pub trait Connector: Send + Sync {
    /// The addresses of the servers, in an order that is the same on all nodes.
    fn servers(&self) -> Vec<String>;

    /// The address of the server in this process.
    fn own_server(&self) -> Option<String>;

    /// An authenticated connection to a server's hub. The attempt has a deadline.
    fn connect<'a>(&'a self, server: &'a str) -> BoxFuture<'a, Option<(Io, Progress)>>;
}

/// The [`Transport`] of a node. It works while [`Client::run`] does.
pub struct Client {
    node: String,
    connector: Box<dyn Connector>,
    state: Mutex<State>,
    changed: Notify,
}

#[derive(Default)]
struct State {
    peers: BTreeMap<String, Peer>,
    /// The connections by server, including those that are being opened.
    sessions: BTreeMap<String, Session>,
    failures: BTreeMap<String, Failure>,
    /// Whether the latest hub that responded has the switch off.
    is_disabled: bool,
}

struct Peer {
    path: Path,
    sent: Option<Instant>,
    /// When the path was chosen, or last carried a datagram from the peer.
    confirmed: Instant,
}

enum Path {
    Searching(Search),
    /// The server has a session.
    Through(String),
}

struct Session {
    connection: Arc<Connection>,
    has_task: bool,
    welcomed: Option<Instant>,
    /// The name of the server's own node.
    server_node: String,
    observed: Option<IpAddr>,
}

struct Failure {
    redial: Backoff,
    until: Instant,
}

/// The task of a session. Dropping it ends the session.
struct Worker {
    client: Arc<Client>,
    relay: Relay,
    server: String,
    connection: Arc<Connection>,
    is_on_server: bool,
}

impl Client {
    /// The client of the node with this name.
    pub fn new(node: String, connector: Box<dyn Connector>) -> Arc<Self> {
        Arc::new(Self { node, connector, state: Mutex::default(), changed: Notify::new() })
    }

    /// The address of the server in this process.
    pub fn own_server(&self) -> Option<String> {
        self.connector.own_server()
    }

    /// Connects to a server that has datagrams for this node.
    pub fn accept_invitation(&self, server: &str) {
        let mut state = self.state.lock();
        let welcomed = state.sessions.get(server).and_then(|session| session.welcomed);
        if welcomed.is_some_and(|at| at.elapsed() > CROSSING_PERIOD) {
            // The hub has lost the connection.
            state.end_session(server);
        }
        state.sessions.entry(server.to_owned()).or_insert_with(Session::new);
        self.changed.notify_one();
    }

    /// Delivers datagrams to `relay`. Dropping the future closes all connections, and another one may follow it.
    pub fn run(self: Arc<Self>, relay: Relay) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut tasks = JoinSet::new();
            loop {
                let own = self.own_server();
                let pause = self.state.lock().step(self.connector.servers(), own.as_ref());
                let new = self.state.lock().take_new_sessions();
                for (server, connection) in new {
                    let is_on_server = own.is_some();
                    let worker =
                        Worker { client: self.clone(), relay: relay.clone(), server, connection, is_on_server };
                    tasks.spawn(coracle_tasks::boxed(worker.run()));
                }
                tokio::select! {
                    () = self.changed.notified() => {}
                    () = sleep(pause.unwrap_or_default()), if pause.is_some() => {}
                    Some(ended) = tasks.join_next() => {
                        if let Some(panic) = ended.err().and_then(|error| error.try_into_panic().ok()) {
                            std::panic::resume_unwind(panic);
                        }
                    }
                }
            }
        })
    }
}

impl Transport for Client {
    fn send(&self, node: &str, channel: Channel, payload: &[u8]) {
        let now = Instant::now();
        let state = &mut *self.state.lock();
        let peer = match state.peers.get_mut(node) {
            Some(peer) => peer,
            None => state.peers.entry(node.to_owned()).or_insert_with(Peer::new),
        };
        let was_wanted = peer.has_sent_within(SEARCH_PERIOD, now);
        peer.sent = Some(now);
        match &mut peer.path {
            Path::Through(server) => {
                if let Some(session) = state.sessions.get(server.as_str()) {
                    session.connection.send(Frame::Datagram { node, channel: channel as u8, payload });
                }
            }
            Path::Searching(search) => {
                search.hold(channel as u8, payload, now);
                if !was_wanted {
                    self.changed.notify_one();
                }
            }
        }
    }

    fn route(&self, node: &str) -> Route {
        let state = self.state.lock();
        match state.peers.get(node).map(|peer| &peer.path) {
            None => Route::Unused,
            Some(Path::Through(server)) => Route::Through(server.clone()),
            Some(Path::Searching(_)) if state.is_disabled => Route::Disabled,
            Some(Path::Searching(search)) if search.is_overdue(Instant::now()) => Route::Unreachable,
            Some(Path::Searching(_)) => Route::Searching,
        }
    }

    fn observed_ip(&self) -> Option<IpAddr> {
        let is_public = |ip: &IpAddr| match ip {
            IpAddr::V4(ip) => !ip.is_private(),
            IpAddr::V6(ip) => !ip.is_unique_local(),
        };
        let state = self.state.lock();
        let observed = state.sessions.values().filter_map(|session| session.observed.zip(session.welcomed));
        observed.filter(|(ip, _)| !ip.is_loopback()).max_by_key(|(ip, at)| (is_public(ip), *at)).map(|(ip, _)| ip)
    }
}

impl State {
    /// Advances the searches and forgets what is unused. Returns when to do so again.
    fn step(&mut self, mut servers: Vec<String>, own: Option<&String>) -> Option<Duration> {
        let now = Instant::now();
        self.peers.retain(|_, peer| peer.has_sent_within(IDLE_TIMEOUT, now) || now - peer.confirmed < IDLE_TIMEOUT);
        self.failures.retain(|_, failure| now - failure.until < IDLE_TIMEOUT);
        if let Some(own) = own.filter(|own| !servers.contains(own)) {
            servers.push(own.clone());
        }
        let mut is_searching = false;
        for (node, peer) in self.peers.iter_mut().filter(|(_, peer)| peer.has_sent_within(SEARCH_PERIOD, now)) {
            let Path::Searching(search) = &mut peer.path else { continue };
            is_searching = true;
            // A hub on either machine saves a hop, and an open connection saves a handshake.
            let rank = |server: &String| match self.sessions.get(server) {
                _ if Some(server) == own => 0_u8,
                Some(session) if session.server_node == *node => 1,
                Some(session) if session.welcomed.is_some() => 2,
                _ if !self.failures.contains_key(server) => 3,
                _ => 4,
            };
            let mut preferred = servers.clone();
            preferred.order_by_key(rank);
            for server in search.step(&preferred, now) {
                if let Some(failure) = self.failures.get(server).filter(|failure| now < failure.until) {
                    search.record_failure(server);
                    search.repeat_at(server, failure.until);
                } else {
                    let session = self.sessions.entry(server.to_owned()).or_insert_with(Session::new);
                    session.connection.send(Frame::Find(node));
                }
            }
        }
        if self.peers.is_empty() && self.sessions.is_empty() {
            return None;
        }
        Some(if is_searching { SEARCH_INTERVAL } else { IDLE_TIMEOUT })
    }

    fn take_new_sessions(&mut self) -> Vec<(String, Arc<Connection>)> {
        let mut new = Vec::new();
        for (server, session) in self.sessions.iter_mut().filter(|(_, session)| !session.has_task) {
            session.has_task = true;
            new.push((server.clone(), session.connection.clone()));
        }
        new
    }

    fn end_session(&mut self, server: &str) {
        let Some(session) = self.sessions.remove(server) else { return };
        session.connection.close();
        let now = Instant::now();
        for peer in self.peers.values_mut() {
            peer.lose(server, now);
        }
        if session.welcomed.is_none() {
            let failure = self.failures.entry(server.to_owned()).or_insert(Failure { redial: REDIAL, until: now });
            let until = now + failure.redial.delay();
            failure.until = until;
            self.repeat_queries(server, until);
        }
    }

    fn repeat_queries(&mut self, server: &str, due: Instant) {
        for peer in self.peers.values_mut() {
            if let Path::Searching(search) = &mut peer.path {
                search.repeat_at(server, due);
            }
        }
    }
}

impl Session {
    fn new() -> Self {
        let connection = Arc::new(Connection::new(&CLIENT));
        Self { connection, has_task: false, welcomed: None, server_node: String::new(), observed: None }
    }
}

impl Peer {
    fn new() -> Self {
        Self { path: Path::Searching(Search::default()), sent: None, confirmed: Instant::now() }
    }

    fn has_sent_within(&self, period: Duration, now: Instant) -> bool {
        self.sent.is_some_and(|at| now - at < period)
    }

    /// The server does not reach the peer.
    fn lose(&mut self, server: &str, now: Instant) {
        match &mut self.path {
            Path::Searching(search) => search.record_failure(server),
            Path::Through(used) if used.as_str() == server => {
                self.path = Path::Searching(Search::after_loss(server, now))
            }
            Path::Through(_) => {}
        }
    }
}

impl Worker {
    async fn run(self) {
        let Some((stream, progress)) = self.client.connector.connect(&self.server).await else { return };
        let handle = |frame: Frame<'_>| {
            self.update(frame);
            // The lock is released, because a receiver may send.
            if let Frame::Datagram { node, channel, payload } = frame {
                self.relay.deliver(node, channel, payload);
            }
        };
        let reason = self.connection.run(stream, progress, &handle).await;
        tracing::debug!(server = self.server.as_str(), %reason, "relay connection closed");
    }

    fn owns(&self, session: &Session) -> bool {
        Arc::ptr_eq(&session.connection, &self.connection)
    }

    /// Applies what a frame shows about the hub and the routes.
    fn update(&self, frame: Frame<'_>) {
        let now = Instant::now();
        let state = &mut *self.client.state.lock();
        let Some(session) = state.sessions.get_mut(&self.server).filter(|session| self.owns(session)) else { return };
        match frame {
            Frame::Datagram { node, .. } => {
                let peer = match state.peers.get_mut(node) {
                    Some(peer) => peer,
                    None => state.peers.entry(node.to_owned()).or_insert_with(Peer::new),
                };
                self.follow(node, peer, session.server_node == node, now);
            }
            Frame::Welcome(server_node) => {
                session.welcomed = Some(now);
                session.server_node = server_node.to_owned();
                state.failures.remove(&self.server);
                state.is_disabled = false;
                state.repeat_queries(&self.server, now);
            }
            Frame::Observed(ip) => session.observed = ip.parse().ok(),
            Frame::Disabled => state.is_disabled = true,
            Frame::Present(node) => {
                if let Some(peer) = state.peers.get_mut(node).filter(|peer| matches!(peer.path, Path::Searching(_))) {
                    self.take_route(node, peer, now);
                }
            }
            Frame::Absent(node) => {
                if let Some(peer) = state.peers.get_mut(node) {
                    peer.lose(&self.server, now);
                    self.client.changed.notify_one();
                }
            }
            _ => {}
        }
    }

    /// Replies take the server that the peer has found, so only one of the two has to detect a failure.
    fn follow(&self, node: &str, peer: &mut Peer, is_hub_of_peer: bool, now: Instant) {
        let delay = if self.client.node.as_str() < node { FOLLOW_DELAY } else { 2 * FOLLOW_DELAY };
        let moves = match &peer.path {
            Path::Through(server) if *server == self.server => {
                peer.confirmed = now;
                false
            }
            Path::Through(_) => (is_hub_of_peer && !self.is_on_server) || now - peer.confirmed >= delay,
            // A server's node first tries its own hub.
            Path::Searching(search) => !self.is_on_server || search.is_overdue(now),
        };
        if moves {
            self.take_route(node, peer, now);
        }
    }

    fn take_route(&self, node: &str, peer: &mut Peer, now: Instant) {
        tracing::debug!(node, server = self.server.as_str(), "relay route chosen");
        peer.confirmed = now;
        if let Path::Searching(search) = std::mem::replace(&mut peer.path, Path::Through(self.server.clone())) {
            search.finish(node, &self.connection, now);
        }
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        let mut state = self.client.state.lock();
        if state.sessions.get(&self.server).is_some_and(|session| self.owns(session)) {
            state.end_session(&self.server);
            self.client.changed.notify_one();
        }
    }
}
