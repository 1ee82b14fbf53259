//! The service proxy: Services and EndpointSlices in, nftables out.
//!
//! | module | what it holds |
//! | --- | --- |
//! | [`model`] | what is kept of the API objects |
//! | [`desired`] | what one Service wants in the kernel (pure) |
//! | [`machine`] | addresses and ports that no Service may take |
//! | [`grants`] | which Service gets a frontend, and the limits of cost (pure) |
//! | [`plan`] | the state of all, and the difference to the kernel's (pure) |
//! | [`stranded`] | the endpoints on nodes that this one cannot reach (pure) |
//! | [`detoured`] | the ports of nodes that pods reach through the overlay (pure) |
//! | `external` | routes and node ports at the external addresses of nodes (pure) |
//! | [`tables`] | the fixed maps, chains and rules |
//! | [`health`] | `healthCheckNodePort` |
//! | [`kernel`] | transactions on the tables of this instance |
//! | [`metrics`] | their number and duration |
//!
//! | task | owns | lives |
//! | --- | --- | --- |
//! | thread `service-proxy` | plan and netlink socket | until every sender is gone |
//! | thread `nftables-changes` | a listening socket | some seconds longer |
//! | task | listeners for health checks | as long as the thread |

pub mod desired;
pub mod detoured;
mod external;
#[cfg(test)]
mod golden;
pub mod grants;
pub mod health;
pub mod kernel;
pub mod machine;
pub mod metrics;
pub mod model;
pub mod plan;
pub mod stranded;
pub mod tables;
#[cfg(test)]
mod tenant_tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use coracle_apimachinery::client::watch::Event;
use coracle_apimachinery::error_chain::explain;
use coracle_apimachinery::ordering::Gather;
use coracle_common::findings::{Code, Finding, Findings};
use coracle_host::events::{EventType, Recorder};
use coracle_tasks::Task;
use k8s_openapi::api::core::v1::ObjectReference;

use super::config::NetworkConfig;
use super::detours::Detours;
use super::host;
use super::mailbox::{Inbox, Informer, Mailbox, Nothing, mailbox};
use super::netlink::Socket;
use super::nft::{self, Family};
use super::nodes::Addresses;
use super::overlay;
use super::reachability::Losses;
use super::sysctl::Sysctls;
use desired::NodeFacts;
use detoured::DetouredServices;
use kernel::Kernel;
use machine::{Machine, Port, Sockets};
use model::{Key, Service, Slice};
use plan::{LocalPod, Plan};
use stranded::{Fate, Fates, Stranded};
use tables::Settings;

/// A sync begins when nothing new came for so long …
const DEBOUNCE_DELAY: Duration = Duration::from_millis(4);
/// … or so long after the first change.
const MAX_DEBOUNCE_DELAY: Duration = Duration::from_millis(25);
/// Pause after the kernel refused a rebuild.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The kernel reports no new listeners: they are read so often, while a Service has an external address or a pod a host port.
const SOCKETS_INTERVAL: Duration = Duration::from_secs(15);

/// The API servers that this node does not reach at the addresses of their endpoints.
pub type ServerRoutes = BTreeMap<SocketAddr, ServerRoute>;

/// What the agent has found out about such a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ServerRoute {
    /// It does not respond.
    Lost,
    /// It responds at another address, such as that of a port forward.
    Forwarded(SocketAddr),
}

/// A node that cannot list the Nodes still serves its Services after this time.
const DETOURS_TIMEOUT: Duration = Duration::from_secs(10);

