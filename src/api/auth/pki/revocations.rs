//! Nodes whose credentials the administrator has revoked. They are part of the record of the cluster's keys, so a server knows them
//! before it has a leader, and a restore on a server keeps them as it keeps the keys.
//!
//! Certificates are backdated by different amounts and clocks differ, so time cannot separate the certificates of a revoked machine
//! from those of its successor. Each revocation draws a marker instead: from then on a certificate for that node name is valid only
//! if its serial number ends with the marker.
//!
//! A machine that takes over a name draws a marker too. That ends the certificates of its predecessor, and casts no suspicion.

use std::collections::BTreeMap;

use coracle_apimachinery::clock;
use jiff::{SignedDuration, Timestamp};
use ring::rand::{SecureRandom, SystemRandom};
use serde::{Deserialize, Serialize};

use super::PkiError;
use super::authority::LEAF_LIFETIME;

/// Node names that can be revoked at a time.
pub const MAX_REVOCATIONS: usize = 1000;
/// Random bytes of a serial number; with a marker it has the 20 that RFC 5280 allows.
const SERIAL_BYTES: usize = 16;
/// Added to the lifetime of certificates for clocks that differ.
const MARGIN: SignedDuration = SignedDuration::from_hours(7 * 24);

/// The `readmitted_at` of a name that was only taken over, which bars no token. Servers of 08d1eb75 would drop a field of its own.
const NEVER_REVOKED: i64 = 0;

/// Distinguishes the certificates that were issued after a revocation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Marker(u32);

