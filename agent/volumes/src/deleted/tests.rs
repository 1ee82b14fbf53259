//! Every call of `Node::agent` is a restart: only the disk carries state.

use std::os::unix::fs::PermissionsExt;
use std::time::Instant;

use super::*;

struct Node(tempfile::TempDir);

impl Node {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn agent(&self) -> DeletedVolumes {
        DeletedVolumes::load(self.0.path())
    }

    fn base(&self) -> PathBuf {
        self.0.path().join("storage")
    }

    fn records(&self) -> PathBuf {
        self.0.path().join(RECORDS)
    }

    fn delete(&self, namespace: &str, bytes: usize) -> String {
        let folder = self.base().join("pvc-1");
        fs::create_dir_all(&folder).unwrap();
        fs::write(folder.join("file"), vec![1_u8; bytes]).unwrap();
        let agent = self.agent();
        let origin = Origin { namespace: namespace.to_owned(), ..Origin::default() };
        assert_eq!(agent.keep(&self.base(), &folder, origin.clone()).unwrap(), Fate::Kept);
        assert_eq!(agent.keep(&self.base(), &folder, origin).unwrap(), Fate::NoData, "a repeated request");
        agent.all().last().unwrap().id.clone()
    }

    fn run_until(&self, hours: u64) {
        self.agent().time.save_if_due(Duration::from_secs(hours * 3600));
        self.agent().maintain(false);
    }

    fn ids(&self) -> Vec<String> {
        self.agent().list().into_iter().map(|it| it.id).collect()
    }

    fn assert_clean(&self) {
        assert_eq!(fs::read_dir(self.base()).unwrap().count(), 0);
        assert!(self.agent().all().is_empty());
    }
}

#[test]
fn data_expires_after_a_day_of_running_whatever_the_date() {
    let node = Node::new();
    let id = node.delete("shop", 1);
    let mut entry = Entry::load(&node.records(), &id).unwrap();
    entry.record.deleted_at = 0;
    entry.save().unwrap();
    node.run_until(23);
    let later = node.delete("shop", 1);
    fs::write(node.records().join(running_time::FILE), "damaged").unwrap();
    node.run_until(0);
    assert_eq!(node.ids(), [id, later.clone()]);
    node.run_until(25);
    assert_eq!(node.ids(), [later]);
    node.run_until(48);
    node.assert_clean();
}

#[test]
fn nothing_purges_data_that_is_being_brought_back() {
    let node = Node::new();
    let id = node.delete("shop", 1);
    assert!(matches!(node.agent().forget(&id), Err(DeletedError::NotReturned(_))));
    let path = node.agent().bring_back(&id).unwrap();
    node.run_until(1000);
    assert!(Arc::new(node.agent()).items(&node.base(), false).is_empty());
    assert!(matches!(node.agent().purge_now(&id), Err(DeletedError::Returned(_))));
    assert!(node.agent().uninstall().is_empty());
    assert_eq!(node.agent().bring_back(&id).unwrap(), path);
    node.agent().forget(&id).unwrap();
    assert!(node.ids().is_empty());
    assert_eq!(fs::read(path.join("file")).unwrap(), [1]);
}

#[test]
fn an_interrupted_purge_is_finished_and_never_brought_back() {
    let node = Node::new();
    let id = node.delete("shop", 1);
    let mode = fs::Permissions::from_mode(0o600 | entry::PURGING);
    fs::set_permissions(node.records().join(format!("{id}.json")), mode).unwrap();
    assert!(node.ids().is_empty());
    assert!(matches!(node.agent().bring_back(&id), Err(DeletedError::Unknown(_))));
    node.run_until(0);
    node.assert_clean();
}

