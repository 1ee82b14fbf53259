//! Reads any number of rows at one revision, a page of bytes at a time.

use std::sync::atomic::Ordering;

use bytes::Bytes;

use crate::store::{Store, StoreError};
use crate::types::{KeyValue, key_after, prefix_end};
use crate::view::Pin;

/// Bytes of keys and values after which a page ends.
const PAGE: usize = 64 << 10;

/// One revision, which stays readable through compactions until this is dropped. That retains one old version of each key that
/// changes meanwhile, so a reader must not wait for a client.
pub struct Reader {
    store: Store,
    generation: u64,
    pin: Pin,
}

impl Store {
    /// A reader of the newest revision.
    pub fn reader(&self) -> Result<Reader, StoreError> {
        self.undisturbed(|| {
            let generation = self.shared.generation.load(Ordering::Acquire);
            loop {
                let pin = self.shared.view.pin(self.revision());
                // Otherwise a compaction passed the revision before it was pinned.
                if self.compacted_revision() <= pin.revision {
                    return Ok(Reader { store: self.clone(), generation, pin });
                }
            }
        })
    }
}

impl Reader {
    /// The revision of all rows.
    pub fn revision(&self) -> u64 {
        self.pin.revision
    }

    /// The rows under `prefix` in key order, as they are stored; see [`Store::decode`]. An error is the last item.
    pub fn rows(&self, prefix: &[u8]) -> impl Iterator<Item = Result<KeyValue, StoreError>> + use<'_> {
        let end = prefix_end(prefix);
        let mut next = Some(Bytes::copy_from_slice(prefix));
        let mut page = Vec::new().into_iter();
        std::iter::from_fn(move || {
            if page.as_slice().is_empty() {
                match self.page(&next.take()?, &end) {
                    Ok((rows, following)) => {
                        page = rows.into_iter();
                        next = following;
                    }
                    Err(error) => return Some(Err(error)),
                }
            }
            page.next().map(Ok)
        })
    }

    /// The first rows of a range, and the key at which the next page starts.
    fn page(&self, start: &[u8], end: &[u8]) -> Result<(Vec<KeyValue>, Option<Bytes>), StoreError> {
        self.store.undisturbed(|| {
            if self.store.shared.generation.load(Ordering::Acquire) != self.generation {
                return Err(StoreError::Restoring);
            }
            let mut rows = Vec::new();
            let mut bytes = 0;
            for row in self.store.shared.view.live(start, end, self.revision()) {
                let row = row?;
                bytes += row.key.len() + row.value.len();
                let following = (bytes >= PAGE).then(|| key_after(&row.key));
                rows.push(row);
                if following.is_some() {
                    return Ok((rows, following));
                }
            }
            Ok((rows, None))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Command, Op, Options, Txn, Writer};

    fn apply(writer: &mut Writer, op: impl Fn(Bytes) -> Op) {
        let then = (0..7).map(|n| op(format!("a/{n}").into())).collect();
        let txn = Txn { compare: Vec::new(), then, or_else: Vec::new() };
        writer.apply(vec![Command::Txn(txn)], Bytes::new()).unwrap();
        writer.flush().unwrap();
    }

    #[test]
    fn a_compaction_between_pages_changes_nothing() {
        let (store, mut writer) = Store::open(Options::memory()).unwrap();
        apply(&mut writer, |key| Op::Put { key, value: vec![1; PAGE / 2].into(), lease: 0 });
        let reader = store.reader().unwrap();
        assert_eq!(reader.page(b"a/", b"a0").unwrap().0.len(), 2);
        let mut rows = reader.rows(b"a/");
        assert_eq!(rows.next().unwrap().unwrap().key, "a/0");

        apply(&mut writer, |key| Op::Put { key, value: vec![2].into(), lease: 0 });
        apply(&mut writer, |key| Op::Delete { key });
        writer.apply(vec![Command::Compact { revision: store.revision() }], Bytes::new()).unwrap();
        while writer.compact_step(100) {}
        assert_eq!(rows.map(|row| row.unwrap().value[0]).collect::<Vec<u8>>(), [1; 6]);
        assert_eq!(store.reader().unwrap().rows(b"a/").count(), 0);
    }
}
