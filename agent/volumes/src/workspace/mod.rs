//! The node's part of backups, restores and moves: it serves the requests of [`coracle_volume_types`].
//!
//! | module | what it holds |
//! | --- | --- |
//! | here | workspaces, their leases, and the dispatch of actions |
//! | `stage`, `hooks` | the consistent copy for a backup, and the commands around it |
//! | `resting` | the parts of a volume that such a copy mounts instead |
//! | `transfer`, `pipe` | the passes of a move, and their way to and from the leader |
//! | `exchange` | puts a folder in the place of a volume, and sets aside what was there |
//! | `host_folder` | what the folder of a `local` or `hostPath` volume holds, and the filling of a mount point |
//!
//! Each workspace has a thread, which removes it once it is closed and its actions have ended.

mod exchange;
mod hooks;
pub(crate) mod host_folder;
mod pipe;
mod resting;
mod stage;
mod transfer;

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::Thread;
use std::time::{Duration, Instant};

use coracle_host::tree::{self, CopyError, RestingPart, Sender};
use coracle_volume_types::{self as types, Action, Blank, FailureKind, Hook, LEASE, Reply, Request, Survey};
use parking_lot::{Mutex, RwLock};

use self::pipe::Pipe;
use super::VolumeError;
use super::consistent_copy::{Failure, Node};
use super::hidden::Hidden;
use super::host::VolumeHost;
use super::local_path::{self, Place};

/// A move has one for each of its up to 32 volumes. This leaves room for all operations that the leader runs at once.
const WORKSPACES_MAX: usize = 256;
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Why an action has failed.
#[derive(Debug, thiserror::Error)]
pub enum WorkError {
    #[error(
        "the node has discarded its copy, because its agent has restarted, its disk ran low or the leader was silent"
    )]
    Lost,
    #[error("{path:?} is still in use by the pod with uid {uid}")]
    InUse { path: PathBuf, uid: String },
    #[error("{0}")]
    Hook(String),
    #[error(transparent)]
    Volume(#[from] VolumeError),
    #[error(transparent)]
    Copy(#[from] Failure),
}

impl From<CopyError> for WorkError {
    fn from(error: CopyError) -> Self {
        Self::Copy(error.into())
    }
}

/// The workspaces of this node, by name.
#[derive(Clone, Default)]
pub(crate) struct Workspaces(Arc<Mutex<BTreeMap<String, Arc<Workspace>>>>);

struct Workspace {
    /// Every action holds it for reading, so that the folders outlast the action.
    folders: RwLock<Vec<(Place, Hidden)>>,
    /// It takes room on the disk.
    takes_room: AtomicBool,
    /// The namespace in which it has begun to run hooks.
    hooked: Mutex<String>,
    /// Hooks that must run before it ends.
    pending_hooks: Mutex<Vec<Hook>>,
    /// What is mounted in each folder.
    mounted: Mutex<Vec<Vec<RestingPart>>>,
    renewed: Mutex<Instant>,
    is_closed: AtomicBool,
    /// It is closed, and nothing is left but to remove its folders.
    is_over: AtomicBool,
    keeper: OnceLock<Thread>,
    percent: AtomicU8,
    sender: Mutex<Option<Sender>>,
    pipe: Pipe,
}

/// What the actions of one request work with.
struct Work<'a> {
    host: &'a VolumeHost,
    node: &'a Node,
    workspace: &'a Workspace,
    folders: &'a [(Place, Hidden)],
}

/// Performs the request. It continues if its caller stops waiting, until the workspace is closed.
pub async fn request(host: &VolumeHost, node: Node, request: Request) -> Reply {
    let own = host.clone();
    let result = match request.action {
        // Without a thread, so that busy ones delay no lease.
        Action::Renew => host.workspaces.renew(&request.workspace),
        _ => blocking(move || own.workspaces.perform(&own, &node, request)).await,
    };
    result.unwrap_or_else(|error| {
        let kind = match error {
            WorkError::Lost => FailureKind::Lost,
            WorkError::InUse { .. } => FailureKind::InUse,
            WorkError::Hook(_) => FailureKind::Hook,
            WorkError::Volume(_) | WorkError::Copy(_) => FailureKind::Other,
        };
        Reply::Failed { kind, message: error.to_string() }
    })
}

