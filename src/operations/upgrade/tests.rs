//! The decisions of an upgrade, over machines that are plain values.

use std::collections::BTreeSet;
use std::time::Duration;

use coracle_apimachinery::release::{CLUSTER_VERSIONS, ClusterVersions};
use coracle_common::upgrade::protocol::{CUT_OFF, Failure, Previous, State};
use coracle_common::upgrade::release::{Binary, Manifest, Signed};
use coracle_raft::MemberState;
use jiff::Timestamp;

use super::machines::{Fault, Machine, Observed};
use super::plan::{Direction, Plan};
use super::preflight;
use super::step::{self, Step};

const OLD: &str = "0.1.0";
const NEW: &str = "0.2.0";
const HOUR: Duration = Duration::from_secs(3600);

/// Names that begin with `s` are servers, and s1 leads. All have the binary.
fn machine(name: &str) -> Observed {
    let member = name.starts_with('s').then(|| MemberState {
        id: 0,
        name: name.to_owned(),
        address: String::new(),
        leader: name == "s1",
        learner: false,
        matched: None,
        lag: None,
        reachable: true,
        snapshot: None,
    });
    let state = State {
        version: OLD.to_owned(),
        architecture: "amd64".to_owned(),
        cluster_versions: CLUSTER_VERSIONS,
        unready: None,
        node_ready: Some(true),
        busy: false,
        obstacle: None,
        partial: Default::default(),
        complete: ["amd64".to_owned()].into(),
        previous: None,
        failure: None,
    };
    let architecture = Some("amd64".to_owned());
    Observed {
        machine: Machine { name: name.to_owned(), member, architecture, is_ready_in_api: true },
        state: Ok(state),
    }
}

fn binary() -> Binary {
    Binary { sha256: "0".repeat(64), size: 1 }
}

struct World {
    plan: Plan,
    machines: Vec<Observed>,
    /// The trial of this machine fails.
    broken: &'static str,
    reason: &'static str,
}

impl World {
    fn of(names: &str) -> World {
        let now = Timestamp::now();
        let plan = Plan {
            id: "plan".to_owned(),
            incarnation: Some(1),
            version: NEW.to_owned(),
            release: Signed::default(),
            direction: Direction::Upgrade,
            allow_downgrade: false,
            round: 0,
            trial_timeout: 180,
            rollback_window: 0,
            snapshot: String::new(),
            started: now,
            advanced: now,
            finished: None,
            pending: names.split(' ').map(str::to_owned).collect(),
            current: None,
            activity: String::new(),
            failures: Vec::new(),
            retries: Default::default(),
        };
        World { plan, machines: names.split(' ').map(machine).collect(), broken: "", reason: "exited" }
    }

    fn find(&mut self, name: &str) -> &mut Observed {
        self.machines.iter_mut().find(|one| one.machine.name == name).unwrap()
    }

    fn state(&mut self, name: &str) -> &mut State {
        self.find(name).state.as_mut().unwrap()
    }

    fn unplug(&mut self, name: &str) {
        self.find(name).state = Err(Fault::Unreachable("timeout".to_owned()));
    }

    fn names(&self) -> BTreeSet<String> {
        self.machines.iter().map(|one| one.machine.name.clone()).collect()
    }

    fn next(&self, idle: Duration) -> Step {
        let relevant = step::relevant(&self.plan, self.machines.iter().map(|one| one.machine.clone()).collect());
        let is_relevant = |one: &&Observed| relevant.iter().any(|machine| machine.name == one.machine.name);
        step::next(&self.plan, &self.machines.iter().filter(is_relevant).cloned().collect::<Vec<_>>(), idle)
    }

    /// Takes steps until the plan waits; returns the machines that restarted.
    fn run(&mut self) -> String {
        let (mut restarted, now) = (Vec::new(), Timestamp::now());
        loop {
            match self.next(HOUR) {
                Step::Wait(_) => return restarted.join(" "),
                Step::Done(done) => self.plan.settle(&done),
                Step::Copy(name, architecture) => self.state(&name).complete.extend([architecture]),
                Step::Release => self.plan.current = None,
                Step::Fail(name, reason) => self.plan.fail(&name, &reason, &self.names(), now),
                Step::Retry(name, reason) => self.plan.retry(&name, &reason),
                Step::Finish => (self.plan.finished, self.plan.activity) = (Some(now), String::new()),
                Step::Restart(name) => {
                    self.plan.report(&step::restarting(&name));
                    self.restart(&name);
                    self.plan.current = Some(name.clone());
                    restarted.push(name);
                }
            }
        }
    }

    fn restart(&mut self, name: &str) {
        let (plan, is_broken, reason) = (self.plan.clone(), self.broken == name, self.reason.to_owned());
        let state = self.state(name);
        if is_broken {
            state.failure = Some(Failure { attempt: plan.attempt(name).id, reason });
        } else if plan.direction == Direction::Upgrade {
            let (version, cluster_versions) = (std::mem::replace(&mut state.version, NEW.to_owned()), CLUSTER_VERSIONS);
            state.previous = Some(Previous {
                version,
                cluster_versions,
                binary: binary(),
                successor: NEW.to_owned(),
                plan: plan.id,
            });
        } else {
            (state.version, state.unready) = (state.previous.take().unwrap().version, None);
        }
    }

