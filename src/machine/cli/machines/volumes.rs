//! The data that the removal of a node would erase.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::ensure;
use coracle_apimachinery::client::resource::{CONFIG_MAPS, PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES};
use coracle_apimachinery::json;
use coracle_apimachinery::selector::{self, Labels};
use coracle_controllers::local_path::Site;
use coracle_volume_operations::record::{NAMESPACE, Operation, Order, Restore};
use coracle_volume_operations::replicated::{self, replicas};
use coracle_volume_operations::volume::former_copies;
use coracle_volume_types::replicated::{Health, Record, Standing};
use coracle_volume_types::{ASIDE_PREFIX, conversion};
use k8s_openapi::api::core::v1::{ConfigMap, PersistentVolume, PersistentVolumeClaim, Pod};

use super::cluster::{self, Cluster, ELECTION_TIMEOUT};
use super::drain;
use super::protocol::Request;
use super::ssh::Connection;
use crate::cli::client::Client;

/// The uids of the claims that are deleted with the node's pods. They are kept between checks, because a volume briefly outlasts
/// its claim.
#[derive(Default)]
pub struct EphemeralClaims(BTreeSet<String>);

impl EphemeralClaims {
    fn update(&mut self, client: &Client, node: &str) -> anyhow::Result<()> {
        let mut pods = BTreeSet::new();
        client.scan(&drain::pods_path(node), &mut |bytes| {
            let pod: Pod = json::from_slice(bytes)?;
            pods.extend(pod.metadata.uid);
            Ok(())
        })?;
        client.scan(&PERSISTENT_VOLUME_CLAIMS.collection(""), &mut |bytes| {
            self.observe(json::from_slice(bytes)?, &pods);
            Ok(())
        })
    }

    /// `pods` are the uids of the node's pods. A claim that has no owner, or has gained another one, outlasts them.
    fn observe(&mut self, claim: PersistentVolumeClaim, pods: &BTreeSet<String>) {
        let Some(uid) = claim.metadata.uid else { return };
        let owners = claim.metadata.owner_references.unwrap_or_default();
        if owners.is_empty() || owners.iter().any(|owner| owner.kind != "Pod") {
            self.0.remove(&uid);
        } else if owners.iter().all(|owner| pods.contains(&owner.uid)) {
            self.0.insert(uid);
        }
    }

    /// Whether the volume is deleted with one of these claims.
    fn include(&self, volume: &PersistentVolume) -> bool {
        let Some(spec) = &volume.spec else { return false };
        let claim = spec.claim_ref.as_ref().and_then(|claim| claim.uid.as_ref());
        spec.persistent_volume_reclaim_policy.as_deref() == Some("Delete")
            && claim.is_some_and(|uid| self.0.contains(uid))
    }
}

#[derive(Default)]
struct Obstacles {
    operations: Vec<String>,
    volumes: Vec<String>,
    /// The replicated volumes whose copy on the node may be their only current one.
    last_copies: Vec<String>,
    former_copies: Vec<String>,
    /// The names of the directories of ephemeral volumes and former copies.
    expendable_folders: BTreeSet<String>,
    /// The IDs of the replicated copies that a volume accounts for. Each ends the name of a directory.
    replica_ids: BTreeSet<String>,
}

impl Obstacles {
    fn read(client: &Client, data_dir: &Path, node: &str, ephemeral: &mut EphemeralClaims) -> anyhow::Result<Self> {
        let cluster = Cluster::read(client, data_dir)?;
        ephemeral.update(client, node)?;
        let mut found = Self::default();
        // In this order, a move that ends between the two lists appears in both rather than in neither.
        client.scan(&CONFIG_MAPS.collection(NAMESPACE), &mut |bytes| {
            let map: ConfigMap = json::from_slice(bytes)?;
            found.operations.extend(Operation::of(&map).filter(|it| may_bring_data(it, node)).map(|it| it.name));
            Ok(())
        })?;
        client.scan(&PERSISTENT_VOLUMES.collection(""), &mut |bytes| {
            let volume: PersistentVolume = json::from_slice(bytes)?;
            found.note(&volume, &cluster, node, ephemeral);
            Ok(())
        })?;
        Ok(found)
    }

