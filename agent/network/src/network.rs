//! The node's network as one handle: what the runtime and the kubelet hold.

mod detours;
mod evidence;
pub(crate) mod pods;
mod start;
mod takeover;
mod watches;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use coracle_apimachinery::failover::Sighting;
use coracle_common::overlay::paths::PeerPath;
use ipnet::IpNet;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::autonomy::{Gate, LocalEndpoints};
use super::cni::Cni;
use super::config::NetworkConfig;
use super::detours::Detours;
use super::host::HostFacts;
use super::ipam::Ipam;
use super::mailbox::Mailbox;
use super::policy::Enforcer;
use super::proxy::ServerRoutes;
use super::proxy::detoured::DetouredServices;
use super::proxy::stranded::Fates;
use super::reachability::{Losses, Silent};
use super::repair::{self, Attached};
use super::replication::Replication;
use super::scrapers::Scrapers;
use super::{NetworkError, dns, ingress, overlay, proxy, recall};

/// How long a stop waits for the disk.
const RECORD_TIMEOUT: Duration = Duration::from_secs(2);

/// The running network of a node. Clones are one network.
#[derive(Debug, Clone)]
pub struct Network {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    config: NetworkConfig,
    facts: HostFacts,
    ipam: Mutex<Ipam>,
    /// The node's ranges; empty until they are known.
    ranges: watch::Sender<Vec<IpNet>>,
    attached: Attached,
    threads: Threads,
    dns: OnceLock<dns::Responder>,
    /// Owned by the watches, so that it ends with them.
    gate: OnceLock<Weak<Gate>>,
    /// Set when the parts above have yielded to CNI plug-ins.
    taken_over: tokio::sync::OnceCell<()>,
    ingress: watch::Sender<ingress::View>,
    silent: watch::Sender<Silent>,
    losses: Arc<Mutex<Losses>>,
    fates: watch::Sender<Fates>,
    detours: watch::Sender<Detours>,
    detoured: watch::Sender<Option<DetouredServices>>,
    scrapers: watch::Sender<Scrapers>,
    own_node_changes: watch::Sender<()>,
    /// Cancelled when the last known objects are on disk, after shutdown.
    recorded: CancellationToken,
}

/// The threads of a node's network.
#[derive(Debug, Default)]
pub(crate) struct Threads {
    /// The service proxy; `None` when the node runs without.
    pub(crate) proxy: Option<Mailbox<proxy::Input>>,
    pub(crate) overlay: Option<Mailbox<overlay::Input>>,
    /// `None` when the node does not enforce NetworkPolicies.
    pub(crate) policy: Option<Enforcer>,
    /// Puts back what others remove.
    pub(crate) repair: Option<Mailbox<repair::Input>>,
    /// `None` when the node cannot have CNI plug-ins.
    pub(crate) cni: Option<Arc<Cni>>,
}

/// What of the network is to run besides pod attachment.
#[derive(Debug, Clone, Copy)]
pub struct Parts {
    /// The service proxy.
    pub service_proxy: bool,
    /// The DNS responder on [`NetworkConfig::cluster_dns`]. Without it that address is a Service like any other.
    pub dns: bool,
    /// Enforcement of NetworkPolicies.
    pub network_policy: bool,
    /// Accept rules in the host's iptables.
    pub firewall_rules: bool,
}

impl Network {
    pub(crate) fn assemble(
        config: NetworkConfig,
        facts: HostFacts,
        ipam: Ipam,
        attached: Attached,
        threads: Threads,
    ) -> Self {
        let ranges = watch::Sender::new(ipam.ranges().to_vec());
        let (dns, taken_over, ingress, recorded) = Default::default();
        Self {
            inner: Arc::new(Inner {
                config,
                facts,
                ipam: Mutex::new(ipam),
                ranges,
                attached,
                threads,
                dns,
                gate: OnceLock::new(),
                taken_over,
                ingress,
                silent: watch::Sender::default(),
                losses: Arc::default(),
                fates: watch::Sender::default(),
                detours: watch::Sender::default(),
                detoured: watch::Sender::default(),
                scrapers: watch::Sender::default(),
                own_node_changes: watch::Sender::default(),
                recorded,
            }),
        }
    }

