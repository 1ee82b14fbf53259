//! A server's list of its uploads, with the history that they belong to. It is kept in `DATA/server/uploads.json` for retention,
//! and published beside the copies for a restore.
//!
//! A restore, a reset or other hardware begins a new catalog under a new owner ID, so the server cannot overwrite or prune the copies
//! of the history that it has left.

use std::path::PathBuf;

use coracle_apimachinery::ordering::Order;
use coracle_common::hardware::{Fingerprint, Match};
use jiff::Timestamp;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::name::{CopyName, Owner, member_id};
use super::record;
use super::signer::sha256;
use super::storage::Listed;
use crate::Server;
use crate::retention::Policy;

const MAX_UPLOADS: usize = 100;

/// From the first upload on, times are those of the S3 service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Catalog {
    /// The second identifier in the names of its copies.
    pub(super) id: String,
    pub(super) incarnation: Option<u64>,
    pub(super) hardware: Fingerprint,
    pub(super) own: Member,
    /// The other servers at the last upload.
    pub(super) peers: Vec<Member>,
    pub(super) began: Timestamp,
    /// The last upload with a majority. Later ones add nothing to the history.
    pub(super) active: Timestamp,
    /// The date of the last copy that a version without catalogs uploaded from this disk, as after the rollback of an upgrade.
    pub(super) unlisted_until: Option<Timestamp>,
    /// The latest ones, oldest first.
    pub(super) uploads: Vec<Upload>,
    /// The names of uploads that began and were not confirmed. After a power cut or a lost response, the copy may exist.
    #[serde(default)]
    pub(super) attempts: Vec<String>,
    /// The history began with `coracle recover`, by which the administrator has declared the earlier servers lost.
    #[serde(default)]
    pub(super) is_recovery: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Member {
    pub(super) id: String,
    /// A hash of it.
    pub(super) address: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Upload {
    pub(super) name: String,
    pub(super) size: u64,
    pub(super) revision: u64,
    pub(super) stored: Timestamp,
}

/// Relative to the folder of the copies.
pub(super) fn object_name(owner: &Owner) -> String {
    format!(".catalogs/{}-{}.json", owner.cluster, owner.id)
}

fn path(server: &Server) -> PathBuf {
    server.cluster_key.path().with_file_name("uploads.json")
}

/// Changes the catalog of the server's present history, writes it if it differs, and returns it.
pub(super) async fn update(server: &Server, change: Box<dyn FnOnce(&mut Catalog) + Send>) -> anyhow::Result<Catalog> {
    static WRITER: Mutex<()> = Mutex::new(());
    let (server, path) = (server.clone(), path(server));
    let updated = coracle_tasks::spawn_blocking(move || {
        let _writer = WRITER.lock();
        let saved: Option<Catalog> = std::fs::read(&path).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
        let mut catalog = current(&server, saved.as_ref(), Fingerprint::read(path.parent().unwrap_or(&path)));
        change(&mut catalog);
        if saved.as_ref() != Some(&catalog) {
            let bytes = serde_json::to_vec(&catalog).unwrap_or_default();
            if let Err(error) = coracle_common::files::write_durably(&path, &bytes, 0o600) {
                tracing::error!(%error, file = %path.display(), "failed to save the list of uploads");
            }
        }
        catalog
    });
    Ok(updated.await?)
}

fn current(server: &Server, saved: Option<&Catalog>, hardware: Fingerprint) -> Catalog {
    let (own, incarnation) = (member_id(server.node.id()), server.node.cluster());
    let continues = |saved: &&Catalog| {
        saved.own.id == own && saved.incarnation == incarnation && saved.hardware.compare(&hardware) != Match::Different
    };
    let last = record::last_copy(server);
    let mut catalog = saved.filter(continues).cloned().unwrap_or_else(|| {
        // Versions without catalogs name copies after the member, and their series continues.
        let inherited = last.clone().map(|name| name.owner.id).filter(|id| saved.is_none() && *id == own);
        // Not random, so that losing the file does not orphan the copies.
        let mut id = sha256(&serde_json::to_vec(&(&own, incarnation, &hardware)).unwrap_or_default());
        id.truncate(own.len());
        let (id, is_recovery) = (inherited.unwrap_or(id), record::is_recovered(server));
        Catalog { id, incarnation, began: Timestamp::now(), is_recovery, ..Catalog::default() }
    });
    if let Some(last) = last.filter(|last| last.owner.id == catalog.id && catalog.omits(last)) {
        catalog.unlisted_until = Some(last.created);
    }
    let members = server.node.members().into_iter().map(|member| Member {
        id: member_id(member.id),
        address: (!member.address.is_empty()).then(|| sha256(member.address.as_bytes())),
    });
    let (mut same, peers): (Vec<_>, Vec<_>) = members.partition(|member| member.id == own);
    (catalog.own, catalog.peers) = (same.pop().unwrap_or(Member { id: own, address: None }), peers);
    catalog.hardware = hardware;
    catalog
}

impl Catalog {
    pub(super) fn attempt(&mut self, name: String) {
        self.attempts.push(name);
        self.attempts.drain(..self.attempts.len().saturating_sub(MAX_UPLOADS));
    }

    /// `began` is [`Catalog::began`] by the service's clock.
    pub(super) fn add(&mut self, upload: Upload, began: Timestamp, has_majority: bool) {
        if self.uploads.is_empty() {
            self.began = began.min(upload.stored);
        }
        if has_majority {
            self.active = upload.stored;
        }
        self.uploads.retain(|earlier| earlier.name != upload.name);
        self.attempts.retain(|name| *name != upload.name);
        self.uploads.push(upload);
        self.uploads.drain(..self.uploads.len().saturating_sub(MAX_UPLOADS));
    }

    pub(super) fn find(&self, name: &CopyName) -> Option<&Upload> {
        self.position(name).map(|at| &self.uploads[at])
    }

    /// The order of uploads. Their times cannot give it: each is estimated anew from a `Date` header with whole seconds.
    pub(super) fn position(&self, name: &CopyName) -> Option<usize> {
        let name = name.to_string();
        self.uploads.iter().position(|upload| upload.name == name)
    }

    /// Whether a copy of this owner is missing although it is recent enough to be listed. It may come from a clone that the hardware
    /// does not reveal, or from before the disk was rolled back.
    pub(super) fn omits(&self, name: &CopyName) -> bool {
        let oldest = self.uploads.first().filter(|_| self.uploads.len() >= MAX_UPLOADS);
        self.find(name).is_none()
            && !self.attempts.contains(&name.to_string())
            && Some(name.created) > self.unlisted_until
            && name.created > oldest.map_or(self.began, |upload| upload.stored)
    }

    /// Which of this owner's copies retention deletes. The newest always stays, and so does the newest sealed one: it may be the only
    /// copy of the cluster key.
    pub(super) fn expired(&self, mut copies: Vec<Listed>, policy: Policy) -> Vec<Listed> {
        copies.retain(|copy| !self.omits(&copy.name));
        // A copy of the wrong size is damaged, and must not take the place of a good one.
        let rank = |copy: &Listed| {
            let upload = self.find(&copy.name);
            let is_whole = upload.is_none_or(|upload| upload.size == copy.size);
            (is_whole, upload.map(|upload| upload.revision), self.position(&copy.name), copy.name.created)
        };
        copies.order_by(|a, b| rank(a).cmp(&rank(b)));
        let last_sealed = copies.iter().rposition(|copy| copy.name.is_sealed);
        let expired = Policy { keep: policy.keep.max(1), ..policy }.expired(copies.len());
        expired.filter(|at| Some(*at) != last_sealed).map(|at| copies[at].clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retention_follows_the_order_of_uploads_and_spares_what_may_be_needed() {
        let at = |second| Timestamp::from_second(second).unwrap();
        let copy = |second: i64, extension: &str| {
            let name = CopyName::parse(&format!("s-n1-{second}.aaaaaaaa-00000001.{extension}")).unwrap();
            Listed { name, size: 1, stored: at(0) }
        };
        // The clock was ahead, then right, and then lost. The estimates of the service's time are out of order too.
        let mut copies = vec![copy(9000, "sealed"), copy(102, "sealed"), copy(103, "snapshot"), copy(4, "snapshot")];
        let mut catalog = Catalog::default();
        for (copy, second) in copies.iter().zip([102, 101, 104, 103]) {
            catalog.add(
                Upload { name: copy.name.to_string(), size: 1, revision: 7, stored: at(second) },
                at(100),
                true,
            );
        }
        // One from before the catalog, and one of a clone.
        copies.extend([copy(50, "sealed"), copy(110, "sealed")]);
        let deleted = |copies: &[Listed], keep| {
            let expired = catalog.expired(copies.to_vec(), Policy::exactly(keep));
            expired.iter().map(|copy| copy.name.created.as_second()).collect::<Vec<_>>()
        };
        assert_eq!(deleted(&copies, 5), [0; 0]);
        assert_eq!(deleted(&copies, 3), [50, 9000]);
        assert_eq!(deleted(&copies, 0), [50, 9000, 103]);
        copies[1].size = 0;
        assert_eq!(deleted(&copies, 3), [102, 50]);
        assert!(!Catalog { unlisted_until: Some(at(110)), ..catalog.clone() }.omits(&copies[5].name));
        catalog.attempt(copies[5].name.to_string());
        assert!(catalog.expired(copies.clone(), Policy::exactly(3)).contains(&copies[5]), "an interrupted upload");
    }
}
