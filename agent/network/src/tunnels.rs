//! Finds the pods that have a tunnel of their own, such as a VPN sidecar's.
//!
//! Such a pod may respond through its tunnel to any client outside of the pod ranges. Under Flannel a Service hides those
//! clients behind the pod's gateway. The service proxy does that only for the pods found here, so all others keep seeing the
//! addresses of their clients.
//!
//! The same scan finds the pods that route through another pod. Such a pod gets a warning, and the rule of [`next_hops`], which it
//! lacks if an earlier release has started it or if it has flushed its ruleset. If that route is its way to the world, the service
//! proxy also confines it to the cluster, which no flush in the pod can undo.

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
use coracle_host::events::{EventType, Recorder};
use ipnet::IpNet;
use nix::sched::{CloneFlags, setns};
use parking_lot::Mutex;

use super::mailbox::Informer;
use super::names::POD_LINK;
use super::netlink::changes::{self, ROUTING_GROUPS};
use super::netlink::route::NextHop;
use super::netlink::rule::may_divert;
use super::netlink::{Header, NetlinkError, Socket};
use super::proxy::tables::Map;
use super::repair::{self, Attached, AttachedPod};
use super::{gateway, next_hops, proxy};

/// These stand for clients on the internet (RFC 5737, RFC 3849). Only their routes are looked up; nothing is sent.
const REMOTE_CLIENTS: [IpAddr; 2] =
    [IpAddr::V4(Ipv4Addr::new(203, 0, 113, 1)), IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0xffff, 0, 0, 0, 0, 1))];

/// A pod can have any number of routes. Only so many are searched for one through another pod.
const SEARCHED_ROUTES: usize = 1000;

/// A pod can change its routes without end. The pause after a scan is so many times as long as the scan …
const PAUSE_FACTOR: u32 = 100;
/// … within these limits.
const PAUSE: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(5));

/// How the routes of a pod differ from those that it began with.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Diversion {
    /// Its addresses from which its gateway is reached directly, but some client may not be.
    tunnelled: Vec<IpAddr>,
    /// Its IPv4 address, if it routes the world through another pod.
    confined: Option<IpAddr>,
    /// Another pod that one of its routes has as the next hop.
    via_pod: Option<IpAddr>,
}

/// The diversion of each sandbox that has one, by the path of its namespace.
type Diverted = BTreeMap<PathBuf, Diversion>;

/// The pods with tunnels, and when to scan for them.
pub(crate) struct Tunnels {
    proxy: Informer<proxy::Input>,
    recorder: Option<Recorder>,
    /// The gateways of the pods at the last scan. A new route through any other address causes a scan.
    /// The set is empty while a pod is confined, because a new default route through the gateway releases it.
    gateways: Arc<Mutex<BTreeSet<IpAddr>>>,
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
        recorder: Option<Recorder>,
        cluster_cidrs: Vec<IpNet>,
        owner: Informer<repair::Input>,
    ) -> io::Result<Self> {
        let socket = Socket::route()?;
        socket.subscribe_to_peers()?;
        let gateways = Arc::new(Mutex::new(BTreeSet::new()));
        let known = Arc::clone(&gateways);
        let relevant =
            move |header: &Header, payload: &[u8]| may_divert(header, payload, &cluster_cidrs, &known.lock());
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
        Ok(Self { proxy, recorder, gateways, diverted: Diverted::new(), is_reported, paused_until: Instant::now() })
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
        let had_confined_pod = self.has_confined_pod();
        self.scan_once(pods, node_ips);
        if self.has_confined_pod() && !had_confined_pod {
            self.gateways.lock().clear();
            // Until now, a default route that releases the pod has counted as an initial one.
            self.scan_once(pods, node_ips);
        }
    }

    fn has_confined_pod(&self) -> bool {
        self.diverted.values().any(|pod| pod.confined.is_some())
    }

    fn scan_once(&mut self, pods: &Attached, node_ips: &[IpAddr]) {
        self.is_reported.store(false, Ordering::SeqCst);
        let pods: Vec<AttachedPod> = pods.lock().values().cloned().collect();
        if !self.has_confined_pod() {
            let subnets = pods.iter().flat_map(|pod| &pod.link.subnets);
            *self.gateways.lock() = subnets.copied().map(gateway::address).gather();
        }
        let began = Instant::now();
        let clients = [node_ips, &REMOTE_CLIENTS].concat();
        let read = move || {
            let mut found = Vec::new();
            for pod in pods {
                match Diversion::read(&pod, &clients) {
                    Ok(diversion) if diversion == Diversion::default() => {}
                    Ok(diversion) => found.push((pod, diversion)),
                    // A sandbox can end at any time.
                    Err(error) => tracing::debug!(error = explain(&error), "failed to read the routes of a pod"),
                }
            }
            found
        };
        let thread = std::thread::Builder::new().name("pod-network".into()).spawn(read);
        if let Ok(Ok(found)) = thread.map(std::thread::JoinHandle::join) {
            for (pod, diversion) in &found {
                self.report(pod, diversion);
            }
            self.publish(found.into_iter().map(|(pod, diversion)| (pod.netns, diversion)).gather());
        } else {
            tracing::warn!("failed to run the thread that reads the routes of pods");
        }
        self.paused_until = Instant::now() + (began.elapsed() * PAUSE_FACTOR).clamp(PAUSE.0, PAUSE.1);
    }

    /// Records a warning that is new since the last scan.
    fn report(&self, pod: &AttachedPod, diversion: &Diversion) {
        let Some(warning) = diversion.warning() else { return };
        let last = self.diverted.get(&pod.netns).and_then(Diversion::warning);
        if last.as_ref() != Some(&warning)
            && let Some(recorder) = &self.recorder
        {
            recorder.record(pod.object.clone(), EventType::Warning, "RouteThroughPod", warning);
        }
    }

    fn publish(&mut self, diverted: Diverted) {
        if diverted != self.diverted {
            let tunnelled = diverted.values().flat_map(|pod| &pod.tunnelled).map(|ip| (*ip, Map::Tunnelled));
            let confined = diverted.values().filter_map(|pod| pod.confined).map(|ip| (ip, Map::Confined));
            self.proxy.send(proxy::Input::Diverted(tunnelled.chain(confined).gather()));
            self.diverted = diverted;
        }
    }
}

