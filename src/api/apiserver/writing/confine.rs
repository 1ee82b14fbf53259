//! What an update may not change: fields of other (sub)resources, system metadata.

use crate::kinds::resources::{Resource, SubresourceKind};
use crate::routing::call::Call;
use coracle_apimachinery::json::text;
use coracle_storage::object::{self, metadata_mut};
use serde_json::{Map, Value, json};

fn keep(object: &mut Value, old: &Value, key: &str) {
    match old.get(key) {
        // Comparing costs less than copying.
        value if value == object.get(key) => {}
        Some(value) => object[key] = value.clone(),
        None => {
            if let Some(fields) = object.as_object_mut() {
                fields.remove(key);
            }
        }
    }
}

/// Keeps the status in a write of the resource itself, where that may not change it.
pub fn keep_status(call: &Call<'_>, object: &mut Value, old: &Value) {
    if call.subresource.is_none() && (call.resource.resets_status() || call.resource.subresource("status").is_some()) {
        keep(object, old, "status");
    }
}

/// Keeps what the subresource of the call may not write.
pub fn confine(call: &Call<'_>, object: &mut Value, old: &Value) {
    match call.subresource.map(|s| s.does) {
        Some(SubresourceKind::Status | SubresourceKind::Approval) => {
            let kept: Vec<String> = old
                .as_object()
                .into_iter()
                .chain(object.as_object())
                .flat_map(|o| o.keys())
                .filter(|k| !matches!(k.as_str(), "metadata" | "status" | "apiVersion" | "kind"))
                .cloned()
                .collect();
            for key in kept {
                keep(object, old, &key);
            }
            if call.resource.definition().is_some() || call.resource.strategy.status_keeps_metadata {
                let managers = object["metadata"].get("managedFields").cloned();
                keep(object, old, "metadata");
                metadata_mut(object).extend(managers.map(|managers| ("managedFields".to_owned(), managers)));
            }
            // Not the finalizers: cloud controller managers set those of Services through the status.
            for key in ["ownerReferences", "deletionTimestamp"] {
                keep_member(metadata_mut(object), &old["metadata"], key);
            }
            if call.subresource.is_some_and(|s| s.does == SubresourceKind::Approval) {
                let conditions = object.pointer("/status/conditions").cloned();
                keep(object, old, "status");
                if let Some(conditions) = conditions {
                    object["status"]["conditions"] = conditions;
                }
            }
        }
        Some(SubresourceKind::EphemeralContainers) => {
            let containers = object.pointer("/spec/ephemeralContainers").cloned();
            replace_spec(object, old, |spec| match containers {
                Some(containers) => spec["ephemeralContainers"] = containers,
                None => {
                    if let Some(fields) = spec.as_object_mut() {
                        fields.remove("ephemeralContainers");
                    }
                }
            });
        }
        Some(SubresourceKind::Resize) => {
            let new = object.get("spec").cloned().unwrap_or(Value::Null);
            replace_spec(object, old, |spec| resize(spec, &new));
        }
        Some(SubresourceKind::Finalize) => {
            let left = object.pointer("/spec/finalizers").cloned();
            replace_spec(object, old, |spec| match left {
                Some(left) => spec["finalizers"] = left,
                None => {
                    if let Some(fields) = spec.as_object_mut() {
                        fields.remove("finalizers");
                    }
                }
            });
        }
        // A scale changes exactly what it means to.
        Some(_) | None => {}
    }
}

/// The old object with the new resource version and a changed spec.
fn replace_spec(object: &mut Value, old: &Value, change: impl FnOnce(&mut Value)) {
    let mut result = old.clone();
    change(&mut result["spec"]);
    *object = result;
}

