//! The steps of a seed. They do not depend on what the site does, so a seed always gives the same ones.

use std::time::Duration;

use rand::prelude::*;

use super::traits::Traits;

/// Machines are numbered from 0; the agent follows the servers.
pub type Machine = usize;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    One(Machine),
    All,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Clock {
    Epoch,
    Days(i64),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Damage {
    Empty,
    Halve,
    Delete,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    // These last until the end of the round.
    Off(Machine),
    Partition(Machine),
    OfflineBoot(Machine),
    FullDisk(Machine),
    WrongClock(Scope, Clock),
    /// A copy of its disk starts on a spare machine.
    Copy(Machine),

    Kill(Machine),
    PowerCut(Scope),
    NewAddress(Scope),
    NewBoard(Machine),
    /// Its disk returns to the beginning of the round.
    OldImage(Machine),
    /// The number selects a state file.
    DamagedFile(Machine, Damage, u16),
    /// The machine boots with the ruleset that was saved while it ran.
    SavedRuleset(Machine),

    /// Of the snapshot from the beginning of the round.
    Restore(Scope),
    /// On this server, while the others are off.
    Reset(Machine),
    Command(Machine, &'static str),
    Upgrade(Machine),
    UpgradeWithTypo(Machine),
}

impl Step {
    /// The administrator has ordered the loss of recent writes.
    pub fn rewinds(self) -> bool {
        matches!(self, Step::Restore(_) | Step::Reset(_))
    }

    /// Two such steps at once can destroy every replica of a write, so a round has at most one.
    fn replaces_state(self) -> bool {
        self.rewinds() || matches!(self, Step::Copy(_) | Step::OldImage(_))
    }
}

const COMMANDS: [&str; 4] =
    ["certificate rotate-ca", "certificate rotate", "token rotate", "secrets-encrypt rotate-keys"];
const CLOCKS: [Clock; 4] = [Clock::Epoch, Clock::Days(-30), Clock::Days(2), Clock::Days(400)];

/// Which traits a site may get.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pool {
    /// Those that cost no time.
    Quick,
    /// All that Coracle copes with.
    Supported,
}

/// With these, a machine has a further address.
const FURTHER_LINKS: [&str; 2] = ["docker0", "second-uplink"];

/// Each trait of the pool applies to half of the sites. The steps of a seed do not depend on them.
pub fn traits(seed: u64, pool: Pool) -> Traits {
    let mut random = StdRng::seed_from_u64(!seed);
    let mut names = Traits::all_names();
    names.retain(|_| random.random_bool(0.5));
    if pool == Pool::Quick {
        names.retain(|name| FURTHER_LINKS.contains(&name.as_str()));
    }
    // The checks call each machine by its address, which NAT would hide.
    names.retain(|name| name != "nat");
    Traits(names.join(" "))
}

pub struct Plan {
    pub servers: usize,
    random: StdRng,
}

impl Plan {
    pub fn new(seed: u64) -> Plan {
        Plan { servers: [3, 1, 2][usize::try_from(seed % 3).unwrap()], random: StdRng::seed_from_u64(seed) }
    }

    pub fn next_round(&mut self) -> Vec<Step> {
        let length = self.random.random_range(2..=3);
        loop {
            let steps: Vec<Step> = (0..length).map(|_| self.step()).collect();
            if steps.iter().filter(|step| step.replaces_state()).count() <= 1 {
                return steps;
            }
        }
    }

    /// Short ones let a step hit the recovery from the previous one.
    pub fn pause(&mut self) -> Duration {
        Duration::from_millis(*[0, 200, 1000, 3000].choose(&mut self.random).unwrap())
    }

    fn step(&mut self) -> Step {
        let (servers, random) = (self.servers, &mut self.random);
        let (any, server) = (random.random_range(0..=servers), random.random_range(0..servers));
        let is_everywhere = random.random_bool(0.4);
        let scope = |one| if is_everywhere { Scope::All } else { Scope::One(one) };
        // Only another server can recognize a copy of a server.
        let witnessed = if servers == 1 { servers } else { any };
        let damage = *[Damage::Empty, Damage::Halve, Damage::Delete].choose(random).unwrap();
        let steps = [
            Step::Off(any),
            Step::Partition(any),
            Step::OfflineBoot(any),
            Step::FullDisk(any),
            Step::WrongClock(scope(any), *CLOCKS.choose(random).unwrap()),
            Step::Copy(witnessed),
            Step::Kill(any),
            Step::PowerCut(scope(any)),
            Step::NewAddress(scope(any)),
            Step::NewBoard(any),
            Step::OldImage(witnessed),
            Step::DamagedFile(any, damage, random.random()),
            Step::SavedRuleset(any),
            Step::Restore(scope(server)),
            if servers == 1 { Step::Restore(Scope::All) } else { Step::Reset(server) },
            Step::Command(server, COMMANDS.choose(random).unwrap()),
            Step::Upgrade(server),
            Step::UpgradeWithTypo(any),
        ];
        *steps.choose(random).unwrap()
    }
}
