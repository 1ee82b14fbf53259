//! Routes that nothing serves, or that lead nowhere.

use std::collections::{HashMap, HashSet};

use coracle_common::findings::{Code, Finding, Reference};

use super::{OVERDUE, SETTLED, detail, list};
use crate::cluster::Cluster;
use crate::faults::{Fault, Faults};
use crate::kind::Kind;
use crate::model::condition;
use crate::model::routes::{Backend, Gateway, Route};
use crate::reference::Ref;

/// The IngressClass and GatewayClass of Coracle's own controller.
const CLASS: &str = "coracle";

pub(super) fn apply<'a>(cluster: &Cluster<'a>, faults: &mut Faults<'a>) {
    let (classes, gateway_classes) = (cluster.names(Kind::IngressClass), list(cluster.names(Kind::GatewayClass)));
    for gateway in cluster.all.gateways.iter().filter(|it| cluster.age(&it.metadata) > SETTLED) {
        if let Some(fault) = of_gateway(cluster, gateway, &gateway_classes) {
            faults.add(fault.critical());
        }
    }
    let gateways: HashMap<&str, Ref> = cluster.all.gateways.iter().map(|it| (&*it.metadata.name, it.id())).collect();
    // The leader lists a fault at once, and it should not change its code later.
    let is_listed = |route: &Route| {
        let mut objects = cluster.all.route_findings.iter().flatten().filter_map(|finding| finding.object.as_deref());
        objects.any(|it| Ref::new(&it.api_version, &it.kind, &it.namespace, &it.name) == route.id())
    };
    let is_live =
        |route: &&Route| !route.metadata.is_deleted() && (cluster.age(&route.metadata) > SETTLED || is_listed(route));
    for route in cluster.all.routes.iter().filter(is_live) {
        let backends = route.backends();
        let unserved = if route.is(Kind::Ingress) {
            of_class(cluster, route, &classes)
        } else {
            of_parents(cluster, route, &gateways)
        };
        let broken = backends.iter().filter_map(|backend| of_backend(cluster, route, backend)).take(super::LISTED);
        for fault in unserved.into_iter().chain(broken).chain(auth_secret(cluster, route)) {
            faults.add(fault.critical());
        }
        for next in route.gateways().chain(backends.iter().map(|backend| backend.service)) {
            faults.of_backend(next).into_iter().for_each(|fault| faults.affect(fault, route.id()));
        }
    }
    let listed = published(cluster, faults);
    let certificates = cluster.all.conventional.iter().filter(|one| one.is(Kind::Certificate));
    let issued: HashMap<Ref, Ref> =
        certificates.map(|it| (Kind::Secret.named(&it.metadata.namespace, &it.spec.secret_name), it.id())).collect();
    for route in cluster.all.routes.iter().filter(is_live).filter(|route| !listed.contains(&route.id())) {
        if let Some(fault) = rejected(route).filter(|_| faults.of(route.id()).is_none()) {
            faults.add(fault.critical());
        }
        tls_secrets(cluster, route, &issued, faults);
    }
}

impl Route {
    /// Whether Coracle's leader has marked it as served by its proxy.
    pub(crate) fn is_served_by_coracle(&self) -> bool {
        self.metadata.annotation(|all| &all.ingress_addresses).is_some()
            || self.status.parents.iter().any(|parent| parent.controller_name.starts_with("coracle.io/"))
    }
}

fn of_gateway<'a>(cluster: &Cluster<'a>, gateway: &'a Gateway, classes: &str) -> Option<Fault<'a>> {
    let class = Kind::GatewayClass.named("", &gateway.spec.gateway_class_name);
    if cluster.is_missing(class) {
        let what = format!("is not served: the GatewayClass {:?} does not exist", class.name);
        let remedy = format!("install the controller of its class, or set spec.gatewayClassName to one of: {classes}");
        return Some(Fault::new(Code::GatewayClassMissing, gateway.id(), what, remedy).related(class).edit());
    }
    // The leader lists those of its own.
    let is_listed = class.name == CLASS && cluster.all.route_findings.is_some();
    let refusal = ["Accepted", "Programmed"].iter().find_map(|kind| condition(&gateway.status.conditions, kind, false));
    let refusal = refusal.filter(|it| !is_listed && cluster.since(it.last_transition_time) > OVERDUE)?;
    let what = format!("is not served ({}){}", refusal.reason, detail(&refusal.message));
    Some(Fault::new(Code::RouteRejected, gateway.id(), what, "correct its listeners or addresses").edit())
}

