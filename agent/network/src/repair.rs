//! Puts back what others take away of the node's part of the network: forwarding, the cluster DNS address, the routes to Services,
//! and the links, routes and neighbours of pods. (The overlay and the service proxy do the same for theirs.) Also keeps our
//! routing rules, reports what collides with the cluster's network, and lends its threads to [`Tunnels`] and the [`Trigger`] of
//! the fast path.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use coracle_apimachinery::error_chain::explain;
use coracle_apimachinery::ordering::Gather;
use coracle_common::findings::{Code, Finding};
use coracle_host::events::Recorder;
use coracle_tasks::Task;
use k8s_openapi::api::core::v1::ObjectReference;
use parking_lot::Mutex;

use super::attach::{self, PodLink};
use super::config::NetworkConfig;
use super::fast_path::{Switch, Trigger};
use super::mailbox::{Inbox, Informer, Mailbox, Nothing, mailbox};
use super::netlink::changes::{self, HOST_GROUPS};
use super::netlink::route::is_loss;
use super::netlink::rule::concerns_routing;
use super::netlink::{NetlinkError, Socket};
use super::tunnels::Tunnels;
use super::{NetworkError, cni, conflicts, gateway, host, ipam, names, proxy, routing};

/// A read of the kernel begins when nothing new came for so long …
const DEBOUNCE_DELAY: Duration = Duration::from_millis(10);
/// … or so long after the first news.
const MAX_DEBOUNCE_DELAY: Duration = Duration::from_millis(100);
/// First and longest pause after something was refused.
const RETRY_DELAY: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(15));

/// A pod that has the rights to may remove its own link again and again: it gets it back at most so often.
const POD_REPAIR_INTERVAL: Duration = Duration::from_secs(5);

/// What the thread receives.
#[derive(Debug, Clone)]
pub(crate) enum Input {
    /// Something was removed, or another program has changed the routing.
    Disturbed,
    /// The node has these addresses now.
    NodeIps(Vec<IpAddr>),
    /// A pod may have changed its routes.
    PodRouting,
    /// The cluster's switch for the fast path has this value.
    FastPath(bool),
}

/// The pods that are attached, by uid. Whoever detaches one takes it out first: as long as the lock is held nothing is mended.
pub(crate) type Attached = Arc<Mutex<BTreeMap<String, AttachedPod>>>;

/// An attached pod.
#[derive(Debug, Clone)]
pub(crate) struct AttachedPod {
    pub(crate) link: PodLink,
    pub(crate) netns: PathBuf,
    /// The subject of its events.
    pub(crate) object: ObjectReference,
}

/// Starts the thread, in the namespace of the calling one; it ends when the mailbox is gone.
///
/// # Errors
/// No netlink socket or no thread.
pub(crate) fn start(
    config: &NetworkConfig,
    pods: Attached,
    proxy: Option<Informer<proxy::Input>>,
    recorder: Option<Recorder>,
) -> io::Result<Mailbox<Input>> {
    let (sender, inbox) = mailbox();
    let ranges = [&config.cluster_cidrs[..], &config.service_cidrs].concat();
    let relevant = move |header: &super::netlink::Header, payload: &[u8]| {
        is_loss(header.kind, payload) || concerns_routing(header.kind, payload, &ranges)
    };
    let informer = sender.informer();
    let switch = Switch::default();
    let mut fast_path = Trigger::new(config, sender.informer(), switch.clone());
    changes::watch("host-changes", Socket::route()?, &HOST_GROUPS, relevant, move |is_relevant| {
        let is_running = if is_relevant { informer.send(Input::Disturbed) } else { informer.has_receiver() };
        if is_running {
            fast_path.poll();
        }
        is_running
    })?;
    let tunnels = proxy.and_then(|proxy| {
        let tunnels = Tunnels::follow(proxy, recorder, config.cluster_cidrs.clone(), sender.informer());
        tunnels.inspect_err(|error| tracing::warn!(%error, "cannot follow the routes of pods with a VPN")).ok()
    });
    let mut worker = Worker {
        config: config.clone(),
        pods,
        tunnels,
        fast_path: switch,
        due: Due::default(),
        mended: BTreeMap::new(),
        without_gateway: BTreeSet::new(),
        retry: None,
    };
    sender.send(Input::Disturbed);
    sender.send(Input::PodRouting);
    std::thread::Builder::new()
        .name("host-network".into())
        .spawn(move || Task::HostNetwork.run_blocking("", &mut |_| worker.run(&inbox)))?;
    Ok(sender)
}

/// What has to be read again.
#[derive(Default)]
struct Due {
    node: bool,
    pod_routes: bool,
}

