//! Healthy members have equal hashes, however each arrived at its state.

use coracle_store::{Command, Op, Txn};

use super::cluster::{Cluster, eventually, small};
use crate::Options;
use crate::state_hash::Verdict;

#[tokio::test(flavor = "multi_thread")]
async fn writes_leases_compaction_snapshots_and_restarts_cause_no_difference() {
    let options = Options { backend: super::sled(), snapshot_distance: 64 << 10, log_kept: 0, ..small() };
    let mut cluster = Cluster::with(3, options).await;
    let node = cluster.node(0).clone();
    let load = tokio::spawn(async move {
        for n in 1..=u64::MAX {
            let put = Op::Put { key: format!("/{}", n % 97).into(), value: vec![n as u8; 2000].into(), lease: n };
            for command in [
                Command::LeaseGrant { id: n, ttl_seconds: 1 + n % 3 },
                Command::Txn(Txn { then: vec![put], ..Txn::default() }),
                Command::Compact { revision: node.store().revision() },
            ] {
                // Some fail while a member is lost.
                let _ = node.propose(command).await;
            }
        }
    });
    for round in 0..4 {
        let absent = 1 + round % 2;
        cluster.kill(absent).await;
        let end = cluster.node(0).log_end().await;
        eventually("the log is purged", async || cluster.node(0).log_start().await > end).await;
        compare_until(&cluster, 0, Verdict::Incomplete).await;
        cluster.options.boot_id = Some((round / 3).to_string());
        cluster.start(absent).await;
        for coordinator in 0..9 {
            compare_until(&cluster, coordinator % 3, Verdict::Equal).await;
        }
    }
    load.abort();
    cluster.end().await;
}

async fn compare_until(cluster: &Cluster, coordinator: usize, wanted: Verdict) {
    eventually("the verdict", async || {
        let Ok(comparison) = cluster.node(coordinator).compare_states().await else { return false };
        assert_ne!(comparison.verdict(), Verdict::Different, "{comparison:?}");
        comparison.verdict() == wanted
    })
    .await;
}
