//! The next step for a replicated volume, from its record and the reports of its copies.
//!
//! The rules are those of [`coracle_volume_types::replicated`]. The function keeps no state, so any leader continues at any point.

use std::time::Duration;

use coracle_volume_types::replicated::{Action, Disk, Health, Link, Live, Record, Replica, Standing, State};

use super::filling;

/// How long a volume waits for a primary that neither the leader nor the secondary reaches.
const FAILOVER_DELAY: Duration = Duration::from_secs(8);
/// How long copies get to come up and to connect before a person is asked.
const DECISION_DELAY: Duration = Duration::from_secs(20);

pub(super) struct Facts<'a> {
    /// `None` without a response. Both were requested after the record was read.
    pub primary: Option<&'a State>,
    pub secondary: Option<&'a State>,
    pub incarnation: u64,
    /// How long the health has been `Interrupted` or `Undecided`.
    pub interrupted_for: Duration,
    /// The primary's Node is deleted or not ready.
    pub is_primary_lost: bool,
    /// The secondary's node admits the pods.
    pub may_fail_over: bool,
    /// No pod uses the primary, and the volume belongs on the other node.
    pub wants_handover: bool,
    /// The node that an administrator has named.
    pub chosen: Option<&'a str>,
    /// It is to take the place of the secondary.
    pub replacement: Option<Replica>,
    pub wanted_bytes: u64,
}

/// The orders may be sent only after `record` was written over the revision that was read.
#[derive(Debug)]
pub(super) struct Plan {
    pub record: Record,
    /// At most one for each copy, because an order uses up the ticket.
    pub orders: Vec<(Replica, Action)>,
    /// It has left the record, and may hold writes that the volume lacks.
    pub retired: Option<Replica>,
    pub health: Health,
    /// The administrator's choice was followed, or does not apply. It must not stay for a later occasion.
    pub is_choice_settled: bool,
    /// The copies were being filled, and are of no use.
    pub is_abandoned: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Side {
    Primary,
    Secondary,
}

pub(super) fn plan(record: &Record, facts: &Facts<'_>) -> Plan {
    let mut step = Step::new(record, facts);
    if let Some(seed) = &record.seed {
        filling::advance(&mut step, seed);
        step.plan.is_choice_settled = true;
        return step.plan;
    }
    step.plan.health = if step.standing() == Standing::Void { step.validate() } else { step.maintain() };
    let is_stuck = step.plan.health == Health::Undecided;
    match facts.chosen {
        Some(node) if is_stuck => Step::new(record, facts).follow_choice(node),
        _ => Plan { is_choice_settled: step.plan.health != Health::Interrupted, ..step.plan },
    }
}

pub(super) fn is_connected(copy: &Live) -> bool {
    matches!(copy.link, Link::Connected { .. })
}

fn is_current(copy: &Live) -> bool {
    copy.disk == Disk::UpToDate
}

fn has_current_peer(copy: &Live) -> bool {
    matches!(copy.link, Link::Connected { peer_disk: Disk::UpToDate, .. })
}

fn has_peer_with_disk(copy: &Live) -> bool {
    matches!(copy.link, Link::Connected { peer_disk, .. } if peer_disk != Disk::Absent)
}

/// A plan in the making. The sides follow its record.
pub(super) struct Step<'a> {
    pub plan: Plan,
    pub facts: &'a Facts<'a>,
    states: [Option<&'a State>; 2],
}

impl<'a> Step<'a> {
    fn new(record: &Record, facts: &'a Facts<'a>) -> Self {
        let mut record = record.clone();
        if record.incarnation != facts.incarnation {
            (record.incarnation, record.standing) = (facts.incarnation, Standing::Void);
        }
        let states = [facts.primary, facts.secondary.filter(|_| record.secondary.is_some())];
        let (orders, health) = (Vec::new(), Health::Interrupted);
        let plan = Plan { record, orders, retired: None, health, is_choice_settled: false, is_abandoned: false };
        Self { plan, facts, states }
    }

    pub fn standing(&self) -> Standing {
        self.plan.record.standing
    }

