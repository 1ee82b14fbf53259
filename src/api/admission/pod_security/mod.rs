//! PodSecurity: the labels `pod-security.kubernetes.io/{enforce,warn,audit}[-version]` of a namespace say which pods it takes.
//! Namespaces without them have the configured defaults.
//!
//! # Layout
//!
//! | file | what it holds |
//! | --- | --- |
//! | [`policy`] | levels, versions, the labels |
//! | [`config`] | defaults and exemptions |
//! | [`checks`] | the checks of the baseline and restricted levels, upstream's texts |

pub mod checks;
pub mod config;
pub mod policy;

use super::interfaces::ObjectInterfaces;
use super::{Request, Warnings, World};
use coracle_apimachinery::field::FieldError;
use coracle_apimachinery::json::items;
use coracle_apimachinery::status::Status;
use policy::{Level, LevelVersion, Policy};
use serde_json::Value;

const IGNORED: [&str; 8] = ["exec", "attach", "binding", "eviction", "log", "portforward", "proxy", "status"];

/// Refuses or warns.
pub fn validate(world: &World, request: &Request<'_>) -> Result<Warnings, Status> {
    if !request.creates() && !request.updates() {
        return Ok(Warnings::new());
    }
    if request.is("", "namespaces") {
        return validate_namespace(world, request);
    }
    let is_pod = request.group.is_empty() && request.resource == "pods";
    let template = if is_pod { None } else { template_of(request) };
    if (is_pod && IGNORED.contains(&request.subresource)) || (!is_pod && template.is_none()) {
        return Ok(Warnings::new());
    }
    let config = &world.plugins.pod_security;
    if let Some(reason) = config.exemption(request, template.unwrap_or(request.object)) {
        request.interfaces.annotate("pod-security.kubernetes.io/exempt", reason.to_owned());
        return Ok(Warnings::new());
    }
    let namespace = world.get::<Value>("", "namespaces", "", request.namespace)?.unwrap_or_default();
    let policy = config.defaults.with_labels(&namespace["metadata"]["labels"]).0;
    match template {
        None => {
            if request.updates() && !is_significant(request) {
                return Ok(Warnings::new());
            }
            evaluate(&policy, request.object, request.interfaces).map_err(|why| request.forbidden(why))
        }
        // Controllers are only warned about: their pods are what is refused.
        Some(template) => {
            note_violations(&policy, template, request.interfaces);
            Ok(violations(policy.warn, template).into_iter().collect())
        }
    }
}

fn evaluate(policy: &Policy, pod: &Value, audit: &dyn ObjectInterfaces) -> Result<Warnings, String> {
    if audit.is_recorded() {
        audit.annotate("pod-security.kubernetes.io/enforce-policy", policy.enforce.to_string());
    }
    note_violations(policy, pod, audit);
    let problems = checks::evaluate(policy.enforce, pod);
    if !problems.is_empty() {
        return Err(format!("violates PodSecurity \"{}\": {}", policy.enforce, problems.join(", ")));
    }
    Ok(violations(policy.warn, pod).into_iter().collect())
}

/// What the `audit` label is for: the audit log says what would be refused.
fn note_violations(policy: &Policy, pod: &Value, audit: &dyn ObjectInterfaces) {
    if audit.is_recorded()
        && let Some(text) = violations(policy.audit, pod)
    {
        audit.annotate("pod-security.kubernetes.io/audit-violations", text);
    }
}

fn violations(level: LevelVersion, pod: &Value) -> Option<String> {
    let problems = checks::evaluate(level, pod);
    (!problems.is_empty()).then(|| format!("would violate PodSecurity \"{level}\": {}", problems.join(", ")))
}

/// The pod template of a workload.
fn template_of<'a>(request: &'a Request<'_>) -> Option<&'a Value> {
    if !request.subresource.is_empty() {
        return None;
    }
    let object = &*request.object;
    let template = match (request.group, request.resource) {
        ("", "podtemplates") => &object["template"],
        ("", "replicationcontrollers") | ("apps", "deployments" | "replicasets" | "statefulsets" | "daemonsets") => {
            &object["spec"]["template"]
        }
        ("batch", "jobs") => &object["spec"]["template"],
        ("batch", "cronjobs") => &object["spec"]["jobTemplate"]["spec"]["template"],
        _ => return None,
    };
    template["spec"].is_object().then_some(template)
}

