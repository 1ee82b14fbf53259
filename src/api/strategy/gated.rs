//! Fields behind feature gates that are off in the served version. A write drops them, unless the stored object uses them already.

use coracle_apimachinery::kubernetes;
use serde_json::Value;

use super::field::Field;
use super::value::each_mut;

/// Gated fields of a kind.
pub struct Gated {
    /// The path of the part that has them; empty for the object itself.
    below: &'static str,
    /// Paths from there, through lists.
    fields: &'static [&'static str],
    /// The minor version that turns their gate on.
    until: u32,
    /// Further paths, each with a version of its own.
    others: &'static [(&'static str, u32)],
    /// Paths that the schema lacks from a minor version on.
    removed: &'static [(&'static str, u32)],
}

/// These paths, and those after `containers` in every container of a pod's spec.
macro_rules! pod_paths {
    ($($path:literal,)* containers: $($own:literal,)*) => {
        &[
            $($path,)*
            $(concat!("containers[].", $own), concat!("initContainers[].", $own), concat!("ephemeralContainers[].", $own),)*
        ]
    };
}

/// Those of a pod's spec at this path.
pub const fn pod_spec(below: &'static str) -> Gated {
    const FIELDS: &[&str] = pod_paths![
        "evictionResponders",
        "schedulingGroup",
        "workloadRef",
        "volumes[].emptyDir.mode",
        "volumes[].configMap.defaultUser",
        "volumes[].configMap.items[].user",
        "volumes[].downwardAPI.defaultUser",
        "volumes[].downwardAPI.items[].user",
        "volumes[].secret.defaultUser",
        "volumes[].secret.items[].user",
        "volumes[].projected.defaultUser",
        "volumes[].projected.sources[].clusterTrustBundle.user",
        "volumes[].projected.sources[].configMap.items[].user",
        "volumes[].projected.sources[].downwardAPI.items[].user",
        "volumes[].projected.sources[].podCertificate.user",
        "volumes[].projected.sources[].secret.items[].user",
        "volumes[].projected.sources[].serviceAccountToken.user",
        containers:
        "lifecycle.postStart.httpGet.protocol",
        "lifecycle.preStop.httpGet.protocol",
        "lifecycle.stopSignal",
        "livenessProbe.grpc.mode",
        "livenessProbe.httpGet.protocol",
        "readinessProbe.grpc.mode",
        "readinessProbe.httpGet.protocol",
        "startupProbe.grpc.mode",
        "startupProbe.httpGet.protocol",
        "volumeMounts[].bindMountOptions",
    ];
    Gated { removed: &[("workloadRef", 37)], ..Gated::new(below, FIELDS) }.and_until(&[
        ("volumes[].projected.sources[].clusterTrustBundle", 37),
        ("volumes[].projected.sources[].podCertificate", 37),
    ])
}

/// Those of a workload's template.
pub const TEMPLATE: Gated = pod_spec("spec.template.spec");

/// Those of a pod's status.
pub const POD_STATUS: Gated = Gated::new(
    "status",
    &[
        "nodeAllocatableResourceClaimStatuses",
        "volumeHealth",
        "containerStatuses[].volumeMounts[].volumeStatus",
        "initContainerStatuses[].volumeMounts[].volumeStatus",
        "ephemeralContainerStatuses[].volumeMounts[].volumeStatus",
    ],
)
.and_until(&[
    ("resources", 36),
    ("allocatedResources", 36),
    ("extendedResourceClaimStatus", 36),
    ("containerStatuses[].allocatedResourcesStatus", 36),
    ("initContainerStatuses[].allocatedResourcesStatus", 36),
    ("ephemeralContainerStatuses[].allocatedResourcesStatus", 36),
]);

/// Those of a Node.
pub const NODE: Gated = Gated::new("", &["spec.configSource", "spec.podPreemptionPolicy"])
    .and_until(&[("status.declaredFeatures", 36), ("status.nodeInfo.runningInUserNamespace", 37)]);

