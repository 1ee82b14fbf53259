//! One cached object: its stored bytes and the few facts that controllers read without decoding it.

mod salvage;

use std::borrow::{Borrow, Cow};
use std::fmt;
use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};

use super::document::{Document, Family};
use super::resource::Resource;
use crate::failover::Handover;
use crate::intern::Interned;
use crate::reading::Unreadable;
use crate::scan;
use crate::selector::{Labels, Selector};
use crate::time::Clamped;

/// `namespace/name`, or `name` for cluster-scoped objects; cheap to clone, ordered by namespace.
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Key(Arc<str>);

impl Key {
    /// The key of an object; `namespace` is empty for cluster-scoped ones.
    pub fn new(namespace: &str, name: &str) -> Key {
        if namespace.is_empty() { Key(name.into()) } else { Key([namespace, name].join("/").into()) }
    }

    /// Namespace, empty for cluster-scoped objects.
    pub fn namespace(&self) -> &str {
        self.0.split_once('/').map_or("", |(namespace, _)| namespace)
    }

    /// Name of the object.
    pub fn name(&self) -> &str {
        self.0.split_once('/').map_or(&self.0, |(_, name)| name)
    }

    /// The key as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl Borrow<str> for Key {
    fn borrow(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// What became of a pod, without decoding it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PodFacts {
    /// Condition `Ready` is `True`.
    pub ready: bool,
    /// Since when the condition has its status, seconds since the epoch.
    pub ready_since: i64,
    /// `status.podIP`.
    pub ip: Option<Box<str>>,
    /// Set while a failover runs it beside its replacement.
    pub handover: Option<Handover>,
}

/// A cached object.
#[derive(Debug)]
pub struct Object {
    /// Where it is.
    pub key: Key,
    /// `metadata.uid`.
    pub uid: Box<str>,
    /// `metadata.resourceVersion` as the number it is.
    pub resource_version: u64,
    /// `metadata.generation`, 0 when the kind has none.
    pub generation: i64,
    /// `metadata.labels`.
    pub labels: Labels,
    /// `metadata.ownerReferences`.
    pub owners: Interned<[OwnerReference]>,
    /// `metadata.finalizers`.
    pub finalizers: Interned<[Box<str>]>,
    /// `metadata.creationTimestamp`, seconds since the epoch.
    pub created: i64,
    /// `metadata.deletionTimestamp`.
    pub deleting: Option<Timestamp>,
    /// `spec.nodeName`.
    pub node: Option<Interned<str>>,
    /// `status.phase`.
    pub phase: Option<Interned<str>>,
    /// `spec.selector`, parsed once.
    pub selector: Option<Box<Selector>>,
    /// Pods only.
    pub pod: PodFacts,
    /// Some of the fields above could not be read, so a missing label or owner proves nothing.
    pub is_partial: bool,
    pub(super) document: Document,
}

impl Object {
    /// The object as the API sent it, with `null` for its `managedFields`: they are half of a pod, no controller reads them, and an
    /// update without them leaves them as they are. Empty in caches of metadata. Each call may decompress it.
    pub fn json(&self) -> Cow<'_, [u8]> {
        self.document.json()
    }

    /// The length of [`Object::json`].
    pub fn size(&self) -> usize {
        self.document.size()
    }

    /// Decodes the whole object.
    pub fn decode<T: DeserializeOwned>(&self) -> Result<T, serde_json::Error> {
        crate::json::from_slice(&self.json())
    }

    /// Whether the JSON contains a text: a cheap test for a rare field before [`Object::decode`].
    pub fn mentions(&self, text: &str) -> bool {
        self.mentions_any(&[text])
    }

    /// Whether the JSON contains one of the texts.
    pub fn mentions_any(&self, texts: &[&str]) -> bool {
        let json = self.json();
        texts.iter().any(|text| memchr::memmem::find(&json, text.as_bytes()).is_some())
    }

    /// The owner reference with `controller: true`.
    pub fn controller(&self) -> Option<&OwnerReference> {
        self.owners.iter().find(|owner| owner.controller == Some(true))
    }

    /// Whether this object's controller has the uid.
    pub fn is_controlled_by(&self, uid: &str) -> bool {
        self.controller().is_some_and(|owner| owner.uid == uid)
    }

