//! Keeps an offer open to each peer that does not dial this server, and calls back on request.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::client::Backoff;
use coracle_apiserver::transport::listener::Acceptor;
use coracle_common::dns::resolve::Resolver;
use coracle_http::{Io, race};
use coracle_raft::{HolderState, MembershipStatus};
use coracle_tasks::Task;
use futures::FutureExt;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::listing::{self, Listing};
use super::paths::{Alias, OfferState};
use super::wire::{self, HEARTBEAT, Hello};
use crate::Settings;
use crate::cluster::Cluster;
use crate::peers::Connection;

/// How often the offers are compared with the incoming connections.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The same for a server without peers.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The delays between attempts are short, because the quorum may depend on a peer that restarts.
const RETRY: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(2));
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(5);
/// The callbacks of one offer that may be open at once.
const MAX_CALLBACKS: usize = 128;

/// What the tasks of all offers share.
pub(crate) struct Offering {
    cluster: Cluster,
    acceptor: Acceptor,
    resolver: Resolver,
    data_dir: PathBuf,
    /// The value of `--server`.
    server: Option<String>,
}

impl Offering {
    pub fn new(cluster: &Cluster, settings: &Settings, acceptor: Acceptor) -> Arc<Offering> {
        Arc::new(Offering {
            cluster: cluster.clone(),
            acceptor,
            resolver: Resolver::new(settings.node.resolv_conf.clone()),
            data_dir: settings.data_dir.clone(),
            server: settings.server.clone(),
        })
    }

    /// Runs until it is dropped. The end of an offer leaves its callbacks open.
    pub async fn run(self: Arc<Self>) {
        let paths = &self.cluster.peers.paths;
        let mut tasks: BTreeMap<u64, DropGuard> = BTreeMap::new();
        loop {
            tokio::time::sleep(if self.cluster.is_alone() { IDLE_POLL_INTERVAL } else { POLL_INTERVAL }).await;
            let peers = self.peers();
            tasks.retain(|id, _| peers.contains_key(id));
            paths.retain(|id| peers.contains_key(&id));
            for (id, is_silent) in peers {
                if is_silent || !paths.get(id).has_inbound() {
                    tasks.entry(id).or_insert_with(|| self.clone().start(id));
                } else {
                    tasks.remove(&id);
                    paths.update(id, |path| path.offer = OfferState::Idle);
                }
            }
        }
    }

    /// The IDs of the other servers, and whether Raft has lost contact with each.
    fn peers(&self) -> BTreeMap<u64, bool> {
        let node = &self.cluster.node;
        let mut peers = BTreeMap::new();
        let is_removed = *node.standing().borrow() == MembershipStatus::Removed;
        // A restore drill is alone too, and must not contact the original cluster.
        if is_removed || self.cluster.is_alone() {
            return peers;
        }
        peers.extend(self.cluster.peers.referrals.current().iter().filter_map(Listing::id).map(|id| (id, false)));
        peers.extend(node.members().iter().map(|member| (member.id, !member.reachable)));
        peers.remove(&node.id());
        peers
    }

    fn start(self: Arc<Self>, id: u64) -> DropGuard {
        let stop = CancellationToken::new();
        coracle_tasks::spawn(Task::Peering.until(&stop).about("offer").run((self, id), |(this, id)| this.keep(id)));
        stop.drop_guard()
    }

    async fn keep(self: Arc<Self>, id: u64) {
        let paths = &self.cluster.peers.paths;
        let mut retry = Backoff::new(RETRY.0, RETRY.1);
        loop {
            if let Err(error) = self.offer(id).await {
                tracing::debug!(%error, peer = id, "no offer of callbacks is open");
            }
            if paths.get(id).offer == OfferState::Open {
                paths.update(id, |path| path.offer = OfferState::Idle);
                retry.reset();
            } else {
                paths.update(id, |path| path.offer = OfferState::Failed);
            }
            tokio::time::sleep(retry.delay()).await;
        }
    }

