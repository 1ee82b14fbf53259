//! Copies folders that pods write to, so that the copy is what a crash at one moment would have left.
//!
//! Passes ahead copy while the pods run. The last pass, with the pods frozen, reads only what has changed since. All of it blocks.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use coracle_apimachinery::ordering::Gather;
use coracle_common::room::{Amount, Grant, Purpose};
use coracle_host::tree::{self, Copier, CopyError, Progress, RestingPart};
use coracle_runtime::Runtime;

use super::pauses::{Pauses, Users};
use super::{VolumeError, local_path, usage};

/// The longest pause. Probes of others and clients' timeouts usually allow for it.
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// A pass ahead that is this fast is followed by the pause.
const PAUSE_AIM: Duration = Duration::from_millis(200);
/// So is one that has read fewer bytes, unless removals have made it too slow for a pause.
const READ_NEGLIGIBLE: u64 = 1 << 20;
/// Passes ahead before each attempt at a pause.
const PASSES_MAX: usize = 4;
/// Files count as unchanged only if they are this much older than a pass.
const PASS_INTERVAL: Duration = Duration::from_secs(2);
const ATTEMPTS: usize = 5;
const CALM_TIMEOUT: Duration = Duration::from_secs(600);
/// After so many bytes the copy is synced, so that the store's own syncs do not wait behind gigabytes.
const SYNC_STEP: u64 = 64 << 20;
/// Free space is checked after so many bytes or entries, and this much more than the reserve must be left.
const ROOM_STEP: (u64, u64) = (4 << 20, 256);

/// What must stay free of a disk, and of its inodes, of the given capacity.
pub type Reserve = Arc<dyn Fn(&usage::Usage) -> (u64, u64) + Send + Sync>;

/// What a copy needs of its node.
#[derive(Clone)]
pub struct Node {
    pub runtime: Arc<dyn Runtime>,
    pub reserve: Reserve,
    pub pauses: Pauses,
    pub pods_dir: PathBuf,
}

/// Why there is no copy.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    #[error(transparent)]
    Volume(#[from] VolumeError),
    #[error(transparent)]
    Copy(#[from] CopyError),
    #[error(
        "the copy needs {needed} more {unit}, but only {spare} are free above the eviction threshold: free disk space, \
         or enlarge the disk"
    )]
    NoRoom { needed: u64, spare: u64, unit: &'static str },
    #[error(
        "the folder holds {} MiB in {} files, but the volume has room for {} MiB and {inodes} files: enlarge the claim",
        size.read.div_ceil(1 << 20), size.entries, bytes >> 20
    )]
    TooLarge { size: Progress, bytes: u64, inodes: u64 },
    #[error("a consistent copy would pause the volume's pods for more than {} s: stop them until it is made", PAUSE_MAX.as_secs())]
    TooSlow,
    #[error("pods of the volume were starting or stopping during each attempt to pause them")]
    Interrupted,
    #[error("freeze the pods of the volume: {0}")]
    Freeze(io::Error),
    #[error("the copy is no longer requested")]
    Cancelled,
}

/// One copy, of one moment for all its folders.
pub(crate) struct Order<'a> {
    pub node: &'a Node,
    /// Each source, and the empty folder for its copy. The parent of that is on the same disk, and has no quota.
    pub pairs: &'a [(&'a Path, &'a Path)],
    /// The claims of the sources; their pods are looked up.
    pub users: Users,
    /// Runs once, when most is copied and the pods still run.
    pub prepare: Option<&'a dyn Fn() -> Result<(), Failure>>,
    /// Gets the percentage that is done, and returns whether to continue.
    pub report: &'a dyn Fn(u8) -> bool,
}

/// The result of an [`Order`].
pub(crate) struct Copied {
    /// How long the pods were paused.
    pub pause: Duration,
    /// What the copy of each source lacks.
    pub left_out: Vec<Vec<RestingPart>>,
}

/// Keeps one pass from filling the disk of its target, or its cache.
pub(crate) struct Pace<'a> {
    node: &'a Node,
    target: &'a Path,
    /// Where the room was checked last.
    checked: Option<Progress>,
    /// The room for the rest of the pass.
    grant: Option<Grant>,
    /// Pods are frozen, and must not wait while room is reclaimed.
    is_paused: bool,
    synced: u64,
    /// Spent on syncs, which the last pass does not make.
    waited: Duration,
}

impl Node {
    /// Fails unless `bytes` more fit above the eviction threshold of the disk that has the target's parent.
    pub(crate) fn check_room(&self, target: &Path, bytes: u64) -> Result<(), Failure> {
        self.grant(target, bytes, false).map(drop)
    }

