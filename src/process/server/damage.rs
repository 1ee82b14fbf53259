//! A store that has lost data. If the other servers have a majority, this one keeps its files aside and joins them as a new member.
//! Otherwise the store stays closed, since only the administrator can decide which state the cluster continues with.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use coracle_apimachinery::body::Body;
use coracle_apimachinery::error_chain::explain;
use coracle_apimachinery::status::Status;
use coracle_auth::pki::record;
use coracle_common::dns::resolve::Resolver;
use coracle_common::endpoint::Endpoint;
use coracle_common::findings::{Code, Finding, Severity};
use coracle_common::routes;
use coracle_kubelet::node::address::ServerAddress;
use coracle_raft::aside::Reason;
use coracle_raft::id_text::from_text;
use coracle_raft::{LostIdentity, Node, StartError};
use futures::stream::{FuturesUnordered, StreamExt};
use http::{Response, StatusCode};
use tokio::sync::watch;

use crate::Settings;
use crate::cluster::{Cluster, remembered};
use crate::keys::Keyring;
use crate::peers::{Destination, Peers};

/// Succeeds if the caller may give up its state.
const RESEED: Endpoint<(), ()> = Endpoint::new(routes::PEER_RESEED);
/// After a power cut the others are starting too. Only a node is worth holding the lock for longer, which a restore needs.
const MAJORITY_TIMEOUT: Duration = Duration::from_secs(15);
const RETRY_DELAY: Duration = Duration::from_secs(1);
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(6);
const FINDING: Code = Code::DamagedStore;

/// The start has failed, but [`crate::storeless`] may run the node.
#[derive(Debug)]
pub(crate) struct AwaitsMajority;

impl std::fmt::Display for AwaitsMajority {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("the damaged store waits for a majority of the other servers")
    }
}

/// [`crate::open::open`], repeated once if the other servers can replace a damaged store.
pub(crate) async fn open(
    settings: &mut Settings,
    own: ServerAddress,
    clock: &watch::Sender<Option<String>>,
) -> anyhow::Result<Cluster> {
    let error = match Box::pin(crate::open::open(settings, own.clone(), clock)).await {
        Ok(opened) => return Ok(opened),
        Err(error) => error,
    };
    let Some(what) = damage(&error) else { return Err(error) };
    let (db, members) = (settings.db(), remembered::read(&settings.data_dir));
    if members.len() < 2 {
        bail!("{what}. {}", remedy(settings, false).await);
    }
    let findings = &settings.node.findings;
    let waiting = "start the other servers; once they have a majority, this one copies their state";
    findings.set(FINDING, Some(Finding::new(&what, waiting).with_severity(Severity::Critical)));
    match tokio::time::timeout(MAJORITY_TIMEOUT, Box::pin(others_accept(settings))).await {
        Ok(true) => findings.set(FINDING, None),
        Err(_) if crate::storeless::is_allowed(settings) => {
            let finding = Finding::new(what, remedy(settings, true).await);
            findings.set(FINDING, Some(finding.with_severity(Severity::Critical)));
            bail!(AwaitsMajority);
        }
        _ => bail!("{what}. {}", remedy(settings, true).await),
    }
    let kept = coracle_tasks::spawn_blocking(move || coracle_raft::set_aside(&db, Reason::Damaged)).await?;
    let kept = kept.with_context(|| format!("{what}; setting the store aside failed"))?.unwrap_or_default();
    tracing::error!(cause = what, kept = %kept.display(), "the store is damaged; copying it from the other servers");
    Box::pin(crate::open::open(settings, own, clock)).await
}

fn damage(error: &anyhow::Error) -> Option<String> {
    error.chain().find_map(|cause| match cause.downcast_ref::<StartError>() {
        Some(error) => error.damage(),
        None => cause.downcast_ref::<io::Error>()?.get_ref()?.downcast_ref::<LostIdentity>().map(ToString::to_string),
    })
}

