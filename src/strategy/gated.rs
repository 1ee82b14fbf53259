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
}

/// Those of a pod's spec at this path.
pub const fn pod_spec(below: &'static str) -> Gated {
    const FIELDS: &[&str] = &[
        "workloadRef",
        "containers[].lifecycle.stopSignal",
        "initContainers[].lifecycle.stopSignal",
        "ephemeralContainers[].lifecycle.stopSignal",
        "volumes[].projected.sources[].clusterTrustBundle",
        "volumes[].projected.sources[].podCertificate",
    ];
    Gated::new(below, FIELDS)
}

/// Those of a workload's template.
pub const TEMPLATE: Gated = pod_spec("spec.template.spec");

/// Those of a pod's status.
pub const POD_STATUS: Gated = Gated::new(
    "status",
    &[
        "resources",
        "allocatedResources",
        "extendedResourceClaimStatus",
        "containerStatuses[].allocatedResourcesStatus",
        "initContainerStatuses[].allocatedResourcesStatus",
        "ephemeralContainerStatuses[].allocatedResourcesStatus",
    ],
);

/// Those of a claim for devices at this path.
pub const fn device_claim(below: &'static str) -> Gated {
    const FIELDS: &[&str] = &[
        "constraints[].distinctAttribute",
        "requests[].exactly.capacity",
        "requests[].exactly.tolerations",
        "requests[].firstAvailable[].capacity",
        "requests[].firstAvailable[].tolerations",
    ];
    Gated::new(below, FIELDS)
}

/// Those of a ResourceClaim's status.
pub const DEVICE_STATUS: Gated = Gated::new(
    "status",
    &[
        "devices[].shareID",
        "allocation.allocationTimestamp",
        "allocation.devices.results[].shareID",
        "allocation.devices.results[].consumedCapacity",
        "allocation.devices.results[].bindingConditions",
        "allocation.devices.results[].bindingFailureConditions",
    ],
);

/// Those of a ResourceSlice.
pub const DEVICE_SLICE: &[Gated] = &[
    Gated::new("spec", &["sharedCounters", "perDeviceNodeSelection"]),
    Gated::new(
        "spec.devices[]",
        &[
            "taints",
            "consumesCounters",
            "nodeName",
            "nodeSelector",
            "allNodes",
            "bindsToNode",
            "bindingConditions",
            "bindingFailureConditions",
            "allowMultipleAllocations",
            "capacity[].requestPolicy",
        ],
    ),
];

impl Gated {
    /// Fields that are dropped in every version that is served.
    #[must_use]
    pub const fn new(below: &'static str, fields: &'static [&'static str]) -> Gated {
        Gated { below, fields, until: u32::MAX }
    }

    /// Keeps them from this minor version on.
    #[must_use]
    pub const fn until(self, minor: u32) -> Gated {
        Gated { until: minor, ..self }
    }

    /// Removes the fields from `new`; `old` is none for a create.
    pub fn drop_unused(&self, new: &mut Value, old: Option<&Value>) {
        if kubernetes::serves(self.until) {
            return;
        }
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
}