    /// `status.phase`, empty when there is none.
    pub fn phase(&self) -> &str {
        self.phase.as_deref().unwrap_or_default()
    }

    /// A pod that has ended.
    pub fn is_finished(&self) -> bool {
        matches!(self.phase(), "Succeeded" | "Failed")
    }

    /// A pod that neither ended nor is being deleted.
    pub fn is_active(&self) -> bool {
        !self.is_finished() && self.deleting.is_none()
    }

    /// A pod that is ready, and has been for `min_ready_seconds`.
    pub fn is_available(&self, min_ready_seconds: i32, now: Timestamp) -> bool {
        let (since, now) = (self.pod.ready_since, now.as_second());
        self.pod.ready
            && (min_ready_seconds == 0
                || since + i64::from(min_ready_seconds) <= now
                || crate::clock::is_future(since, now))
    }
}

/// Reads an object; keeps a copy of its bytes unless only the metadata is wanted.
///
/// # Errors
/// It is no JSON, or no object of the API.
pub fn parse(resource: &Resource, json: &[u8], metadata_only: bool) -> Result<Object, serde_json::Error> {
    // One check of the encoding costs less than one for each string.
    let json = std::str::from_utf8(json).map_err(serde::de::Error::custom)?;
    if metadata_only {
        let raw: RawMetadataOnly<'_> = serde_json::from_str(json)?;
        return Ok(raw.metadata.into_object());
    }
    let raw: RawFull<'_> = match serde_json::from_str(json) {
        Ok(raw) => raw,
        // The groups of custom resources have a dot. Their `spec` and `status` may have any shape.
        Err(error) if resource.group.contains('.') => {
            serde_json::from_str::<RawMetadataOnly<'_>>(json)?;
            salvage::fields(json).ok_or(error)?
        }
        Err(error) => return Err(error),
    };
    Ok(with_document(resource, json, raw))
}

/// As [`parse`], but an object with malformed fields is reported and keeps its other facts. Left out of a cache, it would look
/// deleted to its owner and its dependents.
///
/// # Errors
/// Not even its name can be read.
pub(super) fn parse_or_salvage(
    resource: &Resource,
    json: &[u8],
    metadata_only: bool,
) -> Result<Object, serde_json::Error> {
    parse(resource, json, metadata_only).or_else(|error| {
        let json = String::from_utf8_lossy(json);
        let Some(raw) = salvage::fields(&json) else { return Err(error) };
        let object = if metadata_only { raw.metadata.into_object() } else { with_document(resource, &json, raw) };
        Unreadable::new(resource, object.key.namespace(), object.key.name(), object.resource_version, &error).report();
        Ok(Object { is_partial: true, ..object })
    })
}

fn with_document(resource: &Resource, json: &str, raw: RawFull<'_>) -> Object {
    let kept = match raw.metadata.managed_fields.and_then(|_| scan::find_str(json, &["metadata", "managedFields"])) {
        Some(fields) => Cow::Owned(with_null(json, fields)),
        None => Cow::Borrowed(json),
    };
    let mut object = raw.metadata.into_object();
    if let Some(spec) = raw.spec {
        object.node = spec.node_name.filter(|name| !name.is_empty()).map(|name| Interned::from(&*name));
        if let Some(selector) = spec.selector.and_then(|_| scan::find_str(&kept, &["spec", "selector"])) {
            object.selector = match &*resource.kind {
                "Service" | "ReplicationController" => Selector::of_map_json(selector).map(Box::new),
                "Deployment" | "ReplicaSet" | "StatefulSet" | "DaemonSet" | "Job" | "PodDisruptionBudget" => {
                    Selector::of_label_selector_json(selector).map(Box::new)
                }
                _ => None,
            };
        }
    }
    if let Some(status) = raw.status {
        object.phase = status.phase.filter(|phase| !phase.is_empty()).map(|phase| Interned::from(&*phase));
        if resource.kind == "Pod" {
            let conditions = status.conditions.and_then(|_| scan::find_str(&kept, &["status", "conditions"]));
            object.pod = conditions.map(pod_facts).unwrap_or_default();
            object.pod.ip = status.pod_ip.filter(|ip| !ip.is_empty()).map(|ip| ip.into_owned().into());
        }
    }
    let controller = object.controller().map(|owner| owner.uid.as_str());
    let family = Family { kind: &resource.kind, namespace: object.key.namespace(), controller };
    object.document = Document::new(kept.as_bytes(), family);
    object
}

