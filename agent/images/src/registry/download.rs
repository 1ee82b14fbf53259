//! Blobs on their way to the disk: resumed where a connection or this process broke off, verified before anybody reads
//! them.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use coracle_apimachinery::client::Backoff;
use coracle_common::partial_file::{PartialFile, ReceiveError};
use http::header::{ACCEPT_ENCODING, CONTENT_RANGE, RANGE};
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use nix::fcntl::{Flock, FlockArg};
use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;

use super::client::Session;
use super::error::RegistryError;
use super::transport::Response;

/// What is gathered before it is hashed and written.
const PIECE: usize = 1 << 20;
/// Interrupted transfers in a row that brought less than a [`PIECE`].
const MAX_FAILURES: u32 = 5;
/// A transfer must bring a [`PIECE`] in this time; slower ones are interrupted, and end after [`MAX_FAILURES`].
const PIECE_TIMEOUT: Duration = Duration::from_secs(300);

/// A part of an image, as its manifest describes it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Blob {
    /// `sha256:…`.
    pub digest: String,
    /// Bytes, exactly.
    pub size: u64,
}

/// How far a pull is. Written by its transfers, read by whoever shows it.
#[derive(Debug, Default)]
pub struct Progress {
    /// Bytes to transfer; 0 until the manifest is known.
    pub total: AtomicU64,
    pub received: AtomicU64,
    pub layers: AtomicU32,
    /// Layers that are unpacked or were there before.
    pub complete: AtomicU32,
    /// Milliseconds spent behind other pulls of the same image.
    pub queued: AtomicU64,
}

/// One task of this process works on a file at a time.
#[derive(Debug, Default)]
pub struct Locks(Mutex<HashMap<PathBuf, Weak<tokio::sync::Mutex<()>>>>);

impl Locks {
    async fn lock(&self, path: &Path) -> OwnedMutexGuard<()> {
        let lock = {
            let mut locks = self.0.lock();
            locks.retain(|_, lock| lock.strong_count() > 0);
            let known = locks.get(path).and_then(Weak::upgrade);
            known.unwrap_or_else(|| {
                let lock = Arc::default();
                locks.insert(path.to_owned(), Arc::downgrade(&lock));
                lock
            })
        };
        lock.lock_owned().await
    }
}

/// The file of a blob. Nobody else works on it meanwhile, also no other process.
pub struct Partial {
    content: Arc<Mutex<Content>>,
    path: PathBuf,
    _lock: OwnedMutexGuard<()>,
}

struct Content {
    file: PartialFile,
    _flock: Flock<File>,
}

impl Partial {
    /// Waits for whoever works on the blob, then takes over what is there.
    ///
    /// # Errors
    /// What the file system says.
    pub async fn claim(folder: &Path, locks: &Locks, blob: &Blob, progress: &Progress) -> io::Result<Self> {
        Self::claim_file(folder.join(blob.digest.trim_start_matches("sha256:")), locks, blob, progress).await
    }

    /// As [`Partial::claim`], for a file that the caller names.
    pub(crate) async fn claim_file(path: PathBuf, locks: &Locks, blob: &Blob, progress: &Progress) -> io::Result<Self> {
        let lock = locks.lock(&path).await;
        let size = blob.size;
        let partial = blocking(move || {
            let flock = open_locked(&path)?;
            let content =
                Content { file: PartialFile::resume(flock.try_clone()?, &path, Some(size), None)?, _flock: flock };
            Ok(Self { content: Arc::new(Mutex::new(content)), path, _lock: lock })
        });
        let partial = partial.await?;
        progress.received.fetch_add(partial.length(), Ordering::Relaxed);
        Ok(partial)
    }

    /// Bytes that are there.
    pub fn length(&self) -> u64 {
        self.content.lock().file.length()
    }

