//! Whatever one namespace or node does, the backups of others continue, and cost the same.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::client::Resource;
use coracle_apimachinery::metrics::Text;
use coracle_apimachinery::reading::Item;
use coracle_interruptions::{Trial, interrupt_everywhere};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::world::{CLAIMS, World, claim};
use super::{POLL_INTERVAL, READS, Scenario, leader};
use crate::catalog::CONSISTENT;
use crate::inventory::{self, ReadyNodes, Visitor};
use crate::job::JOB_LABEL;
use crate::problems::Snapshot;
use crate::record::{Choice, Claim, Maintenance, NAMESPACE, Order, Phase, STATUS, Source, Status};
use crate::settings::Settings;
use crate::testing::{self, DECODED};
use crate::usage::LIMITS;
use crate::volume::Outcome;

const ENDLESS_HOOK: &str = r#""stage":{"namespace":"first""#;
const ENDLESS_UPLOAD: &str = "--host=first";

pub struct Site(pub Arc<Mutex<World>>);

impl World {
    /// Adds claims with volumes on `n1`, each with its pod.
    fn with_claims(mut self, namespace: &str, count: usize) -> Self {
        self.store.merge("namespaces", "", namespace, &json!({}));
        for name in (0..count).map(|number| format!("{namespace}-{number:03}")) {
            let mut volume = testing::volume(&name, &json!({}), &json!({}));
            volume.request.metadata.namespace = Some(namespace.to_owned());
            self.store.merge("persistentvolumeclaims", namespace, &name, &json!(volume.request));
            let mut object = json!(volume.object);
            object["spec"]["claimRef"] = json!({"namespace": namespace, "name": name, "uid": name});
            self.store.merge("persistentvolumes", "", volume.name(), &object);
            self.store.merge("pods", namespace, &name, &pod_of(&name));
        }
        self
    }
}

impl Site {
    fn scheduled(world: World) -> Self {
        Self::start(world, testing::settings())
    }

    pub fn unscheduled(world: World) -> Self {
        Self::start(world, Settings { schedule: None, ..testing::settings() })
    }

    fn start(world: World, settings: Settings) -> Self {
        let trial = world.trial.clone();
        let world = Arc::new(Mutex::new(world));
        tokio::spawn(leader::lead(trial, world.clone(), settings));
        Self(world)
    }

    /// Returns the status at its end, or after a minute.
    pub async fn perform(&self, order: &Order) -> Status {
        let name = format!("{}-x{}", order.kind(), self.0.lock().requests);
        self.0.lock().store.merge("configmaps", NAMESPACE, &name, &order.config_map(Some(&name)));
        let status = |world: &World| -> Status {
            let text = world.store.get("configmaps", &name).unwrap()["data"][STATUS].as_str();
            serde_json::from_str(text.unwrap_or("{}")).unwrap()
        };
        self.reaches(|world| status(world).finished.is_some()).await;
        status(&self.0.lock())
    }

    pub async fn reaches(&self, condition: impl Fn(&World) -> bool) -> bool {
        for _ in 0..300 {
            sleep(POLL_INTERVAL).await;
            if condition(&self.0.lock()) {
                return true;
            }
        }
        false
    }

    async fn backs_up(&self, name: &str) -> bool {
        self.reaches(|world| world.volume(name).status().outcome == Some(Outcome::Consistent)).await
    }

    /// The requests, their bytes, and the bytes that were decoded from caches, since the last call.
    fn take_cost(&self) -> [usize; 3] {
        let mut world = self.0.lock();
        [std::mem::take(&mut world.requests), std::mem::take(&mut world.bytes), DECODED.take()]
    }
}

fn pod_of(claim: &str) -> Value {
    json!({"spec": {"containers": [], "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": claim}}]}})
}

fn backup() -> Order {
    Order::Backup { claims: vec![claim("data")], may_init: false }
}

fn backup_in(namespace: &str) -> Order {
    let claim = Claim { namespace: namespace.to_owned(), name: format!("{namespace}-000") };
    Order::Backup { claims: vec![claim], may_init: false }
}

fn stalled(text: &'static str) -> World {
    let mut world = World::running().with_claims("first", 10);
    world.stalled = Some(text);
    world
}

