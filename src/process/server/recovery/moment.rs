//! A point in time whose age can be measured later. Servers compare ages, so their clocks need not agree.

use std::sync::LazyLock;
use std::time::Duration;

use coracle_apimachinery::clock;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

static BOOT_ID: LazyLock<Option<String>> =
    LazyLock::new(|| Some(std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?.trim().to_owned()));

/// A reading of one machine's clocks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Moment {
    boot: Option<String>,
    uptime: Duration,
    /// `None` if the system clock was not trusted.
    time: Option<Timestamp>,
}

impl Moment {
    pub fn now() -> Moment {
        Moment { boot: BOOT_ID.clone(), uptime: clock::uptime(), time: clock::is_trusted().then(Timestamp::now) }
    }

    /// The age is exact within one boot. Otherwise it needs a trusted clock at both ends.
    pub fn age(&self) -> Option<Duration> {
        self.age_at(&Moment::now())
    }

    fn age_at(&self, now: &Moment) -> Option<Duration> {
        if self.boot.is_some() && self.boot == now.boot {
            return now.uptime.checked_sub(self.uptime);
        }
        now.time?.duration_since(self.time?).try_into().ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_age_ignores_steps_of_the_clock_and_is_unknown_without_a_usable_clock() {
        let at = |boot: &str, uptime: u64, time: Option<i64>| Moment {
            boot: Some(boot.to_owned()),
            uptime: Duration::from_secs(uptime),
            time: time.map(|time| Timestamp::from_second(time).unwrap()),
        };
        for (now, expected) in [
            (at("a", 30, Some(5)), Some(20)),
            (at("a", 30, None), Some(20)),
            (at("b", 30, Some(1100)), Some(100)),
            (at("b", 30, Some(5)), None),
            (at("b", 30, None), None),
        ] {
            assert_eq!(at("a", 10, Some(1000)).age_at(&now), expected.map(Duration::from_secs), "{now:?}");
        }
    }
}
