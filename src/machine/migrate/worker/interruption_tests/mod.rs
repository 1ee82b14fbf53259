//! Interrupts the real workers of a cluster at every request, action and write of a journal. k3s and Coracle never accept writes
//! together, no write is lost in the switch, and in the end one of them serves on all machines and is not frozen.
//!
//! | module | what it holds |
//! | --- | --- |
//! | here | the commands of the user, and the outcomes that they may have |
//! | `host` | the way from a worker to the model, on which faults happen |
//! | `world` | the model of the cluster, and what must hold in it |

mod host;
mod world;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use coracle_interruptions::{Process, Trial, interrupt_everywhere};
use futures::future::{join, join_all};
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use self::host::ModelHost;
use self::world::{AGENT, CLUSTER_UID, FIRST, MACHINES, SECOND, World};
use super::host::Action;
use super::waiting::pause;
use super::{Worker, run_steps};
use crate::installation::Role;
use crate::switch::journal::{Journal, Request};
use crate::switch::step::Step;

/// It is shorter than the waits that only the loss of a machine should exhaust.
const TIMEOUT: Duration = Duration::from_secs(100);
const RESTART_DELAY: Duration = Duration::from_secs(2);
const READS: [&str; 4] = [" GET ", " Require", " Check", " Log"];

#[derive(Clone, Copy, PartialEq)]
enum Scenario {
    Migrate,
    /// A request of the standby precedes each restart of the first server's worker, however late it is.
    MigrateOrAbandon,
    Revert,
    /// The user accepts the loss of any change, and cancels the revert where it keeps waiting.
    RevertOrCancel,
    /// k3s starts as another cluster, and the user restores its datastore once both servers have reported that.
    RevertAndRestore,
    Finish,
}

struct Cluster {
    scenario: Scenario,
    trial: Trial,
    world: Arc<Mutex<World>>,
}

impl Cluster {
    async fn migrate(&self) {
        join(self.command(FIRST, &begin(FIRST)), self.follow(SECOND)).await;
        self.follow(AGENT).await;
    }

    /// The user joins a machine once the first server has printed the command, and again if that was rolled back.
    async fn follow(&self, name: &'static str) {
        while self.step(FIRST).is_none_or(|step| step < Step::Gather) {
            pause().await;
        }
        while self.step(FIRST) <= Some(Step::Migrated) && matches!(self.step(name), None | Some(Step::RolledBack)) {
            self.command(name, &begin(name)).await;
            pause().await;
        }
    }

    async fn revert(&self, confirmed: Option<BTreeSet<String>>) {
        let request =
            Request::Revert { without: Vec::new(), timeout: TIMEOUT, confirmed, accepted_storage: BTreeSet::new() };
        join_all(MACHINES.map(|name| self.command(name, &request))).await;
    }

    /// A worker that restarts during the dismissal of the machines begins to wait again.
    async fn revert_or_cancel(&self) {
        if timeout(TIMEOUT / 5, self.revert(None)).await.is_err() {
            self.command_each(&Request::CancelRevert).await;
        }
    }

    async fn revert_and_restore(&self) {
        self.world.lock().set_k3s_uid("new");
        let restore = async {
            while !(self.reports_another_cluster(FIRST) && self.reports_another_cluster(SECOND)) {
                pause().await;
            }
            self.world.lock().set_k3s_uid(CLUSTER_UID);
        };
        join(self.revert(None), restore).await;
    }

    fn reports_another_cluster(&self, name: &str) -> bool {
        let journal = self.world.lock().machine(name).journal.clone().unwrap();
        journal.progress.error.is_some_and(|error| error.contains("another cluster"))
    }

    async fn command_each(&self, request: &Request) {
        for name in MACHINES {
            self.command(name, request).await;
        }
    }

    /// Leaves the request, and restarts the worker as systemd does until it succeeds.
    async fn command(&self, name: &'static str, request: &Request) {
        self.world.lock().machine(name).submit(request);
        loop {
            let Some(journal) = self.world.lock().machine(name).resume() else { return };
            let process = Process::start(&self.trial);
            let data_dir = self.world.lock().data_dir.clone();
            let host = ModelHost { name, process: process.clone(), world: self.world.clone(), data_dir };
            let steps = Box::pin(run_steps(Worker { journal, host: Box::new(host) }));
            if matches!(process.ended.run_until_cancelled(steps).await, Some(Ok(()))) {
                return;
            }
            sleep(RESTART_DELAY).await;
            if name == FIRST && self.scenario == Scenario::MigrateOrAbandon && self.world.lock().has_standby {
                self.world.lock().machine(name).submit(&Request::Abandon);
            }
        }
    }

    fn step(&self, name: &'static str) -> Option<Step> {
        self.world.lock().machine(name).step()
    }
}

fn begin(name: &str) -> Request {
    let mut journal = Journal { timeout: TIMEOUT, ..crate::switch::tests::journal(FIRST, Step::Prepare) };
    journal.k3s.node_name = name.to_owned();
    journal.address = ([127, 0, 0, 1], 0).into();
    if name == FIRST {
        journal.token = None;
    }
    if name == AGENT {
        journal.k3s.role = Role::Agent;
    }
    Request::Begin(Box::new(journal))
}

