//! A restore takes only backups that its namespace may read, and reports which one it has taken.

use serde_json::json;

use super::Scenario;
use super::neighbours::Site;
use super::world::claim;
use crate::catalog::{self, Backup};
use crate::record::{Choice, GRANTS, NAMESPACE, Phase, Source};
use crate::testing;
use crate::volume::Outcome;

fn restore() -> Scenario {
    Scenario::restore(Source::Backup(Choice::Newest), "n1")
}

#[tokio::test(start_paused = true)]
async fn a_recreated_namespace_needs_a_grant_for_the_backups_of_the_earlier_one() {
    for (grant, is_granted) in [("*", true), ("new", true), ("another", false)] {
        let Scenario { mut world, order, .. } = restore();
        world.store.merge("namespaces", "", "shop", &json!({"metadata": {"uid": "new"}}));
        world.store.merge("configmaps", NAMESPACE, GRANTS, &json!({"data": {"shop": grant}}));
        let status = Site::unscheduled(world).perform(&order).await;
        assert_eq!(status.results.iter().any(|line| line.contains("using backup")), is_granted, "{grant}");
        assert_eq!(status.phase != Phase::Failed, is_granted, "{grant}: {}", status.message);
    }
}

#[tokio::test(start_paused = true)]
async fn a_restore_reports_the_origin_of_its_backup_and_the_newer_one_that_it_passes_over() {
    let Scenario { mut world, order, .. } = restore();
    let newer = Backup { claim: claim("data"), ..testing::backup("01-02T00", Outcome::Incomplete) };
    world.snapshots.add(newer.time.to_string(), catalog::tags(&[newer], true), Vec::new());
    let results = Site::unscheduled(world).perform(&order).await.results;
    let origin = "from another claim of this name in this cluster";
    assert_eq!(results[0], format!("shop/data: using backup 00000000 of 2026-01-01T00:00:00Z, {origin}"));
    assert!(results[1].ends_with("restores that"), "{results:?}");
}
