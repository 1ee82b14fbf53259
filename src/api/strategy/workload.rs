//! Workloads: Deployment, ReplicaSet, ReplicationController, DaemonSet, StatefulSet. They share a selector, a pod template and a
//! count.

use std::collections::HashSet;

use coracle_apimachinery::field::{ErrorList, FieldError};
use coracle_apimachinery::names;
use coracle_apimachinery::selector::Selector;
use coracle_apimachinery::turns::ALLOW_OVERLAP;
use serde_json::{Map, Value, json};

use super::field::Field;
use super::gated;
use super::selector::label_selector;
use super::{Context, Strategy, pod, volume, warnings};

const IMMUTABLE: &str = "field is immutable";

/// The strategy of a workload with this check of its spec. `replicas` are the counts of its status that add up.
macro_rules! workload {
    ($check:expr, $status:expr) => {
        Strategy {
            gated: &[gated::TEMPLATE],
            prepare_create: |_, new| new["status"] = json!({}),
            validate_create: |_, new| $check(&Field::new(&new["spec"], "spec")),
            validate_update: |context, new, old| {
                if !context.subresource.is_empty() {
                    return status(new, $status);
                }
                let mut errors = $check(&Field::new(&new["spec"], "spec"));
                errors.extend(same_selector(new, old).filter(|_| crate::built_in::Component::of(old).is_none()));
                errors
            },
            stricter: stricter_template,
            warnings: warnings::pod::workload,
            generation: true,
            ..Strategy::DEFAULT
        }
    };
}

/// Deployments.
pub static DEPLOYMENT: Strategy = Strategy {
    counted_metadata: Some("annotations"),
    stricter: stricter_deployment,
    prepare_update: |context, new, old| {
        // Even if the stored template has them: a new ReplicaSet would lose them, and so never match.
        gated::TEMPLATE.drop_unused(new, None);
        if context.subresource == "status" {
            new["metadata"]["labels"] = old["metadata"]["labels"].clone();
        }
    },
    ..workload!(deployment, &["updatedReplicas", "readyReplicas", "availableReplicas"])
};
/// ReplicaSets.
pub static REPLICA_SET: Strategy =
    workload!(replica_set, &["fullyLabeledReplicas", "readyReplicas", "availableReplicas"]);
/// DaemonSets.
pub static DAEMON_SET: Strategy = Strategy {
    warnings: warnings::pod::daemon_set,
    prepare_create: |_, new| {
        new["status"] = json!({});
        // The number that DaemonSets had before all kinds counted generations.
        new["metadata"]["annotations"][TEMPLATE_GENERATION] = json!("1");
    },
    prepare_update: count_template,
    validate_update: |context, new, old| match context.subresource {
        "" => same_selector(new, old).into_iter().chain(daemon_set(&Field::new(&new["spec"], "spec"))).collect(),
        _ => status(new, &[]),
    },
    ..workload!(daemon_set, &[])
};
/// ReplicationControllers.
pub static REPLICATION_CONTROLLER: Strategy = Strategy {
    gated: &[gated::TEMPLATE],
    stricter: stricter_template,
    warnings: warnings::pod::workload,
    prepare_create: |_, new| new["status"] = json!({"replicas": 0}),
    validate_create: |_, new| replication_controller(&Field::new(&new["spec"], "spec")),
    validate_update: |context, new, _| match context.subresource {
        "" => replication_controller(&Field::new(&new["spec"], "spec")),
        _ => status(new, &["fullyLabeledReplicas", "readyReplicas", "availableReplicas"]),
    },
    generation: true,
    ..Strategy::DEFAULT
};
/// StatefulSets.
pub static STATEFUL_SET: Strategy = Strategy {
    gated: &[gated::TEMPLATE],
    stricter: stricter_template,
    warnings: warnings::pod::stateful_set,
    prepare_create: |_, new| new["status"] = json!({}),
    validate_create: |_, new| stateful_set(&Field::new(&new["spec"], "spec"), None),
    validate_update: stateful_set_update,
    generation: true,
    names: super::NameRule::Label,
    ..Strategy::DEFAULT
};

/// The annotation in which a DaemonSet counts changes of its template.
pub const TEMPLATE_GENERATION: &str = "deprecated.daemonset.template.generation";

/// The [stricter](crate::stricter) rules for `spec.template`.
pub(crate) fn stricter_template(subresource: &str, new: &Value, _: Option<&Value>) -> ErrorList {
    if subresource.is_empty() { pod::stricter_spec(new, "spec.template.spec") } else { ErrorList::new() }
}

