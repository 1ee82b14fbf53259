//! Addresses of `--loadbalancer-pool`. What a Service has is recorded in its status and nowhere else.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use coracle_apimachinery::load_balancer::AddressPool;
use k8s_openapi::api::core::v1::Service;

use super::{OVERLAY_PORT, ingress};

/// Annotations of MetalLB by which a Service asks for certain addresses, as `spec.loadBalancerIP` does for one.
const REQUESTS: [&str; 2] = ["metallb.io/loadBalancerIPs", "metallb.universe.tf/loadBalancerIPs"];

/// What matters of a Service.
#[derive(Debug)]
pub(super) struct Request {
    name: String,
    /// `spec.ipFamilies` has IPv4, has IPv6.
    families: [bool; 2],
    /// `PreferDualStack`: an address of one family will do.
    one_will_do: bool,
    /// Addresses that it asks for, or what is wrong with the request.
    asked: Result<Vec<IpAddr>, String>,
    /// Addresses that it has.
    has: Vec<IpAddr>,
    takes_overlay_port: bool,
}

/// Who has which address.
type Owners<'a> = BTreeMap<IpAddr, &'a str>;

impl Request {
    pub(super) fn of(name: String, service: &Service) -> Self {
        let spec = service.spec.clone().unwrap_or_default();
        let has = |family: &str| spec.ip_families.iter().flatten().any(|own| own == family);
        let mut ports = spec.ports.iter().flatten();
        let annotations = service.metadata.annotations.iter().flatten();
        let annotations = annotations.filter(|(key, _)| REQUESTS.contains(&key.as_str())).map(|(_, value)| value);
        let texts = annotations.chain(spec.load_balancer_ip.iter()).flat_map(|text| text.split(','));
        let texts = texts.map(str::trim).filter(|text| !text.is_empty());
        let families = [has("IPv4"), has("IPv6")];
        Self {
            name,
            families,
            one_will_do: spec.ip_family_policy.as_deref() == Some("PreferDualStack"),
            asked: asked(texts, families),
            has: ingress(service),
            takes_overlay_port: ports
                .any(|port| (port.protocol.as_deref(), port.port) == (Some(OVERLAY_PORT.0), OVERLAY_PORT.1)),
        }
    }

    fn wants(&self, ipv6: bool) -> bool {
        self.families[usize::from(ipv6)]
    }

    /// The address of a family that it asks for.
    fn asked_for(&self, ipv6: bool) -> Option<IpAddr> {
        self.asked.iter().flatten().copied().find(|ip| ip.is_ipv6() == ipv6)
    }

    /// The address of a family that it may go on with.
    fn kept(&self, ipv6: bool, is_usable: impl Fn(IpAddr) -> bool) -> Option<IpAddr> {
        let asked = self.asked_for(ipv6);
        let own = self.has.iter().copied().find(|ip| ip.is_ipv6() == ipv6)?;
        (self.wants(ipv6) && asked.is_none_or(|asked| asked == own) && is_usable(own)).then_some(own)
    }
}

/// At most one address of each family that the Service has.
fn asked<'a>(texts: impl Iterator<Item = &'a str>, families: [bool; 2]) -> Result<Vec<IpAddr>, String> {
    let mut found: Vec<IpAddr> = Vec::new();
    for text in texts {
        let ip: IpAddr = text.parse().map_err(|_| format!("it requests {text:?}, which is not an IP address"))?;
        if found.contains(&ip) {
            continue;
        }
        if !families[usize::from(ip.is_ipv6())] {
            return Err(format!("it requests {ip}, but its ipFamilies do not include that family"));
        }
        if let Some(other) = found.iter().find(|other| other.is_ipv6() == ip.is_ipv6()) {
            return Err(format!("it requests both {other} and {ip}: a Service gets one address of each family"));
        }
        found.push(ip);
    }
    Ok(found)
}

/// The addresses of each Service, or why it has none. Services come oldest first. Addresses of `nodes` are never given away.
pub(super) fn assign(
    pool: &AddressPool,
    nodes: &BTreeSet<IpAddr>,
    services: &[Request],
) -> Vec<Result<Vec<IpAddr>, String>> {
    let mut owners = Owners::new();
    let is_usable = |ip: IpAddr| pool.contains(ip) && !nodes.contains(&ip);
    // What somebody has is given to nobody else, however old.
    for service in services.iter().filter(|service| service.asked.is_ok() && !service.takes_overlay_port) {
        for ip in [false, true].into_iter().filter_map(|ipv6| service.kept(ipv6, is_usable)) {
            owners.entry(ip).or_insert(&service.name);
        }
    }
    services.iter().map(|service| place(pool, nodes, service, &mut owners)).collect()
}

fn place<'a>(
    pool: &AddressPool,
    nodes: &BTreeSet<IpAddr>,
    service: &'a Request,
    owners: &mut Owners<'a>,
) -> Result<Vec<IpAddr>, String> {
    service.asked.clone()?;
    if service.takes_overlay_port {
        return Err(format!(
            "port {1}/{0} is used for traffic between nodes: choose another port",
            OVERLAY_PORT.0, OVERLAY_PORT.1
        ));
    }
    let (mut found, mut exhausted) = (Vec::new(), None);
    for ipv6 in [false, true].into_iter().filter(|ipv6| service.wants(*ipv6)) {
        let own = service.kept(ipv6, |ip| owners.get(&ip).is_some_and(|owner| *owner == service.name));
        let ip = match (own, service.asked_for(ipv6)) {
            (Some(own), _) => Some(own),
            (None, Some(asked)) => Some(available(asked, pool, nodes, owners)?),
            (None, None) => pool.free(ipv6, |ip| owners.contains_key(&ip) || nodes.contains(&ip)),
        };
        match ip {
            Some(ip) => found.push(ip),
            None => exhausted = Some(if ipv6 { "IPv6" } else { "IPv4" }),
        }
    }
    match exhausted {
        Some(family) if found.is_empty() || !service.one_will_do => {
            Err(format!("no {family} address is free in --loadbalancer-pool {pool}"))
        }
        _ => {
            owners.extend(found.iter().map(|ip| (*ip, service.name.as_str())));
            Ok(found)
        }
    }
}

