//! Pods of different nodes: from Node objects to routes, and with VXLAN to a link, neighbours and forwarding entries.
//!
//! Every node works out the same facts from the same objects: a node's hardware address follows from its name, its
//! address on the overlay is the first of its range. Packets decide only whether a node is routed directly or relayed.
//!
//! | module | what it holds |
//! | --- | --- |
//! | [`encryption`] | which pairs need encryption, and what provides it (pure) |
//! | [`plan`] | what the kernel is to hold (pure) |
//! | [`kernel`] | the difference to what it holds, and the changes |
//! | [`probe`] | whether packets get through |
//! | [`direct`] | routes without VXLAN between nodes on one segment |
//! | [`paths`] | the choice between the direct path and the relay |
//! | [`wireguard`] | keys and peers of the encrypted link |
//!
//! | task | owns | lives |
//! | --- | --- | --- |
//! | thread `overlay` | nodes and netlink socket | until every sender is gone |
//! | thread `overlay-changes` | a listening socket | some seconds longer |
//! | thread `overlay-probe` | peers that are to be asked | from the first peer on, as long as the thread |
//! | thread `overlay-direct` | the proofs of direct routes | from the first node in the same subnet on, as long as the thread |
//! | path selector | the path to each pod range, and the tasks of its backend | with VXLAN and WireGuard, until shutdown |
//! | WireGuard's key keeper | the key file | with VXLAN and WireGuard, as long as the thread |
//! | WireGuard's prober | the raw sockets on WireGuard's port | with `wireguard-native`, until shutdown |
//! | WireGuard's proxies | a loopback socket each | while their peer is relayed, and some seconds longer |

pub mod direct;
pub mod encryption;
pub mod kernel;
pub mod paths;
pub mod plan;
pub mod probe;
pub mod wireguard;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use super::NetworkError;
use super::config::NetworkConfig;
use super::feed::Relist;
use super::mailbox::{Inbox, Informer, Mailbox, Nothing, mailbox};
use super::names;
use super::netlink::changes;
use super::netlink::route::{Notice, notice};
use super::netlink::wireguard::PrivateKey;
use super::netlink::{NetlinkError, Socket};
use super::network::{Parts, on_thread};
use super::nodes::Node;
use super::perimeter::Perimeter;
use super::replication::{Peers, Reply};
use coracle_apimachinery::client::Client;
use coracle_apimachinery::client::watch::Event;
use coracle_apimachinery::error_chain::explain;
use coracle_common::findings::{Code, Finding, Findings};
use coracle_common::overlay::{OverlayBackend, WIREGUARD_PORT};
use coracle_tasks::Task;
use direct::Neighbours;
use encryption::Policy;
use ipnet::IpNet;
use kernel::{Kernel, Outcome, Refusal};
use paths::{Backend, Paths, Selector, Target, View};
use plan::{Desired, Own, Underlay};
use probe::Peer;
use tokio_util::sync::CancellationToken;
use wireguard::Tunnel;
use wireguard::keys::Announcement;

/// A read of the kernel begins when nothing new came for so long …
const DEBOUNCE_DELAY: Duration = Duration::from_millis(10);
/// … or so long after the first news.
const MAX_DEBOUNCE_DELAY: Duration = Duration::from_millis(100);
/// First and longest pause after something was refused.
const RETRY_DELAY: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));

/// What the thread receives.
#[derive(Debug, Clone)]
pub(crate) enum Input {
    /// From the watch of Nodes.
    Node(Event),
    /// The node has these addresses now.
    NodeIps(Vec<IpAddr>),
    /// Somebody changed links, addresses or routes.
    Disturbed,
    /// Another program changed the table of the perimeter.
    RulesChanged,
    /// These cluster IPs lie outside the configured ranges.
    AddedServiceIps(BTreeSet<IpAddr>),
    /// The copies of replicated volumes have these peers now.
    Replication(Option<Peers>, Reply),
    /// These ranges are proven to be reachable directly through these machines.
    Direct(BTreeSet<(IpNet, IpAddr)>),
    /// The cluster's settings for the relay and for encryption.
    Policy(Policy),
    /// All Namespaces were listed. If `kube-system` was not among them, the defaults apply.
    NamespacesListed,
    /// This target awaited a proof, and has responded.
    Proven(Target),
    /// These ranges are to be routed to the relay.
    Relayed(BTreeSet<IpNet>),
    /// The WireGuard key was rotated.
    Key(PrivateKey),
    /// Answer when everything said before is in the kernel.
    #[cfg(test)]
    Barrier(std::sync::mpsc::Sender<BTreeSet<Refusal>>),
}

