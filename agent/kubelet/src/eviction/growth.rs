//! Finds a volume that keeps growing beyond its claim, on one disk.
//!
//! If the disk lacks inodes rather than bytes, each counts as the disk's bytes per inode, so a claim has its share of them.
//!
//! Stopping its pod frees nothing, so the disk stays short. If only copies were then purged, the pod would return and take their
//! room too. A marker therefore holds them back until the shortage ends or no volume exceeds its claim, also across restarts.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use coracle_common::room::{self, Amount, SIGNIFICANT};
use coracle_volumes::sizes::{Measured, Size, Sizes};

use super::signals::{Observations, Resource, Signal};

/// Volumes are followed from when the disk has less than so many times its threshold.
const NEAR_FACTOR: u64 = 4;
/// Growth that ended longer before the shortage has not caused it.
const RECENT: Duration = Duration::from_secs(15);
/// The least and the most time that a shortage waits for the measurements of volumes.
const DECISION_DELAY: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));
/// It waits longer for a volume that grows fast enough to count as overgrown within this time.
const SLOWEST_GROWTH: Duration = Duration::from_mins(10);

/// What a disk has, in bytes.
#[derive(Clone, Copy, Default)]
pub(super) struct Level {
    pub available: u64,
    pub threshold: u64,
    /// It lacks room, and the grace period of that is over.
    pub is_short: bool,
    /// The bytes for which an inode counts, if the level is that of inodes.
    inode_bytes: Option<u64>,
}

impl Level {
    /// That of the scarcer resource. `judge` gets a resource with what is available and its capacity, and returns its threshold
    /// and whether it is short.
    pub fn of(observations: &Observations, judge: &dyn Fn(Resource, u64, u64) -> (u64, bool)) -> Self {
        let Some(disk) = observations.get(&Signal::NodeFs) else { return Self::default() };
        let (threshold, is_short) = judge(Resource::Disk, disk.available, disk.capacity);
        let bytes = Self { available: disk.available, threshold, is_short, inode_bytes: None };
        let Some(seen) = observations.get(&Signal::NodeFsInodes).filter(|seen| seen.capacity > 0) else { return bytes };
        let (threshold, is_short) = judge(Resource::Inodes, seen.available, seen.capacity);
        let unit = (disk.capacity / seen.capacity).max(1);
        let [available, threshold] = [seen.available, threshold].map(|count| count.saturating_mul(unit));
        let inodes = Self { available, threshold, is_short, inode_bytes: Some(unit) };
        if (inodes.is_short, inodes.is_near()) > (bytes.is_short, bytes.is_near()) { inodes } else { bytes }
    }

    /// A measurement in the unit of this level. `last` is the previous result for its volume.
    fn convert(self, size: Size, last: Option<Size>) -> Size {
        let (bytes, growth) =
            self.inode_bytes.map_or((size.bytes, size.growth), |unit| (size.inodes.saturating_mul(unit), 0));
        // There may have been several measurements since.
        let growth = last.map_or(0, |last| bytes.saturating_sub(last.bytes)).max(growth);
        Size { bytes, growth, ..size }
    }

    pub fn is_near(self) -> bool {
        self.available < self.threshold.saturating_mul(NEAR_FACTOR)
    }

    fn least_growth(self) -> u64 {
        room::least_gain(Amount::of_bytes(self.threshold)).bytes / 2
    }
}

/// The volumes of one disk.
#[derive(Default)]
pub(super) struct Growth {
    level: Level,
    near_since: Option<Instant>,
    short_since: Option<Instant>,
    volumes: BTreeMap<PathBuf, Track>,
    has_marker: bool,
    /// The disk had plenty at the last update, and has no marker.
    is_idle: bool,
}

struct Track {
    volume: Measured,
    size: Size,
    /// Its first measurement while it is followed, and what was available then.
    base: Option<(Size, u64)>,
    /// The same since the disk is short, because another file may have taken much room before.
    onset: Option<(Size, u64)>,
    /// The last measurement that showed growth.
    spurt: Option<Size>,
}

