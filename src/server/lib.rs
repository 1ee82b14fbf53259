//! Starts and stops everything a server runs.
//!
//! # Layout
//!
//! | file | what it holds |
//! | --- | --- |
//! | [`settings`] | the validated settings |
//! | [`cluster_settings`] | the settings that the whole cluster shares, in the store |
//! | [`cluster_version`] | the formats that all servers understand |
//! | [`open`] | opens the data folder: creates, joins or resumes a cluster |
//! | [`startup_listener`] | the open port of a server that has no keys yet |
//! | [`address`] | this server's current address |
//! | [`api_address`] | the addresses of `--api-address`, which move between servers |
//! | [`keys`] | the cluster's keys, and the files that copy them |
//! | [`security`] | builds the keys, authenticators and authorizers in startup order |
//! | [`access`] | configured authenticators and authorizers, and reloading their files |
//! | [`rotation`] | key rotation without downtime |
//! | [`encryption`] | Secrets at rest |
//! | [`peers`], [`peering`] | streams to the other servers; what servers send each other |
//! | [`cluster`] | cluster membership |
//! | [`join`] | the join endpoints, and this server's own join |
//! | [`startup`] | the steps after a leader is elected, and `/readyz` |
//! | [`standby`] | when a follower keeps caches for its next term |
//! | [`own_node`] | the agent in this process |
//! | [`own_name`] | its claim to the node name |
//! | [`revocation`] | revokes the credentials of a node |
//! | [`kubeconfigs`] | issues and revokes credentials for other machines |
//! | [`identities`] | in-process clients under their own identities |
//! | [`load_balancer`] | requests to nodes that announce load balancers |
//! | [`snapshots`], [`reset`] | copies of the store on disk; beginning anew from one |
//! | [`offsite`] | copies of snapshots in S3 |
//! | [`upgrade`] | takes all machines to another release, and back |
//! | [`admin`] | the endpoints for the command line |
//! | [`bootstrap`] | the initial objects of every cluster |
//! | [`metrics`] | `/metrics`: those of API server, store and process |
//!
//! # Tasks
//!
//! | task | owns | starts | ends |
//! | --- | --- | --- | --- |
//! | raft (crate `coracle-raft`) | log and state | first | last |
//! | listener | connections | once the keys are there, before there is a leader | with `shutdown`, after draining |
//! | keys | copies on disk, certificates | with the listener | with `shutdown` |
//! | KMS | the envelope of the cluster key | with the listener | with `shutdown` |
//! | rotation | the phase of a rotation, while this server leads | with the listener | with `shutdown` |
//! | access | the configuration of authentication and authorization | with the listener | with `shutdown` |
//! | token uses | the last-used label of token Secrets | with the listener | with `shutdown` |
//! | settings | nothing | once the API is ready | with `shutdown`, or by restarting the server |
//! | peering | nothing | with the listener | with `shutdown` |
//! | address | nothing | with the listener | with `shutdown` |
//! | API address | its lease and nftables table, if `--api-address` is set | with the listener; announces once the API is ready | with `shutdown` |
//! | agent (crate `coracle-agent`) | the node | when the API is open, or soon after the start | with `shutdown`; pods go on |
//! | controllers and scheduler | caches, queues | with leadership, once the API is open; caches earlier in a large cluster | with leadership |
//! | live servers | the endpoints of `default/kubernetes` | with leadership, once the API is open | with leadership |
//! | re-encryption of Secrets | nothing | with leadership, once the API is open | with leadership |
//! | manifests | the records of applied files | with leadership, once the API is open | with leadership |
//! | flow control | which requests are worked on | with the listener | with `shutdown` |
//! | FlowSchema statuses | their conditions | with leadership, once the API is open | with leadership |
//! | metrics ports | their connections | with the listener, if `--metrics-bind-address` is set | with `shutdown` |
//! | metrics Services | two Services in `kube-system` | with leadership, once the API is open | with leadership |
//! | upgrade | the plan and the cluster version, while this server leads | once the API is ready | with `shutdown` |
//! | snapshots | scheduled snapshots and their uploads | with the listener | with `shutdown` |
#![forbid(unsafe_code)]

