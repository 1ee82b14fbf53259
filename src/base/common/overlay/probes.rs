//! What a node reports about the probes of its network.

use serde::{Deserialize, Serialize};

use crate::findings::{AnyCode, Code, Finding, Severity};

/// Where a probe goes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Target {
    /// Another pod, or a port, of the node.
    Pod,
    /// The Service `kubernetes`, which needs a running server.
    Service,
    /// The cluster DNS.
    Dns,
    /// Another node.
    Node {
        /// Its name.
        name: String,
        /// Its machine responds outside of the overlay. If not it may just be off.
        is_up: bool,
    },
}

/// A probe that failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// The code of its finding.
    pub code: AnyCode,
    /// Where it went.
    pub target: Target,
    /// What happened.
    pub what: String,
    /// The likely cause and what helps.
    pub remedy: String,
}

impl From<Failure> for Finding {
    fn from(Failure { code, what, remedy, .. }: Failure) -> Self {
        let severity = match code.known() {
            // The other port is open, so this one may be closed on purpose.
            Some(Code::FirewallBlocksIngressPort) => Severity::Advice,
            Some(Code::FirewallBlocksIngress | Code::OverlayMtu | Code::NetworkUnchecked) => Severity::Warning,
            _ => Severity::Critical,
        };
        Self { code, severity, ..Self::new(what, remedy) }.sanitized()
    }
}