    fn roll_back(&mut self) {
        self.plan.turn(Direction::Rollback, self.names(), Timestamp::now());
    }

    fn preflight(&self, version: &str, cluster_version: u32) -> preflight::Preflight {
        let binaries = [("amd64".to_owned(), binary())].into();
        let manifest = Manifest { version: version.to_owned(), cluster_versions: CLUSTER_VERSIONS, binaries };
        preflight::upgrade(&manifest, cluster_version, false, &self.machines)
    }
}

#[test]
fn servers_go_first_and_the_leader_last_and_a_rollback_begins_with_the_agents() {
    let mut world = World::of("s1 s2 s3 a1 a2");
    world.state("s2").complete.clear();
    assert_eq!(world.next(HOUR), Step::Copy("s2".to_owned(), "amd64".to_owned()));
    assert_eq!(world.run(), "s2 s3 s1 a1 a2");
    assert!(!world.plan.has_work());
    world.roll_back();
    assert_eq!(world.run(), "a1 a2 s2 s3 s1");
}

#[test]
fn a_failure_takes_back_only_what_this_plan_upgraded() {
    let mut world = World::of("s1 s2 s3 a1 a2 a3");
    world.plan.id = "earlier".to_owned();
    world.restart("s3");
    (world.plan.id, world.broken) = ("plan".to_owned(), "a2");
    assert_eq!(world.run(), "s2 s1 a1 a2 a1 s2 s1");
    let view = world.plan.view(Timestamp::now());
    assert_eq!(view.summary(), "rolled back from 0.2.0");
    assert!(view.is_open() && view.problems()[0].what.ends_with("failed on a2: exited"));
    world.roll_back();
    assert_eq!(world.run(), "s3");
}

#[test]
fn no_server_is_upgraded_while_another_is_unwell() {
    let faults: [fn(&mut World); 3] = [
        |world| world.unplug("s5"),
        |world| world.state("s5").unready = Some("store".to_owned()),
        |world| world.state("s5").busy = true,
    ];
    for fault in faults {
        let mut world = World::of("s1 s2 s3 s4 s5 a1");
        fault(&mut world);
        assert!(matches!(world.next(HOUR), Step::Wait(why) if why.contains("server s5")));
        assert!(!world.plan.is_stuck(Timestamp::now()) && world.plan.is_stuck(Timestamp::now() + HOUR));
    }
}

#[test]
fn a_rollback_keeps_the_majority_and_begins_with_the_server_that_is_unwell() {
    let upgraded = |names: &str| {
        let mut world = World::of(names);
        world.run();
        world.roll_back();
        world
    };
    let mut world = upgraded("s1 s2 s3");
    world.state("s3").unready = Some("store".to_owned());
    assert_eq!(world.run(), "s3 s2 s1");
    for (names, restarted) in [("s1 s2 s3", ""), ("s1 s2 s3 s4", ""), ("s1 s2 s3 s4 s5", "s3 s4 s5 s1")] {
        let mut world = upgraded(names);
        world.unplug("s2");
        assert_eq!((&*world.run(), world.plan.finished), (restarted, None), "{names}");
    }
    assert_eq!((&*upgraded("s1").run(), &*upgraded("s1 s2").run()), ("s1", "s2 s1"));
}

#[test]
fn an_offline_agent_catches_up_and_its_failure_concerns_only_itself() {
    let mut world = World::of("s1 a1 a2 a3");
    world.unplug("a1");
    world.state("a2").node_ready = Some(false);
    assert_eq!(world.run(), "s1 a3");
    let summary = world.plan.view(Timestamp::now()).summary();
    assert_eq!(summary, "upgraded to 0.2.0; these agents follow when they are back: a1, a2");
    (*world.find("a1"), *world.find("a2"), world.broken) = (machine("a1"), machine("a2"), "a1");
    assert_eq!(world.run(), "a1 a2");
    assert_eq!(
        (world.plan.direction, world.plan.failures.len(), world.plan.has_work()),
        (Direction::Upgrade, 1, false)
    );
    assert_eq!(world.plan.view(Timestamp::now()).summary(), "upgraded to 0.2.0");
}

#[test]
fn a_newer_machine_is_left_alone_unless_the_plan_is_a_downgrade() {
    for (allow_downgrade, restarted) in [(false, ""), (true, "a1")] {
        let mut world = World::of("a1");
        (world.state("a1").version, world.plan.allow_downgrade) = ("0.10.0".to_owned(), allow_downgrade);
        assert_eq!(world.run(), restarted);
    }
}

