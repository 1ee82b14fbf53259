//! What a pod holds of its ResourceClaims: `DATA/agent/pods/<uid>/resource-claims.json`.

use std::collections::BTreeMap;

use coracle_apimachinery::device_claim;
use k8s_openapi::api::core::v1::{Container, Pod};
use serde::{Deserialize, Serialize};

use super::protocol::{Claim, Device};

pub(super) const FILE: &str = "resource-claims.json";

/// Devices by the name of their driver.
pub type Devices = BTreeMap<String, Vec<Device>>;

/// An entry of a pod's `spec.resourceClaims`, or the claim for its extended resources.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Held {
    /// The name that containers use; empty for the extended resources.
    pub entry: String,
    /// The claim behind it.
    pub claim: Claim,
    /// Every driver of the allocation; the lists are empty until the claim has been prepared.
    pub devices: Devices,
}

impl Held {
    /// The requests of this claim that a container uses; an empty one stands for all.
    pub(super) fn requests_of<'a>(&self, pod: &'a Pod, container: &'a Container) -> Vec<&'a str> {
        if self.entry.is_empty() {
            let own = device_claim::extended_requests(pod).iter().filter(|one| one.container_name == container.name);
            return own.map(|one| one.request_name.as_str()).collect();
        }
        let named = container.resources.iter().flat_map(|resources| resources.claims.iter().flatten());
        named.filter(|one| one.name == self.entry).map(|one| one.request.as_deref().unwrap_or_default()).collect()
    }
}

/// Whether a device belongs to a request, or to one of its alternatives.
pub(super) fn satisfies(device: &Device, request: &str) -> bool {
    let mut names = device.requests.iter();
    request.is_empty() || device.requests.is_empty() || names.any(|name| name.split('/').next() == Some(request))
}

/// The claims that a container uses, each with the devices of the requests that it uses.
pub(super) fn of_container(held: &[Held], pod: &Pod, container: &Container) -> Vec<Held> {
    let narrowed = held.iter().filter_map(|held| {
        let requests = held.requests_of(pod, container);
        let mut held = (!requests.is_empty()).then(|| held.clone())?;
        for devices in held.devices.values_mut() {
            devices.retain(|device| requests.iter().any(|request| satisfies(device, request)));
        }
        Some(held)
    });
    narrowed.collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    #[test]
    fn a_container_gets_the_devices_of_the_claims_and_requests_that_it_names() {
        let device =
            |name: &str, requests: Value| json!({"requests": requests, "pool": "p", "name": name, "cdi_ids": []});
        let devices =
            json!({"gpu.org": [device("a", json!(["x"])), device("b", json!(["y/small"])), device("c", json!([]))]});
        let claim = json!({"namespace": "n", "uid": "u", "name": "gpus"});
        let held: Vec<Held> = from_value(json!([{"entry": "gpus", "claim": claim, "devices": devices}])).unwrap();
        let names = |claims: Value| {
            let container = from_value(json!({"name": "c", "resources": {"claims": claims}})).unwrap();
            let own = of_container(&held, &Pod::default(), &container);
            own.iter().flat_map(|held| held.devices.values().flatten()).map(|one| one.name.as_str()).collect::<String>()
        };
        assert_eq!(names(json!([{"name": "gpus"}])), "abc");
        assert_eq!(names(json!([{"name": "gpus", "request": "x"}])), "ac");
        assert_eq!(names(json!([{"name": "gpus", "request": "y"}])), "bc");
        assert_eq!(names(json!([{"name": "other"}])), "");
    }

    #[test]
    fn the_pods_status_says_which_container_gets_which_extended_resource() {
        let claim = json!({"namespace": "n", "uid": "u", "name": "made"});
        let held: Held = from_value(json!({"entry": "", "claim": claim, "devices": {}})).unwrap();
        let mapping = |container: &str, request: &str| json!({"containerName": container, "resourceName": "a.org/b", "requestName": request});
        let status = json!({"resourceClaimName": "made", "requestMappings": [mapping("a", "x"), mapping("b", "y"), mapping("a", "z")]});
        let pod: Pod = from_value(json!({"status": {"extendedResourceClaimStatus": status}})).unwrap();
        let requests =
            |name: &str| held.requests_of(&pod, &Container { name: name.into(), ..Container::default() }).concat();
        assert_eq!(["a", "b", "c"].map(requests), ["xz", "y", ""]);
    }
}
