//! What is known about each volume, and which work is due. It makes no calls to the file system.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use coracle_runtime::FilesystemUsage;

use super::walk::{Folder, Probe};
use super::{Measured, Presence, Size, Storage};

/// A volume whose walk takes longer is large.
const SMALL_COST: Duration = Duration::from_millis(100);
/// Over time, the walks of a lane take the inverse of these as their share of one core.
const REST_FACTOR: u32 = 50;
const HURRIED_REST_FACTOR: u32 = 10;
const HURRY_LIFETIME: Duration = Duration::from_secs(30);
/// The store writes to the disk of the data directory all the time. Smaller changes of a disk are not worth a long walk.
const LARGE_CHANGE: FilesystemUsage = FilesystemUsage { used_bytes: 8 << 20, inodes_used: 256 };
/// Files that move between two volumes leave their disk unchanged, so each volume is walked this often in any case.
const WALK_LIFETIME: Duration = Duration::from_hours(6);
/// A walk without progress for this long hangs, and another may begin on other devices.
const WALK_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the word of a server that a claim exists is valid.
const BINDING_LIFETIME: Duration = Duration::from_hours(1);
/// Threads that dead mounts can hold: in one folder, and in all. The whole process has 64 for blocking work.
const SIBLING_CALLS_MAX: usize = 4;
const CALLS_MAX: usize = 16;

/// Who has reported a volume.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Source {
    StorageFolder,
    Pods,
    Server,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Lane {
    Small,
    Large,
}

#[derive(Default)]
pub(super) struct Ledger {
    volumes: BTreeMap<PathBuf, Tracked>,
    /// The paths of the calls that have not returned.
    calls: Vec<PathBuf>,
    walkers: BTreeMap<u64, Walker>,
    last_walker: u64,
    pub storage: Option<Storage>,
    pub hurried: Option<Instant>,
}

#[derive(Default)]
struct Tracked {
    known: Measured,
    /// When each source, as an index, has last reported it. `None` if its latest report lacks it.
    reported: [Option<Instant>; 3],
    probe: Probe,
    probed: Option<Instant>,
    /// How long the last walk has worked, and when it ended.
    cost: Duration,
    walked: Option<Instant>,
    /// The folder before the last complete walk, and the end of that.
    basis: Option<(Folder, Instant)>,
}

struct Walker {
    lane: Lane,
    device: Option<u64>,
    progressed: Instant,
}

impl Lane {
    pub(super) fn of(cost: Duration) -> Self {
        if cost > SMALL_COST { Self::Large } else { Self::Small }
    }
}

impl Ledger {
    pub(super) fn is_empty(&self) -> bool {
        self.volumes.is_empty()
    }

    pub(super) fn paths(&self) -> Vec<PathBuf> {
        self.volumes.keys().cloned().collect()
    }

    /// A volume whose probe is older than `max_age` is unknown.
    pub(super) fn all(&self, max_age: Duration) -> Vec<Measured> {
        self.volumes.values().map(|volume| volume.view(max_age)).collect()
    }

    pub(super) fn of(&self, path: &Path, max_age: Duration) -> Option<Measured> {
        self.volumes.get(path).map(|volume| volume.view(max_age))
    }

    /// Replaces the report of one source. A volume that no source reports is forgotten, which ends its walk.
    pub(super) fn report(&mut self, source: Source, volumes: Vec<Measured>, now: Instant) {
        for volume in self.volumes.values_mut() {
            volume.reported[source as usize] = None;
            if source == Source::Pods {
                volume.known.pods.clear();
            }
        }
        for Measured { path, namespace, claim, revision, requested, pods, .. } in volumes {
            let Tracked { known, reported, .. } = self.volumes.entry(path.clone()).or_default();
            // The name of a folder is only a hint: it may be cut off, or be that of an earlier claim.
            let is_named = source != Source::StorageFolder || known.claim.is_empty();
            if is_named && (known.namespace != namespace || known.claim != claim) {
                *known = Measured { path, namespace, claim, revision: None, requested: None, ..std::mem::take(known) };
            }
            // A claim never shrinks, and the copy that a pod has kept may be older than an expansion.
            known.requested = known.requested.max(requested);
            known.revision = known.revision.max(revision);
            known.pods.extend(pods);
            reported[source as usize] = Some(now);
        }
        self.volumes.retain(|_, volume| volume.reported.iter().any(Option::is_some));
    }

    pub(super) fn raise_request(&mut self, path: &Path, bytes: u64) {
        if let Some(volume) = self.volumes.get_mut(path) {
            volume.known.requested = volume.known.requested.max(Some(bytes));
        }
    }

    /// Forgets all volumes, which ends their walks.
    pub(super) fn clear(&mut self) {
        self.volumes.clear();
        self.storage = None;
    }

    /// Registers a call for a path, and returns whether it may begin.
    pub(super) fn enter(&mut self, path: &Path) -> bool {
        let siblings = self.calls.iter().filter(|other| other.parent() == path.parent()).count();
        let is_free = siblings < SIBLING_CALLS_MAX && self.calls.len() < CALLS_MAX;
        let may_begin = is_free && self.calls.iter().all(|other| other != path);
        if may_begin {
            self.calls.push(path.to_owned());
        }
        may_begin
    }

