//! What is sent instead of an object that does not fit its namespace. A proxy of any release refuses the requests that depend on it.

use coracle_apimachinery::json::items;
use coracle_routes::Kind;
use serde_json::{Value, json};

use super::content::only;

/// The annotations that decide which requests belong to an object, without their prefixes.
const MATCHING: [&str; 14] = [
    "ingress.class",
    "ingress-addresses",
    "share-hosts-with",
    "canary",
    "use-regex",
    "rewrite-target",
    "server-snippet",
    "auth-tls-secret",
    "router.entrypoints",
    "router.entryPoints",
    "router.pathmatcher",
    "router.priority",
    "router.tls",
    "router.tls.certresolver",
];

/// `None` for a kind whose absence opens nothing.
pub(super) fn of(kind: Kind, object: &Value) -> Option<Value> {
    let full = &object["spec"];
    let spec = match kind {
        Kind::Ingress => {
            let rule = |rule: &Value| {
                let paths: Value =
                    items(&rule["http"]["paths"]).map(|path| only(path, &["path", "pathType"])).collect();
                json!({"host": rule["host"], "http": {"paths": paths}})
            };
            let mut spec = only(full, &["ingressClassName", "tls"]);
            spec["rules"] = items(&full["rules"]).map(rule).collect();
            spec["defaultBackend"] = full.get("defaultBackend").map(|_| json!({})).unwrap_or_default();
            spec
        }
        Kind::HttpRoute | Kind::GrpcRoute | Kind::TlsRoute => {
            let mut spec = only(full, &["parentRefs", "hostnames"]);
            spec["rules"] = items(&full["rules"]).map(|rule| only(rule, &["matches"])).collect();
            spec
        }
        _ if kind.is_traefik_route() => {
            let mut spec = only(full, &["ingressClassName", "entryPoints", "parentRefs", "tls"]);
            spec["routes"] =
                items(&full["routes"]).map(|route| only(route, &["match", "priority", "syntax"])).collect();
            spec
        }
        // Without them, one of the same name in the legacy group would apply.
        Kind::MiddlewareTcp | Kind::TraefikService => json!({}),
        Kind::Gateway => full.clone(),
        Kind::BackendTlsPolicy | Kind::Middleware | Kind::LegacyMiddleware => only(full, &["targetRefs"]),
        // An unknown field closes what uses it.
        Kind::TlsOption | Kind::LegacyTlsOption => json!({"omitted": true}),
        _ => return None,
    };
    let mut metadata = only(&object["metadata"], &["name", "namespace", "creationTimestamp", "annotations"]);
    // The `labelSelector` of a provider must still select it.
    if let Some(labels) = object["metadata"].get("labels").filter(|_| kind.is_ingress()) {
        metadata["labels"] = labels.clone();
    }
    if let Some(annotations) = metadata.get_mut("annotations").and_then(Value::as_object_mut) {
        annotations.retain(|key, _| key.split_once('/').is_some_and(|(_, name)| MATCHING.contains(&name)));
    }
    Some(json!({"metadata": metadata, "spec": spec}))
}
