//! Upstream's `PodSecurityConfiguration`: levels for namespaces without labels, and exemptions.

use coracle_auth::component_config::Section;
use serde_json::Value;

use super::policy::{PREFIX, Policy};
use crate::Request;

const VERSIONS: [&str; 3] = [
    "pod-security.admission.config.k8s.io/v1",
    "pod-security.admission.config.k8s.io/v1beta1",
    "pod-security.admission.config.k8s.io/v1alpha1",
];
const DEFAULTS: [&str; 6] = ["enforce", "enforce-version", "audit", "audit-version", "warn", "warn-version"];

/// A checked configuration; by default everything is privileged.
#[derive(Debug, Default)]
pub struct PodSecurityConfig {
    pub(super) defaults: Policy,
    usernames: Vec<String>,
    namespaces: Vec<String>,
    runtime_classes: Vec<String>,
}

impl PodSecurityConfig {
    pub(crate) fn parse(document: &Value) -> Result<PodSecurityConfig, String> {
        let root = Section::document(document, &VERSIONS, "PodSecurityConfiguration", &["defaults", "exemptions"])?;
        let (given, exemptions) = (root.get("defaults"), root.get("exemptions"));
        given.only(&DEFAULTS)?;
        exemptions.only(&["usernames", "namespaces", "runtimeClasses"])?;
        // The defaults have the syntax of the labels, but `warn` does not follow `enforce`.
        let mut labels = serde_json::json!({ format!("{PREFIX}warn"): "privileged" });
        for name in DEFAULTS.into_iter().filter(|name| given.get(name).is_set()) {
            labels[format!("{PREFIX}{name}")] = given.get(name).text()?.into();
        }
        let (defaults, errors) = Policy::default().with_labels(&labels);
        if let Some(error) = errors.first() {
            return Err(given.get(error.label.trim_start_matches(PREFIX)).error(error.why));
        }
        Ok(PodSecurityConfig {
            defaults,
            usernames: exemptions.get("usernames").strings()?,
            namespaces: exemptions.get("namespaces").strings()?,
            runtime_classes: exemptions.get("runtimeClasses").strings()?,
        })
    }

    /// Why a pod or template is not checked, in the words of the audit annotation.
    pub(super) fn exemption(&self, request: &Request<'_>, pod: &Value) -> Option<&'static str> {
        let reasons = [
            (self.exempts_namespace(request.namespace), "namespace"),
            (self.usernames.contains(&request.identity.user().name), "user"),
            (self.exempts_runtime_of(pod), "runtimeClass"),
        ];
        reasons.into_iter().find_map(|(applies, reason)| applies.then_some(reason))
    }

    pub(super) fn exempts_namespace(&self, name: &str) -> bool {
        self.namespaces.iter().any(|exempt| exempt == name)
    }

    pub(super) fn exempts_runtime_of(&self, pod: &Value) -> bool {
        self.runtime_classes.iter().any(|exempt| pod["spec"]["runtimeClassName"] == *exempt)
    }
}