/// What the proxy's thread receives.
#[derive(Debug, Clone)]
pub(crate) enum Input {
    /// From the watch of Services.
    Service(Event),
    /// From the watch of EndpointSlices.
    Slice(Event),
    /// A pod was attached or (`None`) detached.
    Pod(String, Option<LocalPod>),
    /// The addresses of the pods that have diverted their default routes, each with a set that it belongs in.
    Diverted(BTreeSet<(IpAddr, tables::Map)>),
    /// The zone that this node is in.
    Zone(Option<String>),
    /// How this node reaches the API servers.
    Servers(ServerRoutes),
    /// The nodes that this one reaches at other addresses than their own.
    Detours(Detours),
    /// Where the Services with endpoints at those addresses go. The first rules then wait for [`Input::DetoursKnown`].
    Detoured(tokio::sync::watch::Sender<Option<DetouredServices>>),
    /// The first detours were sent, or there are none.
    DetoursKnown,
    /// Nodes that this one cannot reach.
    LostNodes(Losses),
    /// Where the fates of their endpoints go.
    Fates(tokio::sync::watch::Sender<Fates>),
    /// The node has these addresses now.
    NodeIps(Vec<IpAddr>),
    /// The node's pod ranges, and whether routes to other nodes can move between links.
    PodRanges(Vec<ipnet::IpNet>, bool),
    /// CNI plug-ins have taken over the pods.
    Cni,
    /// The addresses of all nodes.
    Nodes(Addresses),
    /// What is served for machines that still run k3s.
    Redirects(Option<crate::migration::Redirects>),
    /// A listener of the host has opened or closed.
    Listeners,
    /// Whether this node leaves the ports of routes to Services.
    IngressDisabled(bool),
    /// Where the cluster IPs outside the configured ranges go.
    Overlay(Informer<overlay::Input>),
    /// Where events about Services go.
    Recorder(Recorder),
    /// Another program changed our tables.
    Disturbed,
    /// Something that nobody thought of.
    #[cfg(test)]
    Panic,
    /// Answer when everything said before is in the kernel.
    #[cfg(test)]
    Barrier(std::sync::mpsc::Sender<Option<String>>),
}

/// Starts the proxy's thread; it ends when the sender is gone. Nothing changes in a table from before until all
/// Services and EndpointSlices were listed. `relist` has them listed anew, after a panic.
pub(crate) fn start(
    config: &NetworkConfig,
    health: tokio::sync::watch::Sender<health::Health>,
    relist: Box<dyn Fn() + Send>,
) -> std::io::Result<Mailbox<Input>> {
    let (sender, inbox) = mailbox();
    let kernel = Kernel::open(super::names::table(&config.instance_id), settings(config))?;
    nft::report_changes(kernel.table(), sender.informer(), Input::Disturbed)?;
    let facts = NodeFacts {
        families: families(config),
        cluster_dns: config.cluster_dns.clone(),
        name: config.node_name.clone(),
        ..NodeFacts::default()
    };
    let mut worker = Worker {
        plan: Plan::new(facts),
        kernel,
        sysctls: Some(Sysctls::new(config.agent_dir.join(host::SYSCTL_FILE))),
        node_name: config.node_name.clone(),
        listed: Listed::default(),
        servers: BTreeMap::new(),
        lost: BTreeSet::new(),
        losses: Losses::new(),
        lost_ranges: Vec::new(),
        gone: BTreeSet::new(),
        stranded: Stranded::default(),
        fates: tokio::sync::watch::Sender::default(),
        detoured: tokio::sync::watch::Sender::default(),
        awaits_detours: false,
        built: false,
        #[cfg(test)]
        barriers: Vec::new(),
        health,
        refused: None,
        findings: config.findings.clone(),
        recorder: None,
        overlay: None,
        added_ips: BTreeSet::new(),
        machine: Machine { ranges: [&config.cluster_cidrs[..], &config.service_cidrs].concat(), ..Machine::default() },
        node_ips: config.node_ips.clone(),
        exposed: BTreeSet::new(),
        sockets_read: Instant::now(),
        relist,
    };
    std::thread::Builder::new().name("service-proxy".into()).spawn(move || {
        Task::ServiceProxy.run_blocking("", &mut |is_restart| {
            if is_restart {
                worker.recover();
            }
            worker.run(&inbox);
        })
    })?;
    Ok(sender)
}

