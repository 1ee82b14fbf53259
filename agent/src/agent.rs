//! Puts a node together: network, images, runtime, kubelet; and takes it apart in the opposite order.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use coracle_apimachinery::client::Client;
use coracle_apimachinery::ordering::Gather;
use coracle_common::evidence::Source;
use coracle_common::findings::{Code, Finding, Findings};
use coracle_common::link::NodeLinkListener;
use coracle_host::events::{EventType, Recorder};
use coracle_host::field_ref::NodeFacts;
use coracle_host::key_generation::KeyGeneration;
use coracle_image_format::ImageError;
use coracle_images::folder::watch_folder;
use coracle_images::registry::Registries;
use coracle_images::registry::cluster::ClusterRegistry;
use coracle_images::{Collector, ImageStore, Images, LocalImages, Puller};
use coracle_ingress::supervisor;
use coracle_kubelet::AgentConfig;
use coracle_kubelet::context::Context;
use coracle_kubelet::deleted_pods::DeletedPods;
use coracle_kubelet::devices::{self, Devices};
use coracle_kubelet::eviction::EvictionManager;
use coracle_kubelet::eviction::ceiling::Ceiling;
use coracle_kubelet::history;
use coracle_kubelet::manager::Manager;
use coracle_kubelet::manager::static_pods::StaticPods;
use coracle_kubelet::node::Machine;
use coracle_kubelet::node::address::NodeAddresses;
use coracle_kubelet::node::sync::NodeSync;
use coracle_kubelet::node::usage::Usage;
use coracle_kubelet::object_watch::ObjectWatches;
use coracle_kubelet::server::NodeService;
use coracle_kubelet::shutdown::Turn;
use coracle_kubelet::worker;
use coracle_network::announce::Announcer;
use coracle_network::autonomy::Slices;
use coracle_network::{Network, NetworkConfig, Parts, PodNetwork};
use coracle_relay::transport::Relay;
use coracle_runtime::{Embedded, PodSandboxFilter, PodSandboxState, Runtime, RuntimeOptions};
use coracle_tasks::{Supervisor, Task};
use coracle_volumes::VolumeHost;
use parking_lot::RwLock;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::autonomy::{Autonomy, SLOW_REQUEST};
use crate::cri::{External, NodeRuntime};
use crate::servers::relay::{self, LinkService};
use crate::servers::{Servers, learn, transfers, tunnels};
use crate::startup::Startup;