fn stricter_deployment(subresource: &str, new: &Value, old: Option<&Value>) -> ErrorList {
    let mut errors = stricter_template(subresource, new, old);
    let root = Field::new(new, "");
    for path in ["metadata.annotations", "spec.template.metadata.annotations"] {
        let annotations = root.get(path);
        let value = annotations.key(ALLOW_OVERLAP);
        if value.value.is_string() && !["true", "false"].contains(&value.text()) {
            errors.push(value.not_supported(&["true", "false"]));
        }
    }
    errors
}

/// The annotation of a DaemonSet counts changes of its template, whatever the client makes of it.
fn count_template(context: &Context<'_>, new: &mut Value, old: &Value) {
    if !context.subresource.is_empty() {
        return;
    }
    let before = old["metadata"]["annotations"][TEMPLATE_GENERATION].as_str().and_then(|text| text.parse::<i64>().ok());
    let changed = new["spec"]["template"] != old["spec"]["template"];
    let count = before.unwrap_or(1) + i64::from(changed);
    new["metadata"]["annotations"][TEMPLATE_GENERATION] = json!(count.to_string());
}

/// The counts of a status are never negative, and none of `parts` is more than all replicas.
fn status(new: &Value, parts: &[&str]) -> ErrorList {
    let mut errors = ErrorList::new();
    let status = Field::new(&new["status"], "status");
    status.entries().for_each(|(key, _)| status.get(key).check_not_negative(&mut errors));
    let count = |key: &str| status.get(key).int().unwrap_or(0);
    for part in parts.iter().filter(|part| count(part) > count("replicas")) {
        errors.push(status.get(part).invalid("cannot be greater than status.replicas"));
    }
    if parts.contains(&"readyReplicas") && count("availableReplicas") > count("readyReplicas") {
        errors.push(status.get("availableReplicas").invalid("cannot be greater than readyReplicas"));
    }
    errors
}

fn same_selector(new: &Value, old: &Value) -> Option<FieldError> {
    let selector = &new["spec"]["selector"];
    (*selector != old["spec"]["selector"]).then(|| FieldError::invalid("spec.selector", selector.clone(), IMMUTABLE))
}

/// Selector and template, and that the one finds the other's pods.
fn selector_and_template(spec: &Field, kind: &str) -> ErrorList {
    let mut errors = ErrorList::new();
    let selector = spec.get("selector");
    if selector.is_set() {
        errors.extend(label_selector(&selector));
        errors.extend(empty_selector(&selector, kind));
    } else {
        errors.push(selector.required(""));
    }
    match finds(&selector, &spec.get("template")) {
        Some(found) => {
            template(spec, found, if kind == "deployment" { "ReplicaSet" } else { "StatefulSet" }, &mut errors)
        }
        None if kind == "deployment" => errors.push(selector.invalid("invalid label selector")),
        None => {
            errors.push(selector.invalid(""));
            runs_forever(&spec.get("template"), "StatefulSet", &mut errors);
        }
    }
    errors
}

fn empty_selector(selector: &Field, kind: &str) -> Option<FieldError> {
    let is_empty = selector.get("matchLabels").is_empty() && selector.get("matchExpressions").is_empty();
    (selector.is_set() && is_empty).then(|| selector.invalid(format!("empty selector is invalid for {kind}")))
}

fn template(spec: &Field, found: bool, unsupported: &str, errors: &mut ErrorList) {
    let template = spec.get("template");
    if !template.is_set() {
        errors.push(template.required(""));
        return;
    }
    errors.extend(mismatch(&template, found));
    errors.extend(pod::template(&template));
    runs_forever(&template, unsupported, errors);
}

/// Refuses a template whose pods would end.
fn runs_forever(template: &Field, unsupported: &str, errors: &mut ErrorList) {
    let (policy, deadline) = (template.get("spec.restartPolicy"), template.get("spec.activeDeadlineSeconds"));
    if policy.text() != "Always" {
        errors.push(policy.not_supported(&["Always"]));
    }
    if deadline.is_set() {
        errors.push(deadline.forbidden(format!("activeDeadlineSeconds in {unsupported} is not Supported")));
    }
}

/// Whether the selector finds pods of the template; a missing one finds none. `None` when it is wrong itself.
pub(crate) fn finds(selector: &Field, template: &Field) -> Option<bool> {
    if !label_selector(selector).is_empty() {
        return None;
    }
    let none = Map::new();
    let labels = template.get("metadata.labels").value.as_object().unwrap_or(&none);
    Some(selector.is_set() && Selector::from_json(selector.value)?.matches(labels))
}

