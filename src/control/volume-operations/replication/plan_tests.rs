//! Runs the plans against two simulated kernels, with a fault before any request.

use std::collections::BTreeSet;
use std::time::Duration;

use coracle_volume_types::Place;
use coracle_volume_types::replicated::{
    Action, Disk, Endpoint, Health, Link, Live, Progress, Record, Replica, Standing, State, Transfer,
};

use super::plan::{Facts, plan};

const NODES: [&str; 2] = ["a", "b"];

#[derive(Clone, Debug, Default)]
struct Machine {
    is_off: bool,
    has_no_agent: bool,
    exists: bool,
    /// `None` while it is down.
    disk: Option<Disk>,
    is_new: bool,
    writes: BTreeSet<u32>,
    bytes: u64,
    is_primary: bool,
    is_frozen: bool,
    is_mounted: bool,
    listens: bool,
    discards: bool,
    transfer: Option<Transfer>,
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    PowerCut(usize),
    PowerCutOfBoth,
    DiskError(usize),
    AgentKilled(usize),
    GiveUp(usize),
    LinkCut,
    Restore,
    Repair,
}

#[derive(Debug)]
struct World {
    machines: [Machine; 2],
    is_cut: bool,
    is_connected: bool,
    record: Record,
    snapshot: Option<Record>,
    incarnation: u64,
    acknowledged: u32,
    file_system_bytes: u64,
    interrupted_for: Duration,
    wants: Option<usize>,
    chosen: Option<&'static str>,
    wanted_bytes: u64,
    retired: Vec<Replica>,
    /// Each comes before the request with its number.
    faults: Vec<(u32, Fault)>,
    requests: u32,
}

fn index(replica: &Replica) -> usize {
    usize::from(replica.node == "b")
}

fn endpoint(at: usize) -> Endpoint {
    Endpoint { address: ([10, 0, 0, at as u8], 7700).into(), key: NODES[at].to_owned() }
}

impl World {
    fn new() -> Self {
        let [primary, secondary] = NODES.map(|node| Replica { node: node.to_owned(), id: node.to_owned() });
        let (secondary, standing, seed) = (Some(secondary), Standing::Joining, Some(Place::default()));
        Self {
            machines: Default::default(),
            is_cut: false,
            is_connected: false,
            record: Record { serial: 0, incarnation: 0, primary, secondary, standing, bytes: 100, seed },
            snapshot: None,
            incarnation: 0,
            acknowledged: 0,
            file_system_bytes: 100,
            interrupted_for: Duration::ZERO,
            wants: None,
            chosen: None,
            wanted_bytes: 100,
            retired: Vec::new(),
            faults: Vec::new(),
            requests: 0,
        }
    }

    fn serving() -> Self {
        let mut world = Self::new();
        assert_eq!(world.run(8), Health::Replicated, "{world:#?}");
        (world.snapshot, world.requests) = (Some(world.record.clone()), 0);
        world
    }

    fn disconnect(&mut self) {
        for machine in self.machines.iter_mut().filter(|_| self.is_connected) {
            machine.is_frozen = machine.is_primary;
        }
        self.is_connected = false;
    }

    fn take_down(&mut self, at: usize) {
        self.disconnect();
        let Machine { is_off, has_no_agent, exists, is_new, writes, bytes, .. } = self.machines[at].clone();
        self.machines[at] = Machine { is_off, has_no_agent, exists, is_new, writes, bytes, ..Machine::default() };
    }

    fn inject(&mut self, fault: Fault) {
        match fault {
            Fault::PowerCut(at) => {
                self.take_down(at);
                self.machines[at].is_off = true;
            }
            Fault::PowerCutOfBoth => [0, 1].into_iter().for_each(|at| self.inject(Fault::PowerCut(at))),
            Fault::DiskError(at) => self.machines[at].disk = self.machines[at].disk.and(Some(Disk::Absent)),
            Fault::AgentKilled(at) => self.machines[at].has_no_agent = true,
            Fault::GiveUp(at) if self.machines[at].is_frozen => self.take_down(at),
            Fault::GiveUp(_) => {}
            Fault::LinkCut => {
                self.disconnect();
                self.is_cut = true;
            }
            Fault::Restore => {
                self.record = self.snapshot.clone().unwrap();
                self.incarnation += 1;
            }
            Fault::Repair => {
                self.is_cut = false;
                self.machines.iter_mut().for_each(|it| (it.is_off, it.has_no_agent) = (false, false));
            }
        }
    }

