//! Webhook configurations, policies and bindings as they are now on this server. Whoever reads them first after a change takes it in:
//! there is no task, and a request without any of them costs one comparison.

use super::policy::Bound;
use super::policy::definition::{Binding, Policy};
use super::webhooks::Hook;
use coracle_apimachinery::status::Status;
use coracle_storage::live::{Fold, Live};
use coracle_store::{KeyValue, Store};
use serde_json::Value;
use std::collections::BTreeMap;
use std::sync::Arc;

const PREFIX: &str = "/registry/admissionregistration.k8s.io/";

/// What a request passes, in the order in which it passes them.
#[derive(Clone, Default)]
pub struct Configured {
    pub mutating_policies: Arc<[Bound]>,
    pub mutating_webhooks: Arc<[Arc<Hook>]>,
    pub validating_policies: Arc<[Bound]>,
    pub validating_webhooks: Arc<[Arc<Hook>]>,
}

impl Configured {
    /// What these objects configure, each under `plural/name`.
    pub fn of(objects: &BTreeMap<String, Value>) -> Configured {
        let mut index = Index::default();
        for (key, object) in objects {
            index.insert(key, Some(object));
        }
        index.assemble()
    }

    /// These, followed by `later`.
    #[must_use]
    pub fn before(self, later: Configured) -> Configured {
        Configured {
            mutating_policies: joined(self.mutating_policies, later.mutating_policies),
            mutating_webhooks: joined(self.mutating_webhooks, later.mutating_webhooks),
            validating_policies: joined(self.validating_policies, later.validating_policies),
            validating_webhooks: joined(self.validating_webhooks, later.validating_webhooks),
        }
    }
}

fn joined<T: Clone>(first: Arc<[T]>, second: Arc<[T]>) -> Arc<[T]> {
    match (first.is_empty(), second.is_empty()) {
        (true, _) => second,
        (_, true) => first,
        _ => first.iter().chain(second.iter()).cloned().collect(),
    }
}

/// All configurations. Cheap to read.
pub struct Configurations {
    live: Live<Index>,
}

impl Configurations {
    pub fn new(store: Store) -> Configurations {
        Configurations { live: Live::new(store, PREFIX) }
    }

    /// The configurations, complete up to the newest write that this server knows.
    ///
    /// # Errors
    /// The store cannot be read.
    pub fn read(&self) -> Result<Configured, Status> {
        Ok(self.live.read().map_err(Status::internal)?.configured.clone())
    }
}

/// Configurations by name, the order in which upstream calls them.
#[derive(Default)]
struct Index {
    hooks: [BTreeMap<String, Vec<Arc<Hook>>>; 2],
    policies: [BTreeMap<String, Arc<Policy>>; 2],
    bindings: [BTreeMap<String, Arc<Binding>>; 2],
    configured: Configured,
}

/// Mutating and validating configurations lie beside each other.
const MUTATING: usize = 0;
const VALIDATING: usize = 1;

impl Index {
    /// Takes in one configuration; none deletes it.
    fn set(&mut self, key: &str, object: Option<&Value>) {
        self.insert(key, object);
        self.configured = self.assemble();
    }

    fn insert(&mut self, key: &str, object: Option<&Value>) {
        let Some((resource, name)) = key.split_once('/') else { return };
        let kind = if resource.starts_with("mutating") { MUTATING } else { VALIDATING };
        match resource {
            "mutatingwebhookconfigurations" | "validatingwebhookconfigurations" => {
                let hooks = object.and_then(|object| object["webhooks"].as_array()).into_iter().flatten();
                put(
                    &mut self.hooks[kind],
                    name,
                    object.map(|_| hooks.filter_map(|own| Hook::new(name, own)).map(Arc::new).collect()),
                );
            }
            "mutatingadmissionpolicies" | "validatingadmissionpolicies" => {
                put(&mut self.policies[kind], name, object.and_then(Policy::new).map(Arc::new));
            }
            "mutatingadmissionpolicybindings" | "validatingadmissionpolicybindings" => {
                put(&mut self.bindings[kind], name, object.and_then(Binding::new).map(Arc::new));
            }
            _ => {}
        }
    }

    fn assemble(&self) -> Configured {
        Configured {
            mutating_policies: self.bound(MUTATING),
            mutating_webhooks: self.hooks[MUTATING].values().flatten().cloned().collect(),
            validating_policies: self.bound(VALIDATING),
            validating_webhooks: self.hooks[VALIDATING].values().flatten().cloned().collect(),
        }
    }

    /// Policies with their bindings; one without does nothing.
    fn bound(&self, kind: usize) -> Arc<[Bound]> {
        let bound = self.policies[kind].iter().map(|(name, policy)| Bound {
            policy: policy.clone(),
            bindings: self.bindings[kind].values().filter(|binding| binding.policy == *name).cloned().collect(),
        });
        bound.filter(|bound| !bound.bindings.is_empty()).collect()
    }
}

fn put<T>(map: &mut BTreeMap<String, T>, name: &str, value: Option<T>) {
    match value {
        Some(value) => map.insert(name.to_owned(), value),
        None => map.remove(name),
    };
}

impl Fold for Index {
    fn put(&mut self, key: &str, row: &KeyValue) {
        self.set(key, serde_json::from_slice(&row.value).ok().as_ref());
    }

    fn delete(&mut self, key: &str) {
        self.set(key, None);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use coracle_storage::objects::testing::World;
    use serde_json::json;

    #[test]
    fn changes_count_from_the_next_request_on() {
        let mut world = World::new();
        let group = "admissionregistration.k8s.io";
        let configurations = Configurations::new(world.objects.store().clone());
        assert!(configurations.read().unwrap().validating_webhooks.is_empty());
        let configuration = |name: &str, hooks: &[&str]| {
            let hooks: Vec<Value> = hooks.iter().map(|name| json!({ "name": name })).collect();
            json!({ "metadata": { "name": name }, "webhooks": hooks })
        };
        world.put(group, "validatingwebhookconfigurations", configuration("b", &["z", "a"]));
        world.put(group, "validatingwebhookconfigurations", configuration("a", &["m"]));
        let names = |configurations: &Configurations| -> Vec<String> {
            configurations.read().unwrap().validating_webhooks.iter().map(|hook| hook.name.clone()).collect()
        };
        assert_eq!(names(&configurations), ["m", "z", "a"]);
        world.delete(group, "validatingwebhookconfigurations", "", "a");
        assert_eq!(names(&configurations), ["z", "a"]);

        world.put(group, "validatingadmissionpolicies", json!({ "metadata": { "name": "p" }, "spec": {} }));
        assert!(configurations.read().unwrap().validating_policies.is_empty(), "nothing binds it");
        let binding =
            json!({ "metadata": { "name": "q" }, "spec": { "policyName": "p", "validationActions": ["Deny"] } });
        world.put(group, "validatingadmissionpolicybindings", binding);
        assert_eq!(configurations.read().unwrap().validating_policies[0].bindings[0].actions, ["Deny"]);
    }
}
