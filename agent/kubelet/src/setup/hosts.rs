//! `/etc/hosts` and the hostname of a pod.

use std::net::IpAddr;

use coracle_common::pod::containers;
use k8s_openapi::api::core::v1::{HostAlias, Pod};

/// Longest label of a hostname.
const MAX_LABEL: usize = 63;
/// Longest hostname the kernel takes.
const MAX_HOSTNAME: usize = 64;

/// A pod's names.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Hostname {
    /// What `hostname` prints.
    pub hostname: String,
    /// The pod's own name, the first label.
    pub short: String,
    /// `sub.ns.svc.cluster.local` when the pod has a subdomain.
    pub domain: String,
}

/// Names of a pod; those of the node with its network.
///
/// # Errors
/// The message for people when the full name must be the hostname and is too long.
pub fn hostname(pod: &Pod, cluster_domain: &str, node: &str) -> Result<Hostname, String> {
    let spec = containers::spec(pod);
    if let Some(name) = spec.hostname_override.as_deref().filter(|_| spec.host_network != Some(true)) {
        return Ok(Hostname { hostname: name.to_owned(), short: name.to_owned(), domain: String::new() });
    }
    if containers::is_host_network(pod) {
        return Ok(Hostname { hostname: node.to_owned(), short: node.to_owned(), domain: String::new() });
    }
    let wanted = spec.hostname.as_deref().filter(|name| !name.is_empty()).unwrap_or_else(|| containers::name(pod));
    let cut = &wanted[..wanted.len().min(MAX_LABEL)];
    let short = cut.trim_end_matches(['-', '.']).to_owned();
    let domain = match spec.subdomain.as_deref().filter(|name| !name.is_empty()) {
        Some(subdomain) => format!("{subdomain}.{}.svc.{cluster_domain}", containers::namespace(pod)),
        None => String::new(),
    };
    let mut hostname = short.clone();
    if spec.set_hostname_as_fqdn == Some(true) && !domain.is_empty() {
        hostname = format!("{short}.{domain}");
        if hostname.len() > MAX_HOSTNAME {
            return Err(format!(
                "failed to construct FQDN from pod hostname and cluster domain, FQDN {hostname} is too long ({MAX_HOSTNAME} characters is the max, {} characters requested)",
                hostname.len()
            ));
        }
    }
    Ok(Hostname { hostname, short, domain })
}

/// The managed hosts file of a pod with its own network.
pub fn pod_hosts(ips: &[IpAddr], names: &Hostname, aliases: &[HostAlias]) -> String {
    let mut hosts = String::from(
        "# Kubernetes-managed hosts file.\n127.0.0.1\tlocalhost\n::1\tlocalhost ip6-localhost ip6-loopback\nfe00::0\tip6-localnet\nfe00::0\tip6-mcastprefix\nfe00::1\tip6-allnodes\nfe00::2\tip6-allrouters\n",
    );
    for ip in ips {
        if names.domain.is_empty() {
            hosts.push_str(&format!("{ip}\t{}\n", names.short));
        } else {
            hosts.push_str(&format!("{ip}\t{}.{}\t{}\n", names.short, names.domain, names.short));
        }
    }
    hosts.push_str(&alias_lines(aliases));
    hosts
}

/// The hosts file of a pod with the node's network: the node's own and the pod's aliases.
pub fn node_hosts(own: &str, aliases: &[HostAlias]) -> String {
    format!("# Kubernetes-managed hosts file (host network).\n{own}{}", alias_lines(aliases))
}

fn alias_lines(aliases: &[HostAlias]) -> String {
    if aliases.is_empty() {
        return String::new();
    }
    let mut lines = String::from("\n# Entries added by HostAliases.\n");
    for alias in aliases {
        lines.push_str(&format!("{}\t{}\n", alias.ip, alias.hostnames.as_deref().unwrap_or_default().join("\t")));
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod(spec: serde_json::Value) -> Pod {
        serde_json::from_value(serde_json::json!({"metadata": {"name": "web-0", "namespace": "n"}, "spec": spec}))
            .unwrap()
    }

    #[test]
    fn names_follow_hostname_and_subdomain() {
        let spec = serde_json::json!({"containers": [], "subdomain": "sub", "setHostnameAsFQDN": true});
        let names = hostname(&pod(spec), "cluster.local", "node").unwrap();
        assert_eq!(names.hostname, "web-0.sub.n.svc.cluster.local");
        let hosts = pod_hosts(&[IpAddr::from([10, 42, 0, 2])], &names, &[]);
        assert!(hosts.ends_with("10.42.0.2\tweb-0.sub.n.svc.cluster.local\tweb-0\n"));
        let long = serde_json::json!({"containers": [], "subdomain": "s".repeat(60), "setHostnameAsFQDN": true});
        assert!(hostname(&pod(long), "cluster.local", "node").is_err());
    }
}
