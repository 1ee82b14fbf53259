//! The link between a cluster and the host, and its upkeep.

use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use coracle_apimachinery::error_chain::explain;
use coracle_network::netlink::message::Batch;
use coracle_network::netlink::route::{SCOPE_UNIVERSE, Veth};
use coracle_network::{guest, sysctl};
use ipnet::Ipv4Net;

use super::forwarding::Forwarding;
use super::switch::{Switch, configure, mac};
use super::tables::{self, Restricted};
use super::{MTU, UPLINK_PREFIX, addresses, link, route_socket};
use crate::DevError;
use crate::folder::Cluster;

/// The switch's end of the link.
const SWITCH_END: &str = "uplink";
/// How often the host's own firewall is checked, which may run `firewall-cmd`.
const FIREWALL_INTERVAL: Duration = Duration::from_secs(5);

/// The names of what a cluster has on the host.
struct Names {
    link: String,
    table: String,
    /// Marks the rules in the host's iptables.
    owner: String,
}

/// The uplink of a running cluster.
pub(crate) struct Uplink {
    cluster: Cluster,
    names: Names,
    /// The address of the switch.
    guest: Ipv4Addr,
    /// What the table was last written with.
    restricted: Option<Vec<Restricted>>,
    firewall_checked: Option<Instant>,
    /// Why the host's firewall may drop the cluster's packets.
    pub warnings: Vec<String>,
}

impl Names {
    fn of(cluster: &Cluster) -> Names {
        let id = cluster.id();
        Names { link: format!("{UPLINK_PREFIX}{id}"), table: format!("coracle-dev-{id}"), owner: format!("dev-{id}") }
    }
}

impl Uplink {
    /// After an error, the caller must [`disconnect`].
    pub fn connect(cluster: &Cluster, switch: &Switch) -> Result<Uplink, DevError> {
        // The lock also keeps two clusters from choosing one range.
        let mut forwarding = Forwarding::lock()?;
        let range = addresses::uplink(&addresses::routes()?, switch.subnet)?;
        let mut uplink = Uplink {
            cluster: cluster.clone(),
            names: Names::of(cluster),
            guest: addresses::host(range, 2),
            restricted: None,
            firewall_checked: None,
            warnings: Vec::new(),
        };
        // The link is unguarded for a moment, but nothing is behind it yet.
        uplink.create_link(switch, range)?;
        uplink.forward(&mut forwarding)?;
        uplink.check_firewall();
        Ok(uplink)
    }

    /// Follows the host: new links, a reloaded firewall, or another program that has turned forwarding on.
    pub fn repair(&mut self) -> Result<(), DevError> {
        let mut forwarding = Forwarding::lock()?;
        self.forward(&mut forwarding)?;
        if self.firewall_checked.is_none_or(|checked| checked.elapsed() >= FIREWALL_INTERVAL) {
            self.check_firewall();
        }
        Ok(())
    }

    fn create_link(&self, switch: &Switch, range: Ipv4Net) -> Result<(), DevError> {
        let host = addresses::host(range, 1);
        let mut socket = route_socket()?;
        let mut batch = Batch::new();
        batch.add_veth(&Veth {
            name: &self.names.link,
            alias: "",
            mac: mac(0, host),
            peer_name: SWITCH_END,
            peer_mac: mac(0, self.guest),
            peer_netns: switch.descriptor(),
            mtu: MTU,
        });
        socket.apply(&mut batch)?;
        let index = link(&mut socket, &self.names.link)?.index;
        let mut batch = Batch::new();
        batch.set_alias(index, &format!("throw-away cluster {}", self.cluster.name()));
        batch.add_address(index, addresses::on_link(host, range), SCOPE_UNIVERSE);
        batch.set_up(index, &[], false);
        socket.apply(&mut batch)?;
        switch.inside(|| {
            configure(&mut route_socket()?, SWITCH_END, addresses::on_link(self.guest, range), Some(host))?;
            tables::write_for_switch(&self.names.table, SWITCH_END)
        })??;
        // As for the ports of the bridge, this makes the kernel process the new carrier now.
        link(&mut socket, &self.names.link)?;
        Ok(())
    }

    fn forward(&mut self, forwarding: &mut Forwarding) -> Result<(), DevError> {
        forwarding.plan()?;
        let filters_bridges = !forwarding.opened.is_empty() && sysctl::has("net/bridge/bridge-nf-call-iptables", "1");
        let bridges = if filters_bridges { route_socket()?.bridges()? } else { Vec::new() };
        let restrict = |link: &String| Restricted { link: link.clone(), is_filtered_bridge: bridges.contains(link) };
        let restricted: Vec<Restricted> = forwarding.opened.iter().map(restrict).collect();
        if self.restricted.as_ref() != Some(&restricted) || !tables::is_intact(&self.names.table)? {
            tables::write_for_host(&self.names.table, &self.names.link, self.guest, &restricted)?;
            self.restricted = Some(restricted);
        }
        forwarding.turn_on(&self.names.link)
    }

    fn check_firewall(&mut self) {
        let Names { link, owner, .. } = &self.names;
        let advice = |chain: String| {
            format!(
                "the nftables chain `{chain}` drops forwarded packets by default, which may keep the cluster from other machines; \
                 add the rules `iifname \"{UPLINK_PREFIX}*\" accept` and `oifname \"{UPLINK_PREFIX}*\" accept` to it"
            )
        };
        self.warnings = tables::foreign_drops().unwrap_or_default().into_iter().map(advice).collect();
        if let Err(error) = guest::admit(owner, link, Ipv4Net::from(self.guest).into(), &self.cluster.dir) {
            self.warnings
                .push(format!("the host's firewall may drop the packets of the link {link}: {}", explain(&error)));
        }
        self.firewall_checked = Some(Instant::now());
    }
}

/// Removes whatever the cluster has in the host's network. The table stays until the links that it restricts are restored.
pub(crate) fn disconnect(cluster: &Cluster) -> Result<(), DevError> {
    let names = Names::of(cluster);
    let forwarding = Forwarding::lock()?;
    let mut batch = Batch::new();
    batch.delete_link(&names.link);
    route_socket()?.apply(&mut batch)?;
    forwarding.restore_if_unused()?;
    tables::delete(&names.table)?;
    Ok(guest::withdraw(&names.owner, &names.link, &cluster.dir)?)
}
