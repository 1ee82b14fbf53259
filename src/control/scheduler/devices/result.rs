//! `status.allocation` of a claim, from the devices that were chosen for it.

use std::collections::HashSet;

use coracle_apimachinery::device_claim::devices;
use coracle_apimachinery::names;
use coracle_apimachinery::ordering::Gather;
use k8s_openapi::api::core::v1::{NodeSelector, NodeSelectorRequirement, NodeSelectorTerm};
use k8s_openapi::api::resource::v1::{
    AllocationResult, DeviceAllocationConfiguration, DeviceAllocationResult, DeviceRequestAllocationResult,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

use super::candidates::Choice;
use super::capacity::portions;
use super::request::{Alternative, Requests};
use crate::world::Node;

/// The allocation of the claim with this index, for a pod on `node`.
pub fn allocation(requests: &Requests, claim: usize, chosen: &[Choice<'_>], node: &Node) -> AllocationResult {
    let chosen: Vec<&Choice> = chosen.iter().filter(|one| requests.requests[one.request].claim == claim).collect();
    let alternative = |choice: &Choice| &requests.requests[choice.request].alternatives[choice.alternative];
    let results = chosen.iter().map(|choice| device_result(alternative(choice), choice));
    let mut used: Vec<&Alternative> = chosen.iter().map(|choice| alternative(choice)).collect();
    used.dedup_by(|a, b| a.name == b.name);
    let mut config = class_config(&used);
    let spec = requests.claims[claim].object.spec.as_ref().and_then(|spec| spec.devices.as_ref());
    for entry in spec.into_iter().flat_map(|spec| spec.config.iter().flatten()) {
        let listed = entry.requests.as_deref();
        if listed.unwrap_or_default().is_empty() || used.iter().any(|used| used.is_among(listed)) {
            let (opaque, requests) = (entry.opaque.clone(), entry.requests.clone());
            config.push(DeviceAllocationConfiguration { source: "FromClaim".to_owned(), opaque, requests });
        }
    }
    // No list stands for all requests.
    for entry in &mut config {
        entry.requests.take_if(|listed| used.iter().all(|used| used.is_among(Some(listed.as_slice()))));
    }
    AllocationResult {
        devices: Some(DeviceAllocationResult { results: non_empty(results.collect()), config: non_empty(config) }),
        node_selector: node_selector(&chosen, node),
        allocation_timestamp: None,
    }
}

/// Whether two allocations have the same devices on the same nodes. The API may have added defaults to one of them.
pub fn is_same(a: &AllocationResult, b: &AllocationResult) -> bool {
    let (left, right) = (devices(a), devices(b));
    a.node_selector == b.node_selector
        && left.len() == right.len()
        && left.iter().zip(right).all(|(a, b)| {
            (&a.request, &a.driver, &a.pool, &a.device, &a.share_id)
                == (&b.request, &b.driver, &b.pool, &b.device, &b.share_id)
        })
}

fn device_result(wanted: &Alternative, choice: &Choice<'_>) -> DeviceRequestAllocationResult {
    let device = choice.device;
    let consumed = portions(&wanted.capacity, device).and_then(non_empty);
    DeviceRequestAllocationResult {
        request: wanted.name.clone(),
        driver: choice.slice.driver.clone(),
        pool: choice.slice.pool.name.clone(),
        device: device.name.clone(),
        admin_access: wanted.is_admin.then_some(true),
        tolerations: non_empty(wanted.tolerations.clone()),
        share_id: device.is_shared.then(names::uuid),
        consumed_capacity: consumed
            .map(|all| all.iter().map(|portion| (portion.name.to_owned(), Quantity::from(portion.amount))).gather()),
        binding_conditions: non_empty(device.binding_conditions.clone()),
        binding_failure_conditions: non_empty(device.failure_conditions.clone()),
        ..DeviceRequestAllocationResult::default()
    }
}

/// The configuration of each class once, for all requests that use the class.
fn class_config(used: &[&Alternative]) -> Vec<DeviceAllocationConfiguration> {
    let mut config = Vec::new();
    for (index, first) in used.iter().enumerate() {
        let has_class = |other: &&&Alternative| other.class_name == first.class_name;
        if used[..index].iter().any(|other| has_class(&other)) {
            continue;
        }
        let names: Vec<String> = used.iter().filter(has_class).map(|other| other.name.clone()).collect();
        config.extend(first.class.config.iter().flatten().map(|entry| DeviceAllocationConfiguration {
            source: "FromClass".to_owned(),
            opaque: entry.opaque.clone(),
            requests: Some(names.clone()),
        }));
    }
    config
}

/// The nodes that reach all the devices; none for every node. Of several terms, only one that `node` matches counts.
fn node_selector(chosen: &[&Choice<'_>], node: &Node) -> Option<NodeSelector> {
    let (mut fields, mut expressions) = (Vec::new(), Vec::new());
    let reaches = || chosen.iter().flat_map(|choice| [&choice.slice.reach, &choice.device.reach]);
    if reaches().any(|reach| reach.node.is_some()) || chosen.iter().any(|choice| choice.device.binds_to_node) {
        let (key, operator) = ("metadata.name".to_owned(), "In".to_owned());
        fields.push(NodeSelectorRequirement { key, operator, values: Some(vec![node.name.to_string()]) });
    } else {
        let terms: Vec<&NodeSelectorTerm> = reaches().filter_map(|reach| reach.term_for(node)).collect();
        fields = distinct(terms.iter().flat_map(|term| term.match_fields.iter().flatten()));
        expressions = distinct(terms.iter().flat_map(|term| term.match_expressions.iter().flatten()));
    }
    let term = NodeSelectorTerm { match_fields: non_empty(fields), match_expressions: non_empty(expressions) };
    (term != NodeSelectorTerm::default()).then(|| NodeSelector { node_selector_terms: vec![term] })
}

fn distinct<'a>(requirements: impl Iterator<Item = &'a NodeSelectorRequirement>) -> Vec<NodeSelectorRequirement> {
    let mut seen = HashSet::new();
    requirements.filter(|&one| seen.insert((&one.key, &one.operator, &one.values))).cloned().collect()
}

fn non_empty<T>(list: Vec<T>) -> Option<Vec<T>> {
    (!list.is_empty()).then_some(list)
}
