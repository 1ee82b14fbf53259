//! Deletion of namespaces: first the pods and HelmCharts, then everything else, then the namespace itself.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::client::resource::{NAMESPACES, PODS};
use coracle_apimachinery::client::{Api, ApiError, Informer, Key, Object, Resource, Target, query_escape};
use coracle_apimachinery::{helm, scan};
use coracle_controller_runtime::{
    Controller, Discovery, Next, Queue, Reconcile, ReconcileError, Served, Term, enqueue_self,
};
use futures::future::{BoxFuture, FutureExt};
use http::Method;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Namespace, NamespaceCondition, NamespaceStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{DeleteOptions, Time};
use serde::Deserialize;

/// The finalizer in `spec.finalizers` that stands for this loop.
const FINALIZER: &str = "kubernetes";
/// Objects that one request deletes.
const DELETE_PAGE: usize = 100;
/// How soon to check again at what waits for grace periods or finalizers.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Starts the loop.
pub fn start(term: &Term, discovery: &Arc<Discovery>) {
    let queue = Arc::new(Queue::default());
    let (namespaces, pods) = (term.informers.of(&NAMESPACES), term.informers.of(&PODS));
    let (again, known) = (queue.clone(), namespaces.clone());
    let subscriptions = vec![
        enqueue_self(&queue, &namespaces),
        // The last pod is gone: the rest may go.
        pods.subscribe(move |delta| {
            let Some(pod) = delta.old.as_ref().filter(|_| delta.new.is_none()) else { return };
            let key = Key::new("", pod.key.namespace());
            if known.get(&key).is_some_and(|namespace| namespace.deleting.is_some()) {
                again.add_after(key, Duration::from_millis(20));
            }
        }),
    ];
    let reconcile = Arc::new(Namespaces {
        api: term.api("namespace-controller"),
        discovery: discovery.clone(),
        namespaces: namespaces.clone(),
    });
    let needs = vec![namespaces, pods];
    term.start(Controller { name: "namespace", queue, concurrency: 8, needs, subscriptions, reconcile });
}

struct Namespaces {
    api: Api,
    discovery: Arc<Discovery>,
    namespaces: Arc<Informer>,
}

/// What is left of a namespace's content.
#[derive(Debug, Default)]
pub struct Remaining {
    /// Number of objects by `plural.group`.
    pub resources: BTreeMap<String, usize>,
    /// Number of objects by finalizer.
    pub finalizers: BTreeMap<String, usize>,
    /// Why something could not be deleted.
    pub errors: Vec<String>,
    /// Groups that discovery could not list.
    pub undiscovered: Vec<String>,
}