    /// Those that the record has.
    pub fn sides(&self) -> &'static [Side] {
        if self.plan.record.secondary.is_some() { &[Side::Primary, Side::Secondary] } else { &[Side::Primary] }
    }

    pub fn state(&self, side: Side) -> Option<&'a State> {
        self.states[side as usize]
    }

    pub fn live(&self, side: Side) -> Option<&'a Live> {
        match self.state(side)? {
            State::Up(live) => Some(live),
            State::Missing | State::Down => None,
        }
    }

    fn replica(&self, side: Side) -> Option<&Replica> {
        match side {
            Side::Primary => Some(&self.plan.record.primary),
            Side::Secondary => self.plan.record.secondary.as_ref(),
        }
    }

    /// The first order for a copy counts.
    pub fn order(&mut self, side: Side, action: Action) {
        let replica = self.replica(side).filter(|it| self.plan.orders.iter().all(|(other, _)| other != *it)).cloned();
        self.plan.orders.extend(replica.map(|replica| (replica, action)));
    }

    fn make_primary(&mut self, side: Side) {
        let record = &mut self.plan.record;
        if let (Side::Secondary, Some(secondary)) = (side, &mut record.secondary) {
            std::mem::swap(&mut record.primary, secondary);
            self.states.swap(0, 1);
        }
    }

    /// The primary and the secondary, if each reports a connection to the other.
    pub fn linked(&self) -> Option<(&'a Live, &'a Live)> {
        let (primary, secondary) = (self.live(Side::Primary)?, self.live(Side::Secondary)?);
        let reaches = |one: &Live, other: &Live| is_connected(one) && one.peer == other.own;
        (reaches(primary, secondary) && reaches(secondary, primary)).then_some((primary, secondary))
    }

    /// Whether both copies report that both are up to date.
    pub fn is_in_sync(&self) -> bool {
        self.linked().is_some_and(|(one, other)| [one, other].iter().all(|it| is_current(it) && has_current_peer(it)))
    }

    fn undecided(&self) -> Health {
        if self.facts.interrupted_for < DECISION_DELAY { Health::Interrupted } else { Health::Undecided }
    }

    /// Replaces a void record by what the kernels know. Until then nothing is thawed, forced or discarded.
    fn validate(&mut self) -> Health {
        let find =
            |test: &dyn Fn(&Live) -> bool| self.sides().iter().copied().find(|side| self.live(*side).is_some_and(test));
        let is_running = |it: &Live| it.is_primary && !it.is_frozen;
        let leading = match self.linked() {
            Some(_) => find(&is_current).and(find(&|it| it.is_primary).or_else(|| find(&is_current))),
            // A person has promoted one of them while the other was cut off, and only a person knows which.
            None if [Side::Primary, Side::Secondary].iter().all(|side| self.live(*side).is_some_and(is_running)) => {
                None
            }
            // Only a valid record can have thawed it, and no other copy has joined it since.
            None => find(&|it| is_running(it) && is_current(it) && !is_connected(it)),
        };
        if let Some(side) = leading {
            self.make_primary(side);
            self.plan.record.standing = Standing::Joining;
            return Health::Interrupted;
        }
        self.sides().iter().for_each(|side| self.bring_up(*side));
        self.connect();
        self.undecided()
    }

    fn maintain(&mut self) -> Health {
        // It was replaced while it was away. It is frozen, or will be as soon as it notices.
        if self.live(Side::Secondary).is_some_and(|it| it.is_primary) {
            self.order(Side::Secondary, Action::GiveUp);
        }
        // A copy that connects to a peer without a disk is called up to date unchecked.
        let has_joined = |(primary, secondary): (&Live, &Live)| {
            (is_current(primary) || primary.is_primary) && has_current_peer(primary) && is_current(secondary)
        };
        if self.standing() == Standing::Joining && self.linked().is_some_and(has_joined) {
            self.plan.record.standing = Standing::Both;
        }
        let is_alone = self.standing() == Standing::Alone;
        let health = match self.live(Side::Primary) {
            Some(primary) if is_current(primary) || (is_alone && primary.disk == Disk::Consistent) => {
                self.lead(primary)
            }
            _ => self.recover(),
        };
        self.bring_up(Side::Secondary);
        health
    }

    /// The primary's copy has every write.
    fn lead(&mut self, primary: &Live) -> Health {
        let is_running = primary.is_primary && !primary.is_frozen;
        // A failing disk and a peer that leaves politely do not freeze the primary.
        if self.standing() == Standing::Both && is_running && !has_current_peer(primary) {
            self.plan.record.standing = Standing::Joining;
        }
        let health = match primary.link {
            _ if !self.is_trusted(primary) && !has_peer_with_disk(primary) => self.undecided(),
            _ if !is_running || !primary.is_mounted => Health::Interrupted,
            Link::Connected { peer_disk: Disk::UpToDate, .. } if self.standing() == Standing::Both => {
                Health::Replicated
            }
            Link::Connected { peer_disk: Disk::Absent, .. } | Link::Standalone | Link::Waiting => Health::OneCopy,
            Link::Connected { .. } => Health::Resyncing,
        };
        if self.must_be_alone(primary) {
            if self.continue_alone(Side::Primary)
                && let Some(replacement) = self.facts.replacement.clone()
            {
                self.plan.retired = self.plan.record.secondary.replace(replacement);
                self.states[Side::Secondary as usize] = None;
            }
            return health;
        }
        if self.facts.wants_handover && self.standing() == Standing::Both && self.is_in_sync() {
            if primary.is_primary {
                self.order(Side::Primary, Action::Demote);
            } else {
                self.make_primary(Side::Secondary);
                self.order(Side::Primary, Action::Promote { is_new: false });
            }
            return Health::Interrupted;
        }
        if !primary.is_mounted && (is_running || has_peer_with_disk(primary)) {
            self.order(Side::Primary, Action::Promote { is_new: false });
            return health;
        }
        let bytes = self.plan.record.bytes;
        match self.state(Side::Secondary) {
            Some(State::Missing) if is_running => self.order(Side::Secondary, Action::Create { bytes }),
            Some(State::Up(it)) if it.backing_bytes < bytes => self.order(Side::Secondary, Action::Extend { bytes }),
            _ => self.connect(),
        }
        if is_running && (self.is_in_sync() || self.plan.record.secondary.is_none()) {
            self.grow(primary);
        }
        health
    }

    /// While a copy joins, a primary that was attached anew may have been called up to date by a peer that lost its disk.
    fn is_trusted(&self, primary: &Live) -> bool {
        primary.is_primary || self.standing() != Standing::Joining
    }

    fn must_be_alone(&self, primary: &Live) -> bool {
        if !self.is_trusted(primary) {
            return false;
        }
        // A primary that is recorded as alone also starts by itself after a reboot.
        let is_deserted = self.live(Side::Secondary).is_none() && self.standing() != Standing::Alone;
        let has_reason = primary.is_frozen || !primary.is_primary || is_deserted;
        self.facts.replacement.is_some() || (has_reason && !is_connected(primary))
    }

    /// The only way in which a copy goes on by itself. The caller has checked the disk in the same report that shows it standalone.
    /// Returns whether the record now names it as alone.
    fn continue_alone(&mut self, side: Side) -> bool {
        let Some(copy) = self.live(side) else { return false };
        if copy.link != Link::Standalone {
            self.order(side, Action::Isolate);
            return false;
        }
        self.make_primary(side);
        self.plan.record.standing = Standing::Alone;
        if copy.is_frozen || !copy.is_primary {
            self.order(Side::Primary, Action::ContinueAlone { is_new: false });
        }
        true
    }

    /// The primary does not respond, or its copy may lack writes.
    fn recover(&mut self) -> Health {
        let (primary, secondary) = (self.state(Side::Primary), self.live(Side::Secondary));
        let heir = secondary.filter(|it| self.standing() == Standing::Both && is_current(it) && !it.is_primary);
        let is_due = |heir: &Live| match primary {
            Some(State::Missing) => true,
            Some(State::Up(it)) if it.disk == Disk::Absent => true,
            // To connect them instead would end the standing that allows a failover.
            Some(_) => !is_connected(heir),
            None => self.facts.is_primary_lost || (!is_connected(heir) && self.facts.interrupted_for >= FAILOVER_DELAY),
        };
        if self.facts.may_fail_over && heir.is_some_and(is_due) {
            self.continue_alone(Side::Secondary);
            return Health::Interrupted;
        }
        self.bring_up(Side::Primary);
        // A primary that was alone has nothing to gain from the other copy.
        if self.standing() != Standing::Alone {
            self.connect();
        }
        match self.live(Side::Primary) {
            Some(it) if it.disk == Disk::Absent && it.is_mounted && has_current_peer(it) => Health::OneCopy,
            _ if primary.is_none() && secondary.is_some_and(is_connected) => Health::Unobserved,
            _ if heir.is_some() => Health::Interrupted,
            _ => self.undecided(),
        }
    }

    /// A copy that has lost its disk is taken down and attached anew, unless it still serves from its peer's disk.
    fn bring_up(&mut self, side: Side) {
        match self.state(side) {
            Some(State::Down) => self.order(side, Action::Attach),
            Some(State::Up(it)) if it.disk == Disk::Absent && !(it.is_primary && has_current_peer(it)) => {
                self.order(side, Action::GiveUp);
            }
            _ => {}
        }
    }

    /// Points each copy at the other.
    pub fn connect(&mut self) {
        let (Some(primary), Some(secondary)) = (self.live(Side::Primary), self.live(Side::Secondary)) else { return };
        let is_void = self.standing() == Standing::Void;
        let lacks_disk = [primary, secondary].iter().any(|it| matches!(it.disk, Disk::Absent | Disk::Changing));
        // A frozen primary thaws when it connects, even to a peer that has meanwhile lost its disk.
        if lacks_disk || secondary.is_primary || (is_void && primary.is_primary) {
            return;
        }
        let discards = primary.is_primary && is_current(primary) && !primary.is_frozen;
        for (side, copy, other) in [(Side::Primary, primary, secondary), (Side::Secondary, secondary, primary)] {
            let Some(peer) = other.own.clone() else { continue };
            let is_misdirected = copy.peer.as_ref() != Some(&peer);
            if is_connected(copy) && is_misdirected && !is_void {
                self.order(side, Action::Isolate);
            }
            // Both must have noticed the end of a connection, or a report of it would be paired with one of the next.
            if is_connected(primary) || is_connected(secondary) || !(is_misdirected || copy.link == Link::Standalone) {
                continue;
            }
            // A connected primary whose disk fails writes to its peer only, and one that loses the target of a resync does not freeze.
            if !is_void {
                self.plan.record.standing = Standing::Joining;
            }
            self.order(side, Action::Connect { peer, discards: discards && side == Side::Secondary });
        }
    }

    /// The record takes a size only once both copies have it, so that a request for too much never keeps a copy from joining.
    fn grow(&mut self, primary: &Live) {
        let bytes = self.facts.wanted_bytes;
        let mut smallest = primary.backing_bytes;
        for &side in self.sides() {
            let size = self.live(side).map_or(0, |it| it.backing_bytes);
            smallest = smallest.min(size);
            if size < bytes {
                self.order(side, Action::Extend { bytes });
            }
        }
        if smallest >= bytes {
            self.plan.record.bytes = self.plan.record.bytes.max(smallest);
            if primary.mounted_bytes < bytes {
                self.order(Side::Primary, Action::Resize);
            }
        }
    }

    /// Continues with the copy that an administrator has chosen. The other one leaves the record, so that no resync overwrites it.
    fn follow_choice(mut self, node: &str) -> Plan {
        self.plan.health = Health::Undecided;
        let side = self.sides().iter().copied().find(|side| self.replica(*side).is_some_and(|it| it.node == node));
        match side.and_then(|side| Some((side, self.state(side)?))) {
            Some((side, State::Down)) => self.order(side, Action::Attach),
            Some((side, State::Up(it))) if matches!(it.disk, Disk::Outdated | Disk::Consistent | Disk::UpToDate) => {
                if self.continue_alone(side) {
                    self.plan.retired = self.plan.record.secondary.take();
                    (self.plan.health, self.plan.is_choice_settled) = (Health::Interrupted, true);
                }
            }
            _ => self.plan.is_choice_settled = true,
        }
        self.plan
    }
}
