//! Deployments: carries out what [`self::rollout`] plans.

mod rollout;
pub(crate) mod turns;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use coracle_apimachinery::client::resource::{DEPLOYMENTS, PODS, REPLICA_SETS};
use coracle_apimachinery::client::{Api, ApiError, Informer, Key, Object, PatchKind, Subscription};
use coracle_apimachinery::defaults::{BUILT_IN_LABEL, NAMESPACE};
use coracle_controller_runtime::{
    Controller, EventType, Events, Next, Queue, Reconcile, ReconcileError, Term, enqueue_owner, enqueue_self,
};
use futures::future::{BoxFuture, FutureExt};
use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{Deployment, DeploymentStatus, ReplicaSet};
use serde_json::{Value, json};

use self::rollout::{Change, Observed, REVISION, new_condition, plan, set_condition};
use super::workload::owner::claim_all;
use super::workload::pace;
use super::workload::template::{canonical, controller_reference};

/// Starts the loop.
pub fn start(term: &Term) {
    let queue = Arc::new(Queue::default());
    let (deployments, sets) = (term.informers.of(&DEPLOYMENTS), term.informers.of(&REPLICA_SETS));
    let pods = term.informers.of(&PODS);
    let api = term.api("deployment-controller");
    let subscriptions = vec![
        enqueue_self(&queue, &deployments),
        enqueue_owner(&queue, &DEPLOYMENTS, &deployments, &sets),
        enqueue_blocked(&queue, &sets, &pods),
    ];
    let reconcile = Arc::new(Deployments {
        events: term.recorder.events(&api, "deployment-controller"),
        api,
        deployments: deployments.clone(),
        sets: sets.clone(),
        pods: pods.clone(),
    });
    let needs = vec![deployments, sets, pods];
    term.start(Controller { name: "deployment", queue, concurrency: 8, needs, subscriptions, reconcile });
}

/// A Recreate rollout goes on when the last old pod is gone, and a rolling one when its new pod waits for its turn.
fn enqueue_blocked(queue: &Arc<Queue>, sets: &Arc<Informer>, pods: &Arc<Informer>) -> Subscription {
    let (queue, sets) = (queue.clone(), sets.clone());
    pods.subscribe(move |delta| {
        let Some(pod) = delta.latest() else { return };
        let Some(owner) = pod.controller().filter(|owner| owner.kind == "ReplicaSet") else { return };
        if delta.new.is_some() && !pod.is_finished() && !turns::is_waiting(pod) {
            return;
        }
        let Some(set) = sets.get(&Key::new(pod.key.namespace(), &owner.name)) else { return };
        if let Some(deployment) = set.controller().filter(|owner| owner.kind == "Deployment") {
            queue.add(Key::new(pod.key.namespace(), &deployment.name));
        }
    })
}

struct Deployments {
    api: Api,
    events: Events,
    deployments: Arc<Informer>,
    sets: Arc<Informer>,
    pods: Arc<Informer>,
}

impl Reconcile for Deployments {
    fn reconcile<'a>(&'a self, key: &'a Key) -> BoxFuture<'a, Result<Next, ReconcileError>> {
        self.sync(key).boxed()
    }
}

impl Deployments {
    async fn sync(&self, key: &Key) -> Result<Next, ReconcileError> {
        let Some(object) = self.deployments.get(key) else { return Ok(Next::Done) };
        let deployment: Deployment = object.decode()?;
        let Some(selector) = object.selector.as_deref() else { return Ok(Next::Done) };
        if selector.is_empty() {
            let message = "This deployment is selecting all pods. A non-empty selector is required.".to_owned();
            self.events.record(&DEPLOYMENTS, &object, EventType::Warning, "SelectingAll", message);
            return Ok(Next::Done);
        }
        if key.namespace() == NAMESPACE {
            // Left by a built-in component that the real program has replaced. Released, they would stay forever.
            let is_left =
                |set: &&Arc<Object>| set.labels.get(BUILT_IN_LABEL).is_some() && !selector.matches(&set.labels);
            let left: Vec<Arc<Object>> = self.sets.read().controlled_by(&object.uid).filter(is_left).cloned().collect();
            for set in left {
                self.api.delete(&REPLICA_SETS, &set.key, &set.uid).await?;
            }
        }
        let claimed = claim_all(&self.api, &DEPLOYMENTS, &object, selector, &self.sets).await?;
        let sets: Vec<ReplicaSet> = claimed.iter().map(|set| set.decode()).collect::<Result<_, _>>()?;
        let (mark, writers) = (turns::mark(&deployment), self.writers(&sets));
        let waiting = writers.iter().filter(|pod| mark.is_some() && turns::is_waiting(pod));
        let waiting: HashSet<String> = waiting.filter_map(|pod| Some(pod.controller()?.uid.clone())).collect();
        let observed = Observed {
            waiting,
            deployment: &deployment,
            owner: controller_reference(&DEPLOYMENTS, &object),
            pods: self.running_pods(&claimed),
            sets,
            now: Timestamp::now(),
        };
        let plan = plan(observed)?;
        let mut latest = object;
        for change in plan.changes {
            if !self.apply(change, &deployment, &mut latest).await? {
                return Ok(Next::Done);
            }
        }
        for pod in &writers {
            if let Some(patch) = turns::correction(pod, mark)
                && let Err(error) = self.api.patch(&PODS, &pod.key, "", PatchKind::Merge, &patch).await
                && !error.is_not_found()
            {
                return Err(error.into());
            }
        }
        Ok(plan.after.map_or(Next::Done, Next::After))
    }

