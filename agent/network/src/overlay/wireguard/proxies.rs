//! The loopback sockets that stand for relayed peers. They pass on WireGuard's encrypted datagrams unchanged.
//!
//! WireGuard moves a peer's endpoint to the source of each authentic datagram. After a return to the direct path, a late datagram
//! from the relay therefore moves it back to the proxy, and the response would do the same to the other node without end. So a
//! proxy stays for a while and sends on the direct path: the relay drains, and no datagram is lost.

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::{Duration, Instant};

use coracle_common::overlay::WIREGUARD_PORT;
use coracle_relay::transport::{Channel, MAX_DATAGRAM, Relay, Route};
use coracle_tasks::Task;
use nix::sys::socket::{setsockopt, sockopt};
use parking_lot::{Mutex, RwLock};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::runtime::Handle;
use tokio_util::task::AbortOnDropHandle;

use super::peers::Detour;
use super::port::{FULL_TTL, Flow, Port};

/// How long datagrams may still come through the relay.
const DRAIN_TIME: Duration = Duration::from_secs(10);
/// Holds the bursts of TCP, in bytes.
const RECEIVE_BUFFER: usize = 1 << 20;

/// The proxies by the names of their nodes, so that they outlast a key.
#[derive(Debug)]
pub(super) struct Proxies {
    by_node: Arc<RwLock<BTreeMap<String, Proxy>>>,
    relay: Relay,
    runtime: Handle,
}

#[derive(Debug)]
struct Proxy {
    address: SocketAddr,
    forwarder: Arc<Forwarder>,
    _task: AbortOnDropHandle<()>,
}

#[derive(Debug)]
struct Forwarder {
    node: String,
    /// It is connected to WireGuard's port, so no other program can send through it.
    socket: AsyncFd<UdpSocket>,
    relay: Relay,
    drain: Mutex<Option<Drain>>,
}

/// The state of a proxy whose peer has returned to the direct path.
#[derive(Debug, Clone, Copy)]
struct Drain {
    flow: Flow,
    until: Instant,
}

impl Proxies {
    pub(super) fn new(relay: Relay, runtime: Handle) -> Self {
        let by_node = Arc::new(RwLock::new(BTreeMap::<String, Proxy>::new()));
        let shared = Arc::downgrade(&by_node);
        let receiver = move |node: &str, datagram: &[u8]| {
            let Some(by_node) = shared.upgrade() else { return };
            let forwarder = by_node.read().get(node).map(|proxy| proxy.forwarder.clone());
            if let Some(forwarder) = forwarder {
                // A failure is the loss of one datagram.
                let _ = forwarder.socket.get_ref().send(datagram);
            }
        };
        relay.listen(Channel::Wireguard, Some(Arc::new(receiver)));
        Self { by_node, relay, runtime }
    }

    /// Has the datagrams for a node relayed.
    pub(super) fn relay(&self, node: &str) -> io::Result<Detour> {
        let is_connected = matches!(self.relay.route(node), Route::Through(_));
        let mut by_node = self.by_node.write();
        let Some(proxy) = by_node.get(node) else {
            let proxy = self.open(node)?;
            let detour = Detour::Relayed(proxy.address);
            by_node.insert(node.to_owned(), proxy);
            return Ok(detour);
        };
        let was_draining = proxy.forwarder.drain.lock().take().is_some();
        Ok(if is_connected || was_draining { Detour::Relayed(proxy.address) } else { Detour::RelayLost })
    }

    /// Drains and then closes the proxies of the nodes that are not in `detours`, and adds those that have a direct path.
    pub(super) fn drain_others(&self, detours: &mut BTreeMap<String, Detour>, proven: impl Fn(&str) -> Option<Flow>) {
        let now = Instant::now();
        self.by_node.write().retain(|node, proxy| {
            if detours.contains_key(node) {
                return true;
            }
            let mut drain = proxy.forwarder.drain.lock();
            if drain.is_none() {
                *drain = proven(node).map(|flow| Drain { flow, until: now + DRAIN_TIME });
            }
            let Some(Drain { flow, until }) = *drain else { return false };
            detours.insert(node.clone(), Detour::Returning(flow.remote));
            now < until
        });
    }

    fn open(&self, node: &str) -> io::Result<Proxy> {
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
        socket.connect((Ipv4Addr::LOCALHOST, WIREGUARD_PORT))?;
        socket.set_nonblocking(true)?;
        // Without the capability, the default size has to do.
        let _ = setsockopt(&socket, sockopt::RcvBufForce, &RECEIVE_BUFFER);
        let address = socket.local_addr()?;
        let _runtime = self.runtime.enter();
        // SAFETY: the descriptor is open and stays the same one as long as it is owned here.
        let socket = unsafe { AsyncFd::register_with_interest(socket, Interest::READABLE)? };
        let forwarder =
            Arc::new(Forwarder { node: node.to_owned(), socket, relay: self.relay.clone(), drain: Mutex::new(None) });
        let task = Task::Overlay.owned().about("WireGuard relay").run(forwarder.clone(), Forwarder::run);
        Ok(Proxy { address, forwarder, _task: AbortOnDropHandle::new(coracle_tasks::spawn(task)) })
    }
}

impl Forwarder {
    async fn run(self: Arc<Self>) {
        let mut buffer = vec![0; MAX_DATAGRAM];
        let mut port = None;
        loop {
            let received = self.socket.async_io(Interest::READABLE, |socket| socket.recv(&mut buffer)).await;
            if let Err(error) = received.and_then(|length| self.forward(&buffer[..length], &mut port)) {
                tracing::debug!(node = self.node, %error, "failed to forward a WireGuard datagram");
                tokio::task::yield_now().await;
            }
        }
    }

    fn forward(&self, datagram: &[u8], port: &mut Option<Port>) -> io::Result<()> {
        let drain = *self.drain.lock();
        if let Some(Drain { flow, .. }) = drain {
            return Port::in_slot(port, flow)?.send(flow, FULL_TTL, datagram);
        }
        *port = None;
        self.relay.send(&self.node, Channel::Wireguard, datagram);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use nix::sys::socket::getsockopt;

    use super::*;

    #[tokio::test]
    async fn the_kernel_holds_two_mebibytes_for_a_relayed_peer() {
        if crate::tests::is_root() {
            let proxy = Proxies::new(Relay::default(), Handle::current()).open("a").unwrap();
            assert_eq!(getsockopt(proxy.forwarder.socket.get_ref(), sockopt::RcvBuf), Ok(2 << 20));
        }
    }
}
