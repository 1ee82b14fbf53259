//! The part of `coracle status` about the clocks of agents, and about CAs that this machine's clock makes invalid.

use std::time::{Duration, SystemTime};

use coracle_apimachinery::time::epoch;
use coracle_common::endpoint::Endpoint;
use coracle_common::findings::{Code, Finding, Reference, Severity};
use coracle_common::routes::Route;
use coracle_common::status::members::MemberHealth;
use coracle_storage::objects::Meta;
use jiff::Timestamp;
use serde::Deserialize;

use crate::Server;
use crate::member_health::{clock_offset, date_of};

/// Seconds. Several periods of a node's lease, and within the leeway of tokens.
const SKEW: i64 = 30;
const NODES_MAX: usize = 8;
const HEALTH: Endpoint<(), ()> = Endpoint::new(Route::health("/healthz")).within(Duration::from_secs(2));

#[derive(Deserialize)]
struct Lease {
    metadata: Meta,
    spec: Option<LeaseSpec>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct LeaseSpec {
    renew_time: Option<String>,
}

/// `members` are compared elsewhere.
pub async fn problems(server: &Server, members: &[MemberHealth]) -> Vec<Finding> {
    let objects = server.objects();
    let read = coracle_tasks::spawn_blocking(move || {
        objects.scan("coordination.k8s.io", "leases", "kube-node-lease").project(|lease: Lease| {
            let (renewed, _) = epoch(&lease.spec?.renew_time?)?;
            ((renewed - Timestamp::now().as_second()).abs() > SKEW).then_some(lease.metadata.name)
        })
    });
    // A store that cannot be read is reported with the workloads.
    let Ok(Ok(suspects)) = read.await else { return Vec::new() };
    let is_connected_agent =
        |name: &String| server.links.get(name).is_some() && members.iter().all(|one| one.member.name != *name);
    let suspects = suspects.skip_unreadable().into_iter().filter(is_connected_agent);
    let found = futures::future::join_all(suspects.take(NODES_MAX).map(|name| skew(server, name))).await;
    found.into_iter().flatten().collect()
}

/// An old lease may also mean that the node could not renew it, so the node's response decides.
async fn skew(server: &Server, node: String) -> Option<Finding> {
    let sent = Timestamp::now().as_second();
    let response = HEALTH.call.exchange(server.links.to(&node)).await.ok()?;
    let ahead = clock_offset(date_of(response.headers())?, sent, Timestamp::now().as_second());
    let what = format!("the clock of node {node} differs from this machine's by {ahead} s");
    (ahead.abs() > SKEW).then(|| {
        Finding::coded(Code::ClockSkew, what, "synchronize both clocks with NTP").about(Reference::node(&node))
    })
}

/// The CAs of earlier releases are valid only from a week before their creation.
pub fn of_authority(not_before: SystemTime) -> Option<Finding> {
    let date = Timestamp::try_from(not_before).ok().filter(|_| SystemTime::now() < not_before)?;
    Some(
        Finding::coded(
            Code::CaNotYetValid,
            format!(
                "the cluster's CA is valid only from {date}, so kubectl and pods reject it by this machine's clock"
            ),
            "set the clock, or run `coracle certificate rotate-ca`: new CAs are valid from 1970",
        )
        .with_severity(Severity::Critical),
    )
}