    /// The content from its start. Verified once [`download`] has succeeded.
    ///
    /// # Errors
    /// What the file system says.
    pub fn open(&self) -> io::Result<File> {
        File::open(&self.path)
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// The content is not needed any more.
    pub fn remove(self) {
        if let Err(error) = fs::remove_file(&self.path) {
            tracing::warn!(%error, path = %self.path.display(), "failed to remove a downloaded blob");
        }
    }

    /// Writes a piece and gives its memory back.
    async fn append(&self, mut piece: Vec<u8>) -> Result<Vec<u8>, ReceiveError> {
        let content = self.content.clone();
        let written = coracle_tasks::spawn_blocking(move || -> Result<_, ReceiveError> {
            content.lock().file.append(&piece)?;
            piece.clear();
            Ok(piece)
        });
        written.await.map_err(io::Error::other)?
    }

    /// Drops what is there.
    pub(crate) fn restart(&self, progress: &Progress) -> Result<(), RegistryError> {
        let mut content = self.content.lock();
        progress.received.fetch_sub(content.file.length(), Ordering::Relaxed);
        content.file.restart().map_err(io_error)
    }

    fn is_whole(&self, blob: &Blob) -> bool {
        blob.digest.strip_prefix("sha256:").is_some_and(|sha256| self.content.lock().file.verify(sha256).is_ok())
    }
}

/// Opens a file that nobody else has locked. It may have been finished and removed while we waited.
fn open_locked(path: &Path) -> io::Result<Flock<File>> {
    loop {
        let file = File::options().read(true).append(true).create(true).open(path)?;
        let file = Flock::lock(file, FlockArg::LockExclusive).map_err(|(_, errno)| io::Error::from(errno))?;
        if fs::metadata(path).is_ok_and(|now| file.metadata().is_ok_and(|held| now.ino() == held.ino())) {
            return Ok(file);
        }
    }
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    coracle_tasks::spawn_blocking(work).await.unwrap_or_else(|error| Err(io::Error::other(error)))
}

fn io_error(source: io::Error) -> RegistryError {
    RegistryError::Io { what: "write a blob".to_owned(), source }
}

/// Brings the blob to its file. What a failure leaves there is continued by the next attempt, also from elsewhere.
///
/// # Errors
/// When the registry does not have it, sends something else, or too many transfers broke off.
pub async fn download(
    session: &Session,
    blob: &Blob,
    partial: &Partial,
    progress: &Progress,
) -> Result<(), RegistryError> {
    let mut delays = Backoff::new(Duration::from_millis(500), Duration::from_secs(8));
    let (mut failures, mut resumed) = (0, partial.length() > 0);
    loop {
        let before = partial.length();
        match transfer(session, blob, partial, progress).await {
            Ok(()) if partial.is_whole(blob) => return Ok(()),
            Ok(()) => {
                partial.restart(progress)?;
                // What was there before may have been damaged: once from the start.
                if !std::mem::take(&mut resumed) {
                    let digest = &blob.digest;
                    let error = format!("blob {digest} from the registry does not match its digest");
                    return Err(RegistryError::Damaged(error));
                }
            }
            Err(error) => {
                let length = partial.length();
                failures = if length >= before + PIECE as u64 { 0 } else { failures + 1 };
                // A registry that broke off may be about to start again, so that nobody answers for a moment.
                let passing = error.is_passing() || (length > 0 && matches!(error, RegistryError::Transport { .. }));
                if !passing || failures >= MAX_FAILURES {
                    return Err(error);
                }
                tracing::debug!(%error, digest = blob.digest, length, "resuming a download");
                tokio::time::sleep(delays.delay()).await;
            }
        }
    }
}

/// One request for what is missing.
async fn transfer(session: &Session, blob: &Blob, partial: &Partial, progress: &Progress) -> Result<(), RegistryError> {
    let begin = partial.length();
    if begin >= blob.size {
        return Ok(());
    }
    let mut headers = HeaderMap::new();
    // Without this header a server may choose any encoding (RFC 9110, 12.5.3).
    headers.insert(ACCEPT_ENCODING, HeaderValue::from_static("identity"));
    if begin > 0
        && let Ok(range) = HeaderValue::from_str(&format!("bytes={begin}-"))
    {
        headers.insert(RANGE, range);
    }
    let response = session.request(Method::GET, "blobs", &blob.digest, &headers).await?;
    if !continues(&response, begin) {
        partial.restart(progress)?;
        if response.status() != StatusCode::OK {
            return Err(RegistryError::refused(response).await);
        }
    }
    receive(response, blob, partial, progress).await
}

/// Writes the body piece by piece.
async fn receive(
    mut response: Response,
    blob: &Blob,
    partial: &Partial,
    progress: &Progress,
) -> Result<(), RegistryError> {
    let request = format!("blob {}", blob.digest);
    let mut piece = Vec::with_capacity(PIECE);
    let (mut length, mut since) = (partial.length(), Instant::now());
    loop {
        let chunk = response.chunk().await;
        if let Ok(Some(chunk)) = &chunk {
            length += chunk.len() as u64;
            piece.extend_from_slice(chunk);
        }
        let slow = since.elapsed() > PIECE_TIMEOUT;
        if matches!(chunk, Ok(Some(_))) && piece.len() < PIECE && length <= blob.size && !slow {
            continue;
        }
        let bytes = piece.len() as u64;
        piece = partial.append(piece).await.map_err(|error| match error {
            ReceiveError::Io(error) => io_error(error),
            other => RegistryError::Damaged(format!("{request}: {other}")),
        })?;
        progress.received.fetch_add(bytes, Ordering::Relaxed);
        since = Instant::now();
        let broken = |why: &str| RegistryError::interrupted(request.clone(), why);
        match chunk {
            _ if length == blob.size => return Ok(()),
            Err(error) => return Err(error),
            Ok(None) => return Err(broken("the response ended early")),
            Ok(Some(_)) if slow => return Err(broken("the transfer is too slow")),
            Ok(Some(_)) => {}
        }
    }
}

/// Whether the answer begins where the file ends.
fn continues(response: &Response, length: u64) -> bool {
    match response.status() {
        StatusCode::PARTIAL_CONTENT => {
            let range = response.headers().get(CONTENT_RANGE).and_then(|value| value.to_str().ok());
            range.is_some_and(|range| range.starts_with(&format!("bytes {length}-")))
        }
        status => status == StatusCode::OK && length == 0,
    }
}

#[cfg(test)]
#[path = "download_tests.rs"]
mod tests;
