//! Writes what API Priority and Fairness needs in the store: the objects that every cluster has, and the status of FlowSchemas.

use std::sync::Arc;

use anyhow::Context;
use coracle_apimachinery::body::Body;
use coracle_apimachinery::client::error::optional;
use coracle_apimachinery::client::resource::{FLOW_SCHEMAS, PRIORITY_LEVEL_CONFIGURATIONS};
use coracle_apimachinery::client::{ApiResult, Client, Informer, Key, PatchKind};
use coracle_apiserver::ApiServer;
use coracle_apiserver::flowcontrol::maintenance::{Change, conditions, plan_levels, plan_schemas};
use coracle_apiserver::flowcontrol::{GROUP, view};
use coracle_controller_runtime::{Controller, Next, Queue, Reconcile, ReconcileError, Term, enqueue_self};
use coracle_storage::object::set_revision;
use coracle_storage::objects::Objects;
use futures::future::{BoxFuture, FutureExt, try_join_all};
use http::Request;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use crate::objects::is_conflict;

const API: &str = "/apis/flowcontrol.apiserver.k8s.io/v1";
const SCHEMAS: &str = "flowschemas";
const LEVELS: &str = "prioritylevelconfigurations";
/// Upstream's names of the field managers.
const PRODUCER: &str = "api-priority-and-fairness-config-producer-v1";
const CONSUMER: &str = "api-priority-and-fairness-config-consumer-v1";

/// Serves the pages for operators.
pub fn attach(api: &ApiServer) {
    let flow = api.flow().clone();
    let page = move |request: Request<Body>| std::future::ready(flow.page(request.uri().path())).boxed();
    api.add_path(view::PATH, Arc::new(page));
}

/// Makes what is missing, updates what is old, deletes what earlier versions had. Repeatable.
///
/// # Errors
/// The API refuses or does not answer.
pub async fn ensure(client: &Client, objects: &Objects) -> anyhow::Result<()> {
    for (plural, plan) in [(LEVELS, plan_levels as fn(&[Value]) -> Vec<Change>), (SCHEMAS, plan_schemas)] {
        let mut stored = Vec::new();
        let read = objects.scan(GROUP, plural, "").raw(|item| {
            let mut object = item.decode()?;
            set_revision(&mut object, item.revision);
            stored.push(object);
            Ok(())
        })?;
        let changes = plan(&read.with(stored).skip_unreadable());
        try_join_all(changes.into_iter().map(|change| make(client, plural, change))).await?;
    }
    Ok(())
}

async fn make(client: &Client, plural: &str, change: Change) -> anyhow::Result<()> {
    let name = |object: &Value| object["metadata"]["name"].as_str().unwrap_or_default().to_owned();
    let written: ApiResult<IgnoredAny> = match change {
        Change::Create(object) => client.create(&format!("{API}/{plural}?fieldManager={PRODUCER}"), &object).await,
        Change::Replace(object) => {
            let path = format!("{API}/{plural}/{}?fieldManager={PRODUCER}", name(&object));
            client.update(&path, &object).await
        }
        Change::Delete(name) => return crate::objects::delete(client, &format!("{API}/{plural}/{name}")).await,
    };
    match written {
        // Somebody else was faster; the next round decides whether it is right.
        Err(error) if is_conflict(&error) => Ok(()),
        written => written.map(drop).with_context(|| format!("write an object of {plural}")),
    }
}

/// Starts the controller that writes the status of FlowSchemas.
pub fn start_statuses(term: &Term, client: &Client) {
    let queue = Arc::new(Queue::default());
    let (schemas, levels) = (term.informers.of(&FLOW_SCHEMAS), term.informers.of(&PRIORITY_LEVEL_CONFIGURATIONS));
    let (all, known) = (queue.clone(), schemas.clone());
    let subscriptions = vec![
        enqueue_self(&queue, &schemas),
        levels.subscribe(move |_| known.read().iter().for_each(|schema| all.add(schema.key.clone()))),
    ];
    let needs = vec![schemas.clone(), levels.clone()];
    let reconcile = Arc::new(Statuses { client: client.clone(), schemas, levels });
    term.start(Controller { name: "flowschema-status", queue, concurrency: 4, needs, subscriptions, reconcile });
}

struct Statuses {
    client: Client,
    schemas: Arc<Informer>,
    levels: Arc<Informer>,
}

impl Reconcile for Statuses {
    fn reconcile<'a>(&'a self, key: &'a Key) -> BoxFuture<'a, Result<Next, ReconcileError>> {
        self.sync(key).boxed()
    }
}

impl Statuses {
    async fn sync(&self, key: &Key) -> Result<Next, ReconcileError> {
        let Some(schema) = self.schemas.get(key) else { return Ok(Next::Done) };
        let levels: Vec<Value> =
            self.levels.read().iter().map(|level| json!({"metadata": {"name": level.key.name()}})).collect();
        let now = coracle_apimachinery::time::now();
        for (name, condition) in conditions(&[schema.decode()?], &levels, &now) {
            let path = format!("{API}/{SCHEMAS}/{name}/status?fieldManager={CONSUMER}&force=true");
            let applied = json!({
                "apiVersion": "flowcontrol.apiserver.k8s.io/v1", "kind": "FlowSchema", "metadata": {"name": name},
                "status": {"conditions": [condition]},
            });
            // One that was deleted meanwhile needs no status.
            optional(self.client.patch::<_, IgnoredAny>(&path, PatchKind::Apply, &applied).await)?;
        }
        Ok(Next::Done)
    }
}
