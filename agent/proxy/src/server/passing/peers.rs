//! The proxies of the cluster, and which of them hold the Secrets that this one lacks.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use coracle_apimachinery::ordering::Order;
use coracle_http::tls::ConfigError;
use coracle_routes::table::Name;
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::link::Credential;
use crate::Proxy;
use crate::upstream::is_permitted;

/// How long an address is tried last after a later one has responded before it.
const AVOID: Duration = Duration::from_secs(60);
/// Nodes that are tried for one client.
const CANDIDATES_MAX: usize = 16;

/// The proxy of one node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Peer {
    /// Its self-signed certificate, as DER in base64.
    pub certificate: String,
    /// The preferred one first.
    pub addresses: Vec<SocketAddr>,
    /// Whether it holds the Secrets of all routes.
    pub holds_all: bool,
    pub is_metered: bool,
}

/// One way to one peer.
#[derive(Clone)]
pub(super) struct Candidate {
    pub peer: Arc<Peer>,
    pub address: SocketAddr,
}

#[derive(Default)]
pub(crate) struct Peers(RwLock<State>);

#[derive(Default)]
struct State {
    own: Option<Arc<Credential>>,
    by_node: BTreeMap<String, Arc<Peer>>,
    /// The nodes whose peers hold all Secrets.
    complete: BTreeSet<String>,
    /// Further nodes for each Secret that this one lacks.
    holders: BTreeMap<Name, Vec<String>>,
    avoided: BTreeMap<SocketAddr, Instant>,
}

impl Proxy {
    /// Sets the certificate and key by which other proxies know this one.
    ///
    /// # Errors
    /// When they are unusable.
    pub fn set_credential(&self, pem: &str) -> Result<(), ConfigError> {
        self.0.peers.0.write().own = Some(Arc::new(Credential::new(pem)?));
        Ok(())
    }

    /// Replaces or removes the proxy of a node. Loopback and link-local addresses are omitted.
    pub fn set_peer(&self, node: &str, mut peer: Option<Peer>) {
        peer.iter_mut().for_each(|peer| peer.addresses.retain(|address| is_permitted(address.ip())));
        self.0.peers.set(node, peer);
    }

    /// Replaces the nodes to try for a Secret that this one lacks, besides those that hold all. `None` means that it lacks it no more.
    pub fn set_holders(&self, secret: &Name, nodes: Option<Vec<String>>) {
        let holders = &mut self.0.peers.0.write().holders;
        match nodes {
            Some(nodes) => holders.insert(secret.clone(), nodes),
            None => holders.remove(secret),
        };
    }
}

impl Peers {
    pub(crate) fn set(&self, node: &str, peer: Option<Peer>) {
        let mut state = self.0.write();
        state.complete.remove(node);
        state.by_node.remove(node);
        if let Some(peer) = peer {
            state.complete.extend(peer.holds_all.then(|| node.to_owned()));
            state.by_node.insert(node.to_owned(), Arc::new(peer));
        }
    }

    pub(super) fn own(&self) -> Option<Arc<Credential>> {
        self.0.read().own.clone()
    }

    pub(super) fn is_known(&self, certificate: &[u8]) -> bool {
        let encoded = BASE64_STANDARD.encode(certificate);
        self.0.read().by_node.values().any(|peer| peer.certificate == encoded)
    }

    pub(super) fn lacks(&self, secret: &Name) -> bool {
        self.0.read().holders.contains_key(secret)
    }

    /// Nodes with a backend come first, which spreads the work of a large cluster and keeps a site's traffic off the link to its
    /// servers. A client keeps its node, so that session tickets and rate limits work.
    pub(super) fn candidates(&self, secrets: &[Name], client: IpAddr) -> Vec<Candidate> {
        let (state, hasher) = (self.0.read(), BuildHasherDefault::<DefaultHasher>::default());
        let lists: Vec<&Vec<String>> = secrets.iter().filter_map(|secret| state.holders.get(secret)).collect();
        let names: BTreeSet<&String> = lists.iter().copied().flatten().chain(&state.complete).collect();
        let mut peers: Vec<_> = names.into_iter().filter_map(|name| state.by_node.get_key_value(name)).collect();
        peers.order_by_key(|(name, peer)| {
            // The lists are cut short, so a node that is missing from some may still hold all these Secrets.
            let is_certain = peer.holds_all || lists.iter().all(|list| list.contains(name));
            (!is_certain, peer.is_metered, peer.holds_all, hasher.hash_one((client, name)))
        });
        let mut candidates = Vec::new();
        for (_, peer) in peers.into_iter().take(CANDIDATES_MAX) {
            candidates.extend(peer.addresses.iter().map(|address| Candidate { peer: peer.clone(), address: *address }));
        }
        let now = Instant::now();
        let is_avoided = |it: &Candidate| state.avoided.get(&it.address).is_some_and(|until| now < *until);
        let (avoided, mut preferred): (Vec<_>, Vec<_>) = candidates.into_iter().partition(is_avoided);
        preferred.extend(avoided);
        preferred
    }

    /// Notes that these candidates have failed or were slower than a later one.
    pub(super) fn avoid(&self, candidates: &[Candidate]) {
        if !candidates.is_empty() {
            let (mut state, now) = (self.0.write(), Instant::now());
            state.avoided.retain(|_, until| now < *until);
            state.avoided.extend(candidates.iter().map(|candidate| (candidate.address, now + AVOID)));
        }
    }
}
