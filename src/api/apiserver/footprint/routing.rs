//! Which Secrets and ConfigMaps the routes name. Nothing is derived from the others.
//!
//! Every route counts, whatever its class and even while the ingress is disabled. A restart, the deletion of an IngressClass, or one
//! write of a Gateway or of the ingress's settings can hand all of them to the built-in proxy, and the total cannot refuse those.

use super::census::SYSTEM;
use super::derived::{self, member};
use crate::kinds::resources::Resource;
use coracle_apimachinery::{json, scan};
use coracle_storage::objects::prefix;
use coracle_store::Store;
use parking_lot::Mutex;
use std::collections::BTreeMap;

/// No kind names an object deeper in its `spec`.
const DEPTH_MAX: usize = 5;
/// The bytes of an entry in [`Names`], without its name.
const ENTRY: u64 = 64;

/// Secrets and ConfigMaps as `NAMESPACE/NAME`, each with the number of hosts that have their own copy of its data.
pub type Names = BTreeMap<String, u64>;

/// What this server knows about the use of objects.
#[derive(Default)]
pub struct Routing {
    known: Mutex<Known>,
}

#[derive(Default)]
struct Known {
    /// `None` before the first count.
    counted: Option<Names>,
    /// What the writes have added that no count has seen.
    admitted: Names,
}

/// The weight of routes, and what they name.
#[derive(Default)]
pub struct Tally {
    pub weight: u64,
    pub names: Names,
}

/// Weighs stored objects by their use. It must get the Secrets and ConfigMaps last.
pub struct Survey {
    routes: Tally,
    earlier: Names,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// A route, or an object that configures routes.
    Route,
    /// A Secret or a ConfigMap.
    Data,
    Unrelated,
}

impl Role {
    pub fn of(resource: &Resource) -> Self {
        match (&*resource.group, &*resource.kind) {
            ("", "Secret" | "ConfigMap") => Self::Data,
            ("networking.k8s.io", "Ingress") => Self::Route,
            (group, _) if super::weight::ROUTING_GROUPS.contains(&group) => Self::Route,
            _ => Self::Unrelated,
        }
    }
}

impl Routing {
    /// What storing `value` in place of `stored` adds to the derived bytes. Pass its names to [`Routing::admit`].
    pub fn growth(&self, store: &Store, resource: &Resource, value: &[u8], stored: Option<&[u8]>) -> Tally {
        let difference = |weigh: &dyn Fn(&[u8]) -> u64| Tally {
            weight: weigh(value).saturating_sub(stored.map_or(0, weigh)),
            names: Names::new(),
        };
        match Role::of(resource) {
            Role::Unrelated => difference(&|json| derived::weigh(resource, json)),
            Role::Data => {
                let (hosts, is_counted) = self.hosts(&key(value));
                // A route that another server has admitted may name it. The next count corrects an estimate that is too high.
                difference(&|json| match hosts {
                    Some(hosts) => derived::named(json, hosts),
                    None if is_counted || resource.kind == "Secret" => derived::weigh(resource, json),
                    None => derived::data(json),
                })
            }
            Role::Route => {
                let (mut new, mut old) = (Tally::default(), Tally::default());
                new.add(derived::weigh(resource, value), value);
                if let Some(stored) = stored {
                    old.add(derived::weigh(resource, stored), stored);
                }
                self.with_data(store, new, &old)
            }
        }
    }

    /// What `new` adds to `old`, including the data of the objects that it names.
    fn with_data(&self, store: &Store, mut new: Tally, old: &Tally) -> Tally {
        new.weight = new.weight.saturating_sub(old.weight);
        new.names.retain(|name, hosts| {
            let is_named = old.names.contains_key(name) || self.hosts(name).0.is_some();
            *hosts = hosts.saturating_sub(old.names.get(name).copied().unwrap_or(0));
            if is_named && *hosts == 0 {
                return false;
            }
            // Only a count forgets an admitted name, and only weight brings about a count.
            new.weight += ENTRY + name.len() as u64;
            for plural in ["secrets", "configmaps"] {
                // The proxy gets nothing of an object that cannot be decrypted either.
                if let Ok(Some(row)) = store.get((prefix("", plural, "") + name.as_str()).as_bytes()) {
                    let json = &row.value;
                    new.weight += if is_named { *hosts * derived::data(json) } else { derived::named(json, *hosts) };
                }
            }
            true
        });
        new
    }

    pub fn admit(&self, names: Names) {
        let mut known = self.known.lock();
        for (name, hosts) in names {
            *known.admitted.entry(name).or_default() += hosts;
        }
    }

    /// The entry of `name` in [`Names`], and whether there has been a count.
    fn hosts(&self, name: &str) -> (Option<u64>, bool) {
        let known = self.known.lock();
        let entries = known.counted.iter().chain([&known.admitted]).filter_map(|names| names.get(name).copied());
        (entries.reduce(u64::saturating_add), known.counted.is_some())
    }

    pub fn begin_count(&self) -> Survey {
        Survey { routes: Tally::default(), earlier: self.known.lock().admitted.clone() }
    }

