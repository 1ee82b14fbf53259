//! Pods with a user namespace (`hostUsers: false`): which ids of the host they get, and whether this node can do it.
//!
//! A range is taken by a link in `/run/coracle/host-ids` from its number to the sandbox's folder, which all instances on
//! a machine share. It is free again when the folder is gone, so a range lives exactly as long as its sandbox, whatever
//! happens to the agent.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};

use coracle_host::idmap::{self, UserNamespace};
use coracle_shim::protocol::{HostIds, PodSpec, Request};
use nix::fcntl::{Flock, FlockArg};

use super::embedded::{Embedded, step};
use super::record::{ContainerRecord, SandboxRecord};
use super::sandbox::{connect, unmount_below};
use super::user::User;
use super::{NamespaceMode, NamespaceOptions, RuntimeError, RuntimeResult};

/// Ids of a pod, from 0 on.
pub const IDS: u32 = 65_536;

/// Above what systemd, shadow's subordinate ids and SSSD give out by default, below 2³¹, from where on some programs
/// take ids for negative.
const FIRST: u32 = 0x7800_0000;

/// How many pods with a user namespace a machine can have.
const RANGES: u32 = 2048;

/// The ranges of the machine.
#[derive(Debug)]
pub struct HostIdRanges {
    folder: PathBuf,
}

impl HostIdRanges {
    /// Those that an instance with this folder for running pods shares with its neighbours.
    pub fn beside(run_dir: &Path) -> Self {
        Self { folder: run_dir.with_file_name("host-ids") }
    }

    /// Takes a range for the sandbox whose folder this is; it must exist.
    ///
    /// # Errors
    /// When all ranges are taken, or what the file system says.
    pub fn take(&self, sandbox: &Path) -> io::Result<HostIds> {
        let _lock = self.create_and_lock()?;
        let mut taken = self.held()?;
        for accounts in ["/etc/passwd", "/etc/group", "/etc/subuid", "/etc/subgid"] {
            taken.extend(ranges_of_accounts(&fs::read_to_string(accounts).unwrap_or_default()));
        }
        // Anywhere, so that what an ended pod may have left behind does not soon belong to another.
        let number = free(&taken, rand::random_range(0..RANGES))
            .ok_or_else(|| io::Error::other(format!("all {RANGES} user id ranges are in use")))?;
        let ids = HostIds { first: FIRST + number * IDS, count: IDS };
        symlink(sandbox, self.folder.join(ids.first.to_string()))?;
        Ok(ids)
    }

    /// Removes what no sandbox holds any more, and the folder when nothing is left.
    pub fn tidy(&self) {
        if let Ok(_lock) = self.lock() {
            let _ = self.held();
            let _ = fs::remove_dir(&self.folder);
        }
    }

    /// Another instance may remove the folder until it is locked.
    fn create_and_lock(&self) -> io::Result<Flock<File>> {
        if let Some(parent) = self.folder.parent() {
            fs::create_dir_all(parent)?;
        }
        loop {
            if let Err(error) = fs::create_dir(&self.folder)
                && error.kind() != io::ErrorKind::AlreadyExists
            {
                return Err(error);
            }
            match self.lock() {
                Err(error) if error.kind() == io::ErrorKind::NotFound && !self.folder.is_symlink() => {}
                result => return result,
            }
        }
    }

    /// Fails with `NotFound` also if the previous holder of the lock has removed the folder.
    fn lock(&self) -> io::Result<Flock<File>> {
        let lock = Flock::lock(File::open(&self.folder)?, FlockArg::LockExclusive)
            .map_err(|(_, errno)| io::Error::from(errno))?;
        if lock.metadata()?.ino() != fs::metadata(&self.folder)?.ino() {
            return Err(io::ErrorKind::NotFound.into());
        }
        Ok(lock)
    }

    /// Numbers of the ranges whose sandboxes exist. Removes the links of the others.
    fn held(&self) -> io::Result<BTreeSet<u32>> {
        let mut held = BTreeSet::new();
        for entry in fs::read_dir(&self.folder)? {
            let entry = entry?;
            match fs::metadata(entry.path()) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => fs::remove_file(entry.path())?,
                _ => held.extend(entry.file_name().to_str().and_then(|name| name.parse().ok()).and_then(range_of)),
            }
        }
        Ok(held)
    }
}

/// The number of the range that an id lies in.
fn range_of(id: u32) -> Option<u32> {
    id.checked_sub(FIRST).map(|offset| offset / IDS).filter(|number| *number < RANGES)
}

/// The first free range from `start` on, around the end.
fn free(taken: &BTreeSet<u32>, start: u32) -> Option<u32> {
    (start..RANGES).chain(0..start).find(|number| !taken.contains(number))
}