#[tokio::main(flavor = "current_thread", start_paused = true)]
async fn run(trial: &Trial, mut world: World, scenario: Scenario) -> World {
    world.trial = trial.clone();
    let cluster = Cluster { scenario, trial: trial.clone(), world: Arc::new(Mutex::new(world)) };
    let commands = async {
        match scenario {
            Scenario::Migrate | Scenario::MigrateOrAbandon => cluster.migrate().await,
            Scenario::Revert => cluster.revert(Some(BTreeSet::new())).await,
            Scenario::RevertOrCancel => cluster.revert_or_cancel().await,
            Scenario::RevertAndRestore => cluster.revert_and_restore().await,
            Scenario::Finish => cluster.command_each(&Request::Finish { volumes: Vec::new() }).await,
        }
    };
    let ended = timeout(TIMEOUT, Box::pin(commands)).await;
    trial.require(ended.is_ok(), &format!("the workers stay at {:?}", MACHINES.map(|name| cluster.step(name))));
    cluster.world.lock().clone()
}

fn k3s_cluster(broken: Option<Action>) -> World {
    refuse_direct_effects();
    World::new(broken)
}

fn migrated_cluster() -> World {
    run(&Trial::default(), k3s_cluster(None), Scenario::Migrate)
}

/// A step that bypassed its host would change the machine that runs the tests.
fn refuse_direct_effects() {
    let steps = [
        include_str!("../forward.rs"),
        include_str!("../back.rs"),
        include_str!("../way_back.rs"),
        include_str!("../waiting.rs"),
        include_str!("../waiting/revert.rs"),
    ];
    let steps = steps.map(|text| text.replace("service::WORKER", ""));
    let direct_effects = "paths:: fs:: files:: containers:: images:: keys:: scripts:: datastore:: service:: network:: \
        .network. machines::client( journal.save(";
    for direct in direct_effects.split_whitespace() {
        assert!(!steps.iter().any(|text| text.contains(direct)), "a step uses {direct}: add an Action instead");
    }
}

/// An interruption before the commit may leave the cluster as it was, provided that the user learns why.
fn interrupt(start: &World, scenario: Scenario, expected: Step) {
    interrupt_everywhere(&READS, |trial| {
        let mut world = run(&trial, start.clone(), scenario);
        world.verify_end();
        let Journal { step, progress, .. } = world.machine(FIRST).journal.take().unwrap();
        let is_unchanged = match scenario {
            Scenario::Migrate => step == Step::RolledBack,
            Scenario::MigrateOrAbandon => step.leads_back() && !world.has_coracle_written(),
            Scenario::Revert | Scenario::RevertOrCancel => step == Step::Migrated,
            Scenario::RevertAndRestore | Scenario::Finish => false,
        };
        let has_given_up = trial.is_interrupted() && is_unchanged && progress.problem.is_some();
        trial.require(step == expected || has_given_up, &format!("it has ended at {step:?}: {:?}", progress.problem));
    });
}

#[test]
fn a_migration_completes_or_rolls_back_after_every_interruption() {
    interrupt(&k3s_cluster(None), Scenario::Migrate, Step::Migrated);
}

#[test]
fn a_rollback_outlasts_every_interruption() {
    interrupt(&k3s_cluster(Some(Action::Seed)), Scenario::Migrate, Step::RolledBack);
}

#[test]
fn the_way_back_from_a_failed_switch_outlasts_every_interruption() {
    interrupt(&k3s_cluster(Some(Action::RemoveNetwork)), Scenario::Migrate, Step::Reverted);
}

#[test]
fn a_revert_completes_or_is_cancelled_after_every_interruption() {
    interrupt(&migrated_cluster(), Scenario::Revert, Step::Reverted);
}

#[test]
fn the_standby_discards_no_write_of_coracle_despite_every_interruption() {
    interrupt(&k3s_cluster(None), Scenario::MigrateOrAbandon, Step::Migrated);
}

#[test]
fn a_revert_to_a_stale_volume_is_refused_despite_every_interruption() {
    let mut world = migrated_cluster();
    world.move_volume();
    interrupt(&world, Scenario::RevertOrCancel, Step::Migrated);
}

#[test]
fn a_revert_to_a_damaged_datastore_is_refused_despite_every_interruption() {
    let mut world = migrated_cluster();
    world.broken = Some(Action::RequireDatastore);
    interrupt(&world, Scenario::RevertOrCancel, Step::Migrated);
}

#[test]
fn a_revert_to_another_cluster_ends_only_after_a_restore() {
    let mut world = run(&Trial::default(), migrated_cluster(), Scenario::RevertAndRestore);
    world.verify_end();
    assert_eq!(world.machine(FIRST).step(), Some(Step::Reverted));
}

#[test]
fn the_removal_of_k3s_outlasts_every_interruption() {
    interrupt(&migrated_cluster(), Scenario::Finish, Step::Finished);
}
