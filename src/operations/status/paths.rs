//! The part of `coracle status` about the paths between nodes. A sample of nodes measures the path to every other node.
//!
//! The reports grow with the cluster and may cross metered links, so alerts do not request them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use coracle_apimachinery::address::is_private;
use coracle_apimachinery::defaults::{NAMESPACE, POD_ENCRYPTION, WiderDefault};
use coracle_apimachinery::ordering::{Gather, Order};
use coracle_common::endpoint::{CallError, Endpoint};
use coracle_common::findings::{Code, Finding, Severity};
use coracle_common::overlay::paths::{Encryption, Obstacle, Path, PeerPath};
use coracle_common::overlay::scope::{Scope, UnknownScope, is_local};
use coracle_common::overlay::{OverlayBackend, VXLAN_PORT, WIREGUARD_PORT};
use coracle_common::routes;
use coracle_diagnosis::status::{PathKind, PathView, PathsView};
use rand::seq::SliceRandom;
use serde_json::Value;

use crate::Server;
use crate::network::{self, NODES_MAX, Node};

const PATHS: Endpoint<(), Report> = Endpoint::new(routes::NODE_PATHS).within(Duration::from_secs(5)).limit(2 << 20);
/// Responses are untrusted, so a server's address in one has at most this many bytes.
const SERVER_LENGTH_MAX: usize = 260;
const ROWS_MAX: usize = 1000;
const WITHOUT_WIREGUARD: &str = "the pair needs encryption, and a node lacks WireGuard";

/// The paths of one node, by the name of the peer.
type Report = BTreeMap<String, PeerPath>;

/// The paths, and what is wrong with them.
#[derive(Default)]
pub struct Paths {
    pub view: PathsView,
    pub findings: Vec<Finding>,
}

/// One direction between two nodes.
struct Pair<'a> {
    from: &'a Node,
    to: &'a str,
    state: &'a PeerPath,
}

/// Checks the setting of encryption, and the paths.
pub async fn check(server: &Server, backend: OverlayBackend) -> Paths {
    let namespace = server.objects().get::<Value>("", "namespaces", "", NAMESPACE).ok().flatten();
    let scope = Scope::of(&namespace.unwrap_or_default());
    let mut paths = measure(server, backend, scope.clone().unwrap_or_default()).await;
    paths.findings.extend(unusable_setting(scope, backend));
    paths
}

/// Requests the reports. A node that is not Ready is a problem of its own, and is left out.
async fn measure(server: &Server, backend: OverlayBackend, scope: Scope) -> Paths {
    let objects = server.objects();
    let mut nodes = coracle_tasks::spawn_blocking(move || network::read_nodes(&objects)).await.unwrap_or_default();
    nodes.retain(|node| node.is_ready);
    if nodes.len() < 2 || backend.port().is_none() {
        return Paths::default();
    }
    nodes.shuffle(&mut rand::rng());
    nodes.order_by_key(|node| node.name != server.name);
    let connected: Vec<&Node> = nodes.iter().filter(|node| server.links.get(&node.name).is_some()).collect();
    let requests = Vec::from_iter(connected.iter().take(NODES_MAX).map(|node| PATHS.send(server.links.to(&node.name))));
    let responses = futures::future::join_all(requests).await;
    let ready: BTreeSet<&str> = nodes.iter().map(|node| node.name.as_str()).gather();
    let mut live: BTreeSet<&str> = connected.iter().map(|node| node.name.as_str()).gather();
    let mut reports = Vec::new();
    for (node, response) in connected.iter().copied().zip(responses) {
        match response {
            Ok(report) => reports.push((node, report)),
            Err(CallError::Timeout(_)) => _ = live.remove(node.name.as_str()),
            // The node is alive, and only leaves the sample.
            Err(_) => {}
        }
    }
    reports.order_by(|(a, _), (b, _)| a.name.cmp(&b.name));
    for (from, report) in &mut reports {
        report.values_mut().for_each(|state| complete(state, from.address, backend, scope));
    }
    evaluate(&reports, &ready, &live)
}

/// Adds what a node of an earlier release does not report.
fn complete(state: &mut PeerPath, source: Option<IpAddr>, backend: OverlayBackend, scope: Scope) {
    if state.encryption.is_some() {
        return;
    }
    state.needs_encryption = source.zip(state.address).is_some_and(|(source, address)| scope.covers(source, address));
    state.encryption = Some(match backend {
        OverlayBackend::WireguardNative => Encryption::Wireguard,
        _ if state.path.uses_relay() => Encryption::Tls,
        _ => Encryption::None,
    });
}

