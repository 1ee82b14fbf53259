//! What one pod may cost the scheduler, which compares each of its terms with every pod or node while all other pods wait.

use std::collections::BTreeSet;

use coracle_apimachinery::ordering::Gather;
use k8s_openapi::api::core::v1::PodSpec;

use super::devices::extended::is_providable;

/// Terms of pod affinity and anti-affinity, and topology spread constraints.
const POD_TERMS: usize = 128;
/// Terms of node affinity; some operators write one for each node.
const NODE_TERMS: usize = 1024;
const VOLUMES: usize = 1024;
/// Entries of `spec.resourceClaims`; the search for devices recurses over them.
pub const RESOURCE_CLAIMS: usize = 64;
/// The message of a pod that does not fit names each.
const EXTENDED_RESOURCES: usize = 128;

fn count<T>(list: &Option<Vec<T>>) -> usize {
    list.as_ref().map_or(0, Vec::len)
}

/// The limit that a pod passes.
pub fn exceeded(spec: &PodSpec) -> Option<String> {
    let (mut pod_terms, mut node_terms) = (count(&spec.topology_spread_constraints), 0);
    let affinity = spec.affinity.as_ref();
    if let Some(terms) = affinity.and_then(|affinity| affinity.pod_affinity.as_ref()) {
        pod_terms += count(&terms.required_during_scheduling_ignored_during_execution);
        pod_terms += count(&terms.preferred_during_scheduling_ignored_during_execution);
    }
    if let Some(terms) = affinity.and_then(|affinity| affinity.pod_anti_affinity.as_ref()) {
        pod_terms += count(&terms.required_during_scheduling_ignored_during_execution);
        pod_terms += count(&terms.preferred_during_scheduling_ignored_during_execution);
    }
    if let Some(terms) = affinity.and_then(|affinity| affinity.node_affinity.as_ref()) {
        let required = terms.required_during_scheduling_ignored_during_execution.as_ref();
        node_terms += required.map_or(0, |required| required.node_selector_terms.len());
        node_terms += count(&terms.preferred_during_scheduling_ignored_during_execution);
    }
    let containers = spec.containers.iter().chain(spec.init_containers.iter().flatten());
    let requests = containers.filter_map(|container| container.resources.as_ref()?.requests.as_ref());
    let extended: BTreeSet<&String> = requests.flat_map(|list| list.keys()).filter(|name| is_providable(name)).gather();
    let sizes = [
        ("terms of pod affinity and topology spread", pod_terms, POD_TERMS),
        ("terms of node affinity", node_terms, NODE_TERMS),
        ("volumes", count(&spec.volumes), VOLUMES),
        ("resource claims", count(&spec.resource_claims), RESOURCE_CLAIMS),
        ("extended resources", extended.len(), EXTENDED_RESOURCES),
    ];
    let (what, size, limit) = sizes.into_iter().find(|(_, size, limit)| size > limit)?;
    Some(format!("the pod has {size} {what}; the limit is {limit}"))
}

#[cfg(test)]
mod tests {
    use serde_json::{Map, Value, json};

    use super::{RESOURCE_CLAIMS, exceeded};
    use crate::decide::{Decision, Nominations, decide};
    use crate::testing::{node, pod, world};

    #[test]
    fn a_pod_with_too_many_resource_claims_is_unschedulable() {
        let message = |n: usize| {
            let claims = vec![json!({"name": "c", "resourceClaimName": "c"}); n];
            exceeded(&serde_json::from_value(json!({"containers": [], "resourceClaims": claims})).unwrap())
        };
        assert_eq!(message(RESOURCE_CLAIMS), None);
        assert!(message(RESOURCE_CLAIMS + 1).unwrap().contains("65 resource claims"));
    }

    #[test]
    fn a_pod_past_a_limit_of_the_scheduler_is_unschedulable_and_names_it() {
        let spec = |what: &str, n: usize| match what {
            "terms of pod" => json!({"affinity": {"podAntiAffinity": {
                "requiredDuringSchedulingIgnoredDuringExecution": vec![json!({"topologyKey": "zone"}); n]}}}),
            "terms of node" => json!({"affinity": {"nodeAffinity": {
                "preferredDuringSchedulingIgnoredDuringExecution": vec![json!({"weight": 1, "preference": {}}); n]}}}),
            "volumes" => json!({"volumes": vec![json!({"name": "v"}); n]}),
            _ => {
                let requests: Map<String, Value> = (0..n).map(|n| (format!("example.com/r{n}"), json!("0"))).collect();
                json!({"containers": [{"name": "c", "resources": {"requests": requests}}]})
            }
        };
        let world = world(&[node("a", json!({}))], &[]);
        for (what, limit) in [("terms of pod", 128), ("terms of node", 1024), ("volumes", 1024), ("extended", 128)] {
            let decided =
                |n| decide(&world, &Nominations::new(), &pod("p", json!({"spec": spec(what, n)})), &mut Box::default());
            assert!(matches!(decided(limit), Decision::Bind(_)), "{what}");
            let Decision::Unschedulable { message, .. } = decided(limit + 1) else { panic!("{what}") };
            assert!(message.contains(&format!("{} {what}", limit + 1)) && message.ends_with(&format!(" {limit}")));
        }
    }
}
