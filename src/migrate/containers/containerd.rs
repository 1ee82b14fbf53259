//! k3s's containerd. It ends with k3s and leaves its shims running, so it is started once more, without a kubelet, to stop them.

use std::fs;
use std::io;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use coracle_agent::cri::endpoint::Endpoint;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};
use tokio::net::UnixStream;

use super::processes::{is_alive, wait_until};

/// Its state directory, whatever k3s's data directory is.
pub const STATE: &str = "/run/k3s/containerd";
pub const SOCKET: &str = "/run/k3s/containerd/containerd.sock";
/// It checks every image before it serves CRI.
const START_TIMEOUT: Duration = Duration::from_secs(120);
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

pub fn runtime() -> Endpoint {
    Endpoint::runtime(SOCKET.into())
}

async fn pid() -> io::Result<i32> {
    let peer = UnixStream::connect(SOCKET).await?.peer_cred()?;
    peer.pid().filter(|pid| *pid > 0).ok_or_else(|| io::Error::other("it runs in another PID namespace"))
}

/// How k3s starts it.
#[derive(Serialize, Deserialize)]
pub struct Launch {
    program: PathBuf,
    /// k3s's binary chooses its function by this first argument.
    name: String,
    arguments: Vec<String>,
    /// Leads to k3s's shim and runc.
    path: Option<String>,
}

impl Launch {
    /// That of the running process.
    pub async fn read() -> io::Result<Self> {
        let process = PathBuf::from(format!("/proc/{}", pid().await?));
        let list = |name| {
            let bytes = fs::read(process.join(name))?;
            io::Result::Ok(
                String::from_utf8_lossy(&bytes).split_terminator('\0').map(str::to_owned).collect::<Vec<_>>(),
            )
        };
        let (program, mut arguments) = (fs::read_link(process.join("exe"))?, list("cmdline")?.into_iter());
        if !program.exists() {
            return Err(io::Error::other(format!("its program is {}; restart k3s", program.display())));
        }
        let path = list("environ")?.iter().find_map(|entry| entry.strip_prefix("PATH=")).map(str::to_owned);
        Ok(Self { program, name: arguments.next().unwrap_or_default(), arguments: arguments.collect(), path })
    }

    /// Returns when it serves CRI.
    pub async fn start(&self, log: &Path) -> io::Result<()> {
        // k3s's own may still accept connections while it ends.
        stop().await;
        let mut command = coracle_common::child::command(&self.program);
        command.arg0(&self.name).args(&self.arguments).envs(self.path.iter().map(|path| ("PATH", path)));
        let mut child = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(fs::File::create(log)?).spawn()?;
        let deadline = tokio::time::Instant::now() + START_TIMEOUT;
        while let Err(error) = runtime().sandboxes(Default::default()).await {
            if child.try_wait()?.is_some() || tokio::time::Instant::now() > deadline {
                let _ = (child.kill(), child.wait());
                return Err(io::Error::other(format!("{error}; see {}", log.display())));
            }
            tokio::time::sleep(super::processes::POLL_INTERVAL).await;
        }
        std::thread::spawn(move || child.wait());
        Ok(())
    }
}

/// Ends it, if it runs.
pub async fn stop() {
    let Ok(pid) = pid().await else { return };
    for signal in [Signal::SIGTERM, Signal::SIGKILL] {
        if kill(Pid::from_raw(pid), signal).is_err() || wait_until(STOP_TIMEOUT, || !is_alive(pid)).await {
            return;
        }
    }
}
