//! What the leader requests of a node to back up, restore or move a `local-path` volume.
//!
//! Work happens in a workspace: hidden folders that the node removes when their lease ends, its agent restarts or its disk runs low.
//! So an interrupted operation leaves nothing behind, and a request for a lost workspace fails instead of using a part of it.
#![forbid(unsafe_code)]

pub mod conversion;
pub mod deleted;
pub mod replicated;

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The last segments of the node's paths. `WORK` takes a [`Request`] and returns a [`Reply`].
pub const WORK: &str = "work";
/// `?workspace=` returns the next part of what [`Action::Send`] produces, after one byte that is 1 for the last part.
pub const READ: &str = "read";
/// `?workspace=` takes such a part, with that byte, for [`Action::Receive`].
pub const WRITE: &str = "write";
/// The most bytes of a part.
pub const PART_MAX: usize = 2 << 20;
/// How long a workspace lasts without [`Action::Renew`].
pub const LEASE: Duration = Duration::from_secs(60);
/// On a PersistentVolume that is backed up: how that has gone.
pub const BACKUP_STATUS: &str = "coracle.io/backup-status";
/// On a `local` or `hostPath` PersistentVolume that is backed up: [`HostFolder::observed`] of its last backup or restore.
pub const DATA_SEEN: &str = "coracle.io/data-seen";
/// The directory inside a [fixed](HostFolder::is_fixed) folder in which a restore works, and the name of its complete data there.
pub const STAGING: (&str, &str) = (".coracle-restore", "data");
/// Begins the name of a folder whose data was replaced.
pub const ASIDE_PREFIX: &str = ".replaced-";

/// A folder of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Place {
    /// Absolute; empty for the node's own storage folder.
    pub base: String,
    /// Below `base`.
    pub folder: String,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Request {
    /// Empty for the actions that need none.
    pub workspace: String,
    pub action: Action,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase")]
pub enum Action {
    /// Creates the workspace, with one empty folder on the disk of each place. Returns [`Reply::Opened`].
    Open { blanks: Vec<Blank> },
    /// Extends its lease. Returns [`Reply::Progress`].
    Renew,
    /// Ends it. Its folders are removed afterwards.
    Close,
    /// Returns [`Reply::Surveyed`].
    Survey { places: Vec<Place> },
    /// Fills the folders with one consistent copy of their places. Returns [`Reply::Staged`].
    /// Large parts that have not changed for `resting_seconds` may be mounted instead.
    Stage { namespace: String, claims: Vec<String>, hooks: Hooks, resting_seconds: Option<i64> },
    /// Returns [`Reply::Verified`]. Only a node that has made a partial copy knows it.
    Verify,
    /// Runs the hooks that a copy has left for the end of the upload. Returns [`Reply::Warnings`].
    Conclude,
    /// Produces the changes of a place since the last pass. In the last pass no pod may use it.
    Send { place: Place, is_last: bool },
    /// Gives the first folder the mode of a new volume.
    Share,
    /// Applies one such pass to the first folder.
    Receive,
    /// Returns [`Reply::Digest`] of a place, or else of the first folder.
    Digest { place: Option<Place> },
    /// Puts the first folder in its place. What is there gets the name `aside`. Returns [`Reply::Placed`].
    Commit { aside: String },
    /// As `Commit`, with the folder `from` in the base of the place.
    Revert { place: Place, from: String, aside: String },
    /// Returns [`Reply::Found`]. Needs no workspace, like the following.
    Inspect { place: Place },
    /// Renames a place that no pod uses to `aside` in its base, unless that exists. Returns [`Reply::Found`] of the latter.
    SetAside { place: Place, aside: String },
    /// Removes a folder that was set aside.
    Release { place: Place },
    /// Returns [`Reply::Examined`]. `seen` is the volume's [`DATA_SEEN`].
    Examine { place: Place, seen: Option<u64> },
    /// Moves the data in the [`STAGING`] directory of a place that no pod uses up into that place. It can be repeated.
    Unpack { place: Place },
}

/// The folder of a volume that an administrator has provided.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct HostFolder {
    pub contents: Contents,
    /// It is a mount point or a link, or contains a mount, so it cannot be exchanged.
    pub is_fixed: bool,
    /// A pod has it mounted.
    pub is_used: bool,
    /// That of the file system on which it is, or would be created.
    pub mount_point: String,
    /// Milliseconds since the epoch by the node's clock.
    pub observed: u64,
    /// When the node was installed, by its clock at that time. A machine that replaces it has another value.
    pub installed: u64,
}

