//! What a pod holds of its ResourceClaims: `DATA/agent/pods/<uid>/resource-claims.json`.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Container;
use serde::{Deserialize, Serialize};

use super::protocol::{Claim, Device};

pub(super) const FILE: &str = "resource-claims.json";

/// Devices by the name of their driver.
pub type Devices = BTreeMap<String, Vec<Device>>;

/// An entry of a pod's `spec.resourceClaims`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Held {
    /// The name that containers use.
    pub entry: String,
    /// The claim behind it.
    pub claim: Claim,
    /// Every driver of the allocation; the lists are empty until the claim has been prepared.
    pub devices: Devices,
}

/// The claims that a container names, each with the devices of the requests that it names.
pub(super) fn of_container(held: &[Held], container: &Container) -> Vec<Held> {
    let named: Vec<_> = container.resources.iter().flat_map(|resources| resources.claims.iter().flatten()).collect();
    let narrowed = held.iter().filter_map(|held| {
        let own = named.iter().filter(|named| named.name == held.entry);
        let requests: Vec<&str> = own.map(|named| named.request.as_deref().unwrap_or_default()).collect();
        let satisfies = |device: &Device, request: &str| {
            let mut names = device.requests.iter();
            request.is_empty()
                || device.requests.is_empty()
                || names.any(|name| name.split('/').next() == Some(request))
        };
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
            let own = of_container(&held, &from_value(json!({"name": "c", "resources": {"claims": claims}})).unwrap());
            own.iter().flat_map(|held| held.devices.values().flatten()).map(|one| one.name.as_str()).collect::<String>()
        };
        assert_eq!(names(json!([{"name": "gpus"}])), "abc");
        assert_eq!(names(json!([{"name": "gpus", "request": "x"}])), "ac");
        assert_eq!(names(json!([{"name": "gpus", "request": "y"}])), "bc");
        assert_eq!(names(json!([{"name": "other"}])), "");
    }
}
