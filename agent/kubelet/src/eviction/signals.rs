//! Eviction signals: how much the node has left, and below which thresholds that is too little.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;
use std::time::Duration;

use coracle_apimachinery::quantity::Quantity;
use coracle_common::room::{self, Amount};
use coracle_host::threshold::{DISK, Threshold};
use tokio::time::Instant;

use super::policy::{History, Policy};
use crate::node::Pressure;

/// By default, how long a condition stays after its threshold was last met, so that pods do not come and go.
pub const TRANSITION_PERIOD: Duration = Duration::from_secs(300);

/// What is measured, in the order in which it is dealt with.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Signal {
    /// `memory.available`: bytes of memory.
    Memory,
    /// `allocatableMemory.available`: bytes below the pods' common limit. It has the threshold of [`Signal::Memory`].
    PodsMemory,
    /// `nodefs.available`: bytes where volumes and logs lie.
    NodeFs,
    /// `nodefs.inodesFree`
    NodeFsInodes,
    /// `imagefs.available`: bytes where images and what containers write lie.
    ImageFs,
    /// `imagefs.inodesFree`
    ImageFsInodes,
    /// `pid.available`: process ids.
    Pid,
}

/// A signal's name, the resource that is reclaimed for it, and the condition of the node.
const SIGNALS: [(Signal, &str, Resource); 6] = [
    (Signal::Memory, "memory.available", Resource::Memory),
    (Signal::NodeFs, "nodefs.available", Resource::Disk),
    (Signal::NodeFsInodes, "nodefs.inodesFree", Resource::Inodes),
    (Signal::ImageFs, "imagefs.available", Resource::Disk),
    (Signal::ImageFsInodes, "imagefs.inodesFree", Resource::Inodes),
    (Signal::Pid, "pid.available", Resource::Pids),
];

/// What pods use up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Resource {
    Memory,
    Disk,
    Inodes,
    Pids,
}

impl fmt::Display for Resource {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            Resource::Memory => "memory",
            Resource::Disk => "ephemeral-storage",
            Resource::Inodes => "inodes",
            Resource::Pids => "pids",
        })
    }
}

impl Signal {
    /// As `--eviction-hard` spells it.
    pub fn name(self) -> &'static str {
        if self == Signal::PodsMemory {
            return "allocatableMemory.available";
        }
        SIGNALS.iter().find(|(signal, ..)| *signal == self).map_or("", |(_, name, _)| name)
    }

    /// What is reclaimed when there is too little.
    pub fn resource(self) -> Resource {
        let named = self.named_as();
        SIGNALS.iter().find(|(signal, ..)| *signal == named).map_or(Resource::Disk, |(_, _, resource)| *resource)
    }

    /// The signal of `--eviction-hard` whose threshold applies.
    pub(super) fn named_as(self) -> Signal {
        if self == Signal::PodsMemory { Signal::Memory } else { self }
    }
}

/// One measurement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Observation {
    /// What is left.
    pub available: u64,
    /// All there is.
    pub capacity: u64,
}

/// What was measured; a signal that cannot be read is missing.
pub type Observations = BTreeMap<Signal, Observation>;

/// `--eviction-hard`, and the other settings of eviction.
#[derive(Debug, Clone, PartialEq)]
pub struct Thresholds(BTreeMap<Signal, Threshold>, pub(super) Policy);

impl Default for Thresholds {
    /// Upstream's for inodes and, from 1 GB on, for memory; k3s's for disks.
    fn default() -> Self {
        Self(
            BTreeMap::from([
                (Signal::Memory, Threshold::Percent(10.0, 100 << 20)),
                (Signal::NodeFs, DISK),
                (Signal::NodeFsInodes, Threshold::Percent(5.0, u64::MAX)),
                (Signal::ImageFs, DISK),
                (Signal::ImageFsInodes, Threshold::Percent(5.0, u64::MAX)),
                (Signal::Pid, Threshold::Percent(10.0, u64::MAX)),
            ]),
            Policy::default(),
        )
    }
}

impl std::str::FromStr for Thresholds {
    type Err = String;

    /// `memory.available<100Mi,nodefs.available<10%`; signals that are not named are not watched.
    fn from_str(text: &str) -> Result<Self, String> {
        Ok(Self(parse_amounts(text, '<')?, Policy::default()))
    }
}

