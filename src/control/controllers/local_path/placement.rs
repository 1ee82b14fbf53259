//! Where a volume lies and would lie, for the provisioner and for what restores or moves volumes.

use std::collections::BTreeMap;

use coracle_apimachinery::client::error::optional;
use coracle_apimachinery::client::resource::CONFIG_MAPS;
use coracle_apimachinery::client::{Api, Key};
use coracle_controller_runtime::ReconcileError;
use coracle_volume_types::conversion::TWO;
use coracle_volume_types::replicated::COPIES;
use k8s_openapi::api::core::v1::{ConfigMap, Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use serde_json::{Value, json};

use super::config::{Config, Place, entry};
use super::copies::{UNUSED, is_replicated, retirement};
use super::volume::{self, HOSTNAME, check_path, is_ours, is_shared, refusal, volume_for};
use super::{BASE, FOLDER, NODE};
use crate::binding::class_of;

/// The folder of a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Site {
    /// With `is_shared`, the node that has created it.
    pub node: String,
    /// Empty for the node's own storage folder.
    pub base: String,
    pub folder: String,
    /// All nodes mount its file system.
    pub is_shared: bool,
}

impl Site {
    /// That of a volume of this provisioner, whose `base` is never empty.
    pub fn of(volume: &PersistentVolume) -> Option<Self> {
        let spec = volume.spec.as_ref().filter(|_| is_ours(volume))?;
        let path = spec.local.as_ref().map(|it| &it.path).or(spec.host_path.as_ref().map(|it| &it.path))?;
        let path = path.trim_end_matches('/');
        let custom = entry(&volume.metadata.annotations, FOLDER)
            .and_then(|folder| Some((path.strip_suffix(folder)?.strip_suffix('/')?, folder)));
        let (base, folder) = custom.or_else(|| path.rsplit_once('/')).filter(|(base, _)| !base.is_empty())?;
        // Early releases of k3s name the node only in the affinity.
        let pinned = || {
            let term = spec.node_affinity.as_ref()?.required.as_ref()?.node_selector_terms.first()?;
            let requirement = term.match_expressions.as_ref()?.iter().find(|it| it.key == HOSTNAME)?;
            requirement.values.as_ref()?.first().map(String::as_str)
        };
        let node = entry(&volume.metadata.annotations, NODE).or_else(pinned)?.to_owned();
        Some(Self { node, base: base.to_owned(), folder: folder.to_owned(), is_shared: is_shared(volume) })
    }

    /// That which the provisioner would give a new volume.
    ///
    /// # Errors
    /// The claim can have none on that node.
    pub async fn new(
        api: &Api,
        claim: &PersistentVolumeClaim,
        class: &StorageClass,
        node: &str,
    ) -> Result<Self, ReconcileError> {
        let data = config_data(api).await?;
        let config = Config::parse(&data, class_of(claim))?;
        if let Some(why) = refusal(claim, config.is_shared()) {
            return Err(ReconcileError::NotYet(why));
        }
        let Place { base, folder, .. } = config.place(claim, class, node)?;
        Ok(Self { node: node.to_owned(), base, folder, is_shared: config.is_shared() })
    }