    fn note(&mut self, volume: &PersistentVolume, cluster: &Cluster, node: &str, ephemeral: &EphemeralClaims) {
        let record = replicated::record(volume).filter(|record| record.seed.is_none());
        let health = replicated::status(volume).map(|status| status.health);
        if record.as_ref().is_some_and(|record| is_needed(record, health, node)) && !ephemeral.include(volume) {
            self.last_copies.push(describe(volume));
        } else if record.is_none() && is_stranded(volume, cluster, node) && !ephemeral.include(volume) {
            self.volumes.push(describe(volume));
        } else if has_kept_copy(volume, node) {
            self.former_copies.push(describe(volume));
        }
        let current = replicated::record(volume).map(|record| Vec::from_iter(replicas(&record).cloned()));
        let retired = volume.metadata.annotations.iter().flat_map(conversion::retired).map(|it| it.replica);
        let known = current.into_iter().flatten().chain(retired);
        self.replica_ids.extend(known.filter(|replica| replica.node == node).map(|replica| replica.id));
        if ephemeral.include(volume) {
            self.expendable_folders.extend(Site::of(volume).map(|site| site.folder));
        }
        for copy in former_copies(volume).into_iter().filter(|copy| copy.node == node) {
            self.expendable_folders.insert(copy.aside);
            self.expendable_folders.extend(copy.folder);
        }
    }

    /// Other hidden directories than former copies hold deleted volumes and temporary copies.
    fn is_expendable(&self, path: &str) -> bool {
        let name = path.rsplit_once('/').map_or(path, |(_, name)| name);
        let is_replica = name.rsplit_once('_').is_some_and(|(_, id)| self.replica_ids.contains(id));
        is_replica
            || self.expendable_folders.contains(name)
            || (name.starts_with('.') && !name.starts_with(ASIDE_PREFIX))
    }
}

/// Fails if the node has data that exists nowhere else, or is about to get some.
pub fn require_none(
    client: &Client,
    data_dir: &Path,
    node: &str,
    ephemeral: &mut EphemeralClaims,
    connection: &mut Connection,
) -> anyhow::Result<()> {
    let found = cluster::retry(ELECTION_TIMEOUT, || Obstacles::read(client, data_dir, node, ephemeral))?;
    ensure!(
        found.operations.is_empty(),
        "these operations may put volumes on {node}; wait until `coracle volume ls` no longer shows them, or cancel them: {}",
        found.operations.join(", ")
    );
    ensure!(
        found.volumes.is_empty(),
        "only {node} has these volumes; delete them, or run `coracle volume move --from {node}`:\n{}",
        found.volumes.join("\n")
    );
    ensure!(
        found.last_copies.is_empty(),
        "{node} may have the only current copy of these volumes; wait until `coracle volume ls` shows them as replicated:\n{}",
        found.last_copies.join("\n")
    );
    ensure!(
        found.former_copies.is_empty(),
        "{node} keeps the data that these volumes had before a restore; to give it up, run `coracle volume release`:\n{}",
        found.former_copies.join("\n")
    );
    // A directory is deleted before its record, so in this order a deletion under way does not appear as an obstacle.
    let mut folders: Vec<String> = connection.call(&Request::VolumeFolders)?;
    folders.retain(|path| !found.is_expendable(path));
    ensure!(
        folders.is_empty(),
        "these directories on {node} hold data that no volume of the node accounts for; delete them, or move them out of \
         the data directory:\n{}",
        folders.join("\n")
    );
    Ok(())
}

/// An operation does not record the node that it has chosen itself.
fn may_bring_data(operation: &Operation, node: &str) -> bool {
    if operation.is_finished() {
        return false;
    }
    match &operation.order {
        Order::Move { to, .. } | Order::Restore(Restore { node: to, .. }) => to.as_deref().is_none_or(|to| to == node),
        Order::Recover { .. } => true,
        // Any tenant can start a fill, and its data stays in the backup.
        Order::Fill { .. } => false,
        Order::Backup { .. } | Order::List { .. } | Order::Release { .. } | Order::Maintain(_) => false,
    }
}

