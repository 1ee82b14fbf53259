//! HorizontalPodAutoscalers.

use coracle_apimachinery::field::{ErrorList, FieldError};
use coracle_apimachinery::names;
use serde_json::{Value, json};

use super::Strategy;
use super::field::Field;
use super::resources::container_resource_name;

const WINDOW_MAX: i64 = 3600;
const PERIOD_MAX: i64 = 1800;
const TYPES: [&str; 5] = ["ContainerResource", "External", "Object", "Pods", "Resource"];
/// The field of each type of metric, in the order in which upstream checks them.
const SOURCES: [(&str, &str); 5] = [
    ("Object", "object"),
    ("External", "external"),
    ("Pods", "pods"),
    ("Resource", "resource"),
    ("ContainerResource", "containerResource"),
];

/// HorizontalPodAutoscalers.
pub static AUTOSCALER: Strategy = Strategy {
    prepare_create: |_, new| count_generation(new, None),
    prepare_update: |_, new, old| count_generation(new, Some(old)),
    validate_create: |_, new| autoscaler(&Field::new(&new["spec"], "spec"), None),
    validate_update: |context, new, old| match context.subresource {
        "" => autoscaler(&Field::new(&new["spec"], "spec"), Some(&old["spec"])),
        _ => {
            let status = Field::new(&new["status"], "status");
            let mut errors = ErrorList::new();
            status
                .each("conditions[].observedGeneration", &mut |generation| generation.check_not_negative(&mut errors));
            status.get("currentReplicas").check_not_negative(&mut errors);
            status.get("desiredReplicas").check_not_negative(&mut errors);
            errors
        }
    },
    stricter: |_, new, _| {
        let mut errors = ErrorList::new();
        let path = "spec.metrics[].containerResource.name";
        Field::new(new, "").each(path, &mut |name| name.check_set(&mut errors, container_resource_name));
        errors
    },
    ..Strategy::DEFAULT
};

/// An autoscaler that was stored before 1.37 has no generation.
fn count_generation(new: &mut Value, old: Option<&Value>) {
    if old.is_none_or(|old| old["spec"] != new["spec"]) {
        let before = old.and_then(|old| old["metadata"]["generation"].as_i64()).unwrap_or(0);
        new["metadata"]["generation"] = json!(before.saturating_add(1));
    }
}

/// `old`: the spec that it had; the version of its target may stay, whatever it is.
fn autoscaler(spec: &Field, old: Option<&Value>) -> ErrorList {
    let mut errors = ErrorList::new();
    let (min, max) = (spec.get("minReplicas"), spec.get("maxReplicas"));
    let most = max.int().unwrap_or(0);
    if min.int().is_some_and(|least| most < least) {
        errors.push(max.invalid("must be greater than or equal to `minReplicas`"));
    }
    let reference = spec.get("scaleTargetRef");
    target(&reference, &mut errors);
    let stays = old.is_some_and(|old| {
        ["apiVersion", "kind"].iter().all(|key| reference.get(key).value == &old["scaleTargetRef"][key])
    });
    if !stays {
        version(&reference, reference.get("kind").text() != "ReplicationController", &mut errors);
    }
    let metrics = spec.get("metrics");
    metrics.items().for_each(|one| metric(&one, &mut errors));
    // Only these can be measured without pods.
    if min.int() == Some(0) && !metrics.items().any(|one| matches!(one.get("type").text(), "Object" | "External")) {
        let why = "must specify at least one Object or External metric to support scaling to zero replicas";
        errors.push(metrics.forbidden(why));
    }
    for direction in ["behavior.scaleUp", "behavior.scaleDown"] {
        let rules = spec.get(direction);
        if rules.is_set() {
            scaling(&rules, &mut errors);
        }
    }
    if min.int().is_some_and(|least| least < 0) {
        errors.push(min.invalid("must be greater than or equal to 0"));
    }
    match most {
        0 => errors.push(max.required("")),
        ..0 => errors.push(max.invalid("must be greater than or equal to 1")),
        _ => {}
    }
    errors
}

