//! The process that runs the nodes of one cluster and serves their ports on the host.
//!
//! | thread | what it does |
//! | --- | --- |
//! | main | serves requests, starts and reaps nodes, and repairs the uplink; it alone changes the cluster |
//! | `forwarder` | copies connections and DNS queries between the host and the cluster |
//! | `node-parent`, one for each node | only exists, because a node dies with the thread that has started it |
//!
//! # Layout
//!
//! | module | what it holds |
//! | --- | --- |
//! | `nodes` | the state of each node, and what `cut`, `heal`, `kill` and `stop` do to it |
//! | `forwarder` | the ports on the host, and those that lead to the host |
//! | `dns` | the nodes' name server, which relays to the host's |
//! | `proxies` | the HTTP proxies of the nodes |

mod dns;
mod forwarder;
mod nodes;
pub(crate) mod proxies;

use std::fs::{self, File};
use std::os::fd::{AsFd, RawFd};
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use coracle_apimachinery::error_chain::explain;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::sys::stat::{Mode, umask};

use self::forwarder::Forwarder;
use self::nodes::Nodes;
use crate::DevError;
use crate::cgroups::{self, Cgroup};
use crate::control::{self, Request, Response, Status};
use crate::error::Step;
use crate::folder::{Cluster, Record};
use crate::network::switch::Switch;
use crate::network::uplink::{self, Uplink};

/// The hidden first argument of a keeper.
pub(crate) const COMMAND: &str = "dev-keeper";
/// How long the agents and then the servers may take to stop their pods, before they are killed.
pub(crate) const STOP_TIMEOUT: Duration = Duration::from_secs(90);
const UPKEEP_INTERVAL: Duration = Duration::from_secs(1);
/// How often the first server is checked while the other nodes wait for it.
const JOIN_POLL_INTERVAL: Duration = Duration::from_millis(5);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// A log that exceeds this many bytes replaces the one before it.
const MAX_LOG: u64 = 10 << 20;

struct Keeper {
    cluster: Cluster,
    nodes: Nodes,
    uplink: Option<Uplink>,
    /// Why the last repair of the uplink has failed.
    uplink_error: Option<String>,
    api_port: u16,
}

/// Runs until the cluster is stopped. Standard input is the locked `keeper.lock`. Because the lock is inherited, no command can
/// overlook a keeper that is still starting.
pub(crate) fn run(cluster: &Cluster) -> Result<(), DevError> {
    detach(cluster)?;
    let record = cluster.record()?;
    let outcome = serve(cluster, &record);
    if record.spec.offline { outcome } else { outcome.and(uplink::disconnect(cluster)) }
}

/// Leaves behind whatever this process shares with the command that has started it.
fn detach(cluster: &Cluster) -> Result<(), DevError> {
    nix::unistd::setsid().step("start a session")?;
    // A CI job waits until every holder of its pipes has closed them.
    let entries = fs::read_dir("/proc/self/fd").step("list the open files")?.flatten();
    let descriptors: Vec<RawFd> = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect();
    for descriptor in descriptors.into_iter().filter(|descriptor| *descriptor > 2) {
        let _ = nix::unistd::close(descriptor);
    }
    let cgroup = Cgroup::of(cluster).child(cgroups::KEEPER);
    cgroup.create()?;
    cgroup.join()?;
    umask(Mode::from_bits_truncate(0o022));
    let _ = nix::sys::prctl::set_name(c"coracle-keeper");
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE).step("read the limit of open files")?;
    setrlimit(Resource::RLIMIT_NOFILE, hard, hard).step("raise the limit of open files")
}