fn unusable_setting(scope: Result<Scope, UnknownScope>, backend: OverlayBackend) -> Option<Finding> {
    let why = match (scope, backend) {
        (Err(error), _) => error.to_string(),
        (Ok(Scope::All), OverlayBackend::HostGw | OverlayBackend::None) => {
            format!("--flannel-backend {backend} cannot encrypt")
        }
        (Ok(Scope::None), OverlayBackend::WireguardNative) => format!("--flannel-backend {backend} always encrypts"),
        _ => return None,
    };
    let what = format!("the annotation {POD_ENCRYPTION} of the Namespace {NAMESPACE} has no effect: {why}");
    let finding = Finding::coded(Code::OverlayUnencrypted, what, "correct the annotation, or remove it");
    Some(finding.with_command(format!("kubectl annotate namespace {NAMESPACE} {POD_ENCRYPTION}-")))
}

/// Adds the findings of the probes. `relay-off` stands for all pairs without a path, which the probes report in each direction.
pub fn merge(mut findings: Vec<Finding>, mut probed: Vec<Finding>) -> Vec<Finding> {
    if findings.iter().any(|one| one.code == Code::RelayOff) {
        probed.retain(|one| one.code != Code::OverlayUnreachable);
    }
    findings.extend(probed);
    findings
}

/// A dead node stays `ready` for a while, so only those that are known to be `live` cause findings.
fn evaluate(reports: &[(&Node, Report)], ready: &BTreeSet<&str>, live: &BTreeSet<&str>) -> Paths {
    let mut pairs = Vec::new();
    for (from, report) in reports {
        let peers = report.iter().filter(|(to, _)| ready.contains(to.as_str()));
        pairs.extend(peers.map(|(to, state)| Pair { from, to, state }));
    }
    let mut rows = rows(&pairs);
    let omitted = rows.len().saturating_sub(ROWS_MAX);
    rows.truncate(ROWS_MAX);
    pairs.retain(|pair| live.contains(pair.to));
    let findings = relay_off(&pairs).into_iter().chain(unencrypted(&pairs)).collect();
    Paths { view: PathsView { rows, omitted }, findings }
}

/// The nodes that reach a node in the same way share a row. The worst paths come first.
fn rows(pairs: &[Pair]) -> Vec<PathView> {
    let mut rows = BTreeMap::new();
    for Pair { from, to, state } in pairs {
        let (path, reason) = describe(state, from.address);
        let server = state.server.clone().filter(|server| server.len() <= SERVER_LENGTH_MAX);
        let row =
            rows.entry((path, *to, state.encryption, reason.clone(), server.clone())).or_insert_with(|| PathView {
                node: (*to).to_owned(),
                from: Vec::new(),
                path,
                encryption: state.encryption,
                server,
                round_trip_microseconds: None,
                reason,
            });
        row.from.push(from.name.clone());
        row.round_trip_microseconds = row.round_trip_microseconds.max(state.round_trip_micros);
    }
    let mut rows: Vec<PathView> = rows.into_values().collect();
    rows.order_by_key(|row| row.path == PathKind::Direct);
    rows
}

/// The kind of a path, and why it is not direct.
fn describe(state: &PeerPath, source: Option<IpAddr>) -> (PathKind, Option<String>) {
    let (kind, of_relay) = match state.path {
        Path::Direct => return (PathKind::Direct, None),
        Path::Checking => (PathKind::Unknown, None),
        Path::Relayed if state.obstacle.is_none() => (PathKind::Relayed, Some(WITHOUT_WIREGUARD)),
        Path::Relayed => (PathKind::Relayed, None),
        Path::RelayOff => (PathKind::None, Some("the relay is off")),
        Path::RelayLost | Path::Unreachable => (PathKind::None, Some("it does not respond through the relay")),
    };
    let has_nat = source.zip(state.address).is_some_and(|(source, address)| crosses_nat(source, address));
    let obstacle = state.obstacle.map(|obstacle| match obstacle {
        Obstacle::NoResponse | Obstacle::OneWay if has_nat => format!("{obstacle}, probably because of NAT"),
        _ => obstacle.to_string(),
    });
    let reasons = obstacle.into_iter().chain(of_relay.map(str::to_owned));
    (kind, reasons.reduce(|first, second| format!("{first}; {second}")))
}

