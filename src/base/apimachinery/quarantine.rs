//! Sets aside an object whose processing ends the process, so that the process comes back and the object can be deleted.
//!
//! While a thread executes work for an object, a slot of the marks file names the object; work that waits has no mark. The file
//! is never synced: it only has to outlive the process. What the next process finds there follows from `after_death`:
//!
//! | state | entered when | effect |
//! | --- | --- | --- |
//! | suspect | it was executing when the process died | it runs on trial: one suspect at a time, with its cost measured |
//! | set aside | the process died in its trial by an abort, after it took `GROWTH`, or after it hung | it is skipped until it changes |
//!
//! A `kill -9` leaves no such evidence, and neither does every fault: without it `DEATHS` in a row are needed, between which
//! the work never finished.
//!
//! Work that exceeds its budget is ended before it harms the process (`unit`), and is set aside at once (`overruns`).

mod marks;
mod overruns;
#[cfg(test)]
mod tests;
mod unit;

use std::future::poll_fn;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::OnceLock;
use std::thread::Thread;
use std::time::Duration;

use coracle_tasks::Task;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

pub use self::marks::ABORTED;
use self::marks::{Mark, Marks, Stage};
pub use self::unit::{SetAside, Unfinished};
use crate::client::Object;

/// The reason of the event about an object that is set aside.
pub const REASON: &str = "SetAside";
/// Bytes by which the process grows in a trial before that counts as evidence.
const GROWTH: i64 = 64 << 20;
/// How often a trial is measured, and after how many measurements without a pause it hangs (10 s).
const SAMPLING: (Duration, u32) = (Duration::from_millis(5), 2000);
/// Deaths in a row that set an object aside without evidence.
const DEATHS: u8 = 4;
/// Suspects, and objects set aside, that are remembered; the oldest go first.
const REMEMBERED: usize = 64;
const STATE: &str = "quarantine.json";
const MARKS: &str = "in-progress";

static CURRENT: OnceLock<Quarantine> = OnceLock::new();

/// Why an object is skipped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// Its work has ended the process.
    Crash,
    /// Its work has exceeded its budget.
    Overrun,
}

