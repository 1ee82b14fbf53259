//! Binds a pod to the node that was chosen for it, after its claims have their volumes and devices there.

use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::client::resource::{PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES, PODS};
use coracle_apimachinery::client::{Api, ApiError, Informer, Key, PatchKind, Resource, Subscription};
use coracle_volume_types::conversion::is_held;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::serde::de::DeserializeOwned;
use serde_json::json;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::devices::extended;
use super::devices::reserve::{Reservation, reserve_all};
use super::pod_info::PodInfo;

/// On a claim: the node for which its volume is provisioned.
pub const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
/// How long volumes may take; upstream's `bindTimeoutSeconds`.
const VOLUMES_TIMEOUT: Duration = Duration::from_secs(600);

/// Why a pod was not bound.
#[derive(Debug, thiserror::Error)]
pub enum BindError {
    /// The API refused or did not answer.
    #[error(transparent)]
    Api(#[from] ApiError),
    /// A claim got no volume on the node; upstream's words.
    #[error("running PreBind plugin \"VolumeBinding\": binding volumes: {0}")]
    Volumes(String),
    /// A ResourceClaim could not be reserved, or its devices did not become ready.
    #[error("running PreBind plugin \"DynamicResources\": {0}")]
    Devices(String),
}

/// Whether the binding can take long. Then the node is nominated first, so that others and the next leader know of the choice.
pub fn is_slow(waiting: &[Key], devices: &[Reservation]) -> bool {
    !waiting.is_empty() || !devices.is_empty()
}

/// Binds `pod` to `node`. `waiting` are its claims that get their volumes only now that the node is known.
///
/// # Errors
/// The pod is to be scheduled again.
pub async fn bind(
    api: &Api,
    pod: &PodInfo,
    node: &str,
    waiting: &[Key],
    devices: &[Reservation],
) -> Result<(), BindError> {
    if is_slow(waiting, devices) {
        let patch = json!({"metadata": {"uid": &*pod.uid}, "status": {"nominatedNodeName": node}});
        if let Err(error) = api.patch(&PODS, &pod.key, "status", PatchKind::Merge, &patch).await {
            tracing::debug!(pod = %pod.key, %error, "failed to nominate the pod's node");
        }
    }
    if !waiting.is_empty() {
        bind_volumes(api, node, waiting).await?;
    }
    if !devices.is_empty() || !extended::demands(pod).is_empty() {
        Box::pin(reserve_all(api, pod, devices)).await?;
    }
    let binding = json!({
        "apiVersion": "v1",
        "kind": "Binding",
        "metadata": {"name": pod.key.name(), "namespace": pod.key.namespace(), "uid": &*pod.uid},
        "target": {"apiVersion": "v1", "kind": "Node", "name": node},
    });
    let path = format!("{}/binding", PODS.object(pod.key.namespace(), pod.key.name()));
    api.send(http::Method::POST, &path, "application/json", serde_json::to_vec(&binding)?).await?;
    Ok(())
}

impl From<serde_json::Error> for BindError {
    fn from(error: serde_json::Error) -> BindError {
        BindError::Api(error.into())
    }
}

/// Objects whose changes a binding waits for.
pub(crate) struct Changes {
    informer: Arc<Informer>,
    changed: Arc<Notify>,
    _subscription: Subscription,
}

impl Changes {
    pub(crate) fn of(api: &Api, resource: &Resource, keys: &[Key]) -> Changes {
        let (informer, changed) = (api.informers().of(resource), Arc::new(Notify::new()));
        let (notify, keys) = (changed.clone(), keys.to_vec());
        let _subscription = informer.subscribe(move |delta| {
            if delta.latest().is_some_and(|object| keys.contains(&object.key)) {
                notify.notify_one();
            }
        });
        Changes { informer, changed, _subscription }
    }

    pub(crate) fn get<T: DeserializeOwned>(&self, key: &Key) -> Result<Option<T>, serde_json::Error> {
        self.informer.get(key).map(|object| object.decode()).transpose()
    }

    /// False if none of them has changed by the deadline.
    pub(crate) async fn wait(&self, deadline: Instant) -> bool {
        tokio::time::timeout_at(deadline, self.changed.notified()).await.is_ok()
    }
}

/// Names the node to the claims, and waits until each has its volume.
async fn bind_volumes(api: &Api, node: &str, waiting: &[Key]) -> Result<(), BindError> {
    let claims = Changes::of(api, &PERSISTENT_VOLUME_CLAIMS, waiting);
    for claim in waiting {
        let patch = json!({"metadata": {"annotations": {SELECTED_NODE: node}}});
        api.patch(&PERSISTENT_VOLUME_CLAIMS, claim, "", PatchKind::Merge, &patch).await?;
    }
    let deadline = Instant::now() + VOLUMES_TIMEOUT;
    loop {
        let mut bound = true;
        for key in waiting {
            let claim = claims.get::<PersistentVolumeClaim>(key)?;
            bound &= is_bound(claim.as_ref(), key, node).map_err(BindError::Volumes)?;
            // A new replicated volume has yet to get its copies, and that stops the pods which have a node.
            if claim.is_some_and(|claim| has_held_volume(api, &claim)) {
                return Err(BindError::Volumes(format!("the volume of claim {key} is being prepared")));
            }
        }
        if bound {
            return Ok(());
        }
        if !claims.wait(deadline).await {
            return Err(BindError::Volumes("context deadline exceeded".to_owned()));
        }
    }
}

fn has_held_volume(api: &Api, claim: &PersistentVolumeClaim) -> bool {
    let name = claim.spec.as_ref().and_then(|spec| spec.volume_name.as_deref());
    let volume = name.and_then(|name| api.informers().of(&PERSISTENT_VOLUMES).get(&Key::new("", name)));
    let annotations = volume.and_then(|volume| volume.decode::<PersistentVolume>().ok()?.metadata.annotations);
    annotations.as_ref().is_some_and(is_held)
}

/// Whether a claim has its volume; an error when it will not get one on this node.
fn is_bound(claim: Option<&PersistentVolumeClaim>, key: &Key, node: &str) -> Result<bool, String> {
    let Some(claim) = claim.filter(|claim| claim.metadata.deletion_timestamp.is_none()) else {
        return Err(format!("persistentvolumeclaim \"{}\" not found", key.name()));
    };
    let is_bound = claim.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Bound");
    match claim.metadata.annotations.as_ref().and_then(|all| all.get(SELECTED_NODE)) {
        Some(selected) if selected == node => Ok(is_bound),
        None if is_bound => Ok(true),
        // Its provisioner gave the node up, or chose another.
        _ => Err(format!("selectedNode annotation reset for PVC \"{}\"", key.name())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::Value;

    #[test]
    fn a_pod_waits_for_claims_until_the_node_is_given_up() {
        let key = Key::new("default", "data");
        let check = |claim: Value| {
            let claim: PersistentVolumeClaim = serde_json::from_value(claim).unwrap();
            is_bound(Some(&claim), &key, "n1")
        };
        let selected = |node: &str| json!({"metadata": {"annotations": {SELECTED_NODE: node}}});
        assert_eq!(check(selected("n1")), Ok(false));
        assert_eq!(check(json!({"metadata": {}, "status": {"phase": "Bound"}})), Ok(true));
        assert!(check(json!({"metadata": {}})).unwrap_err().starts_with("selectedNode annotation reset"));
        let elsewhere = json!({"metadata": selected("n2")["metadata"], "status": {"phase": "Bound"}});
        assert!(check(elsewhere).is_err());
        assert!(check(selected("n2")).is_err() && is_bound(None, &key, "n1").is_err());
    }
}