impl Track {
    fn is_beyond_claim(&self) -> bool {
        self.volume.requested.is_some_and(|requested| self.size.bytes > requested)
    }
}

impl Growth {
    /// Takes in a measurement of the disk, and the latest sizes of its volumes.
    pub async fn update(&mut self, agent_dir: &Path, disk: &Path, level: Level) {
        if self.is_idle && !level.is_near() {
            return;
        }
        let (agent_dir, disk) = (agent_dir.to_owned(), disk.to_owned());
        let read = coracle_tasks::spawn_blocking(move || {
            let marker = marker(&agent_dir, &disk);
            if !level.is_short {
                let _ = fs::remove_file(&marker);
            }
            let mut volumes = Sizes::global().all();
            // A volume on a network file system has no size, and is not touched here.
            // Nor is a replicated one, which has taken its room in advance and may be frozen.
            volumes.retain(|volume| !coracle_volumes::replicated::contains(&volume.path));
            volumes.retain(|volume| volume.size.is_some() && room::frees_space_for(&volume.path, &disk));
            (volumes, marker.exists())
        });
        let Ok((volumes, has_marker)) = read.await else { return };
        let is_falling = self.level.available.saturating_sub(level.available) >= level.least_growth();
        self.has_marker = has_marker;
        self.observe(volumes, level, Instant::now());
        if level.is_near() && (is_falling || self.is_undecided(Instant::now())) {
            Sizes::global().hurry();
        }
    }

    fn observe(&mut self, volumes: Vec<Measured>, level: Level, now: Instant) {
        if level.inode_bytes.is_some() != self.level.inode_bytes.is_some() {
            self.restart();
        }
        // Some file systems vary their number of inodes, and measurements must stay comparable.
        let unit = level.inode_bytes.and(self.level.inode_bytes).or(level.inode_bytes);
        let level = Level { inode_bytes: unit, ..level };
        let mut before = std::mem::take(&mut self.volumes);
        self.level = level;
        self.is_idle = !level.is_near();
        self.short_since = level.is_short.then(|| self.short_since.unwrap_or(now));
        self.near_since = level.is_near().then(|| self.near_since.unwrap_or(now));
        let Some(since) = self.near_since else { return };
        for volume in volumes {
            let Some(size) = volume.size else { continue };
            let size = level.convert(size, before.get(&volume.path).map(|track| track.size));
            let (base, onset, spurt) =
                before.remove(&volume.path).map_or((None, None, None), |track| (track.base, track.onset, track.spurt));
            let first =
                |known: Option<_>, since: Instant| known.or((size.at >= since).then_some((size, level.available)));
            let (base, onset) = (first(base, since), self.short_since.and_then(|since| first(onset, since)));
            let spurt = if size.growth > 0 { Some(size) } else { spurt };
            self.volumes.insert(volume.path.clone(), Track { volume, size, base, onset, spurt });
        }
    }

    /// What it follows.
    pub fn resource(&self) -> Resource {
        if self.level.inode_bytes.is_some() { Resource::Inodes } else { Resource::Disk }
    }

    /// The volumes that exceed their claims and fill the disk.
    pub fn overgrown(&self) -> impl Iterator<Item = &Measured> {
        self.volumes
            .values()
            .filter(|track| track.is_beyond_claim() && self.is_filling(track))
            .map(|track| &track.volume)
    }

    /// Its last growth, unless that is too old to have caused the shortage.
    fn recent_spurt(&self, track: &Track) -> Option<Size> {
        let (spurt, since) = track.spurt.zip(self.short_since)?;
        (since.saturating_duration_since(spurt.at) <= RECENT).then_some(spurt)
    }

