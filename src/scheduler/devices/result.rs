//! `status.allocation` of a claim, from the devices that were chosen for it.

use k8s_openapi::api::core::v1::{NodeSelector, NodeSelectorRequirement, NodeSelectorTerm};
use k8s_openapi::api::resource::v1::{
    AllocationResult, DeviceAllocationConfiguration, DeviceAllocationResult, DeviceRequestAllocationResult,
};

use super::request::{Alternative, Requests};
use super::search::Choice;

/// The allocation of the claim with this index.
pub fn allocation(requests: &Requests, claim: usize, chosen: &[Choice<'_>]) -> AllocationResult {
    let chosen: Vec<&Choice> = chosen.iter().filter(|one| requests.requests[one.request].claim == claim).collect();
    let alternative = |choice: &Choice| &requests.requests[choice.request].alternatives[choice.alternative];
    let results = chosen.iter().map(|choice| DeviceRequestAllocationResult {
        request: alternative(choice).name.clone(),
        driver: choice.slice.driver.clone(),
        pool: choice.slice.pool.name.clone(),
        device: choice.device.name.clone(),
        admin_access: alternative(choice).is_admin.then_some(true),
        ..DeviceRequestAllocationResult::default()
    });
    let mut used: Vec<&Alternative> = chosen.iter().map(|choice| alternative(choice)).collect();
    used.dedup_by(|a, b| a.name == b.name);
    let mut config = class_config(&used);
    let own = requests.claims[claim].object.spec.devices.iter().flat_map(|spec| spec.config.iter().flatten());
    for entry in own {
        let names = entry.requests.as_deref();
        if names.unwrap_or_default().is_empty() || used.iter().any(|used| used.is_among(names)) {
            let (opaque, requests) = (entry.opaque.clone(), entry.requests.clone());
            config.push(DeviceAllocationConfiguration { source: "FromClaim".to_owned(), opaque, requests });
        }
    }
    AllocationResult {
        devices: Some(DeviceAllocationResult { results: non_empty(results.collect()), config: non_empty(config) }),
        node_selector: node_selector(&chosen),
        allocation_timestamp: None,
    }
}

/// The configuration of each class once, for all requests that use the class.
fn class_config(used: &[&Alternative]) -> Vec<DeviceAllocationConfiguration> {
    let mut config = Vec::new();
    for (index, first) in used.iter().enumerate() {
        let is_same = |other: &&&Alternative| other.class_name == first.class_name;
        if used[..index].iter().any(|other| is_same(&other)) {
            continue;
        }
        let names: Vec<String> = used.iter().filter(is_same).map(|other| other.name.clone()).collect();
        config.extend(first.class.config.iter().flatten().map(|entry| DeviceAllocationConfiguration {
            source: "FromClass".to_owned(),
            opaque: entry.opaque.clone(),
            requests: Some(names.clone()),
        }));
    }
    config
}

/// The nodes that reach all the devices; none for every node. The selector of a slice has exactly one term.
fn node_selector(chosen: &[&Choice<'_>]) -> Option<NodeSelector> {
    let (mut fields, mut expressions) = (Vec::new(), Vec::new());
    if let Some(node) = chosen.iter().find_map(|choice| choice.slice.node.clone()) {
        let (key, operator) = ("metadata.name".to_owned(), "In".to_owned());
        fields.push(NodeSelectorRequirement { key, operator, values: Some(vec![node]) });
    } else {
        let mut terms: Vec<&NodeSelectorTerm> = Vec::new();
        for term in chosen.iter().flat_map(|choice| &choice.slice.selector).flat_map(|one| &one.node_selector_terms) {
            if !terms.contains(&term) {
                terms.push(term);
                fields.extend(term.match_fields.iter().flatten().cloned());
                expressions.extend(term.match_expressions.iter().flatten().cloned());
            }
        }
    }
    let term = NodeSelectorTerm { match_fields: non_empty(fields), match_expressions: non_empty(expressions) };
    (term != NodeSelectorTerm::default()).then(|| NodeSelector { node_selector_terms: vec![term] })
}

fn non_empty<T>(list: Vec<T>) -> Option<Vec<T>> {
    (!list.is_empty()).then_some(list)
}
