//! Faults of this machine that last until an administrator acts, each with its remedy.
//!
//! Any part of the process records them here under their code. They reach `coracle status` on this machine through a
//! file, and on every server through an annotation of the Node. A blocking one also makes the node NotReady.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::path::{Path, PathBuf};

use coracle_apimachinery::client::{ApiError, Client, PatchKind};
use coracle_tasks::Task;
use k8s_openapi::api::core::v1::Node;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

pub use crate::finding::{Finding, Reference, Severity};
pub use crate::finding_code::{AnyCode, Code};
use crate::instance::Instance;

/// The annotation of a Node that holds its findings as a JSON list.
pub const ANNOTATION: &str = "coracle.io/findings";
/// Findings that are published; with their bounded texts they stay far below the limit of annotations.
const MAX_PUBLISHED: usize = 32;
const FILE: &str = "findings.json";

/// The findings of one process; clones share them.
#[derive(Debug, Clone, Default)]
pub struct Findings(watch::Sender<State>);

/// The content of [`Findings`].
#[derive(Debug, Default)]
pub struct State {
    all: BTreeMap<String, Finding>,
    node_ready: Option<bool>,
}

/// What the process tells commands on its machine.
#[derive(Debug, Serialize, Deserialize)]
pub struct Report {
    pid: u32,
    /// Whether the API has the node as Ready; none without a node.
    pub node_ready: Option<bool>,
    /// As [`Findings::list`].
    pub findings: Vec<Finding>,
}

impl Findings {
    /// Records the fault of `code`, or with `None` that there is none. Only a change is logged and published.
    /// A finding that has a code of its own keeps it, so that faults which exclude each other can share one entry.
    pub fn set(&self, code: Code, finding: Option<Finding>) {
        self.record(code, code.as_str(), finding);
    }

    /// As [`Findings::set`], for a code that has one finding for each `subject`, such as a file.
    pub fn set_for(&self, code: Code, subject: impl Display, finding: Option<Finding>) {
        self.record(code, &format!("{code}/{subject}"), finding);
    }

    fn record(&self, code: Code, key: &str, finding: Option<Finding>) {
        let finding = finding.map(|mut finding| {
            if finding.code == Code::Unclassified {
                finding.code = code.into();
            }
            finding.sanitized()
        });
        self.0.send_if_modified(|State { all, .. }| {
            if all.get(key) == finding.as_ref() {
                return false;
            }
            match finding {
                Some(finding) => {
                    tracing::warn!(code = &*finding.code, remedy = finding.remedy, "{}", finding.what.escape_debug());
                    all.insert(key.to_owned(), finding);
                }
                None => {
                    tracing::info!(finding = key, "resolved");
                    all.remove(key);
                }
            }
            true
        });
    }

    /// Records whether the API has the node as Ready.
    pub fn set_node_ready(&self, ready: bool) {
        self.0.send_if_modified(|state| state.node_ready.replace(ready) != Some(ready));
    }

    /// Whether the API has the node as Ready; none without a node.
    #[must_use]
    pub fn node_ready(&self) -> Option<bool> {
        self.0.borrow().node_ready
    }

    /// The current findings, blocking ones first. Those past the limit are counted in a last one.
    #[must_use]
    pub fn list(&self) -> Vec<Finding> {
        let state = self.0.borrow();
        let all = &state.all;
        let ordered = all.values().filter(|one| one.blocking).chain(all.values().filter(|one| !one.blocking));
        let mut list: Vec<Finding> = ordered.take(MAX_PUBLISHED).cloned().collect();
        if all.len() > list.len() {
            list.push(Finding::coded(
                Code::MoreFindings,
                format!("{} more findings", all.len() - list.len()),
                "see the log",
            ));
        }
        list
    }

    /// Signals each change.
    #[must_use]
    pub fn changes(&self) -> watch::Receiver<State> {
        self.0.subscribe()
    }

