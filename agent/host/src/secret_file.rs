//! Cached Secrets on disk. Only root can read them. A server's node also encrypts them, since they would otherwise undo the
//! encryption of the store on the same disk.

use std::hash::{BuildHasher, RandomState};
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::{fs, io};

use coracle_common::files;

/// Authenticated encryption under a server's keys.
pub trait Seal: Send + Sync + std::fmt::Debug {
    /// Encrypts the content of the file with this name.
    fn seal(&self, name: &str, plain: Vec<u8>) -> io::Result<Vec<u8>>;

    /// Decrypts it; `None` if it is damaged or its key is gone.
    fn open(&self, name: &str, sealed: Vec<u8>) -> Option<Vec<u8>>;
}

/// One file. All methods block.
#[derive(Debug, Clone)]
pub struct SecretFile {
    /// Where it is.
    pub path: PathBuf,
    /// `None` stores it unencrypted.
    pub seal: Option<Arc<dyn Seal>>,
}

impl SecretFile {
    /// The content; `None` if the file is missing or cannot be decrypted.
    pub fn read(&self) -> Option<Vec<u8>> {
        let stored = fs::read(&self.path).ok()?;
        match &self.seal {
            Some(seal) => seal.open(self.name(), stored),
            None => Some(stored),
        }
    }

    /// Replaces the content if it differs.
    pub fn write(&self, plain: &[u8]) -> io::Result<()> {
        self.write_with(|| plain.to_vec())
    }

    /// The same for a large content, which is not in memory together with the previous one.
    pub fn write_with(&self, content: impl FnOnce() -> Vec<u8>) -> io::Result<()> {
        // The key is random, so nobody can choose a content that passes for the previous one.
        let hasher = RandomState::new();
        let known = self.read().map(|known| hasher.hash_one(known));
        let plain = content();
        if known == Some(hasher.hash_one(&plain)) {
            return Ok(());
        }
        if let Some(folder) = self.path.parent() {
            fs::DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
        }
        let stored = match &self.seal {
            Some(seal) => seal.seal(self.name(), plain)?,
            None => plain,
        };
        files::write(&self.path, &stored[..], 0o600).inspect(|()| crate::writeback::schedule(&self.path))
    }

    fn name(&self) -> &str {
        self.path.file_name().and_then(|name| name.to_str()).unwrap_or_default()
    }
}
