//! The part of `coracle status` that names the slow disks and links of the servers, and the slow links of agents.

use std::time::Duration;

use coracle_apimachinery::ordering::Order;
use coracle_apiserver::nodes::links::NodeLinks;
use coracle_common::findings::{Code, Finding, Reference, Severity};
use coracle_raft::{Latency, Node};

/// A write of the log or a round trip that takes longer is reported.
pub const SLOW: Duration = Duration::from_millis(500);
/// Agents at one site share their link, so only the slowest are named.
const AGENTS_MAX: usize = 5;
const LINK_REMEDY: &str = "use a faster link, or reduce other traffic on it";

/// The findings are advice, because the cluster works and a remote witness can be slow by design.
pub fn findings(node: &Node, links: &NodeLinks) -> Vec<Finding> {
    let members = node.members();
    let servers = members.iter().filter_map(|member| Some(of_server(&member.name, node.latency(member.id)?)));
    let agents = links.names().into_iter().filter(|name| members.iter().all(|member| member.name != *name));
    let round_trips = agents.filter_map(|name| Some((links.get(&name)?.progress().round_trip(), name)));
    servers.flatten().chain(of_agents(round_trips.collect())).collect()
}

fn of_agents(mut round_trips: Vec<(Duration, String)>) -> Vec<Finding> {
    round_trips.retain(|(round_trip, _)| *round_trip > SLOW);
    round_trips.order_by_key(|(round_trip, _)| *round_trip);
    let finding = |(round_trip, name): (Duration, String)| {
        let what = format!("the link to node {name} has a round trip of {} ms", round_trip.as_millis());
        let finding = Finding::coded(Code::NodeLinkSlow, what, LINK_REMEDY);
        finding.with_severity(Severity::Advice).about(Reference::node(&name))
    };
    round_trips.into_iter().rev().take(AGENTS_MAX).map(finding).collect()
}

fn of_server(name: &str, latency: Latency) -> Vec<Finding> {
    let mut found = Vec::new();
    if latency.disk > SLOW {
        let what = format!("the disk of server {name} takes {} ms for a write of the log", latency.disk.as_millis());
        let remedy = "use a faster disk for its data directory, or reduce other load on that disk";
        found.push(Finding::coded(Code::ServerDiskSlow, what, remedy));
    }
    if latency.round_trip > SLOW {
        let what = format!("the link to server {name} has a round trip of {} ms", latency.round_trip.as_millis());
        found.push(Finding::coded(Code::ServerLinkSlow, what, LINK_REMEDY));
    }
    found.into_iter().map(|one| one.with_severity(Severity::Advice).about(Reference::node(name))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_slowest_agents_are_named_with_their_round_trips() {
        let of =
            |count: u64| of_agents((1..=count).map(|n| (Duration::from_millis(300 * n), format!("a{n}"))).collect());
        assert_eq!([1, 2, 9].map(|count| of(count).len()), [0, 1, AGENTS_MAX]);
        assert_eq!(of(9)[0].what, "the link to node a9 has a round trip of 2700 ms");
    }

    #[test]
    fn a_slow_disk_or_link_is_named_with_its_measurement() {
        let texts = |disk, round_trip| -> Vec<String> {
            let latency = Latency { disk: Duration::from_millis(disk), round_trip: Duration::from_millis(round_trip) };
            of_server("s2", latency).into_iter().map(|one| one.what).collect()
        };
        assert_eq!(texts(1300, 40), ["the disk of server s2 takes 1300 ms for a write of the log"]);
        assert_eq!(texts(40, 600), ["the link to server s2 has a round trip of 600 ms"]);
    }
}
