//! What k3s will not have after `--revert`: the difference between the cluster and the digests that were taken at the migration.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};

use coracle_apimachinery::client::Resource;
use coracle_apimachinery::defaults::NAMESPACE;
use coracle_apimachinery::helm::JOB_NAMESPACE;
use coracle_apimachinery::ingress_ports::TRAEFIK_LABEL;
use coracle_apimachinery::json::{items, text};
use coracle_apimachinery::volume::OPERATIONS_NAMESPACE;
use coracle_apiserver::kinds::resources::builtin;
use coracle_storage::object::meta;
use coracle_strategy::built_in::Component;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::convert::{controller, describe};
use crate::report::printable;
use crate::runs::{Baseline, Runs};
use crate::source::pages::Pages;
use crate::source::{Source, SourceError, kinds};
use crate::storage;

/// Below the data directory.
pub const INVENTORY: &str = "server/migration-inventory";
/// Lines of changes that need no confirmation, for each kind.
const SHOWN_MAX: usize = 20;
/// Labels of objects that every control plane writes for itself.
const SYSTEM_LABELS: [&str; 6] = [
    "kubernetes.io/bootstrapping",
    "kube-aggregator.kubernetes.io/automanaged",
    "endpoints.kubernetes.io/managed-by",
    "endpointslice.kubernetes.io/managed-by",
    "coracle.io/manifest",
    TRAEFIK_LABEL,
];
/// Types of volumes in which no data outlasts a pod.
const STATELESS: [&str; 6] = ["configMap", "secret", "projected", "downwardAPI", "emptyDir", "image"];

/// Why the changes are unknown.
#[derive(Debug, thiserror::Error)]
pub enum ChangesError {
    #[error(transparent)]
    Source(#[from] SourceError),
    #[error("access the list of migrated objects in {}", .0.display())]
    Inventory(PathBuf, #[source] io::Error),
}

/// The cluster as k3s has it.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Inventory {
    /// By resource and subject.
    digests: BTreeMap<String, BTreeMap<String, Entry>>,
    runs: Baseline,
    /// An earlier release has recorded none.
    pub storage: Option<storage::State>,
}

#[derive(Serialize, Deserialize)]
struct Entry {
    content: u64,
    /// Of the part that the data in volumes may depend on: a password, the place of a volume, the program that has written it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    critical: Option<u64>,
}

/// A line for each object that differs.
#[derive(Debug, Default)]
pub struct Changes {
    critical: Vec<String>,
    others: Vec<String>,
    /// Jobs and CronJobs with a run that k3s will not know.
    repeated: Vec<String>,
}

/// Compares the running cluster with the inventory of the server that has created it.
///
/// # Errors
/// The inventory is missing or damaged, or the cluster is unreachable.
pub async fn since_migration(coracle: &Source, data_dir: &Path) -> Result<Changes, ChangesError> {
    let (mut inventory, mut changes) = (Inventory::load(data_dir)?, Changes::default());
    for kind in Box::pin(kinds::discover(coracle)).await? {
        let mut before = inventory.digests.remove(&kind.resource.to_string()).unwrap_or_default();
        let mut pages = Pages::of(coracle, &kind.path());
        loop {
            match pages.next().await {
                Ok(Some(object)) => {
                    let subject = describe(&object);
                    let old = before.remove(&subject);
                    if let Some(new) = Entry::of(&kind.resource, object) {
                        changes.compare(&subject, old.as_ref(), Some(&new));
                    }
                }
                Ok(None) => break changes.deleted(&before),
                // A broken webhook may be the very reason to go back.
                Err(error) if error.code().is_some() => {
                    break changes.critical.push(format!("unknown  {} cannot be read", kind.resource));
                }
                Err(error) => return Err(error.into()),
            }
        }
    }
    inventory.digests.values().for_each(|objects| changes.deleted(objects));
    Ok(Changes { repeated: inventory.runs.compare(coracle).await?.repeated, ..changes })
}

/// The same for Jobs and CronJobs alone.
///
/// # Errors
/// As for [`since_migration`].
pub async fn runs_since_migration(coracle: &Source, data_dir: &Path) -> Result<Runs, ChangesError> {
    Ok(Inventory::load(data_dir)?.runs.compare(coracle).await?)
}

impl Inventory {
    pub fn add(&mut self, resource: &Resource, object: Value) {
        let subject = describe(&object);
        self.runs.add(resource, &object);
        self.storage.get_or_insert_default().add(resource, &object);
        if let Some(entry) = Entry::of(resource, object) {
            self.digests.entry(resource.to_string()).or_default().insert(subject, entry);
        }
    }

