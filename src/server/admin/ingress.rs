//! The part of `coracle status` about routes: what the leader has listed, and the objects that nothing serves.

use coracle_apimachinery::json::{items, text, text_at};
use coracle_common::findings;
use coracle_common::problem::Problem;
use coracle_ingress_controller::{ADDRESSES_ANNOTATION, CLASS, notices};
use coracle_storage::objects::{ObjectError, Objects, decode, prefix};
use serde_json::Value;

use super::status::problem;
use super::workloads::since;

const GROUP: &str = "networking.k8s.io";
/// Seconds that an installation may take to create and start its controller.
const SETTLED: i64 = 60;
const GATEWAY_GROUP: &str = "gateway.networking.k8s.io";
/// Seconds in which the Gateway or GatewayClass of a new object may follow it.
const PARENT_DELAY: i64 = 10;
/// Objects that are shown, of Ingresses and of the Gateway API each.
const SHOWN: usize = 5;

/// # Errors
/// The store cannot be read.
pub(super) fn problems(objects: &Objects, now: i64) -> Result<Vec<Problem>, ObjectError> {
    let listed: Option<Value> = objects.get("", "configmaps", "kube-system", notices::CONFIG_MAP)?;
    let listed = listed.as_ref().and_then(|map| map["data"][notices::KEY].as_str()).map(findings::parse);
    let mut problems: Vec<Problem> = listed.into_iter().flatten().map(Problem::from).collect();
    let classes = objects.list::<Value>(GROUP, "ingressclasses", "")?;
    problems.extend(super::traefik::problems(objects, &classes)?);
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
        let (namespace, name) = identity(&ingress);
        problems.push(problem(format!("ingress {namespace}/{name} has no address: {why}"), remedy));
    }
    let mut orphans = orphans(objects, now)?;
    if orphans.len() > SHOWN {
        let what = format!("{} more Gateways or GatewayClasses are named but do not exist", orphans.len() - SHOWN);
        orphans.truncate(SHOWN);
        orphans.push(problem(what, "coracle kubectl get gateway-api -A"));
    }
    problems.extend(orphans);
    Ok(problems)
}

/// Gateways without their class, and routes without their Gateway. They belong to no controller, so none may write their status.
fn orphans(objects: &Objects, now: i64) -> Result<Vec<Problem>, ObjectError> {
    let is_settled = |object: &Value| since(object, "/metadata/creationTimestamp", now) > PARENT_DELAY;
    let classes = objects.list::<Value>(GATEWAY_GROUP, "gatewayclasses", "")?;
    let gateways = objects.list::<Value>(GATEWAY_GROUP, "gateways", "")?;
    let has_class = |name: &str| classes.iter().any(|class| identity(class).1 == name);
    let mut problems = Vec::new();
    for gateway in &gateways {
        let ((namespace, name), class) = (identity(gateway), text_at(gateway, "/spec/gatewayClassName"));
        if is_settled(gateway) && !has_class(class) {
            let remedy = match has_class(CLASS) {
                true => "set spec.gatewayClassName to coracle, or install the controller of its class",
                false => "install the controller of its class, or remove ingress and traefik from --disable",
            };
            let what = format!("gateway {namespace}/{name}: the GatewayClass {class:?} does not exist");
            problems.push(problem(what, remedy));
        }
    }
    let gateways: Vec<(&str, &str)> = gateways.iter().map(identity).collect();
    for kind in ["httproute", "grpcroute", "tlsroute"] {
        for row in objects.rows(&prefix(GATEWAY_GROUP, &format!("{kind}s"), ""))? {
            let route: Value = decode(&row)?;
            if is_settled(&route) {
                problems.extend(missing_parent(kind, &route, &gateways));
            }
        }
    }
    Ok(problems)
}

/// The first parent of a route that is a Gateway and does not exist.
fn missing_parent(kind: &str, route: &Value, gateways: &[(&str, &str)]) -> Option<Problem> {
    let (namespace, name) = identity(route);
    let is_gateway = |parent: &&Value| {
        parent["group"].as_str().is_none_or(|group| group == GATEWAY_GROUP)
            && parent["kind"].as_str().is_none_or(|kind| kind == "Gateway")
    };
    let (place, gateway) = items(&route["spec"]["parentRefs"])
        .filter(is_gateway)
        .map(|parent| (parent["namespace"].as_str().unwrap_or(namespace), text(parent, "name")))
        .find(|parent| !gateways.contains(parent))?;
    let edit = format!("coracle kubectl -n {namespace} edit {kind} {name}");
    let remedy = match gateways.iter().find(|other| other.1 == gateway) {
        Some((other, _)) => {
            format!("for the Gateway {other}/{gateway}, set `namespace: {other}` in spec.parentRefs: {edit}")
        }
        None => format!("create the Gateway, or correct spec.parentRefs: {edit}"),
    };
    let what = format!("{kind} {namespace}/{name}: the Gateway {place}/{} does not exist", gateway.escape_debug());
    Some(problem(what, remedy))
}

/// The namespace and the name.
fn identity(object: &Value) -> (&str, &str) {
    (text_at(object, "/metadata/namespace"), text_at(object, "/metadata/name"))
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
            "set spec.ingressClassName to one of `coracle kubectl get ingressclasses`, or have all such Ingresses served: \
             kubectl annotate --overwrite namespace kube-system defaults.coracle.io/classless-ingresses=true",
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

    #[test]
    fn a_missing_gateway_or_class_is_reported_but_no_parent_of_another_kind() {
        let mut world = World::new();
        let mut put = |plural: &str, namespace: &str, name: &str, spec: Value| {
            let metadata = json!({"namespace": namespace, "name": name, "creationTimestamp": "1970-01-01T00:00:00Z"});
            world.put(GATEWAY_GROUP, plural, json!({"metadata": metadata, "spec": spec}));
        };
        put("gatewayclasses", "", "theirs", json!({}));
        put("gateways", "infra", "edge", json!({"gatewayClassName": "theirs"}));
        put("gateways", "infra", "typo", json!({"gatewayClassName": "gone"}));
        put("httproutes", "n", "fine", json!({"parentRefs": [{"namespace": "infra", "name": "edge"}]}));
        put("httproutes", "n", "mesh", json!({"parentRefs": [{"group": "", "kind": "Service", "name": "web"}]}));
        put("tlsroutes", "n", "lost", json!({"parentRefs": [{"name": "edge"}]}));
        assert!(problems(&world.objects, PARENT_DELAY).unwrap().is_empty());
        let found = problems(&world.objects, PARENT_DELAY + 1).unwrap();
        let expected = [
            "gateway infra/typo: the GatewayClass \"gone\" does not exist",
            "tlsroute n/lost: the Gateway n/edge does not exist",
        ];
        assert_eq!(Vec::from_iter(found.iter().map(|one| one.what.as_str())), expected);
        assert!(found[1].remedy.contains("`namespace: infra`"));
    }
}