/// Shows, or with `None` withdraws, the message about an object under a cause and a key of its own.
pub type Report = Box<dyn Fn(Cause, &str, Option<(Work<'_>, String)>) + Send + Sync>;

/// What a component does for one object. Without [`open`] nothing is marked or reported.
#[derive(Clone, Copy, Debug)]
pub struct Work<'a> {
    /// The loop, such as a controller, `scheduler` or `kubelet`.
    pub component: &'a str,
    /// The key of the object.
    pub key: &'a str,
}

/// Whether work may be done.
#[derive(Debug, PartialEq, Eq)]
pub enum Verdict {
    /// It may.
    Admitted,
    /// Only the part that has not exceeded its budget may.
    OverBudget,
    /// It may not. The message for an event comes with the first refusal.
    SetAside(Option<String>),
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Record {
    component: String,
    key: String,
    /// The state of the object that was worked on; empty for a key without an object.
    version: String,
    /// Deaths since the work last finished.
    deaths: u8,
    is_set_aside: bool,
    #[serde(skip)]
    is_reported: bool,
    /// Bytes by which the process grew in trials since the work last finished.
    #[serde(skip)]
    growth: i64,
}

impl Record {
    fn is(&self, work: Work<'_>) -> bool {
        self.component == work.component && self.key == work.key
    }

    fn finding_key(&self) -> String {
        format!("{}/{}", self.component, self.key)
    }
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct State {
    /// The boot in which a process started that has not stopped cleanly.
    running: Option<String>,
    records: Vec<Record>,
}

/// The one suspect that is being measured.
struct Trial {
    slot: usize,
    /// The size of the process without the suspect's growth.
    baseline: i64,
    samples: u32,
}

struct Quarantine {
    state_path: PathBuf,
    state: Mutex<State>,
    marks: Marks,
    trial: Mutex<Option<Trial>>,
    /// Exists only if the process started with records; none are added later.
    monitor: OnceLock<Thread>,
    report: Report,
}

/// Reads what the last process left and begins to mark work. Returns the marks file if there are suspects: the caller then has
/// to write [`ABORTED`] to its first byte when the process aborts.
///
/// `run_dir` should be in memory. Where it does not outlive the process, as in a container, the marks move to `data_dir`.
///
/// # Errors
/// The marks file cannot be created.
pub fn open(
    data_dir: &Path,
    run_dir: Option<&Path>,
    report: Report,
) -> std::io::Result<Option<&'static std::fs::File>> {
    let state_path = data_dir.join(STATE);
    let stored = std::fs::read(&state_path).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
    let State { running, mut records } = stored.unwrap_or_default();
    let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    // After a power cut the file holds whatever was written back last.
    let has_died = running.as_ref() == Some(&boot);
    let in_memory = run_dir.map(|folder| folder.join(MARKS)).filter(|path| !has_died || path.exists());
    let path = in_memory.unwrap_or_else(|| data_dir.join(MARKS));
    if has_died {
        records = after_death(records, marks::read(&path));
    }
    let has_records = !records.is_empty();
    let state = Mutex::new(State { running: Some(boot), records });
    let marks = Marks::create(path)?;
    let this = Quarantine { state_path, state, marks, trial: Mutex::new(None), monitor: OnceLock::new(), report };
    let this = CURRENT.get_or_init(|| this);
    this.save(&this.state.lock());
    if has_records {
        let monitor = std::thread::Builder::new()
            .name("quarantine".to_owned())
            .spawn(|| Task::Quarantine.run_blocking("", &mut |_| this.monitor()))?;
        this.monitor.get_or_init(|| monitor.thread().clone());
    }
    Ok(has_records.then(|| this.marks.file()))
}

/// Records a clean stop, which clears all suspects and the keys that no change could release.
pub fn close() {
    let Some(this) = CURRENT.get() else { return };
    let mut state = this.state.lock();
    state.running = None;
    state.records.retain(|record| record.is_set_aside && !record.version.is_empty());
    this.save(&state);
    this.marks.remove();
}

/// The keys of a component that are set aside.
#[must_use]
pub fn set_aside(component: &str) -> Vec<String> {
    let Some(this) = with_records() else { return overruns::keys(component) };
    let state = this.state.lock();
    let own = state.records.iter().filter(|record| record.is_set_aside && record.component == component);
    own.map(|record| record.key.clone()).chain(overruns::keys(component)).collect()
}

/// Withdraws the reports of a component when it is dropped: the component has stopped, and no longer sees changes.
pub struct Reports(pub &'static str);

impl Drop for Reports {
    fn drop(&mut self) {
        overruns::release_all(self.0);
        let Some(this) = with_records() else { return };
        for record in this.state.lock().records.iter_mut().filter(|record| record.component == self.0) {
            record.is_reported = false;
            (this.report)(Cause::Crash, &record.finding_key(), None);
        }
    }
}

fn with_records() -> Option<&'static Quarantine> {
    CURRENT.get().filter(|this| this.monitor.get().is_some())
}

/// The records after a death at which `executing` were marked.
fn after_death(mut records: Vec<Record>, executing: Vec<Mark>) -> Vec<Record> {
    records.iter_mut().for_each(|record| record.deaths = 0);
    // A pod may have two marks; that of its trial counts.
    let (trials, others): (Vec<_>, Vec<_>) = executing.into_iter().partition(|mark| mark.stage != Stage::Executing);
    for Mark { stage, deaths, component, key, version } in others.into_iter().chain(trials) {
        let work = Work { component: &component, key: &key };
        // Work that goes on for an object that is set aside, such as its removal, does not release it.
        if records.iter().any(|record| record.is(work) && record.is_set_aside) {
            continue;
        }
        records.retain(|record| !record.is(work));
        let deaths = deaths.saturating_add(1);
        let is_set_aside = stage == Stage::Harmful || (stage == Stage::OnTrial && deaths >= DEATHS);
        records.push(Record { component, key, version, deaths, is_set_aside, ..Record::default() });
    }
    let (set_aside, suspects): (Vec<_>, Vec<_>) = records.into_iter().partition(|record| record.is_set_aside);
    let newest = |records: Vec<Record>| {
        let excess = records.len().saturating_sub(REMEMBERED);
        records.into_iter().skip(excess)
    };
    newest(set_aside).chain(newest(suspects)).collect()
}

impl Quarantine {
    fn save(&self, state: &State) {
        if let Err(error) = marks::replace(&self.state_path, &serde_json::to_vec(state).unwrap_or_default()) {
            tracing::warn!(%error, path = %self.state_path.display(), "failed to save the objects that are set aside");
        }
    }

    /// Writes the evidence while the process can still write. Sleeps between trials.
    fn monitor(&self) {
        loop {
            loop {
                std::thread::sleep(SAMPLING.0);
                let mut trial = self.trial.lock();
                let Some(trial) = trial.as_mut() else { break };
                trial.samples = trial.samples.saturating_add(1);
                if trial.samples >= SAMPLING.1 || anonymous_memory() - trial.baseline >= GROWTH {
                    self.marks.set_stage(trial.slot, Stage::Harmful);
                }
            }
            // Last, so that a restart resumes the trial in progress.
            std::thread::park();
        }
    }

    fn enter<'a>(&'a self, work: Work<'a>) -> Option<Executing<'a>> {
        let slot = self.marks.take_slot()?;
        let mut executing = Executing { quarantine: self, work, slot, is_on_trial: false };
        let suspect = self.monitor.get().and_then(|monitor| {
            Some((monitor, self.state.lock().records.iter().find(|record| record.is(work))?.clone()))
        });
        let Some((monitor, record)) = suspect else {
            self.marks.write(slot, Stage::Executing, 0, work, "");
            return Some(executing);
        };
        // A second suspect does not wait for its turn, which a first one that hangs would never give up: it is not judged.
        let mut trial = self.trial.lock();
        executing.is_on_trial = trial.is_none();
        let stage = match executing.is_on_trial {
            true if record.growth >= GROWTH => Stage::Harmful,
            true => Stage::OnTrial,
            false => Stage::Executing,
        };
        self.marks.write(slot, stage, record.deaths, work, &record.version);
        if executing.is_on_trial {
            *trial = Some(Trial { slot, baseline: anonymous_memory() - record.growth, samples: 0 });
            monitor.unpark();
        }
        Some(executing)
    }

    fn update(&self, work: Work<'_>, change: impl FnOnce(&mut Record)) {
        if let Some(record) = self.state.lock().records.iter_mut().find(|record| record.is(work)) {
            change(record);
        }
    }
}

/// A mark, which is cleared when this is dropped.
struct Executing<'a> {
    quarantine: &'a Quarantine,
    work: Work<'a>,
    slot: usize,
    is_on_trial: bool,
}

impl Drop for Executing<'_> {
    fn drop(&mut self) {
        let trial = self.is_on_trial.then(|| self.quarantine.trial.lock().take()).flatten();
        self.quarantine.marks.release_slot(self.slot);
        if let Some(trial) = trial {
            let growth = (anonymous_memory() - trial.baseline).max(0);
            self.quarantine.update(self.work, |record| record.growth = growth);
        }
    }
}