/// What a [`HostFolder`] holds. `lost+found` does not count.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Contents {
    Missing,
    /// It is empty, and the node was installed after the volume's data was last seen.
    Blank,
    Empty,
    /// [`Action::Unpack`] has not finished.
    Unfinished,
    Files,
}

/// An empty folder for the data of a place.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Blank {
    pub place: Place,
    /// Its quota in bytes, where the disk has quotas; 0 for none.
    pub quota: u64,
    /// Bytes that must be free above the eviction threshold.
    pub needed: u64,
}

/// Commands around a copy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hooks {
    pub before: Vec<Hook>,
    pub after: Vec<Hook>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Hook {
    pub pod: String,
    pub pod_uid: String,
    pub container: String,
    pub command: Vec<String>,
    pub timeout_seconds: u64,
    /// Its failure fails the backup.
    pub is_required: bool,
}

/// The state of a folder.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Survey {
    /// Entries other than directories.
    pub files: u64,
    /// What they take on the disk.
    pub bytes: u64,
    /// Their length beyond that.
    pub holes: u64,
    /// The length of the regular files, as restic counts it.
    pub length: u64,
    /// Differs after any change of the folder; `None` where a change could leave no trace.
    pub fingerprint: Option<String>,
    /// Since its last change.
    pub quiet_seconds: i64,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase")]
pub enum Reply {
    Done,
    /// The paths of the places, and of their hidden folders.
    Opened {
        places: Vec<String>,
        folders: Vec<String>,
    },
    /// Of the running copy.
    Progress {
        percent: u8,
    },
    Surveyed(Vec<Survey>),
    /// `warnings`: the failures of hooks that are not required.
    Staged {
        copy: Staged,
        warnings: Vec<String>,
    },
    /// Whether the parts that are mounted in a copy are still as they were before it was made.
    Verified {
        is_unchanged: bool,
    },
    Digest(String),
    /// Whether something was set aside.
    Placed {
        has_replaced: bool,
    },
    /// Without an inode, it does not exist.
    Found {
        path: String,
        inode: Option<u64>,
        /// What is free on its disk. Some file systems do not report it.
        free_bytes: Option<u64>,
    },
    Examined(HostFolder),
    /// The failures of hooks that are not required.
    Warnings(Vec<String>),
    Failed {
        kind: FailureKind,
        message: String,
    },
}

/// The result of a consistent copy.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase")]
pub enum Staged {
    Copied {
        pause_milliseconds: u64,
        surveys: Vec<Survey>,
        /// Parts of the volumes are mounted in it. What was read from it is consistent only if [`Action::Verify`] confirms it.
        #[serde(default)]
        is_partial: bool,
    },
    /// For lack of room or time, for example. The hooks for afterwards wait for [`Action::Conclude`] or the end of the workspace.
    Impossible { reason: String },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum FailureKind {
    /// The workspace is gone; a new attempt may succeed.
    Lost,
    /// A pod still has the folder mounted.
    InUse,
    /// A required hook has failed.
    Hook,
    #[serde(other)]
    Other,
}

/// A restic repository, and what opens it.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Repository {
    /// `s3:URL`, or the path of a folder.
    pub location: String,
    pub password: String,
    /// Credentials and proxies, under names in capitals.
    pub environment: BTreeMap<String, String>,
    /// restic's extended options.
    pub options: Vec<String>,
    /// The CAs of the endpoint in PEM; empty without TLS.
    pub roots: String,
}