/// The margin allows for longer names and revisions.
fn assert_at_most(factor: usize, [small, large]: [[usize; 3]; 2]) {
    println!("{small:?} and {large:?}");
    for (small, large) in small.into_iter().zip(large) {
        assert!(small > 0);
        assert!(large * 100 <= small * factor * 105, "{large} is more than {factor} times {small}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_partial_copy_counts_only_if_its_mounts_were_unchanged_and_restic_has_read_them() {
    for (verdict, length, wanted) in [(true, 0, &[true][..]), (false, 0, &[false, true]), (true, 1, &[false, true])] {
        let mut world = World::running();
        world.disk("n1").verdict = Some(verdict);
        world.disk("n1").length = length;
        let site = Site::unscheduled(world);
        assert_eq!(site.perform(&backup()).await.phase, Phase::Succeeded);
        let earlier = site.0.lock().snapshots.0.len();
        assert_eq!(site.perform(&backup()).await.phase, Phase::Succeeded);
        let world = site.0.lock();
        let made = &world.snapshots.0[earlier..];
        let tagged: Vec<bool> = made.iter().map(|snapshot| snapshot.tags.iter().any(|tag| tag == CONSISTENT)).collect();
        assert_eq!(tagged, wanted);
        assert_eq!(world.volume("data").status().parent.is_some(), made.len() == 1);
    }
}

#[tokio::test(start_paused = true)]
async fn an_endless_hook_or_upload_holds_only_its_own_namespace() {
    for text in [ENDLESS_HOOK, ENDLESS_UPLOAD] {
        let site = Site::scheduled(stalled(text));
        assert!(site.backs_up("data").await, "the schedule waits for {text}");
        assert_eq!(site.perform(&backup()).await.phase, Phase::Succeeded, "a command waits for {text}");
        assert_eq!(site.0.lock().volume("first-000").status().outcome, None);

        let site = Site::unscheduled(stalled(text));
        assert_eq!(site.perform(&Order::Backup { claims: Vec::new(), may_init: false }).await.phase, Phase::Running);
        assert!(site.backs_up("data").await, "the backup of all claims waits for {text}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_check_waits_only_for_uploads_and_backups_pass_it_meanwhile() {
    for (text, phase) in [(ENDLESS_HOOK, Phase::Succeeded), (ENDLESS_UPLOAD, Phase::Running)] {
        let site = Site::scheduled(stalled(text));
        assert!(site.backs_up("data").await);
        let check = Order::Maintain(Maintenance { must_check: true, ..Maintenance::default() });
        assert_eq!(site.perform(&check).await.phase, phase);
        assert_eq!(site.perform(&backup()).await.phase, Phase::Succeeded);
    }
}

#[tokio::test(start_paused = true)]
async fn a_backup_that_waits_for_a_check_or_for_its_turn_leaves_its_claims_to_other_commands() {
    let check = Order::Maintain(Maintenance { must_check: true, ..Maintenance::default() });
    for (text, obstacles) in [(r#"["check""#, vec![check]), ("--host=huge", ["huge1", "huge2"].map(backup_in).into())] {
        let mut world = World::running().with_claims("huge1", 1).with_claims("huge2", 1);
        world.disk("n1").unchanged_bytes = 1 << 30;
        let site = Site::unscheduled(world);
        assert_eq!(site.perform(&backup()).await.phase, Phase::Succeeded);
        site.0.lock().stalled = Some(text);
        for order in obstacles.iter().chain([&backup()]) {
            assert_eq!(site.perform(order).await.phase, Phase::Running);
        }
        let status = site.perform(&Order::Release { claims: vec![claim("data")], only: None }).await;
        assert_eq!(status.phase, Phase::Succeeded, "{text}: {}", status.message);
    }
}

#[tokio::test(start_paused = true)]
async fn the_hooks_of_two_namespaces_do_not_keep_the_turns_for_large_backups() {
    let mut world = World::running();
    for namespace in ["first", "second"] {
        world = world.with_claims(namespace, 1);
        let annotations = json!({"pre.hook.backup.velero.io/command": "endless"});
        let pod = json!({"metadata": {"annotations": annotations}, "spec": {"nodeName": "n1"}, "status": {"phase": "Running"}});
        world.store.merge("pods", namespace, &format!("{namespace}-000"), &pod);
    }
    world.stalled = Some("endless");
    world.disk("n1").unchanged_bytes = 1 << 30;
    let site = Site::unscheduled(world);
    for namespace in ["first", "second"] {
        assert!(timeout(Duration::from_secs(5), site.perform(&backup_in(namespace))).await.is_err());
    }
    assert_eq!(site.perform(&backup()).await.phase, Phase::Running);
    sleep(Duration::from_secs(120)).await;
    assert!(site.backs_up("data").await);
    assert_eq!(site.0.lock().volume("first-000").status().outcome, None);
}

#[tokio::test(start_paused = true)]
async fn backups_that_meet_the_same_stale_lock_remove_it_once() {
    let mut world = World::running().with_claims("other", 1);
    world.has_stale_lock = true;
    let site = Site::unscheduled(world);
    assert_eq!(site.perform(&Order::Backup { claims: Vec::new(), may_init: false }).await.phase, Phase::Succeeded);
    assert_eq!(site.0.lock().unlocks, 1);
}

#[tokio::test(start_paused = true)]
async fn another_backup_takes_over_a_removal_of_locks_that_does_not_end() {
    let mut world = stalled(r#"["unlock""#);
    world.has_stale_lock = true;
    let site = Site::unscheduled(world);
    assert_eq!(site.perform(&backup_in("first")).await.phase, Phase::Running);
    site.0.lock().stalled = None;
    assert_eq!(site.perform(&backup()).await.phase, Phase::Running);
    sleep(Duration::from_secs(180)).await;
    assert!(site.backs_up("data").await);
    assert!(site.0.lock().store.all("jobs").is_empty());
}

#[tokio::test(start_paused = true)]
async fn the_limit_for_other_namespaces_does_not_follow_their_volumes() {
    let mut world = World::running().with_claims("first", 1);
    let limits = json!({"data": {"_others.backups": "4Mi", "shop.backups": "1Gi"}});
    world.store.merge("configmaps", "kube-system", LIMITS, &limits);
    world.disk("n1").unchanged_bytes = 1 << 40;
    let site = Site::unscheduled(world);
    for phase in [Phase::Succeeded, Phase::Failed] {
        assert_eq!(site.perform(&backup_in("first")).await.phase, phase);
        assert_eq!(site.perform(&backup()).await.phase, Phase::Succeeded);
    }
}

#[tokio::test(start_paused = true)]
async fn a_mirror_pod_is_not_taken_for_restic() {
    let mut world = World::running();
    let metadata = json!({"labels": {JOB_LABEL: "x"}, "annotations": {"kubernetes.io/config.mirror": "x"}});
    world.store.merge("pods", NAMESPACE, "m-n2", &json!({"metadata": metadata, "spec": {"nodeName": "n2"}}));
    let site = Site::unscheduled(world);
    assert_eq!(site.perform(&backup()).await.phase, Phase::Succeeded);
    assert!(site.0.lock().store.get("pods", "m-n2").is_some());
}

#[tokio::test(start_paused = true)]
async fn an_unreadable_pod_prevents_the_restore_of_its_claim_and_nothing_of_others() {
    let mut world = World::running().with_claims("other", 1);
    let mut pod = pod_of("data");
    pod["spec"]["priority"] = json!("no number");
    world.store.merge("pods", "shop", "odd", &pod);
    let site = Site::scheduled(world);
    assert!(site.backs_up("other-000").await);
    let status = site.perform(&Scenario::restore(Source::Backup(Choice::Newest), "n1").order).await;
    assert!(status.message.contains("pods shop/odd cannot be read"), "{}", status.message);
    assert_eq!(site.0.lock().volume("data").switched_by(), None);
}

#[tokio::test(start_paused = true)]
async fn a_namespace_at_its_limit_keeps_its_backups_and_continues_after_a_raise_or_a_pruning() {
    let site = Site::unscheduled(World::running());
    let set = |limit: &str| {
        site.0.lock().store.merge("configmaps", "kube-system", LIMITS, &json!({"data": {"shop.backups": limit}}));
    };
    // The volumes are larger than this, but their backup is not.
    set("4Mi");
    assert_eq!(site.perform(&backup()).await.phase, Phase::Succeeded);
    let message = site.perform(&backup()).await.message;
    assert!(message.contains("would take 6 MiB, but may take 4 MiB; to raise"), "{message}");
    assert_eq!(site.0.lock().snapshots.0.len(), 2);
    set("6Mi");
    assert_eq!(site.perform(&backup()).await.phase, Phase::Succeeded);
    assert_eq!(site.perform(&backup()).await.phase, Phase::Failed);
    site.perform(&Order::Maintain(Maintenance::default())).await;
    assert_eq!(site.perform(&backup()).await.phase, Phase::Succeeded);
}

#[tokio::test(start_paused = true)]
async fn the_backups_of_a_lost_repository_do_not_count_in_its_replacement() {
    let mut world = World::running();
    world.store.merge("configmaps", "kube-system", LIMITS, &json!({"data": {"shop.backups": "4Mi"}}));
    let site = Site::unscheduled(world);
    assert_eq!(site.perform(&backup()).await.phase, Phase::Succeeded);
    site.0.lock().lacks_repository = true;
    let status = site.perform(&Order::Backup { claims: vec![claim("data")], may_init: true }).await;
    assert_eq!(status.phase, Phase::Succeeded, "{}", status.message);
    assert_eq!(site.perform(&backup()).await.phase, Phase::Failed);
}

#[test]
fn the_backups_of_two_namespaces_outlast_every_interruption() {
    #[tokio::main(flavor = "current_thread", start_paused = true)]
    async fn run(trial: Trial) {
        let mut world = World::running().with_claims("other", 1);
        world.trial = trial.clone();
        let site = Site::unscheduled(world);
        let status = site.perform(&Order::Backup { claims: Vec::new(), may_init: false }).await;
        trial.require(status.phase == Phase::Succeeded, &status.message);
        let world = site.0.lock();
        for name in ["data", "other-000"] {
            let reported = status.backups.iter().rfind(|backup| backup.claim.name == name);
            let snapshot = reported.and_then(|backup| world.snapshots.0.iter().find(|it| it.id == backup.id));
            let is_restorable = snapshot.is_some_and(|it| it.tags.iter().any(|tag| tag == CONSISTENT));
            trial.require(is_restorable, "a reported backup is not a consistent one of the repository");
        }
    }
    interrupt_everywhere(&READS, run);
}

#[test]
fn one_backup_costs_the_same_among_ten_times_the_claims() {
    #[tokio::main(flavor = "current_thread", start_paused = true)]
    async fn cost(claims: usize) -> [usize; 3] {
        let site = Site::unscheduled(World::running().with_claims("shop", claims).with_claims("other", claims));
        sleep(Duration::from_secs(1)).await;
        site.take_cost();
        assert_eq!(site.perform(&backup()).await.phase, Phase::Succeeded);
        sleep(Duration::from_secs(1)).await;
        site.take_cost()
    }
    assert_at_most(1, [10, 100].map(cost));
}

#[test]
fn a_night_with_ten_times_the_claims_costs_ten_times_as_much() {
    #[tokio::main(flavor = "current_thread", start_paused = true)]
    async fn cost(namespaces: usize) -> [usize; 3] {
        let add = |world: World, number| world.with_claims(&format!("n{number:02}"), 2);
        let site = Site::scheduled((0..namespaces).fold(World::running(), add));
        site.take_cost();
        for number in 0..namespaces {
            assert!(site.backs_up(&format!("n{number:02}-001")).await);
        }
        site.take_cost()
    }
    assert_at_most(10, [5, 50].map(cost));
}

#[test]
fn a_scrape_reads_each_object_once_and_keeps_no_part_whose_size_a_tenant_chooses() {
    let cost = |claims: usize| {
        let mut world = World::running().with_claims("other", claims - CLAIMS.len());
        let annotations = json!({"note": "ballast"});
        world.store.merge("persistentvolumeclaims", "shop", "data", &json!({"metadata": {"annotations": annotations}}));
        let objects = Cell::new(0);
        let bytes = Cell::new(0);
        let scan = |kind: &Resource, _: &str, visit: Visitor<'_>| {
            for object in world.store.all(&kind.plural) {
                let json = object.to_string();
                let [namespace, name] = ["namespace", "name"].map(|key| object["metadata"][key].as_str().unwrap());
                objects.set(objects.get() + 1);
                bytes.set(bytes.get() + json.len());
                visit(Item { namespace, name, revision: 1, json: json.as_bytes() })?;
            }
            serde_json::Result::Ok(())
        };
        let snapshot = Snapshot {
            settings: &testing::settings(),
            is_drill: false,
            volumes: inventory::volumes(&scan, "").unwrap(),
            skipped: Vec::new(),
            nodes: ReadyNodes::new(),
            records: inventory::records(&scan).unwrap(),
            now: jiff::Timestamp::now(),
        };
        assert_eq!(snapshot.volumes.len(), claims);
        assert_eq!(objects.get(), 2 * claims);
        assert!(!format!("{:?}", snapshot.volumes).contains("ballast"));
        let mut text = Text::default();
        snapshot.write_metrics(&mut text);
        [objects.get(), bytes.get(), text.finish().len()]
    };
    assert_at_most(10, [20, 200].map(cost));
}
