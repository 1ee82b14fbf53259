//! The resolv.conf of a pod, by the rules of upstream's kubelet, from the file of the host that k3s would choose.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;

use coracle_common::dns::resolv_conf::DEFAULT_FILE;
use coracle_common::pod::containers;
use coracle_runtime::DnsConfig;
use k8s_openapi::api::core::v1::Pod;

use crate::config::AgentConfig;

/// The servers behind systemd-resolved's stub.
const RESOLVED_FILE: &str = "/run/systemd/resolve/resolv.conf";
/// k3s's last resort, here only when the cluster DNS is not ours and may itself follow this file.
const PUBLIC_SERVER: &str = "8.8.8.8";
const MAX_SERVERS: usize = 3;
const MAX_SEARCHES: usize = 32;
const MAX_SEARCH_LINE: usize = 2048;
const MAX_DOMAIN: usize = 253;
/// Search domains that the cluster adds to those of the host.
const CLUSTER_SEARCHES: usize = 3;

/// A pod's configuration, and a message for each limit that it exceeded. The host's file is read each time: it may change.
pub fn of_pod(config: &AgentConfig, pod: &Pod) -> (DnsConfig, Vec<String>) {
    let host = of_host(config, containers::is_host_network(pod));
    compose(pod, &config.cluster_dns, &config.cluster_domain, host)
}

/// What is wrong with the host's file, for an event about the node.
pub fn check(config: &AgentConfig) -> Option<String> {
    let file = config.resolv_conf.display();
    if let Err(error) = std::fs::File::open(&config.resolv_conf) {
        return Some(format!("open {file}: {error}"));
    }
    let (searches, most) = (of_host(config, false).searches, MAX_SEARCHES - CLUSTER_SEARCHES);
    let excess = if searches.len() > most {
        format!("more than {most} domains")
    } else if searches.iter().any(|domain| domain.len() > MAX_DOMAIN) {
        format!("a domain of more than {MAX_DOMAIN} characters")
    } else if searches.join(" ").len() > MAX_SEARCH_LINE {
        format!("more than {MAX_SEARCH_LINE} characters")
    } else {
        return None;
    };
    Some(format!("The search line of {file} has {excess}"))
}

fn of_host(config: &AgentConfig, host_network: bool) -> DnsConfig {
    let read = |file: &Path| parse(&coracle_schema::text::read_lossy(file).unwrap_or_default());
    let own = read(&config.resolv_conf);
    if config.resolv_conf != Path::new(DEFAULT_FILE) {
        return own;
    }
    let relays = if config.dns { config.cluster_dns.as_slice() } else { &[] };
    choose(own, read(Path::new(RESOLVED_FILE)), relays, host_network)
}

/// The first file whose servers a pod can all reach; else the reachable servers of one; else `relays`, which pass queries on to
/// the servers on the host's loopback.
fn choose(own: DnsConfig, resolved: DnsConfig, relays: &[IpAddr], host_network: bool) -> DnsConfig {
    let reachable = |file: &DnsConfig| file.servers.iter().filter(|it| is_reachable(it)).cloned().collect::<Vec<_>>();
    let files = [&own, &resolved];
    if let Some(file) = files.into_iter().find(|file| !file.servers.is_empty() && reachable(file) == file.servers) {
        return file.clone();
    }
    if host_network {
        return own;
    }
    if let Some(file) = files.into_iter().find(|file| !reachable(file).is_empty()) {
        return DnsConfig { servers: reachable(file), ..file.clone() };
    }
    let servers = if relays.is_empty() { vec![PUBLIC_SERVER.to_owned()] } else { texts(relays) };
    DnsConfig { servers, ..own }
}

/// Link-local IPv4 addresses are routed: clouds have their resolvers there.
fn is_reachable(server: &str) -> bool {
    server.parse::<IpAddr>().is_ok_and(|ip| {
        let on_link = matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
        !(on_link || ip.is_loopback() || ip.is_unspecified() || ip.is_multicast())
    })
}

fn texts(ips: &[IpAddr]) -> Vec<String> {
    ips.iter().map(ToString::to_string).collect()
}

