//! When servers compare their states, and what one does whose state differs from that of the majority.
//!
//! It confirms the difference in a round of its own and leaves the membership, which commits only when a majority of the remaining
//! servers has the whole log. Then it sets its state aside and joins under a new ID. If it is killed in between, it is admitted
//! again as it was, and the comparison after its start repeats the steps.

use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use coracle_apimachinery::metrics::{Counter, Text};
use coracle_apimachinery::status::Status;
use coracle_common::findings::{Code, Finding, Severity};
use coracle_raft::Node;
use coracle_raft::aside::Reason;
use coracle_raft::id_text::{from_text, to_text};
use coracle_raft::state_hash::{Comparison, MemberHash, Outcome, Verdict};
use serde::{Deserialize, Serialize};

use crate::RestartAction;
use crate::admin::Admin;

/// After a start or an election, which have more urgent work.
const FIRST_DELAY: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_secs(60);
const INTERVAL: Duration = Duration::from_secs(3600);
/// Holds the ID that this server gave up, until its new state has matched the majority. A fault that reseeding does not cure
/// must not cause a loop, which would also displace the first copy.
const RESEEDED: &str = "server/reseeded";

static COMPARISONS: Counter = Counter::new(
    "coracle_state_comparisons_total",
    "Comparisons of state hashes in which this server took part.",
    &["result"],
);

/// The output of `coracle member hash`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ComparisonView {
    /// The summary.
    pub result: Verdict,
    /// The hashes.
    #[serde(flatten)]
    pub comparison: Comparison,
}

/// Compares on demand.
pub(crate) async fn compare(node: &Node) -> Result<ComparisonView, Status> {
    let comparison = node.compare_states().await.map_err(|error| Status::unavailable(error.to_string()))?;
    Ok(ComparisonView { result: comparison.verdict(), comparison })
}

/// Starts the comparisons that are due, and acts on those of all servers.
pub(crate) async fn run(admin: Admin) {
    let node = &admin.cluster.node;
    let (mut results, mut leader) = (node.comparisons(), node.leader());
    let mut delay = FIRST_DELAY;
    loop {
        // A round of the leader restarts the timers of the followers before they expire.
        let wait = if admin.cluster.leader() == Some(node.id()) { delay } else { 2 * delay };
        tokio::select! {
            biased;
            Ok(()) = results.changed() => {
                let Some(comparison) = results.borrow_and_update().clone() else { continue };
                delay = if comparison.verdict() == Verdict::Different { RETRY_DELAY } else { INTERVAL };
                if let Err(error) = act_on(&admin, &comparison).await {
                    tracing::warn!(error = format!("{error:#}"), "failed to reseed this server; retrying");
                    // Its own confirmation must not cause the next attempt at once.
                    results.mark_unchanged();
                }
            }
            Ok(()) = leader.changed() => delay = FIRST_DELAY,
            () = tokio::time::sleep(wait) => {
                // A server that joins later starts a comparison itself.
                if admin.cluster.is_alone() {
                    delay = INTERVAL;
                    continue;
                }
                delay = (2 * delay).min(RETRY_DELAY);
                if let Err(error) = node.compare_states().await {
                    tracing::debug!(%error, "the states were not compared");
                }
            }
        }
    }
}

async fn act_on(admin: &Admin, comparison: &Comparison) -> anyhow::Result<()> {
    let (node, record) = (&admin.cluster.node, admin.settings.data_dir.join(RESEEDED));
    report(comparison);
    let own = to_text(node.id());
    let is_outlier = |comparison: &Comparison| comparison.outliers().any(|member| member.id == own);
    if !is_outlier(comparison) {
        if comparison.majority().is_some() && std::fs::remove_file(&record).is_ok() {
            tracing::info!("this server's state matches that of the majority again");
        }
        return Ok(());
    }
    if was_reseeded(&record, node.id()) || !is_outlier(&node.compare_states().await?) {
        return Ok(());
    }
    coracle_auth::pki::files::write_durably(&record, own.as_bytes(), 0o600)?;
    node.remove_member(node.id()).await.context("leave the membership")?;
    tracing::warn!("setting this server's state aside, and copying that of the majority");
    admin.restart.send_replace(Some(RestartAction::SetAside(Reason::Diverged)));
    std::future::pending().await
}

fn was_reseeded(record: &Path, own: u64) -> bool {
    std::fs::read_to_string(record).ok().and_then(|text| from_text(&text)).is_some_and(|former| former != own)
}

fn report(comparison: &Comparison) {
    let result = match comparison.verdict() {
        Verdict::Equal => "equal",
        Verdict::Incomplete => "incomplete",
        Verdict::Different => {
            let (index, hashes) = (comparison.index, hashes(comparison));
            tracing::error!(index, hashes, "the state differs between the servers");
            "different"
        }
    };
    COMPARISONS.add(&[result]);
}

fn hashes(comparison: &Comparison) -> String {
    let describe = |MemberHash { name, outcome, .. }: &MemberHash| match outcome {
        Outcome::Hash(hash) => format!("{name} {hash:.8}"),
        Outcome::Unreadable(_) => format!("{name} unreadable"),
        Outcome::Unavailable(_) => format!("{name} not compared"),
    };
    comparison.members.iter().map(describe).collect::<Vec<_>>().join(", ")
}

/// The latest comparison, if it shows a difference between servers that are still members.
fn difference(node: &Node) -> Option<Comparison> {
    let mut latest = node.comparisons().borrow().clone()?;
    let members = node.members();
    latest.members.retain(|hashed| members.iter().any(|member| to_text(member.id) == hashed.id));
    (latest.verdict() == Verdict::Different).then_some(latest)
}

/// For `coracle status`.
pub(crate) fn problem(node: &Node) -> Option<Finding> {
    let comparison = difference(node)?;
    let what = format!("the state differs between the servers at index {}: {}", comparison.index, hashes(&comparison));
    let outliers: Vec<&str> = comparison.outliers().map(|member| member.name.as_str()).collect();
    let remedy = match &outliers[..] {
        [] => {
            "no majority agrees, so every copy is kept. Start the servers that are down. If that does not decide it, \
               run `coracle snapshot save` on the server whose objects are right, and `coracle snapshot restore` of \
               that file there; the others keep their state aside and rejoin"
                .to_owned()
        }
        names => format!(
            "{} will copy the state of the majority, but only once in a row. If this persists, check its memory and \
             disk, then remove DATA/{RESEEDED} there",
            names.join(", ")
        ),
    };
    Some(Finding::coded(Code::StateDiffers, what, remedy).with_severity(Severity::Critical))
}

pub(crate) fn write_metrics(text: &mut Text, node: &Node) {
    COMPARISONS.write(text);
    let help = "1 if the latest comparison found different states.";
    text.gauge("coracle_state_differs", help, &[], difference(node).is_some().into());
}