    pub fn save(&self, data_dir: &Path) -> Result<(), ChangesError> {
        let path = data_dir.join(INVENTORY);
        let bytes = serde_json::to_vec(self).map_err(io::Error::from);
        let written = bytes.and_then(|bytes| coracle_common::files::write_durably(&path, &bytes, 0o600));
        written.map_err(|error| ChangesError::Inventory(path, error))
    }

    pub fn load(data_dir: &Path) -> Result<Inventory, ChangesError> {
        let path = data_dir.join(INVENTORY);
        let read = std::fs::read(&path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
        read.map_err(|error| ChangesError::Inventory(path, error))
    }
}

impl Entry {
    /// None for an object that k3s derives again, or has no use for.
    fn of(resource: &Resource, mut object: Value) -> Option<Entry> {
        let kind = builtin(&resource.group, &resource.plural).map(|row| &*row.kind);
        if is_derived(kind, &object) {
            return None;
        }
        let fields = object.as_object_mut()?;
        fields.retain(|field, _| !["apiVersion", "status"].contains(&field.as_str()));
        let mut metadata = fields.remove("metadata")?;
        let identity = [metadata["uid"].take(), metadata["deletionTimestamp"].take()];
        let critical = match kind {
            Some("Secret") => Some(digest(&json!([identity, object["data"]]))),
            Some("PersistentVolumeClaim" | "PersistentVolume") => Some(digest(&json!([identity, object["spec"]]))),
            _ => images_with_volumes(&object["spec"]).as_ref().map(digest),
        };
        let content = match kind {
            // Agents rewrite the rest.
            Some("Node") => json!([identity, object["spec"]["unschedulable"]]),
            // A bundled definition has other defaults than that of k3s, and floats may be read back with another last digit.
            None | Some("CustomResourceDefinition") => {
                json!([identity, users_metadata(&metadata), metadata["generation"]])
            }
            Some(_) => json!([identity, users_metadata(&metadata), object]),
        };
        Some(Entry { content: digest(&content), critical })
    }
}

impl Changes {
    pub fn is_empty(&self) -> bool {
        self.critical.is_empty() && self.others.is_empty() && self.repeated.is_empty()
    }

    /// Whether claims, volumes, Secrets, or images of pods with volumes have changed.
    pub fn needs_confirmation(&self) -> bool {
        !self.critical.is_empty()
    }

    /// The lines that need it.
    pub fn critical(&self) -> BTreeSet<String> {
        self.critical.iter().cloned().collect()
    }

    fn compare(&mut self, subject: &str, old: Option<&Entry>, new: Option<&Entry>) {
        let verb = match (old, new) {
            (None, _) => "created",
            (_, None) => "deleted",
            (Some(old), Some(new)) if old.content == new.content => return,
            _ => "changed",
        };
        let is_critical = old.and_then(|old| old.critical) != new.and_then(|new| new.critical);
        let lines = if is_critical { &mut self.critical } else { &mut self.others };
        lines.push(format!("{verb}  {}", printable(subject)));
    }

