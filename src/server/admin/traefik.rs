//! The part of `coracle status` about Traefik's routes that nothing serves. It reads the store, so they need no watch.

use coracle_apimachinery::defaults::{NAMESPACE, WiderDefault};
use coracle_apimachinery::json::text_at;
use coracle_common::problem::Problem;
use coracle_ingress_controller::CLASS;
use coracle_storage::objects::{ObjectError, Objects, decode, prefix};
use serde_json::Value;

use super::status::problem;

/// Names the first object of each kind. `classes` are the IngressClasses.
pub(super) fn problems(objects: &Objects, classes: &[Value]) -> Result<Vec<Problem>, ObjectError> {
    let (default, mut problems) = (WiderDefault::TraefikKinds, Vec::new());
    let system: Value = objects.get("", "namespaces", "", NAMESPACE)?.unwrap_or_default();
    let setting = system["metadata"]["annotations"][default.annotation()].as_str();
    let runs_traefik = classes.iter().any(|class| text_at(class, "/spec/controller").starts_with("traefik.io/"));
    let is_enabled = classes.iter().any(|class| text_at(class, "/metadata/name") == CLASS);
    if runs_traefik || !is_enabled || setting == Some("false") {
        return Ok(problems);
    }
    for group in ["traefik.io", "traefik.containo.us"] {
        for kind in ["ingressroute", "ingressroutetcp", "ingressrouteudp"] {
            let (why, remedy) = match (kind, setting) {
                ("ingressrouteudp", _) => {
                    ("the ingress does not forward UDP", "give its Service the type LoadBalancer".to_owned())
                }
                (_, Some("true")) => continue,
                _ => ("Traefik's kinds are off in a cluster that was created without them", default.remedy()),
            };
            if let Some(row) = objects.rows(&prefix(group, &format!("{kind}s"), ""))?.first() {
                let route: Value = decode(row)?;
                let (namespace, name) = (text_at(&route, "/metadata/namespace"), text_at(&route, "/metadata/name"));
                problems.push(problem(format!("{kind} {namespace}/{name} is not served: {why}"), remedy));
            }
        }
    }
    Ok(problems)
}
