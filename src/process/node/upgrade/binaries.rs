//! The binaries that a machine holds, in files that are named by their digests. A file gets that name only after it was verified.

use std::fs::{self, File};
use std::io::{self, BufReader, Read, Write};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, ensure};
use coracle_common::partial_file::{Checkpoint, PartialFile, ReceiveError};
use coracle_common::upgrade::release::Binary;
use parking_lot::Mutex;
use ring::digest::{self, SHA256};

/// Bytes that are copied at once.
const BUFFER: usize = 64 << 10;

/// `DATA/server/upgrade/binaries`.
#[derive(Clone)]
pub struct Binaries {
    directory: PathBuf,
    /// The unfinished file that the last request appended to.
    appended: Arc<Mutex<Option<(PathBuf, Checkpoint)>>>,
}

impl Binaries {
    /// Those of an instance.
    pub fn of(data_dir: &Path) -> Binaries {
        Binaries { directory: super::directory(data_dir).join("binaries"), appended: Arc::default() }
    }

    /// Where a verified binary is.
    pub fn path(&self, binary: &Binary) -> PathBuf {
        self.directory.join(&binary.sha256)
    }

    /// The path of a verified binary, made executable.
    pub(super) fn program(&self, binary: &Binary) -> Option<PathBuf> {
        let path = self.path(binary);
        fs::set_permissions(&path, fs::Permissions::from_mode(0o700)).ok().map(|()| path)
    }

    fn partial_path(&self, binary: &Binary) -> PathBuf {
        self.path(binary).with_extension("part")
    }

    /// Whether it is there and verified.
    pub fn has(&self, binary: &Binary) -> bool {
        self.path(binary).exists()
    }

    /// Bytes that have arrived of an incomplete binary.
    pub fn received(&self, binary: &Binary) -> u64 {
        fs::metadata(self.partial_path(binary)).map_or(0, |data| data.len())
    }

    /// Stores a binary from a stream.
    ///
    /// # Errors
    /// The stream has another content or fails, or the file cannot be written. Nothing is left then.
    pub fn import(&self, binary: &Binary, source: impl Read) -> anyhow::Result<()> {
        let path = self.path(binary).with_extension(format!("{}.part", std::process::id()));
        let mut file = self.open(&path, binary, None)?;
        let copied = file.restart().and_then(|()| io::copy(&mut BufReader::with_capacity(BUFFER, source), &mut file));
        copied.inspect_err(|_| drop(fs::remove_file(&path))).with_context(|| self.storing(binary))?;
        self.finish(file, binary)
    }

    /// Appends bytes; after the last ones the binary is verified. Bytes at another offset than the next are ignored: the sender
    /// learns the right one from the response.
    ///
    /// # Errors
    /// The content does not match the digest, or the file cannot be written.
    pub fn append(&self, binary: &Binary, offset: u64, bytes: &[u8]) -> anyhow::Result<()> {
        if self.has(binary) || offset != self.received(binary) {
            return Ok(());
        }
        let path = self.partial_path(binary);
        let known = self.appended.lock().take().and_then(|(last, known)| (last == path).then_some(known));
        let mut file = self.open(&path, binary, known)?;
        let _grant = coracle_common::room::grant_blocking(&path, binary.size.saturating_sub(offset))?;
        let written = file.append(bytes);
        // After a failure of the disk, the transfer resumes from what has arrived.
        if matches!(written, Err(ReceiveError::TooLarge { .. })) {
            let _ = fs::remove_file(&path);
        }
        written.with_context(|| format!("write {}", path.display()))?;
        if file.length() == binary.size {
            return self.finish(file, binary);
        }
        *self.appended.lock() = Some((path, file.checkpoint()));
        Ok(())
    }

    /// Up to `length` bytes of a verified binary.
    ///
    /// # Errors
    /// The file cannot be read.
    pub fn read(&self, binary: &Binary, offset: u64, length: u64) -> anyhow::Result<Vec<u8>> {
        let path = self.path(binary);
        let mut bytes = vec![0; usize::try_from(length.min(binary.size.saturating_sub(offset)))?];
        let read = File::open(&path).and_then(|file| file.read_exact_at(&mut bytes, offset));
        read.with_context(|| format!("read {}", path.display()))?;
        Ok(bytes)
    }