    fn is_filling(&self, track: &Track) -> bool {
        let Some(spurt) = self.recent_spurt(track) else { return false };
        let least = self.level.least_growth();
        // Nothing can grow on a disk that is completely full, so the last growth must do.
        if self.level.available < SIGNIFICANT.bytes && spurt.growth >= least {
            return true;
        }
        // Its growth must be a good part of what the disk has lost.
        track.base.into_iter().chain(track.onset).any(|(base, available)| {
            track.size.bytes.saturating_sub(base.bytes) >= least.max(self.share_of_loss(available))
        })
    }

    /// The part of what the disk has lost since it had `available` bytes that makes a volume its cause.
    fn share_of_loss(&self, available: u64) -> u64 {
        available.saturating_sub(self.level.available) / 4
    }

    /// Whether measurements are missing that could show an overgrown volume.
    pub fn is_undecided(&self, now: Instant) -> bool {
        let Some(since) = self.short_since else { return false };
        let is_open = |track: &Track| {
            let has_two = track.base.is_some_and(|(base, _)| track.size.at > base.at);
            !track.volume.pods.is_empty() && (track.size.at < since || (track.is_beyond_claim() && !has_two))
        };
        // After a start, the volume that has caused a marker may not be measured yet.
        let is_waiting = self.volumes.values().any(is_open) || (self.has_marker && !self.is_held());
        let waited = now.saturating_duration_since(since);
        waited < if is_waiting { DECISION_DELAY.1 } else { DECISION_DELAY.0 }
            || self.volumes.values().any(|track| self.is_suspect(track, waited))
    }

    /// Whether a volume may be filling the disk too slowly for a verdict so far. Waiting is safe only while the disk has room
    /// for the growth that a verdict needs, and loses little.
    fn is_suspect(&self, track: &Track, waited: Duration) -> bool {
        let (Some((onset, available)), Some(_)) = (track.onset, self.recent_spurt(track)) else { return false };
        let (least, grown) = (self.level.least_growth(), track.size.bytes.saturating_sub(onset.bytes));
        let keeps_pace = grown.saturating_mul(SLOWEST_GROWTH.as_secs()) >= least.saturating_mul(waited.as_secs());
        let has_room = self.level.available >= least.saturating_sub(grown) + SIGNIFICANT.bytes;
        let is_safe = has_room && self.share_of_loss(available) < least;
        let is_writer = !track.volume.pods.is_empty() && track.is_beyond_claim();
        is_writer && is_safe && grown < least && (keeps_pace || waited < DECISION_DELAY.1)
    }

    /// Whether the shortage is the work of a stopped pod. The claim of a volume without a pod may be unknown.
    pub fn is_held(&self) -> bool {
        self.has_marker
            && self.volumes.values().any(|track| track.is_beyond_claim() || track.volume.requested.is_none())
    }

    /// Growth before a pod was stopped is not held against the next pod.
    pub fn restart(&mut self) {
        (self.near_since, self.short_since) = (None, None);
        self.volumes.clear();
    }
}

/// Records that a pod is stopped for filling the disk of `disk`. The marker needs no block. This blocks.
pub(super) fn note_stop(agent_dir: &Path, disk: &Path) {
    if let Err(error) = fs::File::create(marker(agent_dir, disk)) {
        tracing::warn!(%error, "failed to record that a pod has filled the disk");
    }
}

