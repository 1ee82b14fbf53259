//! The objects that routes are compiled from.

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use coracle_apimachinery::json::{self, text};
use coracle_apimachinery::ordering::Gather;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::incremental::inputs::{Index, Input, Token};
use crate::incremental::unit;
use crate::packed::Packed;
use crate::table::{Name, Origin};
use crate::{gateway, traefik_kinds};

/// Bytes of JSON that stay decoded from one unit of work to the next.
const DECODED_MAX: usize = 256 << 10;

/// A kind that routing reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Kind {
    Ingress,
    IngressClass,
    Middleware,
    /// The same kind in the API group of Traefik 2.
    LegacyMiddleware,
    IngressRoute,
    LegacyIngressRoute,
    IngressRouteTcp,
    LegacyIngressRouteTcp,
    MiddlewareTcp,
    LegacyMiddlewareTcp,
    TraefikService,
    LegacyTraefikService,
    ServersTransport,
    LegacyServersTransport,
    ServersTransportTcp,
    TlsOption,
    LegacyTlsOption,
    TlsStore,
    LegacyTlsStore,
    GatewayClass,
    Gateway,
    HttpRoute,
    GrpcRoute,
    TlsRoute,
    ReferenceGrant,
    BackendTlsPolicy,
    Namespace,
    Service,
    Secret,
    ConfigMap,
    /// Not stored: see [`crate::cluster`]. Events about it go to the HelmChartConfig.
    Settings,
}

/// Traefik's kinds in its current group and in that of Traefik 2.
const TRAEFIK: [(Kind, Kind); 8] = [
    (Kind::Middleware, Kind::LegacyMiddleware),
    (Kind::IngressRoute, Kind::LegacyIngressRoute),
    (Kind::IngressRouteTcp, Kind::LegacyIngressRouteTcp),
    (Kind::MiddlewareTcp, Kind::LegacyMiddlewareTcp),
    (Kind::TraefikService, Kind::LegacyTraefikService),
    (Kind::ServersTransport, Kind::LegacyServersTransport),
    (Kind::TlsOption, Kind::LegacyTlsOption),
    (Kind::TlsStore, Kind::LegacyTlsStore),
];

impl Kind {
    /// The kinds that are watched as a whole. Secrets and ConfigMaps are watched by name.
    pub const ROUTING: [Self; 28] = [
        Self::Ingress,
        Self::IngressClass,
        Self::Middleware,
        Self::LegacyMiddleware,
        Self::IngressRoute,
        Self::LegacyIngressRoute,
        Self::IngressRouteTcp,
        Self::LegacyIngressRouteTcp,
        Self::MiddlewareTcp,
        Self::LegacyMiddlewareTcp,
        Self::TraefikService,
        Self::LegacyTraefikService,
        Self::ServersTransport,
        Self::LegacyServersTransport,
        Self::ServersTransportTcp,
        Self::TlsOption,
        Self::LegacyTlsOption,
        Self::TlsStore,
        Self::LegacyTlsStore,
        Self::GatewayClass,
        Self::Gateway,
        Self::HttpRoute,
        Self::GrpcRoute,
        Self::TlsRoute,
        Self::ReferenceGrant,
        Self::BackendTlsPolicy,
        Self::Namespace,
        Self::Service,
    ];

    /// For a kind of Traefik 2, that of Traefik's current group. Otherwise itself.
    #[must_use]
    pub fn current(self) -> Self {
        TRAEFIK.iter().find(|(_, legacy)| *legacy == self).map_or(self, |(current, _)| *current)
    }

    /// For a kind of Traefik's current group, that of Traefik 2.
    pub fn legacy(self) -> Option<Self> {
        TRAEFIK.iter().find(|(current, _)| *current == self).map(|(_, legacy)| *legacy)
    }

    /// Whether it is in one of Traefik's groups.
    pub fn is_traefik(self) -> bool {
        self == Self::ServersTransportTcp || self.current().legacy().is_some()
    }

    /// Whether it is an IngressRoute or IngressRouteTCP.
    pub fn is_traefik_route(self) -> bool {
        matches!(self.current(), Self::IngressRoute | Self::IngressRouteTcp)
    }

