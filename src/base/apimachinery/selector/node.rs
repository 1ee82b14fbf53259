//! Selectors over nodes: `nodeSelector`, and the terms of a node affinity.

use k8s_openapi::api::core::v1::{NodeSelector, NodeSelectorTerm, PodSpec};

use super::{Labels, Lookup, Operator, Requirement, Selector};

/// One term of a node selector: all requirements must hold.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct NodeTerm {
    labels: Selector,
    fields: Selector,
    empty: bool,
    weight: i32,
}

/// What `matchFields` can select by.
struct Fields<'a> {
    name: &'a str,
}

impl Lookup for Fields<'_> {
    fn lookup(&self, key: &str) -> Option<&str> {
        (key == "metadata.name").then_some(self.name)
    }

    fn all(&self, check: &mut dyn FnMut(&str, &str) -> bool) -> bool {
        check("metadata.name", self.name)
    }
}

impl NodeTerm {
    /// Reads a term; what cannot be read matches nothing.
    pub fn new(term: &NodeSelectorTerm, weight: i32) -> NodeTerm {
        let read = |requirements: &Option<Vec<k8s_openapi::api::core::v1::NodeSelectorRequirement>>| {
            requirements
                .iter()
                .flatten()
                .map(|requirement| {
                    Some(Requirement {
                        key: requirement.key.as_str().into(),
                        operator: Operator::parse(&requirement.operator)?,
                        values: requirement.values.iter().flatten().map(|value| value.as_str().into()).collect(),
                    })
                })
                .collect::<Option<Vec<_>>>()
                .map(Selector::new)
        };
        match (read(&term.match_expressions), read(&term.match_fields)) {
            (Some(labels), Some(fields)) => {
                let empty = labels.is_empty() && fields.is_empty();
                NodeTerm { labels, fields, empty, weight }
            }
            _ => NodeTerm { empty: true, weight, ..NodeTerm::default() },
        }
    }

    /// Whether a node matches. An empty term matches none.
    pub fn matches(&self, name: &str, labels: &Labels) -> bool {
        !self.empty && self.labels.matches(labels) && self.fields.matches(&Fields { name })
    }

    /// Weight of a preferred term.
    pub fn weight(&self) -> i32 {
        self.weight
    }
}

/// Whether a node matches one of the terms.
pub fn matches(selector: &NodeSelector, name: &str, labels: &Labels) -> bool {
    selector.node_selector_terms.iter().any(|term| NodeTerm::new(term, 0).matches(name, labels))
}

/// Whether a pod's `nodeSelector` and its required node affinity both hold for a node.
pub fn admits_node(spec: &PodSpec, name: &str, labels: &Labels) -> bool {
    let affinity = spec.affinity.as_ref().and_then(|affinity| affinity.node_affinity.as_ref());
    let required = affinity.and_then(|affinity| affinity.required_during_scheduling_ignored_during_execution.as_ref());
    Selector::of_map(spec.node_selector.iter().flatten()).matches(labels)
        && required.is_none_or(|required| matches(required, name, labels))
}
