//! What an entry point decides before and without a route: who may connect, whom to trust, and the redirection.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};

use coracle_routes::cluster::EntryPoint;
use http::request::Parts;
use http::{Method, StatusCode};
use ipnet::IpNet;
use nix::sys::socket::{getsockopt, sockopt};
use tokio::net::TcpStream;

use crate::Proxy;
use crate::headers::split_authority;
use crate::options::contains;
use crate::proxy::Shared;
use crate::request::{authority, scheme_port};
use crate::server::Connection;

/// The settings of one port.
#[derive(Default)]
pub(crate) struct Entrance {
    pub entry: EntryPoint,
    /// The peers besides nodes that may connect; `None` is all.
    sources: Option<Vec<IpNet>>,
    /// Its connections were admitted and trusted under settings that no longer hold.
    pub is_replaced: AtomicBool,
    /// Those that are open, also under earlier settings of the port.
    pub connections: Arc<AtomicUsize>,
}

/// Ports that clients outside the cluster reach only through a Service.
#[derive(Default)]
pub(crate) struct PrivatePorts {
    ports: Vec<u16>,
    pods: Vec<IpNet>,
}

impl Proxy {
    /// Closes `ports` to all but nodes, `pods`, and connections whose destination port the kernel has translated.
    pub fn set_private_ports(&self, ports: Vec<u16>, pods: Vec<IpNet>) {
        *self.0.private_ports.write() = PrivatePorts { ports, pods };
    }

    /// Replaces the entry points. Each comes with the only peers besides nodes that may connect to it, or `None` for all.
    pub fn set_entry_points(&self, entries: Vec<(EntryPoint, Option<Vec<IpNet>>)>) {
        let mut current = self.0.entrances.write();
        let mut earlier = std::mem::take(&mut *current);
        for (entry, sources) in entries {
            let same_port = earlier.iter().find(|it| it.entry.port == entry.port);
            let connections = same_port.map(|it| it.connections.clone()).unwrap_or_default();
            current.push(match earlier.iter().position(|it| it.entry == entry && it.sources == sources) {
                Some(at) => earlier.swap_remove(at),
                None => Arc::new(Entrance { entry, sources, connections, ..Entrance::default() }),
            });
        }
        earlier.iter().for_each(|entrance| entrance.is_replaced.store(true, Relaxed));
    }
}

impl Shared {
    /// Whether a client outside the cluster has connected to a private port itself.
    pub(crate) fn bypasses_service(&self, port: u16, stream: &TcpStream, peer: IpAddr) -> bool {
        let private = self.private_ports.read();
        if !private.ports.contains(&port) || contains(&private.pods, peer) || self.is_node(peer) {
            return false;
        }
        let original = match peer {
            IpAddr::V4(_) => getsockopt(stream, sockopt::OriginalDst).map(|address| address.sin_port),
            IpAddr::V6(_) => getsockopt(stream, sockopt::Ip6tOriginalDst).map(|address| address.sin6_port),
        };
        original.map_or(port, u16::from_be) == port
    }

    fn is_node(&self, peer: IpAddr) -> bool {
        peer.is_loopback() || self.resolver.nodes.has(peer)
    }

    pub(crate) fn entrance(&self, port: u16) -> Option<Arc<Entrance>> {
        self.entrances.read().iter().find(|entrance| entrance.entry.port == port).cloned()
    }
}

impl Connection {
    /// The status and location for a request if no route takes it. Like routes, it follows changes within a connection.
    pub(crate) fn redirect(&self, request: &Parts) -> Option<(StatusCode, String)> {
        match self.entrance().is_replaced.load(Relaxed) {
            true => self.shared().entrance(self.port())?.redirect(self, request),
            false => self.entrance().redirect(self, request),
        }
    }
}

impl Entrance {
    pub(crate) fn admits(&self, shared: &Shared, peer: IpAddr) -> bool {
        self.sources.as_ref().is_none_or(|it| contains(it, peer) || shared.is_node(peer))
    }

    /// Whether a peer is named as a proxy. Trusting everyone names none.
    pub(crate) fn stands_for_many(&self, peer: IpAddr) -> bool {
        let mut ranges = self.entry.forwarded_headers_from.iter().chain(&self.entry.proxy_protocol_from);
        ranges.any(|range| range.prefix_len() > 0 && range.contains(&peer))
    }

    fn redirect(&self, connection: &Connection, request: &Parts) -> Option<(StatusCode, String)> {
        let (redirection, authority) = (self.entry.redirection.as_ref()?, authority(connection, request)?);
        let (host, _) = split_authority(authority.to_str().ok()?)?;
        let status = match (redirection.is_temporary, request.method == Method::GET) {
            (false, true) => StatusCode::MOVED_PERMANENTLY,
            (false, false) => StatusCode::PERMANENT_REDIRECT,
            (true, true) => StatusCode::FOUND,
            (true, false) => StatusCode::TEMPORARY_REDIRECT,
        };
        let scheme = if redirection.is_http { "http" } else { "https" };
        let port = (redirection.port != scheme_port(!redirection.is_http)).then(|| format!(":{}", redirection.port));
        Some((status, format!("{scheme}://{host}{}{}", port.unwrap_or_default(), request.uri.path_and_query()?)))
    }
}
