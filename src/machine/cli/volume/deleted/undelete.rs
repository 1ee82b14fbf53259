//! `coracle volume undelete`.
//!
//! The claim comes first, so that a quota or a policy refuses before the data moves. The volume is created with the claim's uid,
//! so no other claim can bind it. The node forgets the data last: until then it is listed, and the command can be repeated.

use std::collections::BTreeMap;

use anyhow::{Context, ensure};
use clap::Args;
use coracle_apimachinery::client::resource::{
    NAMESPACES, NODES, PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES, STORAGE_CLASSES,
};
use coracle_apimachinery::volume::backup_source;
use coracle_apimachinery::{names, scan};
use coracle_controllers::local_path::{SELECTED_NODE, Site, carried, class_of};
use coracle_volume_operations::RESTORE_AT;
use coracle_volume_operations::volume::UNDELETED_FROM;
use coracle_volume_types::deleted::{Origin, volume_name};
use http::Method;
use k8s_openapi::api::core::v1::{Namespace, Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use serde::de::DeserializeOwned;
use serde_json::json;

use super::inventory::{Found, Inventory};
use crate::cli::client::Client;
use crate::cli::volume::checked;
use crate::cli::volume::follow::unless;

/// The uids of a deleted namespace and of the one that this command has created for it. The annotation is on the volume, because
/// whoever creates a namespace could forge one there.
const SUCCESSION: &str = "coracle.io/recreated-namespace";

#[derive(Debug, Args)]
pub(in crate::cli::volume) struct UndeleteArgs {
    /// Deleted claims, or IDs as `coracle volume deleted` shows them
    #[arg(value_name = "CLAIM", required = true)]
    volumes: Vec<String>,
    /// Name of the new claim (default: that of the deleted one)
    #[arg(long = "as", value_name = "NAME")]
    new_claim: Option<String>,
    /// Namespace of the new claims; required if the original one was deleted and exists again
    #[arg(long, value_name = "NAME")]
    to_namespace: Option<String>,
}

/// Why a claim does not get the data.
#[derive(Debug, PartialEq, thiserror::Error)]
enum Refusal {
    #[error("the namespace is being deleted; wait until it is gone, or use --to-namespace")]
    NamespaceTerminating,
    #[error(
        "the namespace may have been recreated for another owner; if its users may read the data, add --to-namespace {0}"
    )]
    OtherNamespace(String),
    #[error(
        "the disk image of a copy has no record of its owner; if the namespace's users may read it, add --to-namespace {0}"
    )]
    Image(String),
    #[error("that claim exists; choose another name with --as, or stop its pods and delete it first")]
    ClaimExists,
    #[error("the PersistentVolume {0} already has the data, for another claim")]
    Taken(String),
}

/// The claim that is to get the data, and what exists of it.
struct Target<'a> {
    found: &'a Found,
    namespace_name: &'a str,
    name: &'a str,
    /// The administrator has named the namespace, or an earlier command has created it for the same owner.
    is_granted: bool,
    namespace: Option<Namespace>,
    claim: Option<PersistentVolumeClaim>,
    volume: Option<PersistentVolume>,
}

