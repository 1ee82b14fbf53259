//! The backups of claims that a restored snapshot lacks.

use anyhow::{bail, ensure};
use coracle_apimachinery::client::resource::{CONFIG_MAPS, NAMESPACES};
use coracle_volume_operations::record::{Claim, NAMESPACE};
use coracle_volume_operations::unclaimed::{UNCLAIMED, Unclaimed};
use http::Method;
use k8s_openapi::api::core::v1::ConfigMap;
use serde_json::json;

use super::follow::{Session, unless};

/// The leader writes the record too.
const ATTEMPTS: usize = 5;

impl Session {
    pub(super) fn unclaimed(&self) -> anyhow::Result<Unclaimed> {
        Ok(Unclaimed::of(&self.unclaimed_map()?))
    }

    /// Without `claims`, it dismisses all of the namespace, or else all and a search that has not ended. Returns their number.
    pub(super) fn dismiss(&self, claims: &[Claim], namespace: Option<&str>) -> anyhow::Result<usize> {
        let is_meant = |claim: &Claim| match claims {
            [] => namespace.is_none_or(|name| claim.namespace == name),
            _ => claims.contains(claim),
        };
        for _ in 0..ATTEMPTS {
            let map = self.unclaimed_map()?;
            let before = Unclaimed::of(&map);
            for claim in claims {
                ensure!(
                    before.lists(claim),
                    "{claim} has no unclaimed backup; `coracle volume ls` shows those that have"
                );
            }
            let mut record =
                if claims.is_empty() && namespace.is_none() { Unclaimed::default() } else { before.clone() };
            record.entries.retain(|entry| !is_meant(&entry.claim));
            let (path, changed) =
                (CONFIG_MAPS.object(NAMESPACE, UNCLAIMED), json!({"metadata": map.metadata, "data": record.data()}));
            if record == before || unless(409, self.client.send(Method::PUT, &path, &changed))?.is_some() {
                return Ok(before.entries.len() - record.entries.len());
            }
        }
        bail!("the list of backups keeps changing; repeat the command")
    }

    /// Refused claims are not tried again, since that would download the backup beside the restore that follows.
    pub(super) fn create_and_grant(&self, namespace: &str) -> anyhow::Result<()> {
        let object = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": namespace}});
        unless(409, self.client.send(Method::POST, &NAMESPACES.collection(""), &object))?;
        self.record_grant(namespace)
    }

    fn unclaimed_map(&self) -> anyhow::Result<ConfigMap> {
        let found = unless(404, self.client.send(Method::GET, &CONFIG_MAPS.object(NAMESPACE, UNCLAIMED), &()))?;
        Ok(found.map(|map| coracle_apimachinery::json::from_slice(&map)).transpose()?.unwrap_or_default())
    }
}
