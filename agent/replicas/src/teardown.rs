//! Giving up a copy, and taking all down. Nothing here needs the agent.

use std::fs;
use std::path::Path;
use std::time::Duration;

use coracle_common::instance::Instance;
use coracle_runtime::cgroup::{Hierarchy, slices};
use coracle_volume_types::replicated::{Disk, Link};
use coracle_volumes::replicated;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::backing::Backing;
use crate::engine::{Change, Device};
use crate::file_system::{FileSystem, Hold, MountTable};
use crate::machine::{Lock, Machine, Scope, Session, remove_file};
use crate::{Error, program};

/// How long killed processes get to close the device.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a file system gets to write its data when the machine shuts down.
const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(30);

/// Takes down the copies of the instance in `data_dir`, in order where that is possible, and kills the pods that still use them.
/// They stay down until its agent starts again. This blocks, and returns the failures.
#[must_use]
pub fn take_down_all(data_dir: &Path) -> Vec<Error> {
    Machine::this().take_down_all(&Instance::of(data_dir).scoped_name())
}

/// As [`take_down_all`], for an instance whose agent has ended. The last instance also removes what they share in `/run`.
#[must_use]
pub fn uninstall(data_dir: &Path) -> Vec<Error> {
    let (machine, instance) = (Machine::this(), Instance::of(data_dir).scoped_name());
    let mut errors = machine.take_down_all(&instance);
    errors.extend(remove_file(&machine.stop_marker(&instance)).err());
    if machine.folder.exists() && machine.sessions().is_empty() {
        errors.extend(machine.engine.release(&machine.helper()).err());
        for folder in [&machine.folder, &machine.mounts] {
            // Nothing is removed recursively, since an administrator may have mounted something there.
            fs::read_dir(folder).into_iter().flatten().flatten().for_each(|file| drop(fs::remove_file(file.path())));
            let _ = fs::remove_dir(folder);
        }
    }
    errors
}

impl Machine {
    /// Kills the pods of a primary, fails its I/O, and removes the device.
    pub fn give_up(&self, lock: &Lock, session: &Session) -> Result<(), Error> {
        if let Some(device) = self.device(session)? {
            // The thaw can complete an `fsync` whose data the peer lacks. No process may be left to see that.
            let hold = self.evict(session, device)?;
            // A connected primary would go on through the disk of its peer.
            self.isolate(lock, session, device)?;
            if device.disk != Disk::Absent {
                self.engine.change(lock, session, Change::Detach)?;
            }
            if device.is_primary {
                self.engine.change(lock, session, Change::Thaw)?;
            }
            drop(hold);
        }
        program::retry(CLOSE_TIMEOUT, || {
            // A mount or a container may have been on its way.
            self.device(session)?.map(|device| self.evict(session, device)).transpose()?;
            self.remove_device(lock, session)
        })
    }

    pub fn isolate(&self, lock: &Lock, session: &Session, device: Device) -> Result<(), Error> {
        match &session.connection {
            Some(connection) if device.link != Link::Standalone => {
                self.engine.change(lock, session, Change::Disconnect(connection))
            }
            _ => Ok(()),
        }
    }

    /// Ends a session whose device nobody has open, or that has no device.
    pub fn remove_device(&self, lock: &Lock, session: &Session) -> Result<(), Error> {
        self.engine.change(lock, session, Change::Remove)?;
        Backing(&session.folder).close(lock)?;
        self.forget(session)
    }

    pub fn take_down_all(&self, instance: &str) -> Vec<Error> {
        if !self.folder.exists() {
            return Vec::new();
        }
        let mut errors = self.for_each(instance, |session| self.write_back(session));
        let marker = self.stop_marker(instance);
        errors.extend(fs::write(&marker, "").map_err(Error::io("write", marker)).err());
        errors.extend(self.for_each(instance, |session| self.take_down(&session.id)));
        errors
    }