    /// Whether it is a route that needs no Gateway.
    pub fn is_ingress(self) -> bool {
        self == Self::Ingress || self.is_traefik_route()
    }

    /// The API versions that can be read, the preferred one first.
    pub fn versions(self) -> &'static [&'static str] {
        match self {
            _ if self.is_traefik() => &["v1alpha1"],
            Self::ReferenceGrant => &["v1", "v1beta1"],
            Self::TlsRoute => &["v1", "v1alpha3", "v1alpha2"],
            Self::BackendTlsPolicy => &["v1", "v1alpha3"],
            _ => &["v1"],
        }
    }

    /// The API group, the name of the kind, and its plural.
    pub fn names(self) -> (&'static str, &'static str, &'static str) {
        const GATEWAY: &str = "gateway.networking.k8s.io";
        let traefik = if self.current() == self { "traefik.io" } else { "traefik.containo.us" };
        match self {
            Self::Ingress => ("networking.k8s.io", "Ingress", "ingresses"),
            Self::IngressClass => ("networking.k8s.io", "IngressClass", "ingressclasses"),
            Self::Middleware | Self::LegacyMiddleware => (traefik, "Middleware", "middlewares"),
            Self::IngressRoute | Self::LegacyIngressRoute => (traefik, "IngressRoute", "ingressroutes"),
            Self::IngressRouteTcp | Self::LegacyIngressRouteTcp => (traefik, "IngressRouteTCP", "ingressroutetcps"),
            Self::MiddlewareTcp | Self::LegacyMiddlewareTcp => (traefik, "MiddlewareTCP", "middlewaretcps"),
            Self::TraefikService | Self::LegacyTraefikService => (traefik, "TraefikService", "traefikservices"),
            Self::ServersTransport | Self::LegacyServersTransport => (traefik, "ServersTransport", "serverstransports"),
            Self::ServersTransportTcp => (traefik, "ServersTransportTCP", "serverstransporttcps"),
            Self::TlsOption | Self::LegacyTlsOption => (traefik, "TLSOption", "tlsoptions"),
            Self::TlsStore | Self::LegacyTlsStore => (traefik, "TLSStore", "tlsstores"),
            Self::GatewayClass => (GATEWAY, "GatewayClass", "gatewayclasses"),
            Self::Gateway => (GATEWAY, "Gateway", "gateways"),
            Self::HttpRoute => (GATEWAY, "HTTPRoute", "httproutes"),
            Self::GrpcRoute => (GATEWAY, "GRPCRoute", "grpcroutes"),
            Self::TlsRoute => (GATEWAY, "TLSRoute", "tlsroutes"),
            Self::ReferenceGrant => (GATEWAY, "ReferenceGrant", "referencegrants"),
            Self::BackendTlsPolicy => (GATEWAY, "BackendTLSPolicy", "backendtlspolicies"),
            Self::Namespace => ("", "Namespace", "namespaces"),
            Self::Service => ("", "Service", "services"),
            Self::Secret => ("", "Secret", "secrets"),
            Self::ConfigMap => ("", "ConfigMap", "configmaps"),
            Self::Settings => ("helm.cattle.io", "HelmChartConfig", "helmchartconfigs"),
        }
    }
}

/// An object, ordered by age and then by name. One that is created again has another.
pub type Id = Arc<Identity>;

/// See [`Id`].
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Identity {
    order: Box<str>,
    pub origin: Arc<Origin>,
}

impl Identity {
    pub(crate) fn new(origin: Origin, created: &str) -> Self {
        // The Gateway API breaks ties by the text `NAMESPACE/NAME`.
        let order =
            if origin.kind == Kind::Ingress { created.to_owned() } else { format!("{created} {}", origin.name) };
        Self { order: order.into(), origin: Arc::new(origin) }
    }

    pub fn namespace(&self) -> &str {
        &self.origin.name.namespace
    }
}

/// How an object differs from its previous state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Difference {
    None,
    /// Only in fields that compilation does not read.
    Status,
    Content,
}

#[derive(Clone)]
struct Entry {
    id: Id,
    json: Packed,
    /// The hash of the fields that compilation reads.
    version: u64,
    /// The inputs under which [`Objects::lookup`] finds it.
    terms: Box<[Token]>,
    decoded: OnceLock<Box<Value>>,
    derived: OnceLock<Arc<dyn Any + Send + Sync>>,
}

