//! The reasons for which k3s could put the wrong data into use.

use std::collections::BTreeSet;
use std::fmt;

use super::drivers::{self, Driver};
use super::state::{Place, State};
use crate::report::printable;

/// The name of the built-in driver.
pub(super) const LOCAL_PATH: &str = "local-path";

/// What is known of Coracle's objects.
pub(super) enum Observation {
    Read(State),
    /// `in_place` has the claims for which the disk shows that their volume has not moved.
    Unreadable {
        cause: String,
        in_place: BTreeSet<String>,
    },
}

#[derive(Debug, PartialEq, thiserror::Error)]
pub(super) enum Hazard {
    #[error(
        "{driver} has changed {count} of its objects, such as {example}; with the old ones it may trust stale data"
    )]
    DriverChanged { driver: String, count: usize, example: String },
    #[error("{driver} may have changed its volumes, and Coracle's objects cannot be read: {cause}")]
    Unreadable { driver: String, cause: String },
    #[error("{driver} may have changed its volumes, and this machine has no record to compare them with")]
    Unrecorded { driver: String },
    #[error("the data of the claim {claim} is in {now}, but k3s would use {before}")]
    Moved { claim: String, before: Place, now: Place },
    #[error("the claim {claim} has a new volume in {now}, but k3s would use {before}")]
    Replaced { claim: String, before: Place, now: Place },
    #[error("the volume of the claim {claim} was deleted, but k3s would use {before}")]
    Deleted { claim: String, before: Place },
    #[error("a restore of the claim {claim} has not ended")]
    Restoring { claim: String },
}

/// Why a revert does not begin, and the ways forward.
#[derive(Debug)]
pub struct Refusal {
    hazards: Vec<Hazard>,
    /// The accepted names that no hazard has.
    unmatched: Vec<String>,
}

/// `before` is what k3s has.
pub(super) fn find(before: &State, observation: &Observation) -> Vec<Hazard> {
    let drivers = drivers::of(before);
    match observation {
        Observation::Read(now) => {
            let of_drivers = drivers.iter().filter_map(|driver| of_driver(driver, before, now));
            of_drivers.chain(before.claims.keys().filter_map(|claim| of_claim(claim, before, now))).collect()
        }
        Observation::Unreadable { cause, in_place } => {
            let mut names: BTreeSet<String> = drivers.into_iter().map(|driver| driver.name).collect();
            if before.bound().any(|(claim, volume)| volume.is_local_path && !in_place.contains(claim)) {
                names.insert(LOCAL_PATH.to_owned());
            }
            names.into_iter().map(|driver| Hazard::Unreadable { driver, cause: cause.clone() }).collect()
        }
    }
}

fn of_driver(driver: &Driver, before: &State, now: &State) -> Option<Hazard> {
    let mut changed = BTreeSet::new();
    for (resource, records) in before.records.iter().chain(&now.records).filter(|(resource, _)| driver.owns(resource)) {
        for subject in records.keys() {
            let old = before.records.get(resource).and_then(|all| all.get(subject));
            let new = now.records.get(resource).and_then(|all| all.get(subject));
            let differs = match driver.is_volatile {
                true => old != new,
                false => old.is_some_and(|old| new.is_none_or(|new| new.spec != old.spec)),
            };
            if differs {
                changed.insert(subject.clone());
            }
        }
    }
    Some(Hazard::DriverChanged { driver: driver.name.clone(), count: changed.len(), example: changed.pop_first()? })
}

/// A claim that was only deleted is safe, because its volume is kept until the migration is finished.
fn of_claim(claim: &str, k3s: &State, coracle: &State) -> Option<Hazard> {
    let old_name = k3s.claims.get(claim)?;
    let old = k3s.volumes.get(old_name)?;
    let new_name = coracle.claims.get(claim).unwrap_or(old_name);
    let claim = claim.to_owned();
    let before = old.place.clone();
    match coracle.volumes.get(new_name) {
        None if old.is_retained && !old.is_local_path => None,
        None => Some(Hazard::Deleted { claim, before }),
        Some(new) if new.is_held => Some(Hazard::Restoring { claim }),
        Some(new) if new.place == before => None,
        Some(new) if new_name == old_name => Some(Hazard::Moved { claim, before, now: new.place.clone() }),
        Some(new) => Some(Hazard::Replaced { claim, before, now: new.place.clone() }),
    }
}

impl Hazard {
    /// What the user names in order to accept it.
    fn name(&self) -> &str {
        match self {
            Hazard::DriverChanged { driver, .. }
            | Hazard::Unreadable { driver, .. }
            | Hazard::Unrecorded { driver } => driver,
            Hazard::Moved { claim, .. }
            | Hazard::Replaced { claim, .. }
            | Hazard::Deleted { claim, .. }
            | Hazard::Restoring { claim } => claim,
        }
    }

    fn remedy(&self) -> String {
        let text = match self {
            Hazard::Moved { claim, before: Place { node: Some(node), .. }, now } if now.node.as_ref() != Some(node) => {
                return format!(
                    "stop its pods, run `coracle volume backup {claim}` and `coracle volume restore {claim} --node {node}`, \
                     and repeat the revert"
                );
            }
            Hazard::DriverChanged { .. } => {
                "stop its applications, back up their volumes with the driver's tools, accept it as shown below, and restore \
                 the backups under k3s"
            }
            Hazard::Unreadable { driver, .. } | Hazard::Unrecorded { driver } if driver == LOCAL_PATH => {
                "accepting it is safe if no volume was restored or deleted and no claim was created again since the \
                 migration; otherwise revert on the first server while Coracle runs, which names the claims"
            }
            Hazard::Unreadable { .. } => {
                "make Coracle respond (if k3s was started by hand, stop it and reboot), and repeat the revert; if that is \
                 impossible, copy the volumes' data on every machine, and accept it as shown below"
            }
            Hazard::Unrecorded { .. } => "back up the volumes' data, and accept it as shown below",
            Hazard::Moved { .. } | Hazard::Replaced { .. } => {
                "stop its pods, copy the data to where k3s expects it, and accept it as shown below"
            }
            Hazard::Deleted { .. } => {
                "if you need the data, put it back there (see `coracle volume deleted`); then accept it as shown below"
            }
            Hazard::Restoring { .. } => "wait for it, or repeat it if it has failed (see `coracle status`)",
        };
        text.to_owned()
    }
}

impl Refusal {
    pub(super) fn unless_accepted(mut hazards: Vec<Hazard>, accepted: &BTreeSet<String>) -> Result<(), Refusal> {
        let unmatched =
            accepted.iter().filter(|name| hazards.iter().all(|it| it.name() != name.as_str())).cloned().collect();
        hazards.retain(|hazard| !accepted.contains(hazard.name()));
        if hazards.is_empty() { Ok(()) } else { Err(Refusal { hazards, unmatched }) }
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(out, "k3s's objects may not match the data in the volumes, so nothing was stopped")?;
        for hazard in &self.hazards {
            writeln!(out, "  {}\n    Fix: {}", printable(&hazard.to_string()), printable(&hazard.remedy()))?;
        }
        for name in &self.unmatched {
            writeln!(out, "--accept-stale-storage {name:?} matches no driver or claim that prevents the revert.")?;
        }
        write!(
            out,
            "You can stay with Coracle. To go back although k3s starts the pods on data that may be stale, add:\n "
        )?;
        let names: BTreeSet<&str> = self.hazards.iter().map(Hazard::name).collect();
        names.iter().try_for_each(|name| write!(out, " --accept-stale-storage {}", printable(name)))
    }
}

impl std::error::Error for Refusal {}