/// Families that the cluster uses.
fn families(config: &NetworkConfig) -> Vec<Family> {
    let used: BTreeSet<Family> = config.service_cidrs.iter().map(|cidr| Family::of(cidr.addr())).gather();
    used.into_iter().collect()
}

fn settings(config: &NetworkConfig) -> Vec<Settings> {
    let of = |family| {
        let cidr = |ranges: &[ipnet::IpNet]| ranges.iter().copied().find(|range| Family::of(range.addr()) == family);
        let ip = |ips: &[std::net::IpAddr]| ips.iter().copied().find(|ip| Family::of(*ip) == family);
        Settings {
            family,
            cluster_cidr: cidr(&config.cluster_cidrs),
            service_cidr: cidr(&config.service_cidrs),
            cluster_dns: ip(&config.cluster_dns),
            node_ip: ip(&config.node_ips),
            has_cni: super::cni::is_active(&config.agent_dir),
            overlay_ip: None,
            gateway: None,
            ingress_source: None,
            redirects: None,
        }
    };
    families(config).into_iter().map(of).collect()
}

/// What the lists in progress have not shown yet, and which lists are complete.
#[derive(Debug, Default)]
struct Listed {
    services: Option<BTreeSet<Key>>,
    slices: Option<BTreeSet<Key>>,
    services_once: bool,
    slices_once: bool,
    /// When both were first complete.
    at: Option<Instant>,
}

struct Worker {
    plan: Plan,
    kernel: Kernel,
    /// Until the first tables are written.
    sysctls: Option<Sysctls>,
    node_name: String,
    listed: Listed,
    /// The slices of the API's Service, with servers that are lost.
    servers: BTreeMap<Key, Slice>,
    lost: BTreeSet<SocketAddr>,
    losses: Losses,
    /// Of nodes that were lost or abandoned, and addresses that were replaced, since the last sync.
    lost_ranges: Vec<(ipnet::IpNet, Fate)>,
    /// Addresses that the node had, while Services still lead there.
    gone: BTreeSet<IpAddr>,
    stranded: Stranded,
    fates: tokio::sync::watch::Sender<Fates>,
    detoured: tokio::sync::watch::Sender<Option<DetouredServices>>,
    /// The rules of the last process stay meanwhile, because rules without detours would bypass the encryption.
    awaits_detours: bool,
    /// The kernel holds what the plan says.
    built: bool,
    #[cfg(test)]
    barriers: Vec<std::sync::mpsc::Sender<Option<String>>>,
    /// Followed by the task that answers load balancers.
    health: tokio::sync::watch::Sender<health::Health>,
    /// Why the kernel does not hold what the plan says.
    refused: Option<String>,
    findings: Findings,
    recorder: Option<Recorder>,
    overlay: Option<Informer<overlay::Input>>,
    /// What the overlay was last sent.
    added_ips: BTreeSet<IpAddr>,
    /// Without what is known of servers and of this node's configuration.
    machine: Machine,
    node_ips: Vec<IpAddr>,
    /// The ports whose listeners were last read, and when.
    exposed: BTreeSet<Port>,
    sockets_read: Instant,
    /// Has Services and EndpointSlices listed anew.
    relist: Box<dyn Fn() + Send>,
}

impl Worker {
    /// The event that was being taken is lost and what derives from others may be half done.
    fn recover(&mut self) {
        self.plan = std::mem::take(&mut self.plan).renewed();
        self.listed = Listed { services: None, slices: None, ..std::mem::take(&mut self.listed) };
        self.built = false;
        // A fresh socket cannot have half an answer in it.
        match self.kernel.reopened() {
            Ok(kernel) => self.kernel = kernel,
            Err(error) => tracing::error!(%error, "failed to open another netlink socket"),
        }
        (self.relist)();
    }

