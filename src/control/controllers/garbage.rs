//! Garbage collection: what all owners of are gone goes too; deletions in the foreground wait for dependents, those
//! with `orphan` let them go.
//!
//! A graph over all resources that the API serves, metadata only. An object is checked again when its owners change,
//! one of them goes, or it is itself being deleted; whatever is done is decided on the object as the API has it.

use std::borrow::Borrow;
use std::collections::{HashMap, HashSet};
use std::hash::{Hash, Hasher};
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::client::cache::Delta;
use coracle_apimachinery::client::error::optional;
use coracle_apimachinery::client::resource::{API_SERVICES, CUSTOM_RESOURCE_DEFINITIONS};
use coracle_apimachinery::client::{Api, ApiError, Informers, Key, Object, PatchKind, Resource, Subscription};
use coracle_apimachinery::memory::{Charge, Component, Shrink};
use coracle_controller_runtime::{Controller, Discovery, Next, Queue, Reconcile, ReconcileError, Term};
use futures::future::{BoxFuture, FutureExt};
use http::Method;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{DeleteOptions, ObjectMeta, OwnerReference, Preconditions};
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::json;
use tokio::time::Instant;

const FOREGROUND: &str = "foregroundDeletion";
const ORPHAN: &str = "orphan";
/// How often discovery is compared with what is watched when nothing announces a change.
const RESYNC_INTERVAL: Duration = Duration::from_secs(30);
/// Attempts to orphan an object outside its owner's namespace.
const RELEASE_ATTEMPTS: usize = 3;
/// How long the check of all objects waits for every resource to be listed. As upstream, one broken API must not prevent it.
const INITIAL_SYNC_TIMEOUT: Duration = Duration::from_secs(30);

type Uid = Box<str>;

/// The typical bytes of an object's entries in the tables of the graph.
const NODE_BYTES: usize = 64;

/// An object in an informer's cache, identified by its uid.
#[derive(Clone, Debug)]
struct Node {
    resource: Arc<Resource>,
    object: Arc<Object>,
}

impl Node {
    fn is_deleting(&self) -> bool {
        self.object.deleting.is_some()
    }

    fn is_finalizing(&self, finalizer: &str) -> bool {
        self.is_deleting() && self.object.finalizers.iter().any(|candidate| **candidate == *finalizer)
    }

    fn is_foreground(&self) -> bool {
        self.is_finalizing(FOREGROUND)
    }

    /// Whether its deletion waits for this controller.
    fn awaits_collector(&self) -> bool {
        self.is_foreground() || self.is_finalizing(ORPHAN)
    }
}

impl Borrow<str> for Node {
    fn borrow(&self) -> &str {
        &self.object.uid
    }
}

impl PartialEq for Node {
    fn eq(&self, other: &Node) -> bool {
        self.object.uid == other.object.uid
    }
}

impl Eq for Node {}

impl Hash for Node {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.object.uid.hash(state);
    }
}

/// Who owns whom. Both tables hold the latest state of each object, so the graph keeps nothing alive beside the caches.
#[derive(Default)]
struct Graph {
    /// All objects there are.
    nodes: HashSet<Node>,
    /// Dependents by their owner's uid, whether or not that exists.
    dependents: HashMap<Uid, HashSet<Node>>,
    /// Everything has been listed: who is not in `nodes` does not exist, as far as is known.
    complete: bool,
    memory: Option<Charge>,
}

impl Graph {
    /// A key is the uid of an object in its namespace, so that namespaces take turns.
    fn enqueue(&self, queue: &Queue, uids: &[Uid]) {
        let keys = uids.iter().filter_map(|uid| Some(Key::new(self.nodes.get(&**uid)?.object.key.namespace(), uid)));
        keys.for_each(|key| queue.add(key));
    }

