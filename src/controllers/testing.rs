//! What the tests of controllers share.

use std::sync::Arc;

use coracle_apimachinery::client::{Api, Informers, Key, Resource, testing};
use coracle_controller_runtime::{Events, Recorder};
use parking_lot::Mutex;
use serde_json::{Value, json};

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
