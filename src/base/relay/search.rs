//! The search for a server that relays to one peer.
//!
//! Servers are added one at a time, as addresses are in Happy Eyeballs (RFC 8305). Usually the first succeeds and no other
//! connection is opened. Each server has its own backoff, so a silent one delays no other.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use coracle_apimachinery::client::Backoff;
use tokio::time::Instant;

use crate::connection::Connection;
use crate::metrics::CLIENT;
use crate::wire::Frame;

/// How long a datagram waits for a route, and how long a search continues after the last one.
pub(crate) const SEARCH_PERIOD: Duration = Duration::from_secs(3);
/// How long a server has before the next one is added.
const STAGGER: Duration = Duration::from_millis(500);
const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(10));
/// The number and the bytes of the datagrams that wait.
const MAX_HELD: usize = 16;
const MAX_HELD_BYTES: usize = 64 << 10;

#[derive(Default)]
pub(crate) struct Search {
    queries: BTreeMap<String, Query>,
    held: VecDeque<Held>,
}

struct Query {
    began: Instant,
    due: Instant,
    retry: Backoff,
    has_failed: bool,
}

struct Held {
    channel: u8,
    payload: Vec<u8>,
    at: Instant,
}

impl Query {
    fn new(now: Instant) -> Self {
        Self { began: now, due: now, retry: RETRY, has_failed: false }
    }
}

impl Search {
    /// A search that tries the next server at once, beside the one whose route was lost.
    pub fn after_loss(server: &str, now: Instant) -> Self {
        let mut search = Self::default();
        search.queries.insert(server.to_owned(), Query { has_failed: true, ..Query::new(now) });
        search
    }

    /// Those of `servers`, which are in order of preference, that are to be asked now.
    pub fn step<'a>(&mut self, servers: &'a [String], now: Instant) -> Vec<&'a str> {
        self.queries.retain(|server, _| servers.contains(server));
        let widens = self.queries.values().all(|query| query.has_failed || now - query.began >= STAGGER);
        if widens && let Some(next) = servers.iter().find(|server| !self.queries.contains_key(*server)) {
            self.queries.insert(next.clone(), Query::new(now));
        }
        let mut due = Vec::new();
        for server in servers {
            if let Some(query) = self.queries.get_mut(server).filter(|query| query.due <= now) {
                query.due = now + query.retry.delay();
                due.push(server.as_str());
            }
        }
        due
    }

    pub fn record_failure(&mut self, server: &str) {
        if let Some(query) = self.queries.get_mut(server) {
            query.has_failed = true;
        }
    }

    /// A query that did not reach its hub is repeated when the connection allows, so that two backoffs do not add up.
    pub fn repeat_at(&mut self, server: &str, due: Instant) {
        if let Some(query) = self.queries.get_mut(server).filter(|query| query.has_failed) {
            query.due = due;
        }
    }

    /// Whether a working server would have responded by now.
    pub fn is_overdue(&self, now: Instant) -> bool {
        self.queries.values().any(|query| now - query.began >= SEARCH_PERIOD)
    }

    /// Keeps a datagram until the route is found, in place of the oldest ones.
    pub fn hold(&mut self, channel: u8, payload: &[u8], now: Instant) {
        self.held.push_back(Held { channel, payload: payload.to_vec(), at: now });
        self.trim(now);
    }

    /// Sends the datagrams that have waited.
    pub fn finish(mut self, node: &str, connection: &Connection, now: Instant) {
        self.trim(now);
        for held in self.held {
            connection.send(Frame::Datagram { node, channel: held.channel, payload: &held.payload });
        }
    }

    fn trim(&mut self, now: Instant) {
        while self.held.len() > MAX_HELD
            || self.held.iter().map(|held| held.payload.len()).sum::<usize>() > MAX_HELD_BYTES
            || self.held.front().is_some_and(|held| now - held.at > SEARCH_PERIOD)
        {
            self.held.pop_front();
            CLIENT.no_route_drops.fetch_add(1, Relaxed);
        }
    }
}
