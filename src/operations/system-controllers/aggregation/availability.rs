//! The condition `Available` of APIServices: whether their servers can be reached and say what they serve. Reasons and messages are
//! upstream's.

use coracle_apimachinery::client::resource::{API_SERVICES, ENDPOINT_SLICES, SERVICES};
use coracle_apimachinery::client::{Api, Informer, Key, Object, Subscription};
use coracle_apimachinery::conditions::set_json;
use coracle_apiserver::aggregation::Aggregator;
use coracle_apiserver::aggregation::api_service::{ApiService, Remote};
use coracle_controller_runtime::{Controller, Next, Queue, Reconcile, ReconcileError, Term, enqueue_self};
use coracle_storage::scan;
use coracle_strategy::api_service::set_local;
use futures::future::{BoxFuture, FutureExt};
use serde_json::Value;
use std::sync::Arc;
use std::time::Duration;

/// How often a server is asked that was there.
const RESYNC_INTERVAL: Duration = Duration::from_secs(30);

/// Starts the controller.
pub fn start(term: &Term, aggregator: &Arc<Aggregator>) {
    let queue = Arc::new(Queue::default());
    let services = term.informers.of(&API_SERVICES);
    let (backends, slices) = (term.informers.metadata_of(&SERVICES), term.informers.metadata_of(&ENDPOINT_SLICES));
    let subscriptions = vec![
        enqueue_self(&queue, &services),
        enqueue_users(&queue, &services, &backends, |service| service.key.name().to_owned()),
        enqueue_users(&queue, &services, &slices, |slice| {
            let owner = slice.labels.get("kubernetes.io/service-name");
            owner.map(ToString::to_string).unwrap_or_default()
        }),
    ];
    let api = term.api_as("system:apiserver");
    let reconcile = Arc::new(Availability { api, services: services.clone(), aggregator: aggregator.clone() });
    let needs = vec![services];
    term.start(Controller { name: "apiservice-availability", queue, concurrency: 4, needs, subscriptions, reconcile });
}

/// Has the APIServices checked that name a Service, when something of that Service has changed.
fn enqueue_users(
    queue: &Arc<Queue>,
    services: &Arc<Informer>,
    changes: &Arc<Informer>,
    name: fn(&Object) -> String,
) -> Subscription {
    let (queue, services) = (queue.clone(), services.clone());
    changes.subscribe(move |delta| {
        let Some(object) = delta.latest() else { return };
        let (namespace, name) = (object.key.namespace(), name(object));
        for service in services.read().iter() {
            // Endpoints change all the time: nothing is decoded for them.
            let json = service.json();
            let part = |key: &str| scan::text(&json, &["spec", "service", key]);
            if part("name").is_some_and(|known| known == name) && part("namespace").as_deref() == Some(namespace) {
                queue.add(service.key.clone());
            }
        }
    })
}

struct Availability {
    api: Api,
    services: Arc<Informer>,
    aggregator: Arc<Aggregator>,
}

impl Reconcile for Availability {
    fn reconcile<'a>(&'a self, key: &'a Key) -> BoxFuture<'a, Result<Next, ReconcileError>> {
        self.sync(key).boxed()
    }
}

impl Availability {
    async fn sync(&self, key: &Key) -> Result<Next, ReconcileError> {
        let Some(object) = self.services.get(key) else { return Ok(Next::Done) };
        let before: Value = object.decode()?;
        let mut after = before.clone();
        let Some(Remote { server, .. }) = ApiService::read(&object.json(), None).remote else {
            set_local(&mut after);
            self.write(&object, &before, &after).await?;
            return Ok(Next::Done);
        };
        let found = self.aggregator.check(&server).await;
        let (reason, message) = match &found {
            Ok(()) => ("Passed", "all checks passed"),
            Err((reason, message)) => (*reason, &**message),
        };
        set_json(&mut after, "Available", found.is_ok(), reason, message);
        self.write(&object, &before, &after).await?;
        match found {
            Ok(()) => Ok(Next::After(RESYNC_INTERVAL)),
            // A change of the Service says when to check again; only of the server itself nothing does.
            Err(("FailedDiscoveryCheck", message)) => Err(ReconcileError::NotYet(message)),
            Err(_) => Ok(Next::After(RESYNC_INTERVAL)),
        }
    }

    async fn write(&self, object: &Object, before: &Value, after: &Value) -> Result<(), ReconcileError> {
        if before["status"] != after["status"] {
            self.api.update_status(&API_SERVICES, object, &after["status"]).await?;
        }
        Ok(())
    }
}
