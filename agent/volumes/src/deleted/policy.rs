//! Decides which data of deleted volumes is purged.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::time::Duration;

use coracle_apimachinery::ordering::Order;
use coracle_volume_types::deleted::Fate;

/// How long data is kept, in running time of the node.
pub(super) const RETENTION: Duration = Duration::from_secs(24 * 3600);
/// How long a record waits for a disk that may not be mounted.
const MISSING_RETENTION: Duration = Duration::from_secs(7 * 24 * 3600);
/// Deleted volumes on the local disks of one node, and again on its shared file systems. It bounds the records, and is far above
/// the number of claims that a node's pods can use, so that deleting all of those at once purges none.
pub(super) const KEPT_MAX: usize = 4096;

/// Why data is purged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reason {
    Expired,
    TooMany,
    /// Its disk is low on space or inodes.
    Shortage,
    Requested,
    Uninstall,
    /// An earlier purge has not finished.
    Interrupted,
    /// Only the record is left.
    Missing,
}

/// Where the data of a record is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    Kept,
    /// It has the folder of a volume again, which pods may be using.
    Returned,
    /// Any part of it may be gone.
    Purging,
    Missing,
}

/// A deleted volume, with its amount of what the node lacks.
pub(super) struct Candidate<'a> {
    pub namespace: &'a str,
    pub amount: u64,
}

pub(super) fn due(state: State, age: Duration) -> Option<Reason> {
    match state {
        State::Purging => Some(Reason::Interrupted),
        State::Kept if age >= RETENTION => Some(Reason::Expired),
        State::Missing if age >= MISSING_RETENTION => Some(Reason::Missing),
        State::Kept | State::Missing | State::Returned => None,
    }
}

/// The indexes of the candidates in the order in which they go. Each is the oldest of the namespace that then has the most, so a
/// tenant displaces its own data before that of a smaller one. `candidates` begins with the oldest.
pub(super) fn victims(candidates: &[Candidate<'_>]) -> Vec<usize> {
    let mut totals = BTreeMap::<&str, u64>::new();
    let mut order = Vec::new();
    for (index, candidate) in candidates.iter().enumerate().rev() {
        let total = totals.entry(candidate.namespace).or_default();
        *total += candidate.amount;
        order.push((Reverse(*total), index));
    }
    order.order_by_key(|key| *key);
    order.into_iter().map(|(_, index)| index).collect()
}

/// Whether data that could not be kept is removed instead. Otherwise the deletion fails and is repeated.
/// `is_own_disk`: the error concerns the disk of the volume.
pub(super) fn after_failure(error: ErrorKind, is_own_disk: bool) -> Option<Fate> {
    match error {
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded if is_own_disk => Some(Fate::DiskFull),
        ErrorKind::CrossesDevices => Some(Fate::Unmovable),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_largest_namespace_loses_its_oldest_volume_first() {
        let all = [("blog", 50), ("ci", 30), ("ci", 30), ("ci", 30), ("shop", 5)];
        let all = all.map(|(namespace, amount)| Candidate { namespace, amount });
        assert_eq!(victims(&all), [1, 2, 0, 3, 4]);
    }

    #[test]
    fn a_failure_removes_data_only_where_a_retry_cannot_keep_it() {
        assert_eq!(after_failure(ErrorKind::StorageFull, true), Some(Fate::DiskFull));
        assert_eq!(after_failure(ErrorKind::StorageFull, false), None);
        assert_eq!(after_failure(ErrorKind::ReadOnlyFilesystem, true), None);
    }
}
