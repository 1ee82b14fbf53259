//! An idle process with the command line `kubelet --root-dir=FOLDER`.
//!
//! Installers of storage drivers, such as Longhorn's, look for the kubelet's root folder in the node's process list and fail without
//! such a process. Only pods with `hostPID` see that list, so the first of them starts it. It ends with the agent.

use std::ffi::OsString;
use std::io;
use std::path::Path;
use std::process::Stdio;

use coracle_shim::protocol::KUBELET_PROCESS;
use parking_lot::Mutex;
use tokio::process::Child;

use super::shim::ShimProgram;

#[derive(Default)]
pub(crate) struct KubeletProcess(Mutex<Option<Child>>);

impl KubeletProcess {
    /// Starts the process unless it is running.
    pub fn ensure(&self, program: &ShimProgram, root: &Path) -> io::Result<()> {
        let mut child = self.0.lock();
        if child.as_mut().is_some_and(|child| matches!(child.try_wait(), Ok(None))) {
            return Ok(());
        }
        let mut flag = OsString::from("--root-dir=");
        flag.push(root);
        // It exits when its input is closed.
        *child = Some(program.command(KUBELET_PROCESS).arg(flag).stdin(Stdio::piped()).stdout(Stdio::null()).spawn()?);
        Ok(())
    }
}
