//! Resolves references to Services and Secrets.

use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use coracle_apimachinery::address;
use coracle_apimachinery::json::canonical_base64;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use rustls::sign::CertifiedKey;
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use serde::Deserialize;
use serde_json::Value;

use crate::Options;
use crate::excerpts::Omission;
use crate::message::Message;
use crate::objects::{Kind, Objects};
use crate::table::{Certificate, Name, Pem, Protocol, Target};

/// Bytes of PEM in a certificate chain, a key or a list of CAs.
pub(crate) const PEM_MAX: usize = 256 * 1024;

/// A port of a Service, as a route names it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PortRef<'a> {
    Number(u16),
    Name(&'a str),
}

/// The fields of a Service's `spec` that the feed carries and routes read.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ServiceSpec<'a> {
    r#type: Option<&'a str>,
    external_name: Option<&'a str>,
    #[serde(borrow)]
    ports: Option<Vec<DeclaredPort<'a>>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct DeclaredPort<'a> {
    name: Option<&'a str>,
    port: u16,
    target_port: Option<IntOrString>,
    protocol: Option<&'a str>,
    app_protocol: Option<&'a str>,
}

impl<'a> ServiceSpec<'a> {
    /// `None` if the Service does not exist. A malformed one has no ports.
    pub(crate) fn read(objects: &'a Objects, name: &Name) -> Option<Self> {
        Some(Self::deserialize(&objects.get(Kind::Service, name)?["spec"]).unwrap_or_default())
    }

    /// `None` unless its type is ExternalName.
    pub(crate) fn external_name(&self) -> Option<&'a str> {
        (self.r#type == Some("ExternalName")).then(|| self.external_name.unwrap_or_default())
    }

    pub(crate) fn has_port(&self, name: &str) -> bool {
        self.ports.iter().flatten().any(|port| port.name == Some(name))
    }

    pub(crate) fn first_port(&self) -> Option<u16> {
        Some(self.ports.as_ref()?.first()?.port)
    }

    fn tcp_port(&self, port: PortRef<'_>) -> Option<&DeclaredPort<'a>> {
        let mut tcp = self.ports.iter().flatten().filter(|port| matches!(port.protocol, None | Some("" | "TCP")));
        tcp.find(|declared| match port {
            PortRef::Number(number) => declared.port == number,
            PortRef::Name(name) => declared.name == Some(name),
        })
    }
}

impl DeclaredPort<'_> {
    fn target_number(&self) -> Option<u16> {
        let Some(IntOrString::Int(number)) = self.target_port else { return None };
        u16::try_from(number).ok().filter(|number| *number != 0)
    }
}

/// A resolved port of a Service.
#[derive(Clone, Debug)]
pub(crate) struct ServicePort<'a> {
    pub target: Target,
    /// Of a Service of type ExternalName.
    pub external_name: Option<&'a str>,
    /// Empty for a port without a name.
    pub name: &'a str,
    pub number: u16,
    /// Empty if the port has none.
    pub app_protocol: &'a str,
}

impl ServicePort<'_> {
    /// The protocol that `appProtocol` selects.
    pub(crate) fn protocol(&self) -> Protocol {
        match self.app_protocol {
            "kubernetes.io/h2c" | "h2c" | "grpc" => Protocol::Http2,
            _ => Protocol::Http1,
        }
    }
}

/// Finds a TCP port of a Service. The error is a message for users.
pub(crate) fn service_port<'a>(
    objects: &'a Objects,
    options: &Options,
    name: &Name,
    port: PortRef<'_>,
) -> Result<ServicePort<'a>, Message> {
    let fault = |text| Message::about(Kind::Service, name, text);
    let service = ServiceSpec::read(objects, name).ok_or_else(|| fault(format!("Service {name} does not exist")))?;
    let (declared, external_name) = (service.tcp_port(port), service.external_name());
    let number = match (declared.map(|declared| declared.port), port) {
        (Some(number), _) => number,
        (None, PortRef::Number(number)) if external_name.is_some() => number,
        (None, PortRef::Number(number)) => return Err(fault(format!("Service {name} has no TCP port {number}"))),
        (None, PortRef::Name(port)) => return Err(fault(format!("Service {name} has no TCP port named {port:?}"))),
    };
    let port_name = declared.and_then(|declared| declared.name).unwrap_or_default();
    let app_protocol = declared.and_then(|declared| declared.app_protocol).unwrap_or_default();
    let target = if let Some(host) = external_name {
        host_target(objects, options, host, declared.and_then(DeclaredPort::target_number).unwrap_or(number))
            .map_err(|error| fault(format!("spec.externalName of Service {name}: {error}")))?
    } else {
        Target::Service { service: name.clone(), port_name: port_name.to_owned() }
    };
    Ok(ServicePort { target, external_name, name: port_name, number, app_protocol })
}

