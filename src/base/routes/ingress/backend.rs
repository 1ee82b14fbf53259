//! The backend of a path: its Service, its protocol and how it is verified.

use k8s_openapi::api::networking::v1::IngressBackend;

use super::annotations::Findings;
use super::settings::{Cookie, Settings};
use super::spec::Ingress;
use super::{traefik, transport};
use crate::builder::Builder;
use crate::message::Message;
use crate::objects::{Kind, Objects};
use crate::references::Named;
use crate::resolve::{self, PortRef, ServicePort};
use crate::table::{Backend, Name, Protocol, Timeouts};

/// A backend, and the affinity that its Service requests.
pub(super) struct Resolved<'a> {
    pub backend: Backend,
    pub cookie: Option<&'a Cookie>,
}

/// Adds a Service, and what its ServersTransport names.
pub(super) fn references(objects: &Objects, name: Name, named: &mut Named) {
    if let Some(requested) = objects.derived(Kind::Service, &name, |it| traefik::read_service(&name, it)) {
        transport::references(objects, Kind::ServersTransport, &name.namespace, &requested.transport, named);
    }
    named.service(name);
}

/// Resolves an `IngressBackend`. The error is a message for users.
pub(super) fn resolve<'a>(
    builder: &mut Builder<'a>,
    ingress: &Ingress<'_>,
    settings: &Settings,
    backend: &IngressBackend,
    timeouts: &mut Timeouts,
    findings: &mut Findings,
) -> Result<Resolved<'a>, Message> {
    let service = backend.service.as_ref().ok_or("a backend must be a Service; resource backends are not supported")?;
    let name = Name::new(ingress.namespace(), &service.name);
    let port = service.port.as_ref();
    let by_name = PortRef::Name(port.and_then(|port| port.name.as_deref()).unwrap_or_default());
    let number = port.and_then(|port| u16::try_from(port.number?).ok()).filter(|number| *number != 0);
    let port = number.map_or(by_name, PortRef::Number);
    let port = resolve::service_port(builder.objects, builder.options, &name, port)?;
    if port.external_name.is_some() && ingress.class == "traefik" {
        builder.objects.cluster().ingresses.check_external(&name, "Ingress")?;
    }
    let requested = builder.objects.derived(Kind::Service, &name, |service| traefik::read_service(&name, service));
    let requested = requested.ok_or_else(|| format!("Service {name} does not exist"))?;
    findings.closed.extend_from_slice(&requested.findings.closed);
    findings.problems.extend_from_slice(&requested.findings.problems);

    let (protocol, is_tls) = settings.protocol.or(requested.protocol).unwrap_or_else(|| implied(ingress, &port));
    let mut trust = settings.trust.clone();
    trust.needs_private_path &= resolve::is_outside_cluster(&port.target);
    if trust.roots.is_some() && trust.server_name.is_none() && port.external_name.is_none() {
        trust.names = service_names(&name, &builder.options.cluster_domain);
        trust.server_name = trust.names.first().cloned();
    }
    let mut reuse = settings.reuse;
    if ingress.class != "nginx" {
        let has_own = trust.roots.is_some()
            || trust.server_name.is_some()
            || (trust.is_unverified && requested.transport.is_empty());
        let (transport_trust, transport_reuse) = transport::read(
            builder,
            Kind::ServersTransport,
            &name.namespace,
            &requested.transport,
            timeouts,
            findings,
        )?;
        reuse = reuse.or(Some(transport_reuse));
        if !has_own {
            trust = transport_trust;
        }
    }
    let trust = (is_tls && !settings.passthrough).then_some(trust);
    let backend = transport::assemble(builder.objects, &name, port, protocol, trust, requested.pass_host, findings);
    Ok(Resolved { backend: Backend { reuse: reuse.unwrap_or_default(), ..backend }, cookie: requested.cookie.as_ref() })
}

/// The protocol without an annotation, and whether it uses TLS. Traefik infers TLS from the port, and ingress-nginx does not.
fn implied(ingress: &Ingress<'_>, port: &ServicePort<'_>) -> (Protocol, bool) {
    let is_tls = match port.app_protocol {
        "" => ingress.class != "nginx" && (port.number == 443 || port.name.starts_with("https")),
        protocol => protocol.eq_ignore_ascii_case("https") || protocol == "kubernetes.io/wss",
    };
    (port.protocol(), is_tls)
}

/// The names under which pods reach a Service. Certificates from private CAs have any of them.
fn service_names(service: &Name, cluster_domain: &str) -> Vec<String> {
    let Name { namespace, name } = service;
    let short = format!("{name}.{namespace}");
    vec![format!("{short}.svc"), format!("{short}.svc.{cluster_domain}"), short, name.clone()]
}
