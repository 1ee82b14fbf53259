//! CustomResourceDefinitions: which names they get, and that their objects go with them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::client::resource::CUSTOM_RESOURCE_DEFINITIONS;
use coracle_apimachinery::client::{Api, Informer, Key, Object, PatchKind, Resource};
use coracle_apimachinery::conditions::{is_true_json, set_json};
use coracle_apimachinery::names::FINALIZER_CLEANUP;
use coracle_apimachinery::ordering::Gather;
use coracle_controller_runtime::{Controller, Next, Queue, Reconcile, ReconcileError, Term, enqueue_self};
use futures::future::{BoxFuture, FutureExt};
use http::Method;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::namespace::list_metadata;

/// How soon to check again at objects that wait for finalizers.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Starts the loops.
pub fn start(term: &Term) {
    // Upstream's API server does this too, as itself.
    let api = term.api_as("system:apiserver");
    let definitions = term.informers.of(&CUSTOM_RESOURCE_DEFINITIONS);
    let queue = Arc::new(Queue::default());
    let claims: Arc<Mutex<Claims>> = Arc::default();
    let (known, waiting) = (claims.clone(), queue.clone());
    let subscription = definitions.subscribe(move |delta| {
        let Some(object) = delta.new.as_ref().or(delta.old.as_ref()) else { return };
        let mut claims = known.lock();
        for key in claims.note(&object.key, delta.new.as_deref()) {
            waiting.add(key);
        }
    });
    term.start(Controller {
        name: "definition-names",
        queue,
        // Two at once might both get the same name.
        concurrency: 1,
        needs: vec![definitions.clone()],
        subscriptions: vec![subscription],
        reconcile: Arc::new(Naming { api: api.clone(), definitions: definitions.clone(), claims }),
    });
    let queue = Arc::new(Queue::default());
    term.start(Controller {
        name: "definition-cleanup",
        subscriptions: vec![enqueue_self(&queue, &definitions)],
        queue,
        concurrency: 4,
        needs: vec![definitions.clone()],
        reconcile: Arc::new(Cleanup { api, definitions }),
    });
}

/// Names of a kind.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", default)]
struct Names {
    plural: String,
    singular: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    short_names: Vec<String>,
    kind: String,
    list_kind: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    categories: Vec<String>,
}

/// What a definition asks for, and what it got.
#[derive(Clone, Debug, Default)]
struct Claim {
    group: String,
    wanted: Names,
    accepted: Names,
    is_established: bool,
}

impl Claim {
    fn is_settled(&self) -> bool {
        self.is_established && self.wanted == self.accepted
    }
}

impl From<&Value> for Claim {
    fn from(definition: &Value) -> Claim {
        let names = |names: &Value| Names::deserialize(names).unwrap_or_default();
        Claim {
            group: definition["spec"]["group"].as_str().unwrap_or_default().to_owned(),
            wanted: names(&definition["spec"]["names"]),
            accepted: names(&definition["status"]["acceptedNames"]),
            is_established: is_true_json(definition, "Established"),
        }
    }
}

/// The names of all definitions: reading whole definitions for each question would cost megabytes.
#[derive(Default)]
struct Claims(BTreeMap<Key, Claim>);

impl Claims {
    /// Notes a change; gives the definitions to check, among them those that a freed name may help.
    fn note(&mut self, key: &Key, object: Option<&Object>) -> Vec<Key> {
        let before = self.0.remove(key);
        let claim = object.map(|object| Claim::from(&object.decode::<Value>().unwrap_or_default()));
        let group = claim.as_ref().or(before.as_ref()).map(|claim| claim.group.clone()).unwrap_or_default();
        self.0.extend(claim.map(|claim| (key.clone(), claim)));
        let unsettled = self.0.iter().filter(|(_, claim)| claim.group == group && !claim.is_settled());
        unsettled.map(|(key, _)| key.clone()).collect()
    }

