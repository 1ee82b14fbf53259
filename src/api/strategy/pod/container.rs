//! Containers; texts and order of upstream's `validateContainerCommon` and its callers.

use std::collections::{BTreeSet, HashMap, HashSet};

use coracle_apimachinery::field::{ErrorList, FieldError};
use coracle_apimachinery::names;
use serde_json::Value;

use super::{env, mounts, probe, security};
use crate::field::Field;
use crate::resources;

const RESTART_POLICIES: [&str; 3] = ["Always", "Never", "OnFailure"];
const RULES_MAX: usize = 20;
const EXIT_CODES_MAX: usize = 255;

/// What of the pod its containers are checked against.
pub(super) struct Surroundings<'v> {
    /// Valid volumes by name.
    pub volumes: HashMap<&'v str, &'v Value>,
    /// Names of `spec.resourceClaims`.
    pub claims: BTreeSet<&'v str>,
    /// `spec.terminationGracePeriodSeconds`.
    pub grace: Option<i64>,
    pub restart_policy: &'v str,
    /// The pod has no user namespace of its own.
    pub host_users: bool,
    /// `spec.os.name`, empty when unset.
    pub os: &'v str,
}

/// `spec.containers`.
pub(super) fn regular(containers: &Field, around: &Surroundings, errors: &mut ErrorList) {
    if containers.is_empty() {
        errors.push(containers.required(""));
        return;
    }
    let mut seen = HashSet::new();
    for container in containers.items() {
        common(&container, around, errors);
        let name = container.get("name");
        if !seen.insert(name.text()) {
            errors.push(name.duplicate());
        }
        probe::lifecycle(&container.get("lifecycle"), around, errors);
        probe::probes(&container, around.grace, errors);
        restart_policy(&container, errors);
    }
    host_port_conflicts(containers, containers.items(), errors);
}

/// `spec.initContainers`; those that restart always are sidecars and may have probes.
pub(super) fn init(spec: &Field, around: &Surroundings, errors: &mut ErrorList) {
    let mut seen: HashSet<&str> = spec.get("containers").list().iter().map(name_of).collect();
    let containers = spec.get("initContainers");
    for container in containers.items() {
        common(&container, around, errors);
        let (name, policy) = (container.get("name"), container.get("restartPolicy"));
        let is_sidecar = policy.text() == "Always";
        restart_policy(&container, errors);
        if !seen.insert(name.text()) && !name.is_empty() {
            errors.push(name.duplicate());
        }
        host_port_conflicts(&containers, std::iter::once(container), errors);
        if is_sidecar {
            probe::lifecycle(&container.get("lifecycle"), around, errors);
            probe::probes(&container, around.grace, errors);
            continue;
        }
        for key in ["lifecycle", "livenessProbe", "readinessProbe", "startupProbe"] {
            let field = container.get(key);
            if field.is_set() {
                errors.push(field.forbidden("may not be set for init containers without restartPolicy=Always"));
            }
        }
    }
}

fn name_of(container: &Value) -> &str {
    container["name"].as_str().unwrap_or_default()
}

/// What an ephemeral container may not have.
const EPHEMERAL_FORBIDDEN: [&str; 9] = [
    "ports",
    "resources",
    "resizePolicy",
    "restartPolicy",
    "restartPolicyRules",
    "livenessProbe",
    "readinessProbe",
    "startupProbe",
    "lifecycle",
];

/// `spec.ephemeralContainers`.
pub(super) fn ephemeral(spec: &Field, around: &Surroundings, errors: &mut ErrorList) {
    const WHY: &str = "cannot be set for an Ephemeral Container";
    let lists = [spec.get("containers"), spec.get("initContainers")];
    let others: HashSet<&str> = lists.iter().flat_map(|list| list.list()).map(name_of).collect();
    let mut seen = others.clone();
    for container in spec.get("ephemeralContainers").items() {
        common(&container, around, errors);
        image_is_trimmed(&container, errors);
        let (name, target) = (container.get("name"), container.get("targetContainerName"));
        if !seen.insert(name.text()) {
            errors.push(name.duplicate());
        }
        if !target.is_empty() && !others.contains(target.text()) {
            errors.push(target.not_found());
        }
        for key in EPHEMERAL_FORBIDDEN {
            let field = container.get(key);
            if !field.is_empty() {
                errors.push(field.forbidden(WHY));
            }
        }
        for mount in container.get("volumeMounts").items() {
            for key in ["subPath", "subPathExpr"] {
                if !mount.get(key).is_empty() {
                    errors.push(mount.get(key).forbidden(WHY));
                }
            }
        }
    }
}

/// Of pods, not of templates.
pub(super) fn image_is_trimmed(container: &Field, errors: &mut ErrorList) {
    let image = container.get("image");
    if image.text().trim() != image.text() {
        errors.push(image.invalid("must not have leading or trailing whitespace"));
    }
}

