//! Pods: what is computed at creation, what is valid, what may change.
//!
//! | file | what it holds |
//! | --- | --- |
//! | `spec` | a pod's spec |
//! | `container` | containers |
//! | `env` | variables and the references behind them |
//! | `mounts` | volumes in containers |
//! | `probe` | probes and life cycle hooks |
//! | `volume` | volumes |
//! | `security` | security contexts, user namespaces |
//! | `profiles` | annotations for seccomp and AppArmor |
//! | `os` | what only Linux or only Windows has |
//! | `affinity` | affinity and topology spread |
//! | `update` | what of a pod may change, by which subresource |
//! | `resize` | what the subresource `resize` may change |
//! | `status` | the stricter rules for its status |

mod affinity;
mod container;
mod env;
mod mounts;
mod os;
mod probe;
pub(crate) mod profiles;
mod resize;
mod security;
mod spec;
mod status;
#[cfg(test)]
mod tests;
mod update;
mod volume;

use coracle_apimachinery::field::{ErrorList, FieldError};
use coracle_apimachinery::json::text_at;
use coracle_apimachinery::qos::QosClass;
use coracle_apimachinery::resource::{PodResources, default_pod_level};
use serde_json::{Value, json};

use super::address::ambiguous_ip;
use super::field::Field;
use super::selector::{annotations, labels};
use super::value::{list, object_mut};
use super::{Context, Strategy, gated, warnings};

const MIRROR: &str = "kubernetes.io/config.mirror";
const DELETION_COST: &str = "controller.kubernetes.io/pod-deletion-cost";

/// Where a spec has containers.
const CONTAINERS: [&str; 3] = ["initContainers[]", "containers[]", "ephemeralContainers[]"];
/// Where a spec has terms of affinity to other pods.
pub(crate) const POD_TERMS: [&str; 4] = [
    "affinity.podAffinity.requiredDuringSchedulingIgnoredDuringExecution[]",
    "affinity.podAffinity.preferredDuringSchedulingIgnoredDuringExecution[].podAffinityTerm",
    "affinity.podAntiAffinity.requiredDuringSchedulingIgnoredDuringExecution[]",
    "affinity.podAntiAffinity.preferredDuringSchedulingIgnoredDuringExecution[].podAffinityTerm",
];

/// Pods.
pub static POD: Strategy = Strategy {
    gated: &[gated::pod_spec("spec"), gated::POD_STATUS],
    warnings: warnings::pod::pod,
    status_warnings: warnings::network::pod_status,
    prepare_create,
    prepare_update,
    validate_create: |_, new| create(new),
    validate_update: update::validate,
    stricter: |subresource, new, old| match subresource {
        "status" => status::rules(subresource, new, old),
        _ => stricter_spec(new, "spec"),
    },
    generation: true,
    ..Strategy::DEFAULT
};

/// PodTemplates.
pub static TEMPLATE: Strategy = Strategy {
    gated: &[gated::pod_spec("template.spec")],
    warnings: warnings::pod::pod_template,
    validate_create: |_, new| template(&Field::new(&new["template"], "template")),
    validate_update: |_, new, _| template(&Field::new(&new["template"], "template")),
    stricter: |_, new, _| stricter_spec(new, "template.spec"),
    generation: true,
    ..Strategy::DEFAULT
};

/// The quality of service class of a pod's spec.
fn qos_class(spec: &Value) -> QosClass {
    QosClass::of(&spec.as_object().map(PodResources::from_json_spec).unwrap_or_default())
}

fn is_mirror(pod: &Value) -> bool {
    pod["metadata"]["annotations"].get(MIRROR).is_some()
}

/// The pod's own resources get their defaults only here, after admission has given the containers theirs.
fn default_resources(pod: &mut Value) {
    if let Some(spec) = pod.get_mut("spec").and_then(Value::as_object_mut) {
        default_pod_level(spec);
    }
}

/// Keeps the fields of a part that a client has omitted, perhaps because it does not know them.
fn keep_omitted(new: &mut Value, old: &Value, part: &str, keys: &[&str]) {
    for key in keys {
        if let (None, Some(stored)) = (new[part].get(key), old[part].get(key)) {
            object_mut(new, part).insert((*key).to_owned(), stored.clone());
        }
    }
}

fn prepare_create(context: &Context<'_>, new: &mut Value) {
    affinity::merge_label_keys(new);
    profiles::fill_fields(new);
    default_resources(new);
    // Admission may have chosen the account.
    if let Some(account) = new["spec"].get("serviceAccountName").cloned() {
        new["spec"]["serviceAccount"] = account;
    }
    new["status"] = json!({"phase": "Pending", "qosClass": qos_class(&new["spec"]).as_str()});
    if !list(new, "/spec/schedulingGates").is_empty() {
        new["status"]["conditions"] = json!([{
            "type": "PodScheduled", "status": "False", "reason": "SchedulingGated",
            "message": "Scheduling is blocked due to non-empty scheduling gates", "lastTransitionTime": context.now,
        }]);
    }
}