#[test]
fn a_record_whose_data_has_not_moved_leaves_the_volume_alone() {
    let node = Node::new();
    let id = node.delete("shop", 1);
    fs::rename(node.base().join(FOLDER).join(id), node.base().join("pvc-1")).unwrap();
    assert!(node.ids().is_empty());
    node.run_until(25);
    assert_eq!(node.agent().all().len(), 1, "its disk may be mounted later");
    node.run_until(200);
    assert!(node.agent().all().is_empty());
    assert!(node.base().join("pvc-1/file").exists());
}

#[tokio::test(start_paused = true)]
async fn a_shortage_purges_the_largest_namespace_first() {
    use coracle_common::room::{Goal, Need, reclaim};
    let node = Node::new();
    let small = node.delete("blog", 1);
    node.delete("ci", 1 << 20);
    let agent = Arc::new(node.agent());
    let mut items = agent.items(&node.base(), false);
    items.truncate(1);
    let need = Need { wanted: Amount::of_bytes(u64::MAX), reach: Kind::DeletedVolume, goal: Goal::Forced };
    reclaim(&node.base(), need, items).await;
    assert_eq!(node.ids(), [small]);
    assert_eq!(agent.take_early_purges().len(), 1);
    assert!(agent.take_early_purges().is_empty());
    assert!(node.agent().uninstall().is_empty());
    node.assert_clean();
}

#[test]
fn a_namespace_that_deletes_too_many_volumes_displaces_its_own() {
    let node = Node::new();
    let other = node.delete("blog", 1);
    let record = node.records().join(format!("{}.json", node.delete("ci", 1)));
    let delete_more = |ids: std::ops::Range<usize>| {
        for id in ids {
            fs::copy(&record, node.records().join(format!("{id}.json"))).unwrap();
            fs::create_dir(node.base().join(FOLDER).join(id.to_string())).unwrap();
        }
        node.run_until(0);
    };
    delete_more(0..1000);
    assert_eq!(node.ids().len(), 1002, "the claims of a large namespace all stay");
    delete_more(1000..KEPT_MAX);
    assert_eq!(node.ids().len(), KEPT_MAX);
    assert!(node.ids().contains(&other));
}

#[test]
fn only_its_own_maintenance_examines_a_shared_file_system() {
    let node = Node::new();
    let mut entry = Entry::load(&node.records(), &node.delete("shop", 1 << 16)).unwrap();
    entry.record.origin.is_shared = true;
    entry.save().unwrap();
    let agent = node.agent();
    agent.maintain(true);
    fs::remove_dir_all(node.base()).unwrap();
    agent.maintain(false);
    assert!(agent.list()[0].bytes > 0);
    agent.maintain(true);
    assert!(agent.list().is_empty());
}

#[test]
fn a_failing_purge_is_a_finding_until_it_succeeds() {
    let node = Node::new();
    let id = node.delete("shop", 1);
    let mode = fs::Permissions::from_mode(0o600 | entry::PURGING);
    fs::set_permissions(node.records().join(format!("{id}.json")), mode).unwrap();
    fs::remove_dir_all(node.base()).unwrap();
    fs::write(node.base(), "not a folder").unwrap();
    let agent = node.agent();
    agent.maintain(false);
    let what = agent.failing_purge().unwrap().what;
    assert!(what.contains("Not a directory"), "{what}");
    fs::remove_file(node.base()).unwrap();
    agent.maintain(false);
    assert_eq!(agent.failing_purge(), None);
}

#[test]
fn an_interrupted_undelete_is_a_finding_until_it_is_finished() {
    let node = Node::new();
    let id = node.delete("shop", 1);
    node.agent().bring_back(&id).unwrap();
    let agent = node.agent();
    let start = Instant::now();
    agent.maintain(false);
    assert_eq!(agent.unfinished_undelete(start), None);
    let later = Instant::now() + report::UNDELETE_TIMEOUT;
    assert!(agent.unfinished_undelete(later).unwrap().what.contains(&id));
    agent.forget(&id).unwrap();
    assert_eq!(agent.unfinished_undelete(later), None);
}
