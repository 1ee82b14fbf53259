//! ConfigMap `kube-system/extension-apiserver-authentication`: by it aggregated servers know us, and clients that come to them directly.
//! It has every authority before that signs, and follows when they are replaced.

use coracle_apimachinery::client::resource::CONFIG_MAPS;
use coracle_apimachinery::client::{Api, Key};
use coracle_auth::front_proxy;
use coracle_auth::pki::LiveKeys;
use coracle_controller_runtime::{Controller, Next, Queue, Reconcile, ReconcileError, Term};
use futures::future::{BoxFuture, FutureExt};
use serde_json::{Value, json};
use std::sync::Arc;

const NAMESPACE: &str = "kube-system";
const NAME: &str = "extension-apiserver-authentication";

/// Starts the controller.
pub fn start(term: &Term, keys: &LiveKeys) {
    let queue = Arc::new(Queue::default());
    let key = Key::new(NAMESPACE, NAME);
    queue.add(key.clone());
    let maps = term.informers.metadata_of(&CONFIG_MAPS);
    let again = queue.clone();
    let subscriptions = vec![maps.subscribe(move |delta| {
        if let Some(map) = delta.latest().filter(|map| map.key == key) {
            again.add(map.key.clone());
        }
    })];
    let (changes, asked) = (keys.changes(), queue.clone());
    term.start_task("extension-apiserver-authentication", move || {
        let (mut changes, asked) = (changes.clone(), asked.clone());
        async move {
            while changes.changed().await.is_ok() {
                asked.add(Key::new(NAMESPACE, NAME));
            }
            std::future::pending().await
        }
    });
    let reconcile = Arc::new(Publisher { api: term.api_as("system:apiserver"), keys: keys.clone() });
    let name = "extension-apiserver-authentication";
    term.start(Controller { name, queue, concurrency: 1, needs: vec![maps], subscriptions, reconcile });
}

struct Publisher {
    api: Api,
    keys: LiveKeys,
}

impl Reconcile for Publisher {
    fn reconcile<'a>(&'a self, key: &'a Key) -> BoxFuture<'a, Result<Next, ReconcileError>> {
        self.sync(key).boxed()
    }
}

impl Publisher {
    async fn sync(&self, key: &Key) -> Result<Next, ReconcileError> {
        let data = front_proxy::trust(&self.keys.current());
        match self.api.get::<Value>(&CONFIG_MAPS, key).await {
            Ok(known) if known["data"] == data => {}
            Ok(mut known) => {
                known["data"] = data;
                self.api.update(&CONFIG_MAPS, key, "", &known).await?;
            }
            Err(error) if error.is_not_found() => {
                let new = json!({ "apiVersion": "v1", "kind": "ConfigMap",
                    "metadata": { "name": NAME, "namespace": NAMESPACE }, "data": data });
                self.api.create(&CONFIG_MAPS, NAMESPACE, &new).await?;
            }
            Err(error) => return Err(error.into()),
        }
        Ok(Next::Done)
    }
}
