//! Claims whose `dataSource` is another claim. The node that has the source makes the copy.

use std::time::Duration;

use coracle_apimachinery::client::error::optional;
use coracle_apimachinery::client::resource::{PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES};
use coracle_apimachinery::client::{Key, Object, query_escape};
use coracle_apimachinery::quantity;
use coracle_controller_runtime::ReconcileError;
use http::Method;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use serde::Deserialize;

use super::claims::{Outcome, Provisioned};
use super::config::{Place, entry};
use super::volume::{is_ours, is_shared, location, requested_size, volume_name};
use super::{NAME, Provisioner};
use crate::volume::PROVISIONER;

/// Well within the node's lease on a copy.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const CANCEL_TIMEOUT: Duration = Duration::from_secs(2);
const WAIT_INTERVAL: Duration = Duration::from_secs(5);

/// The claim that is copied.
#[derive(Debug, PartialEq)]
pub(super) struct Source {
    key: Key,
    uid: Option<String>,
    pub node: String,
    path: String,
}

/// Why a claim cannot be filled from its `dataSource`.
#[derive(Debug, PartialEq, thiserror::Error)]
pub(super) enum SourceError {
    #[error(
        "a dataSource of the kind {0:?} is not supported: expected a PersistentVolumeClaim or a VolumeBackup of coracle.io in the same namespace"
    )]
    Kind(String),
    #[error("the dataSource {0:?} does not exist or is being deleted")]
    Missing(String),
    #[error("the dataSource {0:?} has no volume yet")]
    Unbound(String),
    #[error("the dataSource {0:?} is not a local-path volume of one node")]
    Foreign(String),
    #[error("the dataSource {0:?} has changed its place during the copy")]
    Moved(String),
    #[error("the dataSource has a capacity of {0}: request at least that")]
    Larger(String),
}

impl From<SourceError> for ReconcileError {
    fn from(error: SourceError) -> Self {
        Self::NotYet(error.to_string())
    }
}

/// The node's response.
#[derive(Deserialize)]
#[serde(tag = "state", rename_all = "camelCase")]
enum Copy {
    Waiting,
    Copying { percent: u8 },
    Copied,
    Committed(Provisioned),
}

/// The name of the claim to copy, if any.
fn source_name(claim: &PersistentVolumeClaim) -> Result<Option<&str>, SourceError> {
    let Some(spec) = &claim.spec else { return Ok(None) };
    let (group, kind, name, namespace) = match (&spec.data_source_ref, &spec.data_source) {
        (Some(it), _) => (&it.api_group, &it.kind, &it.name, it.namespace.as_ref()),
        (None, Some(it)) => (&it.api_group, &it.kind, &it.name, None),
        (None, None) => return Ok(None),
    };
    let is_near = namespace.is_none_or(|name| name.is_empty() || claim.metadata.namespace.as_ref() == Some(name));
    if is_near && kind == "PersistentVolumeClaim" && group.as_ref().is_none_or(String::is_empty) {
        return Ok(Some(name));
    }
    Err(SourceError::Kind(kind.clone()))
}

/// The claim that this provisioner has been requested to copy for `clone`.
pub(crate) fn awaited_source(clone: &Object) -> Option<Key> {
    if clone.phase() == "Bound" || clone.deleting.is_some() || !clone.mentions("dataSource") {
        return None;
    }
    let claim: PersistentVolumeClaim = clone.decode().ok()?;
    let is_requested = entry(&claim.metadata.annotations, PROVISIONER[1]) == Some(NAME);
    let name = source_name(&claim).ok()?.filter(|name| is_requested && *name != clone.key.name())?;
    Some(Key::new(clone.key.namespace(), name))
}

/// Whether a clone that was `created` then may still copy the source. As with CSI, the source's deletion waits for it.
pub(crate) fn predates(created: i64, source: &Object) -> bool {
    source.deleting.is_none_or(|deleted| created <= deleted.as_second())
}

