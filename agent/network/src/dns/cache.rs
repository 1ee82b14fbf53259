//! Upstream responses, for as long as their records and the server block allow. Pure.

use std::collections::HashMap;
use std::time::Instant;

use coracle_common::dns::wire;
use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::{RData, RecordType};

use super::exchange::Response;

/// Bytes of all entries.
const MAX_BYTES: usize = 1 << 20;
/// What an entry takes besides its message.
const ENTRY_BYTES: usize = size_of::<(Key, Entry)>();
/// Seconds that a server's SERVFAIL is cached, as in CoreDNS (RFC 9520).
const FAILURE_TTL: u32 = 5;

/// The longest that responses are cached, in seconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Lifetimes {
    /// Responses with data.
    pub success: u32,
    /// Responses without.
    pub denial: u32,
}

/// All that a response depends on. Names compare without case.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Key {
    /// The id of the `forward` directive.
    pub forward: usize,
    /// The question.
    pub question: Query,
    /// The DO and CD bits.
    pub flags: (bool, bool),
}

#[derive(Debug)]
struct Entry {
    stored: Instant,
    seconds: u32,
    denial: bool,
    bytes: Box<[u8]>,
}

impl Entry {
    fn seconds_left(&self, now: Instant) -> u32 {
        self.seconds.saturating_sub(u32::try_from(now.duration_since(self.stored).as_secs()).unwrap_or(u32::MAX))
    }
}

/// The cache.
#[derive(Debug, Default)]
pub struct Cache {
    entries: HashMap<Key, Entry>,
    bytes: usize,
}

impl Cache {
    /// The response with the time that it has left, and whether it is a denial.
    pub fn get(&self, key: &Key, now: Instant) -> Option<(Message, bool)> {
        let entry = self.entries.get(key).filter(|entry| entry.seconds_left(now) > 0)?;
        let mut message = wire::read(&entry.bytes)?;
        set_ttls(&mut message, entry.seconds_left(now));
        message.metadata.authoritative = false;
        Some((message, entry.denial))
    }

    /// Stores a response if it may be cached. Returns it with the lifetime that it has here, so that no client keeps it longer.
    pub fn insert(&mut self, key: Key, response: Response, lifetimes: Lifetimes, now: Instant) -> Message {
        let Response { mut message, bytes } = response;
        let (seconds, denial) = lifetime(&message, key.question.query_type, lifetimes);
        if seconds == 0 || message.metadata.truncation {
            return message;
        }
        set_ttls(&mut message, seconds);
        if self.bytes + ENTRY_BYTES + bytes.len() > MAX_BYTES {
            self.evict(now);
        }
        self.bytes += ENTRY_BYTES + bytes.len();
        let replaced = self.entries.insert(key, Entry { stored: now, seconds, denial, bytes: bytes.into() });
        self.bytes -= replaced.map_or(0, |entry| ENTRY_BYTES + entry.bytes.len());
        message
    }

    /// Keeps live entries up to half of the room, so that the cost of a pass is spread over many insertions.
    fn evict(&mut self, now: Instant) {
        self.bytes = 0;
        self.entries.retain(|_, entry| {
            let bytes = self.bytes + ENTRY_BYTES + entry.bytes.len();
            let stays = entry.seconds_left(now) > 0 && bytes <= MAX_BYTES / 2;
            self.bytes = if stays { bytes } else { self.bytes };
            stays
        });
    }

    /// The numbers of entries with data, and of denials.
    pub fn counts(&self, now: Instant) -> (usize, usize) {
        let count = |denial| self.entries.values().filter(|it| it.denial == denial && it.seconds_left(now) > 0).count();
        (count(false), count(true))
    }
}

fn set_ttls(message: &mut Message, seconds: u32) {
    let records = message.answers.iter_mut().chain(&mut message.authorities).chain(&mut message.additionals);
    records.for_each(|record| record.ttl = seconds);
}