    /// The active pods that can write to a claim.
    fn writers(&self, sets: &[ReplicaSet]) -> Vec<Arc<Object>> {
        let writing = sets.iter().filter(|set| set.spec.template.as_ref().is_some_and(turns::writes_claim));
        let uids: Vec<&str> = writing.filter_map(|set| set.metadata.uid.as_deref()).collect();
        let pods = self.pods.read();
        uids.into_iter().flat_map(|uid| pods.controlled_by(uid)).filter(|pod| pod.is_active()).cloned().collect()
    }

    fn running_pods(&self, sets: &[Arc<Object>]) -> HashMap<String, usize> {
        let pods = self.pods.read();
        sets.iter()
            .map(|set| {
                let running = pods.controlled_by(&set.uid).filter(|pod| !pod.is_finished()).count();
                (set.uid.to_string(), running)
            })
            .collect()
    }

    /// Carries out one change; `false` says that the rest of the plan is void.
    async fn apply(
        &self,
        change: Change,
        deployment: &Deployment,
        latest: &mut Arc<Object>,
    ) -> Result<bool, ReconcileError> {
        let namespace = latest.key.namespace().to_owned();
        match change {
            Change::Create(set) => return self.create(&set, deployment, latest).await,
            Change::Update(set) => {
                let key = Key::new(&namespace, set.metadata.name.as_deref().unwrap_or_default());
                self.api.update(&REPLICA_SETS, &key, "", &*set).await?;
            }
            Change::Delete { name, uid } => {
                self.api.delete(&REPLICA_SETS, &Key::new(&namespace, &name), &uid).await?;
            }
            Change::Status(status, Some(revision)) => {
                // Through the status, where a changed annotation makes no new generation. Refused if the plan is stale.
                let mut body: Value = latest.decode()?;
                body["metadata"]["annotations"][REVISION] = json!(revision);
                body["status"] = json!(status);
                *latest = self.api.update(&DEPLOYMENTS, &latest.key, "status", &body).await?;
            }
            Change::Status(status, None) => *latest = self.write_status(latest, &status).await?,
            Change::Event(kind, reason, message) => self.events.record(&DEPLOYMENTS, latest, kind, reason, message),
        }
        Ok(true)
    }

    async fn write_status(&self, latest: &Object, status: &DeploymentStatus) -> Result<Arc<Object>, ApiError> {
        self.api.update_status(&DEPLOYMENTS, latest, status).await
    }

    async fn create(
        &self,
        set: &ReplicaSet,
        deployment: &Deployment,
        latest: &mut Arc<Object>,
    ) -> Result<bool, ReconcileError> {
        if !pace::would_keep(&self.events, &DEPLOYMENTS, latest, &json!({"metadata": set.metadata})) {
            return Ok(false);
        }
        let error = match self.api.create(&REPLICA_SETS, latest.key.namespace(), set).await {
            Ok(_) => return Ok(true),
            Err(error) => error,
        };
        let mut status = deployment.status.clone().unwrap_or_default();
        let name = set.metadata.name.as_deref().unwrap_or_default();
        if error.is_already_exists() {
            if self.is_ours(name, deployment, latest).await? {
                return Ok(true);
            }
            status.collision_count = Some(status.collision_count.unwrap_or(0) + 1);
            self.write_status(latest, &status).await?;
            return Ok(false);
        }
        if !error.is_namespace_terminating() {
            let message = format!("Failed to create new replica set \"{name}\": {error}");
            let condition =
                new_condition("Progressing", "False", "ReplicaSetCreateError", message.clone(), Timestamp::now());
            set_condition(&mut status, condition);
            if deployment.status.as_ref() != Some(&status) {
                *latest = self.write_status(latest, &status).await?;
            }
            self.events.record(&DEPLOYMENTS, latest, EventType::Warning, "ReplicaSetCreateError", message);
        }
        Err(error.into())
    }

    /// Whether a ReplicaSet of that name is this Deployment's, for this template.
    async fn is_ours(&self, name: &str, deployment: &Deployment, owner: &Object) -> Result<bool, ReconcileError> {
        let set: ReplicaSet = self.api.get(&REPLICA_SETS, &Key::new(owner.key.namespace(), name)).await?;
        let owners = set.metadata.owner_references.unwrap_or_default();
        let controlled = owners.iter().any(|owned| owned.controller == Some(true) && owned.uid == *owner.uid);
        let Some(theirs) = set.spec.template else { return Ok(false) };
        Ok(controlled && canonical(&theirs)? == canonical(&deployment.spec.template)?)
    }
}