/// Ranges with ids of the machine's own accounts: lines of passwd(5), group(5) (`name:password:id:…`), and subuid(5)
/// (`name:first:count`).
fn ranges_of_accounts(text: &str) -> BTreeSet<u32> {
    let mut found = BTreeSet::new();
    for line in text.lines() {
        let mut fields = line.split(':').skip(1);
        let (first, second) = (fields.next().and_then(number), fields.next().and_then(number));
        match (first, second, fields.next()) {
            (Some(first), Some(count), None) => {
                let end = first.saturating_add(count.saturating_sub(1));
                if end >= FIRST {
                    let last = range_of(end).unwrap_or(RANGES - 1);
                    found.extend(range_of(first.max(FIRST)).into_iter().flat_map(|first| first..=last));
                }
            }
            (_, Some(id), _) => found.extend(range_of(id)),
            _ => {}
        }
    }
    found
}

fn number(field: &str) -> Option<u32> {
    field.parse().ok()
}

/// A user namespace and the node's own namespaces do not go together; API validation says the same, but static pods
/// come without it.
pub(crate) fn check(options: NamespaceOptions) -> RuntimeResult<()> {
    let others = [("hostNetwork", options.network), ("hostPID", options.pid), ("hostIPC", options.ipc)];
    match others.into_iter().find(|(_, mode)| *mode == NamespaceMode::Node) {
        Some((field, _)) if options.user != NamespaceMode::Node => {
            Err(RuntimeError::Invalid(format!("{field} is not possible when `hostUsers` is false")))
        }
        _ => Ok(()),
    }
}

/// A user namespace has no more ids than its range.
pub(crate) fn check_user(user: &User, ids: HostIds) -> RuntimeResult<()> {
    let all = [user.uid, user.gid].into_iter().chain(user.groups.iter().copied());
    match all.into_iter().find(|id| ids.of(*id).is_none()) {
        Some(id) => Err(RuntimeError::Invalid(format!(
            "user or group {id} does not exist in the pod: with `hostUsers: false` ids end at {}",
            ids.count - 1
        ))),
        None => Ok(()),
    }
}

impl Embedded {
    /// Ids for a sandbox that is about to be made.
    pub(crate) fn take_host_ids(&self, sandbox: &Path, options: NamespaceOptions) -> RuntimeResult<Option<HostIds>> {
        check(options)?;
        if options.user == NamespaceMode::Node {
            return Ok(None);
        }
        if let Err(why) = &self.inner.user_namespaces {
            // Upstream's words, and the reason.
            let message = "can't set `spec.hostUsers: false`, runtime does not support user namespaces";
            return Err(RuntimeError::Invalid(format!("{message}: {why}")));
        }
        let ranges = HostIdRanges::beside(&self.inner.options.run_dir);
        ranges.take(sandbox).map(Some).map_err(step("find user ids for the pod"))
    }

    /// The user namespace of a sandbox that has one.
    pub(crate) fn user_namespace(&self, sandbox: &SandboxRecord) -> RuntimeResult<Option<UserNamespace>> {
        let open = |ids| UserNamespace::open(&self.sandbox_dir(&sandbox.id).join("ns/user"), ids);
        sandbox.host_ids.map(open).transpose().map_err(step("open the pod's user namespace"))
    }

    /// Who the user of a container is on the host, when its pod has a user namespace.
    pub(crate) fn host_uid(&self, record: &ContainerRecord) -> Option<u32> {
        let state = self.inner.state.lock();
        state.sandboxes.get(&record.sandbox)?.record.host_ids?.of(record.user.uid)
    }
}

/// What [`try_once`] needs of a runtime that is being made.
pub(crate) struct UserNamespaceProbe<'a> {
    pub options: &'a super::RuntimeOptions,
    pub program: &'a super::shim::ShimProgram,
    pub images: &'a coracle_images::ImageStore,
    /// `cgroup.procs` files of all shims.
    pub cgroup_procs: Vec<PathBuf>,
}

/// Makes a user namespace and a root filesystem in it, as for a pod, and takes both away again: only trying shows what
/// the kernel, its settings and the file systems allow.
pub(crate) async fn try_once(trial: UserNamespaceProbe<'_>) -> Result<(), String> {
    let (folder, writable) = (trial.options.run_dir.join("trial"), trial.options.agent_dir.join("trial"));
    let clean = || {
        for folder in [&folder, &writable] {
            unmount_below(folder);
            let _ = fs::remove_dir_all(folder);
        }
    };
    // An agent may have been killed right here.
    if let Ok((shim, _events)) = connect(&folder).await {
        let _ = shim.call(Request::Shutdown, Vec::new()).await;
    }
    clean();
    let result = attempt(&trial, &folder, &writable).await;
    clean();
    result
}

