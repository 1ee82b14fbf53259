//! The hash of a state.
//!
//! ```text
//! SHA-256 over, with integers as u64 in little endian:
//!   revision, number of leases
//!   each lease by ID   ID, duration
//!   each key in order  length, key, length, value as stored, create_revision, mod_revision, version, lease
//! ```
//! History, the compacted revision, deadlines of leases and the engine's layout differ between healthy members and are left out.

use coracle_apimachinery::ordering::Order;
use coracle_store::{Pinned, StoreError};
use ring::digest::{Context, SHA256};

/// Any change of what is hashed needs a new name: members compare only hashes of one algorithm.
pub(super) const ALGORITHM: &str = "sha256-v1";

/// The hash in hexadecimal; none if it was cancelled. Blocks, but not the writer.
pub(super) fn digest(state: &Pinned, is_cancelled: &dyn Fn() -> bool) -> Result<Option<String>, StoreError> {
    let mut hash = Context::new(&SHA256);
    let mut leases = state.meta().leases.clone();
    leases.order_by(Ord::cmp);
    add_numbers(&mut hash, &[state.meta().revision, leases.len() as u64]);
    for (id, seconds) in leases {
        add_numbers(&mut hash, &[id, seconds]);
    }
    for row in state.rows() {
        if is_cancelled() {
            return Ok(None);
        }
        let row = row?;
        for bytes in [&row.key, &row.value] {
            add_numbers(&mut hash, &[bytes.len() as u64]);
            hash.update(bytes);
        }
        add_numbers(&mut hash, &[row.create_revision, row.mod_revision, row.version, row.lease]);
    }
    Ok(Some(hex::encode(hash.finish())))
}

fn add_numbers(hash: &mut Context, numbers: &[u64]) {
    numbers.iter().for_each(|number| hash.update(&number.to_le_bytes()));
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use coracle_store::{Command, Op, Options, Store, Txn};

    use super::*;

    #[test]
    fn the_algorithm_is_fixed_and_ignores_later_writes() {
        let put = |value: &'static str| {
            let put = Op::Put { key: "key".into(), value: value.into(), lease: 7 };
            Command::Txn(Txn { then: vec![put], ..Txn::default() })
        };
        let grant = |id| Command::LeaseGrant { id, ttl_seconds: 60 };
        let (_store, mut writer) = Store::open(Options::memory()).unwrap();
        writer.apply(vec![grant(9), grant(7), put("old"), put("value")], Bytes::new()).unwrap();
        let pinned = writer.pin();
        writer.apply(vec![put("later"), grant(8), Command::Compact { revision: 3 }], Bytes::new()).unwrap();
        writer.flush().unwrap();
        while writer.compact_step(100) {}
        let expected = "e82cfdce21588594938dc4cf8af218c314a5c13e4895809ff9557006102ca2a7";
        assert_eq!((ALGORITHM, digest(&pinned, &|| false).unwrap().as_deref()), ("sha256-v1", Some(expected)));
        assert_eq!(digest(&pinned, &|| true).unwrap(), None);
    }
}
