//! Starts and stops everything a server runs.
//!
//! # Layout
//!
//! | file | what it holds |
//! | --- | --- |
//! | [`settings`] | the validated settings |
//! | [`cluster_settings`] | the settings that the whole cluster shares, in the store |
//! | `lifecycle` | assembles the parts of a server, opens its port, and stops it |
//! | `running` | the background tasks of an open server, and the loops of its leader |
//! | [`open`] | opens the data folder: creates, joins or resumes a cluster |
//! | `damage` | reseeds a store that has lost data, or refuses it |
//! | `storeless` | the node of a server whose damaged store waits for the others |
//! | [`divergence`] | compares the servers' states, and reseeds one that differs |
//! | [`startup_listener`] | the open port of a server that has no keys yet |
//! | [`address`] | this server's current address |
//! | [`api_address`] | the addresses of `--api-address`, which move between servers |
//! | [`keys`] | the cluster's keys, and the files that copy them |
//! | [`security`] | builds the keys, authenticators and authorizers in startup order |
//! | [`access`] | configured authenticators and authorizers, and reloading their files |
//! | [`rotation`] | key rotation without downtime |
//! | [`encryption`] | Secrets at rest |
//! | [`peer_time`] | the time of the other servers, for one whose clock is behind |
//! | [`peers`], [`peering`] | streams to the other servers; what servers send each other |
//! | `nat` | streams to servers that cannot be dialled |
//! | [`cluster`] | cluster membership |
//! | `holder` | a server whose disk was moved, copied or rolled back |
//! | [`join`] | the join endpoints, and this server's own join |
//! | [`startup`] | the steps after a leader is elected, and `/readyz` |
//! | `witness` | a server that only votes |
//! | `own_server` | what failover needs to know about this server |
//! | [`standby`] | when a follower keeps caches for its next term |
//! | [`own_node`] | the agent in this process |
//! | [`own_name`] | its claim to the node name |
//! | [`revocation`], `withdrawal` | revokes the credentials of a node; deletes what it has published |
//! | [`kubeconfigs`] | issues and revokes credentials for other machines |
//! | [`identities`] | in-process clients under their own identities |
//! | `images` | connects the registry of pushed images to the API and the peers |
//! | `saved_images` | the imported images of nodes in recovery points |
//! | `evidence` | connects the collection of evidence to the API and the peers |
//! | `ingress_feed` | what nodes read for their ingress proxies |
//! | `relay` | connects [`coracle_relay`] to this server's port, store and tunnels |
//! | `kubelet_certificates` | the serving certificates of agents |
//! | [`load_balancer`] | requests to nodes that announce load balancers |
//! | [`reset`] | resets the membership, or restores a snapshot of [`coracle_backup`] |
//! | [`recovery`] | verifies snapshots, merges servers that were restored separately, isolates drills |
//! | `upgrade_host` | connects [`coracle_upgrade`] to this server's peers and snapshots |
//! | [`volumes`] | connects [`coracle_volume_operations`] to its settings and restores |
//! | [`admin`] | the endpoints for the command line |
//! | [`alerts`] | connects [`coracle_alerts`] to its checks and peers |
//! | [`bootstrap`] | the initial objects of every cluster |
//! | [`bundled_kinds`] | the kinds of k3s and Traefik that need no definition |
//! | [`metrics`] | `/metrics`: those of API server, store and process |
//! | `unreadable` | the findings about objects that cannot be decoded |
//! | `finding_counts` | the metric of findings |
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
//! | recovery | `server/recovery.json` | with the listener | with `shutdown` |
//! | dispute | the record of a disputed reset | with the listener | if there is no reset or it was kept, or by restarting the server |
//! | client writes | the record of the last one | with the listener | with `shutdown` |
//! | backup check | its record, while this server leads | with the listener, if there is a destination | with `shutdown` |
//! | peering | nothing | with the listener | with `shutdown` |
//! | offers | a connection to each peer that does not dial this server | with the listener | with `shutdown` |
//! | state hash | nothing | with the listener | with `shutdown`, or by restarting the server |
//! | address | nothing | with the listener | with `shutdown` |
//! | API address | its lease and nftables table, if `--api-address` is set | with the listener; announces once the API is ready | with `shutdown` |
//! | agent (crate `coracle-agent`) | the node | when the API is open, or soon after the start | with `shutdown`; pods go on |
//! | controllers and scheduler | caches, queues | with leadership, once the API is open; caches earlier in a large cluster | with leadership |
//! | live servers | the endpoints of `default/kubernetes` | with leadership, once the API is open | with leadership |
//! | re-encryption of Secrets | nothing | with leadership, once the API is open | with leadership |
//! | Helm controller | the Jobs of HelmCharts | with leadership, at the first HelmChart | with leadership |
//! | volume operations | their ConfigMaps and Jobs | with leadership, once backups are configured or an operation exists | with leadership |
//! | manifests | the records of applied files | with leadership, once the API is open | with leadership |
//! | flow control | which requests are worked on | with the listener | with `shutdown` |
//! | FlowSchema statuses | their conditions | with leadership, once the API is open | with leadership |
//! | metrics ports | their connections | with the listener or the node | with `shutdown` |
//! | metrics Services | two Services in `kube-system` | with leadership, once the API is open | with leadership |
//! | upgrade | the plan and the cluster version, while this server leads | once the API is ready | with `shutdown` |
//! | alerts | the ConfigMap `coracle-alerts`, if `--alert-url` is set | with the process | with `shutdown` |
//! | heartbeat | the requests to `--heartbeat-url`, if it is set | with the API | with `shutdown` |
//! | snapshots | scheduled snapshots and their uploads | with the listener | with `shutdown` |
#![forbid(unsafe_code)]

