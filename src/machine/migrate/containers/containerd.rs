//! k3s's containerd. It ends with k3s and leaves its shims running, so it is started once more, without a kubelet, to stop them.

use std::fs;
use std::io;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use coracle_agent::cri::endpoint::Endpoint;
use coracle_volumes::k3s_paths::DATA_DIR;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::net::UnixStream;

use super::processes::{is_alive, wait_until};

/// Its state directory, whatever k3s's data directory is.
pub const STATE: &str = "/run/k3s/containerd";
pub const SOCKET: &str = "/run/k3s/containerd/containerd.sock";
/// Below k3s's data directory.
pub const CURRENT_PROGRAMS: &str = "data/current/bin";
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

pub async fn is_running() -> bool {
    pid().await.is_ok()
}

/// The folder of k3s's programs. The link `current` is only a fallback: k3s does not update it after a downgrade or a move of its
/// data directory, and uses programs in the default directory if they are there.
pub async fn programs(k3s_data_dir: &Path, recorded: Option<PathBuf>) -> PathBuf {
    let running = pid().await.and_then(|pid| fs::read_link(format!("/proc/{pid}/exe")));
    let [own, default] = [k3s_data_dir, DATA_DIR.as_ref()].map(|folder| folder.join(CURRENT_PROGRAMS));
    let known = running.ok().map(|program| program.with_file_name("")).into_iter().chain(recorded);
    known.chain([own.clone(), default]).find(|folder| folder.join("containerd").exists()).unwrap_or(own)
}

/// As k3s starts it. That cannot be read from the process, which overwrites its arguments with a title.
fn command(k3s_data_dir: &Path, bin: &Path) -> io::Result<Command> {
    let config = k3s_data_dir.join("agent/etc/containerd/config.toml");
    let mut command = coracle_common::child::command(bin.join("containerd"));
    let path =
        format!("{0}:{1}:{0}/aux", bin.display(), std::env::var("PATH").unwrap_or_else(|_| "/usr/bin".to_owned()));
    // k3s's binary chooses its function by the first argument.
    command.arg0("containerd").arg("-c").arg(&config).env("PATH", path).stdin(Stdio::null()).stdout(Stdio::null());
    // Templates of earlier versions may lack these.
    if !fs::read_to_string(&config)?.lines().any(|line| line.replace(' ', "") == "version=3") {
        command.args(["-a", SOCKET, "--state", STATE, "--root"]).arg(k3s_data_dir.join("agent/containerd"));
    }
    Ok(command)
}

/// Checks that [`start`] can execute it.
pub fn probe(k3s_data_dir: &Path, programs: &Path) -> io::Result<()> {
    let status = command(k3s_data_dir, programs)?.arg("--version").stderr(Stdio::null()).status()?;
    if status.success() { Ok(()) } else { Err(io::Error::other(format!("--version: {status}"))) }
}

/// Returns when it serves CRI.
pub async fn start(k3s_data_dir: &Path, data_dir: &Path) -> io::Result<()> {
    // k3s's own may still accept connections while it ends.
    stop().await;
    let log = data_dir.join(super::LOG);
    let programs = programs(k3s_data_dir, super::recorded_programs(data_dir)).await;
    let mut child = command(k3s_data_dir, &programs)?.stderr(fs::File::create(&log)?).spawn()?;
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

/// Ends it, if it runs.
pub async fn stop() {
    let Ok(pid) = pid().await else { return };
    for signal in [Signal::SIGTERM, Signal::SIGKILL] {
        if kill(Pid::from_raw(pid), signal).is_err() || wait_until(STOP_TIMEOUT, || !is_alive(pid)).await {
            return;
        }
    }
}