impl Source {
    fn new(
        clone: &PersistentVolumeClaim,
        key: Key,
        claim: &PersistentVolumeClaim,
        volume: Option<&PersistentVolume>,
    ) -> Result<Self, SourceError> {
        let name = key.name().to_owned();
        // A claim can name any volume; only the volume's reference shows that it is its own.
        let bound = volume.and_then(|volume| Some((volume, volume.spec.as_ref()?)));
        let bound = bound.filter(|(_, spec)| spec.claim_ref.as_ref().is_some_and(|it| it.uid == claim.metadata.uid));
        let Some((volume, spec)) = bound else { return Err(SourceError::Unbound(name)) };
        let path = spec.local.as_ref().map(|it| &it.path).or(spec.host_path.as_ref().map(|it| &it.path));
        let (Some(path), Ok((node, _)), true) = (path, location(volume), is_ours(volume) && !is_shared(volume)) else {
            return Err(SourceError::Foreign(name));
        };
        let wanted = requested_size(clone).map_or(0, quantity::value);
        match spec.capacity.as_ref().and_then(|all| all.get("storage")) {
            Some(size) if quantity::value(size) > wanted => Err(SourceError::Larger(size.0.clone())),
            _ => Ok(Self { key, uid: claim.metadata.uid.clone(), node: node.to_owned(), path: path.clone() }),
        }
    }
}

impl Provisioner {
    pub(super) fn source_of(&self, clone: &PersistentVolumeClaim) -> Result<Option<Source>, ReconcileError> {
        let Some(name) = source_name(clone)? else { return Ok(None) };
        let key = Key::new(clone.metadata.namespace.as_deref().unwrap_or_default(), name);
        let created = clone.metadata.creation_timestamp.as_ref().map_or(0, |time| time.0.as_second());
        let claim = self.claims.get(&key).filter(|claim| predates(created, claim));
        let claim: PersistentVolumeClaim = claim.ok_or_else(|| SourceError::Missing(name.to_owned()))?.decode()?;
        let volume = claim.spec.as_ref().and_then(|spec| self.volumes.get(&Key::new("", spec.volume_name.as_deref()?)));
        let volume: Option<PersistentVolume> = volume.map(|volume| volume.decode()).transpose()?;
        Ok(Some(Source::new(clone, key, &claim, volume.as_ref())?))
    }

    /// Starts, continues or commits the copy.
    pub(super) async fn copy(
        &self,
        clone: &PersistentVolumeClaim,
        source: &Source,
        place: &Place,
        bytes: i64,
    ) -> Result<Outcome, ReconcileError> {
        let [base, folder, path] = [&place.base, &place.folder, &source.path].map(|text| query_escape(text));
        let (namespace, name, volume) = (source.key.namespace(), source.key.name(), volume_name(clone));
        let mut target = format!(
            "clone?base={base}&folder={folder}&bytes={bytes}&volume={volume}&source={path}&namespace={namespace}&claim={name}"
        );
        let key = Key::new(namespace, clone.metadata.name.as_deref().unwrap_or_default());
        self.copies.lock().insert(key.clone(), (volume, source.node.clone()));
        let mut state = serde_json::from_slice(&self.request(Method::POST, &source.node, &target).await?)?;
        if matches!(state, Copy::Copied) {
            self.require_in_place(clone, source).await?;
            target += "&commit=true";
            state = serde_json::from_slice(&self.request(Method::POST, &source.node, &target).await?)?;
        }
        let node = &source.node;
        let copying = |percent: u8| format!("Copying claim {name} on node {node}: {} %", percent / 10 * 10);
        Ok(match state {
            Copy::Waiting => Outcome::Later(WAIT_INTERVAL, format!("Waiting for other copies on node {node}")),
            Copy::Copying { percent } => Outcome::Later(POLL_INTERVAL, copying(percent)),
            Copy::Copied => Outcome::Later(POLL_INTERVAL, copying(100)),
            Copy::Committed(made) => {
                self.copies.lock().remove(&key);
                Outcome::Made(made)
            }
        })
    }

