//! The kept pods in memory, so that a pass reads only the records that are new. All calls block.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::clock;
use coracle_apimachinery::ordering::Gather;
use coracle_common::deleted_pods::{DeletedPod, Namespace};
use parking_lot::RwLock;

use super::policy::{self, Share};
use super::record::{self, Origin, Record};

const RETENTION: Duration = Duration::from_secs(24 * 3600);
/// What a folder takes, and the unit in which files take space.
const BLOCK: u64 = 4096;

/// The clocks at one moment.
#[derive(Clone, Copy, Debug)]
pub(super) struct Now {
    /// The system clock in milliseconds since 1970.
    pub time: i64,
    pub is_trusted: bool,
    pub uptime: Duration,
}

/// The namespaces about which a server is asked.
#[derive(Default)]
pub(super) struct Question {
    pub names: BTreeSet<String>,
    /// The response may be older than the namespace of a pod that was added later.
    pods: BTreeSet<String>,
}

pub(super) struct Index {
    folder: PathBuf,
    max_bytes: u64,
    intake: Arc<RwLock<()>>,
    entries: Vec<Entry>,
}

struct Entry {
    uid: String,
    origin: Origin,
    workload: String,
    bytes: u64,
    /// As in the record.
    time: Option<i64>,
    /// The uptime at which this process first saw the record.
    loaded: Duration,
}

impl Now {
    pub fn read() -> Self {
        Self { time: jiff::Timestamp::now().as_millisecond(), is_trusted: clock::is_trusted(), uptime: clock::uptime() }
    }
}

impl Entry {
    fn load(folder: &Path, uid: &str, now: Now) -> io::Result<Self> {
        let Record { pod, origin, time } = Record::read(folder)?;
        let mut bytes = BLOCK;
        for file in fs::read_dir(folder)? {
            bytes = bytes.saturating_add(file?.metadata()?.len().next_multiple_of(BLOCK));
        }
        Ok(Self { uid: uid.to_owned(), origin, workload: pod.workload, bytes, time, loaded: now.uptime })
    }

    /// The age by the system clock, unless the record has no date or one in the future.
    fn dated_age(&self, now: Now) -> Option<Duration> {
        u64::try_from(now.time.checked_sub(self.time?)?).ok().map(Duration::from_millis)
    }

    /// A lower bound that no clock can change.
    fn observed_age(&self, now: Now) -> Duration {
        now.uptime.saturating_sub(self.loaded)
    }

    fn age(&self, now: Now) -> Duration {
        self.observed_age(now).max(self.dated_age(now).unwrap_or_default())
    }

    fn has_expired(&self, now: Now) -> bool {
        let age = if now.is_trusted { self.age(now) } else { self.observed_age(now) };
        age >= RETENTION
    }

    /// After a failure the old record stays, and the next process repeats the change.
    fn save(&self, root: &Path) {
        let folder = root.join(&self.uid);
        let updated = Record::read(&folder).map(|old| Record { origin: self.origin.clone(), time: self.time, ..old });
        if let Err(error) = updated.and_then(|record| record.write(&folder)) {
            tracing::debug!(%error, uid = self.uid, "failed to update the record of a deleted pod");
        }
    }
}

impl Index {
    pub fn new(folder: PathBuf, max_bytes: u64, intake: Arc<RwLock<()>>) -> Self {
        Self { folder, max_bytes, intake, entries: Vec::new() }
    }

    /// Follows the disk, and removes what has expired or exceeds a bound.
    pub fn maintain(&mut self, now: Now) {
        self.refresh(now);
        for entry in self.entries.iter_mut().filter(|entry| now.is_trusted && entry.dated_age(now).is_none()) {
            entry.time = i64::try_from(entry.observed_age(now).as_millis()).ok().map(|age| now.time - age);
            entry.save(&self.folder);
        }
        self.remove_where(&|entry| entry.has_expired(now));
        while let Some(index) = self.surplus(now) {
            remove(&self.folder.join(self.entries.swap_remove(index).uid));
        }
        self.tidy();
    }

    pub fn list(&self, namespace: &Namespace, is_wanted: &dyn Fn(&DeletedPod) -> bool, now: Now) -> Vec<DeletedPod> {
        self.read(namespace, now).flatten().filter(is_wanted).collect()
    }

