//! Which nodes can be reached, and how. The own agent has a pipe; other agents dial us and stay connected.

use std::collections::HashMap;
use std::io;
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use coracle_apimachinery::address::is_private;
use coracle_apimachinery::body::Body;
use coracle_apimachinery::clock;
use coracle_common::endpoint::{CallError, Channel, Connection};
use coracle_common::link::NodeLink;
use coracle_common::link::Tunnel;
use coracle_http::Io;
use coracle_http::progress::Progress;
use coracle_webhook::{Pod, PodNetwork};
use futures::FutureExt;
use futures::future::BoxFuture;
use http::{Request, StatusCode, header};
use hyper_util::rt::TokioIo;
use parking_lot::RwLock;
use tokio::sync::watch;

use super::node_streams::NodeStreams;
use crate::transport::protocols::Handler;

/// Links that are kept for one node.
const MAX_LINKS: usize = 4;
/// Beyond this many nodes without a link, their last tunnels are forgotten.
const MAX_ABSENT: usize = 5000;

/// Gets the name of a node and an address on it, and returns the address that leads there.
pub type AddressResolver = Box<dyn Fn(&str, IpAddr) -> IpAddr + Send + Sync>;

/// The registry. Clones are one registry.
#[derive(Clone, Default)]
pub struct NodeLinks {
    inner: Arc<Inner>,
}

#[derive(Default)]
struct Inner {
    /// The last entry of a name is used. Earlier ones take over when it ends, as that of a refused copy of the node does.
    nodes: RwLock<HashMap<String, Vec<Entry>>>,
    /// The latest tunnel of each node, also after it has ended.
    latest: RwLock<HashMap<String, LatestTunnel>>,
    resolver: OnceLock<AddressResolver>,
    next: AtomicU64,
    streams: NodeStreams,
    /// Changes when a node comes or goes.
    changes: watch::Sender<u64>,
}

struct Entry {
    link: NodeLink,
    /// The remote address of a tunnel.
    source: Option<IpAddr>,
    /// Tells registrations of one name apart.
    number: u64,
}

struct LatestTunnel {
    source: IpAddr,
    progress: Progress,
}

impl NodeLinks {
    /// The way to a node.
    #[must_use]
    pub fn get(&self, node: &str) -> Option<NodeLink> {
        self.inner.nodes.read().get(node)?.last().map(|entry| entry.link.clone())
    }