    /// The kernels connect and resynchronize, as far as their histories allow.
    fn connect(&mut self) {
        let [a, b] = &self.machines;
        let is_ready = |it: &Machine| it.listens && it.disk.is_some_and(|disk| disk != Disk::Absent);
        if self.is_connected || self.is_cut || !is_ready(a) || !is_ready(b) {
            return;
        }
        self.is_connected = true;
        let is_source = |one: &Machine, other: &Machine| {
            !other.is_primary && !one.is_new && (other.discards || one.writes.is_superset(&other.writes))
        };
        let source = [(a, b), (b, a)].into_iter().find(|(one, other)| is_source(one, other));
        match source.map(|it| it.0.writes.clone()) {
            Some(writes) => self.machines.iter_mut().for_each(|it| {
                (it.writes, it.disk) = (writes.clone(), Some(Disk::UpToDate));
                (it.is_frozen, it.is_new, it.discards) = (false, false, false);
            }),
            None if a.is_new && b.is_new => {}
            None => {
                self.is_connected = false;
                self.machines.iter_mut().for_each(|it| it.listens = false);
            }
        }
    }

    /// An application writes wherever it can. It must find every write that was acknowledged.
    fn write(&mut self) {
        let can_write = |it: &Machine| it.is_mounted && !it.is_frozen && self.record.seed.is_none();
        let writers: Vec<_> = (0..2).filter(|at| can_write(&self.machines[*at])).collect();
        assert!(writers.len() < 2, "two writers: {self:#?}");
        let Some(&writer) = writers.first() else { return };
        let is_reached =
            |at: &usize| (*at == writer || self.is_connected) && self.machines[*at].disk == Some(Disk::UpToDate);
        let reached: Vec<_> = (0..2).filter(is_reached).collect();
        for &at in &reached {
            assert_eq!(self.machines[at].writes.len(), self.acknowledged as usize, "a write is lost: {self:#?}");
            self.machines[at].writes.insert(self.acknowledged);
        }
        self.acknowledged += u32::from(!reached.is_empty());
    }

    /// What happens between two requests.
    fn tick(&mut self) {
        for (_, fault) in self.faults.clone().into_iter().filter(|(at, _)| *at == self.requests).collect::<Vec<_>>() {
            self.inject(fault);
            self.write();
        }
        self.requests += 1;
        self.connect();
        self.write();
    }

    fn report(&mut self, at: usize) -> Option<State> {
        self.tick();
        let (it, other) = (&self.machines[at], &self.machines[1 - at]);
        let link = match other.disk {
            Some(peer_disk) if self.is_connected => Link::Connected { peer_disk, percent: None },
            _ if it.listens => Link::Waiting,
            _ => Link::Standalone,
        };
        let state = match it.disk {
            None if it.exists => State::Down,
            None => State::Missing,
            Some(disk) => State::Up(Box::new(Live {
                is_primary: it.is_primary,
                is_frozen: it.is_frozen,
                is_mounted: it.is_mounted,
                disk,
                link,
                own: Some(endpoint(at)),
                peer: it.listens.then(|| endpoint(1 - at)),
                backing_bytes: it.bytes,
                mounted_bytes: if it.is_mounted { self.file_system_bytes } else { 0 },
                transfer: it.transfer.clone(),
            })),
        };
        (!it.is_off && !it.has_no_agent).then_some(state)
    }