/// Objects as the API returns them. Of Secrets and ConfigMaps it needs only those that routes name.
///
/// They stay JSON, which is a tenth of their decoded size, and are decoded from their first use until [`Self::release`].
#[derive(Default)]
pub struct Objects {
    entries: BTreeMap<Arc<Origin>, Entry>,
    terms: Index,
    /// With the bytes of their JSON.
    decoded: Mutex<(Vec<Id>, usize)>,
}

impl Clone for Objects {
    fn clone(&self) -> Self {
        let decoded = self.decoded.lock().unwrap_or_else(PoisonError::into_inner).clone();
        Self { entries: self.entries.clone(), terms: self.terms.clone(), decoded: Mutex::new(decoded) }
    }
}

impl Objects {
    /// Adds or replaces an object under the name in its metadata.
    pub fn insert(&mut self, kind: Kind, object: Arc<Value>) {
        let name = Name::new(text(&object["metadata"], "namespace"), text(&object["metadata"], "name"));
        self.set(&Origin { kind, name }, Some(&object));
    }

    pub fn remove(&mut self, kind: Kind, name: &Name) {
        self.set(&Origin { kind, name: name.clone() }, None);
    }

    /// Adds, replaces or removes an object.
    pub fn set(&mut self, origin: &Origin, object: Option<&Value>) -> Difference {
        let new = object.map(|object| (object, version(origin, object), Packed::from(object.to_string())));
        match (self.entries.get_mut(origin), &new) {
            (None, None) => return Difference::None,
            (Some(known), Some((_, _, json))) if known.json == *json => return Difference::None,
            (Some(known), Some((_, version, json))) if known.version == *version => {
                (known.json, known.decoded) = (json.clone(), OnceLock::new());
                return Difference::Status;
            }
            _ => {}
        }
        if let Some(old) = self.entries.remove(origin) {
            self.terms.remove(&old.id, &old.terms);
        }
        if let Some((object, version, json)) = new {
            let id = Arc::new(Identity::new(origin.clone(), created(object)));
            let terms: Box<[Token]> =
                gateway::terms(origin, object).into_iter().chain(traefik_kinds::term(origin)).collect();
            self.terms.insert(&id, &terms);
            let entry = Entry { id, json, version, terms, decoded: OnceLock::new(), derived: OnceLock::new() };
            self.entries.insert(entry.id.origin.clone(), entry);
        }
        Difference::Content
    }

    pub fn get(&self, kind: Kind, name: &Name) -> Option<&Value> {
        self.get_with_name(kind, name).map(|(_, object)| object)
    }

    /// The objects of a kind, ordered by namespace and name.
    pub fn all(&self, kind: Kind) -> impl Iterator<Item = (&Name, &Value)> {
        self.of_kind(kind).map(|entry| (&entry.id.origin.name, self.value(entry)))
    }

    /// As [`Self::all`], without decoding.
    pub fn names(&self, kind: Kind) -> impl Iterator<Item = &Name> {
        self.of_kind(kind).map(|entry| &entry.id.origin.name)
    }

    /// The objects of a kind, the oldest first, and then by namespace and name.
    pub fn by_age(&self, kind: Kind) -> Vec<(&Name, &Value)> {
        let mut all: Vec<_> = self.all(kind).collect();
        all.sort_by_cached_key(|(_, object)| created(object));
        all
    }

    /// All objects.
    pub fn origins(&self) -> BTreeSet<Origin> {
        self.entries.keys().map(|origin| Origin::clone(origin)).gather()
    }

    /// `None` if the object does not exist.
    pub fn id(&self, origin: &Origin) -> Option<&Id> {
        self.entries.get(origin).map(|entry| &entry.id)
    }

    /// Frees the decoded objects.
    pub fn release(&mut self) {
        for id in std::mem::take(self.decoded.get_mut().unwrap_or_else(PoisonError::into_inner)).0 {
            if let Some(entry) = self.entries.get_mut(&id.origin) {
                entry.decoded.take();
            }
        }
    }

