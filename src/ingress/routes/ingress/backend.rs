//! The backend of a path: its Service, its protocol and how it is verified.

use std::sync::Arc;

use k8s_openapi::api::networking::v1::IngressBackend;

use super::annotations::{Findings, NGINX};
use super::settings::{BackendTrust, Cookie, Settings, host_header};
use super::spec::Ingress;
use super::traefik;
use crate::builder::Builder;
use crate::filter::Filter;
use crate::objects::Kind;
use crate::resolve::{self, PortRef, ServicePort};
use crate::table::{Backend, BackendTls, Name, Protocol, Trust};

/// A backend, and the affinity that its Service requests.
pub(super) struct Resolved<'a> {
    pub backend: Backend,
    pub cookie: Option<&'a Cookie>,
}

/// Resolves an `IngressBackend`. The error is a message for users.
pub(super) fn resolve<'a>(
    builder: &Builder<'a>,
    ingress: &Ingress<'_>,
    settings: &Settings,
    backend: &IngressBackend,
    findings: &mut Findings,
) -> Result<Resolved<'a>, String> {
    let service = backend.service.as_ref().ok_or("a backend must be a Service; resource backends are not supported")?;
    let name = Name::new(ingress.namespace(), &service.name);
    let port = service.port.as_ref();
    let by_name = PortRef::Name(port.and_then(|port| port.name.as_deref()).unwrap_or_default());
    let number = port.and_then(|port| u16::try_from(port.number?).ok()).filter(|number| *number != 0);
    let port = number.map_or(by_name, PortRef::Number);
    let port = resolve::service_port(builder.objects, builder.options, &name, port)?;
    let requested = builder.objects.derived(Kind::Service, &name, |service| traefik::read_service(&name.name, service));
    let requested = requested.ok_or_else(|| format!("Service {name} does not exist"))?;
    findings.closed.extend_from_slice(&requested.findings.closed);
    findings.problems.extend_from_slice(&requested.findings.problems);

    let (protocol, is_tls) = settings.protocol.or(requested.protocol).unwrap_or_else(|| implied(ingress, &port));
    let external = port.external_name.map(|host| host.trim_end_matches('.'));
    let own_name = external.map_or_else(|| format!("{}.{}.svc", name.name, name.namespace), str::to_owned);
    let trust = &settings.trust;
    let has_no_ca = trust.roots.is_none() && trust.server_name.is_none() && external.is_none();
    if is_tls && has_no_ca && !settings.passthrough {
        let message = format!(
            "Service {name} is reached with TLS, which is always verified; name a Secret with its CA in the annotation \
             {NGINX}proxy-ssl-secret, or use a port without TLS"
        );
        findings.problems.push(("BackendNotVerifiable", message));
    }
    let filters =
        host_header(&own_name).filter(|_| !requested.pass_host).map(Filter::RewriteHost).into_iter().collect();
    let tls = is_tls.then(|| {
        let mut tls = verified_as(own_name, trust);
        if trust.server_name.is_none() && trust.roots.is_some() && external.is_none() {
            tls.subject_alt_names = service_names(&name, &builder.options.cluster_domain);
        }
        Arc::new(tls)
    });
    Ok(Resolved {
        backend: Backend { weight: 1, target: Some(port.target), protocol, tls, filters },
        cookie: requested.cookie.as_ref(),
    })
}

/// The protocol without an annotation, and whether it uses TLS. Traefik infers TLS from the port, and ingress-nginx does not.
fn implied(ingress: &Ingress<'_>, port: &ServicePort<'_>) -> (Protocol, bool) {
    let is_tls = match port.app_protocol {
        "" => ingress.class != "nginx" && (port.number == 443 || port.name.starts_with("https")),
        protocol => protocol.eq_ignore_ascii_case("https") || protocol == "kubernetes.io/wss",
    };
    (port.protocol(), is_tls)
}

fn verified_as(own_name: String, trust: &BackendTrust) -> BackendTls {
    BackendTls {
        server_name: trust.server_name.clone().unwrap_or(own_name),
        trust: trust.roots.clone().map_or(Trust::System, Trust::Roots),
        subject_alt_names: Vec::new(),
        client_certificate: trust.client_certificate.clone(),
    }
}

/// The names under which pods reach a Service. Certificates from private CAs have any of them.
fn service_names(service: &Name, cluster_domain: &str) -> Vec<String> {
    let Name { namespace, name } = service;
    let short = format!("{name}.{namespace}");
    vec![format!("{short}.svc"), format!("{short}.svc.{cluster_domain}"), short, name.clone()]
}
