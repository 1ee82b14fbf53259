//! The APIServices of groups and versions that this server answers for itself, so that people and programs find all of them in one
//! list. Those of built-in groups are made if they are missing and put right once a term, those of custom resources follow their
//! definitions; one without our label is somebody else's.

use coracle_apimachinery::client::resource::{API_SERVICES, CUSTOM_RESOURCE_DEFINITIONS};
use coracle_apimachinery::client::{Api, Informer, Key};
use coracle_apiserver::aggregation::GROUP;
use coracle_apiserver::kinds::resources::{RESOURCES, priorities};
use coracle_controller_runtime::{Controller, Next, Queue, Reconcile, ReconcileError, Term, enqueue_self};
use futures::future::{BoxFuture, FutureExt};
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

/// Says how upstream keeps an APIService: `onstart` or `true`.
const MANAGED: &str = "kube-aggregator.kubernetes.io/automanaged";
const ON_START: &str = "onstart";
const ALWAYS: &str = "true";
/// Answered here, but left to whoever installs a metrics server: its APIService must not be there already.
const UNLISTED: &str = "metrics.k8s.io";

/// Starts the controller.
pub fn start(term: &Term) {
    let queue = Arc::new(Queue::default());
    let services = term.informers.of(&API_SERVICES);
    let definitions = term.informers.of(&CUSTOM_RESOURCE_DEFINITIONS);
    enqueue_builtin(&queue);
    let (custom, versions) = (Arc::<Mutex<Custom>>::default(), queue.clone());
    let defined = custom.clone();
    let subscriptions = vec![
        enqueue_self(&queue, &services),
        definitions.subscribe(move |delta| {
            let served = delta.new.as_ref().and_then(|new| new.decode::<Definition>().ok()).map(Definition::served);
            let Some(definition) = delta.latest() else { return };
            let mut defined = defined.lock();
            let before = defined.remove(&definition.key).unwrap_or_default();
            before.iter().chain(served.iter().flatten()).for_each(|name| versions.add(Key::new("", name)));
            defined.extend(served.map(|served| (definition.key.clone(), served)));
        }),
    ];
    let api = term.api_as("system:apiserver");
    let reconcile = Arc::new(Registration { api, services: services.clone(), custom, seen: Mutex::default() });
    let needs = vec![services, definitions];
    term.start(Controller { name: "apiservice-registration", queue, concurrency: 8, needs, subscriptions, reconcile });
}

fn enqueue_builtin(queue: &Queue) {
    for (group, version) in builtin() {
        queue.add(Key::new("", &format!("{version}.{group}")));
    }
}

/// Names of APIServices by the definition whose versions they are for.
type Custom = HashMap<Key, Vec<String>>;

#[derive(Deserialize)]
struct Definition {
    spec: DefinitionSpec,
}

#[derive(Deserialize)]
struct DefinitionSpec {
    group: String,
    versions: Vec<Version>,
}

#[derive(Deserialize)]
struct Version {
    name: String,
    served: bool,
}

impl Definition {
    /// Names of the APIServices of its versions.
    fn served(self) -> Vec<String> {
        let versions = self.spec.versions.iter().filter(|version| version.served);
        versions.map(|version| format!("{}.{}", version.name, self.spec.group)).collect()
    }
}

/// The built-in groups and versions that are served.
fn builtin() -> impl Iterator<Item = (&'static str, &'static str)> {
    let versions = RESOURCES.iter().flat_map(|row| row.versions.iter().map(|version| (&*row.group, &**version)));
    versions.filter(|(group, _)| ![GROUP, UNLISTED].contains(group))
}

/// What an APIService of ours looks like.
fn wanted(group: &str, version: &str, managed: &str) -> Value {
    let (of_group, of_version) = priorities(group, version);
    let mut spec = json!({ "version": version, "groupPriorityMinimum": of_group, "versionPriority": of_version });
    if !group.is_empty() {
        spec["group"] = json!(group);
    }
    json!({ "apiVersion": "apiregistration.k8s.io/v1", "kind": "APIService",
        "metadata": { "name": format!("{version}.{group}"), "labels": { MANAGED: managed } }, "spec": spec })
}