struct Worker {
    config: NetworkConfig,
    pods: Attached,
    /// `None` without a service proxy.
    tunnels: Option<Tunnels>,
    fast_path: Switch,
    due: Due,
    /// When links of pods were put back.
    mended: BTreeMap<String, Instant>,
    /// The namespaces of sandboxes that do not know their gateway, such as those of previous releases. Routes to them have no source.
    without_gateway: BTreeSet<PathBuf>,
    /// When to check again although nothing is new.
    retry: Option<Duration>,
}

impl Worker {
    fn run(&mut self, inbox: &Inbox<Input>) {
        loop {
            let scan_delay =
                if self.due.pod_routes { self.tunnels.as_ref().map(Tunnels::remaining_pause) } else { None };
            match inbox.receive(self.retry.into_iter().chain(scan_delay).min()) {
                Ok(input) => self.take(input),
                Err(Nothing::Yet) => {}
                Err(Nothing::Ever) => return,
            }
            // A VPN client changes several routes in a row, and the longer delay lets one scan see them all.
            let quiet = if self.due.node { DEBOUNCE_DELAY } else { MAX_DEBOUNCE_DELAY };
            if !inbox.coalesce(quiet, MAX_DEBOUNCE_DELAY, |input| self.take(input)) {
                return;
            }
            self.update_tunnels();
            let is_due = std::mem::take(&mut self.due.node);
            if !is_due && self.retry.is_none() {
                continue;
            }
            let outcome = self.repair();
            self.retry = match (&outcome, self.retry) {
                (Ok(postponed), _) => postponed.then_some(POD_REPAIR_INTERVAL),
                (Err(_), Some(last)) => Some((last * 2).min(RETRY_DELAY.1)),
                (Err(_), None) => Some(RETRY_DELAY.0),
            };
            let finding = outcome.err().map(|(error, is_blocking)| {
                let what = format!("the node's network cannot be repaired: {}", explain(&error));
                Finding {
                    blocking: is_blocking,
                    ..Finding::new(what, "run `coracle check-config`; the repair is retried")
                }
            });
            self.config.findings.set(Code::NetworkRepairFailed, finding);
        }
    }

    fn take(&mut self, input: Input) {
        match input {
            Input::Disturbed => self.due.node = true,
            Input::FastPath(is_on) => self.fast_path.set(is_on),
            Input::PodRouting => self.due.pod_routes = true,
            Input::NodeIps(ips) => {
                self.config.node_ips = ips;
                self.due = Due { node: true, pod_routes: true };
            }
        }
    }

    fn update_tunnels(&mut self) {
        let Some(tunnels) = &mut self.tunnels else { return };
        if self.due.pod_routes && tunnels.remaining_pause().is_zero() {
            self.due.pod_routes = false;
            tunnels.scan(&self.pods, &self.config.node_ips);
        } else {
            tunnels.forget_detached(&self.pods);
        }
    }

    /// True when a pod has to wait. An error comes with whether it concerns all pods.
    fn repair(&mut self) -> Result<bool, (NetworkError, bool)> {
        self.repair_host().map_err(|error| (error, true))?;
        let routing = self.check_routing().map_err(NetworkError::from);
        routing.and(self.repair_pods()).map_err(|error| (error, false))
    }

    fn check_routing(&self) -> Result<(), NetlinkError> {
        let NetworkConfig { cluster_cidrs, service_cidrs, backend, findings, .. } = &self.config;
        findings.set(Code::SecondInstance, crate::instances::finding(&self.config.instance_id)?);
        // The plug-in has links and routes in both ranges, and routing rules that ours must not precede.
        if cni::is_active(&self.config.agent_dir) {
            findings.set(Code::NetworkOverlap, None);
            return routing::protect(&[]);
        }
        let overlap = conflicts::overlap(cluster_cidrs, service_cidrs, *backend)?;
        findings.set(Code::NetworkOverlap, overlap.map(|found| found.finding()));
        findings.set(Code::NetworkManagerConflict, conflicts::managed_link()?);
        routing::protect(&[&cluster_cidrs[..], service_cidrs].concat())
    }

    fn repair_host(&self) -> Result<(), NetworkError> {
        let missing = host::missing(&self.config)?;
        if !missing.is_empty() {
            host::prepare(&self.config)?;
            tracing::warn!(what = missing.join(", "), "restored parts of the node's network that had been removed");
        }
        Ok(())
    }

