//! Claims that get no empty volume, because a restored cluster has backups under their name. The volume operations fill them.

use coracle_apimachinery::client::error::optional;
use coracle_apimachinery::client::resource::CONFIG_MAPS;
use coracle_apimachinery::client::{Api, ApiError, Key};
use coracle_apimachinery::volume::OPERATIONS_NAMESPACE;
use k8s_openapi::api::core::v1::{ConfigMap, PersistentVolumeClaim};

use super::config::entry;

/// The ConfigMap, in the namespace of the volume operations, with the backups that no claim has.
pub const UNCLAIMED: &str = "coracle-unclaimed-backups";
/// Its key with one `NAMESPACE/NAME` in each line, or with `*` while the names are unknown.
pub const WITHHELD: &str = "withheld";

/// Whether a claim can be an application's return to its data. It has no other source, is not ephemeral and has not opted out.
pub fn may_be_withheld(claim: &PersistentVolumeClaim) -> bool {
    let has_source = claim.spec.as_ref().is_some_and(|it| it.data_source.is_some() || it.data_source_ref.is_some());
    let is_ephemeral = claim.metadata.owner_references.iter().flatten().any(|owner| owner.kind == "Pod");
    !has_source && !is_ephemeral && entry(&claim.metadata.annotations, "coracle.io/backup") != Some("false")
}

pub(super) async fn is_withheld(api: &Api, key: &Key, claim: &PersistentVolumeClaim) -> Result<bool, ApiError> {
    if !may_be_withheld(claim) {
        return Ok(false);
    }
    let map: Option<ConfigMap> = optional(api.get(&CONFIG_MAPS, &Key::new(OPERATIONS_NAMESPACE, UNCLAIMED)).await)?;
    let names = map.as_ref().and_then(|map| entry(&map.data, WITHHELD)).unwrap_or_default();
    Ok(names.lines().any(|line| line == "*" || line.split_once('/') == Some((key.namespace(), key.name()))))
}