/// Starts the overlay of a node, with the task that its backend needs.
///
/// # Errors
/// As [`start`], or the WireGuard key cannot be written.
pub(crate) async fn launch(
    config: &NetworkConfig,
    parts: Parts,
    client: &Client,
    relist: Relist,
    shutdown: &CancellationToken,
) -> Result<Mailbox<Input>, NetworkError> {
    let config = config.clone();
    let runtime = tokio::runtime::Handle::current();
    let handles = (config.relay.clone(), config.paths.clone());
    let (overlay, keeper, prober, selector) = on_thread(move || {
        let may_encrypt = config.backend.port().is_some();
        let (tunnel, keeper) = may_encrypt.then(|| wireguard::keys::open(&config, runtime)).transpose()?.unzip();
        let prober = tunnel.as_ref().and_then(Tunnel::prober);
        let backend = backend(&config, tunnel.as_ref());
        let overlay = start(&config, tunnel, parts, Box::new(move || relist.request()));
        let overlay = overlay.map_err(|source| NetworkError::Kernel { step: "start the overlay".into(), source })?;
        let selector = backend.map(|backend| Selector::new(&config, backend, overlay.informer()));
        Ok((overlay, keeper, prober, selector))
    })
    .await?;
    if let Some(keeper) = keeper {
        let task = Task::Overlay.until(shutdown).about("WireGuard keys").may_return();
        let state = (keeper, client.clone(), overlay.informer());
        coracle_tasks::spawn(task.run_with(state, |(keeper, client, overlay)| Box::pin(keeper.run(client, overlay))));
    }
    if let Some(prober) = prober {
        let task = Task::Overlay.until(shutdown).about("WireGuard probes");
        coracle_tasks::spawn(task.run((prober, handles), |(prober, (relay, paths))| prober.run(relay, paths)));
    }
    if let Some(selector) = selector {
        let task = Task::Overlay.until(shutdown).about("paths");
        coracle_tasks::spawn(task.run_with(selector, |selector| Box::pin(selector.run())));
    }
    Ok(overlay)
}

/// What probes and relays for the configured backend, if it has a choice of paths.
fn backend(config: &NetworkConfig, tunnel: Option<&Tunnel>) -> Option<Box<dyn Backend>> {
    match config.backend {
        OverlayBackend::Vxlan => Some(Box::new(paths::vxlan::Vxlan::new(config))),
        OverlayBackend::WireguardNative => Some(Box::new(tunnel?.prober()?)),
        OverlayBackend::HostGw | OverlayBackend::None => None,
    }
}

/// Starts the thread, in the namespace of the calling one; it ends when the mailbox is gone. Nothing changes until all
/// Nodes were listed and the policy is known. `relist` has them listed anew, after a panic.
///
/// # Errors
/// No netlink socket or no thread.
pub(crate) fn start(
    config: &NetworkConfig,
    tunnel: Option<Tunnel>,
    parts: Parts,
    relist: Box<dyn Fn() + Send>,
) -> std::io::Result<Mailbox<Input>> {
    let (sender, inbox) = mailbox();
    let mut kernel = Kernel::open(config.cluster_cidrs.clone())?;
    let own_port = kernel.port()?;
    let devices = Devices::default();
    let watched = devices.clone();
    changes::listen(
        "overlay-changes",
        Socket::route()?,
        &changes::ROUTE_GROUPS,
        move |header, payload| header.port != own_port && is_relevant(notice(header.kind, payload), &watched),
        sender.informer(),
        Input::Disturbed,
    )?;
    let own = Own {
        instance_id: config.instance_id.clone(),
        node_name: config.node_name.clone(),
        addresses: kernel.addresses(&config.node_ips).map_err(std::io::Error::other)?,
        backend: config.backend,
        prefers_external: false,
        cluster_cidrs: config.cluster_cidrs.clone(),
        segments: Vec::new(),
        // Neighbours go on sending directly while this process restarts.
        direct: kernel.next_hops().map_err(std::io::Error::other)?,
        policy: Policy::of(&serde_json::Value::Null),
        relayed: kernel.relayed(&config.instance_id).map_err(std::io::Error::other)?,
        in_clear: kernel.in_clear(&config.instance_id).map_err(std::io::Error::other)?,
        has_wireguard: false,
        has_encrypted: false,
    };
    let mut worker = Worker {
        own,
        node_ips: config.node_ips.clone(),
        kernel,
        devices,
        nodes: BTreeMap::new(),
        unseen: None,
        listed: false,
        has_policy: false,
        lacks_wireguard: false,
        dirty: true,
        reported: BTreeSet::new(),
        findings: config.findings.clone(),
        retry: None,
        relist,
        probe: None,
        tunnel,
        routes_directly: config.routes_directly(),
        has_firewall_rules: parts.firewall_rules,
        perimeter: Perimeter::open(config, parts.service_proxy, sender.informer(), Input::RulesChanged)?,
        neighbours: Neighbours::new(),
        direct: None,
        paths: config.paths.clone(),
        informer: sender.informer(),
        #[cfg(test)]
        barriers: Vec::new(),
    };
    std::thread::Builder::new().name("overlay".into()).spawn(move || {
        Task::Overlay.run_blocking("", &mut |is_restart| {
            if is_restart {
                worker.recover();
            }
            worker.run(&inbox);
        })
    })?;
    Ok(sender)
}

