//! Raises a cluster from a version that this binary does not serve to the oldest that it does.
//!
//! No record changes its format: this binary reads all that earlier ones wrote. The rise shuts those binaries out, because they would
//! misread what is written from then on. It is one conditional write after a snapshot, so whoever leads after a crash or an election
//! starts over. No earlier binary can join meanwhile; see [`current`](crate::cluster_version::current).

use std::time::Duration;

use coracle_apimachinery::release::{CLUSTER_VERSIONS, ClusterVersions};
use coracle_common::upgrade::protocol::Request;
use coracle_store::Store;

use crate::cluster_version::Record;
use crate::machines::{Fault, Machines, Observed};
use crate::plan::Stored;

/// The version after the migration.
const TARGET: u32 = CLUSTER_VERSIONS.min;
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Why this server must not go on.
#[derive(Debug, thiserror::Error)]
pub enum MigrationError {
    /// The servers would run side by side with a binary that this one cannot share a cluster with.
    #[error(
        "a cluster of version {version} cannot be upgraded while it runs, and {server} still has an earlier binary: stop all \
         servers, install this release on each, and start them again; or put the earlier binary back on this server"
    )]
    EarlierBinary {
        /// The cluster version.
        version: u32,
        /// The name of that server.
        server: String,
    },
    /// There would be no way back.
    #[error(
        "the cluster keeps version {version}, because the snapshot that must precede its migration cannot be saved"
    )]
    Snapshot {
        /// The cluster version.
        version: u32,
        /// Why not.
        #[source]
        source: anyhow::Error,
    },
}

/// Returns once the cluster has a version that this binary serves. `report` receives what is being waited for.
///
/// # Errors
/// Another server runs an earlier binary, or the snapshot cannot be saved. The version is then unchanged.
pub async fn run(machines: &Machines, report: impl Fn(String)) -> Result<(), MigrationError> {
    let (mut has_snapshot, mut reported) = (false, String::new());
    while !is_done(machines.node.store()) {
        let Some(why) = attempt(machines, &mut has_snapshot).await? else { break };
        if why != reported {
            tracing::info!(reason = why, "the migration of the cluster's data is waiting");
            report(format!("the cluster's data is not migrated yet: {why}"));
            reported = why;
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
    Ok(())
}

/// Returns once another server is found whose binary cannot have reached the target. With such peers there may never be a leader,
/// so this runs while one is awaited. The store may lag then, and proves nothing about other earlier binaries.
pub async fn find_incompatible(machines: &Machines) -> MigrationError {
    loop {
        tokio::time::sleep(RETRY_DELAY).await;
        let Ok((Record { version: version @ ..TARGET, .. }, _)) = Record::read(machines.node.store()) else {
            return std::future::pending().await;
        };
        let servers = machines.observe(machines.servers(), |_| Request::State).await;
        if let Some(server) = find(&servers, |supported| supported.max < TARGET) {
            return MigrationError::EarlierBinary { version, server };
        }
    }
}

/// For loops that start before [`run`], and whose writes an earlier binary would misread.
pub async fn until_done(store: &Store) {
    while !is_done(store) {
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Whether this store has a version that this binary serves.
pub fn is_done(store: &Store) -> bool {
    Record::read(store).is_ok_and(|(record, _)| record.version >= TARGET)
}

/// Returns why another attempt is needed.
async fn attempt(machines: &Machines, has_snapshot: &mut bool) -> Result<Option<String>, MigrationError> {
    let node = &machines.node;
    let stored = match Stored::read_latest(node).await {
        Ok(stored) => stored,
        Err(status) => return Ok(Some(status.message().to_owned())),
    };
    let version = stored.version.version;
    if version >= TARGET {
        return Ok(None);
    }
    let servers = machines.observe(machines.servers(), |_| Request::State).await;
    if let Some(why) = check_servers(version, &servers)? {
        return Ok(Some(why));
    }
    if !node.is_leader() {
        return Ok(Some("the leader migrates it".to_owned()));
    }
    if !*has_snapshot {
        let path =
            machines.host.save_snapshot().await.map_err(|source| MigrationError::Snapshot { version, source })?;
        tracing::info!(path = %path.display(), version, "saved a snapshot before the migration");
        *has_snapshot = true;
    }
    if let Err(status) = stored.write(node, None, Record::at(TARGET)).await {
        return Ok(Some(status.message().to_owned()));
    }
    tracing::info!(from = version, to = TARGET, "the cluster's data is migrated");
    Ok(None)
}

/// Returns the reason to wait, if there is one. A server that does not respond may be running an earlier binary.
pub(crate) fn check_servers(version: u32, servers: &[Observed]) -> Result<Option<String>, MigrationError> {
    if let Some(server) = find(servers, |supported| supported.min < TARGET) {
        return Err(MigrationError::EarlierBinary { version, server });
    }
    Ok(servers.iter().find_map(|one| {
        let (name, fault) = (&one.machine.name, one.state.as_ref().err()?);
        Some(format!("start {name} with this release, or remove it with `coracle member remove {name}` ({fault})"))
    }))
}

/// The name of a server whose binary is earlier by this measure, or so old that it reports nothing.
fn find(servers: &[Observed], is_earlier: fn(ClusterVersions) -> bool) -> Option<String> {
    let found = servers.iter().find(|one| match &one.state {
        Ok(state) => is_earlier(state.cluster_versions),
        Err(fault) => *fault == Fault::TooOld,
    });
    found.map(|one| one.machine.name.clone())
}
