//! `coracle agent`, and the process setup that a server shares with it.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | [`clock`] | persists the last known time, and reports a wrong system clock |
//! | [`disk`] | the reserve, and recovery from a full or read-only disk |
//! | [`local_api`] | the API on a loopback port of the node |
//! | [`lock`] | one process for each data folder |
//! | [`restart_notice`] | keeps the data folder for a process that restarts in place |
//! | [`metrics`] | the metrics common to servers and agents |
//! | [`process`] | resource limits and restart of this process |
//! | [`programs`] | the embedded shim and the program of the built-in image |
//! | [`restart`] | whether this process could start again with its current settings |
//! | [`saved_token`] | replaces a server token that the installer has saved for an agent |
//! | [`service_watchdog`] | feeds systemd's watchdog while this process responds |
//! | [`shutdown`] | whether a signal ends only this process, or the machine or container with it |
//! | [`state_files`] | repairs the files that identify a node |
//! | [`supervision`] | reports tasks that failed, and ends the process after a critical one |
//! | [`upgrade`] | replaces the binary of this machine, and goes back if the new one fails |
#![forbid(unsafe_code)]

pub mod clock;
pub mod disk;
pub mod local_api;
pub mod lock;
pub mod metrics;
pub mod process;
pub mod programs;
pub mod restart;
pub mod restart_notice;
pub mod saved_token;
pub mod service_watchdog;
pub mod shutdown;
pub mod state_files;
pub mod supervision;
pub mod upgrade;

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context;
use coracle_admission::node_restriction::is_forbidden;
use coracle_agent::Access;
use coracle_agent::join::holder::Holder;
use coracle_agent::join::{JoinOptions, Membership};
use coracle_agent::servers::Pool;
use coracle_common::dns::resolve::Resolver;
use coracle_common::findings::Findings;
use coracle_common::join::JoinToken;
use coracle_images::ImageOptions;
use coracle_kubelet::admission::sysctl::SysctlPattern;
use coracle_kubelet::eviction::signals::Thresholds;
use coracle_kubelet::node::reserves::Reserves;
use coracle_kubelet::shutdown::GracePeriods;
use coracle_kubelet::{AgentConfig, LogOptions};
use coracle_network::conflicts;
use coracle_tasks::{Critical, Task};
use k8s_openapi::api::core::v1::Taint;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::metrics::opening;
use crate::upgrade::Upgrader;

/// Where an instance keeps everything unless configured otherwise.
pub const DATA_DIR: &str = "/var/lib/coracle";

