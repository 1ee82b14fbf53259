//! How many seats a priority level wanted over some time: what it waits for and what it uses.

use std::time::Instant;

/// Sums up a number of seats over time.
pub struct Demand {
    since: Instant,
    at: Instant,
    seats: u32,
    max: u32,
    /// Seat-seconds, and the same of the squares.
    sum: f64,
    squares: f64,
}

/// What was wanted.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Wanted {
    pub max: u32,
    /// The average and one standard deviation.
    pub envelope: f64,
}

impl Demand {
    pub fn new(now: Instant) -> Demand {
        Demand { since: now, at: now, seats: 0, max: 0, sum: 0.0, squares: 0.0 }
    }

    /// So many seats are wanted from now on.
    pub fn set(&mut self, seats: u32, now: Instant) {
        let (passed, before) = (now.saturating_duration_since(self.at).as_secs_f64(), f64::from(self.seats));
        self.sum += passed * before;
        self.squares += passed * before * before;
        self.at = self.at.max(now);
        self.seats = seats;
        self.max = self.max.max(seats);
    }

    /// What was wanted since the last call; none when no time has passed.
    pub fn take(&mut self, now: Instant) -> Wanted {
        self.set(self.seats, now);
        let passed = now.saturating_duration_since(self.since).as_secs_f64();
        let mut wanted = Wanted { max: self.max, envelope: 0.0 };
        if passed > 0.0 {
            let average = self.sum / passed;
            wanted.envelope = average + (self.squares / passed - average * average).max(0.0).sqrt();
        }
        *self = Demand { seats: self.seats, max: self.seats, ..Demand::new(now) };
        wanted
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn average_deviation_and_maximum_are_those_of_the_time_since_the_last_look() {
        let begin = Instant::now();
        let at = |seconds| begin + Duration::from_secs(seconds);
        let mut demand = Demand::new(begin);
        demand.set(10, at(0));
        demand.set(0, at(5));
        assert_eq!(demand.take(at(10)), Wanted { max: 10, envelope: 10.0 }, "5 on average, 5 up and down");
        demand.set(4, at(10));
        assert_eq!(demand.take(at(20)), Wanted { max: 4, envelope: 4.0 });
        assert_eq!(demand.take(at(20)).max, 4);
    }
}