    /// The names that a definition may have, and why it does not get the others: reason and message.
    fn decide(&self, claim: &Claim) -> (Names, Option<(&'static str, String)>) {
        let others = || self.0.values().filter(|other| other.group == claim.group).map(|other| &other.accepted);
        let resources: BTreeSet<&String> =
            others().flat_map(|names| [&names.plural, &names.singular].into_iter().chain(&names.short_names)).gather();
        let kinds: BTreeSet<&String> = others().flat_map(|names| [&names.kind, &names.list_kind]).gather();
        let (wanted, mut names) = (&claim.wanted, claim.accepted.clone());
        let take = |wanted: &String, accepted: &mut String, taken: &BTreeSet<&String>, reason| {
            if wanted != accepted && taken.contains(wanted) {
                return Some((reason, format!("{wanted:?} is already in use")));
            }
            accepted.clone_from(wanted);
            None
        };
        let plural = take(&wanted.plural, &mut names.plural, &resources, "PluralConflict");
        let singular = take(&wanted.singular, &mut names.singular, &resources, "SingularConflict");
        let is_foreign = |name: &&String| !names.short_names.contains(name) && resources.contains(name);
        let foreign: Vec<String> =
            wanted.short_names.iter().filter(is_foreign).map(|name| format!("{name:?} is already in use")).collect();
        let short_names = match foreign.as_slice() {
            [] => {
                names.short_names.clone_from(&wanted.short_names);
                None
            }
            [one] => Some(one.clone()),
            more => Some(format!("[{}]", more.join(", "))),
        };
        let short_names = short_names.map(|message| ("ShortNamesConflict", message));
        let kind = take(&wanted.kind, &mut names.kind, &kinds, "KindConflict");
        let list_kind = take(&wanted.list_kind, &mut names.list_kind, &kinds, "ListKindConflict");
        names.categories.clone_from(&wanted.categories);
        (names, list_kind.or(kind).or(short_names).or(singular).or(plural))
    }
}

struct Naming {
    api: Api,
    definitions: Arc<Informer>,
    claims: Arc<Mutex<Claims>>,
}

impl Reconcile for Naming {
    fn reconcile<'a>(&'a self, key: &'a Key) -> BoxFuture<'a, Result<Next, ReconcileError>> {
        self.sync(key).boxed()
    }
}

impl Naming {
    async fn sync(&self, key: &Key) -> Result<Next, ReconcileError> {
        let Some(object) = self.definitions.get(key) else { return Ok(Next::Done) };
        let definition: Value = object.decode()?;
        let claim = Claim::from(&definition);
        if claim.is_settled() {
            return Ok(Next::Done);
        }
        let (names, refusal) = self.claims.lock().decide(&claim);
        let mut new = definition.clone();
        new["status"]["acceptedNames"] = serde_json::to_value(names)?;
        match refusal {
            Some((reason, message)) => {
                set_json(&mut new, "NamesAccepted", false, reason, &message);
                if !claim.is_established {
                    set_json(&mut new, "Established", false, "NotAccepted", "not all names are accepted");
                }
            }
            None => {
                set_json(&mut new, "NamesAccepted", true, "NoConflicts", "no conflicts found");
                let message = "the initial names have been accepted";
                set_json(&mut new, "Established", true, "InitialNamesAccepted", message);
            }
        }
        if new != definition {
            self.api.update_status(&CUSTOM_RESOURCE_DEFINITIONS, &object, &new["status"]).await?;
        }
        Ok(Next::Done)
    }
}

struct Cleanup {
    api: Api,
    definitions: Arc<Informer>,
}

impl Reconcile for Cleanup {
    fn reconcile<'a>(&'a self, key: &'a Key) -> BoxFuture<'a, Result<Next, ReconcileError>> {
        self.sync(key).boxed()
    }
}

/// The objects of a definition, in the version that is always there while it is being deleted.
fn resource(definition: &Value) -> Resource {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned().into();
    let (spec, names) = (&definition["spec"], &definition["status"]["acceptedNames"]);
    let mut versions = spec["versions"].as_array().into_iter().flatten();
    Resource {
        group: text(&spec["group"]),
        version: versions
            .find(|version| version["storage"] == true)
            .map_or("".into(), |version| text(&version["name"])),
        plural: text(&names["plural"]),
        kind: text(&names["kind"]),
        namespaced: spec["scope"] == "Namespaced",
    }
}

impl Cleanup {
    async fn sync(&self, key: &Key) -> Result<Next, ReconcileError> {
        let has_finalizer = |object: &Arc<Object>| object.finalizers.iter().any(|known| **known == *FINALIZER_CLEANUP);
        let object = self.definitions.get(key).filter(|object| object.deleting.is_some()).filter(has_finalizer);
        let Some(object) = object else { return Ok(Next::Done) };
        let mut definition: Value = object.decode()?;
        let before = definition.clone();
        if !is_true_json(&definition, "Established") {
            set_json(&mut definition, "Terminating", false, "NeverEstablished", "resource was never established");
            self.finish(&object, &definition).await?;
            return Ok(Next::Done);
        }
        let message = "CustomResource deletion is in progress";
        set_json(&mut definition, "Terminating", true, "InstanceDeletionInProgress", message);
        let object = if definition == before { object } else { self.write_status(&object, &definition).await? };
        let resource = resource(&definition);
        if !self.empty(&resource).await? {
            return Ok(Next::After(RETRY_DELAY));
        }
        set_json(&mut definition, "Terminating", false, "InstanceDeletionCompleted", "removed all instances");
        self.finish(&object, &definition).await?;
        Ok(Next::Done)
    }

