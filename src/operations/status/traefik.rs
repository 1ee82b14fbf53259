//! The part of `coracle status` about Traefik's routes that are not served as written. It reads the store, so they need no watch.

use coracle_apimachinery::defaults::{NAMESPACE, WiderDefault};
use coracle_apimachinery::json::{items, text, text_at};
use coracle_apimachinery::reading::Gaps;
use coracle_apimachinery::scan;
use coracle_common::findings::{Code, Finding, Reference, Severity};
use coracle_ingress_controller::CLASS;
use coracle_storage::objects::{ObjectError, Objects};
use serde_json::Value;

/// Names the first object of each kind in each namespace.
pub fn problems(objects: &Objects, gaps: &mut Gaps) -> Result<Vec<Finding>, ObjectError> {
    let (default, mut problems) = (WiderDefault::TraefikKinds, Vec::new());
    let system: Value = objects.get("", "namespaces", "", NAMESPACE)?.unwrap_or_default();
    let setting = system["metadata"]["annotations"][default.annotation()].as_str();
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
    if system["metadata"]["annotations"][WiderDefault::ClassMatching.annotation()].is_null() {
        problems.extend(narrow_guards(objects, gaps)?);
    }
    if setting == Some("false") {
        return Ok(problems);
    }
    for group in ["traefik.io", "traefik.containo.us"] {
        for name_of_kind in ["IngressRoute", "IngressRouteTCP", "IngressRouteUDP"] {
            let kind = name_of_kind.to_lowercase();
            let (why, remedy) = match (kind.as_str(), setting) {
                ("ingressrouteudp", _) => {
                    ("the ingress does not forward UDP", "give its Service the type LoadBalancer".to_owned())
                }
                (_, Some("true")) => continue,
                _ => ("Traefik's kinds are off in a cluster that was created without them", default.choice()),
            };
            let mut previous = String::new();
            objects.scan(group, &format!("{kind}s"), "").names(|namespace, name| {
                if previous == namespace {
                    return;
                }
                namespace.clone_into(&mut previous);
                let what = format!("{kind} {namespace}/{name} is not served: {why}");
                let object = Reference::new(&format!("{group}/v1alpha1"), name_of_kind, namespace, name);
                problems.push(
                    Finding::coded(Code::RouteNotServed, what, &remedy).with_severity(Severity::Critical).about(object),
                );
            })?;
        }
    }
    Ok(problems)
}

fn narrow_guards(objects: &Objects, gaps: &mut Gaps) -> Result<Vec<Finding>, ObjectError> {
    let mut findings: Vec<Finding> = Vec::new();
    let read = objects.scan("networking.k8s.io", "ingresses", "").raw(|item| {
        let is_named = findings.last().is_some_and(|last| last.namespace() == item.namespace);
        let middlewares = ["metadata", "annotations", "traefik.ingress.kubernetes.io/router.middlewares"];
        if !is_named && scan::find(item.json, &middlewares).is_some() && covers_less(&item.decode::<Value>()?) {
            let object = Reference::new("networking.k8s.io/v1", "Ingress", item.namespace, item.name);
            let what = format!("{object} and its Middlewares match fewer requests than under Traefik");
            findings
                .push(Finding::coded(Code::RouteMatchesLess, what, WiderDefault::ClassMatching.choice()).about(object));
        }
        Ok(())
    });
    read?.noting(gaps);
    Ok(findings)
}

/// Under Traefik, a Middleware on `/admin` also covers `/admin.json`, and one on a wildcard can precede the rules of a host.
fn covers_less(ingress: &Value) -> bool {
    let annotations = &ingress["metadata"]["annotations"];
    let has = |name: &str| !text(annotations, &format!("traefik.ingress.kubernetes.io/router.{name}")).is_empty();
    let classes = [text(annotations, "kubernetes.io/ingress.class"), text(&ingress["spec"], "ingressClassName")];
    let is_partial = |path: &Value| path["pathType"] == "Prefix" && !text(path, "path").ends_with('/');
    let differs = |rule: &Value| {
        let is_wide = text(rule, "host").bytes().next().is_none_or(|first| first == b'*');
        (is_wide && has("priority")) || items(&rule["http"]["paths"]).any(is_partial)
    };
    has("middlewares")
        && classes.iter().all(|class| matches!(*class, "" | "traefik"))
        && items(&ingress["spec"]["rules"]).any(differs)
}
