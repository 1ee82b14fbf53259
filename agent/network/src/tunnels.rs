//! Finds the pods that route the world through a tunnel of their own, such as a VPN sidecar's.
//!
//! Such a pod would respond through its tunnel to every client outside of the pod ranges. Under Flannel a Service hides those
//! clients behind the pod's gateway. The service proxy does that only for the pods found here, so all others keep seeing the
//! addresses of their clients.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use coracle_apimachinery::error_chain::explain;
use ipnet::IpNet;
use nix::sched::{CloneFlags, setns};

use super::mailbox::Informer;
use super::names::POD_LINK;
use super::netlink::changes::{self, ROUTING_GROUPS};
use super::netlink::rule::may_divert;
use super::netlink::{Header, NetlinkError, Socket};
use super::repair::{self, AttachedPod};
use super::{gateway, proxy};

/// These stand for clients on the internet (RFC 5737, RFC 3849). Only their routes are looked up; nothing is sent.
const REMOTE_CLIENTS: [IpAddr; 2] =
    [IpAddr::V4(Ipv4Addr::new(203, 0, 113, 1)), IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0xffff, 0, 0, 0, 0, 1))];

/// What the service proxy was last sent.
pub(crate) struct Tunnels {
    proxy: Informer<proxy::Input>,
    addresses: BTreeSet<IpAddr>,
}

impl Tunnels {
    /// From now on, `owner` is notified of changes to the routes of pods. The calling thread must be in the node's namespace.
    pub(crate) fn follow(
        proxy: Informer<proxy::Input>,
        cluster_cidrs: Vec<IpNet>,
        owner: Informer<repair::Input>,
    ) -> io::Result<Self> {
        let socket = Socket::route()?;
        socket.subscribe_to_peers()?;
        let relevant = move |header: &Header, payload: &[u8]| may_divert(header, payload, &cluster_cidrs);
        changes::listen("pod-changes", socket, &ROUTING_GROUPS, relevant, owner, repair::Input::PodRouting)?;
        Ok(Self { proxy, addresses: BTreeSet::new() })
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.addresses.is_empty()
    }

    /// Reads the routes of `pods`, and notifies the service proxy of a change.
    pub(crate) fn update(&mut self, pods: Vec<AttachedPod>, node_ips: &[IpAddr]) {
        let clients = [node_ips, &REMOTE_CLIENTS].concat();
        let read = move || {
            let mut found = BTreeSet::new();
            for pod in &pods {
                match diverted_addresses(pod, &clients) {
                    Ok(addresses) => found.extend(addresses),
                    // A sandbox can end at any time.
                    Err(error) => tracing::debug!(error = explain(&error), "failed to read the routes of a pod"),
                }
            }
            found
        };
        let thread = std::thread::Builder::new().name("pod-network".into()).spawn(read);
        let Ok(Ok(found)) = thread.map(std::thread::JoinHandle::join) else {
            tracing::warn!("failed to run the thread that reads the routes of pods");
            return;
        };
        if found != self.addresses {
            self.addresses.clone_from(&found);
            self.proxy.send(proxy::Input::Tunnelled(found));
        }
    }
}

/// The pod's addresses from which its gateway is reached through its link, but one of `clients` is not. Leaves the calling thread
/// in the pod's namespace.
fn diverted_addresses(pod: &AttachedPod, clients: &[IpAddr]) -> Result<Vec<IpAddr>, NetlinkError> {
    setns(File::open(&pod.netns)?, CloneFlags::CLONE_NEWNET).map_err(io::Error::from)?;
    let mut socket = Socket::route()?;
    let Some(link) = socket.link(POD_LINK)? else { return Ok(Vec::new()) };
    let mut diverted = Vec::new();
    for (ip, subnet) in pod.link.ips_in_subnets() {
        let mut responds_to = |client| socket.device_of_route(ip, client).map(|device| device == Some(link.index));
        let mut responds_to_all = true;
        for client in clients.iter().filter(|client| client.is_ipv4() == ip.is_ipv4() && !client.is_loopback()) {
            responds_to_all &= responds_to(*client)?;
        }
        if !responds_to_all && responds_to(gateway::address(subnet))? {
            diverted.push(ip);
        }
    }
    Ok(diverted)
}