pub mod access;
pub mod address;
pub mod admin;
pub mod api_address;
pub mod bootstrap;
pub mod cluster;
pub mod cluster_settings;
pub mod cluster_version;
pub mod encryption;
pub mod identities;
pub mod join;
pub mod keys;
pub mod kubeconfigs;
pub mod load_balancer;
pub mod metrics;
pub mod offsite;
pub mod open;
pub mod own_name;
pub mod own_node;
pub mod peering;
pub mod peers;
pub mod reset;
pub mod revocation;
pub mod rotation;
pub mod security;
pub mod settings;
pub mod snapshots;
pub mod standby;
pub mod startup;
pub mod startup_listener;
pub mod upgrade;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context, bail};
use coracle_apimachinery::error_chain::explain;
use coracle_apiserver::ApiServer;
use coracle_apiserver::audit::Auditor;
use coracle_apiserver::service::Parts;
use coracle_apiserver::transport::protocols::{self, Protocols};
use coracle_auth::Identity;
use coracle_common::dns::resolve::Resolver;
use coracle_node::upgrade::Upgrader;
use coracle_node::{lock, process};
use coracle_raft::MembershipStatus;
use coracle_strategy::service::allocation::ServiceNetwork;
use coracle_system_controllers::{
    aggregation, api_endpoints, flow_objects, housekeeping, manifests, metrics_services, token_secrets,
};
use futures::future::FutureExt;
use serde::{Deserialize, Serialize};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::{oneshot, watch};
use tokio_util::sync::CancellationToken;
use tower::util::BoxCloneSyncService;

use self::admin::Admin;
use self::cluster::Cluster;
use self::open::Opened;
use self::startup::Readiness;
use self::upgrade::machines::Machines;
use crate::security::Security;

pub use self::settings::{Settings, admin_kubeconfig, user_kubeconfig_link};

/// How long each part may take to end after a signal; the whole must be done within 5 s.
const STOP_TIMEOUT: Duration = Duration::from_millis(2500);

/// How long the handing over of leadership may take when stopping.
const TRANSFER_TIMEOUT: Duration = Duration::from_millis(1000);
/// How long the closing of the store may take; without it the next start has more to read, nothing is lost.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(1300);
/// How long the last events of the audit log may take.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(500);
/// The agent starts this long after the server at the latest, leader or not: its pods need none.
const AGENT_TIMEOUT: Duration = Duration::from_secs(2);

/// This program's version.
pub fn version() -> &'static str {
    &coracle_apimachinery::release::stamp().version
}

/// Where Service addresses and node ports come from.
pub fn service_network(settings: &Settings) -> ServiceNetwork {
    ServiceNetwork {
        ranges: settings.service_cidr.clone(),
        node_ports: settings.node_ports.clone(),
        load_balancer_pool: settings.load_balancer_pool.clone(),
    }
}

/// The secret by which the node of this machine proves that it is the one of before.
///
/// # Errors
/// It cannot be read or kept.
pub fn node_secret(data_dir: &Path) -> anyhow::Result<String> {
    let credentials = coracle_common::join::credentials::Credentials::new(data_dir.join("agent"));
    credentials.node_secret().context("the secret of this machine's node")
}

/// What is to be done with the data folder when this run of the server has ended; then the program starts again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestartAction {
    /// The cluster began anew without this server: its data is of no use.
    Forget,
    /// The administrator wants the state of a snapshot.
    Restore(PathBuf),
    /// Nothing: the cluster's settings have changed.
    Reload,
}

