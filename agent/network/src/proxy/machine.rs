//! The addresses and ports that belong to the machines and the cluster, and that no Service or pod may take.
//!
//! This is decided on the node and not when an object is written: it covers objects that are already stored and addresses in a status,
//! and only the node knows what listens on it.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader};
use std::net::IpAddr;

use coracle_apimachinery::address::not_endpoint;
use coracle_apimachinery::ingress_ports::PortHolders;
use coracle_apimachinery::load_balancer::MACHINE_TCP_PORTS;
use coracle_apimachinery::metrics::DNS_METRICS_PORT;
use ipnet::IpNet;

use super::desired::Endpoints;
use super::model::{Key, Service};
use crate::Protocol;
use crate::netlink::Socket;
use crate::nodes::Addresses;

/// Protocol and number.
pub type Port = (Protocol, u16);

/// What the kernel reports.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Sockets {
    /// All addresses of this machine.
    pub addresses: BTreeSet<IpAddr>,
    /// The addresses that processes of the host listen on, by port.
    pub listeners: BTreeMap<Port, BTreeSet<IpAddr>>,
}

/// What is taken, as far as external addresses and host ports can collide with it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Machine {
    /// The ranges of pods and Services.
    pub ranges: Vec<IpNet>,
    /// Of all nodes and servers.
    pub nodes: Addresses,
    /// The addresses of nodes with detours that lie in a subnet of this machine, where other devices may have them.
    pub shadowed: BTreeSet<IpAddr>,
    /// The ports of the API on the servers.
    pub api_ports: BTreeSet<u16>,
    /// Of this machine.
    pub sockets: Sockets,
    /// Node ports with their Services.
    pub node_ports: BTreeMap<Port, Key>,
    /// Host ports of this node's pods, each with its `hostIP` and an address of the pod.
    pub host_ports: BTreeMap<Port, Vec<(Option<IpAddr>, IpAddr)>>,
    /// The ports of the ingress proxy, with the Services that precede it.
    pub ingress_ports: PortHolders,
    /// This node runs no ingress proxy, whatever routes there are.
    pub is_ingress_disabled: bool,
}

/// What a node does with an external address and port of a Service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// It leads to the Service.
    Serve,
    /// The node that has the address decides.
    Forward,
    /// It stays with its owner, for this reason.
    Refuse(&'static str),
}

pub(super) const HOST_PORT: Verdict = Verdict::Refuse("it is the host port of a pod");

impl Machine {
    /// Whether an address is that of a node.
    pub fn is_node(&self, ip: IpAddr) -> bool {
        self.nodes.all.contains(&ip)
    }

    /// `is_on_hosts`: all endpoints are nodes, so the listener of the host is the Service's own.
    pub fn judge(&self, key: &Key, service: &Service, ip: IpAddr, port: Port, is_on_hosts: bool) -> Verdict {
        let (is_node, is_own) = (self.is_node(ip), self.sockets.addresses.contains(&ip));
        let is_balancer = service.is_load_balancer_ip(ip);
        if !is_node && (self.ranges.iter().any(|range| range.contains(&ip)) || service.cluster_ips.contains(&ip)) {
            return Verdict::Refuse("it is an address of pods or Services");
        }
        if !is_node && !not_endpoint(ip).is_empty() {
            return Verdict::Refuse("it is a loopback, link-local or unspecified address");
        }
        // Other load balancers put their addresses on a link of the node, and own all ports of them.
        if !is_node && (is_balancer || !is_own) {
            return Verdict::Serve;
        }
        // Prometheus sends its token there, also while the agent restarts.
        let is_scraped = self.nodes.has_dns_metrics && port.1 == DNS_METRICS_PORT;
        let is_reserved = is_scraped || MACHINE_TCP_PORTS.contains(&port.1) || self.api_ports.contains(&port.1);
        if is_node && port.0 == Protocol::Tcp && is_reserved {
            return Verdict::Refuse("that port is reserved for the machine itself");
        }
        if self.node_ports.get(&port).is_some_and(|owner| owner != key) {
            return Verdict::Refuse("it is the node port of another Service");
        }
        if !is_own && self.shadowed.contains(&ip) {
            return Verdict::Forward;
        }
        let is_peer = !is_own && self.nodes.internal.contains(&ip);
        // This does not depend on a listener, so it also holds while the proxy starts.
        if port.0 == Protocol::Tcp && !self.ingress_ports.admits(port.1, &key.namespace, &service.uid, Some(ip)) {
            if !is_own {
                return Verdict::Forward;
            }
            if !self.is_ingress_disabled {
                return Verdict::Refuse("the ingress proxy had that port first");
            }
        }
        let is_listened = !is_on_hosts && self.is_listened(port, is_own.then_some(ip));
        if is_peer && (is_listened || !is_balancer && !service.external_local) {
            Verdict::Forward
        } else if is_listened {
            Verdict::Refuse("a host process is listening on it")
        } else if !is_balancer && self.host_ports.contains_key(&port) {
            HOST_PORT
        } else {
            Verdict::Serve
        }
    }

