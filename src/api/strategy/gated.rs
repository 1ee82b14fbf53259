//! Fields behind feature gates that are off. A write drops them, unless the stored object uses them already.

use serde_json::Value;

use super::field::Field;
use super::value::each_mut;

/// Gated fields of a kind.
pub struct Gated {
    /// The path of the part that has them; empty for the object itself.
    below: &'static str,
    /// Paths from there, through lists.
    fields: &'static [&'static str],
    /// Paths that stored objects may have, although the schema has lost them.
    removed: &'static [&'static str],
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
    Gated { removed: &["workloadRef"], ..Gated::new(below, FIELDS) }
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
);

/// Those of a Node.
pub const NODE: Gated = Gated::new("", &["spec.configSource", "spec.podPreemptionPolicy"]);

impl Gated {
    /// The fields at these paths of the part `below`.
    #[must_use]
    pub const fn new(below: &'static str, fields: &'static [&'static str]) -> Gated {
        Gated { below, fields, removed: &[] }
    }

    /// Removes from a stored object what no write can contain any more. Its loss would otherwise count as a change, which pods
    /// and Jobs refuse.
    pub fn drop_removed(&self, stored: &mut Value) {
        for path in self.removed {
            each_mut(stored, self.below, &mut |part| remove(part, path, |_| true));
        }
    }

    /// Removes the fields from `new`; `old` is none for a create.
    pub fn drop_unused(&self, new: &mut Value, old: Option<&Value>) {
        for path in self.fields {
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
    fn only_alpha_fields_of_a_status_are_dropped() {
        let kept = |gated: Gated| {
            let mut object = json!({"status": {"resources": {}, "volumeHealth": [{}], "declaredFeatures": ["A"]}});
            gated.drop_unused(&mut object, None);
            ["resources", "volumeHealth", "declaredFeatures"].map(|key| !object["status"][key].is_null())
        };
        assert_eq!([kept(POD_STATUS), kept(NODE)], [[true, false, true], [true; 3]]);
    }
}