/// What the command line decided for the node of this machine, checked; a server has one, too.
#[derive(Debug, Clone)]
pub struct NodeSettings {
    /// Name of the node.
    pub name: String,
    /// Its addresses; empty to find them.
    pub ips: Vec<IpAddr>,
    /// Addresses that others reach it at from outside.
    pub external_ips: Vec<IpAddr>,
    /// Its DNS names, each with its type of address.
    pub dns_names: Vec<(&'static str, String)>,
    /// The `spec.providerID` that it registers with.
    pub provider_id: Option<String>,
    /// A cloud controller manager initializes it.
    pub has_cloud_provider: bool,
    /// Devices belong to the user of their container.
    pub nonroot_devices: bool,
    /// Where the devices of pods come from.
    pub devices: coracle_kubelet::devices::DeviceOptions,
    /// What runs the containers.
    pub runtime: coracle_kubelet::config::RuntimeChoice,
    /// Labels it registers with.
    pub labels: Vec<(String, String)>,
    /// Taints it registers with.
    pub taints: Vec<Taint>,
    /// How many pods it runs.
    pub max_pods: u32,
    /// How little it may have left before it evicts pods.
    pub eviction: Thresholds,
    /// How long a pressure condition outlasts its shortage.
    pub pressure_transition: std::time::Duration,
    /// The longest delay before a container is restarted.
    pub max_restart_delay: std::time::Duration,
    /// What pods leave to the system and to this process.
    pub reserves: Reserves,
    /// `--cpu-cfs-quota-period`, in microseconds.
    pub cpu_period: u64,
    /// How long pods get to stop when the machine shuts down.
    pub shutdown: GracePeriods,
    /// The watchdog behind fenced pods.
    pub fence_watchdog: Option<PathBuf>,
    /// The host's resolver file.
    pub resolv_conf: PathBuf,
    /// Confine containers that name no seccomp profile.
    pub seccomp_default: bool,
    /// Run containers under the SELinux options of their pods.
    pub selinux: bool,
    /// What pods may set beside the safe sysctls.
    pub allowed_unsafe_sysctls: Vec<SysctlPattern>,
    /// Folder for volumes of the storage class `local-path`; none: `DATA/storage`.
    pub storage_dir: Option<PathBuf>,
    /// The folder shared with CSI drivers; none: `DATA/agent/kubelet`.
    pub kubelet_root: Option<PathBuf>,
    /// Where the metrics ports accept any client.
    pub metrics: opening::Addresses,
    /// The loopback port of the API; 0 for none.
    pub local_api_port: Option<u16>,
    /// Where containers log.
    pub logs: LogOptions,
    /// Where images come from and when they go.
    pub images: ImageOptions,
    /// Run the DNS responder.
    pub dns: bool,
    /// Run the service proxy.
    pub service_proxy: bool,
    /// Enforce NetworkPolicies.
    pub network_policy: bool,
    /// Keep accept rules in the host's iptables.
    pub firewall_rules: bool,
    /// Where CNI plug-ins are found.
    pub cni: coracle_network::cni::Options,
    /// The settings of the ingress proxy.
    pub ingress: coracle_common::ingress::Settings,
    /// Run the ingress proxy on an agent. On a server the switch is the cluster's, which ends all proxies.
    pub runs_ingress: bool,
    /// Where every part of this process records lasting faults.
    pub findings: Findings,
}

impl NodeSettings {
    /// The agent's configuration, in which only what the whole cluster shares is missing.
    pub fn agent_config(&self, data_dir: &Path) -> AgentConfig {
        AgentConfig {
            node_ips: self.ips.clone(),
            node_external_ips: self.external_ips.clone(),
            node_dns_names: self.dns_names.clone(),
            provider_id: self.provider_id.clone(),
            has_cloud_provider: self.has_cloud_provider,
            are_node_ips_given: !self.ips.is_empty(),
            nonroot_devices: self.nonroot_devices,
            devices: self.devices.clone(),
            runtime: self.runtime.clone(),
            // A server sets the others on its own node.
            node_labels: self.labels.iter().filter(|(key, _)| !is_forbidden(key)).cloned().collect(),
            node_taints: self.taints.clone(),
            max_pods: self.max_pods,
            eviction: self.eviction.clone(),
            pressure_transition: self.pressure_transition,
            max_restart_delay: self.max_restart_delay,
            reserves: self.reserves,
            cpu_period: self.cpu_period,
            shutdown: self.shutdown,
            fence_watchdog: self.fence_watchdog.clone(),
            resolv_conf: self.resolv_conf.clone(),
            seccomp_default: self.seccomp_default,
            selinux: self.selinux,
            allowed_unsafe_sysctls: self.allowed_unsafe_sysctls.clone(),
            kubelet_root: self.kubelet_root.clone(),
            storage_dir: self.storage_dir.clone(),
            logs: self.logs.clone(),
            images: self.images.clone(),
            dns: self.dns,
            service_proxy: self.service_proxy,
            network_policy: self.network_policy,
            firewall_rules: self.firewall_rules,
            cni: self.cni.clone(),
            ingress: Some(self.ingress.clone()),
            findings: self.findings.clone(),
            shim: crate::programs::SHIM,
            hello: crate::programs::SHIM,
            ..AgentConfig::new(data_dir.to_owned(), self.name.clone())
        }
    }
}

/// Everything the command line of `coracle agent` decided, checked.
#[derive(Debug, Clone)]
pub struct Settings {
    /// Folder of all state.
    pub data_dir: PathBuf,
    /// `host:port` of a server; may be missing once the node has joined.
    pub server: Option<String>,
    /// What the node joins with; may be missing once it has.
    pub token: Option<JoinToken>,
    /// `--metered`.
    pub is_metered: bool,
    /// The node.
    pub node: NodeSettings,
}

/// Runs a node until SIGTERM or SIGINT; its pods go on.
///
/// # Errors
/// What does not heal by itself: a refusal by the cluster, an unusable data directory, a kernel that lacks something.
pub async fn run(settings: Settings) -> anyhow::Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    process::use_all_descriptors();
    let lock = lock::DataDirLock::take(&settings.data_dir)?;
    let _report = settings.node.findings.keep_report(&settings.data_dir, true);
    let _clock = clock::keep(&settings.data_dir, &settings.node.findings);
    let _quarantine = coracle_agent::quarantine::open(&settings.data_dir, &settings.node.findings);
    let shutdown = CancellationToken::new();
    let stop = shutdown.clone();
    let upgrader = Upgrader::open(&settings.data_dir, &settings.node.findings, false);
    let _supervision = supervision::Supervision::start(&settings.data_dir, &settings.node.findings, &upgrader);
    let _disk = disk::Disk::new(&settings.data_dir, &settings.node, false).watch();
    let (data_dir, interrupted) = (settings.data_dir.clone(), upgrader.clone());
    let signals = coracle_tasks::spawn(Critical::Signals.run(Box::pin(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
        interrupted.abandon();
        crate::shutdown::stop_pods_if_going_down(&data_dir).await;
        tracing::info!("stopping; pods keep running");
        stop.cancel();
    })));
    let this_run = shutdown.child_token();
    let (upgrade, stop) = (upgrader.clone(), this_run.clone());
    coracle_tasks::spawn(Critical::Signals.run(Box::pin(async move {
        upgrade.restart_requested().await;
        stop.cancel();
    })));
    let outcome = Box::pin(run_until(settings, &upgrader, this_run)).await;
    signals.abort();
    if (outcome? || upgrader.wants_restart()) && !shutdown.is_cancelled() {
        lock.release_for_restart();
        return upgrader.restart();
    }
    Ok(())
}

