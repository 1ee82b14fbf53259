//! Keeps a machine alive on a full or read-only disk.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | here | the task that keeps the reserve and the finding current |
//! | `probe` | whether the disk takes a write |
//! | `reserve` | space and inodes that are held back for the store |
//! | [`recovery`] | makes room before a start, without the store |
//! | `consumers` | what fills the disk |

mod consumers;
mod probe;
pub mod recovery;
mod reserve;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use coracle_common::findings::{Code, Finding, Findings, Severity};
use coracle_kubelet::eviction::signals::{self, Shortage, Signal, Thresholds};
use coracle_tasks::Task;
use tokio_util::task::AbortOnDropHandle;

use self::probe::{Fault, MIN_ROOM};
use self::reserve::Reserve;
use crate::NodeSettings;

/// The conditions exclude each other, so they share this entry.
const KEY: Code = Code::DiskSpaceLow;
/// The reserve is allocated after the start, so that they do not compete for the disk.
const START_DELAY: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// A new description walks the file system, and is a write to the Node.
const DESCRIPTION_TTL: Duration = Duration::from_secs(600);

/// The file system of an instance's data directory.
#[derive(Clone)]
pub struct Disk {
    data_dir: PathBuf,
    thresholds: Thresholds,
    findings: Findings,
    is_server: bool,
    described: Option<(Condition, Instant)>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Condition {
    /// Below an eviction threshold.
    Short(Signal),
    Unwritable(Fault),
}

impl Disk {
    /// Nothing is measured yet.
    pub fn new(data_dir: &Path, node: &NodeSettings, is_server: bool) -> Self {
        let (thresholds, findings) = (node.eviction.clone(), node.findings.clone());
        Self { data_dir: data_dir.to_owned(), thresholds, findings, is_server, described: None }
    }

    /// Keeps the reserve and the finding current until the handle is dropped. The caller holds the lock of the data directory.
    pub fn watch(self) -> AbortOnDropHandle<()> {
        let task = Task::DiskReserve.owned().run(self, |mut disk| async move {
            tokio::time::sleep(START_DELAY).await;
            loop {
                let polled = disk.clone();
                disk = coracle_tasks::spawn_blocking(move || polled.poll()).await.unwrap_or(disk);
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        });
        AbortOnDropHandle::new(coracle_tasks::spawn(task))
    }

    fn poll(mut self) -> Self {
        let (fault, reserve) = (probe::fault(&self.data_dir, MIN_ROOM), self.reserve());
        match fault {
            None => reserve.fill(&self.thresholds),
            Some(Fault::ReadOnly) => {}
            Some(Fault::NoSpace | Fault::NoInodes) => {
                coracle_kubelet::deleted_pods::purge(&self.data_dir.join("agent"));
                // A pod may take this at once. The other half is for the recovery, which stops such a pod first.
                reserve.shrink_to(reserve::PARTS / 2);
            }
        }
        let short = || self.shortages().first().map(|shortage| Condition::Short(shortage.signal));
        self.report(fault.map(Condition::Unwritable).or_else(short));
        self
    }

    fn reserve(&self) -> Reserve {
        Reserve::of(&self.data_dir, self.is_server)
    }

    fn shortages(&self) -> Vec<Shortage> {
        self.thresholds.met(&signals::read_disks(&self.data_dir, &self.data_dir))
    }

    fn report(&mut self, condition: Option<Condition>) {
        if self.described.is_some_and(|(known, at)| Some(known) == condition && at.elapsed() < DESCRIPTION_TTL) {
            return;
        }
        self.findings.set(KEY, condition.map(|condition| describe(&self.data_dir, condition)));
        self.described = condition.map(|condition| (condition, Instant::now()));
    }
}

/// Gives a stopped server's reserve to a restore or a reset, if the disk is nearly full.
pub fn release_reserve(data_dir: &Path) {
    if crate::lock::DataDirLock::holder(data_dir).is_none() && coracle_common::room::check(data_dir, 1).is_err() {
        Reserve::of(data_dir, true).shrink_to(0);
    }
}

/// Why the disk takes no write, for a command that finds no process to report it. Blocks.
pub fn finding(data_dir: &Path) -> Option<Finding> {
    probe::fault(data_dir, MIN_ROOM).map(|fault| describe(data_dir, Condition::Unwritable(fault)))
}

fn describe(data_dir: &Path, condition: Condition) -> Finding {
    let path = data_dir.display();
    let severity = if matches!(condition, Condition::Short(_)) { Severity::Warning } else { Severity::Critical };
    let (state, counts_inodes) = match condition {
        Condition::Unwritable(Fault::ReadOnly) => {
            let finding = Finding::coded(
                Code::DiskReadOnly,
                format!("the file system of {path} is read-only"),
                "look for disk errors in `dmesg`, then repair (fsck) or remount it; Coracle continues once it is writable",
            )
            .with_severity(Severity::Critical);
            return Finding { blocking: true, ..finding };
        }
        Condition::Unwritable(Fault::NoSpace) => ("is full", false),
        Condition::Unwritable(Fault::NoInodes) => ("is full (no free inodes)", true),
        Condition::Short(Signal::NodeFsInodes | Signal::ImageFsInodes) => ("is nearly full (few free inodes)", true),
        Condition::Short(_) => ("is nearly full", false),
    };
    Finding::coded(
        if severity == Severity::Warning { Code::DiskSpaceLow } else { Code::DiskFull },
        format!("the disk of {path} {state}: {}", consumers::describe(data_dir, counts_inodes)),
        format!("free disk space, but keep {path}/server, or enlarge the disk; Coracle then continues by itself"),
    )
    .with_severity(severity)
}
