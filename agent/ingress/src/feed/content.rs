//! Which objects and fields a proxy gets. `grants` withholds their credentials from most nodes.

use std::collections::{BTreeMap, BTreeSet};

use coracle_apimachinery::json::items;
use coracle_common::findings::Finding;
use coracle_common::ingress::NAMESPACE;
use coracle_routes::table::Origin;
use coracle_routes::{Charge, Id, Kind, Ledger, Limit, Objects, Omission, Packed, References, withheld};
use serde_json::{Map, Value};

use super::{key, placeholder, resource};

// Every proxy holds these in memory.
static ROUTES: Limit = Limit::Bytes(4 << 20, "routes and Services");
static PLACEHOLDERS: Limit = Limit::Bytes(4 << 20, "matches of routes that are not served");
const METADATA: [&str; 7] =
    ["name", "namespace", "creationTimestamp", "deletionTimestamp", "generation", "labels", "annotations"];
/// Repeats the whole object.
const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";

/// Decides on the line of each object.
#[derive(Default)]
pub(super) struct Content {
    pub is_enabled: bool,
    ids: BTreeMap<Origin, Id>,
    whole: Ledger,
    placeholders: Ledger,
    refused: BTreeMap<Origin, &'static Limit>,
    /// By namespace, the objects that lack even their placeholder. Its Services are withheld then, which closes all its routes.
    missing: BTreeMap<String, BTreeSet<Origin>>,
}

impl Content {
    /// The lines that may have changed with the `touched` objects, by key. It adds to them what else it has examined.
    pub(super) fn update(
        &mut self,
        objects: &mut Objects,
        references: &References,
        touched: &mut BTreeSet<Origin>,
    ) -> BTreeMap<String, Option<Packed>> {
        // Without the Service ingress is disabled, and Ingresses of the alias classes belong to another controller.
        let is_enabled = objects.get(Kind::Service, &coracle_ingress_state::service::name()).is_some();
        if std::mem::replace(&mut self.is_enabled, is_enabled) != is_enabled {
            touched.extend(objects.origins().into_iter().chain(references.all()));
        }
        let (mut lines, mut stale) = (BTreeMap::new(), touched.clone());
        while !stale.is_empty() {
            while let Some(origin) = stale.pop_first() {
                let (key, namespace) = (key(&resource(origin.kind), &origin.name), &origin.name.namespace);
                let was_closed = self.missing.contains_key(namespace);
                let line = self.line(objects, references, &origin, &key);
                lines.insert(key, line.filter(|_| origin.kind != Kind::Service || !was_closed));
                if self.missing.contains_key(namespace) != was_closed {
                    let services = objects.names(Kind::Service).filter(|name| name.namespace == *namespace);
                    stale.extend(services.map(|name| Origin { kind: Kind::Service, name: name.clone() }));
                }
                objects.trim();
            }
            let changed = self.whole.settle().into_iter().chain(self.placeholders.settle());
            stale.extend(changed.map(|id| Origin::clone(&id.origin)));
        }
        objects.release();
        lines
    }

    /// Names the first object that the proxies do not get.
    pub(super) fn finding(&self) -> Option<Finding> {
        let what = match (self.missing.keys().next(), self.refused.first_key_value()?) {
            (Some(namespace), _) => format!("no route of namespace {namespace} is served: {ROUTES}"),
            (None, (origin, limit)) => {
                format!("{} {} is not served: {limit}", origin.kind.names().1.to_lowercase(), origin.name)
            }
        };
        Some(Finding::new(what, "delete routes there, or move some to another namespace"))
    }

    fn line(&mut self, objects: &Objects, references: &References, origin: &Origin, key: &str) -> Option<Packed> {
        let id = objects.id(origin).filter(|_| self.is_enabled);
        self.forget(origin, id);
        let (id, object) = (id?, objects.get(origin.kind, &origin.name)?);
        if matches!(origin.kind, Kind::Secret | Kind::ConfigMap) {
            if let Some(Omission::Refused(limit)) = Omission::of(object, &|_| false) {
                self.refused.insert(origin.clone(), limit);
                return None;
            }
            return Some(format!("+ {key} {}\n", in_use(references, origin, object)).into());
        }
        let kept = trimmed(origin.kind, object);
        self.ids.insert(origin.clone(), id.clone());
        let line = format!("+ {key} {kept}\n");
        if id.namespace().is_empty()
            || origin.kind == Kind::Settings
            || self.whole.charge(id, vec![Charge::Amount(&ROUTES, line.len())]).is_ok()
        {
            self.placeholders.release(id);
            return Some(line.into());
        }
        self.refused.insert(origin.clone(), &ROUTES);
        let line = format!("+ {key} {}\n", placeholder::of(origin.kind, &kept)?);
        if self.placeholders.charge(id, vec![Charge::Amount(&PLACEHOLDERS, line.len())]).is_ok() {
            return Some(line.into());
        }
        self.missing.entry(id.namespace().to_owned()).or_default().insert(origin.clone());
        None
    }

    /// The charges stay if the object is still the `present` one.
    fn forget(&mut self, origin: &Origin, present: Option<&Id>) {
        if let Some(old) = self.ids.remove(origin).filter(|old| Some(old) != present) {
            self.whole.release(&old);
            self.placeholders.release(&old);
        }
        self.refused.remove(origin);
        if self
            .missing
            .get_mut(&origin.name.namespace)
            .is_some_and(|missing| missing.remove(origin) && missing.is_empty())
        {
            self.missing.remove(&origin.name.namespace);
        }
    }
}

/// A Secret or ConfigMap with only the keys that routes read. Deployment tools copy its data into annotations.
fn in_use(references: &References, origin: &Origin, object: &Value) -> Value {
    let mut kept = only(object, &["type"]);
    kept["metadata"] = only(&object["metadata"], &["name", "namespace"]);
    kept["data"] = references.data_in_use(origin, object);
    if object["type"] == "kubernetes.io/service-account-token" {
        kept["data"] = only(&kept["data"], &["ca.crt"]);
    }
    kept
}

pub(super) fn only(object: &Value, fields: &[&str]) -> Value {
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
        _ => only(object, &["spec"]),
    };
    let mut metadata = only(&object["metadata"], &METADATA);
    if let Some(annotations) = metadata.get_mut("annotations").and_then(Value::as_object_mut) {
        annotations.remove(LAST_APPLIED);
    }
    kept["metadata"] = metadata;
    withheld::drop_unread(kind, &mut kept);
    kept
}