impl UndeleteArgs {
    pub(super) fn run(
        &self,
        client: &Client,
        inventory: &Inventory,
        report: &mut dyn FnMut(String),
    ) -> anyhow::Result<()> {
        if let Some(name) = &self.new_claim {
            checked("--as", name, names::dns1123_subdomain)?;
        }
        if let Some(name) = &self.to_namespace {
            checked("--to-namespace", name, names::dns1123_label)?;
        }
        let mut targets: Vec<Target<'_>> = Vec::new();
        for found in inventory.select(&self.volumes)? {
            let target = self.target(client, found)?;
            let key = target.key();
            target.check().with_context(|| format!("cannot bring back {found} as {key}"))?;
            ensure!(
                targets.iter().all(|other| other.key() != key),
                "two volumes would become the claim {key}; bring them back one by one, with --as"
            );
            targets.push(target);
        }
        let mut created: BTreeMap<&str, Namespace> = BTreeMap::new();
        for target in &targets {
            let name = target.namespace_name;
            if target.namespace.is_none() && !created.contains_key(name) {
                // A conflict is a failure: somebody else has taken the name since the check.
                let namespace =
                    client.call(Method::POST, &NAMESPACES.collection(""), &json!({"metadata": {"name": name}}))?;
                created.insert(name, namespace);
                report(format!("Created the namespace {name}, without its former labels and policies."));
            }
            let found = target.found;
            target
                .fill(client, created.get(name))
                .with_context(|| format!("failed to bring back {found}; {}", target.retry_advice()))?;
            report(format!("The claim {} has the data of {found}.", target.key()));
            if found.volume.origin.is_image {
                report(
                    "It is the image of a replicated copy; docs/replicated-volumes.md shows how to read it.".to_owned(),
                );
            }
        }
        Ok(())
    }

    fn target<'a>(&'a self, client: &Client, found: &'a Found) -> anyhow::Result<Target<'a>> {
        let origin = &found.volume.origin;
        let namespace_name = self.to_namespace.as_deref().unwrap_or(&origin.namespace);
        let name = self.new_claim.as_deref().unwrap_or(&origin.claim);
        let namespace: Option<Namespace> = get(client, &NAMESPACES.object("", namespace_name))?;
        let is_granted = self.to_namespace.is_some() || is_successor(client, origin, namespace.as_ref())?;
        Ok(Target {
            found,
            namespace_name,
            name,
            is_granted,
            namespace,
            claim: get(client, &PERSISTENT_VOLUME_CLAIMS.object(namespace_name, name))?,
            volume: get(client, &PERSISTENT_VOLUMES.object("", &volume_name(&found.volume.id)))?,
        })
    }
}

impl Target<'_> {
    fn key(&self) -> String {
        format!("{}/{}", self.namespace_name, self.name)
    }

    /// Until it has a volume, a namespace that this command has created looks like that of another owner.
    fn retry_advice(&self) -> String {
        if self.namespace.is_none() {
            format!("repeat the command for it with --to-namespace {}", self.namespace_name)
        } else {
            "the command can be repeated".to_owned()
        }
    }

    fn check(&self) -> Result<(), Refusal> {
        let origin = &self.found.volume.origin;
        let volume_name = volume_name(&self.found.volume.id);
        if let Some(volume) = &self.volume {
            let owner = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref()?.uid.as_ref());
            let is_own = self.claim.as_ref().is_some_and(|claim| claim.metadata.uid.as_ref() == owner);
            return if is_own { Ok(()) } else { Err(Refusal::Taken(volume_name)) };
        }
        let Some(namespace) = &self.namespace else { return Ok(()) };
        if namespace.metadata.deletion_timestamp.is_some() {
            return Err(Refusal::NamespaceTerminating);
        }
        if !self.is_granted && namespace.metadata.uid != origin.namespace_uid {
            let name = self.namespace_name.to_owned();
            return Err(if origin.is_image { Refusal::Image(name) } else { Refusal::OtherNamespace(name) });
        }
        match &self.claim {
            Some(claim) if !can_take(claim, origin, &volume_name) => Err(Refusal::ClaimExists),
            _ => Ok(()),
        }
    }

    fn fill(&self, client: &Client, created: Option<&Namespace>) -> anyhow::Result<()> {
        let origin = &self.found.volume.origin;
        let name = volume_name(&self.found.volume.id);
        if self.volume.is_none() {
            let node: Node = client.call(Method::GET, &NODES.object("", &self.found.node), &())?;
            let class: Option<StorageClass> = match origin.storage_class.as_str() {
                "" => None,
                class => get(client, &STORAGE_CLASSES.object("", class))?,
            };
            let claim = self.write_claim(client, &name)?;
            let path: String = client.call(Method::POST, &self.found.path(), &())?;
            let site = Site {
                node: self.found.node.clone(),
                base: origin.base.clone(),
                folder: name.clone(),
                is_shared: origin.is_shared,
            };
            let mut volume = site.volume(&claim, &class.unwrap_or_default(), &node, &path, Some(name.as_str()))?;
            volume["metadata"]["name"] = json!(name);
            if let Some(uids) = succession(origin, created) {
                volume["metadata"]["annotations"][SUCCESSION] = json!(uids);
            }
            volume["metadata"]["annotations"][UNDELETED_FROM] = json!(origin.volume);
            // The folder has kept its quota. If the claim requests more, the provisioner expands it.
            volume["spec"]["capacity"]["storage"] = json!(origin.capacity);
            client.send(Method::POST, &PERSISTENT_VOLUMES.collection(""), &volume)?;
        }
        client.send(Method::PUT, &self.found.path(), &()).map(drop)
    }

    /// A claim that names its volume gets no other from the provisioner.
    fn write_claim(&self, client: &Client, volume: &str) -> anyhow::Result<PersistentVolumeClaim> {
        if let Some(mut claim) = self.claim.clone() {
            claim.spec.get_or_insert_default().volume_name = Some(volume.to_owned());
            return client.call(Method::PUT, &PERSISTENT_VOLUME_CLAIMS.object(self.namespace_name, self.name), &claim);
        }
        let origin = &self.found.volume.origin;
        let labels = carried(origin.labels.clone());
        let annotations = carried(origin.annotations.clone());
        let claim = json!({
            "metadata": {"name": self.name, "labels": labels, "annotations": annotations},
            "spec": {
                "volumeName": volume,
                "storageClassName": origin.storage_class,
                "accessModes": origin.access_modes,
                "resources": {"requests": {"storage": origin.capacity}},
            },
        });
        client.call(Method::POST, &PERSISTENT_VOLUME_CLAIMS.collection(self.namespace_name), &claim)
    }
}

