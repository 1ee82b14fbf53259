//! The requests of commands to a keeper: one JSON request and one response per connection.
//!
//! A keeper may be of an older release than the command, so fields may be added but never changed.

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::net::{Ipv4Addr, Shutdown};
use std::os::fd::AsRawFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::time::Duration;

use coracle_common::findings::Finding;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::DevError;
use crate::error::{Step, unless_missing};
use crate::folder::Cluster;
use crate::spec::Role;

const MAX_MESSAGE: u64 = 4 << 20;
/// A keeper serves one request at a time, and killing a node can take half a minute.
const TIMEOUT: Duration = Duration::from_secs(60);

/// What a command requests. Each is answered with the [`Status`] afterwards.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Request {
    Status,
    Cut(String),
    Heal(String),
    Kill(String),
    /// Begins to shut the nodes down, after which the keeper exits.
    Stop,
    /// Kills the nodes and exits.
    Quit,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Response {
    Done(Status),
    Failed { message: String },
}

/// The state of a running cluster.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Status {
    pub api_port: u16,
    pub nodes: Vec<NodeStatus>,
    /// Why the cluster may be unable to reach other machines.
    pub warnings: Vec<String>,
}

/// The state of one node.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NodeStatus {
    pub name: String,
    pub role: Role,
    pub address: Ipv4Addr,
    pub state: NodeState,
    /// Whether its link was taken away.
    pub cut: bool,
    /// The host's pid of its process 1.
    pub pid: Option<u32>,
    /// The faults that keep it from becoming Ready.
    pub findings: Vec<Finding>,
}

/// What a node is doing. `Ready` is its own opinion, which it keeps while it is cut off.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum NodeState {
    /// It starts once the first server has created the cluster.
    Waiting,
    NotReady,
    Ready,
    /// The server runs, but is no longer a member of the cluster.
    Removed,
    Killed,
    /// Its process has ended without a request.
    Exited,
}

impl Cluster {
    /// Sends a request to the keeper.
    ///
    /// # Errors
    /// No keeper is running, or it has refused the request.
    pub fn request(&self, request: &Request) -> Result<Status, DevError> {
        self.request_within(request, TIMEOUT)
    }

    pub(crate) fn request_within(&self, request: &Request, timeout: Duration) -> Result<Status, DevError> {
        let exchange = with_socket_path(self, |path| UnixStream::connect(path)).and_then(|stream| {
            send(&stream, request)?;
            receive(&stream, timeout)
        });
        let gone =
            [ErrorKind::NotFound, ErrorKind::ConnectionRefused, ErrorKind::ConnectionReset, ErrorKind::BrokenPipe];
        match exchange {
            Err(error) if gone.contains(&error.kind()) || error.kind() == ErrorKind::UnexpectedEof => {
                Err(DevError::Stopped(self.name().to_owned()))
            }
            exchange => match exchange.step(format_args!("reach the keeper of the cluster {}", self.name()))? {
                Response::Done(status) => Ok(status),
                Response::Failed { message } => Err(DevError::Keeper(message)),
            },
        }
    }
}

/// Only root can connect, because only root can enter the cluster's folder.
pub(crate) fn listen(cluster: &Cluster) -> Result<UnixListener, DevError> {
    let bind = |path: &str| unless_missing(std::fs::remove_file(path)).and_then(|()| UnixListener::bind(path));
    with_socket_path(cluster, bind).step("create the keeper's socket")
}

pub(crate) fn send(mut stream: &UnixStream, message: &impl Serialize) -> io::Result<()> {
    io::Write::write_all(&mut stream, &serde_json::to_vec(message)?)?;
    stream.shutdown(Shutdown::Write)
}

pub(crate) fn receive<T: DeserializeOwned>(stream: &UnixStream, timeout: Duration) -> io::Result<T> {
    stream.set_read_timeout(Some(timeout))?;
    let mut bytes = Vec::new();
    stream.take(MAX_MESSAGE).read_to_end(&mut bytes)?;
    Ok(serde_json::from_slice(&bytes)?)
}

/// The path of a socket has at most 107 bytes, which the folder's may exceed.
fn with_socket_path<T>(cluster: &Cluster, action: impl FnOnce(&str) -> io::Result<T>) -> io::Result<T> {
    let folder = File::open(&cluster.dir)?;
    action(&format!("/proc/self/fd/{}/control", folder.as_raw_fd()))
}