fn serve(cluster: &Cluster, record: &Record) -> Result<(), DevError> {
    // This precedes the first thread, which inherits the mask.
    let signals: SigSet = [Signal::SIGTERM, Signal::SIGINT, Signal::SIGCHLD].into_iter().collect();
    signals.thread_set_mask().step("block signals")?;
    let signals =
        SignalFd::with_flags(&signals, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC).step("receive signals")?;
    let switch = Arc::new(Switch::create(record.subnet)?);
    let mut forwarder = Forwarder::bind(record, &switch)?;
    let variables = if record.spec.offline { Vec::new() } else { proxies::for_nodes(cluster, record, &mut forwarder)? };
    let uplink = (!record.spec.offline).then(|| Uplink::connect(cluster, &switch)).transpose()?;
    let api_port = forwarder.api_port;
    let mut nodes = Nodes::new(cluster, record, switch, variables, forwarder.start()?)?;
    nodes.advance()?;
    let listener = control::listen(cluster)?;
    let mut keeper = Keeper { cluster: cluster.clone(), nodes, uplink, uplink_error: None, api_port };
    let outcome = keeper.serve(&listener, &signals);
    keeper.nodes.kill_all();
    outcome
}

impl Keeper {
    fn serve(&mut self, listener: &UnixListener, signals: &SignalFd) -> Result<(), DevError> {
        listener.set_nonblocking(true).step("configure the keeper's socket")?;
        let mut last_upkeep = Instant::now();
        while !self.nodes.have_stopped() {
            let timeout = if self.nodes.are_waiting() { JOIN_POLL_INTERVAL } else { UPKEEP_INTERVAL };
            let mut sources = [listener.as_fd(), signals.as_fd()].map(|source| PollFd::new(source, PollFlags::POLLIN));
            // The only expected error is an interruption, after which the loop continues as after a timeout.
            let _ = poll(&mut sources, PollTimeout::try_from(timeout).unwrap_or(PollTimeout::MAX));
            while let Ok(Some(signal)) = signals.read_signal() {
                if signal.ssi_signo != Signal::SIGCHLD as u32 {
                    self.nodes.begin_stop();
                }
            }
            if let Err(error) = self.nodes.advance() {
                eprintln!("coracle: {}", explain(&error));
            }
            if let Ok((stream, _)) = listener.accept()
                && let Ok(request) = control::receive(&stream, REQUEST_TIMEOUT)
            {
                let _ = control::send(&stream, &self.respond(&request));
            }
            if last_upkeep.elapsed() >= UPKEEP_INTERVAL {
                self.upkeep();
                last_upkeep = Instant::now();
            }
        }
        Ok(())
    }

    fn respond(&mut self, request: &Request) -> Response {
        let outcome = match request {
            Request::Status => Ok(()),
            Request::Cut(node) => self.nodes.cut(node),
            Request::Heal(node) => self.nodes.heal(node),
            Request::Kill(node) => self.nodes.kill(node),
            Request::Stop => {
                self.nodes.begin_stop();
                self.nodes.advance()
            }
            Request::Quit => {
                self.nodes.kill_all();
                Ok(())
            }
        };
        if let Err(error) = outcome {
            return Response::Failed { message: explain(&error) };
        }
        let warnings =
            self.uplink.iter().flat_map(|uplink| &uplink.warnings).chain(&self.uplink_error).cloned().collect();
        Response::Done(Status { api_port: self.api_port, nodes: self.nodes.status(), warnings })
    }

    fn upkeep(&mut self) {
        let error = self.uplink.as_mut().and_then(|uplink| uplink.repair().err());
        self.uplink_error = error.map(|error| format!("the link to the host is not maintained: {}", explain(&error)));
        self.nodes.notice_removals();
        for name in self.nodes.names() {
            let _ = rotate(&self.cluster.node_log(name));
        }
    }
}

/// The node keeps appending to the same file, so that file is copied and truncated.
fn rotate(log: &Path) -> std::io::Result<()> {
    if log.metadata()?.len() > MAX_LOG {
        // On a full disk, the truncation matters more than the copy.
        let _ = fs::copy(log, log.with_extension("log.1"));
        File::options().write(true).open(log)?.set_len(0)?;
    }
    Ok(())
}