    /// The way to a node for an [endpoint](coracle_common::endpoint).
    pub fn to(&self, node: &str) -> Channel<'static> {
        let connection = self.get(node).map(|link| Connection {
            host: "node",
            progress: link.progress(),
            send: Box::new(|request| {
                async move { Ok(link.send(request).await.map_err(io::Error::other)?.map(Body::new)) }.boxed()
            }),
        });
        std::future::ready(connection.ok_or(CallError::NotConnected)).boxed()
    }

    /// Whether a tunnel of the node comes from this address.
    #[must_use]
    pub fn connects_from(&self, node: &str, ip: IpAddr) -> bool {
        self.inner.nodes.read().get(node).is_some_and(|all| all.iter().any(|entry| entry.source == Some(ip)))
    }

    /// Whether the latest tunnel of the node has ended in silence. A running kernel closes that of an agent that exits.
    #[must_use]
    pub fn has_timed_out(&self, node: &str) -> bool {
        self.inner.latest.read().get(node).is_some_and(|tunnel| tunnel.progress.has_timed_out())
    }

    /// The public address from which a node last connected, if its own `address` is private.
    #[must_use]
    pub fn nat_address(&self, node: &str, address: IpAddr) -> Option<IpAddr> {
        let source = self.inner.latest.read().get(node)?.source;
        let is_public = !is_private(source) && !source.is_loopback();
        (is_private(address) && is_public && source.is_ipv4() == address.is_ipv4()).then_some(source)
    }

    /// Sets how the node of this process reaches the addresses of others. Only the first call counts.
    pub fn set_resolver(&self, resolver: AddressResolver) {
        let _ = self.inner.resolver.set(resolver);
    }

    /// The streams that are open to pods.
    pub(crate) fn streams(&self) -> &NodeStreams {
        &self.inner.streams
    }

    /// Names of the nodes that can be reached, in order.
    #[must_use]
    pub fn names(&self) -> Vec<String> {
        let mut names: Vec<String> = self.inner.nodes.read().keys().cloned().collect();
        names.sort();
        names
    }

    /// Changes when a node can be reached from now on, or no longer.
    #[must_use]
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.inner.changes.subscribe()
    }

    /// Registers a node for as long as the answer lives. The latest registration counts, except that nobody takes the
    /// place of the agent of this process. `None` for that one.
    #[must_use]
    pub fn register(&self, node: &str, link: NodeLink) -> Option<Registration> {
        self.register_from(node, link, None)
    }

    fn register_from(&self, node: &str, link: NodeLink, source: Option<IpAddr>) -> Option<Registration> {
        let number = self.inner.next.fetch_add(1, Ordering::Relaxed);
        let mut nodes = self.inner.nodes.write();
        let entries = nodes.entry(node.to_owned()).or_default();
        if matches!(entries.last(), Some(Entry { link: NodeLink::Pipe(_), .. })) {
            return None;
        }
        let progress = link.progress();
        entries.push(Entry { link, source, number });
        entries.drain(..entries.len().saturating_sub(MAX_LINKS));
        if let Some(source) = source {
            let mut latest = self.inner.latest.write();
            latest.insert(node.to_owned(), LatestTunnel { source, progress });
            if latest.len() > nodes.len() + MAX_ABSENT {
                latest.retain(|name, _| nodes.contains_key(name));
            }
        }
        self.inner.changes.send_modify(|count| *count = count.wrapping_add(1));
        Some(Registration { links: self.clone(), node: node.to_owned(), number })
    }

    /// As [`NodeLinks::handler`], for metered agents.
    #[must_use]
    pub fn metered_handler(&self) -> Handler {
        let handler = self.handler();
        Arc::new(move |stream, progress, peer, address| {
            progress.keep_alive(coracle_common::link::METERED_SERVER_PING);
            handler(stream, progress, peer, address)
        })
    }

    /// Takes over tunnels that agents dial: the client certificate says whose node it is.
    #[must_use]
    pub fn handler(&self) -> Handler {
        let links = self.clone();
        Arc::new(move |stream, progress, peer, address| {
            let links = links.clone();
            async move {
                let Some(node) = peer.node_name() else {
                    return tracing::debug!(%address, user = peer.user.name, "only nodes have tunnels");
                };
                let (tunnel, connection) = match Tunnel::over(stream, progress).await {
                    Ok(both) => both,
                    Err(error) => return tracing::debug!(%error, %address, node, "failed to establish a tunnel"),
                };
                let source = Some(address.ip().to_canonical());
                let Some(_registration) = links.register_from(node, NodeLink::Tunnel(tunnel), source) else {
                    return tracing::warn!(%address, node, "another machine uses the name of this server's own node");
                };
                tracing::debug!(%address, node, "tunnel established");
                let left = peer.not_after.duration_since(clock::now()).unwrap_or_default();
                tokio::select! {
                    ended = connection => if let Err(error) = ended {
                        tracing::debug!(%error, node, "tunnel closed");
                    },
                    // Agents renew long before and dial anew.
                    () = tokio::time::sleep(left) => tracing::debug!(node, "the certificate of a tunnel has expired"),
                }
            }
            .boxed()
        })
    }
}

impl PodNetwork for NodeLinks {
    fn is_here(&self) -> bool {
        self.inner.nodes.read().values().flatten().any(|entry| matches!(entry.link, NodeLink::Pipe(_)))
    }

