//! The JSON of a cached object, kept as its difference from a similar object.
//!
//! The pods of one controller differ in a tenth of their bytes. The first of them is kept whole, and serves the others as the
//! dictionary of an LZ4 block. Such a base outlives its object while others refer to it. It is at most 1.26 times as long as any
//! of them, so at worst an object takes 1.6 times its length.

use std::borrow::Cow;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use lz4_flex::block::{compress_with_dict, decompress_with_dict};

use crate::intern::Slot;

/// Shorter documents have little to share, and LZ4 refers back by at most 64 KiB. Longer ones are compressed without a base.
const SHARED_LENGTHS: Range<usize> = 512..56 << 10;
/// A document that shrinks by less than this factor is kept whole.
const MIN_RATIO: usize = 3;

/// Where similar objects are expected. Namespaces share nothing, so the memory of one reveals nothing about another.
#[derive(Clone, Copy, Hash)]
pub(super) struct Family<'a> {
    pub kind: &'a str,
    pub namespace: &'a str,
    /// The uid of the controlling owner.
    pub controller: Option<&'a str>,
}

#[derive(Default)]
pub(super) struct Document {
    base: Option<Arc<Base>>,
    /// The JSON, an LZ4 block that is shorter, or nothing if the base is this document.
    own: Box<[u8]>,
    size: usize,
}

struct Base {
    json: Box<[u8]>,
    slots: [Option<Slot>; 2],
}

impl Drop for Base {
    fn drop(&mut self) {
        self.slots.into_iter().flatten().for_each(Slot::release);
    }
}

impl Document {
    pub(super) fn new(json: &[u8], family: Family<'_>) -> Document {
        let size = json.len();
        if size >= SHARED_LENGTHS.end
            && let Some(own) = compress(json, &[])
        {
            return Document { base: None, own, size };
        }
        if !SHARED_LENGTHS.contains(&size) {
            return Document { base: None, own: json.into(), size };
        }
        // Three classes for each doubling. They also keep pending pods apart from running ones.
        let size_class = (size as u64).pow(3).ilog2();
        let slot = |controller| Slot::of::<Base>((Family { controller, ..family }, size_class));
        let slots = [family.controller.map(|uid| slot(Some(uid))), Some(slot(None))];
        for base in slots.into_iter().flatten().filter_map(|slot| slot.get()?.downcast::<Base>().ok()) {
            if let Some(own) = compress(json, &base.json) {
                return Document { base: Some(base), own, size };
            }
        }
        let base = Arc::new(Base { json: json.into(), slots });
        slots.into_iter().flatten().for_each(|slot| slot.set(base.clone()));
        Document { base: Some(base), own: Box::default(), size }
    }

    pub(super) fn json(&self) -> Cow<'_, [u8]> {
        let base = self.base().unwrap_or_default();
        match self.own.len() {
            0 => Cow::Borrowed(base),
            length if length == self.size => Cow::Borrowed(&self.own),
            // The block was made from this base. An empty result would fail every decoder.
            _ => Cow::Owned(decompress_with_dict(&self.own, self.size, base).unwrap_or_default()),
        }
    }

    /// The bytes that it shares with other documents.
    pub(super) fn base(&self) -> Option<&[u8]> {
        self.base.as_ref().map(|base| &*base.json)
    }

    /// The number of bytes that it does not share.
    pub(super) fn own_size(&self) -> usize {
        self.own.len()
    }

    /// The length of the JSON.
    pub(super) fn size(&self) -> usize {
        self.size
    }
}

/// Estimates what caches save on the objects of a kind, which it gets in the order of their keys.
#[derive(Default)]
pub struct SizeEstimator {
    namespace: String,
    base: Vec<u8>,
}

impl SizeEstimator {
    /// The bytes of `json` that it shares with an earlier object.
    pub fn saving(&mut self, namespace: &str, json: Vec<u8>) -> usize {
        if self.namespace == namespace
            && SHARED_LENGTHS.contains(&json.len())
            && let Some(own) = compress(&json, &self.base)
        {
            return json.len() - own.len();
        }
        *self = SizeEstimator { namespace: namespace.to_owned(), base: json };
        0
    }
}

fn compress(json: &[u8], base: &[u8]) -> Option<Box<[u8]>> {
    let block = compress_with_dict(json, base);
    (block.len() * MIN_RATIO <= json.len()).then(|| block.into())
}

impl fmt::Debug for Document {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&String::from_utf8_lossy(&self.json()))
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    fn text(seed: u64, length: usize) -> Vec<u8> {
        let mut random = StdRng::seed_from_u64(seed);
        (0..length).map(|_| random.random_range(b'a'..=b'z')).collect()
    }

    fn document(json: &[u8], namespace: &str, controller: Option<&str>) -> Document {
        Document::new(json, Family { kind: "Text", namespace, controller })
    }

    #[test]
    fn every_edit_of_a_base_reads_back_unchanged() {
        let mut random = StdRng::seed_from_u64(1);
        for length in [1, SHARED_LENGTHS.start, 1500, 9000, 33_000, SHARED_LENGTHS.end - 1] {
            let mut json = text(2, length);
            let _base = document(&json, "edits", None);
            for seed in 0..40 {
                let start = random.random_range(0..=json.len());
                let end = json.len().min(start + random.random_range(0..40_usize));
                json = [&json[..start], &text(seed, random.random_range(0..40)), &json[end..]].concat();
                assert!(*document(&json, "edits", None).json() == *json, "length {length}, edit {seed}");
            }
        }
    }

    #[test]
    fn a_long_document_is_compressed_if_it_repeats_itself() {
        for (json, most) in [(text(1, 1000).repeat(100), 5000), (text(1, 100_000), 100_000)] {
            let long = document(&json, "long", None);
            assert!(long.own_size() <= most, "{}", long.own_size());
            assert!(*long.json() == *json);
        }
    }

    #[test]
    fn a_base_serves_its_controller_and_then_its_namespace_and_is_freed_with_its_last_user() {
        let shares = |a: &Document, b: &Document| Arc::ptr_eq(a.base.as_ref().unwrap(), b.base.as_ref().unwrap());
        let web = document(&text(1, 1500), "bases", Some("web"));
        let database = document(&text(2, 1500), "bases", Some("database"));
        assert!(!shares(&web, &database));
        assert!(shares(&database, &document(&text(2, 1510), "bases", Some("other"))));
        assert!(!shares(&web, &document(&text(1, 1500), "elsewhere", Some("web"))));
        assert!(!shares(&web, &document(&text(1, 1000), "bases", Some("web"))));

        let sibling = document(&text(1, 1510), "bases", Some("web"));
        assert!(shares(&web, &sibling));
        let base = Arc::downgrade(web.base.as_ref().unwrap());
        drop(web);
        assert_eq!(*sibling.json(), *text(1, 1510));
        drop(sibling);
        assert!(base.upgrade().is_none());
    }
}