/// Indexes of the overlay's links, 0 for none.
type Devices = Arc<[AtomicU32; 2]>;

/// Links of pods come and go, with their own routes; neighbours of machines do. All else may be the overlay's.
fn is_relevant(notice: Option<Notice>, devices: &Devices) -> bool {
    match notice {
        Some(Notice::Link(link)) => !link.name.starts_with(names::LINK_PREFIX),
        Some(Notice::RouteGone(route)) => !plan::is_pod_route(&route),
        Some(Notice::Address | Notice::PrivateRoute) => true,
        Some(Notice::NeighbourGone(from)) => devices.iter().any(|device| device.load(Ordering::Relaxed) == from),
        None => false,
    }
}

struct Worker {
    own: Own,
    node_ips: Vec<IpAddr>,
    kernel: Kernel,
    /// Shared with the thread that listens.
    devices: Devices,
    nodes: BTreeMap<String, Node>,
    /// Nodes that the list in progress has not shown yet.
    unseen: Option<BTreeSet<String>>,
    /// All nodes were listed once.
    listed: bool,
    /// The policy has arrived. A guess could send in clear, or move the pairs of a running node.
    has_policy: bool,
    /// The WireGuard link of a VXLAN cluster could not be set up. Only the next process tries again.
    lacks_wireguard: bool,
    /// The kernel may differ from the plan. Most events of Nodes are status updates, which change nothing here.
    dirty: bool,
    /// What has been logged and is still so.
    reported: BTreeSet<Refusal>,
    findings: Findings,
    /// When to check again although nothing is new.
    retry: Option<Duration>,
    /// Has the nodes listed anew.
    relist: Box<dyn Fn() + Send>,
    /// Asks new peers; started with the first one.
    probe: Option<Mailbox<BTreeSet<Peer>>>,
    /// With VXLAN and WireGuard.
    tunnel: Option<Tunnel>,
    routes_directly: bool,
    has_firewall_rules: bool,
    perimeter: Perimeter,
    /// What `direct` was last sent.
    neighbours: Neighbours,
    /// Proves direct routes; started with the first neighbour.
    direct: Option<Mailbox<Neighbours>>,
    paths: Paths,
    informer: Informer<Input>,
    #[cfg(test)]
    barriers: Vec<std::sync::mpsc::Sender<BTreeSet<Refusal>>>,
}

impl Worker {
    /// The event that was being taken is lost, and so the nodes are not all known.
    fn recover(&mut self) {
        self.unseen = None;
        self.retry = Some(RETRY_DELAY.0);
        (self.relist)();
    }

    fn run(&mut self, inbox: &Inbox<Input>) {
        let mut synced = Instant::now();
        loop {
            let endpoints =
                self.tunnel.as_ref().filter(|_| self.is_informed() && self.uses_wireguard()).map(Tunnel::next_sync);
            match inbox.receive(self.retry.into_iter().chain(endpoints).min()) {
                Ok(input) => self.take(input),
                Err(Nothing::Yet) => self.dirty = true,
                Err(Nothing::Ever) => return,
            }
            if !inbox.coalesce(DEBOUNCE_DELAY, MAX_DEBOUNCE_DELAY, |input| self.take(input)) {
                return;
            }
            if self.is_informed() {
                let is_retry_due = self.retry.is_some_and(|delay| synced.elapsed() >= delay);
                let try_next = self.uses_wireguard() && self.tunnel.as_mut().is_some_and(Tunnel::take_turn);
                if std::mem::take(&mut self.dirty) || is_retry_due || try_next {
                    self.sync(try_next);
                    synced = Instant::now();
                }
                #[cfg(test)]
                self.barriers.drain(..).for_each(|barrier| drop(barrier.send(self.reported.clone())));
            } else {
                self.perimeter.sync_unlisted(&self.node_ips);
            }
        }
    }