    pub(crate) fn grant(&self, target: &Path, bytes: u64, is_paused: bool) -> Result<Grant, Failure> {
        let folder = target.with_file_name("");
        let (kept_bytes, kept_inodes) = (self.reserve)(&usage::of_file_system(&folder)?);
        let needed = Amount { bytes: bytes.saturating_add(2 * ROOM_STEP.0), inodes: 2 * ROOM_STEP.1 };
        let purpose = Purpose::Copy(Amount { bytes: kept_bytes, inodes: kept_inodes });
        let granted = purpose.try_grant(&folder, needed).or_else(|refusal| {
            // Below its threshold, the node waits for copies to end, and holds the turn that reclaiming needs.
            let is_short = refusal.kept.minus(refusal.available) != Amount::default();
            if is_paused || is_short { Err(refusal) } else { purpose.grant_blocking(&folder, needed) }
        });
        granted.map_err(|refusal| {
            let spare = refusal.available.minus(refusal.kept);
            match refusal.lack.bytes {
                0 => Failure::NoRoom { needed: needed.inodes, spare: spare.inodes, unit: "inodes" },
                _ => Failure::NoRoom { needed: needed.bytes >> 20, spare: spare.bytes >> 20, unit: "MiB" },
            }
        })
    }
}

fn count_left_out(copiers: &[Copier]) -> usize {
    copiers.iter().map(|copier| copier.left_out().len()).sum()
}

