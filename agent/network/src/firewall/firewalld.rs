//! firewalld with its nftables backend. Newer versions own their table, so the links of pods are put into the zone `trusted` through
//! `firewall-cmd`, in the runtime configuration only. Its iptables backend is a host's iptables like any other.
//!
//! The table decides whether the program runs: it must be in this network namespace, and lack one of our bindings.

use std::collections::BTreeSet;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use coracle_common::overlay::OverlayBackend;

use crate::ipam::write_by_rename;
use crate::netlink::route::octets;
use crate::netlink::{NetlinkError, Socket};
use crate::{NetworkConfig, NetworkError, names};

pub const TABLE: &str = "firewalld";
/// Below `DATA/agent`: the bindings that we added. Those of the administrator are never removed.
const FILE: &str = "firewalld.json";
const COMMAND_TIMEOUT: Duration = Duration::from_secs(20);
const COMMAND_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Bytes of the program's error output that are reported.
const OUTPUT_MAX: u64 = 400;

/// An interface or source of a zone.
struct Binding {
    /// What follows `--add-` and `--remove-`.
    option: String,
    /// A rule compares with one of these values once the binding exists, in whichever zone.
    values: Vec<Vec<u8>>,
}

impl Binding {
    fn of_link(name: &str) -> Self {
        let padded = |length| name.bytes().chain(std::iter::repeat(0)).take(length).collect();
        let values = vec![padded(name.len() + 1), padded(libc::IFNAMSIZ)];
        Binding { option: format!("interface={name}"), values }
    }
}

/// The bindings of an instance.
pub struct Bindings {
    all: Vec<Binding>,
    file: PathBuf,
}

impl Bindings {
    pub fn of(config: &NetworkConfig) -> Self {
        let prefix = names::LINK_PREFIX;
        let mut all = vec![Binding { option: format!("interface={prefix}+"), values: vec![prefix.into()] }];
        let links = match config.backend {
            OverlayBackend::Vxlan => {
                let [four, six] = [false, true].map(|ipv6| names::overlay_link(&config.instance_id, ipv6));
                let [relay, _] = names::relay_links(&config.instance_id);
                vec![four, six, relay, names::wireguard_link(&config.instance_id)]
            }
            OverlayBackend::WireguardNative => vec![names::wireguard_link(&config.instance_id)],
            OverlayBackend::HostGw | OverlayBackend::None => Vec::new(),
        };
        if !links.is_empty() {
            // By link: a neighbour can forge a source address.
            all.extend(links.iter().map(|name| Binding::of_link(name)));
        } else {
            all.extend(config.cluster_cidrs.iter().map(|range| {
                let whole = octets(range.network());
                // nft compares only the leading bytes of a prefix that ends on a byte.
                let leading = whole[..usize::from(range.prefix_len() / 8)].to_vec();
                Binding { option: format!("source={range}"), values: vec![whole, leading] }
            }));
        }
        Self { all, file: config.agent_dir.join(FILE) }
    }

    pub fn of_link(name: &str, folder: &Path) -> Self {
        Self { all: vec![Binding::of_link(name)], file: folder.join(FILE) }
    }

    /// Adds those that are missing, if firewalld filters in the namespace of the calling thread.
    pub fn apply(&self) -> Result<(), NetworkError> {
        let missing = self.missing()?;
        if missing.is_empty() {
            return Ok(());
        }
        let mut added = read(&self.file);
        added.extend(missing.iter().cloned());
        let unwritten = |source| NetworkError::Storage { step: "write", path: self.file.clone(), source };
        write_by_rename(&self.file, &added).map_err(unwritten)?;
        tracing::info!(?missing, "adding the links of pods to firewalld's zone trusted");
        firewall_cmd("add", &missing)
    }

    /// Drops the record if a reboot or a reload has removed all bindings, because `firewall-cmd` may refuse to remove them again.
    pub fn forget_if_lost(&self) -> Result<(), NetworkError> {
        if !self.file.exists() || self.missing()?.len() < self.all.len() {
            return Ok(());
        }
        let unremoved = |source| NetworkError::Storage { step: "remove", path: self.file.clone(), source };
        std::fs::remove_file(&self.file).map_err(unremoved)
    }

