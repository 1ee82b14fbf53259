//! Another controller, such as MetalLB or kube-vip, that also writes the addresses of a Service. k3s writes only when its own
//! addresses change, so the other one prevails there.

use std::net::IpAddr;
use std::time::Duration;

use k8s_openapi::api::core::v1::Service;
use tokio::time::Instant;

/// How long a status stays empty after another controller has cleared it, as MetalLB does while it has no pool.
pub(super) const REWRITE_DELAY: Duration = Duration::from_secs(30);

/// What this term has last put into a status, or found there as wanted.
pub(super) struct Written {
    pub addresses: Vec<IpAddr>,
    pub at: Instant,
}

impl Written {
    /// Whether a status with the `present` addresses is left as it is.
    pub fn yields(&self, present: &[IpAddr], wanted: &[IpAddr]) -> bool {
        self.addresses == wanted && (!present.is_empty() || self.at.elapsed() < REWRITE_DELAY)
    }
}

/// Whether MetalLB has assigned the addresses. One write of ours could change them for good. The author of a Service can copy the
/// annotation, so it must not preserve a port of a node.
pub(super) fn is_metallbs(service: &Service, is_of_node: &dyn Fn(&IpAddr) -> bool) -> bool {
    let (mut annotations, addresses) = (service.metadata.annotations.iter().flatten(), super::ingress(service));
    annotations.any(|(key, _)| key.starts_with("metallb.") && key.ends_with("/ip-allocated-from-pool"))
        && !addresses.is_empty()
        && !addresses.iter().any(is_of_node)
}
