//! The wait loop.

use std::fmt::Display;
use std::time::{Duration, Instant};

const MIN_DELAY: Duration = Duration::from_millis(5);
const MAX_DELAY: Duration = Duration::from_secs(1);
const REPORT_THRESHOLD: Duration = Duration::from_secs(3);

/// Retries a condition (a `Result<_, String>`; `?` works in it) until it holds; fails with its last words after the deadline (seconds).
/// The deadline only detects a hang: use at least 60, so that a busy machine does not reach it.
#[macro_export]
macro_rules! assert_eventually {
    ($seconds:expr, $what:expr, $condition:expr) => {{
        let seconds: u64 = $seconds;
        let begin = std::time::Instant::now();
        let result = $crate::harness::eventually(std::time::Duration::from_secs(seconds), &mut || $condition);
        $crate::harness::report_if_slow(begin, &$what);
        match result {
            Ok(value) => value,
            Err(why) => panic!("{} not within {seconds} s: {why}", $what),
        }
    }};
}

/// Repeats an attempt until it succeeds. After the timeout it returns the last error.
///
/// A cheap attempt is repeated often. One that starts a process backs off, and may miss a state that lasts less than a second.
pub fn eventually<T>(timeout: Duration, attempt: &mut dyn FnMut() -> Result<T, String>) -> Result<T, String> {
    let begin = Instant::now();
    // The quickest attempt shows the cost, because a busy machine delays the others.
    let mut cost = Duration::MAX;
    loop {
        let attempt_begin = Instant::now();
        let result = attempt();
        if result.is_ok() || begin.elapsed() > timeout {
            return result;
        }
        // The attempts take a twentieth of the time, unless that would prolong the wait by more than half.
        cost = cost.min(attempt_begin.elapsed());
        let delay = (cost * 20).min(begin.elapsed() / 2);
        std::thread::sleep(delay.clamp(MIN_DELAY, MAX_DELAY));
    }
}

/// Waits until the output or the error contains a text.
pub fn shows(expected: &str, mut read: impl FnMut() -> Result<String, String>) {
    assert_eventually!(180, format!("{expected:?}"), {
        let (Ok(text) | Err(text)) = read();
        if text.contains(expected) { Ok(()) } else { Err(text) }
    });
}

/// Shows with `--nocapture` where the time of a story goes.
pub fn report_if_slow(begin: Instant, what: &dyn Display) {
    if begin.elapsed() > REPORT_THRESHOLD {
        println!("waited {} s: {what}", begin.elapsed().as_secs());
    }
}
