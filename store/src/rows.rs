//! How the state is laid out as rows of the engine, which has one version of each key: the newest as of the last checkpoint.
//!
//! | row | value |
//! | --- | --- |
//! | `v/<key>` | header and value; a tombstone has a header only |
//! | `k/<lease><key>` | nothing: the key was bound to the lease at a checkpoint, and may still be |
//! | `l/<lease>` | the lease's duration in seconds |
//! | `m/<name>` | `format`, `revision`, `meta` (the consensus layer's, opaque here), `unfinished` |

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::store::StoreError;
use crate::types::KeyValue;

/// There while a checkpoint is written: what the other rows say is of no one moment.
pub(crate) const UNFINISHED: &[u8] = b"m/unfinished";
pub(crate) const FORMAT: &[u8] = b"m/format";
pub(crate) const REVISION: &[u8] = b"m/revision";
pub(crate) const META: &[u8] = b"m/meta";

/// Of this layout. A view of another one is rebuilt.
pub(crate) const VERSION: &[u8] = &[2];

/// A flag, then revision, creation, version and lease.
pub(crate) const HEADER: usize = 1 + 8 * 4;
const TOMBSTONE: u8 = 1;

/// The row of a key.
pub(crate) fn key_row(key: &[u8]) -> Bytes {
    [b"v/", key].concat().into()
}

/// The key of a row of [`key_row`].
pub(crate) fn key_of(mut row: Bytes) -> Bytes {
    row.advance(2.min(row.len()));
    row
}

/// The bounds of the rows of all keys in `start..end`.
pub(crate) fn key_bounds(start: &[u8], end: &[u8]) -> (Bytes, Bytes) {
    // '0' follows '/': the end of everything that begins with `v/`.
    (key_row(start), if end.is_empty() { Bytes::from_static(b"v0") } else { key_row(end) })
}

/// Header and value of a key.
pub(crate) fn encode(kv: &KeyValue) -> Bytes {
    let mut out = BytesMut::with_capacity(HEADER + kv.value.len());
    out.put_u8(0);
    for number in [kv.mod_revision, kv.create_revision, kv.version, kv.lease] {
        out.put_u64_le(number);
    }
    out.put_slice(&kv.value);
    out.freeze()
}

/// What is written for a key that was deleted at `revision`.
pub(crate) fn tombstone(revision: u64) -> Bytes {
    let mut out = BytesMut::zeroed(HEADER);
    out[0] = TOMBSTONE;
    out[1..9].copy_from_slice(&revision.to_le_bytes());
    out.freeze()
}

/// The revision that a row was written at. `None` for a row that this program did not write.
pub(crate) fn revision_of(row: &[u8]) -> Option<u64> {
    row.get(1..9)?.try_into().map(u64::from_le_bytes).ok()
}

/// The lease that a row binds its key to.
pub(crate) fn lease_in(row: &[u8]) -> u64 {
    row.get(25..HEADER).and_then(|raw| raw.try_into().ok()).map_or(0, u64::from_le_bytes)
}

/// Reads a row back; `None` for a tombstone.
pub(crate) fn decode(key: Bytes, mut row: Bytes) -> Result<Option<KeyValue>, StoreError> {
    if row.len() < HEADER {
        return Err(StoreError::Damaged { row: key });
    }
    if row.get_u8() == TOMBSTONE {
        return Ok(None);
    }
    let [mod_revision, create_revision, version, lease] = std::array::from_fn(|_| row.get_u64_le());
    Ok(Some(KeyValue { key, value: row, mod_revision, create_revision, version, lease }))
}

/// The row of a lease.
pub(crate) fn lease_row(id: u64) -> Bytes {
    [b"l/".as_slice(), &id.to_be_bytes()].concat().into()
}

/// The lease of a row of [`lease_row`].
pub(crate) fn lease_of(row: &[u8]) -> Option<u64> {
    row.get(2..)?.try_into().map(u64::from_be_bytes).ok()
}

/// The row that binds a key to a lease; with an empty key the prefix of all of them.
pub(crate) fn lease_key_row(id: u64, key: &[u8]) -> Bytes {
    [b"k/".as_slice(), &id.to_be_bytes(), key].concat().into()
}

/// The bounds of all bindings to a lease.
pub(crate) fn lease_key_bounds(id: u64) -> (Bytes, Bytes) {
    let end = id.checked_add(1).map_or(Bytes::from_static(b"k0"), |next| lease_key_row(next, b""));
    (lease_key_row(id, b""), end)
}

/// Reads a little-endian number row.
pub(crate) fn number(row: Option<Bytes>) -> u64 {
    row.and_then(|r| r.as_ref().try_into().ok().map(u64::from_le_bytes)).unwrap_or(0)
}
