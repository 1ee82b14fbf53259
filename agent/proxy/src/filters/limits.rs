//! Limits on the rate and the number of requests. Each node counts for itself, and counts outlive a change of the table.

use std::collections::HashMap;
use std::hash::{BuildHasher, Hash, RandomState};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use coracle_http::places::network;
use coracle_routes::filter::RateLimit;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::response::{self, Response};

/// Clients in one generation of [`Rates`]. A client is forgotten after two generations without a request.
const GENERATION: usize = 8192;
/// Longer intervals count as this one, so that no sum of times overflows.
const MAX_INTERVAL: Duration = Duration::from_secs(24 * 60 * 60);

/// The counters of all routes, by a keyed hash of route and client.
#[derive(Default)]
pub(crate) struct Limiter {
    hasher: RandomState,
    rates: Mutex<Rates>,
    active: Arc<Mutex<HashMap<u64, u32>>>,
}

/// For each client, the time at which its requests so far would have ended at the steady rate (the generic cell rate algorithm).
#[derive(Default)]
struct Rates {
    current: HashMap<u64, Instant>,
    previous: HashMap<u64, Instant>,
}

/// A request in progress.
pub(crate) struct Permit {
    key: u64,
    active: Arc<Mutex<HashMap<u64, u32>>>,
}

impl Limiter {
    /// Whether a request is within the limit.
    pub(crate) fn admit(&self, route: impl Hash, client: IpAddr, limit: &RateLimit, now: Instant) -> bool {
        let key = self.hasher.hash_one((route, network(client), limit.interval, limit.burst));
        let interval = limit.interval.min(MAX_INTERVAL);
        let mut rates = self.rates.lock();
        let known = rates.current.get(&key).or_else(|| rates.previous.get(&key));
        let end = known.map_or(now, |end| now.max(*end));
        let is_admitted = end - now <= interval.saturating_mul(limit.burst.saturating_sub(1));
        if rates.current.len() >= GENERATION {
            rates.previous = std::mem::take(&mut rates.current);
        }
        rates.current.insert(key, if is_admitted { end + interval } else { end });
        is_admitted
    }

    /// Counts a request until the permit is dropped, unless `limit` requests are in progress.
    pub(crate) fn enter(&self, route: impl Hash, client: Option<IpAddr>, limit: u32) -> Option<Permit> {
        let key = self.hasher.hash_one((route, client.map(network), limit));
        let mut active = self.active.lock();
        let count = active.get(&key).copied().unwrap_or_default();
        (count < limit).then(|| {
            active.insert(key, count + 1);
            Permit { key, active: self.active.clone() }
        })
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut active = self.active.lock();
        if let Some(count) = active.remove(&self.key).filter(|count| *count > 1) {
            active.insert(self.key, count - 1);
        }
    }
}

/// A refused client has room again after at most one interval.
pub(super) fn refusal(limit: &RateLimit) -> Response {
    let (mut response, seconds) = (response::status(limit.status), limit.interval.as_secs_f64().ceil() as u64);
    if limit.status == http::StatusCode::TOO_MANY_REQUESTS {
        response.headers_mut().insert(http::header::RETRY_AFTER, seconds.into());
        if let Ok(delay) = format!("{seconds}s").try_into() {
            response.headers_mut().insert("x-retry-in", delay);
        }
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn a_client_gets_its_burst_and_then_the_steady_rate() {
        let (limiter, start, second) = (Limiter::default(), Instant::now(), Duration::from_secs(1));
        let limit = RateLimit { interval: second, burst: 3, status: http::StatusCode::TOO_MANY_REQUESTS };
        let admitted = |route, client, now| (0..10).filter(|_| limiter.admit(route, ip(client), &limit, now)).count();
        assert_eq!(admitted("a", "2001:db8::1", start), 3);
        assert_eq!(admitted("a", "2001:db8::2", start + second / 2), 0, "the same /64, before a whole interval");
        assert_eq!(admitted("a", "2001:db8::1", start + second), 1);
        assert_eq!(admitted("a", "192.0.2.1", start + second), 3);
        assert_eq!(admitted("b", "2001:db8::1", start + second), 3);

        (0..5 * GENERATION).for_each(|route| assert!(limiter.admit(route, ip("192.0.2.1"), &limit, start)));
        let rates = limiter.rates.lock();
        assert!(rates.current.len() + rates.previous.len() <= 2 * GENERATION);
    }

    #[test]
    fn a_request_counts_until_it_ends() {
        let limiter = Limiter::default();
        let enter = |client| limiter.enter("a", Some(ip(client)), 2);
        let (first, second) = (enter("192.0.2.1").unwrap(), enter("192.0.2.1").unwrap());
        assert!(enter("192.0.2.1").is_none() && enter("192.0.2.2").is_some());
        drop(first);
        assert!(enter("192.0.2.1").is_some());
        drop(second);
        assert!(limiter.active.lock().is_empty());
    }
}
