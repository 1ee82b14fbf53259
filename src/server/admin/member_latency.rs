//! The part of `coracle status` that names the slow disks and links of the servers.

use std::time::Duration;

use coracle_common::findings::{Code, Finding, Reference, Severity};
use coracle_raft::{Latency, Node};

/// A write of the log or a round trip that takes longer is reported.
const SLOW: Duration = Duration::from_millis(500);

/// The findings are advice, because the cluster works and a remote witness can be slow by design.
pub(super) fn findings(node: &Node) -> Vec<Finding> {
    let measured = node.members().into_iter().filter_map(|member| Some((member.name, node.latency(member.id)?)));
    measured.flat_map(|(name, latency)| of_server(&name, latency)).collect()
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
        found.push(Finding::coded(Code::ServerLinkSlow, what, "use a faster link, or reduce other traffic on it"));
    }
    found.into_iter().map(|one| one.with_severity(Severity::Advice).about(Reference::node(name))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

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
