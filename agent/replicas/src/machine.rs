//! What the agents, the commands and the kernel's helper of one machine share in `/run`.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use coracle_common::files;
use coracle_volume_types::replicated::{Endpoint, MOUNTS};
use nix::fcntl::{FcntlArg, fcntl};
use serde::{Deserialize, Serialize};

use crate::drbd::Drbd;
use crate::engine::{Device, Devices, Engine};
use crate::{Error, program};

const FOLDER: &str = "/run/coracle-replicas";
/// The kernel passes this path as the name of the program.
pub(crate) const HELPER: &str = "/run/coracle-replicas/helper";
/// Each lock is one byte of this file, so none has to be removed.
const LOCKS: &str = "locks";
const SESSION_SUFFIX: &str = ".json";

pub(crate) struct Machine {
    pub engine: Box<dyn Engine>,
    pub folder: PathBuf,
    pub mounts: PathBuf,
}

/// A copy that the kernel may know. It is saved before the device is made, and removed after it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Session {
    pub volume: String,
    pub id: String,
    /// The name of its instance, which is also the top cgroup of that.
    pub instance: String,
    pub pods_dir: PathBuf,
    /// It holds the files of the copy, and leads through no link.
    pub folder: PathBuf,
    pub port: u16,
    pub key: String,
    /// The latest. It is saved before the kernel gets it.
    pub connection: Option<Connection>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Connection {
    pub own: SocketAddr,
    pub peer: Endpoint,
}