    pub fn end_count(&self, survey: Survey) {
        let mut known = self.known.lock();
        known.admitted.retain(|name, hosts| survey.earlier.get(name) != Some(&*hosts));
        known.counted = Some(survey.routes.names);
    }
}

impl Survey {
    /// The bytes that are derived from a stored object.
    pub fn weigh(&mut self, resource: &Resource, namespace: &str, json: &[u8]) -> u64 {
        match Role::of(resource) {
            Role::Unrelated => derived::weigh(resource, json),
            Role::Route => {
                self.routes.add(derived::weigh(resource, json), json);
                std::mem::take(&mut self.routes.weight)
            }
            Role::Data => match self.routes.names.get(&key(json)) {
                Some(hosts) => derived::named(json, *hosts),
                // Routes use the default certificate and those of resolvers without naming them.
                None if namespace == SYSTEM => derived::weigh(resource, json),
                None => 0,
            },
        }
    }
}

impl Tally {
    fn add(&mut self, weight: u64, json: &[u8]) {
        self.weight += weight;
        let json = text(json);
        let namespace = member(json, &["metadata", "namespace"]);
        self.search(namespace, member(json, &["spec"]), 0);
        for (key, value) in scan::entries(member(json, &["metadata", "annotations"])) {
            if key.ends_with("/auth-proxy-set-headers\"") {
                self.name(namespace, value, derived::at_least_one(json, &["spec", "rules"]));
            } else if key.contains("ingress.kubernetes.io/") && key.ends_with("-secret\"") {
                self.name(namespace, value, 0);
            }
        }
    }

    /// Finds references by the names of their fields, such as `secretName`, `rootCAsSecrets` and `caCertificateRefs`.
    fn search(&mut self, namespace: &str, json: &str, depth: usize) {
        if depth > DEPTH_MAX {
            return;
        }
        if json.starts_with('[') {
            return scan::items(json).for_each(|item| self.search(namespace, item, depth + 1));
        }
        for (field, value) in scan::entries(json) {
            if ["secret", "Secret", "configMap", "ertificateRef"].iter().any(|part| field.contains(part)) {
                self.reference(namespace, value);
            } else {
                self.search(namespace, value, depth + 1);
            }
        }
    }

    /// `json` is a name, an object with a name, or a list of either.
    fn reference(&mut self, namespace: &str, json: &str) {
        let all = if json.starts_with('[') { scan::items(json).collect() } else { vec![json] };
        for one in all {
            if one.starts_with('{') {
                self.name(scan::find_str(one, &["namespace"]).unwrap_or(namespace), member(one, &["name"]), 0);
            } else {
                self.name(namespace, one, 0);
            }
        }
    }

    /// Both are raw JSON. An annotation may repeat its own namespace before the name.
    fn name(&mut self, namespace: &str, name: &str, hosts: u64) {
        let Ok(written) = json::from_slice::<String>(name.as_bytes()) else { return };
        let name = written.rsplit('/').next().unwrap_or_default().trim();
        *self.names.entry(format!("{}/{name}", namespace.trim_matches('"'))).or_default() += hosts;
    }
}

/// The key of an object in [`Names`].
fn key(json: &[u8]) -> String {
    ["namespace", "name"].map(|field| scan::text(json, &["metadata", field]).unwrap_or_default()).join("/")
}

fn text(json: &[u8]) -> &str {
    std::str::from_utf8(json).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn each_form_of_a_reference_is_found() {
        let annotations = json!({
            "nginx.ingress.kubernetes.io/auth-proxy-set-headers": "a/headers",
            "nginx.ingress.kubernetes.io/auth-secret": "users\n",
        });
        let spec = json!({
            "rules": [{}, {}],
            "tls": [{"secretName": "tls"}],
            "listeners": [{"tls": {"certificateRefs": [{"name": "shared", "namespace": "b"}]}}],
            "validation": {"caCertificateRefs": [{"name": "ca"}]},
            "rootCAs": [{"configMap": "root"}],
            "clientAuth": {"secretNames": ["client"]},
        });
        let object = json!({"metadata": {"namespace": "a", "annotations": annotations}, "spec": spec});
        let mut tally = Tally::default();
        tally.add(0, object.to_string().as_bytes());
        let found: Vec<_> = tally.names.iter().map(|(name, hosts)| format!("{name} {hosts}")).collect();
        assert_eq!(found, ["a/ca 0", "a/client 0", "a/headers 2", "a/root 0", "a/tls 0", "a/users 0", "b/shared 0"]);
    }

    #[tokio::test]
    async fn a_new_name_has_weight_even_without_its_object() {
        let h = crate::testing::Harness::new();
        let naming = |name: &str| Tally { weight: 0, names: Names::from([(name.to_owned(), 0)]) };
        let added = |name| Routing::default().with_data(h.server.backend().store(), naming(name), &naming("a/old"));
        assert_eq!([added("a/old").weight, added("a/new").weight], [0, ENTRY + 5]);
    }
}
