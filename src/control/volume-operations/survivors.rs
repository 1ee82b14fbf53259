//! Data that has outlasted a deleted claim, and is newer than its backup: on a node, or in the other claims of its group.

use std::collections::BTreeSet;

use coracle_apimachinery::client::resource::PERSISTENT_VOLUMES;
use coracle_apimachinery::volume::claim_names;
use coracle_controllers::local_path::Site;
use coracle_volume_types::deleted::{DeletedVolume, Origin};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::PersistentVolume;

use crate::catalog::Backup;
use crate::cluster::{Cluster, Failure, Outcome, decode, listed};
use crate::fill::RESTORE_AT;
use crate::former::owner;
use crate::node::bounded;
use crate::pods::Tie;
use crate::record::Claim;
use crate::volume::Volume;

/// Shorter than the attempts of an operation.
const DELETION_WAIT: SignedDuration = SignedDuration::from_secs(15);
/// Claims that one message names.
const NAMED_MAX: usize = 5;

/// A deleted volume that a node still has.
pub(crate) struct Kept {
    pub id: String,
    pub node: String,
    pub minutes: u64,
}

impl Cluster {
    /// The last deleted of the wanted volumes. Fails unless all `nodes` respond.
    pub async fn find_deleted(
        &self,
        nodes: &[String],
        is_wanted: &(dyn Fn(&Origin) -> bool + Sync),
    ) -> Outcome<Option<Kept>> {
        let mut found: Vec<(&String, DeletedVolume)> = Vec::new();
        for node in nodes {
            let all = self.deleted_volumes(node).await?;
            found.extend(all.into_iter().filter(|it| is_wanted(&it.origin)).map(|it| (node, it)));
        }
        let last = found.into_iter().max_by_key(|(_, it)| it.seconds_left);
        Ok(last.map(|(node, it)| Kept {
            id: bounded(&it.id),
            node: node.clone(),
            minutes: it.seconds_left.unwrap_or_default() / 60,
        }))
    }

    /// Why a recreated claim must not begin unasked with the `chosen` one of `all` its backups, or empty. Its tenant may read it.
    pub async fn objection(&self, claim: &Claim, chosen: Option<&Backup>, all: &[Backup]) -> Outcome<Option<String>> {
        let earlier = self.earlier_volume(claim, chosen)?;
        let namespace = self.namespace_uid(&claim.namespace)?;
        let mut nodes = self.node_names();
        nodes.retain(|node| self.is_ready(node));
        let kept = self.find_deleted(&nodes, &|origin| is_predecessor(origin, claim, &namespace, chosen)).await?;
        let mut reasons = Vec::new();
        reasons.extend(
            earlier.map(|name| format!("the volume {name} still has the last data of a deleted claim of this name")),
        );
        if let Some(Kept { id, node, minutes }) = kept {
            reasons.push(format!(
                "node {node} keeps the last data of a deleted claim of this name for {minutes} more minutes, which an \
                 administrator brings back with `coracle volume undelete {id}`"
            ));
        }
        let ahead = chosen.map_or(Ok(Vec::new()), |backup| self.claims_ahead(backup, all, &namespace))?;
        if !ahead.is_empty() {
            reasons.push(format!(
                "it is used together with {}, whose data is newer than the backup, so stop the pods until these claims are \
                 restored too, from their manifests or with `coracle volume restore`",
                listed(ahead.iter().take(NAMED_MAX))
            ));
        }
        let way = match chosen {
            Some(backup) => format!(
                "to take the backup of {:.0}, run `kubectl annotate -n {} pvc/{} {RESTORE_AT}={}`",
                backup.time,
                claim.namespace,
                claim.name,
                backup.short_id()
            ),
            None => "it has no backup; to begin empty, create it without dataSourceRef, or have that data removed with `coracle volume purge`".to_owned(),
        };
        Ok((!reasons.is_empty()).then(|| format!("{}; {way}", reasons.join("; "))))
    }

