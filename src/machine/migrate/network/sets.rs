//! The ipsets of kube-router and of kube-proxy's mode `ipvs` (`linux/netfilter/ipset/ip_set.h`).

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use coracle_network::netlink::message::{ACK, Batch, DUMP, Writer, attribute, attributes, text};
use coracle_network::netlink::route;
use coracle_network::netlink::{NetlinkError, Socket};

use super::{K3sNetwork, is_one_of};

const KUBE_ROUTER: [&str; 3] = ["KUBE-SRC-", "KUBE-DST-", "kube-router-local-pods"];
const KUBE_PROXY: [&str; 10] = [
    "KUBE-6-",
    "KUBE-CLUSTER-IP",
    "KUBE-EXTERNAL-IP",
    "KUBE-EXTERNAL-IP-LOCAL",
    "KUBE-HEALTH-CHECK-NODE-PORT",
    "KUBE-IPVS-IPS",
    "KUBE-LOAD-BALANCER",
    "KUBE-LOAD-BALANCER-",
    "KUBE-LOOP-BACK",
    "KUBE-NODE-PORT-",
];
/// Without their prefix: the sets with the ports of Services that may be on a node's own address, and the protocol of those whose
/// members have none.
const SERVICE_PORTS: [(&str, Option<u8>); 6] = [
    ("NODE-PORT-TCP", Some(libc::IPPROTO_TCP as u8)),
    ("NODE-PORT-UDP", Some(libc::IPPROTO_UDP as u8)),
    ("NODE-PORT-SCTP-HASH", None),
    ("EXTERNAL-IP", None),
    ("EXTERNAL-IP-LOCAL", None),
    ("LOAD-BALANCER", None),
];

const CMD_DESTROY: u16 = 0x603;
const CMD_LIST: u16 = 0x607;
const ATTR_PROTOCOL: u16 = 1;
const ATTR_SETNAME: u16 = 2;
/// With `NLA_F_NET_BYTEORDER`.
const ATTR_FLAGS: u16 = 0x4006;
const ATTR_ADT: u16 = 8;
const MEMBER_IP: u16 = 1;
const MEMBER_PORT: u16 = 4;
const MEMBER_PROTO: u16 = 7;
const PROTOCOL: u8 = 6;
const FLAG_LIST_SETNAME: u32 = 2;
const ERR_BUSY: i32 = 4100;
/// nftables releases the sets of deleted rules in the background.
const ATTEMPTS: usize = 20;
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Protocol, address and port. Without an address it applies to all.
pub(super) type ServicePort = (u16, Option<IpAddr>, u16);

/// A set that a rule of the host refers to stays.
pub(super) fn remove(network: &K3sNetwork) -> Result<(), NetlinkError> {
    let is_owned = |name: &&String| {
        network.has_network_policy && is_one_of(name.trim_start_matches("inet6:"), &KUBE_ROUTER)
            || network.has_kube_proxy && is_one_of(name, &KUBE_PROXY)
    };
    let mut socket = Socket::netfilter()?;
    for _ in 0..ATTEMPTS {
        let mut batch = Batch::new();
        for name in names(&mut socket)?.iter().filter(is_owned) {
            batch.push("destroy an ipset", &[libc::ENOENT, ERR_BUSY], CMD_DESTROY, ACK, |message| {
                header(message);
                message.attr_str(ATTR_SETNAME, name);
            });
        }
        if batch.is_empty() {
            break;
        }
        socket.apply(&mut batch)?;
        std::thread::sleep(RETRY_DELAY);
    }
    Ok(())
}

/// The node ports, external addresses and load balancers that kube-proxy has recorded.
pub(super) fn service_ports() -> Result<BTreeSet<ServicePort>, NetlinkError> {
    let (mut socket, mut ports) = (Socket::netfilter()?, BTreeSet::new());
    for name in names(&mut socket)? {
        let kind = name.strip_prefix("KUBE-6-").or_else(|| name.strip_prefix("KUBE-"));
        let Some((_, protocol)) = SERVICE_PORTS.iter().find(|(known, _)| kind == Some(*known)) else { continue };
        let mut batch = Batch::new();
        batch.push("list an ipset", &[libc::ENOENT], CMD_LIST, DUMP, |message| {
            header(message);
            message.attr_str(ATTR_SETNAME, &name);
        });
        socket.dump(&mut batch, |_, payload| {
            let members = attribute(payload.get(4..).unwrap_or_default(), ATTR_ADT).unwrap_or_default();
            ports.extend(attributes(members).filter_map(|(_, member)| service_port(member, *protocol)));
        })?;
    }
    Ok(ports)
}

fn service_port(member: &[u8], protocol: Option<u8>) -> Option<ServicePort> {
    let protocol = protocol.or_else(|| attribute(member, MEMBER_PROTO)?.first().copied())?;
    let ip = attribute(member, MEMBER_IP).and_then(|nested| route::ip(attributes(nested).next()?.1));
    Some((protocol.into(), ip, u16::from_be_bytes(attribute(member, MEMBER_PORT)?.try_into().ok()?)))
}

/// None on a kernel without ipsets.
fn names(socket: &mut Socket) -> Result<Vec<String>, NetlinkError> {
    let (mut batch, mut names) = (Batch::new(), Vec::new());
    batch.push("list the ipsets", &[libc::EINVAL, libc::EOPNOTSUPP], CMD_LIST, DUMP, |message| {
        header(message);
        message.attr_be32(ATTR_FLAGS, FLAG_LIST_SETNAME);
    });
    socket.dump(&mut batch, |_, payload| {
        names.extend(attribute(payload.get(4..).unwrap_or_default(), ATTR_SETNAME).map(text))
    })?;
    Ok(names)
}

fn header(message: &mut Writer<'_>) {
    message.raw(&[libc::AF_INET as u8, 0, 0, 0]);
    message.attr(ATTR_PROTOCOL, &[PROTOCOL]);
}
