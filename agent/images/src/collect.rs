//! Finds the images that nobody uses, and removes them when the owner of the disk has chosen them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use coracle_apimachinery::error_chain::explain;
use coracle_apimachinery::ordering::{Gather, Order};
use coracle_image_format::{ImageResult, format_size};
use parking_lot::Mutex;

use super::layers::short;
use super::share::Shortage;
use super::{Image, ImageStore, folder_layer};

/// When space is short, what unfinished pulls have not touched for this long goes first.
pub(crate) const UNFINISHED_PULL_TTL: Duration = Duration::from_secs(3600);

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
    /// Without garbage collection, images go only below an eviction threshold.
    #[must_use]
    pub fn is_enabled(&self) -> bool {
        self.high < 100
    }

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

/// Follows the use of the images of a store.
pub struct Collector {
    store: Arc<ImageStore>,
    thresholds: Thresholds,
    seen: Mutex<BTreeMap<String, Seen>>,
}

/// An image that no container uses, and that is neither pinned nor in the images folder.
#[derive(Debug, Clone)]
pub struct Unused {
    pub image: Image,
    /// What its removal frees, if pulled images go before imported ones, and each in the order of the list.
    pub bytes: u64,
    /// No pod has pulled it, so no registry may have it.
    pub is_imported: bool,
    /// It has not reached the minimum age.
    pub is_young: bool,
    /// It has been unused for longer than the maximum age.
    pub is_expired: bool,
}

impl Collector {
    /// Nobody knows how long the images that it finds have been there, so they count as old enough.
    #[must_use]
    pub fn new(store: Arc<ImageStore>, thresholds: Thresholds) -> Self {
        let collector = Self { store, thresholds, seen: Mutex::default() };
        if let Err(error) = collector.candidates(SystemTime::UNIX_EPOCH) {
            tracing::warn!(%error, "failed to list images");
        }
        collector
    }

    /// The images that may go, those not used for the longest time first.
    ///
    /// # Errors
    /// The store's.
    pub fn unused(&self) -> ImageResult<Vec<Unused>> {
        let (now, began) = (SystemTime::now(), Instant::now());
        let mut candidates = self.candidates(now)?;
        self.store.read(|index| {
            candidates.order_by_key(|(id, _)| index.images.get(id).is_none_or(|stored| stored.access.is_none()));
            let ids: BTreeSet<&String> = candidates.iter().map(|(id, _)| id).gather();
            let staying = index.images.iter().filter(|(id, _)| !ids.contains(id));
            let mut counted: BTreeSet<&String> = staying.flat_map(|(_, stored)| stored.all_layers()).gather();
            let mut unused = Vec::new();
            // A shared layer goes with the last of its images.
            for (id, seen) in candidates.iter().rev() {
                let Some(stored) = index.images.get(id) else { continue };
                let own = stored.all_layers().filter(|layer| counted.insert(*layer));
                unused.push(Unused {
                    image: stored.image.clone(),
                    bytes: own.filter_map(|layer| index.layers.get(layer)).sum(),
                    is_imported: stored.access.is_none(),
                    is_young: self.is_young(seen, now),
                    is_expired: self.thresholds.is_expired(seen.unused_since, began),
                });
            }
            unused.reverse();
            unused
        })
    }

    /// Removes an image, unless it is used again.
    pub(crate) fn remove_if_unused(&self, id: &str) -> ImageResult<u64> {
        self.remove(self.candidates(SystemTime::now())?.into_iter().map(|(id, _)| id).filter(|other| other == id))
    }

    /// Removes every image that nobody uses, whatever its age, for an administrator. Returns the bytes that became free.
    ///
    /// # Errors
    /// The store's.
    pub fn remove_unused(&self) -> ImageResult<u64> {
        self.remove(self.candidates(SystemTime::now())?.into_iter().map(|(id, _)| id))
    }

    /// Removes the unused images that keep a namespace beyond its share.
    pub(crate) fn relieve(&self, namespace: &str, shortage: Shortage) -> ImageResult<u64> {
        if !self.thresholds.is_enabled() {
            return Ok(0);
        }
        let now = SystemTime::now();
        let mut candidates = self.candidates(now)?;
        self.store.read(|index| {
            candidates.retain(|(id, seen)| index.relieves(id, namespace, shortage) && !self.is_young(seen, now));
        })?;
        self.remove(candidates.into_iter().map(|(id, _)| id))
    }

    /// Starts the minimum age of the images that have arrived.
    pub(crate) fn note_arrivals(&self) {
        drop(self.candidates(SystemTime::now()));
    }

    fn is_young(&self, seen: &Seen, now: SystemTime) -> bool {
        !now.duration_since(seen.first).is_ok_and(|age| age >= self.thresholds.minimum_age)
    }

    /// Skips an image that cannot be removed: it comes first in every round, and would keep all others on the disk.
    fn remove(&self, ids: impl Iterator<Item = String>) -> ImageResult<u64> {
        let mut freed = self.store.sweep_abandoned(UNFINISHED_PULL_TTL)?;
        for id in ids {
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
    let space = coracle_common::room::measure(folder).unwrap_or_default();
    (space.capacity.bytes, space.capacity.minus(space.available).bytes)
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
        let freed = collector.remove([vanished, unused].into_iter()).unwrap();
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
        assert!(collector.unused().unwrap().is_empty());
    }
}
