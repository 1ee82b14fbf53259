//! The record of the checks that open the newest recovery point, and when the next one is due.
//!
//! It is one key in the store, so the cluster checks once under any leader, and every server reports the result.

use std::collections::BTreeSet;

use coracle_auth::pki::ClusterKey;
use coracle_raft::Node;
use coracle_store::{Op, Txn};
use jiff::{SignedDuration, Timestamp};
use ring::hmac;
use serde::{Deserialize, Serialize};

use crate::offsite::{Offsite, files};

const KEY: &str = "/coracle/backup-check";
pub const INTERVAL: SignedDuration = SignedDuration::from_hours(7 * 24);
/// After a check that has not passed. It doubles to about a day, because each check downloads the point.
const RETRY_DELAY: SignedDuration = SignedDuration::from_mins(10);
const MAX_DOUBLINGS: u32 = 7;
/// Attempts at a first proof that read every file. A point that stays incomplete must not be downloaded whole each day.
const FULL_ATTEMPTS: u32 = 3;

/// Why a check has not passed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Fault {
    /// A recovery from the point would fail, or lack something that the point lists.
    Failed(String),
    /// The check could not judge the point, for example because the access key may only write.
    Unproven(String),
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Record {
    /// A keyed hash of the destination and the secret. The other fields are about these.
    fingerprint: String,
    /// When they were found to differ from those of an earlier check.
    pub changed: Option<Timestamp>,
    attempted: Timestamp,
    /// The checks since the last one that passed. A check counts from its start, so one that kills its server is not repeated at once.
    misses: u32,
    pub passed: Option<Timestamp>,
    /// That of the last check that has ended.
    pub fault: Option<Fault>,
    /// The URLs of the objects that did not open. The next point of any server replaces them.
    pub(crate) damaged: BTreeSet<String>,
}

impl Record {
    /// `None` before the first check.
    pub fn read(node: &Node) -> Option<Record> {
        serde_json::from_slice(&node.store().get(KEY.as_bytes()).ok()??.value).ok()
    }

    /// # Errors
    /// The cluster has no majority.
    pub async fn write(&self, node: &Node) -> anyhow::Result<()> {
        let put = Op::Put { key: KEY.into(), value: serde_json::to_vec(self)?.into(), lease: 0 };
        node.txn(Txn { then: vec![put], ..Txn::default() }).await?;
        Ok(())
    }

    pub fn is_due(&self, fingerprint: &str, now: Timestamp) -> bool {
        let delay = self.misses.checked_sub(1).map_or(INTERVAL, |count| RETRY_DELAY * (1 << count.min(MAX_DOUBLINGS)));
        // A time far in the future is of unknown age.
        self.fingerprint != fingerprint || now.duration_since(self.attempted).abs() >= delay
    }

    /// The record of a check that has begun. What was proven of another secret or destination no longer counts.
    pub fn begin(last: Option<Record>, fingerprint: String, now: Timestamp) -> Record {
        let record = match last {
            Some(last) if last.fingerprint == fingerprint => last,
            Some(last) => Record { fingerprint, changed: Some(now), damaged: last.damaged, ..Record::default() },
            None => Record { fingerprint, ..Record::default() },
        };
        // The check forgets those that open now, and its end records the others again.
        files::recall_damage(record.damaged.clone());
        Record { attempted: now, misses: record.misses.saturating_add(1), ..record }
    }

    /// Whether the check that has begun must read every file. After a failure, a share could miss the damage and clear it.
    pub fn needs_all_files(&self) -> bool {
        matches!(self.fault, Some(Fault::Failed(_))) || (self.passed.is_none() && self.misses <= FULL_ATTEMPTS)
    }

    #[must_use]
    pub fn end(self, fault: Option<Fault>, now: Timestamp) -> Record {
        match fault {
            None => Record { misses: 0, passed: Some(now), fault, damaged: BTreeSet::new(), ..self },
            Some(_) => Record { fault, damaged: files::known_damage(), ..self },
        }
    }

    /// Whether something of this time may have been made with another secret, or lie at another destination.
    pub fn outdates(&self, time: Option<Timestamp>) -> bool {
        self.changed.is_some_and(|changed| time.is_none_or(|time| time < changed))
    }
}

/// Identifies the destination and the secret. It is keyed, so that a plain snapshot gives no way to guess the passphrase.
///
/// # Errors
/// The secret cannot be read.
pub fn fingerprint(offsite: &Offsite, key: &ClusterKey) -> anyhow::Result<String> {
    let text = serde_json::to_vec(&(offsite.destination(), offsite.secret()?.text))?;
    Ok(hex::encode(hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key.text().as_bytes()), &text)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn minute(number: i64) -> Timestamp {
        Timestamp::from_second(number * 60).unwrap()
    }

    fn passed() -> Record {
        Record::begin(None, "a".into(), minute(0)).end(None, minute(1))
    }

    #[test]
    fn a_check_that_has_passed_lasts_a_week() {
        for (now, is_due) in [(10_079, false), (10_080, true), (-5, false), (-20_000, true)] {
            assert_eq!(passed().is_due("a", minute(now)), is_due, "{now}");
        }
    }

    #[test]
    fn a_check_that_has_failed_or_was_killed_is_repeated_ever_later() {
        let (mut record, mut now) = (passed(), 10_080);
        for (round, delay) in [10, 20, 40, 80, 160, 320, 640, 1280, 1280].into_iter().enumerate() {
            record = Record::begin(Some(record), "a".into(), minute(now));
            if round % 2 == 1 {
                record = record.end(Some(Fault::Failed("damaged".into())), minute(now));
            }
            now += delay;
            assert_eq!([now - 1, now].map(|now| record.is_due("a", minute(now))), [false, true], "{round}");
        }
        assert_eq!(record.fault, Some(Fault::Failed("damaged".into())), "only a check that ends clears it");
        let record = record.end(None, minute(now));
        assert_eq!((record.misses, record.fault, record.passed), (0, None, Some(minute(now))));
    }

    #[test]
    fn only_a_check_of_all_files_gives_the_first_proof_or_clears_a_failure() {
        let next = |last| Record::begin(last, "a".into(), minute(2));
        let mut incomplete = next(None);
        assert!(incomplete.needs_all_files());
        assert!(!next(Some(passed())).needs_all_files());
        let failed = next(Some(passed())).end(Some(Fault::Failed("damaged".into())), minute(2));
        assert!(next(Some(failed)).needs_all_files());
        for _ in 0..FULL_ATTEMPTS {
            incomplete = next(Some(incomplete.end(Some(Fault::Unproven("incomplete".into())), minute(2))));
        }
        assert!(!incomplete.needs_all_files());
    }

    #[test]
    fn another_secret_voids_the_proof_and_the_earlier_points() {
        assert!(!passed().outdates(Some(minute(-9))), "the first check knows of no other secret");
        assert!(passed().is_due("b", minute(2)));
        let record = Record::begin(Some(passed()), "b".into(), minute(2));
        assert_eq!(record.passed, None);
        assert_eq!([None, Some(minute(1)), Some(minute(3))].map(|time| record.outdates(time)), [true, true, false]);
    }
}