    /// The PersistentVolume for a folder here, whose `path` the node has reported. `name` is that of an existing volume.
    ///
    /// # Errors
    /// The path or the claim's volume type is invalid.
    pub fn volume(
        &self,
        claim: &PersistentVolumeClaim,
        class: &StorageClass,
        node: &Node,
        path: &str,
        name: Option<&str>,
    ) -> Result<Value, ReconcileError> {
        let path = if self.base.is_empty() { path.to_owned() } else { format!("{}/{}", self.base, self.folder) };
        check_path(&path, &self.folder).map_err(ReconcileError::NotYet)?;
        let mut made = volume_for(claim, class, node, &path).map_err(ReconcileError::NotYet)?;
        let name = name.map_or_else(|| volume::volume_name(claim), str::to_owned);
        let [namespace, own] = [&claim.metadata.namespace, &claim.metadata.name].map(|it| it.as_deref().unwrap_or(""));
        if !self.base.is_empty() || self.folder != volume::folder(&name, namespace, own) {
            made["metadata"]["annotations"][BASE] = self.base.as_str().into();
            made["metadata"]["annotations"][FOLDER] = self.folder.as_str().into();
        }
        if is_replicated(class, self.is_shared) == Ok(true) {
            made["metadata"]["annotations"][COPIES] = TWO.into();
        }
        if self.is_shared
            && let Some(spec) = made["spec"].as_object_mut()
        {
            // A `local` volume requires a node affinity.
            spec.retain(|key, _| key != "local" && key != "nodeAffinity");
            spec.insert("hostPath".to_owned(), json!({"path": path, "type": "Directory"}));
        }
        Ok(made)
    }
}

/// The merge patch that gives a volume the node and the folder of `wanted`, a result of [`Site::volume`].
///
/// It retires the copies of a replicated volume, so it must be sent with the `resourceVersion` of `volume`. The folder is imported
/// again when the hold ends.
pub fn relocation(volume: &PersistentVolume, wanted: &Value) -> Value {
    let (annotations, spec) = (&wanted["metadata"]["annotations"], &wanted["spec"]);
    let path = spec["local"].get("path").unwrap_or(&spec["hostPath"]["path"]);
    let mut patch = retirement(volume, true);
    for key in [NODE, BASE, FOLDER, UNUSED] {
        patch["metadata"]["annotations"][key] = annotations[key].clone();
    }
    patch["spec"]["nodeAffinity"] = spec["nodeAffinity"].clone();
    set_path(&mut patch, volume, path);
    patch
}

/// Adds the path to a merge patch, in the kind of source that the volume has.
pub(super) fn set_path(patch: &mut Value, volume: &PersistentVolume, path: &Value) {
    match volume.spec.as_ref().is_some_and(|spec| spec.local.is_some()) {
        true => patch["spec"]["local"] = json!({"path": path}),
        false => patch["spec"]["hostPath"] = json!({"path": path, "type": "Directory"}),
    }
}

/// The annotations that locate a volume of k3s's provisioner, which would otherwise be sought in the node's own storage folder.
/// `config` is the data of `local-path-config`; `any_node` stands in for the creator of a volume on a shared file system.
pub fn adoption(
    mut volume: PersistentVolume,
    config: &BTreeMap<String, String>,
    any_node: &str,
) -> Option<[(&'static str, String); 3]> {
    let spec = volume.spec.as_ref()?;
    let config = Config::parse(config, spec.storage_class_name.as_deref().unwrap_or_default()).unwrap_or_default();
    if entry(&volume.metadata.annotations, NODE).is_none() && spec.node_affinity.is_none() {
        volume.metadata.annotations.as_mut()?.insert(NODE.to_owned(), any_node.to_owned());
    }
    let Site { node, base, folder, .. } = Site::of(&volume)?;
    // With a `pathPattern` the folder has several levels.
    let path = format!("{base}/{folder}");
    let mut bases = config.bases(&node).unwrap_or_default().into_iter().filter(|base| !base.is_empty());
    let configured = bases.find_map(|base| Some((path.strip_prefix(&base)?.strip_prefix('/')?.to_owned(), base)));
    let (folder, base) = configured.unwrap_or((folder, base));
    Some([(NODE, node), (BASE, base), (FOLDER, folder)])
}

pub(super) async fn config_data(api: &Api) -> Result<BTreeMap<String, String>, ReconcileError> {
    let map: Option<ConfigMap> = optional(api.get(&CONFIG_MAPS, &Key::new("kube-system", "local-path-config")).await)?;
    Ok(map.and_then(|map| map.data).unwrap_or_default())
}
