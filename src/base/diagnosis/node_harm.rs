//! What the finding of a node means for an application that runs there and is not known to suffer from it.

use coracle_common::findings::{Code, Finding};

/// How an application depends on what is wrong with its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NodeHarm {
    /// No pod works there.
    Pods,
    /// Coracle's ingress proxy does not serve its routes there.
    Routes,
    /// It harms some pods, and the rules cannot tell which.
    Possible,
    /// It concerns only the machine, or objects that have findings of their own.
    Unrelated,
}

impl NodeHarm {
    pub(crate) fn of(finding: &Finding) -> NodeHarm {
        match finding.code.known() {
            _ if finding.blocking => Self::Pods,
            Some(Code::NodeUnreachable | Code::NodeNotReady) => Self::Pods,
            Some(Code::IngressPortUnavailable | Code::IngressProxyFailed | Code::IngressFeedFailed) => Self::Routes,
            Some(
                Code::NodePressure
                | Code::DiskFull
                | Code::NodeIp
                | Code::RegistriesInvalid
                | Code::ImageImportFailed
                | Code::DevicePlugins
                | Code::PeerUnreachable
                | Code::NetworkOverlap
                | Code::SecondInstance
                | Code::NetworkManagerConflict
                | Code::NetworkRepairFailed
                | Code::FirewallUpdateFailed
                | Code::FirewalldUpdateFailed
                | Code::OverlayUpdateFailed
                | Code::WireguardKeyRefused
                | Code::ServicesWithheld
                | Code::HostPortsWithheld
                | Code::NetworkPolicyBudget
                | Code::ResolvConfMissing
                | Code::CniNotReady
                | Code::CniBridgeUnfiltered,
            ) => Self::Possible,
            _ => Self::Unrelated,
        }
    }
}
