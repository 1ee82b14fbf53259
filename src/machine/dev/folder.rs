//! The folders of clusters, and their records.
//!
//! ```text
//! .images/               the cache of pulled images
//! NAME/                  locked by the command that creates, starts, stops or removes the cluster
//!      coracle-dev.json  the record: written before anything else is made, and removed last
//!      keeper.lock       locked while the keeper runs
//!      keeper.log
//!      control           the keeper's socket
//!      coracle           the binary that created the cluster
//!      nodes/NODE/       the root directory of a node
//!      nodes/NODE.log
//! ```

use std::fs::{self, File};
use std::io::{ErrorKind, Read, Seek, SeekFrom};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use coracle_common::files::write_durably;
use coracle_common::instance::Instance;
use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};

use crate::DevError;
use crate::error::Step;
use crate::spec::{Name, Node, Spec};

/// Where clusters are kept unless the user names another folder.
pub const DEFAULT_DIR: &str = "/var/lib/coracle-dev";
pub(crate) const RECORD: &str = "coracle-dev.json";
/// The data directory of a node, relative to its root directory.
pub(crate) const DATA_DIR: &str = "var/lib/coracle";
/// The kubeconfig that a server writes once its API is ready, relative to its root directory.
const KUBECONFIG: &str = "etc/coracle/coracle.yaml";
/// How much of a log an error quotes.
const TAIL_BYTES: u64 = 4096;
const TAIL_LINES: usize = 8;

/// The folder that holds all clusters.
pub struct Clusters {
    pub(crate) dir: PathBuf,
}

/// The folder of one cluster, which need not exist.
#[derive(Clone)]
pub struct Cluster {
    pub(crate) dir: PathBuf,
}

/// What a cluster keeps from its creation to its removal.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Record {
    pub spec: Spec,
    /// Seconds since 1970.
    pub created: i64,
    /// The addresses of the nodes. The host has no route to them.
    pub subnet: Ipv4Net,
    /// The API's port on the host at the last start.
    pub api_port: Option<u16>,
    pub kubeconfig: UserFile,
}

/// The kubeconfig that has the cluster's context.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct UserFile {
    pub path: PathBuf,
    /// The user and the group with whose rights it is changed, unless it is root's.
    pub owner: Option<(u32, u32)>,
}

impl Clusters {
    /// # Errors
    /// Another user could replace the files in `dir`, which root executes.
    pub fn open(dir: &Path) -> Result<Clusters, DevError> {
        let dir = resolve(&std::path::absolute(dir).step(format_args!("resolve {}", dir.display()))?);
        if dir.metadata().is_ok_and(|found| found.uid() != 0 || found.mode() & 0o022 != 0) {
            return Err(DevError::UnsafeDirectory(dir));
        }
        Ok(Clusters { dir })
    }

    #[must_use]
    pub fn get(&self, name: &Name) -> Cluster {
        Cluster { dir: self.dir.join(name.as_str()) }
    }

    /// The clusters that have a record, by name.
    #[must_use]
    pub fn list(&self) -> Vec<Cluster> {
        let entries = fs::read_dir(&self.dir).into_iter().flatten().flatten();
        let mut dirs: Vec<PathBuf> =
            entries.map(|entry| entry.path()).filter(|dir| dir.join(RECORD).exists()).collect();
        dirs.sort();
        dirs.into_iter().map(Cluster::at).collect()
    }

    /// Finds a node by its name, or by the part after the cluster's name if only one cluster has such a node.
    ///
    /// # Errors
    /// No node has the name, or several have.
    pub fn find_node(&self, name: &str) -> Result<(Cluster, Node), DevError> {
        let mut known = Vec::new();
        let mut found = Vec::new();
        for cluster in self.list() {
            for node in cluster.record().map(|record| record.spec.nodes(cluster.name())).unwrap_or_default() {
                if node.name == name {
                    return Ok((cluster, node));
                }
                known.push(node.name.clone());
                if node.name == format!("{}-{name}", cluster.name()) {
                    found.push((cluster.clone(), node));
                }
            }
        }
        if found.len() > 1 {
            let matches = found.into_iter().map(|(_, node)| node.name).collect();
            return Err(DevError::AmbiguousNode { name: name.to_owned(), matches });
        }
        found.pop().ok_or_else(|| DevError::NoNode { name: name.to_owned(), known })
    }

