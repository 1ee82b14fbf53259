//! Exports of NFS servers, mounted by the kernel's own client (version 4).

use std::fs;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

use coracle_host::mounts;
use k8s_openapi::api::core::v1::NFSVolumeSource;
use nix::errno::Errno;
use nix::mount::{MsFlags, mount};
use serde::{Deserialize, Serialize};

use super::{Mounted, Usage, Volume, VolumeError, usage};

const PORT: u16 = 2049;
/// How long the server may take to accept a connection. The kernel itself would try for minutes.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// What is tried when the options name no version, as mount.nfs(8) does it.
const VERSIONS: [&str; 3] = ["4.2", "4.1", "4.0"];

/// Options of mount(8) that are flags of mount(2).
const FLAGS: [(&str, MsFlags); 11] = [
    ("ro", MsFlags::MS_RDONLY),
    ("nosuid", MsFlags::MS_NOSUID),
    ("nodev", MsFlags::MS_NODEV),
    ("noexec", MsFlags::MS_NOEXEC),
    ("sync", MsFlags::MS_SYNCHRONOUS),
    ("dirsync", MsFlags::MS_DIRSYNC),
    ("noatime", MsFlags::MS_NOATIME),
    ("nodiratime", MsFlags::MS_NODIRATIME),
    ("relatime", MsFlags::MS_RELATIME),
    ("strictatime", MsFlags::MS_STRICTATIME),
    ("lazytime", MsFlags::MS_LAZYTIME),
];
/// Options that mount(8) and mount.nfs(8) keep to themselves, or that name a default.
const IGNORED: [&str; 14] = [
    "defaults", "rw", "suid", "dev", "exec", "async", "atime", "auto", "noauto", "nofail", "_netdev", "fg", "bg",
    "nouser",
];

/// An NFS volume.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Nfs {
    /// Where it is mounted.
    path: PathBuf,
    source: NFSVolumeSource,
    address: IpAddr,
    /// `mountOptions` of the PersistentVolume.
    options: Vec<String>,
}

impl Nfs {
    /// The export of `source`, whose server has `address`, at `path`.
    pub fn new(path: PathBuf, source: NFSVolumeSource, address: IpAddr, options: Vec<String>) -> Self {
        Self { path, source, address, options }
    }

    /// `host:port` of the server, to be resolved.
    pub fn server(source: &NFSVolumeSource) -> String {
        if source.server.contains(':') && !source.server.starts_with('[') {
            return format!("[{}]:{PORT}", source.server);
        }
        format!("{}:{PORT}", source.server)
    }

    fn mount(&self, flags: MsFlags, data: &str) -> nix::Result<()> {
        let host = match self.address {
            IpAddr::V6(_) if self.source.server.contains(':') => {
                format!("[{}]", self.source.server.trim_matches(['[', ']']))
            }
            _ => self.source.server.clone(),
        };
        let device = format!("{host}:{}", self.source.path);
        mount(Some(device.as_str()), &self.path, Some("nfs4"), flags, Some(data))
    }
}

/// Flags and data of mount(2), and the versions to try.
fn arguments(options: &[String], address: IpAddr) -> Result<(MsFlags, Vec<String>), VolumeError> {
    let (mut flags, mut data, mut version) = (MsFlags::empty(), vec![format!("addr={address}")], None);
    let all = options.iter().flat_map(|options| options.split(',')).map(str::trim).filter(|option| !option.is_empty());
    for option in all {
        let (name, value) = option.split_once('=').unwrap_or((option, ""));
        if let Some((_, flag)) = FLAGS.iter().find(|(known, _)| *known == option) {
            flags |= *flag;
        } else if matches!(name, "vers" | "nfsvers") {
            if value.split('.').next() != Some("4") {
                let why = format!("NFS version {value:?} is not supported by this node, only version 4 is");
                return Err(VolumeError::Invalid(why));
            }
            version = Some(value.to_owned());
        } else if name != "retry" && !IGNORED.contains(&option) {
            data.push(option.to_owned());
        }
    }
    let versions = version.map_or_else(|| VERSIONS.map(str::to_owned).to_vec(), |version| vec![version]);
    Ok((flags, versions.iter().map(|version| format!("vers={version},{}", data.join(","))).collect()))
}

impl Volume for Nfs {
    fn mounted(&self) -> Mounted {
        Mounted::of_mount(self.path.clone(), self.source.read_only == Some(true), &self.options)
    }

    fn set_up(&self) -> Result<(), VolumeError> {
        if mounts::is_mounted(&self.path)? {
            return Ok(());
        }
        let (flags, attempts) = arguments(&self.options, self.address)?;
        fs::create_dir_all(&self.path).map_err(VolumeError::io("create", &self.path))?;
        let server = SocketAddr::new(self.address, PORT);
        TcpStream::connect_timeout(&server, CONNECT_TIMEOUT)
            .map_err(VolumeError::io("connect to the NFS server", server.to_string()))?;
        let mut result = Ok(());
        for data in &attempts {
            result = self.mount(flags, data);
            if !matches!(result, Err(Errno::EPROTONOSUPPORT | Errno::EINVAL)) {
                break;
            }
        }
        result.map_err(|errno| match errno {
            Errno::ENODEV => VolumeError::Unsupported("NFS (its kernel has no module nfsv4)".to_owned()),
            errno => {
                let export = format!("{}:{} with {:?}", self.source.server, self.source.path, self.options);
                VolumeError::io("mount nfs4", export)(errno.into())
            }
        })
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

    fn options(text: &str) -> Result<(MsFlags, Vec<String>), VolumeError> {
        arguments(&[text.to_owned()], [10, 0, 0, 1].into())
    }

    #[test]
    fn options_of_mount_become_flags_and_data() {
        let (flags, data) = options("defaults,noatime,hard,nfsvers=4.1,timeo=600,retry=2").unwrap();
        assert_eq!(flags, MsFlags::MS_NOATIME);
        assert_eq!(data, ["vers=4.1,addr=10.0.0.1,hard,timeo=600"]);
        assert_eq!(options("").unwrap().1.len(), VERSIONS.len());
        let refused = options("vers=3").unwrap_err().to_string();
        assert_eq!(refused, "NFS version \"3\" is not supported by this node, only version 4 is");
    }

    #[test]
    fn a_server_may_be_an_address_of_version_6() {
        let source = |server: &str| NFSVolumeSource { server: server.to_owned(), ..NFSVolumeSource::default() };
        assert_eq!(Nfs::server(&source("fd00::1")), "[fd00::1]:2049");
        assert_eq!(Nfs::server(&source("files.example")), "files.example:2049");
    }
}
