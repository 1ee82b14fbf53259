//! What the leader publishes about each object.

use serde_json::Value;

use crate::message::Message;
use crate::table::{Name, Origin};

/// Problems kept for one object. Each becomes an event.
pub(crate) const PROBLEMS_MAX: usize = 16;
/// Characters of a message, which may quote the user's values.
const MESSAGE_MAX: usize = 600;

/// The outcome for one object.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Report {
    pub problems: Vec<Problem>,
    /// The wanted status of a Gateway API object.
    pub status: Option<Value>,
    /// A port of an Ingress that is served on neither 80 nor 443.
    pub port: Option<u16>,
}

/// A part of an object that does not work as written.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Problem {
    /// The reason of the event, such as `RouteClosed`.
    pub reason: &'static str,
    pub message: String,
    /// The object at fault, if it is not the one with the report. It need not exist.
    pub cause: Option<Box<Origin>>,
}

impl Report {
    /// Records a problem, unless it is known already or the report is full.
    pub(crate) fn add(&mut self, reason: &'static str, message: impl Into<Message>) {
        let Message { text: mut message, cause } = message.into();
        if let Some((end, _)) = message.char_indices().nth(MESSAGE_MAX) {
            message.truncate(end);
            message.push_str("...");
        }
        let problem = Problem { reason, message, cause };
        if self.problems.len() < PROBLEMS_MAX && !self.problems.contains(&problem) {
            self.problems.push(problem);
        }
    }
}

/// A TLS entry of an Ingress or a listener's certificate, whether or not its Secret exists.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WantedCertificate {
    pub secret: Name,
    /// Only names that the owner's namespace may use. A wildcard is `*.example.com`.
    pub hosts: Vec<String>,
    pub owner: Origin,
    /// Whether the owner's annotations request the certificate from cert-manager.
    pub cert_manager: bool,
    /// Traefik's resolver, for a Secret in `kube-system` that routes share.
    pub resolver: Option<String>,
    /// Whether another certificate covers the hosts meanwhile.
    pub has_substitute: bool,
}

impl WantedCertificate {
    pub fn new(secret: Name, hosts: Vec<String>, owner: Origin) -> Self {
        Self { secret, hosts, owner, cert_manager: false, resolver: None, has_substitute: false }
    }
}

/// Whether cert-manager issues the certificates of this Ingress or Gateway.
pub(crate) fn uses_cert_manager(object: &Value) -> bool {
    let annotation = |key| crate::objects::annotation(object, key);
    annotation("cert-manager.io/issuer").is_some()
        || annotation("cert-manager.io/cluster-issuer").is_some()
        || annotation("kubernetes.io/tls-acme") == Some("true")
}