    /// Removes the default folder if it is empty. A folder that the user has named stays.
    pub fn remove_if_unused(&self) {
        if self.dir == resolve(Path::new(DEFAULT_DIR)) {
            let _ = fs::remove_dir(&self.dir);
        }
    }
}

impl Cluster {
    pub(crate) fn at(dir: PathBuf) -> Cluster {
        Cluster { dir }
    }

    #[must_use]
    pub fn name(&self) -> &str {
        self.dir.file_name().and_then(|name| name.to_str()).unwrap_or_default()
    }

    /// Eight hex digits that derive from the folder's path. They name the cluster's cgroup, link and table.
    #[must_use]
    pub fn id(&self) -> String {
        Instance::of(&self.dir).id().to_owned()
    }

    /// # Errors
    /// The cluster does not exist, or its record cannot be read.
    pub fn record(&self) -> Result<Record, DevError> {
        let path = self.dir.join(RECORD);
        let bytes = match fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Err(DevError::NoCluster(self.name().into())),
            read => read.step(format_args!("read {}", path.display()))?,
        };
        serde_json::from_slice(&bytes).map_err(|source| DevError::Damaged { name: self.name().into(), path, source })
    }

    pub(crate) fn save(&self, record: &Record) -> Result<(), DevError> {
        let path = self.dir.join(RECORD);
        let bytes = serde_json::to_vec_pretty(record).step("encode the record")?;
        write_durably(&path, &bytes, 0o600).step(format_args!("write {}", path.display()))
    }

    /// The data directory of the first server, as the host sees it.
    #[must_use]
    pub fn first_data_dir(&self) -> PathBuf {
        self.first_root().join(DATA_DIR)
    }

    /// The administrator's kubeconfig, whose address is valid only in the first server.
    #[must_use]
    pub fn first_kubeconfig(&self) -> PathBuf {
        self.first_root().join(KUBECONFIG)
    }

    #[must_use]
    pub fn node_log(&self, node: &str) -> PathBuf {
        self.nodes_dir().join(format!("{node}.log"))
    }

    pub(crate) fn nodes_dir(&self) -> PathBuf {
        self.dir.join("nodes")
    }

    pub(crate) fn node_root(&self, node: &str) -> PathBuf {
        self.nodes_dir().join(node)
    }

    pub(crate) fn binary(&self) -> PathBuf {
        self.dir.join("coracle")
    }

    pub(crate) fn keeper_lock(&self) -> PathBuf {
        self.dir.join("keeper.lock")
    }

    pub(crate) fn keeper_log(&self) -> PathBuf {
        self.dir.join("keeper.log")
    }

    pub(crate) fn clusters(&self) -> Clusters {
        Clusters { dir: self.dir.parent().unwrap_or(&self.dir).to_owned() }
    }

    fn first_root(&self) -> PathBuf {
        self.node_root(&format!("{}-server-1", self.name()))
    }
}

/// The last lines of a log, which explain why its process has ended.
#[must_use]
pub fn tail(log: &Path) -> Vec<String> {
    let mut bytes = Vec::new();
    if let Ok(mut file) = File::open(log) {
        let length = file.metadata().map_or(0, |found| found.len());
        let _ =
            file.seek(SeekFrom::Start(length.saturating_sub(TAIL_BYTES))).and_then(|_| file.read_to_end(&mut bytes));
    }
    let text = String::from_utf8_lossy(&bytes);
    let lines: Vec<&str> = text.lines().filter(|line| !line.is_empty()).collect();
    lines[lines.len().saturating_sub(TAIL_LINES)..].iter().map(|line| (*line).to_owned()).collect()
}

/// Resolves the links in the part of an absolute path that exists, so that a cluster has one ID before and after its creation.
fn resolve(path: &Path) -> PathBuf {
    path.canonicalize().unwrap_or_else(|_| match path.parent().zip(path.file_name()) {
        Some((parent, name)) => resolve(parent).join(name),
        None => path.to_owned(),
    })
}