    fn act(&mut self, at: usize, action: Action) {
        let ticket = |it: &Machine| (it.is_off, it.has_no_agent, it.disk.is_some());
        let before = ticket(&self.machines[at]);
        self.tick();
        if ticket(&self.machines[at]) != before || before.0 || before.1 {
            return;
        }
        if matches!(action, Action::Connect { .. } | Action::Isolate) {
            self.disconnect();
        }
        let (is_connected, other) = (self.is_connected, self.machines[1 - at].clone());
        let it = &mut self.machines[at];
        match action {
            Action::Create { bytes } => {
                *it =
                    Machine { exists: true, is_new: true, disk: Some(Disk::Inconsistent), bytes, ..Machine::default() };
            }
            Action::Attach => it.disk = Some(if it.is_new { Disk::Inconsistent } else { Disk::Consistent }),
            Action::Connect { discards, .. } => (it.listens, it.discards) = (true, discards),
            Action::Isolate => it.listens = false,
            Action::Initialize => {
                self.machines.iter_mut().for_each(|it| (it.disk, it.is_new) = (Some(Disk::UpToDate), false))
            }
            Action::Promote { is_new } if it.is_primary || (is_connected && !other.is_primary) => {
                (it.is_primary, it.is_mounted) = (true, !is_new);
            }
            Action::ContinueAlone { is_new } if it.disk != Some(Disk::Absent) => {
                assert!(!it.listens);
                (it.is_primary, it.is_frozen, it.is_mounted, it.disk) = (true, false, !is_new, Some(Disk::UpToDate));
            }
            Action::Promote { .. } | Action::ContinueAlone { .. } => {}
            Action::Demote if !it.is_frozen => (it.is_primary, it.is_mounted) = (false, false),
            Action::Demote => {}
            Action::GiveUp => self.take_down(at),
            Action::Extend { bytes } => it.bytes = bytes,
            Action::Resize => self.file_system_bytes = it.bytes.min(other.bytes),
            Action::Import { name, .. } => {
                (it.is_mounted, it.transfer) =
                    (true, Some(Transfer { name, progress: Progress::Done { path: String::new() } }));
            }
            Action::Export { .. } | Action::Remove { .. } => unreachable!("they are the caller's"),
        }
    }

    /// Makes passes, two seconds apart, and returns the last health.
    fn run(&mut self, passes: usize) -> Health {
        let mut health = Health::Interrupted;
        for _ in 0..passes {
            let (record, incarnation) = (self.record.clone(), self.incarnation);
            let primary = self.report(index(&record.primary));
            let secondary = record.secondary.as_ref().and_then(|it| self.report(index(it)));
            let facts = Facts {
                primary: primary.as_ref(),
                secondary: secondary.as_ref(),
                incarnation,
                interrupted_for: self.interrupted_for,
                is_primary_lost: false,
                may_fail_over: true,
                wants_handover: self.wants.is_some_and(|at| at != index(&record.primary)),
                chosen: self.chosen,
                replacement: None,
                wanted_bytes: self.wanted_bytes,
            };
            let plan = plan(&record, &facts);
            health = plan.health;
            let is_waiting = matches!(health, Health::Interrupted | Health::Undecided);
            self.interrupted_for =
                if is_waiting { self.interrupted_for + Duration::from_secs(2) } else { Duration::ZERO };
            self.tick();
            if incarnation == self.incarnation {
                self.record = plan.record;
                self.chosen = self.chosen.filter(|_| !plan.is_choice_settled);
                self.retired.extend(plan.retired);
                plan.orders.into_iter().for_each(|(replica, action)| self.act(index(&replica), action));
            }
        }
        health
    }

    fn after(faults: &[Fault]) -> (Self, Health) {
        let mut world = Self::serving();
        for fault in faults {
            world.inject(*fault);
            world.write();
        }
        let health = world.run(20);
        (world, health)
    }
}

#[test]
fn no_three_faults_lose_a_write_and_both_copies_return() {
    use Fault::{AgentKilled, DiskError, GiveUp, LinkCut, PowerCut, PowerCutOfBoth, Repair, Restore};
    let of_a_machine = |at| [PowerCut(at), DiskError(at), AgentKilled(at), GiveUp(at)];
    let kinds = [&of_a_machine(0)[..], &of_a_machine(1), &[PowerCutOfBoth, LinkCut, Restore, Repair]].concat();
    let mut seed = 1_u64;
    let mut draw = |limit: usize| {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (seed >> 33) as usize % limit
    };
    for _ in 0..2000 {
        let mut world = World::serving();
        world.wants = [None, Some(1)][draw(2)];
        let mut at = 0;
        for _ in 0..3 {
            at += draw(24) as u32;
            world.faults.push((at, kinds[draw(kinds.len())]));
        }
        world.run(24);
        world.inject(Repair);
        world.run(4);
        [0, 1].into_iter().for_each(|at| world.inject(GiveUp(at)));
        assert_eq!(world.run(16), Health::Replicated, "{world:#?}");
    }
}