    /// Takes in a change; answers the uids to check.
    fn apply(&mut self, resource: &Arc<Resource>, delta: &Delta) -> Vec<Uid> {
        let mut wake = Vec::new();
        if let Some(old) = &delta.old
            && delta.new.as_ref().is_none_or(|new| new.uid != old.uid)
        {
            self.remove(&old.uid, &mut wake);
        }
        let woken_by_removal = wake.len();
        if let Some(new) = &delta.new {
            self.put(resource, new, &mut wake);
        }
        // An owner that is not listed yet looks missing, so only a removal is evidence. `completed` returns what is left out here.
        if !self.complete {
            wake.truncate(woken_by_removal);
        }
        wake
    }

    fn put(&mut self, resource: &Arc<Resource>, object: &Arc<Object>, wake: &mut Vec<Uid>) {
        let node = Node { resource: resource.clone(), object: object.clone() };
        let old = self.nodes.replace(node.clone());
        let same_owners = old.as_ref().is_some_and(|old| old.object.owners == object.owners);
        if !same_owners && let Some(old) = old {
            self.unlink(&old.object, wake);
        }
        for owner in &object.owners {
            self.dependents.entry(owner.uid.as_str().into()).or_default().replace(node.clone());
        }
        if node.awaits_collector() || (!same_owners && self.has_unsettled_owner(object)) {
            wake.push(object.uid.clone());
        }
        self.report_memory();
    }

    /// Whether an owner is missing, or about to go in the foreground.
    fn has_unsettled_owner(&self, object: &Object) -> bool {
        object.owners.iter().any(|owner| self.nodes.get(owner.uid.as_str()).is_none_or(Node::is_foreground))
    }

    fn remove(&mut self, uid: &str, wake: &mut Vec<Uid>) {
        if let Some(node) = self.nodes.take(uid) {
            self.unlink(&node.object, wake);
        }
        self.nodes.shrink_if_sparse();
        self.report_memory();
        wake.extend(self.dependents.get(uid).into_iter().flatten().map(|node| node.object.uid.clone()));
    }

    fn report_memory(&mut self) {
        self.memory.get_or_insert_with(|| Component::GarbageCollector.charge(0)).set(self.nodes.len() * NODE_BYTES);
    }

    /// Removes the objects of a resource that is no longer served. Another version may list them again, so the graph is incomplete.
    fn remove_resource(&mut self, resource: &Resource) {
        let gone = self.nodes.iter().filter(|node| *node.resource == *resource);
        let gone: Vec<Uid> = gone.map(|node| node.object.uid.clone()).collect();
        for uid in &gone {
            self.remove(uid, &mut Vec::new());
            self.complete = false;
        }
    }

    fn unlink(&mut self, dependent: &Object, wake: &mut Vec<Uid>) {
        for owner in dependent.owners.iter().map(|owner| owner.uid.as_str()) {
            if let Some(dependents) = self.dependents.get_mut(owner) {
                dependents.remove(&*dependent.uid);
                dependents.shrink_if_sparse();
                if dependents.is_empty() {
                    self.dependents.remove(owner);
                }
            }
            // A foreground deletion may have waited for this one.
            if self.nodes.get(owner).is_some_and(Node::is_foreground) {
                wake.push(owner.into());
            }
        }
        self.dependents.shrink_if_sparse();
    }

    /// A reference from outside the owner's namespace is invalid, and must not hold up the owner's deletion.
    fn dependents_of(&self, uid: &str) -> Vec<Node> {
        self.referrers(uid, true)
    }

    /// The objects that name this owner from inside its scope, or those that do from outside.
    fn referrers(&self, uid: &str, is_inside: bool) -> Vec<Node> {
        let namespace = self.nodes.get(uid).map_or("", |owner| owner.object.key.namespace());
        let is_wanted = |node: &&Node| is_inside == (namespace.is_empty() || node.object.key.namespace() == namespace);
        self.dependents.get(uid).into_iter().flatten().filter(is_wanted).cloned().collect()
    }

    /// Everything is listed: whose owners are missing is to be checked.
    fn completed(&mut self) -> Vec<Uid> {
        if std::mem::replace(&mut self.complete, true) {
            return Vec::new();
        }
        let unsettled =
            self.nodes.iter().filter(|node| node.awaits_collector() || self.has_unsettled_owner(&node.object));
        unsettled.map(|node| node.object.uid.clone()).collect()
    }
}

