//! What of a Job's spec may change.

use coracle_apimachinery::conditions;
use coracle_apimachinery::field::{ErrorList, FieldError};
use serde_json::Value;

use super::{IMMUTABLE, selected_spec};
use crate::field::Field;
use crate::internal;
use crate::value::{each_mut, int, truth};

pub(super) fn validate(new: &Value, old: &Value) -> ErrorList {
    let mut errors = ErrorList::new();
    let (spec, was) = (Field::new(&new["spec"], "spec"), &old["spec"]);
    selected_spec(&spec, &mut errors);
    let completions = spec.get("completions");
    if *completions.value != was["completions"] {
        if spec.get("completionMode").text() != "Indexed" {
            errors.push(completions.invalid(IMMUTABLE));
        } else if completions.is_set() && completions.value != spec.get("parallelism").value {
            errors.push(completions.invalid("can only be modified in tandem with spec.parallelism"));
        }
    }
    let changed = |key: &str| (*spec.get(key).value != was[key]).then(|| spec.get(key).invalid(IMMUTABLE));
    errors.extend(changed("selector"));
    errors.extend(template_change(&spec.get("template"), old));
    let fixed = ["completionMode", "podFailurePolicy", "backoffLimitPerIndex", "managedBy", "successPolicy"];
    errors.extend(fixed.into_iter().filter_map(changed));
    errors
}

/// A suspended Job may be directed to other nodes (KEP-2926) and change its resources, even if it has run before (KEP-5440).
fn template_change(template: &Field, job: &Value) -> Option<FieldError> {
    let (is, was) = (template.value, &job["spec"]["template"]);
    let (is_suspended, is_new) = (truth(job, "/spec/suspend"), job["status"]["startTime"].is_null());
    let has_stopped =
        (is_new || conditions::is_true_json(job, "Suspended")) && int(job, "/status/active").unwrap_or(0) == 0;
    if is == was {
        return None;
    }
    if is_suspended && has_stopped {
        let [is, was] = [is, was].map(|template| without_resources(without_directives(template))["spec"].take());
        return (is != was).then(|| internal::shown_as("core.PodSpec", template.get("spec").invalid(IMMUTABLE)));
    }
    Some(template.invalid(IMMUTABLE))
}

fn remove(value: &mut Value, path: &str, keys: &[&str]) {
    each_mut(value, path, &mut |part| {
        if let Some(fields) = part.as_object_mut() {
            fields.retain(|key, _| !keys.contains(&key.as_str()));
        }
    });
}

fn without_directives(template: &Value) -> Value {
    let mut template = template.clone();
    remove(&mut template, "metadata", &["labels", "annotations"]);
    remove(&mut template, "spec", &["nodeSelector", "tolerations", "schedulingGates"]);
    remove(&mut template, "spec.affinity", &["nodeAffinity"]);
    if Field::new(&template["spec"]["affinity"], "").is_empty() {
        remove(&mut template, "spec", &["affinity"]);
    }
    template
}

fn without_resources(mut template: Value) -> Value {
    for containers in ["spec.containers[]", "spec.initContainers[]"] {
        remove(&mut template, containers, &["resources"]);
    }
    template
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Which of three changes a Job accepts: of its nodes, its resources and its image.
    fn accepted(suspend: bool, status: &Value) -> [bool; 3] {
        let old = json!({"spec": {"containers": [{"name": "c", "image": "a"}]}});
        let job = json!({"spec": {"suspend": suspend, "template": old}, "status": status});
        [
            json!({"spec": {"containers": [{"name": "c", "image": "a"}], "nodeSelector": {"a": "b"}}}),
            json!({"spec": {"containers": [{"name": "c", "image": "a", "resources": {"limits": {"cpu": "1"}}}]}}),
            json!({"spec": {"containers": [{"name": "c", "image": "b"}]}}),
        ]
        .map(|new| template_change(&Field::new(&new, "spec.template"), &job).is_none())
    }

    #[test]
    fn a_suspended_job_without_pods_may_change_its_nodes_and_resources() {
        let (start, conditions) = ("2026-01-01T00:00:00Z", json!([{"type": "Suspended", "status": "True"}]));
        let stopped = json!({"startTime": start, "conditions": conditions});
        assert_eq!([accepted(true, &json!({})), accepted(true, &stopped)], [[true, true, false]; 2]);
        assert_eq!(accepted(false, &json!({})), [false; 3]);
        assert_eq!(accepted(true, &json!({"startTime": start})), [false; 3]);
        assert_eq!(accepted(true, &json!({"conditions": conditions, "active": 1})), [false; 3]);
    }
}