/// Runs a server until SIGTERM or SIGINT, or until something happens that it must not survive.
///
/// # Errors
/// It cannot start, or the store has failed.
pub async fn run(settings: Settings) -> anyhow::Result<()> {
    let mut signals = Signals::new()?;
    process::use_all_descriptors();
    let lock = lock::DataDirLock::take(&settings.data_dir)?;
    if settings.cluster_reset || settings.restore_path.is_some() {
        return reset::run(&settings).await;
    }
    check_port(settings.listen())?;
    check_ranges(&settings)?;
    reset::act_on_note(&settings.data_dir, &settings.node.findings).await?;
    let _report = settings.node.findings.keep_report(&settings.data_dir, settings.agent);
    let _quarantine = coracle_agent::quarantine::open(&settings.data_dir, &settings.node.findings);
    let (shutdown, restart) = (CancellationToken::new(), Arc::new(watch::Sender::new(None)));
    let upgrader = Upgrader::open(&settings.data_dir, &settings.node.findings, true);
    let mut started = tokio::select! {
        started = Server::start(settings.clone(), upgrader.clone(), restart.clone(), shutdown.clone()) => started?,
        () = signals.any() => {
            upgrader.abandon();
            coracle_node::shutdown::stop_pods_if_going_down(&settings.data_dir).await;
            tracing::info!("stopped before startup completed");
            return Ok(());
        }
    };
    let fatal = started.cluster.node.clone();
    let mut wanted = restart.subscribe();
    let outcome = tokio::select! {
        () = upgrader.restart_requested() => Ok(()),
        () = signals.any() => {
            upgrader.abandon();
            coracle_node::shutdown::stop_pods_if_going_down(&settings.data_dir).await;
            Ok(())
        }
        why = fatal.stopped() => Err(anyhow::anyhow!("the store has stopped: {why}")),
        Ok(error) = &mut started.failed => Err(error.context("the server cannot start")),
        action = wanted.wait_for(Option::is_some) => action.map(drop).map_err(Into::into),
    };
    tracing::info!("stopping; pods keep running");
    started.stop(shutdown).await;
    if signals.any().now_or_never().is_some() {
        upgrader.abandon();
    }
    let action = restart.borrow().clone().or(upgrader.wants_restart().then_some(RestartAction::Reload));
    if let (Ok(()), Some(action)) = (&outcome, action) {
        if action != RestartAction::Reload {
            reset::note(&settings.data_dir, &action)?;
        }
        drop(lock);
        return upgrader.restart();
    }
    outcome
}

struct Signals {
    terminate: Signal,
    interrupt: Signal,
}

impl Signals {
    fn new() -> anyhow::Result<Signals> {
        Ok(Signals { terminate: signal(SignalKind::terminate())?, interrupt: signal(SignalKind::interrupt())? })
    }

    async fn any(&mut self) {
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
        }
    }
}

/// Before a new cluster stores its ranges, which cannot change afterwards.
fn check_ranges(settings: &Settings) -> anyhow::Result<()> {
    if settings.agent && settings.server.is_none() && !settings::db(&settings.data_dir).join("wal").exists() {
        let (agent_dir, pods, services) =
            (settings.data_dir.join("agent"), &settings.cluster_cidr, &settings.service_cidr);
        coracle_network::conflicts::check_new_node(&agent_dir, pods, services, settings.backend)?;
    }
    Ok(())
}

/// An early check, so that a port in use is reported before anything is written.
fn check_port(listen: SocketAddr) -> anyhow::Result<()> {
    match std::net::TcpListener::bind(listen) {
        Ok(_) => Ok(()),
        Err(e) if e.kind() == std::io::ErrorKind::AddrInUse => {
            bail!("--https-listen-port {}: {listen} is in use by another program; choose another port", listen.port())
        }
        Err(e) => Err(e).with_context(|| format!("--bind-address {}: cannot listen on {listen}", listen.ip())),
    }
}

