//! What a server reports to the others for their alerts, also without `--alert-url` of its own, and which of them sends.

use std::time::Duration;

use coracle_common::findings::{Code, Finding};
use coracle_common::{endpoint, routes};
use coracle_raft::Node;
use futures::future::join_all;
use serde::{Deserialize, Serialize};

use crate::{Endpoint, Server, Settings};

pub const REPORT: endpoint::Endpoint<(), PeerReport> =
    endpoint::Endpoint::new(routes::PEER_ALERTS).within(Duration::from_secs(5));

/// What a server reports about itself.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PeerReport {
    pub(super) candidate: Option<Candidate>,
    /// For the heartbeat.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) heartbeat: Option<Candidate>,
    /// As [`Server::machine_findings`].
    pub(super) findings: Vec<Finding>,
}

/// A server that could send.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Candidate {
    /// As [`Endpoint::id`].
    pub(super) receiver: String,
    pub(super) is_failing: bool,
    has_majority: bool,
    /// Milliseconds since 1970 of the start of its process.
    started: i64,
    id: u64,
}

impl Candidate {
    pub(super) fn own(settings: &Settings, node: &Node) -> Option<Self> {
        let receiver = settings.receiver.as_ref()?;
        let findings = settings.findings.list();
        let is_failing = findings.iter().any(|finding| finding.code == Code::AlertsUndelivered);
        Some(Self::new(&receiver.endpoint, is_failing, node))
    }

    pub(super) fn new(endpoint: &Endpoint, is_failing: bool, node: &Node) -> Self {
        Self {
            receiver: endpoint.id(),
            is_failing,
            has_majority: node.has_majority(),
            started: endpoint.since.as_millisecond(),
            id: node.id(),
        }
    }

    /// A new sender starts its timers anew, so the oldest process sends: one that keeps restarting must not silence the others.
    pub(super) fn yields_to(&self, other: &Self) -> bool {
        let rank = |one: &Self| (one.is_failing, !one.has_majority, one.started, one.id);
        self.receiver == other.receiver && rank(other) < rank(self)
    }

    /// As if its last posts had succeeded.
    pub(super) fn recovered(&self) -> Self {
        Self { is_failing: false, ..self.clone() }
    }
}

impl PeerReport {
    /// The response of this server to [`REPORT`].
    pub async fn own(settings: &Settings, server: &dyn Server) -> Self {
        let candidate = Candidate::own(settings, server.node()).filter(|_| server.is_member());
        let heartbeat =
            settings.heartbeat.as_ref().map(|it| it.candidate(server.node())).filter(|_| server.is_member());
        Self { candidate, heartbeat, findings: server.machine_findings().await }
    }
}

/// The other servers by name; no report from those that do not respond.
pub(super) async fn reports(server: &dyn Server) -> Vec<(String, Option<PeerReport>)> {
    let others = server.node().members().into_iter().filter(|member| member.id != server.node().id());
    join_all(others.map(|member| async move {
        let report = REPORT.send(server.to_peer(&member)).await;
        (member.name, report.ok())
    }))
    .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_server_that_can_post_sends_for_each_receiver() {
        let old = Candidate { receiver: "a".into(), is_failing: false, has_majority: true, started: 1, id: 9 };
        let young = Candidate { started: 2, id: 1, ..old.clone() };
        assert!(young.yields_to(&old) && !old.yields_to(&young));
        assert!(Candidate { is_failing: true, ..old.clone() }.yields_to(&young));
        assert!(Candidate { has_majority: false, ..old.clone() }.yields_to(&young));
        assert!(!Candidate { receiver: "b".into(), ..young }.yields_to(&old));
    }
}