/// The conditions that report what is left, with upstream's types, reasons and messages.
pub fn conditions(present: &[NamespaceCondition], remaining: &Remaining, now: Timestamp) -> Vec<NamespaceCondition> {
    let listed = |counts: &BTreeMap<String, usize>, word: &str| {
        let parts: Vec<String> =
            counts.iter().map(|(name, count)| format!("{name} {word} {count} resource instances")).collect();
        parts.join(", ")
    };
    let discovery = (!remaining.undiscovered.is_empty()).then(|| {
        let (count, what) = (remaining.undiscovered.len(), remaining.undiscovered.join(", "));
        format!("Discovery failed for some groups, {count} failing: unable to retrieve the complete list of server APIs: {what}")
    });
    let mut errors = remaining.errors.clone();
    errors.sort();
    let content = (!errors.is_empty())
        .then(|| format!("Failed to delete all resource types, {} remaining: {}", errors.len(), errors.join(", ")));
    let resources = (!remaining.resources.is_empty())
        .then(|| format!("Some resources are remaining: {}", listed(&remaining.resources, "has")));
    let finalizers = (!remaining.finalizers.is_empty()).then(|| {
        format!("Some content in the namespace has finalizers remaining: {}", listed(&remaining.finalizers, "in"))
    });
    let rows = [
        (
            "NamespaceDeletionDiscoveryFailure",
            discovery,
            "DiscoveryFailed",
            "ResourcesDiscovered",
            "All resources successfully discovered",
        ),
        (
            "NamespaceDeletionGroupVersionParsingFailure",
            None,
            "GroupVersionParsingFailed",
            "ParsedGroupVersions",
            "All legacy kube types successfully parsed",
        ),
        (
            "NamespaceDeletionContentFailure",
            content,
            "ContentDeletionFailed",
            "ContentDeleted",
            "All content successfully deleted, may be waiting on finalization",
        ),
        (
            "NamespaceContentRemaining",
            resources,
            "SomeResourcesRemain",
            "ContentRemoved",
            "All content successfully removed",
        ),
        (
            "NamespaceFinalizersRemaining",
            finalizers,
            "SomeFinalizersRemain",
            "ContentHasNoFinalizers",
            "All content-preserving finalizers finished",
        ),
    ];
    let mut all = present.to_vec();
    for (kind, problem, bad, good, well) in rows {
        let status = if problem.is_some() { "True" } else { "False" };
        let reason = if problem.is_some() { bad } else { good };
        let message = problem.unwrap_or_else(|| well.to_owned());
        let index = all.iter().position(|condition| condition.type_ == kind);
        let since = index.map(|index| all.remove(index)).filter(|old| old.status == status);
        let condition = NamespaceCondition {
            type_: kind.to_owned(),
            status: status.to_owned(),
            reason: Some(reason.to_owned()),
            message: Some(message),
            last_transition_time: since.and_then(|old| old.last_transition_time).or(Some(Time(now))),
        };
        all.insert(index.unwrap_or(all.len()), condition);
    }
    all
}

#[derive(Deserialize)]
struct MetadataItem {
    metadata: Listed,
}

/// What deletion needs of an object's metadata. All of it, decoded for a whole namespace, could exceed the budget.
#[derive(Deserialize)]
pub struct Listed {
    pub namespace: Option<String>,
    name: Option<String>,
    uid: Option<String>,
    finalizers: Option<Vec<String>>,
}

/// The metadata of what a resource has in a namespace, or in all; nothing when it is not served.
pub async fn list_metadata(api: &Api, resource: &Resource, namespace: &str) -> Result<Vec<Listed>, ApiError> {
    let scan = api.client().scan(Target::all(resource.collection(namespace))).metadata_only();
    match scan.project(|item: MetadataItem| Some(item.metadata)).await {
        Ok(listed) => Ok(listed.complete()?),
        Err(error) if error.is_not_found() || error.code() == Some(405) => Ok(Vec::new()),
        Err(error) => Err(error),
    }
}

impl Reconcile for Namespaces {
    fn reconcile<'a>(&'a self, key: &'a Key) -> BoxFuture<'a, Result<Next, ReconcileError>> {
        self.sync(key).boxed()
    }
}

impl Namespaces {
    async fn sync(&self, key: &Key) -> Result<Next, ReconcileError> {
        let Some(object) = self.namespaces.get(key).filter(|object| object.deleting.is_some()) else {
            return Ok(Next::Done);
        };
        let mut namespace: Namespace = object.decode()?;
        let mut object = object;
        let status = namespace.status.get_or_insert_default();
        if status.phase.as_deref() != Some("Terminating") {
            status.phase = Some("Terminating".to_owned());
            object = self.api.update_status(&NAMESPACES, &object, status).await?;
            namespace = object.decode()?;
        }
        let finalizers = namespace.spec.as_ref().and_then(|spec| spec.finalizers.clone()).unwrap_or_default();
        if finalizers.is_empty() {
            return Ok(Next::Done);
        }
        let awaits_charts = object
            .deleting
            .is_some_and(|since| Timestamp::now().duration_since(since).unsigned_abs() < helm::UNINSTALL_GRACE);
        let remaining = self.empty(key.name(), awaits_charts).await?;
        let object = self.write_conditions(&object, &namespace, &remaining).await?;
        if !remaining.resources.is_empty() {
            return Ok(Next::After(RETRY_DELAY));
        }
        if !remaining.errors.is_empty() || !remaining.undiscovered.is_empty() {
            return Err(ReconcileError::NotYet("some content of the namespace could not be deleted".to_owned()));
        }
        self.finalize(&object).await?;
        Ok(Next::Done)
    }