    /// Whether a pod that is none of `endpoints` has a host port on this address of the node.
    pub fn is_of_another_pod(&self, ip: IpAddr, port: Port, endpoints: &Endpoints<'_>) -> bool {
        let pods = || self.host_ports.get(&port).into_iter().flatten().filter(|(at, _)| at.is_none_or(|at| at == ip));
        self.is_node(ip)
            && self.sockets.addresses.contains(&ip)
            && pods().next().is_some()
            && !pods().any(|(_, pod)| endpoints.all().any(|endpoint| endpoint.ip == *pod))
    }

    /// Whether a process of the host receives a port on this address, or (`None`) on the node's addresses.
    pub fn is_listened(&self, port: Port, at: Option<IpAddr>) -> bool {
        let mut bound = self.sockets.listeners.get(&port).into_iter().flatten();
        bound.any(|ip| ip.is_unspecified() || at.map_or_else(|| self.is_node(*ip), |at| at == *ip))
    }
}

impl Sockets {
    /// Reads the namespace of the calling thread; of listeners only those on `ports`.
    pub fn read(ports: &BTreeSet<Port>) -> Self {
        let mut sockets = Self::default();
        if ports.is_empty() {
            return sockets;
        }
        let addresses = Socket::route().ok().and_then(|mut socket| socket.addresses().ok());
        sockets.addresses.extend(addresses.into_iter().flatten().map(|(_, ip)| ip));
        for (protocol, name) in [(Protocol::Tcp, "tcp"), (Protocol::Udp, "udp")] {
            let files = ["", "6"].into_iter().filter(|_| ports.iter().any(|port| port.0 == protocol));
            for file in files.filter_map(|six| std::fs::File::open(format!("/proc/thread-self/net/{name}{six}")).ok()) {
                let rows = BufReader::new(file).lines().skip(1).map_while(Result::ok).map(|line| listener(&line));
                // The listeners of TCP come before its connections, which can be many.
                let rows = rows.take_while(|row| row.is_some() || protocol == Protocol::Udp).flatten();
                for (ip, port) in rows.filter(|(_, port)| ports.contains(&(protocol, *port))) {
                    sockets.listeners.entry((protocol, port)).or_default().insert(ip);
                }
            }
        }
        sockets
    }
}

/// Address and port in a line of `/proc/net/tcp` or `udp`, if the socket has no peer. Addresses are words in host order (proc_net(5)).
fn listener(line: &str) -> Option<(IpAddr, u16)> {
    let mut fields = line.split_whitespace().skip(1);
    let (address, port) = fields.next()?.split_once(':')?;
    fields.next().filter(|peer| peer.ends_with(":0000"))?;
    let word = |at: usize| u32::from_str_radix(address.get(at..at + 8)?, 16).ok().map(u32::to_ne_bytes);
    let ip = match address.len() {
        8 => IpAddr::from(word(0)?),
        _ => IpAddr::from(<[u8; 16]>::try_from([word(0)?, word(8)?, word(16)?, word(24)?].concat()).ok()?),
    };
    Some((ip.to_canonical(), u16::from_str_radix(port, 16).ok()?))
}