/// See [`types::READ`].
///
/// # Errors
/// The workspace is gone.
pub async fn read(host: &VolumeHost, workspace: &str) -> Result<Vec<u8>, WorkError> {
    let workspace = host.workspaces.get(workspace)?;
    blocking(move || workspace.pipe.take(&|| workspace.check()).map_err(|_| WorkError::Lost)).await
}

/// See [`types::WRITE`].
///
/// # Errors
/// The workspace is gone.
pub async fn write(host: &VolumeHost, workspace: &str, part: Vec<u8>) -> Result<(), WorkError> {
    let workspace = host.workspaces.get(workspace)?;
    blocking(move || workspace.pipe.put(part, &|| workspace.check()).map_err(|_| WorkError::Lost)).await
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, WorkError> + Send + 'static,
) -> Result<T, WorkError> {
    let failed = |error| VolumeError::io("run", PathBuf::new())(io::Error::other(error));
    coracle_tasks::spawn_blocking(work).await.map_err(failed)?
}

impl Workspaces {
    /// Closes those that take room, and returns whether any is left.
    pub fn discard(&self) -> bool {
        let all = self.0.lock();
        all.values()
            .filter(|workspace| workspace.takes_room.load(Ordering::Relaxed))
            .map(|workspace| workspace.close())
            .count()
            > 0
    }

    /// Whether a closed one may still run hooks in the namespace.
    fn is_concluding(&self, namespace: &str) -> bool {
        self.0.lock().values().any(|workspace| workspace.check().is_err() && *workspace.hooked.lock() == namespace)
    }

    fn is_freeing_room(&self) -> bool {
        self.0.lock().values().any(|workspace| workspace.is_freeing_room())
    }

    fn get(&self, name: &str) -> Result<Arc<Workspace>, WorkError> {
        self.0.lock().get(name).filter(|workspace| workspace.check().is_ok()).cloned().ok_or(WorkError::Lost)
    }

    fn renew(&self, name: &str) -> Result<Reply, WorkError> {
        let workspace = self.get(name)?;
        *workspace.renewed.lock() = Instant::now();
        Ok(Reply::Progress { percent: workspace.percent.load(Ordering::Relaxed) })
    }

    fn perform(
        &self,
        host: &VolumeHost,
        node: &Node,
        Request { workspace, action }: Request,
    ) -> Result<Reply, WorkError> {
        let within = |action: &mut dyn FnMut(Work<'_>) -> Result<Reply, WorkError>| {
            let workspace = self.get(&workspace)?;
            let folders = workspace.folders.read();
            workspace.check().map_err(|_| WorkError::Lost)?;
            let result = action(Work { host, node, workspace: &workspace, folders: &folders });
            result.map_err(|error| if workspace.check().is_err() { WorkError::Lost } else { error })
        };
        match &action {
            Action::Open { blanks } => self.open(host, node, &workspace, blanks),
            Action::Renew => self.renew(&workspace),
            Action::Close => Ok(self.close(&workspace)),
            Action::Survey { places } => within(&mut |work| {
                let paths = places.iter().map(|place| existing(host, place));
                paths.map(|path| work.survey(&path?).map(reported)).collect::<Result<_, _>>().map(Reply::Surveyed)
            }),
            Action::Stage { namespace, claims, hooks, resting_seconds } => {
                within(&mut |work| work.stage(namespace, claims, hooks, *resting_seconds))
            }
            Action::Verify => within(&mut |work| work.verify()),
            Action::Conclude => within(&mut |work| work.workspace.conclude(node).map(Reply::Warnings)),
            Action::Send { place, is_last } => within(&mut |work| work.send(&existing(host, place)?, *is_last)),
            Action::Share => {
                within(&mut |work| local_path::share(&work.first()?.1.data).map(|()| Reply::Done).map_err(Into::into))
            }
            Action::Receive => within(&mut |work| work.receive()),
            Action::Digest { place } => within(&mut |work| work.digest(place.as_ref())),
            Action::Commit { aside } => within(&mut |work| {
                let (place, hidden) = work.first()?;
                work.put(&hidden.data, place, aside)
            }),
            Action::Revert { place, from, aside } => within(&mut |work| {
                let place = locate(host, place)?;
                work.put(&exchange::aside_path(&place, from)?, &place, aside)
            }),
            Action::Inspect { place } => found(&locate(host, place)?.path()?),
            Action::SetAside { place, aside } => exchange::set_aside(node, &locate(host, place)?, aside),
            Action::Release { place } => exchange::release(&locate(host, place)?),
            Action::Examine { place, seen } => {
                let path = locate(host, place)?.path()?;
                Ok(Reply::Examined(host_folder::examine(&node.pods_dir, &host.node_secret, &path, *seen)?))
            }
            Action::Unpack { place } => {
                let path = existing(host, place)?;
                require_unused(node, &path)?;
                host_folder::unpack(&path)?;
                Ok(Reply::Done)
            }
        }
    }