#[test]
fn the_survivor_continues_and_the_other_copy_joins_it_again() {
    for (fault, survivor) in [(Fault::PowerCut(0), "b"), (Fault::PowerCut(1), "a"), (Fault::LinkCut, "a")] {
        let (mut world, health) = World::after(&[fault]);
        assert_eq!((health, &*world.record.primary.node), (Health::OneCopy, survivor), "{fault:?}");
        world.inject(Fault::Repair);
        assert_eq!((world.run(6), &*world.record.primary.node), (Health::Replicated, survivor), "{fault:?}");
    }
    let (world, health) = World::after(&[Fault::DiskError(0)]);
    assert_eq!((health, &*world.record.primary.node), (Health::Replicated, "b"));
}

#[test]
fn a_primary_without_its_agent_keeps_writing() {
    let (world, health) = World::after(&[Fault::AgentKilled(0)]);
    assert_eq!((health, Some(world.record), world.machines[0].is_frozen), (Health::Unobserved, world.snapshot, false));
}

#[test]
fn a_copy_that_may_be_stale_waits_for_a_person_and_the_other_one_is_kept() {
    for faults in [[Fault::DiskError(1), Fault::PowerCut(0)], [Fault::Restore, Fault::PowerCut(0)]] {
        let (mut world, health) = World::after(&faults);
        assert_eq!(health, Health::Undecided, "{faults:?}");
        world.chosen = Some("a");
        assert_eq!((world.run(1), world.chosen), (Health::Undecided, None), "a machine that is off cannot be chosen");
        world.acknowledged = world.machines[1].writes.len() as u32;
        world.chosen = Some("b");
        assert_eq!((world.run(4), world.chosen, &*world.record.primary.node), (Health::OneCopy, None, "b"));
        assert_eq!((world.record.secondary, &*world.retired[0].node), (None, "a"));
    }
}

#[test]
fn a_choice_has_no_effect_on_a_volume_that_serves() {
    let mut world = World::serving();
    world.chosen = Some("b");
    assert_eq!((world.run(1), world.chosen, Some(world.record)), (Health::Replicated, None, world.snapshot));
}

#[test]
fn a_primary_that_was_alone_starts_by_itself_after_a_reboot() {
    let (mut world, _) = World::after(&[Fault::PowerCut(1)]);
    world.inject(Fault::PowerCut(0));
    world.machines[0].is_off = false;
    assert_eq!(world.run(3), Health::OneCopy);
}

#[test]
fn a_handover_and_a_growth_keep_both_copies() {
    let mut world = World::serving();
    (world.wants, world.wanted_bytes) = (Some(1), 300);
    assert_eq!((world.run(5), &*world.record.primary.node), (Health::Replicated, "b"));
    assert_eq!((world.record.bytes, world.file_system_bytes), (300, 300));
}

#[test]
fn a_restored_record_does_not_thaw_a_primary_that_was_replaced() {
    let (mut world, _) = World::after(&[Fault::AgentKilled(0), Fault::LinkCut]);
    assert_eq!(world.record.primary.node, "b");
    world.machines[0].has_no_agent = false;
    world.inject(Fault::Restore);
    world.inject(Fault::PowerCut(1));
    assert_eq!((world.run(20), world.machines[0].is_frozen), (Health::Undecided, true));
}

#[test]
fn a_restored_record_does_not_choose_between_two_primaries() {
    let (mut world, _) = World::after(&[Fault::LinkCut]);
    world.machines[1].is_primary = true;
    world.inject(Fault::Restore);
    assert_eq!((world.run(20), world.machines.map(|it| it.is_primary)), (Health::Undecided, [true; 2]));
}
