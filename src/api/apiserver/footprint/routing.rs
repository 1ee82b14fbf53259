//! Which routes the built-in proxy serves, and which Secrets and ConfigMaps they name. Nothing is derived from the others.
//!
//! In doubt, an object counts. So does every route of the Gateway API, because a tenant can hand all of them to the proxy by one
//! write of their Gateway.

use super::census::{self, SYSTEM};
use super::derived::{self, member};
use crate::kinds::resources::Resource;
use coracle_apimachinery::{json, scan};
use coracle_storage::objects::prefix;
use coracle_store::{Store, StoreError};
use coracle_tasks::budget;
use parking_lot::Mutex;
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

const NETWORKING: &str = "networking.k8s.io";
const CONTROLLER: &str = "coracle.io/ingress";
/// The classes that can be served without an IngressClass.
const IMPLIED_CLASSES: [&str; 3] = ["coracle", "traefik", "nginx"];
/// The leader sets it on every Ingress that is served.
const SERVED_ANNOTATION: &str = "coracle.io/ingress-addresses";
/// No kind names an object deeper in its `spec`.
const DEPTH_MAX: usize = 5;
/// The bytes of an entry in [`Names`], without its name.
const ENTRY: u64 = 64;

/// Secrets and ConfigMaps as `NAMESPACE/NAME`, each with the number of hosts that have their own copy of its data.
pub type Names = BTreeMap<String, u64>;

/// What this server knows about the use of objects.
#[derive(Default)]
pub struct Routing {
    pub is_disabled: AtomicBool,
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
    /// `None` while the ingress is disabled.
    classes: Option<Classes>,
    routes: Tally,
    earlier: Names,
}

/// Whether each IngressClass is ours.
struct Classes(BTreeMap<String, bool>);

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// A route, or an object that configures routes.
    Route,
    Class,
    /// A Secret or a ConfigMap.
    Data,
    Unrelated,
}

impl Role {
    pub fn of(resource: &Resource) -> Self {
        match (&*resource.group, &*resource.kind) {
            ("", "Secret" | "ConfigMap") => Self::Data,
            (NETWORKING, "IngressClass") => Self::Class,
            (NETWORKING, "Ingress") => Self::Route,
            (group, _) if super::weight::ROUTING_GROUPS.contains(&group) => Self::Route,
            _ => Self::Unrelated,
        }
    }
}

impl Routing {
    /// What storing `value` in place of `stored` adds to the derived bytes. Pass its names to [`Routing::admit`].
    pub fn growth(
        &self,
        store: &Store,
        resource: &Resource,
        value: &[u8],
        stored: Option<&[u8]>,
    ) -> Result<Tally, StoreError> {
        let difference = |weigh: &dyn Fn(&[u8]) -> u64| Tally {
            weight: weigh(value).saturating_sub(stored.map_or(0, weigh)),
            names: Names::new(),
        };
        let (mut new, mut old) = (Tally::default(), Tally::default());
        match Role::of(resource) {
            Role::Unrelated => return Ok(difference(&|json| derived::weigh(resource, json))),
            _ if self.is_disabled.load(Ordering::Relaxed) => {}
            Role::Data => {
                let (hosts, is_counted) = self.hosts(&key(value));
                // A route that another server has admitted may name it. The next count corrects an estimate that is too high.
                return Ok(difference(&|json| match hosts {
                    Some(hosts) => derived::named(json, hosts),
                    None if is_counted || resource.kind == "Secret" => derived::weigh(resource, json),
                    None => derived::data(json),
                }));
            }
            Role::Route => {
                let classes = Classes::read(store)?;
                new.add_if_served(&classes, resource, value);
                if let Some(stored) = stored {
                    old.add_if_served(&classes, resource, stored);
                }
            }
            // Its controller is immutable, so only its creation adopts Ingresses.
            Role::Class if stored.is_none() && is_ours(value) => {
                let (classes, name) = (Classes::read(store)?, scan::text(value, &["metadata", "name"]));
                budget::off_workers(|| {
                    census::visit(store, prefix(NETWORKING, "ingresses", "").as_bytes(), &mut |row| {
                        if class_of(&row.value) == name && !classes.serves(&row.value) {
                            new.add(derived::ingress(text(&row.value)), &row.value);
                        }
                    })
                })?;
            }
            Role::Class => {}
        }
        Ok(self.with_data(store, new, &old))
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

    pub fn begin_count(&self, store: &Store) -> Result<Survey, StoreError> {
        let earlier = self.known.lock().admitted.clone();
        let classes = if self.is_disabled.load(Ordering::Relaxed) { None } else { Some(Classes::read(store)?) };
        Ok(Survey { classes, routes: Tally::default(), earlier })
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
        match (Role::of(resource), &self.classes) {
            (Role::Unrelated, _) => derived::weigh(resource, json),
            (Role::Class, _) | (_, None) => 0,
            (Role::Route, Some(classes)) => {
                self.routes.add_if_served(classes, resource, json);
                std::mem::take(&mut self.routes.weight)
            }
            (Role::Data, _) => match self.routes.names.get(&key(json)) {
                Some(hosts) => derived::named(json, *hosts),
                // Routes use the default certificate and those of resolvers without naming them.
                None if namespace == SYSTEM => derived::weigh(resource, json),
                None => 0,
            },
        }
    }
}

impl Classes {
    fn read(store: &Store) -> Result<Self, StoreError> {
        let rows = store.range(&census::below(prefix(NETWORKING, "ingressclasses", "").into()))?.kvs;
        let mut classes = BTreeMap::new();
        for row in rows {
            let name = scan::text(&row.value, &["metadata", "name"]).unwrap_or_default();
            classes.insert(name.into_owned(), is_ours(&row.value));
        }
        Ok(Self(classes))
    }

    fn serves(&self, ingress: &[u8]) -> bool {
        let Some(class) = class_of(ingress) else { return true };
        self.0.get(&*class).copied().unwrap_or_else(|| {
            IMPLIED_CLASSES.contains(&&*class)
                || scan::find(ingress, &["metadata", "annotations", SERVED_ANNOTATION]).is_some()
        })
    }
}

impl Tally {
    fn add_if_served(&mut self, classes: &Classes, resource: &Resource, json: &[u8]) {
        if resource.group != NETWORKING || classes.serves(json) {
            self.add(derived::weigh(resource, json), json);
        }
    }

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

fn is_ours(class: &[u8]) -> bool {
    scan::text(class, &["spec", "controller"]).is_some_and(|controller| controller == CONTROLLER)
}

fn class_of(ingress: &[u8]) -> Option<Cow<'_, str>> {
    let annotated = scan::text(ingress, &["metadata", "annotations", "kubernetes.io/ingress.class"]);
    annotated.filter(|name| !name.is_empty()).or_else(|| scan::text(ingress, &["spec", "ingressClassName"]))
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