    fn open(&self, host: &VolumeHost, node: &Node, name: &str, blanks: &[Blank]) -> Result<Reply, WorkError> {
        if !blanks.is_empty() {
            self.wait_while(&|_, it| it.is_freeing_room());
        }
        let (mut folders, mut places, mut paths) = (Vec::new(), Vec::new(), Vec::new());
        for blank in blanks {
            let place = locate(host, &blank.place)?;
            let hidden = Hidden::create(&node.pods_dir, &place.for_copy(host), blank.quota)?;
            if blank.needed > 0 {
                node.check_room(&hidden.data, blank.needed)?;
            }
            places.push(place.path()?.display().to_string());
            paths.push(hidden.data.display().to_string());
            folders.push((place, hidden));
        }
        let workspace = Arc::new(Workspace {
            takes_room: AtomicBool::new(!folders.is_empty()),
            hooked: Mutex::default(),
            pending_hooks: Mutex::default(),
            mounted: Mutex::default(),
            folders: RwLock::new(folders),
            renewed: Mutex::new(Instant::now()),
            is_closed: AtomicBool::new(false),
            is_over: AtomicBool::new(false),
            keeper: OnceLock::new(),
            percent: AtomicU8::new(0),
            sender: Mutex::new(None),
            pipe: Pipe::default(),
        });
        let mut all = self.0.lock();
        if all.len() >= WORKSPACES_MAX || all.contains_key(name) {
            drop(all);
            return Err(VolumeError::Invalid(format!(
                "the node has {WORKSPACES_MAX} workspaces, or one named {name:?}"
            ))
            .into());
        }
        let (registry, own, key) = (self.clone(), workspace.clone(), name.to_owned());
        let (node, runtime) = (node.clone(), tokio::runtime::Handle::current());
        let thread = std::thread::Builder::new().name("volume-work".into()).spawn(move || {
            while own.check().is_ok() {
                std::thread::park_timeout(POLL_INTERVAL);
            }
            let folders = std::mem::take(&mut *own.folders.write());
            own.is_over.store(own.pending_hooks.lock().is_empty(), Ordering::Release);
            drop(folders);
            // Other copies must not wait for its hooks.
            own.takes_room.store(false, Ordering::Relaxed);
            let _entered = runtime.enter();
            if let Err(error) = own.conclude(&node) {
                tracing::warn!(error = error.to_string().lines().next(), "a hook of an interrupted backup has failed");
            }
            registry.0.lock().remove(&key);
        });
        let thread = thread.map_err(VolumeError::io("start a thread for", name))?;
        workspace.keeper.get_or_init(|| thread.thread().clone());
        all.insert(name.to_owned(), workspace);
        Ok(Reply::Opened { places, folders: paths })
    }

