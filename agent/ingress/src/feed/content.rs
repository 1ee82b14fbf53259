//! Which objects and fields a proxy gets. This is all that a node can read through the feed.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use coracle_apimachinery::json::{items, text_at};
use coracle_common::ingress::NAMESPACE;
use coracle_routes::{Kind, Objects};
use serde_json::{Map, Value};

use super::{key, kinds, resource};

/// Bytes of one namespace: of routes and Services, and of Secrets and ConfigMaps. Every proxy holds them in memory.
pub(super) const NAMESPACE_BYTES_MAX: [usize; 2] = [4 << 20, 16 << 20];
const METADATA: [&str; 7] =
    ["name", "namespace", "creationTimestamp", "deletionTimestamp", "generation", "labels", "annotations"];
/// Repeats the whole object.
const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";

/// The lines of objects by key.
#[derive(Default)]
pub(super) struct Content {
    /// With the `resourceVersion` that each was made from.
    pub lines: BTreeMap<String, (Box<str>, Bytes)>,
    /// Namespaces of which objects are missing.
    pub over_limit: BTreeSet<String>,
}

impl Content {
    /// Reuses the lines of `previous` whose objects have not changed.
    pub(super) fn of(objects: &Objects, previous: &Self) -> Self {
        let mut content = Self::default();
        // Without the Service ingress is disabled, and Ingresses of the alias classes belong to another controller.
        if objects.get(Kind::Service, &coracle_ingress_state::service::name()).is_none() {
            return content;
        }
        let mut spent = BTreeMap::<&str, [usize; 2]>::new();
        for kind in kinds() {
            let (resource, share) = (resource(kind), usize::from(matches!(kind, Kind::Secret | Kind::ConfigMap)));
            for (name, object) in objects.all(kind) {
                let (key, version) = (key(&resource, name), text_at(object, "/metadata/resourceVersion"));
                let line = match previous.lines.get(&key).filter(|(known, _)| **known == *version) {
                    Some((_, line)) => line.clone(),
                    None => format!("+ {key} {}\n", trimmed(kind, object)).into(),
                };
                let spent = &mut spent.entry(&name.namespace).or_default()[share];
                *spent = spent.saturating_add(line.len());
                // A route whose policy is missing also lacks its Service, so it stays closed.
                if *spent > NAMESPACE_BYTES_MAX[share] && !name.namespace.is_empty() {
                    content.over_limit.insert(name.namespace.clone());
                } else {
                    content.lines.insert(key, (version.into(), line));
                }
            }
        }
        content
    }
}

fn only(object: &Value, fields: &[&str]) -> Value {
    let kept = fields.iter().filter_map(|field| Some(((*field).to_owned(), object.get(*field)?.clone())));
    Value::Object(kept.collect::<Map<_, _>>())
}

/// Without the fields that routing does not read, so that a new status compiles nothing.
fn trimmed(kind: Kind, object: &Value) -> Value {
    let mut kept = match kind {
        // The Services of Gateways are there, with their addresses in the status.
        Kind::Service if object["metadata"]["namespace"] == NAMESPACE => only(object, &["spec", "status"]),
        Kind::Service => {
            let mut spec = only(&object["spec"], &["type", "externalName", "clusterIP"]);
            let fields = ["name", "port", "targetPort", "protocol", "appProtocol"];
            spec["ports"] = items(&object["spec"]["ports"]).map(|port| only(port, &fields)).collect();
            serde_json::json!({"spec": spec})
        }
        Kind::Namespace => only(object, &[]),
        _ => only(object, &["spec", "type", "data", "binaryData"]),
    };
    if object["type"] == "kubernetes.io/service-account-token" {
        kept["data"] = only(&object["data"], &["ca.crt"]);
    }
    let mut metadata = only(&object["metadata"], &METADATA);
    if let Some(annotations) = metadata.get_mut("annotations").and_then(Value::as_object_mut) {
        annotations.remove(LAST_APPLIED);
    }
    kept["metadata"] = metadata;
    kept
}
