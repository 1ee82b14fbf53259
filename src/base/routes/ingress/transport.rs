//! Traefik's ServersTransport and ServersTransportTCP, and backends as its kinds name them.

use std::sync::Arc;

use coracle_apimachinery::defaults::WiderDefault;

use super::access;
use super::annotations::{Findings, list};
use super::middleware::SHARE_ANNOTATION;
use super::options::{Period, is_unset};
use super::settings::{BackendTrust, host_header};
use crate::builder::Builder;
use crate::decode::{self, Reader, structs};
use crate::filter::Filter;
use crate::message::Message;
use crate::objects::{Kind, Objects, annotation};
use crate::references::{Keys, Named};
use crate::resolve::{self, PortRef, ServicePort};
use crate::table::{Backend, Name, Protocol, Reuse, Timeouts};
use crate::traefik_kinds;

/// Fields that only tune connections.
const HARMLESS_FIELDS: [&str; 7] = [
    "dialKeepAlive",
    "dialTimeout",
    "terminationDelay",
    "idleConnTimeout",
    "maxIdleConnsPerHost",
    "pingTimeout",
    "readIdleTimeout",
];

structs! {
    Spec<'a> {
        "serverName" => server_name: &'a str,
        "insecureSkipVerify" => insecure_skip_verify: bool,
        "rootCAs" => roots: Vec<Root<'a>>,
        "rootCAsSecrets" => root_secrets: Vec<&'a str>,
        "certificatesSecrets" => certificates: Vec<&'a str>,
        "peerCertURI" => peer_uri: &'a str,
        "forwardingTimeouts" => timeouts: Forwarding,
        /// Only gRPC uses HTTP/2 over TLS, and it cannot do without.
        "disableHTTP2" => disable_http2: bool,
    }
    TcpSpec<'a> { "tls" => tls: Spec<'a>, "proxyProtocol" => proxy_protocol: Option<ProxyProtocol> }
    ProxyProtocol { "version" => version: i64 }
    Root<'a> { "secret" => secret: &'a str, "configMap" => config_map: &'a str }
    Forwarding { "dialTimeout" => dial: Option<Period>, "responseHeaderTimeout" => head: Option<Period> }
}

/// A Service as an IngressRoute or a Middleware names it.
pub(super) struct Wanted<'a> {
    /// Of the object that names it.
    pub namespace: &'a str,
    pub service: &'a Name,
    pub port: PortRef<'a>,
    /// Empty infers it from the port.
    pub scheme: &'a str,
    /// Empty is the default ServersTransport.
    pub transport: &'a str,
    /// That of `transport`.
    pub kind: Kind,
    pub pass_host: bool,
}

impl Spec<'_> {
    fn roots(&self, namespace: &str) -> Vec<(Kind, Name)> {
        let listed =
            self.roots.iter().flat_map(|root| [(Kind::Secret, root.secret), (Kind::ConfigMap, root.config_map)]);
        let all = listed.chain(self.root_secrets.iter().map(|name| (Kind::Secret, *name)));
        all.filter(|(_, name)| !name.is_empty()).map(|(kind, name)| (kind, Name::new(namespace, name))).collect()
    }
}

/// `None` is the default one. A client certificate is a credential, so other namespaces need its owner's consent.
fn find<'a>(
    objects: &'a Objects,
    kind: Kind,
    user: &str,
    reference: &str,
    reader: &mut Reader<'a>,
) -> Result<Option<(&'a Name, TcpSpec<'a>)>, Message> {
    if matches!(reference, "" | "default@internal") {
        return Ok(None);
    }
    let (name, object) = traefik_kinds::find(objects, kind, user, reference)?;
    let (what, mut spec) = (kind.names().1, TcpSpec::default());
    match kind {
        Kind::ServersTransportTcp => reader.field("spec", &object["spec"], &mut spec),
        _ => reader.field("spec", &object["spec"], &mut spec.tls),
    }
    let users = annotation(object, SHARE_ANNOTATION).unwrap_or(if spec.tls.certificates.is_empty() { "*" } else { "" });
    if name.namespace != user && !list(users).any(|one| one == user || one == "*") {
        return Err(format!("the annotation {SHARE_ANNOTATION} of {what} {name} must list namespace {user}").into());
    }
    reader.error.take().map_or(Ok(Some((name, spec))), |error| Err(format!("{what} {name}: {error}").into()))
}

