//! Which machine runs each agent's node: one record for each name, written once for each boot.
//!
//! A holder keeps the node for as long as it renews the node's lease, through whichever server. The agent's side is
//! [`coracle_agent::join::holder`].

use std::net::IpAddr;

use bytes::Bytes;
use coracle_apimachinery::clock;
use coracle_apimachinery::status::Status;
use coracle_auth::node_claims;
use coracle_common::findings::{Code, Finding, Reference};
use coracle_common::hardware::Match;
use coracle_common::join::holder::{Boot, HolderRequest, HolderResponse, Provenance};
use coracle_storage::objects::Objects;
use coracle_store::{Compare, Op, Store, Txn};
use coracle_system_controllers::holder_records::PREFIX;
use serde::{Deserialize, Serialize};

use crate::cluster::Cluster;

/// Seconds between writes about a refused machine that keeps retrying. It is reported for twice as long.
const REPORT_INTERVAL: u64 = 20;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Record {
    holder: Option<Holder>,
    refused: Option<Refused>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Holder {
    /// Hash of the node secret.
    secret: String,
    boot: Boot,
    epoch: u64,
    /// The boot that is assumed to have ended. If it still runs, this holder is a copy on indistinguishable hardware.
    previous_boot: Option<String>,
}

impl Holder {
    fn is(&self, boot: &Boot) -> bool {
        self.boot.id == boot.id && self.boot.hardware.compare(&boot.hardware) != Match::Different
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Refused {
    address: IpAddr,
    /// Seconds since 1970.
    at: i64,
}

/// The state of the node that a request is about.
#[derive(Clone, Copy)]
struct Observed {
    has_node: bool,
    lease: u64,
    /// The claimant's secret is the one with which the name was last joined.
    owns_name: bool,
}

/// The holder after `request`; `None` if it is refused.
fn decide(current: Option<&Holder>, request: &HolderRequest, node: Observed) -> Option<Holder> {
    let secret = node_claims::hash(&request.node_secret);
    let is_trusted = matches!(request.provenance, Provenance::Running | Provenance::Rebooted);
    let mut previous_boot = None;
    let is_successor = match current {
        None => is_trusted,
        Some(holder) => {
            if holder.is(&request.boot) {
                return Some(holder.clone());
            }
            let hardware = holder.boot.hardware.compare(&request.boot.hardware);
            match (hardware, request.provenance) {
                _ if holder.secret != secret => is_trusted && node.owns_name,
                // The store was restored to a time before this machine's confirmation.
                _ if is_trusted && request.epoch > holder.epoch => true,
                (Match::Different, _) | (_, Provenance::Displaced) => false,
                // It was confirmed, but lost power before it saved that.
                (_, Provenance::Moved) => hardware == Match::Same,
                (_, Provenance::Running) => holder.previous_boot.as_ref() == Some(&request.boot.id),
                (_, Provenance::Rebooted) => {
                    previous_boot = Some(holder.boot.id.clone());
                    true
                }
            }
        }
    };
    let is_vacant = !node.has_node || request.expired_lease == Some(node.lease);
    let epoch = current.map_or(0, |holder| holder.epoch).max(request.epoch).saturating_add(1);
    (is_successor || is_vacant).then(|| Holder { secret, boot: request.boot.clone(), epoch, previous_boot })
}

/// A record and its revision. One that cannot be parsed is empty.
fn read(store: &Store, key: &[u8]) -> Result<(Record, u64), Status> {
    let row = store.get(key).map_err(Status::internal)?;
    Ok(row.map(|row| (serde_json::from_slice(&row.value).unwrap_or_default(), row.mod_revision)).unwrap_or_default())
}

/// Decides the request of a machine that has a valid certificate of the node `name`.
pub(super) async fn claim(
    cluster: &Cluster,
    name: &str,
    request: &HolderRequest,
    address: IpAddr,
) -> Result<HolderResponse, Status> {
    let (node, key) = (&cluster.node, Bytes::from(format!("{PREFIX}{name}")));
    let (keys, owns_name) =
        (cluster.keyring.keys.current(), || node_claims::is_owner(node.store(), name, &request.node_secret));
    // Outside a rotation, the certificate is of this generation. The claim lags after an upgrade or a restore.
    if keys.generation > 0 && keys.rotation.is_none() && owns_name()? {
        node_claims::record_generation(node, name, keys.generation).await?;
    }
    // Every agent repeats this request. It needs no leader: a stale confirmation changes as little as a missing response.
    if request.provenance == Provenance::Running
        && let Some(holder) = read(node.store(), &key)?.0.holder
        && holder.is(&request.boot)
        && holder.epoch == request.epoch
    {
        return Ok(HolderResponse::Confirmed { epoch: holder.epoch });
    }
    node.read_barrier().await.map_err(|error| Status::unavailable(error.to_string()))?;
    let objects = Objects::new(node.store().clone());
    let lease = objects.row("coordination.k8s.io", "leases", "kube-node-lease", name).map_err(Status::internal)?;
    let observed = Observed {
        has_node: objects.row("", "nodes", "", name).map_err(Status::internal)?.is_some(),
        lease: lease.map_or(0, |row| row.mod_revision),
        owns_name: owns_name()?,
    };
    let (stored, revision) = read(node.store(), &key)?;
    let (mut record, now) = (stored.clone(), clock::timestamp().as_second());
    let response = match decide(stored.holder.as_ref(), request, observed) {
        Some(holder) => {
            let epoch = holder.epoch;
            if stored.holder.as_ref() != Some(&holder) {
                record = Record { holder: Some(holder), refused: None };
            }
            HolderResponse::Confirmed { epoch }
        }
        None => {
            record.refused.take_if(|refused| refused.at.abs_diff(now) >= REPORT_INTERVAL);
            record.refused.get_or_insert(Refused { address: address.to_canonical(), at: now });
            HolderResponse::Held { lease: observed.lease }
        }
    };
    if record != stored {
        let compare = vec![Compare::ModRevision { key: key.clone(), equals: revision }];
        let then =
            vec![Op::Put { key, value: serde_json::to_vec(&record).map_err(Status::internal)?.into(), lease: 0 }];
        let written = node.txn(Txn { compare, then, or_else: vec![] }).await;
        if !written.map_err(|error| Status::unavailable(error.to_string()))?.succeeded {
            return Err(Status::unavailable("another machine is claiming this node"));
        }
    }
    Ok(response)
}

/// The machines that are being refused.
pub(crate) fn problems(store: &Store) -> Vec<Finding> {
    let now = clock::timestamp().as_second();
    let problem = |row: coracle_store::KeyValue| {
        let Refused { address, at } = serde_json::from_slice::<Record>(&row.value).ok()?.refused?;
        let name = String::from_utf8_lossy(&row.key[PREFIX.len()..]);
        (at.abs_diff(now) < 2 * REPORT_INTERVAL).then(|| {
            let what = format!(
                "node {name} is claimed by a second machine, {address}, which runs no pods: a disk was copied or moved"
            );
            let remedy = format!(
                "run `coracle reset-identity` on a copy; `coracle status` on {address} shows how it can take over"
            );
            Finding::coded(Code::NodeCopied, what, remedy).about(Reference::node(&name))
        })
    };
    Objects::new(store.clone()).records(PREFIX).into_iter().flatten().filter_map(problem).collect()
}

#[cfg(test)]
mod tests {
    use coracle_common::hardware::Fingerprint;
    use coracle_common::join::holder::Provenance::{Displaced, Moved, Rebooted, Running};

    use super::*;

    const NODE: Observed = Observed { has_node: true, lease: 7, owns_name: true };

    fn request(serial: &str, boot: &str, provenance: Provenance) -> HolderRequest {
        let hardware = if serial.is_empty() { Fingerprint::default() } else { Fingerprint::with_serial(serial) };
        let boot = Boot { id: boot.to_owned(), hardware };
        HolderRequest { node_secret: "secret".to_owned(), boot, provenance, epoch: 0, expired_lease: None }
    }

    #[test]
    fn other_hardware_takes_over_only_from_a_silent_or_deleted_node() {
        let holder = decide(None, &request("a", "1", Rebooted), NODE);
        assert_eq!(decide(holder.as_ref(), &request("a", "1", Running), NODE), holder);
        assert!(decide(holder.as_ref(), &request("a", "2", Rebooted), NODE).is_some());
        assert!(decide(None, &request("b", "2", Moved), NODE).is_none());
        for provenance in [Moved, Rebooted, Running, Displaced] {
            let is_granted = |expired_lease, node| {
                decide(holder.as_ref(), &HolderRequest { expired_lease, ..request("b", "1", provenance) }, node)
                    .is_some()
            };
            assert!(!is_granted(None, NODE) && !is_granted(Some(6), NODE), "{provenance:?}");
            assert!(is_granted(Some(7), NODE) && is_granted(None, Observed { has_node: false, ..NODE }));
        }
    }

    #[test]
    fn a_running_original_prevails_over_a_copy_on_indistinguishable_hardware() {
        let original = decide(None, &request("", "1", Rebooted), NODE).unwrap();
        let copy = decide(Some(&original), &request("", "2", Rebooted), NODE).unwrap();
        let original = decide(Some(&copy), &request("", "1", Running), NODE).unwrap();
        assert!(
            decide(Some(&original), &HolderRequest { epoch: copy.epoch, ..request("", "2", Running) }, NODE).is_none()
        );
        assert!(decide(Some(&original), &request("", "3", Displaced), NODE).is_none());
    }

    #[test]
    fn neither_a_restore_nor_a_reinstallation_makes_a_machine_wait() {
        let old = decide(None, &request("a", "1", Rebooted), NODE);
        assert!(decide(old.as_ref(), &HolderRequest { epoch: 2, ..request("b", "2", Running) }, NODE).is_some());
        let fresh = HolderRequest { node_secret: "new".to_owned(), ..request("b", "2", Rebooted) };
        assert!(decide(old.as_ref(), &fresh, NODE).is_some());
        assert!(decide(old.as_ref(), &fresh, Observed { owns_name: false, ..NODE }).is_none());
    }
}
