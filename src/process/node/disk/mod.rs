//! Keeps a machine alive on a full or read-only disk.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | here | the task that keeps the margin, the reserve and the finding current |
//! | `probe` | whether the disk takes a write |
//! | `reserve` | space and inodes that are held back for the store |
//! | [`recovery`] | makes room before a start, without the store |
//! | `warning` | the finding |
//! | [`consumers`], `walk` | what fills the disk |

pub mod consumers;
mod probe;
pub mod recovery;
mod reserve;
mod walk;
mod warning;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use coracle_common::findings::{Finding, Findings};
use coracle_common::room::{self, Amount, Goal, Kind, Need, Outcome};
use coracle_kubelet::eviction::signals::{self, Shortage, Signal, Thresholds};
use coracle_tasks::Task;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use self::consumers::Layout;
use self::probe::{Fault, MIN_ROOM};
use self::reserve::Reserve;
use self::warning::{Condition, Described};
use crate::NodeSettings;

/// The reserve is allocated after the start, so that they do not compete for the disk.
const START_DELAY: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The pause after a survey that has found too little for the margin.
const SURVEY_DELAY: Duration = Duration::from_secs(30);
/// A disk with more bytes available keeps its reserve during a restore.
const NEARLY_FULL: u64 = 64 << 20;

/// The file system of an instance's data directory.
#[derive(Clone)]
pub struct Disk {
    data_dir: PathBuf,
    thresholds: Thresholds,
    findings: Findings,
    is_server: bool,
    layout: Arc<Layout>,
    described: Option<Described>,
}

impl Disk {
    /// Nothing is measured yet.
    pub fn new(data_dir: &Path, node: &NodeSettings, is_server: bool) -> Self {
        let (thresholds, findings) = (node.eviction.clone(), node.findings.clone());
        let layout = Arc::new(Layout::new(data_dir, Some(&node.agent_config(data_dir))));
        Self { data_dir: data_dir.to_owned(), thresholds, findings, is_server, layout, described: None }
    }

    /// Keeps the reserve and the finding current until the handle is dropped. The caller holds the lock of the data directory.
    pub fn watch(self) -> AbortOnDropHandle<()> {
        let task = Task::DiskReserve.owned().run(self, |disk| async move {
            tokio::time::sleep(START_DELAY).await;
            let (condition, conditions) = watch::channel(None);
            let commands = async {
                if let Err(error) = room::serve(&disk.data_dir).await {
                    tracing::info!(%error, "cannot make room for commands");
                }
            };
            tokio::join!(disk.keep_margin(condition), disk.clone().keep_finding(conditions), commands);
        });
        AbortOnDropHandle::new(coracle_tasks::spawn(task))
    }

    /// Never returns.
    async fn keep_margin(&self, condition: watch::Sender<Option<Condition>>) {
        let mut next_survey = Instant::now();
        loop {
            let disk = self.clone();
            let polled = coracle_tasks::spawn_blocking(move || (disk.missed_margin(), disk.poll())).await;
            let (missed, found) = polled.unwrap_or_default();
            condition.send_replace(found);
            if let Some(wanted) = missed.filter(|_| Instant::now() >= next_survey) {
                let need = Need { wanted, reach: Kind::EXPENDABLE, goal: Goal::Relief };
                let items = room::survey(&self.data_dir, need.reach).await;
                if room::reclaim(&self.data_dir, need, items).await == Outcome::Exhausted {
                    next_survey = Instant::now() + SURVEY_DELAY;
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// What should be available, if the disk has less.
    ///
    /// The log requests no room, so what is expendable goes one default threshold before any pod would be refused. A server
    /// without an agent reclaims nothing else.
    fn missed_margin(&self) -> Option<Amount> {
        let space = room::measure(&self.data_dir).ok()?;
        let default = space.default_threshold();
        let highest = Amount {
            bytes: self.thresholds.highest(&[Signal::NodeFs, Signal::ImageFs], space.capacity.bytes),
            inodes: self.thresholds.highest(&[Signal::NodeFsInodes, Signal::ImageFsInodes], space.capacity.inodes),
        };
        // No removal satisfies a threshold of the whole disk.
        let highest = highest.combine(space.capacity, |threshold, all| if threshold < all { threshold } else { 0 });
        room::protect(&self.data_dir, highest.bytes);
        let wanted = highest.combine(default, u64::max).plus(default);
        space.lack(wanted).map(|_| wanted)
    }

    fn poll(&self) -> Option<Condition> {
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
        fault.map(Condition::Unwritable).or_else(short)
    }

    fn reserve(&self) -> Reserve {
        Reserve::of(&self.data_dir, self.is_server)
    }

    fn shortages(&self) -> Vec<Shortage> {
        self.thresholds.met(&signals::read_disks(&self.data_dir, &self.data_dir))
    }
}

/// Gives a stopped server's reserve to a restore or a reset, if the disk is nearly full.
pub fn release_reserve(data_dir: &Path) {
    let is_nearly_full = room::measure(data_dir)
        .is_ok_and(|space| space.available.bytes <= space.default_threshold().bytes.min(NEARLY_FULL));
    if is_nearly_full && crate::lock::DataDirLock::holder(data_dir).is_none() {
        Reserve::of(data_dir, true).shrink_to(0);
    }
}

/// Why the disk takes no write, for a command that finds no process to report it. Blocks.
pub fn finding(data_dir: &Path) -> Option<Finding> {
    let condition = Condition::Unwritable(probe::fault(data_dir, MIN_ROOM)?);
    let disk = room::measure(data_dir).unwrap_or_default();
    Some(warning::describe(&Layout::new(data_dir, None), data_dir, &disk, condition))
}