    async fn write_status(&self, object: &Object, definition: &Value) -> Result<Arc<Object>, ReconcileError> {
        Ok(self.api.update_status(&CUSTOM_RESOURCE_DEFINITIONS, object, &definition["status"]).await?)
    }

    /// Deletes all objects; reports whether none is left.
    async fn empty(&self, resource: &Resource) -> Result<bool, ReconcileError> {
        let items = list_metadata(&self.api, resource, "").await?;
        let namespaces: BTreeSet<String> =
            items.into_iter().map(|metadata| metadata.namespace.unwrap_or_default()).gather();
        if namespaces.is_empty() {
            return Ok(true);
        }
        // A refusal in one namespace must not keep the objects of the others.
        let mut result = Ok(());
        for namespace in namespaces {
            let path = resource.collection(&namespace);
            result = result.and(self.api.send(Method::DELETE, &path, "application/json", Vec::new()).await.map(drop));
        }
        result?;
        Ok(list_metadata(&self.api, resource, "").await?.is_empty())
    }

    /// Lets a definition go.
    async fn finish(&self, object: &Object, definition: &Value) -> Result<(), ReconcileError> {
        let others: Vec<&str> =
            object.finalizers.iter().map(|name| &**name).filter(|name| *name != FINALIZER_CLEANUP).collect();
        let mut revision = object.resource_version;
        // Without others the definition goes now, and nobody creates an object in between.
        if !others.is_empty() {
            revision = self.write_status(object, definition).await?.resource_version;
        }
        let patch = json!({"metadata": {"resourceVersion": revision.to_string(), "finalizers": others}});
        self.api.patch(&CUSTOM_RESOURCE_DEFINITIONS, &object.key, "", PatchKind::Merge, &patch).await?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn claim(plural: &str, short: &[&str], accepted: bool) -> Claim {
        let names = Names {
            plural: plural.to_owned(),
            singular: plural.trim_end_matches('s').to_owned(),
            short_names: short.iter().map(|name| (*name).to_owned()).collect(),
            kind: plural.to_uppercase(),
            list_kind: format!("{}List", plural.to_uppercase()),
            categories: Vec::new(),
        };
        let accepted = if accepted { names.clone() } else { Names::default() };
        Claim { group: "g".to_owned(), wanted: names, accepted, is_established: false }
    }

    #[test]
    fn a_name_belongs_to_who_had_it_first() {
        let mut claims = Claims::default();
        claims.0.insert(Key::new("", "a"), claim("as", &["x", "y"], true));
        let (names, refusal) = claims.decide(&claim("bs", &["y", "z"], false));
        assert_eq!(refusal, Some(("ShortNamesConflict", "\"y\" is already in use".to_owned())));
        assert_eq!((names.plural.as_str(), names.short_names.len()), ("bs", 0));
        let (_, refusal) = claims.decide(&claim("x", &[], false));
        assert_eq!(refusal.unwrap().0, "SingularConflict");
        assert_eq!(claims.decide(&claim("cs", &["z"], false)).1, None);
    }
}
