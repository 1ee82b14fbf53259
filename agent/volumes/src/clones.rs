//! Fills new `local-path` volumes with copies of others on this node.
//!
//! A copy grows in a hidden folder and gets the volume's name by one rename, so no pod sees a part of it. The provisioner repeats
//! its request until the copy is made, and then commits it. A copy that it has stopped requesting is removed.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use coracle_common::query::Query;
use coracle_runtime::project_quota;
use coracle_tasks::Task;
use parking_lot::Mutex;
use serde::Serialize;

use super::VolumeError;
use super::consistent_copy::{Failure, Node, Order, sync};
use super::hidden::Hidden;
use super::host::VolumeHost;
use super::local_path::{self, Place};
use super::pauses::Users;

/// On the folder of a clone: the name of its volume.
const MARK: &str = "trusted.coracle.clone";
/// Copies at once, of different namespaces.
const RUNNING_MAX: usize = 2;
/// How long a copy lasts without a request.
const LEASE: Duration = Duration::from_secs(60);
/// How long a namespace keeps its place without a request. The provisioner sends one every 5 s.
const PLACE_KEPT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A failed copy is repeated after ten times as long as it took, within these bounds.
const RETRY_DELAY: (Duration, Duration) = (Duration::from_secs(20), Duration::from_secs(3600));

/// The copies of this node, by the path of their volume.
#[derive(Clone, Default)]
pub(crate) struct Clones {
    jobs: Arc<Mutex<BTreeMap<PathBuf, Arc<Job>>>>,
    queue: Arc<Mutex<Queue>>,
}

/// The namespaces that wait for a copy, in their order, each with the time of its last request.
#[derive(Default)]
struct Queue(Vec<(String, Instant)>);

struct Job {
    /// The name of the new PersistentVolume.
    volume: String,
    source: PathBuf,
    users: Users,
    place: Place,
    bytes: u64,
    state: Mutex<State>,
}

struct State {
    phase: Phase,
    requested: Instant,
    is_cancelled: bool,
}

#[derive(Clone)]
enum Phase {
    Copying {
        percent: u8,
    },
    Copied,
    Committing,
    Committed {
        limited: bool,
        pause: Duration,
    },
    /// `is_of_pods`: it is repeated as soon as no pod uses the source.
    Failed {
        message: String,
        retry: Instant,
        is_of_pods: bool,
    },
}

/// The state of a copy.
#[derive(Debug, PartialEq, Serialize)]
#[serde(tag = "state", rename_all = "camelCase", rename_all_fields = "camelCase")]
pub enum Response {
    /// Behind other copies.
    Waiting,
    Copying {
        percent: u8,
    },
    Copied,
    Committed {
        path: PathBuf,
        limited: bool,
        pause_milliseconds: Option<u64>,
    },
}

/// Starts, continues or commits the copy of the folder `source`, of the `claim` in `namespace`, to the `folder` in `base`.
///
/// # Errors
/// The query is invalid, the folder exists, or the copy has failed.
pub async fn request(host: &VolumeHost, node: Node, query: &Query) -> Result<Response, VolumeError> {
    let text = |key| query.get(key).unwrap_or_default().to_owned();
    let users = Users { namespace: text("namespace"), claims: vec![text("claim")], uids: Vec::new() };
    let state = State { phase: Phase::Copying { percent: 0 }, requested: Instant::now(), is_cancelled: false };
    let (place, bytes) =
        (local_path::locate(host, "custom", query)?.for_copy(host), local_path::requested_bytes(query)?.get());
    let source = super::k3s_paths::resolve(host, text("source"))?.into();
    let job = Job { volume: text("volume"), source, users, place, bytes, state: Mutex::new(state) };
    let (clones, is_commit) = (host.clones.clone(), query.is_set("commit"));
    host.exclusively(&job.place.folder.clone(), move || clones.request(job, is_commit, node)).await
}

/// Ends the copy for the `volume`, unless it is being committed.
pub fn cancel(host: &VolumeHost, query: &Query) {
    host.clones.cancel(query.get("volume").unwrap_or_default());
}

impl Clones {
    /// Ends those that are not being committed, and returns whether any is left.
    pub fn discard(&self) -> bool {
        let jobs = self.jobs.lock();
        jobs.values().filter(|job| job.is_running()).map(|job| job.state.lock().is_cancelled = true).count() > 0
    }

    fn cancel(&self, volume: &str) {
        self.jobs
            .lock()
            .values()
            .filter(|job| job.volume == volume)
            .for_each(|job| job.state.lock().is_cancelled = true);
    }