/// What a lock protects.
#[derive(Clone, Copy)]
pub(crate) enum Scope<'a> {
    /// The choice of a port, and the driver's settings.
    Machine,
    /// The reports and the kernel's state of the copy with this ID.
    State(&'a str),
    /// Its slow work.
    Work(&'a str),
}

/// It excludes threads and processes alike, until every descriptor of it is closed. See F_OFD_SETLK in fcntl(2).
pub(crate) struct Lock(File);

impl Session {
    /// One number serves as both, far above the minor numbers that administrators choose.
    pub fn minor(&self) -> u32 {
        self.port.into()
    }
}

impl Lock {
    /// A descriptor for another process.
    pub fn share(&self) -> Result<File, Error> {
        self.0.try_clone().map_err(Error::io("share", LOCKS))
    }

    /// Returns whether the lock is held now.
    pub fn acquire(&self, scope: Scope<'_>, timeout: Duration) -> bool {
        // Offsets have 31 bits on armv7. Two copies with the same offset only delay each other.
        let offset = |id: &str| id.get(..7).and_then(|digits| i32::from_str_radix(digits, 16).ok()).unwrap_or(0) * 2;
        let start = match scope {
            Scope::Machine => 0,
            Scope::State(id) => offset(id) + 1,
            Scope::Work(id) => offset(id) + 2,
        };
        let range = libc::flock {
            l_type: libc::F_WRLCK as libc::c_short,
            l_whence: libc::SEEK_SET as libc::c_short,
            l_start: start.into(),
            l_len: 1,
            l_pid: 0,
        };
        program::wait_until(timeout, || fcntl(&self.0, FcntlArg::F_OFD_SETLK(&range)).is_ok())
    }
}

impl Machine {
    /// It touches nothing.
    pub fn this() -> Self {
        Self { engine: Box::new(Drbd), folder: FOLDER.into(), mounts: MOUNTS.into() }
    }

    pub fn lock(&self, scope: Scope<'_>, timeout: Duration) -> Result<Lock, Error> {
        let lock = self.unheld_lock()?;
        if lock.acquire(scope, timeout) { Ok(lock) } else { Err(Error::Locked) }
    }

    pub fn unheld_lock(&self) -> Result<Lock, Error> {
        let path = self.folder.join(LOCKS);
        let open = || File::options().read(true).write(true).create(true).truncate(false).open(&path);
        let file = open().or_else(|_| files::private_folder(&self.folder).and_then(|()| open()));
        file.map(Lock).map_err(Error::io("open", &path))
    }

    pub fn device(&self, session: &Session) -> Result<Option<Device>, Error> {
        Ok(self.engine.devices()?.get(&session.minor()).copied().flatten())
    }

    /// The minor numbers of the devices that have no session.
    pub fn foreign_minors(&self) -> Result<Vec<u32>, Error> {
        // A session exists before and after its device, so one of the two lists has it.
        let mut sessions = self.sessions();
        let devices: Devices = self.engine.devices()?;
        sessions.extend(self.sessions());
        Ok(devices.into_keys().filter(|minor| sessions.iter().all(|it| it.minor() != *minor)).collect())
    }

    pub fn session(&self, id: &str) -> Result<Option<Session>, Error> {
        let path = self.file(id, SESSION_SUFFIX);
        match fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            bytes => {
                let bytes = bytes.map_err(Error::io("read", &path))?;
                serde_json::from_slice(&bytes).map(Some).map_err(Error::io("read", path))
            }
        }
    }

    /// Those of all instances, ordered by their ports.
    pub fn sessions(&self) -> Vec<Session> {
        let names = fs::read_dir(&self.folder).into_iter().flatten().flatten().map(|entry| entry.file_name());
        let read = names.filter_map(|name| self.session(name.to_str()?.strip_suffix(SESSION_SUFFIX)?).ok()?);
        let mut sessions: Vec<_> = read.collect();
        sessions.sort_unstable_by_key(|session| session.port);
        sessions
    }

    pub fn sessions_of(&self, instance: &str) -> Vec<Session> {
        self.sessions().into_iter().filter(|session| session.instance == instance).collect()
    }

    pub fn save(&self, session: &Session) -> Result<(), Error> {
        let path = self.file(&session.id, SESSION_SUFFIX);
        let bytes = serde_json::to_vec(session).map_err(Error::io("write", &path))?;
        files::write(&path, &bytes, 0o600).map_err(Error::io("write", path))
    }

    pub fn forget(&self, session: &Session) -> Result<(), Error> {
        remove_file(&self.size_file(session))?;
        remove_file(&self.file(&session.id, SESSION_SUFFIX))
    }

    /// It holds the size of the mounted file system, which a report must not read from the volume.
    pub fn size_file(&self, session: &Session) -> PathBuf {
        self.file(&session.id, ".size")
    }

    /// While it exists, the agent of the instance leaves its copies down.
    pub fn stop_marker(&self, instance: &str) -> PathBuf {
        self.file(instance, ".stopped")
    }

    pub fn helper(&self) -> PathBuf {
        self.folder.join(Path::new(HELPER).file_name().unwrap_or_default())
    }

    /// Points the helper at this binary. The caller holds the lock of the machine.
    pub fn link_helper(&self) -> Result<(), Error> {
        let (link, next) = (self.helper(), self.file("helper", ".next"));
        let replace = || -> io::Result<()> {
            let binary = std::env::current_exe()?;
            // After an upgrade has replaced the file, its path leads to the new release.
            let binary = binary.to_str().and_then(|path| path.strip_suffix(" (deleted)")).map_or(&*binary, Path::new);
            let _ = fs::remove_file(&next);
            std::os::unix::fs::symlink(binary, &next)?;
            fs::rename(&next, &link)
        };
        replace().map_err(Error::io("create", &link))
    }

    fn file(&self, name: &str, suffix: &str) -> PathBuf {
        self.folder.join(format!("{name}{suffix}"))
    }
}

/// Removes a file if it exists.
pub(crate) fn remove_file(path: &Path) -> Result<(), Error> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(Error::io("remove", path)(error)),
        _ => Ok(()),
    }
}

/// The number in a file of `/run` or `/sys`, or 0.
pub(crate) fn read_number(path: impl AsRef<Path>) -> u64 {
    fs::read_to_string(path).ok().and_then(|text| text.trim().parse().ok()).unwrap_or(0)
}
