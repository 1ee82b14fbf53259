//! When the pings through the overlay give a reason to probe the paths to a node. Pure; times are as in `health`.

/// How long a response may take. An idle radio takes seconds to wake.
const TIMEOUT: u64 = 1000;
const METERED_TIMEOUT: u64 = 3000;
/// A firewall may drop just the pings, which then cannot show a later failure. Their silence is therefore reported again.
const REPEAT_INTERVAL: u64 = 60_000;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum OverlayHealth {
    #[default]
    Responding,
    /// A request is unanswered, and is overdue at this time.
    Waiting(u64),
    /// The silence was reported, and is again at this time.
    Silent(u64),
    /// The end of the silence is yet to be reported.
    Recovered,
}

impl OverlayHealth {
    pub fn responds(self) -> bool {
        matches!(self, Self::Responding | Self::Recovered)
    }

    pub fn record_request(&mut self, now: u64, is_metered: bool) {
        if self.responds() {
            *self = Self::Waiting(now + if is_metered { METERED_TIMEOUT } else { TIMEOUT });
        }
    }

    pub fn record_response(&mut self) {
        *self = match self {
            Self::Responding | Self::Waiting(_) => Self::Responding,
            Self::Silent(_) | Self::Recovered => Self::Recovered,
        };
    }

    /// Returns whether the paths are to be probed now.
    pub fn take_change(&mut self, now: u64) -> bool {
        *self = match *self {
            Self::Waiting(due) | Self::Silent(due) if due <= now => Self::Silent(now + REPEAT_INTERVAL),
            Self::Recovered => Self::Responding,
            _ => return false,
        };
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_silence_is_reported_at_its_start_once_a_minute_and_at_its_end() {
        let mut health = OverlayHealth::default();
        let mut reports = Vec::new();
        for second in 0..200 {
            reports.extend(health.take_change(second * 1000).then_some(second));
            health.record_request(second * 1000, false);
            if !(10..100).contains(&second) {
                health.record_response();
            }
        }
        assert_eq!(reports, [11, 71, 101]);
    }
}