    fn request(&self, wanted: Job, is_commit: bool, node: Node) -> Result<Response, VolumeError> {
        let path = wanted.place.path()?;
        let known = {
            let mut jobs = self.jobs.lock();
            jobs.retain(|_, job| job.is_running() || job.is_remembered());
            jobs.get(&path).cloned()
        };
        let is_remedied = |job: &Arc<Job>| {
            let is_of_pods = matches!(job.state.lock().phase, Phase::Failed { is_of_pods: true, .. });
            is_of_pods && local_path::users(&node.pods_dir, &job.source).is_empty()
        };
        match known.filter(|job| !is_remedied(job)) {
            Some(job) if (&job.source, &job.volume) == (&wanted.source, &wanted.volume) => {
                return job.respond(path, is_commit);
            }
            // Its lease will end.
            Some(job) if job.is_running() => return Ok(Response::Waiting),
            _ => {}
        }
        if wanted.was_committed(&path) {
            let limited =
                project_quota::set_limit(&path, wanted.bytes).map_err(VolumeError::io("set the quota of", &path))?;
            return wanted.place.sync().map(|()| Response::Committed { path, limited, pause_milliseconds: None });
        }
        if fs::read_dir(&path).is_ok_and(|mut entries| entries.next().is_some()) {
            return Err(VolumeError::Invalid(format!("{path:?} has files already, and a clone replaces none")));
        }
        let (job, mut jobs) = (Arc::new(wanted), self.jobs.lock());
        let running: Vec<_> =
            jobs.values().filter(|it| it.is_running()).map(|it| it.users.namespace.as_str()).collect();
        if !self.queue.lock().admits(&job.users.namespace, &running, Instant::now()) {
            return Ok(Response::Waiting);
        }
        let (own, thread) = (job.clone(), std::thread::Builder::new().name("volume-copy".into()));
        thread.spawn(move || own.run(&node)).map_err(VolumeError::io("copy", &job.source))?;
        jobs.insert(path.clone(), job.clone());
        drop(jobs);
        job.respond(path, false)
    }
}

impl Queue {
    /// Without an order, the namespace with the most requests would get every free turn.
    fn admits(&mut self, namespace: &str, running: &[&str], now: Instant) -> bool {
        if running.contains(&namespace) {
            return false;
        }
        self.0.retain(|(_, requested)| now.duration_since(*requested) < PLACE_KEPT);
        let ahead = self.0.iter().take_while(|(other, _)| other != namespace).count();
        self.0.retain(|(other, _)| other != namespace);
        let is_admitted = running.len() + ahead < RUNNING_MAX;
        if !is_admitted {
            self.0.insert(ahead, (namespace.to_owned(), now));
        }
        is_admitted
    }
}

impl State {
    fn is_wanted(&self) -> bool {
        !self.is_cancelled && self.requested.elapsed() < LEASE
    }
}

impl Job {
    /// Also by an earlier agent. Only a commit creates a folder with the name of a clone's volume in its own, or in its mark.
    fn was_committed(&self, path: &Path) -> bool {
        let mut mark = vec![0; self.volume.len()];
        let is_marked = rustix::fs::lgetxattr(path, MARK, &mut mark[..]).is_ok() && mark == self.volume.as_bytes();
        !self.volume.is_empty() && (is_marked || (self.place.folder.contains(&self.volume) && path.is_dir()))
    }

    fn is_running(&self) -> bool {
        !matches!(self.state.lock().phase, Phase::Committed { .. } | Phase::Failed { .. })
    }

    fn is_remembered(&self) -> bool {
        let state = self.state.lock();
        match state.phase {
            Phase::Failed { retry, .. } => Instant::now() < retry,
            _ => state.is_wanted(),
        }
    }