    /// Keeps the [`Report`] of the instance in `data_dir`, which must exist, current until the handle is dropped.
    pub fn keep_report(&self, data_dir: &Path, has_node: bool) -> AbortOnDropHandle<()> {
        if has_node {
            self.set_node_ready(false);
        }
        let (task, arguments) = (Task::Findings.owned().about(FILE), (self.clone(), data_dir.to_owned()));
        AbortOnDropHandle::new(coracle_tasks::spawn(
            task.run(arguments, |(findings, data_dir)| findings.keep_file(data_dir)),
        ))
    }

    async fn keep_file(self, data_dir: PathBuf) {
        let instance = Instance::of(&data_dir);
        // A server without a node may run as any user.
        if let Err(error) = instance.prepare_run_dir() {
            return tracing::info!(%error, "cannot create the report for `coracle ready`");
        }
        if let Err(error) = instance.record_data_dir(&data_dir) {
            tracing::warn!(%error, "failed to record the data directory for other instances");
        }
        let run_dir = instance.run_dir();
        let mut changes = self.changes();
        loop {
            let node_ready = changes.borrow_and_update().node_ready;
            let report = Report { pid: std::process::id(), node_ready, findings: self.list() };
            let text = serde_json::to_vec(&report).unwrap_or_default();
            let (path, temporary) = (run_dir.join(FILE), run_dir.join("findings.new"));
            if let Err(error) = std::fs::write(&temporary, text).and_then(|()| std::fs::rename(&temporary, &path)) {
                tracing::warn!(%error, path = %path.display(), "failed to write the findings");
            }
            // `self` is a sender, so the channel stays open.
            let _ = changes.changed().await;
        }
    }
}

/// The findings in an annotation. Their author may be a compromised node, so the limits apply again.
#[must_use]
pub fn parse(text: &str) -> Vec<Finding> {
    let list: Vec<Finding> = serde_json::from_str(text).unwrap_or_default();
    list.into_iter().take(MAX_PUBLISHED + 1).map(Finding::sanitized).collect()
}

/// The report that the process `pid` last wrote to its instance's `run_dir`.
#[must_use]
pub fn read_file(run_dir: &Path, pid: i32) -> Option<Report> {
    let report: Report = serde_json::from_slice(&std::fs::read(run_dir.join(FILE)).ok()?).ok()?;
    (i64::from(report.pid) == i64::from(pid)).then_some(report)
}

/// Brings the annotation of the Node at `path` up to date; `held` is that Node as the API has it.
pub async fn publish(api: &Client, path: &str, findings: &Findings, held: Option<&Node>) -> Result<(), ApiError> {
    let list = findings.list();
    let wanted = (!list.is_empty()).then(|| serde_json::to_string(&list)).transpose().map_err(ApiError::Json)?;
    if wanted.as_ref() != held.and_then(|node| node.metadata.annotations.as_ref()?.get(ANNOTATION)) {
        let body = serde_json::json!({"metadata": {"annotations": {ANNOTATION: wanted}}});
        let _: IgnoredAny = api.patch(path, PatchKind::Merge, &body).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_changes_are_signalled() {
        let findings = Findings::default();
        let mut changes = findings.changes();
        findings.set(Code::Kms, None);
        assert!(!changes.has_changed().unwrap());
        findings.set(Code::Kms, Some(Finding::new("broken", "mend")));
        assert_eq!(changes.borrow_and_update().all.len(), 1);
        findings.set(Code::Kms, Some(Finding::new("broken", "mend")));
        assert!(!changes.has_changed().unwrap());
        findings.set(Code::Kms, None);
        assert!(changes.has_changed().unwrap() && findings.list().is_empty());
    }

    #[test]
    fn the_list_is_bounded_and_keeps_blocking_findings() {
        let findings = Findings::default();
        for n in 0..100 {
            findings.set_for(Code::Audit, n, Some(Finding::new("é".repeat(5000), "")));
        }
        findings.set(Code::Start, Some(Finding::blocking("no network", "")));
        let list = findings.list();
        assert_eq!((list.len(), &*list[0].what, &*list[32].what), (33, "no network", "69 more findings"));
        assert!(list[1].what.len() <= crate::finding::MAX_TEXT);
        assert_eq!(parse(&serde_json::to_string(&list).unwrap()), list);
    }
}