pub(super) fn marker(agent_dir: &Path, disk: &Path) -> PathBuf {
    agent_dir.join(format!("overgrown-{}", fs::metadata(disk).map_or(0, |found| found.dev())))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// Observes a volume with a claim of 100 MiB every 2 s, on a disk with a threshold of 40 MiB. Each step has the MiB of the
    /// volume and those available. Returns whether it is overgrown in the end, and whether that is undecided.
    fn verdict(steps: &[(u64, u64)]) -> (bool, bool) {
        let (mut growth, mut now, mut last) = (Growth::default(), Instant::now(), 0);
        for (held, available) in steps {
            now += Duration::from_secs(2);
            let size = Size { bytes: held * MIB, inodes: 1, growth: (held - last) * MIB, at: now };
            last = *held;
            let volume = Measured {
                requested: Some(100 * MIB),
                pods: vec!["p".to_owned()],
                size: Some(size),
                ..Measured::default()
            };
            let level =
                Level { available: available * MIB, threshold: 40 * MIB, is_short: *available < 40, inode_bytes: None };
            growth.observe(vec![volume], level, now);
        }
        (growth.overgrown().count() == 1, growth.is_undecided(now))
    }

    #[test]
    fn only_a_volume_that_fills_the_disk_beyond_its_claim_is_overgrown() {
        assert!(verdict(&[(200, 100), (230, 70), (265, 35)]).0);
        assert!(verdict(&[(200, 500), (700, 0)]).0, "it has filled the disk between two measurements");
        assert!(!verdict(&[(20, 100), (50, 70), (85, 35)]).0, "it is within its claim");
        assert!(!verdict(&[(200, 150), (210, 140), (210, 20)]).0, "another file has taken the room");
        assert!(!verdict(&[(200, 70), (230, 41), (230, 45)]).0, "the disk is not short");
    }

    #[test]
    fn a_claim_has_its_share_of_the_inodes() {
        for (first, is_overgrown) in [(200, true), (20, false)] {
            let (mut growth, mut now) = (Growth::default(), Instant::now());
            for (added, available) in [(0, 100), (30, 70), (65, 35)] {
                now += Duration::from_secs(2);
                let size = Some(Size { bytes: 0, inodes: first + added, growth: 0, at: now });
                let volume = Measured { requested: Some(100 * MIB), size, ..Measured::default() };
                let is_short = available < 40;
                let level = Level { available: available * MIB, threshold: 40 * MIB, is_short, inode_bytes: Some(MIB) };
                growth.observe(vec![volume], level, now);
            }
            assert_eq!((growth.resource(), growth.overgrown().count() == 1), (Resource::Inodes, is_overgrown));
        }
    }

    #[test]
    fn a_sudden_shortage_waits_for_a_second_measurement() {
        assert_eq!(verdict(&[(200, 500), (200, 20)]), (false, true));
        assert_eq!(verdict(&[(200, 500), (200, 20), (200, 20)]), (false, false));
        assert_eq!(verdict(&[(200, 500), (200, 20), (210, 10)]), (true, false));
    }

    #[test]
    fn a_slow_writer_is_watched_until_it_is_convicted_or_the_disk_fills_without_it() {
        assert_eq!(verdict(&[(200, 500), (203, 39), (206, 36)]), (false, true));
        assert_eq!(verdict(&[(200, 500), (203, 39), (203, 39)]), (false, true), "it writes in bursts");
        assert_eq!(verdict(&[(200, 500), (203, 39), (206, 36), (209, 33)]), (true, false));
        assert_eq!(verdict(&[(200, 500), (203, 39), (204, 10)]), (false, false));
        assert_eq!(verdict(&[(200, 500), (201, 15), (201, 0)]), (false, false), "the disk is full");
        assert_eq!(verdict(&[(200, 500), (203, 8), (205, 6), (207, 4)]), (false, true));
        let after_another_file = [(200, 150), (203, 147), (206, 39), (209, 36), (212, 33)];
        assert_eq!([4, 5].map(|steps| verdict(&after_another_file[..steps])), [(false, true), (true, false)]);
        // One MiB is a fifth of the least growth, and so buys two minutes.
        for (held, steps, is_undecided) in [(203, 13, true), (203, 17, false), (204, 55, true), (204, 65, false)] {
            let resting = [vec![(200, 500), (203, 39)], vec![(held, 39); steps]].concat();
            assert_eq!(verdict(&resting), (false, is_undecided), "{held} {steps}");
        }
    }
}