    fn resolve(&self, pod: &Pod, ip: IpAddr) -> IpAddr {
        self.inner.resolver.get().map_or(ip, |resolver| resolver(&pod.node, ip))
    }

    fn connect<'a>(&'a self, pod: &'a Pod, port: u16) -> BoxFuture<'a, Result<Io, String>> {
        async move {
            let Pod { node, namespace, name } = pod;
            let link = self.get(node).ok_or_else(|| format!("no connection to node {node:?}"))?;
            // Webhooks and proxied requests to a namespace count as one user.
            let permit = self.streams().open(node, namespace, "").map_err(|error| error.to_string())?;
            let request = Request::get(format!("/portForward/{namespace}/{name}?port={port}"))
                .header(header::HOST, "node")
                .header(header::CONNECTION, "Upgrade")
                .header(header::UPGRADE, "tcp")
                .body(Body::empty())
                .map_err(|error| error.to_string())?;
            let mut response = link.send(request).await.map_err(|error| error.to_string())?;
            if response.status() != StatusCode::SWITCHING_PROTOCOLS {
                return Err(format!("node {node:?} returned {}", response.status()));
            }
            let stream = hyper::upgrade::on(&mut response).await.map_err(|error| error.to_string())?;
            Ok(Box::new(permit.attach(TokioIo::new(stream))) as Io)
        }
        .boxed()
    }
}

/// A node that can be reached until this is dropped.
pub struct Registration {
    links: NodeLinks,
    node: String,
    number: u64,
}

impl Drop for Registration {
    fn drop(&mut self) {
        let mut nodes = self.links.inner.nodes.write();
        let Some(entries) = nodes.get_mut(&self.node) else { return };
        let was_used = entries.last().is_some_and(|entry| entry.number == self.number);
        entries.retain(|entry| entry.number != self.number);
        if entries.is_empty() {
            nodes.remove(&self.node);
        }
        if was_used {
            self.links.inner.changes.send_modify(|count| *count = count.wrapping_add(1));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn tunnel() -> NodeLink {
        NodeLink::Tunnel(Tunnel::over(Box::new(tokio::io::duplex(1024).0), Default::default()).await.unwrap().0)
    }

    #[tokio::test]
    async fn the_latest_tunnel_counts_and_an_old_ones_end_leaves_it_alone() {
        let links = NodeLinks::default();
        let first = links.register("a", tunnel().await).unwrap();
        let second = links.register("a", tunnel().await).unwrap();
        drop(first);
        drop(links.register("a", tunnel().await));
        assert_eq!(links.names(), ["a"]);
        drop(second);
        assert!(links.get("a").is_none());
    }

    #[tokio::test]
    async fn nobody_takes_the_place_of_the_own_agent() {
        let links = NodeLinks::default();
        let (pipe, _listener) = coracle_common::link::node_link();
        let own = links.register("a", pipe).unwrap();
        assert!(links.register("a", tunnel().await).is_none());
        assert!(matches!(links.get("a"), Some(NodeLink::Pipe(_))));
        drop(own);
        assert!(links.get("a").is_none());
    }

    #[tokio::test]
    async fn the_address_of_a_nodes_nat_outlasts_its_tunnel() {
        let links = NodeLinks::default();
        for (own, source, is_behind_nat) in [
            ("192.168.1.10", "198.51.100.1", true),
            ("100.64.0.10", "198.51.100.1", true),
            ("192.168.1.10", "10.0.0.1", false),
            ("192.168.1.10", "127.0.0.1", false),
            ("192.168.1.10", "2001:db8::1", false),
            ("198.51.100.2", "198.51.100.1", false),
        ] {
            let source: IpAddr = source.parse().unwrap();
            drop(links.register_from("a", tunnel().await, Some(source)));
            assert_eq!(links.nat_address("a", own.parse().unwrap()), is_behind_nat.then_some(source), "{own} {source}");
            assert!(!links.has_timed_out("a"));
        }
    }
}