/// A private and a public IPv4 address usually have NAT between them. Two private ones may share a network.
fn crosses_nat(a: IpAddr, b: IpAddr) -> bool {
    let leaves = |inner: IpAddr, outer: IpAddr| is_private(inner) && !is_local(outer);
    a.is_ipv4() && b.is_ipv4() && (leaves(a, b) || leaves(b, a))
}

fn relay_off(pairs: &[Pair]) -> Option<Finding> {
    let (nodes, state) = name_pairs(pairs, |pair| pair.state.path == Path::RelayOff)?;
    let port = if state.encryption == Some(Encryption::Wireguard) { WIREGUARD_PORT } else { VXLAN_PORT };
    let what = format!("pods have no path between {nodes}, and the relay is off");
    let remedy = format!(
        "check that UDP port {port} passes between the nodes, or let the servers relay their traffic, which then passes \
         any firewall between them"
    );
    let finding = Finding::coded(Code::RelayOff, what, remedy).with_severity(Severity::Critical);
    Some(finding.with_command(WiderDefault::Relay.remedy()))
}

fn unencrypted(pairs: &[Pair]) -> Option<Finding> {
    let (nodes, _) = name_pairs(pairs, |Pair { state, .. }| {
        state.path == Path::Direct && state.needs_encryption && state.encryption == Some(Encryption::None)
    })?;
    let what = format!("pod traffic between {nodes} needs encryption, but uses neither WireGuard nor the relay");
    let remedy = format!(
        "upgrade both nodes, give them WireGuard and let UDP port {WIREGUARD_PORT} pass between them, or turn the relay on"
    );
    let finding = Finding::coded(Code::OverlayUnencrypted, what, remedy).with_severity(Severity::Warning);
    Some(finding.with_command(WiderDefault::Relay.remedy()))
}

