//! The node's network as one handle: what the runtime and the kubelet hold.

mod takeover;

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use coracle_apimachinery::client::Client;
use coracle_apimachinery::client::watch::Event;
use coracle_apimachinery::error_chain::explain;
use coracle_apimachinery::ordering::Gather;
use coracle_host::events::Recorder;
use coracle_tasks::Task;
use futures::FutureExt;
use futures::future::BoxFuture;
use ipnet::IpNet;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::attach::{self, PodLink};
use super::autonomy::{Gate, LocalEndpoints};
use super::cni::{self, Cni};
use super::config::NetworkConfig;
use super::feed::{Feed, Follower, Relist};
use super::host::{self, HostFacts};
use super::ingress::{self, Sources};
use super::ipam::{Attachment, Ipam};
use super::mailbox::Mailbox;
use super::netlink::route::Link;
use super::netlink::{NetlinkError, Socket};
use super::nodes::{AddressTracker, Node};
use super::policy::{self, Enforcer};
use super::proxy::plan::LocalPod;
use super::repair::{self, Attached, AttachedPod};
use super::{
    NetworkError, PodAddresses, PodNetwork, PodNetworkRequest, conflicts, diagnosis, names, overlay, proxy, recall,
};
use crate::dns;

/// How long a sandbox may wait for the node's range.
const POD_CIDR_TIMEOUT: Duration = Duration::from_secs(30);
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
    /// Prepares the namespace of this process and starts the service proxy. Needs a running tokio runtime.
    ///
    /// # Errors
    /// What does not heal by itself: a data directory that cannot be written, a kernel that refuses.
    pub async fn start(
        mut config: NetworkConfig,
        parts: Parts,
        client: Client,
        cni: cni::Options,
        shutdown: &CancellationToken,
    ) -> Result<Self, NetworkError> {
        if !parts.dns {
            config.cluster_dns.clear();
        }
        let (config, facts, ipam) = on_thread(move || {
            conflicts::check_new_node(&config.agent_dir, &config.cluster_cidrs, &config.service_cidrs, config.backend)?;
            if config.backend == coracle_common::overlay::OverlayBackend::WireguardNative {
                overlay::wireguard::check_kernel()?;
            }
            let ipam = Ipam::load(config.agent_dir.join("ipam"))?;
            let facts = host::prepare(&config)?;
            super::teardown::remember(&config)?;
            Ok((config, facts, ipam))
        })
        .await?;
        let failed = |step: &str, source| NetworkError::Kernel { step: step.to_owned(), source };
        // First, because the other parts read whether plug-ins have taken over.
        let recorder = || Recorder::start(client.clone(), config.node_name.clone(), shutdown.clone());
        let cni = Cni::open(&config, cni, recorder)?.map(Arc::new);
        let policy = start_policy(&config, parts, attachments(&ipam, cni.as_deref())).await?;
        let policy = policy.map(|policy| policy.follow(client.clone(), shutdown.clone()));
        start_firewall(&config, parts, shutdown).await?;
        let relist = Relist::new();
        let proxy = if parts.service_proxy {
            let (health, followed) = watch::channel(Default::default());
            coracle_tasks::spawn(Task::HealthCheckPorts.owned().run(followed, proxy::health::serve));
            let (node_name, config, relist) = (config.node_name.clone(), config.clone(), relist.clone());
            let started =
                on_thread(move || Ok(proxy::start(&config, health, Box::new(move || relist.request())))).await?;
            let step = "start the service proxy, which needs nftables (modprobe nf_tables)";
            let proxy = started.map_err(|source| failed(step, source))?;
            proxy.send(proxy::Input::Recorder(Recorder::start(client.clone(), node_name, shutdown.clone())));
            Some(proxy)
        } else {
            None
        };
        let overlay = overlay::launch(&config, parts.firewall_rules, &client, relist.clone(), shutdown).await?;
        let attached = attached(&config, facts, &ipam);
        let (ours, pods) = (config.clone(), attached.clone());
        let repair = on_thread(move || Ok(repair::start(&ours, pods))).await?;
        let repair = repair.map_err(|source| failed("start the thread that repairs the network", source))?;
        let threads = Threads { proxy, policy, overlay: Some(overlay.clone()), repair: Some(repair), cni };
        let network = Self::assemble(config, facts, ipam, attached, threads);
        network.announce_all();
        network.follow(parts, overlay, &client, &relist, shutdown)?;
        if let Err(error) = diagnosis::publish(&network.inner.config, parts.service_proxy, facts.mtu) {
            tracing::error!(error = explain(&error), "`coracle status` cannot probe this node's network");
        }
        Ok(network)
    }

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
        Some(LocalEndpoints::new(self.inner.gate.get()?.upgrade()?, &self.inner.config))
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

    /// A listener of the host has opened or closed, which decides whether a Service or a pod gets its port.
    pub fn listeners_changed(&self) {
        if let Some(proxy) = &self.inner.threads.proxy {
            proxy.send(proxy::Input::Listeners);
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

    /// Starts the watches, and the DNS responder that hangs on them. One watch of all nodes: the own one reports the pod
    /// ranges and the zone, all of them the ways to other pods.
    fn follow(
        &self,
        parts: Parts,
        overlay: Mailbox<overlay::Input>,
        client: &Client,
        relist: &Relist,
        shutdown: &CancellationToken,
    ) -> Result<(), NetworkError> {
        let config = &self.inner.config;
        let (sender, events) = tokio::sync::mpsc::unbounded_channel();
        let to_dns = |source: dns::Source| -> Option<Follower> {
            let sender = sender.clone();
            parts.dns.then(|| Box::new(move |event| drop(sender.send((source, event)))) as Follower)
        };
        let to_proxy = |wrap: fn(Event) -> proxy::Input| -> Option<Follower> {
            let sender = self.inner.threads.proxy.clone()?;
            Some(Box::new(move |event| sender.send(wrap(event))))
        };
        let network = self.clone();
        let own: Follower = Box::new(move |event| network.take_own_node(&event));
        let network = self.clone();
        let all: Follower = Box::new(move |event| network.inform_overlay(&overlay, event));
        let addresses = self.inner.threads.proxy.clone().map(|proxy| {
            let tracker = Mutex::new(AddressTracker::default());
            Box::new(move |event: Event| {
                if let Some(addresses) = tracker.lock().take(&event) {
                    proxy.send(proxy::Input::Nodes(addresses));
                }
            }) as Follower
        });
        let tracker = Arc::new(Mutex::new(ingress::Tracker::new(config.node_name.clone(), self.inner.ingress.clone())));
        let to_ingress = |take: fn(&mut ingress::Tracker, &Event) -> Option<Sources>| -> Option<Follower> {
            let (tracker, policy) = (tracker.clone(), self.inner.threads.policy.as_ref().map(|one| one.worker.clone()));
            Some(Box::new(move |event| {
                // Locked while it sends, so that the two watches cannot overtake each other.
                let mut tracker = tracker.lock();
                if let (Some(sources), Some(policy)) = (take(&mut tracker, &event), &policy) {
                    policy.send(policy::Input::Proxies(sources));
                }
            }))
        };
        let sources = [
            (
                recall::SERVICES,
                vec![
                    to_ingress(ingress::Tracker::service),
                    to_proxy(proxy::Input::Service),
                    to_dns(dns::Source::Services),
                ],
            ),
            (recall::SLICES, vec![to_proxy(proxy::Input::Slice), to_dns(dns::Source::Slices)]),
            (recall::NAMESPACES, vec![to_dns(dns::Source::Namespaces)]),
            (
                recall::NODES,
                vec![Some(own), Some(all), addresses, to_ingress(ingress::Tracker::node), to_dns(dns::Source::Nodes)],
            ),
            (recall::CUSTOM_DNS, vec![to_dns(dns::Source::Custom)]),
        ];
        let collections: Vec<_> = sources.iter().map(|(collection, _)| *collection).collect();
        let recorded = self.inner.recorded.clone();
        let root = config.agent_dir.join(recall::FOLDER);
        let (recorder, known) = recall::recall(&root, &collections, recorded.clone().drop_guard())
            .map_err(|source| NetworkError::Kernel { step: "start a thread".into(), source })?;
        let is_known = |source: &dns::Source| {
            collections
                .iter()
                .zip(&known)
                .any(|(collection, known)| *collection == source.collection() && known.is_some())
        };
        let recalled = dns::Source::ALL.into_iter().filter(is_known).collect();
        for (index, ((collection, followers), known)) in sources.into_iter().zip(known).enumerate() {
            let feed = Feed { collection, known, recorder: recorder.clone(), index };
            let mut followers: Vec<Follower> = followers.into_iter().flatten().collect();
            if collection == recall::SLICES {
                let gate = Arc::new(Gate::new(followers, recorder.clone()));
                let _ = self.inner.gate.set(Arc::downgrade(&gate));
                followers = vec![Box::new(move |event| gate.take(event))];
            }
            feed.follow(client, followers, relist, shutdown);
        }
        if parts.dns {
            // Without the proxy nothing rewrites the port, unless its tables are left from an earlier run.
            let ports = if parts.service_proxy { &[dns::LISTEN_PORT][..] } else { &[dns::LISTEN_PORT, dns::PORT] };
            let objects = dns::Objects { client: client.clone(), events, recalled, recorded };
            let responder = dns::start(dns::Settings::of(config), ports, objects, config.findings.clone(), shutdown);
            let _ = self.inner.dns.set(responder);
        }
        Ok(())
    }

    /// Keeps new connections to the Service of the API away from `lost` servers, until shutdown: this node may know sooner
    /// than the cluster that one is gone, or be parted from one that others reach.
    pub async fn avoid_servers(self, mut lost: watch::Receiver<BTreeSet<SocketAddr>>, shutdown: CancellationToken) {
        let Some(proxy) = self.inner.threads.proxy.clone() else { return };
        while let Some(Ok(())) = shutdown.run_until_cancelled(lost.changed()).await {
            proxy.send(proxy::Input::Lost(lost.borrow_and_update().clone()));
        }
    }

    fn take_own_node(&self, event: &Event) {
        let Event::Applied(object) = event else { return };
        if object.name != self.inner.config.node_name {
            return;
        }
        let Ok(node) = Node::parse(&object.json) else { return };
        if let Some(proxy) = &self.inner.threads.proxy {
            proxy.send(proxy::Input::Zone(node.zone));
        }
        if node.pod_cidrs.is_empty() || *self.inner.ranges.borrow() == node.pod_cidrs {
            return;
        }
        if let Err(error) = self.set_pod_cidrs(&node.pod_cidrs) {
            tracing::error!(error = explain(&error), "failed to apply the node's pod CIDR");
        }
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
        if let Some(proxy) = self.inner.threads.proxy.as_ref().filter(|_| self.inner.config.routes_directly()) {
            let ips = self.inner.ranges.borrow().iter().copied().map(overlay::plan::overlay_address).collect();
            proxy.send(proxy::Input::OverlayIps(ips));
        }
    }

    #[cfg(test)]
    pub(crate) fn enforcer(&self) -> &Enforcer {
        self.inner.threads.policy.as_ref().unwrap()
    }

    pub(crate) fn announce_all(&self) {
        self.announce_ranges();
        let known = attachments(&self.inner.ipam.lock(), self.inner.threads.cni.as_deref());
        for attachment in known {
            self.announce(&attachment.uid, Some(&attachment));
        }
    }

    /// Notifies the proxy of a pod.
    fn announce(&self, uid: &str, attachment: Option<&Attachment>) {
        let Some(proxy) = &self.inner.threads.proxy else { return };
        let pod =
            attachment.map(|attachment| LocalPod { ips: attachment.ips.clone(), ports: attachment.host_ports.clone() });
        proxy.send(proxy::Input::Pod(uid.to_owned(), pod));
    }

    async fn attach_pod(&self, request: &PodNetworkRequest) -> Result<PodAddresses, NetworkError> {
        self.wait_for_range().await?;
        let attachment = self.reserve(request)?;
        let ips = attachment.ips.clone();
        let link = pod_link(&self.inner.config, self.inner.facts, &attachment.uid, &ips);
        let (pod, attached, uid) =
            (AttachedPod { link, netns: request.netns.clone() }, self.inner.attached.clone(), request.uid.clone());
        let join = move || {
            // A new sandbox of the pod: its link is not to be put back into the old one meanwhile.
            attached.lock().remove(&uid);
            attach::join(&pod.link, &pod.netns)?;
            attached.lock().insert(uid, pod);
            Ok(())
        };
        let joined = async {
            if let Some(policy) = &self.inner.threads.policy {
                policy.admit(&attachment).await?;
            }
            on_thread(join).await
        };
        if let Err(error) = joined.await {
            // Gives the address back; the first error is the one to report.
            let _ = self.detach_pod(&request.uid).await;
            return Err(error);
        }
        self.announce(&attachment.uid, Some(&attachment));
        Ok(PodAddresses { ips })
    }

    async fn wait_for_range(&self) -> Result<(), NetworkError> {
        let mut ranges = self.inner.ranges.subscribe();
        let known = async { ranges.wait_for(|ranges| !ranges.is_empty()).await.map(drop) };
        match tokio::time::timeout(POD_CIDR_TIMEOUT, known).await {
            Ok(Ok(())) => Ok(()),
            _ => Err(NetworkError::NoPodCidr),
        }
    }

    /// The attachment of a pod: what is known of it, else fresh addresses.
    fn reserve(&self, request: &PodNetworkRequest) -> Result<Attachment, NetworkError> {
        let mut ipam = self.inner.ipam.lock();
        let ips = ipam.addresses_for(&request.uid)?;
        let attachment = Attachment {
            uid: request.uid.clone(),
            namespace: request.namespace.clone(),
            name: request.name.clone(),
            labels: request.labels.clone(),
            ips,
            link: names::link(&self.inner.config.instance_id, &request.uid),
            netns: request.netns.clone(),
            host_ports: request.host_ports.clone(),
        };
        if ipam.get(&request.uid) != Some(&attachment) {
            ipam.insert(attachment.clone())?;
        }
        Ok(attachment)
    }

    async fn detach_pod(&self, uid: &str) -> Result<(), NetworkError> {
        let name = names::link(&self.inner.config.instance_id, uid);
        self.announce(uid, None);
        let (attached, own) = (self.inner.attached.clone(), uid.to_owned());
        on_thread(move || {
            attached.lock().remove(&own);
            let mut socket = Socket::route().map_err(NetlinkError::from)?;
            Ok(attach::remove(&mut socket, &name)?)
        })
        .await?;
        if let Some(policy) = &self.inner.threads.policy {
            policy.release(uid);
        }
        self.inner.ipam.lock().remove(uid)?;
        Ok(())
    }

    /// Links of this instance whose pod is not in `live` go, also those without a record.
    async fn retain_pods(&self, live: &BTreeSet<String>) -> Result<(), NetworkError> {
        let lost = self.inner.threads.cni.iter().flat_map(|cni| cni.retain(live)).collect::<Vec<_>>();
        let recorded: Vec<String> = self.inner.ipam.lock().attachments().map(|known| known.uid.clone()).collect();
        for uid in recorded.iter().filter(|uid| !live.contains(*uid)).chain(&lost) {
            self.detach_pod(uid).await?;
        }
        let instance = self.inner.config.instance_id.clone();
        let keep: BTreeSet<String> = live.iter().map(|uid| names::link_alias(&instance, uid)).gather();
        let lost = move |link: &Link| link.name.starts_with(names::LINK_PREFIX) && !keep.contains(&link.alias);
        on_thread(move || super::teardown::delete_links(&instance, lost)).await
    }
}

/// The pods of the built-in network and of CNI plug-ins.
fn attachments(ipam: &Ipam, cni: Option<&Cni>) -> Vec<Attachment> {
    ipam.attachments().cloned().chain(cni.into_iter().flat_map(Cni::attachments)).collect()
}

async fn start_policy(
    config: &NetworkConfig,
    parts: Parts,
    attached: Vec<Attachment>,
) -> Result<Option<Enforcer>, NetworkError> {
    let config = config.clone();
    on_thread(move || {
        if parts.network_policy {
            Enforcer::start(&config, &attached).map(Some)
        } else {
            policy::disable(&config).map(|()| None)
        }
    })
    .await
}

async fn start_firewall(
    config: &NetworkConfig,
    parts: Parts,
    shutdown: &CancellationToken,
) -> Result<(), NetworkError> {
    let (config, shutdown) = (config.clone(), shutdown.clone());
    on_thread(move || {
        let outcome = if parts.firewall_rules {
            let step = "watch the host's firewall".to_owned();
            super::firewall::start(&config, shutdown).map_err(|source| NetworkError::Kernel { step, source })
        } else {
            super::firewall::remove(&config.instance_id, &config.agent_dir)
        };
        // Most hosts need no such rules, so the node starts without.
        if outcome.is_err() {
            super::firewall::report(&config.findings, "firewall", outcome);
        }
        Ok(())
    })
    .await
}

fn pod_link(config: &NetworkConfig, facts: HostFacts, uid: &str, ips: &[IpAddr]) -> PodLink {
    let instance = &config.instance_id;
    let (node_mac, pod_mac) = names::macs(instance, uid);
    PodLink {
        name: names::link(instance, uid),
        alias: names::link_alias(instance, uid),
        node_mac,
        pod_mac,
        ips: ips.to_vec(),
        mtu: facts.mtu,
    }
}

/// The pods that an earlier start has attached.
pub(crate) fn attached(config: &NetworkConfig, facts: HostFacts, ipam: &Ipam) -> Attached {
    let pods = ipam.attachments().map(|known| {
        let link = pod_link(config, facts, &known.uid, &known.ips);
        (known.uid.clone(), AttachedPod { link, netns: known.netns.clone() })
    });
    Arc::new(Mutex::new(pods.collect()))
}

impl PodNetwork for Network {
    fn attach<'a>(&'a self, request: &'a PodNetworkRequest) -> BoxFuture<'a, Result<PodAddresses, NetworkError>> {
        self.attach_pod(request).boxed()
    }

    fn attach_sandbox<'a>(
        &'a self,
        request: &'a PodNetworkRequest,
        sandbox: cni::Sandbox,
    ) -> BoxFuture<'a, Result<PodAddresses, NetworkError>> {
        Box::pin(async move {
            match &self.inner.threads.cni {
                Some(cni) if cni.activate()? => Box::pin(self.attach_by_cni(cni, request, sandbox)).await,
                _ => self.attach(request).await,
            }
        })
    }

    fn detach<'a>(&'a self, uid: &'a str) -> BoxFuture<'a, Result<(), NetworkError>> {
        async { self.detach_by_cni(uid).await.and(self.detach_pod(uid).await) }.boxed()
    }

    fn retain<'a>(&'a self, live: &'a BTreeSet<String>) -> BoxFuture<'a, Result<(), NetworkError>> {
        self.retain_pods(live).boxed()
    }

    fn is_outdated(&self, uid: &str) -> bool {
        match &self.inner.threads.cni {
            Some(cni) if cni.is_outdated(uid) => true,
            Some(cni) if cni.is_active() => false,
            // Without its record, no policy covers the pod and its address would be assigned again.
            _ => self.inner.ipam.lock().get(uid).is_none(),
        }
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