    /// Returns when the offer is outdated or its connection has failed.
    async fn offer(self: &Arc<Self>, id: u64) -> io::Result<()> {
        let Connection { mut stream, progress, remote, .. } = self.find(id).await?;
        // A refused copy needs to find its peers for a takeover, but must not attract the member's connections.
        if self.is_refused() {
            return Ok(());
        }
        let address = self.cluster.address.now();
        Hello::Offer { address }.send(&mut stream).await?;
        let mut callbacks: Vec<tokio::task::JoinHandle<()>> = Vec::new();
        while self.cluster.address.now() == address && !self.is_refused() {
            let ticket = wire::receive(&mut stream, &progress).await?;
            self.cluster.peers.paths.update(id, |path| path.offer = OfferState::Open);
            callbacks.retain(|task| !task.is_finished());
            if ticket != HEARTBEAT && callbacks.len() < MAX_CALLBACKS {
                callbacks.push(coracle_tasks::spawn(self.clone().call_back(id, remote, ticket).map(move |result| {
                    if let Err(error) = result {
                        tracing::debug!(%error, peer = id, "a callback failed");
                    }
                })));
            }
            wire::in_time(&progress, wire::send(&mut stream, HEARTBEAT)).await?;
        }
        Ok(())
    }

    fn is_refused(&self) -> bool {
        matches!(self.cluster.node.holder().state, HolderState::Refused(_))
    }

    async fn call_back(self: Arc<Self>, id: u64, address: SocketAddr, ticket: u64) -> io::Result<()> {
        let Connection { mut stream, progress, local, remote } =
            self.cluster.peers.dial_for_callbacks(id, address).await?;
        Hello::Callback { ticket }.send(&mut stream).await?;
        (self.acceptor)(stream as Io, progress, local, remote).await;
        Ok(())
    }

    /// Connects to a peer at any of its addresses, which all other dials then use too.
    async fn find(&self, id: u64) -> io::Result<Connection> {
        let peers = &self.cluster.peers;
        let listings = [listing::own(&self.cluster), peers.referrals.current()].concat();
        let mut configured = coracle_common::server_hints::read(&self.data_dir.join("server"));
        configured.extend(self.server.clone());
        let (own, others) = candidates(id, &listings, configured).ok_or(io::ErrorKind::AddrNotAvailable)?;
        let attempts: Vec<_> = others.into_iter().map(|name| self.dial_name(id, name).boxed()).collect();
        let connection = race::first_success(peers.dial_for_callbacks(id, own).boxed(), attempts).await?;
        let reached_at = connection.remote;
        peers.paths.update(id, |path| path.alias = (reached_at != own).then_some(Alias { own, reached_at }));
        Ok(connection)
    }

    async fn dial_name(&self, id: u64, name: String) -> io::Result<Connection> {
        let resolved = tokio::time::timeout(RESOLVE_TIMEOUT, self.resolver.resolve(&name)).await?;
        let addresses = resolved.map_err(io::Error::other)?;
        let mut failure = io::Error::from(io::ErrorKind::AddrNotAvailable);
        for address in addresses {
            match self.cluster.peers.dial_for_callbacks(id, address).await {
                Ok(connection) => return Ok(connection),
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }
}

/// A peer's own address, and each other `host:port` that may lead to it.
fn candidates(id: u64, listings: &[Listing], configured: Vec<String>) -> Option<(SocketAddr, Vec<String>)> {
    let addresses = |listing: &Listing| -> Vec<String> {
        listing.external.iter().map(ToString::to_string).chain([listing.member.address.clone()]).collect()
    };
    let of_peer = || listings.iter().filter(|listing| listing.id() == Some(id));
    let own = of_peer().find_map(|listing| listing.member.address.parse::<SocketAddr>().ok())?;
    let listed: Vec<String> = listings.iter().flat_map(addresses).collect();
    let mut others: Vec<String> = of_peer().flat_map(addresses).collect();
    others.extend(configured.into_iter().filter(|name| !listed.contains(name)));
    others.retain(|name| name.parse::<SocketAddr>() != Ok(own));
    others.sort();
    others.dedup();
    Some((own, others))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::Member;
    use crate::nat::listing::Reach;

    #[test]
    fn a_peer_is_not_sought_at_the_addresses_of_other_members() {
        let listings = [1, 2].map(|id: u64| Listing {
            member: Member::new(id, "", &format!("10.0.0.{id}:1")),
            external: vec![format!("198.51.100.{id}:1").parse().unwrap()],
            reach: Reach::Direct,
        });
        let configured = ["10.0.0.2:1", "198.51.100.2:1", "home.example:1"].map(str::to_owned);
        let (own, others) = candidates(1, &listings, configured.into()).unwrap();
        assert_eq!(own.to_string(), "10.0.0.1:1");
        assert_eq!(others, ["198.51.100.1:1", "home.example:1"]);
    }
}
