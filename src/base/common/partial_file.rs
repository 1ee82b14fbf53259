//! The receiver of large files: layers, pushed blobs, snapshots and binaries. The protocols that bring the bytes are the callers'.
//!
//! A file is synced while it arrives, because much unwritten data delays the syncs of Raft on a slow card. Each step is synced while
//! the next one is written, so a transfer waits only for a disk that is slower than its sender.

use std::fs::{self, File};
use std::io::{self, BufReader, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use bytes::Bytes;
use parking_lot::Mutex;
use ring::digest::{Context, SHA256};

/// Bytes after which a sync begins. About twice as many are unwritten at most.
const SYNC_STEP: u64 = 8 << 20;
/// Bytes that are read at once to hash what an earlier transfer has left.
const READ_BUFFER: usize = 256 << 10;

/// Why a file was not received.
#[derive(Debug, thiserror::Error)]
pub enum ReceiveError {
    #[error("the file is larger than the announced {size} bytes")]
    TooLarge { size: u64 },
    #[error("the file is truncated: it has {length} of {size} bytes")]
    Truncated { length: u64, size: u64 },
    #[error("the file has the SHA-256 {found}, not {expected}")]
    Mismatch { found: String, expected: String },
    /// The error of the file system as it is, so that a full disk keeps its kind.
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl From<ReceiveError> for io::Error {
    fn from(error: ReceiveError) -> Self {
        match error {
            ReceiveError::Io(error) => error,
            other => Self::new(io::ErrorKind::InvalidData, other),
        }
    }
}

/// What one request of a transfer leaves to the next, which then need not read the file again.
#[derive(Clone, Default)]
pub struct Checkpoint {
    written: Hashed,
    /// The next request waits for this sync, so that a file has one at a time and gets no name before its outcome is known.
    syncing: Arc<Mutex<Option<JoinHandle<io::Result<()>>>>>,
}

/// The hash of a file's first bytes and their number.
#[derive(Clone)]
struct Hashed {
    hash: Context,
    length: u64,
    /// The bytes are only counted.
    is_verified: bool,
}

impl Default for Hashed {
    fn default() -> Self {
        Self { hash: Context::new(&SHA256), length: 0, is_verified: false }
    }
}

impl Write for Hashed {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if !self.is_verified {
            self.hash.update(bytes);
        }
        self.length += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// An unfinished file with one writer. Its functions block, except for the async ones.
pub struct PartialFile {
    file: File,
    path: PathBuf,
    /// The size of the whole file, if the sender has announced it.
    size: Option<u64>,
    state: Checkpoint,
}

impl PartialFile {
    /// Continues a file, or creates it. It is read unless `known` has its length, and emptied if it exceeds `size`.
    ///
    /// # Errors
    /// The file cannot be opened or read.
    pub fn open(path: &Path, size: Option<u64>, known: Option<Checkpoint>) -> io::Result<Self> {
        let file = File::options().read(true).append(true).create(true).mode(0o600).open(path)?;
        Self::resume(file, path, size, known)
    }

    /// As [`Self::open`], for a file that the caller has opened to read and to append.
    ///
    /// # Errors
    /// The file cannot be read.
    pub fn resume(file: File, path: &Path, size: Option<u64>, known: Option<Checkpoint>) -> io::Result<Self> {
        let length = file.metadata()?.len();
        let mut partial = Self { file, path: path.to_owned(), size, state: known.unwrap_or_default() };
        if size.is_some_and(|size| length > size) {
            partial.restart()?;
        } else if partial.length() != length {
            partial.state.written = Hashed::default();
            io::copy(&mut BufReader::with_capacity(READ_BUFFER, &partial.file), &mut partial.state.written)?;
        }
        Ok(partial)
    }

    /// Creates an empty file on a blocking thread, for a protocol that cannot resume.
    ///
    /// # Errors
    /// The file cannot be created.
    pub async fn create_async(path: &Path, size: Option<u64>) -> io::Result<Self> {
        let path = path.to_owned();
        let create = move || -> io::Result<Self> {
            let mut partial = Self::open(&path, size, None)?;
            partial.restart()?;
            Ok(partial)
        };
        coracle_tasks::spawn_blocking(create).await.map_err(io::Error::other)?
    }

    /// Stops hashing, for a sender that verifies its bytes itself.
    #[must_use]
    pub fn without_hash(mut self) -> Self {
        self.state.written.is_verified = true;
        self
    }

    /// The bytes so far, which is the offset at which the sender must continue.
    pub fn length(&self) -> u64 {
        self.state.written.length
    }

    /// What [`Self::open`] needs to continue without reading the file.
    pub fn checkpoint(&self) -> Checkpoint {
        self.state.clone()
    }

    /// The hash of the bytes so far, in hexadecimal digits.
    pub fn sha256(&self) -> String {
        hex::encode(self.state.written.hash.clone().finish())
    }

    /// Drops the content.
    ///
    /// # Errors
    /// The file cannot be emptied.
    pub fn restart(&mut self) -> io::Result<()> {
        self.file.set_len(0)?;
        self.state.written = Hashed::default();
        Ok(())
    }

    /// Appends all of these bytes or none.
    ///
    /// # Errors
    /// They exceed the announced size, or the disk fails. A failed sync empties the file.
    pub fn append(&mut self, bytes: &[u8]) -> Result<(), ReceiveError> {
        let before = self.length();
        if let Some(size) = self.size.filter(|size| before + bytes.len() as u64 > *size) {
            return Err(ReceiveError::TooLarge { size });
        }
        if let Err(error) = self.file.write_all(bytes) {
            // A full disk takes a part of the bytes. If this fails too, `verify` notices the length.
            let _ = self.file.set_len(before);
            return Err(error.into());
        }
        self.state.written.write_all(bytes)?;
        if self.length() / SYNC_STEP > before / SYNC_STEP {
            self.await_sync()?;
            let file = self.file.try_clone()?;
            let syncing = thread::Builder::new().name("receive-sync".to_owned()).spawn(move || sync(&file))?;
            *self.state.syncing.lock() = Some(syncing);
        }
        Ok(())
    }

    /// [`Self::append`] on a blocking thread.
    ///
    /// # Errors
    /// As [`Self::append`].
    pub async fn append_async(mut self, bytes: Bytes) -> Result<Self, ReceiveError> {
        coracle_tasks::spawn_blocking(move || self.append(&bytes).map(|()| self)).await.map_err(io::Error::other)?
    }

    /// Ends a transfer whose caller verifies and names the file. The kernel reports a failed sync only once, so the caller's own sync
    /// would succeed after one that began here.
    ///
    /// # Errors
    /// A sync has failed, and the file is empty.
    pub async fn close_async(mut self) -> io::Result<()> {
        coracle_tasks::spawn_blocking(move || self.await_sync()).await.map_err(io::Error::other)?
    }

    /// Checks that the file is whole and has this hash, given in hexadecimal digits.
    ///
    /// # Errors
    /// It is shorter or has other content.
    pub fn verify(&self, sha256: &str) -> Result<(), ReceiveError> {
        let (length, size) = (self.file.metadata()?.len(), self.size.unwrap_or(self.length()));
        if length > size {
            return Err(ReceiveError::TooLarge { size });
        }
        if length < size {
            return Err(ReceiveError::Truncated { length, size });
        }
        let found = self.sha256();
        if found == sha256 { Ok(()) } else { Err(ReceiveError::Mismatch { found, expected: sha256.to_owned() }) }
    }

    /// Verifies the file, and durably gives it the name `target`. `rename` is [`fs::rename`] within whatever lock the caller needs.
    ///
    /// # Errors
    /// As [`Self::verify`], or the disk fails. The unfinished file is removed then.
    pub fn finish(
        mut self,
        sha256: &str,
        target: &Path,
        rename: impl FnOnce(&Path, &Path) -> io::Result<()>,
    ) -> Result<(), ReceiveError> {
        let renamed = self.seal(sha256).and_then(|()| Ok(rename(&self.path, target)?));
        renamed.inspect_err(|_| drop(fs::remove_file(&self.path)))?;
        Ok(File::open(target.parent().unwrap_or(target))?.sync_all()?)
    }

    fn seal(&mut self, sha256: &str) -> Result<(), ReceiveError> {
        self.await_sync()?;
        self.verify(sha256)?;
        Ok(sync(&self.file)?)
    }

    fn await_sync(&mut self) -> io::Result<()> {
        let Some(syncing) = self.state.syncing.lock().take() else { return Ok(()) };
        let synced = syncing.join().unwrap_or_else(|_| Err(io::Error::other("the thread that syncs has panicked")));
        synced.or_else(|error| self.restart().and(Err(error)))
    }
}

impl Write for PartialFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.append(bytes)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// After a failed sync the kernel may have dropped the data, and a second sync would succeed. The file is emptied, so that no later
/// request continues it.
fn sync(file: &File) -> io::Result<()> {
    file.sync_data().inspect_err(|_| drop(file.set_len(0)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const ABC: &str = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";

    fn left(content: &str) -> (tempfile::TempDir, PathBuf) {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("partial");
        fs::write(&path, content).unwrap();
        (folder, path)
    }

    fn finish(partial: PartialFile, sha256: &str) -> Result<(), ReceiveError> {
        let target = partial.path.with_file_name("whole");
        partial.finish(sha256, &target, |from, to| fs::rename(from, to))
    }

    #[test]
    fn a_transfer_resumes_from_what_the_file_holds() {
        let (folder, path) = left("a");
        let mut partial = PartialFile::open(&path, Some(3), None).unwrap();
        let outdated = partial.checkpoint();
        partial.append(b"b").unwrap();
        let mut partial = PartialFile::open(&path, Some(3), Some(outdated)).unwrap();
        assert_eq!(partial.length(), 2);
        partial.append(b"c").unwrap();
        finish(partial, ABC).unwrap();
        assert_eq!(fs::read(folder.path().join("whole")).unwrap(), b"abc");
        assert!(!path.exists());
    }

    #[test]
    fn a_current_checkpoint_saves_reading_the_file() {
        let (_folder, path) = left("abc");
        let known = PartialFile::open(&path, None, None).unwrap().checkpoint();
        fs::write(&path, "xyz").unwrap();
        assert_eq!(PartialFile::open(&path, None, Some(known)).unwrap().sha256(), ABC);
    }

    #[test]
    fn a_file_never_exceeds_its_announced_size() {
        let (_folder, path) = left("abcd");
        let mut partial = PartialFile::open(&path, Some(3), None).unwrap();
        partial.append(b"ab").unwrap();
        assert!(matches!(partial.append(b"cd"), Err(ReceiveError::TooLarge { size: 3 })));
        assert_eq!(fs::read(&path).unwrap(), b"ab");
    }

    #[test]
    fn other_content_gets_no_name_and_is_removed() {
        for (content, message) in [("ab", "it has 2 of 3 bytes"), ("abd", "has the SHA-256")] {
            let (folder, path) = left(content);
            let error = finish(PartialFile::open(&path, Some(3), None).unwrap(), ABC).unwrap_err();
            assert!(error.to_string().contains(message), "{error}");
            assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 0);
        }
    }

    #[test]
    fn a_file_that_was_emptied_after_hashing_is_refused() {
        let (_folder, path) = left("abc");
        let partial = PartialFile::open(&path, None, None).unwrap();
        fs::write(&path, "").unwrap();
        assert!(matches!(finish(partial, ABC), Err(ReceiveError::Truncated { length: 0, size: 3 })));
    }

    #[test]
    fn a_full_disk_keeps_its_kind() {
        let full = ReceiveError::from(io::Error::from(nix::errno::Errno::ENOSPC));
        assert_eq!(io::Error::from(full).kind(), io::ErrorKind::StorageFull);
    }

    #[tokio::test]
    async fn a_step_is_synced_although_several_requests_bring_it() {
        let (_folder, path) = left("stale");
        let half = Bytes::from(vec![7; SYNC_STEP as usize / 2]);
        let first = PartialFile::create_async(&path, None).await.unwrap().append_async(half.clone()).await.unwrap();
        assert!(first.state.syncing.lock().is_none());
        let second = PartialFile::open(&path, None, Some(first.checkpoint())).unwrap();
        let mut second = second.append_async(half).await.unwrap();
        assert!(second.state.syncing.lock().is_some());
        second.await_sync().unwrap();
        assert_eq!(second.length(), SYNC_STEP);
    }

    fn fail_sync(partial: &PartialFile) {
        *partial.state.syncing.lock() = Some(thread::spawn(|| Err(io::ErrorKind::StorageFull.into())));
    }

    #[test]
    fn the_failed_sync_of_an_earlier_request_keeps_a_file_from_its_name() {
        let (folder, path) = left("abc");
        let first = PartialFile::open(&path, None, None).unwrap();
        fail_sync(&first);
        let error = finish(PartialFile::open(&path, None, Some(first.checkpoint())).unwrap(), ABC).unwrap_err();
        assert_eq!(io::Error::from(error).kind(), io::ErrorKind::StorageFull);
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 0);
    }

    #[tokio::test]
    async fn closing_reports_a_failed_sync() {
        let (_folder, path) = left("abc");
        let partial = PartialFile::open(&path, None, None).unwrap();
        fail_sync(&partial);
        assert_eq!(partial.close_async().await.unwrap_err().kind(), io::ErrorKind::StorageFull);
    }

    #[test]
    fn a_failed_sync_starts_the_file_over() {
        let (_folder, path) = left("abc");
        let mut partial = PartialFile::open(&path, None, None).unwrap();
        fail_sync(&partial);
        let error = partial.append(&vec![0; SYNC_STEP as usize]).unwrap_err();
        assert_eq!(io::Error::from(error).kind(), io::ErrorKind::StorageFull);
        assert_eq!(partial.length(), 0);
        assert_eq!(fs::read(&path).unwrap(), b"");
    }
}