/// That of a ServersTransportTCP. Its faults are reported with the backend.
pub(super) fn proxy_protocol(objects: &Objects, namespace: &str, reference: &str) -> Option<ProxyProtocol> {
    find(objects, Kind::ServersTransportTcp, namespace, reference, &mut Reader::default()).ok()??.1.proxy_protocol
}

pub(super) fn references(objects: &Objects, kind: Kind, namespace: &str, reference: &str, named: &mut Named) {
    let Ok(Some((name, TcpSpec { tls: spec, .. }))) = find(objects, kind, namespace, reference, &mut Reader::default())
    else {
        return;
    };
    spec.roots(&name.namespace).into_iter().for_each(|(kind, name)| named.add(kind, name, Keys::Roots));
    if let Some(secret) = spec.certificates.first() {
        named.add(Kind::Secret, Name::new(&name.namespace, secret), Keys::Certificate);
    }
}

/// Sets the `timeouts` that are unset. The error is a message for users.
pub(super) fn read(
    builder: &mut Builder<'_>,
    kind: Kind,
    namespace: &str,
    reference: &str,
    timeouts: &mut Timeouts,
    findings: &mut Findings,
) -> Result<(BackendTrust, Reuse), Message> {
    let (objects, what, mut reader) = (builder.objects, kind.names().1, Reader::default());
    let Some((name, TcpSpec { tls: spec, .. })) = find(objects, kind, namespace, reference, &mut reader)? else {
        let cluster = objects.cluster();
        timeouts.connect = timeouts.connect.or(cluster.dial_timeout);
        timeouts.head = timeouts.head.or(cluster.response_header_timeout);
        let is_unverified = cluster.insecure_skip_verify && kind == Kind::ServersTransport;
        return Ok((BackendTrust { is_unverified, ..BackendTrust::default() }, cluster.reuse));
    };
    let mut skip = |field: &str| findings.unsupported(format!("{what} {name}: {field} has no effect"));
    let mut reuse = Reuse::Shared;
    for (field, value) in reader.unknown.iter().filter(|(_, value)| !is_unset(value)) {
        match (*field, value.as_str()) {
            ("minVersion", Some("VersionTLS12")) | ("maxVersion", Some("VersionTLS13")) => {}
            (_, text) if kind == Kind::ServersTransport && reuse.set(field, text.unwrap_or(&value.to_string())) => {}
            _ if HARMLESS_FIELDS.contains(field) => skip(field),
            _ => return Err(format!("{what} {name}: {field:.100} may restrict access and is not supported").into()),
        }
    }
    if spec.certificates.len() > 1 {
        skip("any but the first of certificatesSecrets");
    }
    // The URI is only worth something in a verified certificate.
    let mut trust = BackendTrust {
        is_unverified: spec.insecure_skip_verify && spec.peer_uri.is_empty(),
        ..BackendTrust::default()
    };
    if !spec.peer_uri.is_empty() {
        trust.names = decode::owned(&[spec.peer_uri]);
    }
    builder.reserve_bytes(spec.peer_uri.len())?;
    if !spec.server_name.is_empty() {
        let checked = rustls_pki_types::ServerName::try_from(spec.server_name);
        checked.map_err(|_| format!("{what} {name}: serverName \"{:.100}\" must be a host name", spec.server_name))?;
        trust.server_name = Some(spec.server_name.to_owned());
    }
    for (kind, root) in spec.roots(&name.namespace) {
        let pem = access::roots_in(objects, kind, &root)?;
        builder.reserve_bytes(pem.len())?;
        trust.roots.get_or_insert_default().extend(pem.into_iter().chain(*b"\n"));
    }
    let own = spec.certificates.first().map(|secret| builder.certificate(&Name::new(&name.namespace, secret)));
    trust.client_certificate = own.transpose()?;
    timeouts.connect = timeouts.connect.or(spec.timeouts.dial.map(|period| period.0));
    timeouts.head = timeouts.head.or(spec.timeouts.head.map(|period| period.0));
    Ok((trust, reuse))
}