/// The value of [`SUCCESSION`], unless the namespace is the original one.
fn succession(origin: &Origin, namespace: Option<&Namespace>) -> Option<String> {
    let former = origin.namespace_uid.as_ref()?;
    let present = namespace?.metadata.uid.as_ref()?;
    (former != present).then(|| format!("{former}/{present}"))
}

fn is_successor(client: &Client, origin: &Origin, namespace: Option<&Namespace>) -> anyhow::Result<bool> {
    let Some(uids) = succession(origin, namespace) else { return Ok(false) };
    let mut is_marked = false;
    client.scan(&PERSISTENT_VOLUMES.collection(""), &mut |json| {
        is_marked |= scan::text(json, &["metadata", "annotations", SUCCESSION]).is_some_and(|text| text == uids);
        Ok(())
    })?;
    Ok(is_marked)
}

/// Whether an existing claim is that of an interrupted command, or fits and is not about to get other data.
fn can_take(claim: &PersistentVolumeClaim, origin: &Origin, volume: &str) -> bool {
    let Some(spec) = &claim.spec else { return false };
    if claim.metadata.deletion_timestamp.is_some() {
        return false;
    }
    if let Some(chosen) = spec.volume_name.as_deref().filter(|name| !name.is_empty()) {
        return chosen == volume;
    }
    let has_node = claim.metadata.annotations.as_ref().is_some_and(|all| all.contains_key(SELECTED_NODE));
    let has_source = spec.data_source.is_some() || spec.data_source_ref.is_some();
    let fits = class_of(claim) == origin.storage_class
        && spec.volume_mode.as_deref() != Some("Block")
        && spec.access_modes.iter().flatten().all(|mode| origin.access_modes.contains(mode));
    // Such a claim waits for this command, unless it selects a backup.
    let has_choice = claim.metadata.annotations.as_ref().is_some_and(|all| all.contains_key(RESTORE_AT));
    let is_waiting = !has_choice
        && backup_source(claim) == Some(origin.claim.as_str())
        && claim.metadata.name.as_ref() == Some(&origin.claim);
    fits && (is_waiting || (!has_node && !has_source))
}

