//! What may be done about the locks of a repository that other clusters and people share.
//!
//! restic cannot remove one chosen lock, and anybody may take a new one after the locks were read. So all locks are removed only
//! while an exclusive one of our own keeps the others out. Any other lock must expire.

use jiff::{SignedDuration, Timestamp};
use serde::Deserialize;

use crate::job::DEADLINE;

/// A running restic replaces its lock every 5 minutes, and stops before it is this old.
pub(crate) const LOCK_STALE: SignedDuration = SignedDuration::from_mins(30);
/// An older lock may expire, and so stop keeping others out, before the Job that removes it has run.
const GUARD_MAX: SignedDuration = SignedDuration::from_mins(25);

#[derive(Debug, PartialEq, Deserialize)]
pub(crate) struct Lock {
    time: Timestamp,
    #[serde(default)]
    exclusive: bool,
    #[serde(default)]
    pub hostname: String,
    #[serde(default)]
    pub username: String,
}

#[derive(Debug, PartialEq)]
pub(crate) enum Verdict<'a> {
    /// No lock is left.
    Free,
    /// All have expired, so `restic unlock` removes them.
    Expired,
    /// A Job of this cluster has ended with the exclusive lock.
    LeftExclusive,
    Held(&'a Lock),
}

/// No Job of this cluster's `user` whose lock conflicts with the caller's runs, unless one was `abandoned`.
pub(crate) fn judge<'a>(locks: &'a [Lock], user: &str, abandoned: Option<Timestamp>, now: Timestamp) -> Verdict<'a> {
    let live: Vec<_> = locks.iter().filter(|lock| now.duration_since(lock.time) <= LOCK_STALE).collect();
    let may_run = abandoned.is_some_and(|time| now.duration_since(time) < DEADLINE);
    let is_left =
        |lock: &Lock| lock.username == user && lock.exclusive && !may_run && now.duration_since(lock.time) < GUARD_MAX;
    match live.iter().copied().find(|lock| !is_left(lock)) {
        Some(lock) => Verdict::Held(lock),
        None if locks.is_empty() => Verdict::Free,
        None if live.is_empty() => Verdict::Expired,
        None => Verdict::LeftExclusive,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::at;

    #[test]
    fn all_locks_are_removed_only_while_nobody_else_can_take_one() {
        let now = at("2026-01-01T12:00:00Z");
        let lock = |minutes, username: &str, exclusive| Lock {
            time: now - SignedDuration::from_mins(minutes),
            exclusive,
            hostname: String::new(),
            username: username.to_owned(),
        };
        assert_eq!(judge(&[], "own", None, now), Verdict::Free);
        assert_eq!(judge(&[lock(31, "own", true), lock(31, "root", false)], "own", None, now), Verdict::Expired);
        assert_eq!(judge(&[lock(0, "own", true)], "own", None, now), Verdict::LeftExclusive);
        for (locks, abandoned) in [
            (vec![lock(0, "own", false)], None),
            (vec![lock(29, "own", true)], None),
            (vec![lock(0, "own", true)], Some(now)),
            (vec![lock(29, "root", true), lock(0, "own", true)], None),
        ] {
            assert_eq!(judge(&locks, "own", abandoned, now), Verdict::Held(&locks[0]));
        }
    }
}