impl Work<'_> {
    /// Decides before work begins. `version` differs when the object was changed, recreated or deleted, which releases it as a
    /// suspect; it is called for suspects and objects set aside only.
    pub fn check(self, version: impl Fn() -> String) -> Verdict {
        if overruns::holds(self, &version) {
            return Verdict::OverBudget;
        }
        let Some(this) = with_records() else { return Verdict::Admitted };
        let mut state = this.state.lock();
        let Some(record) = state.records.iter_mut().find(|record| record.is(self)) else { return Verdict::Admitted };
        let version = version();
        if record.is_set_aside && record.version == version {
            if std::mem::replace(&mut record.is_reported, true) {
                return Verdict::SetAside(None);
            }
            let Work { component, key } = self;
            let message = format!("{component} has set {key} aside: the process died twice while working on it");
            (this.report)(Cause::Crash, &record.finding_key(), Some((self, message.clone())));
            return Verdict::SetAside(Some(format!("{message}; change or delete it")));
        }
        record.version = version;
        if std::mem::take(&mut record.is_set_aside) {
            (this.report)(Cause::Crash, &record.finding_key(), None);
            this.save(&state);
        }
        Verdict::Admitted
    }

    /// Marks the object while `work` executes.
    pub fn run<T>(self, work: impl FnOnce() -> T) -> T {
        let _executing = CURRENT.get().and_then(|this| this.enter(self));
        work()
    }

    /// Marks the object while `work` is polled. Takes `pin!(work)`, so that a large future is not copied.
    pub async fn drive<F: Future + Unpin>(self, mut work: F) -> F::Output {
        let output = poll_fn(|context| self.run(|| Pin::new(&mut work).poll(context))).await;
        self.finished();
        output
    }

    /// The work has come to its end, which speaks for a suspect.
    pub fn finished(self) {
        overruns::release(self);
        if let Some(this) = with_records() {
            this.update(self, |record| (record.deaths, record.growth) = (0, 0));
        }
    }
}

/// The version of an object for [`Work::check`]: what its user changes, and not what controllers write to its status.
#[must_use]
pub fn version(metadata: &ObjectMeta) -> String {
    let revision = metadata.resource_version.as_ref().filter(|_| metadata.generation.is_none());
    let state = (&metadata.uid, metadata.generation, revision, &metadata.labels, &metadata.annotations);
    digest(state)
}

/// A version for [`Work::check`] of anything else.
pub fn digest(state: impl Hash) -> String {
    format!("{:x}", BuildHasherDefault::<DefaultHasher>::default().hash_one(state))
}

/// [`version`] of a cached object.
#[must_use]
pub fn version_of(object: &Object) -> String {
    #[derive(Deserialize)]
    struct Head {
        metadata: ObjectMeta,
    }
    // A cache of metadata keeps no bytes.
    let by_revision = |_| object.resource_version.to_string();
    object.decode().map_or_else(by_revision, |head: Head| version(&head.metadata))
}

/// Resident bytes of the process that no file backs.
fn anonymous_memory() -> i64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap_or_default();
    line.trim_end_matches("kB").trim().parse::<i64>().unwrap_or(0) << 10
}
