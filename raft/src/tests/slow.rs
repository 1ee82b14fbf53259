//! Slow disks and links make a cluster slow, and never stop it.

use std::time::Duration;

use super::cluster::{Cluster, WAIT_TIMEOUT, eventually, put};

/// This is longer than the lease.
const SLOW: Duration = Duration::from_millis(1300);

#[tokio::test(flavor = "multi_thread")]
async fn equally_slow_disks_keep_their_leader_and_can_elect_another() {
    let mut cluster = Cluster::of(3).await;
    cluster.members.iter().for_each(|member| member.disk.set_sync_time(SLOW));
    // A busy machine may cost one election.
    eventually("three writes in one term", async || {
        let term = cluster.node(0).term().await;
        for at in 0..3 {
            cluster.put(at, "/a", "1").await;
        }
        cluster.node(0).term().await == term
    })
    .await;
    let leader = cluster.leader().await;
    let follower = (leader + 1) % 3;
    cluster.isolate(leader);
    cluster.kill(leader).await;
    cluster.put(follower, "/a", "2").await;
    cluster.agree("/a", "2").await;
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_go_on_while_all_disks_are_busy_with_a_write() {
    let cluster = Cluster::of(3).await;
    cluster.put(0, "/a", "1").await;
    cluster.agree("/a", "1").await;
    // No election could end without disks.
    (0..3).for_each(|at| cluster.node(at).suspend_ordinary_elections());
    let leader = cluster.node(cluster.leader().await).clone();
    cluster.members.iter().for_each(|member| member.disk.stall());
    let read = async {
        tokio::time::sleep(2 * SLOW).await;
        let read = leader.read_barrier().await;
        cluster.members.iter().for_each(|member| member.disk.recover());
        read
    };
    let (written, read) = tokio::join!(leader.txn(put("/a", "2")), read);
    read.unwrap();
    written.unwrap();
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_entry_that_outlasts_all_timeouts_on_a_thin_link_is_sent_once() {
    let cluster = Cluster::of(2).await;
    (0..2).for_each(|at| cluster.node(at).suspend_ordinary_elections());
    let leader = cluster.leader().await;
    let value = "x".repeat(380_000);
    cluster.network.set_rate(32_000);
    cluster.network.take_carried();
    cluster.node(leader).txn(put("/a", &value)).await.unwrap();
    let carried = cluster.network.take_carried();
    assert!(carried < 2 * value.len(), "{carried} bytes");
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_round_trip_that_is_longer_than_the_lease_allows_elections_writes_and_reads() {
    let mut cluster = Cluster::of(3).await;
    let leader = cluster.leader().await;
    let follower = (leader + 1) % 3;
    cluster.network.set_delay(SLOW / 2);
    cluster.kill(leader).await;
    cluster.put(follower, "/a", "1").await;
    assert_eq!(cluster.get(follower, "/a").await.as_deref(), Some("1"));
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_whose_heartbeats_arrive_without_its_entries_is_replaced() {
    let cluster = Cluster::of(3).await;
    let leader = cluster.leader().await;
    cluster.network.lose_large_messages(cluster.id(leader));
    let value = "x".repeat(10_000);
    tokio::time::timeout(WAIT_TIMEOUT, cluster.put((leader + 1) % 3, "/a", &value)).await.unwrap();
    assert_ne!(cluster.leader().await, leader);
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_learner_on_a_thin_link_gets_no_vote_before_it_knows_the_members() {
    let mut cluster = Cluster::of(1).await;
    for _ in 0..20 {
        cluster.put(0, "/a", &"x".repeat(100_000)).await;
    }
    cluster.network.set_rate(500_000);
    let new = cluster.new_member(true);
    cluster.start(new).await;
    cluster.node(0).add_member(cluster.members[new].peer()).await.unwrap();
    eventually("it is promoted", async || cluster.node(0).members().iter().all(|member| !member.learner)).await;
    assert_eq!(cluster.node(new).members().len(), 2);
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_election_that_waits_for_disks_is_no_loss_of_the_majority() {
    let mut cluster = Cluster::of(3).await;
    let leader = cluster.leader().await;
    let (follower, other) = ((leader + 1) % 3, (leader + 2) % 3);
    for at in [follower, other] {
        cluster.members[at].disk.stall();
    }
    cluster.kill(leader).await;
    // A failure shows whether the voters were in contact, and whether one was waiting for its disk.
    let (node, begun) = (cluster.node(follower).clone(), tokio::time::Instant::now());
    let mut disks = [None; 2];
    while begun.elapsed() < 5 * SLOW && node.has_majority() {
        disks = [follower, other].map(|at| node.latency(cluster.node(at).id()).map(|latency| latency.disk));
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let has_majority = node.has_majority();
    drop(node);
    cluster.members.iter().for_each(|member| member.disk.recover());
    assert!(has_majority, "lost after {:?}, with these times of the disks: {disks:?}", begun.elapsed());
    cluster.put(follower, "/a", "1").await;
    cluster.end().await;
}
