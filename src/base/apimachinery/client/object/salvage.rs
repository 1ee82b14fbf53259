//! Reads the facts of an object one by one, so that a malformed field costs only itself.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use serde::Deserialize;

use super::{RawFull, RawMetadata, RawSpec, RawStatus};
use crate::scan;
use crate::selector::Labels;

/// `None` if the document has no name, and so is no object.
pub(super) fn fields(json: &str) -> Option<RawFull<'_>> {
    let spec = scan::find_str(json, &["spec"])
        .map(|spec| RawSpec { node_name: member(spec, "nodeName"), selector: member(spec, "selector") });
    let status = scan::find_str(json, &["status"]).map(|status| RawStatus {
        pod_ip: member(status, "podIP"),
        phase: member(status, "phase"),
        conditions: member(status, "conditions"),
    });
    Some(RawFull { metadata: metadata(scan::find_str(json, &["metadata"])?)?, spec, status })
}

fn metadata(json: &str) -> Option<RawMetadata<'_>> {
    let part = |name: &str| scan::find_str(json, &[name]).unwrap_or("[]");
    let labels = scan::entries(part("labels")).filter_map(|(key, value)| text(key).zip(text(value)));
    Some(RawMetadata {
        name: member(json, "name")?,
        namespace: member(json, "namespace").unwrap_or_default(),
        uid: member(json, "uid").unwrap_or_default(),
        resource_version: member(json, "resourceVersion").unwrap_or_default(),
        generation: member(json, "generation").unwrap_or_default(),
        labels: Some(Labels::from_pairs(labels)),
        owner_references: Some(scan::items(part("ownerReferences")).filter_map(owner).collect()),
        finalizers: Some(scan::items(part("finalizers")).filter_map(text).collect()),
        creation_timestamp: member(json, "creationTimestamp"),
        deletion_timestamp: member(json, "deletionTimestamp"),
        managed_fields: member(json, "managedFields"),
    })
}

fn owner(json: &str) -> Option<OwnerReference> {
    Some(OwnerReference {
        uid: member(json, "uid")?,
        api_version: member(json, "apiVersion").unwrap_or_default(),
        kind: member(json, "kind").unwrap_or_default(),
        name: member(json, "name").unwrap_or_default(),
        controller: member(json, "controller"),
        block_owner_deletion: member(json, "blockOwnerDeletion"),
    })
}

fn text(json: &str) -> Option<Box<str>> {
    serde_json::from_str(json).ok()
}

fn member<'a, T: Deserialize<'a>>(json: &'a str, name: &str) -> Option<T> {
    serde_json::from_str(scan::find_str(json, &[name])?).ok()
}
