//! What the images of one namespace may occupy. A layer is charged to the namespace whose pull unpacked it, for as long as it is stored.
//!
//! Images that compress as usual may take nearly all of the disk. Only the excess over a usual ratio has a tight limit: it costs its
//! author neither storage nor bandwidth.

use std::io;

use coracle_common::room::{self, Amount, Purpose};
use coracle_image_format::tar_reader::{Entry, Kind};
use coracle_image_format::{ImageConfig, format_size};
use serde::{Deserialize, Serialize};

use super::ImageStore;
use super::store::Index;

/// The unit in which file systems allocate.
pub(crate) const BLOCK: u64 = 4096;
/// Bytes on disk for each downloaded byte that are no excess.
const USUAL_RATIO: u64 = 20;
/// Downloaded bytes for each inode that is no excess.
const USUAL_BYTES_PER_INODE: u64 = 128;
/// Bytes of the index, which is in memory and is rewritten for each change.
const MAX_INDEX: u64 = 16 << 20;
/// What the index takes for a layer or an image, and for an item of a configuration.
const INDEX_ENTRY: (u64, u64) = (512, 64);
/// Bytes and inodes between two checks.
const CHECK_INTERVAL: (u64, u64) = (1 << 20, 256);

const BYTES: Rule = Rule { free: 64 << 20, max_excess: 4 << 30, max_reserve: 2 << 30, show: format_size };
const INODES: Rule =
    Rule { free: 8192, max_excess: 500_000, max_reserve: 200_000, show: |count| format!("{count} files") };

/// Which limit the images of a namespace would exceed.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum Exceeded {
    #[error("would expand to {0} more than is usual for their compressed size")]
    Excess(String),
    #[error("would take {0} and leave too little of the disk to other namespaces")]
    Reserve(String),
    #[error("would have more than {} MiB of configurations and layer records", MAX_INDEX >> 20)]
    Index,
}

/// What a refused pull lacked, which decides the images whose removal helps.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Shortage {
    Excess,
    Index,
}

/// Bytes, or inodes.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[serde(default)]
struct Usage {
    total: u64,
    excess: u64,
}

impl Usage {
    fn grow(&mut self, amount: u64, usual: u64) {
        self.total = self.total.saturating_add(amount);
        self.excess = self.total.saturating_sub(usual);
    }

    fn plus(self, other: Usage) -> Usage {
        Usage { total: self.total.saturating_add(other.total), excess: self.excess.saturating_add(other.excess) }
    }
}

/// The limits of a [`Usage`].
struct Rule {
    /// Allowed on any disk.
    free: u64,
    max_excess: u64,
    max_reserve: u64,
    show: fn(u64) -> String,
}

impl Rule {
    /// `left` is what would remain above the threshold of eviction. Of the room that the namespace found, its excess may take a
    /// quarter, and a tenth is reserved for others.
    fn check(&self, stored: Usage, layer: Usage, left: u64) -> Result<(), Exceeded> {
        let Usage { total, excess } = stored.plus(layer);
        if layer.excess > 0 && excess > (left / 3).clamp(self.free, self.max_excess) {
            return Err(Exceeded::Excess((self.show)(excess)));
        }
        if layer.total > 0 && left < self.reserve(total) {
            return Err(Exceeded::Reserve((self.show)(total)));
        }
        Ok(())
    }

    /// What a namespace with this total leaves to others.
    fn reserve(&self, total: u64) -> u64 {
        if total > self.free { (total / 9).min(self.max_reserve) } else { 0 }
    }
}

/// What a layer or a configuration costs a namespace.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Charge {
    pub(crate) namespace: String,
    bytes: Usage,
    inodes: Usage,
    index: u64,
}

impl Index {
    fn charged_to(&self, namespace: &str) -> Charge {
        let own = self.charges.values().filter(|charge| charge.namespace == namespace);
        own.fold(Charge::default(), |sum, charge| Charge {
            bytes: sum.bytes.plus(charge.bytes),
            inodes: sum.inodes.plus(charge.inodes),
            index: sum.index + charge.index,
            ..sum
        })
    }

    fn is_charged_to(&self, id: &str, namespace: &str) -> bool {
        self.charges.get(id).is_some_and(|charge| charge.namespace == namespace)
    }

