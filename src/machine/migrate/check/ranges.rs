//! Compares this server's settings with the addresses in use. Its files may have been edited since k3s has started.

use std::net::IpAddr;

use coracle_apimachinery::defaults::NAMESPACE;
use coracle_apimachinery::json::{items, text};
use ipnet::IpNet;
use serde_json::Value;

use super::{Options, describe, kind_of, name_of};
use crate::report::{Report, Verdict};

pub(super) fn check(object: &Value, options: &Options, report: &mut Report) {
    let (Some(network), spec) = (&options.network, &object["spec"]) else { return };
    let outside = |field: &str, configured: &[IpNet]| {
        let mut used = items(&spec[field]).filter_map(|range| range.as_str()?.parse::<IpNet>().ok());
        used.find(|range| !configured.iter().any(|it| it.contains(range))).map(|range| range.to_string())
    };
    let (flag, used) = match (kind_of(object), name_of(object)) {
        (("", "Node"), _) if network.has_flannel => ("cluster-cidr", outside("podCIDRs", &network.cluster_cidrs)),
        (("networking.k8s.io", "ServiceCIDR"), (_, "kubernetes")) => {
            ("service-cidr", outside("cidrs", &network.service_cidrs))
        }
        (("", "Service"), (NAMESPACE, "kube-dns")) if !options.disabled.contains("coredns") => {
            let (used, parse) = (text(spec, "clusterIP"), |address: &str| address.trim().parse::<IpAddr>().ok());
            let differs =
                options.cluster_dns.as_ref().is_some_and(|all| all.split(',').all(|it| parse(it) != parse(used)));
            ("cluster-dns", differs.then(|| used.to_owned()))
        }
        _ => return,
    };
    if let Some(used) = used {
        let text = format!("it does not include {used} of the {}", describe(object));
        report.add_caused(flag, Verdict::Blocks, "setting", &flag, &text, &"restore the value with which k3s runs");
    }
}
