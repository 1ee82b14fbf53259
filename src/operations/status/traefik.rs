//! The part of `coracle status` about Traefik's routes that are not served as written. It reads the store, so they need no watch.

use coracle_apimachinery::json::text_at;
use coracle_apimachinery::reading::Gaps;
use coracle_common::findings::{Code, Finding, Reference, Severity};
use coracle_ingress_controller::CLASS;
use coracle_storage::objects::{ObjectError, Objects};
use serde_json::Value;

/// Names the first object of each API group in each namespace.
pub fn problems(objects: &Objects, gaps: &mut Gaps) -> Result<Vec<Finding>, ObjectError> {
    let mut problems = Vec::new();
    let mut runs_traefik = false;
    let mut is_enabled = false;
    let classes = objects.scan("networking.k8s.io", "ingressclasses", "").each(|class: Value| {
        runs_traefik |= text_at(&class, "/spec/controller").starts_with("traefik.io/");
        is_enabled |= text_at(&class, "/metadata/name") == CLASS;
    });
    classes?.noting(gaps);
    if runs_traefik || !is_enabled {
        return Ok(problems);
    }
    for group in ["traefik.io", "traefik.containo.us"] {
        let mut previous = String::new();
        objects.scan(group, "ingressrouteudps", "").names(|namespace, name| {
            if previous == namespace {
                return;
            }
            namespace.clone_into(&mut previous);
            let what = format!("ingressrouteudp {namespace}/{name} is not served: the ingress does not forward UDP");
            let finding = Finding::coded(Code::RouteNotServed, what, "give its Service the type LoadBalancer");
            let object = Reference::new(&format!("{group}/v1alpha1"), "IngressRouteUDP", namespace, name);
            problems.push(finding.with_severity(Severity::Critical).about(object));
        })?;
    }
    Ok(problems)
}
