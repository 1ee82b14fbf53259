//! Each file of a member is damaged in turn. It starts with exactly its state, or not at all.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::cluster::eventually;
use super::put;
use crate::state_hash::Outcome;
use crate::{Node, Options, StartError, restore, salvage};

/// The new content of a file; none deletes it.
type Damage = fn(&[u8]) -> Option<Vec<u8>>;

const DAMAGES: [(&str, Damage); 6] = [
    ("emptied", |_| Some(Vec::new())),
    ("deleted", |_| None),
    ("zeroed", |bytes| Some(vec![0; bytes.len()])),
    ("halved", |bytes| Some(bytes[..used(bytes) / 2].to_vec())),
    ("shortened", |bytes| Some(bytes[..used(bytes).saturating_sub(1)].to_vec())),
    ("half zeroed", |bytes| Some([&bytes[..used(bytes) / 2], &vec![0; bytes.len() - used(bytes) / 2]].concat())),
];

fn used(bytes: &[u8]) -> usize {
    bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1)
}

fn files(path: &Path) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(path) else { return vec![path.to_owned()] };
    entries.flat_map(|entry| files(&entry.unwrap().path())).collect()
}

async fn start(dir: &Path) -> Result<Node, StartError> {
    Node::start_on(Options { segment_size: 32 << 10, ..Options::new(dir) }, Arc::new(|_| Ok(()))).await
}

async fn fingerprint(node: Node) -> (u64, Option<u64>, Outcome) {
    let found = (node.id(), node.cluster(), node.compare_states().await.unwrap().members.remove(0).outcome);
    node.shutdown().await;
    found
}

#[tokio::test(flavor = "multi_thread")]
async fn no_damaged_file_loses_a_write_silently() {
    let original = tempfile::tempdir().unwrap();
    let node = start(original.path()).await.unwrap();
    for n in 0..150 {
        let value: String = (0..100).map(|_| hex::encode(rand::random::<[u8; 8]>())).collect();
        node.txn(put(&format!("/{n}"), &value)).await.unwrap();
        if n == 50 {
            node.trigger_snapshot().await.unwrap();
            eventually("the log is purged", async || node.log_start().await > 0).await;
        }
    }
    let (expected, all) = (fingerprint(node).await, files(original.path()));
    for (victim, (how, damage)) in all.iter().flat_map(|file| DAMAGES.map(|damage| (file, damage))) {
        let is_log = victim.extension().is_some_and(|extension| extension == "wal");
        // Without a view, zeros at the end of the log cannot be told from space that was never written.
        for has_view in [true, false].into_iter().filter(|has_view| *has_view || is_log && how != "half zeroed") {
            let (dir, case) = (tempfile::tempdir().unwrap(), format!("{} {how}, view: {has_view}", victim.display()));
            for file in all.iter().filter(|file| has_view || !file.ends_with("view.json")) {
                let (to, bytes) = (dir.path().join(file.strip_prefix(&original).unwrap()), fs::read(file).unwrap());
                fs::create_dir_all(to.parent().unwrap()).unwrap();
                if let Some(bytes) = if file == victim { damage(&bytes) } else { Some(bytes) } {
                    fs::write(to, bytes).unwrap();
                }
            }
            match start(dir.path()).await {
                Ok(node) => assert_eq!(fingerprint(node).await, expected, "{case}"),
                Err(error) => {
                    assert!(is_log && error.damage().is_some(), "{case}: {error:?}");
                    let restored =
                        salvage(dir.path()).unwrap().map(|file| restore(dir.path(), &file, None).unwrap().keys);
                    assert_eq!(restored, has_view.then_some(150), "{case}");
                }
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_salvaged_state_outlasts_the_restore_of_an_older_snapshot() {
    let root = tempfile::tempdir().unwrap();
    let (dir, older) = (root.path().join("db"), root.path().join("older"));
    for key in ["/saved", "/last"] {
        let node = start(&dir).await.unwrap();
        node.txn(put(key, "value")).await.unwrap();
        node.shutdown().await;
        if key == "/saved" {
            crate::offline::export(&dir, &older).unwrap();
        }
    }
    fs::remove_dir_all(dir.join("wal")).unwrap();
    let salvaged = salvage(&dir).unwrap().unwrap();
    assert_eq!(restore(&dir, &older, None).unwrap().keys, 1);
    start(&dir).await.unwrap().shutdown().await;
    assert_eq!(restore(&dir, &salvaged, None).unwrap().keys, 2);
}
