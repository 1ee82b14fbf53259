//! The addresses from `coracle member locate`, which a machine tries when it finds no server. They grant no trust: a server
//! there must still prove that it belongs to the cluster.

use std::io;
use std::path::Path;

use crate::files;

const FILE: &str = "server-hints.json";

/// The `host:port` addresses that are saved in `dir`; none if the file is missing or damaged.
#[must_use]
pub fn read(dir: &Path) -> Vec<String> {
    serde_json::from_slice(&std::fs::read(dir.join(FILE)).unwrap_or_default()).unwrap_or_default()
}

/// Replaces them.
///
/// # Errors
/// The file cannot be written.
pub fn write(dir: &Path, addresses: &[String]) -> io::Result<()> {
    files::write_durably(&dir.join(FILE), &serde_json::to_vec(addresses)?, 0o600)
}
