//! The node's addresses while it runs: those of `--node-ip`, or else those at which the cluster reaches the machine.
//!
//! | module | what it holds |
//! | --- | --- |
//! | `follower` | reads the machine's addresses, and stores the choice |
//! | `choice` | the decision, without I/O |

mod choice;
#[cfg(test)]
mod choice_tests;
mod follower;

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;

use coracle_host::addresses::{is_global, of_links};
use coracle_network::names::OVERLAY_PREFIX;
use coracle_network::netlink::changes::{self, ADDRESS_GROUPS};
use coracle_network::netlink::route::{Notice, notice};
use coracle_network::netlink::{Header, Socket};
use ipnet::IpNet;
use parking_lot::Mutex;
use tokio::sync::watch;

use self::follower::{Contact, Follower};

/// How many connections at one local address are kept for the next decision.
const MAX_CONTACTS: usize = 8;

/// The node's addresses, at most one of each family, the primary one first. Clones are one.
#[derive(Debug, Clone)]
pub struct NodeAddresses {
    current: watch::Receiver<Vec<IpAddr>>,
    /// They were chosen by an administrator and are not replaced.
    is_given: bool,
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    /// Held during I/O, so only blocking threads lock it.
    follower: Mutex<Follower>,
    state: Mutex<State>,
    sender: watch::Sender<Vec<IpAddr>>,
}

/// The inputs of the next decision, and the results of the last one.
#[derive(Debug, Default)]
struct State {
    contacts: Vec<Contact>,
    is_only_server: bool,
    is_pending: bool,
    reached: Vec<IpAddr>,
    awaited: Option<(IpAddr, String)>,
}

impl NodeAddresses {
    /// `given` are those of `--node-ip`; without any the machine's own are found and followed. `pods` and `services` are the
    /// cluster's ranges: their families are wanted, their addresses are none of the machine. `known` returns the address at which other
    /// machines know this one, and is called if no choice is saved.
    pub fn follow(
        given: &[IpAddr],
        pods: &[IpNet],
        services: &[IpNet],
        data_dir: &Path,
        known: impl FnOnce() -> Option<IpAddr>,
    ) -> Self {
        let mut follower = Follower::open(given, pods, services, data_dir, known);
        let is_only_server = follower.is_only_server();
        let mut first = follower.poll(&[], is_only_server);
        if first.is_empty() {
            first.push(Ipv4Addr::LOCALHOST.into());
        }
        let (sender, current) = watch::channel(first);
        let state = Mutex::new(State {
            is_only_server,
            is_pending: follower.is_pending(),
            awaited: follower.awaited(),
            ..State::default()
        });
        let shared = Arc::new(Shared { follower: Mutex::new(follower), state, sender });
        let polled = shared.clone();
        // Also when nothing has changed for a while: an address may have been away long enough.
        let poll = move |_| {
            let is_used = !polled.sender.is_closed();
            if is_used {
                polled.poll();
            }
            is_used
        };
        let is_address = |header: &Header, payload: &[u8]| notice(header.kind, payload) == Some(Notice::Address);
        let listening = Socket::route()
            .and_then(|socket| changes::watch("node-address", socket, &ADDRESS_GROUPS, is_address, poll));
        if let Err(error) = listening {
            tracing::warn!(%error, "address changes of this machine will only be detected at the next start");
        }
        Self { current, is_given: !given.is_empty(), shared }
    }

    /// Records a new connection whose other end has proved to be a server or a node of this cluster.
    pub fn confirm(&self, local: SocketAddr, remote: SocketAddr) {
        let contact = Contact { local: local.ip().to_canonical(), remote: remote.ip().to_canonical() };
        if self.is_given || contact.local == contact.remote || !is_global(contact.local) {
            return;
        }
        let mut state = self.shared.state.lock();
        let waiting = state.contacts.iter().filter(|known| known.local == contact.local).count();
        if waiting >= MAX_CONTACTS || state.contacts.contains(&contact) {
            return;
        }
        state.contacts.push(contact);
        // Further evidence for an address waits for the periodic decision.
        if !state.reached.contains(&contact.local) {
            let shared = self.shared.clone();
            drop(coracle_tasks::spawn_blocking(move || shared.poll()));
        }
    }

