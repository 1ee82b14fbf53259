//! The cluster version: the formats that every server is known to understand.
//!
//! A record or message that an earlier binary would misread is written only once [`current`] allows it. The version never falls,
//! and it rises only when all servers are ready, all support the new one, and the time to roll back has passed. Until then every
//! machine can return to its previous binary without losing a write.

use std::time::Duration;

use anyhow::{Context, bail};
use bytes::Bytes;
use coracle_apimachinery::release::{CLUSTER_VERSIONS, ClusterVersions};
use coracle_apimachinery::status::Status;
use coracle_raft::Node;
use coracle_store::{Op, Store, Txn};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

/// The key of the [`Record`].
pub const RECORD: &str = "/coracle/upgrade/cluster-version";
/// How long the version stays after all servers support a newer one, unless the upgrade names another time.
pub const ROLLBACK_WINDOW: Duration = Duration::from_secs(24 * 60 * 60);

/// The version of a cluster that has no record.
const UNRECORDED: u32 = 2;
/// How often the rest of the window is stored. A change of leader extends it by at most this.
const COUNT_INTERVAL: Duration = Duration::from_secs(600);

/// What is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Record {
    /// The cluster version.
    pub version: u32,
    /// The expected end of the rollback window, while all servers support a newer version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rises_at: Option<Timestamp>,
    /// What is left of that window. Leaders count it down by their monotonic clocks, so setting a clock does not end it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seconds_left: Option<u64>,
}

/// What the decision needs to know of one server.
#[derive(Clone, Copy, Debug)]
pub struct Support {
    /// The newest cluster version that its binary supports; none while it is unreachable.
    pub newest: Option<u32>,
    /// Its readiness checks pass.
    pub is_ready: bool,
}

impl Record {
    /// A version without a rollback window.
    #[must_use]
    pub fn at(version: u32) -> Record {
        Record { version, rises_at: None, seconds_left: None }
    }

    /// The age at which [`Record::next`] changes a record with a window.
    #[must_use]
    pub fn due_after(self) -> Option<Duration> {
        self.seconds_left.map(|left| Duration::from_secs(left).min(COUNT_INTERVAL))
    }

    /// The record with its revision, which is 0 for a cluster that has none.
    ///
    /// # Errors
    /// It cannot be read.
    pub fn read(store: &Store) -> anyhow::Result<(Record, u64)> {
        match store.get(RECORD.as_bytes())? {
            None => Ok((Record::at(UNRECORDED), 0)),
            Some(row) => {
                Ok((serde_json::from_slice(&row.value).context("read the cluster version")?, row.mod_revision))
            }
        }
    }

    /// The operation that stores it.
    ///
    /// # Errors
    /// It cannot be serialized.
    pub fn put(&self) -> serde_json::Result<Op> {
        Ok(Op::Put { key: Bytes::from_static(RECORD.as_bytes()), value: serde_json::to_vec(self)?.into(), lease: 0 })
    }

    /// What the record should be with these servers. `age`: how long this leader has seen it unchanged.
    #[must_use]
    pub fn next(self, servers: &[Support], window: Duration, age: Duration, now: Timestamp) -> Record {
        let common = servers.iter().filter_map(|server| server.newest).min().unwrap_or(self.version);
        if common <= self.version {
            return Record::at(self.version);
        }
        let are_ready = servers.iter().all(|server| server.is_ready && server.newest.is_some());
        if !are_ready || self.due_after().is_some_and(|due| age < due) {
            return self;
        }
        match self.seconds_left.map_or(window.as_secs(), |left| left.saturating_sub(age.as_secs())) {
            0 => Record::at(common),
            left => {
                let end = now.checked_add(Duration::from_secs(left)).unwrap_or(Timestamp::MAX);
                Record { rises_at: Some(end), seconds_left: Some(left), ..self }
            }
        }
    }
}

/// The version as this server's store has it, or as the [migration](crate::migration) will leave it. It may lag, which errs on the
/// safe side.
///
/// # Errors
/// The record cannot be read.
pub fn current(node: &Node) -> Result<u32, Status> {
    Record::read(node.store()).map(|(record, _)| record.version.max(CLUSTER_VERSIONS.min)).map_err(Status::internal)
}

