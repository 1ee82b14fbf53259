//! What of a pod may change, by which subresource.

use std::collections::{HashMap, HashSet};

use coracle_apimachinery::field::{ErrorList, FieldError};
use coracle_apimachinery::json::text_at;
use coracle_common::pod::limits::past_limit;
use serde_json::Value;

use super::profiles::APP_ARMOR;
use super::{MIRROR, is_mirror, resize, whole};
use crate::Context;
use crate::address::ip_faults;
use crate::field::Field;
use crate::internal;
use crate::node::tolerations;
use crate::value::{int, list};

const UPDATABLE: &str = "`spec.containers[*].image`,`spec.initContainers[*].image`,`spec.activeDeadlineSeconds`,`spec.tolerations` (only additions to existing tolerations),`spec.terminationGracePeriodSeconds` (allow it to be set to 1 if it was previously negative)";

pub(super) fn validate(context: &Context<'_>, new: &Value, old: &Value) -> ErrorList {
    match context.subresource {
        "ephemeralcontainers" => ephemeral(new, old),
        "resize" => resize::validate(new, old),
        "status" => status(new, old),
        "" => update(new, old),
        _ => ErrorList::new(),
    }
}

/// Annotations that never change: the mark of a mirror pod, and AppArmor profiles, which were admitted with the pod.
pub(super) fn fixed_annotations(new: &Value, old: &Value) -> ErrorList {
    let [new, old] = [new, old].map(|pod| Field::new(&pod["metadata"]["annotations"], "metadata.annotations"));
    let changed =
        old.entries().filter(|(key, was)| new.key(key).value != was.value).map(|one| (one, "remove or update"));
    let added = new.entries().filter(|(key, _)| !old.key(key).is_set()).map(|one| (one, "add"));
    let mut errors = ErrorList::new();
    for ((key, field), verb) in changed.chain(added) {
        if key == MIRROR {
            errors.push(field.forbidden(format!("may not {verb} mirror pod annotation")));
        } else if key.starts_with(APP_ARMOR.prefix) {
            errors.push(field.forbidden(format!("may not {verb} AppArmor annotations")));
        }
    }
    errors
}

/// While a pod is gated, its required node affinity may only become narrower (KEP-3838).
fn narrower_affinity(new: &Value, old: &Value) -> ErrorList {
    const TERMS: &str = "affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms";
    let (new, had) = (Field::new(new, "spec"), Field::new(old, "").get(TERMS).list());
    let terms = new.get(TERMS);
    if !had.is_empty() && had.len() != terms.list().len() {
        return ErrorList::from([
            terms.invalid("no additions/deletions to non-empty NodeSelectorTerms list are allowed")
        ]);
    }
    // An empty term matches no node: any addition would widen it.
    let is_narrower = |term: &Field, old: &Value| {
        term.is_empty() == term.with(old).is_empty()
            && ["/matchExpressions", "/matchFields"].iter().all(|key| list(term.value, key).starts_with(list(old, key)))
    };
    let wider = terms.items().zip(had).filter(|(term, old)| !is_narrower(term, old));
    wider.map(|(term, _)| term.invalid("only additions are allowed (no mutations or deletions)")).collect()
}

fn update(new: &Value, old: &Value) -> ErrorList {
    let mut errors = whole(new);
    // A pod that an earlier version accepted must still be able to lose its finalizers.
    if !errors.is_empty() && new["spec"] == old["spec"] && errors == whole(old) {
        errors.clear();
    }
    errors.extend(fixed_annotations(new, old));
    let (new, old) = (&new["spec"], &old["spec"]);
    for key in ["containers", "initContainers"] {
        let pointer = format!("/{key}");
        if list(new, &pointer).len() != list(old, &pointer).len() {
            errors.push(FieldError::forbidden(format!("spec.{key}"), "pod updates may not add or remove containers"));
            return errors;
        }
    }
    let (before, after) = (int(old, "/activeDeadlineSeconds"), int(new, "/activeDeadlineSeconds"));
    match (before, after) {
        (Some(_), None) => {
            let why = "must not update from a positive integer to nil value";
            errors.push(FieldError::invalid("spec.activeDeadlineSeconds", Value::Null, why));
        }
        (Some(before), Some(after)) if after > before => {
            let why = "must be less than or equal to previous value";
            errors.push(FieldError::invalid("spec.activeDeadlineSeconds", after, why));
            return errors;
        }
        _ => {}
    }
    let (had, has) = (list(old, "/tolerations"), list(new, "/tolerations"));
    let kept: HashSet<_> = has.iter().map(toleration).collect();
    if !had.iter().all(|one| kept.contains(&toleration(one))) {
        let why = "existing toleration can not be modified except its tolerationSeconds";
        errors.push(FieldError::forbidden("spec.tolerations", why));
    }
    errors.extend(tolerations(&Field::new(&new["tolerations"], "spec.tolerations")));
    let had: HashSet<&Value> = list(old, "/schedulingGates").iter().collect();
    for (i, gate) in list(new, "/schedulingGates").iter().enumerate().filter(|(_, gate)| !had.contains(gate)) {
        let why = format!("only deletion is allowed, but found new scheduling gate '{}'", text_at(gate, "/name"));
        errors.push(FieldError::forbidden(format!("spec.schedulingGates[{i}].name"), why));
    }
    let gated = !list(old, "/schedulingGates").is_empty();
    if gated && let Some(selector) = old["nodeSelector"].as_object() {
        let kept = selector.iter().all(|(key, value)| new["nodeSelector"].get(key) == Some(value));
        if !kept {
            let why = "only additions to spec.nodeSelector are allowed (no mutations or deletions)";
            errors.push(FieldError::invalid("spec.nodeSelector", new["nodeSelector"].clone(), why));
        }
    }
    if gated {
        errors.extend(narrower_affinity(new, old));
    }
    let rest = with_mutable_fields_of(new, old, gated);
    if rest != *old {
        let changes = internal::diff("core.PodSpec", old, &rest);
        let why = format!("pod updates may not change fields other than {UPDATABLE}\n{changes}");
        errors.push(FieldError::forbidden("spec", why));
    }
    errors
}