    /// Frees the decoded objects if they are many. A loop over objects calls it in each round.
    pub fn trim(&mut self) {
        if self.decoded.get_mut().unwrap_or_else(PoisonError::into_inner).1 > DECODED_MAX {
            self.release();
        }
    }

    pub(crate) fn get_with_name(&self, kind: Kind, name: &Name) -> Option<(&Name, &Value)> {
        self.entry(kind, name).map(|entry| (&entry.id.origin.name, self.value(entry)))
    }

    /// An object as a struct.
    pub(crate) fn decode<T: DeserializeOwned>(&self, origin: &Origin) -> Option<T> {
        json::from_slice(&self.entry(origin.kind, &origin.name)?.json.text()).ok()
    }

    /// What `derive` makes of an object alone, computed once for each version. All callers for one kind must use the same type.
    pub(crate) fn derived<T: Any + Send + Sync>(
        &self,
        kind: Kind,
        name: &Name,
        derive: impl FnOnce(&Value) -> T,
    ) -> Option<&T> {
        let entry = self.entry(kind, name)?;
        let derived = entry.derived.get_or_init(|| {
            let derived: Arc<T> = unit::cache(|| Arc::new(derive(self.value(entry))));
            derived
        });
        derived.downcast_ref()
    }

    /// The objects with a term, the oldest first. A caller learns of the loss of a term only for the objects that it then reads.
    pub(crate) fn lookup(&self, term: Input<'_>) -> Vec<&Origin> {
        term.read();
        self.terms.get(term.token()).map(|id| &*id.origin).collect()
    }

    /// The inputs that differ after a change of these objects.
    pub(crate) fn tokens(&self, changed: &BTreeSet<Origin>) -> BTreeSet<Token> {
        let mut tokens = BTreeSet::new();
        for origin in changed {
            tokens.extend([Input::Object(origin.kind, &origin.name).token(), Input::All(origin.kind).token()]);
            tokens.extend(traefik_kinds::term(origin));
            tokens.extend(self.entries.get(origin).into_iter().flat_map(|entry| entry.terms.iter().copied()));
        }
        tokens
    }

    pub(crate) fn version_and_size(&self, origin: &Origin) -> Option<(u64, usize)> {
        self.entries.get(origin).map(|entry| (entry.version, entry.json.len()))
    }

    fn entry(&self, kind: Kind, name: &Name) -> Option<&Entry> {
        Input::Object(kind, name).read();
        self.entries.get(&Origin { kind, name: name.clone() })
    }

    fn of_kind(&self, kind: Kind) -> impl Iterator<Item = &Entry> {
        Input::All(kind).read();
        let from = self.entries.range::<Origin, _>(Origin { kind, name: Name::default() }..);
        from.take_while(move |(origin, _)| origin.kind == kind).map(|(_, entry)| entry)
    }

    fn value<'a>(&self, entry: &'a Entry) -> &'a Value {
        let decode = || {
            let value: Box<Value> = Box::new(json::from_slice(&entry.json.text()).unwrap_or_default());
            let mut decoded = self.decoded.lock().unwrap_or_else(PoisonError::into_inner);
            decoded.0.push(entry.id.clone());
            decoded.1 += entry.json.len();
            value
        };
        entry.decoded.get_or_init(|| unit::cache(decode)).as_ref()
    }
}

/// Only the Services of Gateways have a status that compilation reads.
fn version(origin: &Origin, object: &Value) -> u64 {
    let has_status = origin.kind == Kind::Service && origin.name.namespace == gateway::SERVICE_NAMESPACE;
    let mut hasher = DefaultHasher::new();
    for (key, value) in [object, &object["metadata"]].into_iter().filter_map(Value::as_object).flatten() {
        if !matches!(key.as_str(), "metadata" | "resourceVersion") && (has_status || key != "status") {
            (key, value.to_string()).hash(&mut hasher);
        }
    }
    hasher.finish()
}

/// An object's creation time. The API's timestamps are in UTC, so they sort as text.
pub(crate) fn created(object: &Value) -> &str {
    object["metadata"]["creationTimestamp"].as_str().unwrap_or_default()
}

/// The value of an annotation.
pub(crate) fn annotation<'a>(object: &'a Value, key: &str) -> Option<&'a str> {
    object["metadata"]["annotations"][key].as_str()
}
