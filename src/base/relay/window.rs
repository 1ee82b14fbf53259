//! Limits the bytes that the other end has not read yet.
//!
//! TCP alone would fill the socket's buffer and the modem's, which on a thin link delays leases by seconds. This window shrinks
//! when the round trip grows, as in LEDBAT (RFC 6817). The excess stays in the queue, which can share and drop it.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

const MIN_SIZE: u64 = 8 << 10;
const MAX_SIZE: u64 = 2 << 20;
/// The delay that the relay may add to a link, beside half of its round trip.
const ADDED_DELAY: Duration = Duration::from_millis(50);
/// Up to this round trip, the relay competes with other traffic that fills the link's buffer.
const MAX_RAISED_BASE: Duration = Duration::from_millis(250);

pub(crate) struct Window {
    size: u64,
    sent: u64,
    confirmed: u64,
    pings: VecDeque<Ping>,
    /// The round trip without the relay's own load.
    base: Option<Duration>,
}

struct Ping {
    number: u64,
    in_flight: u64,
    at: Instant,
}

impl Window {
    pub fn new() -> Self {
        Self { size: 2 * MIN_SIZE, sent: 0, confirmed: 0, pings: VecDeque::new(), base: None }
    }

    pub fn is_open(&self) -> bool {
        self.sent - self.confirmed < self.size
    }

    /// The round trip above which the window shrinks.
    pub fn target(&self) -> Duration {
        self.base.unwrap_or(MAX_RAISED_BASE) * 3 / 2 + ADDED_DELAY
    }

    pub fn record_sent(&mut self, bytes: usize) {
        self.sent += bytes as u64;
    }

    /// A ping follows each quarter of the window, so a closed window always awaits a pong.
    pub fn needs_ping(&self) -> bool {
        self.sent - self.pings.back().map_or(self.confirmed, |ping| ping.number) >= self.size / 4
    }

    pub fn awaits_pong(&self) -> bool {
        !self.pings.is_empty()
    }

    /// Returns the number of the ping.
    pub fn record_ping(&mut self, now: Instant) -> u64 {
        self.pings.push_back(Ping { number: self.sent, in_flight: self.sent - self.confirmed, at: now });
        self.sent
    }

    /// A pong also confirms all earlier pings.
    pub fn record_pong(&mut self, number: u64, now: Instant) {
        let Some(index) = self.pings.iter().position(|ping| ping.number == number) else { return };
        let Some(ping) = self.pings.drain(..=index).next_back() else { return };
        let round_trip = now - ping.at;
        let mut base = self.base.map_or(round_trip, |base| base.min(round_trip));
        if self.size == MIN_SIZE {
            // The remaining delay has another cause.
            base = base.max(round_trip.min(MAX_RAISED_BASE));
        }
        self.base = Some(base);
        let factor = self.target().div_duration_f64(round_trip).min(2.0);
        let fitting = (ping.in_flight as f64 * factor) as u64;
        let decrease = if factor < 1.0 { (number - self.confirmed) / 2 } else { 0 };
        self.size = fitting.max(self.size.saturating_sub(decrease)).clamp(MIN_SIZE, MAX_SIZE);
        self.confirmed = number;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Saturates a link with an endless buffer for 20 s. Returns its utilization and the longest wait in the second half.
    fn saturate(window: &mut Window, bytes_per_second: u32, round_trip: Duration) -> (f64, Duration) {
        let start = Instant::now();
        let before = window.sent;
        let mut now = start;
        let mut drained = start;
        let mut longest = Duration::ZERO;
        let mut pongs = VecDeque::new();
        loop {
            while now - start < Duration::from_secs(20) && (window.is_open() || window.needs_ping()) {
                if window.needs_ping() {
                    pongs.push_back((window.record_ping(now), drained.max(now) + round_trip));
                } else {
                    window.record_sent(1400);
                    drained = drained.max(now) + Duration::from_secs(1400) / bytes_per_second;
                }
            }
            if now - start > Duration::from_secs(10) {
                longest = longest.max(drained - now);
            }
            let Some((number, at)) = pongs.pop_front() else { break };
            now = at;
            window.record_pong(number, now);
        }
        ((window.sent - before) as f64 / f64::from(bytes_per_second) / 20.0, longest)
    }

    #[test]
    fn a_link_is_filled_but_its_buffer_is_not() {
        for (rate, round_trip, wait) in
            [(32_000, 100, 500), (1_000_000, 30, 100), (25_000_000, 40, 100), (250_000, 600, 700)]
        {
            let (used, longest) = saturate(&mut Window::new(), rate, Duration::from_millis(round_trip));
            assert!(used > 0.8, "{rate}: {used}");
            assert!(longest < Duration::from_millis(wait), "{rate}: {longest:?}");
        }
    }

    #[test]
    fn the_window_follows_a_link_that_gets_thinner_or_longer() {
        let mut window = Window::new();
        saturate(&mut window, 10_000_000, Duration::from_millis(10));
        let (_, longest) = saturate(&mut window, 500_000, Duration::from_millis(10));
        assert!(longest < Duration::from_millis(100), "{longest:?}");
        let (used, _) = saturate(&mut window, 500_000, Duration::from_millis(200));
        assert!(used > 0.7, "{used}");
    }
}
