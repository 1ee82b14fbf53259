//! Events: what loops report to people. Repeats of an event raise its count instead of making a new one.

use std::collections::HashMap;
use std::hash::BuildHasher;

use coracle_apimachinery::client::resource::EVENTS;
use coracle_apimachinery::client::{Api, Key, Object, PatchKind, Resource};
use coracle_tasks::Task;
use coracle_tasks::fair::{self, Lane, Owner};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Event, EventSource, ObjectReference};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use parking_lot::Mutex;
use serde_json::json;

/// Events that may wait to be written; more are dropped.
const BACKLOG: usize = 4096;
/// Those of one namespace, so that its flood does not drop the events of others.
const SHARE: usize = 1024;
/// Namespaces whose events are written at once: a write may wait for a webhook.
const WRITERS: usize = 8;
/// Events whose repeats are recognised.
const REMEMBERED: usize = 2048;

/// Kind of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum EventType {
    /// All is well.
    Normal,
    /// Needs attention.
    Warning,
}

impl EventType {
    fn as_str(self) -> &'static str {
        match self {
            EventType::Normal => "Normal",
            EventType::Warning => "Warning",
        }
    }
}

#[derive(Hash)]
struct Identity {
    component: &'static str,
    uid: Box<str>,
    kind: EventType,
    reason: &'static str,
    message: String,
}

struct Record {
    api: Api,
    about: ObjectReference,
    identity: Identity,
    at: Timestamp,
}

/// Takes events of all loops to the API, in the background.
#[derive(Clone)]
pub struct Recorder {
    queue: fair::Sender<Record>,
}

/// A loop's way to record events: its identity and its component name.
#[derive(Clone)]
pub struct Events {
    recorder: Recorder,
    api: Api,
    component: &'static str,
}

impl Recorder {
    /// A recorder and the task that writes what it is given.
    pub fn new() -> (Recorder, impl Future<Output = ()> + Send) {
        let (queue, records) = backlog();
        let task = Task::EventRecorder.owned().run_with(records, |records| Box::pin(write_all(records)));
        (Recorder { queue }, task)
    }

    /// A loop's own view of the recorder.
    pub fn events(&self, api: &Api, component: &'static str) -> Events {
        Events { recorder: self.clone(), api: api.clone(), component }
    }
}

impl Events {
    /// Records an event about an object. Never waits; what does not fit the backlog is dropped.
    pub fn record(&self, resource: &Resource, object: &Object, kind: EventType, reason: &'static str, message: String) {
        self.record_about(reference(resource, object), kind, reason, message);
    }

    /// Records an event about what a reference names.
    pub fn record_about(&self, about: ObjectReference, kind: EventType, reason: &'static str, message: String) {
        let uid = about.uid.clone().unwrap_or_default().into();
        let identity = Identity { component: self.component, uid, kind, reason, message: truncated(message) };
        let owner = Owner::new(about.namespace.as_deref().unwrap_or_default(), "");
        let record = Record { api: self.api.clone(), about, identity, at: Timestamp::now() };
        if !self.recorder.queue.try_send(owner, record) {
            tracing::debug!(reason, "an event was dropped");
        }
    }
}

fn backlog<T>() -> (fair::Sender<T>, fair::Receiver<T>) {
    fair::channel(Lane::with_share(BACKLOG, SHARE))
}

/// A reference to a cached object.
pub fn reference(resource: &Resource, object: &Object) -> ObjectReference {
    ObjectReference {
        api_version: Some(resource.api_version()),
        kind: Some(resource.kind.to_string()),
        name: Some(object.key.name().to_owned()),
        namespace: Some(object.key.namespace().to_owned()).filter(|namespace| !namespace.is_empty()),
        uid: Some(object.uid.to_string()),
        resource_version: Some(object.resource_version.to_string()),
        field_path: None,
    }
}

/// Upstream's limit for messages is 1,024 bytes.
fn truncated(mut message: String) -> String {
    if message.len() > 1024 {
        let end = (0..=1021).rev().find(|end| message.is_char_boundary(*end)).unwrap_or(0);
        message.truncate(end);
        message.push_str("...");
    }
    message
}

/// The first time and the count of each recent event, by a keyed hash of its identity. Strings that outlive a burst of pods
/// would each keep a page of the allocator resident.
type Known = Mutex<HashMap<u64, (Timestamp, i32)>>;

