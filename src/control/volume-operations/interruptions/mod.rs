//! Interrupts each operation at every request of its clean run. It must still succeed, with one complete and current copy in
//! use, the replaced one kept, and nothing left behind.
//!
//! | module | what it holds |
//! | --- | --- |
//! | here | the operations, and what must hold after them |
//! | `neighbours` | what other namespaces and nodes can do to a backup, and to its cost |
//! | `choice` | which backup a restore may take, and what it reports about it |
//! | `hosts`, `unclaimed` | `local` and `hostPath` volumes; the backups that a restored snapshot lacks |
//! | `leader` | the terms |
//! | `world` | the model of the cluster, and what must hold after every request |
//! | `disk`, `snapshots` | its nodes and repository |

mod choice;
mod disk;
mod hosts;
pub(crate) mod leader;
mod neighbours;
mod snapshots;
mod unclaimed;
mod world;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use coracle_interruptions::{Trial, interrupt_everywhere};
use coracle_volume_types::LEASE;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use self::disk::{Lineage, in_base};
use self::world::{CLAIMS, World, claim};
use crate::catalog::CONSISTENT;
use crate::record::{Choice, NAMESPACE, Order, Phase, Restore, STATUS, Source, Status};
use crate::settings::{Destination, Settings};
use crate::testing::at;
use crate::volume::Volume;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const TIMEOUT: Duration = Duration::from_secs(60);
const READS: [&str; 5] = ["GET ", "inspect ", "examine ", "survey ", "digest "];

struct Scenario {
    world: World,
    order: Order,
    /// Where the pod runs afterwards.
    node: &'static str,
}

impl Scenario {
    fn restore(source: Source, node: &'static str) -> Self {
        let world = if source == Source::Former { World::running().with_former_copies(node) } else { World::running() };
        let claims = CLAIMS.map(claim).to_vec();
        // The model lacks what the scheduler's filters need for another node. They send no request.
        let order = Restore { claims, source, node: Some(node.to_owned()), new_claim: None, force: node != "n1" };
        Self { world, order: Order::Restore(order), node }
    }

    fn interrupt_everywhere(self) {
        interrupt_everywhere(&READS, |trial| self.run(trial));
    }

    #[tokio::main(flavor = "current_thread", start_paused = true)]
    async fn run(&self, trial: Trial) {
        let name = format!("{}-1", self.order.kind());
        let mut world = self.world.clone();
        world.store.merge("configmaps", NAMESPACE, &name, &self.order.config_map(Some(name.as_str())));
        world.trial = trial.clone();
        let world = Arc::new(Mutex::new(world));
        let destination = if matches!(self.order, Order::Backup { .. }) { Destination::S3 } else { Destination::Unset };
        tokio::spawn(leader::lead(trial.clone(), world.clone(), Settings { destination, ..Settings::default() }));
        let begun = Instant::now();
        let mut status = Status::default();
        while status.finished.is_none() && begun.elapsed() < TIMEOUT {
            sleep(POLL_INTERVAL).await;
            let mut world = world.lock();
            world.end_grace_period();
            let text = world.store.get("configmaps", &name).unwrap()["data"][STATUS].as_str();
            status = serde_json::from_str(text.unwrap_or("{}")).unwrap();
        }
        sleep(LEASE + LEASE / 4).await;
        trial.require(status.phase == Phase::Succeeded, &format!("{:?}: {}", status.phase, status.message));
        let mut world = world.lock();
        self.verify(&mut world);
        if matches!(self.order, Order::Backup { .. }) {
            world.verify_reported(&status);
            trial.require(world.store.all("pods") == self.world.store.all("pods"), "the backup has changed the pods");
        }
    }