/// The target for a host name or address. The name of a Service leads to its endpoints. The error is a message for users.
pub(crate) fn host_target(objects: &Objects, options: &Options, host: &str, port: u16) -> Result<Target, String> {
    let host = host.trim_end_matches('.').trim_matches(['[', ']']).to_ascii_lowercase();
    let is_local = match address::parse_ip(&host) {
        Some(ip) => !address::not_endpoint(ip).is_empty(),
        None => host.is_empty() || host == "localhost" || host.ends_with(".localhost"),
    };
    if is_local {
        return Err(format!("{host:?} is local to the node; use a Service or a routable address"));
    }
    let in_cluster = || {
        let (name, _) =
            service_of_host(&host).filter(|(_, domain)| domain.is_empty() || *domain == options.cluster_domain)?;
        let service = ServiceSpec::read(objects, &name).filter(|service| service.external_name().is_none())?;
        let port_name = service.tcp_port(PortRef::Number(port))?.name.unwrap_or_default().to_owned();
        Some(Target::Service { service: name, port_name })
    };
    Ok(in_cluster().unwrap_or(Target::External { host, port }))
}

/// Whether a target is neither a Service nor the DNS name of one.
pub(crate) fn is_outside_cluster(target: &Target) -> bool {
    matches!(target, Target::External { host, .. } if service_of_host(host).is_none())
}

/// Splits `SERVICE.NAMESPACE.svc[.DOMAIN]` into the Service and the domain.
pub(crate) fn service_of_host(host: &str) -> Option<(Name, String)> {
    let host = host.trim_end_matches('.').to_ascii_lowercase();
    let mut labels = host.splitn(4, '.');
    let (service, namespace) = (labels.next()?, labels.next()?);
    (labels.next()? == "svc").then(|| (Name::new(namespace, service), labels.next().unwrap_or_default().to_owned()))
}

/// A port number from 1 to 65535.
pub(crate) fn port_number(value: &Value) -> Option<u16> {
    value.as_u64().and_then(|number| u16::try_from(number).ok()).filter(|number| *number != 0)
}

/// The decoded value of a key of a Secret.
pub(crate) fn secret_data(secret: &Value, key: &str) -> Option<Vec<u8>> {
    STANDARD.decode(&*canonical_base64(secret["data"][key].as_str()?)).ok()
}

/// Why a Secret yields no certificate. Its text is a message for users.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum CertificateError {
    Missing(Name),
    Invalid(Name, &'static str),
    Omitted(Name, Omission),
}

impl fmt::Display for CertificateError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Missing(secret) => write!(f, "Secret {secret} does not exist"),
            Self::Invalid(secret, reason) => write!(f, "Secret {secret} is not usable: {reason}"),
            Self::Omitted(secret, omission) => write!(f, "Secret {secret} {omission}"),
        }
    }
}

impl From<CertificateError> for Message {
    fn from(error: CertificateError) -> Self {
        let (CertificateError::Missing(secret)
        | CertificateError::Invalid(secret, _)
        | CertificateError::Omitted(secret, _)) = &error;
        Self::about(Kind::Secret, secret, error.to_string())
    }
}

/// Reads a certificate and its key from these `members` of a Secret, and checks that they belong together.
pub(crate) fn certificate(name: &Name, secret: &Value, members: [&str; 2]) -> Result<Certificate, CertificateError> {
    if let Some(omission) = Omission::of(secret, &|key| members.contains(&key)) {
        return Err(CertificateError::Omitted(name.clone(), omission));
    }
    let invalid = |reason| CertificateError::Invalid(name.clone(), reason);
    let [chain, key] = members.map(|member| Pem::new(secret_data(secret, member).unwrap_or_default()));
    let certificates = parse_certificates(&chain).ok_or_else(|| invalid("tls.crt has no certificates in PEM"))?;
    if crate::withheld::is_public_part(secret) && !key.is_empty() {
        return Ok(Certificate { secret: name.clone(), chain, key: Pem::default() });
    }
    let private_key = PrivateKeyDer::from_pem_slice(&key).ok().filter(|_| key.len() <= PEM_MAX);
    let private_key = private_key.ok_or_else(|| invalid("tls.key has no unencrypted private key in PEM"))?;
    let signer = rustls::crypto::ring::sign::any_supported_type(&private_key)
        .map_err(|_| invalid("tls.key must be RSA of 2048 to 4096 bits, ECDSA P-256 or P-384, or Ed25519"))?;
    match CertifiedKey::new(certificates, signer).keys_match() {
        Ok(()) => Ok(Certificate { secret: name.clone(), chain, key }),
        Err(rustls::Error::InconsistentKeys(_)) => Err(invalid("tls.key is not the key of the first certificate")),
        Err(_) => Err(invalid("tls.crt does not begin with a valid X.509 version 3 certificate")),
    }
}

/// The certificates in PEM text. `None` if there are none, or if the text is malformed or too large.
pub(crate) fn parse_certificates(pem: &[u8]) -> Option<Vec<CertificateDer<'static>>> {
    if pem.len() > PEM_MAX {
        return None;
    }
    let certificates: Vec<_> = CertificateDer::pem_slice_iter(pem).collect::<Result<_, _>>().ok()?;
    (!certificates.is_empty()).then_some(certificates)
}
