//! `local` and `hostPath` volumes are restored in place, and unattended only into folders without files.

use coracle_interruptions::{Trial, interrupt_everywhere};
use coracle_volume_types::{DATA_SEEN, LEASE};
use serde_json::json;
use tokio::time::sleep;

use super::disk::{Lineage, in_base};
use super::neighbours::Site;
use super::world::{CLAIMS, World, claim};
use super::{READS, Scenario};
use crate::host::{NODE, SEEN_BY};
use crate::record::{Choice, Order, Phase, Source};
use crate::unclaimed::{UNCLAIMED, Unclaimed};
use crate::volume::WANTED;

const RECOVERY: Order = Order::Recover { is_new_machine: true, wait_seconds: 5, gives_up_nodes: false };

impl World {
    pub fn with_host_volumes(mut self) -> Self {
        for name in CLAIMS {
            let own = json!({"pv.kubernetes.io/provisioned-by": null, NODE: "n1", DATA_SEEN: "1", SEEN_BY: "1"});
            self.store.merge(
                "persistentvolumes",
                "",
                &format!("pvc-{name}"),
                &json!({"metadata": {"annotations": own}}),
            );
            let request = json!({"metadata": {"annotations": {WANTED: "true"}}});
            self.store.merge("persistentvolumeclaims", "shop", name, &request);
        }
        self
    }

    /// `n1` is a new machine with an empty disk for each volume.
    fn with_blank_disks(mut self) -> Self {
        self.store.remove("pods", "db");
        let disk = self.disk("n1");
        disk.has_mount_points = true;
        disk.mounted.clear();
        CLAIMS.iter().for_each(|name| disk.write(&in_base(name), None));
        self
    }

    fn lineages(&mut self) -> [Option<Lineage>; 2] {
        CLAIMS.map(|name| self.disk("n1").read(&in_base(name)).map(|data| data.lineage))
    }
}

#[test]
fn a_restore_of_a_hosts_folder_outlasts_every_interruption() {
    let scenario = Scenario::restore(Source::Backup(Choice::Newest), "n1");
    Scenario { world: scenario.world.with_host_volumes(), ..scenario }.interrupt_everywhere();
}

#[test]
fn the_recovery_of_empty_mount_points_outlasts_every_interruption() {
    #[tokio::main(flavor = "current_thread", start_paused = true)]
    async fn run(trial: Trial) {
        let mut world = World::running().with_host_volumes().with_blank_disks();
        world.trial = trial.clone();
        let site = Site::unscheduled(world);
        let status = site.perform(&RECOVERY).await;
        trial.require(status.phase == Phase::Succeeded, &format!("{status:?}"));
        sleep(LEASE + LEASE / 4).await;
        let mut world = site.0.lock();
        world.disk("n1").end_leases();
        trial.require(world.lineages() == [Some(Lineage::Earlier); 2], "a volume lacks its backup");
        trial.require(world.disk("n1").folders.len() == CLAIMS.len(), "a folder is left");
        trial.require(world.pod_node().is_some(), "the pod does not run");
    }
    interrupt_everywhere(&READS, run);
}

#[tokio::test(start_paused = true)]
async fn a_mount_point_keeps_its_files_and_a_hosts_folder_its_node() {
    let mut world = World::running().with_host_volumes();
    world.disk("n1").has_mount_points = true;
    let site = Site::unscheduled(world);
    assert_eq!(site.perform(&RECOVERY).await.phase, Phase::Succeeded);
    let moving = Order::Move { claims: vec![claim("data")], from: None, to: Some("n2".to_owned()), force: true };
    let restore = Scenario::restore(Source::Backup(Choice::Newest), "n1").order;
    for (order, cause) in [(restore, "cannot be set aside"), (moving, "stays on node n1")] {
        let message = site.perform(&order).await.message;
        assert!(message.contains(cause), "{message}");
    }
    assert_eq!(site.0.lock().lineages(), [Some(Lineage::Present); 2]);
}

#[tokio::test(start_paused = true)]
async fn a_blank_disk_is_not_backed_up() {
    let site = Site::unscheduled(World::running().with_host_volumes().with_blank_disks());
    let message = site.perform(&Order::Backup { claims: Vec::new(), may_init: false }).await.message;
    assert!(message.contains("lacks its data"), "{message}");
    assert_eq!(site.0.lock().snapshots.0.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn files_on_a_new_machine_are_reported_and_not_backed_up_until_a_restore() {
    let commands = |site: &Site| -> Vec<String> {
        let map = site.0.lock().store.get("configmaps", UNCLAIMED).cloned();
        let record = map.map(|map| Unclaimed::of(&serde_json::from_value(map).unwrap())).unwrap_or_default();
        record.groups().into_iter().map(|group| group.command).collect()
    };
    let backup = Order::Backup { claims: Vec::new(), may_init: false };
    for has_survived in [true, false] {
        let mut world = World::running().with_host_volumes();
        world.disk("n1").has_survived = has_survived;
        let site = Site::unscheduled(world);
        assert_eq!(site.perform(&RECOVERY).await.phase, Phase::Succeeded);
        if !has_survived {
            assert_eq!(commands(&site), ["coracle volume restore shop/data shop/journal"]);
            let message = site.perform(&backup).await.message;
            assert!(message.contains("coracle volume dismiss"), "{message}");
            assert_eq!(site.0.lock().snapshots.0.len(), 1);
            let restore = Scenario::restore(Source::Backup(Choice::Newest), "n1").order;
            let grace = site.reaches(|world| world.store.get("pods", "db").is_some_and(is_ending));
            let end = async {
                assert!(grace.await);
                site.0.lock().end_grace_period();
            };
            let (status, ()) = tokio::join!(site.perform(&restore), end);
            assert_eq!(status.phase, Phase::Succeeded, "{status:?}");
            assert_eq!(site.0.lock().volume("data").status().outcome, None);
        }
        assert_eq!(commands(&site), [""; 0]);
    }
}

#[tokio::test(start_paused = true)]
async fn files_on_a_machine_that_was_replaced_without_a_recovery_are_backed_up_only_after_a_dismissal() {
    let site = Site::unscheduled(World::running().with_host_volumes());
    let backup = Order::Backup { claims: Vec::new(), may_init: false };
    let message = site.perform(&backup).await.message;
    assert!(message.contains("coracle volume dismiss"), "{message}");
    assert_eq!(site.0.lock().snapshots.0.len(), 1);
    site.0.lock().store.remove("configmaps", UNCLAIMED);
    let status = site.perform(&backup).await;
    assert_eq!(status.phase, Phase::Succeeded, "{status:?}");
}

fn is_ending(pod: &serde_json::Value) -> bool {
    pod["metadata"]["deletionTimestamp"].is_string()
}

#[tokio::test(start_paused = true)]
async fn a_release_forgets_only_the_copies_on_a_deleted_node() {
    for (node, left) in [("n1", 0), ("n2", 1)] {
        let mut world = World::running().with_host_volumes().with_former_copies(node);
        world.store.remove("nodes", "n1");
        let site = Site::unscheduled(world);
        let status = site.perform(&Order::Release { claims: vec![claim("data")], only: None }).await;
        assert_eq!(status.phase == Phase::Succeeded, left == 0, "{status:?}");
        assert_eq!(site.0.lock().volume("data").former_copies().len(), left);
    }
}
