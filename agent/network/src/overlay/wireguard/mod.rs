//! One link whose peers are other nodes, each allowed its own pod ranges: all of them with the backend `wireguard-native`, and with
//! VXLAN those that need encryption. Only that backend relays WireGuard's datagrams and searches for paths through two NATs.
//!
//! A new key costs no packets while the nodes follow the API. The node changes its key first: it still receives in the sessions of
//! the old one, and the kernel queues what it sends until a handshake succeeds. A peer that sees the new public key replaces its entry,
//! which starts that handshake.
//!
//! | module | what it holds |
//! | --- | --- |
//! | [`peers`] | which peers the link needs, and where they are tried (pure) |
//! | [`keys`] | the key on disk, its rotation, and the public key in the Node |
//! | `proxies` | the loopback sockets that stand for relayed peers |
//! | `discovery` | the search for a direct path through NAT (no I/O) |
//! | [`wire`] | its messages and probes |
//! | `port` | the raw socket that shares WireGuard's port |
//! | `prober` | the task that drives the search for [`super::paths`] |

mod discovery;
pub mod keys;
pub mod peers;
mod port;
mod prober;
mod proxies;
#[cfg(test)]
mod tests;
pub mod wire;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant, SystemTime};

use coracle_common::overlay::{OverlayBackend, WIREGUARD_PORT};
use tokio::runtime::Handle;
use tokio::sync::watch;

use super::kernel::{Outcome, Refusal};
use super::plan::Own;
use crate::netlink::NetlinkError;
use crate::netlink::wireguard::{Change, Control, Device, KIND, PrivateKey};
use crate::nodes::Node;
use crate::{NetworkConfig, NetworkError, check};
use keys::Announcement;
use peers::Detour;
use prober::Prober;
use proxies::Proxies;

/// How long an address of a peer is tried: WireGuard repeats a handshake after 5 s.
const ENDPOINT_TIMEOUT: Duration = Duration::from_secs(8);

/// Refuses a kernel without WireGuard.
///
/// # Errors
/// [`NetworkError::NoWireguard`].
pub fn check_kernel() -> Result<(), NetworkError> {
    if check::has_link_kind(KIND) { Ok(()) } else { Err(NetworkError::NoWireguard) }
}

/// The keys and peers of the link. The link itself and its routes belong to [`super::kernel`].
#[derive(Debug)]
pub(crate) struct Tunnel {
    /// A VXLAN cluster reads it when a pair first needs it.
    pub(super) key: Option<PrivateKey>,
    key_file: PathBuf,
    announcement: watch::Sender<Announcement>,
    endpoints_changed: Instant,
    /// With the backend `wireguard-native`.
    search: Option<Search>,
}

/// What relays the datagrams of peers, and searches for their direct paths.
#[derive(Debug)]
struct Search {
    prober: Prober,
    proxies: Proxies,
}

impl Tunnel {
    fn new(
        config: &NetworkConfig,
        key: Option<PrivateKey>,
        key_file: PathBuf,
        announcement: watch::Sender<Announcement>,
        runtime: Handle,
    ) -> Self {
        let search = (config.backend == OverlayBackend::WireguardNative)
            .then(|| Search { prober: Prober::new(config), proxies: Proxies::new(config.relay.clone(), runtime) });
        Self { key, key_file, announcement, endpoints_changed: Instant::now(), search }
    }

    /// The prober of the backend `wireguard-native`.
    pub(super) fn prober(&self) -> Option<Prober> {
        self.search.as_ref().map(|search| search.prober.clone())
    }

    /// The time until silent peers are tried at their next address.
    pub(super) fn next_sync(&self) -> Duration {
        ENDPOINT_TIMEOUT.saturating_sub(self.endpoints_changed.elapsed())
    }

