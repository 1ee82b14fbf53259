//! Resolves references to Services and Secrets.

use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use coracle_apimachinery::address;
use coracle_apimachinery::json::{items, text};
use rustls::sign::CertifiedKey;
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use serde_json::Value;

use crate::Options;
use crate::objects::{Kind, Objects};
use crate::table::{Certificate, Name, Protocol, Target};

/// Bytes of PEM in a certificate chain, a key or a list of CAs.
const PEM_MAX: usize = 256 * 1024;

/// A port of a Service, as a route names it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PortRef<'a> {
    Number(u16),
    Name(&'a str),
}

/// A resolved port of a Service.
#[derive(Clone, Debug)]
pub(crate) struct ServicePort<'a> {
    pub target: Target,
    pub service: &'a Value,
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
) -> Result<ServicePort<'a>, String> {
    let service = objects.get(Kind::Service, name).ok_or_else(|| format!("Service {name} does not exist"))?;
    let declared = declared_port(service, port);
    let is_external = service["spec"]["type"] == "ExternalName";
    let number = match (declared.and_then(|declared| port_number(&declared["port"])), port) {
        (Some(number), _) => number,
        (None, PortRef::Number(number)) if is_external => number,
        (None, PortRef::Number(number)) => return Err(format!("Service {name} has no TCP port {number}")),
        (None, PortRef::Name(port)) => return Err(format!("Service {name} has no TCP port named {port:?}")),
    };
    let field = |key: &str| declared.map_or("", |declared| text(declared, key));
    let target = if is_external {
        let number = declared.and_then(|declared| port_number(&declared["targetPort"])).unwrap_or(number);
        host_target(objects, options, text(&service["spec"], "externalName"), number)
            .map_err(|error| format!("spec.externalName of Service {name}: {error}"))?
    } else {
        Target::Service { service: name.clone(), port_name: field("name").to_owned() }
    };
    Ok(ServicePort { target, service, name: field("name"), number, app_protocol: field("appProtocol") })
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
        let service = objects.get(Kind::Service, &name).filter(|service| service["spec"]["type"] != "ExternalName")?;
        let port_name = text(declared_port(service, PortRef::Number(port))?, "name").to_owned();
        Some(Target::Service { service: name, port_name })
    };
    Ok(in_cluster().unwrap_or(Target::External { host, port }))
}

/// Splits `SERVICE.NAMESPACE.svc[.DOMAIN]` into the Service and the domain.
pub(crate) fn service_of_host(host: &str) -> Option<(Name, String)> {
    let host = host.trim_end_matches('.').to_ascii_lowercase();
    let mut labels = host.splitn(4, '.');
    let (service, namespace) = (labels.next()?, labels.next()?);
    (labels.next()? == "svc").then(|| (Name::new(namespace, service), labels.next().unwrap_or_default().to_owned()))
}

fn declared_port<'a>(service: &'a Value, port: PortRef<'_>) -> Option<&'a Value> {
    let mut tcp = items(&service["spec"]["ports"]).filter(|port| matches!(text(port, "protocol"), "" | "TCP"));
    tcp.find(|declared| match port {
        PortRef::Number(number) => declared["port"] == number,
        PortRef::Name(name) => declared["name"] == name,
    })
}

/// A port number from 1 to 65535.
pub(crate) fn port_number(value: &Value) -> Option<u16> {
    value.as_u64().and_then(|number| u16::try_from(number).ok()).filter(|number| *number != 0)
}

/// The decoded value of a key of a Secret.
pub(crate) fn secret_data(secret: &Value, key: &str) -> Option<Vec<u8>> {
    STANDARD.decode(secret["data"][key].as_str()?).ok()
}

/// Why a Secret yields no certificate. Its text is a message for users.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum CertificateError {
    Missing(Name),
    Invalid(Name, &'static str),
}

impl fmt::Display for CertificateError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Missing(secret) => write!(f, "Secret {secret} does not exist"),
            Self::Invalid(secret, reason) => write!(f, "Secret {secret} is not usable: {reason}"),
        }
    }
}

/// Reads `tls.crt` and `tls.key` of a Secret, and checks that they belong together.
pub(crate) fn certificate(name: &Name, secret: &Value) -> Result<Certificate, CertificateError> {
    let invalid = |reason| CertificateError::Invalid(name.clone(), reason);
    let chain = secret_data(secret, "tls.crt").unwrap_or_default();
    let key = secret_data(secret, "tls.key").unwrap_or_default();
    let certificates = parse_certificates(&chain).ok_or_else(|| invalid("tls.crt has no certificates in PEM"))?;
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