/// Splits a list of `SIGNAL`, `sign` and a value.
///
/// # Errors
/// For an unknown or repeated signal.
pub fn parse_list(text: &str, sign: char) -> Result<Vec<(Signal, &str)>, String> {
    let mut list = Vec::new();
    for part in text.split(',').map(str::trim).filter(|part| !part.is_empty()) {
        let example = if sign == '<' { "SIGNAL<THRESHOLD, such as memory.available<100Mi" } else { "SIGNAL=VALUE" };
        let (name, value) = part.split_once(sign).ok_or_else(|| format!("{part:?}: expected {example}"))?;
        // As upstream, these follow the thresholds of the file system that holds the containers.
        if matches!(name.trim(), "containerfs.available" | "containerfs.inodesFree") {
            continue;
        }
        let Some((signal, ..)) = SIGNALS.iter().find(|(_, known, _)| *known == name.trim()) else {
            let known = SIGNALS.map(|(_, name, _)| name).join(", ");
            return Err(format!("unknown eviction signal {name:?}; expected one of {known}"));
        };
        if list.iter().any(|(earlier, _)| earlier == signal) {
            return Err(format!("{name:?} is specified twice"));
        }
        list.push((*signal, value.trim()));
    }
    Ok(list)
}

/// Parses such a list of quantities and percentages. As upstream, `0%` and `100%` disable a signal.
///
/// # Errors
/// For an invalid signal or value.
pub fn parse_amounts(text: &str, sign: char) -> Result<BTreeMap<Signal, Threshold>, String> {
    let mut thresholds = BTreeMap::new();
    for (signal, value) in parse_list(text, sign)? {
        let threshold = match value.strip_suffix('%') {
            Some("0" | "100") => continue,
            Some(percent) => {
                let percent: f64 = percent.parse().map_err(|_| format!("{value:?} is not a percentage"))?;
                if !(0.0..=100.0).contains(&percent) {
                    return Err(format!("{value:?} is not between 0% and 100%"));
                }
                Threshold::Percent(percent, u64::MAX)
            }
            None => {
                let amount = Quantity::parse(value).map_err(|error| format!("{value:?}: {error}"))?;
                Threshold::Amount(u64::try_from(amount.value()).map_err(|_| format!("{value:?} is negative"))?)
            }
        };
        thresholds.insert(signal, threshold);
    }
    Ok(thresholds)
}

/// A threshold that is met.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Shortage {
    /// Of what there is too little.
    pub signal: Signal,
    /// How much there should be.
    pub threshold: u64,
    /// How much there is.
    pub available: u64,
}

impl Shortage {
    /// The threshold of a shortage of a disk.
    pub fn wanted(&self) -> Amount {
        match self.signal.resource() {
            Resource::Inodes => Amount { bytes: 0, inodes: self.threshold },
            _ => Amount::of_bytes(self.threshold),
        }
    }
}

impl Thresholds {
    /// Adds soft thresholds and minimum reclaims.
    #[must_use]
    pub fn with_policy(self, policy: Policy) -> Self {
        Self(self.0, policy)
    }

    /// The highest threshold of these signals, hard or soft; no less than the default, which also protects the store.
    pub fn highest(&self, signals: &[Signal], capacity: u64) -> u64 {
        let soft = self.1.soft.iter().filter(|soft| signals.contains(&soft.0)).map(|soft| soft.1.amount(capacity));
        let hard = signals.iter().map(|&it| self.amount(it, capacity).max(Self::default().amount(it, capacity)));
        hard.chain(soft).max().unwrap_or_default()
    }

    /// What there is too little of, the most urgent first.
    pub fn met(&self, observations: &Observations) -> Vec<Shortage> {
        let check = |(&signal, &Observation { available, capacity }): (&Signal, &Observation)| {
            let threshold = self.amount(signal, capacity);
            (available < threshold).then_some(Shortage { signal, threshold, available })
        };
        observations.iter().filter_map(check).collect()
    }

    /// Whether memory falls below twice its threshold if the change since `before` repeats itself that many `times`. A shortage
    /// that exists already does not count: one that eviction cannot end would keep the node busy.
    #[allow(clippy::cast_precision_loss, reason = "an estimate")]
    pub fn is_memory_nearly_short(&self, before: &Observations, now: &Observations, times: f64) -> bool {
        let is_near = |signal: Signal| {
            let Some(&Observation { available, capacity }) = now.get(&signal) else { return false };
            let decrease = before.get(&signal).map_or(0, |before| before.available.saturating_sub(available));
            let threshold = self.amount(signal, capacity) as f64;
            threshold > 0.0 && available as f64 - decrease as f64 * times < 2.0 * threshold
        };
        (is_near(Signal::Memory) || is_near(Signal::PodsMemory)) && self.met(now).is_empty()
    }

    /// The threshold of a signal at this capacity; 0 for one that is not watched.
    pub fn amount(&self, signal: Signal, capacity: u64) -> u64 {
        self.0.get(&signal.named_as()).map_or(0, |threshold| threshold.amount(capacity))
    }
}

/// The conditions of the node that follow from its shortages.
#[derive(Debug, Default)]
pub struct Conditions {
    memory: Option<Instant>,
    disk: Option<Instant>,
    pid: Option<Instant>,
    pub(super) history: History,
}

