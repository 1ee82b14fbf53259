//! Which ports the proxy may take, and their sockets.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::PathBuf;
use std::time::Duration;

use coracle_apimachinery::load_balancer::MACHINE_TCP_PORTS;
use coracle_ingress_state::report::NodeReport;
use coracle_ingress_state::service::PORTS_MAX;
use coracle_routes::{HTTP_PORT, HTTPS_PORT};
use nix::errno::Errno;
use nix::sys::socket::{self, AddressFamily, Backlog, Shutdown, SockFlag, SockType, SockaddrStorage, sockopt};
use tokio::time::Instant;

/// The port of the API by default. Another one is held by the server's process.
const API_PORT: u16 = 6443;
/// How long a port of a host process must be free before it is taken: that process may only be restarting, or the machine booting.
const HOST_GRACE_PERIOD: Duration = Duration::from_secs(30);
/// The kernel reports no closed listeners, so a port that could not be bound is tried this often.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The reasons for a refusal, or how they begin. Reports carry only this text, so it also selects the remedy.
pub(super) const RESERVED: &str = "it is reserved for the machine";
pub(super) const HELD: &str = "a host process has it";
pub(super) const RECENTLY_HELD: &str = "a host process had it";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Change {
    Opened(u16),
    Closed(u16),
}

#[derive(Debug, Default)]
pub(super) struct Outcome {
    pub changes: Vec<Change>,
    pub report: NodeReport,
    pub poll_at: Option<Instant>,
}

/// Dropping it closes only the agent's copies of the sockets.
pub(super) struct Ports {
    open: BTreeMap<u16, Vec<OwnedFd>>,
    /// When each port was last seen with a host process. Read from `file` on first use.
    of_host: Option<BTreeMap<u16, Instant>>,
    file: PathBuf,
    /// The ports of entry points, which only the administrator can add.
    pub declared: Vec<u16>,
}

/// Whoever may create a Gateway must not be able to take the ways into a machine, or to pose as one of its services.
fn is_reserved(port: u16, declared: &[u16]) -> bool {
    let is_system = port < 1024 && ![HTTP_PORT, HTTPS_PORT].contains(&port) && !declared.contains(&port);
    is_system || MACHINE_TCP_PORTS.contains(&port) || [API_PORT, coracle_network::dns::LISTEN_PORT].contains(&port)
}

/// A socket for each family that the kernel has. Until they listen, they keep no other program from binding the port.
fn bind(port: u16) -> nix::Result<Vec<OwnedFd>> {
    let one = |family, ip: IpAddr| {
        let socket = socket::socket(family, SockType::Stream, SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK, None)?;
        socket::setsockopt(&socket, sockopt::ReuseAddr, &true)?;
        if ip.is_ipv6() {
            socket::setsockopt(&socket, sockopt::Ipv6V6Only, &true)?;
        }
        socket::bind(socket.as_raw_fd(), &SockaddrStorage::from(SocketAddr::new(ip, port))).map(|()| socket)
    };
    let ipv4 = one(AddressFamily::Inet, Ipv4Addr::UNSPECIFIED.into())?;
    match one(AddressFamily::Inet6, Ipv6Addr::UNSPECIFIED.into()) {
        Ok(ipv6) => Ok(vec![ipv4, ipv6]),
        Err(Errno::EAFNOSUPPORT | Errno::EADDRNOTAVAIL) => Ok(vec![ipv4]),
        Err(error) => Err(error),
    }
}

/// Ends listening for all copies of the sockets, so the port is free whatever the process does.
fn close(sockets: &[OwnedFd]) {
    for socket in sockets {
        let _ = socket::shutdown(socket.as_raw_fd(), Shutdown::Both);
    }
}

impl Ports {
    /// `file` remembers the ports of host processes across a reboot.
    pub(super) fn new(file: PathBuf) -> Self {
        Self { open: BTreeMap::new(), of_host: None, file, declared: Vec::new() }
    }

    pub(super) fn open(&self) -> Vec<u16> {
        self.open.keys().copied().collect()
    }

    /// Copies of a port's sockets.
    pub(super) fn sockets(&self, port: u16) -> Vec<OwnedFd> {
        self.open.get(&port).into_iter().flatten().filter_map(|socket| socket.try_clone().ok()).collect()
    }

    /// Takes over what a process reports, if these are listeners of that port.
    pub(super) fn adopt(&mut self, port: u16, sockets: Vec<OwnedFd>) -> bool {
        let is_listener = |socket: &OwnedFd| {
            let address = socket.try_clone().and_then(|copy| std::net::TcpListener::from(copy).local_addr());
            address.is_ok_and(|address| address.port() == port)
                && socket::getsockopt(socket, sockopt::AcceptConn) == Ok(true)
        };
        let is_valid = !sockets.is_empty() && sockets.iter().all(is_listener);
        if is_valid {
            self.open.insert(port, sockets);
        }
        is_valid
    }

    pub(super) fn close_all(&mut self) -> Vec<Change> {
        let open = std::mem::take(&mut self.open);
        open.values().for_each(|sockets| close(sockets));
        open.into_keys().map(Change::Closed).collect()
    }

