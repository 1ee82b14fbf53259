//! Adds a route to the listeners that accept it, and reports its status for each parent.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::attachment::{Attachment, Parent, Route};
use super::blocking;
use super::condition::{ACCEPTED, Fault, RESOLVED_REFS, condition, unless};
use super::listeners::Frontend;
use super::policy::Policies;
use super::rules::{Compiler, Rules, Upstream};
use super::spec::Protocol;
use crate::CONTROLLER;
use crate::builder::{Builder, Listener};
use crate::objects::Kind;
use crate::table::{Host, Stream};

pub(crate) fn add(builder: &mut Builder<'_>) {
    let Some(route) = &Route::read(builder.objects, &builder.id.origin) else { return };
    let (policies, variants, added, counted) = Default::default();
    let mut adding = Adding { builder, policies, route, variants, added, counted };
    let (mut parents, mut closed) = (Vec::new(), Vec::new());
    for parent in &route.parents {
        let gateway = &route.gateways[parent.gateway];
        let listeners = adding.builder.links.listeners(gateway.name);
        closed.extend(listeners.is_none_or(|listeners| listeners.is_closed).then_some(parent));
        if let Some(listeners) = listeners {
            parents.push(adding.parent(parent, &Frontend { gateway, listeners }));
        }
    }
    if !closed.is_empty() {
        blocking::add(adding.builder, route, &closed, &adding.added);
    }
    let attached =
        adding.counted.into_iter().map(|(gateway, listener)| (route.gateways[gateway].name.clone(), listener));
    adding.builder.fragment.links.attached = attached.collect();
    adding.builder.report().status = Some(json!({"parents": parents}));
}

struct Adding<'a, 'b> {
    builder: &'a mut Builder<'b>,
    policies: Policies,
    route: &'a Route<'a>,
    /// The route is compiled once for each way of connecting to its backends.
    variants: Vec<(Upstream, Rules)>,
    /// Several parents can lead to the same site.
    added: BTreeSet<(Listener, Host)>,
    /// The positions of the Gateways and listeners whose `attachedRoutes` include the route.
    counted: BTreeSet<(usize, usize)>,
}

impl Adding<'_, '_> {
    /// Serves the route through one parent, and returns its entry for `status.parents`.
    fn parent(&mut self, parent: &Parent<'_>, frontend: &Frontend<'_>) -> Value {
        let mut variant = None;
        let (mut is_accepted, mut faults) = (false, Vec::new());
        for attachment in parent.attachments.iter().flatten() {
            let at = self.compile(frontend, Some(attachment.listener));
            variant = Some(at);
            if self.attach(frontend, attachment, at, &mut faults) && !self.variants[at].1.is_void {
                is_accepted = true;
                self.counted.insert((parent.gateway, attachment.listener));
            }
        }
        let variant = variant.unwrap_or_else(|| self.compile(frontend, None));
        let (rules, object) = (&self.variants[variant].1, self.route.object);
        let first_invalid = rules.invalid.first();
        let refusal = parent.attachments.as_ref().err().or(faults.first()).or(first_invalid).filter(|_| !is_accepted);
        let mut conditions =
            vec![unless(object, ACCEPTED, refusal), unless(object, RESOLVED_REFS, rules.unresolved.first())];
        if let Some(fault) = first_invalid.or(faults.first()).filter(|_| is_accepted) {
            // The API prescribes the beginning of the message.
            let message = format!("Dropped Rule: {}", fault.message);
            conditions.push(condition(object, "PartiallyInvalid", true, "UnsupportedValue", &message));
        }
        for fault in refusal.into_iter().chain(&faults).chain(&rules.invalid).chain(&rules.unresolved) {
            fault.report(self.builder);
        }
        json!({"parentRef": parent.reference, "controllerName": CONTROLLER, "conditions": conditions})
    }

    /// The position of the route's rules for a listener. Without one they are compiled only to check their references.
    fn compile(&mut self, frontend: &Frontend<'_>, listener: Option<usize>) -> usize {
        let upstream = match listener.and_then(|at| frontend.gateway.listeners[at].protocol) {
            Some(Protocol::TlsPassthrough) | None => Upstream::Passthrough,
            Some(_) => Upstream::Proxied(frontend.listeners.client_certificate.clone()),
        };
        if let Some(at) = self.variants.iter().position(|(known, _)| *known == upstream) {
            return at;
        }
        let (builder, policies, origin) = (&mut *self.builder, &mut self.policies, &self.route.origin);
        let rules = Compiler { builder, policies, origin, upstream: &upstream, output: Rules::default() }
            .compile(&self.route.rules);
        self.variants.push((upstream, rules));
        self.variants.len() - 1
    }

    /// Adds the rules to one listener, and returns whether any host name was accepted.
    fn attach(
        &mut self,
        frontend: &Frontend<'_>,
        attachment: &Attachment,
        variant: usize,
        faults: &mut Vec<Fault>,
    ) -> bool {
        let (upstream, rules) = &self.variants[variant];
        let (origin, opened) = (&self.route.origin, &frontend.listeners.opened[attachment.listener]);
        if let Some(refusal) = &opened.refusal {
            faults
                .push(Fault::new("NotAllowedByListeners", refusal.message.clone()).at("the listener is not accepted"));
            return false;
        }
        let used = rules.services.iter().map(|service| (service.clone(), frontend.gateway.name.clone()));
        self.builder.fragment.links.used.extend(used);
        // A route is attached even while its listener waits for a certificate or an address.
        let Some(site) = &opened.site else { return true };
        let mut any_accepted = false;
        for host in &attachment.hosts {
            if let Err(message) = self.builder.owners.check_through(&site.namespace, &origin.name.namespace, host) {
                faults.push(Fault::new("NotAllowedByListeners", message));
                continue;
            }
            let key = (site.clone(), host.clone());
            if !self.added.contains(&key) {
                let size = || rules.rules.iter().map(|(_, rule)| rule.matches.size()).sum::<usize>();
                let reserved = self.builder.reserve(rules.rules.len().max(1));
                if let Err(message) = reserved.and_then(|()| self.builder.reserve_bytes(size())) {
                    faults.push(Fault::unsupported(message));
                    break;
                }
                self.added.insert(key);
                for (precedence, rule) in &rules.rules {
                    self.builder.add_rule(site, host, *precedence, rule.clone());
                }
                if origin.kind == Kind::TlsRoute {
                    let stream = Stream {
                        terminate: *upstream != Upstream::Passthrough,
                        backends: rules.backends.clone(),
                        ..Stream::closed(host, origin)
                    };
                    self.builder.add_stream(site, stream);
                }
            }
            any_accepted = true;
        }
        any_accepted
    }
}
