//! Volumes: what is made on the node for a pod's containers to mount.
//!
//! A volume is made in two steps. What the API has about it is read into a [`record::Record`] ([`pod_volumes`]); then the
//! record is written to disk and the [`Volume`] in it is made by blocking calls ([`host`]). Taking it away needs the record
//! alone, so that it works after a restart of the agent and without the API.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | [`pod_volumes`] | [`PodVolumes`]: all volumes of one pod, set up, kept current, torn down |
//! | [`host`] | [`VolumeHost`]: the node, and one blocking call at a time per pod |
//! | [`record`] | the record of each volume on disk: one line for each kind |
//! | [`empty_dir`] | scratch space on disk or in memory |
//! | [`host_path`] | files and folders of the node |
//! | [`k3s_paths`] | hostPaths that name k3s's files |
//! | [`image`] | the files of an image |
//! | [`projection`] | files of configMap, secret, downwardAPI and projected volumes |
//! | [`local`], [`nfs`] | PersistentVolumes: folders of the node, exports of NFS servers |
//! | [`csi`] | volumes of CSI drivers |
//! | [`dra`] | devices of DRA drivers |
//! | [`plugins`] | the registration of both kinds of drivers |
//! | [`persistent`] | from a claim to its volume |
//! | [`local_path`] | folders of the storage class `local-path`, made and removed for its provisioner |
//! | [`clones`] | such folders that begin as a copy of another |
//! | [`workspace`] | their backups, restores and moves |
//! | [`replicated`] | the mounts of replicated volumes, and their conversion from and to such folders |
//! | [`deleted`] | their data for a day after their deletion |
//! | [`hidden`] | the folders in which copies grow |
//! | [`consistent_copy`], [`pauses`] | the copy of a folder in use, and the pause of its pods |
//! | [`payload`] | the files of a projection, computed purely |
//! | [`atomic_writer`] | files that change all at once, behind the `..data` link |
//! | [`token`] | service account tokens and their renewal |
//! | [`certificates`] | keys and certificates of pods, and their renewal |
//! | [`trust_bundles`] | the trust anchors of ClusterTrustBundles |
//! | `mount_options` | what `mountOptions` mean for the mounts in containers |
//! | `nfs_options` | what they mean for the kernel's NFS client |
//! | `views` | volumes in the kubelet's root folder, for backup tools |
//! | [`ownership`] | fsGroup |
//! | [`subpath`] | one entry of a volume, never anything outside of it |
//! | [`env_file`] | `fileKeyRef`: variables from a file in an `emptyDir` volume |
//! | [`metrics`] | metrics of volumes, under upstream's names |
//! | [`pod_copy`] | the copy of a pod on disk, used while no server is reachable |
//! | [`memory_share`] | the limit on what the node keeps in memory for a namespace's pods |
//! | [`reads`] | API reads for pods, cached for server outages |
//! | [`usage`] | how full the file system of a volume is |
//! | [`sizes`] | whether the folders of claims exist, and how much they hold |
//!
//! Secrets, tokens and downward API files lie below `/run`, so that they never reach a disk.
#![forbid(unsafe_code)]

pub mod atomic_writer;
pub mod certificates;
pub mod clones;
pub mod consistent_copy;
pub mod csi;
pub mod deleted;
pub mod dra;
pub mod empty_dir;
pub mod env_file;
pub mod hidden;
pub mod host;
pub mod host_path;
pub mod image;
pub mod k3s_paths;
pub mod local;
pub mod local_path;
pub mod memory_share;
pub mod metrics;
mod mount_options;
pub mod nfs;
mod nfs_options;
pub mod ownership;
pub mod pauses;
pub mod payload;
pub mod persistent;
pub mod plugins;
pub mod pod_copy;
pub mod pod_volumes;
pub mod projection;
pub mod reads;
pub mod record;
pub mod replicated;
pub mod sizes;
pub mod subpath;
pub mod token;
pub mod trust_bundles;
pub mod usage;
mod views;
pub mod workspace;

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

pub use host::{VolumeHost, VolumeOptions};
pub use pod_volumes::PodVolumes;
pub use usage::Usage;

use coracle_common::grpc::{Code, GrpcError};

/// How many volumes of a pod wait for their drivers and servers at once.
const PARALLEL: usize = 16;

/// A volume of a pod on this node. It holds all that taking it away needs.
///
/// Calls block; those for one pod come one after the other, on a thread where nothing else waits.
pub trait Volume: Send + Sync {
    /// Where containers find it.
    fn mounted(&self) -> Mounted;

    /// Makes it ready. Called again after a failure and after each start of the agent: what is there stays as it is.
    ///
    /// # Errors
    /// When it cannot be mounted now.
    fn set_up(&self) -> Result<(), VolumeError>;

    /// Whether what a finished [`Volume::set_up`] made for this pod is still there, so that it is not repeated when the agent
    /// starts again. `false` for what has to be checked or renewed each time.
    fn is_ready(&self) -> bool {
        false
    }

    /// Takes away what [`Volume::set_up`] made, also half of it, also once more. Data that outlives pods stays.
    ///
    /// # Errors
    /// When something stays; it is called again then.
    fn tear_down(&self) -> Result<(), VolumeError>;

    /// How much it holds.
    ///
    /// # Errors
    /// When it does not answer.
    fn usage(&self) -> Result<Usage, VolumeError>;
}

