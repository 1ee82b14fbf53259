//! Which listeners a route is attached to, and for which host names.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coracle_apimachinery::json::items;
use coracle_apimachinery::ordering::Gather;
use serde_json::Value;

use super::condition::Fault;
use super::reference;
use super::spec::Gateway;
use crate::builder::RULES_MAX;
use crate::objects::{Kind, Objects, created};
use crate::table::{Host, Name, Origin};

/// A route that names at least one of our Gateways.
pub(super) struct Route<'a> {
    pub origin: Arc<Origin>,
    pub object: &'a Value,
    pub parents: Vec<Parent<'a>>,
}

/// An entry of `spec.parentRefs`.
pub(super) struct Parent<'a> {
    pub reference: &'a Value,
    /// The position among our Gateways.
    pub gateway: usize,
    /// Never empty.
    pub attachments: Result<Vec<Attachment>, Fault>,
}

/// A listener that accepts the route.
pub(super) struct Attachment {
    /// The position in the Gateway.
    pub listener: usize,
    /// The names that both the listener and the route have. Never empty.
    pub hosts: BTreeSet<Host>,
}

impl Route<'_> {
    pub(super) fn is_attached(&self) -> bool {
        self.parents.iter().any(|parent| parent.attachments.is_ok())
    }
}

/// The routes of `gateways`, in the order that decides ties: by age, and then by namespace and name.
pub(super) fn routes<'a>(objects: &'a Objects, gateways: &[Gateway<'a>]) -> Vec<Route<'a>> {
    let positions: BTreeMap<&Name, usize> =
        gateways.iter().enumerate().map(|(at, gateway)| (gateway.name, at)).gather();
    let mut routes = Vec::new();
    for kind in [Kind::HttpRoute, Kind::GrpcRoute, Kind::TlsRoute] {
        for (name, object) in objects.all(kind) {
            let origin = Arc::new(Origin { kind, name: name.clone() });
            let mut hosts: Vec<_> =
                items(&object["spec"]["hostnames"]).filter_map(Value::as_str).map(Host::of_gateway).collect();
            if hosts.is_empty() {
                hosts.push(Host::Any);
            }
            let mut budget = RULES_MAX;
            let mut parents = Vec::new();
            for reference in items(&object["spec"]["parentRefs"]).filter(|to| reference::is_kind(to, Kind::Gateway)) {
                let Some(&gateway) = positions.get(&reference::name(name, reference)) else { continue };
                let attachments = attach(objects, &origin, &hosts, reference, &gateways[gateway], &mut budget);
                parents.push(Parent { reference, gateway, attachments });
            }
            if !parents.is_empty() {
                routes.push(Route { origin, object, parents });
            }
        }
    }
    routes.sort_by_cached_key(|route| (created(route.object), route.origin.name.to_string()));
    routes
}

/// `budget` bounds the pairs of a listener and a host name that one route can cause.
fn attach(
    objects: &Objects,
    route: &Origin,
    hosts: &[Host],
    reference: &Value,
    gateway: &Gateway<'_>,
    budget: &mut usize,
) -> Result<Vec<Attachment>, Fault> {
    let name = gateway.name;
    if gateway.refusal.is_some() {
        return Err(Fault::new("NoMatchingParent", format!("Gateway {name} is not accepted")));
    }
    let mut listeners: Vec<_> = gateway.listeners.iter().enumerate().collect();
    listeners.retain(|(_, listener)| {
        reference["sectionName"].as_str().is_none_or(|section| section == listener.name)
            && reference["port"].as_u64().is_none_or(|port| port == u64::from(listener.port))
    });
    if listeners.is_empty() {
        return Err(Fault::new(
            "NoMatchingParent",
            format!("Gateway {name} has no listener with this sectionName and port"),
        ));
    }
    let (kind, namespace) = (route.kind.names().1, &route.name.namespace);
    listeners.retain(|(_, listener)| {
        listener.refusal.is_none()
            && listener.kinds.contains(&route.kind)
            && listener.namespaces.admit(objects, namespace)
    });
    if listeners.is_empty() {
        let message = format!("no accepted listener of Gateway {name} has {kind}s of {namespace} in its allowedRoutes");
        return Err(Fault::new("NotAllowedByListeners", message));
    }
    *budget = budget.checked_sub(listeners.len().saturating_mul(hosts.len())).ok_or_else(|| {
        Fault::unsupported(format!("a route can have at most {RULES_MAX} pairs of a listener and a host name"))
    })?;
    let attachments = listeners.into_iter().map(|(at, listener)| Attachment {
        listener: at,
        hosts: hosts.iter().filter_map(|host| intersection(&listener.host, host)).cloned().collect(),
    });
    let attachments: Vec<_> = attachments.filter(|attachment| !attachment.hosts.is_empty()).collect();
    if attachments.is_empty() {
        let message = format!("spec.hostnames: none matches a listener of Gateway {name}");
        return Err(Fault::new("NoMatchingListenerHostname", message));
    }
    Ok(attachments)
}

fn intersection<'a>(a: &'a Host, b: &'a Host) -> Option<&'a Host> {
    let covers = |outer: &Host, inner: &Host| *outer == Host::Any || inner.covering().contains(outer);
    if covers(a, b) { Some(b) } else { covers(b, a).then_some(a) }
}
