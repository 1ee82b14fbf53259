//! Conversion between served versions and the storage version, for the few kinds that have more than one shape.
//! Everything else (custom resources without a webhook) only changes its `apiVersion`.

use crate::kinds::resources::Resource;
use coracle_strategy::internal;
use coracle_strategy::value::{each_mut, list, object_mut};
use coracle_strategy::workload::TEMPLATE_GENERATION;
use serde_json::{Map, Value, json};

/// Annotation that keeps what version 1 of the autoscaler cannot say.
const METRICS: &str = "autoscaling.alpha.kubernetes.io/metrics";
const CONDITIONS: &str = "autoscaling.alpha.kubernetes.io/conditions";
const CURRENT_METRICS: &str = "autoscaling.alpha.kubernetes.io/current-metrics";
const BEHAVIOR: &str = "autoscaling.alpha.kubernetes.io/behavior";

/// Each of them with the field of version 2 that it holds, and the struct of [`internal`] in which.
const ANNOTATED: [(&str, &str, &str, &str); 4] = [
    (METRICS, "spec", "metrics", "autoscalingv1.MetricSpec"),
    (BEHAVIOR, "spec", "behavior", "autoscaling.HorizontalPodAutoscalerBehavior"),
    (CURRENT_METRICS, "status", "currentMetrics", "autoscalingv1.MetricStatus"),
    (CONDITIONS, "status", "conditions", "autoscalingv1.HorizontalPodAutoscalerCondition"),
];

/// How a version that is not stored becomes the stored one, and back; `apiVersion` aside.
pub struct Conversion {
    /// Annotations that stand for fields of another version. Tables and partial metadata leave them out.
    pub annotations: &'static [&'static str],
    pub to_storage: fn(version: &str, object: &mut Value),
    pub from_storage: fn(version: &str, object: &mut Value),
}

/// All versions name their fields alike.
pub static NONE: Conversion = Conversion { annotations: &[], to_storage: |_, _| {}, from_storage: |_, _| {} };

/// DaemonSets, which had one more field in `extensions/v1beta1`.
pub static DAEMON_SET: Conversion = Conversion { annotations: &[TEMPLATE_GENERATION], ..NONE };

/// Events of `events.k8s.io`.
pub static EVENT: Conversion = Conversion {
    annotations: &[],
    to_storage: |_, object| rename(object, &EVENT_NAMES),
    from_storage: |_, object| rename(object, &EVENT_NAMES.map(|(new, old)| (old, new))),
};

/// HorizontalPodAutoscalers.
pub static AUTOSCALER: Conversion = Conversion {
    annotations: &[METRICS, CONDITIONS, CURRENT_METRICS, BEHAVIOR],
    to_storage: |version, object| {
        if version == "v1" {
            autoscaler_from_v1(object);
        }
    },
    from_storage: |version, object| {
        if version == "v1" {
            autoscaler_to_v1(object);
        }
    },
};

/// From a served version to the storage version, in place.
pub fn to_storage(resource: &Resource, version: &str, object: &mut Value) {
    (resource.conversion.to_storage)(version, object);
    object["apiVersion"] = Value::String(resource.storage_api_version());
}

/// From the storage version to a served version, in place.
pub fn from_storage(resource: &Resource, version: &str, object: &mut Value) {
    (resource.conversion.from_storage)(version, object);
    object["apiVersion"] = Value::String(resource.api_version(version));
}

/// An object's metadata alone.
pub fn partial_metadata(resource: &Resource, object: &Value, meta_version: &str) -> Value {
    let mut partial = json!({
        "kind": "PartialObjectMetadata",
        "apiVersion": format!("meta.k8s.io/{meta_version}"),
        "metadata": object.get("metadata").cloned().unwrap_or_else(|| json!({})),
    });
    for key in resource.conversion.annotations {
        take_annotation(&mut partial, key);
    }
    partial
}

/// The fields of `events.k8s.io/v1` and what core calls them.
const EVENT_NAMES: [(&str, &str); 7] = [
    ("regarding", "involvedObject"),
    ("note", "message"),
    ("reportingController", "reportingComponent"),
    ("deprecatedSource", "source"),
    ("deprecatedFirstTimestamp", "firstTimestamp"),
    ("deprecatedLastTimestamp", "lastTimestamp"),
    ("deprecatedCount", "count"),
];

fn rename(object: &mut Value, names: &[(&str, &str)]) {
    let Some(fields) = object.as_object_mut() else { return };
    for (from, to) in names {
        if let Some(value) = fields.remove(*from) {
            fields.insert((*to).to_owned(), value);
        }
    }
}

fn annotations(object: &mut Value) -> Option<&mut Map<String, Value>> {
    object.get_mut("metadata")?.get_mut("annotations")?.as_object_mut()
}