/// Returns whether the node has stopped and must start again: its name, its holder or the cluster's settings changed.
async fn run_until(settings: Settings, upgrader: &Upgrader, shutdown: CancellationToken) -> anyhow::Result<bool> {
    let _stop_tasks = shutdown.clone().drop_guard();
    let mut config = settings.node.agent_config(&settings.data_dir);
    config.upgrade = Some(upgrader.endpoint());
    config.ingress.take_if(|_| !settings.node.runs_ingress);
    config.metering = settings.is_metered.then(Default::default);
    let mut holder = Holder::open(&settings.data_dir);
    holder.metering.clone_from(&config.metering);
    let name = holder.name(&config.node_name);
    let options = JoinOptions {
        server: settings.server,
        token: settings.token,
        node_name: name.clone(),
        findings: config.findings.clone(),
        agent_dir: config.agent_dir(),
        resolv_conf: settings.node.resolv_conf.clone(),
    };
    // First of all: who doesn't listen to the signal is ended by it.
    let (tasks, rotate) = (TaskTracker::new(), Arc::new(Notify::new()));
    tasks.spawn(coracle_tasks::boxed(rotate_on_signal(rotate.clone(), shutdown.clone())?));
    let membership = match Membership::open(options, &shutdown).await {
        Ok(membership) => membership,
        Err(coracle_agent::join::MembershipError::Stopped) => return Ok(false),
        Err(error) => return Err(error).context("join the cluster"),
    };
    let cluster = membership.settings.clone();
    config.cluster_cidr = cluster.cluster_cidrs;
    config.service_cidr = cluster.service_cidrs;
    config.cluster_dns = cluster.cluster_dns;
    config.backend = cluster.flannel_backend;
    config.cluster_domain = cluster.cluster_domain;
    config.dns &= !cluster.disable_dns;
    conflicts::check_new_node(&config.agent_dir(), &config.cluster_cidr, &config.service_cidr, config.backend)?;

    let (mut servers, keys) = (membership.servers.clone(), membership.keys.clone());
    servers.dialer.metering.clone_from(&config.metering);
    let resolver = Resolver::new(settings.node.resolv_conf.clone());
    let downgrade = saved_token::downgrade(settings.data_dir.clone(), servers.clone(), resolver);
    tasks.spawn(coracle_tasks::boxed(shutdown.clone().run_until_cancelled_owned(downgrade)));
    let pool = Pool::new(servers.clone());
    let client = pool.client();
    local_api::start(settings.node.local_api_port, &config, local_api::Upstream::Pool(pool.clone()), &shutdown);
    tasks.spawn(Task::ServerPool.observing(&shutdown).run((pool, shutdown.clone()), |(pool, stop)| pool.run(stop)));
    let changed = CancellationToken::new();
    let arguments =
        (Arc::new(membership), client.clone(), rotate, changed.clone(), config.findings.clone(), shutdown.clone());
    let keep = Task::NodeCertificate.observing(&shutdown);
    tasks.spawn(keep.run(arguments, |(membership, client, rotate, changed, findings, stop)| async move {
        if membership.keep(client, rotate, stop.clone()).await {
            tracing::info!("the cluster's settings have changed");
            stop.run_until_cancelled(restart::wait(&findings)).await;
            changed.cancel();
            stop.cancel();
        }
    }));
    let acquired = Box::pin(holder.acquire(&client, &config.node_name, &config.findings));
    if shutdown.run_until_cancelled(acquired).await.is_none() {
        return Ok(changed.is_cancelled());
    }
    if name != config.node_name {
        return Ok(true);
    }
    let arguments = (holder, client.clone(), name, changed.clone(), shutdown.clone());
    let watch = Task::NodeCertificate.until(&shutdown).about("holder").may_return();
    tasks.spawn(watch.run(arguments, |(mut holder, client, name, changed, stop)| async move {
        holder.displaced(&client, &name).await;
        changed.cancel();
        stop.cancel();
    }));
    let (link, listener) = coracle_common::link::node_link();
    opening::start_node(&settings.node, &config, link, &client, None, &shutdown);
    let access = Access { client, link: Some(listener), servers: Some(servers), keys };
    let outcome = coracle_agent::run(config, access, shutdown.clone()).await.context("run the node");
    shutdown.cancel();
    tasks.close();
    tasks.wait().await;
    // The next start may fail for another reason.
    Holder::open(&settings.data_dir).stop_pods().await;
    outcome?;
    Ok(changed.is_cancelled())
}

/// The signal by which `coracle certificate rotate` asks a running agent for another certificate.
pub fn rotate_signal() -> SignalKind {
    SignalKind::user_defined1()
}

fn rotate_on_signal(
    rotate: Arc<Notify>,
    shutdown: CancellationToken,
) -> std::io::Result<impl Future<Output = Option<()>>> {
    let mut asked = signal(rotate_signal())?;
    Ok(shutdown.run_until_cancelled_owned(Critical::Signals.run(Box::pin(async move {
        while asked.recv().await.is_some() {
            rotate.notify_one();
        }
    }))))
}
