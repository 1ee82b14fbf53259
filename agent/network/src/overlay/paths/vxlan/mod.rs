//! The paths of the backend `vxlan`.
//!
//! A relayed range is routed into a veth pair, whose other end a packet socket reads and writes. Its packets therefore pass the same
//! hooks of netfilter as those of a VXLAN link, and no port exists that a pod or a user could send to. The routes outlive the
//! process, so that packets are dropped meanwhile and not sent to whichever machine has the node's private address.
//!
//! A forwarding entry to a local UDP socket would not do, because VXLAN drops packets for a local address before Linux 6.5.
//!
//! | module | what it holds |
//! | --- | --- |
//! | `probes` | the frames that test the VXLAN links |
//! | `port` | the packet socket between the veth pair and the relay |
//! | `datagram` | a relayed packet, and its checks (pure) |
//! | `offloads` | which work the kernel may leave to the receiving node |

mod datagram;
pub(crate) mod offloads;
mod port;
mod probes;

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use coracle_relay::transport::{Channel, Relay};
use coracle_tasks::Task;
use ipnet::IpNet;
use parking_lot::RwLock;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{Backend, Paths, Target, View};
use crate::NetworkConfig;
use crate::netlink::route::Mac;
use port::Port;
use probes::Probes;

/// The targets of the current view, for the tasks that read sockets.
type Targets = Arc<RwLock<BTreeMap<IpNet, Target>>>;

/// The sockets, each with the guard that ends its task.
pub(crate) struct Vxlan {
    instance_id: String,
    paths: Paths,
    relay: Relay,
    targets: Targets,
    probes: Option<(Arc<Probes>, DropGuard)>,
    port: Option<(u32, DropGuard)>,
    /// The index of the WireGuard link.
    wireguard: Option<u32>,
    /// A socket could not be opened. The next view causes another attempt.
    has_failed: bool,
}

impl Vxlan {
    pub(crate) fn new(config: &NetworkConfig) -> Self {
        Self {
            instance_id: config.instance_id.clone(),
            paths: config.paths.clone(),
            relay: config.relay.clone(),
            targets: Targets::default(),
            probes: None,
            port: None,
            wireguard: None,
            has_failed: false,
        }
    }

    fn update_probes(&mut self, view: &View) -> io::Result<()> {
        if view.targets.is_empty() {
            self.probes = None;
        } else if self.probes.as_ref().is_none_or(|(probes, _)| probes.links != view.links) {
            let probes = Arc::new(Probes::open(view.links.clone(), self.targets.clone(), self.paths.clone())?);
            let stop = CancellationToken::new();
            coracle_tasks::spawn(Task::Overlay.until(&stop).about("VXLAN probes").run(probes.clone(), Probes::serve));
            self.probes = Some((probes, stop.drop_guard()));
        }
        Ok(())
    }

    fn update_port(&mut self, view: &View) -> io::Result<()> {
        if self.port.as_ref().map(|(index, _)| *index) == view.relay_port {
            return Ok(());
        }
        self.port = None;
        self.relay.listen(Channel::Packets, None);
        let Some(index) = view.relay_port else { return Ok(()) };
        let port = Arc::new(Port::open(&self.instance_id, index, self.targets.clone(), self.relay.clone())?);
        // The port holds the relay, so the relay must not hold the port.
        let weak = Arc::downgrade(&port);
        let receiver = move |sender: &str, datagram: &[u8]| {
            if let Some(port) = weak.upgrade() {
                port.inject(sender, datagram);
            }
        };
        self.relay.listen(Channel::Packets, Some(Arc::new(receiver)));
        let stop = CancellationToken::new();
        coracle_tasks::spawn(Task::Overlay.until(&stop).about("relayed packets").run(port, Port::forward));
        self.port = Some((index, stop.drop_guard()));
        Ok(())
    }
}

impl Backend for Vxlan {
    fn update(&mut self, view: &View) {
        self.targets.write().clone_from(&view.targets);
        self.wireguard = view.wireguard.map(|(index, _)| index);
        let outcome = self.update_probes(view).and_then(|()| self.update_port(view));
        self.has_failed = outcome.is_err();
        if let Err(error) = outcome {
            tracing::warn!(%error, "failed to open a packet socket, which the relay needs");
        }
    }

    fn probe(&mut self, target: &Target, stamp: u32, is_relayed: bool) {
        if let Some((probes, _)) = self.probes.as_ref().filter(|_| target.protection.is_clear()) {
            probes.request(target, stamp, is_relayed);
        }
    }

    fn send_directly(&mut self, target: &Target, packet: &[u8]) -> bool {
        let Some((probes, _)) = &self.probes else { return false };
        let protocol = datagram::ether_type(target.range.addr());
        if target.protection.is_clear() {
            probes.send(target, protocol, packet);
        } else if let Some(link) = self.wireguard {
            // WireGuard has no hardware addresses.
            probes.send_through(target, (link, Mac::default()), protocol, packet);
        }
        true
    }

    fn can_relay(&self) -> bool {
        !self.has_failed
    }
}
