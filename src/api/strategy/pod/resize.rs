//! The subresource `resize`: only cpu and memory change, and the quality of service class stays (KEP-1287, KEP-5419).

use coracle_apimachinery::field::{ErrorList, FieldError};
use coracle_apimachinery::json::text_at;
use coracle_apimachinery::qos::QosClass;
use serde_json::Value;

use super::{is_mirror, qos_class, whole};
use crate::field::Field;
use crate::value::{list, object_mut};

const LISTS: [&str; 2] = ["requests", "limits"];
const ONLY_COMPUTE: &str = "only cpu and memory resources are mutable";

pub(super) fn validate(new: &Value, old: &Value) -> ErrorList {
    if is_mirror(old) {
        return ErrorList::from([FieldError::forbidden("", "static pods cannot be resized")]);
    }
    let mut errors = whole(new);
    let class = QosClass::parse(text_at(old, "/status/qosClass")).unwrap_or_else(|| qos_class(&old["spec"]));
    if class != qos_class(&new["spec"]) {
        let why = "Pod QOS Class may not change as a result of resizing";
        errors.push(FieldError::invalid("spec", text_at(new, "/status/qosClass"), why));
    }
    // What may change is set back in this copy, which must then equal the old spec.
    let (mut rest, old) = (new["spec"].clone(), &old["spec"]);
    if has_amounts(old) || has_amounts(&rest) {
        pod_level(&mut rest, old, &mut errors);
    }
    let moved = ordering(&rest, old);
    if !moved.is_empty() {
        return ErrorList::from([errors, moved]);
    }
    removals(&rest, old, &mut errors);
    for (container, old) in containers_mut(&mut rest, "containers").zip(list(old, "/containers")) {
        keep_compute(container, old);
        errors.extend((*container != *old).then(|| FieldError::forbidden("spec", ONLY_COMPUTE)));
    }
    let init = containers_mut(&mut rest, "initContainers").zip(list(old, "/initContainers"));
    for (index, (container, old)) in init.enumerate() {
        init_container(container, old, index, &mut errors);
    }
    if errors.is_empty() && rest != *old {
        errors.push(FieldError::forbidden("spec", ONLY_COMPUTE));
    }
    errors
}

fn has_amounts(holder: &Value) -> bool {
    LISTS.iter().any(|list| !Field::new(&holder["resources"][list], "").is_empty())
}

fn containers_mut<'v>(spec: &'v mut Value, key: &str) -> std::slice::IterMut<'v, Value> {
    spec.get_mut(key).and_then(Value::as_array_mut).map(|all| all.iter_mut()).unwrap_or_default()
}

fn pod_level(spec: &mut Value, old: &Value, errors: &mut ErrorList) {
    for list in shrunk(spec, old) {
        let why = format!("pod-level resource {list} cannot be removed");
        errors.push(FieldError::forbidden(format!("spec.resources.{list}"), why));
    }
    keep_compute(spec, old);
    if old["resources"].is_null()
        && Field::new(&spec["resources"], "").is_empty()
        && let Some(fields) = spec.as_object_mut()
    {
        fields.remove("resources");
    }
    if spec["resources"] != old["resources"] {
        errors.push(FieldError::forbidden("spec", format!("{ONLY_COMPUTE} at pod-level")));
    }
}

fn ordering(new: &Value, old: &Value) -> ErrorList {
    let mut errors = ErrorList::new();
    for key in ["containers", "initContainers"] {
        let pointer = format!("/{key}");
        let (has, had) = (list(new, &pointer), list(old, &pointer));
        if has.len() != had.len() {
            let why = format!("{key} may not be added or removed on resize");
            errors.push(FieldError::forbidden(format!("spec.{key}"), why));
            continue;
        }
        for index in (0..has.len()).filter(|index| has[*index]["name"] != had[*index]["name"]) {
            let why = format!("{key} may not be renamed or reordered on resize");
            errors.push(FieldError::forbidden(format!("spec.{key}[{index}].name"), why));
        }
    }
    errors
}

fn removals(new: &Value, old: &Value, errors: &mut ErrorList) {
    for key in ["initContainers", "containers"] {
        let pointer = format!("/{key}");
        for (index, (container, old)) in list(new, &pointer).iter().zip(list(old, &pointer)).enumerate() {
            for list in shrunk(container, old) {
                let why = format!("resource {list} cannot be removed");
                errors.push(FieldError::forbidden(format!("spec.{key}[{index}].resources.{list}"), why));
            }
        }
    }
}

