//! Fields that must not change once set, and kinds with few rules of their own.

use coracle_apimachinery::field::{ErrorList, FieldError};
use serde_json::{Value, json};

use super::field::Field;
use super::gated::Gated;
use super::selector::label_selector;
use super::workload::{at_most_all, count_or_percent};
use super::{Context, Strategy};

const IMMUTABLE: &str = "field is immutable";

/// How upstream words the refusal of a change.
#[derive(Clone, Copy)]
enum Refusal {
    /// `Invalid value: ...: field is immutable`.
    Immutable,
    /// The same by a declarative rule, which shows `null` for the value.
    Declared,
    /// `Forbidden: <text>`.
    Forbidden(&'static str),
}

/// A field that must not change: a path of keys, and how its change is refused.
pub struct Fixed(&'static [&'static str], Refusal);

pub const CONTROLLER_REVISION: &[Fixed] = &[Fixed(&["data"], Refusal::Immutable)];
pub const CSI_DRIVER: &[Fixed] = &[
    Fixed(&["spec", "attachRequired"], Refusal::Immutable),
    Fixed(&["spec", "volumeLifecycleModes"], Refusal::Immutable),
];
pub const CSI_CAPACITY: &[Fixed] =
    &[Fixed(&["nodeTopology"], Refusal::Immutable), Fixed(&["storageClassName"], Refusal::Immutable)];
pub const ENDPOINT_SLICE: &[Fixed] = &[Fixed(&["addressType"], Refusal::Declared)];
pub const INGRESS_CLASS: &[Fixed] = &[Fixed(&["spec", "controller"], Refusal::Immutable)];
pub const IP_ADDRESS: &[Fixed] = &[Fixed(&["spec", "parentRef"], Refusal::Declared)];
pub const PRIORITY_CLASS: &[Fixed] = &[
    Fixed(&["value"], Refusal::Forbidden("may not be changed in an update.")),
    Fixed(&["preemptionPolicy"], Refusal::Immutable),
];
pub const RESOURCE_SLICE: &[Fixed] = &[
    Fixed(&["spec", "pool", "name"], Refusal::Immutable),
    Fixed(&["spec", "driver"], Refusal::Immutable),
    Fixed(&["spec", "nodeName"], Refusal::Immutable),
];
pub const RUNTIME_CLASS: &[Fixed] = &[Fixed(&["handler"], Refusal::Declared)];
pub const STORAGE_CLASS: &[Fixed] = &[
    Fixed(&["provisioner"], Refusal::Declared),
    Fixed(&["parameters"], Refusal::Declared),
    Fixed(&["reclaimPolicy"], Refusal::Declared),
    Fixed(&["volumeBindingMode"], Refusal::Declared),
];
pub const ATTACHMENT: &[Fixed] = &[Fixed(&["spec"], Refusal::Declared)];
pub const ATTRIBUTES_CLASS: &[Fixed] = &[
    Fixed(&["driverName"], Refusal::Forbidden("updates to driverName are forbidden.")),
    Fixed(&["parameters"], Refusal::Forbidden("updates to parameters are forbidden.")),
];
/// Kinds whose whole spec stays.
pub const SPEC: &[Fixed] = &[Fixed(&["spec"], Refusal::Immutable)];

fn at<'a>(object: &'a Value, path: &[&str]) -> &'a Value {
    path.iter().fold(object, |value, key| &value[*key])
}

/// The refusals of changes of fixed fields; the default for every kind.
pub(crate) fn changes(context: &Context<'_>, new: &Value, old: &Value) -> ErrorList {
    let mut errors = ErrorList::new();
    let fixed = if context.subresource.is_empty() { context.fixed } else { &[] };
    for Fixed(path, refusal) in fixed {
        let now = at(new, path);
        if now != at(old, path) {
            errors.push(match refusal {
                Refusal::Immutable => FieldError::invalid(path.join("."), now.clone(), IMMUTABLE),
                Refusal::Declared => super::declarative::immutable(path.join(".")),
                Refusal::Forbidden(text) => FieldError::forbidden(path.join("."), *text),
            });
        }
    }
    errors
}

/// PodDisruptionBudgets.
pub static BUDGET: Strategy = Strategy {
    prepare_create: |_, new| {
        new["status"] = json!({"disruptionsAllowed": 0, "currentHealthy": 0, "desiredHealthy": 0, "expectedPods": 0});
    },
    validate_create: |_, new| budget(&Field::new(&new["spec"], "spec")),
    validate_update: |context, new, _| match context.subresource {
        "" => budget(&Field::new(&new["spec"], "spec")),
        _ => {
            let (mut errors, status) = (ErrorList::new(), Field::new(&new["status"], "status"));
            for key in ["disruptionsAllowed", "currentHealthy", "desiredHealthy", "expectedPods"] {
                status.get(key).check_not_negative(&mut errors);
            }
            errors
        }
    },
    names: super::NameRule::PathSegment,
    generation: true,
    unconditional_update: false,
    ..Strategy::DEFAULT
};

