//! When refused callers should come again: the more are refused, the later.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// The longest time that callers are sent away for, in seconds.
const LONGEST: u64 = 32;

/// The refusals of one priority level.
pub struct Refusals {
    /// Seconds until a caller should try again.
    after: u64,
    /// When `after` was last raised.
    raised: Option<Instant>,
    /// Begin and count of the seconds in which somebody was refused, as far back as matters.
    seconds: VecDeque<(Instant, u64)>,
}

impl Default for Refusals {
    fn default() -> Refusals {
        Refusals { after: 1, raised: None, seconds: VecDeque::new() }
    }
}

impl Refusals {
    /// Notes a refusal and returns in how many seconds to try again.
    pub fn add(&mut self, now: Instant) -> u64 {
        const SECOND: Duration = Duration::from_secs(1);
        match self.seconds.back_mut() {
            Some((begin, count)) if now.saturating_duration_since(*begin) < SECOND => *count += 1,
            _ => {
                self.adapt(now);
                self.seconds.push_back((now, 1));
            }
        }
        self.after
    }

    /// Doubles the time while many are refused, and shortens it step by step when few are.
    fn adapt(&mut self, now: Instant) {
        let window = Duration::from_secs(self.after);
        let since = |then: Instant| now.saturating_duration_since(then);
        let refused: u64 = self.seconds.iter().filter(|(at, _)| since(*at) <= window).map(|(_, count)| count).sum();
        if refused >= 3 * self.after && self.raised.is_none_or(|at| since(at) >= window) {
            self.after = (self.after * 2).min(LONGEST);
            self.raised = Some(now);
        } else if refused < self.after && self.after > 1 {
            self.after -= 1;
        }
        self.seconds.retain(|(at, _)| since(*at) <= Duration::from_secs(LONGEST));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_grows_with_an_overload_and_shrinks_after_it() {
        let begin = Instant::now();
        let mut refusals = Refusals::default();
        let mut second = |second: u64, count: u64| {
            (0..count).map(|_| refusals.add(begin + Duration::from_secs(second))).last().unwrap()
        };
        assert_eq!(second(0, 10), 1);
        assert_eq!(second(1, 10), 2);
        assert_eq!(second(2, 10), 2, "not before the time is over");
        assert_eq!(second(3, 10), 4);
        let highest = (4..200).map(|s| second(s, 100)).max();
        assert_eq!(highest, Some(LONGEST));
        assert_eq!(second(300, 1), 31);
        assert_eq!(second(400, 1), 30);
    }
}
