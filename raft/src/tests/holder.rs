//! Copied, moved and rolled-back disks.

use std::process::Command;
use std::time::Duration;

use coracle_common::hardware::Fingerprint;
use tempfile::TempDir;

use super::cluster::{Cluster, eventually, put};
use crate::{HolderState, MembershipStatus, Refusal, Takeover};

impl Cluster {
    /// Stops a member and copies its disk.
    async fn image(&mut self, at: usize) -> TempDir {
        self.stop(at).await;
        let image = tempfile::tempdir().unwrap();
        let copied = Command::new("cp").arg("-aT").arg(self.members[at].data()).arg(image.path()).status();
        assert!(copied.unwrap().success());
        image
    }

    /// Stops a member, and returns another machine with a copy of its disk.
    async fn copy(&mut self, at: usize) -> usize {
        let (image, id, name) = (self.image(at).await, self.id(at), self.members[at].name.clone());
        let copy = self.new_member(true);
        let member = &mut self.members[copy];
        (member.dir, member.id, member.name) = (image, id, name);
        copy
    }

    async fn reaches(&self, at: usize, state: HolderState) {
        eventually(&format!("member {at} is {state:?}"), async || self.node(at).holder().state == state).await;
    }

    async fn start_as(&mut self, at: usize, state: HolderState) {
        self.start(at).await;
        self.reaches(at, state).await;
    }

    fn order_takeover(&self, at: usize, force: bool) {
        Takeover { hardware: self.members[at].hardware.clone(), force }.order(self.members[at].data()).unwrap();
    }

    /// Returns an image of member 2 that lacks `/a`, which only members 0 and 2 have. All are stopped.
    async fn write_after_an_image(&mut self) -> TempDir {
        let image = self.image(2).await;
        self.start(2).await;
        self.put(2, "/seen", "1").await;
        self.stop(1).await;
        self.put(0, "/a", "1").await;
        self.stop(2).await;
        self.stop(0).await;
        image
    }
}