struct Server {
    cluster: Cluster,
    readiness: Readiness,
    auditor: Option<Auditor>,
    /// Why the start cannot be completed.
    failed: oneshot::Receiver<anyhow::Error>,
    tasks: Vec<(&'static str, tokio::task::JoinHandle<()>)>,
}

/// What the tasks of a server that is open share.
#[derive(Clone)]
struct Running {
    settings: Settings,
    cluster: Cluster,
    security: Security,
    api: ApiServer,
    readiness: Readiness,
    shutdown: CancellationToken,
}

impl Server {
    async fn start(
        mut settings: Settings,
        upgrader: Upgrader,
        restart: Arc<watch::Sender<Option<RestartAction>>>,
        shutdown: CancellationToken,
    ) -> anyhow::Result<Server> {
        let begin = std::time::Instant::now();
        let auditor = match &settings.audit {
            Some(audit) => Some(Auditor::start(audit, Resolver::new(settings.node.resolv_conf.clone()))?),
            None => None,
        };
        let clock = Arc::new(watch::Sender::new(None));
        let own = settings.follow_address();
        let Opened { cluster, earliest } = Box::pin(open::open(&mut settings, own, &clock)).await?;
        let backend = encryption::backend(&cluster, settings.secrets_encryption);
        let resolver = Resolver::new(settings.node.resolv_conf.clone());
        let (keys, plugins) = (cluster.keyring.keys.clone(), settings.admission.clone());
        let security = Security::assemble(
            keys,
            backend.clone(),
            &settings.cluster_domain,
            settings.access.tokens.clone(),
            resolver,
            plugins,
        )?;
        settings.access.apply(&security);
        let api = ApiServer::new(Parts {
            backend,
            authorizer: security.authorizer.clone(),
            admission: security.admission.clone(),
            address: cluster.address.to_string(),
            services: service_network(&settings),
            shutdown: shutdown.clone(),
        });
        api.close("the server is starting and has not caught up with its cluster yet");
        api.set_event_ttl(settings.event_ttl);
        security.attach(&api, &cluster.address);
        if let Some(auditor) = &auditor {
            auditor.report_to(&settings.node.findings);
            api.set_auditor(auditor.clone());
        }
        let readiness = Readiness::new(clock);
        readiness.register(api.health(), &cluster);
        let protocols = Protocols::new(earliest);
        protocols.on(protocols::PEER, serve_peers(&cluster));
        protocols.on(protocols::LINK, api.links().handler());
        protocols.on_path(coracle_common::join::protocol::PREFIX, join::handler::handler(cluster.clone()));
        coracle_apiserver::health::serve_ping(&protocols);
        let api_addresses = api_address::ApiAddresses::start(&settings);
        let renewals = api_address::peer::handler(api_addresses.clone(), cluster.clone(), readiness.clone());
        protocols.on_path(api_address::peer::PREFIX, renewals);
        let checked = api.clone();
        upgrader.set_readiness(Box::new(move || checked.health().unready()));
        let machines = Machines { cluster: cluster.clone(), links: api.links().clone(), own: upgrader };
        protocols.on_path(upgrade::machines::PEER_PREFIX, machines.peer_handler());
        protocols.on_path(peering::PREFIX, peering::handler(cluster.clone()));
        let names = address::certificate_names(&settings, &cluster);
        let (listener, leaf) = security.listen(settings.listen(), names, protocols).await?;
        let admin = Admin {
            cluster: cluster.clone(),
            settings: settings.clone(),
            leaf,
            api_addresses: api_addresses.clone(),
            links: api.links().clone(),
            machines: machines.clone(),
            restart: restart.clone(),
        };
        admin.clone().attach(&api);
        rotation::follow::at_start(&admin)?;
        let path = admin_kubeconfig(&settings.data_dir);
        security.write_admin_kubeconfig(&path, 0o600, &settings)?;

        let service = BoxCloneSyncService::new(api.clone());
        let follow = rotation::follow::run(admin.clone(), shutdown.clone());
        let rotate = rotation::run(admin.clone(), shutdown.clone());
        let address = address::follow(admin.clone(), api.clone(), shutdown.clone());
        let keep = shutdown.clone().run_until_cancelled_owned(admin::certificates::keep(admin));
        let keep = async move { keep.await.unwrap_or_default() };
        api.flow().set_seats(settings.seats);
        flow_objects::attach(&api);
        metrics::attach(&api, &cluster.node);
        if let Some(ip) = settings.node.metrics_address {
            metrics::open_ports(&api, ip).await?;
        }
        let upgrade = shutdown.clone().run_until_cancelled_owned(upgrade::leader::run(machines, readiness.clone()));
        let mut tasks = vec![
            ("flow control", tokio::spawn(api.flow().clone().run(shutdown.clone()))),
            ("listener", tokio::spawn(listener.serve(service, shutdown.clone()))),
            ("certificates", tokio::spawn(keep)),
            ("address", tokio::spawn(address)),
            ("API address", tokio::spawn(api_addresses.run(cluster.clone(), readiness.clone(), shutdown.clone()))),
            ("keys", tokio::spawn(follow)),
            ("rotation", tokio::spawn(rotate)),
            ("upgrade", tokio::spawn(upgrade.map(drop))),
        ];
        let running = Running { settings, cluster, security, api, readiness, shutdown };
        running.start_background(&restart, &mut tasks);
        let (raised, (failing, failed)) = (running.clone(), oneshot::channel());
        tasks.push((
            "start",
            tokio::spawn(async move {
                match Box::pin(raised.shutdown.clone().run_until_cancelled(raised.raise(begin, restart))).await {
                    None => {}
                    Some(Ok(tasks)) => drop(futures::future::join_all(tasks).await),
                    Some(Err(error)) => drop(failing.send(error)),
                }
            }),
        ));
        Ok(Server { cluster: running.cluster, readiness: running.readiness, auditor, failed, tasks })
    }