/// A copy of `json` with `null` in the place of `part`, which is a slice of it.
fn with_null(json: &str, part: &str) -> String {
    let (before, rest) = json.split_at(part.as_ptr().addr() - json.as_ptr().addr());
    [before, "null", &rest[part.len()..]].concat()
}

fn pod_facts(conditions: &str) -> PodFacts {
    let conditions: Vec<RawCondition<'_>> = serde_json::from_str(conditions)
        .unwrap_or_else(|_| scan::items(conditions).filter_map(|one| serde_json::from_str(one).ok()).collect());
    let ready = conditions.iter().find(|condition| condition.kind == "Ready");
    PodFacts {
        ready: ready.is_some_and(|ready| ready.status == "True"),
        ready_since: ready.and_then(|ready| ready.last_transition_time).map_or(0, |time| time.0.as_second()),
        ip: None,
        handover: conditions.iter().find_map(|condition| Handover::of(&condition.kind, condition.reason.as_deref())),
    }
}

#[derive(Deserialize)]
struct RawMetadataOnly<'a> {
    #[serde(borrow)]
    metadata: RawMetadata<'a>,
}

#[derive(Deserialize)]
struct RawFull<'a> {
    #[serde(borrow)]
    metadata: RawMetadata<'a>,
    #[serde(borrow, default)]
    spec: Option<RawSpec<'a>>,
    #[serde(borrow, default)]
    status: Option<RawStatus<'a>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RawMetadata<'a> {
    #[serde(borrow)]
    name: Cow<'a, str>,
    #[serde(borrow, default)]
    namespace: Cow<'a, str>,
    #[serde(borrow, default)]
    uid: Cow<'a, str>,
    #[serde(borrow, default)]
    resource_version: Cow<'a, str>,
    #[serde(default)]
    generation: i64,
    #[serde(default)]
    labels: Option<Labels>,
    #[serde(default)]
    owner_references: Option<Vec<OwnerReference>>,
    #[serde(default)]
    finalizers: Option<Vec<Box<str>>>,
    #[serde(default)]
    creation_timestamp: Option<Clamped>,
    #[serde(default)]
    deletion_timestamp: Option<Clamped>,
    managed_fields: Option<IgnoredAny>,
}

impl RawMetadata<'_> {
    fn into_object(self) -> Object {
        let owners = self.owner_references.unwrap_or_default();
        Object {
            key: Key::new(&self.namespace, &self.name),
            uid: self.uid.into_owned().into(),
            resource_version: self.resource_version.parse().unwrap_or(0),
            generation: self.generation,
            labels: self.labels.unwrap_or_default(),
            owners: Interned::by_key(
                owners.first().map(|owner| (owner.uid.clone(), owner.controller, owners.len())),
                owners,
            ),
            finalizers: Interned::new(self.finalizers.unwrap_or_default()),
            created: self.creation_timestamp.map_or(0, |time| time.0.as_second()),
            deleting: self.deletion_timestamp.map(|time| time.0),
            node: None,
            phase: None,
            selector: None,
            pod: PodFacts::default(),
            is_partial: false,
            document: Document::default(),
        }
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RawSpec<'a> {
    #[serde(borrow, default)]
    node_name: Option<Cow<'a, str>>,
    selector: Option<IgnoredAny>,
}