fn waiting(names: &[&str]) -> HolderState {
    HolderState::Waiting(names.iter().map(ToString::to_string).collect())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_of_a_running_member_is_refused_even_with_an_order() {
    for count in [1, 3] {
        let mut cluster = Cluster::of(count).await;
        let copy = cluster.copy(0).await;
        cluster.start(0).await;
        cluster.order_takeover(copy, count > 1);
        let refused = HolderState::Refused(Refusal::Duplicate(cluster.members[0].address.clone()));
        cluster.start_as(copy, refused.clone()).await;
        let witness = cluster.node(count - 1);
        eventually("it is reported", async || witness.inactive_holders().iter().any(|it| it.state == refused)).await;
        cluster.put(0, "/a", "1").await;
        cluster.stop(0).await;
        cluster.stop(copy).await;
        cluster.start(copy).await;
        assert_eq!(cluster.node(copy).holder().state, refused, "while the original is off");
        if count == 1 {
            cluster.start(0).await;
            cluster.order_takeover(copy, true);
            cluster.reaches(copy, HolderState::Active).await;
        }
        cluster.end().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_order_that_is_left_during_a_failing_attempt_is_carried_out() {
    let mut cluster = Cluster::of(1).await;
    let copy = cluster.copy(0).await;
    cluster.start(0).await;
    // The first poll then finds the original after 0.8 s or more.
    cluster.network.set_delay(Duration::from_millis(200));
    cluster.start(copy).await;
    tokio::time::sleep(Duration::from_millis(300)).await;
    cluster.order_takeover(copy, true);
    cluster.reaches(copy, HolderState::Active).await;
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_moved_disk_retires_its_previous_holder_durably() {
    for count in [2, 3] {
        let mut cluster = Cluster::of(count).await;
        let copy = cluster.copy(0).await;
        cluster.start_as(copy, HolderState::Active).await;
        cluster.put(copy, "/a", "1").await;
        for at in cluster.running() {
            cluster.kill(at).await;
        }
        cluster.start(1).await;
        cluster.start_as(0, HolderState::Refused(Refusal::Retired)).await;
        cluster.start(copy).await;
        assert_eq!(cluster.get(1, "/a").await.as_deref(), Some("1"));
        cluster.end().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_whole_cluster_moves_to_new_hardware() {
    for count in [1, 2, 3] {
        let mut cluster = Cluster::of(count).await;
        for at in 0..count {
            cluster.stop(at).await;
            cluster.members[at].hardware = Fingerprint::with_serial(&format!("new {at}"));
        }
        for at in 0..count {
            cluster.start(at).await;
        }
        cluster.reaches(0, HolderState::Active).await;
        cluster.put(0, "/a", "1").await;
        cluster.agree("/a", "1").await;
        cluster.end().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn two_copies_do_not_confirm_each_other() {
    let mut cluster = Cluster::of(3).await;
    let (first, second) = (cluster.copy(0).await, cluster.copy(1).await);
    cluster.start(first).await;
    cluster.start(second).await;
    eventually("the third member has no contact with the originals", async || {
        cluster.node(2).members().iter().filter(|member| member.reachable).count() == 1
    })
    .await;
    cluster.reaches(first, waiting(&["n1"])).await;
    cluster.reaches(second, waiting(&["n0"])).await;
    cluster.order_takeover(first, false);
    cluster.put(second, "/a", "1").await;
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_of_five_moves_while_another_is_down() {
    let mut cluster = Cluster::of(5).await;
    cluster.stop(4).await;
    let copy = cluster.copy(0).await;
    cluster.start_as(copy, HolderState::Active).await;
    cluster.start(4).await;
    cluster.put(4, "/a", "1").await;
    for at in [1, 2, 3, copy] {
        cluster.kill(at).await;
    }
    cluster.start_as(0, HolderState::Refused(Refusal::Retired)).await;
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_renamed_copy_leaves_the_identity_to_a_stopped_original() {
    let mut cluster = Cluster::of(3).await;
    let copy = cluster.copy(2).await;
    cluster.members[copy].name = "other".to_owned();
    cluster.start_as(copy, HolderState::Refused(Refusal::Renamed("n2".to_owned()))).await;
    cluster.start(2).await;
    cluster.put(2, "/a", "1").await;
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_old_image_is_refused_after_a_restart_of_all_and_its_takeover_loses_nothing() {
    let mut cluster = Cluster::of(3).await;
    cluster.members[2].dir = cluster.write_after_an_image().await;
    cluster.start(0).await;
    cluster.start_as(2, HolderState::Refused(Refusal::Outdated)).await;
    // Member 0 responds to the claim, but replicates to neither.
    cluster.node(0).suspend_ordinary_elections();
    cluster.start(1).await;
    cluster.order_takeover(2, false);
    cluster.reaches(2, HolderState::Active).await;
    cluster.kill(0).await;
    assert!(cluster.node(1).txn(put("/b", "1")).await.is_err(), "a majority without /a has elected a leader");
    cluster.start(0).await;
    cluster.agree("/a", "1").await;
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_old_image_without_a_majority_takes_over_only_by_force() {
    let mut cluster = Cluster::of(3).await;
    cluster.members[2].dir = cluster.write_after_an_image().await;
    cluster.start(0).await;
    cluster.order_takeover(2, false);
    cluster.start_as(2, HolderState::Refused(Refusal::Outdated)).await;
    assert!(cluster.node(0).txn(put("/b", "1")).await.is_err());
    cluster.order_takeover(2, true);
    cluster.agree("/a", "1").await;
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_image_from_before_the_peers_joined_is_refused() {
    let mut cluster = Cluster::of(1).await;
    let image = cluster.image(0).await;
    cluster.start(0).await;
    let peer = cluster.new_member(true);
    cluster.start(peer).await;
    cluster.node(0).add_member(cluster.members[peer].peer()).await.unwrap();
    cluster.voter(peer).await;
    cluster.stop(0).await;
    cluster.members[0].dir = image;
    cluster.start_as(0, HolderState::Refused(Refusal::PredatesPeers)).await;
    eventually("it is reported", async || !cluster.node(peer).inactive_holders().is_empty()).await;
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_image_that_admits_its_former_peer_again_is_refused() {
    let mut cluster = Cluster::of(1).await;
    let image = cluster.image(0).await;
    cluster.start(0).await;
    let peer = cluster.new_member(true);
    cluster.start(peer).await;
    cluster.node(0).add_member(cluster.members[peer].peer()).await.unwrap();
    cluster.voter(peer).await;
    cluster.put(peer, "/a", "1").await;
    cluster.stop(peer).await;
    cluster.stop(0).await;
    cluster.members[0].dir = image;
    cluster.start(0).await;
    for _ in 0..20 {
        cluster.put(0, "/b", "1").await;
    }
    cluster.node(0).add_member(cluster.members[peer].peer()).await.unwrap();
    cluster.start(peer).await;
    cluster.reaches(0, HolderState::Refused(Refusal::PredatesPeers)).await;
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_claim_waits_for_the_log_of_its_witness_and_keeps_its_tenure() {
    let mut cluster = Cluster::of(2).await;
    let moved = cluster.copy(1).await;
    // The restart ends its contact with the previous holder, which would be another reason to wait.
    cluster.stop(0).await;
    cluster.start(0).await;
    cluster.members[0].disk.break_down();
    cluster.start_as(moved, waiting(&["n0"])).await;
    cluster.kill(0).await;
    cluster.members[0].disk.recover();
    cluster.start(0).await;
    cluster.put(moved, "/a", "1").await;
    let ledger = std::fs::read(cluster.members[moved].data().join("holders.json")).unwrap();
    assert_eq!(serde_json::from_slice::<serde_json::Value>(&ledger).unwrap()["tenure"]["generation"], 1);
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_ledger_and_a_reset_strand_no_moved_member() {
    let mut cluster = Cluster::of(2).await;
    let moved = cluster.copy(1).await;
    cluster.start(moved).await;
    cluster.put(moved, "/a", "1").await;
    cluster.stop(moved).await;
    std::fs::write(cluster.members[moved].data().join("holders.json"), "").unwrap();
    cluster.start(moved).await;
    cluster.put(moved, "/a", "2").await;

    let again = cluster.copy(moved).await;
    cluster.stop(0).await;
    crate::reset(cluster.members[0].data(), None).unwrap();
    cluster.start_as(again, waiting(&["n0"])).await;
    cluster.start(0).await;
    eventually("it rejoins", async || *cluster.node(again).standing().borrow() == MembershipStatus::Superseded).await;
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_moves_over_a_link_with_a_long_round_trip() {
    let mut cluster = Cluster::of(2).await;
    let copy = cluster.copy(1).await;
    cluster.network.set_delay(Duration::from_millis(600));
    cluster.start_as(copy, HolderState::Active).await;
    cluster.end().await;
}
