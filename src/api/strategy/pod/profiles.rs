//! The annotations that named seccomp and AppArmor profiles before security contexts did. They must agree with the fields, so that
//! admission and the kubelet cannot each read another profile.

use std::collections::HashSet;

use coracle_apimachinery::field::{ErrorList, FieldError, quote};
use coracle_apimachinery::json::text_at;
use serde_json::{Value, json};

use super::volume::descending_path;
use super::{CONTAINERS, each_container};
use crate::field::Field;
use crate::value::{each_mut, object_mut};

/// The annotation for the seccomp profile of a whole pod.
pub const POD_SECCOMP: &str = "seccomp.security.alpha.kubernetes.io/pod";

/// A kind of profile.
pub struct Profile {
    name: &'static str,
    /// Its annotation, without the container's name.
    pub prefix: &'static str,
    /// Its field in a container or a pod's spec.
    pub field: &'static str,
}

/// Seccomp profiles.
pub const SECCOMP: Profile = Profile {
    name: "seccomp",
    prefix: "container.seccomp.security.alpha.kubernetes.io/",
    field: "securityContext.seccompProfile",
};
/// AppArmor profiles.
pub const APP_ARMOR: Profile = Profile {
    name: "apparmor",
    prefix: "container.apparmor.security.beta.kubernetes.io/",
    field: "securityContext.appArmorProfile",
};

impl Profile {
    /// The annotation for a container.
    pub fn key(&self, container: &Field) -> String {
        format!("{}{}", self.prefix, container.get("name").text())
    }

    /// The field that means the same as an annotation; none for a malformed one.
    pub fn parse(&self, annotation: &str) -> Option<Value> {
        Some(match annotation {
            "unconfined" => json!({"type": "Unconfined"}),
            "runtime/default" => json!({"type": "RuntimeDefault"}),
            "docker/default" if self.name == SECCOMP.name => json!({"type": "RuntimeDefault"}),
            other => json!({"type": "Localhost", "localhostProfile": other.strip_prefix("localhost/")?}),
        })
    }

    fn check_agreement(&self, annotation: &Field, field: &Field, errors: &mut ErrorList) {
        if !annotation.is_set() || !["Unconfined", "RuntimeDefault", "Localhost"].contains(&field.get("type").text()) {
            return;
        }
        let named = self.parse(annotation.text()).unwrap_or_default();
        let parts = [("type", "type"), ("localhostProfile", "profile")];
        if let Some((key, what)) = parts.iter().find(|(key, _)| named[key] != field.value[key]) {
            errors.push(field.get(key).forbidden(format!("{} {what} in annotation and field must match", self.name)));
        }
    }
}

/// Fills the AppArmor fields of a new pod's containers from its annotations.
pub(super) fn fill_fields(pod: &mut Value) {
    let all = pod["metadata"]["annotations"].as_object().into_iter().flatten();
    let mut named: serde_json::Map<String, Value> = all
        .filter_map(|(key, value)| {
            Some((key.strip_prefix(APP_ARMOR.prefix)?.to_owned(), APP_ARMOR.parse(value.as_str()?)?))
        })
        .filter(|(_, profile)| *profile != pod["spec"]["securityContext"]["appArmorProfile"])
        .collect();
    if named.is_empty() || text_at(pod, "/spec/os/name") == "windows" {
        return;
    }
    for path in CONTAINERS {
        each_mut(&mut pod["spec"], path, &mut |container| {
            if let Some(profile) = named.remove(text_at(container, "/name")) {
                object_mut(container, "securityContext").entry("appArmorProfile").or_insert(profile);
            }
        });
    }
}

/// Refuses malformed annotations, and those of unknown containers.
pub(super) fn annotations(annotations: &Field, spec: &Field, errors: &mut ErrorList) {
    for (key, value) in annotations.entries().filter(|(key, _)| *key == POD_SECCOMP || key.starts_with(SECCOMP.prefix))
    {
        let at = annotations.get(key);
        match SECCOMP.parse(value.text()) {
            Some(profile) => descending_path(&at.with(&profile["localhostProfile"]), errors),
            None => errors.push(at.with(value.value).invalid("must be a valid seccomp profile")),
        }
    }
    let mut containers = HashSet::new();
    for (key, value) in annotations.entries() {
        let Some(name) = key.strip_prefix(APP_ARMOR.prefix) else { continue };
        if containers.is_empty() {
            each_container(spec, &mut |container| containers.extend([container.get("name").text()]));
        }
        if !containers.contains(name) {
            errors.push(FieldError::invalid(value.to_string(), name, "container not found"));
        }
        if !value.is_empty() && APP_ARMOR.parse(value.text()).is_none() {
            errors.push(value.invalid(format!("invalid AppArmor profile name: {}", quote(value.text()))));
        }
    }
}

/// Refuses fields of a new pod or a template that contradict its annotations.
pub(super) fn agreement(pod: &Field, errors: &mut ErrorList) {
    let (annotations, spec) = (pod.get("metadata.annotations"), pod.get("spec"));
    if annotations.is_empty() {
        return;
    }
    SECCOMP.check_agreement(&annotations.key(POD_SECCOMP), &spec.get(SECCOMP.field), errors);
    // Repeated names are refused anyway; each would parse the same annotation again.
    let mut seen = HashSet::new();
    each_container(&spec, &mut |container| {
        if seen.insert(container.get("name").text()) {
            SECCOMP.check_agreement(&annotations.key(&SECCOMP.key(container)), &container.get(SECCOMP.field), errors);
        }
    });
    each_container(&spec, &mut |container| {
        if !seen.remove(container.get("name").text()) {
            return;
        }
        let own = container.get(APP_ARMOR.field);
        let effective = if own.is_set() { own } else { own.with(spec.get(APP_ARMOR.field).value) };
        APP_ARMOR.check_agreement(&annotations.key(&APP_ARMOR.key(container)), &effective, errors);
    });
}