    /// Erases the logs of the pods that [`Self::list`] would return. After a failure the pod stays listed.
    pub fn erase(
        &mut self,
        namespace: &Namespace,
        is_wanted: &dyn Fn(&DeletedPod) -> bool,
        now: Now,
    ) -> io::Result<Vec<DeletedPod>> {
        self.refresh(now);
        let mut pods = self.read(namespace, now).collect::<io::Result<Vec<_>>>()?;
        pods.retain(is_wanted);
        for pod in &pods {
            empty_logs(&self.folder.join(&pod.uid))?;
        }
        self.remove_where(&|entry| pods.iter().any(|pod| pod.uid == entry.uid));
        self.tidy();
        Ok(pods)
    }

    fn read<'a>(&'a self, namespace: &'a Namespace, now: Now) -> impl Iterator<Item = io::Result<DeletedPod>> + 'a {
        self.entries.iter().filter(|entry| entry.origin.is(namespace)).map(move |entry| {
            let pod = Record::read(&self.folder.join(&entry.uid))?.pod;
            Ok(DeletedPod { uid: entry.uid.clone(), age_seconds: entry.age(now).as_secs(), ..pod })
        })
    }

    pub fn namespaces(&self) -> Question {
        Question {
            names: self.entries.iter().map(|entry| entry.origin.namespace.clone()).gather(),
            pods: self.entries.iter().map(|entry| entry.uid.clone()).gather(),
        }
    }

    /// Records the uids of the namespaces that are `living`, and removes the pods of all others.
    pub fn follow(&mut self, asked: &Question, living: &[Namespace]) {
        let find = |entry: &Entry| living.iter().find(|namespace| entry.origin.is(namespace));
        self.remove_where(&|entry| asked.pods.contains(&entry.uid) && find(entry).is_none());
        for entry in &mut self.entries {
            if entry.origin.namespace_uid.is_none() && asked.pods.contains(&entry.uid) {
                entry.origin.namespace_uid = find(entry).map(|namespace| namespace.uid.clone());
                entry.save(&self.folder);
            }
        }
        self.tidy();
    }

    fn refresh(&mut self, now: Now) {
        let mut names = self.names();
        self.entries.retain(|entry| names.remove(&entry.uid));
        for name in names.iter().filter(|name| !is_hidden(name)) {
            let folder = self.folder.join(name);
            match Entry::load(&folder, name, now) {
                Ok(entry) => self.entries.push(entry),
                Err(error) if is_incomplete(&error) => remove(&folder),
                Err(error) => tracing::debug!(%error, uid = name, "failed to read the record of a deleted pod"),
            }
        }
    }

    fn names(&self) -> BTreeSet<String> {
        let found = fs::read_dir(&self.folder).into_iter().flatten().flatten();
        found.filter_map(|entry| entry.file_name().into_string().ok()).gather()
    }

    fn surplus(&self, now: Now) -> Option<usize> {
        let shares = self.entries.iter().map(|entry| Share {
            namespace: &entry.origin.namespace,
            workload: &entry.workload,
            bytes: entry.bytes,
            age: entry.age(now),
        });
        policy::surplus(&shares.collect::<Vec<_>>(), self.max_bytes)
    }

    fn remove_where(&mut self, is_doomed: &dyn Fn(&Entry) -> bool) {
        for entry in self.entries.extract_if(.., |entry| is_doomed(entry)) {
            remove(&self.folder.join(entry.uid));
        }
    }

    /// Removes abandoned hidden folders, and with the last pod everything. Whoever is filling one causes another pass.
    fn tidy(&mut self) {
        self.entries.shrink_to_fit();
        let Some(_exclusive) = self.intake.try_write() else { return };
        self.names().iter().filter(|name| is_hidden(name)).for_each(|name| remove(&self.folder.join(name)));
        if self.entries.is_empty() {
            let _ = fs::remove_dir(&self.folder);
        }
    }
}

fn is_hidden(name: &str) -> bool {
    name.starts_with('.')
}

fn is_incomplete(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory | ErrorKind::InvalidData)
}

/// Truncates the logs durably. Removing their names would leave the content to other hard links and to open descriptors.
fn empty_logs(folder: &Path) -> io::Result<()> {
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        if entry.file_name() != record::FILE {
            File::options()
                .write(true)
                .truncate(true)
                .custom_flags(nix::libc::O_NOFOLLOW)
                .open(entry.path())?
                .sync_all()?;
        }
    }
    Ok(())
}

fn remove(folder: &Path) {
    let _ = fs::remove_file(folder.join(record::FILE));
    super::remove(folder);
}