    fn run(&mut self, inbox: &Inbox<Input>) {
        self.before_first_list();
        loop {
            let poll = (!self.exposed.is_empty()).then(|| SOCKETS_INTERVAL.saturating_sub(self.sockets_read.elapsed()));
            match inbox.receive(self.wants_rebuild().then_some(RETRY_DELAY).or(poll)) {
                Ok(input) => self.take(input),
                Err(Nothing::Yet) => {}
                Err(Nothing::Ever) => return,
            }
            if !inbox.coalesce(DEBOUNCE_DELAY, MAX_DEBOUNCE_DELAY, |input| self.take(input)) {
                return;
            }
            if self.listed.services_once && self.listed.slices_once {
                self.listed.at.get_or_insert_with(Instant::now);
            }
            if self.is_ready() {
                self.sync();
                self.end_stranded_connections();
                #[cfg(test)]
                self.barriers.drain(..).for_each(|barrier| drop(barrier.send(self.refused.clone())));
            } else if self.listed.slices_once && !self.awaits_detours {
                // The ingress proxy has its own copy of the Services, and must not wait for a list that needs a server.
                self.report_detoured();
            }
        }
    }

    /// A new node's pods need the fixed rules (masquerade) before the API answers; after a restart the rules of before
    /// do until then.
    fn before_first_list(&mut self) {
        match self.kernel.exists() {
            Ok(true) => {}
            Ok(false) => {
                let everything = self.plan.everything();
                let refused = self.kernel.rebuild(&everything).err();
                self.set_refused(refused.as_ref());
            }
            Err(error) => self.set_refused(Some(&error)),
        }
    }

    fn set_refused(&mut self, error: Option<&super::netlink::NetlinkError>) {
        self.refused = error.map(|error| explain(error));
        let finding = self.refused.as_ref().map(|error| {
            let what = format!("the kernel rejected the nftables table {} for Services: {error}", self.kernel.table());
            Finding::blocking(what, super::NFTABLES_REMEDY)
        });
        self.findings.set(Code::ServiceRulesRejected, finding);
    }

    /// Gives the plan what belongs to the machines now.
    fn observe_machine(&mut self) {
        let exposed = self.plan.exposed_ports();
        if exposed != self.exposed || self.sockets_read.elapsed() >= SOCKETS_INTERVAL {
            self.machine.sockets = Sockets::read(&exposed);
            (self.exposed, self.sockets_read) = (exposed, Instant::now());
        }
        let mut machine = self.machine.clone();
        machine.nodes.all.extend(&self.node_ips);
        for slice in self.servers.values() {
            machine.nodes.all.extend(slice.endpoints.iter().map(|endpoint| endpoint.ip));
            machine.api_ports.extend(slice.ports.iter().map(|port| port.port));
        }
        self.plan.set_machine(machine);
    }

    /// An event for the Service's owner, and a finding for the administrator.
    fn report_withheld(&mut self) {
        for (key, uid, notice) in std::mem::take(&mut self.plan.warnings) {
            let object = ObjectReference {
                api_version: Some("v1".into()),
                kind: Some("Service".into()),
                namespace: Some(key.namespace),
                name: Some(key.name),
                uid: Some(uid),
                ..ObjectReference::default()
            };
            if let Some(recorder) = &self.recorder {
                recorder.record(object, EventType::Warning, "NotFullyServed", notice);
            }
        }
        let notices = self.plan.notices();
        let services = notices.first_key_value().map(|(key, notice)| {
            let more =
                if notices.len() > 1 { format!(" (and {} more Services)", notices.len() - 1) } else { String::new() };
            let remedy =
                "change that Service; `coracle kubectl get events -A --field-selector reason=NotFullyServed` lists all affected Services";
            Finding::new(format!("service {key}: {notice}{more}"), remedy)
        });
        self.findings.set(Code::ServicesWithheld, services);
        let host_ports = self.plan.withheld_host_ports().first().map(|(_, port)| {
            let what = format!("host port {port} is not forwarded to its pod: a host process is listening on it");
            Finding::new(what, "choose another hostPort, or stop that process (`ss -tulpn` shows it)")
        });
        self.findings.set(Code::HostPortsWithheld, host_ports);
    }