    pub(super) fn leave(&mut self, path: &Path) {
        self.calls.retain(|other| other != path);
    }

    pub(super) fn record_probe(&mut self, path: &Path, probe: Probe, now: Instant) {
        let Some(volume) = self.volumes.get_mut(path) else { return };
        let is_same =
            |old: &Folder| matches!(&probe, Probe::Folder(new) if (new.device, new.inode) == (old.device, old.inode));
        if probe != Probe::Failed && volume.basis.as_ref().is_some_and(|(old, _)| !is_same(old)) {
            volume.known.size = None;
            volume.basis = None;
            volume.walked = None;
        }
        volume.probe = probe;
        volume.probed = Some(now);
        if volume.is_unchanged(now) {
            volume.known.size = volume.known.size.map(|size| Size { growth: 0, at: now, ..size });
        }
    }

    /// Registers a walker for a lane that has none at work, and returns it with the volumes that are due.
    pub(super) fn begin(&mut self, lane: Lane, now: Instant) -> Option<(u64, Vec<(PathBuf, Folder)>)> {
        let others = || self.walkers.values().filter(move |walker| walker.lane == lane);
        if others().any(|walker| now.duration_since(walker.progressed) < WALK_TIMEOUT) {
            return None;
        }
        let members = || self.volumes.iter().filter(move |(_, volume)| Lane::of(volume.cost) == lane);
        let is_hurried = self.hurried.is_some_and(|then| now.duration_since(then) < HURRY_LIFETIME);
        let factor = if is_hurried { HURRIED_REST_FACTOR } else { REST_FACTOR };
        let factor = factor.saturating_mul(u32::try_from(members().count()).unwrap_or(u32::MAX));
        let mut due = Vec::new();
        for (path, volume) in members() {
            let Probe::Folder(folder) = &volume.probe else { continue };
            let has_rested =
                volume.walked.is_none_or(|then| now.duration_since(then) >= volume.cost.saturating_mul(factor));
            let hangs = others().any(|walker| walker.device == Some(folder.device));
            if has_rested && !hangs && !volume.is_unchanged(now) {
                due.push((path.clone(), folder.clone()));
            }
        }
        if due.is_empty() {
            return None;
        }
        self.last_walker += 1;
        self.walkers.insert(self.last_walker, Walker { lane, device: None, progressed: now });
        Some((self.last_walker, due))
    }

    /// Records the progress of a walker, and returns whether its volume is still wanted.
    pub(super) fn proceed(&mut self, walker: u64, path: &Path, now: Instant) -> bool {
        let device = self.volumes.get(path).and_then(Tracked::device);
        if let Some(walker) = self.walkers.get_mut(&walker) {
            walker.device = device;
            walker.progressed = now;
        }
        device.is_some()
    }

    /// `total` is `None` if the walk has failed or was cut short.
    pub(super) fn record_walk(
        &mut self,
        path: &Path,
        folder: Folder,
        total: Option<FilesystemUsage>,
        cost: Duration,
        now: Instant,
    ) {
        let Some(volume) = self.volumes.get_mut(path) else { return };
        // A volume that has proven large continues in the other lane at once.
        let changes_lane = total.is_none() && Lane::of(cost) > Lane::of(volume.cost);
        volume.walked = (!changes_lane).then_some(now);
        volume.cost = cost;
        if let Some(FilesystemUsage { used_bytes: bytes, inodes_used: inodes }) = total {
            let growth = volume.known.size.map_or(0, |old| bytes.saturating_sub(old.bytes));
            volume.known.size = Some(Size { bytes, inodes, growth, at: now });
            volume.basis = Some((folder, now));
        }
    }

    pub(super) fn end(&mut self, walker: u64) {
        self.walkers.remove(&walker);
    }
}

impl Tracked {
    fn device(&self) -> Option<u64> {
        match &self.probe {
            Probe::Folder(folder) => Some(folder.device),
            _ => None,
        }
    }

    /// Whether its file system shows no change since the last walk.
    fn is_unchanged(&self, now: Instant) -> bool {
        let (Probe::Folder(new), Some((old, then))) = (&self.probe, &self.basis) else { return false };
        let tolerated = if Lane::of(self.cost) == Lane::Large { LARGE_CHANGE } else { FilesystemUsage::default() };
        new.disk.used_bytes.abs_diff(old.disk.used_bytes) <= tolerated.used_bytes
            && new.disk.inodes_used.abs_diff(old.disk.inodes_used) <= tolerated.inodes_used
            // A file system without a size shows no change at all.
            && new.disk.capacity_bytes > 0
            && now.duration_since(*then) < WALK_LIFETIME
    }

    fn view(&self, max_age: Duration) -> Measured {
        let presence = match self.probe {
            _ if self.probed.is_none_or(|then| then.elapsed() > max_age) => Presence::Unknown,
            Probe::Folder(_) | Probe::Opaque => Presence::Exists,
            Probe::Missing => Presence::Missing,
            Probe::Failed => Presence::Unknown,
        };
        let is_named = self.reported[Source::Server as usize].is_some_and(|then| then.elapsed() < BINDING_LIFETIME);
        Measured {
            presence,
            is_bound: is_named || self.reported[Source::Pods as usize].is_some(),
            device: self.device(),
            size: self.known.size.filter(|_| presence == Presence::Exists),
            ..self.known.clone()
        }
    }
}