    /// Whether removing the image `id` relieves the namespace. Only what pods have pulled may go: it has a registry.
    pub(crate) fn relieves(&self, id: &str, namespace: &str, shortage: Shortage) -> bool {
        let Some(stored) = self.images.get(id).filter(|stored| stored.access.is_some()) else { return false };
        match shortage {
            Shortage::Excess => stored.all_layers().filter_map(|layer| self.charges.get(layer)).any(|charge| {
                let is_notable = charge.bytes.excess >= CHECK_INTERVAL.0 || charge.inodes.excess >= CHECK_INTERVAL.1;
                charge.namespace == namespace && is_notable
            }),
            Shortage::Index => self.is_charged_to(id, namespace),
        }
    }

    pub(crate) fn drop_stale_charges(&mut self) {
        self.charges.retain(|id, _| self.layers.contains_key(id) || self.images.contains_key(id));
    }
}

/// Counts what one layer or configuration is about to write. The default has no limit.
#[derive(Default)]
pub(crate) struct Meter<'a> {
    store: Option<&'a ImageStore>,
    charge: Charge,
    /// Bytes of the download, which is removed after unpacking.
    compressed: u64,
    /// Bytes and inodes at the last check.
    checked: (u64, u64),
}

impl<'a> Meter<'a> {
    /// Without a namespace there is no limit, nor for the administrators', whose pods the node may need.
    pub(crate) fn new(store: &'a ImageStore, namespace: Option<&str>, compressed: u64) -> Self {
        let Some(namespace) = namespace.filter(|name| *name != "kube-system") else { return Self::default() };
        let charge = Charge { namespace: namespace.to_owned(), index: INDEX_ENTRY.0, ..Charge::default() };
        Self { store: Some(store), charge, compressed, checked: (0, 0) }
    }

    /// Counts the blocks of an entry. Holes take none, but each part of a sparse file takes whole ones.
    pub(crate) fn add_entry(&mut self, entry: &Entry) -> io::Result<()> {
        let blocks = |bytes: u64| bytes.div_ceil(BLOCK).saturating_mul(BLOCK);
        let part = |&(offset, length): &(u64, u64)| blocks(length.saturating_add(offset % BLOCK));
        let data = match &entry.extents {
            Some(extents) => extents.iter().map(part).fold(0, u64::saturating_add),
            None if matches!(entry.kind, Kind::Folder | Kind::Symlink) => BLOCK,
            None => blocks(entry.size),
        };
        let attributes: usize = entry.attributes.iter().map(|(name, value)| name.len() + value.len()).sum();
        self.add(data.saturating_add(blocks(attributes as u64)), 1)
    }

    pub(crate) fn add(&mut self, bytes: u64, inodes: u64) -> io::Result<()> {
        // The smallest layers have a few directories.
        let compressed = self.compressed.max(BLOCK);
        self.charge.bytes.grow(bytes, compressed.saturating_mul(USUAL_RATIO));
        self.charge.inodes.grow(inodes, compressed / USUAL_BYTES_PER_INODE);
        let now = (self.charge.bytes.total, self.charge.inodes.total);
        if now.0 - self.checked.0 < CHECK_INTERVAL.0 && now.1 - self.checked.1 < CHECK_INTERVAL.1 {
            return Ok(());
        }
        self.checked = now;
        self.check(bytes, inodes)
    }

    pub(crate) fn add_config(&mut self, config: &ImageConfig, layers: &[String]) {
        let lists = [&config.env, &config.entrypoint, &config.cmd, &config.volumes].into_iter().flatten().chain(layers);
        let labels = config.labels.iter().flat_map(|(key, value)| [key, value]);
        let texts = lists.chain(labels).chain([&config.user, &config.working_dir, &config.stop_signal]);
        self.charge.index += texts.map(|text| text.len() as u64 + INDEX_ENTRY.1).sum::<u64>();
    }

    /// The charge to record, after a last check.
    pub(crate) fn finish(self) -> io::Result<Option<Charge>> {
        self.check(0, 0)?;
        Ok(self.store.map(|_| self.charge))
    }

