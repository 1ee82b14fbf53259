//! Lists the network policies to review, because k3s's packaged components lose their pods.
//!
//! Policies add to and override each other, and each plug-in reads them in its own way, so none is judged here.

use serde_json::Value;

use super::{describe, kind_of};
use crate::report::Report;

pub(super) fn check(object: &Value, report: &mut Report) {
    let is_policy = match kind_of(object) {
        ("networking.k8s.io" | "policy.networking.k8s.io" | "cilium.io", kind) => kind.ends_with("NetworkPolicy"),
        ("crd.projectcalico.org" | "projectcalico.org", kind) => {
            matches!(kind, "NetworkPolicy" | "GlobalNetworkPolicy")
        }
        _ => false,
    };
    if is_policy {
        let text = "the DNS, the ingress proxy, load balancers and metrics will run on the nodes instead of in pods; \
            a network policy that allows those pods may then cut them off, and one that denies or restricts them may leave them open";
        let remedy = "review these policies before you migrate; \
            `--check -o json` lists them all, and docs/migrate-check.md has the rules to add";
        report.differs("network-policy", describe(object), text, remedy);
    }
}