fn prepare_update(context: &Context<'_>, new: &mut Value, old: &Value) {
    if context.subresource == "status" {
        // The class never changes: another one is refused, and a client that does not know of it must not drop it.
        let (sent, class) = (&new["status"]["qosClass"], &old["status"]["qosClass"]);
        if sent != class && sent.as_str().is_none_or(str::is_empty) {
            object_mut(new, "status").insert("qosClass".to_owned(), class.clone());
        }
        // After a failed binding, the scheduler must be able to withdraw the claim that it has deleted.
        if context.identity.user().name != "system:kube-scheduler" || !text_at(old, "/spec/nodeName").is_empty() {
            keep_omitted(new, old, "status", &["extendedResourceClaimStatus"]);
        }
        return keep_omitted(new, old, "status", &["resourceClaimStatuses"]);
    }
    if context.subresource == "resize" {
        default_resources(new);
    }
    if context.subresource.is_empty() {
        keep_omitted(new, old, "spec", &["resources"]);
        let mut status = old["status"].clone();
        let was_gated = !list(old, "/spec/schedulingGates").is_empty();
        if was_gated
            && list(new, "/spec/schedulingGates").is_empty()
            && let Some(Value::Array(conditions)) = status.get_mut("conditions")
        {
            conditions.retain(|c| c["reason"] != "SchedulingGated");
        }
        new["status"] = status;
    }
}

fn create(pod: &Value) -> ErrorList {
    let mut errors = whole(pod);
    if !list(pod, "/spec/ephemeralContainers").is_empty() {
        errors.push(FieldError::forbidden("spec.ephemeralContainers", "cannot be set on create"));
    }
    if !text_at(pod, "/spec/nodeName").is_empty() && !list(pod, "/spec/schedulingGates").is_empty() {
        let why = "cannot be set until all schedulingGates have been cleared";
        errors.push(FieldError::forbidden("spec.nodeName", why));
    }
    profiles::agreement(&Field::new(pod, ""), &mut errors);
    errors
}

/// A pod, new or changed.
fn whole(pod: &Value) -> ErrorList {
    let mut errors = ErrorList::new();
    let root = Field::new(pod, "");
    let (spec, annotations) = (root.get("spec"), root.get("metadata.annotations"));
    pod_annotations(&annotations, &spec, &mut errors);
    spec::spec(&spec, Some(text_at(pod, "/metadata/name")), &mut errors);
    for volume in spec.get("volumes").items().filter(|_| spec.get("serviceAccountName").is_empty()) {
        for source in volume.get("projected.sources").items() {
            let token = source.get("serviceAccountToken");
            if token.is_set() {
                errors.push(token.forbidden("must not be specified when serviceAccountName is not set"));
            }
        }
    }
    for key in ["containers", "initContainers"] {
        spec.get(key).items().for_each(|one| container::image_is_trimmed(&one, &mut errors));
    }
    errors
}

fn pod_annotations(annotations: &Field, spec: &Field, errors: &mut ErrorList) {
    let (mirror, cost) = (annotations.key(MIRROR), annotations.key(DELETION_COST));
    if mirror.is_set() && spec.get("nodeName").is_empty() {
        errors.push(mirror.invalid("must set spec.nodeName if mirror pod annotation is set"));
    }
    if cost.is_set() && cost.text().parse::<i32>().is_err() {
        errors.push(cost.invalid("must be a 32bit integer"));
    }
    profiles::annotations(annotations, spec, errors);
}

/// What is wrong with the labels and annotations of a pod after a Binding has added its own. `old` needs only its metadata.
pub fn bound_metadata(new: &Value, old: &Value) -> ErrorList {
    let faults = |pod: &Value| {
        let metadata = Field::new(&pod["metadata"], "metadata");
        let mut errors = labels(&metadata.get("labels"));
        errors.extend(annotations(&metadata.get("annotations")));
        pod_annotations(&metadata.get("annotations"), &Field::new(&new["spec"], "spec"), &mut errors);
        errors
    };
    let mut errors = faults(new);
    // A pod that an earlier version accepted must still get a node.
    if !errors.is_empty() && errors == faults(old) {
        errors.clear();
    }
    errors.extend(update::fixed_annotations(new, old));
    errors
}

/// The template of a workload's pods.
pub(crate) fn template(template: &Field) -> ErrorList {
    let (metadata, spec) = (template.get("metadata"), template.get("spec"));
    // Upstream leaves `metadata` out of these paths.
    let mut errors = labels(&metadata.get("labels").below(template));
    errors.extend(annotations(&metadata.get("annotations").below(template)));
    pod_annotations(&metadata.get("annotations").below(template), &spec, &mut errors);
    spec::spec(&spec, None, &mut errors);
    profiles::agreement(template, &mut errors);
    let ephemeral = spec.get("ephemeralContainers");
    if !ephemeral.is_empty() {
        errors.push(ephemeral.forbidden("ephemeral containers not allowed in pod template"));
    }
    errors
}

/// The [stricter](crate::stricter) rules for the spec of a pod or a template at this path of an object.
pub(crate) fn stricter_spec(object: &Value, path: &str) -> ErrorList {
    let mut errors = ErrorList::new();
    let root = Field::new(object, "");
    let spec = root.get(path);
    spec.each("volumes[].image", &mut |image| {
        let reference = image.get("reference");
        errors.extend(reference.is_empty().then(|| reference.required("")));
    });
    for container in spec.get("initContainers").items().filter(|one| one.get("restartPolicy").text() != "Always") {
        container.each("resizePolicy[].restartPolicy", &mut |policy| {
            let why = "must not be set to 'RestartContainer' for non-sidecar initContainers";
            errors.extend((policy.text() == "RestartContainer").then(|| policy.invalid(why)));
        });
    }
    for path in ["dnsConfig.nameservers[]", "hostAliases[].ip"] {
        spec.each(path, &mut |ip| ip.check(&mut errors, ambiguous_ip));
    }
    errors
}

/// Visits all containers of a spec.
pub(crate) fn each_container<'v>(spec: &Field<'v, '_>, visit: &mut dyn FnMut(&Field<'v, '_>)) {
    CONTAINERS.iter().for_each(|path| spec.each(path, visit));
}