impl Order<'_> {
    /// `resting`: what the copy of each source may leave out. The copy is not synced.
    pub fn run(&self, resting: Vec<Vec<RestingPart>>) -> Result<Copied, Failure> {
        let open =
            |(source, target): &(&Path, &Path)| Copier::new(source, target).map_err(VolumeError::io("open", source));
        let mut copiers = self.pairs.iter().map(open).collect::<Result<Vec<_>, _>>()?;
        let mut resting = resting.into_iter();
        let mut totals = Vec::new();
        for (copier, (source, _)) in copiers.iter_mut().zip(self.pairs) {
            let parts = resting.next().unwrap_or_default();
            totals.push(size(source, &parts));
            copier.leave_out(parts);
        }
        let mut totals = Some(totals);
        if let Some(prepare) = self.prepare {
            self.pass_ahead(&mut copiers, totals.take()).and_then(|_| prepare())?;
        }
        for attempt in 0..ATTEMPTS {
            if attempt > 0 {
                self.await_calm()?;
            }
            // Parts that stop resting one after the other must not use up the attempts.
            if attempt == ATTEMPTS / 2 {
                totals = self.include_resting(&mut copiers);
            }
            match self.copy_ahead(&mut copiers, &mut totals).and_then(|expected| self.finish(&mut copiers, expected)) {
                Err(Failure::Interrupted) => {}
                Err(failure) => return Err(failure),
                Ok(pause) => {
                    let left_out = copiers.iter().map(|copier| copier.left_out().to_vec()).collect();
                    return Ok(Copied { pause, left_out });
                }
            }
        }
        Err(Failure::Interrupted)
    }

    /// Returns what the next pass must copy in addition, so that it stops at once if that does not fit.
    fn include_resting(&self, copiers: &mut [Copier]) -> Option<Vec<Progress>> {
        let lists: Vec<_> = copiers.iter_mut().map(|copier| copier.leave_out(Vec::new())).collect();
        let measure = |(parts, (source, _)): (&Vec<RestingPart>, &(&Path, &Path))| {
            let mut added = size(source, &[]);
            let copied = size(source, parts);
            added.entries = added.entries.saturating_sub(copied.entries);
            added.read = added.read.saturating_sub(copied.read);
            added
        };
        lists.iter().any(|parts| !parts.is_empty()).then(|| lists.iter().zip(self.pairs).map(measure).collect())
    }

    /// Waits while a pod of the volumes starts or stops, which may include an image pull or a grace period.
    fn await_calm(&self) -> Result<(), Failure> {
        let begun = Instant::now();
        loop {
            std::thread::sleep(PASS_INTERVAL);
            self.report(99)?;
            if begun.elapsed() > CALM_TIMEOUT || !self.node.pauses.is_busy(&self.current_users()) {
                return Ok(());
            }
        }
    }

    /// Returns how long the latest pass took.
    fn copy_ahead(&self, copiers: &mut [Copier], totals: &mut Option<Vec<Progress>>) -> Result<Duration, Failure> {
        let mut took = Duration::ZERO;
        for pass in 1..=PASSES_MAX {
            let begun = Instant::now();
            let resting = count_left_out(copiers);
            let (time, read) = self.pass_ahead(copiers, totals.take())?;
            // The time in which a part that no longer rests was copied whole says nothing about the next pass.
            let has_woken = count_left_out(copiers) < resting;
            if has_woken && pass == PASSES_MAX {
                return Err(Failure::Interrupted);
            }
            let before = std::mem::replace(&mut took, time);
            // What still takes time is the listing of unchanged files, or files that never rest.
            let is_listing = pass > 1 && read < READ_NEGLIGIBLE && took <= PAUSE_MAX;
            let has_converged = is_listing || (pass > 2 && took > before * 3 / 4 && !has_woken);
            if took < PAUSE_AIM || has_converged || pass == PASSES_MAX || self.uids().is_empty() {
                break;
            }
            // The second pass shows whether enough files are that young to wait for them.
            if pass > 1 {
                std::thread::sleep(PASS_INTERVAL.saturating_sub(begun.elapsed()));
            }
        }
        Ok(took)
    }

    /// Returns how long it took without syncs, and the bytes that it read. Only a pass that copies whole trees has `totals`.
    fn pass_ahead(&self, copiers: &mut [Copier], totals: Option<Vec<Progress>>) -> Result<(Duration, u64), Failure> {
        let (totals, mut took, mut read) = (totals.unwrap_or_default(), Duration::ZERO, 0_u64);
        let all: u64 = totals.iter().map(Progress::weight).sum();
        for (at, (copier, (source, target))) in copiers.iter_mut().zip(self.pairs).enumerate() {
            copier.settle().map_err(VolumeError::io("sync", source))?;
            let (mut pace, begun) = (Pace::new(self.node, target), Instant::now());
            let done: u64 = totals.iter().take(at).map(Progress::weight).sum();
            let check = |progress: Progress| {
                self.report((done + progress.weight()).saturating_mul(100).checked_div(all).unwrap_or(99))?;
                // Reflinks need no room. Without them, the disk is not filled just to find that out.
                let total = totals.get(at).filter(|_| progress.written > 0);
                pace.check_room(progress, total.map_or(0, |total| total.read.saturating_sub(progress.read)))?;
                pace.sync_in_steps(progress)
            };
            read = read.saturating_add(metered(|check| copier.copy_ahead(check), check)?.read);
            took += begun.elapsed().saturating_sub(pace.waited);
        }
        Ok((took, read))
    }

    fn finish(&self, copiers: &mut [Copier], expected: Duration) -> Result<Duration, Failure> {
        let users = self.current_users();
        let uids = users.uids.clone();
        let is_used = !uids.is_empty();
        if is_used && expected > PAUSE_MAX {
            return Err(Failure::TooSlow);
        }
        let pause = self.node.pauses.begin(users).ok_or(Failure::Interrupted)?;
        let begun = Instant::now();
        let check_pause = || match pause.is_interrupted() {
            true => Err(Failure::Interrupted),
            false if is_used && begun.elapsed() >= PAUSE_MAX => Err(Failure::TooSlow),
            false => Ok(()),
        };
        let frozen = is_used.then(|| self.node.runtime.pause_pods(&uids, PAUSE_MAX)).transpose();
        let mut frozen = frozen.map_err(|error| check_pause().err().unwrap_or(Failure::Freeze(error)))?;
        pause.arm(frozen.as_mut().and_then(|frozen| frozen.take_switch()));
        let copied = copiers.iter_mut().zip(self.pairs).try_for_each(|(copier, (_, target))| {
            let mut pace = Pace { is_paused: is_used, ..Pace::new(self.node, target) };
            let check =
                |progress| check_pause().and_then(|()| self.report(99)).and_then(|()| pace.check_room(progress, 0));
            metered(|check| copier.finish(check), check).map(drop)
        });
        // First, since pods that run again cause other errors.
        check_pause()?;
        if frozen.as_ref().is_some_and(|frozen| !frozen.is_intact()) || self.uids() != uids {
            return Err(Failure::Interrupted);
        }
        copied.map(|()| if is_used { begun.elapsed() } else { Duration::ZERO })
    }

    fn report(&self, percent: u64) -> Result<(), Failure> {
        if (self.report)(u8::try_from(percent.min(99)).unwrap_or_default()) { Ok(()) } else { Err(Failure::Cancelled) }
    }

    fn current_users(&self) -> Users {
        Users { uids: self.uids(), ..self.users.clone() }
    }

    fn uids(&self) -> Vec<String> {
        let all = self.pairs.iter().flat_map(|(source, _)| local_path::users(&self.node.pods_dir, source));
        all.gather::<BTreeSet<_>>().into_iter().collect()
    }
}

impl<'a> Pace<'a> {
    pub fn new(node: &'a Node, target: &'a Path) -> Self {
        Self { node, target, checked: None, grant: None, is_paused: false, synced: 0, waited: Duration::ZERO }
    }