pub mod access;
pub mod address;
pub mod admin;
pub mod alerts;
pub mod api_address;
pub mod bootstrap;
pub mod bundled_kinds;
pub mod cluster;
pub mod cluster_settings;
mod damage;
pub mod divergence;
pub mod encryption;
mod evidence;
mod finding_counts;
mod holder;
pub mod identities;
mod images;
mod ingress_feed;
pub mod join;
pub mod keys;
pub mod kubeconfigs;
mod kubelet_certificates;
mod lifecycle;
pub mod load_balancer;
pub mod metrics;
mod nat;
pub mod open;
pub mod own_name;
pub mod own_node;
mod own_server;
pub mod peer_time;
pub mod peering;
pub mod peers;
pub mod recovery;
mod relay;
pub mod reset;
pub mod revocation;
pub mod rotation;
mod running;
mod saved_images;
pub mod security;
pub mod settings;
pub mod standby;
pub mod startup;
pub mod startup_listener;
mod storeless;
mod unreadable;
mod upgrade_host;
pub mod volumes;
mod withdrawal;
mod witness;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, bail};
use coracle_node::supervision::Supervision;
use coracle_node::upgrade::Upgrader;
use coracle_node::{lock, process};
use coracle_strategy::service::allocation::ServiceNetwork;
use futures::future::FutureExt;
use serde::{Deserialize, Serialize};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use self::lifecycle::Server;