/// Some controllers write no address, so that alone is no fault.
fn of_class<'a>(cluster: &Cluster<'a>, ingress: &'a Route, classes: &[&str]) -> Option<Fault<'a>> {
    let (id, metadata) = (ingress.id(), &ingress.metadata);
    if !ingress.status.load_balancer.ingress.is_empty() || cluster.age(metadata) <= OVERDUE {
        return None;
    }
    let fault = |code, why: &str, remedy: &str| Fault::new(code, id, format!("has no address: {why}"), remedy);
    if ingress.is_served_by_coracle() {
        let remedy = "free ports 80 and 443 on a node";
        return Some(fault(Code::RouteWithoutAddress, "no Ready node serves its ports", remedy));
    }
    if !cluster.knows(Kind::IngressClass, "") {
        return None;
    }
    // The annotation precedes the field, as it does for the controllers.
    let annotated = metadata.annotation(|all| &all.ingress_class).filter(|class| !class.is_empty());
    let class = Kind::IngressClass.named("", annotated.unwrap_or(&ingress.spec.ingress_class_name));
    let field =
        if annotated.is_some() { "the annotation kubernetes.io/ingress.class" } else { "spec.ingressClassName" };
    let remedy = match classes {
        [] => "install an ingress controller; on Coracle, remove ingress and traefik from --disable".to_owned(),
        _ => format!("install the controller of its class, or set {field} to one of: {}", list(classes)),
    };
    match class.name {
        "" if classes.is_empty() => Some(fault(Code::IngressClassMissing, "no IngressClass exists", &remedy)),
        "" if classes.contains(&CLASS) && classes.len() > 1 => {
            let remedy =
                format!("set spec.ingressClassName to one of {}, or have all such Ingresses served", list(classes));
            let command =
                "kubectl annotate --overwrite namespace kube-system defaults.coracle.io/classless-ingresses=true";
            Some(
                fault(Code::IngressClassMissing, "it names no class, and there are several", &remedy)
                    .command(Some(format!("coracle {command}"))),
            )
        }
        name if !name.is_empty() && cluster.is_missing(class) => {
            let fault = fault(Code::IngressClassMissing, &format!("the IngressClass {name:?} does not exist"), &remedy)
                .related(class);
            Some(if classes.is_empty() { fault } else { fault.edit() })
        }
        _ => None,
    }
}

/// A route without its Gateway belongs to no controller, so none may write its status.
fn of_parents<'a>(cluster: &Cluster<'a>, route: &'a Route, gateways: &HashMap<&str, Ref<'a>>) -> Option<Fault<'a>> {
    let parent = route.gateways().find(|parent| cluster.is_missing(*parent))?;
    let remedy = match gateways.get(parent.name) {
        Some(other) => format!("for the {other}, set `namespace: {}` in spec.parentRefs", other.namespace),
        None => "create the Gateway, or correct spec.parentRefs".to_owned(),
    };
    let what = format!("is not served: the Gateway {}/{} does not exist", parent.namespace, parent.name);
    Some(Fault::new(Code::GatewayMissing, route.id(), what, remedy).related(parent).edit())
}

fn of_backend<'a>(cluster: &Cluster<'a>, route: &'a Route, backend: &Backend<'a>) -> Option<Fault<'a>> {
    let (id, target) = (route.id(), backend.service);
    let Some(service) = cluster.services.get(&target) else {
        let what = format!(
            "sends requests to the Service {:?}, which does not exist in the namespace {}",
            target.name, target.namespace
        );
        let fault = Fault::new(Code::ServiceMissing, id, what, "create the Service, or correct the backend's name");
        return cluster.is_missing(target).then(|| fault.related(target).edit());
    };
    let is_checked = !service.is_alias() && cluster.affords(id.namespace, service.spec.ports.len());
    let port = backend.port.as_ref().filter(|port| is_checked && service.port(port).is_none())?;
    let ports = list(service.spec.ports.iter().map(|one| match &*one.name {
        "" => one.port.to_string(),
        name => format!("{} ({name})", one.port),
    }));
    let what = format!("sends requests to port {port} of the Service {}, whose ports are: {ports}", target.name);
    let remedy = "name the Service's port in the backend, not the container's";
    Some(Fault::new(Code::ServicePortMissing, id, what, remedy).related(target).edit())
}

