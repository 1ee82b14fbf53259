//! What objects of the Gateway API claim and name. Host names belong to the Gateway's namespace, which decides who may attach.

use std::collections::BTreeSet;
use std::sync::Arc;

use coracle_apimachinery::ordering::Gather;

use super::attachment::Route;
use super::spec::{self, Gateway};
use super::{address, class, policy, reference};
use crate::ingress::Extensions;
use crate::objects::{Kind, Objects, created};
use crate::outlines::Outline;
use crate::owners::{self, Claim};
use crate::references::{Keys, Named};
use crate::table::{Host, Origin};

pub(crate) fn class(objects: &Objects, origin: &Origin) -> Option<Outline> {
    objects.get(origin.kind, &origin.name).is_some_and(class::is_ours).then(Outline::default)
}

pub(crate) fn gateway(objects: &Objects, origin: &Origin) -> Option<Outline> {
    let (gateway, mut outline) = (Gateway::named(objects, &origin.name)?, Outline::default());
    outline.excess.clone_from(&gateway.malformed);
    let secrets =
        gateway.listeners.iter().flat_map(spec::Listener::certificate_refs).chain(gateway.client_certificate_ref());
    for secret in secrets.filter_map(|secret| reference::secret(objects, gateway.name, secret).ok()) {
        outline.references.add(Kind::Secret, secret, Keys::Certificate);
    }
    if gateway.has_own_address {
        outline.references.service(address::service_name(&gateway));
    }
    for listener in gateway.listeners.iter().filter(|it| it.refusal.is_none() && gateway.refusal.is_none()) {
        outline.ports.extend(address::served_port(objects, &gateway, listener.port).map(|it| (it, listener.is_tls())));
        if listener.host != Host::Any {
            let mut shared_with = owners::shared_with(gateway.object);
            shared_with.extend(listener.namespaces.list(objects));
            let equal = outline.claims.iter().map(|claim| &claim.shared_with).find(|list| list[..] == shared_with[..]);
            let shared_with: Arc<[String]> = equal.cloned().unwrap_or_else(|| {
                outline.shares += shared_with.len();
                shared_with.into()
            });
            outline.claims.push(Arc::new(Claim {
                host: listener.host.clone(),
                namespace: gateway.name.namespace.clone(),
                created: created(gateway.object).to_owned(),
                shared_with,
                is_exclusive: false,
                yields: false,
            }));
        }
    }
    Some(outline)
}

pub(crate) fn route(objects: &Objects, origin: &Origin) -> Option<Outline> {
    let route = Route::read(objects, origin)?;
    let mut outline =
        Outline { references: references(objects, &route), excess: route.malformed.clone(), ..Outline::default() };
    for (at, gateway) in route.gateways.iter().enumerate() {
        let parents = route.parents.iter().filter(|parent| parent.gateway == at);
        let attachments = parents.flat_map(|parent| parent.attachments.iter().flatten());
        // A listener has claimed its own name.
        let hosts: BTreeSet<&Host> = attachments
            .flat_map(|to| to.hosts.iter().filter(move |host| **host != gateway.listeners[to.listener].host))
            .gather();
        let shared_with =
            objects.derived(Kind::Gateway, gateway.name, |it| Arc::<[String]>::from(owners::shared_with(it)))?;
        outline.claims.extend(hosts.into_iter().map(|host| {
            Arc::new(Claim {
                host: host.clone(),
                namespace: gateway.name.namespace.clone(),
                created: created(gateway.object).max(created(route.object)).to_owned(),
                shared_with: shared_with.clone(),
                is_exclusive: false,
                yields: false,
            })
        }));
    }
    Some(outline)
}

/// The Services of a route, their CAs, and what its Middlewares name.
fn references(objects: &Objects, route: &Route<'_>) -> Named {
    let (mut named, mut services, extensions) = (Named::default(), BTreeSet::new(), Extensions::new(objects));
    for rule in &route.rules {
        for extension in rule.all_filters().map(|filter| &filter.extension_ref).filter(|it| Extensions::supports(it)) {
            extensions.references(&route.origin, extension, &mut named);
        }
        let mirrors = rule.all_filters().filter(|filter| filter.kind == "RequestMirror");
        let backends = rule.backend_refs.iter().chain(mirrors.map(|filter| &filter.request_mirror.backend_ref));
        services.extend(backends.filter_map(|to| reference::service(objects, &route.origin, to).ok()));
    }
    if !route.is_attached() {
        named.withhold_secrets();
    }
    for service in services {
        if route.is_attached() {
            policy::references(objects, &service, &mut named);
        }
        named.service(service);
    }
    named
}
