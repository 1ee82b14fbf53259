//! What can go wrong with a throw-away cluster.

use std::fmt::Display;
use std::io;
use std::path::PathBuf;

use coracle_image_format::ImageError;
use coracle_network::NetworkError;
use coracle_network::netlink::NetlinkError;

/// Why a command or the keeper has failed.
#[derive(Debug, thiserror::Error)]
pub enum DevError {
    #[error("failed to {step}")]
    Io { step: String, source: io::Error },
    #[error("{} must belong to root and be writable only by root; choose another --dir", .0.display())]
    UnsafeDirectory(PathBuf),
    #[error("{} exists and is not a throw-away cluster; choose another name or another --dir", .0.display())]
    Foreign(PathBuf),
    #[error(
        "the cluster {0} exists already; resume it with `coracle dev start {0}`, or remove it with `coracle dev down {0}`"
    )]
    Exists(String),
    #[error("there is no cluster {0}; `coracle dev ls` lists the clusters, and `coracle dev up {0}` creates it")]
    NoCluster(String),
    #[error("{} is damaged; remove the cluster with `coracle dev down {name}`", .path.display())]
    Damaged { name: String, path: PathBuf, source: serde_json::Error },
    #[error("the cluster {0} is not running; start it with `coracle dev start {0}`")]
    Stopped(String),
    #[error("there is no node {name:?}; {}", if .known.is_empty() { "no cluster exists".to_owned() } else { format!("expected one of {}", .known.join(", ")) })]
    NoNode { name: String, known: Vec<String> },
    #[error("several clusters have a node {name}; expected one of {}", .matches.join(", "))]
    AmbiguousNode { name: String, matches: Vec<String> },
    #[error("the node {0} is not running; start it with `coracle dev heal {0}`")]
    NodeDown(String),
    #[error("cannot listen on 127.0.0.1:{port}; free the port, or choose another with {flag}")]
    Port { port: u16, flag: &'static str, source: io::Error },
    #[error("the routes of this machine cover every address range that a cluster could use: {0}")]
    NoAddresses(String),
    #[error("{0}")]
    Keeper(String),
    #[error("processes in the cgroup {0} cannot be killed, so they may be waiting for a disk or a network file system")]
    Unkillable(String),
    #[error("a running cluster uses the cached images; stop it first, or remove all with `coracle dev down --all`")]
    CacheInUse,
    #[error(transparent)]
    Netlink(#[from] NetlinkError),
    #[error(transparent)]
    Network(#[from] NetworkError),
    #[error(transparent)]
    Images(#[from] ImageError),
}

/// Adds what was being done to an error of the system.
pub(crate) trait Step<T> {
    fn step(self, step: impl Display) -> Result<T, DevError>;
}

impl<T, E: Into<io::Error>> Step<T> for Result<T, E> {
    fn step(self, step: impl Display) -> Result<T, DevError> {
        self.map_err(|source| DevError::Io { step: step.to_string(), source: source.into() })
    }
}

/// For removals, to which a missing file is a success.
pub(crate) fn unless_missing(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}