    /// The source's files are removed only after its claim has gone or its volume has left them, so this proves that a copy is whole.
    async fn require_in_place(&self, clone: &PersistentVolumeClaim, source: &Source) -> Result<(), ReconcileError> {
        let name = source.key.name().to_owned();
        let claim: Option<PersistentVolumeClaim> =
            optional(self.api.get(&PERSISTENT_VOLUME_CLAIMS, &source.key).await)?;
        let Some(claim) = claim.filter(|claim| claim.metadata.uid == source.uid) else {
            return Err(SourceError::Missing(name).into());
        };
        let key = Key::new("", claim.spec.as_ref().and_then(|spec| spec.volume_name.as_deref()).unwrap_or_default());
        let volume: PersistentVolume = self.api.get(&PERSISTENT_VOLUMES, &key).await?;
        if Source::new(clone, source.key.clone(), &claim, Some(&volume))? != *source {
            return Err(SourceError::Moved(name).into());
        }
        Ok(())
    }

    /// Ends the copy for a claim that no longer is the `current` one of its name. If that fails, the node's lease does.
    pub(super) async fn cancel_copy(&self, key: &Key, current: Option<&Object>) {
        let is_current = |(volume, _): &(String, String)| current.is_some_and(|claim| volume.ends_with(&*claim.uid));
        let abandoned = {
            let mut copies = self.copies.lock();
            if copies.get(key).is_some_and(is_current) { None } else { copies.remove(key) }
        };
        let Some((volume, node)) = abandoned else { return };
        let target = format!("clone?volume={volume}");
        if !matches!(
            tokio::time::timeout(CANCEL_TIMEOUT, self.request(Method::DELETE, &node, &target)).await,
            Ok(Ok(_))
        ) {
            tracing::debug!(volume, node, "failed to cancel a copy");
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::super::{NAME, NODE};
    use super::*;
    use crate::volume::PROVISIONED_BY;

    fn claim(spec: Value) -> PersistentVolumeClaim {
        serde_json::from_value(json!({"metadata": {"namespace": "shop", "uid": "u"}, "spec": spec})).unwrap()
    }

    #[test]
    fn only_a_claim_in_the_same_namespace_is_a_source() {
        let name =
            |source: Value| source_name(&claim(json!({"dataSourceRef": source}))).map(|name| name.map(str::to_owned));
        assert_eq!(name(Value::Null), Ok(None));
        assert_eq!(name(json!({"kind": "PersistentVolumeClaim", "name": "db"})), Ok(Some("db".into())));
        assert!(name(json!({"kind": "PersistentVolumeClaim", "name": "db", "namespace": "bank"})).is_err());
        assert!(name(json!({"apiGroup": "snapshot.storage.k8s.io", "kind": "VolumeSnapshot", "name": "db"})).is_err());
    }

    #[test]
    fn the_source_must_own_a_local_path_volume_that_fits() {
        let own = claim(json!({"resources": {"requests": {"storage": "1Gi"}}}));
        let node = |patch: Value| {
            let mut volume = json!({
                "metadata": {"name": "v", "annotations": {PROVISIONED_BY: NAME, NODE: "n1"}},
                "spec": {"local": {"path": "/s/v"}, "capacity": {"storage": "1Gi"}, "claimRef": {"namespace": "shop", "name": "db", "uid": "u"}},
            });
            json_patch::merge(&mut volume, &patch);
            Source::new(&own, Key::new("shop", "db"), &own, Some(&serde_json::from_value(volume).unwrap()))
                .map(|it| it.node)
        };
        assert_eq!(node(json!({})), Ok("n1".into()));
        assert_eq!(node(json!({"spec": {"claimRef": {"uid": "other"}}})), Err(SourceError::Unbound("db".into())));
        assert_eq!(
            node(json!({"metadata": {"annotations": {PROVISIONED_BY: "csi"}}})),
            Err(SourceError::Foreign("db".into()))
        );
        assert_eq!(node(json!({"spec": {"capacity": {"storage": "2Gi"}}})), Err(SourceError::Larger("2Gi".into())));
    }
}
