//! A drill is a restored copy of a cluster that still runs. It has the same keys, so the original's machines would trust it.
//! It therefore accepts no server or agent, and announces no address. Only the first start after a restore can make a
//! cluster a drill: an old machine that is switched on later must not isolate its successor.
//!
//! Its pods have the original's credentials and network volumes, so it starts no node until the administrator asks for one.
//! A taint would not hold back static pods, bound pods or those that tolerate everything.

use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::client::Client;
use coracle_apimachinery::defaults::NAMESPACE_PATH;
use coracle_apimachinery::status::Status;
use coracle_apiserver::transport::protocols::MemberFilter;
use coracle_backup::DRILL_KEY as KEY;
use coracle_common::findings::{Code, Finding, Findings};
use coracle_store::Op;
use serde_json::Value;

use super::dispute;
use super::order::Order;
use crate::cluster::Cluster;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const CONSENT_INTERVAL: Duration = Duration::from_secs(1);
/// On `kube-system`. Its value is the drill's incarnation, so that one which came with the snapshot allows nothing.
const CONSENT_ANNOTATION: &str = "coracle.io/drill-runs-pods";

pub(super) fn mark(reason: &str) -> Op {
    Op::Put { key: KEY.into(), value: reason.to_owned().into(), lease: 0 }
}

pub(super) fn unmark() -> Op {
    Op::Delete { key: KEY.into() }
}

fn reason(cluster: &Cluster) -> Option<String> {
    let row = cluster.node.store().get(KEY.as_bytes()).ok()??;
    Some(String::from_utf8_lossy(&row.value).into_owned())
}

pub(crate) fn is_drill(cluster: &Cluster) -> bool {
    reason(cluster).is_some()
}

/// The first start has not yet found out whether this is a drill. Followers may see the same record while they catch up.
fn is_undecided(cluster: &Cluster) -> bool {
    cluster.is_alone() && Order::current(cluster).is_some_and(|order| order.opened.is_none())
}

/// Returns when [`is_drill`] is final.
pub(crate) async fn decided(cluster: &Cluster) {
    while is_undecided(cluster) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns once this is known to be no drill, or the administrator has allowed its pods.
pub(crate) async fn pods_allowed(cluster: &Cluster, api: Client, findings: &Findings) {
    decided(cluster).await;
    if !is_drill(cluster) {
        return;
    }
    let id = format!("{:016x}", cluster.node.cluster().unwrap_or_default());
    let finding = Finding::new(
        "this drill runs no node, so no pod runs and no volume is restored, whatever the snapshot's objects show",
        "to restore the volumes and run all pods with their real credentials and network volumes",
    )
    .with_command(format!("coracle kubectl annotate --overwrite namespace kube-system {CONSENT_ANNOTATION}={id}"));
    loop {
        match api.get::<Value>(NAMESPACE_PATH).await {
            Ok(namespace) if namespace["metadata"]["annotations"][CONSENT_ANNOTATION] == id.as_str() => break,
            Ok(_) => findings.set_for(Code::Drill, "node", Some(finding.clone())),
            Err(error) => tracing::debug!(%error, "failed to read whether the drill may run pods"),
        }
        tokio::time::sleep(CONSENT_INTERVAL).await;
    }
    findings.set_for(Code::Drill, "node", None);
}

/// Whether this is known to be no drill.
pub(super) fn is_ruled_out(cluster: &Cluster) -> bool {
    !is_undecided(cluster) && !is_drill(cluster)
}

/// Refuses a machine that wants to join.
pub(crate) fn check_join(cluster: &Cluster) -> Result<(), Status> {
    if is_drill(cluster) {
        return Err(Status::unavailable("this server is a restore drill, which no machine may join"));
    }
    if is_undecided(cluster) {
        return Err(Status::unavailable("this server is starting after a restore or reset"));
    }
    dispute::check(cluster)
}

/// Which connections of servers and agents the listener accepts. Rivals must be able to survey an undecided server.
pub(crate) fn filter(cluster: Cluster) -> MemberFilter {
    let takes_agents = |cluster: &Cluster| !is_undecided(cluster) && !dispute::is_open(cluster);
    Arc::new(move |peer| !is_drill(&cluster) && (peer.server_id().is_some() || takes_agents(&cluster)))
}

pub(super) fn finding(cluster: &Cluster) -> Option<Finding> {
    Some(Finding::new(
        format!(
            "this server is a restore drill, because {}: it accepts no other machines, announces no addresses and \
             uploads no backups",
            reason(cluster)?
        ),
        "run `coracle uninstall` when the drill is over. To take the running cluster back, restore on one of its \
         servers; to replace it, stop its servers and repeat the restore here",
    ))
}