    /// Hands leadership over while requests are still served, then ends every task, a bounded time in all, then closes the store.
    async fn stop(self, shutdown: CancellationToken) {
        let begin = std::time::Instant::now();
        self.readiness.stopping.store(true, Ordering::Release);
        let standing = *self.cluster.node.standing().borrow();
        if !self.cluster.is_alone() && standing == MembershipStatus::Member {
            let node = self.cluster.node.clone();
            let leave = async {
                if let Err(error) = api_endpoints::set_leaving(&node, true).await {
                    tracing::debug!(%error, "failed to announce that this server is leaving");
                }
                node.transfer_leadership().await
            };
            if tokio::time::timeout(TRANSFER_TIMEOUT, leave).await.is_err() {
                tracing::info!("leadership was not transferred in time");
            }
        }
        shutdown.cancel();
        let deadline = tokio::time::Instant::now() + STOP_TIMEOUT;
        for (name, mut task) in self.tasks {
            if tokio::time::timeout_at(deadline, &mut task).await.is_err() {
                tracing::warn!(task = name, "a task did not stop in time");
                task.abort();
            }
        }
        if let Some(auditor) = self.auditor
            && tokio::time::timeout(FLUSH_TIMEOUT, auditor.flush()).await.is_err()
        {
            tracing::error!("the last audit events were not written in time and are lost");
        }
        let closing = std::time::Instant::now();
        if tokio::time::timeout(CLOSE_TIMEOUT, self.cluster.node.shutdown()).await.is_err() {
            tracing::warn!("the store did not close in time; the next start replays its log");
        }
        tracing::info!(
            milliseconds = begin.elapsed().as_millis() as u64,
            store_milliseconds = closing.elapsed().as_millis() as u64,
            "stopped"
        );
    }
}

/// Restarts this server after another one has changed the cluster's settings.
async fn follow_settings(cluster: Cluster, settings: Settings, restart: Arc<watch::Sender<Option<RestartAction>>>) {
    loop {
        cluster_settings::changed(&cluster).await;
        match cluster_settings::reconcile(&cluster, &settings).await {
            Ok(true) => {}
            Ok(false) => break,
            Err(error) => tracing::error!(error = explain(error.as_ref()), "failed to follow the cluster's settings"),
        }
    }
    tracing::info!("the cluster's settings have changed");
    restart.send_replace(Some(RestartAction::Reload));
}

/// Connections of other servers go to the consensus engine, which answers removed ones that they are.
fn serve_peers(cluster: &Cluster) -> protocols::Handler {
    let cluster = cluster.clone();
    Arc::new(move |tls, identity, address| {
        let cluster = cluster.clone();
        async move {
            let Some(id) = identity.server_id() else {
                return tracing::warn!(user = identity.user.name, %address, "only servers may use the peer API");
            };
            cluster.node.serve_peer(Box::new(tls), id).await;
        }
        .boxed()
    })
}

impl Running {
    /// What runs from the opened port on, whether there is a leader or not.
    fn start_background(
        &self,
        restart: &Arc<watch::Sender<Option<RestartAction>>>,
        tasks: &mut Vec<(&'static str, tokio::task::JoinHandle<()>)>,
    ) {
        let (cluster, settings, shutdown) = (self.cluster.clone(), self.settings.clone(), self.shutdown.clone());
        let server = settings.server.clone().map(|server| (Resolver::new(settings.node.resolv_conf.clone()), server));
        let known = peering::stay_known(cluster.clone(), settings.data_dir.clone(), server, shutdown.clone());
        tasks.push(("peering", tokio::spawn(known)));
        tasks.push(("access", tokio::spawn(settings.access.clone().follow(self.security.clone(), shutdown.clone()))));
        let own = coracle_apiserver::client(&self.api, Identity::apiserver());
        let uses = self.security.authenticator.legacy.clone().record_uses(own);
        tasks.push(("token uses", tokio::spawn(shutdown.clone().run_until_cancelled_owned(uses).map(drop))));
        let kms = encryption::kms::follow(cluster.keyring.cluster_key.clone(), settings.node.findings.clone());
        tasks.push(("KMS", tokio::spawn(shutdown.clone().run_until_cancelled_owned(kms).map(drop))));
        let scheduled = snapshots::run(cluster.clone(), settings.clone(), shutdown.clone());
        tasks.push(("snapshots", tokio::spawn(scheduled)));
        let superseded = CancellationToken::new();
        let (api, readiness) = (self.api.clone(), self.readiness.clone());
        let follow = startup::follow_membership(
            cluster,
            api,
            settings.data_dir.clone(),
            readiness,
            superseded.clone(),
            shutdown,
        );
        let restart = restart.clone();
        tasks.push((
            "membership",
            tokio::spawn(async move {
                follow.await;
                if superseded.is_cancelled() {
                    restart.send_replace(Some(RestartAction::Forget));
                }
            }),
        ));
        if settings.agent {
            tasks.push(("agent", tokio::spawn(self.clone().run_agent())));
        }
    }

    /// From the open port to readiness; returns what was started on the way.
    async fn raise(
        self,
        begin: std::time::Instant,
        restart: Arc<watch::Sender<Option<RestartAction>>>,
    ) -> anyhow::Result<Vec<tokio::task::JoinHandle<()>>> {
        let Running { settings, cluster, security, api, readiness, shutdown } = self;
        startup::open_api(&api, &cluster, &readiness).await;
        cluster_version::check_own(cluster.node.store())?;
        let own = identities::at_start(&api);
        let leadership = cluster.node.leadership();
        let reconciled = cluster_settings::reconcile(&cluster, &settings);
        let (is_current, ()) = tokio::join!(reconciled, startup::namespaces(&own, &readiness));
        if !is_current? {
            tracing::info!("the cluster's settings have changed");
            restart.send_replace(Some(RestartAction::Reload));
            return Ok(Vec::new());
        }
        let follow = follow_settings(cluster.clone(), settings.clone(), restart);
        let follow = tokio::spawn(shutdown.clone().run_until_cancelled_owned(follow).map(drop));
        let context =
            coracle_controller_runtime::Context { client_for: identities::client_for(&api), leadership, shutdown };
        // Before all others: servers wait for these endpoints until they are ready.
        let (client, node) = (own.clone(), cluster.node.clone());
        let endpoints =
            coracle_controller_runtime::run(context.clone(), move |term| api_endpoints::start(term, &client, &node));
        startup::bootstrap(&own, &api, &settings, &cluster, &readiness).await;
        let path = &settings.kubeconfig;
        settings.make_kubeconfig_folder().with_context(|| format!("--write-kubeconfig {:?}", path.display()))?;
        security
            .write_admin_kubeconfig(path, settings.kubeconfig_mode, &settings)
            .and_then(|()| settings.share_kubeconfig())
            .with_context(|| format!("--write-kubeconfig {:?}", path.display()))?;
        settings::remember_kubeconfig(&settings)?;
        let wanted = coracle_controllers::Settings {
            cluster_cidrs: settings.cluster_cidr.clone(),
            node_mask_sizes: settings.node_mask_sizes,
            root_ca_pem: cluster.keyring.root_ca.subscribe(),
            node_monitor: settings.node_monitor,
            terminated_pods_kept: settings.terminated_pods_kept,
            local_storage: settings.local_storage,
            load_balancers: load_balancer::source(&settings, api.links()),
        };
        let (node, has_metrics_ports) = (cluster.node.clone(), settings.node.metrics_address.is_some());
        let (data_dir, findings) = (settings.data_dir.clone(), settings.node.findings.clone());
        let store = cluster.node.store().clone();
        let standby = coracle_controller_runtime::Standby {
            needed: Box::new(move || standby::needed(store.clone()).boxed()),
            prepare: Box::new(move |term| {
                coracle_controllers::start(term, &wanted);
                coracle_scheduler::start(term);
            }),
        };
        let controllers = coracle_controller_runtime::run_with_standby(context, standby, move |term| {
            security.start_signer(term);
            token_secrets::start(term, &security.authenticator.legacy, settings.access.legacy_token_period);
            encryption::start(term, api.backend(), &security.keys, &findings);
            aggregation::availability::start(term, api.aggregator());
            aggregation::registration::start(term);
            aggregation::trust::start(term, &security.keys);
            flow_objects::start_statuses(term, &own);
            housekeeping::start(term, &api, &node);
            metrics_services::start(term, &own, &node, has_metrics_ports);
            manifests::start(term, &api, &data_dir, &findings);
        });
        readiness.waiting.send_replace(None);
        tracing::info!(
            address = %settings.listen(),
            milliseconds = begin.elapsed().as_millis() as u64,
            "the API is ready"
        );
        Ok(vec![endpoints, controllers, follow])
    }

    /// Runs the node of this machine.
    async fn run_agent(self) {
        let mut waiting = self.readiness.waiting.subscribe();
        let ready = tokio::time::timeout(AGENT_TIMEOUT, waiting.wait_for(Option::is_none));
        if self.shutdown.run_until_cancelled(ready).await.is_none() {
            return;
        }
        let (settings, shutdown) = (&self.settings, &self.shutdown);
        if shutdown.run_until_cancelled(Box::pin(own_name::claim(&self.cluster, settings))).await.is_none() {
            return;
        }
        let agent = own_node::start(&self.api, &self.security, settings, &self.cluster.address, shutdown);
        if let Err(error) = agent.await {
            tracing::error!(%error, "the agent panicked; the server continues without a node");
        }
    }
}

#[cfg(test)]
mod controllers_tests;
#[cfg(test)]
mod field_table_tests;
#[cfg(test)]
mod security_page_tests;
