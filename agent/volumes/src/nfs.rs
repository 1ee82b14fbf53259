//! Exports of NFS servers, mounted by the kernel's own client.

use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use coracle_apimachinery::defaults::{NAMESPACE_PATH, WiderDefault};
use coracle_common::child;
use coracle_host::mounts;
use k8s_openapi::api::core::v1::NFSVolumeSource;
use nix::errno::Errno;
use nix::mount::{MsFlags, mount};
use serde::{Deserialize, Serialize};
use tokio::net::TcpStream;

use super::host::VolumeHost;
use super::nfs_options::Options;
use super::{Mounted, Usage, Volume, VolumeError, usage};

const PORT: u16 = 2049;
/// How long the server may take to accept a connection. The kernel itself would try for minutes.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The script with which mount.nfs(8) starts rpc.statd unless it runs.
const START_STATD: [&str; 2] = ["/usr/sbin/start-statd", "/sbin/start-statd"];
const STATD_PID: &str = "/run/rpc.statd.pid";

/// An NFS volume.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Nfs {
    /// Where it is mounted.
    path: PathBuf,
    source: NFSVolumeSource,
    address: IpAddr,
    /// `mountOptions` of the PersistentVolume.
    options: Vec<String>,
    /// The cluster has [`WiderDefault::NfsLocks`].
    #[serde(skip)]
    may_lock: bool,
}

impl Nfs {
    /// The export of `source`, whose server has `address`, at `path`.
    pub fn new(path: PathBuf, source: NFSVolumeSource, address: IpAddr, options: Vec<String>) -> Self {
        Self { path, source, address, options, may_lock: false }
    }

    /// The record of any other mount that is only to be detached. Earlier releases do the same with it after a rollback.
    pub(crate) fn mount_point(path: PathBuf) -> Self {
        Self::new(path, NFSVolumeSource::default(), [0_u8; 4].into(), Vec::new())
    }

    /// Reads the cluster's default and checks that the server accepts connections, unless the export is mounted.
    pub(crate) async fn prepare(&mut self, host: &VolumeHost) -> Result<(), VolumeError> {
        if mounts::is_mounted(&self.path)? {
            return Ok(());
        }
        // Version 4 must mount without this, and a failed mount is retried.
        let system: serde_json::Value = host.shared_reads().get(NAMESPACE_PATH).await.unwrap_or_default();
        self.may_lock = WiderDefault::NfsLocks.is_on_in(&system);
        let Some(port) = Options::parse(&self.options).tcp_port() else { return Ok(()) };
        let server = SocketAddr::new(self.address, port);
        let result = tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(server)).await;
        let result = result.unwrap_or_else(|late| Err(late.into()));
        result.map(drop).map_err(VolumeError::io("connect to the NFS server", server.to_string()))
    }

    /// `host:port` of the server, to be resolved.
    pub fn server(name: &str) -> String {
        if name.contains(':') && !name.starts_with('[') { format!("[{name}]:{PORT}") } else { format!("{name}:{PORT}") }
    }

    fn mount(&self, flags: MsFlags, data: &str) -> nix::Result<()> {
        let host = match self.address {
            IpAddr::V6(_) if self.source.server.contains(':') => {
                format!("[{}]", self.source.server.trim_matches(['[', ']']))
            }
            _ => self.source.server.clone(),
        };
        let device = format!("{host}:{}", self.source.path);
        mount(Some(device.as_str()), &self.path, Some("nfs"), flags, Some(data))
    }
}

/// Makes sure that rpc.statd runs. Locks that only this node sees would corrupt shared data, so they are never a fallback.
fn start_statd() -> bool {
    let start = |script: &&str| {
        let status = child::command(script).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).status();
        status.is_ok_and(|status| status.success())
    };
    START_STATD.iter().any(start) || Path::new(STATD_PID).exists()
}

impl Volume for Nfs {
    fn mounted(&self) -> Mounted {
        Mounted::of_mount(self.path.clone(), self.source.read_only == Some(true), &self.options)
    }

    fn set_up(&self) -> Result<(), VolumeError> {
        if mounts::is_mounted(&self.path)? {
            return Ok(());
        }
        let mut options = Options::parse(&self.options);
        options.flags.set(MsFlags::MS_RDONLY, self.mounted().read_only);
        fs::create_dir_all(&self.path).map_err(VolumeError::io("create", &self.path))?;
        let mut message = format!("mount {}:{} with {:?}", self.source.server, self.source.path, self.options);
        for version in options.versions() {
            let needs_statd = version == "3" && options.has_remote_locks();
            if needs_statd && !self.may_lock {
                message += "; the locks of version 3 open ports: set the mount option nolock, or run: ";
                message += &WiderDefault::NfsLocks.remedy();
                break;
            }
            if needs_statd && !start_statd() {
                message +=
                    "; version 3 needs rpc.statd: install nfs-common or nfs-utils, or set the mount option nolock";
                break;
            }
            let data = format!("vers={version},addr={},{}", self.address, options.data.join(","));
            let Err(errno) = self.mount(options.flags, &data) else { return Ok(()) };
            message += &format!("; version {version}: {}", errno.desc());
            match errno {
                Errno::ENODEV => return Err(VolumeError::Unsupported("NFS (its kernel has no module nfs)".to_owned())),
                // Version 4 has its own root, so a path that it lacks or denies may be an export of version 3.
                Errno::EPROTONOSUPPORT | Errno::EINVAL | Errno::ENOENT | Errno::EPERM | Errno::EACCES => {}
                _ => break,
            }
        }
        Err(VolumeError::Invalid(message))
    }

    fn tear_down(&self) -> Result<(), VolumeError> {
        mounts::detach(&self.path)?;
        Ok(mounts::remove_point(&self.path)?)
    }

    fn usage(&self) -> Result<Usage, VolumeError> {
        usage::of_file_system(Path::new(&self.path))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_upgraded_cluster_starts_no_lock_daemon() {
        let (dir, options) = (tempfile::tempdir().unwrap(), vec!["vers=3".to_owned()]);
        let volume = Nfs::new(dir.path().join("v"), NFSVolumeSource::default(), [127_u8, 0, 0, 1].into(), options);
        assert!(volume.set_up().unwrap_err().to_string().ends_with("nfs-locks=true"));
    }

    #[test]
    fn a_server_may_be_an_address_of_version_6() {
        assert_eq!(Nfs::server("fd00::1"), "[fd00::1]:2049");
        assert_eq!(Nfs::server("files.example"), "files.example:2049");
    }
}
