//! Sandboxes that another runtime has attached. Their DEL needs the plug-ins' daemons, so it is left to the agent, as after a reboot.

use std::path::Path;

use serde_json::{Map, Value};

use super::config::Chain;
use super::record::{Record, State};
use super::{ConfigError, FOLDER, Options, failed};
use crate::NetworkError;
use crate::ipam::Attachment;

/// The arguments and the result of an ADD.
#[derive(Debug)]
pub struct Inherited<'a> {
    /// Where that runtime has recorded it.
    pub origin: &'a Path,
    /// `CNI_CONTAINERID`, which must be usable as a file name.
    pub id: String,
    /// Only its uid, namespace and name count.
    pub pod: Attachment,
    /// The network configuration as JSON.
    pub config: &'a [u8],
    /// The capability arguments by name.
    pub capabilities: Map<String, Value>,
    /// Of the last plug-in.
    pub result: Value,
}

impl Inherited<'_> {
    /// Has the agent of `agent_dir`, which must not run, call DEL before it attaches the pod again. Blocking.
    ///
    /// # Errors
    /// [`NetworkError::Cni`] for an unusable configuration; otherwise the record cannot be written.
    pub fn schedule_deletion(self, agent_dir: &Path) -> Result<(), NetworkError> {
        let Self { origin, id, pod, config, capabilities, result } = self;
        let top = serde_json::from_slice(config).map_err(|source| ConfigError::Syntax { path: origin.into(), source });
        let record = Record {
            id,
            state: State::Released,
            pod,
            chain: top.and_then(|top| Chain::parse(origin, &top, Vec::new())).map_err(failed)?,
            // After a failure, DEL is repeated with the configured ones.
            bin_dirs: Options::default().bin_dirs,
            capabilities,
            result,
            is_extension: false,
            is_undelegated: false,
            failures: 0,
            add_error: None,
        };
        record.save(&agent_dir.join(FOLDER))
    }
}
