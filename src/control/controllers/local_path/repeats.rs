//! Thins out the events of claims that are polled, since each event is a write.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Well below the age at which the diagnosis takes a copy for stalled.
const INTERVAL: Duration = Duration::from_secs(300);

/// The latest message of each claim, by uid.
#[derive(Default)]
pub(super) struct Repeats(Mutex<HashMap<String, (String, Instant)>>);

impl Repeats {
    /// Whether the message differs from the claim's latest one, or that is old.
    pub fn is_due(&self, uid: &str, message: &str, now: Instant) -> bool {
        let mut latest = self.0.lock();
        if latest.get(uid).is_some_and(|(known, at)| known == message && now - *at < INTERVAL) {
            return false;
        }
        if latest.len() == latest.capacity() {
            latest.retain(|_, (_, at)| now - *at < INTERVAL);
        }
        latest.insert(uid.to_owned(), (message.to_owned(), now));
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_is_repeated_after_another_or_after_the_interval() {
        let (repeats, start) = (Repeats::default(), Instant::now());
        let calls = [("a", "x", 0), ("a", "x", 10), ("b", "x", 10), ("a", "y", 20), ("a", "x", 30), ("a", "x", 330)];
        let due =
            calls.map(|(uid, message, seconds)| repeats.is_due(uid, message, start + Duration::from_secs(seconds)));
        assert_eq!(due, [true, false, true, true, true, true]);
    }
}