/// Refuses a template whose pods the selector does not find.
pub(crate) fn mismatch(template: &Field, found: bool) -> Option<FieldError> {
    (!found).then(|| template.get("metadata.labels").invalid("`selector` does not match template `labels`"))
}

fn deployment(spec: &Field) -> ErrorList {
    let mut errors = ErrorList::new();
    spec.get("replicas").check_not_negative(&mut errors);
    errors.extend(selector_and_template(spec, "deployment"));
    deployment_strategy(&spec.get("strategy"), &mut errors);
    let (ready, deadline) = (spec.get("minReadySeconds"), spec.get("progressDeadlineSeconds"));
    ready.check_not_negative(&mut errors);
    spec.get("revisionHistoryLimit").check_not_negative(&mut errors);
    deadline.check_not_negative(&mut errors);
    if deadline.int().is_some_and(|seconds| seconds <= ready.int().unwrap_or(0)) {
        errors.push(deadline.invalid("must be greater than minReadySeconds"));
    }
    errors
}

fn deployment_strategy(strategy: &Field, errors: &mut ErrorList) {
    let rolling = strategy.get("rollingUpdate");
    match strategy.get("type").text() {
        "Recreate" if rolling.is_set() => {
            errors.push(rolling.forbidden("may not be specified when strategy `type` is 'Recreate'"));
        }
        "Recreate" => {}
        "RollingUpdate" if !rolling.is_set() => {
            errors.push(rolling.required("this should be defaulted and never be nil"));
        }
        "RollingUpdate" => {
            let (unavailable, surge) = (rolling.get("maxUnavailable"), rolling.get("maxSurge"));
            count_or_percent(&unavailable, errors);
            count_or_percent(&surge, errors);
            if amount(&unavailable) == 0 && amount(&surge) == 0 {
                errors.push(unavailable.invalid("may not be 0 when `maxSurge` is 0"));
            }
            at_most_all(&unavailable, errors);
        }
        _ => {
            let supported = ["Recreate", "RollingUpdate"];
            errors.push(FieldError::not_supported(strategy.to_string(), strategy.value.clone(), &supported));
        }
    }
}

/// `25%` as 25.
fn percent(value: &Field) -> Option<i64> {
    let digits = value.text().strip_suffix('%').filter(|text| text.bytes().all(|b| b.is_ascii_digit()))?;
    (!digits.is_empty()).then(|| digits.parse().unwrap_or(i64::MAX))
}

fn amount(value: &Field) -> i64 {
    percent(value).or(value.int()).unwrap_or(0)
}

/// A count that is not negative, or a percentage.
pub fn count_or_percent(value: &Field, errors: &mut ErrorList) {
    value.check_not_negative(errors);
    if value.value.is_string() && percent(value).is_none() {
        let why = "a valid percent string must be a numeric string followed by an ending '%' (e.g. '1%',  or '93%', regex used for validation is '[0-9]+%')";
        errors.push(value.invalid(why));
    }
}

/// A percentage that is no more than the whole.
pub fn at_most_all(value: &Field, errors: &mut ErrorList) {
    if percent(value).is_some_and(|percent| percent > 100) {
        errors.push(value.invalid("must not be greater than 100%"));
    }
}

fn replica_set(spec: &Field) -> ErrorList {
    let mut errors = ErrorList::new();
    spec.get("replicas").check_not_negative(&mut errors);
    spec.get("minReadySeconds").check_not_negative(&mut errors);
    errors.extend(selector_and_template(spec, "deployment"));
    errors
}

fn replication_controller(spec: &Field) -> ErrorList {
    let mut errors = ErrorList::new();
    let selector = spec.get("selector");
    if selector.is_empty() {
        errors.push(selector.required(""));
    }
    let labels = spec.get("template.metadata.labels");
    let found = selector.entries().all(|(key, wanted)| labels.key(key).value == wanted.value);
    template(spec, found, "ReplicationController", &mut errors);
    ["replicas", "minReadySeconds"].iter().for_each(|key| spec.get(key).check_not_negative(&mut errors));
    errors
}