fn auth_secret<'a>(cluster: &Cluster<'a>, route: &'a Route) -> Option<Fault<'a>> {
    let (id, named) = (route.id(), route.metadata.annotation(|all| &all.auth_secret)?);
    let (namespace, name) = named.split_once('/').unwrap_or((id.namespace, named));
    let secret = Kind::Secret.named(namespace, name);
    // Other namespaces' Secrets are refused or not known here.
    (namespace == id.namespace && cluster.is_missing(secret)).then(|| {
        let what =
            format!("rejects all requests: the Secret {namespace}/{name} of its basic authentication does not exist");
        let remedy = "create the Secret with an htpasswd file in the key auth, or correct the annotation auth-secret";
        Fault::new(Code::SecretMissing, id, what, remedy).related(secret).edit()
    })
}

/// Adds what Coracle's leader has listed and the rules have not found. Returns the routes that it mentions.
fn published<'a>(cluster: &Cluster<'a>, faults: &mut Faults<'a>) -> HashSet<Ref<'a>> {
    let Some(findings) = &cluster.all.route_findings else {
        if cluster.all.routes.iter().any(Route::is_served_by_coracle) {
            let (namespace, name) = crate::ROUTE_FINDINGS;
            cluster.leave_unchecked("routes", "", &format!("their annotations and certificates are judged in the ConfigMap {namespace}/{name}, which was not read"));
        }
        return HashSet::new();
    };
    let borrow = |it: &'a Reference| Ref::new(&it.api_version, &it.kind, &it.namespace, &it.name);
    let mut listed = HashSet::new();
    for finding @ Finding { object, related, .. } in findings {
        let object =
            object.as_deref().map_or(Kind::ConfigMap.named(crate::ROUTE_FINDINGS.0, crate::ROUTE_FINDINGS.1), borrow);
        let (related, codes) =
            (related.as_deref().map(borrow), [Code::SecretMissing, Code::ServiceMissing, Code::ServicePortMissing]);
        listed.insert(object);
        if !related.is_some_and(|related| faults.has(&codes, object, related)) {
            let mut fault = Fault::published(Code::RouteRejected, object, finding.clone());
            // A route may name anything, and must not add a problem to the status of another namespace.
            fault.related = related.filter(|it| it.namespace.is_empty() || it.namespace == object.namespace);
            let fault = faults.push(fault);
            faults.affect(fault, object);
        }
    }
    listed
}

fn rejected(route: &Route) -> Option<Fault<'_>> {
    let (parent, refusal) = route.status.parents.iter().find_map(|parent| {
        let refusal = ["Accepted", "ResolvedRefs"].iter().find_map(|kind| condition(&parent.conditions, kind, false));
        Some((&parent.parent_ref.name, refusal?))
    })?;
    let remedy = match &*refusal.reason {
        "NotAllowedByListeners" => {
            "admit its namespace in allowedRoutes of the Gateway's listener, or name another parent"
        }
        "NoMatchingListenerHostname" => "give it a host name that a listener of the Gateway has",
        "RefNotPermitted" => "create a ReferenceGrant in the backend's namespace, or name another backend",
        _ => "correct that in the route",
    };
    let what = format!("is rejected by the Gateway {parent} ({}){}", refusal.reason, detail(&refusal.message));
    Some(Fault::new(Code::RouteRejected, route.id(), what, remedy).edit())
}

/// Coracle's leader knows more about the certificates of its routes, since it may be ordering them.
fn tls_secrets<'a>(
    cluster: &Cluster<'a>,
    route: &'a Route,
    issued: &HashMap<Ref<'a>, Ref<'a>>,
    faults: &mut Faults<'a>,
) {
    let id = route.id();
    let is_judged = cluster.all.route_findings.is_some() && route.is_served_by_coracle();
    for secret in route.tls_secrets().take(super::LISTED).map(|name| Kind::Secret.named(id.namespace, name)) {
        if let Some(certificate) = issued.get(&secret) {
            faults.of(*certificate).into_iter().for_each(|fault| faults.affect(fault, id));
        } else if !is_judged && cluster.age(&route.metadata) > OVERDUE && cluster.is_missing(secret) {
            let what = format!("has no certificate of its own: the TLS Secret {:?} does not exist", secret.name);
            let remedy = "create it with `kubectl create secret tls`, have it issued, or correct secretName";
            // Another controller may have a default certificate that covers the host.
            let fault = Fault::new(Code::SecretMissing, id, what, remedy).related(secret).edit();
            faults.add(fault.advice_if(!route.is_served_by_coracle()));
        }
    }
}