    /// The leader promotes the peer as soon as the agent stops reporting, so what the pods have not synced must be there first.
    fn write_back(&self, session: &Session) -> Result<(), Error> {
        let file_system = FileSystem { machine: self, session };
        if !file_system.is_mounted(&MountTable::read("self")?) {
            return Ok(());
        }
        let (point, thread) = (file_system.point(), std::thread::Builder::new().name("replica-work".into()));
        let sync = thread.spawn(move || replicated::sync(&point)).map_err(Error::io("start a thread for", "a sync"))?;
        let is_frozen = || matches!(self.device(session), Ok(Some(device)) if device.is_frozen);
        if !program::wait_until(UNMOUNT_TIMEOUT, || sync.is_finished() || is_frozen()) {
            return Err(Error::Timeout {
                command: format!("the sync of {}", session.volume),
                timeout: UNMOUNT_TIMEOUT,
            });
        }
        // A frozen volume is given up, which also ends the sync.
        if sync.is_finished() { Ok(sync.join().map_err(|_| Error::Internal)??) } else { Ok(()) }
    }

    /// Runs a step for all copies of an instance at once, and returns the failures.
    fn for_each(&self, instance: &str, step: impl Fn(&Session) -> Result<(), Error> + Sync) -> Vec<Error> {
        let sessions = self.sessions_of(instance);
        std::thread::scope(|scope| {
            let threads: Vec<_> = sessions.iter().map(|it| scope.spawn(|| step(it))).collect();
            threads.into_iter().filter_map(|thread| thread.join().unwrap_or(Err(Error::Internal)).err()).collect()
        })
    }

    /// The peer gets notice, so a primary does not freeze for a secondary that leaves.
    fn take_down(&self, id: &str) -> Result<(), Error> {
        let lock = self.lock(Scope::State(id), program::TIMEOUT)?;
        let Some(session) = self.session(id)? else { return Ok(()) };
        let mut is_removed = false;
        program::wait_until(UNMOUNT_TIMEOUT, || {
            let Ok(device) = self.device(&session) else { return true };
            if device.is_some_and(|it| it.is_frozen || self.evict(&session, it).is_err()) {
                return true;
            }
            is_removed = self.remove_device(&lock, &session).is_ok();
            is_removed
        });
        if is_removed { Ok(()) } else { self.give_up(&lock, &session) }
    }

    /// Unmounts a primary and kills its pods. They stay in the kernel until their I/O ends, so nothing waits for them.
    fn evict(&self, session: &Session, device: Device) -> Result<Option<Hold>, Error> {
        if !device.is_primary {
            return Ok(None);
        }
        let file_system = FileSystem { machine: self, session };
        let uids = if file_system.is_replaced()? { Vec::new() } else { file_system.users() };
        let hold = file_system.hide(&uids)?;
        let cgroups = Hierarchy::detect().map_err(Error::io("find the cgroups in", "/sys/fs/cgroup"))?;
        let pods = format!("{}/kubepods", session.instance);
        for cgroup in uids.iter().flat_map(|uid| pod_cgroups(&pods, uid)) {
            cgroups.kill(&cgroup, Duration::ZERO);
        }
        // The records of the pods lie on a disk, which may have failed.
        for pid in cgroups.pids(&pods).into_iter().chain(cgroups.pids(&slices::path(&pods))) {
            if pid > 0 && MountTable::read(&pid.to_string()).is_ok_and(|table| !table.points(session).is_empty()) {
                let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
            }
        }
        Ok(Some(hold))
    }
}

/// Where the cgroup of a pod can be, with any class and runtime.
fn pod_cgroups(pods: &str, uid: &str) -> Vec<String> {
    let plain = ["", "burstable/", "besteffort/"].map(|class| format!("{pods}/{class}pod{uid}"));
    plain.into_iter().flat_map(|cgroup| [slices::path(&cgroup), cgroup]).collect()
}

#[cfg(test)]
mod tests {
    use coracle_runtime::qos;
    use serde_json::json;

    use super::*;

    #[test]
    fn the_cgroup_of_a_pod_of_any_class_is_found() {
        for class in ["Guaranteed", "Burstable", "BestEffort"] {
            let pod =
                serde_json::from_value(json!({"metadata": {"uid": "a-b"}, "status": {"qosClass": class}})).unwrap();
            let (cgroup, found) = (qos::cgroup_parent("coracle-1", &pod), pod_cgroups("coracle-1/kubepods", "a-b"));
            assert!(found.contains(&cgroup), "{cgroup}");
            assert!(found.contains(&slices::path(&cgroup)), "{cgroup}");
        }
    }
}