fn budget(spec: &Field) -> ErrorList {
    let mut errors = ErrorList::new();
    let bounds = [spec.get("minAvailable"), spec.get("maxUnavailable")];
    if bounds.iter().all(Field::is_set) {
        errors.push(spec.invalid("minAvailable and maxUnavailable cannot be both set"));
    }
    for bound in &bounds {
        count_or_percent(bound, &mut errors);
        at_most_all(bound, &mut errors);
    }
    errors.extend(label_selector(&spec.get("selector")));
    spec.get("unhealthyPodEvictionPolicy").check_one_of(&mut errors, &["AlwaysAllow", "IfHealthyBudget"]);
    errors
}

/// PriorityClasses.
pub static PRIORITY: Strategy = Strategy {
    validate_create: |_, new| priority(&Field::new(new, "")),
    // No update counts.
    prepare_create: |_, new| new["metadata"]["generation"] = json!(1),
    ..Strategy::DEFAULT
};

/// The largest that users may give; above are the classes of the system.
const PRIORITY_MAX: i64 = 1_000_000_000;
const SYSTEM_CLASSES: [(&str, i64); 2] =
    [("system-node-critical", 2_000_001_000), ("system-cluster-critical", 2_000_000_000)];

fn priority(class: &Field) -> ErrorList {
    let mut errors = ErrorList::new();
    let (name, value) = (class.get("metadata.name"), class.get("value"));
    let number = value.int().unwrap_or(0);
    if name.text().starts_with("system-") {
        let name_text = name.text();
        let why = match SYSTEM_CLASSES.iter().find(|(known, _)| *known == name_text) {
            None => Some(format!("{name_text} is not a known system priority class")),
            Some((_, wanted)) if *wanted != number => {
                Some(format!("value of {name_text} PriorityClass must be {wanted}"))
            }
            Some(_) if class.get("globalDefault").truth() => {
                Some(format!("globalDefault of {name_text} PriorityClass must be false"))
            }
            Some(_) => None,
        };
        let reserved = "priority class names with 'system-' prefix are reserved for system use only. error: ";
        errors.extend(why.map(|why| name.forbidden(format!("{reserved}{why}"))));
    } else if number > PRIORITY_MAX {
        errors.push(value.forbidden(format!("maximum allowed value of a user defined priority is {PRIORITY_MAX}")));
    }
    class.get("preemptionPolicy").check_required_one_of(&mut errors, &["PreemptLowerPriority", "Never"]);
    errors
}

/// Leases.
pub static LEASE: Strategy = Strategy {
    gated: &[Gated::new("spec", &["strategy", "preferredHolder"])],
    validate_create: |_, new| lease(&Field::new(&new["spec"], "spec")),
    validate_update: |_, new, _| lease(&Field::new(&new["spec"], "spec")),
    unconditional_update: false,
    create_on_update: true,
    ..Strategy::DEFAULT
};

fn lease(spec: &Field) -> ErrorList {
    let mut errors = ErrorList::new();
    let (duration, holder) = (spec.get("leaseDurationSeconds"), spec.get("preferredHolder"));
    if duration.int().is_some_and(|seconds| seconds <= 0) {
        errors.push(duration.invalid("must be greater than 0"));
    }
    spec.get("leaseTransitions").check_not_negative(&mut errors);
    if !holder.is_empty() && spec.get("strategy").is_empty() {
        errors.push(holder.forbidden("may only be specified if `strategy` is defined"));
    }
    errors
}

/// ControllerRevisions.
pub static REVISION: Strategy = Strategy {
    validate_create: |_, new| revision(&Field::new(new, "")),
    validate_update: |context, new, old| ErrorList::from([revision(&Field::new(new, "")), changes(context, new, old)]),
    ..Strategy::DEFAULT
};

fn revision(revision: &Field) -> ErrorList {
    let (mut errors, data) = (ErrorList::new(), revision.get("data"));
    revision.get("revision").check_not_negative(&mut errors);
    if !data.value.is_object() {
        errors.push(data.required(if data.is_set() {
            "data must be a valid JSON object"
        } else {
            "data is mandatory"
        }));
    }
    errors
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(errors: ErrorList) -> Vec<String> {
        errors.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn a_budget_has_one_bound() {
        let faults = |spec: Value| texts(budget(&Field::new(&spec, "spec")));
        assert!(faults(json!({"minAvailable": "50%", "selector": {}})).is_empty());
        assert_eq!(faults(json!({"minAvailable": 1, "maxUnavailable": "10x"})).len(), 2);
        assert_eq!(
            faults(json!({"maxUnavailable": "101%"})),
            ["spec.maxUnavailable: Invalid value: \"101%\": must not be greater than 100%"]
        );
    }

    #[test]
    fn the_systems_priorities_are_its_own() {
        let faults = |name: &str, value: i64| {
            texts(priority(&Field::new(
                &json!({"metadata": {"name": name}, "value": value, "preemptionPolicy": "Never"}),
                "",
            )))
        };
        assert!(faults("high", 1_000_000_000).is_empty() && faults("system-node-critical", 2_000_001_000).is_empty());
        assert!(faults("high", 1_000_000_001)[0].starts_with("value: Forbidden: maximum allowed value"));
        assert!(faults("system-x", 1)[0].ends_with("system-x is not a known system priority class"));
    }
}
