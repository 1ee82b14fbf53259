//! The election that does not wait for the lease, and its false alarms.
//!
//! Where ordinary elections are suspended, any change of term is the work of [`crate::failover`].

use std::time::Duration;

use super::cluster::{Cluster, eventually, value};
use crate::lease::LEASE;

/// Suspends ordinary elections; returns the leader, its term and the followers.
async fn without_ordinary_elections(cluster: &Cluster) -> (usize, u64, Vec<usize>) {
    // A write first: an election that is under way may need another to finish it.
    cluster.put(0, "/a", "0").await;
    cluster.running().into_iter().for_each(|at| cluster.node(at).suspend_ordinary_elections());
    cluster.put(0, "/a", "1").await;
    cluster.agree("/a", "1").await;
    let leader = cluster.leader().await;
    let followers = cluster.running().into_iter().filter(|at| *at != leader).collect();
    (leader, cluster.node(leader).term().await, followers)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_leader_is_replaced_without_an_election_timeout() {
    for size in [3, 5] {
        let mut cluster = Cluster::of(size).await;
        let (leader, term, followers) = without_ordinary_elections(&cluster).await;
        cluster.kill(leader).await;
        cluster.put(followers[0], "/a", "2").await;
        cluster.agree("/a", "2").await;
        // Usually by one. A voter that misses a poll on a busy machine can cause a split vote.
        assert!(cluster.node(followers[0]).term().await > term);
        cluster.end().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn followers_that_are_rejected_one_after_the_other_do_not_depose_the_leader() {
    let cluster = Cluster::of(3).await;
    let (leader, term, followers) = without_ordinary_elections(&cluster).await;
    // Twice the first, so that the one that ranks higher follows a false alarm of the other.
    for follower in [followers[0], followers[1], followers[0]] {
        cluster.network.reject(cluster.id(leader), cluster.id(follower));
        tokio::time::sleep(LEASE / 2).await;
        cluster.put(leader, "/a", &follower.to_string()).await;
        cluster.network.heal();
        cluster.agree("/a", &follower.to_string()).await;
        assert_eq!(cluster.node(follower).term().await, term);
    }
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_accepts_connections_survives_their_reset() {
    let cluster = Cluster::of(3).await;
    let (leader, term, followers) = without_ordinary_elections(&cluster).await;
    for _ in 0..5 {
        cluster.network.sever(cluster.id(leader));
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    cluster.put(followers[0], "/a", "2").await;
    assert_eq!(cluster.node(followers[0]).term().await, term);
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_live_leader_that_all_followers_give_up_on_serves_no_stale_read() {
    let cluster = Cluster::of(3).await;
    let (leader, _, followers) = without_ordinary_elections(&cluster).await;
    followers.iter().for_each(|at| cluster.network.reject(cluster.id(leader), cluster.id(*at)));
    cluster.put(followers[0], "/a", "2").await;
    let deposed = cluster.node(leader);
    assert_eq!(value(deposed, "/a").as_deref(), Some("1"));
    let read = tokio::time::timeout(LEASE, deposed.read_barrier()).await;
    assert!(!matches!(read, Ok(Ok(_))), "{read:?}");
    cluster.network.heal();
    eventually("the old leader follows", async || value(deposed, "/a").as_deref() == Some("2")).await;
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn on_a_slow_network_a_stall_of_a_few_round_trips_keeps_the_leader() {
    let cluster = Cluster::of(3).await;
    cluster.network.set_delay(Duration::from_millis(250));
    eventually("all have measured the delay", async || {
        cluster.put(0, "/a", "1").await;
        (0..3).all(|at| cluster.node(at).network_slack() > LEASE)
    })
    .await;
    let leader = cluster.leader().await;
    let term = cluster.node(leader).term().await;
    cluster.isolate(leader);
    tokio::time::sleep(2 * LEASE).await;
    cluster.network.heal();
    cluster.put((leader + 1) % 3, "/a", "2").await;
    assert_eq!(cluster.node((leader + 1) % 3).term().await, term);

    cluster.isolate(leader);
    cluster.put((leader + 1) % 3, "/a", "3").await;
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_leader_does_not_bisect_the_logs_of_its_followers() {
    let (mut cluster, value) = (Cluster::of(3).await, "x".repeat(2000));
    for _ in 0..400 {
        cluster.put(0, "/a", &value).await;
    }
    cluster.agree("/a", &value).await;
    let lagging = cluster.follower().await;
    cluster.stop(lagging).await;
    let leader = cluster.leader().await;
    for _ in 0..10 {
        cluster.put(leader, "/a", &value).await;
    }
    cluster.stop(leader).await;
    cluster.network.take_carried();
    cluster.start(lagging).await;
    cluster.start(leader).await;
    cluster.put(lagging, "/a", "1").await;
    cluster.agree("/a", "1").await;
    let carried = cluster.network.take_carried();
    assert!(carried < 60 * value.len(), "{carried} bytes");
    cluster.end().await;
}
