//! The fields of ReplicaSets, Deployments and claims that decide whether a pod can move. No other field can make them unreadable.

use coracle_apimachinery::client::object::parse;
use coracle_apimachinery::client::{Object, Resource};
use k8s_openapi::api::apps::v1::DeploymentStrategy;
use k8s_openapi::api::core::v1::Toleration;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::isolation;

/// Part of the `spec` of any of the three kinds.
#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Summary {
    pub template: WithSpec<Placement>,
    pub strategy: Option<DeploymentStrategy>,
    pub volume_name: Option<String>,
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct WithSpec<T> {
    pub spec: Option<T>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Placement {
    pub node_name: String,
    pub tolerations: Vec<Toleration>,
}

impl Summary {
    /// Reports an object that cannot be decoded.
    pub fn of(resource: &Resource, object: &Object) -> serde_json::Result<Self> {
        Ok(isolation::decode::<WithSpec<Self>>(resource, object)?.spec.unwrap_or_default())
    }
}

/// A copy of an object with only its identity, its controller and its summary.
pub(super) fn reduce(resource: &Resource, object: &Object) -> serde_json::Result<Object> {
    let metadata = json!({"namespace": object.key.namespace(), "name": object.key.name(), "uid": &*object.uid,
        "ownerReferences": Vec::from_iter(object.controller())});
    let reduced = json!({"metadata": metadata, "spec": Summary::of(resource, object)?});
    parse(resource, reduced.to_string().as_bytes(), false)
}