/// An address that was asked for.
fn available(ip: IpAddr, pool: &AddressPool, nodes: &BTreeSet<IpAddr>, owners: &Owners<'_>) -> Result<IpAddr, String> {
    if !pool.contains(ip) {
        return Err(format!("it requests {ip}, which is not in --loadbalancer-pool {pool}"));
    }
    if nodes.contains(&ip) {
        return Err(format!("it requests {ip}, which is the address of a node"));
    }
    match owners.get(&ip) {
        Some(owner) => Err(format!("it requests {ip}, which is assigned to Service {owner}")),
        None => Ok(ip),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn request(name: &str, spec: Value, has: &[&str]) -> Request {
        let ingress: Vec<_> = has.iter().map(|ip| json!({"ip": ip})).collect();
        let mut service = json!({"spec": {"ipFamilies": ["IPv4"]}, "status": {"loadBalancer": {"ingress": ingress}}});
        service["spec"].as_object_mut().unwrap().extend(spec.as_object().unwrap().clone());
        Request::of(name.to_owned(), &serde_json::from_value(service).unwrap())
    }

    fn assigned(pool: &str, services: &[Request]) -> Vec<String> {
        let nodes = BTreeSet::from(["192.0.2.1".parse().unwrap()]);
        let text = |result: Result<Vec<IpAddr>, String>| match result {
            Ok(addresses) => addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(" "),
            Err(reason) => reason,
        };
        assign(&pool.parse().unwrap(), &nodes, services).into_iter().map(text).collect()
    }

    #[test]
    fn each_service_has_an_address_of_its_own_and_keeps_it() {
        let services = [
            request("n/a", json!({}), &[]),
            request("n/b", json!({}), &["192.0.2.1"]),
            request("n/c", json!({}), &["192.0.2.2"]),
        ];
        let pool = "192.0.2.1-192.0.2.3";
        // The first address is a node's, the second one taken already.
        assert_eq!(
            assigned(pool, &services),
            ["192.0.2.3", "no IPv4 address is free in --loadbalancer-pool 192.0.2.1-192.0.2.3", "192.0.2.2"]
        );
        assert_eq!(assigned("192.0.2.8/29", &services), ["192.0.2.9", "192.0.2.10", "192.0.2.11"], "another pool");
    }

    #[test]
    fn an_address_that_is_asked_for_is_given_or_the_reason() {
        let ask = |ip: &str| json!({"loadBalancerIP": ip});
        let services = [
            request("n/a", json!({}), &["192.0.2.5"]),
            request("n/b", ask("192.0.2.5"), &[]),
            request("n/c", ask("192.0.2.7"), &["192.0.2.6"]),
            request("n/d", ask("198.51.100.1"), &[]),
            request("n/e", ask("2001:db8::1"), &[]),
            request("n/f", ask("x"), &[]),
            request("n/g", json!({}), &[]),
        ];
        let found = assigned("192.0.2.5-192.0.2.9", &services);
        assert_eq!([&found[0], &found[2], &found[6]], ["192.0.2.5", "192.0.2.7", "192.0.2.6"]);
        for (index, part) in [
            (1, "which is assigned to Service n/a"),
            (3, "is not in --loadbalancer-pool"),
            (4, "ipFamilies"),
            (5, "not an IP address"),
        ] {
            assert!(found[index].contains(part), "{}", found[index]);
        }
    }

    #[test]
    fn both_families_by_the_policy_of_the_service() {
        let dual = |policy: &str| json!({"ipFamilies": ["IPv6", "IPv4"], "ipFamilyPolicy": policy});
        let both = [request("n/a", dual("RequireDualStack"), &[])];
        assert_eq!(assigned("192.0.2.5,2001:db8::5", &both), ["192.0.2.5 2001:db8::5"]);
        assert_eq!(assigned("192.0.2.5", &both), ["no IPv6 address is free in --loadbalancer-pool 192.0.2.5"]);
        assert_eq!(assigned("192.0.2.5", &[request("n/a", dual("PreferDualStack"), &[])]), ["192.0.2.5"]);
    }

    #[test]
    fn metallbs_annotation_asks_for_one_address_of_each_family() {
        let service = |value: &str| {
            let service = json!({"metadata": {"annotations": {"metallb.io/loadBalancerIPs": value}},
                "spec": {"ipFamilies": ["IPv4", "IPv6"], "ipFamilyPolicy": "PreferDualStack"}});
            Request::of("n/a".to_owned(), &serde_json::from_value(service).unwrap())
        };
        let pool = "192.0.2.5-192.0.2.9,2001:db8::5-2001:db8::9";
        assert_eq!(assigned(pool, &[service("192.0.2.7, 2001:db8::8")]), ["192.0.2.7 2001:db8::8"]);
        assert!(assigned(pool, &[service("192.0.2.7,192.0.2.8")])[0].contains("one address of each family"));
    }
}