    /// Removes all files, also incomplete ones, but those with these digests.
    pub fn prune(&self, kept: &[&str]) {
        for entry in fs::read_dir(&self.directory).into_iter().flatten().flatten() {
            let name = entry.file_name();
            if !kept.iter().any(|digest| name.as_encoded_bytes().starts_with(digest.as_bytes()))
                && let Err(error) = fs::remove_file(entry.path())
            {
                tracing::warn!(%error, path = %entry.path().display(), "failed to remove a binary");
            }
        }
    }

    fn open(&self, path: &Path, binary: &Binary, known: Option<Checkpoint>) -> anyhow::Result<PartialFile> {
        let file = fs::create_dir_all(&self.directory).and_then(|()| PartialFile::open(path, Some(binary.size), known));
        file.with_context(|| format!("create {}", path.display()))
    }

    fn finish(&self, file: PartialFile, binary: &Binary) -> anyhow::Result<()> {
        let finished = file.finish(&binary.sha256, &self.path(binary), |from, to| fs::rename(from, to));
        finished.with_context(|| self.storing(binary))
    }

    fn storing(&self, binary: &Binary) -> String {
        format!("store the binary that release.json describes as {}", self.path(binary).display())
    }
}

/// Copies a stream that must be exactly this binary. Stops at the first byte too many.
///
/// # Errors
/// It is not, or reading or writing fails.
pub fn copy_verified(binary: &Binary, source: impl Read, sink: impl Write) -> anyhow::Result<()> {
    let Binary { sha256, size } = measure(source.take(binary.size + 1), sink)?;
    ensure!(size <= binary.size, "the binary is larger than the {} bytes that release.json states", binary.size);
    ensure!(size == binary.size, "the binary is truncated: it has {size} of {} bytes", binary.size);
    ensure!(sha256 == binary.sha256, "the binary has the SHA-256 {sha256}, and release.json states {}", binary.sha256);
    Ok(())
}

/// Copies a stream and returns its digest and size.
///
/// # Errors
/// Reading or writing has failed.
pub fn measure(mut source: impl Read, mut sink: impl Write) -> io::Result<Binary> {
    let (mut digest, mut size, mut buffer) = (digest::Context::new(&SHA256), 0, vec![0; BUFFER]);
    loop {
        let length = match source.read(&mut buffer) {
            Ok(0) => return Ok(Binary { sha256: hex::encode(digest.finish()), size }),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            read => read?,
        };
        digest.update(&buffer[..length]);
        sink.write_all(&buffer[..length])?;
        size += length as u64;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set_up() -> (tempfile::TempDir, Binaries, Binary) {
        let dir = tempfile::tempdir().unwrap();
        let binaries = Binaries::of(dir.path());
        (dir, binaries, measure(&b"program"[..], io::sink()).unwrap())
    }

    #[test]
    fn a_transfer_resumes_and_ignores_repeated_parts() {
        let (_dir, binaries, binary) = set_up();
        for (offset, bytes) in [(0, "pro"), (0, "XXX"), (5, "XX")] {
            binaries.append(&binary, offset, bytes.as_bytes()).unwrap();
        }
        assert_eq!((binaries.received(&binary), binaries.has(&binary)), (3, false));
        binaries.append(&binary, 3, b"gram").unwrap();
        assert_eq!(binaries.read(&binary, 2, 100).unwrap(), b"ogram");
        binaries.prune(&[&binary.sha256]);
        assert!(binaries.has(&binary));
        binaries.prune(&[]);
        assert!(!binaries.has(&binary));
    }

    #[test]
    fn other_content_is_refused_and_leaves_nothing() {
        let (_dir, binaries, binary) = set_up();
        let refusal = |source: &mut dyn Read| format!("{:#}", binaries.import(&binary, source).unwrap_err());
        assert!(refusal(&mut &b"prog"[..]).contains("truncated"));
        assert!(refusal(&mut &b"pr0gram"[..]).contains("SHA-256"));
        assert!(refusal(&mut io::repeat(0)).contains("larger"));
        assert!(binaries.append(&binary, 0, b"pr0gram").is_err() && binaries.append(&binary, 0, b"programs").is_err());
        assert_eq!(fs::read_dir(&binaries.directory).unwrap().count(), 0);
    }
}
