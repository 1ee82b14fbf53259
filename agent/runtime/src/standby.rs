//! Starts the standby of the cluster DNS, which lives among the shims and so ends with them.

use std::io;
use std::os::fd::OwnedFd;

use coracle_network::dns::Standby;
use coracle_shim::protocol::DNS_STANDBY;

use super::embedded::Embedded;

impl Embedded {
    /// What the DNS responder needs to keep a standby while pods run.
    #[must_use]
    pub fn dns_standby(&self) -> Standby {
        self.note_pods();
        let runtime = self.clone();
        let launch = Box::new(move |link| Box::pin(runtime.clone().launch_standby(link)) as _);
        Standby { has_pods: self.inner.has_pods.subscribe(), launch }
    }

    /// To be called when a shim was connected or lost.
    pub(crate) fn note_pods(&self) {
        let state = self.inner.state.lock();
        let now = state.sandboxes.values().any(|sandbox| sandbox.shim.is_some());
        self.inner.has_pods.send_if_modified(|known| std::mem::replace(known, now) != now);
    }

    async fn launch_standby(self, link: OwnedFd) -> io::Result<()> {
        let mut command = self.inner.program.command(DNS_STANDBY);
        command.args(self.inner.cgroups.procs(&format!("{}/shims", self.inner.options.cgroup)));
        command.stdin(link).stdout(self.inner.helper.try_clone()?).stderr(std::process::Stdio::piped());
        let output = command.spawn()?.wait_with_output().await?;
        if output.status.success() {
            return Ok(());
        }
        Err(io::Error::other(format!("{}: {}", output.status, String::from_utf8_lossy(&output.stderr).trim())))
    }
}