    /// The perimeter protects the addresses of added ServiceCIDRs too, although nodes do not watch those objects.
    fn report_added_ips(&mut self) {
        let is_added = |ip: &IpAddr| !self.machine.ranges.iter().any(|range| range.contains(ip));
        let ips: BTreeSet<IpAddr> = self.plan.cluster_ips().filter(is_added).gather();
        if let Some(overlay) = self.overlay.as_ref().filter(|_| ips != self.added_ips) {
            self.added_ips.clone_from(&ips);
            overlay.send(overlay::Input::AddedServiceIps(ips));
        }
    }

    fn report_detoured(&self) {
        let detoured = Some(self.plan.detoured_services());
        if detoured != *self.detoured.borrow() {
            self.detoured.send_replace(detoured);
        }
    }

    fn is_ready(&self) -> bool {
        self.listed.at.is_some_and(|at| !self.awaits_detours || at.elapsed() >= DETOURS_TIMEOUT)
    }

    fn wants_rebuild(&self) -> bool {
        self.listed.at.is_some() && !self.built
    }

    fn take(&mut self, input: Input) {
        match input {
            Input::Service(event) => self.service(event),
            Input::Slice(event) => self.slice(event),
            Input::Pod(uid, pod) => self.plan.set_pod(&uid, pod),
            Input::Diverted(addresses) => self.plan.set_diverted(addresses),
            Input::Zone(zone) => self.plan.set_zone(zone),
            Input::Servers(routes) => self.set_server_routes(routes),
            Input::Detours(detours) => self.set_detours(detours),
            Input::Detoured(sender) => (self.detoured, self.awaits_detours) = (sender, true),
            Input::DetoursKnown => self.awaits_detours = false,
            Input::LostNodes(losses) => self.set_losses(losses),
            Input::Fates(sender) => self.fates = sender,
            Input::NodeIps(ips) => {
                self.gone.extend(self.kernel.set_node_ips(&ips));
                self.gone.retain(|ip| !ips.contains(ip));
                // The machine's addresses are read with the listeners.
                self.exposed.clear();
                (self.node_ips, self.built) = (ips, false);
                self.find_shadowed();
            }
            Input::PodRanges(ranges, can_move) => self.built &= !self.kernel.set_pod_ranges(&ranges, can_move),
            Input::Redirects(redirects) => self.built &= !self.kernel.set_redirects(redirects.as_ref()),
            Input::Cni => self.built &= !self.kernel.set_cni(),
            Input::Nodes(addresses) => self.machine.nodes = addresses,
            Input::IngressDisabled(is_disabled) => self.machine.is_ingress_disabled = is_disabled,
            Input::Listeners => self.exposed.clear(),
            Input::Overlay(overlay) => self.overlay = Some(overlay),
            Input::Recorder(recorder) => self.recorder = Some(recorder),
            Input::Disturbed => self.built = false,
            #[cfg(test)]
            Input::Panic => panic!("requested by the test"),
            #[cfg(test)]
            Input::Barrier(sender) => self.barriers.push(sender),
        }
    }

    fn set_server_routes(&mut self, routes: ServerRoutes) {
        let mut forwards = BTreeMap::new();
        self.lost.clear();
        for (server, route) in routes {
            match route {
                ServerRoute::Lost => {
                    self.lost.insert(server);
                    // Pods still use the last server, which may return before the agent notices.
                    forwards.extend(self.plan.forward(server).map(|to| (server, to)));
                }
                // The kernel leads a pod neither to a loopback address nor to the other family.
                ServerRoute::Forwarded(to) if to.ip().is_loopback() || to.is_ipv4() != server.is_ipv4() => {}
                ServerRoute::Forwarded(to) => {
                    forwards.insert(server, to);
                    self.lost_ranges.push((server.ip().into(), Fate::Avoided));
                }
            }
        }
        self.plan.set_forwards(forwards);
        self.avoid_lost_servers();
    }