#[test]
fn an_agent_that_is_reconnecting_or_on_trial_is_awaited_for_a_while() {
    let mut world = World::of("a1");
    world.unplug("a1");
    assert!(matches!(world.next(Duration::ZERO), Step::Wait(_)));
    assert_eq!(world.next(HOUR), Step::Finish);
    world.plan.current = Some("a1".to_owned());
    assert!(matches!(world.next(Duration::from_secs(180)), Step::Wait(_)));
    world.run();
    assert!(world.plan.leads_to(NEW) && world.plan.failures.is_empty() && world.plan.pending.contains("a1"));
    world.machines.clear();
    assert_eq!(world.run(), "");
    assert!(!world.plan.has_work(), "a deleted node is not awaited");
}

#[test]
fn every_obstacle_is_named_before_anything_begins() {
    let mut world = World::of("s1 s2 s3 a1 a2 a3 a4");
    assert!(world.preflight(NEW, 5).obstacles.is_empty() && world.preflight(OLD, 5).architectures.is_empty());
    assert!(world.preflight("0.0.9", 5).obstacles[0].contains("--allow-downgrade"));
    assert!(world.preflight(NEW, 4).obstacles[0].contains("release in between"));
    assert!(world.preflight(NEW, CLUSTER_VERSIONS.max + 1).obstacles[0].contains("cannot read this cluster's data"));
    for name in ["s2", "a1", "a2"] {
        world.unplug(name);
    }
    world.find("a2").machine.architecture = Some("armv7".to_owned());
    world.find("a3").state = Err(Fault::TooOld);
    world.state("a4").obstacle = Some("it belongs to a package".to_owned());
    let result = world.preflight(NEW, 5);
    let expected = ["s2: unreachable", "a2: release 0.2.0 has no binary", "a3: its version has no", "a4: it belongs"];
    assert_eq!(result.obstacles.len(), expected.len(), "{result:?}");
    assert!(result.obstacles.iter().zip(expected).all(|(text, start)| text.starts_with(start)), "{result:?}");
    assert_eq!(result.warnings, ["a1 is upgraded later: unreachable: timeout"]);
    assert!(World::of("s1 s2").preflight(NEW, 5).warnings[0].contains("the API pauses"));
}

#[test]
fn a_rollback_is_refused_after_the_cluster_version_has_risen() {
    let mut world = World::of("s1");
    world.run();
    world.state("s1").previous.as_mut().unwrap().cluster_versions = ClusterVersions { min: 2, max: 5 };
    assert_eq!(preflight::rollback(NEW, 5, &world.machines), None);
    assert!(
        preflight::rollback(NEW, 6, &world.machines).unwrap().contains("has risen to 6, and 0.1.0 supports 2 to 5")
    );
}

#[test]
fn a_migration_waits_for_every_server_and_refuses_an_earlier_binary() {
    let mut world = World::of("s1 s2 s3");
    let check = |world: &World| crate::migration::check_servers(3, &world.machines).map_err(|error| error.to_string());
    assert_eq!(check(&world), Ok(None));
    world.unplug("s2");
    assert!(check(&world).unwrap().unwrap().starts_with("start s2 with this release"));
    for max in [4, 5] {
        world.state("s3").cluster_versions = ClusterVersions { min: 2, max };
        assert!(check(&world).unwrap_err().contains("s3 still has an earlier binary: stop all servers"));
    }
    world.find("s3").state = Err(Fault::TooOld);
    assert!(check(&world).unwrap_err().contains("s3 still has an earlier binary"));
}

#[test]
fn a_plan_from_a_restored_snapshot_is_not_resumed() {
    let mut plan = World::of("s1 a1").plan;
    assert_eq!(plan.clone().within(Some(1)).as_ref(), Some(&plan));
    assert_eq!(plan.clone().within(Some(2)), None);
    plan.finished = Some(Timestamp::now());
    assert!(plan.has_work(), "an agent is still to catch up");
    assert!(!plan.within(Some(2)).unwrap().has_work());
}

#[test]
fn an_agent_that_is_cut_off_gets_more_trials_and_then_fails_alone() {
    for (broken, restarted, direction) in
        [("a1", "s2 s1 a1 a1 a1 a2", Direction::Upgrade), ("s1", "s2 s1 s2", Direction::Undo)]
    {
        let mut world = World { broken, reason: CUT_OFF, ..World::of("s1 s2 a1 a2") };
        assert_eq!((&*world.run(), world.plan.direction, world.plan.failures.len()), (restarted, direction, 1));
    }
}

#[test]
fn a_repeated_upgrade_has_nothing_to_do_unless_a_machine_was_left_out() {
    let repeat = |world: &World| preflight::repetition(NEW, Some(&world.plan), &world.machines);
    let mut world = World::of("s1 s2 s3 a1");
    world.unplug("a1");
    assert!(repeat(&world).is_none());
    world.run();
    world.unplug("s3");
    let result = repeat(&world).unwrap();
    assert_eq!((result.architectures.len(), result.obstacles.len(), result.warnings.len()), (0, 0, 2));
    world.machines.push(machine("a2"));
    assert!(repeat(&world).is_none());
}
