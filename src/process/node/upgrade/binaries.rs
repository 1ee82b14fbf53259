//! The binaries that a machine holds, in files that are named by their digests. A file gets that name only after it was verified.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use coracle_common::upgrade::release::Binary;
use ring::digest::{self, SHA256};

/// `DATA/server/upgrade/binaries`.
#[derive(Clone, Debug)]
pub struct Binaries {
    directory: PathBuf,
}

impl Binaries {
    /// Those of an instance.
    pub fn of(data_dir: &Path) -> Binaries {
        Binaries { directory: super::directory(data_dir).join("binaries") }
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
        let file = self.create(&path)?;
        self.complete(binary, &path, &file, copy_verified(binary, source, &file))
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
        let (path, end) = (self.partial_path(binary), offset + bytes.len() as u64);
        let file = self.create(&path)?;
        coracle_common::room::check(&self.directory, binary.size.saturating_sub(offset))?;
        file.write_all_at(bytes, offset).with_context(|| format!("write {}", path.display()))?;
        if end < binary.size {
            return Ok(());
        }
        self.complete(binary, &path, &file, copy_verified(binary, &file, io::sink()))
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

    fn create(&self, path: &Path) -> anyhow::Result<File> {
        let open = || File::options().read(true).write(true).create(true).truncate(false).open(path);
        fs::create_dir_all(&self.directory).and_then(|()| open()).with_context(|| format!("create {}", path.display()))
    }

    fn complete(&self, binary: &Binary, path: &Path, file: &File, verified: anyhow::Result<()>) -> anyhow::Result<()> {
        let publish = || {
            file.sync_all()?;
            fs::rename(path, self.path(binary))?;
            File::open(&self.directory)?.sync_all()
        };
        let outcome = verified.and_then(|()| publish().with_context(|| format!("store {}", path.display())));
        outcome.inspect_err(|_| drop(fs::remove_file(path)))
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
    let (mut digest, mut size, mut buffer) = (digest::Context::new(&SHA256), 0, vec![0; 64 << 10]);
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
        let refusal = |source: &mut dyn Read| binaries.import(&binary, source).unwrap_err().to_string();
        assert!(refusal(&mut &b"prog"[..]).contains("truncated"));
        assert!(refusal(&mut &b"pr0gram"[..]).contains("SHA-256"));
        assert!(refusal(&mut io::repeat(0)).contains("larger"));
        assert!(binaries.append(&binary, 0, b"pr0gram").is_err() && binaries.append(&binary, 0, b"programs").is_err());
        assert_eq!(fs::read_dir(&binaries.directory).unwrap().count(), 0);
    }
}