fn take_annotation(object: &mut Value, key: &str) -> Option<Value> {
    let annotations = annotations(object)?;
    let text = annotations.remove(key)?;
    let empty = annotations.is_empty();
    if empty && let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) {
        metadata.remove("annotations");
    }
    coracle_apimachinery::json::from_embedded(text.as_str()?).ok()
}

fn take(object: &mut Value, part: &str, field: &str) -> Option<Value> {
    object.get_mut(part)?.as_object_mut()?.remove(field).filter(|value| !value.is_null())
}

fn autoscaler_from_v1(object: &mut Value) {
    let cpu = |side: &str, share: Value| json!({"type": "Resource", "resource": {"name": "cpu", side: {"averageUtilization": share}}});
    if let Some(share) = take(object, "status", "currentCPUUtilizationPercentage") {
        object["status"]["currentMetrics"] = json!([cpu("current", share)]);
    }
    for (annotation, part, field, of) in ANNOTATED {
        let fits = |shown: &Value| if annotation == BEHAVIOR { shown.is_object() } else { shown.is_array() };
        if let Some(shown) = take_annotation(object, annotation).filter(fits) {
            object_mut(object, part).insert(field.to_owned(), internal::from_json(of, &shown));
        }
    }
    if let Some(share) = take(object, "spec", "targetCPUUtilizationPercentage") {
        object["spec"]["metrics"] =
            list(object, "/spec/metrics").iter().cloned().chain([cpu("target", share)]).collect();
    }
    for source in ["object", "pods", "resource", "containerResource", "external"] {
        each_mut(object, &format!("spec.metrics[].{source}.target"), &mut set_target_type);
    }
}

/// Version 1 has no type of a target: it follows from the amount that is set.
fn set_target_type(target: &mut Value) {
    let Some(target) = target.as_object_mut() else { return };
    // Version 1 writes an absent value as zero.
    target.retain(|key, amount| key != "value" || *amount != "0");
    let types = [("averageUtilization", "Utilization"), ("averageValue", "AverageValue")];
    let found = types.into_iter().find(|(key, _)| target.contains_key(*key));
    target.insert("type".to_owned(), found.map_or("Value", |(_, name)| name).into());
}

/// The `target` or `current` utilization of a metric of CPU, in percent.
fn cpu_share(metric: &Value, side: &str) -> Option<i64> {
    let is_cpu = metric["type"] == "Resource" && metric["resource"]["name"] == "cpu";
    metric["resource"][side]["averageUtilization"].as_i64().filter(|_| is_cpu)
}

fn autoscaler_to_v1(object: &mut Value) {
    for (annotation, part, field, of) in ANNOTATED {
        let Some(mut value) = take(object, part, field) else { continue };
        if let Value::Array(items) = &mut value {
            let side = if part == "spec" { "target" } else { "current" };
            if let Some(share) = items.iter().find_map(|metric| cpu_share(metric, side)) {
                object[part][format!("{side}CPUUtilizationPercentage")] = share.into();
            }
            items.retain(|metric| cpu_share(metric, "target").is_none());
            if items.is_empty() {
                continue;
            }
        }
        object_mut(&mut object["metadata"], "annotations")
            .insert(annotation.to_owned(), internal::to_json(of, &value).into());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::resources::RESOURCES;

    #[test]
    fn partial_metadata_leaves_out_annotations_that_stand_for_fields() {
        let sets = crate::kinds::rows::builtin("apps", "daemonsets").unwrap();
        let set = json!({"metadata": {"name": "a", "annotations": {TEMPLATE_GENERATION: "1"}}});
        assert_eq!(partial_metadata(sets, &set, "v1")["metadata"], json!({"name": "a"}));
    }

    #[test]
    fn versions_convert_there_and_back() {
        let find = |group: &str, kind: &str| RESOURCES.iter().find(|r| r.group == group && r.kind == kind).unwrap();
        let hpa = find("autoscaling", "HorizontalPodAutoscaler");
        let v1 = json!({ "apiVersion": "autoscaling/v1", "kind": "HorizontalPodAutoscaler", "metadata": {},
            "spec": { "maxReplicas": 3, "targetCPUUtilizationPercentage": 80 }, "status": {} });
        let mut object = v1.clone();
        to_storage(hpa, "v1", &mut object);
        assert_eq!(object["apiVersion"], "autoscaling/v2");
        assert_eq!(object["spec"]["metrics"][0]["resource"]["target"]["averageUtilization"], 80);
        from_storage(hpa, "v1", &mut object);
        assert_eq!(object, v1);
        let events = find("events.k8s.io", "Event");
        let mut event = json!({ "apiVersion": "events.k8s.io/v1", "regarding": { "name": "p" }, "note": "n" });
        to_storage(events, "v1", &mut event);
        assert_eq!(event, json!({ "apiVersion": "v1", "involvedObject": { "name": "p" }, "message": "n" }));
    }
}
