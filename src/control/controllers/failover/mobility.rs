//! How a pod can leave a dead machine, provided that another node takes it.

use std::time::Duration;

use coracle_apimachinery::client::Object;
use coracle_apimachinery::client::resource::{DEPLOYMENTS, PODS, REPLICA_SETS};
use coracle_apimachinery::device_claim::has_claims;
use coracle_apimachinery::failover::{FENCE, FencedPods};
use coracle_apimachinery::taint::UNREACHABLE;
use coracle_apimachinery::taint::is_tolerated;
use k8s_openapi::api::core::v1::{Node, Pod, PodSpec, Taint, Volume};

use super::Inventory;
use super::summary::Summary;
use crate::eviction::{TolerationPeriod, stay};
use crate::isolation;
use crate::workload::scaled;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mobility {
    /// So long after its node's last renewal.
    Fenced(Duration),
    /// With the failover of its replicated volume, which deletes it.
    Replicated,
    /// After `--failover-after`, or else when its toleration ends.
    Stateless(Duration),
    /// When its toleration ends; with the reason why not sooner.
    Tolerating(Duration, &'static str),
    /// With the reason.
    Immobile(&'static str),
}

/// A pod stays if an object that decides on it cannot be decoded. That object is reported.
pub(super) fn of(inventory: &Inventory, node: &Node, fenced: Option<&FencedPods>, pod: &Object) -> Mobility {
    decide(inventory, node, fenced, pod).unwrap_or(Mobility::Immobile("it or its controller cannot be decoded"))
}

fn decide(
    inventory: &Inventory,
    node: &Node,
    fenced: Option<&FencedPods>,
    object: &Object,
) -> Result<Mobility, serde_json::Error> {
    let set = inventory.controller(&REPLICA_SETS, object);
    let template = set.map(|set| Summary::of(&REPLICA_SETS, set)).transpose()?.and_then(|set| set.template.spec);
    if template.as_ref().is_some_and(|template| !template.node_name.is_empty()) {
        return Ok(Mobility::Immobile("its template has a nodeName"));
    }
    if let Some(fenced) = fenced.filter(|fenced| fenced.pods.contains(&*object.uid)) {
        // Its volumes must be known before it is removed.
        return isolation::decode::<Pod>(&PODS, object).map(|_| Mobility::Fenced(fenced.expiry()));
    }
    match object.controller().map(|owner| owner.kind.as_str()) {
        None | Some("DaemonSet" | "Node") => return Ok(Mobility::Immobile("no controller replaces it")),
        _ if requests_fence(object)? => return Ok(Mobility::Immobile("it requests a fence, and has none")),
        _ if follows_volume(inventory, object)? => return Ok(Mobility::Replicated),
        Some("StatefulSet") => return Ok(Mobility::Immobile("a StatefulSet's pod moves only behind a fence")),
        Some(_) => {}
    }
    let (pod, blank): (Pod, _) = (isolation::decode(&PODS, object)?, PodSpec::default());
    let spec = pod.spec.as_ref().unwrap_or(&blank);
    let taint = Taint { key: UNREACHABLE.to_owned(), effect: "NoExecute".to_owned(), ..Taint::default() };
    let tolerations = spec.tolerations.as_deref().unwrap_or_default();
    let TolerationPeriod::For(tolerated) = stay(std::slice::from_ref(&taint), tolerations) else {
        return Ok(Mobility::Immobile("it tolerates an unreachable node without limit"));
    };
    let attached = node.status.iter().flat_map(|status| status.volumes_attached.iter().flatten());
    let is_attached = |name: &String| attached.clone().any(|volume| volume.name == *name);
    if inventory.csi_volumes(&pod).iter().any(|volume| volume.is_exclusive && is_attached(&volume.name)) {
        return Ok(Mobility::Immobile("an attached ReadWriteOnce volume moves only behind a fence"));
    }
    let reason = match set.zip(template) {
        None => "it has no ReplicaSet",
        Some((set, _)) if !may_surge(inventory, set)? => "its workload may not surge",
        Some((_, template)) if is_tolerated(&template.tolerations, &taint) => "it has its own toleration",
        _ if has_claims(&pod) => "it has a resource claim",
        _ if !spec.volumes.iter().flatten().all(is_stateless) => "it has a claim, a host path or other storage",
        _ => return Ok(Mobility::Stateless(tolerated)),
    };
    Ok(Mobility::Tolerating(tolerated, reason))
}

/// An exclusive CSI volume stays attached to the dead node.
fn follows_volume(inventory: &Inventory, object: &Object) -> Result<bool, serde_json::Error> {
    if !object.mentions("claimName") {
        return Ok(false);
    }
    let pod: Pod = isolation::decode(&PODS, object)?;
    Ok(inventory.has_standby(&pod) && !inventory.csi_volumes(&pod).iter().any(|volume| volume.is_exclusive))
}

/// Whether a pod requests a fence, also with a mistyped value, which gets none but shows that two instances must not overlap.
///
/// # Errors
/// The pod cannot be decoded.
pub fn requests_fence(pod: &Object) -> Result<bool, serde_json::Error> {
    let annotations =
        if pod.mentions(FENCE) { isolation::decode::<Pod>(&PODS, pod)?.metadata.annotations } else { None };
    Ok(annotations.is_some_and(|all| all.get(FENCE).is_some_and(|value| value != "false")))
}

/// The strategy of another controller than a Deployment is unknown.
fn may_surge(inventory: &Inventory, set: &Object) -> Result<bool, serde_json::Error> {
    let Some(deployment) = inventory.controller(&DEPLOYMENTS, set) else { return Ok(set.controller().is_none()) };
    let rolling = Summary::of(&DEPLOYMENTS, deployment)?.strategy.and_then(|strategy| strategy.rolling_update);
    Ok(rolling.is_some_and(|rolling| scaled(rolling.max_surge.as_ref(), 1, true) > 0))
}

/// Whether two pods can have it without writing to the same place.
fn is_stateless(volume: &Volume) -> bool {
    volume.empty_dir.is_some()
        || volume.config_map.is_some()
        || volume.secret.is_some()
        || volume.downward_api.is_some()
        || volume.projected.is_some()
        || volume.image.is_some()
        || volume.csi.as_ref().is_some_and(|csi| csi.read_only == Some(true))
        || volume.nfs.as_ref().is_some_and(|nfs| nfs.read_only == Some(true))
}