    fn missing(&self) -> Result<BTreeSet<String>, NetlinkError> {
        let mut socket = Socket::netfilter()?;
        let mut missing: Vec<&Binding> = self.all.iter().collect();
        let mut has_rules = false;
        socket.any_rule(libc::NFPROTO_INET as u8, TABLE, None, |rule| {
            has_rules = true;
            missing.retain(|binding| !binding.values.iter().any(|value| compares_with(rule, value)));
            false
        })?;
        Ok(missing.into_iter().filter(|_| has_rules).map(|binding| binding.option.clone()).collect())
    }
}

/// Whether an encoded rule has an attribute `NFTA_DATA_VALUE` with this value.
fn compares_with(rule: &[u8], value: &[u8]) -> bool {
    let attribute = [&(value.len() as u16 + 4).to_ne_bytes()[..], &1_u16.to_ne_bytes(), value].concat();
    rule.windows(attribute.len()).any(|window| window == attribute)
}

/// Removes the bindings that the instance of this folder has added.
pub fn remove(agent_dir: &Path) -> Result<(), NetworkError> {
    let path = agent_dir.join(FILE);
    let added = read(&path);
    if added.is_empty() {
        return Ok(());
    }
    if Socket::netfilter().map_err(NetlinkError::from)?.inet_table(TABLE)?.is_some() {
        firewall_cmd("remove", &added)?;
    }
    std::fs::remove_file(&path).map_err(|source| NetworkError::Storage { step: "remove", path, source })
}

fn read(file: &Path) -> BTreeSet<String> {
    std::fs::read(file).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok()).unwrap_or_default()
}

fn firewall_cmd(verb: &str, options: &BTreeSet<String>) -> Result<(), NetworkError> {
    let options = options.iter().map(|option| format!("--{verb}-{option}"));
    let arguments: Vec<String> = std::iter::once("--zone=trusted".to_owned()).chain(options).collect();
    // The program takes interfaces or sources in one call, not both.
    let (sources, interfaces): (Vec<_>, Vec<_>) = arguments[1..].iter().partition(|one| one.contains("-source="));
    let outcome = [interfaces, sources]
        .into_iter()
        .filter(|some| !some.is_empty())
        .try_for_each(|some| run(coracle_common::child::command("firewall-cmd").arg(&arguments[0]).args(some)));
    outcome
        .map_err(|source| NetworkError::Kernel { step: format!("run `firewall-cmd {}`", arguments.join(" ")), source })
}

fn run(command: &mut Command) -> io::Result<()> {
    let mut child = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?;
    let deadline = Instant::now() + COMMAND_TIMEOUT;
    let status = loop {
        if let Some(status) = child.try_wait()? {
            break status;
        }
        if Instant::now() >= deadline {
            child.kill()?;
            child.wait()?;
            return Err(io::ErrorKind::TimedOut.into());
        }
        std::thread::sleep(COMMAND_POLL_INTERVAL);
    };
    if status.success() {
        return Ok(());
    }
    let mut output = Vec::new();
    if let Some(stderr) = child.stderr.take() {
        stderr.take(OUTPUT_MAX).read_to_end(&mut output)?;
    }
    Err(io::Error::other(format!("{status}: {}", String::from_utf8_lossy(&output).trim())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rules_of_firewalld_show_which_bindings_are_missing() {
        if !crate::tests::is_root() {
            return;
        }
        let space = crate::tests::Space::new();
        let missing = |backend| {
            let config = NetworkConfig { backend, ..crate::tests::config("0000f003", "me", Path::new("")) };
            Vec::from_iter(space.run(move || Bindings::of(&config).missing().unwrap())).join(" ")
        };
        assert_eq!(missing(OverlayBackend::Vxlan), "", "firewalld does not run");
        space.command(
            "nft add table inet firewalld; add chain inet firewalld zones; add rule inet firewalld zones reject",
        );
        assert_eq!(
            missing(OverlayBackend::Vxlan),
            "interface=co4-0000f003 interface=co6-0000f003 interface=cor-0000f003 interface=cow-0000f003 interface=cv+"
        );
        assert_eq!(missing(OverlayBackend::WireguardNative), "interface=cow-0000f003 interface=cv+");
        assert_eq!(missing(OverlayBackend::HostGw), "interface=cv+ source=10.42.0.0/16");
        for test in ["iifname \"cv*\"", "iifname \"co4-0000f003\"", "ip saddr 10.42.0.0/16"] {
            space.command(&format!("nft add rule inet firewalld zones {test} accept"));
        }
        assert_eq!(
            missing(OverlayBackend::Vxlan),
            "interface=co6-0000f003 interface=cor-0000f003 interface=cow-0000f003"
        );
        assert_eq!(missing(OverlayBackend::HostGw), "");
    }
}