/// Waits for a majority of the others. False if it has removed this server, or if this server cannot identify itself.
pub(crate) async fn others_accept(settings: &Settings) -> bool {
    let members = remembered::read(&settings.data_dir);
    let by_name = || from_text(&members.iter().find(|member| member.name == settings.node.name)?.id);
    let id = coracle_raft::member_id(&settings.db()).ok().or_else(by_name);
    let (Some(id), Ok(Some(keys))) = (id, Keyring::cached(&settings.data_dir)) else { return false };
    let peers = Peers::new(id);
    if peers.set_keys(Arc::new(keys)).is_err() {
        return false;
    }
    let resolver = Resolver::new(settings.node.resolv_conf.clone());
    loop {
        let servers = crate::peering::saved_addresses(&settings.data_dir, settings.server.as_ref());
        // Concurrently, so that outdated addresses do not use up the timeout.
        let mut requests: FuturesUnordered<_> = servers.iter().map(|it| confirm(&peers, &resolver, it)).collect();
        while let Some(decision) = requests.next().await {
            if let Some(is_accepted) = decision {
                return is_accepted;
            }
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Whether the majority of `server` accepts this one; `None` if it confirms no majority.
async fn confirm(peers: &Peers, resolver: &Resolver, server: &str) -> Option<bool> {
    for address in tokio::time::timeout(RESOLVE_TIMEOUT, resolver.resolve(server)).await.ok()?.ok()? {
        match RESEED.call.exchange(peers.at(Destination::any(address))).await.map(|response| response.status()) {
            Ok(StatusCode::OK) => return Some(true),
            Ok(StatusCode::FORBIDDEN) => return Some(false),
            outcome => tracing::debug!(%address, ?outcome, "no majority was confirmed"),
        }
    }
    None
}

/// Serves [`RESEED`]. The caller's store is not running, so a linearizable read proves that a majority without it has every
/// acknowledged write.
pub(crate) async fn respond(cluster: &Cluster, caller: u64) -> Result<Response<Body>, Status> {
    cluster.node.read_barrier().await.map_err(|error| Status::unavailable(error.to_string()))?;
    if cluster.is_removed(caller)? {
        return Err(Status::new(StatusCode::FORBIDDEN, "Forbidden", "this server was removed from the cluster"));
    }
    Ok(Response::new(Body::empty()))
}

async fn remedy(settings: &Settings, has_peers: bool) -> String {
    let (db, dir) = (settings.db(), settings.data_dir.display());
    let salvaged = match coracle_tasks::spawn_blocking(move || coracle_raft::salvage(&db)).await {
        Ok(Err(error)) => {
            tracing::warn!(error = explain(&error), "failed to save the state of the last stop");
            None
        }
        other => other.ok().and_then(Result::ok).flatten(),
    };
    let restore = match salvaged {
        Some(file) => format!(
            "restore the state of this server's last stop: `coracle snapshot restore {} --data-dir {dir}`",
            file.display()
        ),
        None => format!(
            "restore a snapshot that `coracle snapshot ls` lists: `coracle snapshot restore FILE --data-dir {dir}`"
        ),
    };
    if !has_peers {
        return format!("Starting could lose acknowledged writes; {restore}");
    }
    format!(
        "No other server confirms a majority that accepts this one. Start them, pass their new addresses to \
         `coracle member locate`, or run `coracle server --cluster-reset` on one if too few are left; this server \
         then re-seeds itself. If all are lost, stop this server and {restore}"
    )
}

/// Whether the directory had a cluster's state, so that it must not found a new cluster.
pub(crate) fn had_state(data_dir: &Path) -> bool {
    record::has_copy(data_dir) || crate::own_name::restored_path(data_dir).exists()
}

/// Refuses an empty store that no other server will fill.
pub(crate) fn check_not_emptied(settings: &Settings, node: &Node, has_keys: bool) -> anyhow::Result<()> {
    let has_peers = || remembered::read(&settings.data_dir).iter().any(|member| member.name != settings.node.name);
    let is_empty = node.store().revision() == 0 && node.members().is_empty();
    if is_empty && had_state(&settings.data_dir) && !(has_keys && (settings.server.is_some() || has_peers())) {
        let dir = settings.data_dir.display();
        bail!(
            "this server had a cluster, but {dir}/server/db/snapshot and {dir}/server/db/wal hold no data: restore a \
             snapshot with `coracle snapshot restore FILE --data-dir {dir}`, or move {dir}/server away to start anew"
        );
    }
    Ok(())
}