#[derive(Deserialize)]
struct RawStatus<'a> {
    #[serde(borrow, default, rename = "podIP")]
    pod_ip: Option<Cow<'a, str>>,
    #[serde(borrow, default)]
    phase: Option<Cow<'a, str>>,
    conditions: Option<IgnoredAny>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RawCondition<'a> {
    #[serde(borrow, rename = "type")]
    kind: Cow<'a, str>,
    #[serde(borrow)]
    status: Cow<'a, str>,
    #[serde(default)]
    last_transition_time: Option<Clamped>,
    #[serde(borrow, default)]
    reason: Option<Cow<'a, str>>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::resource::{PODS, SERVICES};

    #[test]
    fn a_pod_keeps_its_bytes_and_the_facts_loops_ask_for() {
        let json = br#"{"metadata":{"name":"a","namespace":"n","uid":"u","resourceVersion":"7","labels":{"b":"2","a":"1"},
            "ownerReferences":[{"apiVersion":"apps/v1","kind":"ReplicaSet","name":"r","uid":"o","controller":true}],
            "deletionTimestamp":"2026-01-01T00:00:00Z"},"spec":{"nodeName":"node"},
            "status":{"phase":"Running","conditions":[{"type":"Ready","status":"True","lastTransitionTime":"1970-01-01T00:00:10Z"}]}}"#;
        let pod = parse(&PODS, json, false).unwrap();
        assert_eq!((pod.key.namespace(), pod.key.name(), pod.resource_version), ("n", "a", 7));
        assert_eq!((pod.node.as_deref(), pod.phase()), (Some("node"), "Running"));
        assert!(pod.is_controlled_by("o") && pod.deleting.is_some() && !pod.is_active());
        assert_eq!(pod.labels.get("b"), Some("2"));
        assert!(pod.is_available(0, Timestamp::UNIX_EPOCH));
        assert!(!pod.is_available(5, "1970-01-01T00:00:14Z".parse().unwrap()));
        assert!(pod.is_available(5, "1970-01-01T00:00:15Z".parse().unwrap()));
        assert_eq!(&pod.json()[..], json);
    }

    #[test]
    fn extreme_times_and_incomplete_conditions_cost_no_facts() {
        let json = br#"{"metadata":{"name":"a","deletionTimestamp":"9999-12-31T23:59:59Z"},"status":{"conditions":[
            {"type":"Other"},{"type":"Ready","status":"True","lastTransitionTime":"9999-12-31T23:59:59Z"}]}}"#;
        let pod = parse(&PODS, json, false).unwrap();
        assert!(pod.deleting.is_some());
        assert!(pod.pod.ready);
    }

    #[test]
    fn a_custom_resource_may_have_any_spec_and_status() {
        let custom = Resource { group: "example.com".into(), ..SERVICES.clone() };
        let json = br#"{"metadata":{"name":"a"},"spec":7,"status":{"phase":{}}}"#;
        assert_eq!(&parse(&custom, json, false).unwrap().json()[..], json);
        assert!(parse(&SERVICES, json, false).is_err());
    }

    #[test]
    fn a_malformed_field_costs_only_itself() {
        let json = br#"{"metadata":{"name":"a","namespace":"salvage","uid":"u","resourceVersion":"7","generation":"x",
            "labels":{"a":1,"b":"2"},"finalizers":[1,"f"],"ownerReferences":[{"name":1,"uid":"o","controller":true}]},
            "spec":{"nodeName":"node"},"status":{"phase":"Running","podIP":1}}"#;
        let pod = parse_or_salvage(&PODS, json, false).unwrap();
        assert!(pod.is_partial);
        assert!(pod.is_controlled_by("o"));
        assert_eq!((&*pod.uid, pod.resource_version, pod.finalizers.len()), ("u", 7, 1));
        assert_eq!((pod.labels.get("b"), pod.node.as_deref(), pod.phase()), (Some("2"), Some("node"), "Running"));
        assert!(parse_or_salvage(&PODS, br#"{"kind":"Status","metadata":{},"status":"Success"}"#, false).is_err());
    }

    #[test]
    fn managed_fields_are_not_kept() {
        let pod =
            |fields| format!(r#"{{"metadata":{{"managedFields":{fields},"name":"ä"}},"spec":{{"managedFields":1}}}}"#);
        let parsed = parse(&PODS, pod(r#"[{"manager":"ö"}]"#).as_bytes(), false).unwrap();
        assert_eq!(&*parsed.json(), pod("null").as_bytes());
    }

    #[test]
    fn a_services_selector_is_parsed_once_and_metadata_caches_keep_no_bytes() {
        let json = br#"{"metadata":{"name":"s","namespace":"n"},"spec":{"selector":{"app":"web"}}}"#;
        let service = parse(&SERVICES, json, false).unwrap();
        assert!(service.selector.unwrap().matches(&Labels::from_pairs([("app", "web")])));
        assert!(parse(&SERVICES, json, true).unwrap().json().is_empty());
    }
}