/// A `CrossVersionObjectReference`.
fn target(reference: &Field, errors: &mut ErrorList) {
    reference.get("kind").check_required(errors, names::path_segment_name);
    reference.get("name").check_required(errors, names::path_segment_name);
}

fn version(reference: &Field, needs_group: bool, errors: &mut ErrorList) {
    let version = reference.get("apiVersion");
    let why = match version.text().split('/').collect::<Vec<_>>().as_slice() {
        [] | [_] | ["", _] if needs_group => "apiVersion must specify API group".to_owned(),
        [] | [_] | [_, _] => return,
        _ => format!("unexpected GroupVersion string: {}", version.text()),
    };
    errors.push(FieldError::invalid(version.to_string(), version.text(), why));
}

fn metric(metric: &Field, errors: &mut ErrorList) {
    let kind = metric.get("type");
    if kind.is_empty() {
        errors.push(kind.required("must specify a metric source type"));
    }
    if !TYPES.contains(&kind.text()) {
        errors.push(kind.not_supported(&TYPES));
    }
    let present: Vec<&str> = SOURCES.iter().map(|(_, name)| *name).filter(|name| metric.get(name).is_set()).collect();
    if let Some(first) = present.first() {
        metric_source(first, &metric.get(first), errors);
    }
    let expected = SOURCES.iter().find(|(name, _)| *name == kind.text()).map(|(_, name)| *name);
    match expected {
        Some(name) if !present.contains(&name) => {
            errors.push(metric.get(name).required("must populate information for the given metric source"));
        }
        Some(_) => {}
        None => errors.push(kind.not_supported(&TYPES)),
    }
    if present.len() != 1 {
        let others = present.into_iter().filter(|name| Some(*name) != expected);
        errors.extend(others.map(|name| metric.get(name).forbidden("must populate the given metric source only")));
    }
}

fn metric_source(kind: &str, source: &Field, errors: &mut ErrorList) {
    let target = source.get("target");
    let (value, average, share) = (target.get("value"), target.get("averageValue"), target.get("averageUtilization"));
    match kind {
        "object" => {
            self::target(&source.get("describedObject"), errors);
            version(&source.get("describedObject"), false, errors);
        }
        "resource" | "containerResource" => {
            let name = source.get("name");
            if name.is_empty() {
                errors.push(name.required("must specify a resource name"));
            }
            if kind == "containerResource" {
                let container = source.get("container");
                if container.is_empty() {
                    errors.push(container.required("must specify a container"));
                }
                container.check_set(errors, names::dns1123_label);
            }
        }
        _ => {}
    }
    if !kind.ends_with("esource") {
        let name = source.get("metric.name");
        if name.is_empty() {
            errors.push(name.required("must specify a metric name"));
        }
        name.check_set(errors, names::path_segment_name);
    }
    metric_target(&target, errors);
    let (first, second) = (value.is_set(), average.is_set());
    match kind {
        "object" if !first && !second => {
            errors.push(average.required("must set either a target value or averageValue"));
        }
        "external" if !first && !second => {
            errors.push(average.required("must set either a target value for metric or a per-pod target"));
        }
        "external" if first && second => {
            errors.push(value.forbidden("may not set both a target value for metric and a per-pod target"));
        }
        "pods" if !second => errors.push(average.required("must specify a positive target averageValue")),
        "resource" | "containerResource" => match (share.is_set(), second) {
            (false, false) => errors.push(share.required("must set either a target raw value or a target utilization")),
            (true, true) => {
                errors.push(average.forbidden("may not set both a target raw value and a target utilization"));
            }
            _ => {}
        },
        _ => {}
    }
}

fn metric_target(target: &Field, errors: &mut ErrorList) {
    let kind = target.get("type");
    if kind.is_empty() {
        errors.push(kind.required("must specify a metric target type"));
    }
    if !["Utilization", "Value", "AverageValue"].contains(&kind.text()) {
        errors.push(kind.invalid("must be either Utilization, Value, or AverageValue"));
    }
    for amount in [target.get("value"), target.get("averageValue")] {
        if amount.quantity().is_some_and(|amount| amount.nanos() <= 0) {
            errors.push(amount.invalid("must be positive"));
        }
    }
    let share = target.get("averageUtilization");
    if share.int().is_some_and(|share| share < 1) {
        errors.push(share.invalid("must be greater than 0"));
    }
}