pub use self::settings::{Settings, admin_kubeconfig, user_kubeconfig_link};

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
    /// As `Forget`, in favour of another server's restore or reset.
    Follow {
        /// Where that cluster is found.
        servers: Vec<cluster::Member>,
        /// Whether this server's API had been open since its own restore or reset.
        had_opened: bool,
    },
    /// This server gives up a reset, and joins the majority of before as a new member.
    Return {
        /// Where that majority is found.
        servers: Vec<cluster::Member>,
        /// The incarnation that the reset began.
        from: u64,
        /// The incarnation of the majority.
        to: u64,
    },
    /// This server's state must not be used: it is kept aside, and the server joins again as a new member.
    SetAside(coracle_raft::aside::Reason),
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
    let _clock = coracle_node::clock::keep(&settings.data_dir, &settings.node.findings);
    check_port(settings.listen())?;
    check_ranges(&settings)?;
    reset::act_on_note(&settings.data_dir, &settings.node.findings).await?;
    let _report = settings.node.findings.keep_report(&settings.data_dir, settings.agent);
    let _quarantine = coracle_agent::quarantine::open(&settings.data_dir, &settings.node.findings);
    let (shutdown, restart) = (CancellationToken::new(), Arc::new(watch::Sender::new(None)));
    let upgrader = Upgrader::open(&settings.data_dir, &settings.node.findings, true);
    let _supervision = Supervision::start(&settings.data_dir, &settings.node.findings, &upgrader);
    let _disk = coracle_node::disk::Disk::new(&settings.data_dir, &settings.node, true).watch();
    let start = Box::pin(Server::start(settings.clone(), upgrader.clone(), restart.clone(), shutdown.clone()));
    let started = tokio::select! {
        started = alerts::while_starting(&settings, start) => started,
        () = signals.any() => {
            upgrader.abandon();
            coracle_node::shutdown::stop_pods_if_going_down(&settings.data_dir).await;
            tracing::info!("stopped before startup completed");
            return Ok(());
        }
    };
    if started.as_ref().is_err_and(anyhow::Error::is::<damage::AwaitsMajority>) {
        let mut is_signalled = false;
        let stop = Box::pin(async {
            signals.any().await;
            is_signalled = true;
            upgrader.abandon();
            coracle_node::shutdown::stop_pods_if_going_down(&settings.data_dir).await;
        });
        let must_restart = alerts::while_starting(&settings, Box::pin(storeless::run(&settings, stop))).await?;
        if !must_restart || is_signalled || signals.any().now_or_never().is_some() {
            return Ok(());
        }
        lock.release_for_restart();
        return upgrader.restart();
    }
    let mut started = started?;
    let fatal = started.cluster.node.clone();
    let mut is_signalled = false;
    let outcome = tokio::select! {
        () = upgrader.restart_requested() => Ok(()),
        () = signals.any() => {
            is_signalled = true;
            upgrader.abandon();
            coracle_node::shutdown::stop_pods_if_going_down(&settings.data_dir).await;
            Ok(())
        }
        why = fatal.stopped() => Err(anyhow::anyhow!("the store has stopped: {why}")),
        Ok(error) = &mut started.failed => Err(error.context("the server cannot start")),
        () = restart_due(restart.subscribe(), &settings) => Ok(()),
    };
    // Commands wait for the port, which closes next. After an error, the caller may restart too.
    if !is_signalled {
        lock::DataDirLock::announce_restart();
    }
    tracing::info!("stopping; pods keep running");
    started.stop(shutdown).await;
    if signals.any().now_or_never().is_some() {
        is_signalled = true;
        upgrader.abandon();
    }
    let action = restart.borrow().clone().or(upgrader.wants_restart().then_some(RestartAction::Reload));
    if let (Ok(()), Some(action)) = (&outcome, action) {
        if action != RestartAction::Reload {
            reset::note(&settings.data_dir, &action)?;
            is_signalled = is_signalled
                || tokio::select! {
                    () = coracle_node::restart::wait(&settings.node.findings) => false,
                    () = signals.any() => true,
                };
        }
        // After a stop request, the note waits for the next start.
        if !is_signalled {
            lock.release_for_restart();
            return upgrader.restart();
        }
    }
    outcome
}

/// Returns when the server is to stop for a [`RestartAction`]. New settings can wait until it could start again; a state that is to be
/// replaced must not be served meanwhile.
async fn restart_due(mut wanted: watch::Receiver<Option<RestartAction>>, settings: &Settings) {
    // The caller holds the sender, so the channel stays open.
    let _ = wanted.wait_for(Option::is_some).await;
    tokio::select! {
        biased;
        () = wanted.wait_for(|action| *action != Some(RestartAction::Reload)).map(drop) => {}
        () = coracle_node::restart::wait(&settings.node.findings) => {}
    }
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

#[cfg(test)]
mod controllers_tests;
#[cfg(test)]
mod field_table_tests;
#[cfg(test)]
mod gate_table_tests;
#[cfg(test)]
mod named_tests;
#[cfg(test)]
mod security_page_tests;