    /// Sets whether this machine is the only server, which opens no connections that could confirm an address.
    pub fn set_only_server(&self, is_only_server: bool) {
        self.shared.state.lock().is_only_server = is_only_server;
    }

    /// The addresses as they are now.
    pub fn now(&self) -> Vec<IpAddr> {
        self.current.borrow().clone()
    }

    /// Whether the loopback address stands in for one that other machines know, so that it must not be reported to them. Once this
    /// has returned false, [`NodeAddresses::now`] has the real address.
    pub fn is_pending(&self) -> bool {
        self.shared.state.lock().is_pending
    }

    /// The addresses and their changes.
    pub fn changes(&self) -> watch::Receiver<Vec<IpAddr>> {
        self.current.clone()
    }

    /// What is wrong with the addresses, and what would help.
    pub fn problem(&self) -> Option<(String, String)> {
        if let Some((ip, link)) = &self.shared.state.lock().awaited {
            let what = format!(
                "this machine has lost its address {ip} or its link {link}, and the cluster has reached it at no other"
            );
            let remedy = "check the link and the DHCP server; if the machine has moved for good, run `coracle member locate` on \
                 the others, or restart with --node-ip";
            return Some((what, remedy.to_owned()));
        }
        let machine = if self.is_given { of_links() } else { return None };
        let lost = self.now().into_iter().find(|ip| !machine.iter().any(|(_, own)| own == ip))?;
        // Those of the cluster's own links are no choice.
        let leads_out = |link: &str, ip: IpAddr| is_global(ip) && link != "lo" && !link.starts_with(OVERLAY_PREFIX);
        let others = machine.iter().filter(|(link, ip)| leads_out(link, *ip));
        let others: Vec<String> = others.map(|(link, ip)| format!("{ip} ({link})")).collect();
        let what = format!("this machine does not have the address {lost} set by --node-ip (or --flannel-iface)");
        let remedy = format!(
            "restore that address, or restart with a different --node-ip or without it; current addresses: {}",
            if others.is_empty() { "none".to_owned() } else { others.join(", ") }
        );
        Some((what, remedy))
    }
}

impl Shared {
    fn poll(&self) {
        let mut follower = self.follower.lock();
        let contacts = std::mem::take(&mut self.state.lock().contacts);
        let is_only_server = self.state.lock().is_only_server;
        let now = follower.poll(&contacts, is_only_server);
        self.state.lock().reached = follower.reached();
        self.state.lock().awaited = follower.awaited();
        self.sender.send_if_modified(|known| {
            // Under the channel's lock, so that a reader sees both changes together.
            self.state.lock().is_pending = follower.is_pending();
            let differs = !now.is_empty() && *known != now;
            if differs {
                tracing::info!(before = ?known, ?now, "the addresses of this machine have changed");
                *known = now;
            }
            differs
        });
        // Every poll retries, and a full or read-only disk has its own finding.
        if let Err(error) = follower.save() {
            tracing::debug!(%error, "failed to save the node's addresses");
        }
    }
}

/// Where a server is reached: at an address that it was configured to advertise, else at that of its machine, as it is now.
#[derive(Debug, Clone)]
pub struct ServerAddress {
    /// `--advertise-address`.
    pub advertised: Option<IpAddr>,
    /// `--bind-address`.
    pub bound: IpAddr,
    /// The machine's.
    pub machine: NodeAddresses,
    /// The port of the API.
    pub port: u16,
}

impl ServerAddress {
    /// Address and port.
    pub fn now(&self) -> SocketAddr {
        let first = || self.machine.current.borrow().first().copied().unwrap_or(Ipv4Addr::LOCALHOST.into());
        SocketAddr::new(self.advertised.unwrap_or_else(first), self.port)
    }
}

impl fmt::Display for ServerAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.now().fmt(f)
    }
}
