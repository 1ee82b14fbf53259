//! `holders.json`: the machine on which this member last ran, and what it remembers of its peers.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use coracle_common::hardware::Fingerprint;
use serde::{Deserialize, Serialize};

use super::Refusal;
use crate::files;

const FILE: &str = "holders.json";

/// Orders the holders of one member. The nonce breaks the tie between concurrent claims.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Tenure {
    generation: u64,
    nonce: u64,
}

impl Tenure {
    pub fn next(self, process: u64) -> Tenure {
        Tenure { generation: self.generation.saturating_add(1), nonce: process }
    }

    pub fn is_of(self, process: u64) -> bool {
        self.nonce == process
    }
}

/// A term and a log index, ordered by term first.
pub(crate) type Position = (u64, u64);

/// What is known about the latest holder of a member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Record {
    pub tenure: Tenure,
    /// A term that it was in, and an entry that it had synced and that matched the leader of that term. Only a later term can
    /// truncate such an entry, so an intact disk never falls behind this position.
    pub synced: Position,
    /// Index of a committed membership that it had synced.
    pub membership: u64,
}

impl Record {
    /// Commutative and idempotent, so records may arrive by any path.
    pub fn merge(&mut self, other: Record) {
        if other.tenure > self.tenure {
            *self = other;
        } else if other.tenure == self.tenure {
            self.synced = self.synced.max(other.synced);
            self.membership = self.membership.max(other.membership);
        }
    }
}

/// A term and the end of a log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Extent {
    pub term: u64,
    pub last: Position,
}

impl Extent {
    pub fn union(self, other: Extent) -> Extent {
        Extent { term: self.term.max(other.term), last: self.last.max(other.last) }
    }
}

/// Where a holder runs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Machine {
    pub name: String,
    pub address: String,
    pub hardware: Fingerprint,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Ledger {
    pub id: u64,
    pub cluster: Option<u64>,
    pub machine: Option<Machine>,
    /// None until a peer has confirmed it, since the file may have been lost.
    pub tenure: Option<Tenure>,
    /// A claim has begun, and must complete before this member is active again.
    pub claiming: bool,
    /// Covers all that earlier holders have voted for and acknowledged.
    pub floor: Extent,
    pub refusal: Option<Refusal>,
    pub peers: BTreeMap<u64, Record>,
}

impl Ledger {
    /// Empty if the file is missing, damaged, or of another member or incarnation. The peers then supply the records.
    pub fn load(dir: &Path, id: u64, cluster: Option<u64>) -> Ledger {
        let bytes = std::fs::read(dir.join(FILE)).unwrap_or_default();
        let read = serde_json::from_slice::<Ledger>(&bytes).ok();
        read.filter(|ledger| (ledger.id, ledger.cluster) == (id, cluster)).unwrap_or(Ledger { id, ..Ledger::default() })
    }

    pub fn save(&self, dir: &Path) -> io::Result<()> {
        files::write(&dir.join(FILE), &serde_json::to_vec(self)?)
    }

    /// Without the log indexes, which change too often to be saved each time.
    pub fn without_indexes(mut self) -> Ledger {
        self.peers.values_mut().for_each(|record| record.synced.1 = 0);
        self
    }
}