    fn verify(&self, world: &mut World) {
        world.disks.values_mut().for_each(disk::Disk::end_leases);
        world.require(world.pod_node().as_deref() == Some(self.node), "the pod does not run on its node");
        world.require(world.store.all("jobs").is_empty(), "a Job is left");
        world.require(world.disks.values().all(|disk| disk.workspaces.is_empty()), "a workspace is kept open");
        let lineage = if matches!(self.order, Order::Restore(_)) { Lineage::Earlier } else { Lineage::Present };
        let mut recorded = BTreeSet::new();
        for name in CLAIMS {
            let volume = world.volume(name);
            recorded.insert((volume.site.node.clone(), in_base(name)));
            recorded.extend(volume.former_copies().iter().map(|copy| (copy.node.clone(), in_base(&copy.aside))));
            world.require(volume.holder().is_none(), "a volume is still held");
            let data = world.disk(self.node).read(&in_base(name));
            world.require(data.is_some_and(|data| data.lineage == lineage), "a volume lacks the wanted data");
            match self.order {
                Order::Backup { .. } => world.verify_backup(&volume),
                _ => world.verify_replaced(&volume, lineage),
            }
        }
        let mut folders = BTreeSet::new();
        for (node, disk) in &world.disks {
            folders.extend(disk.folders.keys().map(|path| (node.clone(), path.clone())));
        }
        world.require(folders == recorded, &format!("{folders:?} exist, but {recorded:?} are recorded"));
    }
}

impl World {
    fn require(&self, holds: bool, violation: &str) {
        self.trial.require(holds, violation);
    }

    fn verify_backup(&mut self, volume: &Volume) {
        let mut consistent = self.snapshots.0.clone();
        consistent.retain(|snapshot| snapshot.tags.iter().any(|tag| tag == CONSISTENT));
        for snapshot in &consistent {
            let is_whole =
                matches!(&snapshot.data[..], [one, other] if one.writes == other.writes && one.claim != other.claim);
            self.require(is_whole, "a consistent backup is not of one moment");
        }
        let newest = consistent.last().unwrap();
        self.require(newest.data.iter().all(|data| data.lineage == Lineage::Present), "no backup was made");
        self.require(volume.status().last_good == Some(at(&newest.time)), "the volume does not show its backup");
    }

    /// The attempts of a trial fall into the same second, so only the ID tells their snapshots apart.
    fn verify_reported(&self, status: &Status) {
        for name in CLAIMS {
            let reported = status.backups.iter().rfind(|backup| backup.claim.name == name);
            let snapshot = reported.and_then(|backup| self.snapshots.0.iter().find(|it| it.id == backup.id));
            let is_restorable = snapshot.is_some_and(|it| it.tags.iter().any(|tag| tag == CONSISTENT));
            self.require(is_restorable, "the reported backup is not a consistent one of the repository");
        }
    }

    /// The newest former copy is the one to which an undo returns.
    fn verify_replaced(&mut self, volume: &Volume, in_use: Lineage) {
        let data = volume.former_copies().pop().and_then(|copy| self.disk(&copy.node).read(&in_base(&copy.aside)));
        let Some(data) = data else { return self.require(false, "the replaced data is gone") };
        self.require(data.claim == volume.claim.name, "an undo would return to the data of another claim");
        self.require(data.lineage == Lineage::Present, "an undo would not return to the replaced data");
        if in_use != Lineage::Present {
            let writes = self.writes[&Lineage::Present];
            self.require(data.writes == writes, "the replaced data lacks writes");
        }
    }
}

#[test]
fn a_backup_outlasts_every_interruption() {
    let order = Order::Backup { claims: vec![claim("data")], may_init: false };
    Scenario { world: World::running(), order, node: "n1" }.interrupt_everywhere();
}

#[test]
fn a_restore_in_place_outlasts_every_interruption() {
    Scenario::restore(Source::Backup(Choice::Newest), "n1").interrupt_everywhere();
}

#[test]
fn a_move_outlasts_every_interruption() {
    let order = Order::Move { claims: vec![claim("data")], from: None, to: Some("n2".to_owned()), force: true };
    Scenario { world: World::running(), order, node: "n2" }.interrupt_everywhere();
}

#[test]
fn a_switch_to_former_copies_in_place_outlasts_every_interruption() {
    Scenario::restore(Source::Former, "n1").interrupt_everywhere();
}

#[test]
fn a_switch_to_former_copies_on_another_node_outlasts_every_interruption() {
    Scenario::restore(Source::Former, "n2").interrupt_everywhere();
}

#[test]
fn a_restore_to_another_node_outlasts_every_interruption() {
    Scenario::restore(Source::Backup(Choice::Newest), "n2").interrupt_everywhere();
}
