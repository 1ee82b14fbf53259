//! The site and the outages of a seed. They do not depend on what the site does.

use std::fmt;
use std::ops::Range;

use rand::prelude::*;

use crate::cluster::accidents::plan::{Machine, Scope};
use crate::cluster::accidents::traits::Traits;
use crate::cluster::hosts::Role;

const MACHINES: usize = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shape {
    /// It has two agents.
    OneServer,
    /// Two servers have a witness.
    Witness,
    ThreeServers,
}

impl Shape {
    /// The role and the flags of each machine.
    pub fn machines(self) -> [(Role, &'static [&'static str]); MACHINES] {
        match self {
            Shape::OneServer => [(Role::Server, &[]), (Role::Agent, &[]), (Role::Agent, &[])],
            Shape::Witness => [(Role::Server, &[]), (Role::Server, &[]), (Role::Server, &["--witness"])],
            Shape::ThreeServers => [(Role::Server, &[]), (Role::Server, &[]), (Role::Server, &[])],
        }
    }

    pub fn witness(self) -> Option<Machine> {
        (self == Shape::Witness).then_some(MACHINES - 1)
    }

    pub fn nodes(self) -> Range<Machine> {
        0..self.witness().unwrap_or(MACHINES)
    }

    pub fn api_servers(self) -> Range<Machine> {
        if self == Shape::OneServer { 0..1 } else { self.nodes() }
    }
}

/// What a machine loses. If all machines do, the switch or the DHCP server has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Loss {
    /// The link looks healthy.
    Frames,
    /// The address stays, as a static one does.
    Carrier,
    /// The address and its routes are removed, and the same ones return.
    Lease,
    /// NetworkManager and networkd give up the lease with the carrier.
    CarrierAndLease,
}

pub struct Outage {
    pub loss: Loss,
    pub scope: Scope,
    /// They count from the beginning of the round.
    pub seconds: Range<u64>,
}

impl Outage {
    pub fn hits(&self, machine: Machine, second: u64) -> bool {
        self.seconds.contains(&second) && [Scope::All, Scope::One(machine)].contains(&self.scope)
    }
}

impl fmt::Debug for Outage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} of {:?} {:?}", self.loss, self.scope, self.seconds)
    }
}

/// The second in which the last outage ends.
pub fn end(outages: &[Outage]) -> u64 {
    outages.iter().map(|outage| outage.seconds.end).max().unwrap_or(0)
}

pub struct Plan {
    pub shape: Shape,
    random: StdRng,
}

impl Plan {
    pub fn new(seed: u64) -> Plan {
        let shapes = [Shape::ThreeServers, Shape::OneServer, Shape::Witness];
        Plan { shape: shapes[usize::try_from(seed % 3).unwrap()], random: StdRng::seed_from_u64(seed) }
    }

    /// Half of the sites lack the second uplink, so that a lost lease leaves them without a default route.
    pub fn traits(&mut self, overrides: &str) -> Traits {
        let sync = *[100, 300].choose(&mut self.random).unwrap();
        let rate = *[512, 2000].choose(&mut self.random).unwrap();
        let uplink = if self.random.random_bool(0.5) { " second-uplink" } else { "" };
        Traits(format!("docker0{uplink} lossy-link slow-sync={sync} thin-link={rate} {overrides}"))
    }

    /// Each outage begins during the previous one. Half are short, since most of the product's timeouts are below 30 s.
    pub fn next_round(&mut self) -> Vec<Outage> {
        let random = &mut self.random;
        let mut outages = Vec::new();
        let mut begin = 0;
        for _ in 0..random.random_range(1..=3) {
            let lengths = if random.random_bool(0.5) { 5..=30u64 } else { 31..=120 };
            let length: u64 = random.random_range(lengths);
            let loss = *[Loss::Frames, Loss::Carrier, Loss::Lease, Loss::CarrierAndLease].choose(random).unwrap();
            let scope =
                if random.random_bool(0.25) { Scope::All } else { Scope::One(random.random_range(0..MACHINES)) };
            outages.push(Outage { loss, scope, seconds: begin..begin + length });
            let offset: u64 = random.random_range(0..length.min(30));
            begin += offset;
        }
        outages
    }
}
