//! Whether two nodes have a direct path that can carry every write of a volume.

use std::net::IpAddr;

use coracle_apimachinery::{metered, migration};
use k8s_openapi::api::core::v1::Node;

use super::paths::{Obstacle, Path, PeerPath};

/// Why two nodes have no such path.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NoDirectPath {
    /// This node runs with `--metered`.
    #[error("node {0} is on a metered link")]
    Metered(String),
    /// This node has not been migrated yet.
    #[error("node {0} still runs k3s")]
    Pending(String),
    /// This node has not reported its addresses.
    #[error("node {0} has no address")]
    NoAddress(String),
    /// Their addresses rule it out, or the probes of one of them fail.
    #[error("{0}")]
    Obstructed(Obstacle),
    /// The relay is their only encryption.
    #[error("a server relays their traffic")]
    Relayed,
    /// They connect to the leader from these public addresses.
    #[error("the machines are behind different NATs ({0} and {1})")]
    DifferentNats(IpAddr, IpAddr),
}

/// Why `a` and `b` have no direct path, if a reason is known.
///
/// `nat_address` gets the name and the address of a node, and returns the public address of its NAT.
/// `reported` is the path from `a` to `b` in the response of `a` to [`crate::routes::NODE_PATHS`]. Without it, a pair that is
/// relayed because of a firewall or a missing module is not recognized, since no Node shows that.
pub fn obstacle(
    a: &Node,
    b: &Node,
    nat_address: impl Fn(&str, IpAddr) -> Option<IpAddr>,
    reported: Option<&PeerPath>,
) -> Option<NoDirectPath> {
    if let Some(obstacle) = [a, b].into_iter().find_map(own_obstacle) {
        return Some(obstacle);
    }
    let (ours, theirs) = (addresses(a), addresses(b));
    if ours.iter().any(|ip| theirs.contains(ip)) {
        return Some(NoDirectPath::Obstructed(Obstacle::SameAddress));
    }
    if !ours.iter().any(|ours| theirs.iter().any(|theirs| ours.is_ipv4() == theirs.is_ipv4())) {
        return Some(NoDirectPath::Obstructed(Obstacle::NoCommonFamily));
    }
    if let Some(PeerPath { path, address, obstacle, .. }) = reported {
        match path {
            // The machines of a cloud network each have a public address of their own, and still reach each other's private one.
            Path::Direct if address.is_some_and(|ip| theirs.contains(&ip)) => return None,
            Path::Direct | Path::Checking => {}
            Path::Relayed => return Some(obstacle.map_or(NoDirectPath::Relayed, NoDirectPath::Obstructed)),
            Path::RelayLost | Path::RelayOff | Path::Unreachable => {
                return Some(NoDirectPath::Obstructed(obstacle.unwrap_or(Obstacle::NoResponse)));
            }
        }
    }
    let nat_of = |node: &Node, ips: &[IpAddr]| ips.iter().find_map(|ip| nat_address(name(node), *ip));
    let (first, second) = nat_of(a, &ours).zip(nat_of(b, &theirs))?;
    (first != second).then_some(NoDirectPath::DifferentNats(first, second))
}

fn own_obstacle(node: &Node) -> Option<NoDirectPath> {
    let has = |key: &str| node.metadata.annotations.as_ref().is_some_and(|all| all.contains_key(key));
    let name = name(node).to_owned();
    if has(metered::ANNOTATION) {
        Some(NoDirectPath::Metered(name))
    } else if has(migration::PENDING) {
        Some(NoDirectPath::Pending(name))
    } else {
        addresses(node).is_empty().then_some(NoDirectPath::NoAddress(name))
    }
}

fn name(node: &Node) -> &str {
    node.metadata.name.as_deref().unwrap_or_default()
}

/// The ends of a node's tunnels. A cloud provider may give it only external addresses.
fn addresses(node: &Node) -> Vec<IpAddr> {
    let of_type = |kind: &str| -> Vec<IpAddr> {
        let all = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
        all.filter(|one| one.type_ == kind).filter_map(|one| one.address.parse().ok()).collect()
    };
    let internal = of_type("InternalIP");
    if internal.is_empty() { of_type("ExternalIP") } else { internal }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn node(name: &str, address: &str, annotation: &str) -> Node {
        let status = json!({"addresses": [{"type": "InternalIP", "address": address}]});
        let metadata = json!({"name": name, "annotations": {annotation: "true"}});
        serde_json::from_value(json!({"metadata": metadata, "status": status})).unwrap()
    }

    fn report(path: &str, address: &str) -> PeerPath {
        serde_json::from_value(json!({"path": path, "address": address})).unwrap()
    }

    #[test]
    fn the_nodes_alone_can_rule_a_path_out() {
        let a = node("a", "192.168.1.1", "other");
        for (address, annotation, expected) in [
            ("192.168.1.2", "other", None),
            ("192.168.1.2", metered::ANNOTATION, Some(NoDirectPath::Metered("b".into()))),
            ("192.168.1.2", migration::PENDING, Some(NoDirectPath::Pending("b".into()))),
            ("", "other", Some(NoDirectPath::NoAddress("b".into()))),
            ("192.168.1.1", "other", Some(NoDirectPath::Obstructed(Obstacle::SameAddress))),
            ("fd00::2", "other", Some(NoDirectPath::Obstructed(Obstacle::NoCommonFamily))),
        ] {
            let b = node("b", address, annotation);
            assert_eq!(obstacle(&a, &b, |_, _| None, None), expected);
            assert_eq!(obstacle(&b, &a, |_, _| None, None), expected);
        }
    }

    #[test]
    fn a_reported_path_counts_for_more_than_the_nats() {
        let (a, b) = (node("a", "192.168.1.1", "other"), node("b", "192.168.1.2", "other"));
        let [first, second] = [1, 2].map(|last| IpAddr::from([192, 0, 2, last]));
        let one_home = |_: &str, _: IpAddr| Some(first);
        let two_homes = |name: &str, _: IpAddr| Some(if name == "a" { first } else { second });
        let apart = Some(NoDirectPath::DifferentNats(first, second));
        assert_eq!(obstacle(&a, &b, one_home, None), None);
        assert_eq!(obstacle(&a, &b, one_home, Some(&report("relayed", "192.168.1.2"))), Some(NoDirectPath::Relayed));
        assert_eq!(obstacle(&a, &b, two_homes, None), apart);
        assert_eq!(obstacle(&a, &b, two_homes, Some(&report("direct", "192.0.2.2"))), apart);
        assert_eq!(obstacle(&a, &b, two_homes, Some(&report("direct", "192.168.1.2"))), None);
    }
}
