//! Creates, starts, stops and removes a cluster. Each step can be interrupted, and [`Locked::remove`] then still finds everything.

use std::fs::{self, File, TryLockError};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use coracle_apimachinery::error_chain::explain;
use coracle_host::tree;
use nix::fcntl::{AT_FDCWD, AtFlags};
use serde::Serialize;

use crate::cgroups::Cgroup;
use crate::control::{Request, Status};
use crate::error::{Step, unless_missing};
use crate::folder::{Cluster, DATA_DIR, RECORD, Record, UserFile, tail};
use crate::lock::{create_and_lock, lock_existing};
use crate::network::{addresses, uplink};
use crate::spec::Spec;
use crate::{DevError, cache, keeper, node};

const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How long a keeper may take to open its socket. It may have to wait for `firewall-cmd`.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a keeper may take to respond and to exit before it is killed.
const QUIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Whether a cluster runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum State {
    Running,
    /// Its keeper is starting, exiting or hung.
    Unresponsive,
    Stopped,
}

/// A cluster that no other command creates, starts, stops or removes until this is dropped.
pub struct Locked {
    pub cluster: Cluster,
    lock: File,
}

impl Cluster {
    /// Writes the record of a new cluster.
    ///
    /// # Errors
    /// The name is taken, or the host's routes leave no addresses.
    pub fn create(&self, spec: Spec, kubeconfig: UserFile) -> Result<Locked, DevError> {
        let subnet = addresses::subnet(&addresses::routes()?)?;
        let lock = create_and_lock(&self.dir, File::lock).step(format_args!("create {}", self.dir.display()))?;
        if self.dir.join(RECORD).exists() {
            return Err(DevError::Exists(self.name().to_owned()));
        }
        self.refuse_foreign_folder()?;
        let locked = Locked { cluster: self.clone(), lock };
        let record =
            Record { api_port: spec.api_port, spec, created: jiff::Timestamp::now().as_second(), subnet, kubeconfig };
        let saved = coracle_common::files::private_folder(&self.dir).step("protect the cluster's folder");
        if let Err(error) = saved.and_then(|()| self.save(&record)) {
            let _ = locked.delete();
            return Err(error);
        }
        Ok(locked)
    }

    /// Waits for other commands. Returns `None` if the cluster has no folder.
    ///
    /// # Errors
    /// The folder belongs to something else.
    pub fn lock(&self) -> Result<Option<Locked>, DevError> {
        let lock = lock_existing(&self.dir, File::lock).step(format_args!("lock {}", self.dir.display()))?;
        let Some(lock) = lock else { return Ok(None) };
        if !self.dir.join(RECORD).exists() {
            self.refuse_foreign_folder()?;
        }
        Ok(Some(Locked { cluster: self.clone(), lock }))
    }

    /// Its state, with the keeper's report if it is running.
    #[must_use]
    pub fn state(&self) -> (State, Option<Status>) {
        match self.request_within(&Request::Status, QUIT_TIMEOUT) {
            Ok(status) => (State::Running, Some(status)),
            Err(_) if self.has_keeper() => (State::Unresponsive, None),
            Err(_) => (State::Stopped, None),
        }
    }

    /// Whether each node has learned the addresses of all servers, so that it can lose the one through which it has joined.
    #[must_use]
    pub fn nodes_know_all_servers(&self, status: &Status) -> bool {
        let servers = status.nodes.iter().filter(|node| node.role == crate::spec::Role::Server);
        let addresses: Vec<String> = servers.map(|server| format!("{}:{}", server.address, node::API_PORT)).collect();
        status.nodes.iter().all(|node| {
            let list = fs::read_to_string(self.node_root(&node.name).join(DATA_DIR).join("agent/servers.json"));
            addresses.len() == 1 || list.is_ok_and(|list| addresses.iter().all(|address| list.contains(address)))
        })
    }

    fn has_keeper(&self) -> bool {
        File::open(self.keeper_lock()).is_ok_and(|lock| matches!(lock.try_lock_shared(), Err(TryLockError::WouldBlock)))
    }

    /// Without a record, the folder may hold only an unfinished one.
    fn refuse_foreign_folder(&self) -> Result<(), DevError> {
        let foreign = || DevError::Foreign(self.dir.clone());
        let mut entries = fs::read_dir(&self.dir).map_err(|_| foreign())?.flatten();
        let is_own = |entry: fs::DirEntry| entry.path() == self.dir.join(format!("{RECORD}.tmp"));
        if entries.all(is_own) && !self.dir.is_symlink() { Ok(()) } else { Err(foreign()) }
    }
}

impl Locked {
    /// The lock for a child process, which then keeps other commands waiting even if this process is killed.
    ///
    /// # Errors
    /// This process has too many open files.
    pub fn share(&self) -> std::io::Result<File> {
        self.lock.try_clone()
    }

    /// Starts the keeper unless it is running. The nodes are starting when this returns.
    ///
    /// # Errors
    /// The keeper has failed, and the cluster is stopped.
    pub fn start(&self) -> Result<Status, DevError> {
        let mut record = self.cluster.record()?;
        let status = match self.cluster.state() {
            (_, Some(status)) => status,
            _ => self.spawn_keeper().inspect_err(|_| drop(self.release()))?,
        };
        if record.api_port != Some(status.api_port) {
            record.api_port = Some(status.api_port);
            self.cluster.save(&record)?;
        }
        Ok(status)
    }