async fn attempt(trial: &UserNamespaceProbe<'_>, folder: &Path, writable: &Path) -> Result<(), String> {
    let failed = |what: &'static str| move |error: io::Error| format!("{what}: {error}");
    fs::create_dir_all(folder).map_err(failed("create a directory"))?;
    let ids = HostIdRanges::beside(&trial.options.run_dir).take(folder).map_err(failed("find user ids"))?;
    let spec = PodSpec {
        dir: folder.to_owned(),
        namespaces: ["net", "uts", "ipc"].map(str::to_owned).into(),
        host_ids: Some(ids),
        cgroup_procs: trial.cgroup_procs.clone(),
        ..PodSpec::default()
    };
    let (shim, _events) = trial.program.start(&spec).await.map_err(|error| error.to_string())?;
    let _ = shim.call(Request::Shutdown, Vec::new()).await;
    let user = UserNamespace::open(&folder.join("ns/user"), ids).map_err(failed("open the user namespace"))?;
    trial
        .images
        .mount_layers(&[], writable, &folder.join("rootfs"), Some(&user), None)
        .map_err(|error| error.to_string())?;
    // Volumes lie in both: secrets in memory, the others on disk.
    for place in [folder, writable] {
        idmap::copy(place, Some(&user.file), false)
            .map_err(|error| format!("map the owners of files in {}: {error}", place.display()))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_is_given_once_until_its_sandbox_is_gone() {
        let dir = tempfile::tempdir().unwrap();
        let sandbox = |name: &str| {
            let path = dir.path().join(name);
            fs::create_dir_all(&path).unwrap();
            path
        };
        let one = HostIdRanges::beside(&dir.path().join("instance-1"));
        let other = HostIdRanges::beside(&dir.path().join("instance-2"));
        let mut given = BTreeSet::new();
        for number in 0..40 {
            let ranges = if number % 2 == 0 { &one } else { &other };
            let ids = ranges.take(&sandbox(&format!("pod-{number}"))).unwrap();
            assert_eq!((ids.count, ids.first % IDS), (IDS, 0));
            assert!(given.insert(ids.first), "{ids:?} given twice");
        }
        assert_eq!(one.held().unwrap().len(), 40);
        fs::remove_dir(dir.path().join("pod-0")).unwrap();
        assert_eq!(other.held().unwrap().len(), 39);
        for number in 1..40 {
            fs::remove_dir(dir.path().join(format!("pod-{number}"))).unwrap();
        }
        one.tidy();
        assert!(!dir.path().join("host-ids").exists());
    }

    #[test]
    fn a_range_is_given_while_another_instance_is_purged() {
        let dir = tempfile::tempdir().unwrap();
        let ranges = HostIdRanges::beside(&dir.path().join("instance"));
        std::thread::scope(|scope| {
            let taking = scope.spawn(|| {
                for _ in 0..2000 {
                    ranges.take(&dir.path().join("ended-pod")).unwrap();
                }
            });
            while !taking.is_finished() {
                ranges.tidy();
            }
        });
    }

    #[test]
    fn the_next_free_range_is_found_around_the_end_and_none_beyond_the_bound() {
        let mut taken: BTreeSet<u32> = [RANGES - 1, 0].into();
        assert_eq!(free(&taken, RANGES - 1), Some(1));
        taken.extend(0..RANGES);
        assert_eq!(free(&taken, 7), None);
    }

    #[test]
    fn ids_of_the_machines_accounts_are_nobody_elses() {
        let passwd = format!("root:x:0:0:root:/root:/bin/sh\nfar:x:{}:100::/:\nodd\n", FIRST + 3 * IDS + 5);
        assert_eq!(ranges_of_accounts(&passwd), [3].into());
        let subuid = format!("user:100000:65536\nbig:{}:{}\n", FIRST + IDS - 1, IDS + 1);
        assert_eq!(ranges_of_accounts(&subuid), [0, 1].into());
        assert_eq!(ranges_of_accounts("all:1:4294967295").len(), RANGES as usize);
        assert_eq!(ranges_of_accounts(&format!("edge:{}:{IDS}", FIRST - IDS)).len(), 0);
    }

    #[test]
    fn namespaces_of_the_node_exclude_a_user_namespace() {
        let options = NamespaceOptions { user: NamespaceMode::Pod, ..NamespaceOptions::default() };
        assert!(check(options).is_ok());
        let refused = check(NamespaceOptions { network: NamespaceMode::Node, ..options }).unwrap_err();
        assert_eq!(refused.to_string(), "hostNetwork is not possible when `hostUsers` is false");
        assert!(check(NamespaceOptions { network: NamespaceMode::Node, ..NamespaceOptions::default() }).is_ok());
    }
}