impl Diversion {
    /// Leaves the calling thread in the pod's namespace.
    fn read(pod: &AttachedPod, clients: &[IpAddr]) -> Result<Self, NetlinkError> {
        setns(File::open(&pod.netns)?, CloneFlags::CLONE_NEWNET).map_err(io::Error::from)?;
        let mut socket = Socket::route()?;
        let mut found = Self::default();
        let Some(link) = socket.link(POD_LINK)? else { return Ok(found) };
        let leads_to_pod =
            |hop: &NextHop| hop.device == link.index && hop.via.is_some_and(|via| is_other_pod(pod, via));
        let is_direct = |hop: Option<NextHop>| hop.is_some_and(|hop| hop.device == link.index && !leads_to_pod(&hop));
        // The lookups miss a tunnel for a few networks, and the firewall that comes with a tunnel.
        let has_tunnel = socket.has_tunnel(link.index)?;
        for (ip, subnet) in pod.link.ips_in_subnets() {
            let mut responds_to_all = !has_tunnel;
            for client in clients.iter().filter(|client| client.is_ipv4() == ip.is_ipv4() && !client.is_loopback()) {
                responds_to_all &= is_direct(socket.next_hop(ip, *client)?);
            }
            if !responds_to_all && is_direct(socket.next_hop(ip, gateway::address(subnet))?) {
                found.tunnelled.push(ip);
            }
            let [world, _] = REMOTE_CLIENTS;
            if ip.is_ipv4()
                && let Some(hop) = socket.next_hop(ip, world)?.filter(leads_to_pod)
            {
                found.confined = Some(ip);
                found.via_pod = hop.via;
            }
        }
        if found.via_pod.is_none() {
            found.via_pod = socket.find_next_hop(SEARCHED_ROUTES, leads_to_pod)?.and_then(|hop| hop.via);
        }
        if found.via_pod.is_some() {
            next_hops::restrict(&pod.link);
        }
        Ok(found)
    }

    fn warning(&self) -> Option<String> {
        let via = self.via_pod?;
        let effect = if self.confined.is_some() {
            "so the node drops what this pod sends to other addresses than those of pods and Services"
        } else {
            "so the packets of that route are dropped, unless they are for pods or Services"
        };
        Some(format!(
            "a route on {POD_LINK} has the next hop {via}, but only the node can be a next hop, {effect}; \
             route through a tunnel to {via} instead, such as a VXLAN link"
        ))
    }
}

/// Whether `ip` is in the ranges of pods, and neither this pod's address nor its gateway. A pod of a former range has no
/// subnet, so its gateway is unknown.
fn is_other_pod(pod: &AttachedPod, ip: IpAddr) -> bool {
    let is_gateway = pod.link.subnets.iter().any(|subnet| gateway::address(*subnet) == ip);
    let is_in_cluster = pod.link.cluster_cidrs.iter().any(|range| range.contains(&ip));
    is_in_cluster && !pod.link.subnets.is_empty() && !is_gateway && !pod.link.ips.contains(&ip)
}