/// Seconds that a response may be cached, and whether it is a denial.
fn lifetime(message: &Message, wanted: RecordType, lifetimes: Lifetimes) -> (u32, bool) {
    // RFC 2181 section 8: a TTL with the highest bit counts as zero.
    let ttls = message.all_sections().map(|record| if record.ttl > i32::MAX.unsigned_abs() { 0 } else { record.ttl });
    let least = ttls.min().unwrap_or(0);
    let has_data = message.answers.iter().any(|record| record.record_type() == wanted || wanted == RecordType::ANY);
    match message.metadata.response_code {
        ResponseCode::NoError if has_data => (least.min(lifetimes.success), false),
        // RFC 2308 section 5: only with an SOA record, and no longer than its minimum.
        ResponseCode::NoError | ResponseCode::NXDomain => {
            let minimum = message.authorities.iter().find_map(|record| match &record.data {
                RData::SOA(soa) => Some(soa.minimum),
                _ => None,
            });
            (least.min(minimum.unwrap_or(0)).min(lifetimes.denial), true)
        }
        ResponseCode::ServFail => (FAILURE_TTL.min(lifetimes.denial), true),
        _ => (0, true),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::testing::{query, record};
    use super::*;

    const LIFETIMES: Lifetimes = Lifetimes { success: 30, denial: 20 };

    fn key(name: &str) -> Key {
        Key { forward: 0, question: query(name, RecordType::A).queries.remove(0), flags: (false, false) }
    }

    fn response(code: ResponseCode, answers: &[&str], authorities: &[&str]) -> Response {
        let mut message = wire::response(&query("a.test.", RecordType::A), code);
        message.add_answers(answers.iter().map(|text| record(text)));
        message.add_authorities(authorities.iter().map(|text| record(text)));
        Response { bytes: message.to_vec().unwrap(), message }
    }

    #[test]
    fn ttls_are_capped_and_decay_until_the_entry_expires() {
        let (mut cache, now) = (Cache::default(), Instant::now());
        let first = cache.insert(
            key("a.test."),
            response(ResponseCode::NoError, &["a.test. 300 A 192.0.2.1"], &[]),
            LIFETIMES,
            now,
        );
        assert_eq!(first.answers[0].ttl, 30);
        let ttl = |key: &Key, age| cache.get(key, now + Duration::from_secs(age)).map(|(it, _)| it.answers[0].ttl);
        assert_eq!([0, 12, 30].map(|age| ttl(&key("A.Test."), age)), [Some(30), Some(18), None]);
        for other in [Key { flags: (false, true), ..key("a.test.") }, Key { forward: 1, ..key("a.test.") }] {
            assert_eq!(ttl(&other, 0), None);
        }
    }

    #[test]
    fn denials_are_cached_only_as_their_soa_allows() {
        use ResponseCode::{NXDomain, NoError, Refused, ServFail};
        let (short, long) = ("test. 300 SOA a. b. 1 1 1 1 7", "test. 300 SOA a. b. 1 1 1 1 900");
        let alias = "a.test. 300 CNAME b.test.";
        for (response, seconds) in [
            (response(NXDomain, &[], &[short]), 7),
            (response(NoError, &[], &[long]), 20),
            (response(NoError, &[alias], &[short]), 7),
            (response(NoError, &[alias], &[]), 0),
            (response(NXDomain, &[], &[]), 0),
            (response(NoError, &["a.test. 0 A 192.0.2.1"], &[]), 0),
            (response(NoError, &["a.test. 2147483648 A 192.0.2.1"], &[]), 0),
            (response(ServFail, &[], &[]), 5),
            (response(Refused, &[], &[long]), 0),
        ] {
            assert_eq!(lifetime(&response.message, RecordType::A, LIFETIMES).0, seconds, "{}", response.message);
        }
    }

    #[test]
    fn large_responses_do_not_grow_the_cache_beyond_its_bound() {
        let (mut cache, now) = (Cache::default(), Instant::now());
        for n in 0..100 {
            let large =
                Response { bytes: vec![0; 60_000], ..response(ResponseCode::NoError, &["a.test. 9 A 192.0.2.1"], &[]) };
            cache.insert(key(&format!("n{n}.test.")), large, LIFETIMES, now);
            assert!(cache.entries.values().map(|entry| entry.bytes.len()).sum::<usize>() <= MAX_BYTES);
        }
        assert!(cache.counts(now).0 >= 8);
    }
}