async fn write_all(records: &mut fair::Receiver<Record>) {
    let known = &Known::default();
    let handle = |record: Record| async move {
        if let Err(error) = write(&record, known).await {
            tracing::debug!(error = &error as &dyn std::error::Error, "an event could not be written");
        }
    };
    records.serve(WRITERS, handle).await;
}

fn count_repeat(known: &Known, hash: u64) -> Option<(Timestamp, i32)> {
    let mut known = known.lock();
    if known.len() >= REMEMBERED {
        known.clear();
    }
    let (first, count) = known.get_mut(&hash)?;
    *count += 1;
    Some((*first, *count))
}

async fn write(record: &Record, known: &Known) -> Result<(), coracle_apimachinery::client::ApiError> {
    let hash = known.lock().hasher().hash_one((&record.identity, &record.about.namespace, &record.about.name));
    if let Some((first, count)) = count_repeat(known, hash) {
        let key = event_key(&record.about, first);
        let patch = json!({"count": count, "lastTimestamp": Time(record.at)});
        match record.api.patch(&EVENTS, &key, "", PatchKind::Merge, &patch).await {
            Ok(_) => return Ok(()),
            Err(error) if !error.is_not_found() => return Err(error),
            Err(_expired) => {}
        }
    }
    let event = new_event(record);
    let namespace = event.metadata.namespace.clone().unwrap_or_default();
    record.api.create(&EVENTS, &namespace, &event).await?;
    known.lock().insert(hash, (record.at, 1));
    Ok(())
}

fn event_key(about: &ObjectReference, first: Timestamp) -> Key {
    let name = format!("{}.{:x}", about.name.as_deref().unwrap_or_default(), first.as_nanosecond());
    Key::new(about.namespace.as_deref().unwrap_or("default"), &name)
}

fn new_event(record: &Record) -> Event {
    let about = &record.about;
    let key = event_key(about, record.at);
    let name = key.name().to_owned();
    let namespace = key.namespace().to_owned();
    Event {
        metadata: ObjectMeta { name: Some(name), namespace: Some(namespace), ..ObjectMeta::default() },
        involved_object: about.clone(),
        type_: Some(record.identity.kind.as_str().to_owned()),
        reason: Some(record.identity.reason.to_owned()),
        message: Some(record.identity.message.clone()),
        source: Some(EventSource { component: Some(record.identity.component.to_owned()), host: None }),
        reporting_component: Some(record.identity.component.to_owned()),
        reporting_instance: Some(String::new()),
        first_timestamp: Some(Time(record.at)),
        last_timestamp: Some(Time(record.at)),
        count: Some(1),
        ..Event::default()
    }
}

#[cfg(test)]
mod tests {
    use coracle_apimachinery::client::Informers;
    use coracle_apimachinery::client::testing::scripted;

    use super::*;

    #[test]
    fn long_messages_are_cut_at_a_character() {
        let cut = truncated("ä".repeat(1000));
        assert!(cut.len() <= 1024 && cut.ends_with("..."));
        assert_eq!(truncated("short".to_owned()), "short");
    }

    #[test]
    fn a_flood_of_events_drops_only_those_of_its_namespace() {
        let (sender, _receiver) = backlog();
        let send = |namespace| sender.try_send(Owner::new(namespace, ""), ());
        assert_eq!((0..BACKLOG).filter(|_| send("busy")).count(), 1024);
        assert!(send("quiet"));
    }

    #[tokio::test]
    async fn a_repeat_patches_the_first_event_until_that_expires() {
        let body = json!({"metadata": {"name": "event"}}).to_string();
        let (client, requests) = scripted([201, 200, 201, 404, 201, 200].map(|code| (code, body.clone())).into());
        let api = Api::new(client, Informers::new(scripted(Vec::new()).0, Default::default(), Default::default()));
        let known = Known::default();
        for (time, name) in [(1, "a"), (2, "a"), (3, "b"), (4, "a"), (5, "a")] {
            let about = ObjectReference { name: Some(name.into()), ..ObjectReference::default() };
            let identity = Identity {
                component: "test",
                uid: "".into(),
                kind: EventType::Normal,
                reason: "Test",
                message: "".into(),
            };
            let record = Record { api: api.clone(), about, identity, at: Timestamp::from_nanosecond(time).unwrap() };
            write(&record, &known).await.unwrap();
        }
        let requests: Vec<_> =
            requests.lock().iter().map(|line| line.replace(" /api/v1/namespaces/default/events", "")).collect();
        assert_eq!(requests, ["POST", "PATCH/a.1", "POST", "PATCH/a.1", "POST", "PATCH/a.4"]);
    }
}
