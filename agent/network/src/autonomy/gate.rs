//! Stands between the watch of EndpointSlices and its followers, and holds its events back while the node decides by itself.

use std::collections::BTreeMap;

use coracle_apimachinery::client::watch::{Event, RawObject};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::feed::Follower;
use crate::proxy::model::Key;
use crate::recall::{self, Recorder};

/// EndpointSlices by name.
pub type Slices = BTreeMap<Key, RawObject>;

pub(crate) struct Gate {
    followers: Vec<Follower>,
    pub(crate) recorder: Recorder,
    /// Locked while followers are notified, which keeps their events in order.
    state: Mutex<State>,
    /// Signals each event that is held back.
    pub(super) changed: Notify,
}

#[derive(Default)]
struct State {
    /// Counts the events of the watch.
    version: u64,
    is_listing: bool,
    closed: Option<Closed>,
}

struct Closed {
    /// What the API has reported.
    reported: Slices,
    /// The list in progress.
    listed: Option<Slices>,
    /// What the followers have.
    shown: Slices,
}

pub(super) fn key(object: &RawObject) -> Key {
    Key { namespace: object.namespace.clone(), name: object.name.clone() }
}

impl Gate {
    pub(crate) fn new(followers: Vec<Follower>, recorder: Recorder) -> Self {
        Self { followers, recorder, state: Mutex::default(), changed: Notify::new() }
    }

    /// Takes an event of the watch.
    pub(crate) fn take(&self, event: Event) {
        let mut state = self.state.lock();
        state.version += 1;
        state.is_listing = matches!(event, Event::Restarted) || state.is_listing && !matches!(event, Event::Synced);
        let Some(Closed { reported, listed, .. }) = &mut state.closed else { return self.send(&event) };
        match event {
            Event::Restarted => *listed = Some(Slices::new()),
            Event::Applied(object) => drop(listed.as_mut().unwrap_or(reported).insert(key(&object), object)),
            Event::Deleted(object) => drop(reported.remove(&key(&object))),
            Event::Synced => *reported = listed.take().unwrap_or_else(|| std::mem::take(reported)),
        }
        self.changed.notify_one();
    }

    pub(super) fn version(&self) -> u64 {
        self.state.lock().version
    }

    /// Closes the gate if no event has passed since `version`, at which the followers had `objects`.
    pub(super) fn close(&self, version: u64, objects: Vec<RawObject>) {
        let mut state = self.state.lock();
        if state.version == version && version > 0 {
            let mut reported = Slices::new();
            reported.extend(objects.into_iter().map(|object| (key(&object), object)));
            state.closed =
                Some(Closed { shown: reported.clone(), listed: state.is_listing.then(|| reported.clone()), reported });
        }
    }

    /// What the API has reported; `None` while the gate is open.
    pub(super) fn reported(&self) -> Option<Slices> {
        Some(self.state.lock().closed.as_ref()?.reported.clone())
    }

    /// Gives the followers these slices instead. Additions come first, so that a Service is never empty in between.
    pub(super) fn show(&self, slices: &Slices) {
        let mut state = self.state.lock();
        let Some(closed) = &mut state.closed else { return };
        let mut before = std::mem::replace(&mut closed.shown, slices.clone());
        let mut changed = Vec::new();
        for (key, object) in slices {
            match before.remove(key) {
                None => self.send(&Event::Applied(object.clone())),
                Some(old) if old.json != object.json => changed.push(Event::Applied(object.clone())),
                Some(_) => {}
            }
        }
        changed.into_iter().chain(before.into_values().map(Event::Deleted)).for_each(|event| self.send(&event));
    }

    /// Gives the followers what the API has reported, and all further events.
    pub(super) fn open(&self) {
        let mut state = self.state.lock();
        let Some(Closed { reported, listed, .. }) = state.closed.take() else { return };
        recall::replay(reported.into_values().collect()).for_each(|event| self.send(&event));
        if let Some(listed) = listed {
            self.send(&Event::Restarted);
            listed.into_values().for_each(|object| self.send(&Event::Applied(object)));
        }
    }

    fn send(&self, event: &Event) {
        self.followers.iter().for_each(|follower| follower(event.clone()));
    }
}
