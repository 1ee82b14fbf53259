//! Stories about snapshots that are restored, survivors that are made a cluster again, and members that start over.

use std::time::Duration;

use coracle_store::{StoreError, WatchRequest};

use super::cluster::{Cluster, eventually, put, small, value};
use crate::{MembershipStatus, Node, OfflineError, Options, StartError, WalError, forget, member_id, reset, restore};

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_is_restored_on_one_member_and_the_others_start_over() {
    let mut cluster = Cluster::of(3).await;
    cluster.put(0, "/a", "saved").await;
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("saved.snap");
    let info = cluster.node(1).save_snapshot(&file).await.unwrap();
    assert_eq!(info.bytes, std::fs::metadata(&file).unwrap().len());
    cluster.put(0, "/a", "later").await;
    let old = cluster.node(0).store().revision();
    let in_use = restore(cluster.members[0].data(), &file, None).unwrap_err();
    assert!(matches!(in_use, OfflineError::InUse(_)), "{in_use}");
    for at in 0..3 {
        cluster.stop(at).await;
    }
    let restored = restore(cluster.members[0].data(), &file, None).unwrap();
    assert_eq!(restored.id, cluster.id(0), "the identity stays");
    assert!(restored.revision > old + 1_000_000);
    for at in 0..3 {
        cluster.start(at).await;
    }
    assert_eq!(cluster.get(0, "/a").await.as_deref(), Some("saved"));
    assert_eq!(cluster.node(0).store().revision(), restored.revision);
    let past = WatchRequest { start: "/".into(), end: "0".into(), from_revision: Some(old) };
    assert!(matches!(cluster.node(0).store().watch(past).err(), Some(StoreError::Compacted { .. })));
    cluster.put(0, "/a", "new").await;
    assert_eq!(cluster.node(0).store().revision(), restored.revision + 1);
    // The others still have a majority of the old cluster, and must not go on with it.
    for at in 1..3 {
        let mut standing = cluster.node(at).standing();
        let notified = standing.wait_for(|standing| *standing == MembershipStatus::Superseded);
        tokio::time::timeout(Duration::from_secs(60), notified).await.expect("it was not notified").unwrap();
        cluster.stop(at).await;
        forget(cluster.members[at].data()).unwrap();
        cluster.members[at].join = true;
        cluster.start(at).await;
        cluster.node(0).add_member(cluster.members[at].peer()).await.unwrap();
        cluster.voter(at).await;
    }
    cluster.agree("/a", "new").await;
    assert_eq!(cluster.node(0).members().len(), 3);
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_is_all_that_a_fresh_machine_needs() {
    let cluster = Cluster::of(1).await;
    cluster.put(0, "/a", "1").await;
    let dir = tempfile::tempdir().unwrap();
    let (file, fresh) = (dir.path().join("saved.snap"), dir.path().join("db"));
    cluster.node(0).save_snapshot(&file).await.unwrap();
    cluster.end().await;
    restore(&fresh, &file, None).unwrap();
    let node = Node::start(Options { data_dir: fresh.clone(), name: "new".to_owned(), ..small() }).await.unwrap();
    assert_eq!(value(&node, "/a").as_deref(), Some("1"));
    eventually("it knows its name", async || node.members()[0].name == "new").await;
    node.shutdown().await;
    let node = Node::start(Options { data_dir: fresh, ..small() }).await.unwrap();
    assert_eq!(value(&node, "/a").as_deref(), Some("1"));
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_replaced_state_is_kept_after_a_kill_and_after_damage() {
    let mut cluster = Cluster::of(1).await;
    let (dir, data) = (tempfile::tempdir().unwrap(), cluster.members[0].data().to_path_buf());
    let file = dir.path().join("saved.snap");
    cluster.node(0).save_snapshot(&file).await.unwrap();
    cluster.put(0, "/a", "later").await;
    cluster.kill(0).await;
    let kept = restore(&data, &file, None).unwrap().kept.unwrap();
    for _ in 0..6 {
        restore(&data, &file, None).unwrap();
    }
    assert_eq!(crate::aside::list(&data).len(), 5);

    std::fs::write(data.join("wal/evidence"), "x").unwrap();
    let snapshot = std::fs::read_dir(data.join("snapshot")).unwrap().next().unwrap().unwrap().path();
    std::fs::write(snapshot, "").unwrap();
    assert!(restore(&data, &kept, None).unwrap().kept.unwrap().join("wal/evidence").exists());
    cluster.start(0).await;
    assert_eq!(value(cluster.node(0), "/a").as_deref(), Some("later"));

    cluster.stop(0).await;
    let copies = crate::aside::list(&data);
    std::fs::write(data.join("unfinished"), "setting the state aside").unwrap();
    crate::resume(&data).unwrap();
    assert_eq!(crate::aside::list(&data), copies, "a half-removed state displaces no copy");
    assert!(!data.join("wal").exists() && member_id(&data).unwrap() != cluster.id(0));
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_restore_does_not_turn_the_revision_back() {
    let mut cluster = Cluster::of(1).await;
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("saved.snap");
    cluster.node(0).save_snapshot(&file).await.unwrap();
    for _ in 0..2 {
        cluster.put(0, "/a", "later").await;
        let before = cluster.node(0).store().revision();
        cluster.stop(0).await;
        assert!(restore(cluster.members[0].data(), &file, None).unwrap().revision > before + 1_000_000);
        cluster.start(0).await;
    }
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_snapshot_is_not_restored_and_harms_nothing() {
    let mut cluster = Cluster::of(1).await;
    cluster.put(0, "/a", "1").await;
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("saved.snap");
    cluster.node(0).save_snapshot(&file).await.unwrap();
    cluster.stop(0).await;
    let mut bytes = std::fs::read(&file).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(&file, bytes).unwrap();
    let error = restore(cluster.members[0].data(), &file, None).unwrap_err();
    assert!(error.to_string().contains("can't be restored"), "{error}");
    cluster.start(0).await;
    assert_eq!(value(cluster.node(0), "/a").as_deref(), Some("1"));
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_survivor_becomes_a_cluster_with_everything_acknowledged() {
    let mut cluster = Cluster::of(3).await;
    for n in 0..50 {
        cluster.put(n % 3, &format!("/k/{n}"), "x").await;
    }
    cluster.agree("/k/49", "x").await;
    let in_use = reset(cluster.members[2].data(), None).unwrap_err();
    assert!(matches!(in_use, OfflineError::InUse(_)), "{in_use}");
    let seen = cluster.node(2).store().revision();
    for at in 0..3 {
        cluster.kill(at).await;
    }
    assert_eq!(reset(cluster.members[2].data(), None).unwrap(), cluster.id(2));
    assert!(matches!(reset(cluster.members[2].data(), None), Err(OfflineError::Alone)));
    cluster.start(2).await;
    for n in 0..50 {
        assert_eq!(value(cluster.node(2), &format!("/k/{n}")).as_deref(), Some("x"));
    }
    cluster.put(2, "/k/0", "y").await;
    let lost = WatchRequest { start: "/".into(), end: "0".into(), from_revision: Some(seen + 100) };
    assert!(matches!(cluster.node(2).store().watch(lost), Err(StoreError::Compacted { .. })));
    // One that comes back belongs to the past.
    cluster.start(1).await;
    let mut standing = cluster.node(1).standing();
    let notified = standing.wait_for(|standing| *standing == MembershipStatus::Superseded);
    tokio::time::timeout(Duration::from_secs(60), notified).await.expect("it was not notified").unwrap();
    assert!(cluster.node(1).txn(put("/k/0", "z")).await.is_err());
    assert_eq!(cluster.get(2, "/k/0").await.as_deref(), Some("y"));
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_founder_rejoins_after_a_reset_without_seeing_its_old_membership() {
    let mut cluster = Cluster::of(2).await;
    cluster.put(0, "/a", "1").await;
    cluster.agree("/a", "1").await;
    cluster.kill(0).await;
    cluster.stop(1).await;
    let data = cluster.members[1].data().to_path_buf();
    reset(&data, None).unwrap();
    std::fs::write(data.join("unfinished"), "a reset").unwrap();
    reset(&data, None).expect("an interrupted reset can be repeated");
    let applied = crate::snapshot::newest(&data.join("snapshot")).unwrap().unwrap().applied;
    assert_eq!(applied.membership.voter_ids().collect::<Vec<_>>(), [cluster.id(1)]);
    assert_eq!(crate::offline::open_log(&data).unwrap().purged(), applied.last);

    forget(cluster.members[0].data()).unwrap();
    cluster.members[0].join = true;
    cluster.start(1).await;
    cluster.start(0).await;
    cluster.node(0).learn_address(cluster.id(1), &cluster.members[1].peer().address);
    let mut standing = cluster.node(0).standing();
    let changed = standing.wait_for(|standing| *standing != MembershipStatus::Member);
    assert!(tokio::time::timeout(Duration::from_secs(3), changed).await.is_err(), "waiting to be added is no removal");
    cluster.node(1).add_member(cluster.members[0].peer()).await.unwrap();
    cluster.voter(0).await;
    cluster.agree("/a", "1").await;
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reset_is_refused_where_it_would_be_wrong() {
    let dir = tempfile::tempdir().unwrap();
    assert!(matches!(reset(dir.path(), None), Err(OfflineError::NoData(_))));
    let mut cluster = Cluster::of(2).await;
    cluster.isolate(1);
    let learner = cluster.new_member(true);
    cluster.network.heal();
    cluster.start(learner).await;
    let removed = 1;
    cluster.node(0).add_member(cluster.members[learner].peer()).await.unwrap();
    cluster.voter(learner).await;
    let leader = cluster.leader().await;
    let keeper = if leader == removed { 0 } else { leader };
    let gone = cluster.id(removed);
    cluster.node(keeper).remove_member(gone).await.unwrap();
    cluster.kill(removed).await;
    // Whether it learnt of its removal or not, it doesn't become a second cluster by itself; a member that never had
    // any data doesn't either.
    if let Ok(id) = reset(cluster.members[removed].data(), None) {
        assert_eq!(id, gone);
    }
    let empty = cluster.new_member(true);
    assert!(matches!(reset(cluster.members[empty].data(), None), Err(OfflineError::NoData(_))));
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_was_cut_off_must_be_done_again() {
    let mut cluster = Cluster::of(1).await;
    cluster.put(0, "/a", "1").await;
    cluster.stop(0).await;
    let data = cluster.members[0].data().to_path_buf();
    std::fs::write(data.join("unfinished"), "a restore").unwrap();
    let error = Node::start(Options { data_dir: data.clone(), ..small() }).await.unwrap_err();
    assert!(matches!(error, StartError::Unfinished { .. }) && error.to_string().contains("a restore"), "{error}");
    forget(&data).unwrap();
    cluster.start(0).await;
    assert_eq!(value(cluster.node(0), "/a"), None);
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_without_its_log_does_not_start_and_takes_its_place_again_as_a_new_one() {
    let mut cluster = Cluster::of(3).await;
    cluster.put(0, "/a", "1").await;
    let lost = cluster.follower().await;
    cluster.stop(lost).await;
    let data = cluster.members[lost].data().to_path_buf();
    std::fs::remove_dir_all(data.join("wal")).unwrap();
    let start = || Node::start(Options { data_dir: data.clone(), join: true, ..small() });
    let error = start().await.unwrap_err();
    assert!(matches!(error, StartError::Wal(WalError::Gone { .. })), "{error}");
    assert!(matches!(reset(&data, None).unwrap_err(), OfflineError::NoData(_)));
    // Nor an empty one.
    std::fs::create_dir(data.join("wal")).unwrap();
    let error = start().await.unwrap_err();
    assert!(matches!(error, StartError::Wal(WalError::Gone { .. })), "{error}");
    assert!(matches!(reset(&data, None).unwrap_err(), OfflineError::Wal(WalError::Gone { .. })));
    // What the message advises.
    let old = cluster.id(lost);
    std::fs::remove_dir_all(&data).unwrap();
    cluster.members[lost].id = member_id(&data).unwrap();
    cluster.members[lost].join = true;
    cluster.start(lost).await;
    assert_ne!(cluster.id(lost), old);
    let asker = cluster.leader().await;
    cluster.node(asker).add_member(cluster.members[lost].peer()).await.unwrap();
    cluster.voter(lost).await;
    cluster.agree("/a", "1").await;
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reset_repairs_a_snapshot_that_is_missing_or_older_than_the_log() {
    for has_older in [false, true] {
        let mut cluster = Cluster::with(2, Options { segment_size: 32 << 10, log_kept: 0, ..Options::new("") }).await;
        let dir = crate::node::start::snapshot_dir(cluster.members[0].data());
        let mut files = Vec::new();
        for key in ["/older", "/newer"] {
            let covered = files.last().map_or(0, |(_, _, index)| *index);
            eventually("the log is purged beyond the last snapshot", async || {
                let noise: String = (0..1000).map(|_| hex::encode(rand::random::<[u8; 8]>())).collect();
                cluster.put(0, key, &noise).await;
                cluster.node(0).trigger_snapshot().await.unwrap();
                cluster.node(0).log_start().await > covered + 1
            })
            .await;
            cluster.stop(0).await;
            let file = crate::snapshot::newest(&dir).unwrap().unwrap();
            files.push((std::fs::read(&file.path).unwrap(), file.path, file.applied.last.unwrap().index));
            cluster.start(0).await;
        }
        cluster.stop(0).await;
        std::fs::read_dir(&dir).unwrap().for_each(|file| std::fs::remove_file(file.unwrap().path()).unwrap());
        if has_older {
            std::fs::write(&files[0].1, &files[0].0).unwrap();
        }
        reset(cluster.members[0].data(), None).unwrap();
        cluster.start(0).await;
        assert!(["/older", "/newer"].iter().all(|key| value(cluster.node(0), key).is_some()));
        cluster.end().await;
    }
}
