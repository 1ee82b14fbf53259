//! The objects that routes are compiled from.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::Value;

use crate::table::Name;

/// A kind that routing reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Kind {
    Ingress,
    IngressClass,
    Middleware,
    /// The same kind in the API group of Traefik 2.
    LegacyMiddleware,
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
}

impl Kind {
    /// The kinds that are watched as a whole. Secrets and ConfigMaps are watched by name.
    pub const ROUTING: [Self; 13] = [
        Self::Ingress,
        Self::IngressClass,
        Self::Middleware,
        Self::LegacyMiddleware,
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

    /// The API versions that can be read, the preferred one first.
    pub fn versions(self) -> &'static [&'static str] {
        match self {
            Self::Middleware | Self::LegacyMiddleware => &["v1alpha1"],
            Self::ReferenceGrant => &["v1", "v1beta1"],
            Self::TlsRoute => &["v1", "v1alpha3", "v1alpha2"],
            Self::BackendTlsPolicy => &["v1", "v1alpha3"],
            _ => &["v1"],
        }
    }

    /// The API group, the name of the kind, and its plural.
    pub fn names(self) -> (&'static str, &'static str, &'static str) {
        const GATEWAY: &str = "gateway.networking.k8s.io";
        match self {
            Self::Ingress => ("networking.k8s.io", "Ingress", "ingresses"),
            Self::IngressClass => ("networking.k8s.io", "IngressClass", "ingressclasses"),
            Self::Middleware => ("traefik.io", "Middleware", "middlewares"),
            Self::LegacyMiddleware => ("traefik.containo.us", "Middleware", "middlewares"),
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
        }
    }
}

/// Objects as the API returns them. Of Secrets and ConfigMaps it needs only those that routes name.
#[derive(Clone, Debug, Default)]
pub struct Objects(BTreeMap<Kind, BTreeMap<Name, Arc<Value>>>);

impl Objects {
    /// Adds or replaces an object.
    pub fn insert(&mut self, kind: Kind, object: Arc<Value>) {
        let text = |field: &str| object["metadata"][field].as_str().unwrap_or_default().to_owned();
        let name = Name { namespace: text("namespace"), name: text("name") };
        self.0.entry(kind).or_default().insert(name, object);
    }

    pub fn remove(&mut self, kind: Kind, name: &Name) -> Option<Arc<Value>> {
        self.0.get_mut(&kind)?.remove(name)
    }

    pub fn get(&self, kind: Kind, name: &Name) -> Option<&Value> {
        self.0.get(&kind)?.get(name).map(Arc::as_ref)
    }

    /// The objects of a kind, ordered by namespace and name.
    pub fn all(&self, kind: Kind) -> impl Iterator<Item = (&Name, &Value)> {
        self.0.get(&kind).into_iter().flatten().map(|(name, object)| (name, object.as_ref()))
    }

    /// The objects of a kind, the oldest first, and then by namespace and name.
    pub fn by_age(&self, kind: Kind) -> Vec<(&Name, &Value)> {
        let mut all: Vec<_> = self.all(kind).collect();
        all.sort_by_cached_key(|(_, object)| created(object));
        all
    }
}

/// An object's creation time. The API's timestamps are in UTC, so they sort as text.
pub(crate) fn created(object: &Value) -> &str {
    object["metadata"]["creationTimestamp"].as_str().unwrap_or_default()
}

/// The value of an annotation.
pub(crate) fn annotation<'a>(object: &'a Value, key: &str) -> Option<&'a str> {
    object["metadata"]["annotations"][key].as_str()
}
