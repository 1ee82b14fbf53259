//! A copy of k3s's datastore from before the freeze, made while k3s runs.
//!
//! | module | what it holds |
//! | --- | --- |
//! | `sqlite` | the database and its write-ahead log, under SQLite's own locks |
//! | `etcd` | a snapshot from the member on this server |
//! | `damage` | whether the original is still usable, and how to restore it |

mod damage;
mod etcd;
mod sqlite;
#[cfg(test)]
mod tests;

use std::fs::File;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use coracle_apimachinery::body::BoxError;
use coracle_common::grpc::GrpcError;
use coracle_image_format::format_size;
use coracle_images::collect::disk;
use serde::{Deserialize, Serialize};

pub use self::damage::Unusable;
use crate::images;
use crate::report::Report;
use crate::switch::files::{self, FileError};

/// The folder of the copy. It exists only when it is complete.
pub const COPY: &str = "/var/lib/coracle-migration/k3s-datastore";
/// The warning for a datastore that [`Datastore::locate`] does not find.
pub const NOT_COPIED: &str = "k3s's datastore is external, so it is not copied before the write freeze is stored in it";
const ETCD_PORT: u16 = 2379;

/// A datastore on this machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Datastore {
    Sqlite { database: PathBuf },
    Etcd { addresses: Vec<SocketAddr> },
}

/// Why there is no copy.
#[derive(Debug, thiserror::Error)]
pub enum DatastoreError {
    #[error(transparent)]
    File(#[from] FileError),
    #[error("its copy needs {}, but k3s would evict pods if more than {} were written", format_size(*.needed), format_size(*.spare))]
    Room { needed: u64, spare: u64 },
    #[error("{} stays locked; end the programs other than k3s that use it", .0.display())]
    Busy(PathBuf),
    #[error("connect to k3s's etcd")]
    Connect(#[source] BoxError),
    #[error("request a snapshot from k3s's etcd")]
    Call(#[from] GrpcError),
    #[error("k3s's etcd has stopped responding")]
    Timeout(#[from] tokio::time::error::Elapsed),
    #[error("the snapshot from k3s's etcd does not match its checksum")]
    Checksum,
}

impl Datastore {
    /// `None` for an external one. As in k3s, the files of an etcd member take precedence over `datastore-endpoint`.
    pub fn locate(k3s_data_dir: &Path, endpoint: Option<&str>) -> Option<Datastore> {
        let server = k3s_data_dir.join("server");
        if server.join("db/etcd/member/wal").is_dir() {
            let addresses = vec![(Ipv4Addr::LOCALHOST, ETCD_PORT).into(), (Ipv6Addr::LOCALHOST, ETCD_PORT).into()];
            return Some(Datastore::Etcd { addresses });
        }
        let name = endpoint.unwrap_or("sqlite://").strip_prefix("sqlite://")?;
        let path = name.trim_start_matches("file:").split('?').next().filter(|path| !path.is_empty());
        Some(Datastore::Sqlite { database: server.join(path.unwrap_or("db/state.db")) })
    }

    /// The bytes that a copy takes, if they fit on the disk of `folder`.
    fn admit(&self, k3s_data_dir: &Path, folder: &Path) -> Result<u64, DatastoreError> {
        let size = |path: &Path| path.metadata().map(|found| found.len()).map_err(files::failed("inspect", path));
        let needed = match self {
            Datastore::Sqlite { database } => size(database)? + size(&sqlite::log_of(database)).unwrap_or(0),
            Datastore::Etcd { .. } => size(&k3s_data_dir.join("server/db/etcd/member/snap/db"))?,
        };
        let existing = folder.ancestors().find(|folder| folder.exists()).unwrap_or(folder);
        let spare = images::spare_bytes(disk(existing));
        if needed > spare { Err(DatastoreError::Room { needed, spare }) } else { Ok(needed) }
    }

    /// Replaces `folder` with a copy that only its owner can read.
    ///
    /// # Errors
    /// The datastore cannot be read, or does not fit. An earlier copy then stays.
    pub async fn copy(&self, k3s_data_dir: &Path, folder: &Path) -> Result<(), DatastoreError> {
        let partial = partial_of(folder);
        files::remove(&partial)?;
        self.admit(k3s_data_dir, folder)?;
        coracle_common::files::private_folder(&partial).map_err(files::failed("create", &partial))?;
        self.fill(&k3s_data_dir.join("server"), &partial).await.inspect_err(|_| drop(files::remove(&partial)))?;
        files::remove(folder)?;
        Ok(files::rename(&partial, folder)?)
    }

    async fn fill(&self, server: &Path, folder: &Path) -> Result<(), DatastoreError> {
        match self {
            Datastore::Sqlite { database } => sqlite::copy(database, &folder.join("state.db")).await?,
            Datastore::Etcd { addresses } => {
                Box::pin(etcd::copy(addresses, &server.join("tls/etcd"), &folder.join("etcd-snapshot"))).await?;
            }
        }
        // k3s encrypts the keys in its datastore with the token.
        if let Some(token) = files::read(&server.join("token"))? {
            files::write(&folder.join("token"), &token, 0o600)?;
        }
        files::entries(folder).iter().try_for_each(|path| files::sync(path))?;
        Ok(files::sync(folder)?)
    }
}

/// Reports whether the datastore can be copied to `folder`.
pub fn check(datastore: Option<&Datastore>, k3s_data_dir: &Path, folder: &Path, report: &mut Report) {
    let subject = "Datastore";
    match datastore.map(|datastore| datastore.admit(k3s_data_dir, folder)) {
        None => report.differs("datastore-not-copied", subject, NOT_COPIED, "back it up with its own tools first"),
        Some(Ok(bytes)) => {
            let text =
                format!("the first server copies it to {}, which takes {}", folder.display(), format_size(bytes));
            report.unchanged("datastore", subject, text);
        }
        Some(Err(error @ DatastoreError::Room { .. })) => {
            report.blocks("datastore-no-room", subject, error, format!("free space for {}", folder.display()));
        }
        Some(Err(error)) => {
            let text = coracle_apimachinery::error_chain::explain(&error);
            report.blocks("datastore-unreadable", subject, text, "begin on a server that has the datastore's files");
        }
    }
}

/// Removes the copy, and one that was interrupted.
pub fn discard(folder: &Path) -> Result<(), FileError> {
    files::remove(&partial_of(folder))?;
    files::remove(folder)
}

fn partial_of(folder: &Path) -> PathBuf {
    folder.with_extension("partial")
}

/// The datastore holds every Secret.
fn create_private(path: &Path) -> std::io::Result<File> {
    File::options().write(true).create(true).truncate(true).mode(0o600).open(path)
}