impl Gated {
    /// Fields that are dropped in every version that is served.
    #[must_use]
    pub const fn new(below: &'static str, fields: &'static [&'static str]) -> Gated {
        Gated { below, fields, until: u32::MAX, others: &[], removed: &[] }
    }

    /// Keeps them from this minor version on.
    #[must_use]
    pub const fn until(self, minor: u32) -> Gated {
        Gated { until: minor, ..self }
    }

    /// Adds fields that are each kept from a minor version on.
    #[must_use]
    pub const fn and_until(self, others: &'static [(&'static str, u32)]) -> Gated {
        Gated { others, ..self }
    }

    /// Removes from a stored object what no write can contain any more. Its loss would otherwise count as a change, which pods
    /// and Jobs refuse.
    pub fn drop_removed(&self, stored: &mut Value) {
        for (path, _) in self.removed.iter().filter(|(_, since)| kubernetes::serves(*since)) {
            each_mut(stored, self.below, &mut |part| remove(part, path, |_| true));
        }
    }

    /// Removes the fields from `new`; `old` is none for a create.
    pub fn drop_unused(&self, new: &mut Value, old: Option<&Value>) {
        let all = self.fields.iter().map(|path| (*path, self.until)).chain(self.others.iter().copied());
        for (path, _) in all.filter(|(_, until)| !kubernetes::serves(*until)) {
            if self.is_used(new, path) && !old.is_some_and(|old| self.is_used(old, path)) {
                each_mut(new, self.below, &mut |part| remove(part, path, |_| true));
                // A life cycle that had nothing but the signal goes with it.
                if let Some(lifecycle) = path.strip_suffix(".stopSignal") {
                    each_mut(new, self.below, &mut |part| {
                        remove(part, lifecycle, |rest| Field::new(rest, "").is_empty())
                    });
                }
            }
        }
    }

    fn is_used(&self, object: &Value, path: &str) -> bool {
        let mut found = false;
        Field::new(object, "").each(self.below, &mut |part| part.each(path, &mut |_| found = true));
        found
    }
}

fn remove(part: &mut Value, path: &str, condition: fn(&Value) -> bool) {
    let (parents, name) = path.rsplit_once('.').unwrap_or(("", path));
    each_mut(part, parents, &mut |parent| {
        if let Some(fields) = parent.as_object_mut() {
            fields.retain(|key, value| key != name || !condition(value));
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_fields_that_the_stored_object_uses_are_kept() {
        let old = json!({"spec": {"containers": [{"lifecycle": {"stopSignal": "SIGINT"}}]}});
        let mut new = old.clone();
        new["spec"]["workloadRef"] = json!({"name": "gang"});
        pod_spec("spec").drop_unused(&mut new, Some(&old));
        assert_eq!(new, old);
        pod_spec("spec").drop_unused(&mut new, None);
        assert_eq!(new, json!({"spec": {"containers": [{}]}}));
    }

    #[test]
    fn fields_of_alpha_features_are_dropped_from_pods() {
        let container = json!({"livenessProbe": {"httpGet": {"port": 80, "protocol": "alpha"}},
            "startupProbe": {"grpc": {"port": 81, "mode": "alpha"}}, "volumeMounts": [{"bindMountOptions": ["alpha"]}]});
        let file = json!({"path": "kept", "user": "alpha"});
        let (files, source) = (json!({"defaultUser": "alpha", "items": [file]}), json!({"items": [file]}));
        let sources = json!([{"configMap": source}, {"downwardAPI": source}, {"secret": source},
            {"clusterTrustBundle": file}, {"podCertificate": file}, {"serviceAccountToken": file}]);
        let volumes = json!([{"emptyDir": {"mode": "alpha"}}, {"configMap": files}, {"downwardAPI": files},
            {"secret": files}, {"projected": {"defaultUser": "alpha", "sources": sources}}]);
        let mut pod = json!({"spec": {"containers": [container], "initContainers": [container], "volumes": volumes,
            "ephemeralContainers": [container], "evictionResponders": ["alpha"], "schedulingGroup": "alpha"}});
        pod_spec("spec").drop_unused(&mut pod, None);
        let text = pod.to_string();
        assert_eq!(["alpha", "kept", "port"].map(|word| text.matches(word).count()), [0, 9, 6], "{text}");
    }

    #[test]
    fn fields_of_a_status_are_kept_once_their_version_is_served() {
        let kept = |gated: Gated| {
            let mut object = json!({"status": {"resources": {}, "volumeHealth": [{}], "declaredFeatures": ["A"]}});
            gated.drop_unused(&mut object, None);
            ["resources", "volumeHealth", "declaredFeatures"].map(|key| !object["status"][key].is_null())
        };
        assert_eq!([kept(POD_STATUS), kept(NODE)], [[true, false, true], [true; 3]]);
        let _old = kubernetes::Emulation::on_this_thread();
        assert_eq!([kept(POD_STATUS), kept(NODE)], [[false, false, true], [true, true, false]]);
    }
}
