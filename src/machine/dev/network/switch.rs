//! The network namespace with the bridge, and the links of the nodes.

use std::fs::File;
use std::net::Ipv4Addr;
use std::os::fd::{AsRawFd, RawFd};

use coracle_network::netlink::message::Batch;
use coracle_network::netlink::route::{Mac, SCOPE_UNIVERSE, Veth};
use coracle_network::netlink::{NetlinkError, Socket};
use coracle_network::sysctl;
use ipnet::{IpNet, Ipv4Net};
use nix::sched::{CloneFlags, setns, unshare};

use super::{MTU, OWN_NAMESPACE, addresses, link, route_socket};
use crate::DevError;
use crate::error::Step;

const BRIDGE: &str = "bridge";
const NODE_LINK: &str = "eth0";

/// The namespace ends, and takes all its links along, when this is dropped.
pub(crate) struct Switch {
    namespace: File,
    pub subnet: Ipv4Net,
}

impl Switch {
    pub fn create(subnet: Ipv4Net) -> Result<Switch, DevError> {
        let host = File::open(OWN_NAMESPACE).step("open the host's network namespace")?;
        unshare(CloneFlags::CLONE_NEWNET).step("create a network namespace (a container must be privileged)")?;
        let namespace = File::open(OWN_NAMESPACE);
        return_to(&host);
        let switch = Switch { namespace: namespace.step("open the cluster's network namespace")?, subnet };
        switch.inside(|| switch.create_bridge())??;
        Ok(switch)
    }

    /// Runs `work` on this thread in the switch's namespace. A socket stays in the namespace in which it was created.
    pub fn inside<T>(&self, work: impl FnOnce() -> T) -> Result<T, DevError> {
        let before = File::open(OWN_NAMESPACE).step("open the current network namespace")?;
        setns(&self.namespace, CloneFlags::CLONE_NEWNET).step("enter the cluster's network namespace")?;
        let result = work();
        return_to(&before);
        Ok(result)
    }

    pub(super) fn descriptor(&self) -> RawFd {
        self.namespace.as_raw_fd()
    }

    /// Connects the calling thread's namespace, which is a node's.
    pub fn plug_in(&self, host: u8) -> Result<(), DevError> {
        let mut node = route_socket()?;
        let mut switch = self.inside(route_socket)??;
        let port_name = port(host);
        let address = addresses::host(self.subnet, host);
        let mut batch = Batch::new();
        batch.add_veth(&Veth {
            name: NODE_LINK,
            alias: "",
            // A node keeps its hardware address, so that its neighbours reach it at once after a restart.
            mac: mac(0, address),
            peer_name: &port_name,
            peer_mac: mac(1, address),
            peer_netns: self.descriptor(),
            mtu: MTU,
        });
        node.apply(&mut batch)?;
        let port = link(&mut switch, &port_name)?.index;
        let mut batch = Batch::new();
        batch.set_up(port, &[], false);
        batch.set_master(port, link(&mut switch, BRIDGE)?.index);
        switch.apply(&mut batch)?;
        configure(
            &mut node,
            NODE_LINK,
            addresses::on_link(address, self.subnet),
            Some(addresses::gateway(self.subnet)),
        )?;
        // Reading a link makes the kernel process its new carrier, which it may otherwise postpone for a second.
        link(&mut switch, &port_name)?;
        link(&mut switch, BRIDGE)?;
        Ok(())
    }

    /// Gives a node's link its carrier, or takes it away.
    pub fn set_connected(&self, host: u8, is_connected: bool) -> Result<(), DevError> {
        let mut socket = self.inside(route_socket)??;
        let Some(port) = socket.link(&port(host))? else { return Ok(()) };
        let mut batch = Batch::new();
        if is_connected {
            batch.set_up(port.index, &[], false);
        } else {
            batch.set_down(port.index);
        }
        Ok(socket.apply(&mut batch)?)
    }

    /// Deletes a node's link, which would otherwise last until the kernel has finished with the node's namespace.
    pub fn unplug(&self, host: u8) -> Result<(), DevError> {
        let mut batch = Batch::new();
        batch.delete_link(&port(host));
        Ok(self.inside(route_socket)??.apply(&mut batch)?)
    }

    fn create_bridge(&self) -> Result<(), DevError> {
        // Without an uplink, forwarding makes the switch refuse packets at once instead of dropping them.
        sysctl::write("net/ipv4/ip_forward", "1").step("turn on forwarding in the cluster")?;
        // The setting exists only with the module br_netfilter.
        let _ = sysctl::write("net/bridge/bridge-nf-call-iptables", "0");
        let mut socket = route_socket()?;
        let mut batch = Batch::new();
        batch.add_link_of_kind(BRIDGE, "bridge");
        socket.apply(&mut batch)?;
        let gateway = addresses::gateway(self.subnet);
        let mut batch = Batch::new();
        // A bridge without an address of its own changes it whenever a port leaves.
        batch.set_mac(link(&mut socket, BRIDGE)?.index, mac(0, gateway));
        socket.apply(&mut batch)?;
        Ok(configure(&mut socket, BRIDGE, addresses::on_link(gateway, self.subnet), None)?)
    }
}

/// Brings a link and the loopback link of one of the cluster's namespaces up.
pub(super) fn configure(
    socket: &mut Socket,
    name: &str,
    address: IpNet,
    gateway: Option<Ipv4Addr>,
) -> Result<(), NetlinkError> {
    let index = link(socket, name)?.index;
    let mut batch = Batch::new();
    batch.set_up(link(socket, "lo")?.index, &[], true);
    batch.add_address(index, address, SCOPE_UNIVERSE);
    batch.set_up(index, &[], false);
    if let Some(gateway) = gateway {
        batch.add_plain_route(index, Ipv4Net::default().into(), Some(gateway.into()));
    }
    socket.apply(&mut batch)
}

/// A locally administered address for one end of the link with this IP address.
pub(super) fn mac(end: u8, address: Ipv4Addr) -> Mac {
    let [a, b, c, d] = address.octets();
    [0x02, end, a, b, c, d]
}

fn port(host: u8) -> String {
    format!("port{host}")
}

/// A thread that stayed in the wrong namespace would apply the host's changes to the cluster, or the reverse.
fn return_to(namespace: &File) {
    if let Err(error) = setns(namespace, CloneFlags::CLONE_NEWNET) {
        eprintln!("coracle: failed to leave the cluster's network namespace: {error}");
        std::process::exit(1);
    }
}
