//! Finds the pods that route the world through a tunnel of their own, such as a VPN sidecar's.
//!
//! Such a pod would respond through its tunnel to every client outside of the pod ranges. Under Flannel a Service hides those
//! clients behind the pod's gateway. The service proxy does that only for the pods found here, so all others keep seeing the
//! addresses of their clients.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use coracle_apimachinery::error_chain::explain;
use coracle_apimachinery::ordering::Gather;
use ipnet::IpNet;
use nix::sched::{CloneFlags, setns};

use super::mailbox::Informer;
use super::names::POD_LINK;
use super::netlink::changes::{self, ROUTING_GROUPS};
use super::netlink::rule::may_divert;
use super::netlink::{Header, NetlinkError, Socket};
use super::repair::{self, Attached, AttachedPod};
use super::{gateway, proxy};

/// These stand for clients on the internet (RFC 5737, RFC 3849). Only their routes are looked up; nothing is sent.
const REMOTE_CLIENTS: [IpAddr; 2] =
    [IpAddr::V4(Ipv4Addr::new(203, 0, 113, 1)), IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0xffff, 0, 0, 0, 0, 1))];

/// A pod can change its routes without end. The pause after a scan is so many times as long as the scan …
const PAUSE_FACTOR: u32 = 100;
/// … within these limits.
const PAUSE: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(5));

/// The diverted addresses of each sandbox that has some, by the path of its namespace.
type Diverted = BTreeMap<PathBuf, Vec<IpAddr>>;

/// The pods with tunnels, and when to scan for them.
pub(crate) struct Tunnels {
    proxy: Informer<proxy::Input>,
    /// What the service proxy was last sent.
    diverted: Diverted,
    /// Set from a notification until the next scan, so that further notifications do not wake the owner.
    is_reported: Arc<AtomicBool>,
    paused_until: Instant,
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
        let is_reported = Arc::new(AtomicBool::new(false));
        let shared = Arc::clone(&is_reported);
        let notify = move |is_relevant: bool| {
            if is_relevant && !shared.swap(true, Ordering::SeqCst) {
                owner.send(repair::Input::PodRouting)
            } else {
                owner.has_receiver()
            }
        };
        changes::watch("pod-changes", socket, &ROUTING_GROUPS, relevant, notify)?;
        Ok(Self { proxy, diverted: Diverted::new(), is_reported, paused_until: Instant::now() })
    }

    /// How long the next scan has to wait.
    pub(crate) fn remaining_pause(&self) -> Duration {
        self.paused_until.saturating_duration_since(Instant::now())
    }

    /// Forgets the pods that are gone, since others may get their addresses. This makes no request to the kernel.
    pub(crate) fn forget_detached(&mut self, pods: &Attached) {
        let mut left = self.diverted.clone();
        left.retain(|netns, _| pods.lock().values().any(|pod| pod.netns == *netns));
        self.publish(left);
    }

    /// Reads the routes of `pods`, and notifies the service proxy of a change.
    pub(crate) fn scan(&mut self, pods: &Attached, node_ips: &[IpAddr]) {
        self.is_reported.store(false, Ordering::SeqCst);
        let pods: Vec<AttachedPod> = pods.lock().values().cloned().collect();
        let began = Instant::now();
        let clients = [node_ips, &REMOTE_CLIENTS].concat();
        let read = move || {
            let mut found = Diverted::new();
            for pod in pods {
                match diverted_addresses(&pod, &clients) {
                    Ok(addresses) if addresses.is_empty() => {}
                    Ok(addresses) => drop(found.insert(pod.netns, addresses)),
                    // A sandbox can end at any time.
                    Err(error) => tracing::debug!(error = explain(&error), "failed to read the routes of a pod"),
                }
            }
            found
        };
        let thread = std::thread::Builder::new().name("pod-network".into()).spawn(read);
        if let Ok(Ok(found)) = thread.map(std::thread::JoinHandle::join) {
            self.publish(found);
        } else {
            tracing::warn!("failed to run the thread that reads the routes of pods");
        }
        self.paused_until = Instant::now() + (began.elapsed() * PAUSE_FACTOR).clamp(PAUSE.0, PAUSE.1);
    }

    fn publish(&mut self, diverted: Diverted) {
        if diverted != self.diverted {
            let addresses: BTreeSet<IpAddr> = diverted.values().flatten().copied().gather();
            self.proxy.send(proxy::Input::Tunnelled(addresses));
            self.diverted = diverted;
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