    fn repair_pods(&mut self) -> Result<bool, NetworkError> {
        let mut socket = Socket::route().map_err(NetlinkError::from)?;
        let pods = self.pods.lock();
        let agent_dir = &self.config.agent_dir;
        // The current ranges count without pods too, since one may be joining.
        let subnets = if cni::is_active(agent_dir) { Vec::new() } else { ipam::stored_ranges(&agent_dir.join("ipam")) };
        gateway::retain(&mut socket, &self.config.instance_id, &subnets)?;
        self.mended.retain(|_, at| at.elapsed() < POD_REPAIR_INTERVAL);
        self.without_gateway.retain(|netns| pods.values().any(|pod| pod.netns == *netns));
        let mut result = Ok(false);
        for (uid, pod, loss) in incomplete(&mut socket, &pods)? {
            // Its end takes the link with it, and is dealt with elsewhere.
            if !pod.netns.exists() {
                continue;
            }
            if loss == Loss::Gateway && self.without_gateway.contains(&pod.netns) {
                continue;
            }
            if loss == Loss::Gateway && matches!(on_own_thread(pod, attach::knows_gateways), Ok(false)) {
                self.without_gateway.insert(pod.netns.clone());
                continue;
            }
            if self.mended.contains_key(uid) {
                result = result.map(|_| true);
                continue;
            }
            self.mended.insert(uid.clone(), Instant::now());
            // A new link comes with new routes in the pod.
            self.without_gateway.remove(&pod.netns);
            self.due.pod_routes = true;
            match on_own_thread(pod, attach::join) {
                Ok(()) => tracing::warn!(uid, "restored a pod's link or routes that had been removed"),
                Err(error) => result = Err(error),
            }
        }
        result
    }
}

/// What is missing of the node's side of a pod.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Loss {
    /// A link, a route or a neighbour.
    Link,
    /// Only what sandboxes with a subnet need: proxy ARP, the gateway's address, or the source of a route. IPv6 loses the last two
    /// with a link that goes down, but keeps the route.
    Gateway,
}

/// The pods of which something is missing.
fn incomplete<'a>(
    socket: &mut Socket,
    pods: &'a BTreeMap<String, AttachedPod>,
) -> Result<Vec<(&'a String, &'a AttachedPod, Loss)>, NetworkError> {
    if pods.is_empty() {
        return Ok(Vec::new());
    }
    let links: BTreeMap<String, u32> =
        socket.links()?.into_iter().filter(|link| link.is_up).map(|link| (link.name, link.index)).gather();
    let sources: BTreeMap<(u32, IpAddr), Option<IpAddr>> =
        socket.own_routes()?.into_iter().map(|route| ((route.device, route.to.addr()), route.source)).gather();
    let addresses: BTreeSet<(u32, IpAddr)> = socket.addresses()?.into_iter().gather();
    let neighbours: BTreeSet<(u32, IpAddr)> =
        socket.permanent_neighbours()?.into_iter().map(|(device, ip, _)| (device, ip)).gather();
    let loss = |pod: &AttachedPod| {
        let Some(&device) = links.get(&pod.link.name) else { return Some(Loss::Link) };
        let has_queue = pod.link.bandwidth.egress.is_none() || links.contains_key(&names::egress_link(&pod.link.name));
        let is_routed = |ip: &IpAddr| sources.contains_key(&(device, *ip)) && neighbours.contains(&(device, *ip));
        if !has_queue || !pod.link.ips.iter().all(is_routed) {
            return Some(Loss::Link);
        }
        let [services_link, _] = names::services_links(&pod.link.instance_id);
        let has_gateways = pod.link.ips_in_subnets().all(|(ip, subnet)| {
            let gateway = gateway::address(subnet);
            let is_assigned = links.get(&services_link).is_some_and(|link| addresses.contains(&(*link, gateway)));
            is_assigned && sources.get(&(device, ip)) == Some(&Some(gateway))
        });
        (!has_gateways || !attach::has_proxy_arp(&pod.link)).then_some(Loss::Gateway)
    };
    Ok(pods.iter().filter_map(|(uid, pod)| Some((uid, pod, loss(pod)?))).collect())
}

/// Runs `work` on a thread that may stay in the pod's namespace.
fn on_own_thread<T: Send + 'static>(
    pod: &AttachedPod,
    work: fn(&PodLink, &Path) -> Result<T, NetworkError>,
) -> Result<T, NetworkError> {
    let pod = pod.clone();
    let failed = |source| NetworkError::Kernel { step: "start a thread".into(), source };
    let thread = std::thread::Builder::new().name("pod-network".into()).spawn(move || work(&pod.link, &pod.netns));
    thread.map_err(failed)?.join().map_err(|_| failed(io::Error::other("the thread ended early")))?
}