/// Whether only this node can mount the volume. One without a claim may hold data too.
fn is_stranded(volume: &PersistentVolume, cluster: &Cluster, node: &str) -> bool {
    let Some(spec) = &volume.spec else { return false };
    let Some(affinity) = spec.node_affinity.as_ref().and_then(|it| it.required.as_ref()) else { return false };
    // The Node may have been deleted already.
    let assumed = Labels::from_pairs([("kubernetes.io/hostname", node)]);
    let labels = cluster.nodes.get(node).map_or(&assumed, |summary| &summary.labels);
    let mut others = cluster.nodes.iter().filter(|(name, _)| *name != node);
    let is_shared = others.any(|(name, other)| selector::node::matches(affinity, name, &other.labels));
    // The data of a local volume is on one disk, whichever nodes its affinity admits.
    (!is_shared || spec.local.is_some()) && selector::node::matches(affinity, node, labels)
}

/// Whether a replicated volume could lose writes with the node.
fn is_needed(record: &Record, health: Option<Health>, node: &str) -> bool {
    let has_current_primary = record.standing != Standing::Void
        && matches!(health, Some(Health::Replicated | Health::Resyncing | Health::OneCopy | Health::Unobserved));
    let has_successor = record.primary.node != node || record.standing == Standing::Both;
    replicas(record).any(|replica| replica.node == node) && !(has_current_primary && has_successor)
}

/// The source of a move does not count, because it would expire anyway. A volume without an affinity is on shared storage.
fn has_kept_copy(volume: &PersistentVolume, node: &str) -> bool {
    let is_local = volume.spec.as_ref().is_some_and(|spec| spec.node_affinity.is_some());
    is_local && former_copies(volume).iter().any(|copy| copy.node == node && copy.expires.is_none())
}

