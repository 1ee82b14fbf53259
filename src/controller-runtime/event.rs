//! Events: what loops report to people. Repeats of an event raise its count instead of making a new one.

use std::collections::HashMap;
use std::sync::Arc;

use coracle_apimachinery::client::resource::EVENTS;
use coracle_apimachinery::client::{Api, Key, Object, PatchKind, Resource};
use coracle_tasks::Task;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Event, EventSource, ObjectReference};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use parking_lot::Mutex;
use serde_json::json;
use tokio::sync::mpsc;

/// Events that may wait to be written; more are dropped.
const BACKLOG: usize = 4096;
/// Those of one namespace, so that its flood does not drop the events of others.
const SHARE: usize = 1024;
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

#[derive(Clone, PartialEq, Eq, Hash)]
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
    _share: Share,
}

/// How many events of each namespace wait.
type Waiting = Arc<Mutex<HashMap<Option<String>, usize>>>;

/// The place of one event among those of its namespace.
struct Share {
    waiting: Waiting,
    namespace: Option<String>,
}

impl Share {
    fn take(waiting: &Waiting, namespace: Option<String>) -> Option<Share> {
        let count = *waiting.lock().entry(namespace.clone()).and_modify(|count| *count += 1).or_insert(1);
        Some(Share { waiting: waiting.clone(), namespace }).filter(|_| count <= SHARE)
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        let mut waiting = self.waiting.lock();
        match waiting.get_mut(&self.namespace) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(waiting.remove(&self.namespace)),
        }
    }
}

/// Takes events of all loops to the API, in the background.
#[derive(Clone)]
pub struct Recorder {
    queue: mpsc::Sender<Record>,
    waiting: Waiting,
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
        let (queue, records) = mpsc::channel(BACKLOG);
        let task = Task::EventRecorder.owned().run_with(records, |records| Box::pin(write_all(records)));
        (Recorder { queue, waiting: Waiting::default() }, task)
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
        let share = Share::take(&self.recorder.waiting, about.namespace.clone());
        let record =
            share.map(|_share| Record { api: self.api.clone(), about, identity, at: Timestamp::now(), _share });
        if record.is_none_or(|record| self.recorder.queue.try_send(record).is_err()) {
            tracing::debug!(reason, "an event was dropped");
        }
    }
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

async fn write_all(records: &mut mpsc::Receiver<Record>) {
    let mut known: HashMap<Identity, (Key, i32)> = HashMap::new();
    while let Some(record) = records.recv().await {
        if known.len() >= REMEMBERED {
            known.clear();
        }
        if let Err(error) = write(&record, &mut known).await {
            tracing::debug!(error = &error as &dyn std::error::Error, "an event could not be written");
        }
    }
}

async fn write(
    record: &Record,
    known: &mut HashMap<Identity, (Key, i32)>,
) -> Result<(), coracle_apimachinery::client::ApiError> {
    if let Some((key, count)) = known.get_mut(&record.identity) {
        *count += 1;
        let patch = json!({"count": *count, "lastTimestamp": Time(record.at)});
        match record.api.patch(&EVENTS, key, "", PatchKind::Merge, &patch).await {
            Ok(_) => return Ok(()),
            Err(error) if !error.is_not_found() => return Err(error),
            Err(_expired) => {}
        }
    }
    let event = new_event(record);
    let namespace = event.metadata.namespace.clone().unwrap_or_default();
    let written = record.api.create(&EVENTS, &namespace, &event).await?;
    known.insert(record.identity.clone(), (written.key.clone(), 1));
    Ok(())
}

fn new_event(record: &Record) -> Event {
    let about = &record.about;
    let name = format!("{}.{:x}", about.name.as_deref().unwrap_or_default(), record.at.as_nanosecond());
    let namespace = about.namespace.clone().unwrap_or_else(|| "default".to_owned());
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
    use super::*;

    #[test]
    fn long_messages_are_cut_at_a_character() {
        let cut = truncated("ä".repeat(1000));
        assert!(cut.len() <= 1024 && cut.ends_with("..."));
        assert_eq!(truncated("short".to_owned()), "short");
    }

    #[test]
    fn a_flood_of_events_drops_only_those_of_its_namespace() {
        let waiting = Waiting::default();
        let take = |namespace: &str| Share::take(&waiting, Some(namespace.to_owned()));
        let flood: Vec<Share> = std::iter::from_fn(|| take("busy")).collect();
        assert!(flood.len() == 1024 && take("quiet").is_some());
        drop(flood);
        assert!(waiting.lock().is_empty());
    }
}