/// Starts the loop and the task that follows discovery.
pub fn start(term: &Term, discovery: &Arc<Discovery>) {
    let queue = Arc::new(Queue::default());
    let graph: Arc<Mutex<Graph>> = Arc::default();
    let reconcile = Arc::new(Garbage {
        api: term.api("generic-garbage-collector"),
        discovery: discovery.clone(),
        graph: graph.clone(),
    });
    term.start(Controller {
        name: "garbage-collector",
        queue: queue.clone(),
        concurrency: 16,
        needs: Vec::new(),
        subscriptions: Vec::new(),
        reconcile,
    });
    let (informers, discovery) = (term.informers.clone(), discovery.clone());
    let watched: Arc<Mutex<HashMap<Resource, Subscription>>> = Arc::default();
    term.start_task("garbage-collector-discovery", move || {
        let (informers, discovery) = (informers.clone(), discovery.clone());
        follow(informers, discovery, queue.clone(), graph.clone(), watched.clone())
    });
}

/// Watches what discovery lists, and what it lists later.
async fn follow(
    informers: Arc<Informers>,
    discovery: Arc<Discovery>,
    queue: Arc<Queue>,
    graph: Arc<Mutex<Graph>>,
    watched: Arc<Mutex<HashMap<Resource, Subscription>>>,
) {
    let changed = Arc::new(tokio::sync::Notify::new());
    let announce = |resource: &Resource| {
        let (changed, discovery) = (changed.clone(), discovery.clone());
        informers.metadata_of(resource).subscribe(move |_| {
            discovery.forget();
            changed.notify_one();
        })
    };
    let _announcements = [announce(&CUSTOM_RESOURCE_DEFINITIONS), announce(&API_SERVICES)];
    loop {
        match discovery.catalog().await {
            Ok(catalog) => {
                let collectable = catalog.served.iter().filter(|served| {
                    served.can("list")
                        && served.can("watch")
                        && served.can("delete")
                        && served.resource.plural != "events"
                });
                let wanted: HashSet<Resource> = collectable.map(|served| served.resource.clone()).collect();
                watch(&informers, &wanted, catalog.failures.is_empty(), &watched, &queue, &graph);
                complete(&informers, &wanted, &queue, &graph).await;
            }
            Err(error) => tracing::debug!(%error, "discovery failed"),
        }
        // A custom resource is served a moment after its definition changed.
        tokio::select! {
            () = changed.notified() => tokio::time::sleep(Duration::from_millis(200)).await,
            () = tokio::time::sleep(RESYNC_INTERVAL) => {}
        }
        discovery.forget();
    }
}

fn watch(
    informers: &Arc<Informers>,
    wanted: &HashSet<Resource>,
    all_known: bool,
    watched: &Mutex<HashMap<Resource, Subscription>>,
    queue: &Arc<Queue>,
    graph: &Arc<Mutex<Graph>>,
) {
    let mut watched = watched.lock();
    // With two versions of a resource watched, the removal of one would take objects that the other does not list again.
    let is_replaced = |old: &Resource| wanted.iter().any(|new| new.group == old.group && new.plural == old.plural);
    let is_gone = |resource: &&Resource| !wanted.contains(*resource) && (all_known || is_replaced(resource));
    let gone: Vec<Resource> = watched.keys().filter(is_gone).cloned().collect();
    for resource in gone {
        watched.remove(&resource);
        informers.drop_metadata(&resource);
        graph.lock().remove_resource(&resource);
    }
    for resource in wanted {
        if watched.contains_key(resource) {
            continue;
        }
        let (queue, graph, shared) = (queue.clone(), graph.clone(), Arc::new(resource.clone()));
        let subscription = informers.metadata_of(resource).subscribe(move |delta| {
            let mut graph = graph.lock();
            let wake = graph.apply(&shared, delta);
            graph.enqueue(&queue, &wake);
        });
        watched.insert(resource.clone(), subscription);
    }
}