fn describe(volume: &PersistentVolume) -> String {
    let claim = volume.spec.as_ref().and_then(|spec| spec.claim_ref.clone());
    let claim = claim.and_then(|claim| Some(format!(" (claim {}/{})", claim.namespace?, claim.name?)));
    format!("{}{}", volume.metadata.name.as_deref().unwrap_or_default(), claim.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use coracle_apimachinery::volume::FORMER_COPIES;
    use coracle_volume_operations::record::{Phase, Status};

    use super::*;

    const HOST: &str = "kubernetes.io/hostname";

    fn pinned(key: &str, value: &str) -> PersistentVolume {
        let term = serde_json::json!({"matchExpressions": [{"key": key, "operator": "In", "values": [value]}]});
        let volume = serde_json::json!({"metadata": {"name": "pv"}, "spec": {
            "claimRef": {"namespace": "shop", "name": "data", "uid": "claim"},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}},
        }});
        serde_json::from_value(volume).unwrap()
    }

    #[test]
    fn a_volume_is_stranded_if_no_other_node_can_mount_it() {
        let cluster = cluster::tests::cluster();
        assert_eq!(describe(&pinned(HOST, "a1")), "pv (claim shop/data)");
        assert!(is_stranded(&pinned(HOST, "a1"), &cluster, "a1"));
        assert!(is_stranded(&pinned(HOST, "deleted"), &cluster, "deleted"));
        assert!(!is_stranded(&pinned(HOST, "s1"), &cluster, "a1"));
        assert!(!is_stranded(&pinned(HOST, "lost"), &cluster, "a1"));
        assert!(!is_stranded(&pinned("zone", "a"), &cluster, "a1"));
    }

    #[test]
    fn an_ephemeral_volume_is_no_obstacle_unless_it_outlasts_its_pod() {
        // Each pair is the owner of the claim at one check.
        let is_obstacle = |owners: &[(&str, &str)], policy: &str| {
            let mut ephemeral = EphemeralClaims::default();
            for (kind, uid) in owners {
                let owner = serde_json::json!({"apiVersion": "v1", "kind": kind, "name": "o", "uid": uid});
                let claim = serde_json::json!({"metadata": {"uid": "claim", "ownerReferences": [owner]}});
                ephemeral.observe(serde_json::from_value(claim).unwrap(), &BTreeSet::from(["here".to_owned()]));
            }
            let mut volume = pinned(HOST, "a1");
            volume.spec.as_mut().unwrap().persistent_volume_reclaim_policy = Some(policy.to_owned());
            let mut found = Obstacles::default();
            found.note(&volume, &cluster::tests::cluster(), "a1", &ephemeral);
            !found.volumes.is_empty()
        };
        assert!(!is_obstacle(&[("Pod", "here")], "Delete"));
        assert!(!is_obstacle(&[("Pod", "here"), ("Pod", "evicted")], "Delete"));
        assert!(is_obstacle(&[("Pod", "here")], "Retain"));
        assert!(is_obstacle(&[("Pod", "elsewhere")], "Delete"));
        assert!(is_obstacle(&[("Pod", "here"), ("StatefulSet", "set")], "Delete"));
        assert!(is_obstacle(&[], "Delete"));
    }

    #[test]
    fn a_replicated_copy_is_dispensable_only_beside_a_current_one() {
        let needed = |standing: &str, health| {
            let [primary, secondary] = ["a1", "a2"].map(|node| serde_json::json!({"node": node, "id": node}));
            let record = serde_json::json!({
                "serial": 1, "incarnation": 1, "primary": primary, "secondary": secondary, "standing": standing, "bytes": 1,
            });
            let record: Record = serde_json::from_value(record).unwrap();
            ["a1", "a2", "a3"].map(|node| is_needed(&record, Some(health), node))
        };
        assert_eq!(needed("both", Health::Replicated), [false, false, false]);
        assert_eq!(needed("joining", Health::Resyncing), [true, false, false]);
        assert_eq!(needed("both", Health::Undecided), [true, true, false]);
    }

    #[test]
    fn a_former_copy_counts_unless_it_expires() {
        let time = "2026-01-01T00:00:00Z";
        let with_copy = |expires: Option<&str>| {
            let copies =
                serde_json::json!([{"node": "a1", "base": "", "aside": "a", "since": time, "expires": expires}]);
            let mut volume = pinned(HOST, "s1");
            volume.metadata.annotations = Some([(FORMER_COPIES.to_owned(), copies.to_string())].into());
            volume
        };
        assert!(has_kept_copy(&with_copy(None), "a1"));
        assert!(!has_kept_copy(&with_copy(None), "a2"));
        assert!(!has_kept_copy(&with_copy(Some(time)), "a1"));
    }

    #[test]
    fn a_directory_without_a_record_is_not_erased() {
        let time = "2026-01-01T00:00:00Z";
        let copies = serde_json::json!([
            {"node": "a1", "base": "", "aside": ".replaced-a", "folder": "pvc-moved", "since": time, "expires": time},
            {"node": "a2", "base": "", "aside": ".replaced-b", "since": time, "expires": time},
        ]);
        let mut volume = pinned(HOST, "s1");
        volume.metadata.annotations = Some([(FORMER_COPIES.to_owned(), copies.to_string())].into());
        let mut found = Obstacles::default();
        found.note(&volume, &cluster::tests::cluster(), "a1", &EphemeralClaims::default());
        for name in [".replaced-a", "pvc-moved", ".deleted", ".copy-1"] {
            assert!(found.is_expendable(&format!("/data/storage/{name}")), "{name}");
        }
        for name in [".replaced-b", "pvc-retained", "photos"] {
            assert!(!found.is_expendable(&format!("/data/storage/{name}")), "{name}");
        }
    }

    #[test]
    fn an_unfinished_move_counts_unless_it_names_another_target() {
        let counts = |to: Option<&str>, phase: Phase| {
            let order = Order::Move { claims: Vec::new(), from: None, to: to.map(str::to_owned), force: false };
            let status = Status { phase, ..Status::default() };
            may_bring_data(&Operation { name: String::new(), uid: String::new(), order, status }, "a1")
        };
        assert!(counts(Some("a1"), Phase::Pending));
        assert!(counts(None, Phase::Running));
        assert!(!counts(Some("s1"), Phase::Running));
        assert!(!counts(Some("a1"), Phase::Failed));
    }
}
