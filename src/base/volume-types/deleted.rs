//! The data of deleted volumes, which their nodes keep for a day. The API has no object for it.
//!
//! | request to [`PATH`] | effect |
//! | --- | --- |
//! | `GET` | returns a list of [`DeletedVolume`] |
//! | `POST ?id=` | gives the data the folder [`volume_name`], where nothing purges it, and returns that path |
//! | `PUT ?id=` | forgets such data, once a PersistentVolume refers to it |
//! | `DELETE ?id=` | purges the data |

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The last segment of the node's path.
pub const PATH: &str = "deleted";
/// In the query that removes a volume's folder: its [`Origin`] as JSON, if the data is to be kept.
pub const KEEP: &str = "keep";

/// What a new claim and its volume need of the deleted ones. Nodes store it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Origin {
    pub namespace: String,
    /// Unknown if the leader has changed during the deletion.
    pub namespace_uid: Option<String>,
    pub claim: String,
    pub volume: String,
    pub storage_class: String,
    pub capacity: String,
    pub access_modes: Vec<String>,
    pub labels: BTreeMap<String, String>,
    pub annotations: BTreeMap<String, String>,
    /// Empty for the node's own storage folder.
    pub base: String,
    /// All nodes mount its file system.
    pub is_shared: bool,
    /// It is the image of a retired replicated copy, which may be stale, and not the files of a deleted claim.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_image: bool,
}

/// Data that can be brought back.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DeletedVolume {
    pub id: String,
    pub origin: Origin,
    /// Seconds since the epoch by the node's clock. No decision depends on it.
    pub deleted_at: i64,
    /// `None` once it is being brought back.
    pub seconds_left: Option<u64>,
    pub bytes: u64,
}

/// The response to the removal of a volume's folder.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Removal {
    pub fate: Fate,
}

/// What has become of the data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Fate {
    Kept,
    NotRequested,
    /// The folder was empty or missing.
    NoData,
    DiskFull,
    /// The folder is on another file system than its base.
    Unmovable,
}

/// The PersistentVolume, and its folder, for data that is brought back. There is one name, so two claims cannot both get the data.
pub fn volume_name(id: &str) -> String {
    format!("pvc-undeleted-{id}")
}
