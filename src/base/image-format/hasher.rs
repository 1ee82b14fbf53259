//! SHA-256 of blobs and layers.
//!
//! Every pulled byte is hashed twice. ring selects the processor's SHA or vector instructions at run time, also on ARM, where the
//! `sha2` crate uses none.

use std::io::{self, Write};

use ring::digest::{Context, SHA256};

/// The hash of the bytes seen so far.
#[derive(Clone)]
pub struct Hasher(Context);

impl Default for Hasher {
    fn default() -> Self {
        Self::new()
    }
}

impl Hasher {
    pub fn new() -> Self {
        Self(Context::new(&SHA256))
    }

    pub fn update(&mut self, bytes: impl AsRef<[u8]>) {
        self.0.update(bytes.as_ref());
    }

    /// 64 hexadecimal digits.
    pub fn hex(&self) -> String {
        hex::encode(self.0.clone().finish())
    }

    /// The form of OCI descriptors, `sha256:…`.
    pub fn digest(&self) -> String {
        format!("sha256:{}", self.hex())
    }
}

impl Write for Hasher {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.update(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hashing_continues_after_a_digest_was_read() {
        let mut hasher = Hasher::new();
        assert_eq!(hasher.digest(), "sha256:e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855");
        hasher.update("a");
        io::copy(&mut &b"bc"[..], &mut hasher).unwrap();
        assert_eq!(hasher.hex(), "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad");
    }
}