    /// The PersistentVolume of a predecessor, if that stays. One that is being deleted gets some time, after which its node lists it.
    fn earlier_volume(&self, claim: &Claim, chosen: Option<&Backup>) -> Outcome<Option<String>> {
        let created = self.request(claim)?.metadata.creation_timestamp;
        let is_recent = created.is_some_and(|time| Timestamp::now().duration_since(time.0).abs() < DELETION_WAIT);
        let mut found = None;
        let names = [&claim.namespace, &claim.name].map(|name| format!("\"{name}\""));
        let candidates: Vec<_> =
            self.volumes.read().iter().filter(|it| names.iter().all(|name| it.mentions(name))).cloned().collect();
        for object in candidates {
            let volume: PersistentVolume = decode(&PERSISTENT_VOLUMES, &object)?;
            let policy = volume.spec.as_ref().and_then(|spec| spec.persistent_volume_reclaim_policy.as_deref());
            let is_reachable = Site::of(&volume).is_some_and(|site| self.is_ready(&site.node));
            if owner(&volume) != *claim || !is_reachable {
                continue;
            }
            if policy == Some("Delete") && is_recent {
                return Err(Failure::Interrupted(format!("its earlier volume {} is still being deleted", object.key)));
            }
            // Without a backup, it may be that of another tenant.
            found = chosen.map(|_| object.key.name().to_owned());
        }
        Ok(found)
    }

    /// The workload may be applied after its claims, so those in the same snapshot count too.
    fn claims_ahead(&self, chosen: &Backup, all: &[Backup], namespace: &str) -> Outcome<Vec<Claim>> {
        let claim = &chosen.claim;
        let created = self.request(claim)?.metadata.creation_timestamp.map_or(Timestamp::MAX, |time| time.0);
        let mut group: BTreeSet<_> = all.iter().filter(|it| it.id == chosen.id).map(|it| it.claim.clone()).collect();
        for pod in self.pods_of(std::slice::from_ref(claim), Tie::Moment).complete()? {
            group.extend(claim_names(&pod).map(|name| Claim { namespace: claim.namespace.clone(), name }));
        }
        let is_new_namespace = chosen.origin.namespace != namespace;
        group.retain(|other| self.volume(other).is_ok_and(|it| is_ahead(&it, created, is_new_namespace)));
        Ok(group.into_iter().collect())
    }
}

/// A tenant learns nothing of an earlier namespace, unless its backups were granted.
fn is_predecessor(origin: &Origin, claim: &Claim, namespace: &str, chosen: Option<&Backup>) -> bool {
    let is_visible = match origin.namespace_uid.as_deref() {
        Some(uid) => uid == namespace || chosen.is_some_and(|backup| backup.origin.namespace == uid),
        None => chosen.is_some(),
    };
    origin.namespace == claim.namespace && origin.claim == claim.name && is_visible && !origin.is_image
}

/// Whether pods may have used `other` with the predecessor of a claim that was `created` then. In a new namespace or cluster,
/// all claims are new, in whatever order they come.
fn is_ahead(other: &Volume, created: Timestamp, is_new_namespace: bool) -> bool {
    other.is_wanted() && (other.undeleted_from().is_some() || (!is_new_namespace && other.created() < created))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::{at, backup, claim, volume};
    use crate::volume::UNDELETED_FROM;

    #[test]
    fn only_a_volume_that_has_outlasted_the_claim_is_ahead() {
        let mut other = volume("db", &json!({}), &json!({}));
        let later = at("2026-02-01T00:00:00Z");
        assert!(is_ahead(&other, later, false));
        assert!(!is_ahead(&other, other.created(), false));
        assert!(!is_ahead(&other, later, true));
        assert!(!is_ahead(&volume("cache", &json!({"coracle.io/backup": "false"}), &json!({})), later, false));
        other.object.metadata.annotations.get_or_insert_default().insert(UNDELETED_FROM.into(), "pvc-u".into());
        assert!(is_ahead(&other, other.created(), true));
    }

    #[test]
    fn the_deleted_data_of_an_earlier_namespace_counts_only_with_its_backup() {
        let namespace_uid = Some("n".to_owned());
        let origin = Origin { namespace: "shop".into(), claim: "data".into(), namespace_uid, ..Origin::default() };
        let granted = backup("06-01T03", crate::volume::Outcome::Consistent);
        assert!(is_predecessor(&origin, &claim(), "n", None));
        assert!(!is_predecessor(&origin, &claim(), "new", None));
        assert!(is_predecessor(&origin, &claim(), "new", Some(&granted)));
        assert!(!is_predecessor(&origin, &Claim { name: "log".into(), ..claim() }, "n", None));
    }
}
