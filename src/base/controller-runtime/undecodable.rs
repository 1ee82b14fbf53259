//! Finds the object that a reconcile could not decode, so that it becomes a finding.
//!
//! A decoder's error does not name its object, and the object of the key may be intact. So the candidates are decoded again.

use std::sync::Arc;

use coracle_apimachinery::client::{Informer, Key, Object, Resource};
use coracle_apimachinery::reading::Unreadable;
use k8s_openapi::api::apps::v1::{ControllerRevision, DaemonSet, Deployment, ReplicaSet, StatefulSet};
use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::core::v1::{
    Endpoints, Namespace, Node, PersistentVolume, PersistentVolumeClaim, Pod, ReplicationController, Service,
};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::ServiceCIDR;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::api::rbac::v1::ClusterRole;
use k8s_openapi::api::resource::v1::{DeviceTaintRule, ResourceClaim};

/// Reports the first candidate that cannot be decoded.
pub(crate) async fn report(informers: &[Arc<Informer>], key: &Key) {
    for (informer, object) in candidates(informers, key) {
        // Many dependents must not exceed the budget of a poll.
        tokio::task::yield_now().await;
        let resource = informer.resource();
        if let Some(error) = decode_error(resource, &object) {
            let namespace = object.key.namespace();
            Unreadable::new(resource, namespace, object.key.name(), object.resource_version, &error).report();
            return;
        }
    }
}

/// The objects with this key, and then the objects of their namespace that they control.
fn candidates(informers: &[Arc<Informer>], key: &Key) -> Vec<(Arc<Informer>, Arc<Object>)> {
    let mut found: Vec<(Arc<Informer>, Arc<Object>)> = Vec::new();
    for informer in informers {
        found.extend(informer.get(key).map(|object| (informer.clone(), object)));
    }
    let mut dependents: Vec<(Arc<Informer>, Arc<Object>)> = Vec::new();
    for (_, owner) in &found {
        for informer in informers {
            let cache = informer.read();
            let controlled = cache.controlled_by(&owner.uid).filter(|object| object.key.namespace() == key.namespace());
            dependents.extend(controlled.map(|object| (informer.clone(), object.clone())));
        }
    }
    found.append(&mut dependents);
    // Caches of metadata hold no JSON.
    found.retain(|(_, object)| object.size() > 0);
    found
}

/// Knows the kinds that controllers decode into types, as their own objects or as dependents.
fn decode_error(resource: &Resource, object: &Object) -> Option<serde_json::Error> {
    let api_version = resource.api_version();
    match (api_version.as_str(), &*resource.kind) {
        ("v1", "Endpoints") => object.decode::<Endpoints>().err(),
        ("v1", "Namespace") => object.decode::<Namespace>().err(),
        ("v1", "Node") => object.decode::<Node>().err(),
        ("v1", "PersistentVolume") => object.decode::<PersistentVolume>().err(),
        ("v1", "PersistentVolumeClaim") => object.decode::<PersistentVolumeClaim>().err(),
        ("v1", "Pod") => object.decode::<Pod>().err(),
        ("v1", "ReplicationController") => object.decode::<ReplicationController>().err(),
        ("v1", "Service") => object.decode::<Service>().err(),
        ("apps/v1", "ControllerRevision") => object.decode::<ControllerRevision>().err(),
        ("apps/v1", "DaemonSet") => object.decode::<DaemonSet>().err(),
        ("apps/v1", "Deployment") => object.decode::<Deployment>().err(),
        ("apps/v1", "ReplicaSet") => object.decode::<ReplicaSet>().err(),
        ("apps/v1", "StatefulSet") => object.decode::<StatefulSet>().err(),
        ("autoscaling/v2", "HorizontalPodAutoscaler") => object.decode::<HorizontalPodAutoscaler>().err(),
        ("batch/v1", "CronJob") => object.decode::<CronJob>().err(),
        ("batch/v1", "Job") => object.decode::<Job>().err(),
        ("discovery.k8s.io/v1", "EndpointSlice") => object.decode::<EndpointSlice>().err(),
        ("networking.k8s.io/v1", "ServiceCIDR") => object.decode::<ServiceCIDR>().err(),
        ("policy/v1", "PodDisruptionBudget") => object.decode::<PodDisruptionBudget>().err(),
        ("rbac.authorization.k8s.io/v1", "ClusterRole") => object.decode::<ClusterRole>().err(),
        ("resource.k8s.io/v1", "DeviceTaintRule") => object.decode::<DeviceTaintRule>().err(),
        ("resource.k8s.io/v1", "ResourceClaim") => object.decode::<ResourceClaim>().err(),
        _ => None,
    }
}