fn get<T: DeserializeOwned>(client: &Client, path: &str) -> anyhow::Result<Option<T>> {
    unless(404, client.call(Method::GET, path, &()))
}

#[cfg(test)]
mod tests {
    use coracle_volume_types::deleted::DeletedVolume;
    use serde_json::from_value;

    use super::*;

    fn check(namespace: serde_json::Value, claim: serde_json::Value, volume: serde_json::Value) -> Result<(), Refusal> {
        let origin = Origin { namespace_uid: Some("first".into()), ..Origin::default() };
        let deleted = DeletedVolume { id: "a1".into(), origin, ..DeletedVolume::default() };
        let found = Found { node: "n1".into(), volume: deleted };
        let target = Target {
            found: &found,
            namespace_name: "shop",
            name: "db",
            is_granted: false,
            namespace: from_value(json!({"metadata": namespace})).unwrap(),
            claim: from_value(claim).unwrap(),
            volume: from_value(volume).unwrap(),
        };
        target.check()
    }

    #[test]
    fn a_retry_must_name_the_namespace_that_the_command_has_created() {
        let found = Found { node: "n1".into(), volume: DeletedVolume::default() };
        let target = Target {
            found: &found,
            namespace_name: "shop",
            name: "db",
            is_granted: false,
            namespace: None,
            claim: None,
            volume: None,
        };
        assert!(target.retry_advice().ends_with("--to-namespace shop"));
    }

    #[test]
    fn an_image_needs_a_named_namespace() {
        let origin = Origin { is_image: true, ..Origin::default() };
        let found = Found { node: "n1".into(), volume: DeletedVolume { origin, ..DeletedVolume::default() } };
        let target = |is_granted| Target {
            found: &found,
            namespace_name: "shop",
            name: "db",
            is_granted,
            namespace: from_value(json!({"metadata": {"uid": "first"}})).unwrap(),
            claim: None,
            volume: None,
        };
        assert_eq!(target(false).check(), Err(Refusal::Image("shop".into())));
        assert_eq!(target(true).check(), Ok(()));
    }

    #[test]
    fn a_recreated_namespace_gets_nothing_even_if_its_claim_names_the_volume() {
        let claim = json!({"spec": {"volumeName": volume_name("a1")}});
        assert_eq!(check(json!({"uid": "first"}), claim.clone(), serde_json::Value::Null), Ok(()));
        assert_eq!(
            check(json!({"uid": "second"}), claim, serde_json::Value::Null),
            Err(Refusal::OtherNamespace("shop".into()))
        );
    }

    #[test]
    fn a_claim_that_has_or_awaits_other_data_is_left_alone() {
        assert_eq!(check(json!({"uid": "first"}), json!({"spec": {}}), serde_json::Value::Null), Ok(()));
        for claim in [
            json!({"spec": {"volumeName": "other"}}),
            json!({"spec": {"storageClassName": "other"}}),
            json!({"spec": {"dataSource": {"kind": "PersistentVolumeClaim", "name": "other"}}}),
            json!({"metadata": {"annotations": {SELECTED_NODE: "n1"}}, "spec": {}}),
        ] {
            assert_eq!(check(json!({"uid": "first"}), claim, serde_json::Value::Null), Err(Refusal::ClaimExists));
        }
    }

    #[test]
    fn once_the_volume_exists_only_its_claim_can_finish() {
        let volume = json!({"spec": {"claimRef": {"uid": "own"}}});
        assert_eq!(check(json!({}), json!({"metadata": {"uid": "own"}}), volume.clone()), Ok(()));
        assert_eq!(check(json!({}), serde_json::Value::Null, volume), Err(Refusal::Taken(volume_name("a1"))));
    }
}