    /// Closes all whose names begin with `prefix`, and waits until their actions have ended and their hooks have run. Removing a copy
    /// can take longer than making it, so only the next workspace that needs room waits for that.
    fn close(&self, prefix: &str) -> Reply {
        self.wait_while(&|name, it| {
            name.starts_with(prefix) && {
                it.close();
                !it.is_over.load(Ordering::Acquire)
            }
        });
        Reply::Done
    }

    /// Waits while the condition holds for any workspace, but not longer than a lease.
    fn wait_while(&self, condition: &dyn Fn(&str, &Workspace) -> bool) {
        let begun = Instant::now();
        while self.0.lock().iter().filter(|(name, it)| condition(name, it)).count() > 0 && begun.elapsed() < LEASE {
            std::thread::sleep(POLL_INTERVAL / 20);
        }
    }
}

impl Workspace {
    fn close(&self) {
        self.is_closed.store(true, Ordering::Relaxed);
        self.keeper.get().inspect(|keeper| keeper.unpark());
    }

    fn is_freeing_room(&self) -> bool {
        self.check().is_err() && self.takes_room.load(Ordering::Relaxed)
    }

    /// Fails once the workspace is closed or its lease has ended.
    fn check(&self) -> io::Result<()> {
        if self.renewed.lock().elapsed() > LEASE {
            self.close();
        }
        if self.is_closed.load(Ordering::Relaxed) { Err(io::Error::other(WorkError::Lost)) } else { Ok(()) }
    }
}

impl Work<'_> {
    fn first(&self) -> Result<&(Place, Hidden), WorkError> {
        self.folders.first().ok_or_else(|| VolumeError::Invalid("the workspace has no folder".to_owned()).into())
    }

    fn survey(&self, path: &Path) -> Result<tree::Survey, WorkError> {
        let is_used = !local_path::users(&self.node.pods_dir, path).is_empty();
        let found = tree::survey(path, is_used, &mut |_| self.workspace.check());
        Ok(found.map_err(VolumeError::io("read", path))?)
    }
}

fn reported(tree::Survey { files, bytes, holes, length, fingerprint, quiet_seconds }: tree::Survey) -> Survey {
    let fingerprint = fingerprint.map(|number| format!("{number:032x}"));
    Survey { files, bytes, holes, length, fingerprint, quiet_seconds }
}

pub(crate) fn locate(host: &VolumeHost, types::Place { base, folder }: &types::Place) -> Result<Place, VolumeError> {
    if base == "/" {
        return Ok(Place { base: base.into(), is_in_storage: false, ..Place::new(host, "", folder)? });
    }
    let path = super::k3s_paths::resolve(host, format!("{base}/{folder}"))?;
    crate::replicated::require_mounted(Path::new(&path))?;
    let base = path.strip_suffix(folder.as_str()).and_then(|base| base.strip_suffix('/')).unwrap_or(base);
    Place::new(host, base, folder)
}

/// The path of a volume. A missing one must never pass for an empty one.
fn existing(host: &VolumeHost, place: &types::Place) -> Result<PathBuf, VolumeError> {
    let path = locate(host, place)?.path()?;
    if path.is_dir() { Ok(path) } else { Err(VolumeError::Invalid(format!("the directory {path:?} is missing"))) }
}

fn found(path: &Path) -> Result<Reply, WorkError> {
    let inode = match std::fs::metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        // An error of the disk does not show that the data is gone.
        found => Some(found.map_err(VolumeError::io("open", path))?.ino()),
    };
    let disk = crate::usage::of_file_system(path).ok().filter(|disk| disk.capacity_bytes > 0);
    Ok(Reply::Found { path: path.display().to_string(), inode, free_bytes: disk.map(|disk| disk.available_bytes) })
}

fn require_unused(node: &Node, path: &Path) -> Result<(), WorkError> {
    match local_path::users(&node.pods_dir, path).pop() {
        Some(uid) => Err(WorkError::InUse { path: path.to_owned(), uid }),
        None => Ok(()),
    }
}