async fn complete(
    informers: &Arc<Informers>,
    wanted: &HashSet<Resource>,
    queue: &Arc<Queue>,
    graph: &Arc<Mutex<Graph>>,
) {
    if graph.lock().complete {
        return;
    }
    let deadline = Instant::now() + INITIAL_SYNC_TIMEOUT;
    for resource in wanted {
        let informer = informers.metadata_of(resource);
        if tokio::time::timeout_at(deadline, informer.synced()).await.is_err() {
            tracing::warn!(%resource, "failed to list this resource; garbage collection continues without it");
        }
    }
    let mut graph = graph.lock();
    let wake = graph.completed();
    graph.enqueue(queue, &wake);
}

struct Garbage {
    api: Api,
    discovery: Arc<Discovery>,
    graph: Arc<Mutex<Graph>>,
}

#[derive(Deserialize)]
struct Live {
    metadata: ObjectMeta,
}

/// What the owners of an object amount to.
#[derive(Debug, Default)]
struct Owners {
    /// There, and staying.
    solid: Vec<OwnerReference>,
    /// Gone.
    dangling: Vec<OwnerReference>,
    /// Going as soon as their dependents are gone.
    waiting: Vec<OwnerReference>,
}

impl Reconcile for Garbage {
    fn reconcile<'a>(&'a self, key: &'a Key) -> BoxFuture<'a, Result<Next, ReconcileError>> {
        async move {
            match self.reconcile_owner(key.name()).await {
                Err(ReconcileError::Api(error)) if error.is_not_found() => Ok(Next::Done),
                other => other,
            }
        }
        .boxed()
    }
}

impl Garbage {
    async fn reconcile_owner(&self, uid: &str) -> Result<Next, ReconcileError> {
        let Some(node) = self.graph.lock().nodes.get(uid).cloned() else { return Ok(Next::Done) };
        if node.is_deleting() && !node.awaits_collector() {
            return Ok(Next::Done);
        }
        let live = self.api.get::<Live>(&node.resource, &node.object.key).await?.metadata;
        if live.uid.as_deref() != Some(uid) {
            return Ok(Next::Done);
        }
        let deleting = live.deletion_timestamp.is_some();
        // An owner whose dependents are not listed yet would lose its finalizer, and those to be orphaned would then be deleted.
        // The completion of the graph wakes it again.
        if deleting && !self.graph.lock().complete {
            return Ok(Next::Done);
        }
        let finalizer = |name: &str| live.finalizers.iter().flatten().any(|finalizer| finalizer == name);
        if deleting && finalizer(ORPHAN) {
            return self.orphan(uid, &node, &live).await;
        }
        if deleting && finalizer(FOREGROUND) {
            return self.wait_for_dependents(uid, &node, &live).await;
        }
        if deleting {
            return Ok(Next::Done);
        }
        self.collect(uid, &node, &live).await
    }

    /// Deletes the object when all its owners are gone or wait for it to go.
    async fn collect(&self, uid: &str, node: &Node, live: &ObjectMeta) -> Result<Next, ReconcileError> {
        let references = live.owner_references.clone().unwrap_or_default();
        if references.is_empty() {
            return Ok(Next::Done);
        }
        let Some(owners) = self.classify(node, references).await? else { return Ok(Next::After(RESYNC_INTERVAL)) };
        if !owners.solid.is_empty() {
            if !owners.dangling.is_empty() || !owners.waiting.is_empty() {
                self.set_owners(node, live, &owners.solid).await?;
            }
            return Ok(Next::Done);
        }
        // A foreground deletion is passed on to dependents that may not be listed yet.
        if !owners.waiting.is_empty() && !self.graph.lock().complete {
            return Ok(Next::After(RESYNC_INTERVAL));
        }
        let dependents = self.graph.lock().dependents_of(uid);
        if !owners.waiting.is_empty() && !dependents.is_empty() {
            // Two that wait for each other would wait for ever.
            let blocks = owners.waiting.iter().any(|owner| owner.block_owner_deletion == Some(true));
            if blocks && dependents.iter().any(Node::is_foreground) {
                let mut references = live.owner_references.clone().unwrap_or_default();
                references.iter_mut().for_each(|owner| owner.block_owner_deletion = Some(false));
                self.set_owners(node, live, &references).await?;
                // The change wakes the object, which is then deleted at its new resource version.
                return Ok(Next::Done);
            }
            self.delete(uid, node, live, "Foreground").await?;
            return Ok(Next::Done);
        }
        let finalizer = |name: &str| live.finalizers.iter().flatten().any(|finalizer| finalizer == name);
        let policy = match () {
            () if finalizer(ORPHAN) => "Orphan",
            () if finalizer(FOREGROUND) => "Foreground",
            () => "Background",
        };
        self.delete(uid, node, live, policy).await?;
        Ok(Next::Done)
    }