    fn respond(&self, path: PathBuf, is_commit: bool) -> Result<Response, VolumeError> {
        loop {
            let mut state = self.state.lock();
            state.requested = Instant::now();
            match state.phase.clone() {
                Phase::Copying { percent } => return Ok(Response::Copying { percent }),
                Phase::Copied if is_commit => state.phase = Phase::Committing,
                Phase::Copied => return Ok(Response::Copied),
                Phase::Committing => {}
                Phase::Committed { limited, pause } => {
                    let pause_milliseconds = u64::try_from(pause.as_millis()).ok().filter(|_| !pause.is_zero());
                    return Ok(Response::Committed { path, limited, pause_milliseconds });
                }
                Phase::Failed { message, .. } => return Err(VolumeError::Invalid(message)),
            }
            drop(state);
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    fn run(&self, node: &Node) {
        let begun = Instant::now();
        let result = Task::BlockingWork.contain(&self.place.folder, || self.fill(node));
        let delay = if matches!(result, Some(Err(Failure::Cancelled))) {
            Duration::ZERO
        } else {
            (begun.elapsed() * 10).clamp(RETRY_DELAY.0, RETRY_DELAY.1)
        };
        let is_of_pods = matches!(result, Some(Err(Failure::TooSlow | Failure::Freeze(_))));
        let failed = |message| Phase::Failed { message, retry: Instant::now() + delay, is_of_pods };
        self.state.lock().phase = match result {
            Some(result) => result.unwrap_or_else(|failure| failed(failure.to_string())),
            None => failed("the copy has failed with an internal error".to_owned()),
        };
    }

    fn fill(&self, node: &Node) -> Result<Phase, Failure> {
        let hidden = Hidden::create(&node.pods_dir, &self.place, self.bytes)?;
        let (target, limited) = (hidden.data.as_path(), hidden.is_limited);
        // Without extended attributes, the folder's name must do.
        let _ = rustix::fs::lsetxattr(target, MARK, self.volume.as_bytes(), rustix::fs::XattrFlags::empty());
        let report = |percent| {
            let mut state = self.state.lock();
            state.phase = Phase::Copying { percent };
            state.is_wanted()
        };
        let pairs = [(self.source.as_path(), target)];
        let pause = Order { node, pairs: &pairs, users: self.users.clone(), prepare: None, report: &report }
            .run(Vec::new())?
            .pause;
        sync(target)?;
        self.state.lock().phase = Phase::Copied;
        while matches!(self.state.lock().phase, Phase::Copied) {
            if !self.is_remembered() {
                return Err(Failure::Cancelled);
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        let path = self.place.make_parent()?;
        // It replaces an empty folder, and nothing else.
        fs::rename(target, &path).map_err(VolumeError::io("create", &path))?;
        self.place.sync()?;
        Ok(Phase::Committed { limited, pause })
    }
}

#[cfg(test)]
mod tests {
    use coracle_runtime::fake::FakeRuntime;

    use super::*;

    #[test]
    fn a_free_turn_goes_to_the_namespace_that_has_waited_longest_and_still_requests_it() {
        let mut queue = Queue::default();
        let now = Instant::now();
        assert!(!queue.admits("many", &["huge", "many"], now));
        assert!(!queue.admits("bank", &["huge", "many"], now));
        assert!(!queue.admits("many", &["huge"], now));
        assert!(queue.admits("bank", &["huge"], now));
        assert!(!queue.admits("bank", &["huge"], now));
        assert!(queue.admits("bank", &["huge"], now + PLACE_KEPT));
    }

    #[test]
    fn a_copy_is_hidden_until_its_commit_and_goes_when_it_is_cancelled() {
        let dir = tempfile::tempdir().unwrap();
        let (source, base) = (dir.path().join("source"), dir.path().join("storage"));
        fs::create_dir(&source).unwrap();
        fs::write(source.join("file"), "kept").unwrap();
        let (runtime, pods_dir) = (Arc::new(FakeRuntime::default()), dir.path().join("pods"));
        let node = Node { runtime, reserve: Arc::new(|_| (0, 0)), pauses: Default::default(), pods_dir };
        let request = |clones: &Clones, volume: &str, folder: &str, is_commit| {
            let state = State { phase: Phase::Copying { percent: 0 }, requested: Instant::now(), is_cancelled: false };
            let place = Place { base: base.clone(), folder: folder.into(), is_in_storage: true };
            let (volume, source, state) = (volume.into(), source.clone(), Mutex::new(state));
            clones.request(
                Job { volume, source, users: Users::default(), place, bytes: 1 << 20, state },
                is_commit,
                node.clone(),
            )
        };
        let (clones, deadline) = (Clones::default(), Instant::now() + LEASE * 10);
        let copy = |volume, folder| {
            while request(&clones, volume, folder, false).unwrap() != Response::Copied {
                assert!(Instant::now() < deadline);
                std::thread::sleep(POLL_INTERVAL);
            }
        };
        copy("pvc-1", "a");
        assert_eq!(request(&clones, "pvc-2", "b", false).unwrap(), Response::Waiting);
        clones.cancel("pvc-1");
        assert!(!clones.jobs.lock()[&base.join("a")].state.lock().is_wanted());
        copy("pvc-2", "b");
        assert!(!base.join("b").exists() && fs::read_dir(&base).unwrap().count() == 1);
        for clones in [&clones, &Clones::default()] {
            assert!(matches!(request(clones, "pvc-2", "b", true), Ok(Response::Committed { .. })));
        }
        assert_eq!((fs::read(base.join("b/file")).unwrap(), fs::read_dir(&base).unwrap().count()), (b"kept".into(), 1));
        assert!(request(&clones, "pvc-3", "b", false).unwrap_err().to_string().contains("has files already"));
    }
}
