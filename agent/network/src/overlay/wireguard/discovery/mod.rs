//! The search for a direct path to each relayed peer: UDP hole punching (RFC 5128 section 3.3). It does no I/O.
//!
//! In an attempt, both nodes learn their public endpoints from nodes that they reach directly, exchange them through the relay, and
//! probe each other. WireGuard gets an endpoint only after a response from it, so a wrong one costs no traffic.
//!
//! A probe that reaches a Linux router before the node behind it has sent its own can leave a conntrack entry. The router then gives
//! that node another port, for as long as either node keeps sending. The nodes therefore take turns and raise the TTL step by step,
//! which opens the near routers before any probe reaches the far ones. The pause between attempts lets such entries expire.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use coracle_apimachinery::address::{is_private, not_endpoint};
use coracle_apimachinery::ordering::Order;
use coracle_common::overlay::WIREGUARD_PORT;
use ipnet::IpNet;
use rand::seq::SliceRandom;

use super::port::{FULL_TTL, Flow};
use super::wire::{Message, Offer, Probe};

/// The TTL of the probes that follow each offer after the first.
const TTLS: [u8; 10] = [2, 2, 3, 3, 4, 4, 6, 6, FULL_TTL, FULL_TTL];
/// The stamp of an attempt's probes, whose responses the choice of paths does not expect.
const UNSTAMPED: u32 = 0;
/// How long an attempt waits for the observers. It also limits how often a peer can cause an attempt.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);
/// The relay can drop an offer, so it is sent again unless the next one arrives within this time.
const OFFER_TIMEOUT: Duration = Duration::from_secs(3);
/// The most offers that are repeated in one attempt.
const REPEATS_MAX: u8 = 3;
/// Attempts that begin within this time share their observations.
const QUERY_INTERVAL: Duration = Duration::from_secs(5);
/// An unanswered conntrack entry lasts 30 s in Linux, and 60 s in OpenWrt.
const PAUSE_MIN: Duration = Duration::from_secs(70);
const PAUSE_MAX: Duration = Duration::from_secs(600);
const METERED_PAUSE_MAX: Duration = Duration::from_secs(3600);
/// How long the source of a probe stays a candidate. A metered pair probes once a minute.
const SOURCE_LIFETIME: Duration = Duration::from_secs(70);
/// A probe that arrives so long after the last response shows that the path may have opened.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a node that does not relay responds to a peer, which may still be proving the path.
const SESSION_LINGER: Duration = Duration::from_secs(70);
const OBSERVERS_MAX: usize = 3;
/// The most endpoints that are taken from an offer, and from a Node.
const ENDPOINTS_MAX: usize = OBSERVERS_MAX + 1;
/// A NAT does not map WireGuard's port to a system port (RFC 4787 section 4.2.1).
const PORT_MIN: u16 = 1024;
/// Further actions are dropped, as their packets might have been.
const ACTIONS_MAX: usize = 4096;

/// What the overlay knows of another node.
#[derive(Debug, Clone, Default)]
pub struct Contact {
    /// The pod range by which the choice of paths knows it.
    pub range: IpNet,
    /// The endpoints that follow from its Node.
    pub published: Vec<SocketAddr>,
    /// The endpoint of its session, if that is alive and direct.
    pub observed: Option<SocketAddr>,
    pub is_relayed: bool,
    /// One of the two nodes is metered.
    pub is_metered: bool,
}

/// What the caller is to do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Send a message to this node through the relay.
    Relay(String, Message),
    /// Send a probe from WireGuard's port.
    Send { flow: Flow, ttl: u8, probe: Probe },
    /// Have the direct path to this node probed now.
    Retry(String),
    /// Report the response to [`Discovery::probe`].
    Responded { range: IpNet, stamp: u32 },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Attempt {
    /// The offer of this step is sent when the observers have had their time.
    Observing { until: Instant, step: u8 },
    /// The offer of this step was sent, and earlier ones are ignored.
    Probing { step: u8, repeat_at: Option<Instant> },
}

#[derive(Debug, Clone, Copy)]
struct Arrival {
    flow: Flow,
    stamp: u32,
    at: Instant,
}