fn compose(pod: &Pod, cluster_dns: &[IpAddr], domain: &str, host: DnsConfig) -> (DnsConfig, Vec<String>) {
    let spec = containers::spec(pod);
    let policy = spec.dns_policy.as_deref().unwrap_or("ClusterFirst");
    let in_cluster =
        policy == "ClusterFirstWithHostNet" || (policy == "ClusterFirst" && !containers::is_host_network(pod));
    let mut config = match policy {
        "None" => DnsConfig::default(),
        _ if in_cluster && !cluster_dns.is_empty() => {
            let namespace = containers::namespace(pod);
            let mut searches = vec![format!("{namespace}.svc.{domain}"), format!("svc.{domain}"), domain.to_owned()];
            searches.extend(host.searches);
            DnsConfig { servers: texts(cluster_dns), searches, options: vec!["ndots:5".to_owned()] }
        }
        _ => host,
    };
    let mut warnings = Vec::new();
    if let Some(own) = &spec.dns_config {
        config.servers.extend(own.nameservers.iter().flatten().cloned());
        config.searches.extend(own.searches.iter().flatten().cloned());
        for option in own.options.iter().flatten() {
            let name = option.name.as_deref().unwrap_or_default();
            let value = option.value.as_deref().filter(|value| !value.is_empty());
            let option = value.map_or_else(|| name.to_owned(), |value| format!("{name}:{value}"));
            // The API accepts any text. A line break would add name servers that no admission policy has seen.
            if !option.contains(char::is_control) {
                set_option(&mut config.options, option);
            } else if warnings.is_empty() {
                warnings.push("Options in dnsConfig that contain control characters have been omitted".to_owned());
            }
        }
    }
    for list in [&mut config.servers, &mut config.searches] {
        let mut seen = BTreeSet::new();
        list.retain(|item| seen.insert(item.clone()));
    }
    warnings.extend(fit_limits(&mut config));
    (config, warnings)
}

/// The messages are upstream's: people search for them.
fn fit_limits(config: &mut DnsConfig) -> Vec<String> {
    let mut warnings = Vec::new();
    if config.servers.len() > MAX_SERVERS {
        config.servers.truncate(MAX_SERVERS);
        warnings.push(format!(
            "Nameserver limits were exceeded, some nameservers have been omitted, the applied nameserver line is: {}",
            config.servers.join(" ")
        ));
    }
    let wanted = config.searches.len();
    config.searches.truncate(MAX_SEARCHES);
    config.searches.retain(|domain| domain.len() <= MAX_DOMAIN);
    while config.searches.join(" ").len() > MAX_SEARCH_LINE {
        config.searches.pop();
    }
    if config.searches.len() < wanted {
        warnings.push(format!(
            "Search Line limits were exceeded, some search paths have been omitted, the applied search line is: {}",
            config.searches.join(" ")
        ));
    }
    warnings
}

/// An option replaces an earlier one of its name.
fn set_option(options: &mut Vec<String>, option: String) {
    options.retain(|other| other.split(':').next() != option.split(':').next());
    options.push(option);
}

/// Parses the host's file; what is not understood is skipped.
pub fn parse(text: &str) -> DnsConfig {
    let mut config = DnsConfig::default();
    for line in text.lines() {
        let mut words = line.split(['#', ';']).next().unwrap_or_default().split_whitespace();
        match words.next() {
            Some("nameserver") => config.servers.extend(words.next().map(ToOwned::to_owned)),
            // The last line counts. The root, which systemd-resolved writes, makes musl before 1.2.4 fail every search.
            Some("search") => {
                let domains = words.map(|word| word.trim_end_matches('.')).filter(|domain| !domain.is_empty());
                config.searches = domains.map(ToOwned::to_owned).collect();
            }
            Some("options") => words.for_each(|option| set_option(&mut config.options, option.to_owned())),
            _ => {}
        }
    }
    config
}

