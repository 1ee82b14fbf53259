//! The part of `coracle status` about routes: what the leader has listed, and Ingresses that nothing serves.

use coracle_apimachinery::json::text_at;
use coracle_common::findings;
use coracle_ingress_controller::{ADDRESSES_ANNOTATION, CLASS, notices};
use coracle_storage::objects::{ObjectError, Objects, decode, prefix};
use serde_json::Value;

use super::status::{Problem, problem};
use super::workloads::since;

const GROUP: &str = "networking.k8s.io";
/// Seconds that an installation may take to create and start its controller.
const SETTLED: i64 = 60;
/// Ingresses without an address that are shown.
const SHOWN: usize = 5;

/// # Errors
/// The store cannot be read.
pub(super) fn problems(objects: &Objects, now: i64) -> Result<Vec<Problem>, ObjectError> {
    let listed: Option<Value> = objects.get("", "configmaps", "kube-system", notices::CONFIG_MAP)?;
    let listed = listed.as_ref().and_then(|map| map["data"][notices::KEY].as_str()).map(findings::parse);
    let mut problems: Vec<Problem> = listed.into_iter().flatten().map(Problem::from).collect();
    let classes = objects.list::<Value>(GROUP, "ingressclasses", "")?;
    let classes: Vec<&str> = classes.iter().map(|class| text_at(class, "/metadata/name")).collect();
    let before = problems.len();
    for row in objects.rows(&prefix(GROUP, "ingresses", ""))? {
        let ingress: Value = decode(&row)?;
        let is_settled = since(&ingress, "/metadata/creationTimestamp", now) > SETTLED;
        let Some((why, remedy)) = diagnose(&ingress, &classes).filter(|_| is_settled) else { continue };
        if problems.len() == before + SHOWN {
            problems.push(problem("more ingresses have no address", "coracle kubectl get ingresses -A"));
            break;
        }
        let (namespace, name) = (text_at(&ingress, "/metadata/namespace"), text_at(&ingress, "/metadata/name"));
        problems.push(problem(format!("ingress {namespace}/{name} has no address: {why}"), remedy));
    }
    Ok(problems)
}

/// The cause and the remedy. Some controllers write no address, so that alone is no fault.
fn diagnose(ingress: &Value, classes: &[&str]) -> Option<(String, &'static str)> {
    if ingress.pointer("/status/loadBalancer/ingress/0").is_some() {
        return None;
    }
    let annotations = &ingress["metadata"]["annotations"];
    if annotations.get(ADDRESSES_ANNOTATION).is_some() {
        let remedy = "free ports 80 and 443 on a node, and upgrade nodes of an earlier version";
        return Some(("no Ready node serves its ports".to_owned(), remedy));
    }
    let remedy = match classes.contains(&CLASS) {
        true => "set spec.ingressClassName to coracle, or install the controller of its class",
        false => "install an ingress controller, or remove ingress and traefik from --disable",
    };
    let is_ambiguous = classes.contains(&CLASS) && classes.len() > 1;
    // The annotation precedes the field, as it does for the proxy.
    let annotated = annotations["kubernetes.io/ingress.class"].as_str().filter(|class| !class.is_empty());
    let remedy = match annotated.is_some() && classes.contains(&CLASS) {
        true => "set the annotation kubernetes.io/ingress.class to coracle, or install the controller of its class",
        false => remedy,
    };
    match annotated.unwrap_or_else(|| text_at(ingress, "/spec/ingressClassName")) {
        "" if classes.is_empty() => Some(("no IngressClass exists".to_owned(), remedy)),
        "" if is_ambiguous => Some((
            "it names no class, and there are several".to_owned(),
            "set spec.ingressClassName to one of `coracle kubectl get ingressclasses`",
        )),
        "" => None,
        class => (!classes.contains(&class)).then(|| (format!("the IngressClass {class:?} does not exist"), remedy)),
    }
}

#[cfg(test)]
mod tests {
    use coracle_storage::objects::testing::World;
    use serde_json::json;

    use super::*;

    #[test]
    fn the_leaders_list_is_shown_at_once_and_an_ingress_without_address_once_it_has_settled() {
        let mut world = World::new();
        let mut ingress = |name: &str, class: &str, annotations: Value| {
            let created = "1970-01-01T00:00:00Z";
            let metadata =
                json!({"namespace": "n", "name": name, "creationTimestamp": created, "annotations": annotations});
            world.put(GROUP, "ingresses", json!({"metadata": metadata, "spec": {"ingressClassName": class}}));
        };
        ingress("a", "gone", json!({}));
        ingress("b", "traefik", json!({ADDRESSES_ANNOTATION: ""}));
        ingress("c", "theirs", json!({}));
        world.put(GROUP, "ingressclasses", json!({"metadata": {"name": "theirs"}}));
        let metadata = json!({"namespace": "kube-system", "name": notices::CONFIG_MAP});
        let data = json!({notices::KEY: r#"[{"what": "listed", "remedy": ""}]"#});
        world.put("", "configmaps", json!({"metadata": metadata, "data": data}));
        let found = |now| Vec::from_iter(problems(&world.objects, now).unwrap().into_iter().map(|one| one.what));
        assert_eq!(found(60), ["listed"]);
        let expected = [
            "ingress n/a has no address: the IngressClass \"gone\" does not exist",
            "ingress n/b has no address: no Ready node serves its ports",
        ];
        assert_eq!(found(61)[1..], expected);
    }

    #[test]
    fn an_unknown_class_in_the_annotation_is_reported_unless_the_ingress_has_an_address() {
        let mut ingress = json!({"metadata": {"annotations": {"kubernetes.io/ingress.class": "public"}}});
        let (why, remedy) = diagnose(&ingress, &[CLASS]).unwrap();
        assert!(why.contains("\"public\" does not exist") && remedy.contains("the annotation"), "{why}; {remedy}");
        assert_eq!(diagnose(&ingress, &[CLASS, "public"]), None);
        ingress["status"] = json!({"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}});
        assert_eq!(diagnose(&ingress, &[CLASS]), None);
    }
}
