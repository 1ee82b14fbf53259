//! The one gVisor kernel that the containers of a pod share.
//!
//! It takes over the pod's link and ends with its first container, so that is one which only waits. The shim knows it under the
//! sandbox's id.

use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use coracle_shim::protocol::{Create, FailureKind, Report, Request};
use serde_json::{Value, json};

use super::{OciRuntime, bundle};
use crate::embedded::{Embedded, Phase, step};
use crate::record::{ContainerRecord, SandboxRecord};
use crate::shim::{CallError, Shim};
use crate::{ContainerEventKind, RuntimeError, RuntimeResult};

/// Name of that container's folder in the sandbox's, and of its cgroup in the pod's.
pub(super) const KERNEL: &str = "gvisor";
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const KILL_TIMEOUT: Duration = Duration::from_secs(10);

/// How runsc learns which containers belong together.
pub(super) fn annotations(kind: &str, sandbox: &str) -> Value {
    json!({"io.kubernetes.cri.container-type": kind, "io.kubernetes.cri.sandbox-id": sandbox})
}

impl SandboxRecord {
    pub(crate) fn gvisor(&self) -> Option<&OciRuntime> {
        self.runtime.as_ref().filter(|runtime| runtime.is_gvisor())
    }

    /// Whether the pod needs a kernel of its own, and the shim reports none that runs.
    pub(crate) fn lacks_kernel(&self, reports: &[Report]) -> bool {
        let runs =
            |report: &Report| report.container == self.id && report.started_at.is_some() && report.exit.is_none();
        self.gvisor().is_some() && !reports.iter().any(runs)
    }

    fn kernel_cgroup(&self) -> String {
        format!("{}/{KERNEL}", self.config.linux.cgroup_parent)
    }
}

impl Embedded {
    /// Starts the kernel of a sandbox that needs one. Its network must be complete.
    pub(crate) async fn start_kernel(&self, sandbox: &SandboxRecord, shim: &Shim) -> RuntimeResult<()> {
        let Some(runtime) = sandbox.gvisor() else { return Ok(()) };
        let bundle = self.sandbox_dir(&sandbox.id).join(KERNEL);
        self.check_cgroup(&sandbox.kernel_cgroup())?;
        self.inner.cgroups.create(&sandbox.kernel_cgroup(), false).map_err(step("create gVisor's cgroup"))?;
        self.write_kernel_bundle(runtime, sandbox, &bundle).map_err(step("write gVisor's specification"))?;
        let request = Create { container: sandbox.id.clone(), bundle, starts: true, ..Create::default() };
        let program = OwnedFd::from(self.inner.helper.try_clone().map_err(step("open this program"))?);
        let created = shim.call(Request::Create(request), vec![program]).await;
        created.map(drop).map_err(|error| RuntimeError::Start(error.message()))
    }

    fn write_kernel_bundle(&self, runtime: &OciRuntime, sandbox: &SandboxRecord, bundle: &Path) -> io::Result<()> {
        let rootfs = bundle.join("rootfs");
        fs::create_dir_all(&rootfs)?;
        // The shim's program is also the one of the built-in image.
        fs::write(rootfs.join("sleep"), self.inner.options.shim)?;
        fs::set_permissions(rootfs.join("sleep"), fs::Permissions::from_mode(0o755))?;
        let network = json!({"type": "network", "path": bundle.with_file_name("ns").join("net")});
        let spec = json!({
            "ociVersion": "1.0.2",
            "root": {"path": rootfs, "readonly": true},
            "hostname": sandbox.config.hostname,
            "process": {"args": ["/sleep", "infinity"], "cwd": "/", "user": {"uid": 65535, "gid": 65535}},
            "annotations": annotations("sandbox", &sandbox.id),
            "linux": {
                "cgroupsPath": format!("/{}", sandbox.kernel_cgroup()),
                "namespaces": [{"type": "mount"}, {"type": "pid"}, {"type": "ipc"}, {"type": "uts"}, network],
                "sysctl": sandbox.config.linux.sysctls,
            },
        });
        bundle::save(runtime, bundle, &spec)
    }

    /// Ends the kernel of a sandbox, without which its shim does not shut down.
    pub(crate) async fn stop_kernel(&self, sandbox: &str, shim: &Shim) {
        let Some(runtime) = self.oci_runtime(sandbox).filter(OciRuntime::is_gvisor) else { return };
        runtime.delete(sandbox).await;
        let forgotten = async {
            loop {
                let container = sandbox.to_owned();
                let kill = Request::Kill { container: container.clone(), signal: libc::SIGKILL };
                let _ = shim.call(kill, Vec::new()).await;
                match shim.call(Request::Forget { container }, Vec::new()).await {
                    Err(CallError::Refused(failure)) if failure.kind == FailureKind::WrongState => {}
                    _ => return,
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        if tokio::time::timeout(KILL_TIMEOUT, forgotten).await.is_err() {
            tracing::warn!(%sandbox, "gVisor did not exit");
        }
    }

    /// The pod needs a new sandbox. Its containers report their own end.
    pub(crate) fn kernel_ended(&self, sandbox: &str) {
        if let Some(found) = self.inner.state.lock().sandboxes.get_mut(sandbox) {
            found.ready = false;
        }
        self.emit(ContainerEventKind::SandboxLost, sandbox, "");
    }

    /// The cgroup that counts what a container uses. The node sees only gVisor as a whole, which is counted for the pod's oldest
    /// running container, so that sums are right.
    pub(crate) fn counting_cgroup(&self, record: &ContainerRecord) -> String {
        let state = self.inner.state.lock();
        let sandbox = state.sandboxes.get(&record.sandbox).map(|sandbox| &sandbox.record);
        let Some(sandbox) = sandbox.filter(|sandbox| sandbox.gvisor().is_some()) else { return record.cgroup.clone() };
        let running = state.containers.values().filter(|other| other.phase == Phase::Running);
        let mut neighbours = running.map(|other| &other.record).filter(|other| other.sandbox == record.sandbox);
        let is_oldest = neighbours.all(|other| other.created_at >= record.created_at);
        if is_oldest { sandbox.kernel_cgroup() } else { record.cgroup.clone() }
    }
}