    /// From now on the cluster DNS has a standby while pods run.
    pub fn keep_dns_standby(&self, standby: dns::Standby) {
        if let Some(dns) = self.inner.dns.get() {
            drop(dns.standby.try_send(standby));
        }
    }

    /// After shutdown: waits until a stand-in serves the cluster DNS, and the next start would find the current Services on disk.
    pub async fn stopped(&self) {
        let recorded = tokio::time::timeout(RECORD_TIMEOUT, self.inner.recorded.cancelled());
        if let Some(dns) = self.inner.dns.get() {
            dns.stopped.cancelled().await;
        }
        let _ = recorded.await;
    }

    /// Lets this node decide on the endpoints of Services, until the result is dropped. `None` after shutdown.
    pub fn local_endpoints(&self) -> Option<LocalEndpoints> {
        Some(LocalEndpoints::new(self.inner.gate.get()?.upgrade()?, &self.inner.config, self.inner.silent.subscribe()))
    }

    /// Changes whenever the own Node may have changed in more than its heartbeat.
    pub fn own_node_changes(&self) -> watch::Receiver<()> {
        self.inner.own_node_changes.subscribe()
    }

    /// The machine shuts down: the objects on disk stay as they are for its next boot.
    pub fn freeze(&self) {
        if let Some(gate) = self.inner.gate.get().and_then(Weak::upgrade) {
            gate.recorder.send(recall::Input::Freeze);
        }
    }

    /// Follows what decides the ports of the ingress proxy.
    pub fn ingress(&self) -> watch::Receiver<ingress::View> {
        self.inner.ingress.subscribe()
    }

    /// Follows the endpoints on nodes that this one cannot reach. Only the service proxy finds them.
    pub fn stranded_endpoints(&self) -> watch::Receiver<Fates> {
        self.inner.fates.subscribe()
    }

    /// Follows the nodes that this one does not reach at their own addresses.
    pub fn detours(&self) -> watch::Receiver<Detours> {
        self.inner.detours.subscribe()
    }

    /// Follows the Services with endpoints that may be at such addresses. It is `None` until the service proxy has looked for them.
    pub fn detoured_services(&self) -> watch::Receiver<Option<DetouredServices>> {
        self.inner.detoured.subscribe()
    }

    /// Whether the machine of another node responds to this one.
    pub fn sighting(&self, node: &str) -> Sighting {
        let is_relayed = self.paths().borrow().get(node).is_some_and(|peer| peer.path.uses_relay());
        match self.inner.losses.lock().get(node) {
            Some(loss) if is_relayed => Sighting::RelayLost { seconds: loss.last_response.elapsed().as_secs() },
            Some(loss) => Sighting::Lost { seconds: loss.last_response.elapsed().as_secs() },
            None if self.inner.silent.borrow().contains_key(node) => Sighting::Unheard,
            None => Sighting::Responds,
        }
    }

    /// Follows the path to each other node. Only VXLAN and WireGuard have any.
    pub fn paths(&self) -> watch::Receiver<BTreeMap<String, PeerPath>> {
        self.inner.config.paths.subscribe()
    }

    /// The paths with fresh round trips, and with the servers that relay. This takes half a second.
    pub async fn measure_paths(&self) -> BTreeMap<String, PeerPath> {
        self.inner.config.paths.measure(&self.inner.config.relay).await
    }

    /// The address and the ports of replicated volumes.
    pub fn replication(&self) -> Replication {
        let overlay = self.inner.threads.overlay.as_ref().map(Mailbox::informer);
        Replication { config: self.inner.config.clone(), ranges: self.pod_cidrs(), overlay }
    }

    /// Follows what decides the metrics ports.
    pub fn scrapers(&self) -> watch::Receiver<Scrapers> {
        self.inner.scrapers.subscribe()
    }