    async fn write_conditions(
        &self,
        object: &Arc<Object>,
        namespace: &Namespace,
        remaining: &Remaining,
    ) -> Result<Arc<Object>, ApiError> {
        let status = namespace.status.clone().unwrap_or_default();
        let present = status.conditions.clone().unwrap_or_default();
        // Who deletes an empty namespace wants no history of it.
        let eventless =
            remaining.resources.is_empty() && remaining.errors.is_empty() && remaining.undiscovered.is_empty();
        let wanted = conditions(&present, remaining, Timestamp::now());
        if wanted == present || (eventless && present.is_empty()) {
            return Ok(object.clone());
        }
        let status = NamespaceStatus { conditions: Some(wanted), ..status };
        self.api.update_status(&NAMESPACES, object, &status).await
    }

    /// Deletes the content: while there are pods, only them. With `awaits_charts` the same holds for HelmCharts, because helm
    /// needs the Secrets of a release to find its objects outside the namespace.
    async fn empty(&self, namespace: &str, awaits_charts: bool) -> Result<Remaining, ApiError> {
        let catalog = self.discovery.catalog().await?;
        let mut remaining = Remaining { undiscovered: catalog.failures.clone(), ..Remaining::default() };
        let deletable = catalog.served.iter().filter(|served| served.resource.namespaced && served.can("delete"));
        let is_first = |served: &&Served| served.resource == PODS || awaits_charts && served.resource == helm::CHARTS;
        let (first, others): (Vec<&Served>, Vec<&Served>) = deletable.partition(is_first);
        for served in first {
            self.empty_of(served, namespace, &mut remaining).await;
        }
        // After an error, pods may still run, and they must not lose their NetworkPolicies.
        if !remaining.resources.is_empty() || !remaining.errors.is_empty() {
            return Ok(remaining);
        }
        for served in others {
            self.empty_of(served, namespace, &mut remaining).await;
        }
        Ok(remaining)
    }

    async fn empty_of(&self, served: &Served, namespace: &str, remaining: &mut Remaining) {
        let resource = &served.resource;
        let result = async {
            if !served.can("list") || list_metadata(&self.api, resource, namespace).await?.is_empty() {
                return Ok(Vec::new());
            }
            self.delete_all(served, namespace).await?;
            list_metadata(&self.api, resource, namespace).await
        };
        match result.await {
            Ok(left) if left.is_empty() => {}
            Ok(left) => {
                for finalizer in left.iter().flat_map(|item| item.finalizers.iter().flatten()) {
                    *remaining.finalizers.entry(finalizer.clone()).or_default() += 1;
                }
                remaining.resources.insert(format!("{}.{}", resource.plural, resource.group), left.len());
            }
            Err(error) => remaining.errors.push(error.to_string()),
        }
    }

    async fn delete_all(&self, served: &Served, namespace: &str) -> Result<(), ApiError> {
        let background =
            DeleteOptions { propagation_policy: Some("Background".to_owned()), ..DeleteOptions::default() };
        if served.can("deletecollection") {
            match self.delete_collection(&served.resource.collection(namespace), &background).await {
                Err(error) if error.is_not_found() || error.code() == Some(405) => {}
                other => return other,
            }
        }
        for item in list_metadata(&self.api, &served.resource, namespace).await? {
            let key = Key::new(namespace, item.name.as_deref().unwrap_or_default());
            let uid = item.uid.unwrap_or_default();
            self.api.delete_with(&served.resource, &key, &uid, &background).await?;
        }
        Ok(())
    }