    fn is_informed(&self) -> bool {
        self.listed && self.has_policy
    }

    fn uses_wireguard(&self) -> bool {
        self.own.backend == OverlayBackend::WireguardNative || self.own.has_wireguard
    }

    fn take(&mut self, input: Input) {
        match input {
            Input::Node(event) => self.node(event),
            Input::NodeIps(ips) => {
                // The machine may be in another network now.
                let has_left = |machine: &IpAddr| {
                    self.node_ips.iter().any(|own| own.is_ipv6() == machine.is_ipv6() && !ips.contains(own))
                };
                self.own.in_clear.retain(|(_, machine)| !has_left(machine));
                self.node_ips = ips;
                self.dirty = true;
            }
            Input::Disturbed => self.dirty = true,
            Input::RulesChanged => {
                self.perimeter.forget();
                self.dirty = true;
            }
            Input::AddedServiceIps(ips) => (self.perimeter.added_service_ips, self.dirty) = (ips, true),
            Input::Replication(peers, reply) => {
                self.perimeter.admit(peers, reply);
                self.dirty = true;
            }
            Input::Direct(proven) => (self.own.direct, self.dirty) = (proven, true),
            Input::Policy(policy) => {
                self.dirty |= self.own.policy != policy;
                self.own.policy = policy;
                self.has_policy = true;
            }
            Input::NamespacesListed => self.has_policy = true,
            Input::Proven(target) => {
                self.own.take_proof(&target);
                self.dirty = true;
            }
            Input::Relayed(ranges) => {
                self.own.relayed = ranges;
                self.dirty = true;
            }
            Input::Key(key) => {
                if let Some(tunnel) = &mut self.tunnel {
                    (tunnel.key, self.dirty) = (Some(key), true);
                }
            }
            #[cfg(test)]
            Input::Barrier(sender) => self.barriers.push(sender),
        }
    }

    fn node(&mut self, event: Event) {
        match event {
            Event::Restarted => self.unseen = Some(self.nodes.keys().cloned().collect()),
            Event::Synced => {
                (self.listed, self.dirty) = (true, true);
                for name in self.unseen.take().unwrap_or_default() {
                    self.nodes.remove(&name);
                }
            }
            Event::Applied(object) => {
                if let Some(unseen) = &mut self.unseen {
                    unseen.remove(&object.name);
                }
                match Node::parse(&object.json) {
                    Ok(mut node) => {
                        // Its owner restores a deleted annotation, and a peer that was removed would lose its endpoint behind NAT.
                        let known = self.nodes.get(&object.name).filter(|_| object.name != self.own.node_name);
                        node.public_key = node.public_key.or(known.and_then(|known| known.public_key));
                        self.dirty |= self.nodes.get(&object.name) != Some(&node);
                        self.nodes.insert(object.name, node);
                    }
                    Err(error) => tracing::warn!(node = object.name, %error, "cannot read Node"),
                }
            }
            Event::Deleted(object) => self.dirty |= self.nodes.remove(&object.name).is_some(),
        }
    }

    /// Brings the kernel to what the nodes say. With `try_next`, silent WireGuard peers move on to their next address.
    fn sync(&mut self, try_next: bool) {
        let is_clear = |node: &Node| encryption::may_send_in_clear(&self.own, &self.nodes, node);
        let is_closed = self.perimeter.sync(&self.node_ips, &self.nodes, &is_clear);
        let refusals = match self.try_sync(try_next) {
            Ok((desired, outcome)) => {
                self.prove(&desired.neighbours);
                if outcome.changes > 0 {
                    self.probe(&desired);
                    tracing::info!(
                        nodes = self.nodes.len(),
                        routes = desired.ways.len(),
                        changes = outcome.changes,
                        "updated the routes to pods on other nodes"
                    );
                }
                let wireguard = outcome.wireguard.zip(desired.wireguard.map(|link| link.mtu));
                self.paths.set_view(View {
                    targets: desired.targets,
                    relayed: self.own.relayed.clone(),
                    wireguard: wireguard.filter(|_| self.own.has_wireguard),
                    links: outcome.links,
                    relay_port: outcome.relay.map(|[_, port]| port),
                });
                // A single node needs no overlay.
                let refusal = outcome.refusals.first().filter(|_| self.nodes.len() > 1);
                let finding = refusal.map(|refusal| {
                    let remedy = if refusal.remedy.is_empty() { "see the log" } else { refusal.remedy };
                    Finding::new(format!("some pods on other nodes are unreachable: cannot {}", refusal.what), remedy)
                });
                self.findings.set(Code::OverlayUpdateFailed, finding);
                let unreachable = desired.unreachable.into_iter().map(|(node, range, why)| Refusal {
                    what: format!("no route to {range} of node {node}: {why}"),
                    remedy: "",
                });
                outcome.refusals.into_iter().chain(unreachable).collect()
            }
            Err(error) => BTreeSet::from([Refusal { what: explain(&error), remedy: "" }]),
        };
        for new in refusals.difference(&self.reported) {
            tracing::error!(what = new.what, remedy = new.remedy, "some pods on other nodes are unreachable");
        }
        self.retry = match (refusals.is_empty() && is_closed, self.retry) {
            (true, _) => None,
            (false, Some(last)) => Some((last * 2).min(RETRY_DELAY.1)),
            (false, None) => Some(RETRY_DELAY.0),
        };
        self.reported = refusals;
    }

