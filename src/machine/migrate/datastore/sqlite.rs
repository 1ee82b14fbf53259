//! Copies an SQLite database that is in use, with the locks of <https://sqlite.org/walformat.html>.
//!
//! Only checkpoints write the database file, and [`CHECKPOINT`] keeps them out. [`READER`] keeps writers from starting the log over,
//! so they only append to it, and none of them waits. SQLite ignores an incomplete transaction at the end of the copied log.

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};
use tokio::time::{Instant, sleep};

use super::{DatastoreError, create_private};
use crate::switch::files;

/// The bytes of the database file that each connection locks. The last connection to close would otherwise merge and delete the log.
const CONNECTION: Range<libc::off_t> = 0x4000_0002..0x4000_0200;
/// The byte of the `-shm` file that a checkpoint locks.
const CHECKPOINT: Range<libc::off_t> = 121..122;
/// The byte of the `-shm` file that a reader of the log locks.
const READER: Range<libc::off_t> = 124..125;
const LOG_HEADER_BYTES: u64 = 32;
const LOCK_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Writes `target` and its log.
pub async fn copy(database: &Path, target: &Path) -> Result<(), DatastoreError> {
    // SQLite keeps its other files beside the target of a link.
    let database = database.canonicalize().map_err(files::failed("resolve", database))?;
    let deadline = Instant::now() + LOCK_TIMEOUT;
    while !try_copy(&database, target).map_err(files::failed("copy", &database))? {
        if Instant::now() >= deadline {
            return Err(DatastoreError::Busy(database));
        }
        sleep(RETRY_DELAY).await;
    }
    Ok(())
}

/// Returns whether the copy is consistent. Closing any descriptor of a file releases its locks, so each locked file is opened once.
fn try_copy(path: &Path, target: &Path) -> io::Result<bool> {
    let mut database = File::open(path)?;
    if !try_lock(&database, CONNECTION)? {
        return Ok(false);
    }
    let index = open_optional(&with_suffix(path, "-shm"))?;
    if let Some(index) = &index
        && !(try_lock(index, CHECKPOINT)? && try_lock(index, READER)?)
    {
        return Ok(false);
    }
    let header = log_header(path)?;
    io::copy(&mut database, &mut create_private(target)?)?;
    // Even an empty log is needed, to replace the one that is there when the copy is restored.
    let mut copied_log = create_private(&log_of(target))?;
    if let Some(log) = open_optional(&log_of(path))? {
        let length = log.metadata()?.len();
        io::copy(&mut log.take(length), &mut copied_log)?;
    }
    let was_opened_meanwhile = index.is_none() && with_suffix(path, "-shm").exists();
    // A writer may have decided to start the log over just before the locks were taken.
    Ok(!was_opened_meanwhile && log_header(path)? == header)
}

fn try_lock(file: &File, bytes: Range<libc::off_t>) -> io::Result<bool> {
    let lock = libc::flock {
        l_type: libc::F_RDLCK as libc::c_short,
        l_whence: libc::SEEK_SET as libc::c_short,
        l_start: bytes.start,
        l_len: bytes.end - bytes.start,
        l_pid: 0,
    };
    match fcntl(file, FcntlArg::F_SETLK(&lock)) {
        Ok(_) => Ok(true),
        Err(Errno::EAGAIN | Errno::EACCES) => Ok(false),
        Err(errno) => Err(errno.into()),
    }
}

fn log_header(database: &Path) -> io::Result<Vec<u8>> {
    let mut header = Vec::new();
    if let Some(log) = open_optional(&log_of(database))? {
        log.take(LOG_HEADER_BYTES).read_to_end(&mut header)?;
    }
    Ok(header)
}

/// The write-ahead log of a database.
pub fn log_of(database: &Path) -> PathBuf {
    with_suffix(database, "-wal")
}

pub fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

fn open_optional(path: &Path) -> io::Result<Option<File>> {
    match File::open(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        file => file.map(Some),
    }
}