    /// Shuts the nodes down gracefully, and keeps their data.
    ///
    /// # Errors
    /// Something of the cluster remains on the host.
    pub fn stop(&self) -> Result<(), DevError> {
        self.end_keeper(&Request::Stop, keeper::STOP_TIMEOUT + QUIT_TIMEOUT);
        self.release().map(drop)
    }

    /// Kills the nodes, and deletes all that the cluster has except its pulled images. Returns warnings about those.
    ///
    /// # Errors
    /// Something remains, and so does the record for another attempt.
    pub fn remove(self) -> Result<Vec<String>, DevError> {
        self.end_keeper(&Request::Quit, QUIT_TIMEOUT);
        self.release()?;
        let warning = match cache::take_from(&self.cluster) {
            Ok(false) => None,
            Ok(true) => Some(format!(
                "the cache of images has reached {} GiB; `coracle dev prune` empties it",
                cache::LIMIT >> 30
            )),
            Err(error) => Some(format!("the pulled images were not cached: {}", explain(&error))),
        };
        self.delete()?;
        Ok(warning.into_iter().collect())
    }

    fn spawn_keeper(&self) -> Result<Status, DevError> {
        let cluster = &self.cluster;
        let lock = self.release()?;
        keep_binary(&cluster.binary()).step(format_args!("create {}", cluster.binary().display()))?;
        let log = cluster.keeper_log();
        let output =
            File::create(&log).and_then(|_| File::options().append(true).open(&log)).step("create the keeper's log")?;
        let mut command = node::own_program();
        command.arg(keeper::COMMAND).arg(&cluster.dir).envs(keeper::proxies::variables());
        // The keeper holds the lock from its first moment, so no command can miss a keeper that is still starting.
        command.stdin(lock).stdout(Stdio::null()).stderr(output).current_dir("/").arg0("coracle");
        let mut child = command.spawn().step("start the keeper")?;
        drop(command);
        let deadline = Instant::now() + START_TIMEOUT;
        loop {
            match cluster.request(&Request::Status) {
                Err(DevError::Stopped(_)) if Instant::now() < deadline => {}
                result => return result,
            }
            if let Some(exit) = child.try_wait().step("wait for the keeper")? {
                let error = tail(&log).pop().and_then(|line| Some(line.strip_prefix("coracle: ")?.to_owned()));
                return Err(DevError::Keeper(error.unwrap_or_else(|| format!("the keeper has ended with {exit}"))));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    fn end_keeper(&self, request: &Request, timeout: Duration) {
        if self.cluster.request_within(request, QUIT_TIMEOUT).is_err() {
            return;
        }
        let deadline = Instant::now() + timeout;
        while self.cluster.has_keeper() && Instant::now() < deadline {
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Kills what still runs, and removes what the cluster has outside its folder. Returns the keeper's lock.
    fn release(&self) -> Result<File, DevError> {
        let cgroup = Cgroup::of(&self.cluster);
        let path = self.cluster.keeper_lock();
        // An existing file needs no room on a full disk.
        let lock =
            File::open(&path).or_else(|_| File::create(&path)).step(format_args!("create {}", path.display()))?;
        let deadline = Instant::now() + START_TIMEOUT;
        // A keeper that is starting joins the cgroup before it does anything else.
        while let Err(error) = lock.try_lock() {
            if Instant::now() > deadline {
                return Err(error).step(format_args!("end the keeper that holds {}", path.display()));
            }
            cgroup.kill()?;
            std::thread::sleep(POLL_INTERVAL);
        }
        let is_offline = self.cluster.record().is_ok_and(|record| record.spec.offline);
        let disconnected = if is_offline { Ok(()) } else { uplink::disconnect(&self.cluster) };
        cgroup.remove().and(disconnected).map(|()| lock)
    }

    fn delete(self) -> Result<(), DevError> {
        let dir = &self.cluster.dir;
        for entry in fs::read_dir(dir).step(format_args!("read {}", dir.display()))?.flatten() {
            if entry.file_name() != RECORD {
                tree::remove(&entry.path()).step(format_args!("remove {}", entry.path().display()))?;
            }
        }
        unless_missing(tree::remove(dir)).step(format_args!("remove {}", dir.display()))?;
        let clusters = self.cluster.clusters();
        cache::remove_if_empty(&clusters);
        clusters.remove_if_unused();
        Ok(())
    }
}

/// Keeps this program in the cluster's folder, so that a node can start after the original was replaced or removed.
fn keep_binary(path: &Path) -> std::io::Result<()> {
    if path.exists()
        || nix::unistd::linkat(AT_FDCWD, node::OWN_PROGRAM, AT_FDCWD, path, AtFlags::AT_SYMLINK_FOLLOW).is_ok()
    {
        return Ok(());
    }
    let copy = path.with_extension("new");
    fs::copy(node::OWN_PROGRAM, &copy)?;
    File::open(&copy)?.sync_all()?;
    fs::rename(copy, path)
}
