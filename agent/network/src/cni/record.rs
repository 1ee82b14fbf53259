//! What DEL needs, on disk: one file for each sandbox in `DATA/agent/cni/`.
//!
//! A record is synced before the first plug-in runs and removed after the last DEL succeeded: plug-ins keep their addresses over a
//! power cut.

use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::config::Chain;
use crate::NetworkError;
use crate::ipam::Attachment;

const EXTENSION: &str = "json";

/// Where an attachment is in its life.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum State {
    /// ADD is running.
    Adding,
    /// The pod uses the network.
    Attached,
    /// DEL has not succeeded yet.
    Released,
    /// As `Released`, and plug-ins of an earlier agent may still be running ADD.
    Interrupted,
}

/// One sandbox on one network.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Record {
    /// `CNI_CONTAINERID`.
    pub id: String,
    pub state: State,
    /// The pod for policies and the service proxy: without a link, and without host ports if a plug-in forwards them.
    pub pod: Attachment,
    /// The configuration at the time of ADD.
    pub chain: Chain,
    pub bin_dirs: Vec<PathBuf>,
    pub capabilities: Map<String, Value>,
    /// Of the last plug-in; null until ADD has succeeded.
    pub result: Value,
    /// The plug-ins extend the built-in network, which has its own record of the pod.
    #[serde(default)]
    pub is_extension: bool,
    /// They did not call the built-in network for this pod.
    #[serde(default)]
    pub is_undelegated: bool,
    /// Attempts of DEL that failed in this process.
    #[serde(skip)]
    pub failures: u32,
    /// Why ADD failed in this process.
    #[serde(skip)]
    pub add_error: Option<String>,
}

impl Record {
    /// Whether the pod uses a network that replaces the built-in one.
    pub fn is_taken_over(&self) -> bool {
        self.state == State::Attached && !self.is_extension
    }

    /// Whether it waits for DEL.
    pub fn is_released(&self) -> bool {
        matches!(self.state, State::Released | State::Interrupted)
    }

    /// Blocking. For root alone: configurations may contain credentials.
    pub fn save(&self, folder: &Path) -> Result<(), NetworkError> {
        let path = self.path(folder);
        let bytes = serde_json::to_vec(self).map_err(io::Error::other);
        let written = bytes.and_then(|bytes| coracle_common::files::write_durably(&path, &bytes, 0o600));
        written.map_err(|source| NetworkError::Storage { step: "write", path, source })
    }

    pub fn remove(&self, folder: &Path) -> Result<(), NetworkError> {
        remove_file(self.path(folder))
    }

    fn path(&self, folder: &Path) -> PathBuf {
        folder.join(&self.id).with_extension(EXTENSION)
    }
}

/// The records that an earlier agent has left. Files that it did not finish are removed.
pub fn load(folder: &Path) -> Result<Vec<Record>, NetworkError> {
    let mut records = Vec::new();
    for path in std::fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path()) {
        match path.extension() {
            None => {}
            Some(extension) if extension != EXTENSION => remove_file(path)?,
            Some(_) => {
                let failed = |source| NetworkError::Storage { step: "read", path: path.clone(), source };
                match serde_json::from_slice::<Record>(&std::fs::read(&path).map_err(failed)?) {
                    Ok(record) if record.state == State::Adding => {
                        records.push(Record { state: State::Interrupted, ..record });
                    }
                    Ok(record) => records.push(record),
                    Err(error) => {
                        tracing::warn!(path = %path.display(), %error, "removing a corrupt CNI record");
                        remove_file(path)?;
                    }
                }
            }
        }
    }
    Ok(records)
}

/// A file that is gone already is fine.
pub fn remove_file(path: PathBuf) -> Result<(), NetworkError> {
    match std::fs::remove_file(&path) {
        Err(source) if source.kind() != io::ErrorKind::NotFound => {
            Err(NetworkError::Storage { step: "remove", path, source })
        }
        _ => Ok(()),
    }
}