    /// Closes what is not wanted or has an `obstacle`, and opens the rest if `may_open`.
    pub(super) fn reconcile(
        &mut self,
        wanted: &BTreeSet<u16>,
        obstacle: &dyn Fn(u16) -> Option<String>,
        may_open: bool,
        now: Instant,
    ) -> Outcome {
        let mut of_host = self.of_host.take().unwrap_or_else(|| {
            let ports: Vec<u16> = coracle_runtime::record::load(&self.file).unwrap_or_default();
            ports.into_iter().map(|port| (port, now)).collect()
        });
        let before: Vec<u16> = of_host.keys().copied().collect();
        of_host.retain(|port, _| wanted.contains(port));
        let mut outcome = Outcome::default();
        for &port in wanted.iter().take(PORTS_MAX) {
            let reserved = || format!("{RESERVED}: use 80, 443 or another port from 1024 on");
            let mut refusal = is_reserved(port, &self.declared).then(reserved).or_else(|| obstacle(port));
            if refusal.is_none() && !self.open.contains_key(&port) {
                if !may_open {
                    continue;
                }
                match take(port, &mut of_host, now) {
                    Ok(sockets) => {
                        self.open.insert(port, sockets);
                        outcome.changes.push(Change::Opened(port));
                    }
                    Err(reason) => (refusal, outcome.poll_at) = (Some(reason), Some(now + POLL_INTERVAL)),
                }
            }
            outcome
                .report
                .ports
                .insert(port, refusal.map(|reason| format!("port {port} is not served because {reason}")));
        }
        self.open.retain(|port, sockets| {
            if !outcome.report.serves(*port) {
                close(sockets);
                outcome.changes.push(Change::Closed(*port));
            }
            outcome.report.serves(*port)
        });
        if !of_host.keys().eq(&before) {
            let text = format!("{:?}", Vec::from_iter(of_host.keys()));
            if let Err(error) = coracle_common::files::write(&self.file, text.as_bytes(), 0o600) {
                tracing::warn!(%error, file = %self.file.display(), "failed to record the ports of host processes");
            }
        }
        self.of_host = Some(of_host);
        outcome
    }
}

fn take(port: u16, of_host: &mut BTreeMap<u16, Instant>, now: Instant) -> Result<Vec<OwnedFd>, String> {
    let is_recent = of_host.get(&port).is_some_and(|seen| now < *seen + HOST_GRACE_PERIOD);
    let listen = |sockets: Vec<OwnedFd>| {
        sockets.iter().try_for_each(|socket| socket::listen(socket, Backlog::MAXALLOWABLE)).map(|()| sockets)
    };
    match bind(port).and_then(|sockets| if is_recent { Ok(None) } else { listen(sockets).map(Some) }) {
        Ok(Some(sockets)) => {
            of_host.remove(&port);
            Ok(sockets)
        }
        Ok(None) => Err(format!("{RECENTLY_HELD} less than {} s ago", HOST_GRACE_PERIOD.as_secs())),
        Err(Errno::EADDRINUSE) => {
            of_host.insert(port, now);
            Err(HELD.to_owned())
        }
        Err(error) => Err(format!("it cannot be bound: {}", error.desc())),
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use nix::sched::{CloneFlags, unshare};

    use super::*;

    /// Moves the test's thread to a network namespace of its own.
    fn ports() -> (Ports, tempfile::TempDir) {
        unshare(CloneFlags::CLONE_NEWNET).unwrap();
        let directory = tempfile::tempdir().unwrap();
        (Ports::new(directory.path().join("ports.json")), directory)
    }

    #[test]
    fn only_web_ports_and_unprivileged_ports_that_the_cluster_does_not_use_are_taken() {
        let (mut ports, _directory) = ports();
        let wanted = [22, 25, 53, 80, 443, 6443, 8443, 10250].into();
        let outcome = ports.reconcile(&wanted, &|_| None, true, Instant::now());
        assert_eq!((ports.open(), outcome.poll_at), (vec![80, 443, 8443], None));
        assert!(
            outcome.report.ports[&22].as_ref().unwrap().starts_with("port 22 is not served because it is reserved")
        );
    }

    #[test]
    fn a_port_is_released_although_the_process_keeps_its_socket() {
        let (mut ports, _directory) = ports();
        ports.reconcile(&[80].into(), &|_| None, true, Instant::now());
        let kept = ports.sockets(80);
        let outcome = ports.reconcile(&[80].into(), &|_| Some("pod a/b has it".into()), true, Instant::now());
        assert_eq!(outcome.changes, [Change::Closed(80)]);
        TcpListener::bind("0.0.0.0:80").unwrap();
        assert!(!ports.adopt(80, kept));
    }

    #[test]
    fn a_host_process_keeps_its_port_through_its_restart_and_a_reboot() {
        let (mut ports, directory) = ports();
        let (host, start) = (TcpListener::bind("0.0.0.0:80").unwrap(), Instant::now());
        let after = |ports: &mut Ports, seconds| {
            ports.reconcile(&[80].into(), &|_| None, true, start + Duration::from_secs(seconds)).report.serves(80)
        };
        assert!(!after(&mut ports, 0));
        drop(host);
        assert!(!after(&mut ports, 29));
        let mut rebooted = Ports::new(directory.path().join("ports.json"));
        assert_eq!([100, 129, 130].map(|seconds| after(&mut rebooted, seconds)), [false, false, true]);
    }
}
