//! Decides which data of deleted volumes is purged.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::time::Duration;

use coracle_volume_types::deleted::Fate;

use crate::Usage;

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
    LowOnSpace,
    LowOnInodes,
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

/// What a disk lacks of the free bytes and inodes that are wanted. Some file systems count neither.
pub(super) fn shortage(disk: &Usage, (bytes, inodes): (u64, u64)) -> Option<(Reason, u64)> {
    if disk.capacity_bytes > 0 && disk.available_bytes < bytes {
        return Some((Reason::LowOnSpace, bytes - disk.available_bytes));
    }
    if disk.inodes > 0 && disk.inodes_free < inodes {
        return Some((Reason::LowOnInodes, inodes - disk.inodes_free));
    }
    None
}

/// The indexes of the candidates that make up for `lack`. Each is the oldest of the namespace that then has the most, so a
/// tenant displaces its own data before that of a smaller one. `candidates` begins with the oldest.
pub(super) fn victims(candidates: &[Candidate<'_>], mut lack: u64) -> Vec<usize> {
    let mut left: Vec<_> = candidates.iter().enumerate().collect();
    let mut chosen = Vec::new();
    while lack > 0 {
        let mut totals = BTreeMap::<&str, u64>::new();
        for (_, candidate) in &left {
            *totals.entry(candidate.namespace).or_default() += candidate.amount;
        }
        let most = totals.values().max();
        let Some(at) = left.iter().position(|(_, it)| totals.get(it.namespace) == most) else { break };
        let (index, victim) = left.remove(at);
        lack = lack.saturating_sub(victim.amount);
        chosen.push(index);
    }
    chosen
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
        assert!(victims(&all, 0).is_empty());
        assert_eq!(victims(&all, 30), [1]);
        assert_eq!(victims(&all, 61), [1, 2, 0]);
        assert_eq!(victims(&all, u64::MAX), [1, 2, 0, 3, 4]);
    }

    #[test]
    fn a_disk_lacks_only_what_it_counts() {
        let disk = Usage { capacity_bytes: 100, available_bytes: 10, inodes: 50, inodes_free: 5, ..Usage::default() };
        assert_eq!(shortage(&disk, (10, 5)), None);
        assert_eq!(shortage(&disk, (12, 5)), Some((Reason::LowOnSpace, 2)));
        assert_eq!(shortage(&disk, (10, 8)), Some((Reason::LowOnInodes, 3)));
        assert_eq!(shortage(&Usage::default(), (10, 5)), None);
    }

    #[test]
    fn a_failure_removes_data_only_where_a_retry_cannot_keep_it() {
        assert_eq!(after_failure(ErrorKind::StorageFull, true), Some(Fate::DiskFull));
        assert_eq!(after_failure(ErrorKind::StorageFull, false), None);
        assert_eq!(after_failure(ErrorKind::ReadOnlyFilesystem, true), None);
    }
}