/// Takes over what a resize may change: resources and resize policies of containers.
fn resize(spec: &mut Value, new: &Value) {
    for list in ["containers", "initContainers"] {
        let Some(containers) = spec.get_mut(list).and_then(Value::as_array_mut) else { continue };
        let others = new[list].as_array().map(Vec::as_slice).unwrap_or_default();
        if !containers.iter().map(|c| &c["name"]).eq(others.iter().map(|c| &c["name"])) {
            // Validation refuses it.
            others.clone_into(containers);
            continue;
        }
        for (container, other) in containers.iter_mut().zip(others) {
            for key in ["resources", "resizePolicy"] {
                match other.get(key) {
                    Some(value) => container[key] = value.clone(),
                    None => {
                        if let Some(fields) = container.as_object_mut() {
                            fields.remove(key);
                        }
                    }
                }
            }
        }
    }
    if let Some(resources) = new.get("resources") {
        spec["resources"] = resources.clone();
    }
}

fn keep_member(members: &mut Map<String, Value>, old: &Value, key: &str) {
    match old.get(key) {
        // Comparing costs less than copying.
        value if value == members.get(key) => {}
        Some(value) => _ = members.insert(key.to_owned(), value.clone()),
        None => _ = members.remove(key),
    }
}

/// System metadata that an update does not change.
pub fn carry_over(object: &mut Value, old: &Value) {
    let metadata = metadata_mut(object);
    let old = &old["metadata"];
    // Only a delete sets it: validation refuses an update that does.
    if !text(old, "deletionTimestamp").is_empty() {
        keep_member(metadata, old, "deletionTimestamp");
    }
    for key in ["uid", "creationTimestamp", "generation"] {
        keep_member(metadata, old, key);
    }
    if !metadata.contains_key("deletionGracePeriodSeconds") {
        keep_member(metadata, old, "deletionGracePeriodSeconds");
    }
    metadata.remove("selfLink");
    metadata.insert("resourceVersion".to_owned(), Value::from(text(old, "resourceVersion")));
}

/// Counts a change of anything but metadata and status, from 1 on.
pub fn count_generation(call: &Call<'_>, object: &mut Value, old: Option<&Value>) {
    let resource = call.resource;
    let Some(old) = old else {
        if resource.strategy.generation && !resource.strategy.counts_from_zero {
            metadata_mut(object).insert("generation".to_owned(), json!(1));
        }
        return;
    };
    if !resource.strategy.generation {
        return;
    }
    let changed = |a: &Value, b: &Value| {
        a.as_object().into_iter().flatten().any(|(key, value)| {
            let is_apart = match key.as_str() {
                "metadata" | "apiVersion" | "kind" => true,
                "status" => resource.subresource("status").is_some(),
                _ => false,
            };
            !is_apart && b.get(key) != Some(value)
        })
    };
    let counted = resource.strategy.counted_metadata.filter(|_| call.subresource.is_none());
    if counted.is_some_and(|key| object["metadata"][key] != old["metadata"][key])
        || changed(object, old)
        || changed(old, object)
    {
        let generation = old["metadata"].get("generation").and_then(Value::as_i64).unwrap_or(0);
        metadata_mut(object).insert("generation".to_owned(), json!(generation + 1));
    }
}

/// Whether this update removed the last thing that kept a deleted object.
pub fn completes_deletion(resource: &Resource, object: &Value, old: &Value) -> bool {
    if !object::finalizers(object).is_empty() || old["metadata"].get("deletionTimestamp").is_none() {
        return false;
    }
    if resource.kind == "Namespace" && resource.group.is_empty() {
        let left = object.pointer("/spec/finalizers").and_then(Value::as_array);
        return left.is_none_or(Vec::is_empty);
    }
    old["metadata"].get("deletionGracePeriodSeconds").and_then(Value::as_i64).unwrap_or(0) == 0
}

/// Whether an update changes the finalizers, and nothing else that a client controls.
pub fn changes_only_finalizers(object: &Value, old: &Value) -> bool {
    let is_same_except = |new: &Value, old: &Value, except: &[&str]| {
        let mut keys = [new, old].into_iter().filter_map(Value::as_object).flat_map(serde_json::Map::keys);
        keys.all(|key| except.contains(&key.as_str()) || new.get(key) == old.get(key))
    };
    object["metadata"]["finalizers"] != old["metadata"]["finalizers"]
        && is_same_except(&object["metadata"], &old["metadata"], &["finalizers", "managedFields", "resourceVersion"])
        && is_same_except(object, old, &["metadata", "apiVersion", "kind"])
}
