//! Removes images that nobody uses when the disk fills or they get too old, by the kubelet's thresholds.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use coracle_apimachinery::error_chain::explain;
use coracle_apimachinery::ordering::{Gather, Order};
use coracle_common::files::block_size;
use coracle_image_format::{ImageResult, format_size};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::ImageStore;
use super::folder_layer;
use super::layers::short;
use super::share::Shortage;

/// How often the disk is checked.
const INTERVAL: Duration = Duration::from_secs(300);
/// When space is short, what unfinished pulls have not touched for this long goes first.
const UNFINISHED_PULL_TTL: Duration = Duration::from_secs(3600);

/// When images are removed; defaults and meaning are the kubelet's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Thresholds {
    /// Percent of the disk in use at which collection begins (`imageGCHighThresholdPercent`).
    pub high: u8,
    /// Percent in use at which it ends (`imageGCLowThresholdPercent`).
    pub low: u8,
    /// Images that came later stay (`imageMinimumGCAge`).
    pub minimum_age: Duration,
    /// Images that were not used for longer are removed, however empty the disk is (`imageMaximumGCAge`).
    pub maximum_age: Option<Duration>,
}

impl Default for Thresholds {
    fn default() -> Self {
        Self { high: 85, low: 80, minimum_age: Duration::from_secs(120), maximum_age: None }
    }
}

impl Thresholds {
    /// The bytes to free on a [`disk`].
    #[must_use]
    pub fn excess(&self, (size, used): (u64, u64)) -> u64 {
        if used < percent(size, self.high) { 0 } else { used.saturating_sub(percent(size, self.low)) }
    }

    /// Whether an image has been unused for too long. As in the kubelet, that time begins anew with each process.
    #[must_use]
    pub fn is_expired(&self, unused_since: Instant, now: Instant) -> bool {
        self.maximum_age.is_some_and(|maximum| now.saturating_duration_since(unused_since) > maximum)
    }
}

/// An image as the collector has seen it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Seen {
    first: SystemTime,
    /// By a container; never is the beginning of time.
    last_used: SystemTime,
    /// Monotonic, because the clock of a board without a battery jumps ahead after it has started.
    unused_since: Instant,
}

/// Watches the disk of a store.
pub struct Collector {
    store: Arc<ImageStore>,
    thresholds: Thresholds,
    seen: Mutex<BTreeMap<String, Seen>>,
}

/// Less was freed than wanted. The text is the one of the kubelet's event `FreeDiskSpaceFailed`.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
#[error(
    "Failed to garbage collect required amount of images. Attempted to free {wanted} bytes, but only found {freed} bytes eligible to free."
)]
pub struct InsufficientSpaceFreed {
    pub wanted: u64,
    pub freed: u64,
}

impl Collector {
    /// Nothing seen yet.
    #[must_use]
    pub fn new(store: Arc<ImageStore>, thresholds: Thresholds) -> Self {
        Self { store, thresholds, seen: Mutex::default() }
    }

    /// Checks the disk again and again; `report` gets what could not be freed.
    pub async fn run(self: Arc<Self>, report: impl Fn(String), shutdown: CancellationToken) {
        // Nobody knows how long what is found at the start has been there: long enough.
        if let Err(error) = self.candidates(SystemTime::UNIX_EPOCH) {
            tracing::warn!(%error, "failed to list images");
        }
        while shutdown.run_until_cancelled(tokio::time::sleep(INTERVAL)).await.is_some() {
            let collector = self.clone();
            match coracle_tasks::spawn_blocking(move || collector.collect()).await {
                Ok(Ok(Ok(()))) => {}
                Ok(Ok(Err(too_little))) => report(too_little.to_string()),
                Ok(Err(error)) => tracing::warn!(%error, "image garbage collection failed"),
                Err(error) => tracing::error!(%error, "image garbage collection panicked"),
            }
        }
    }

