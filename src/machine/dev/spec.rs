//! What the user has requested, and its checks.

use std::path::{Component, Path, PathBuf};
use std::str::FromStr;

use coracle_apimachinery::names::dns1123_label;
use serde::{Deserialize, Serialize};

/// Most servers of a cluster.
pub const MAX_SERVERS: u8 = 7;
/// Most agents of a cluster.
pub const MAX_AGENTS: u8 = 50;
/// Leaves room for the suffix of a node in a host name.
const MAX_NAME: usize = 40;
/// The last byte of an agent's address is its number plus this.
const FIRST_AGENT_HOST: u8 = 100;
/// The keeper sets these flags of a server, or relies on their defaults.
const RESERVED_FLAGS: &str = "-s --server -t --token --token-file -d --data-dir --node-name --with-node-id -i --node-ip \
    --bind-address --advertise-address --https-listen-port -o --write-kubeconfig --disable-agent --witness --cluster-reset \
    --cluster-reset-restore-path --fence-watchdog";

/// A value that a cluster cannot have.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum SpecError {
    #[error("expected at most {MAX_NAME} lowercase letters, digits and hyphens, with a letter or digit at both ends")]
    Name,
    #[error("expected PORT or HOSTPORT:PORT with TCP ports from 1 to 65535, such as 8080:80")]
    Publish,
    #[error("expected SOURCE[:TARGET][:ro], where TARGET is an absolute path below / without `..`")]
    Mount,
    #[error("{} cannot be read ({kind}); expected an existing file or directory", .path.display())]
    MountSource { path: PathBuf, kind: std::io::ErrorKind },
    #[error("the port {0} of this machine is given twice; each --publish and --api-port needs its own")]
    DuplicatePort(u16),
    #[error(
        "{0} cannot be passed to the servers of a throw-away cluster, because `coracle dev` decides it; omit the flag"
    )]
    ReservedFlag(String),
}

/// A checked name of a cluster. It is also the name of a folder.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Name(String);

/// A TCP port of the nodes that is served on the host's loopback address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Publish {
    pub host_port: u16,
    pub port: u16,
}

/// A file or directory of the host that every node sees.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Mount {
    pub source: PathBuf,
    pub target: PathBuf,
    pub read_only: bool,
}

/// The arguments of `coracle dev up`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Spec {
    pub servers: u8,
    pub agents: u8,
    pub offline: bool,
    /// The API's port on the host, if the user has chosen it.
    pub api_port: Option<u16>,
    pub publish: Vec<Publish>,
    pub mounts: Vec<Mount>,
    pub server_flags: Vec<String>,
}

/// What a node runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Role {
    Server,
    Agent,
}

/// One node of a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node {
    /// The cluster's name, the role and a number, such as `dev-server-1`.
    pub name: String,
    pub role: Role,
    /// The last byte of its address.
    pub host: u8,
}

impl Name {
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for Name {
    type Err = SpecError;

    fn from_str(text: &str) -> Result<Name, SpecError> {
        if text.len() > MAX_NAME || !dns1123_label(text).is_empty() {
            return Err(SpecError::Name);
        }
        Ok(Name(text.to_owned()))
    }
}

impl FromStr for Publish {
    type Err = SpecError;

    fn from_str(text: &str) -> Result<Publish, SpecError> {
        let parse = |text: &str| text.parse().ok().filter(|port| *port != 0).ok_or(SpecError::Publish);
        let (host_port, port) = text.split_once(':').unwrap_or((text, text));
        Ok(Publish { host_port: parse(host_port)?, port: parse(port)? })
    }
}

impl FromStr for Mount {
    type Err = SpecError;

    /// Reads the file system, because the source must exist.
    fn from_str(text: &str) -> Result<Mount, SpecError> {
        let read_only = text.ends_with(":ro");
        let paths: Vec<&Path> = text.strip_suffix(":ro").unwrap_or(text).split(':').map(Path::new).collect();
        let (path, target) = match paths[..] {
            [path] => (path, None),
            [path, target] => (path, Some(target)),
            _ => return Err(SpecError::Mount),
        };
        let source =
            path.canonicalize().map_err(|error| SpecError::MountSource { path: path.into(), kind: error.kind() })?;
        let target = target.unwrap_or(if path.is_absolute() { path } else { &source }).to_owned();
        let leads_upwards = target.components().any(|part| part == Component::ParentDir);
        if !target.is_absolute() || target.parent().is_none() || leads_upwards {
            return Err(SpecError::Mount);
        }
        Ok(Mount { source, target, read_only })
    }
}

impl Role {
    /// The command that runs it.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Role::Server => "server",
            Role::Agent => "agent",
        }
    }
}

