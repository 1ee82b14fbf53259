//! Networks behind routers, usually private ones with NAT, around the switch of [`Cluster::internet`].
//!
//! A router is a host with the role [`Role::Client`]. Its `eth0` leads outside, and its machines are on the bridge `lan`.
//! Every site on the switch uses 192.168.1.0/24 and numbers its machines from 10, so that sites have equal addresses.

use std::net::Ipv4Addr;

use super::hosts::{Cluster, Host, Role};
use crate::harness::{ip, run};

const FIRST_MACHINE: usize = 10;

/// How a router treats outgoing connections. It drops incoming ones, unless their port is forwarded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Nat {
    /// The source port stays the same if it is free.
    PortPreserving,
    /// Each connection gets a random source port.
    Random,
    /// Only TCP passes.
    TcpOnly,
}

/// A private network.
#[derive(Clone, Copy, Debug)]
pub struct Site {
    /// The index of its router among the hosts. The switch cuts or delays a whole site by its outermost router.
    pub router: usize,
    /// How many routers lie between its machines and the switch.
    depth: u8,
    /// It has the addresses 203.0.113.0/24, and no NAT.
    is_public: bool,
}

impl Site {
    fn address(self, number: u8) -> Ipv4Addr {
        if self.is_public { Ipv4Addr::new(203, 0, 113, number) } else { Ipv4Addr::new(192, 168, self.depth, number) }
    }
}

impl Cluster {
    /// A site whose router is on the switch.
    pub fn site(&mut self, nat: Nat) -> Site {
        let site = Site { router: self.add(Role::Client, &[]), depth: 1, is_public: false };
        set_up_router(&self.hosts[site.router], site, nat);
        site
    }

    /// A site with public addresses, whose router becomes the default gateway of a host on the switch.
    pub fn routed_site(&mut self, neighbour: usize) -> Site {
        let site = Site { router: self.add(Role::Client, &[]), depth: 1, is_public: true };
        set_up_lan(&self.hosts[site.router], site);
        ip(&format!("-n {} route replace default via {}", self.hosts[neighbour].namespace, self.public_address(site)));
        site
    }

    /// A site whose router is a machine of another site, which makes a double NAT.
    pub fn site_behind(&mut self, outer: Site, nat: Nat) -> Site {
        let site = Site { router: self.add_at(outer, Role::Client, &[]), depth: outer.depth + 1, is_public: false };
        set_up_router(&self.hosts[site.router], site, nat);
        site
    }

    /// As [`Cluster::add`], in a site.
    pub fn add_at(&mut self, site: Site, role: Role, flags: &[&str]) -> usize {
        let links = run(self.hosts[site.router].command("ip").args(["-o", "link", "show", "master", "lan"]));
        let number = u8::try_from(FIRST_MACHINE + String::from_utf8_lossy(&links.stdout).lines().count()).unwrap();
        let index = self.add_unplugged(role, flags, site.address(number));
        let router = &self.hosts[site.router].namespace;
        let machine = &self.hosts[index].namespace;
        ip(&format!("-n {router} link add lan{number} type veth peer name eth0 netns {machine}"));
        ip(&format!("-n {router} link set lan{number} master lan up"));
        machine.bring_up(site.address(number));
        ip(&format!("-n {machine} route add default via {}", site.address(1)));
        index
    }

    /// The address that a site's machines have outside of it.
    pub fn public_address(&self, site: Site) -> Ipv4Addr {
        self.hosts[site.router].address
    }

    /// Forwards a `tcp` or `udp` port of the router to the same port of a host. As with many home routers, the forward
    /// does not work from inside the site.
    pub fn forward_port(&self, site: Site, protocol: &str, port: u16, host: usize) {
        let target = self.hosts[host].address;
        let rule = format!("add rule ip router prerouting iifname eth0 {protocol} dport {port} dnat to {target}");
        self.hosts[site.router].nft(&rule);
    }

    /// Gives a router on the switch another address, which ends all of its NAT mappings.
    pub fn change_public_address(&mut self, site: Site) -> Ipv4Addr {
        assert_eq!(site.depth, 1, "only the outermost router has a public address");
        let address = public(self.public_address(site).octets()[3] + 50);
        self.readdress(site.router, address);
        add_default_route(&self.hosts[site.router]);
        address
    }
}

/// An address of RFC 5737's TEST-NET-2, which is in no private range.
pub(super) fn public(number: u8) -> Ipv4Addr {
    Ipv4Addr::new(198, 51, 100, number)
}

/// No machine has the gateway's MAC address, so packets to private addresses vanish without an error, as on the Internet.
pub(super) fn add_default_route(host: &Host) {
    let gateway = public(254);
    ip(&format!("-n {} neigh replace {gateway} lladdr 02:00:00:00:00:fe dev eth0", host.namespace));
    ip(&format!("-n {} route replace default via {gateway}", host.namespace));
}

fn set_up_lan(router: &Host, site: Site) {
    let namespace = &router.namespace;
    // Without an address of its own, a bridge changes it when it gets a port.
    ip(&format!("-n {namespace} link add lan address 02:00:00:00:01:{:02x} type bridge", site.router));
    ip(&format!("-n {namespace} addr add {}/24 dev lan", site.address(1)));
    ip(&format!("-n {namespace} link set lan up"));
    run(router.command("sh").args(["-c", "echo 1 >/proc/sys/net/ipv4/ip_forward"]));
}

fn set_up_router(router: &Host, site: Site, nat: Nat) {
    set_up_lan(router, site);
    let ports = if nat == Nat::Random { "fully-random" } else { "" };
    let filter = if nat == Nat::TcpOnly { "oifname eth0 meta l4proto != tcp drop" } else { "" };
    // The input chain keeps an unsolicited packet from leaving a conntrack entry, which would occupy the port.
    router.nft(&format!(
        "table ip router {{
            chain prerouting {{ type nat hook prerouting priority -100; }}
            chain postrouting {{ type nat hook postrouting priority 100; oifname eth0 masquerade {ports}; }}
            chain input {{ type filter hook input priority 0; iifname eth0 ct state new,invalid drop; }}
            chain forward {{
                type filter hook forward priority 0;
                ct status dnat accept
                iifname eth0 ct state new,invalid drop
                {filter}
            }}
        }}"
    ));
}