/// A positive serial number that keeps its length (RFC 5280, 4.1.2.2).
pub(super) fn serial_number(marker: Option<Marker>) -> Result<Vec<u8>, PkiError> {
    let mut serial = vec![0u8; SERIAL_BYTES];
    SystemRandom::new().fill(&mut serial).map_err(|_| PkiError::Random)?;
    serial[0] = (serial[0] & 0x7f) | 0x40;
    serial.extend(marker.into_iter().flat_map(|marker| marker.0.to_be_bytes()));
    Ok(serial)
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Revocation {
    /// Seconds since 1970.
    at: i64,
    marker: Marker,
    /// Hash of the machine's node secret.
    secret: Option<String>,
    /// Generation of the CAs at that time.
    generation: u64,
    /// A machine has joined under the name since, with a token.
    readmitted: bool,
    /// Tokens are barred up to this time instead of `at`: the clock was ahead at the revocation, or `at` is that of a takeover.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    readmitted_at: Option<i64>,
}

impl Revocation {
    fn is_only_takeover(&self) -> bool {
        self.readmitted_at == Some(NEVER_REVOKED)
    }
}

/// The revocations by node name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revocations(BTreeMap<String, Revocation>);

impl Revocations {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether the name was revoked, even if a machine has joined under it since.
    pub fn contains(&self, node: &str) -> bool {
        self.0.get(node).is_some_and(|revocation| !revocation.is_only_takeover())
    }

    /// Whether the name was revoked and no machine has joined under it since.
    pub fn bars(&self, node: &str) -> bool {
        self.0.get(node).is_some_and(|revocation| !revocation.readmitted)
    }

    /// Whether this is the hash of the node secret of a revoked machine, whatever name it uses now.
    pub fn bars_secret(&self, hash: &str) -> bool {
        self.0.values().any(|revocation| revocation.secret.as_deref() == Some(hash))
    }

    /// Whether a service-account token for a pod on `node`, issued at that second, is revoked.
    pub fn bars_token(&self, node: &str, issued: i64) -> bool {
        self.0.get(node).is_some_and(|revocation| {
            !revocation.readmitted || issued <= revocation.readmitted_at.unwrap_or(revocation.at)
        })
    }

    /// Whether the client certificate of `user` with this serial number is revoked.
    pub fn bars_certificate(&self, user: &str, serial: &[u8]) -> bool {
        self.marker(user).is_some_and(|marker| serial.get(SERIAL_BYTES..) != Some(&marker.0.to_be_bytes()[..]))
    }

    /// What new certificates of `user` must carry.
    pub fn marker(&self, user: &str) -> Option<Marker> {
        self.0.get(node_of(user)?).map(|revocation| revocation.marker)
    }

    /// Revokes everything that was issued for `node` so far. `generation` is that of the current CAs, `oldest_trusted` that of the
    /// oldest ones that are still trusted.
    ///
    /// # Errors
    /// [`PkiError::TooManyRevocations`].
    pub(super) fn add(
        &mut self,
        node: &str,
        secret: Option<String>,
        (generation, oldest_trusted): (u64, u64),
        now: Timestamp,
    ) -> Result<(), PkiError> {
        let is_full = |all: &BTreeMap<String, Revocation>| all.len() >= MAX_REVOCATIONS && !all.contains_key(node);
        // Only when there is no room: a clock that is far ahead must not end revocations.
        if is_full(&self.0) {
            let expired = now.as_second() - LEAF_LIFETIME.as_secs().cast_signed() - MARGIN.as_secs();
            self.0.retain(|_, revocation| revocation.at > expired && revocation.generation >= oldest_trusted);
        }
        if is_full(&self.0) {
            let takeovers = self.0.iter().filter(|(_, revocation)| revocation.is_only_takeover());
            let oldest = takeovers.min_by_key(|(_, revocation)| revocation.at).map(|(name, _)| name.clone());
            self.0.remove(&oldest.ok_or(PkiError::TooManyRevocations)?);
        }
        let at = self.0.get(node).map_or(now.as_second(), |earlier| now.as_second().max(earlier.at + 1));
        let revocation = Revocation {
            at,
            marker: Marker(rand::random()),
            secret,
            generation,
            readmitted: false,
            readmitted_at: None,
        };
        self.0.insert(node.to_owned(), revocation);
        Ok(())
    }

    /// Revokes only the certificates of `node`, whose name goes to another machine, and returns the marker for that machine.
    /// An earlier revocation stays as it is. One that still bars the name has left no valid certificate.
    ///
    /// # Errors
    /// [`PkiError::TooManyRevocations`].
    pub(crate) fn take_over(
        &mut self,
        node: &str,
        generation: u64,
        now: Timestamp,
    ) -> Result<Option<Marker>, PkiError> {
        if self.bars(node) {
            return Ok(None);
        }
        let earlier = self.0.get(node);
        let barred_until = earlier.map_or(NEVER_REVOKED, |earlier| earlier.readmitted_at.unwrap_or(earlier.at));
        let secret = earlier.and_then(|earlier| earlier.secret.clone());
        self.add(node, secret, (generation, 0), now)?;
        Ok(self.0.get_mut(node).map(|revocation| {
            revocation.readmitted = true;
            revocation.readmitted_at = Some(barred_until);
            revocation.marker
        }))
    }

    /// A machine has joined under the name with a token.
    pub fn readmit(&mut self, node: &str) {
        if let Some(revocation) = self.0.get_mut(node) {
            let now = clock::timestamp().as_second();
            if !revocation.readmitted && clock::is_future(revocation.at, now) && !clock::is_behind() {
                revocation.readmitted_at = Some(now - 1);
            }
            revocation.readmitted = true;
        }
    }

    /// Takes over what is newer in `other`; returns whether there was any.
    pub fn merge(&mut self, other: &Revocations) -> bool {
        let age = |revocation: &Revocation| (revocation.at, revocation.readmitted);
        let mut changed = false;
        for (node, theirs) in &other.0 {
            if self.0.get(node).is_none_or(|ours| age(ours) < age(theirs)) {
                self.0.insert(node.clone(), theirs.clone());
                changed = true;
            }
        }
        changed
    }
}

/// The node that a user name stands for.
pub fn node_of(user: &str) -> Option<&str> {
    user.strip_prefix("system:node:")
}

#[cfg(test)]
mod tests {
    use super::*;

    const USER: &str = "system:node:a1";

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(1_700_000_000 + second).unwrap()
    }

    #[test]
    fn what_was_issued_before_a_revocation_stays_revoked_when_the_name_is_used_again() {
        let mut all = Revocations::default();
        let issue = |all: &Revocations| serial_number(all.marker(USER)).unwrap();
        let first = issue(&all);
        assert!(!all.bars_certificate(USER, &first));
        all.add("a1", Some("hash".into()), (0, 0), at(0)).unwrap();
        assert!(all.bars("a1") && all.bars_secret("hash") && all.bars_token("a1", at(9).as_second()));
        assert!(
            !all.bars("a2") && !all.bars_certificate("system:node:a2", &first) && !all.bars_certificate("a1", &first)
        );
        all.readmit("a1");
        let second = issue(&all);
        assert!(all.bars_certificate(USER, &first) && !all.bars_certificate(USER, &second));
        assert!(all.bars_token("a1", at(0).as_second()) && !all.bars_token("a1", at(9).as_second()));
        // With a clock that went back.
        let before = all.clone();
        all.add("a1", None, (0, 0), at(-500)).unwrap();
        assert!(all.bars_certificate(USER, &first) && all.bars_certificate(USER, &second));
        assert!(!all.clone().merge(&before));
        let mut restored = before;
        assert!(restored.merge(&all) && restored == all);
    }

    #[test]
    fn a_full_list_drops_only_revocations_whose_certificates_are_invalid_anyway() {
        let mut all = Revocations::default();
        for n in 0..MAX_REVOCATIONS {
            all.add(&format!("n{n}"), None, (1, 1), at(0)).unwrap();
        }
        all.add("n0", None, (1, 1), at(1)).unwrap();
        let add = |generations, second| all.clone().add("new", None, generations, at(second));
        assert!(matches!(add((1, 1), 365 * 86_400), Err(PkiError::TooManyRevocations)));
        assert!(add((2, 1), 0).is_err(), "the old CA is still trusted");
        assert!(add((2, 2), 0).is_ok() && add((1, 1), 380 * 86_400).is_ok());
    }

    #[test]
    fn a_revocation_by_a_clock_that_was_ahead_does_not_bar_the_tokens_of_the_next_machine() {
        let (mut all, before) = (Revocations::default(), clock::timestamp());
        all.add("a1", None, (0, 0), before + MARGIN).unwrap();
        all.readmit("a1");
        assert!(all.bars_token("a1", before.as_second() - 1) && !all.bars_token("a1", clock::timestamp().as_second()));
    }

    #[test]
    fn a_takeover_ends_only_certificates_and_keeps_an_earlier_revocation() {
        let mut all = Revocations::default();
        let first = serial_number(None).unwrap();
        let second = serial_number(all.take_over("a1", 0, at(0)).unwrap()).unwrap();
        assert_eq!([&first, &second].map(|serial| all.bars_certificate(USER, serial)), [true, false]);
        assert_eq!([all.bars("a1"), all.contains("a1"), all.bars_token("a1", at(-1).as_second())], [false; 3]);
        all.add("a1", Some("hash".into()), (0, 0), at(10)).unwrap();
        assert_eq!(all.take_over("a1", 0, at(20)).unwrap(), None);
        all.readmit("a1");
        assert_ne!(all.take_over("a1", 0, at(30)).unwrap(), None);
        assert_eq!([all.contains("a1"), all.bars_secret("hash")], [true; 2]);
        assert_eq!([10, 11].map(|second| all.bars_token("a1", at(second).as_second())), [true, false]);
    }

    #[test]
    fn takeovers_leave_room_for_a_revocation() {
        let mut all = Revocations::default();
        for n in 0..MAX_REVOCATIONS {
            all.take_over(&format!("n{n}"), 0, at(0)).unwrap();
        }
        all.add("a1", None, (0, 0), at(1)).unwrap();
        assert_eq!(all.0.len(), MAX_REVOCATIONS);
    }
}