impl Node {
    /// Whether it creates the cluster, which the others join.
    #[must_use]
    pub fn is_first(&self) -> bool {
        self.host == 1
    }
}

impl Spec {
    /// Checks what concerns several arguments.
    ///
    /// # Errors
    /// A port is given twice, or a flag of the servers is reserved.
    pub fn check(&self) -> Result<(), SpecError> {
        let mut ports = Vec::from_iter(self.api_port);
        for publish in &self.publish {
            if ports.contains(&publish.host_port) {
                return Err(SpecError::DuplicatePort(publish.host_port));
            }
            ports.push(publish.host_port);
        }
        for argument in &self.server_flags {
            let long = argument.split('=').next().unwrap_or_default();
            // A short flag may be followed directly by its value.
            let flag = if argument.starts_with("--") { long } else { argument.get(..2).unwrap_or_default() };
            if RESERVED_FLAGS.split_whitespace().any(|reserved| reserved == flag) {
                return Err(SpecError::ReservedFlag(flag.to_owned()));
            }
        }
        Ok(())
    }

    /// The servers, and then the agents.
    #[must_use]
    pub fn nodes(&self, cluster: &str) -> Vec<Node> {
        let node =
            |role: Role, number: u8, host| Node { name: format!("{cluster}-{}-{number}", role.name()), role, host };
        let servers = (1..=self.servers).map(|number| node(Role::Server, number, number));
        let agents = (1..=self.agents).map(|number| node(Role::Agent, number, FIRST_AGENT_HOST.saturating_add(number)));
        servers.chain(agents).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_cannot_leave_the_folder_of_clusters() {
        for bad in ["", ".", "..", "a/b", "../a", "A", "-a", "a.b", &"a".repeat(MAX_NAME + 1)] {
            assert_eq!(bad.parse::<Name>(), Err(SpecError::Name), "{bad}");
        }
        assert_eq!("shop-2".parse::<Name>().unwrap().as_str(), "shop-2");
    }

    #[test]
    fn a_published_port_is_one_or_two_numbers() {
        assert_eq!("8080:80".parse(), Ok(Publish { host_port: 8080, port: 80 }));
        assert_eq!("443".parse(), Ok(Publish { host_port: 443, port: 443 }));
        for bad in ["", "0", "80:", "65536", "0.0.0.0:80:80", "53/udp"] {
            assert_eq!(bad.parse::<Publish>(), Err(SpecError::Publish), "{bad}");
        }
    }

    #[test]
    fn a_mount_needs_an_existing_source_and_a_target_below_the_root() {
        let mount = |target: &str, read_only| Ok(Mount { source: "/dev".into(), target: target.into(), read_only });
        assert_eq!("/dev".parse(), mount("/dev", false));
        assert_eq!("/dev:/host/dev:ro".parse(), mount("/host/dev", true));
        for bad in ["/", "/dev:/", "/dev:relative", "/dev:/a/../..", "/dev:/a:rw"] {
            assert_eq!(bad.parse::<Mount>(), Err(SpecError::Mount), "{bad}");
        }
        assert!(matches!("/no/such/path".parse::<Mount>(), Err(SpecError::MountSource { .. })));
    }

    #[test]
    fn flags_that_the_keeper_decides_are_refused_in_every_spelling() {
        let check = |flag: &str| Spec { server_flags: vec![flag.to_owned()], ..Spec::default() }.check();
        for (given, flag) in [("--data-dir=/x", "--data-dir"), ("--token", "--token"), ("-d/x", "-d")] {
            assert_eq!(check(given), Err(SpecError::ReservedFlag(flag.to_owned())));
        }
        assert_eq!(check("--disable=ingress"), Ok(()));
    }

    #[test]
    fn a_port_of_the_host_serves_one_purpose() {
        let spec = Spec { api_port: Some(80), publish: vec!["80".parse().unwrap()], ..Spec::default() };
        assert_eq!(spec.check(), Err(SpecError::DuplicatePort(80)));
    }
}
