//! Reports the namespaces whose policies exceed their limit or their budget.

use std::collections::{BTreeMap, BTreeSet};

use coracle_common::findings::{Code, Finding, Findings};
use coracle_host::events::{EventType, Recorder};
use k8s_openapi::api::core::v1::ObjectReference;

use super::model::{Direction, Policy};
use crate::proxy::model::Key;

const REMEDY: &str = "use fewer rules and peers there (docs/limits.md)";

#[derive(Default)]
pub struct Overruns {
    /// Arrives after the policies from disk were applied.
    pub recorder: Option<Recorder>,
    /// As of the last plan.
    pub namespaces: BTreeSet<String>,
    recorded: BTreeSet<String>,
}

impl Overruns {
    /// One finding, and for each new namespace an event on the policy with the most rules.
    pub fn report(&mut self, policies: &BTreeMap<Key, Policy>, findings: &Findings) {
        let finding = self.namespaces.first().map(|namespace| Finding::new(message(namespace), REMEDY));
        findings.set(Code::NetworkPolicyBudget, finding);
        let Some(recorder) = &self.recorder else { return };
        for namespace in self.namespaces.difference(&self.recorded) {
            let own = policies.iter().filter(|(key, _)| key.namespace == *namespace);
            let Some((key, policy)) = own.max_by_key(|(_, policy)| rule_count(policy)) else { continue };
            let object = ObjectReference {
                api_version: Some("networking.k8s.io/v1".into()),
                kind: Some("NetworkPolicy".into()),
                namespace: Some(namespace.clone()),
                name: Some(key.name.clone()),
                uid: Some(policy.uid.clone()),
                ..ObjectReference::default()
            };
            recorder.record(object, EventType::Warning, "RulesLeftOut", format!("{}; {REMEDY}", message(namespace)));
        }
        self.recorded.clone_from(&self.namespaces);
    }
}

fn message(namespace: &str) -> String {
    format!("the NetworkPolicies of namespace {namespace} exceed its limit: further rules allow nothing")
}

fn rule_count(policy: &Policy) -> usize {
    Direction::ALL.into_iter().filter_map(|direction| policy.rules(direction)).map(<[_]>::len).sum()
}
