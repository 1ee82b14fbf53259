//! Members notice that the majority is gone, and that it is back.

use super::cluster::{Cluster, eventually};

async fn notices_the_loss(cluster: &Cluster, at: usize) {
    let node = cluster.node(at);
    eventually("the loss is noticed", async || !node.has_majority()).await;
    assert!(!node.confirm_majority().await);
    assert!(node.members().iter().all(|member| !member.leader), "{:?}", node.members());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_and_a_follower_that_are_cut_off_together_have_no_majority() {
    let cluster = Cluster::of(5).await;
    let (leader, follower) = (cluster.leader().await, cluster.follower().await);
    let others: Vec<usize> = (0..5).filter(|at| ![leader, follower].contains(at)).collect();
    let ids: Vec<u64> = others.iter().map(|at| cluster.id(*at)).collect();
    cluster.network.part(&[cluster.id(leader), cluster.id(follower)], &ids);
    notices_the_loss(&cluster, leader).await;
    notices_the_loss(&cluster, follower).await;
    eventually("the others have one", async || cluster.node(others[0]).confirm_majority().await).await;
    cluster.network.heal();
    for at in [leader, follower] {
        eventually("the majority is back", async || cluster.node(at).confirm_majority().await).await;
    }
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_last_follower_does_not_keep_its_dead_leader() {
    let mut cluster = Cluster::of(3).await;
    let last = cluster.follower().await;
    for at in (0..3).filter(|at| *at != last) {
        cluster.kill(at).await;
    }
    notices_the_loss(&cluster, last).await;
    cluster.end().await;
}
