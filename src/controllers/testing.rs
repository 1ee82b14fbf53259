//! What the tests of controllers share.

use std::sync::Arc;

use coracle_apimachinery::client::{Api, Informers, testing};
use coracle_controller_runtime::{Events, Recorder};
use parking_lot::Mutex;

/// An API that gives these answers one by one, a recorder that drops its events, and the requests that were sent. The caches hold
/// only what is written to them.
pub fn scripted(answers: Vec<(u16, String)>) -> (Api, Events, Arc<Mutex<Vec<String>>>) {
    let (client, requests) = testing::scripted(answers);
    let informers = Informers::new(testing::scripted(Vec::new()).0, Default::default(), Default::default());
    let api = Api::new(client, informers);
    let events = Recorder::new().0.events(&api, "test");
    (api, events, requests)
}