/// Whether an update runs another program with the pod's rights: a container is new, or has another image. Other updates pass, as
/// upstream, so that pods older than their namespace's level can still be scheduled, resized and deleted.
fn is_significant(request: &Request<'_>) -> bool {
    fn programs(pod: &Value) -> impl Iterator<Item = (&Value, &Value)> {
        containers(&pod["spec"]).map(|container| (&container["name"], &container["image"]))
    }
    request.old.is_none_or(|old| !programs(old).eq(programs(request.object)))
}

fn validate_namespace(world: &World, request: &Request<'_>) -> Result<Warnings, Status> {
    let config = &world.plugins.pod_security;
    let (policy, errors) = config.defaults.with_labels(&request.object["metadata"]["labels"]);
    let before = request.old.map(|old| config.defaults.with_labels(&old["metadata"]["labels"]));
    // Labels that were wrong before may stay wrong: nobody else's update shall fail for them.
    if !errors.is_empty() && before.as_ref().is_none_or(|(_, old)| *old != errors) {
        let errors: Vec<FieldError> = errors
            .into_iter()
            .map(|e| FieldError::invalid(format!("metadata.labels[{}]", e.label), e.value, e.why))
            .collect();
        return Err(Status::invalid("", "Namespace", request.display_name(), &errors));
    }
    if config.exempts_namespace(request.name) {
        let is_new = policy != config.defaults && before.is_none_or(|(before, _)| before != policy);
        let ignored =
            format!("namespace {:?} is exempt from Pod Security, and its labels will be ignored", request.name);
        return Ok(is_new.then_some(ignored).into_iter().collect());
    }
    let Some((before, _)) = before else { return Ok(Warnings::new()) };
    let stricter = policy.enforce != before.enforce && policy.enforce.level != Level::Privileged;
    if !stricter || (before.enforce.level >= policy.enforce.level && before.enforce.minor == policy.enforce.minor) {
        return Ok(Warnings::new());
    }
    let mut found: Vec<(String, String, usize)> = Vec::new();
    let read = world.authorizer.objects().scan("", "pods", request.name).each(|pod: Value| {
        let problems = checks::reasons(policy.enforce, &pod);
        if problems.is_empty() || config.exempts_runtime_of(&pod) {
            return;
        }
        let problems = problems.join(", ");
        match found.iter_mut().find(|(_, known, _)| *known == problems) {
            Some((_, _, count)) => *count += 1,
            None => {
                let name = pod["metadata"]["name"].as_str().unwrap_or("").to_owned();
                found.push((name, problems, 1));
            }
        }
    });
    // These are only warnings, and a pod must not prevent a stricter level.
    read.map_err(Status::internal)?.skip_unreadable();
    if found.is_empty() {
        return Ok(Warnings::new());
    }
    let head = format!(
        "existing pods in namespace \"{}\" violate the new PodSecurity enforce level \"{}\"",
        request.name, policy.enforce
    );
    let mut lines: Vec<String> = found
        .into_iter()
        .map(|(name, problems, count)| match count {
            1 => format!("{name}: {problems}"),
            2 => format!("{name} (and 1 other pod): {problems}"),
            many => format!("{name} (and {} other pods): {problems}", many - 1),
        })
        .collect();
    lines.sort();
    Ok(std::iter::once(head).chain(lines).collect())
}

/// Names joined as upstream's texts do.
fn quoted<S: AsRef<str>>(names: impl IntoIterator<Item = S>) -> String {
    names.into_iter().map(|name| format!("\"{}\"", name.as_ref())).collect::<Vec<_>>().join(", ")
}

/// All containers of a pod, init containers first, as upstream visits them.
fn containers(spec: &Value) -> impl Iterator<Item = &Value> {
    ["initContainers", "containers", "ephemeralContainers"].into_iter().flat_map(|list| items(&spec[list]))
}