    fn deleted(&mut self, objects: &BTreeMap<String, Entry>) {
        objects.iter().for_each(|(subject, old)| self.compare(subject, Some(old), None));
    }
}

impl fmt::Display for Changes {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_empty() {
            return writeln!(out, "No object has changed since the migration.");
        }
        writeln!(out, "k3s will not have these changes:")?;
        for of_kind in self.others.chunk_by(|a, b| a.split_whitespace().nth(1) == b.split_whitespace().nth(1)) {
            of_kind.iter().take(SHOWN_MAX).try_for_each(|line| writeln!(out, "  {line}"))?;
            if of_kind.len() > SHOWN_MAX {
                writeln!(out, "  and {} more of this kind", of_kind.len() - SHOWN_MAX)?;
            }
        }
        self.repeated.iter().try_for_each(|job| writeln!(out, "  ran      {job}, which k3s may run again at once"))?;
        self.critical.iter().try_for_each(|line| writeln!(out, "! {line}"))?;
        if self.needs_confirmation() {
            writeln!(
                out,
                "Volumes keep their current data, which may not fit the former claims, Secrets and images (!)."
            )?;
        }
        Ok(())
    }
}

/// `kind` is none for a custom resource.
fn is_derived(kind: Option<&str>, object: &Value) -> bool {
    let (name, namespace, metadata) = (meta(object, "name"), meta(object, "namespace"), &object["metadata"]);
    let is_of_kind = match kind.unwrap_or_default() {
        "Lease" | "IPAddress" | "CSINode" | "CSIStorageCapacity" | "VolumeAttachment" | "ResourceSlice" => true,
        "Pod" | "ReplicaSet" | "ControllerRevision" | "Job" => {
            controller(object).is_some_and(|owner| ["v1", "apps/v1", "batch/v1"].contains(&text(owner, "apiVersion")))
        }
        "Endpoints" | "EndpointSlice" => (namespace, name) == ("default", "kubernetes"),
        "Deployment" => Component::of(object).is_some(),
        "ClusterTrustBundle" => name.starts_with("kubernetes.io:"),
        "ConfigMap" => ["kube-root-ca.crt", "extension-apiserver-authentication"].contains(&name),
        "FlowSchema" | "PriorityLevelConfiguration" => {
            metadata["annotations"]["apf.kubernetes.io/autoupdate-spec"] == "true"
        }
        _ => false,
    };
    let is_coracles = [JOB_NAMESPACE, OPERATIONS_NAMESPACE].contains(&namespace)
        || ["", NAMESPACE].contains(&namespace) && name.starts_with("coracle");
    is_of_kind || is_coracles || SYSTEM_LABELS.iter().any(|label| metadata["labels"][label].is_string())
}

/// The labels and annotations, without those that Coracle's controllers add.
fn users_metadata(metadata: &Value) -> Vec<(&String, &Value)> {
    let all = ["labels", "annotations"].into_iter().filter_map(|field| metadata[field].as_object()).flatten();
    all.filter(|(key, _)| !key.contains("coracle.io/") && *key != "helmcharts.cattle.io/managed-by").collect()
}

/// `spec` is that of a pod or of any workload.
fn images_with_volumes(spec: &Value) -> Option<Value> {
    let pod =
        ["/template/spec", "/jobTemplate/spec/template/spec"].iter().find_map(|at| spec.pointer(at)).unwrap_or(spec);
    let has_data = spec["volumeClaimTemplates"][0].is_object()
        || items(&pod["volumes"]).any(|volume| STATELESS.iter().all(|source| volume[source].is_null()));
    let containers = items(&pod["initContainers"]).chain(items(&pod["containers"]));
    has_data.then(|| containers.map(|container| container["image"].clone()).collect())
}

/// The same in every release, since an upgrade may precede the revert.
pub(crate) fn digest(value: &Value) -> u64 {
    Sha256::digest(value.to_string()).iter().take(8).fold(0, |sum, byte| (sum << 8) | u64::from(*byte))
}
