//! The list of a recovery point's files. It is written once, before them, and does not change.

use std::collections::{BTreeMap, HashSet};
use std::path::PathBuf;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

/// What the name of an index ends in.
pub(super) const SUFFIX: &str = ".index";
/// The largest index in bytes, which lists about 250,000 files. No other object that is read at once is as large.
pub(super) const MAX_SIZE: usize = 64 << 20;

/// What a point holds besides its snapshot.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Index {
    /// When the snapshot was taken.
    pub created: Timestamp,
    /// The server that took it.
    pub server: String,
    /// The settings of that server.
    pub settings: ServerSettings,
    /// What belongs to the point. A file whose upload has failed is listed too, because another server may send it.
    pub files: Vec<File>,
    /// What could not even be listed, with the causes.
    pub omitted: Vec<String>,
    /// See [`Offers::advice`](super::contents::Offers::advice).
    pub advice: Vec<String>,
}

/// What a server was started with. Some values are secret.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ServerSettings {
    /// The values in effect from all sources, by the name of their flag.
    pub flags: BTreeMap<String, Vec<String>>,
    /// The environment variables that are settings without a flag.
    pub variables: BTreeMap<String, String>,
    /// The configuration file, the folder of its drop-ins, and the files that the settings name.
    pub files: Vec<PathBuf>,
}

impl std::fmt::Debug for ServerSettings {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ServerSettings").field("flags", &self.flags.keys()).finish_non_exhaustive()
    }
}

/// Where a file comes from, which decides what its name means.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Kind {
    /// A file of the settings, by its absolute path.
    Setting,
    /// A file of the manifests, by its path in the data directory.
    Manifest,
    /// A manifest or layer of a pushed image, by its path in the data directory.
    Pushed,
    /// A file of a node, by the name that its [`Source`](super::contents::Source) chose.
    Node,
    /// A file of the audit log, by its name.
    Audit,
}

/// A file of a point.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct File {
    /// Where it comes from.
    pub kind: Kind,
    /// See [`Kind`].
    pub name: String,
    /// What its source wants to remember.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub note: String,
    pub(super) parts: Vec<Part>,
}

/// A range of a file that is stored once, whichever files and points have it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Part {
    /// See `Keys::checksum`.
    pub(super) checksum: String,
    pub(super) size: u64,
}

/// The files of one kind in a point.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Total {
    /// Their number.
    pub files: usize,
    /// Their size.
    pub bytes: u64,
}

impl Kind {
    /// What users call such files.
    pub fn title(self) -> &'static str {
        match self {
            Kind::Pushed => "pushed images",
            Kind::Node => "imported images",
            Kind::Manifest => "manifests",
            Kind::Setting => "settings",
            Kind::Audit => "the audit log",
        }
    }

    /// Whether the SHA-256 of such a file is known before it is read. The file is then a single part.
    pub(super) fn is_addressed(self) -> bool {
        matches!(self, Kind::Pushed | Kind::Node)
    }
}

impl File {
    /// A file of a node, with its SHA-256 in hexadecimal digits.
    pub fn of_node(name: impl Into<String>, sha256: impl Into<String>, size: u64, note: impl Into<String>) -> File {
        let parts = vec![Part { checksum: sha256.into(), size }];
        File { kind: Kind::Node, name: name.into(), note: note.into(), parts }
    }

    /// The registry names its files by their SHA-256.
    pub(super) fn pushed(name: &str, size: u64) -> File {
        File { kind: Kind::Pushed, ..File::of_node(name, name.rsplit('/').next().unwrap_or(name), size, "") }
    }

    /// Its length in bytes.
    pub fn size(&self) -> u64 {
        self.parts.iter().map(|part| part.size).fold(0, u64::saturating_add)
    }
}

impl Index {
    /// How much it holds of each kind.
    pub fn totals(&self) -> BTreeMap<Kind, Total> {
        let mut totals = BTreeMap::<Kind, Total>::new();
        // Several nodes may have one layer.
        let mut layers = HashSet::new();
        for file in &self.files {
            if file.kind == Kind::Node && !layers.insert(file.parts.first().map(|part| &part.checksum)) {
                continue;
            }
            let total = totals.entry(file.kind).or_default();
            total.files += 1;
            total.bytes = total.bytes.saturating_add(file.size());
        }
        totals
    }
}
