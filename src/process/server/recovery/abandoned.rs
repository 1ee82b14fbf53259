//! Writes that a server gave up to follow a restore or reset, although they were accepted after it.
//!
//! The memo names the copy that has them. A record in the store mirrors it, so that every server reports it.

use std::path::Path;
use std::time::Duration;

use coracle_common::findings::{Code, Finding, Reference};
use coracle_raft::aside::{self, Kept, Reason};
use coracle_raft::id_text::to_text;
use coracle_store::{KeyValue, Op, Txn};
use serde_json::Value;

use super::memo::Memo;
use super::order::Order;
use crate::cluster::Cluster;
use crate::settings;

const WRITE_TIMEOUT: Duration = Duration::from_secs(3);
/// What a cluster writes by itself when a server leaves, as one does for every restore.
const SELF_MAINTAINED: [&str; 5] = ["Endpoints", "EndpointSlice", "Event", "Lease", "Node"];

fn key(member: u64) -> String {
    format!("/coracle/abandoned/{}", to_text(member))
}

fn recorded(cluster: &Cluster, member: u64) -> Option<String> {
    let row = cluster.node.store().get(key(member).as_bytes()).ok()??;
    Some(String::from_utf8_lossy(&row.value).into_owned())
}

/// One for each server that has such a copy.
pub(crate) fn problems(cluster: &Cluster) -> Vec<Finding> {
    let problems = cluster.node.members().into_iter().filter_map(|member| {
        let (file, name) = (recorded(cluster, member.id)?, member.name);
        let finding = Finding::coded(
            Code::WritesAbandoned,
            format!(
                "after a restore or reset, the servers ran as separate clusters; {name} gave way, and the writes that \
                 it had accepted meanwhile are missing from the cluster and kept in {file}"
            ),
            format!(
                "on {name}: take the whole cluster to that state with `coracle snapshot restore {file}`, or repeat \
                 those changes and run `coracle snapshot delete {file}`"
            ),
        );
        Some(finding.about(Reference::node(&name)))
    });
    problems.collect()
}

/// Examines the newest copy once, and keeps this server's record current.
pub(super) async fn refresh(cluster: &Cluster, data_dir: &Path) -> anyhow::Result<()> {
    let Some(order) = Order::current(cluster) else { return Ok(()) };
    let (copies, Memo { mut abandoned, mut examined, .. }) =
        (aside::list(&settings::db(data_dir)), Memo::read(data_dir));
    let newest = copies.last().filter(|kept| kept.reason == Reason::Superseded && kept.is_snapshot);
    if let Some(Kept { path, .. }) = newest.filter(|kept| examined.as_ref() != Some(&kept.path)) {
        let (cluster, file, given) = (cluster.clone(), path.clone(), order.given);
        if coracle_tasks::spawn_blocking(move || has_lost_writes(&cluster, &file, given)).await? {
            abandoned = Some(path.clone());
        }
        examined = Some(path.clone());
    }
    abandoned.take_if(|file| copies.iter().any(|kept| kept.path == *file && is_restored(kept, &order)));
    Memo::update(data_dir, &mut |memo| (memo.abandoned, memo.examined) = (abandoned.clone(), examined.clone()))?;

    let (id, file) = (cluster.node.id(), abandoned.map(|file| file.display().to_string()));
    if file != recorded(cluster, id) {
        let op = match file {
            Some(file) => Op::Put { key: key(id).into(), value: file.into(), lease: 0 },
            None => Op::Delete { key: key(id).into() },
        };
        tokio::time::timeout(
            WRITE_TIMEOUT + cluster.node.write_slack(),
            cluster.node.txn(Txn { then: vec![op], ..Txn::default() }),
        )
        .await??;
    }
    Ok(())
}

/// Whether the cluster has since returned to the incarnation of this copy, possibly with another server's copy.
fn is_restored(kept: &Kept, order: &Order) -> bool {
    order.given >= kept.seconds.cast_signed()
        && coracle_raft::snapshot_head(&kept.path).is_ok_and(|head| order.restores_incarnation_of(&head))
}

fn has_lost_writes(cluster: &Cluster, file: &Path, given: i64) -> bool {
    let keys = cluster.keyring.keys.current();
    let time = |row: &KeyValue| last_write(&keys.data.decrypt(&row.key, &row.value).ok()?);
    // If the order was dated by a slow clock, objects that both states have look later too.
    let present = |key: &[u8]| time(&cluster.node.store().get(key).ok()??);
    let is_lost = |row: &KeyValue| time(row).is_some_and(|at| at > given && Some(at) != present(&row.key));
    let mut found = false;
    let read = coracle_raft::read_snapshot(file, |row| {
        found = found || (row.key.starts_with(b"/registry/") && is_lost(row));
    });
    if let Err(error) = read {
        tracing::warn!(%error, "failed to check the replaced state for lost writes");
    }
    found
}

/// When an object was created or changed, apart from its status; `None` if a controller maintains it.
fn last_write(object: &[u8]) -> Option<i64> {
    let object: Value = serde_json::from_slice(object).ok()?;
    let metadata = &object["metadata"];
    if SELF_MAINTAINED.iter().any(|kind| object["kind"] == *kind) || metadata["ownerReferences"][0].is_object() {
        return None;
    }
    let managers = metadata["managedFields"].as_array().into_iter().flatten();
    let changes = managers.filter(|entry| entry["subresource"] != "status").map(|entry| &entry["time"]);
    let times = changes.chain([&metadata["creationTimestamp"]]);
    times.filter_map(|time| time.as_str()?.parse().ok()).map(jiff::Timestamp::as_second).max()
}