    /// `bytes` and `inodes` are counted but not written yet.
    fn check(&self, bytes: u64, inodes: u64) -> io::Result<()> {
        let (Some(store), Charge { namespace, .. }) = (self.store, &self.charge) else { return Ok(()) };
        let judge = || -> io::Result<(Charge, Result<(), Exceeded>)> {
            let stored = store.read(|index| index.charged_to(namespace)).map_err(io::Error::other)?;
            let space = room::measure(&store.folder)?;
            let taken = space.default_threshold().plus(Amount { bytes, inodes });
            let left = space.available.plus(Amount::of_bytes(self.compressed)).minus(taken);
            // File systems that make inodes as needed have no number of them.
            let files = if space.capacity.inodes == 0 { u64::MAX } else { left.inodes };
            let result = BYTES
                .check(stored.bytes, self.charge.bytes, left.bytes)
                .and(INODES.check(stored.inodes, self.charge.inodes, files))
                .and(if stored.index + self.charge.index > MAX_INDEX { Err(Exceeded::Index) } else { Ok(()) });
            Ok((stored, result))
        };
        let (stored, mut result) = judge()?;
        if matches!(result, Err(Exceeded::Reserve(_))) {
            let reserve = Amount {
                bytes: BYTES.reserve(stored.bytes.plus(self.charge.bytes).total),
                inodes: INODES.reserve(stored.inodes.plus(self.charge.inodes).total),
            };
            let needed = reserve.plus(Amount { bytes, inodes }).minus(Amount::of_bytes(self.compressed));
            drop(Purpose::Image.grant_blocking(&store.folder, needed));
            result = judge()?.1;
        }
        result.map_err(|exceeded| {
            let shortage = match exceeded {
                Exceeded::Excess(_) => Some(Shortage::Excess),
                Exceeded::Reserve(_) => None,
                Exceeded::Index => Some(Shortage::Index),
            };
            store.over_share.lock().extend(shortage.map(|shortage| (namespace.clone(), shortage)));
            let message = format!(
                "the images of namespace {namespace} {exceeded}; `coracle images pull` on the node has no such limit"
            );
            io::Error::new(io::ErrorKind::QuotaExceeded, message)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{Place, tar_of};
    use coracle_image_format::archive::digest_of;

    const GIB: u64 = 1 << 30;

    #[test]
    fn usual_images_may_nearly_fill_the_disk_and_bombs_a_quarter_of_it() {
        let fits =
            |stored, total, excess, room: u64| BYTES.check(stored, Usage { total, excess }, room - total).is_ok();
        let none = Usage::default();
        assert!(fits(none, 9 * GIB, 0, 10 * GIB) && fits(none, 98 * GIB, 0, 100 * GIB));
        assert!(!fits(none, 9 * GIB + GIB / 2, 0, 10 * GIB));
        assert!(fits(none, 2 * GIB, 2 * GIB, 8 * GIB) && !fits(none, 3 * GIB, 3 * GIB, 8 * GIB));
        let bombs = Usage { total: 4 * GIB, excess: 4 * GIB };
        assert!(!fits(bombs, GIB, GIB, 1000 * GIB) && fits(bombs, GIB, 0, 5 * GIB));
    }

    #[test]
    fn layers_are_charged_to_their_namespace_while_they_are_stored() {
        let place = Place::new();
        let unpack = |namespace, layer: Vec<u8>| {
            let meter = Meter::new(&place.store, namespace, 100);
            place.store.unpack_layer(&digest_of(&layer), Box::new(io::Cursor::new(layer)), "x", meter)
        };
        let zeros = |name: &str| tar_of(&[(name, &vec![0; 1 << 20][..])]);
        let deep = || tar_of(&[(&format!("{}f", "d/".repeat(45)), &b""[..])]);
        let change = |change: fn(&mut Charge)| {
            let changed = place.store.change(|index| {
                index.charges.values_mut().for_each(change);
                Ok(())
            });
            changed.unwrap();
        };
        unpack(Some("a"), zeros("first")).unwrap();
        assert_eq!(place.store.read(|index| index.charged_to("a").bytes.total).unwrap(), 1 << 20);
        change(|charge| charge.inodes.excess = INODES.max_excess);
        assert!(unpack(Some("a"), deep()).unwrap_err().to_string().contains("files more than is usual"));
        change(|charge| charge.bytes.excess = BYTES.max_excess);
        assert!(unpack(Some("a"), zeros("second")).unwrap_err().to_string().contains("namespace a would expand"));
        assert_eq!((place.count("layers"), place.count("ingest")), (1, 0));
        unpack(Some("a"), tar_of(&[("small", &b"x"[..])])).unwrap();
        unpack(Some("b"), zeros("second")).unwrap();
        unpack(None, deep()).unwrap();
        place.store.sweep_abandoned(std::time::Duration::ZERO).unwrap();
        unpack(Some("a"), zeros("second")).unwrap();
    }
}