    /// Removes the images beyond the maximum age, and frees space if the disk is fuller than the high threshold.
    ///
    /// # Errors
    /// The outer one is the store's.
    pub fn collect(&self) -> ImageResult<Result<(), InsufficientSpaceFreed>> {
        // Also on a large disk nobody may come back for what was interrupted.
        self.store.sweep()?;
        let now = SystemTime::now();
        let began = Instant::now();
        let is_expired = |(_, seen): &(String, Seen)| self.thresholds.is_expired(seen.unused_since, began);
        let (expired, candidates): (Vec<_>, Vec<_>) = self.candidates(now)?.into_iter().partition(is_expired);
        if !expired.is_empty() {
            self.remove(expired.into_iter().map(|(id, _)| id), u64::MAX)?;
        }
        let wanted = self.thresholds.excess(disk(&self.store.folder));
        if wanted == 0 {
            return Ok(Ok(()));
        }
        let old = candidates
            .into_iter()
            .filter(|(_, seen)| now.duration_since(seen.first).is_ok_and(|age| age >= self.thresholds.minimum_age));
        let freed = self.remove(old.map(|(id, _)| id), wanted)?;
        Ok(if freed >= wanted { Ok(()) } else { Err(InsufficientSpaceFreed { wanted, freed }) })
    }

    /// Removes every image that nobody uses, whatever its age: the last resort before pods are evicted. Answers the bytes
    /// that became free.
    ///
    /// # Errors
    /// The store's.
    pub fn remove_unused(&self) -> ImageResult<u64> {
        let candidates = self.candidates(SystemTime::now())?;
        self.remove(candidates.into_iter().map(|(id, _)| id), u64::MAX)
    }

    /// Removes unused images that keep a pull of the namespace out, its own first.
    pub(crate) fn relieve(&self, namespace: &str, shortage: Shortage) -> ImageResult<u64> {
        // Garbage collection is switched off.
        if self.thresholds.high >= 100 {
            return Ok(0);
        }
        let now = SystemTime::now();
        let mut candidates = self.candidates(now)?;
        let (own, others): (Vec<_>, Vec<_>) = self.store.read(|index| {
            candidates.retain(|(id, seen)| {
                index.relieves(id, namespace, shortage)
                    && now.duration_since(seen.first).is_ok_and(|age| age >= self.thresholds.minimum_age)
            });
            candidates.into_iter().map(|(id, _)| id).partition(|id| index.is_charged_to(id, namespace))
        })?;
        let wanted = if let Shortage::Disk(bytes) = shortage { bytes } else { u64::MAX };
        self.remove(own.into_iter().chain(others), wanted)
    }

    /// Skips an image that cannot be removed: it comes first in every round, and would keep all others on the disk.
    fn remove(&self, ids: impl Iterator<Item = String>, wanted: u64) -> ImageResult<u64> {
        let mut freed = self.store.sweep_abandoned(UNFINISHED_PULL_TTL)?;
        for id in ids {
            if freed >= wanted {
                break;
            }
            match self.store.remove(&id) {
                Ok(bytes) => {
                    tracing::info!(image = id, freed = format_size(bytes), "unused image removed");
                    freed = freed.saturating_add(bytes);
                }
                Err(error) => tracing::warn!(image = id, error = explain(&error), "failed to remove an unused image"),
            }
        }
        Ok(freed)
    }

    /// Images that may go, those not used for the longest time first.
    fn candidates(&self, now: SystemTime) -> ImageResult<Vec<(String, Seen)>> {
        // A container may have started before its image got a folder layer.
        let own_layers = |held: &String| {
            held.split(':').filter(|layer| !layer.starts_with(folder_layer::PREFIX)).collect::<Vec<_>>().join(":")
        };
        let held: BTreeSet<String> = self.store.held.lock().values().map(own_layers).gather();
        let images = self.store.read(|index| {
            let describe = |(id, stored): (&String, &super::store::Stored)| {
                let layers: Vec<String> = stored.layers.iter().map(|layer| short(layer)).collect();
                let kept = stored.image.pinned || stored.keeper.as_deref().is_some_and(Path::exists);
                (id.clone(), held.contains(&layers.join(":")), kept)
            };
            index.images.iter().map(describe).collect::<Vec<_>>()
        })?;
        let mut seen = self.seen.lock();
        Ok(choose(&mut seen, images, now))
    }
}

/// Notes which of the images (id, in use, kept whatever happens) are used, and puts the others in order.
fn choose(
    seen: &mut BTreeMap<String, Seen>,
    images: Vec<(String, bool, bool)>,
    now: SystemTime,
) -> Vec<(String, Seen)> {
    seen.retain(|id, _| images.iter().any(|(known, ..)| known == id));
    let mut unused = Vec::new();
    for (id, used, kept) in images {
        let new = Seen { first: now, last_used: SystemTime::UNIX_EPOCH, unused_since: Instant::now() };
        let entry = seen.entry(id.clone()).or_insert(new);
        // The clock may have been set back.
        (entry.first, entry.last_used) = (entry.first.min(now), entry.last_used.min(now));
        if used {
            entry.last_used = now;
            entry.unused_since = new.unused_since;
        } else if !kept {
            unused.push((id, *entry));
        }
    }
    unused.order_by_key(|(_, seen)| (seen.last_used, seen.first));
    unused
}