    /// Has the other nodes asked whether packets get through.
    fn probe(&mut self, desired: &Desired) {
        let peers = desired.peers(&self.nodes);
        if self.probe.is_none() && !peers.is_empty() {
            match probe::start() {
                Ok(mailbox) => self.probe = Some(mailbox),
                Err(error) => tracing::warn!(%error, "cannot probe connectivity to other nodes"),
            }
        }
        if let Some(mailbox) = &self.probe {
            mailbox.send(peers);
        }
    }

    /// Has the direct routes to neighbours proven. The proof of a range that is no neighbour any more lapses.
    fn prove(&mut self, neighbours: &Neighbours) {
        let direct = neighbours.iter().filter(|(_, is_direct)| **is_direct);
        self.own.direct = direct.map(|(neighbour, _)| (neighbour.range, neighbour.machine)).collect();
        if self.direct.is_none() && !neighbours.is_empty() {
            match direct::start(self.informer.clone(), self.has_firewall_rules) {
                Ok(mailbox) => self.direct = Some(mailbox),
                Err(error) => tracing::warn!(%error, "cannot probe for direct routes"),
            }
        }
        if let Some(mailbox) = self.direct.as_ref().filter(|_| !self.neighbours.keys().eq(neighbours.keys())) {
            self.neighbours.clone_from(neighbours);
            mailbox.send(neighbours.clone());
        }
    }

    /// Sets up the WireGuard link of a VXLAN cluster if a pair needs encryption. Returns whether it can be used.
    fn prepare_wireguard(&mut self) -> Result<bool, NetlinkError> {
        let Some(tunnel) = &mut self.tunnel else { return Ok(false) };
        if !self.own.peers(&self.nodes).any(|peer| encryption::is_needed(&self.own, &self.nodes, peer)) {
            tunnel.announce(Announcement::Unused, self.nodes.get(&self.own.node_name));
            return Ok(false);
        }
        if !self.lacks_wireguard {
            let mut outcome = Outcome::default();
            let link = plan::wireguard_link(&self.own, &self.nodes);
            let index = self.kernel.wireguard_link(&self.own.instance_id, Some(&link), &mut outcome)?;
            let device = index.map(|index| tunnel.listen(index, &mut outcome)).transpose()?;
            if device.is_some_and(|device| device.port == WIREGUARD_PORT) {
                return Ok(true);
            }
            for Refusal { what, remedy } in outcome.refusals {
                tracing::info!(what, remedy, "WireGuard is unavailable, so only the relay can encrypt pod traffic");
            }
            self.lacks_wireguard = true;
        }
        tunnel.announce(Announcement::Unavailable, self.nodes.get(&self.own.node_name));
        Ok(false)
    }

    fn try_sync(&mut self, try_next: bool) -> Result<(Desired, Outcome), NetlinkError> {
        self.own.addresses = self.kernel.addresses(&self.node_ips)?;
        if self.routes_directly && self.nodes.len() > 1 {
            self.own.segments = self.kernel.segments(&self.node_ips)?;
        }
        if self.own.backend == OverlayBackend::Vxlan {
            self.own.has_wireguard = self.prepare_wireguard()?;
        }
        let desired = plan::desired(&self.own, &self.nodes);
        self.own.record(&desired);
        let mut outcome = self.kernel.sync(&self.own, &desired)?;
        if let Some(tunnel) = &mut self.tunnel {
            tunnel.sync(&self.own, &self.nodes, &mut outcome, try_next)?;
        }
        for (device, underlay) in self.devices.iter().zip(Underlay::ALL) {
            device.store(outcome.links.get(&underlay).copied().unwrap_or_default(), Ordering::Relaxed);
        }
        Ok((desired, outcome))
    }
}