    fn set_detours(&mut self, detours: Detours) {
        let known = &self.plan.detours().by_node;
        let added = detours.by_node.iter().filter(|(node, _)| !known.contains_key(*node)).flat_map(|(_, all)| all);
        self.lost_ranges.extend(added.map(|detour| (ipnet::IpNet::from(detour.address), Fate::Avoided)));
        self.stranded.set_detours(detours.clone());
        self.plan.set_detours(detours);
        self.find_shadowed();
    }

    /// If the machine's subnets cannot be read, every address may lie in one.
    fn find_shadowed(&mut self) {
        let subnets = Socket::route().ok().and_then(|mut socket| socket.networks().ok());
        let is_local = |ip: &IpAddr| subnets.as_ref().is_none_or(|all| all.iter().any(|(_, net)| net.contains(ip)));
        let addresses = self.plan.detours().by_node.values().flatten().map(|detour| detour.address);
        self.machine.shadowed = addresses.filter(is_local).gather();
    }

    fn set_losses(&mut self, losses: Losses) {
        for (name, loss) in &losses {
            // By range, because a connection may outlive its endpoint or Service.
            if self.losses.get(name).is_none_or(|known| known.is_abandoned != loss.is_abandoned) {
                let fate = if loss.is_abandoned { Fate::Withdrawn } else { Fate::Avoided };
                self.lost_ranges.extend(loss.addresses.ranges().map(|range| (range, fate)));
            }
        }
        self.stranded.set_lost(losses.keys().cloned().gather());
        self.plan.set_lost_nodes(losses.keys().cloned().gather());
        self.losses = losses;
        self.avoid_lost_servers();
    }

    fn avoid_lost_servers(&mut self) {
        for (key, slice) in &self.servers {
            let shown = self.without_lost_servers(slice);
            self.plan.set_slice(key, Some(shown));
        }
    }

    /// These endpoints name no node, so their address decides.
    fn without_lost_servers(&self, slice: &Slice) -> Slice {
        let machines = self.losses.values().filter_map(|loss| loss.addresses.machine);
        let dead = machines.flat_map(|ip| slice.ports.iter().map(move |port| SocketAddr::new(ip, port.port)));
        slice.without(&self.lost.iter().copied().chain(dead).gather())
    }

    fn service(&mut self, event: Event) {
        match event {
            Event::Restarted => self.listed.services = Some(self.plan.service_keys().into_iter().collect()),
            Event::Synced => {
                self.listed.services_once = true;
                for key in self.listed.services.take().unwrap_or_default() {
                    self.plan.set_service(&key, None);
                }
            }
            Event::Applied(object) => {
                let key = Key { namespace: object.namespace, name: object.name };
                if let Some(unseen) = &mut self.listed.services {
                    unseen.remove(&key);
                }
                match Service::parse(&object.json) {
                    Ok(service) => self.plan.set_service(&key, service),
                    Err(error) => tracing::warn!(service = %key, %error, "cannot read Service"),
                }
            }
            Event::Deleted(object) => {
                self.plan.set_service(&Key { namespace: object.namespace, name: object.name }, None);
            }
        }
    }

    fn slice(&mut self, event: Event) {
        match event {
            Event::Restarted => self.listed.slices = Some(self.plan.slice_keys().into_iter().collect()),
            Event::Synced => {
                self.listed.slices_once = true;
                for key in self.listed.slices.take().unwrap_or_default() {
                    self.set_slice(&key, None);
                }
            }
            Event::Applied(object) => {
                let key = Key { namespace: object.namespace, name: object.name };
                if let Some(unseen) = &mut self.listed.slices {
                    unseen.remove(&key);
                }
                match Slice::parse(&object.json, &self.node_name) {
                    Ok(slice) => self.set_slice(&key, slice),
                    Err(error) => tracing::warn!(slice = %key, %error, "cannot read EndpointSlice"),
                }
            }
            Event::Deleted(object) => {
                self.set_slice(&Key { namespace: object.namespace, name: object.name }, None);
            }
        }
    }