    /// `None` when the kind of an owner is not served (any more): nothing is known about it then.
    async fn classify(&self, node: &Node, references: Vec<OwnerReference>) -> Result<Option<Owners>, ApiError> {
        let mut owners = Owners::default();
        for reference in references {
            let known = self.graph.lock().nodes.get(reference.uid.as_str()).map(Node::is_foreground);
            match known {
                Some(false) => owners.solid.push(reference),
                // The graph may lag behind a change from foreground to orphan deletion.
                Some(true) | None => match self.fetch_owner(node, &reference).await? {
                    Some(Some(true)) => owners.waiting.push(reference),
                    Some(Some(false)) => owners.solid.push(reference),
                    Some(None) => owners.dangling.push(reference),
                    None => return Ok(None),
                },
            }
        }
        Ok(Some(owners))
    }

    /// Reads an owner from the API: whether it waits for dependents, `Some(None)` when it is gone.
    async fn fetch_owner(&self, node: &Node, owner: &OwnerReference) -> Result<Option<Option<bool>>, ApiError> {
        let catalog = self.discovery.catalog().await?;
        let Some(resource) = catalog.kind(&owner.api_version, &owner.kind) else { return Ok(None) };
        if resource.namespaced && node.object.key.namespace().is_empty() {
            // A cluster-scoped object cannot have an owner in a namespace; upstream leaves it alone.
            return Ok(None);
        }
        let namespace = if resource.namespaced { node.object.key.namespace() } else { "" };
        match self.api.get::<Live>(resource, &Key::new(namespace, &owner.name)).await {
            Ok(live) if live.metadata.uid.as_deref() == Some(&owner.uid) => {
                let waits = live.metadata.deletion_timestamp.is_some()
                    && live.metadata.finalizers.iter().flatten().any(|finalizer| finalizer == FOREGROUND);
                Ok(Some(Some(waits)))
            }
            Ok(_another) => Ok(Some(None)),
            Err(error) if error.is_not_found() => Ok(Some(None)),
            Err(error) => Err(error),
        }
    }

    /// In the foreground: dependents first; the finalizer goes with the last one that blocks.
    async fn wait_for_dependents(&self, uid: &str, node: &Node, live: &ObjectMeta) -> Result<Next, ReconcileError> {
        let dependents = self.graph.lock().dependents_of(uid);
        let blocks = |dependent: &Node| {
            let mut references = dependent.object.owners.iter().filter(|owner| owner.uid == uid);
            references.any(|owner| owner.block_owner_deletion == Some(true))
        };
        let blocking = dependents.iter().filter(|dependent| blocks(dependent)).count();
        if blocking == 0 {
            self.remove_finalizer(node, live, FOREGROUND).await?;
            return Ok(Next::Done);
        }
        // One that cannot be read or deleted must not hold up the others.
        let mut result = Ok(Next::After(RESYNC_INTERVAL));
        for dependent in &dependents {
            if !dependent.is_deleting() {
                match Box::pin(self.reconcile_dependent(&dependent.object.uid)).await {
                    Err(ReconcileError::Api(error)) if error.is_not_found() => {}
                    Err(error) => result = Err(error),
                    Ok(_) => {}
                }
            }
        }
        result
    }