#[derive(Debug, PartialEq)]
enum Action {
    Nothing,
    Create(Value),
    Update(Value),
    Delete,
}

/// What is to be done about an APIService; `is_first` when it is checked for the first time in a term.
fn plan(current: Option<&Value>, wanted: Option<Value>, is_first: bool) -> Action {
    let (current, wanted) = match (current, wanted) {
        (None, None) => return Action::Nothing,
        (None, Some(wanted)) => return Action::Create(wanted),
        (Some(current), wanted) => (current, wanted),
    };
    match (current["metadata"]["labels"][MANAGED].as_str(), wanted) {
        (Some(ON_START), _) if !is_first => Action::Nothing,
        (Some(ON_START | ALWAYS), None) => Action::Delete,
        (Some(ON_START | ALWAYS), Some(wanted)) if current["spec"] != wanted["spec"] => {
            let mut object = current.clone();
            object["spec"] = wanted["spec"].clone();
            Action::Update(object)
        }
        _ => Action::Nothing,
    }
}

struct Registration {
    api: Api,
    services: Arc<Informer>,
    custom: Arc<Mutex<Custom>>,
    /// What has been checked in this term.
    seen: Mutex<HashSet<Key>>,
}

impl Reconcile for Registration {
    fn reconcile<'a>(&'a self, key: &'a Key) -> BoxFuture<'a, Result<Next, ReconcileError>> {
        self.sync(key).boxed()
    }
}

impl Registration {
    async fn sync(&self, key: &Key) -> Result<Next, ReconcileError> {
        let object = self.services.get(key);
        let current = object.as_ref().map(|object| object.decode::<Value>()).transpose()?;
        let Some((version, group)) = key.name().split_once('.') else { return Ok(Next::Done) };
        let is_first = !self.seen.lock().contains(key);
        let wanted = if builtin().any(|own| own == (group, version)) {
            Some(wanted(group, version, ON_START))
        } else {
            let is_defined = self.custom.lock().values().flatten().any(|name| name == key.name());
            is_defined.then(|| wanted(group, version, ALWAYS))
        };
        match plan(current.as_ref(), wanted, is_first) {
            Action::Nothing => {}
            Action::Create(new) => match self.api.create(&API_SERVICES, "", &new).await {
                // Somebody else's came first; it is checked next.
                Err(error) if error.is_already_exists() => return Ok(Next::Done),
                made => drop(made?),
            },
            Action::Update(changed) => drop(self.api.update(&API_SERVICES, key, "", &changed).await?),
            Action::Delete => {
                let uid = object.as_ref().map_or("", |object| &*object.uid);
                self.api.delete(&API_SERVICES, key, uid).await?;
            }
        }
        self.seen.lock().insert(key.clone());
        Ok(Next::Done)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ours_are_listed_and_those_of_others_left_alone() {
        let apps = || wanted("apps", "v1", ON_START);
        assert!(builtin().any(|own| own == ("apps", "v1")) && !builtin().any(|(group, _)| group == UNLISTED));
        assert_eq!(apps()["spec"]["groupPriorityMinimum"], 17_800);
        assert_eq!(plan(None, Some(apps()), false), Action::Create(apps()), "also after somebody deleted it");
        let mut changed = apps();
        changed["spec"]["versionPriority"] = json!(9);
        assert_eq!(plan(Some(&changed), Some(apps()), false), Action::Nothing);
        assert_eq!(plan(Some(&changed), Some(apps()), true), Action::Update(apps()));
        let custom = || wanted("example.com", "v1", ALWAYS);
        assert_eq!(plan(Some(&custom()), None, false), Action::Delete, "its definition is gone");
        let mut remote = custom();
        remote["metadata"]["labels"] = json!(null);
        remote["spec"]["service"] = json!({ "name": "a" });
        assert_eq!(plan(Some(&remote), None, true), Action::Nothing);
        assert_eq!(plan(Some(&remote), Some(custom()), true), Action::Nothing);
    }
}