/// The search for the path to one peer.
#[derive(Debug)]
struct Session {
    token: u64,
    /// The token of the peer's latest offer.
    peer_token: Option<u64>,
    attempt: Attempt,
    repeats_left: u8,
    /// It is set while this node relays to the peer.
    next_attempt: Option<Instant>,
    /// Only a request shows the port of a peer behind a NAT that picks random ones.
    request: Option<Arrival>,
    /// The first response to the latest probe, which has taken the fastest path.
    response: Option<Arrival>,
    begun: Instant,
    used: Instant,
}

/// The sessions of one node.
#[derive(Debug, Default)]
pub struct Discovery {
    /// The ranges of pods and Services. An endpoint in them would lead into the tunnel itself.
    excluded: Vec<IpNet>,
    contacts: BTreeMap<String, Contact>,
    /// Its keys are among those of `contacts`.
    sessions: BTreeMap<String, Session>,
    /// The nodes that were last queried, with their responses.
    observers: BTreeMap<String, Option<SocketAddr>>,
    queried: Option<Instant>,
    /// This node's address as a server sees it.
    public_ip: Option<IpAddr>,
    actions: Vec<Action>,
}

impl Session {
    fn new(now: Instant) -> Self {
        Self {
            token: rand::random(),
            peer_token: None,
            attempt: Attempt::Probing { step: 0, repeat_at: None },
            repeats_left: 0,
            next_attempt: None,
            request: None,
            response: None,
            begun: now,
            used: now,
        }
    }

    fn new_request(&self, stamp: u32) -> Option<Probe> {
        Some(Probe { is_response: false, token: self.peer_token?, stamp })
    }

    fn due(&self) -> Option<Instant> {
        match self.attempt {
            Attempt::Observing { until, .. } => Some(until),
            Attempt::Probing { repeat_at, .. } => repeat_at.or(self.next_attempt),
        }
    }
}

impl Discovery {
    pub fn new(excluded: Vec<IpNet>) -> Self {
        Self { excluded, ..Self::default() }
    }

    /// Whether probes can be sent or arrive.
    pub fn is_active(&self) -> bool {
        !self.sessions.is_empty()
    }

    /// When [`Self::poll`] has something to do without further input.
    pub fn due(&self) -> Option<Instant> {
        self.sessions.values().filter_map(Session::due).min()
    }

    /// The endpoint at which a node has recently responded.
    pub fn proven(&self, node: &str) -> Option<Flow> {
        Some(self.sessions.get(node)?.response?.flow)
    }

    /// As [`Contact::observed`].
    pub fn observed(&self, node: &str) -> Option<SocketAddr> {
        self.contacts.get(node)?.observed
    }

    /// Takes all other nodes, and forgets what has expired. The overlay calls it every few seconds.
    pub fn set_contacts(&mut self, contacts: BTreeMap<String, Contact>, now: Instant) {
        for (node, _) in contacts.iter().filter(|(_, contact)| contact.is_relayed) {
            let session = self.sessions.entry(node.clone()).or_insert_with(|| Session::new(now));
            session.used = now;
            if session.next_attempt.is_none() {
                session.begun = now;
                session.next_attempt = Some(now);
            }
        }
        self.sessions.retain(|node, session| {
            let Some(contact) = contacts.get(node) else { return false };
            if !contact.is_relayed {
                session.next_attempt = None;
            }
            session.request.take_if(|arrival| now > arrival.at + SOURCE_LIFETIME);
            session.response.take_if(|arrival| now > arrival.at + SOURCE_LIFETIME);
            now < session.used + SESSION_LINGER
        });
        self.contacts = contacts;
    }

    /// Advances the attempts, and returns all that is to be done.
    pub fn poll(&mut self, public_ip: Option<IpAddr>, now: Instant) -> Vec<Action> {
        self.public_ip = public_ip;
        let due = self.sessions.iter().filter(|(_, session)| session.due().is_some_and(|due| due <= now));
        let due: Vec<(String, Attempt)> = due.map(|(node, session)| (node.clone(), session.attempt)).collect();
        for (node, attempt) in due {
            match attempt {
                Attempt::Observing { step, .. } => self.send_offer(&node, step, now),
                Attempt::Probing { step, repeat_at: Some(_) } => self.repeat_offer(&node, step, now),
                Attempt::Probing { .. } => self.begin_attempt(&node, 0, now),
            }
        }
        std::mem::take(&mut self.actions)
    }

