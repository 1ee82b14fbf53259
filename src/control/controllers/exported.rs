//! Objects that were exported from k3s: finalizers of controllers that do not exist here, and volumes that name a former claim.

use std::sync::Arc;

use coracle_apimachinery::client::resource::{NODES, Resource, SERVICES};
use coracle_apimachinery::client::{Api, Informer, Key, PatchKind};
use coracle_controller_runtime::{Controller, Next, Queue, Reconcile, ReconcileError, Term};
use futures::future::{BoxFuture, FutureExt};
use k8s_openapi::api::core::v1::PersistentVolume;
use serde_json::json;

use crate::binding::annotated;
use crate::servicelb::{CLOUD_FINALIZER, LoadBalancers, is_in_cloud};
use crate::volume::PROVISIONED_BY;

const K3S_FINALIZERS: [&str; 3] =
    ["svccontroller.k3s.cattle.io/daemonset", "wrangler.cattle.io/node", "wrangler.cattle.io/managed-etcd-controller"];
/// On a volume: the uid of its claim in the other cluster. Applying the file again restores that uid, and must not release the volume.
pub const FORMER_CLAIM: &str = "coracle.io/former-claim";

/// Starts the loop that removes the finalizers from deleted Services and Nodes.
pub fn start(term: &Term, source: &LoadBalancers) {
    let queue = Arc::new(Queue::default());
    let (services, nodes) = (term.informers.of(&SERVICES), term.informers.of(&NODES));
    let subscriptions = [&services, &nodes].map(|informer| {
        let queue = queue.clone();
        informer.subscribe(move |delta| {
            if let Some(object) = delta.new.as_ref().filter(|object| object.deleting.is_some()) {
                queue.add(object.key.clone());
            }
        })
    });
    term.start(Controller {
        name: "k3s-finalizers",
        queue,
        concurrency: 4,
        needs: vec![services.clone(), nodes.clone()],
        subscriptions: subscriptions.into(),
        reconcile: Arc::new(Finalizers {
            services: (services, term.api("service-controller")),
            nodes: (nodes, term.api("node-controller")),
            balances: !matches!(source, LoadBalancers::Foreign),
        }),
    });
}

struct Finalizers {
    services: (Arc<Informer>, Api),
    nodes: (Arc<Informer>, Api),
    /// Load balancers are built in.
    balances: bool,
}

impl Reconcile for Finalizers {
    fn reconcile<'a>(&'a self, key: &'a Key) -> BoxFuture<'a, Result<Next, ReconcileError>> {
        async move {
            let (resource, (informer, api)): (&Resource, _) =
                if key.namespace().is_empty() { (&NODES, &self.nodes) } else { (&SERVICES, &self.services) };
            let Some(object) = informer.get(key).filter(|one| one.deleting.is_some()) else { return Ok(Next::Done) };
            let mut left: Vec<&str> = object.finalizers.iter().map(|name| &**name).collect();
            let has_no_cloud = self.balances
                && left.contains(&CLOUD_FINALIZER)
                && object.decode::<serde_json::Value>()?["spec"]["loadBalancerClass"].is_null()
                && !self.nodes.0.read().iter().any(|node| is_in_cloud(node));
            left.retain(|name| !(K3S_FINALIZERS.contains(name) || has_no_cloud && *name == CLOUD_FINALIZER));
            if left.len() < object.finalizers.len() {
                let version = object.resource_version.to_string();
                let patch = json!({"metadata": {"resourceVersion": version, "finalizers": left}});
                api.patch(resource, key, "status", PatchKind::Merge, &patch).await?;
            }
            Ok(Next::Done)
        }
        .boxed()
    }
}

/// The uid of a volume's missing claim, if that was in another cluster: releasing such a volume could delete the data being moved.
///
/// A new volume whose claim was deleted meanwhile is `Pending` too, but a provisioner or the binder has written its `claimRef`.
/// So `volume` needs its `managedFields`.
pub fn former_claim(volume: &PersistentVolume) -> Option<&String> {
    let (metadata, claim) = (&volume.metadata, volume.spec.as_ref()?.claim_ref.as_ref()?);
    let uid = claim.uid.as_ref()?;
    if metadata.annotations.as_ref().and_then(|all| all.get(FORMER_CLAIM)) == Some(uid) {
        return Some(uid);
    }
    let is_original = metadata.managed_fields.iter().flatten().any(|entry| {
        entry.manager.as_deref().is_some_and(|name| name == "kube-controller-manager" || name.contains("provisioner"))
            && entry.fields_v1.as_ref().is_some_and(|fields| fields.0["f:spec"]["f:claimRef"].is_object())
    });
    let is_copy = !is_original && (claim.resource_version.is_some() || annotated(metadata, PROVISIONED_BY));
    (is_copy && volume.status.as_ref()?.phase.as_deref() == Some("Pending")).then_some(uid)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_claim_of_another_cluster_is_former() {
        for (phase, manager, recorded, expected) in [
            ("Pending", "helm", "", true),
            ("Pending", "csi-provisioner", "", false),
            ("Bound", "helm", "x", false),
            ("Bound", "helm", "u", true),
        ] {
            let fields = json!([{"manager": manager, "fieldsV1": {"f:spec": {"f:claimRef": {}}}}]);
            let volume = json!({"metadata": {"managedFields": fields, "annotations": {FORMER_CLAIM: recorded, PROVISIONED_BY: "p"}},
                "spec": {"claimRef": {"uid": "u"}}, "status": {"phase": phase}});
            assert_eq!(former_claim(&serde_json::from_value(volume).unwrap()).is_some(), expected, "{phase} {manager}");
        }
    }
}
