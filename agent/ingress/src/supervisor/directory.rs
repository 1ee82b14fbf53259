//! The files and cgroups of the proxy processes. Each process has a generation, which names its socket and its cgroup.
//!
//! | in the run directory | content |
//! | --- | --- |
//! | `ingress/<generation>.sock` | where an agent connects to the process |
//! | `ingress/current` | the generation that serves, and its fingerprint |
//! | `ingress/root` | the root directory of the processes: only the machine's CA certificates |

use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixListener;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use coracle_apimachinery::pem;
use coracle_common::files;
use coracle_common::instance::Instance;
use coracle_http::tls;
use coracle_runtime::LinuxContainerResources;
use coracle_runtime::cgroup::Hierarchy;

use crate::protocol::{Launch, PROGRAM, STARTED, Settings};

/// This binary, also after its file was replaced.
const OWN_BINARY: &str = "/proc/self/exe";
const RECORD: &str = "current";
const LAUNCH_TIMEOUT: Duration = Duration::from_secs(30);
const KILL_TIMEOUT: Duration = Duration::from_secs(5);
/// A process may use a quarter of the machine's memory, within these bounds.
const MEMORY_LIMIT: (i64, i64) = (128 << 20, 4 << 30);
/// That of a pod that requests one core.
const CPU_SHARES: u64 = 1024;

/// Those of one instance.
#[derive(Clone)]
pub(super) struct Directory {
    path: PathBuf,
    /// Below the instance's cgroup, so that whatever ends all pods also ends the proxy.
    cgroup: String,
}

/// Differs between two processes if the older one must be replaced.
pub(super) fn fingerprint(settings: &Settings) -> String {
    let binary = std::fs::metadata(OWN_BINARY).ok().map(|file| (file.dev(), file.ino(), file.len(), file.mtime()));
    format!("{binary:?} {settings:?}")
}

impl Directory {
    pub(super) fn of(instance: &Instance) -> Self {
        Self { path: instance.run_dir().join("ingress"), cgroup: format!("{}/ingress", instance.scoped_name()) }
    }

    pub(super) fn socket(&self, generation: u64) -> PathBuf {
        self.path.join(format!("{generation}.sock"))
    }

    fn cgroup(&self, generation: u64) -> String {
        format!("{}/{generation}", self.cgroup)
    }

    /// The generations that were not removed, and what [`Directory::record`] last wrote.
    pub(super) fn existing(&self) -> (Vec<u64>, Option<(u64, String)>) {
        let entries = std::fs::read_dir(&self.path).into_iter().flatten().flatten();
        let generations = entries.filter_map(|entry| entry.file_name().to_str()?.strip_suffix(".sock")?.parse().ok());
        let record = std::fs::read_to_string(self.path.join(RECORD)).unwrap_or_default();
        let record = record.split_once(' ').and_then(|(number, rest)| Some((number.parse().ok()?, rest.to_owned())));
        (generations.collect(), record)
    }

    pub(super) fn record(&self, generation: u64, fingerprint: &str) -> io::Result<()> {
        files::write(&self.path.join(RECORD), format!("{generation} {fingerprint}").as_bytes(), 0o600)
    }

    /// Starts a process, and returns its generation once it is confined. `memory` is that of the machine.
    pub(super) async fn launch(&self, settings: Settings, memory: i64) -> io::Result<u64> {
        let (existing, recorded) = self.existing();
        let generation = existing.into_iter().chain(recorded.map(|(number, _)| number)).max().unwrap_or(0) + 1;
        let started = async {
            let directory = self.clone();
            let prepare = coracle_tasks::spawn_blocking(move || directory.prepare(generation, settings, memory));
            let (launch, listener) = prepare.await??;
            let mut command = tokio::process::Command::new(OWN_BINARY);
            command.arg0(PROGRAM).arg(serde_json::to_string(&launch)?).env_clear().kill_on_drop(true);
            command.stdin(OwnedFd::from(listener)).stdout(Stdio::piped()).stderr(Stdio::piped());
            let output = tokio::time::timeout(LAUNCH_TIMEOUT, command.spawn()?.wait_with_output()).await??;
            match String::from_utf8_lossy(&output.stderr).trim() {
                _ if output.stdout == STARTED => Ok(generation),
                "" => Err(io::Error::other("it exited without a message")),
                message => Err(io::Error::other(message.to_owned())),
            }
        };
        let outcome = started.await;
        if outcome.is_err() {
            self.remove(generation).await;
        }
        outcome
    }

    fn prepare(&self, generation: u64, settings: Settings, memory: i64) -> io::Result<(Launch, UnixListener)> {
        let root = self.path.join("root");
        let bundle = root.join(tls::SYSTEM_BUNDLE.trim_start_matches('/'));
        bundle.parent().map(std::fs::create_dir_all).transpose()?;
        let pem = tls::system_certificates().into_iter().map(|der| pem::encode(pem::CERTIFICATE, &der));
        files::write(&bundle, pem.collect::<String>().as_bytes(), 0o644)?;
        // Before the cgroup, because the socket is how a later agent finds what to remove.
        let listener = UnixListener::bind(self.socket(generation))?;
        let (cgroups, cgroup) = (Hierarchy::detect()?, self.cgroup(generation));
        cgroups.create(&cgroup, false)?;
        let memory = (memory / 4).clamp(MEMORY_LIMIT.0, MEMORY_LIMIT.1);
        // Without swap, which would receive the keys of certificates.
        let limits = LinuxContainerResources {
            memory_limit_in_bytes: Some(memory),
            memory_swap_limit_in_bytes: Some(memory),
            ..LinuxContainerResources::default()
        };
        cgroups.apply_supported(&cgroup, &limits)?;
        let weight = LinuxContainerResources { cpu_shares: Some(CPU_SHARES), ..LinuxContainerResources::default() };
        cgroups.apply_supported(&self.cgroup, &weight)?;
        Ok((Launch { settings, cgroup_files: cgroups.procs(&cgroup), root, memory }, listener))
    }

    /// Kills what is left of a process and removes its cgroup and socket. Returns whether it had exceeded its memory limit.
    pub(super) async fn remove(&self, generation: u64) -> bool {
        let (cgroup, socket) = (self.cgroup(generation), self.socket(generation));
        let remove = coracle_tasks::spawn_blocking(move || {
            let cgroups = Hierarchy::detect()?;
            let was_too_large = cgroups.oom_kills(&cgroup) > 0;
            cgroups.kill(&cgroup, KILL_TIMEOUT);
            cgroups.remove(&cgroup)?;
            // It may never have been created.
            let _ = std::fs::remove_file(socket);
            Ok(was_too_large)
        });
        remove.await.unwrap_or_else(|error| Err(io::Error::from(error))).unwrap_or_else(|error| {
            tracing::warn!(%error, generation, "failed to remove the cgroup of an ingress proxy");
            false
        })
    }
}
