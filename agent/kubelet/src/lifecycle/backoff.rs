//! The restart delays that users see as `CrashLoopBackOff` and `ImagePullBackOff`.

use std::collections::HashMap;
use std::time::{Duration, SystemTime};

/// First restart delay.
pub const INITIAL_RESTART_DELAY: Duration = Duration::from_secs(10);
/// Longest restart delay, unless the node has a shorter one.
pub const MAX_RESTART_DELAY: Duration = Duration::from_secs(300);

#[derive(Debug, Clone)]
struct Entry {
    delay: Duration,
    updated: SystemTime,
}

/// Restart delays by container or image: the first restart is immediate, then 10 s doubling to 5 min; a container that
/// ran for 10 min starts over, also under a lower limit.
#[derive(Debug, Clone)]
pub struct Backoffs {
    entries: HashMap<String, Entry>,
    limit: Duration,
}

impl Default for Backoffs {
    fn default() -> Self {
        Self::up_to(MAX_RESTART_DELAY)
    }
}

impl Backoffs {
    /// No delay exceeds `limit`, not even the first.
    pub fn up_to(limit: Duration) -> Self {
        Self { entries: HashMap::new(), limit }
    }

    /// The delay under which `key` still is, counted from the failure at `since`; `None` when it may go on.
    pub fn waiting(&self, key: &str, since: SystemTime, now: SystemTime) -> Option<Waiting> {
        let entry = self.entries.get(key)?;
        if expired(since, entry.updated) {
            return None;
        }
        let passed = match now.duration_since(since) {
            // The clock was set back since the failure.
            Err(ahead) if ahead.duration() > self.limit => return None,
            passed => passed.unwrap_or_default(),
        };
        let left = entry.delay.checked_sub(passed).filter(|left| !left.is_zero())?;
        Some(Waiting { delay: entry.delay, left })
    }

    /// Notes a restart after the failure at `since`: the next one waits longer.
    pub fn escalate(&mut self, key: &str, since: SystemTime, now: SystemTime) {
        let delay = match self.entries.get(key) {
            Some(entry) if !expired(since, entry.updated) => entry.delay * 2,
            _ => INITIAL_RESTART_DELAY,
        };
        self.entries.insert(key.to_owned(), Entry { delay: delay.min(self.limit), updated: now });
    }

    /// Forgets a key: it succeeded.
    pub fn forget(&mut self, key: &str) {
        self.entries.remove(key);
    }
}

/// What [`Backoffs::waiting`] found.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Waiting {
    /// The whole delay, as shown to users.
    pub delay: Duration,
    /// What is left of it.
    pub left: Duration,
}

fn expired(since: SystemTime, updated: SystemTime) -> bool {
    since.duration_since(updated).is_ok_and(|passed| passed > MAX_RESTART_DELAY * 2)
}

/// A duration as Go prints it: `10s`, `1m20s`, `5m0s`.
pub fn go_duration(duration: Duration) -> String {
    let total = duration.as_secs();
    let (hours, minutes, seconds) = (total / 3600, total / 60 % 60, total % 60);
    match (hours, minutes) {
        (0, 0) => format!("{seconds}s"),
        (0, _) => format!("{minutes}m{seconds}s"),
        _ => format!("{hours}h{minutes}m{seconds}s"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000 + seconds)
    }

    #[test]
    fn the_first_restart_is_immediate_and_the_next_wait_longer_each_time() {
        let mut backoffs = Backoffs::default();
        assert_eq!(backoffs.waiting("c", at(0), at(0)), None);
        backoffs.escalate("c", at(0), at(0));
        assert_eq!(backoffs.waiting("c", at(1), at(4)).unwrap().left, Duration::from_secs(7));
        assert_eq!(backoffs.waiting("c", at(1), at(11)), None);
        backoffs.escalate("c", at(1), at(11));
        assert_eq!(backoffs.waiting("c", at(12), at(12)).unwrap().delay, Duration::from_secs(20));
        for _ in 0..9 {
            backoffs.escalate("c", at(12), at(12));
        }
        assert_eq!(go_duration(backoffs.waiting("c", at(12), at(12)).unwrap().delay), "5m0s");
    }

    #[test]
    fn no_delay_exceeds_the_limit_of_the_node() {
        let delays = |limit| {
            let mut backoffs = Backoffs::up_to(Duration::from_secs(limit));
            [0, 500, 1000, 1500].map(|time| {
                backoffs.escalate("c", at(time), at(time));
                backoffs.waiting("c", at(time), at(time)).unwrap().delay.as_secs()
            })
        };
        assert_eq!(delays(30), [10, 20, 30, 30]);
        assert_eq!(delays(2), [2; 4]);
    }

    #[test]
    fn a_container_that_ran_long_starts_over() {
        let mut backoffs = Backoffs::default();
        backoffs.escalate("c", at(0), at(0));
        backoffs.escalate("c", at(0), at(0));
        assert_eq!(backoffs.waiting("c", at(601), at(601)), None);
        backoffs.escalate("c", at(601), at(601));
        assert_eq!(backoffs.waiting("c", at(602), at(602)).unwrap().delay, INITIAL_RESTART_DELAY);
    }

    #[test]
    fn a_failure_by_a_clock_that_was_ahead_delays_no_restart() {
        let mut backoffs = Backoffs::default();
        backoffs.escalate("c", at(9000), at(9000));
        assert_eq!(backoffs.waiting("c", at(9001), at(0)), None);
    }
}