/// Gives a cluster that was just created the newest version.
///
/// # Errors
/// The record cannot be written.
pub async fn initialize(node: &Node) -> anyhow::Result<()> {
    let then = vec![Record::at(CLUSTER_VERSIONS.max).put()?];
    node.txn(Txn { then, ..Txn::default() }).await.map(drop).context("store the cluster version")
}

/// Fails unless this binary supports the version in the store, or can migrate it.
///
/// # Errors
/// It does not, or the record cannot be read.
pub fn check_own(store: &Store) -> anyhow::Result<()> {
    let (record, _) = Record::read(store)?;
    if let Some(why) = mismatch(record.version.max(CLUSTER_VERSIONS.min), CLUSTER_VERSIONS) {
        bail!("{why}");
    }
    Ok(())
}

/// Why a server whose binary supports `supported` cannot be a member of a cluster of this version.
#[must_use]
pub fn mismatch(version: u32, supported: ClusterVersions) -> Option<String> {
    let remedy = if version > supported.max {
        "install the release that the cluster's servers last ran"
    } else {
        "install a release that supports both, and run `coracle upgrade --finalize` before the next upgrade"
    };
    (!supported.contains(version)).then(|| {
        format!("the cluster has cluster version {version}, and this server's binary supports {supported}: {remedy}")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);
    const NEW: Support = Support { newest: Some(3), is_ready: true };

    #[test]
    fn the_version_rises_when_the_window_has_passed_and_all_servers_are_ready() {
        let now = Timestamp::now();
        let waiting = Record::at(2).next(&[NEW; 3], HOUR, Duration::ZERO, now);
        assert_eq!(waiting, Record { version: 2, rises_at: Some(now + HOUR), seconds_left: Some(3600) });
        assert_eq!(waiting.next(&[NEW; 3], HOUR, HOUR / 60, now), waiting);
        for unwell in [Support { is_ready: false, ..NEW }, Support { newest: None, is_ready: false }] {
            assert_eq!(waiting.next(&[NEW, NEW, unwell], HOUR, HOUR, now), waiting);
        }
        let newer = Support { newest: Some(4), ..NEW };
        assert_eq!(waiting.next(&[NEW, newer], HOUR, HOUR, now), Record::at(3));
    }

    #[test]
    fn a_clock_that_jumps_moves_the_date_and_not_the_window() {
        let (now, start) = (Timestamp::now(), Timestamp::UNIX_EPOCH);
        let later = Record::at(2).next(&[NEW], HOUR, Duration::ZERO, start).next(&[NEW], HOUR, HOUR / 2, now);
        assert_eq!(later, Record { version: 2, rises_at: Some(now + HOUR / 2), seconds_left: Some(1800) });
        let dated = Record { rises_at: Some(start), ..Record::at(2) };
        assert_eq!(dated.next(&[NEW], HOUR, HOUR, now).seconds_left, Some(3600), "the record of an earlier release");
    }

    #[test]
    fn a_server_that_goes_back_closes_the_window_and_the_version_never_falls() {
        let (now, old) = (Timestamp::now(), Support { newest: Some(2), ..NEW });
        let due = Record { version: 2, rises_at: Some(now), seconds_left: Some(1) };
        assert_eq!(due.next(&[NEW, old], HOUR, Duration::ZERO, now), Record::at(2));
        assert_eq!(Record::at(3).next(&[old], HOUR, Duration::ZERO, now).version, 3);
    }

    #[test]
    fn a_binary_serves_only_the_versions_that_it_knows() {
        assert_eq!(mismatch(5, CLUSTER_VERSIONS), None);
        assert!(
            mismatch(3, ClusterVersions { min: 2, max: 2 })
                .unwrap()
                .contains("version 3, and this server's binary supports 2:")
        );
        assert!(mismatch(2, ClusterVersions { min: 3, max: 4 }).unwrap().contains("--finalize"));
    }
}
