//! The metric `coracle_findings`. A scrape starts the checks, so a server that nobody scrapes does not run them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use coracle_apimachinery::metrics::Text;
use coracle_common::findings::{Code, Finding};
use coracle_status::checks::{self, Checks};
use coracle_status::network::Probes;
use tokio::sync::Mutex;

use crate::admin::Admin;

/// A result is reused for this long, or for [`REUSE_PER_COST`] times the cost of its checks.
const REUSE_TIME: Duration = Duration::from_secs(60);
const REUSE_PER_COST: u32 = 20;
/// After this a scrape gets the previous result, and the checks go on for the next one.
const SCRAPE_TIMEOUT: Duration = Duration::from_secs(2);
/// Nodes supply codes. Those past this many in one result count as [`Code::Unclassified`].
const FOREIGN_CODES_MAX: usize = 128;

/// The latest result. Clones share it.
#[derive(Clone)]
pub(crate) struct FindingCounts(Arc<Shared>);

struct Shared {
    admin: Admin,
    /// Locked while the checks run.
    running: Arc<Mutex<()>>,
    latest: parking_lot::Mutex<Option<Counts>>,
}

struct Counts {
    /// By code and severity.
    findings: BTreeMap<(String, &'static str), u64>,
    unchecked: u64,
    at: Instant,
    cost: Duration,
}

impl FindingCounts {
    pub(crate) fn new(admin: Admin) -> Self {
        Self(Arc::new(Shared { admin, running: Arc::default(), latest: parking_lot::Mutex::default() }))
    }

    pub(crate) async fn write(&self, text: &mut Text) {
        let is_fresh = |counts: &Counts| counts.at.elapsed() < REUSE_TIME.max(counts.cost * REUSE_PER_COST);
        if !self.0.latest.lock().as_ref().is_some_and(is_fresh) {
            if let Ok(running) = self.0.running.clone().try_lock_owned() {
                let shared = self.0.clone();
                coracle_tasks::spawn(async move {
                    let checks = Box::pin(crate::admin::checks::run(&shared.admin, Probes::Reused)).await;
                    *shared.latest.lock() = Some(Counts::of(&checks));
                    drop(running);
                });
            }
            drop(tokio::time::timeout(SCRAPE_TIMEOUT, self.0.running.lock()).await);
        }
        if let Some(counts) = &*self.0.latest.lock() {
            counts.write(text);
        }
    }
}

impl Counts {
    fn of(checks: &Checks) -> Self {
        let others = checks.network.findings.iter().chain(&checks.services).chain(&checks.objects.findings);
        let findings = count(checks.servers.iter().chain(&checks.machine), others);
        Self { findings, unchecked: checks.objects.unchecked.len() as u64, at: Instant::now(), cost: checks.cost }
    }

    fn write(&self, text: &mut Text) {
        text.metric("coracle_findings", "gauge", "Findings of coracle status on this server.");
        for ((code, severity), count) in &self.findings {
            text.sample("coracle_findings", &[("code", code), ("severity", severity)], count);
        }
        text.gauge("coracle_findings_unchecked", "Subjects that could not be examined.", &[], self.unchecked);
        let age = self.at.elapsed().as_secs();
        text.gauge("coracle_findings_age_seconds", "Time since the findings were collected.", &[], age);
    }
}

/// By code and severity. `others` may come from nodes.
fn count<'a>(
    of_servers: impl Iterator<Item = &'a Finding>,
    others: impl Iterator<Item = &'a Finding>,
) -> BTreeMap<(String, &'static str), u64> {
    let (mut counts, mut foreign) = (BTreeMap::new(), BTreeSet::new());
    for (finding, is_own) in
        of_servers.map(|one| (one, true)).chain(others.map(|one| (one, checks::is_first_hand(one))))
    {
        let code = &*finding.code;
        if !is_own && foreign.len() < FOREIGN_CODES_MAX {
            foreign.insert(code);
        }
        let label = if is_own || foreign.contains(code) { code } else { Code::Unclassified.as_str() };
        *counts.entry((label.to_owned(), finding.severity.as_str())).or_default() += 1;
    }
    counts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_cannot_make_series_without_limit_or_displace_the_codes_of_rules() {
        let owned =
            |code: String| Finding { code: serde_json::from_value(code.into()).unwrap(), ..Finding::new("", "") };
        let others: Vec<_> =
            (0..1000).map(|n| owned(format!("c{n}"))).chain([Finding::coded(Code::CrashLoop, "", "")]).collect();
        let counts = count([owned("node-ip".to_owned())].iter(), others.iter());
        assert_eq!(counts.len(), FOREIGN_CODES_MAX + 3);
        let of = |code: &str| counts[&(code.to_owned(), "warning")];
        assert_eq!(["node-ip", "crash-loop", "c0", Code::Unclassified.as_str()].map(of), [1, 1, 1, 872]);
    }
}
