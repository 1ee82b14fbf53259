//! The messages between the command and its worker on another machine. A request is a line of JSON. A line of the response that
//! has [`MARKER`] is an event, and any other line is progress for the user.
//!
//! The worker may be the installed binary of another release, so an incompatible change needs a new `worker::COMMAND`.

use std::path::PathBuf;

use coracle_common::join::CaHash;
use serde::{Deserialize, Serialize};

use super::shared_settings::SharedSettings;
use crate::configuration::Role;

/// It precedes the name of an event, which login scripts and sudo may have preceded with other text.
pub const MARKER: &str = "@coracle-event";

/// It has no `Debug`, because it holds secrets.
#[derive(Serialize, Deserialize)]
pub enum Request {
    /// Returns a [`Machine`], and selects the instance for the later requests.
    Inspect {
        data_dir: Option<PathBuf>,
    },
    /// Returns a [`Preflight`], and changes nothing.
    Check {
        setup: Setup,
        addresses: Vec<String>,
        ca_hash: CaHash,
    },
    /// Returns the reason if the server at `address` refuses a server token, and changes nothing.
    TryToken {
        address: String,
        token: String,
    },
    /// Installs the packages for replicated volumes.
    PrepareReplication,
    Install {
        setup: Setup,
        address: String,
        token: String,
        timeout_seconds: u64,
    },
    /// Returns the output of `coracle ready` if that fails.
    Readiness,
    /// Returns the secret with which the machine has claimed the name of its node. It is empty if there is none.
    NodeSecret,
    /// Returns the paths of the volume directories that have data and that [`Request::Uninstall`] would erase.
    VolumeFolders,
    /// Ends the process and its pods, and keeps the data.
    Stop,
    Uninstall,
}

/// What a machine is to run.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Setup {
    pub is_server: bool,
    pub flags: Vec<String>,
    pub shared: SharedSettings,
}

/// The state of a machine.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Machine {
    pub time: i64,
    /// The content of `/etc/machine-id`, which its Node also reports.
    pub machine_id: String,
    /// Whether a server or an agent was ever started in the data directory.
    pub has_started: bool,
    pub is_running: bool,
    /// Whether its process reports that another machine holds its identity, or may hold it.
    pub may_be_copy: bool,
    pub identity: Option<Identity>,
}

/// What a machine has received from its cluster.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Identity {
    pub name: String,
    /// Only a server has one.
    pub member_id: Option<String>,
    pub authorities: Vec<CaHash>,
}

/// The result of checks that have passed.
#[derive(Debug, Serialize, Deserialize)]
pub struct Preflight {
    /// `None` if the first start appends a random ID.
    pub name: Option<String>,
    /// The address at which the machine has reached the cluster.
    pub address: String,
}

impl Setup {
    pub fn role(&self) -> Role {
        if self.is_server { Role::Server } else { Role::Agent }
    }
}

/// The name and the argument of the event in a line.
pub fn event(line: &str) -> Option<(&str, &str)> {
    let text = line.split_once(MARKER)?.1.trim();
    Some(text.split_once(' ').unwrap_or((text, "")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_event_is_found_behind_a_banner_without_a_line_break() {
        assert_eq!(event("Welcome!@coracle-event script\r\n"), Some(("script", "")));
        assert_eq!(event("@coracle-event failed no sudo\n"), Some(("failed", "no sudo")));
        assert_eq!(event("Welcome!\n"), None);
    }
}
