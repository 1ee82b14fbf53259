//! Why a request about a copy has failed.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use coracle_host::mounts::MountError;
use coracle_network::replication::ReplicationError;
use coracle_volumes::VolumeError;
use coracle_volumes::consistent_copy::Failure;

use crate::rules::Refusal;

/// Why a request about a copy has failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{field} is {value:?}: expected {expected}")]
    Invalid { field: &'static str, value: String, expected: &'static str },
    #[error("the ticket is not that of the copy's latest report")]
    StaleTicket,
    #[error("an earlier command for this copy has not ended")]
    Locked,
    #[error("{0} is still running")]
    Running(&'static str),
    #[error("the node has stopped its pods, and holds no copies until Coracle starts again")]
    Stopped,
    #[error("{0}")]
    Obstacle(String),
    #[error(transparent)]
    Refused(#[from] Refusal),
    #[error("the volume is in use by the pod with uid {0}")]
    UsedByPod(String),
    #[error("the volume is also mounted at {0:?}")]
    MountedElsewhere(PathBuf),
    #[error("another device is mounted at {0:?}")]
    Occupied(PathBuf),
    #[error("the volume was given up meanwhile")]
    GivenUp,
    #[error("the copy {0:?} cannot be moved among the deleted volumes yet")]
    NotKept(PathBuf),
    #[error("all ports for replication are in use on this node")]
    NoPort,
    #[error("the file system of {0:?} has no direct I/O: use ext4, XFS or btrfs for --default-local-storage-path")]
    NoDirectIo(PathBuf),
    #[error("{0} is not installed")]
    NoProgram(&'static str),
    #[error("{command} has failed: {output}")]
    Program { command: String, output: String },
    #[error("{command} has not ended within {} s", timeout.as_secs())]
    Timeout { command: String, timeout: Duration },
    #[error("the kernel reports {0:?}: expected the state of a DRBD 8.4 device")]
    UnknownState(String),
    #[error("{what} {}", path.display())]
    Io {
        what: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("the node has failed with an internal error")]
    Internal,
    #[error(transparent)]
    Network(#[from] ReplicationError),
    #[error(transparent)]
    Mount(#[from] MountError),
    #[error(transparent)]
    Volume(#[from] VolumeError),
    #[error(transparent)]
    Copy(#[from] Failure),
}

impl Error {
    pub(crate) fn io<E: Into<io::Error>>(what: &'static str, path: impl Into<PathBuf>) -> impl FnOnce(E) -> Self {
        let path = path.into();
        move |source| Self::Io { what, path, source: source.into() }
    }
}