    async fn reconcile_dependent(&self, uid: &str) -> Result<Next, ReconcileError> {
        let Some(node) = self.graph.lock().nodes.get(uid).cloned() else { return Ok(Next::Done) };
        let live = self.api.get::<Live>(&node.resource, &node.object.key).await?.metadata;
        if live.uid.as_deref() != Some(uid) || live.deletion_timestamp.is_some() {
            return Ok(Next::Done);
        }
        self.collect(uid, &node, &live).await
    }

    /// Lets the dependents go, then the object.
    async fn orphan(&self, uid: &str, node: &Node, live: &ObjectMeta) -> Result<Next, ReconcileError> {
        let dependents = self.graph.lock().dependents_of(uid);
        for dependent in dependents {
            optional(self.release(uid, &dependent).await)?;
        }
        // These would be deleted with the owner too, but one that refuses the change must not hold it up.
        let outsiders = self.graph.lock().referrers(uid, false);
        for dependent in outsiders {
            for _ in 0..RELEASE_ATTEMPTS {
                match optional(self.release(uid, &dependent).await) {
                    Ok(_) => break,
                    Err(error) => {
                        tracing::warn!(%error, object = %dependent.object.key, "failed to remove an owner reference")
                    }
                }
            }
        }
        self.remove_finalizer(node, live, ORPHAN).await?;
        Ok(Next::Done)
    }

    /// Removes the references of an object to `owner`.
    async fn release(&self, owner: &str, node: &Node) -> Result<(), ApiError> {
        let current = self.api.get::<Live>(&node.resource, &node.object.key).await?.metadata;
        if current.uid.as_deref() != Some(&*node.object.uid) {
            return Ok(());
        }
        let mut owners = current.owner_references.clone().unwrap_or_default();
        owners.retain(|reference| reference.uid != owner);
        self.set_owners(node, &current, &owners).await
    }

    async fn set_owners(&self, node: &Node, live: &ObjectMeta, owners: &[OwnerReference]) -> Result<(), ApiError> {
        let patch =
            json!({"metadata": {"uid": live.uid, "resourceVersion": live.resource_version, "ownerReferences": owners}});
        self.patch(node, &patch).await
    }

    async fn remove_finalizer(&self, node: &Node, live: &ObjectMeta, finalizer: &str) -> Result<(), ApiError> {
        let mut finalizers = live.finalizers.clone().unwrap_or_default();
        finalizers.retain(|candidate| candidate != finalizer);
        let patch =
            json!({"metadata": {"uid": live.uid, "resourceVersion": live.resource_version, "finalizers": finalizers}});
        match self.patch(node, &patch).await {
            Err(error) if error.is_not_found() => Ok(()),
            other => other,
        }
    }

    /// A patch may be the end of the object, and the answer of that is no state to remember: it is not written through.
    async fn patch(&self, node: &Node, patch: &serde_json::Value) -> Result<(), ApiError> {
        let path = node.resource.object(node.object.key.namespace(), node.object.key.name());
        let kind = PatchKind::Merge.media_type();
        self.api.send(Method::PATCH, &path, kind, serde_json::to_vec(patch)?).await.map(drop)
    }

    async fn delete(&self, uid: &str, node: &Node, live: &ObjectMeta, policy: &str) -> Result<(), ReconcileError> {
        let mut options = DeleteOptions {
            propagation_policy: Some(policy.to_owned()),
            preconditions: Some(Preconditions {
                uid: Some(uid.to_owned()),
                // Who changed owners meanwhile saved the object; it is checked again.
                resource_version: live.resource_version.clone(),
            }),
            ..DeleteOptions::default()
        };
        let mut result = self.api.delete_with(&node.resource, &node.object.key, uid, &options).await;
        // As upstream: frequent updates of other fields must not starve the deletion.
        if result.as_ref().is_err_and(ApiError::is_conflict) {
            let current = self.api.get::<Live>(&node.resource, &node.object.key).await?.metadata;
            if current.owner_references == live.owner_references && current.finalizers == live.finalizers {
                options.preconditions = Some(Preconditions { uid: Some(uid.to_owned()), resource_version: None });
                result = self.api.delete_with(&node.resource, &node.object.key, uid, &options).await;
            }
        }
        result?;
        Ok(())
    }
}

#[cfg(test)]
mod tests;