    /// Gives the link its key and its port, and returns what it holds then.
    pub(super) fn listen(&mut self, index: u32, outcome: &mut Outcome) -> Result<Device, NetlinkError> {
        let mut control = Control::open()?;
        let device = control.device(index)?;
        // A full disk must not end encryption. The keeper replaces a key that has no file.
        let fallback = |_| device.private_key.clone().unwrap_or_else(PrivateKey::generate);
        let key = self.key.get_or_insert_with(|| keys::load(&self.key_file).unwrap_or_else(fallback));
        let key = (device.private_key.as_ref() != Some(key)).then(|| Change::PrivateKey(key.clone()));
        let port = (device.port != WIREGUARD_PORT).then_some(Change::Port(WIREGUARD_PORT));
        let settings: Vec<Change> = key.into_iter().chain(port).collect();
        if settings.is_empty() {
            return Ok(device);
        }
        apply(&mut control, index, &settings, outcome)?;
        control.device(index)
    }

    /// Has the keeper write to the own Node, unless that says the same already. The first announcement also starts the keeper.
    pub(super) fn announce(&self, announcement: Announcement, this: Option<&Node>) {
        let Some(this) = this else { return };
        self.announcement.send_if_modified(|known| {
            let was_unused = std::mem::replace(known, announcement) == Announcement::Unused;
            !announcement.is_in(this) || (was_unused && announcement != Announcement::Unused)
        });
    }

    /// Configures the link, if it exists.
    pub(super) fn sync(
        &mut self,
        own: &Own,
        nodes: &BTreeMap<String, Node>,
        outcome: &mut Outcome,
        try_next: bool,
    ) -> Result<(), NetlinkError> {
        let Some(index) = outcome.wireguard else { return Ok(()) };
        // Proxies close before the link is read, so that no endpoint can move to a closed one unnoticed.
        let detours = self.search.as_ref().map(|search| search.update_proxies(own, nodes, outcome)).unwrap_or_default();
        let device = self.listen(index, outcome)?;
        self.announce(device.public_key.map_or(Announcement::Unused, Announcement::Key), nodes.get(&own.node_name));
        let plan = peers::plan(own, nodes, &device, &detours, SystemTime::now(), try_next);
        if let Some(search) = &self.search {
            search.prober.set_contacts(peers::contacts(own, nodes, &device, &detours, SystemTime::now()));
        }
        outcome.refusals.extend(plan.duplicates.iter().map(|name| Refusal {
            what: format!("add node {name}, which has the WireGuard key of another node"),
            remedy: "delete DATA/agent/wireguard.key on that node, which then creates a key of its own",
        }));
        // Trying the addresses of a node that is off is no news.
        let changes = outcome.changes;
        apply(&mut Control::open()?, index, &plan.changes, outcome)?;
        let is_routine = |change: &Change| matches!(change, Change::Peer(key, _) if device.peers.contains_key(key));
        if plan.changes.iter().all(is_routine) {
            outcome.changes = changes;
        }
        Ok(())
    }

    /// Whether silent peers are to be tried at their next address now.
    pub(super) fn take_turn(&mut self) -> bool {
        let is_due = self.next_sync().is_zero();
        if is_due {
            self.endpoints_changed = Instant::now();
        }
        is_due
    }
}

impl Search {
    fn update_proxies(
        &self,
        own: &Own,
        nodes: &BTreeMap<String, Node>,
        outcome: &mut Outcome,
    ) -> BTreeMap<String, Detour> {
        let mut detours = BTreeMap::new();
        for node in own.peers(nodes).filter(|node| own.relays(node)) {
            match self.proxies.relay(&node.name) {
                Ok(detour) => {
                    detours.insert(node.name.clone(), detour);
                }
                Err(error) => outcome.refusals.extend([Refusal {
                    what: format!("open a socket on 127.0.0.1 to relay to node {}: {error}", node.name),
                    remedy: "",
                }]),
            }
        }
        self.proxies.drain_others(&mut detours, |node| self.prober.proven(node));
        detours
    }
}

fn apply(control: &mut Control, index: u32, changes: &[Change], outcome: &mut Outcome) -> Result<(), NetlinkError> {
    let refused = control.change(index, changes)?;
    outcome.changes += changes.len().saturating_sub(refused.len());
    outcome.refusals.extend(refused.into_iter().map(|refusal| Refusal {
        what: format!("{}: {}", refusal.step, std::io::Error::from_raw_os_error(refusal.errno)),
        remedy: if refusal.errno == libc::EADDRINUSE {
            "move the program or VPN that uses 51820/udp to another port (`ss -ulpn` and `wg show` list them)"
        } else {
            ""
        },
    }));
    Ok(())
}