    /// A listener of the host has opened or closed, which decides whether a Service or a pod gets its port.
    pub fn listeners_changed(&self) {
        if let Some(proxy) = &self.inner.threads.proxy {
            proxy.send(proxy::Input::Listeners);
        }
    }

    /// A node without an ingress proxy leaves the ports of routes to Services.
    pub fn set_ingress_disabled(&self, is_disabled: bool) {
        if let Some(proxy) = &self.inner.threads.proxy {
            proxy.send(proxy::Input::IngressDisabled(is_disabled));
        }
    }

    /// The node has other addresses now.
    pub fn set_node_ips(&self, ips: &[IpAddr]) {
        let Threads { proxy, overlay, repair, .. } = &self.inner.threads;
        if let Some(overlay) = overlay {
            overlay.send(overlay::Input::NodeIps(ips.to_vec()));
        }
        if let Some(proxy) = proxy {
            proxy.send(proxy::Input::NodeIps(ips.to_vec()));
        }
        if let Some(repair) = repair {
            repair.send(repair::Input::NodeIps(ips.to_vec()));
        }
    }

    /// Leads new connections to the Service of the API to where the agent reaches the servers, until shutdown. This node may
    /// know sooner than the cluster that one is gone, be parted from one that others reach, or reach it through a port forward.
    pub async fn follow_servers(self, mut routes: watch::Receiver<ServerRoutes>, shutdown: CancellationToken) {
        let Some(proxy) = self.inner.threads.proxy.clone() else { return };
        while let Some(Ok(())) = shutdown.run_until_cancelled(routes.changed()).await {
            proxy.send(proxy::Input::Servers(routes.borrow_and_update().clone()));
        }
    }

    /// Passes on the cluster's switch for the fast path.
    pub(crate) fn allow_fast_path(&self, is_on: bool) {
        if let Some(repair) = &self.inner.threads.repair {
            repair.send(repair::Input::FastPath(is_on));
        }
    }

    /// The node's pod ranges. They can change when its Node is created again.
    pub fn pod_cidrs(&self) -> watch::Receiver<Vec<IpNet>> {
        self.inner.ranges.subscribe()
    }

    /// Takes over `Node.spec.podCIDRs`. Attachments that wait go on.
    ///
    /// # Errors
    /// The ranges could not be written down.
    pub(crate) fn set_pod_cidrs(&self, cidrs: &[IpNet]) -> Result<(), NetworkError> {
        self.inner.ipam.lock().set_ranges(cidrs)?;
        self.inner.ranges.send_replace(cidrs.to_vec());
        self.announce_ranges();
        Ok(())
    }

    fn announce_ranges(&self) {
        if let Some(proxy) = &self.inner.threads.proxy {
            proxy
                .send(proxy::Input::PodRanges(self.inner.ranges.borrow().clone(), self.inner.config.routes_directly()));
        }
    }

    /// Otherwise Services are left to a plug-in.
    pub fn has_service_proxy(&self) -> bool {
        self.inner.threads.proxy.is_some()
    }

    /// The ranges of the pods of all nodes.
    pub fn cluster_cidrs(&self) -> &[IpNet] {
        &self.inner.config.cluster_cidrs
    }

    #[cfg(test)]
    pub(crate) fn enforcer(&self) -> &Enforcer {
        self.inner.threads.policy.as_ref().unwrap()
    }
}

/// Runs blocking work on a thread of its own, which may change its namespace.
pub(crate) async fn on_thread<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, NetworkError> + Send + 'static,
) -> Result<T, NetworkError> {
    let (sender, receiver) = tokio::sync::oneshot::channel();
    let failed = |source| NetworkError::Kernel { step: "start a thread".into(), source };
    std::thread::Builder::new()
        .name("pod-network".into())
        .spawn(move || {
            let _ = sender.send(work());
        })
        .map_err(failed)?;
    receiver.await.map_err(|_| failed(std::io::Error::other("the thread ended early")))?
}
