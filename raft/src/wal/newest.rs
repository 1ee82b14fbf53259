//! The number of the newest segment. Without it, a log that lost that file looks like one that was killed before creating it.
//!
//! It is written once the segment is durable, so it is a lower bound even if it is outdated or truncated, and needs no sync.

use std::fs;
use std::path::Path;

const FILE: &str = "newest";

pub(super) fn read(dir: &Path) -> Option<u64> {
    fs::read_to_string(dir.join(FILE)).ok()?.parse().ok()
}

pub(super) fn record(dir: &Path, sequence: u64) {
    if read(dir) != Some(sequence)
        && let Err(error) = fs::write(dir.join(FILE), sequence.to_string())
    {
        tracing::warn!(%error, "failed to record the newest log segment");
    }
}
