//! Which release this binary is. The values are patched into the finished file, so that one build serves any version.

use std::fmt;
use std::sync::LazyLock;

use serde::{Deserialize, Serialize};

/// The cluster versions that this binary can serve. A server migrates the data of an earlier one before it serves it.
pub const CLUSTER_VERSIONS: ClusterVersions = ClusterVersions { min: 5, max: 6 };

const BLOCK_SIZE: usize = 2048;
const MARKER_SIZE: usize = 17;
/// The version of a binary whose stamp does not parse.
const DAMAGED: &str = "0.0.0-damaged-stamp";

/// The marker must occur only once in the file, so nothing refers to it at run time.
static BLOCK: [u8; BLOCK_SIZE] = {
    let start = b"\0coracle-stamp-1\0{}";
    let mut block = [b' '; BLOCK_SIZE];
    block.split_at_mut(start.len()).0.copy_from_slice(start);
    block
};

/// What the release process wrote into this binary.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Stamp {
    /// The product's version; Cargo's in a build from source.
    pub version: String,
    /// Where releases are, with `{version}` in place of the version.
    pub url: Option<String>,
    /// The key that signs releases, as PEM.
    pub public_key: Option<String>,
    /// The digest of upstream's kubectl image.
    pub kubectl_digest: Option<String>,
    /// The digest of the default image of Helm Jobs.
    pub helm_digest: Option<String>,
    /// The digest of the default image of restic Jobs.
    pub restic_digest: Option<String>,
}

impl Default for Stamp {
    fn default() -> Self {
        let version = env!("CARGO_PKG_VERSION").to_owned();
        Self { version, url: None, public_key: None, kubectl_digest: None, helm_digest: None, restic_digest: None }
    }
}

/// A range of cluster versions, both ends included.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterVersions {
    /// The oldest.
    pub min: u32,
    /// The newest.
    pub max: u32,
}

impl ClusterVersions {
    /// Whether the range has this version.
    #[must_use]
    pub fn contains(self, version: u32) -> bool {
        (self.min..=self.max).contains(&version)
    }
}

impl fmt::Display for ClusterVersions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.min == self.max { write!(f, "{}", self.min) } else { write!(f, "{} to {}", self.min, self.max) }
    }
}

/// The stamp of this binary.
#[must_use]
pub fn stamp() -> &'static Stamp {
    // The compiler must not assume that the block still has the content that it was built with.
    static STAMP: LazyLock<Stamp> = LazyLock::new(|| parse(&std::hint::black_box(&BLOCK)[MARKER_SIZE..]));
    &STAMP
}

fn parse(json: &[u8]) -> Stamp {
    serde_json::from_slice(json).unwrap_or_else(|_| Stamp { version: DAMAGED.to_owned(), ..Stamp::default() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unstamped_binary_has_cargos_version_and_no_key() {
        assert_eq!(*stamp(), Stamp::default());
    }

    #[test]
    fn every_field_is_optional_and_damage_is_visible() {
        let stamp = parse(br#"{"version":"0.2.0","publicKey":"PEM","later":1}     "#);
        assert_eq!((&*stamp.version, stamp.public_key.as_deref(), stamp.url), ("0.2.0", Some("PEM"), None));
        assert_eq!(parse(br#"{"url":"u"} "#).version, env!("CARGO_PKG_VERSION"));
        assert_eq!(parse(br#"{"version":"0.2"#).version, DAMAGED);
    }
}