    /// Probes a node's direct path. Offered endpoints are left to the attempts, so that conntrack entries can expire.
    pub fn probe(&mut self, node: &str, stamp: u32) {
        self.send_requests(node, &[], FULL_TTL, stamp);
    }

    /// Probes only the endpoint in use. After a return from the relay, echo requests may be filtered or wait for a handshake.
    pub fn confirm(&mut self, node: &str, stamp: u32) {
        let Some(probe) = self.sessions.get(node).and_then(|session| session.new_request(stamp)) else { return };
        let Some(endpoint) = self.observed(node) else { return };
        let flow = self.proven(node).filter(|flow| flow.remote == endpoint).unwrap_or(Flow::from(endpoint));
        self.push(Action::Send { flow, ttl: FULL_TTL, probe });
    }

    /// Takes a message that came through the relay. Its content is untrusted.
    pub fn take_message(&mut self, node: &str, message: Message, now: Instant) {
        match message {
            Message::Query => {
                if let Some(endpoint) = self.observed(node) {
                    self.push(Action::Relay(node.to_owned(), Message::Observed(endpoint)));
                }
            }
            Message::Observed(endpoint) => {
                if let Some(observation) = self.observers.get_mut(node) {
                    *observation = Some(endpoint);
                }
            }
            Message::Offer(offer) => self.take_offer(node, offer, now),
        }
    }

    /// Takes a probe that anyone may have sent to WireGuard's port.
    pub fn take_probe(&mut self, flow: Flow, probe: Probe, now: Instant) {
        if !self.is_usable(flow.remote.ip()) {
            return;
        }
        let found = self.sessions.iter_mut().find(|(_, session)| session.token == probe.token);
        let Some((node, session)) = found else { return };
        let Some(token) = session.peer_token else { return };
        let node = node.clone();
        session.used = now;
        let was_silent = session.response.is_none_or(|last| now > last.at + RESPONSE_TIMEOUT);
        let is_relayed = session.next_attempt.is_some();
        let arrival = Arrival { flow, stamp: probe.stamp, at: now };
        if !probe.is_response {
            session.request = Some(arrival);
            self.push(Action::Send { flow, ttl: FULL_TTL, probe: Probe { is_response: true, token, ..probe } });
        } else if was_silent || session.response.is_some_and(|last| last.stamp != probe.stamp) {
            session.response = Some(arrival);
            if probe.stamp != UNSTAMPED
                && let Some(range) = self.contacts.get(&node).map(|contact| contact.range)
            {
                self.push(Action::Responded { range, stamp: probe.stamp });
            }
        }
        if was_silent && is_relayed {
            self.push(Action::Retry(node));
        }
    }

    fn take_offer(&mut self, node: &str, mut offer: Offer, now: Instant) {
        if !self.contacts.contains_key(node) {
            return;
        }
        offer.endpoints.retain(|endpoint| endpoint.port() >= PORT_MIN && self.is_usable(endpoint.ip()));
        offer.endpoints.truncate(ENDPOINTS_MAX);
        let session = self.sessions.entry(node.to_owned()).or_insert_with(|| Session::new(now));
        session.used = now;
        session.peer_token = Some(offer.token);
        match (session.attempt, offer.step) {
            (Attempt::Observing { until, .. }, 0) => session.attempt = Attempt::Observing { until, step: 1 },
            (Attempt::Probing { .. }, 0) => self.begin_attempt(node, 1, now),
            (Attempt::Probing { step: sent, .. }, step) if step >= sent => {
                let Some(ttl) = TTLS.get(usize::from(step) - 1) else { return };
                self.send_requests(node, &offer.endpoints, *ttl, UNSTAMPED);
                self.send_offer(node, step + 1, now);
            }
            _ => {}
        }
    }