fn init_container(container: &mut Value, old: &Value, index: usize, errors: &mut ErrorList) {
    if *container == *old {
        return;
    }
    let is_sidecar = old["restartPolicy"] == "Always";
    keep_compute(container, old);
    let mut refuse = |why: &str| errors.push(FieldError::forbidden(format!("spec.initContainers[{index}]"), why));
    if *container != *old {
        refuse("only cpu and memory resources for init or sidecar containers are mutable");
    }
    let restarts = list(container, "/resizePolicy").iter().any(|policy| policy["restartPolicy"] == "RestartContainer");
    if restarts && !is_sidecar {
        refuse("non-sidecar init containers with a resize policy of RestartContainer cannot be resized");
    }
}

/// The lists in the `resources` of a container or a spec that have lost an entry.
fn shrunk(new: &Value, old: &Value) -> Vec<&'static str> {
    let has_lost = |list: &&str| {
        let mut had = old["resources"][*list].as_object().into_iter().flatten();
        had.any(|(name, _)| new["resources"][*list].get(name).is_none())
    };
    LISTS.into_iter().filter(has_lost).collect()
}

/// Gives a container or a spec its old cpu and memory back.
fn keep_compute(holder: &mut Value, old: &Value) {
    for list in LISTS {
        let mut amounts = holder["resources"][list].as_object().cloned().unwrap_or_default();
        for name in ["cpu", "memory"] {
            match old["resources"][list].get(name) {
                Some(amount) => amounts.insert(name.to_owned(), amount.clone()),
                None => amounts.remove(name),
            };
        }
        let resources = object_mut(holder, "resources");
        if amounts.is_empty() {
            resources.remove(list);
        } else {
            resources.insert(list.to_owned(), Value::Object(amounts));
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::pod::tests::{container, pod, texts};

    fn cpu(amount: &str) -> Value {
        json!({"requests": {"cpu": amount}})
    }

    fn resized(new: Value, old: Value) -> String {
        texts(&validate(&pod(new), &pod(old)))
    }

    #[test]
    fn a_resize_changes_amounts_and_keeps_the_class_and_what_is_requested_at_all() {
        let with = |more: Value| json!({"containers": [container("c", more)]});
        let old = with(json!({"resources": cpu("1")}));
        assert_eq!(resized(with(json!({"resources": cpu("2")})), old.clone()), "");
        let other_image = with(json!({"resources": cpu("1"), "image": "other"}));
        assert_eq!(resized(other_image, old.clone()), format!("spec: Forbidden: {ONLY_COMPUTE}"));
        let faults = resized(with(json!({})), old);
        assert!(faults.contains("Pod QOS Class may not change"), "{faults}");
        assert!(
            faults.ends_with("spec.containers[0].resources.requests: Forbidden: resource requests cannot be removed")
        );
    }

    #[test]
    fn the_pods_own_cpu_and_memory_can_be_resized() {
        let own = |resources: Value| json!({"resources": resources});
        assert_eq!(resized(own(cpu("2")), own(cpu("1"))), "");
        let limited = json!({"requests": {"cpu": "1"}, "limits": {"memory": "1Gi"}});
        assert_eq!(
            resized(own(cpu("1")), own(limited)),
            "spec.resources.limits: Forbidden: pod-level resource limits cannot be removed"
        );
        let pages = json!({"requests": {"cpu": "1"}, "limits": {"hugepages-2Mi": "2Mi"}});
        assert!(resized(own(pages), own(cpu("1"))).ends_with("mutable at pod-level"));
        let without = json!({"containers": [container("c", own(cpu("1")))]});
        let mut with = without.clone();
        with["resources"] = cpu("2");
        assert_eq!(resized(with, without), "");
    }

    #[test]
    fn an_init_container_can_be_resized_unless_that_restarts_it() {
        let init = |amount: &str, policy: &str| {
            let policies = json!([{"resourceName": "cpu", "restartPolicy": policy}]);
            json!({"initContainers": [container("i", json!({"resources": cpu(amount), "resizePolicy": policies}))]})
        };
        let by = |policy: &str| resized(init("2", policy), init("1", policy));
        assert_eq!(by("NotRequired"), "");
        assert!(by("RestartContainer").starts_with("spec.initContainers[0]: Forbidden: non-sidecar init containers"));
    }
}