/// What distinguishes a toleration from others.
fn toleration(toleration: &Value) -> [&Value; 4] {
    ["key", "operator", "value", "effect"].map(|key| &toleration[key])
}

/// The new spec with everything that may change set back.
fn with_mutable_fields_of(new: &Value, old: &Value, gated: bool) -> Value {
    let mut munged = new.clone();
    let mut back = vec!["activeDeadlineSeconds", "tolerations", "schedulingGates"];
    if gated {
        back.push("nodeSelector");
        if ["podAffinity", "podAntiAffinity"].iter().all(|key| new["affinity"][key] == old["affinity"][key]) {
            back.push("affinity");
        }
    }
    if int(old, "/terminationGracePeriodSeconds").is_some_and(|seconds| seconds < 0)
        && int(new, "/terminationGracePeriodSeconds") == Some(1)
    {
        back.push("terminationGracePeriodSeconds");
    }
    if let Some(map) = munged.as_object_mut() {
        for key in back {
            match old.get(key) {
                Some(value) => map.insert(key.to_owned(), value.clone()),
                None => map.remove(key),
            };
        }
    }
    for key in ["containers", "initContainers"] {
        if let Some(Value::Array(containers)) = munged.get_mut(key) {
            for (container, old) in containers.iter_mut().zip(list(old, &format!("/{key}"))) {
                container["image"] = old["image"].clone();
            }
        }
    }
    munged
}

fn ephemeral(new: &Value, old: &Value) -> ErrorList {
    if is_mirror(old) {
        return ErrorList::from([FieldError::forbidden("", "static pods do not support ephemeral containers")]);
    }
    let mut errors = whole(new);
    let now: HashMap<&str, &Value> = list(new, "/spec/ephemeralContainers")
        .iter()
        .map(|container| (text_at(container, "/name"), container))
        .collect();
    for container in list(old, "/spec/ephemeralContainers") {
        let name = text_at(container, "/name");
        let why = match now.get(name) {
            None => format!("existing ephemeral containers {name:?} may not be removed\n"),
            Some(same) if *same != container => {
                format!(
                    "existing ephemeral containers {name:?} may not be changed\n{}",
                    internal::diff("core.EphemeralContainer", container, same)
                )
            }
            Some(_) => continue,
        };
        errors.push(FieldError::forbidden("spec.ephemeralContainers", why));
    }
    if now.len() > list(old, "/spec/ephemeralContainers").len() {
        let past = coracle_apimachinery::json::from_value(new).ok().and_then(|pod| past_limit(&pod));
        errors.extend(past.map(|why| FieldError::forbidden("spec.ephemeralContainers", why)));
    }
    errors
}

fn status(new: &Value, old: &Value) -> ErrorList {
    let mut errors = ErrorList::new();
    errors.extend(fixed_annotations(new, old));
    let root = Field::new(new, "");
    for condition in root.get("status.conditions").items() {
        let (kind, generation) = (condition.get("type"), condition.get("observedGeneration"));
        if generation.int().is_some_and(|generation| generation < 0) {
            errors.push(generation.invalid("must be a non-negative integer"));
        }
        let faults = coracle_apimachinery::names::qualified_name(kind.text()).into_iter();
        errors.extend(faults.map(|why| FieldError::invalid(format!("{condition}.Type"), kind.text(), why)));
    }
    let nominated = root.get("status.nominatedNodeName");
    if !nominated.is_empty() && *nominated.value != old["status"]["nominatedNodeName"] {
        nominated.check(&mut errors, coracle_apimachinery::names::dns1123_subdomain);
        if !text_at(old, "/spec/nodeName").is_empty() {
            errors.push(nominated.forbidden("may not be set on pods that are already bound to a node"));
        }
    }
    for list in ["status.podIPs[]", "status.hostIPs[]"] {
        root.each(list, &mut |entry| entry.with(&entry.value["ip"]).check(&mut errors, ip_faults));
    }
    errors
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn pod(cpu: &str, image: &str) -> Value {
        json!({"metadata": {}, "status": {"qosClass": "Burstable"}, "spec": {"terminationGracePeriodSeconds": 30, "restartPolicy": "Always",
            "dnsPolicy": "ClusterFirst", "containers": [{"name": "c", "image": image, "imagePullPolicy": "Always",
                "terminationMessagePolicy": "File", "resources": {"requests": {"cpu": cpu}}}]}})
    }

    fn texts(errors: ErrorList) -> Vec<String> {
        errors.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn an_update_changes_images_and_no_amounts() {
        assert!(update(&pod("1", "b"), &pod("1", "a")).is_empty());
        let refused = texts(update(&pod("2", "a"), &pod("1", "a")));
        assert!(refused[0].starts_with("spec: Forbidden: pod updates may not change fields other than"), "{refused:?}");
        assert!(refused[0].contains("-      \"cpu\": \"1\"") || refused[0].contains("\"cpu\": \"2\""), "{refused:?}");
    }
}
