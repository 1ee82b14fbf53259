//! What a server reports to the others for their alerts, also without `--alert-url` of its own, and which of them sends.

use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::status::Status;
use coracle_apiserver::transport::protocols::UnauthenticatedHandler;
use coracle_common::findings::{Code, Finding};
use coracle_http::server::respond;
use coracle_raft::{MemberState, MembershipStatus};
use futures::future::{FutureExt, join_all};
use http::{Request, StatusCode};
use http_body_util::Full;
use serde::{Deserialize, Serialize};

use crate::admin::{Admin, checks};
use crate::cluster::Cluster;

/// Its row in [`coracle_auth::routes`] admits only servers.
pub(crate) const PATH: &str = "/coracle/v1/peer/alerts";
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct PeerReport {
    pub(super) candidate: Option<Candidate>,
    /// As [`checks::of_machine`].
    pub(super) findings: Vec<Finding>,
}

/// A server that could send.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Candidate {
    /// As [`super::Receiver::id`].
    pub(super) receiver: String,
    pub(super) is_failing: bool,
    has_majority: bool,
    /// Milliseconds since 1970 of the start of its process.
    started: i64,
    id: u64,
}

impl Candidate {
    pub(super) fn own(admin: &Admin) -> Option<Self> {
        let (receiver, node) = (admin.settings.alerts.as_ref()?, &admin.cluster.node);
        let findings = admin.settings.node.findings.list();
        Some(Self {
            receiver: receiver.id(),
            is_failing: findings.iter().any(|finding| finding.code == Code::AlertsUndelivered),
            has_majority: node.has_majority(),
            started: receiver.since.as_millisecond(),
            id: node.id(),
        })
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

/// The handler of [`PATH`].
pub(crate) fn handler(admin: Admin) -> UnauthenticatedHandler {
    let admin = Arc::new(admin);
    Arc::new(move |_, _, _| {
        let admin = admin.clone();
        async move {
            let candidate = Candidate::own(&admin).filter(|_| is_member(&admin.cluster));
            match serde_json::to_string(&PeerReport { candidate, findings: checks::of_machine(&admin).await }) {
                Ok(text) => respond(StatusCode::OK, "application/json", text.into()),
                Err(error) => Status::internal(error).into_response(),
            }
        }
        .boxed()
    })
}

/// Whether this server may speak for its cluster: it is neither removed nor possibly a copy.
pub(super) fn is_member(cluster: &Cluster) -> bool {
    *cluster.node.standing().borrow() == MembershipStatus::Member && crate::holder::own_problem(&cluster.node).is_none()
}

/// The other servers by name; no report from those that do not respond, or run an earlier release.
pub(super) async fn reports(cluster: &Cluster) -> Vec<(String, Option<PeerReport>)> {
    let others = cluster.node.members().into_iter().filter(|member| member.id != cluster.node.id());
    join_all(others.map(|member| async move {
        let report = tokio::time::timeout(RESPONSE_TIMEOUT, request(cluster, &member)).await;
        (member.name, report.ok().flatten())
    }))
    .await
}

async fn request(cluster: &Cluster, member: &MemberState) -> Option<PeerReport> {
    let request = Request::get(PATH).header("host", "kubernetes").body(Full::default()).ok()?;
    let response = cluster.peers.request(member.id, &member.address, request).await.ok()?;
    serde_json::from_slice(response.body()).ok()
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
