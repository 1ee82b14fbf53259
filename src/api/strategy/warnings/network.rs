//! Warnings about Services, endpoints, Ingresses and NetworkPolicies, and about addresses that programs read differently.

use std::net::IpAddr;

use serde_json::Value;

use super::Warnings;
use crate::address::{parse_ip, parse_range};
use crate::field::Field;
use crate::network::CLASS_ANNOTATION;
use crate::service::{TOPOLOGY_HINTS, TOPOLOGY_MODE, is_headless};

const CANONICAL: &str = "should be in RFC 5952 canonical format";

/// The addresses at a path, see [`Field::each`].
pub(super) fn addresses(of: &Field, path: &str, out: &mut Warnings) {
    of.each(path, &mut |field| {
        let text = field.text();
        match parse_ip(text).map(|ip| ip.to_canonical()) {
            Some(ip @ IpAddr::V4(_)) if text.parse() != Ok(ip) => {
                out.at(field, &format_args!("non-standard IP address {text:?} is invalid: use \"{ip}\""));
            }
            Some(IpAddr::V6(ip)) if ip.to_string() != text => {
                out.at(field, &format_args!("IPv6 address {text:?} {CANONICAL} (\"{ip}\")"));
            }
            _ => {}
        }
    });
}

/// The ranges at a path.
pub(super) fn ranges(of: &Field, path: &str, out: &mut Warnings) {
    of.each(path, &mut |field| {
        let text = field.text();
        let Some(range) = parse_range(text) else { return };
        let (network, is_canonical) = (range.trunc(), range.to_string() == text);
        if range != network {
            let choice = format!("should be \"{network}\" or \"{}/{}\"?", range.addr(), range.max_prefix_len());
            out.at(field, &format_args!("CIDR value {text:?} is ambiguous in this context ({choice})"));
        }
        if !is_canonical && range.addr().is_ipv4() {
            out.at(field, &format_args!("non-standard CIDR value {text:?} is invalid: use \"{network}\""));
        } else if !is_canonical && range == network {
            out.at(field, &format_args!("IPv6 CIDR value {text:?} {CANONICAL} (\"{range}\")"));
        }
    });
}

/// Services.
pub fn service(new: &Field, _: Option<&Value>, out: &mut Warnings) {
    let spec = new.get("spec");
    let has = |key: &str| !spec.get(key).is_empty();
    if new.get("metadata.annotations").key(TOPOLOGY_HINTS).is_set() {
        out.add(&format_args!("annotation {TOPOLOGY_HINTS} is deprecated, please use {TOPOLOGY_MODE} instead"));
    }
    addresses(&spec, "clusterIPs[]", out);
    if is_headless(spec.value) {
        let affinity = (spec.get("sessionAffinity").text() != "None").then_some("SessionAffinity");
        for key in ["loadBalancerIP", "externalIPs"].into_iter().filter(|key| has(key)).chain(affinity) {
            out.add(&format_args!("spec.{key} is ignored for headless services"));
        }
    }
    addresses(&spec, "externalIPs[]", out);
    let is_name = spec.get("type").text() == "ExternalName";
    if has("externalIPs") && !is_headless(spec.value) && !is_name {
        out.add(&"spec.externalIPs is deprecated and may no longer be implemented in some clusters");
    }
    addresses(&spec, "loadBalancerIP", out);
    ranges(&spec, "loadBalancerSourceRanges[]", out);
    let (ignored, is) = if is_name { ("externalIPs", "is") } else { ("externalName", "is not") };
    if has(ignored) {
        out.add(&format_args!("spec.{ignored} is ignored when spec.type {is} \"ExternalName\""));
    }
    if spec.get("trafficDistribution").text() == "PreferClose" {
        out.add(&"spec.trafficDistribution: \"PreferClose\" is deprecated; use \"PreferSameZone\"");
    }
}

/// Endpoints.
pub fn endpoints(new: &Field, _: Option<&Value>, out: &mut Warnings) {
    for subset in new.get("subsets").items() {
        addresses(&subset, "addresses[].ip", out);
        addresses(&subset, "notReadyAddresses[].ip", out);
    }
}

/// EndpointSlices.
pub fn endpoint_slice(new: &Field, old: Option<&Value>, out: &mut Warnings) {
    if old.is_none() && new.get("addressType").text() == "FQDN" {
        out.add(&"spec.addressType: FQDN endpoints are deprecated");
    }
}

/// Ingresses.
pub fn ingress(new: &Field, old: Option<&Value>, out: &mut Warnings) {
    let is_annotated = new.get("metadata.annotations").key(CLASS_ANNOTATION).is_set();
    if old.is_none() && is_annotated && !new.get("spec.ingressClassName").is_set() {
        out.add(&format_args!(
            "annotation {CLASS_ANNOTATION:?} is deprecated, please use 'spec.ingressClassName' instead"
        ));
    }
}

/// NetworkPolicies.
pub fn policy(new: &Field, _: Option<&Value>, out: &mut Warnings) {
    for path in ["spec.ingress[].from[].ipBlock", "spec.egress[].to[].ipBlock"] {
        new.each(path, &mut |block| {
            ranges(block, "cidr", out);
            ranges(block, "except[]", out);
        });
    }
}

/// The status of a pod.
pub fn pod_status(status: &Field, out: &mut Warnings) {
    addresses(status, "podIPs[].ip", out);
    addresses(status, "hostIPs[].ip", out);
}

/// The status of a Service or an Ingress.
pub fn load_balancer(status: &Field, out: &mut Warnings) {
    for ingress in status.get("loadBalancer.ingress").items() {
        addresses(&ingress.with(&ingress.value["ip"]), "", out);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn external_addresses_are_deprecated_where_they_have_an_effect() {
        let is_deprecated = |kind: &str, cluster_ip: &str| {
            let new = json!({"spec": {"type": kind, "clusterIP": cluster_ip, "externalIPs": ["192.0.2.1"]}});
            let mut out = Warnings::default();
            service(&Field::new(&new, ""), None, &mut out);
            out.texts.iter().any(|text| text.starts_with("spec.externalIPs is deprecated"))
        };
        assert!(is_deprecated("ClusterIP", "10.43.0.5"));
        assert!(!is_deprecated("ClusterIP", "None") && !is_deprecated("ExternalName", ""));
    }
}