/// Why the agent could not start.
#[derive(Debug, thiserror::Error)]
pub enum AgentError {
    /// A folder of the agent could not be made.
    #[error("create {path}")]
    CreateDir {
        /// The folder.
        path: PathBuf,
        /// What the kernel said.
        #[source]
        source: std::io::Error,
    },
    /// The image store could not be opened.
    #[error("open the image store")]
    Images(#[source] coracle_image_format::ImageError),
    /// The credential provider plug-ins are not usable.
    #[error("read the registry configuration: {0}")]
    Registries(String),
    /// The network could not be prepared.
    #[error("prepare the network")]
    Network(#[source] coracle_network::NetworkError),
    /// The container runtime could not be started.
    #[error("start the container runtime")]
    Runtime(#[source] coracle_runtime::RuntimeError),
}

/// How the node and the servers of its cluster reach each other.
pub struct Access {
    /// The API under the node's own identity (`system:node:<name>`).
    pub client: Client,
    /// Where requests from this process arrive: of its server, and of its metrics port.
    pub link: Option<NodeLinkListener>,
    /// The servers in other processes, to which tunnels are kept.
    pub servers: Option<Servers>,
    /// How far the node has followed the cluster's keys.
    pub keys: KeyGeneration,
}

/// Runs the node until `shutdown` is cancelled; pods keep running after it returns.
///
/// A failure of servers is waited out, never returned. So is a fault of the machine, during which the node is NotReady.
///
/// # Errors
/// Only what cannot heal by itself: an unusable data directory or configuration.
pub async fn run(mut config: AgentConfig, access: Access, shutdown: CancellationToken) -> Result<(), AgentError> {
    let Access { client, link, servers, keys } = access;
    let client = match &servers {
        Some(servers) if servers.own.is_some() => crate::servers::detour::for_renewals(client, servers.clone()),
        _ => client,
    };
    let progress = servers.as_ref().map(|servers| servers.progress.clone()).unwrap_or_default();
    let doubt = Arc::new(Notify::new());
    let client = client.with_metrics(&coracle_kubelet::metrics::API_REQUESTS).with_doubts(SLOW_REQUEST, doubt.clone());
    let agent_dir = config.agent_dir();
    crate::reset_umask();
    // Secrets of pods lie below, and files of images with any owner and mode.
    make_dir(config.data_dir.clone(), coracle_common::files::private_folder)?;
    make_dir(agent_dir.clone(), coracle_common::files::private_folder)?;
    for folder in ["pods", "images", "pod-manifests"] {
        make_dir(agent_dir.join(folder), |path| std::fs::create_dir_all(path))?;
    }
    // From here on every name derives from the directory that now exists.
    let instance = coracle_common::instance::Instance::of(&config.data_dir);
    instance.prepare_run_dir().map_err(|source| AgentError::CreateDir { path: instance.run_dir(), source })?;
    let known = || coracle_network::recall::node_address(&agent_dir, &config.node_name);
    let follow =
        || NodeAddresses::follow(&config.node_ips, &config.cluster_cidr, &config.service_cidr, &config.data_dir, known);
    let addresses = config.node_addresses.clone().unwrap_or_else(follow);
    config.node_ips = addresses.now();
    if let Some(servers) = &servers {
        servers.dialer.report_to(addresses.clone());
    }
    let tasks = TaskTracker::new();

    let startup = Startup { config: &config, client: &client, shutdown: &shutdown };
    let Some(()) = startup.check_machine().await else { return Ok(()) };
    let relay = Relay::default();
    let relay_client = servers.as_ref().map(|servers| start_relay(&config, servers, &relay, &tasks, &shutdown));
    let network = startup.step(|| async {
        // What a failed attempt has started ends with it.
        let attempt = shutdown.child_token();
        let started = start_network(&config, &instance, client.clone(), relay.clone(), &attempt).await;
        started.inspect_err(|_| attempt.cancel())
    });
    let Some(network) = Box::pin(network).await else { return Ok(()) };
    drop(config.metrics_ports.scrapers.set(network.scrapers()));
    drop(config.detours.set(network.detours()));
    let Some(store) = startup.step(|| open_images(&config)).await else { return Ok(()) };
    // Before the runtime looks for layers that nobody uses.
    coracle_volumes::host::keep_layers(&agent_dir.join("pods"), &store);
    let registries = make_registries(&config)?;
    let settings = (registries.clone(), addresses.clone(), config.findings.clone(), config.resolv_conf.clone());
    tasks.spawn(Task::NodeSettings.until(&shutdown).run(settings, |(registries, addresses, findings, file)| {
        report_settings(registries, addresses, findings, file)
    }));
    let puller = Arc::new(Puller::new(store.clone(), registries.clone()));
    let collector = Arc::new(Collector::new(store.clone(), config.images.collection));
    let images: Arc<dyn Images> = Arc::new(LocalImages::new(puller.clone(), collector));
    let import = (puller, agent_dir.clone(), config.findings.clone(), shutdown.clone());
    tasks.spawn(
        Task::ImageImport
            .observing(&shutdown)
            .may_return()
            .run(import, |(puller, folder, findings, stop)| import_images(puller, folder, findings, stop)),
    );
    let options = RuntimeOptions {
        run_dir: instance.run_dir(),
        agent_dir: agent_dir.clone(),
        kubelet_root: config.kubelet_root_dir(),
        cgroup: instance.scoped_name(),
        shim: config.shim,
        log_max_bytes: config.logs.max_bytes,
        log_max_files: config.logs.max_files,
        selinux: config.selinux,
        cdi_spec_dirs: config.devices.cdi_spec_dirs.clone(),
        handlers: config.runtime.handlers.clone(),
    };
    let pod_network: Arc<dyn PodNetwork> = Arc::new(network.clone());
    let runtime = startup.step(|| async {
        Embedded::start(options.clone(), store.clone(), pod_network.clone()).await.map_err(AgentError::Runtime)
    });
    let Some(runtime) = Box::pin(runtime).await else { return Ok(()) };
    let external = startup.step(|| async {
        External::select(&config, &runtime, &pod_network, &registries).await.map_err(AgentError::Runtime)
    });
    let Some(external) = Box::pin(external).await else { return Ok(()) };
    let (cgroups, mut standby) = (runtime.cgroups().clone(), runtime.dns_standby());
    let mut pods_cgroup = format!("{}/kubepods", instance.scoped_name());
    let (runtime, images): (Arc<dyn NodeRuntime>, Arc<dyn Images>) = match &external {
        None => (Arc::new(runtime), images),
        Some(External { runtime, images }) => {
            (standby.has_pods, pods_cgroup) = (runtime.has_pods(), runtime.cgroup_path(&pods_cgroup));
            (runtime.clone(), images.clone())
        }
    };
    network.keep_dns_standby(standby);
    forget_lost_pods(&network, &*runtime).await;
    let machine = Machine::read(&config.data_dir, &runtime.version());
    config.reserves.pod_max_pids = Some(config.reserves.pod_pids(&machine));
    let ceiling = divide_machine(&config, &machine, cgroups.clone(), pods_cgroup.clone());
    let swap = Task::Swap.until(&shutdown).may_return();
    tasks.spawn(swap.run((instance.run_dir(), config.findings.clone()), |(run_dir, findings)| {
        coracle_runtime::swap::watch(run_dir, findings)
    }));

    let images = (images, store, cluster_registry(&config, &client, servers.as_ref()));
    let context = make_context(&config, &instance, client.clone(), runtime, images, keys, &shutdown);
    if let Some(problem) = coracle_kubelet::setup::resolv_conf::check(&config) {
        context.recorder.node(&config.node_name, EventType::Warning, "CheckLimitsForResolvConf", problem);
    }
    let node = Node {
        context: context.clone(),
        statuses: Arc::default(),
        network: network.clone(),
        addresses: addresses.clone(),
        stop: shutdown.clone(),
    };
    let (statuses, usage) = (node.statuses.clone(), Usage::default());
    node.start_upkeep(&tasks, external, usage.clone());
    node.start_plugins(&tasks);
    tasks.spawn(node.task(Task::NodeStatus).run((node.clone(), machine), |(node, machine)| {
        NodeSync::new(node.context, machine, node.addresses, node.network.own_node_changes()).run(node.stop)
    }));
    tasks.spawn(Task::NodeStatus.until(&shutdown).about("fence").run(context.clone(), coracle_kubelet::fence::run));
    let announcer = Announcer::start(addresses.changes(), Some(agent_dir.join("announced.json")), shutdown.clone());
    let endpoints = node.start_autonomy(&tasks, announcer.clone(), doubt, progress);
    let ingress = start_ingress(&context, &instance, &network, endpoints, &tasks, &shutdown);
    let metrics = relay::with_metrics(ingress.clone());
    let sources = (node.clone(), usage.clone(), ingress.evidence());
    tasks.spawn(
        node.task(Task::Usage).about("history").run(sources, |(node, usage, ingress)| {
            history::run(node.context, node.statuses, usage, ingress, node.stop)
        }),
    );
    // Each part of the node that has evidence for the diagnosis adds its source here.
    let mut evidence: Vec<Source> = vec![network.evidence(), ingress.evidence()];
    evidence.extend(coracle_kubelet::evidence::sources(&context));
    let service =
        NodeService::new(context.clone(), statuses.clone(), usage, announcer, metrics, network.clone(), evidence);
    let replicas = crate::replication::start(&context, &network).await;
    let ports = Task::VolumePlugins.until(&shutdown).about("replicas").may_return();
    tasks.spawn(ports.run(replicas.clone(), coracle_replicas::Replicas::close_unused_ports));
    let service = LinkService::new(service, replicas, relay_client);
    if let Some(link) = link {
        let state = (link, service.clone(), shutdown.clone());
        tasks.spawn(
            node.task(Task::NodeLink)
                .may_return()
                .run_with(state, |(link, service, stop)| Box::pin(link.serve(service.clone(), stop.clone()))),
        );
    }
    if let Some(servers) = servers {
        node.start_tunnels(&tasks, client.clone(), servers, service);
    }
    let stop_requests = Task::NodeShutdown.until(&shutdown).may_return();
    tasks.spawn(stop_requests.run((node.clone(), instance.run_dir()), |(node, run_dir)| {
        coracle_kubelet::shutdown::serve(node.context, node.statuses, run_dir)
    }));
    let eviction = EvictionManager::new(context.clone(), statuses.clone(), config.eviction.clone(), Some(ceiling));
    tasks.spawn(
        node.task(Task::Eviction)
            .run_with((eviction, shutdown.clone()), |(eviction, stop)| Box::pin(eviction.run(stop.clone()))),
    );
    let protection = Task::RuntimeUpkeep.until(&shutdown).about("memory protection").may_return();
    tasks.spawn(protection.run((node, cgroups, pods_cgroup), |(node, cgroups, pods)| {
        coracle_kubelet::node::memory_protection::run(node.context, node.statuses, cgroups, pods)
    }));
    let static_pods =
        StaticPods::new(agent_dir.join("pod-manifests"), config.node_name.clone(), config.findings.clone());
    tasks.spawn(Manager::new(context, statuses, shutdown.clone()).run(client, static_pods));
    tasks.close();
    tasks.wait().await;
    network.stopped().await;
    Ok(())
}

/// What the tasks of a running node start from, also after a failure.
#[derive(Clone)]
struct Node {
    context: Arc<Context>,
    statuses: worker::PodStatuses,
    network: Network,
    addresses: NodeAddresses,
    stop: CancellationToken,
}

impl Node {
    fn task(&self, task: Task) -> Supervisor {
        task.observing(&self.stop)
    }

    fn start_upkeep(&self, tasks: &TaskTracker, external: Option<External>, usage: Usage) {
        tasks.spawn(
            self.task(Task::NodeAddress)
                .may_return()
                .run(self.clone(), |node| follow_addresses(node.addresses, node.network, node.context, node.stop)),
        );
        if let Some(external) = external {
            let task = Task::RuntimeUpkeep.until(&self.stop).about("CRI");
            tasks.spawn(task.run(external, External::run));
        }
        tasks.spawn(
            Task::FullVolumes
                .until(&self.stop)
                .run(self.clone(), |node| coracle_kubelet::node::full_volumes::watch(node.context, node.statuses)),
        );
        tasks.spawn(
            self.task(Task::Usage).run((self.clone(), usage), |(node, usage)| usage.run(node.context, node.stop)),
        );
    }

    /// Returns the endpoints for the ingress proxy.
    fn start_autonomy(
        &self,
        tasks: &TaskTracker,
        announcer: Announcer,
        doubt: Arc<Notify>,
        progress: Arc<parking_lot::Mutex<coracle_http::progress::Progress>>,
    ) -> watch::Sender<Option<Slices>> {
        let (Node { context, statuses, network, .. }, endpoints) = (self.clone(), watch::Sender::default());
        let autonomy =
            Autonomy { context, statuses, network, announcer, doubt, progress, endpoints: endpoints.clone() };
        tasks.spawn(Task::Autonomy.until(&self.stop).run(autonomy, Autonomy::run));
        endpoints
    }

    fn start_plugins(&self, tasks: &TaskTracker) {
        tasks.spawn(self.task(Task::Cni).may_return().run(self.clone(), |Node { network, context, stop, .. }| {
            // Each pod's worker finds out whether its sandbox is outdated.
            network.follow_cni(move || context.moved.send_replace(()), stop)
        }));
        tasks.spawn(self.task(Task::VolumePlugins).may_return().run(self.clone(), |Node { context, stop, .. }| {
            let name = context.config.node_name.clone();
            coracle_volumes::csi::run(context.volumes.clone(), context.recorder.clone(), name, stop)
        }));
        tasks.spawn(
            self.task(Task::Devices)
                .may_return()
                .run(self.clone(), |node| devices::run(node.context, node.statuses, node.stop)),
        );
    }

    fn start_tunnels(&self, tasks: &TaskTracker, client: Client, servers: Servers, service: LinkService) {
        let arguments = (client, servers.list.clone(), self.stop.clone());
        tasks.spawn(self.task(Task::ServerList).run(arguments, |(client, list, stop)| learn::run(client, list, stop)));
        let (routes, follow) = (tunnels::Routes::default(), self.task(Task::LostServers).may_return());
        tasks.spawn(
            follow.run((self.clone(), routes.subscribe()), |(node, routes)| {
                node.network.follow_servers(routes, node.stop)
            }),
        );
        let arguments = (servers, service, routes, self.stop.clone());
        tasks.spawn(
            self.task(Task::Tunnels)
                .run(arguments, |(servers, service, routes, stop)| tunnels::run(servers, service, routes, stop)),
        );
    }
}

/// Limits the pods as a whole, protects this process from them, and reports what the kernel lacks for that.
fn divide_machine(
    config: &AgentConfig,
    machine: &Machine,
    cgroups: coracle_runtime::cgroup::Hierarchy,
    pods: String,
) -> Ceiling {
    for (number, finding) in coracle_runtime::cgroup_check::missing_at(&pods).into_iter().enumerate() {
        config.findings.set_for(Code::CgroupControllerMissing, number, Some(finding));
    }
    let reserve = u64::try_from(config.reserves.kube_memory(machine)).unwrap_or(0);
    let run_dir = coracle_common::instance::Instance::of(&config.data_dir).run_dir();
    coracle_runtime::own_process::protect(reserve, run_dir, config.findings.clone());
    Ceiling::enforce(cgroups, pods, config, machine)
}

/// Supervises the ingress proxy, which outlives this process as the pods do.
fn start_ingress(
    context: &Context,
    instance: &coracle_common::instance::Instance,
    network: &Network,
    local_endpoints: watch::Sender<Option<Slices>>,
    tasks: &TaskTracker,
    shutdown: &CancellationToken,
) -> supervisor::Metrics {
    let (config, metrics, halt) = (&context.config, supervisor::Metrics::default(), CancellationToken::new());
    let pods_dir = context.volumes.pods_dir.clone();
    let cached_pods = move || {
        coracle_kubelet::setup::files::load_durable(&pods_dir)
            .filter(|pod| !coracle_kubelet::status::is_finished(pod))
            .flat_map(serde_json::to_value)
            .collect()
    };
    let turn = context.shutdown_turn.subscribe();
    let proxy = supervisor::Config {
        settings: config.ingress.clone(),
        instance: instance.clone(),
        agent_dir: config.agent_dir(),
        node_name: config.node_name.clone(),
        cluster_dns: config.cluster_dns.clone(),
        cluster_domain: config.cluster_domain.clone(),
        memory: context.memory,
        findings: config.findings.clone(),
        client: context.api.clone(),
        network: network.clone(),
        contact: config.contact.clone(),
        local_endpoints,
        cached_pods: Arc::new(cached_pods),
        seal: config.seal.clone(),
        metrics: metrics.clone(),
        is_shutting_down: Arc::new(move || turn.borrow().is_some()),
        halt: halt.clone(),
    };
    tasks.spawn(Task::IngressProxy.until(shutdown).may_return().run(proxy, supervisor::run));
    let task = Task::NodeShutdown.until(shutdown).about("ingress").may_return();
    tasks.spawn(task.run((context.shutdown_turn.subscribe(), halt), |(mut turn, halt)| async move {
        // It serves the ordinary pods until their end.
        if turn.wait_for(|turn| *turn >= Some(Turn::Critical)).await.is_ok() {
            halt.cancel();
        }
    }));
    metrics
}

fn make_dir(path: PathBuf, make: impl Fn(&Path) -> std::io::Result<()>) -> Result<(), AgentError> {
    make(&path).map_err(|source| AgentError::CreateDir { path, source })
}

/// Applies a new address of the machine. Pod workers observe it, and a new pod range.
async fn follow_addresses(
    addresses: NodeAddresses,
    network: Network,
    context: Arc<Context>,
    shutdown: CancellationToken,
) {
    let (mut changes, mut ranges) = (addresses.changes(), network.pod_cidrs());
    ranges.mark_changed();
    loop {
        tokio::select! {
            Ok(()) = changes.changed() => {
                let ips = changes.borrow_and_update().clone();
                network.set_node_ips(&ips);
                context.node.write().host_ips = ips;
            }
            Ok(()) = ranges.changed() => {}
            () = shutdown.cancelled() => return,
        }
        context.moved.send_replace(());
    }
}

/// It starts before the network does, because relayed traffic pauses while the agent restarts.
fn start_relay(
    config: &AgentConfig,
    servers: &Servers,
    relay: &Relay,
    tasks: &TaskTracker,
    shutdown: &CancellationToken,
) -> Arc<coracle_relay::Client> {
    let client = coracle_relay::Client::new(config.node_name.clone(), Box::new(servers.clone()));
    relay.attach(client.clone());
    let arguments = (client.clone(), relay.clone(), servers.dialer.identity().clone());
    let task = Task::Tunnels.until(shutdown).about("relay");
    tasks.spawn(task.run(arguments, |(client, relay, identity)| relay::run(client, relay, identity)));
    client
}

async fn start_network(
    config: &AgentConfig,
    instance: &coracle_common::instance::Instance,
    client: Client,
    relay: Relay,
    shutdown: &CancellationToken,
) -> Result<Network, AgentError> {
    let network = NetworkConfig {
        instance_id: instance.id().to_owned(),
        agent_dir: config.agent_dir(),
        run_dir: instance.run_dir(),
        resolv_conf: config.resolv_conf.clone(),
        node_name: config.node_name.clone(),
        node_ips: config.node_ips.clone(),
        cluster_cidrs: config.cluster_cidr.clone(),
        service_cidrs: config.service_cidr.clone(),
        cluster_dns: config.cluster_dns.clone(),
        cluster_domain: config.cluster_domain.clone(),
        backend: config.backend,
        findings: config.findings.clone(),
        relay,
        paths: Default::default(),
    };
    let parts = Parts {
        service_proxy: config.service_proxy,
        dns: config.dns,
        network_policy: config.network_policy,
        firewall_rules: config.firewall_rules,
    };
    let mut cni = config.cni.clone();
    // An external runtime calls the plug-ins itself, and has its own configuration of the built-in network.
    cni.is_enabled &=
        config.runtime.endpoint.is_none() || config.backend == coracle_common::overlay::OverlayBackend::None;
    Network::start(network, parts, client, cni, shutdown).await.map_err(AgentError::Network)
}

async fn open_images(config: &AgentConfig) -> Result<Arc<ImageStore>, AgentError> {
    let (folder, hello) = (config.image_store_dir(), config.hello);
    let extra_registries = config.images.extra_registries.clone();
    let opened = coracle_tasks::spawn_blocking(move || {
        let mut store = ImageStore::open(&folder, true)?;
        store.extra_registries = extra_registries;
        if !hello.is_empty() {
            store.add_builtin(hello)?;
        }
        Ok(Arc::new(store))
    });
    let died = |error| ImageError::Io { what: "open the image store".to_owned(), source: std::io::Error::other(error) };
    opened.await.unwrap_or_else(|error| Err(died(error))).map_err(AgentError::Images)
}

fn make_registries(config: &AgentConfig) -> Result<Arc<Registries>, AgentError> {
    let registries = Registries::new(config.images.registries.clone(), config.resolv_conf.clone());
    let mut registries = registries.map_err(AgentError::Registries)?;
    registries.proxies_mut().except_cluster(&config.cluster_domain, &config.cluster_cidr, &config.service_cidr);
    Ok(Arc::new(registries))
}

/// A server's own node gets pushed images from that server, which fetches what it lacks from the others.
fn cluster_registry(config: &AgentConfig, client: &Client, servers: Option<&Servers>) -> ClusterRegistry {
    let (api, contact) = (client.clone().with_user_agent("coracle-kubelet"), config.contact.clone());
    match servers {
        Some(servers) if servers.own.is_none() => {
            ClusterRegistry::new(api, transfers::clients(servers.clone()), contact)
        }
        _ => ClusterRegistry::in_process(api, contact),
    }
}

/// Reports settings that name what is missing or broken. A round costs two `stat(2)`, and with `--node-ip` a list of addresses.
async fn report_settings(
    registries: Arc<Registries>,
    addresses: NodeAddresses,
    findings: Findings,
    resolv_conf: PathBuf,
) {
    loop {
        findings.set(Code::RegistriesInvalid, registries.finding());
        findings.set(Code::NodeIp, addresses.problem().map(|(what, remedy)| Finding::new(what, remedy)));
        // A machine without any name server is in order.
        let is_missing = resolv_conf != Path::new("/etc/resolv.conf") && !resolv_conf.exists();
        let what = || format!("--resolv-conf {resolv_conf:?} does not exist: pods cannot resolve external names");
        findings.set(
            Code::ResolvConfMissing,
            is_missing.then(|| Finding::new(what(), "specify an existing file, or omit the option")),
        );
        tokio::time::sleep(std::time::Duration::from_secs(15)).await;
    }
}

/// Archives and lists dropped in `DATA/agent/images`; a folder that cannot be watched does not stop the node.
async fn import_images(puller: Arc<Puller>, agent_dir: PathBuf, findings: Findings, shutdown: CancellationToken) {
    let marks = agent_dir.join("imported.json");
    if let Err(error) = watch_folder(puller, agent_dir.join("images"), marks, findings, shutdown).await {
        tracing::error!(%error, "failed to watch the images directory");
    }
}

/// Addresses of pods that did not outlive the last agent go back.
async fn forget_lost_pods(network: &Network, runtime: &dyn Runtime) {
    // Without a list, no pod is known to be lost.
    let Ok(sandboxes) = runtime.list_pod_sandboxes(&PodSandboxFilter::default()).await else { return };
    // Those of an earlier boot have no addresses.
    let attached = sandboxes.into_iter().filter(|one| one.state == PodSandboxState::Ready || !one.ips.is_empty());
    let live: BTreeSet<String> = attached.map(|sandbox| sandbox.metadata.uid).gather();
    if let Err(error) = network.retain(&live).await {
        tracing::warn!(%error, "failed to release the addresses of lost pods");
    }
}

fn make_context(
    config: &AgentConfig,
    instance: &coracle_common::instance::Instance,
    client: Client,
    runtime: Arc<dyn NodeRuntime>,
    (images, store, cluster_registry): (Arc<dyn Images>, Arc<ImageStore>, ClusterRegistry),
    keys: KeyGeneration,
    shutdown: &CancellationToken,
) -> Arc<Context> {
    let api = client.clone().with_user_agent("coracle-kubelet");
    let machine = Machine::read(&config.data_dir, &runtime.version());
    let node = Arc::new(RwLock::new(NodeFacts {
        host_ips: config.node_ips.clone(),
        allocatable: machine.allocatable(config),
    }));
    let volumes = VolumeHost::new(api.clone(), config.volumes(), &instance.run_dir(), node.clone(), keys)
        .with_images(store)
        .with_views();
    coracle_volumes::hidden::remove_left(&volumes.pods_dir);
    Arc::new(Context {
        config: config.clone(),
        cgroup_root: instance.scoped_name(),
        recorder: Recorder::start(api.clone(), config.node_name.clone(), shutdown.clone()),
        watches: ObjectWatches::new(client, shutdown.clone()),
        api,
        streams: runtime.clone(),
        stats: runtime.clone(),
        runtime,
        images,
        cluster_registry,
        removed_images: Default::default(),
        deleted_pods: DeletedPods::new(&config.agent_dir(), config.logs.deleted_max_bytes),
        history: history::Recorder::new(&config.agent_dir()),
        devices: Devices::load(config.agent_dir(), &config.devices),
        volumes,
        node,
        moved: watch::Sender::default(),
        pod_changes: Default::default(),
        observations: Default::default(),
        memory: machine.memory,
        pressure: watch::Sender::default(),
        shutdown_turn: watch::Sender::default(),
        shutdown_periods: std::sync::OnceLock::new(),
        fence: coracle_kubelet::fence::Fence::load(&instance.run_dir()),
        clock: Arc::new(std::time::SystemTime::now),
    })
}