impl Conditions {
    /// Takes in what is short now.
    pub fn observe(&mut self, shortages: &[Shortage], now: Instant, transition: Duration) -> Pressure {
        for shortage in shortages {
            let last = match shortage.signal.resource() {
                Resource::Memory => &mut self.memory,
                Resource::Disk | Resource::Inodes => &mut self.disk,
                Resource::Pids => &mut self.pid,
            };
            *last = Some(now);
        }
        let holds = |last: Option<Instant>| last.is_some_and(|last| now.duration_since(last) < transition);
        Pressure { memory: holds(self.memory), disk: holds(self.disk), pid: holds(self.pid) }
    }
}

/// Reads the signals in `/proc`.
pub fn read() -> Observations {
    let mut observations = Observations::new();
    let text = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
    let meminfo = text("/proc/meminfo");
    let field = |name: &str| {
        let line = meminfo.lines().find_map(|line| line.strip_prefix(name))?;
        Some(line.split_whitespace().next()?.parse::<u64>().ok()? * 1024)
    };
    if let (Some(available), Some(capacity)) = (field("MemAvailable:"), field("MemTotal:")) {
        observations.insert(Signal::Memory, Observation { available, capacity });
    }
    let taken = text("/proc/loadavg");
    let taken: Option<u64> = taken.split_whitespace().nth(3).and_then(|pair| pair.split_once('/')?.1.parse().ok());
    if let Some((capacity, taken)) = pid_capacity().zip(taken) {
        observations.insert(Signal::Pid, Observation { available: capacity.saturating_sub(taken), capacity });
    }
    observations
}

/// Reads the signals of the file systems of the folders.
pub fn read_disks(node_fs: &Path, image_fs: &Path) -> Observations {
    let mut observations = Observations::new();
    for (folder, bytes, inodes) in
        [(node_fs, Signal::NodeFs, Signal::NodeFsInodes), (image_fs, Signal::ImageFs, Signal::ImageFsInodes)]
    {
        let Ok(room::Space { available, capacity, .. }) = room::measure(folder) else { continue };
        observations.insert(bytes, Observation { available: available.bytes, capacity: capacity.bytes });
        // Some file systems count no inodes.
        if capacity.inodes > 0 {
            observations.insert(inodes, Observation { available: available.inodes, capacity: capacity.inodes });
        }
    }
    observations
}

/// How many processes and threads the kernel allows. On small machines `threads-max` is by far the lower limit.
pub fn pid_capacity() -> Option<u64> {
    let read = |name: &str| std::fs::read_to_string(format!("/proc/sys/kernel/{name}")).ok()?.trim().parse().ok();
    ["pid_max", "threads-max"].into_iter().filter_map(read).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn observed(signal: Signal, available: u64, capacity: u64) -> Observations {
        Observations::from([(signal, Observation { available, capacity })])
    }

    #[test]
    fn thresholds_are_written_as_for_upstreams_kubelet() {
        let thresholds: Thresholds = "memory.available<100Mi, nodefs.available<10%".parse().unwrap();
        assert_eq!(thresholds.met(&observed(Signal::Memory, 99 << 20, 1 << 30)).len(), 1);
        assert_eq!(thresholds.met(&observed(Signal::Memory, 100 << 20, 1 << 30)), []);
        let short = thresholds.met(&observed(Signal::NodeFs, 9, 100));
        assert_eq!(short, [Shortage { signal: Signal::NodeFs, threshold: 10, available: 9 }]);
        assert_eq!(thresholds.met(&observed(Signal::Pid, 0, 100)), [], "not named, not watched");
        for bad in
            ["memory.available", "memory.free<1Mi", "memory.available<x", "nodefs.available<200%", "pid.available<-1"]
        {
            assert!(bad.parse::<Thresholds>().is_err(), "{bad}");
        }
    }

    #[test]
    fn memory_that_is_low_or_falls_fast_is_nearly_short() {
        let thresholds: Thresholds = "memory.available<100".parse().unwrap();
        let left = |available| observed(Signal::PodsMemory, available, 10_000);
        let is_near = |before, now| thresholds.is_memory_nearly_short(&left(before), &left(now), 10.0);
        assert_eq!([is_near(1000, 990), is_near(500, 1000), is_near(50, 50)], [false; 3]);
        assert_eq!([is_near(1000, 900), is_near(150, 150)], [true; 2]);
    }

    #[tokio::test]
    async fn a_condition_outlives_its_shortage_for_a_while() {
        let (mut conditions, now) = (Conditions::default(), Instant::now());
        let shortage = Shortage { signal: Signal::NodeFsInodes, threshold: 2, available: 1 };
        let disk = Pressure { disk: true, ..Pressure::default() };
        assert_eq!(conditions.observe(&[shortage], now, TRANSITION_PERIOD), disk);
        assert_eq!(conditions.observe(&[], now + TRANSITION_PERIOD / 2, TRANSITION_PERIOD), disk);
        assert_eq!(conditions.observe(&[], now + TRANSITION_PERIOD, TRANSITION_PERIOD), Pressure::default());
    }
}