fn daemon_set(spec: &Field) -> ErrorList {
    let selector = spec.get("selector");
    let mut errors = label_selector(&selector);
    let found = finds(&selector, &spec.get("template"));
    errors.extend(found.and_then(|found| mismatch(&spec.get("template"), found)));
    errors.extend(empty_selector(&selector, "daemonset"));
    template(spec, true, "DaemonSet", &mut errors);
    spec.get("minReadySeconds").check_not_negative(&mut errors);
    let strategy = spec.get("updateStrategy");
    let rolling = strategy.get("rollingUpdate");
    match strategy.get("type").text() {
        "OnDelete" => {}
        "RollingUpdate" if !rolling.is_set() => errors.push(rolling.required("")),
        "RollingUpdate" => {
            let (unavailable, surge) = (rolling.get("maxUnavailable"), rolling.get("maxSurge"));
            [&unavailable, &surge].iter().for_each(|count| count_or_percent(count, &mut errors));
            [&unavailable, &surge].iter().for_each(|count| at_most_all(count, &mut errors));
            match (amount(&unavailable) != 0, amount(&surge) != 0) {
                (true, true) => errors.push(surge.invalid("may not be set when maxUnavailable is non-zero")),
                (false, false) => errors.push(unavailable.required("cannot be 0 when maxSurge is 0")),
                _ => {}
            }
        }
        _ => {
            let supported = ["RollingUpdate", "OnDelete"];
            errors.push(FieldError::not_supported(strategy.to_string(), strategy.value.clone(), &supported));
        }
    }
    spec.get("revisionHistoryLimit").check_not_negative(&mut errors);
    errors
}

/// `old`: the spec it had; what was let through once may stay.
fn stateful_set(spec: &Field, old: Option<&Field>) -> ErrorList {
    let mut errors = ErrorList::new();
    let (management, strategy) = (spec.get("podManagementPolicy"), spec.get("updateStrategy"));
    match management.text() {
        "" => errors.push(management.required("")),
        "OrderedReady" | "Parallel" => {}
        _ => errors.push(management.invalid("must be 'OrderedReady' or 'Parallel'")),
    }
    let rolling = strategy.get("rollingUpdate");
    match strategy.get("type").text() {
        "" => errors.push(strategy.required("")),
        "OnDelete" if rolling.is_set() => {
            errors.push(rolling.invalid("only allowed for updateStrategy 'RollingUpdate'"));
        }
        "OnDelete" => {}
        "RollingUpdate" => {
            let unavailable = rolling.get("maxUnavailable");
            rolling.get("partition").check_not_negative(&mut errors);
            count_or_percent(&unavailable, &mut errors);
            if unavailable.is_set() && amount(&unavailable) == 0 {
                errors.push(unavailable.invalid("cannot be 0"));
            }
            at_most_all(&unavailable, &mut errors);
        }
        _ => errors.push(strategy.invalid("must be 'RollingUpdate' or 'OnDelete'")),
    }
    let retention = spec.get("persistentVolumeClaimRetentionPolicy");
    for when in ["whenDeleted", "whenScaled"] {
        retention.get(when).check_one_of(&mut errors, &["Retain", "Delete"]);
    }
    let claims = spec.get("volumeClaimTemplates");
    if old.is_none() {
        errors.extend(claims.items().flat_map(|claim| volume::claim(&claim.get("spec"))));
        spec.get("serviceName").check_set(&mut errors, names::dns1123_label);
    }
    ["replicas", "minReadySeconds", "ordinals.start"]
        .iter()
        .for_each(|key| spec.get(key).check_not_negative(&mut errors));
    let of_template =
        |spec: &Field| selector_and_template(&spec.with(&with_claims(spec.value, claims.list())), "statefulset");
    let mut found = of_template(spec);
    // Earlier versions of Kubernetes did not validate the template, and a set that they have stored can still be updated.
    if let Some(stored) = old.filter(|_| !found.is_empty()).map(of_template) {
        found.retain(|error| !stored.contains(error));
    }
    errors.extend(found);
    errors
}

/// The spec whose template has a volume for each claim; hostname and subdomain are the controller's to set.
fn with_claims(spec: &Value, claims: &[Value]) -> Value {
    let mut spec = spec.clone();
    let Some(pod) = spec.pointer_mut("/template/spec").and_then(Value::as_object_mut) else { return spec };
    pod.remove("hostname");
    pod.remove("subdomain");
    let mut seen = HashSet::new();
    let names: Vec<&Value> =
        claims.iter().map(|claim| &claim["metadata"]["name"]).filter(|name| seen.insert(*name)).collect();
    if let (false, Value::Array(volumes)) = (names.is_empty(), pod.entry("volumes").or_insert_with(|| json!([]))) {
        volumes.retain(|volume| !seen.contains(&volume["name"]));
        volumes
            .splice(..0, names.iter().map(|name| json!({"name": name, "persistentVolumeClaim": {"claimName": name}})));
    }
    spec
}

