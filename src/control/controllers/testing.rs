//! What the tests of controllers share.

use std::sync::Arc;

use coracle_apimachinery::client::{Api, Informers, Key, Resource, testing};
use coracle_controller_runtime::{Context, Events, INFORMER_USER, Recorder, Term};
use coracle_interruptions::{Call, Process, Served, Store, Trial, watch_client};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::watch;

/// An API that gives these answers one by one, a recorder that drops its events, and the requests that were sent. The caches hold
/// only what is written to them.
pub fn scripted(answers: Vec<(u16, String)>) -> (Api, Events, Arc<Mutex<Vec<String>>>) {
    let (client, requests) = testing::scripted(answers);
    let informers = Informers::new(testing::scripted(Vec::new()).0, Default::default(), Default::default());
    let api = Api::new(client, informers);
    let events = Recorder::new().0.events(&api, "test");
    (api, events, requests)
}

/// Adds an object to its cache. Its namespace, if it has one, is `n`.
pub fn cache(api: &Api, resource: &Resource, name: &str, mut object: Value) {
    let namespace = if resource.namespaced { "n" } else { "" };
    let metadata = json!({"namespace": namespace, "name": name, "uid": name, "resourceVersion": "1"});
    json_patch::merge(&mut object["metadata"], &metadata);
    let informer = api.informers().of(resource);
    api.informers().observe(resource, object.to_string().as_bytes());
    assert!(informer.get(&Key::new(namespace, name)).is_some(), "{object}");
}

/// An API whose discovery lists only pods, for controllers that run as they do in a server.
#[derive(Default)]
pub struct Model {
    pub store: Store,
    /// The name and the options of each deletion.
    pub deletions: Vec<(String, Value)>,
    /// The paths that informers have requested.
    pub watched: Vec<String>,
    leadership: watch::Sender<bool>,
}

impl Model {
    /// Begins a term that lasts as long as the test.
    pub fn led_by(start: impl Fn(&Term) + Send + 'static) -> Arc<Mutex<Model>> {
        let model = Arc::new(Mutex::new(Model { leadership: watch::Sender::new(true), ..Model::default() }));
        let process = Process::start(&Trial::default());
        let watched = model.clone();
        let watches = watch_client(move |uri| {
            let mut model = watched.lock();
            model.watched.push(uri.path().to_owned());
            model.store.list_or_watch(uri)
        });
        let served = model.clone();
        let client = process.client(Call::description, move |call| served.lock().serve(call));
        let client_for = move |user: &str| if user == INFORMER_USER { watches.clone() } else { client.clone() };
        let leadership = model.lock().leadership.subscribe();
        let context = Context { client_for: Arc::new(client_for), leadership, shutdown: process.ended };
        drop(coracle_controller_runtime::run(context, start));
        model
    }

    /// The names of the pods, in order.
    pub fn pods(&self) -> Vec<&str> {
        self.store.all("pods").into_iter().filter_map(|pod| pod["metadata"]["name"].as_str()).collect()
    }

    fn serve(&mut self, call: &Call) -> Served {
        let pods = json!({"name": "pods", "singularName": "pod", "kind": "Pod", "namespaced": true, "verbs": ["list", "watch", "delete"]});
        match call.uri.path() {
            "/api/v1" => Ok(json!({"groupVersion": "v1", "resources": [pods]}).to_string().into_bytes()),
            "/apis" => Ok(json!({"groups": []}).to_string().into_bytes()),
            path => {
                if call.method == "DELETE" {
                    self.deletions.push((path.rsplit('/').next().unwrap().to_owned(), call.json()));
                }
                self.store.serve(call)
            }
        }
    }
}