fn percent(size: u64, percent: u8) -> u64 {
    size / 100 * u64::from(percent)
}

/// Size of a folder's disk and what is in use, as its users see it, in bytes.
pub fn disk(folder: &Path) -> (u64, u64) {
    let disk = File::open(folder).ok().and_then(|folder| nix::sys::statvfs::fstatvfs(folder).ok());
    disk.map_or((0, 0), |disk| {
        let bytes = |blocks: u64| blocks.saturating_mul(block_size(&disk));
        (bytes(disk.blocks()), bytes(disk.blocks().saturating_sub(disk.blocks_available())))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(seconds)
    }

    #[test]
    fn what_was_not_used_for_the_longest_time_goes_first() {
        let mut seen = BTreeMap::new();
        let image = |id: &str, used, kept| (id.to_owned(), used, kept);
        let mut order =
            |images, time| choose(&mut seen, images, at(time)).into_iter().map(|(id, _)| id).collect::<Vec<_>>();
        assert_eq!(order(vec![image("b", true, false), image("a", true, false), image("p", false, true)], 1), [""; 0]);
        assert_eq!(
            order(vec![image("b", true, false), image("a", false, false), image("n", false, false)], 2),
            ["n", "a"]
        );
        assert_eq!(
            order(vec![image("b", false, false), image("a", false, false), image("p", false, true)], 3),
            ["a", "b"]
        );
    }

    #[test]
    fn the_age_of_an_image_counts_from_its_last_use() {
        let hour = Duration::from_secs(3600);
        let thresholds = Thresholds { maximum_age: Some(hour), ..Thresholds::default() };
        let mut seen = BTreeMap::new();
        let images = |is_used| vec![("idle".to_owned(), false, false), ("used".to_owned(), is_used, false)];
        choose(&mut seen, images(false), at(1));
        let between = Instant::now();
        choose(&mut seen, images(true), at(1_000_000));
        let unused = choose(&mut seen, images(false), at(2_000_000));
        let expired = |thresholds: Thresholds, now| {
            let old = unused.iter().filter(|(_, seen)| thresholds.is_expired(seen.unused_since, now));
            old.map(|(id, _)| id.as_str()).collect::<Vec<_>>()
        };
        assert_eq!(expired(thresholds, between), [""; 0], "a jump of the system clock is no age");
        assert_eq!(expired(thresholds, between + hour), ["idle"]);
        assert_eq!(expired(Thresholds::default(), between + hour * 9000), [""; 0]);
    }

    #[test]
    fn collection_continues_after_an_image_that_cannot_be_removed() {
        let folder = tempfile::tempdir().unwrap();
        let store = Arc::new(ImageStore::open(&folder.path().join("store"), true).unwrap());
        store.add_builtin(b"program").unwrap();
        let unused = store.list().unwrap()[0].id.clone();
        let unpinned = store.change(|index| {
            index.images.get_mut(&unused).unwrap().image.pinned = false;
            Ok(())
        });
        unpinned.unwrap();
        let vanished = format!("sha256:{}", "0".repeat(64));
        let collector = Collector::new(store.clone(), Thresholds::default());
        let freed = collector.remove([vanished, unused].into_iter(), u64::MAX).unwrap();
        assert_ne!(freed, 0);
        assert_eq!(store.list().unwrap().len(), 0);
    }

    #[test]
    fn everything_unused_goes_but_what_is_pinned_or_in_the_images_folder() {
        let folder = tempfile::tempdir().unwrap();
        let store = Arc::new(ImageStore::open(&folder.path().join("store"), true).unwrap());
        store.add_builtin(b"program").unwrap();
        let collector = Collector::new(store.clone(), Thresholds::default());
        collector.remove_unused().unwrap();
        assert_eq!(store.list().unwrap().len(), 1);
        // Thresholds that every disk exceeds: what is kept cannot be freed, and that is said.
        let always = Thresholds { high: 0, low: 0, minimum_age: Duration::ZERO, maximum_age: None };
        let result = Collector::new(store.clone(), always).collect().unwrap();
        assert!(result.unwrap_err().to_string().starts_with("Failed to garbage collect required amount of images."));
        assert_eq!(store.list().unwrap().len(), 1);
    }
}