    fn begin_attempt(&mut self, node: &str, step: u8, now: Instant) {
        let Some(session) = self.sessions.get_mut(node) else { return };
        session.attempt = Attempt::Observing { until: now + QUERY_TIMEOUT, step };
        session.repeats_left = REPEATS_MAX;
        if self.queried.is_none_or(|at| now >= at + QUERY_INTERVAL) {
            self.queried = Some(now);
            self.query_observers();
        }
    }

    /// A node in the same private network sees no public endpoint. The sample is random, so that silent nodes do not block it.
    fn query_observers(&mut self) {
        let mut direct: Vec<_> = self.contacts.iter().filter(|(_, contact)| !contact.is_relayed).collect();
        direct.retain(|(_, contact)| contact.observed.is_some());
        direct.shuffle(&mut rand::rng());
        direct.order_by_key(|(_, it)| (it.observed.is_some_and(|endpoint| is_private(endpoint.ip())), it.is_metered));
        let chosen: Vec<String> = direct.into_iter().take(OBSERVERS_MAX).map(|(node, _)| node.clone()).collect();
        self.observers.clear();
        for node in chosen {
            self.observers.insert(node.clone(), None);
            self.push(Action::Relay(node, Message::Query));
        }
    }

    fn repeat_offer(&mut self, node: &str, step: u8, now: Instant) {
        let Some(session) = self.sessions.get_mut(node) else { return };
        session.repeats_left = session.repeats_left.saturating_sub(1);
        self.send_offer(node, step, now);
    }

    /// Sends an offer, and postpones the next attempt by as long as the pair has been relayed.
    fn send_offer(&mut self, node: &str, step: u8, now: Instant) {
        let (Some(session), Some(contact)) = (self.sessions.get_mut(node), self.contacts.get(node)) else { return };
        let longest = if contact.is_metered { METERED_PAUSE_MAX } else { PAUSE_MAX };
        let pause = now.saturating_duration_since(session.begun).clamp(PAUSE_MIN, longest);
        session.next_attempt = contact.is_relayed.then_some(now + pause);
        let may_repeat = usize::from(step) < TTLS.len() && session.repeats_left > 0;
        session.attempt = Attempt::Probing { step, repeat_at: may_repeat.then_some(now + OFFER_TIMEOUT) };
        // Most routers keep the source port.
        let guess = self.public_ip.map(|ip| SocketAddr::new(ip, WIREGUARD_PORT));
        let mut offer = Offer { step, token: session.token, endpoints: Vec::new() };
        for endpoint in self.observers.values().flatten().copied().chain(guess) {
            if !offer.endpoints.contains(&endpoint) {
                offer.endpoints.push(endpoint);
            }
        }
        if usize::from(step) <= TTLS.len() {
            self.push(Action::Relay(node.to_owned(), Message::Offer(offer)));
        }
    }

    fn send_requests(&mut self, node: &str, offered: &[SocketAddr], ttl: u8, stamp: u32) {
        let (Some(session), Some(contact)) = (self.sessions.get(node), self.contacts.get(node)) else { return };
        let Some(probe) = session.new_request(stamp) else { return };
        let sources = session.response.iter().chain(&session.request).map(|arrival| arrival.flow);
        let reported = contact.published.iter().take(ENDPOINTS_MAX).chain(offered).copied().map(Flow::from);
        let mut flows: Vec<Flow> = Vec::new();
        for flow in sources.chain(reported) {
            if self.is_usable(flow.remote.ip()) && flows.iter().all(|known| known.remote != flow.remote) {
                flows.push(flow);
            }
        }
        for flow in flows {
            self.push(Action::Send { flow, ttl, probe });
        }
    }

    fn is_usable(&self, ip: IpAddr) -> bool {
        let is_unicast = ip == ip.to_canonical() && !ip.is_multicast() && not_endpoint(ip).is_empty();
        is_unicast && !self.excluded.iter().any(|range| range.contains(&ip))
    }

    fn push(&mut self, action: Action) {
        if self.actions.len() < ACTIONS_MAX {
            self.actions.push(action);
        }
    }
}
