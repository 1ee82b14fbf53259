//! TCP connections of probes and hooks: which port, which host, and errors in the form that Go gives them.

use std::net::{IpAddr, SocketAddr};

use coracle_common::dns::resolve::Resolver;
use k8s_openapi::api::core::v1::Container;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use tokio::net::TcpStream;

/// A probe or hook names nothing that could be contacted.
#[derive(Debug, thiserror::Error)]
pub enum EndpointError {
    /// The port is no number and no port of the container.
    #[error("couldn't find port: {0}")]
    Port(String),
    /// The pod has no address.
    #[error("failed to find networking container: no address")]
    NoAddress,
}

/// Why there is no connection.
#[derive(Debug, thiserror::Error)]
pub enum DialError {
    /// The name has no address.
    #[error("dial tcp: lookup {0}: no such host")]
    Host(String),
    /// No address accepted the connection; this is the first.
    #[error("dial tcp {address}: connect: {}", kernel_text(.error))]
    Connect {
        /// Where to.
        address: SocketAddr,
        /// The kernel's error.
        error: std::io::Error,
    },
}

/// A host and a port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint {
    /// A name, or an address without brackets.
    pub host: String,
    /// TCP port.
    pub port: u16,
}

impl Endpoint {
    /// `host`, else the pod's address, with a port by number or by its name in `container`.
    ///
    /// # Errors
    /// See [`EndpointError`].
    pub fn new(
        host: Option<&str>,
        port: &IntOrString,
        container: &Container,
        pod_ip: Option<IpAddr>,
    ) -> Result<Self, EndpointError> {
        let (number, text) = match port {
            IntOrString::Int(number) => (Some(*number), number.to_string()),
            IntOrString::String(name) => {
                let named = container.ports.iter().flatten().find(|port| port.name.as_ref() == Some(name));
                (named.map(|port| port.container_port).or_else(|| name.parse().ok()), name.clone())
            }
        };
        let port = number.and_then(|number| u16::try_from(number).ok()).filter(|port| *port > 0);
        let port = port.ok_or(EndpointError::Port(text))?;
        let host = host.filter(|host| !host.is_empty()).map(str::to_owned).or_else(|| pod_ip.map(|ip| ip.to_string()));
        Ok(Self { host: host.ok_or(EndpointError::NoAddress)?, port })
    }

    /// Connects to the first address that accepts. Names are those of the node, not of the cluster.
    ///
    /// # Errors
    /// See [`DialError`]. The caller sets the timeout.
    pub async fn connect(&self, resolver: &Resolver) -> Result<TcpStream, DialError> {
        let mut first = None;
        for address in resolver.resolve(&self.to_string()).await.unwrap_or_default() {
            match TcpStream::connect(address).await {
                Ok(stream) => return Ok(stream),
                Err(error) => first = first.or(Some(DialError::Connect { address, error })),
            }
        }
        Err(first.unwrap_or_else(|| DialError::Host(self.host.clone())))
    }
}

impl std::fmt::Display for Endpoint {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { host, port } = self;
        if host.contains(':') { write!(f, "[{host}]:{port}") } else { write!(f, "{host}:{port}") }
    }
}

/// `connection refused` instead of `Connection refused (os error 111)`.
fn kernel_text(error: &std::io::Error) -> String {
    let text = error.to_string();
    let text = text.split(" (os error").next().unwrap_or_default();
    let mut chars = text.chars();
    chars.next().map_or_else(String::new, |first| first.to_lowercase().chain(chars).collect())
}