fn scaling(rules: &Field, errors: &mut ErrorList) {
    let (window, policies) = (rules.get("stabilizationWindowSeconds"), rules.get("policies"));
    match window.int() {
        Some(..0) => errors.push(window.invalid("must be greater than or equal to zero")),
        Some(seconds) if seconds > WINDOW_MAX => {
            errors.push(window.invalid(format!("must be less than or equal to {WINDOW_MAX}")));
        }
        _ => {}
    }
    rules.get("selectPolicy").check_one_of(errors, &["Disabled", "Max", "Min"]);
    if policies.is_empty() {
        errors.push(policies.required("must specify at least one Policy"));
    }
    for policy in policies.items() {
        let (kind, period) = (policy.get("type"), policy.get("periodSeconds"));
        if !["Pods", "Percent"].contains(&kind.text()) {
            errors.push(kind.not_supported(&["Percent", "Pods"]));
        }
        for number in [policy.get("value"), period] {
            if number.int().unwrap_or(0) <= 0 {
                errors.push(number.invalid("must be greater than zero"));
            }
        }
        if period.int().is_some_and(|seconds| seconds > PERIOD_MAX) {
            errors.push(period.invalid(format!("must be less than or equal to {PERIOD_MAX}")));
        }
    }
    let tolerance = rules.get("tolerance");
    if tolerance.quantity().is_some_and(|amount| amount.nanos() < 0) {
        errors.push(tolerance.invalid("must be greater than or equal to 0"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(metric: Value) -> Vec<String> {
        let reference = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"});
        let spec = json!({"maxReplicas": 3, "scaleTargetRef": reference, "metrics": [metric]});
        autoscaler(&Field::new(&spec, "spec"), None).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn a_metric_says_what_it_measures_and_what_is_wanted() {
        let target = json!({"type": "Utilization", "averageUtilization": 80});
        assert!(texts(json!({"type": "Resource", "resource": {"name": "cpu", "target": target}})).is_empty());
        assert_eq!(
            texts(json!({"type": "Resource"})),
            ["spec.metrics[0].resource: Required value: must populate information for the given metric source"]
        );
        let both = json!({"type": "Pods", "pods": {"metric": {"name": "m"}, "target": {"type": "AverageValue", "averageValue": "1"}},
            "resource": {"name": "cpu", "target": target}});
        assert_eq!(texts(both), ["spec.metrics[0].resource: Forbidden: must populate the given metric source only"]);
    }

    #[test]
    fn only_a_metric_that_needs_no_pods_scales_to_zero() {
        let faults = |metrics: &Value| -> Vec<String> {
            let reference = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"});
            let spec = json!({"minReplicas": 0, "maxReplicas": 3, "scaleTargetRef": reference, "metrics": metrics});
            autoscaler(&Field::new(&spec, "spec"), None).into_iter().map(|error| error.field).collect()
        };
        let source = json!({"metric": {"name": "queue"}, "target": {"type": "Value", "value": "1"}});
        let external = json!([{"type": "External", "external": source}]);
        assert!(faults(&external).is_empty());
        assert_eq!(faults(&json!([])), ["spec.metrics"]);
    }

    #[test]
    fn changes_of_the_spec_count() {
        let counted = |most: i64, old: Option<&Value>| {
            let mut new = json!({"metadata": {}, "spec": {"maxReplicas": most}});
            count_generation(&mut new, old);
            new["metadata"]["generation"].as_i64()
        };
        let old = json!({"metadata": {"generation": 4}, "spec": {"maxReplicas": 1}});
        assert_eq!([counted(1, None), counted(1, Some(&old)), counted(2, Some(&old))], [Some(1), None, Some(5)]);
    }
}
