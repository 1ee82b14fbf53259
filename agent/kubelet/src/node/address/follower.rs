//! Reads the machine's addresses for each decision, and stores the result in `DATA/agent/address.json`.

use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Instant;

use coracle_common::files;
use coracle_host::addresses::{is_global, of_links, routed};
use coracle_network::netlink::Socket;
use coracle_network::netlink::route::LinkAddress;
use ipnet::IpNet;

use super::choice::{Candidate, Choice, Evidence, Lifetime, Observed};

const FILE: &str = "address.json";

/// The two ends of an authenticated connection with a member of the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Contact {
    pub local: IpAddr,
    pub remote: IpAddr,
}

#[derive(Debug)]
pub(super) struct Follower {
    given: Vec<IpAddr>,
    /// The given addresses whose loss has been logged.
    missing: Vec<IpAddr>,
    /// The ranges of pods and Services.
    ranges: Vec<IpNet>,
    families: Vec<bool>,
    agent_dir: PathBuf,
    /// The content of the file.
    saved: Vec<u8>,
    machine: Vec<Candidate>,
    choice: Choice,
}

impl Follower {
    /// `known` stands in for a missing or damaged file.
    pub fn open(
        given: &[IpAddr],
        pods: &[IpNet],
        services: &[IpNet],
        data_dir: &Path,
        known: impl FnOnce() -> Option<IpAddr>,
    ) -> Follower {
        let agent_dir = data_dir.join("agent");
        let saved = if given.is_empty() { std::fs::read(agent_dir.join(FILE)).unwrap_or_default() } else { Vec::new() };
        let first = || {
            if given.is_empty() { Choice::expecting(known().filter(|ip| is_global(*ip))) } else { Choice::default() }
        };
        Follower {
            given: given.to_vec(),
            missing: Vec::new(),
            ranges: [pods, services].concat(),
            families: pods.iter().map(|range| range.addr().is_ipv6()).collect(),
            agent_dir,
            choice: serde_json::from_slice(&saved).unwrap_or_else(|_| first()),
            saved,
            machine: Vec::new(),
        }
    }

    /// The addresses of the node, given the connections that were established since the last call.
    pub fn poll(&mut self, contacts: &[Contact], is_only_server: bool) -> Vec<IpAddr> {
        if !self.given.is_empty() {
            self.log_missing();
            return self.given.clone();
        }
        let now = Instant::now();
        match self.read_machine(contacts, now) {
            Ok(machine) => {
                let observed = Observed { machine: &machine, families: &self.families, is_only_server, now };
                self.choice = self.choice.next(&observed);
                self.machine = machine;
            }
            Err(error) => tracing::warn!(%error, "failed to read the addresses of this machine"),
        }
        self.choice.published()
    }

    /// Whether this machine was the only server at the last decision.
    pub fn is_only_server(&self) -> bool {
        self.choice.is_only_server
    }

    /// Whether other machines know the node, and it has no address for them yet.
    pub fn is_pending(&self) -> bool {
        self.choice.is_pending()
    }

    /// The addresses that have evidence.
    pub fn reached(&self) -> Vec<IpAddr> {
        self.machine.iter().filter(|own| own.evidence.is_some()).map(|own| own.ip).collect()
    }

    /// The primary address and its link, if other machines expect the node there in vain.
    pub fn awaited(&self) -> Option<(IpAddr, String)> {
        self.choice.awaited()
    }

    /// Writes the choice if it differs from the file. It does not create a data directory.
    pub fn save(&mut self) -> io::Result<()> {
        let bytes = serde_json::to_vec(&self.choice)?;
        if self.choice.addresses.is_empty() || bytes == self.saved || !self.agent_dir.parent().is_some_and(Path::exists)
        {
            return Ok(());
        }
        files::private_folder(&self.agent_dir)?;
        files::write_durably(&self.agent_dir.join(FILE), &bytes, 0o600)?;
        self.saved = bytes;
        Ok(())
    }

    fn read_machine(&self, contacts: &[Contact], now: Instant) -> io::Result<Vec<Candidate>> {
        let mut socket = Socket::route()?;
        let addresses = socket.link_addresses().map_err(io::Error::other)?;
        let links = socket.links().map_err(io::Error::other)?;
        let defaults: Vec<IpAddr> = self.families.iter().copied().filter_map(routed).collect();
        let is_internal = |ip: IpAddr| self.ranges.iter().any(|range| range.contains(&ip));
        let is_other_machine = |ip: IpAddr| !is_internal(ip) && addresses.iter().all(|own| own.ip != ip);
        let candidate = |address: &LinkAddress| {
            let ip = address.ip;
            let link = links.iter().find(|link| link.index == address.device)?;
            let mut evidence = self.machine.iter().find(|own| own.ip == ip).and_then(|own| own.evidence);
            if !link.has_carrier {
                evidence = None;
            } else if contacts.iter().any(|contact| contact.local == ip && is_other_machine(contact.remote)) {
                evidence = Some(Evidence { first: evidence.map_or(now, |earlier| earlier.first), last: now });
            }
            Some(Candidate {
                ip,
                network: address.network,
                link: link.name.clone(),
                lifetime: lifetime(address),
                has_carrier: link.has_carrier,
                is_tunnel: link.mac.is_none(),
                is_default: defaults.contains(&ip),
                evidence,
            })
        };
        let usable = addresses.iter().filter(|own| is_global(own.ip) && !is_internal(own.ip) && !own.is_tentative);
        Ok(usable.filter_map(candidate).collect())
    }

    /// Logs once that the machine has lost or regained an address that was given.
    fn log_missing(&mut self) {
        let machine = of_links();
        let missing: Vec<IpAddr> =
            self.given.iter().copied().filter(|ip| machine.iter().all(|(_, own)| own != ip)).collect();
        for ip in &self.given {
            match (self.missing.contains(ip), missing.contains(ip)) {
                (true, false) => tracing::info!(%ip, "the address set by --node-ip is available again"),
                (false, true) => tracing::error!(
                    %ip,
                    "this machine does not have the address set by --node-ip: pods and other machines cannot \
                     reach it there; restore that address, or restart with a different --node-ip or without it"
                ),
                _ => {}
            }
        }
        self.missing = missing;
    }
}

fn lifetime(address: &LinkAddress) -> Lifetime {
    match (address.is_temporary, address.is_deprecated) {
        (true, _) => Lifetime::Temporary,
        (false, true) => Lifetime::Deprecated,
        (false, false) => Lifetime::Stable,
    }
}
