//! `server/recovery.json`: facts that outlive the store. Without the file a recovery still works, with what the store has left.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use coracle_apimachinery::error_chain::explain;
use coracle_auth::pki::{PkiError, files};
use coracle_storage::objects::Objects;
use serde::{Deserialize, Serialize};

use super::order::Order;
use crate::Settings;
use crate::cluster::{Cluster, Member, REMOVED};

const FILE: &str = "server/recovery.json";

/// The content of the file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Memo {
    /// This server's member ID and incarnation.
    pub(crate) identity: coracle_raft::LastIdentity,
    /// IDs of the servers that were removed.
    pub(crate) removed: BTreeSet<String>,
    /// The servers before the last restore or reset; some may not have returned yet.
    pub(crate) former: Vec<Member>,
    /// This cluster has taken their place, which a drill has not.
    pub(crate) is_successor: bool,
    /// A restore or reset after which the server has not started.
    pub(crate) pending: Option<Pending>,
    /// A copy of a state with writes that the cluster lacks.
    pub(crate) abandoned: Option<PathBuf>,
    /// The last copy that was checked for such writes.
    pub(crate) examined: Option<PathBuf>,
    /// The snapshot settings of the last start.
    pub snapshots: Option<SnapshotSettings>,
}

/// Written before the store changes, so it counts only if the incarnation is no longer `replaced`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Pending {
    pub replaced: Option<u64>,
    pub is_drill: bool,
    pub order: Order,
}

/// What the snapshot commands need of a server that is stopped.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotSettings {
    /// `--node-name`
    pub server: String,
    /// `--snapshot-dir`
    pub dir: PathBuf,
    /// `--snapshot-name`
    pub name: String,
    /// `--snapshot-retention`
    pub retention: usize,
}

impl Memo {
    /// Empty if the file is missing or damaged.
    pub fn read(data_dir: &Path) -> Memo {
        serde_json::from_slice(&std::fs::read(data_dir.join(FILE)).unwrap_or_default()).unwrap_or_default()
    }

    /// Writes the file if `change` changes anything.
    pub(crate) fn update(data_dir: &Path, change: &mut dyn FnMut(&mut Memo)) -> Result<(), PkiError> {
        static WRITING: parking_lot::Mutex<()> = parking_lot::Mutex::new(());
        let _writing = WRITING.lock();
        let before = Memo::read(data_dir);
        let mut memo = before.clone();
        change(&mut memo);
        if memo == before {
            return Ok(());
        }
        files::write_durably(&data_dir.join(FILE), &serde_json::to_vec(&memo).unwrap_or_default(), 0o600)
    }
}

/// The ID in the key of a removed server's record.
pub(crate) fn removed_id(key: &[u8]) -> Option<String> {
    String::from_utf8(key.strip_prefix(REMOVED.as_bytes())?.to_vec()).ok()
}

/// Brings the file up to date with a running server.
pub(crate) fn refresh(cluster: &Cluster, settings: &Settings) {
    let removed = Objects::new(cluster.node.store().clone()).records(REMOVED).unwrap_or_default();
    let members = cluster.members();
    let has_left = |id: &String| members.iter().all(|member| member.id != *id);
    update_or_warn(settings, &mut |memo| {
        memo.identity = cluster.node.cluster().map(|incarnation| (cluster.node.id(), incarnation)).or(memo.identity);
        memo.removed.extend(removed.iter().filter_map(|row| removed_id(&row.key)).filter(has_left));
        if let Some(order) = Order::current(cluster) {
            memo.former = order.former;
            memo.is_successor = super::drill::is_ruled_out(cluster);
        }
        memo.abandoned.take_if(|file| !file.exists());
        memo.snapshots = Some(snapshot_settings(cluster, settings));
    });
}

/// Must precede readiness: the command line decides from these settings which snapshots its question has to name.
pub(crate) fn note_snapshot_settings(cluster: &Cluster, settings: &Settings) {
    update_or_warn(settings, &mut |memo| memo.snapshots = Some(snapshot_settings(cluster, settings)));
}

fn snapshot_settings(cluster: &Cluster, settings: &Settings) -> SnapshotSettings {
    let snapshots = &settings.snapshots;
    SnapshotSettings {
        server: cluster.name.clone(),
        dir: std::path::absolute(&snapshots.dir).unwrap_or_else(|_| snapshots.dir.clone()),
        name: snapshots.name.clone(),
        retention: snapshots.retention,
    }
}

fn update_or_warn(settings: &Settings, change: &mut dyn FnMut(&mut Memo)) {
    if let Err(error) = Memo::update(&settings.data_dir, change) {
        tracing::warn!(error = explain(&error), "failed to save the recovery file");
    }
}