/// Where containers find a volume.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Mounted {
    /// Folder (or file) on the node.
    pub path: PathBuf,
    /// Containers may only read it.
    pub read_only: bool,
    /// The node must not write to it either, so a missing subPath is an error.
    pub is_write_protected: bool,
    /// The message of the event `AlreadyMountedVolume`.
    pub group_conflict: Option<String>,
    /// The group that its PersistentVolume gives to all containers of the pod.
    pub supplemental_group: Option<u32>,
    /// It is a device, for `volumeDevices`.
    pub block: bool,
    /// Mount options besides `ro` that the mounts in containers need.
    pub options: Vec<String>,
    /// Those of `options` without which no container may start.
    pub required_options: Vec<String>,
}

/// Removes a folder that containers filled, if it is there.
fn remove_folder(path: &Path) -> Result<(), VolumeError> {
    match coracle_host::tree::remove(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(VolumeError::io("remove", path)(error)),
        _ => Ok(()),
    }
}

/// Why a volume cannot be mounted. The text follows `MountVolume.SetUp failed for volume "x" : ` in events.
#[derive(Debug, thiserror::Error)]
pub enum VolumeError {
    /// An object that must exist does not.
    #[error("{kind} {name:?} not found")]
    NotFound {
        /// `configmap`, `secret`, ...
        kind: &'static str,
        /// Its name.
        name: String,
    },
    /// An object lacks a key that is requested.
    #[error("{}references non-existent {kind} key: {key}", if *.kind == "config" { "configmap " } else { "" })]
    NoKey {
        /// `config` or `secret`.
        kind: &'static str,
        /// The key.
        key: String,
    },
    /// A `clusterTrustBundle` source selects nothing.
    #[error("no ClusterTrustBundle of signer {signer:?} matches the labelSelector; an empty one matches all")]
    NoTrustBundle {
        /// Its `signerName`.
        signer: String,
    },
    /// A `podCertificate` source is not issued, and the pod's next RSA key has to wait.
    #[error(
        "credential bundle is not issued yet: the node paces the RSA keys of this pod; other key types are not paced"
    )]
    KeysPaced,
    /// A `podCertificate` source waits for its key or its signer.
    #[error("credential bundle is not issued yet by signer {signer:?}")]
    NotIssued {
        /// Its `signerName`.
        signer: String,
    },
    /// A replicated volume does not serve here at present.
    #[error("the replicated volume {0:?} is not mounted on this node")]
    NotMounted(std::path::PathBuf),
    /// An expansion exceeds what the volume holds and its disk has free.
    #[error(
        "the volume can grow to {} MiB on its disk, not to {} MiB", possible >> 20, requested.div_ceil(1 << 20)
    )]
    BeyondDisk {
        /// In bytes.
        requested: u64,
        /// In bytes.
        possible: u64,
    },
    /// Its signer will issue no certificate.
    #[error(transparent)]
    Refused(Box<certificates::Refusal>),
    /// Its key could not be generated.
    #[error(transparent)]
    Key(#[from] coracle_common::pod_key::KeyError),
    /// A downward API field cannot be read.
    #[error(transparent)]
    Field(#[from] coracle_host::field_ref::FieldError),
    /// The files of the pod, or the objects they come from, are too large.
    #[error(transparent)]
    TooLarge(#[from] coracle_common::pod::limits::Exceeded),
    /// A hostPath is not of its type, or a path leads out of its volume.
    #[error("{0}")]
    Invalid(String),
    /// The node does not support this kind of volume.
    #[error("{0} is not supported by this node")]
    Unsupported(String),
    /// The API refused or did not answer.
    #[error(transparent)]
    Api(#[from] coracle_apimachinery::client::ApiError),
    /// A CSI driver refused or did not answer.
    #[error("{method}: {source}")]
    Driver {
        /// The gRPC method.
        method: &'static str,
        /// How the call ended.
        source: GrpcError,
    },
    /// The file system refused.
    #[error("{what} {path}: {source}")]
    Io {
        /// What was being done.
        what: &'static str,
        /// To what.
        path: PathBuf,
        /// The kernel's error.
        source: std::io::Error,
    },
}

impl From<coracle_host::mounts::MountError> for VolumeError {
    fn from(coracle_host::mounts::MountError { what, path, source }: coracle_host::mounts::MountError) -> Self {
        Self::Io { what, path, source }
    }
}

impl VolumeError {
    /// Nobody who can decide has answered.
    pub(crate) fn is_no_answer(&self) -> bool {
        matches!(self, Self::Api(error) if error.is_no_answer())
    }

    /// For a pod's volume, or the specification of a PersistentVolume, of a kind that has no plug-in here.
    fn unsupported_source(source: &impl serde::Serialize) -> Self {
        let fields = serde_json::to_value(source).unwrap_or_default();
        let mut objects = fields.as_object().into_iter().flatten().filter(|(_, value)| value.is_object());
        let kind = objects.find(|(name, _)| !["capacity", "claimRef", "nodeAffinity"].contains(&name.as_str()));
        let kind = kind.map_or("(none)", |(name, _)| name);
        Self::Invalid(format!("the volume source {kind} is not supported by this node: use a CSI driver"))
    }

    /// The gRPC status with which a driver refused.
    fn driver_code(&self) -> Option<Code> {
        match self {
            Self::Driver { source: GrpcError::Status { code, .. }, .. } => Some(*code),
            _ => None,
        }
    }

    pub(crate) fn io(what: &'static str, path: impl Into<PathBuf>) -> impl FnOnce(std::io::Error) -> Self {
        let path = path.into();
        move |source| Self::Io { what, path, source }
    }
}