    /// `rest`: the bytes that are still to be written.
    pub fn check_room(&mut self, progress: Progress, rest: u64) -> Result<(), Failure> {
        let is_near = |last: Progress| {
            progress.written - last.written < ROOM_STEP.0
                && progress.entries - last.entries < ROOM_STEP.1
                && (last.written == 0) == (progress.written == 0)
        };
        if self.checked.is_some_and(is_near) {
            return Ok(());
        }
        self.checked = Some(progress);
        drop(self.grant.take());
        self.grant = Some(self.node.grant(self.target, rest, self.is_paused)?);
        Ok(())
    }

    pub fn sync_in_steps(&mut self, progress: Progress) -> Result<(), Failure> {
        if progress.written - self.synced >= SYNC_STEP {
            let begun = Instant::now();
            sync(self.target)?;
            (self.synced, self.waited) = (progress.written, self.waited + begun.elapsed());
        }
        Ok(())
    }
}

/// Makes a copy durable.
///
/// # Errors
/// Its file system has failed to write something.
pub fn sync(folder: &Path) -> Result<(), VolumeError> {
    File::open(folder).and_then(|folder| Ok(nix::unistd::syncfs(folder)?)).map_err(VolumeError::io("sync", folder))
}

/// An estimate of the work to copy a folder without some parts. A file with several names is read once.
pub(crate) fn size(folder: &Path, left_out: &[RestingPart]) -> Progress {
    let mut total = Progress::default();
    // A folder that moves ends the walk; the room is still checked for each block.
    let _ = tree::walk(&folder.join("."), |folder, name| {
        let Ok(stat) = tree::status_at(folder, name) else { return Ok(false) };
        if RestingPart::find(left_out, &stat).is_some() {
            return Ok(false);
        }
        let names = u64::try_from(i128::from(stat.st_nlink)).unwrap_or(1).max(1);
        total.entries += 1;
        total.read += u64::try_from(i128::from(stat.st_blocks)).unwrap_or(0) * 512 / names;
        Ok(stat.st_mode & libc::S_IFMT == libc::S_IFDIR)
    });
    total
}

/// Runs a pass with a check that has its own errors.
pub(crate) fn metered<T>(
    pass: impl FnOnce(&mut dyn FnMut(Progress) -> io::Result<()>) -> Result<T, CopyError>,
    mut check: impl FnMut(Progress) -> Result<(), Failure>,
) -> Result<T, Failure> {
    let result = pass(&mut |progress| check(progress).map_err(io::Error::other));
    result.map_err(|CopyError { path, source }| {
        source.downcast().unwrap_or_else(|source| match source.kind() {
            io::ErrorKind::Interrupted => Failure::Interrupted,
            _ => CopyError { path, source }.into(),
        })
    })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use coracle_runtime::fake::FakeRuntime;

    use super::*;
    use crate::local::Local;
    use crate::record::{self, Record};

    #[test]
    fn a_copy_fails_without_room_without_a_request_and_without_a_freezer() {
        let dir = tempfile::tempdir().unwrap();
        let (source, pods_dir) = (dir.path().join("source"), dir.path().join("pods"));
        fs::create_dir(&source).unwrap();
        fs::write(source.join("file"), vec![1; 1 << 20]).unwrap();
        let copy = |is_full: bool, is_wanted: bool| {
            let target = tempfile::tempdir_in(dir.path()).unwrap();
            let reserve: Reserve = Arc::new(move |disk| (if is_full { disk.available_bytes } else { 0 }, 0));
            let node = Node {
                runtime: Arc::new(FakeRuntime::default()),
                reserve,
                pauses: Pauses::default(),
                pods_dir: pods_dir.clone(),
            };
            let order = Order {
                node: &node,
                pairs: &[(&source, target.path())],
                prepare: None,
                users: Users::default(),
                report: &|_| is_wanted,
            };
            order.run(Vec::new()).map(|copied| (copied.pause, fs::read(target.path().join("file")).unwrap().len()))
        };
        fs::hard_link(source.join("file"), source.join("same")).unwrap();
        assert!(size(&source, &[]).read < 2 << 20);
        assert_eq!(copy(false, true).unwrap(), (Duration::ZERO, 1 << 20));
        assert!(matches!(copy(true, true), Err(Failure::NoRoom { unit: "MiB", .. })));
        assert!(matches!(copy(false, false), Err(Failure::Cancelled)));
        record::save(&pods_dir.join("u"), "v", &Record::Local(Local { path: source.clone(), ..Local::default() }))
            .unwrap();
        assert!(matches!(copy(false, true), Err(Failure::Freeze(_))));
    }
}