    /// Page by page: the server holds all objects of a response in memory.
    async fn delete_collection(&self, path: &str, options: &DeleteOptions) -> Result<(), ApiError> {
        let mut token = String::new();
        loop {
            let page = format!("{path}?limit={DELETE_PAGE}&continue={}", query_escape(&token));
            let response =
                self.api.send(Method::DELETE, &page, "application/json", serde_json::to_vec(options)?).await?;
            match scan::text(&response, &["metadata", "continue"]) {
                Some(next) if !next.is_empty() && next != token => token = next.into_owned(),
                _ => return Ok(()),
            }
        }
    }

    async fn finalize(&self, object: &Object) -> Result<(), ApiError> {
        let mut namespace: Namespace = object.decode()?;
        let spec = namespace.spec.get_or_insert_default();
        spec.finalizers.get_or_insert_default().retain(|finalizer| finalizer != FINALIZER);
        let path = format!("{}/finalize", NAMESPACES.object("", object.key.name()));
        match self.api.send(Method::PUT, &path, "application/json", serde_json::to_vec(&namespace)?).await {
            Err(error) if error.is_not_found() => Ok(()),
            other => other.map(drop),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn condition<'a>(conditions: &'a [NamespaceCondition], kind: &str) -> &'a NamespaceCondition {
        conditions.iter().find(|condition| condition.type_ == kind).unwrap()
    }

    #[test]
    fn conditions_report_what_remains_and_keep_their_time_while_they_hold() {
        let then: Timestamp = "2026-01-01T00:00:00Z".parse().unwrap();
        let now: Timestamp = "2026-01-01T00:01:00Z".parse().unwrap();
        let remaining = Remaining {
            resources: BTreeMap::from([("pods.".to_owned(), 2)]),
            finalizers: BTreeMap::from([("example.com/f".to_owned(), 1)]),
            ..Remaining::default()
        };
        let first = conditions(&[], &remaining, then);
        assert_eq!(first.len(), 5);
        let content = condition(&first, "NamespaceContentRemaining");
        assert_eq!(content.message.as_deref(), Some("Some resources are remaining: pods. has 2 resource instances"));
        assert_eq!(
            condition(&first, "NamespaceFinalizersRemaining").message.as_deref(),
            Some("Some content in the namespace has finalizers remaining: example.com/f in 1 resource instances")
        );
        assert_eq!(conditions(&first, &remaining, now), first);
        let done = conditions(&first, &Remaining::default(), now);
        let content = condition(&done, "NamespaceContentRemaining");
        assert_eq!((content.status.as_str(), content.reason.as_deref()), ("False", Some("ContentRemoved")));
        assert_eq!(content.last_transition_time, Some(Time(now)));
        assert_eq!(condition(&done, "NamespaceDeletionContentFailure").last_transition_time, Some(Time(then)));
    }

    #[tokio::test]
    async fn other_content_stays_while_the_pods_cannot_be_listed() {
        let resources = [("pods", "Pod"), ("secrets", "Secret")].map(|(name, kind)| {
            serde_json::json!({"name": name, "kind": kind, "namespaced": true, "verbs": ["list", "delete"]})
        });
        let core = serde_json::json!({"groupVersion": "v1", "resources": resources}).to_string();
        let responses = [(200, &*core), (200, r#"{"groups":[]}"#), (500, "{}"), (200, r#"{"items":[]}"#)];
        let (api, _, requests) = crate::testing::scripted(responses.map(|(code, body)| (code, body.to_owned())).into());
        let namespaces = api.informers().of(&NAMESPACES);
        let controller = Namespaces { discovery: Discovery::new(api.clone()), api, namespaces };
        let remaining = controller.empty("n", false).await.unwrap();
        assert_eq!(remaining.errors.len(), 1);
        assert_eq!(requests.lock().last().unwrap(), "GET /api/v1/namespaces/n/pods?limit=500");
    }
}