/// The text of the file.
pub fn format(config: &DnsConfig) -> String {
    let mut text = String::new();
    if !config.searches.is_empty() {
        text.push_str(&format!("search {}\n", config.searches.join(" ")));
    }
    for server in &config.servers {
        text.push_str(&format!("nameserver {server}\n"));
    }
    if !config.options.is_empty() {
        text.push_str(&format!("options {}\n", config.options.join(" ")));
    }
    text
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    const CLUSTER_DNS: [IpAddr; 1] = [IpAddr::V4(std::net::Ipv4Addr::new(10, 43, 0, 10))];
    const CLUSTER_SEARCH: &str = "search n.svc.cluster.local svc.cluster.local cluster.local";

    fn composed(mut spec: Value, host: &str) -> (DnsConfig, Vec<String>) {
        spec["containers"] = json!([]);
        let pod = serde_json::from_value(json!({"metadata": {"name": "p", "namespace": "n"}, "spec": spec})).unwrap();
        compose(&pod, &CLUSTER_DNS, "cluster.local", parse(host))
    }

    #[test]
    fn policy_and_dns_config_decide_the_file() {
        let host = "nameserver 192.0.2.1\nsearch . lan.test.\noptions ndots:1 edns0 # x\noptions ndots:2\n";
        let of_cluster = format!("{CLUSTER_SEARCH} lan.test\nnameserver 10.43.0.10\noptions ndots:5\n");
        let of_host = "search lan.test\nnameserver 192.0.2.1\noptions edns0 ndots:2\n";
        let options = json!([{"name": "ndots", "value": "3"}, {"name": "rotate", "value": ""}]);
        let own = json!({"nameservers": ["192.0.2.1"], "searches": ["."], "options": options});
        for (spec, expected) in [
            (json!({}), of_cluster.as_str()),
            (json!({"hostNetwork": true, "dnsPolicy": "ClusterFirstWithHostNet"}), &of_cluster),
            (json!({"hostNetwork": true}), of_host),
            (json!({"dnsPolicy": "Default"}), of_host),
            (
                json!({"dnsPolicy": "None", "dnsConfig": own}),
                "search .\nnameserver 192.0.2.1\noptions ndots:3 rotate\n",
            ),
            (
                json!({"dnsPolicy": "Default", "dnsConfig": own}),
                "search lan.test .\nnameserver 192.0.2.1\noptions edns0 ndots:3 rotate\n",
            ),
        ] {
            let (config, warnings) = composed(spec, host);
            assert_eq!((format(&config).as_str(), warnings.len()), (expected, 0));
        }
    }

    #[test]
    fn what_exceeds_a_limit_is_omitted_with_a_warning() {
        let search = |count, length: usize| (0..count).map(|n| format!(" {n:0length$}")).collect::<String>();
        for (domains, kept) in [(search(40, 2), 32), (search(2, 254), 3), (search(10, 250), 10)] {
            let (config, warnings) = composed(json!({}), &format!("search{domains}"));
            assert_eq!(config.searches.len(), kept);
            assert!(warnings[0].starts_with("Search Line limits were exceeded"), "{warnings:?}");
        }
        let servers: String = (1..5).map(|n| format!("nameserver 192.0.2.{n}\n")).collect();
        let (config, warnings) = composed(json!({"dnsPolicy": "Default"}), &servers);
        assert_eq!(config.servers.len(), 3);
        assert!(warnings[0].ends_with("nameserver line is: 192.0.2.1 192.0.2.2 192.0.2.3"), "{warnings:?}");
    }

    #[test]
    fn pods_get_only_servers_that_they_can_reach() {
        let (stub, lan) = ("nameserver 127.0.0.53", "nameserver 192.0.2.1");
        for (own, resolved, relays, host_network, expected) in [
            ("nameserver 192.0.2.9", lan, &CLUSTER_DNS[..], false, "192.0.2.9"),
            (stub, lan, &CLUSTER_DNS, false, "192.0.2.1"),
            (stub, lan, &CLUSTER_DNS, true, "192.0.2.1"),
            (stub, "nameserver fe80::1%2\nnameserver 192.0.2.1", &CLUSTER_DNS, false, "192.0.2.1"),
            (stub, "", &CLUSTER_DNS, false, "10.43.0.10"),
            (stub, "", &CLUSTER_DNS, true, "127.0.0.53"),
            ("", "", &[], false, PUBLIC_SERVER),
        ] {
            assert_eq!(
                choose(parse(own), parse(resolved), relays, host_network).servers,
                [expected],
                "{own}, {resolved}"
            );
        }
    }

    #[test]
    fn an_option_cannot_add_a_line() {
        let options =
            json!([{"name": "a\nnameserver 192.0.2.9"}, {"name": "b", "value": "1\rsearch x"}, {"name": "rotate"}]);
        let (config, warnings) = composed(json!({"dnsPolicy": "None", "dnsConfig": {"options": options}}), "");
        assert_eq!((format(&config).as_str(), warnings.len()), ("options rotate\n", 1));
    }
}