fn common(container: &Field, around: &Surroundings, errors: &mut ErrorList) {
    container.get("name").check_required(errors, names::dns1123_label);
    let (image, message) = (container.get("image"), container.get("terminationMessagePolicy"));
    if image.is_empty() {
        errors.push(image.required(""));
    }
    message.check_required_one_of(errors, &["File", "FallbackToLogsOnError"]);
    ports(&container.get("ports"), errors);
    env::variables(&container.get("env"), errors);
    env::sources(&container.get("envFrom"), errors);
    mounts::mounts(container, around, errors);
    mounts::devices(container, around, errors);
    container.get("imagePullPolicy").check_required_one_of(errors, &["Always", "IfNotPresent", "Never"]);
    errors.extend(resources::requirements(&container.get("resources"), false, &around.claims));
    resize_policy(&container.get("resizePolicy"), around, errors);
    security::container(&container.get("securityContext"), around.host_users, errors);
}

fn ports(ports: &Field, errors: &mut ErrorList) {
    let mut seen = HashSet::new();
    for port in ports.items() {
        let (name, number, host) = (port.get("name"), port.get("containerPort"), port.get("hostPort"));
        if !name.is_empty() {
            let faults = names::port_name(name.text());
            if faults.is_empty() && !seen.insert(name.text()) {
                errors.push(name.duplicate());
            }
            errors.extend(faults.into_iter().map(|why| name.invalid(why)));
        }
        if number.int().unwrap_or(0) == 0 {
            errors.push(number.required(""));
        } else {
            number.check_port(errors);
        }
        if host.int().unwrap_or(0) != 0 {
            host.check_port(errors);
        }
        port.get("protocol").check_required_one_of(errors, &["SCTP", "TCP", "UDP"]);
    }
}

fn host_port_conflicts<'v: 'p, 'p>(
    list: &Field,
    containers: impl Iterator<Item = Field<'v, 'p>>,
    errors: &mut ErrorList,
) {
    let mut seen = HashSet::new();
    for (i, container) in containers.enumerate() {
        for (j, port) in container.get("ports").items().enumerate() {
            let number = port.get("hostPort").int().unwrap_or(0);
            let key = format!("{}/{}/{number}", port.get("protocol").text(), port.get("hostIP").text());
            if number != 0 && !seen.insert(key.clone()) {
                errors.push(FieldError::duplicate(format!("{list}[{i}].ports[{j}].hostPort"), key));
            }
        }
    }
}

/// `restartPolicy` and `restartPolicyRules` (KEP-5307, KEP-5532).
fn restart_policy(container: &Field, errors: &mut ErrorList) {
    let (policy, rules) = (container.get("restartPolicy"), container.get("restartPolicyRules"));
    if !policy.is_set() && !rules.is_empty() {
        errors.push(policy.required("must specify restartPolicy when restart rules are used"));
    }
    policy.check_one_of(errors, &RESTART_POLICIES);
    if rules.list().len() > RULES_MAX {
        errors.push(FieldError::too_many(rules.to_string(), rules.list().len(), RULES_MAX));
    }
    let actions: &[&str] = &["Restart", "RestartAllContainers"];
    for rule in rules.items() {
        let (action, codes) = (rule.get("action"), rule.get("exitCodes"));
        if !actions.contains(&action.text()) {
            errors.push(action.not_supported(actions));
        }
        if !codes.is_set() {
            errors.push(codes.required("must be specified"));
            continue;
        }
        let operator = codes.get("operator");
        if !["In", "NotIn"].contains(&operator.text()) {
            errors.push(operator.not_supported(&["In", "NotIn"]));
        }
        let values = codes.get("values");
        if values.list().len() > EXIT_CODES_MAX {
            errors.push(FieldError::too_many(values.to_string(), values.list().len(), EXIT_CODES_MAX));
        }
    }
}

fn resize_policy(policies: &Field, around: &Surroundings, errors: &mut ErrorList) {
    let mut seen = HashSet::new();
    for policy in policies.items() {
        // Upstream blames the list instead of the field.
        let mut refuse = |value: &str, supported: &[&str]| {
            if value.is_empty() {
                errors.push(policies.required(""));
            } else if !supported.contains(&value) {
                errors.push(FieldError::not_supported(policies.to_string(), value, supported));
            }
        };
        let (resource, restart) = (policy.get("resourceName").text(), policy.get("restartPolicy").text());
        refuse(resource, &["cpu", "memory"]);
        refuse(restart, &["NotRequired", "RestartContainer"]);
        if !seen.insert(resource) {
            errors.push(FieldError::duplicate(policy.to_string(), resource));
        }
        if around.restart_policy == "Never" && restart != "NotRequired" {
            let why = "must be 'NotRequired' when pod `restartPolicy` is 'Never'";
            errors.push(FieldError::invalid(policies.to_string(), restart, why));
        }
    }
}
