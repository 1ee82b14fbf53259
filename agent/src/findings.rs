//! Faults of this machine that last until an administrator acts, each with its remedy.
//!
//! Any part of the process records them here under a key of its own. They reach `coracle status` on this machine through a
//! file, and on every server through an annotation of the Node. A blocking one also makes the node NotReady.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use tokio::sync::watch;

/// The annotation of a Node that holds its findings as a JSON list.
pub const ANNOTATION: &str = "coracle.io/findings";
/// Findings that are published; with [`MAX_TEXT`] they stay far below the limit of annotations.
const MAX_PUBLISHED: usize = 32;
/// Bytes of a description or a remedy.
const MAX_TEXT: usize = 1024;
const FILE: &str = "findings.json";

/// One fault.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    /// The cause.
    pub what: String,
    /// What the administrator can do.
    pub remedy: String,
    /// Pods cannot work on this node.
    #[serde(default)]
    pub blocking: bool,
}

impl Finding {
    /// A fault beside which pods work.
    pub fn new(what: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { what: bounded(what.into()), remedy: bounded(remedy.into()), blocking: false }
    }

    /// A fault that makes the node NotReady.
    pub fn blocking(what: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { blocking: true, ..Self::new(what, remedy) }
    }
}

fn bounded(mut text: String) -> String {
    if text.len() > MAX_TEXT {
        text.truncate(text.floor_char_boundary(MAX_TEXT - 3));
        text.push_str("...");
    }
    text
}

/// The findings of one process; clones share them.
#[derive(Debug, Clone, Default)]
pub struct Findings(watch::Sender<BTreeMap<String, Finding>>);

impl Findings {
    /// Records the fault of `key`, or with `None` that it has none. Only a change is logged and published.
    pub fn set(&self, key: &str, finding: Option<Finding>) {
        self.0.send_if_modified(|all| {
            if all.get(key) == finding.as_ref() {
                return false;
            }
            match finding {
                Some(finding) => {
                    tracing::warn!(remedy = finding.remedy, "{}", finding.what.escape_debug());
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

    /// The current findings, blocking ones first. Those past the limit are counted in a last one.
    #[must_use]
    pub fn list(&self) -> Vec<Finding> {
        let all = self.0.borrow();
        let ordered = all.values().filter(|one| one.blocking).chain(all.values().filter(|one| !one.blocking));
        let mut list: Vec<Finding> = ordered.take(MAX_PUBLISHED).cloned().collect();
        if all.len() > list.len() {
            list.push(Finding::new(format!("{} more findings", all.len() - list.len()), "see the log"));
        }
        list
    }

    /// Signals each change.
    #[must_use]
    pub fn changes(&self) -> watch::Receiver<BTreeMap<String, Finding>> {
        self.0.subscribe()
    }

    /// Keeps the file in the instance's `run_dir` current. Never returns.
    pub async fn keep_file(self, run_dir: PathBuf) {
        let mut changes = self.changes();
        loop {
            let text = serde_json::to_vec(&self.list()).unwrap_or_default();
            let (path, temporary) = (run_dir.join(FILE), run_dir.join("findings.new"));
            if let Err(error) = std::fs::write(&temporary, text).and_then(|()| std::fs::rename(&temporary, &path)) {
                tracing::warn!(%error, path = %path.display(), "findings not written");
            }
            // `self` is a sender, so the channel stays open.
            let _ = changes.changed().await;
        }
    }
}

/// The findings in an annotation or a file. Their author may be a compromised node, so the limits apply again.
#[must_use]
pub fn parse(text: &str) -> Vec<Finding> {
    let list: Vec<Finding> = serde_json::from_str(text).unwrap_or_default();
    let within = |one: Finding| Finding { blocking: one.blocking, ..Finding::new(one.what, one.remedy) };
    list.into_iter().take(MAX_PUBLISHED + 1).map(within).collect()
}

/// The findings that the process of an instance last wrote to its `run_dir`.
#[must_use]
pub fn read_file(run_dir: &Path) -> Vec<Finding> {
    parse(&std::fs::read_to_string(run_dir.join(FILE)).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_changes_are_signalled() {
        let findings = Findings::default();
        let mut changes = findings.changes();
        findings.set("a", None);
        assert!(!changes.has_changed().unwrap());
        findings.set("a", Some(Finding::new("broken", "mend")));
        assert_eq!(changes.borrow_and_update().len(), 1);
        findings.set("a", Some(Finding::new("broken", "mend")));
        assert!(!changes.has_changed().unwrap());
        findings.set("a", None);
        assert!(changes.has_changed().unwrap() && findings.list().is_empty());
    }

    #[test]
    fn the_list_is_bounded_and_keeps_blocking_findings() {
        let findings = Findings::default();
        for n in 0..100 {
            findings.set(&format!("a{n}"), Some(Finding::new("é".repeat(5000), "")));
        }
        findings.set("z", Some(Finding::blocking("no network", "")));
        let list = findings.list();
        assert_eq!((list.len(), &*list[0].what, &*list[32].what), (33, "no network", "69 more findings"));
        assert!(list[1].what.len() <= MAX_TEXT);
        assert_eq!(parse(&serde_json::to_string(&list).unwrap()), list);
    }
}
