//! Pods whose RuntimeClass names an OCI runtime of the machine: crun, runc, gVisor's runsc, NVIDIA's wrapper.
//!
//! Images, namespaces, cgroups, the network and the shim are those of every pod. The runtime's program replaces libcontainer,
//! through the command line that runc has established.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | `handlers` | which program a handler names |
//! | `bundle` | the complete OCI specification of a container, as a pure function |
//! | `launch` | the helper's part: `create` and `start` |
//! | `calls` | the agent's part: `exec`, `kill` and `delete` |
//! | `wrapper` | NVIDIA's runtime in front of the built-in one |
//! | `gvisor` | the one gVisor kernel that the containers of a pod share |

pub(crate) mod bundle;
mod calls;
mod gvisor;
mod handlers;
pub(crate) mod launch;
pub(crate) mod wrapper;

use std::fs::File;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde::{Deserialize, Serialize};

pub use handlers::Handlers;

/// Name of the [`OciRuntime`] in the folder of a container that it runs.
const FILE: &str = "runtime.json";

/// The runtime of one pod.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct OciRuntime {
    pub program: PathBuf,
    /// Its state, which is removed with the sandbox's folder.
    pub root: PathBuf,
    /// `PATH` of the program: wrappers search it for the runtime behind them.
    pub search_path: String,
}

impl OciRuntime {
    /// Whether containers run in a kernel of their own, so that they are no processes of the node.
    pub(crate) fn is_gvisor(&self) -> bool {
        self.program.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"runsc"))
    }

    /// The program with its global options, and without the agent's environment, which may hold tokens.
    fn command(&self) -> Command {
        let mut command = Command::new(&self.program);
        command.env_clear().env("PATH", &self.search_path).arg("--root").arg(&self.root);
        // Not the null device: see `stream`.
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }
}

/// A standard stream for a runtime, with a new pipe in place of the node's `/dev/null`: runsc changes the owner of its streams.
fn stream(fd: OwnedFd) -> Stdio {
    let file = File::from(fd);
    if file.metadata().is_ok_and(|found| !found.file_type().is_char_device()) { file.into() } else { Stdio::piped() }
}

/// A process id that a runtime has written. It is untrusted: 0 and negative numbers address groups in kill(2).
fn read_pid(file: &Path) -> Option<i32> {
    std::fs::read_to_string(file).ok()?.trim().parse().ok().filter(|pid| *pid > 1)
}