/// Names the first pair that matches. The reports are a sample, so the number of the others is unknown.
fn name_pairs<'a>(pairs: &[Pair<'a>], matches: fn(&Pair) -> bool) -> Option<(String, &'a PeerPath)> {
    let mut matching = pairs.iter().filter(|pair| matches(pair));
    let first = matching.next()?;
    let has_others = matching.any(|pair| pair.from.name != first.to || pair.to != first.from.name);
    let others = if has_others { " (among others)" } else { "" };
    Some((format!("the nodes {} and {}{others}", first.from.name, first.to), first.state))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn state(path: Path, round_trip_micros: Option<u64>) -> PeerPath {
        PeerPath {
            path,
            address: Some([198, 51, 100, 1].into()),
            round_trip_micros,
            obstacle: (path != Path::Direct).then_some(Obstacle::NoResponse),
            server: (path == Path::Relayed).then(|| "192.0.2.1:6443".to_owned()),
            encryption: None,
            needs_encryption: false,
        }
    }

    /// All nodes are live, except `dead`.
    fn evaluated(pairs: &[(&str, &str, PeerPath)], backend: OverlayBackend) -> Paths {
        let address = Some([203, 0, 113, 1].into());
        let node = |name: &str| Node { name: name.to_owned(), is_ready: true, is_silent: false, address };
        let nodes: Vec<Node> = pairs.iter().map(|(from, ..)| node(from)).collect();
        let reports = pairs.iter().map(|(_, to, state)| {
            let mut state = state.clone();
            complete(&mut state, address, backend, Scope::Public);
            Report::from([((*to).to_owned(), state)])
        });
        let ready = pairs.iter().map(|(_, to, _)| *to).collect();
        let live = pairs.iter().map(|(_, to, _)| *to).filter(|to| *to != "dead").collect();
        evaluate(&nodes.iter().zip(reports).collect::<Vec<_>>(), &ready, &live)
    }

    #[test]
    fn equal_paths_share_a_row_with_their_longest_round_trip() {
        let pairs = [
            ("a", "b", state(Path::Direct, Some(100))),
            ("a", "c", state(Path::Relayed, Some(900))),
            ("b", "c", state(Path::Relayed, Some(700))),
        ];
        let relayed = json!({"node": "c", "from": ["a", "b"], "path": "relayed", "encryption": "tls", "server": "192.0.2.1:6443",
            "roundTripMicroseconds": 900, "reason": Obstacle::NoResponse.to_string()});
        let direct = json!({"node": "b", "from": ["a"], "path": "direct", "encryption": "none", "server": null,
            "roundTripMicroseconds": 100, "reason": null});
        let view = evaluated(&pairs, OverlayBackend::Vxlan).view;
        assert_eq!(json!(view), json!({"rows": [relayed, direct], "omitted": 0}));
    }

    #[test]
    fn nat_is_named_between_a_private_and_a_public_address() {
        let reason = |source: &str, address: &str| {
            let state = PeerPath { address: address.parse().ok(), ..state(Path::Relayed, None) };
            describe(&state, source.parse().ok()).1.unwrap()
        };
        let with_nat = "direct packets get no response, probably because of NAT";
        assert_eq!(reason("192.168.1.10", "203.0.113.1"), with_nat);
        assert_eq!(reason("203.0.113.1", "192.168.1.10"), with_nat);
        for (source, address) in [("10.0.0.1", "10.0.0.2"), ("192.0.2.1", "192.0.2.2"), ("10.0.0.1", "2001:db8::1")] {
            assert_eq!(reason(source, address), "direct packets get no response", "{source} to {address}");
        }
    }

    #[test]
    fn a_large_cluster_keeps_its_worst_rows() {
        let names: Vec<String> = (0..ROWS_MAX + 9).map(|number| format!("n{number}")).collect();
        let mut pairs: Vec<_> = names.iter().map(|name| ("a", name.as_str(), state(Path::Direct, None))).collect();
        pairs.push(("a", "z", state(Path::RelayLost, None)));
        pairs.push(("a", "y", state(Path::Checking, None)));
        let view = evaluated(&pairs, OverlayBackend::Vxlan).view;
        assert_eq!(view.rows.len(), ROWS_MAX);
        assert_eq!(view.omitted, 11);
        assert_eq!(view.rows[0].path, PathKind::None);
        assert_eq!(view.rows[1].path, PathKind::Unknown);
    }

    #[test]
    fn the_switch_is_named_once_if_live_nodes_have_no_path() {
        let pairs = [("a", "dead"), ("a", "b"), ("b", "a"), ("b", "c")];
        let pairs = pairs.map(|(from, to)| (from, to, state(Path::RelayOff, None)));
        let findings = |count: usize| evaluated(&pairs[..count], OverlayBackend::Vxlan).findings;
        assert_eq!(findings(1), []);
        assert_eq!(findings(3)[0].what, "pods have no path between the nodes a and b, and the relay is off");
        assert!(findings(3)[0].remedy.ends_with("defaults.coracle.io/relay=true"));
        assert_eq!(findings(4).len(), 1);
        assert!(findings(4)[0].what.contains("a and b (among others)"));
    }

    #[test]
    fn the_switch_replaces_only_the_findings_that_it_explains() {
        let found = |codes: &[Code]| codes.iter().map(|code| Finding::coded(*code, "", "")).collect::<Vec<_>>();
        let probed = [Code::OverlayUnreachable, Code::FirewallBlocks, Code::OverlayUnreachable];
        assert_eq!(merge(found(&[Code::RelayOff]), found(&probed)), found(&[Code::RelayOff, Code::FirewallBlocks]));
        assert_eq!(merge(Vec::new(), found(&probed)), found(&probed));
    }

    #[test]
    fn only_direct_vxlan_is_unencrypted() {
        let findings = |path, backend| evaluated(&[("a", "b", state(path, None))], backend).findings;
        assert_eq!(&*findings(Path::Direct, OverlayBackend::Vxlan)[0].code, "overlay-unencrypted");
        assert_eq!(findings(Path::Direct, OverlayBackend::Vxlan)[0].severity, Severity::Warning);
        assert_eq!(findings(Path::Relayed, OverlayBackend::Vxlan), []);
        assert_eq!(findings(Path::Direct, OverlayBackend::WireguardNative), []);
    }

    #[test]
    fn a_setting_without_effect_is_a_problem() {
        let unknown = Scope::of(&json!({"metadata": {"annotations": {POD_ENCRYPTION: "yes"}}}));
        let finding = unusable_setting(unknown, OverlayBackend::Vxlan).unwrap();
        assert!(finding.what.ends_with(r#"expected public, all or none, but found "yes""#), "{}", finding.what);
        assert!(unusable_setting(Ok(Scope::All), OverlayBackend::HostGw).is_some());
        assert!(unusable_setting(Ok(Scope::None), OverlayBackend::WireguardNative).is_some());
        assert_eq!(unusable_setting(Ok(Scope::All), OverlayBackend::Vxlan), None);
    }

    #[test]
    fn a_kind_of_path_from_a_later_release_is_unknown() {
        assert_eq!(serde_json::from_value::<PathKind>(json!("other")).unwrap(), PathKind::Unknown);
    }
}
