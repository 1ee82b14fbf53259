//! The backups that a restored snapshot lacks are listed until they are restored.

use coracle_interruptions::{Trial, interrupt_everywhere};
use coracle_volume_types::DATA_SEEN;
use jiff::Timestamp;
use serde_json::json;

use super::neighbours::Site;
use super::world::{CLAIMS, World};
use super::{READS, Scenario};
use crate::record::{Choice, NAMESPACE, Phase, Source};
use crate::unclaimed::{UNCLAIMED, Unclaimed};

fn record(world: &World) -> Option<Unclaimed> {
    world.store.get("configmaps", UNCLAIMED).map(|map| Unclaimed::of(&serde_json::from_value(map.clone()).unwrap()))
}

#[test]
fn the_search_and_the_restore_of_its_result_outlast_every_interruption() {
    #[tokio::main(flavor = "current_thread", start_paused = true)]
    async fn run(trial: Trial) {
        let Scenario { mut world, order, .. } = Scenario::restore(Source::Backup(Choice::Newest), "n1");
        let due = Unclaimed { since: Some(Timestamp::UNIX_EPOCH), ..Unclaimed::default() };
        world.store.merge("configmaps", NAMESPACE, UNCLAIMED, &json!({"data": due.data()}));
        // The restore then need not wait for a pod.
        world.store.remove("pods", "db");
        world.disk("n1").has_mount_points = true;
        world.disk("n1").mounted.clear();
        world.disk("n1").write(&super::disk::in_base(CLAIMS[0]), None);
        world.trial = trial.clone();
        let site = Site::unscheduled(world);
        let is_listed =
            |world: &World| record(world).is_some_and(|it| it.since.is_none() && it.entries.len() == CLAIMS.len());
        trial.require(site.reaches(is_listed).await, "the search has not listed the backups");
        let status = site.perform(&order).await;
        trial.require(status.phase == Phase::Succeeded, &status.message);
        trial.require(record(&site.0.lock()).is_none(), "a restored backup is still listed");
    }
    interrupt_everywhere(&READS, run);
}

#[tokio::test(start_paused = true)]
async fn the_backup_of_a_hosts_folder_is_listed_if_the_snapshot_knows_none() {
    let mut world = World::running().with_host_volumes();
    for tag in &mut world.snapshots.0[0].tags {
        *tag = tag.replace("earlier-", "");
    }
    let unseen = json!({"metadata": {"annotations": {DATA_SEEN: null}}});
    world.store.merge("persistentvolumes", "", &format!("pvc-{}", CLAIMS[0]), &unseen);
    let due = Unclaimed { since: Some(Timestamp::UNIX_EPOCH), ..Unclaimed::default() };
    world.store.merge("configmaps", NAMESPACE, UNCLAIMED, &json!({"data": due.data()}));
    let site = Site::unscheduled(world);
    assert!(site.reaches(|world| record(world).is_none_or(|it| it.since.is_none())).await);
    let entries = record(&site.0.lock()).unwrap_or_default().entries;
    assert_eq!(entries.iter().map(|entry| entry.claim.name.as_str()).collect::<Vec<_>>(), [CLAIMS[0]]);
}