fn stateful_set_update(context: &Context<'_>, new: &Value, old: &Value) -> ErrorList {
    if !context.subresource.is_empty() {
        return status(new, &["readyReplicas", "currentReplicas", "updatedReplicas", "availableReplicas"]);
    }
    let before = Field::new(&old["spec"], "spec");
    let mut errors = stateful_set(&Field::new(&new["spec"], "spec"), Some(&before));
    errors.extend(stateful_set_changes(new, old));
    errors
}

/// The refusals of changes to what identifies the pods of a StatefulSet and their claims.
fn stateful_set_changes(new: &Value, old: &Value) -> ErrorList {
    let comparable = |set: &Value, key: &str| {
        let mut value = set["spec"][key].clone();
        // They say nothing, and a stored template of a claim may have only one of them.
        for claim in value.as_array_mut().into_iter().flatten().filter_map(Value::as_object_mut) {
            claim.retain(|key, _| key != "apiVersion" && key != "kind");
        }
        value
    };
    let spec = Field::new(&new["spec"], "spec");
    let fixed = ["selector", "volumeClaimTemplates", "serviceName", "podManagementPolicy"].into_iter();
    fixed
        .filter(|key| comparable(new, key) != comparable(old, key))
        .map(|key| spec.get(key).invalid(IMMUTABLE))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(more: Value) -> Value {
        let pod = json!({"terminationGracePeriodSeconds": 30, "restartPolicy": "Always", "dnsPolicy": "ClusterFirst",
            "containers": [{"name": "c", "image": "i", "imagePullPolicy": "Always", "terminationMessagePolicy": "File",
                "resources": {"limits": {"cpu": "1"}}}]});
        let mut spec = json!({"replicas": 1, "selector": {"matchLabels": {"app": "a"}},
            "template": {"metadata": {"labels": {"app": "a"}}, "spec": pod},
            "strategy": {"type": "Recreate"}, "podManagementPolicy": "OrderedReady", "updateStrategy": {"type": "OnDelete"}});
        spec.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        spec
    }

    fn texts(check: impl Fn(&Field) -> ErrorList, more: Value) -> Vec<String> {
        check(&Field::new(&spec(more), "spec")).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn the_selector_finds_the_templates_pods() {
        assert!(texts(deployment, json!({})).is_empty());
        assert_eq!(
            texts(deployment, json!({"selector": {"matchLabels": {"app": "b"}}})),
            [
                "spec.template.metadata.labels: Invalid value: {\"app\":\"a\"}: `selector` does not match template `labels`"
            ]
        );
        assert!(texts(deployment, json!({"selector": {}}))[0].ends_with("empty selector is invalid for deployment"));
    }

    #[test]
    fn an_update_makes_progress() {
        let rolling = |unavailable: Value, surge: Value| json!({"strategy": {"type": "RollingUpdate", "rollingUpdate": {"maxUnavailable": unavailable, "maxSurge": surge}}});
        assert!(texts(deployment, rolling(json!("25%"), json!(0))).is_empty());
        assert!(texts(deployment, rolling(json!(0), json!("0%")))[0].ends_with("may not be 0 when `maxSurge` is 0"));
        assert!(texts(deployment, rolling(json!("101%"), json!(0)))[0].ends_with("must not be greater than 100%"));
    }

    #[test]
    fn a_stateful_set_mounts_its_claims() {
        let mut set = spec(json!({"volumeClaimTemplates": [{"metadata": {"name": "data"},
            "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}}]}));
        set["template"]["spec"]["containers"][0]["volumeMounts"] = json!([{"name": "data", "mountPath": "/data"}]);
        let errors = stateful_set(&Field::new(&set, "spec"), None);
        assert!(errors.is_empty(), "{errors:?}");
    }

    #[test]
    fn each_fixed_field_of_a_stateful_set_is_named() {
        let old = json!({"spec": spec(json!({"serviceName": "a", "volumeClaimTemplates": [{"kind": "PersistentVolumeClaim"}]}))});
        let new = json!({"spec": spec(json!({"serviceName": "b", "volumeClaimTemplates": [{}], "replicas": 2}))});
        let errors: Vec<String> = stateful_set_changes(&new, &old).iter().map(ToString::to_string).collect();
        assert_eq!(errors, [r#"spec.serviceName: Invalid value: "b": field is immutable"#]);
    }
}
