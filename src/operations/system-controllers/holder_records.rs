//! Deletes the record of which machine runs a node (`server/join/holders.rs`) once that Node is gone.

use std::collections::HashSet;

use bytes::Bytes;
use coracle_storage::objects::{Objects, prefix};
use coracle_store::{Compare, Op, Txn};

/// The node's name follows.
pub const PREFIX: &str = "/coracle/holders/";

/// The key and revision of each record without a Node.
pub(crate) type Orphans = HashSet<(Bytes, u64)>;

/// A record precedes its Node, so it is deleted only if the `previous` sweep has returned it too.
pub(crate) async fn sweep(node: &coracle_raft::Node, previous: &Orphans) -> anyhow::Result<Orphans> {
    let mut orphans = Orphans::new();
    for row in Objects::new(node.store().clone()).records(PREFIX)? {
        let node_key = Bytes::from([prefix("", "nodes", "").as_bytes(), &row.key[PREFIX.len()..]].concat());
        if node.store().get(&node_key)?.is_some() {
            continue;
        }
        let orphan = (row.key.clone(), row.mod_revision);
        if previous.contains(&orphan) {
            let compare = [orphan, (node_key, 0)].map(|(key, equals)| Compare::ModRevision { key, equals }).into();
            node.txn(Txn { compare, then: vec![Op::Delete { key: row.key }], or_else: vec![] }).await?;
        } else {
            orphans.insert(orphan);
        }
    }
    Ok(orphans)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_record_is_deleted_when_two_sweeps_find_no_node() {
        let dir = tempfile::tempdir().unwrap();
        let node = coracle_raft::Node::start(coracle_raft::Options::new(dir.path())).await.unwrap();
        let put = async |key: String| {
            let then = vec![Op::Put { key: key.into(), value: "{}".into(), lease: 0 }];
            node.txn(Txn { then, ..Txn::default() }).await.unwrap();
        };
        let keys = ["gone", "registers", "claimed-again"].map(|name| format!("{PREFIX}{name}"));
        for key in &keys {
            put(key.clone()).await;
        }
        let orphans = sweep(&node, &Orphans::new()).await.unwrap();
        put(prefix("", "nodes", "") + "registers").await;
        put(keys[2].clone()).await;
        sweep(&node, &orphans).await.unwrap();
        assert_eq!(keys.map(|key| node.store().get(key.as_bytes()).unwrap().is_some()), [false, true, true]);
        node.shutdown().await;
    }
}
