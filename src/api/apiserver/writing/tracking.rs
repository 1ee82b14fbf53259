//! `metadata.managedFields`: who wrote which field, updated on every write.

use crate::encoding::codec;
use crate::kinds::resources::Resource;
use crate::routing::call::Call;
use crate::routing::options::WriteOptions;
use coracle_apimachinery::status::Status;
use coracle_schema::managed::{self, Set};
use coracle_storage::object::metadata_mut;
use serde_json::Value;

/// Records the caller as the manager of what it changed. What was applied has been recorded already.
///
/// # Errors
/// 500 when the schema does not know the kind.
pub fn track(
    call: &Call<'_>,
    object: &mut Value,
    old: Option<&Value>,
    options: &WriteOptions,
    now: &str,
) -> Result<(), Status> {
    if options.applied {
        return Ok(());
    }
    // Fields are named as the client's version names them.
    let kind = call.kind();
    let (table, node) = (kind.schema, codec::type_of(kind)?);
    let manager = options.manager(call.user_agent());
    let reset = call.reset_fields(kind, node);
    let operation = managed::Operation {
        manager: &manager,
        api_version: &kind.api_version(),
        subresource: call.subresource_name(),
        now,
        reset: &reset,
    };
    let version = call.info.version;
    if codec::is_stored_form(call.resource, version) || call.resource.definition().is_some() {
        managed::update(table, node, old, object, &operation);
        return Ok(());
    }
    let served = |object: &Value| {
        let mut object = object.clone();
        codec::from_storage(call.resource, version, &mut object);
        object
    };
    let mut new = served(object);
    managed::update(table, node, old.map(served).as_ref(), &mut new, &operation);
    let fields = new.get_mut("metadata").and_then(|m| m.get_mut("managedFields")).map(Value::take);
    match fields {
        Some(fields) => {
            metadata_mut(object).insert("managedFields".to_owned(), fields);
        }
        None => {
            metadata_mut(object).remove("managedFields");
        }
    }
    Ok(())
}

/// After a write through `scale`, an updater that still owns the replicas has them in a second entry without a time, as upstream.
/// The next write keeps only the later entry of the two, so that updater no longer causes conflicts over the replicas.
pub fn split_replicas(resource: &Resource, object: &mut Value) {
    let Some(Value::Array(entries)) = metadata_mut(object).get_mut("managedFields") else { return };
    let replicas = match &resource.scale {
        Some(paths) => Set::path(&paths.spec.iter().map(String::as_str).collect::<Vec<_>>()),
        None => Set::path(&["spec", "replicas"]),
    };
    let first_updater = entries.partition_point(|entry| entry["operation"] == "Apply");
    let mut others = Vec::new();
    for mut entry in entries.split_off(first_updater) {
        let fields = Set::parse(&entry["fieldsV1"]).unwrap_or_default();
        if !fields.intersection(&replicas).is_empty() {
            let mut own = entry.clone();
            own["fieldsV1"] = replicas.write();
            own.as_object_mut().map(|own| own.remove("time"));
            entries.push(own);
            let rest = fields.difference(&replicas);
            if rest.is_empty() {
                continue;
            }
            entry["fieldsV1"] = rest.write();
        }
        others.push(entry);
    }
    entries.append(&mut others);
}

/// Undoes a change of nothing but the times of `managedFields`.
pub fn keep_times(new: &mut Value, old: &Value) {
    if let Some(entries) = old["metadata"].get("managedFields")
        && only_times_differ(new, old)
    {
        metadata_mut(new).insert("managedFields".to_owned(), entries.clone());
    }
}

/// Whether two versions of an object differ in the times of their `managedFields`, and in nothing else.
fn only_times_differ(new: &Value, old: &Value) -> bool {
    let (Some(new), Some(old)) = (new.as_object(), old.as_object()) else { return false };
    let same = |key: &str| new.get(key) == old.get(key);
    if !new.keys().chain(old.keys()).all(|key| key == "metadata" || same(key)) {
        return false;
    }
    let (Some(new), Some(old)) = (new.get("metadata"), old.get("metadata")) else { return false };
    let (Some(new), Some(old)) = (new.as_object(), old.as_object()) else { return false };
    let ignored = |key: &str| matches!(key, "managedFields" | "resourceVersion");
    if !new.keys().chain(old.keys()).all(|key| ignored(key) || new.get(key) == old.get(key)) {
        return false;
    }
    if new.get("managedFields") == old.get("managedFields") {
        return false;
    }
    let entries = |metadata: &serde_json::Map<String, Value>| -> Vec<Value> {
        let list = metadata.get("managedFields").and_then(Value::as_array);
        list.into_iter()
            .flatten()
            .map(|entry| {
                let mut entry = entry.clone();
                if let Some(fields) = entry.as_object_mut() {
                    fields.remove("time");
                }
                entry
            })
            .collect()
    };
    entries(new) == entries(old)
}
