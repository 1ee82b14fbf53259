//! Opens the listeners of a Gateway, and reports its status.

use std::sync::Arc;

use serde_json::{Value, json};

use super::api::Reference;
use super::condition::{ACCEPTED, Fault, PROGRAMMED, RESOLVED_REFS, condition, unless};
use super::spec::{self, Gateway};
use super::status::{BOUND_PORT, addresses};
use super::{GROUP, address, reference};
use crate::builder::{Builder, Conflict, Listener};
use crate::objects::Kind;
use crate::report::{WantedCertificate, uses_cert_manager};
use crate::table::{Certificate, Host, Origin};

/// True while a Gateway has fields without effect.
const UNSUPPORTED_FIELDS: &str = "coracle.io/UnsupportedFields";

/// A Gateway after its listeners were opened.
pub(super) struct Frontend<'a> {
    pub gateway: &'a Gateway<'a>,
    pub listeners: &'a Listeners,
}

/// What the routes of a Gateway need from its compilation.
#[derive(PartialEq)]
pub(super) struct Listeners {
    /// In the order of the Gateway's listeners.
    pub opened: Vec<Opened>,
    pub is_closed: bool,
    pub client_certificate: Result<Option<Arc<Certificate>>, Fault>,
}

/// The state of one listener.
#[derive(Default, PartialEq)]
pub(super) struct Opened {
    /// Where its rules go. `None` if it cannot serve.
    pub site: Option<Listener>,
    pub refusal: Option<Fault>,
    unresolved: Option<Fault>,
}

/// Adds a Gateway's listeners and their certificates to the table.
pub(crate) fn add(builder: &mut Builder<'_>) {
    let Some(gateway) = &Gateway::named(builder.objects, &builder.id.origin.name) else { return };
    let client_certificate = gateway.client_certificate_ref().map(|reference| certificate(builder, gateway, reference));
    let client_certificate = client_certificate.transpose().map_err(|fault| {
        let reason = if fault.reason == "RefNotPermitted" { fault.reason } else { "InvalidClientCertificateRef" };
        Fault::new(reason, fault.message).at("spec.tls.backend.clientCertificateRef")
    });
    let opened = gateway.listeners.iter().map(|listener| open_listener(builder, gateway, listener)).collect();
    let listeners = Arc::new(Listeners { opened, is_closed: builder.closure.is_some(), client_certificate });
    Frontend { gateway, listeners: &listeners }.report(builder);
    builder.fragment.links.listeners = Some(listeners);
}

fn open_listener(builder: &mut Builder<'_>, gateway: &Gateway<'_>, listener: &spec::Listener<'_>) -> Opened {
    let certificates = certificates(builder, gateway, listener).map_err(|fault| fault.at("tls.certificateRefs"));
    let unresolved = certificates.as_ref().err().or(listener.invalid_kinds.as_ref()).cloned();
    let mut opened = Opened { refusal: listener.refusal.clone(), unresolved, ..Opened::default() };
    if gateway.refusal.is_some() || opened.refusal.is_some() {
        return opened;
    }
    let Some(port) = address::served_port(builder.objects, gateway, listener.port) else { return opened };
    let site = Listener {
        namespace: gateway.name.namespace.clone(),
        port,
        tls: listener.is_tls(),
        host: listener.host.clone(),
    };
    // Also without a certificate, so that its requests do not reach the routes of a less specific listener.
    if let Err(conflict) = builder.listen(&site, gateway.has_own_address.then_some(listener.port)) {
        opened.refusal = Some(match conflict {
            Conflict::Protocol(message) => Fault::new("ProtocolConflict", message),
            Conflict::Host(message) => Fault::new("HostnameConflict", message),
            Conflict::Limit(message) => Fault::new("PortUnavailable", message),
        });
        return opened;
    }
    want_certificates(builder, gateway, listener);
    if let Ok(certificates) = certificates {
        certificates.into_iter().for_each(|certificate| builder.add_certificate(&site, certificate));
        opened.site = (!listener.kinds.is_empty()).then_some(site);
    }
    opened
}

fn certificates(
    builder: &mut Builder<'_>,
    gateway: &Gateway<'_>,
    listener: &spec::Listener<'_>,
) -> Result<Vec<Arc<Certificate>>, Fault> {
    let references = listener.certificate_refs();
    if listener.terminates() && references.is_empty() {
        return Err(Fault::new("InvalidCertificateRef", "a listener that terminates TLS requires a Secret"));
    }
    references.iter().map(|reference| certificate(builder, gateway, reference)).collect()
}

fn certificate(
    builder: &mut Builder<'_>,
    gateway: &Gateway<'_>,
    reference: &Reference<'_>,
) -> Result<Arc<Certificate>, Fault> {
    let secret = reference::secret(builder.objects, gateway.name, reference)?;
    builder.certificate(&secret).map_err(|error| Fault::new("InvalidCertificateRef", error))
}

