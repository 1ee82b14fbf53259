//! A snapshot shows nodes and pods as they were. Before a restored server opens its port, it therefore makes every node Unknown.
//! A node's next report replaces that.
//!
//! The pods stay ready for the grace period of their nodes, so that a restore in place interrupts no Service. On a new machine
//! they do not, because the old machines are probably lost.

use coracle_apimachinery::conditions::is_true_json;
use coracle_apimachinery::failover::{CLUSTER_RESTORED, NOT_SEEN_SINCE_RESTORE};
use coracle_apimachinery::migration::PENDING;
use coracle_apimachinery::time;
use coracle_raft::Node;
use coracle_storage::object;
use coracle_storage::objects::Objects;
use coracle_store::{Op, Txn};
use serde_json::Value;

/// The bytes of objects at which a transaction is sent.
const BATCH_SIZE: usize = 1 << 20;

/// Repeatable. Nothing else may write objects meanwhile.
pub(super) async fn mark(node: &Node, is_new_machine: bool) -> anyhow::Result<()> {
    rewrite(node, "nodes", "Node", mark_node).await?;
    if is_new_machine {
        rewrite(node, "pods", "Pod", mark_pod).await?;
    }
    Ok(())
}

/// `change` returns `None` for an object that stays as it is.
async fn rewrite(node: &Node, plural: &str, kind: &str, change: fn(&mut Value) -> Option<()>) -> anyhow::Result<()> {
    let objects = Objects::new(node.store().clone());
    let mut names = Vec::new();
    objects.scan("", plural, "").names(|namespace, name| names.push((namespace.to_owned(), name.to_owned())))?;
    let head = object::head("v1", kind);
    let mut names = names.into_iter();
    loop {
        let (mut then, mut size) = (Vec::new(), 0);
        while size < BATCH_SIZE
            && let Some((namespace, name)) = names.next()
        {
            // An unreadable object has its own finding, and must not prevent the start.
            let Ok(Some(row)) = objects.row("", plural, &namespace, &name) else { continue };
            let mut stored = serde_json::from_slice(&row.value).unwrap_or_default();
            if change(&mut stored).is_some()
                && let Ok(value) = object::encode(&head, &stored)
            {
                size += value.len();
                then.push(Op::Put { key: row.key, value, lease: 0 });
            }
        }
        if then.is_empty() {
            return Ok(());
        }
        node.txn(Txn { then, ..Txn::default() }).await?;
    }
}

fn ready_condition(object: &mut Value) -> Option<&mut Value> {
    object.pointer_mut("/status/conditions")?.as_array_mut()?.iter_mut().find(|condition| condition["type"] == "Ready")
}

fn mark_node(node: &mut Value) -> Option<()> {
    // It still runs k3s, and would never report.
    if node["metadata"]["annotations"][PENDING].is_string() {
        return None;
    }
    let ready = ready_condition(node)?;
    let may_serve = ready["status"] == "True" || ready["reason"] == CLUSTER_RESTORED;
    ready["status"] = "Unknown".into();
    ready["reason"] = if may_serve { CLUSTER_RESTORED } else { NOT_SEEN_SINCE_RESTORE }.into();
    ready["message"] = "The node has not reported since the cluster was restored.".into();
    ready["lastTransitionTime"] = time::now().into();
    Some(())
}

fn mark_pod(pod: &mut Value) -> Option<()> {
    if !is_true_json(pod, "Ready") {
        return None;
    }
    let ready = ready_condition(pod)?;
    ready["status"] = "False".into();
    ready["lastTransitionTime"] = time::now().into();
    Some(())
}
