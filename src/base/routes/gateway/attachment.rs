//! Which listeners a route is attached to, and for which host names.

use std::collections::BTreeSet;
use std::sync::Arc;

use coracle_apimachinery::budget;
use serde_json::Value;

use super::api::{self, Reference};
use super::condition::Fault;
use super::reference;
use super::spec::Gateway;
use crate::decode;
use crate::objects::{Kind, Objects};
use crate::table::{Host, Origin};

/// A route that names at least one of our Gateways.
pub(super) struct Route<'a> {
    pub origin: Arc<Origin>,
    pub object: &'a Value,
    pub rules: Vec<api::Rule<'a>>,
    /// Names a field of the wrong type, which closes the route.
    pub malformed: Option<String>,
    pub gateways: Vec<Gateway<'a>>,
    pub parents: Vec<Parent<'a>>,
}

/// An entry of `spec.parentRefs`.
pub(super) struct Parent<'a> {
    pub reference: &'a Value,
    /// The position among the route's Gateways.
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

impl<'a> Route<'a> {
    pub(super) fn read(objects: &'a Objects, origin: &Origin) -> Option<Self> {
        let object = objects.get(origin.kind, &origin.name)?;
        let (spec, malformed) = decode::spec::<api::Route<'a>>(object);
        let mut hosts: Vec<_> = spec.hostnames.iter().copied().map(Host::of_gateway).collect();
        if hosts.is_empty() {
            hosts.push(Host::Any);
        }
        let (mut gateways, mut parents) = (Vec::<Gateway<'a>>::new(), Vec::new());
        for (reference, written) in spec.parent_refs.iter().filter(|(to, _)| reference::is_kind(to, Kind::Gateway)) {
            budget::checkpoint();
            let name = reference::name(&origin.name, reference);
            let at = gateways.iter().position(|known| *known.name == name).unwrap_or(gateways.len());
            if at == gateways.len() {
                gateways.extend(Gateway::named(objects, &name));
            }
            let Some(gateway) = gateways.get(at) else { continue };
            let attachments = attach(objects, origin, &hosts, reference, gateway);
            parents.push(Parent { reference: written, gateway: at, attachments });
        }
        let origin = objects.id(origin)?.origin.clone();
        (!parents.is_empty()).then_some(Self { origin, object, rules: spec.rules, malformed, gateways, parents })
    }

    pub(super) fn is_attached(&self) -> bool {
        self.parents.iter().any(|parent| parent.attachments.is_ok())
    }
}

fn attach(
    objects: &Objects,
    route: &Origin,
    hosts: &[Host],
    reference: &Reference<'_>,
    gateway: &Gateway<'_>,
) -> Result<Vec<Attachment>, Fault> {
    let name = gateway.name;
    if gateway.refusal.is_some() {
        return Err(Fault::new("NoMatchingParent", format!("Gateway {name} is not accepted")));
    }
    let mut listeners: Vec<_> = gateway.listeners.iter().enumerate().collect();
    listeners.retain(|(_, listener)| {
        reference.section_name.is_none_or(|section| section == listener.name)
            && reference.port.is_none_or(|port| port == i64::from(listener.port))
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
    budget::checkpoint();
    let covers = |outer: &Host, inner: &Host| *outer == Host::Any || inner.covering().contains(outer);
    if covers(a, b) { Some(b) } else { covers(b, a).then_some(a) }
}
