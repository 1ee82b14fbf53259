//! What a pod's status says of devices: the claim for its extended resources (KEP-5004), and their health (KEP-4680).

use std::collections::{HashMap, HashSet};

use coracle_apimachinery::device_claim::MAX_HEALTH_MESSAGE;
use coracle_apimachinery::field::{ErrorList, FieldError};
use coracle_apimachinery::json::text;
use coracle_apimachinery::names;
use serde_json::Value;

use crate::field::Field;
use crate::value::list;

/// The regular and the init containers, by name.
fn containers(spec: &Value) -> HashMap<&str, &Value> {
    let all = list(spec, "/initContainers").iter().chain(list(spec, "/containers"));
    all.map(|container| (text(container, "name"), container)).collect()
}

/// `status.extendedResourceClaimStatus`.
pub(crate) fn extended_claim(status: &Field, spec: &Value, errors: &mut ErrorList) {
    let claim = status.get("extendedResourceClaimStatus");
    if !claim.is_set() {
        return;
    }
    let (mappings, containers, mut seen) = (claim.get("requestMappings"), containers(spec), HashSet::new());
    if mappings.is_empty() {
        errors.push(mappings.required("at least one request mapping is required"));
    }
    for mapping in mappings.items() {
        let parts = [mapping.get("containerName"), mapping.get("resourceName"), mapping.get("requestName")];
        let [container, resource, request] = parts;
        match containers.get(container.text()) {
            None => errors.push(
                container.invalid("must match the name of an entry in spec.initContainers.name or spec.containers.name"),
            ),
            Some(found) if found["resources"]["requests"][resource.text()].is_null() => errors.push(resource.invalid(
                "must match the extended resource name of an entry in spec.initContainers.resources.requests or spec.containers.resources.requests",
            )),
            Some(_) => {}
        }
        // Upstream omits the index.
        claim.get("requestName").with(request.value).check(errors, names::dns1123_label);
        if !seen.insert(mapping.value) {
            errors.extend(parts.iter().map(Field::duplicate));
        }
    }
    claim.get("resourceClaimName").check_required(errors, names::dns1123_subdomain);
}

/// `allocatedResourcesStatus` of all containers.
pub(crate) fn health(status: &Field, spec: &Value, errors: &mut ErrorList) {
    // Built on first use, since most pods have no devices.
    let mut known = None;
    for statuses in ["containerStatuses", "initContainerStatuses"] {
        for container in status.get(statuses).items() {
            for resource in container.get("allocatedResourcesStatus").items() {
                let (containers, claims) =
                    known.get_or_insert_with(|| (containers(spec), claim_names(status.value, spec)));
                let (owner, name) = (text(container.value, "name"), resource.get("name"));
                let is_claim = name.text().starts_with("claim:");
                match containers.get(owner) {
                    Some(_) if is_claim && !claims.contains(&(owner, name.text().to_owned())) => errors.push(name.invalid(
                        "must match one of the container's resource claims as 'claim:<claimName>/<requestName>' when container.resources.claims[*].request is set or 'claim:<claimName>' when it is empty",
                    )),
                    Some(found) if !is_claim && found["resources"]["requests"][name.text()].is_null() => {
                        errors.push(name.invalid("must match one of the container's resource requests"))
                    }
                    _ => {}
                }
                devices(&resource.get("resources"), errors);
            }
        }
    }
    status.each("ephemeralContainerStatuses[].allocatedResourcesStatus", &mut |resources| {
        errors.push(resources.forbidden("must not be specified in container status"))
    });
}

/// Each container's name with those under which the health of its claims is reported.
fn claim_names<'a>(status: &'a Value, spec: &'a Value) -> HashSet<(&'a str, String)> {
    let name = |claim: &str, request: &str| match request {
        "" => format!("claim:{claim}"),
        _ => format!("claim:{claim}/{request}"),
    };
    let mut all = HashSet::new();
    for (owner, container) in containers(spec) {
        let claims = list(container, "/resources/claims").iter();
        all.extend(claims.map(|claim| (owner, name(text(claim, "name"), text(claim, "request")))));
    }
    let extended = &status["extendedResourceClaimStatus"];
    // A longer name is invalid, and would be copied for every mapping.
    let claim = Some(text(extended, "resourceClaimName")).filter(|claim| claim.len() <= names::SUBDOMAIN_MAX);
    for mapping in list(extended, "/requestMappings") {
        all.extend(claim.map(|claim| (text(mapping, "containerName"), name(claim, text(mapping, "requestName")))));
    }
    all
}

fn devices(devices: &Field, errors: &mut ErrorList) {
    const HEALTH: [&str; 3] = ["Healthy", "Unhealthy", "Unknown"];
    let mut seen = HashSet::new();
    for device in devices.items() {
        let (id, health, message) = (device.get("resourceID"), device.get("health"), device.get("message"));
        if !HEALTH.contains(&health.text()) {
            errors.push(health.not_supported(&HEALTH));
        }
        if message.value == "" {
            errors.push(message.required("must be non-empty if specified"));
        } else if message.text().len() > MAX_HEALTH_MESSAGE {
            errors.push(FieldError::too_long(message.to_string(), MAX_HEALTH_MESSAGE));
        }
        if !seen.insert(id.text()) {
            errors.push(id.duplicate());
        }
    }
}