/// A ReferenceGrant permits reading only, so no certificate is issued into another namespace.
fn want_certificates(builder: &mut Builder<'_>, gateway: &Gateway<'_>, listener: &spec::Listener<'_>) {
    for reference in listener.certificate_refs() {
        let Ok(secret) = reference::secret(builder.objects, gateway.name, reference) else { continue };
        if secret.namespace == gateway.name.namespace && listener.host != Host::Any {
            builder.want_certificate(WantedCertificate {
                secret,
                hosts: vec![listener.host.to_string()],
                owner: Origin { kind: Kind::Gateway, name: gateway.name.clone() },
                cert_manager: uses_cert_manager(gateway.object),
                resolver: None,
                has_substitute: false,
            });
        }
    }
}

impl Frontend<'_> {
    /// Records the Gateway's problems and its wanted status, without the numbers of attached routes.
    fn report(&self, builder: &mut Builder<'_>) {
        let (gateway, object) = (self.gateway, self.gateway.object);
        let both = || gateway.listeners.iter().zip(&self.listeners.opened);
        let located = |fault: fn(&Opened) -> &Option<Fault>| -> Vec<Fault> {
            let at = |(spec, opened): (&spec::Listener<'_>, &Opened)| {
                fault(opened).as_ref().map(|fault| fault.at(&format!("listener {}", spec.name)))
            };
            both().filter_map(at).collect()
        };
        let (refused, unresolved) = (located(|opened| &opened.refusal), located(|opened| &opened.unresolved));
        let own_addresses = gateway.has_own_address.then(|| address::assigned(builder.objects, gateway));
        let no_address = own_addresses.as_ref().and_then(|addresses| addresses.as_ref().err());

        let some_accepted = refused.len() < self.listeners.opened.len();
        let accepted = match (&gateway.refusal, refused.first()) {
            (None, Some(first)) => condition(object, ACCEPTED, some_accepted, "ListenersNotValid", &first.message),
            (refusal, _) => unless(object, ACCEPTED, refusal.as_ref()),
        };
        let not_programmed = if gateway.refusal.is_some() || !some_accepted {
            Some(Fault::new("Invalid", "the Gateway is not accepted"))
        } else {
            no_address.cloned()
        };
        let of_listeners = unresolved.first().map(|first| Fault::new("ListenersNotResolved", first.message.clone()));
        let mut conditions = vec![
            accepted,
            unless(object, PROGRAMMED, not_programmed.as_ref()),
            unless(object, RESOLVED_REFS, self.listeners.client_certificate.as_ref().err().or(of_listeners.as_ref())),
        ];
        let unsupported = gateway.unsupported_fields();
        conditions
            .extend(unsupported.iter().map(|it| condition(object, UNSUPPORTED_FIELDS, true, it.reason, &it.message)));

        let listeners: Vec<_> = both().map(|(spec, opened)| self.listener_status(spec, opened)).collect();
        let mut status = json!({"conditions": conditions, "listeners": listeners});
        if let Some(own) = &own_addresses {
            status["addresses"] = addresses(own.as_deref().unwrap_or_default());
        }
        builder.report().status = Some(status);
        let own =
            gateway.refusal.as_ref().or(no_address).into_iter().chain(self.listeners.client_certificate.as_ref().err());
        for fault in own.chain(&refused).chain(&unresolved).chain(&unsupported) {
            fault.report(builder);
        }
    }

    fn listener_status(&self, spec: &spec::Listener<'_>, opened: &Opened) -> Value {
        let object = self.gateway.object;
        let cause = self.gateway.refusal.as_ref().or(opened.refusal.as_ref()).or(opened.unresolved.as_ref());
        let not_programmed = match (&opened.site, cause) {
            (Some(_), _) => None,
            (None, Some(cause)) => Some(Fault::new("Invalid", cause.message.clone())),
            (None, None) => Some(Fault::new("Pending", "the Gateway has no address")),
        };
        let conflicted = match opened.refusal.as_ref().filter(|fault| fault.reason.ends_with("Conflict")) {
            Some(fault) => condition(object, "Conflicted", true, fault.reason, &fault.message),
            None => condition(object, "Conflicted", false, "NoConflicts", ""),
        };
        let kinds: Vec<_> = spec.kinds.iter().map(|kind| json!({"group": GROUP, "kind": kind.names().1})).collect();
        json!({
            "name": spec.name,
            "supportedKinds": kinds,
            "attachedRoutes": 0,
            BOUND_PORT: opened.site.as_ref().map(|site| site.port),
            "conditions": [
                unless(object, ACCEPTED, opened.refusal.as_ref()),
                unless(object, PROGRAMMED, not_programmed.as_ref()),
                unless(object, RESOLVED_REFS, opened.unresolved.as_ref()),
                conflicted,
            ],
        })
    }
}