    fn set_slice(&mut self, key: &Key, slice: Option<Slice>) {
        self.stranded.notice(slice.as_ref().map_or(&[], |slice| &slice.endpoints));
        self.servers.remove(key);
        let shown = match slice {
            Some(slice) if slice.is_of_the_api() => {
                let shown = self.without_lost_servers(&slice);
                self.servers.insert(key.clone(), slice);
                Some(shown)
            }
            other => other,
        };
        self.plan.set_slice(key, shown);
    }

    /// Connections of pods to the API that lead to an address which the node has lost would hang until they time out. Once the
    /// API's endpoints are others they are forgotten: the next packet meets a server that does not know it and resets them.
    fn end_stale_connections(&mut self) {
        let leads_there =
            |ip: &IpAddr| self.servers.values().any(|slice| slice.endpoints.iter().any(|one| one.ip == *ip));
        for ip in std::mem::take(&mut self.gone) {
            if leads_there(&ip) {
                self.gone.insert(ip);
            } else if let Err(error) = self.kernel.forget_streams(&Fates::new(), &[(ip.into(), Fate::Withdrawn)]) {
                tracing::warn!(error = %explain(&error), "cannot delete tracked connections to a removed node address");
            }
        }
    }

    /// After the sync, so that the next packet finds another endpoint.
    fn end_stranded_connections(&mut self) {
        let mut changed = Fates::new();
        if let Some(fates) = self.stranded.update(self.plan.endpoints()).filter(|it| *it != *self.fates.borrow()) {
            let before = self.fates.send_replace(fates.clone());
            changed.extend(fates.into_iter().filter(|(ip, fate)| before.get(ip) != Some(fate)));
        }
        if let Err(error) = self.kernel.forget_streams(&changed, &std::mem::take(&mut self.lost_ranges)) {
            tracing::warn!(error = %explain(&error), "cannot delete tracked connections to a lost node");
        }
    }

    /// Brings the kernel to what the plan says.
    fn sync(&mut self) {
        let started = Instant::now();
        self.observe_machine();
        let mut diff = self.plan.take();
        self.report_withheld();
        self.report_added_ips();
        self.report_detoured();
        if self.built && diff.is_empty() && diff.datagrams.is_empty() {
            return;
        }
        if self.built
            && let Err(error) = self.kernel.apply(&diff)
        {
            tracing::warn!(error = %explain(&error), "nftables rejected an update; rebuilding");
            metrics::FAILURES.add(&[]);
            self.built = false;
        }
        if !self.built {
            let everything = self.plan.everything();
            if let Err(error) = self.kernel.rebuild(&everything) {
                metrics::FAILURES.add(&[]);
                self.set_refused(Some(&error));
                return;
            }
            self.set_refused(None);
            self.built = true;
            self.plan.expect_dns(&mut diff);
            if let Err(error) = self.kernel.guard() {
                tracing::debug!(%error, "no guard table: a flush of the ruleset can reset connections");
            }
            self.sysctls.take().inspect(host::set_conntrack_timeouts);
        }
        metrics::count_sync(started.elapsed());
        let health = self.plan.health();
        self.health.send_if_modified(|known| (*known != health).then(|| *known = health).is_some());
        self.end_stale_connections();
        match self.kernel.forget_datagrams(&diff, &self.machine.nodes) {
            Ok(flows) => {
                let (added, removed) = diff.counts();
                tracing::debug!(added, removed, flows, elapsed = ?started.elapsed(), "services synced");
            }
            Err(error) => {
                tracing::warn!(error = %explain(&error), "cannot delete stale tracked UDP connections")
            }
        }
    }
}