/// Whether the cluster lets `what` go unverified. Otherwise it reports how to allow it.
pub(super) fn may_skip_verification(objects: &Objects, what: &str, findings: &mut Findings) -> bool {
    let is_on = objects.cluster().is_on(WiderDefault::UnverifiedBackends);
    if !is_on {
        let remedy = WiderDefault::UnverifiedBackends.remedy();
        findings.add("BackendNotVerifiable", format!("the certificate of {what} is verified, unlike under Traefik or ingress-nginx; name its CA, or run: {remedy}"));
    }
    is_on
}

/// The error is a message for users.
pub(super) fn backend(
    builder: &mut Builder<'_>,
    wanted: &Wanted<'_>,
    timeouts: &mut Timeouts,
    findings: &mut Findings,
) -> Result<Backend, Message> {
    let port = resolve::service_port(builder.objects, builder.options, wanted.service, wanted.port)?;
    if port.external_name.is_some() {
        builder.objects.cluster().crd.check_external(wanted.service, "CRD")?;
    }
    let protocol = match wanted.scheme {
        "" => (Protocol::Http1, port.number == 443 || port.name.starts_with("https")),
        other => scheme(other).ok_or_else(|| format!("scheme \"{other:.100}\" must be http, https or h2c"))?,
    };
    let (trust, reuse) = read(builder, wanted.kind, wanted.namespace, wanted.transport, timeouts, findings)?;
    let trust = protocol.1.then_some(trust);
    let backend = assemble(builder.objects, wanted.service, port, protocol.0, trust, wanted.pass_host, findings);
    Ok(Backend { reuse, ..backend })
}

/// The protocol, and whether it uses TLS.
pub(super) fn scheme(text: &str) -> Option<(Protocol, bool)> {
    match text {
        "http" => Some((Protocol::Http1, false)),
        "https" => Some((Protocol::Http1, true)),
        "h2c" => Some((Protocol::Http2, false)),
        _ => None,
    }
}

/// With `trust` it uses TLS, by default for the name that replaces `Host`.
pub(super) fn assemble(
    objects: &Objects,
    service: &Name,
    port: ServicePort<'_>,
    protocol: Protocol,
    trust: Option<BackendTrust>,
    pass_host: bool,
    findings: &mut Findings,
) -> Backend {
    let external = port.external_name.map(|host| host.trim_end_matches('.'));
    let tls = trust.map(|mut trust| {
        let has_no_ca = trust.roots.is_none() && trust.server_name.is_none() && external.is_none();
        if trust.is_unverified {
            // One that can be verified may have worked before the upgrade.
            let findings =
                if trust.roots.is_none() && trust.server_name.is_none() { findings } else { &mut Findings::default() };
            trust.is_unverified = may_skip_verification(objects, &format!("Service {service}"), findings);
            // The names of the Service were only filled in for verification.
            trust.server_name.take_if(|_| trust.is_unverified && !trust.names.is_empty());
        } else if has_no_ca {
            findings.add(
                "BackendNotVerifiable",
                format!(
                    "Service {service} is reached with TLS; name its CA in a ServersTransport or in proxy-ssl-secret, or set the scheme http if its pods do not use TLS"
                ),
            );
        }
        Arc::new(trust.into_tls(external.unwrap_or_default()))
    });
    let host = match external {
        Some(name) => host_header(&format!("{name}:{}", port.number)),
        None => Some(http::HeaderValue::from_static("")),
    };
    let filters = host.filter(|_| !pass_host).map(Filter::RewriteHost).into_iter().collect();
    Backend { weight: 1, label: None, target: Some(port.target), protocol, reuse: Reuse::Shared, tls, filters }
}
