//! The ipsets of kube-router and of kube-proxy's mode `ipvs` (`linux/netfilter/ipset/ip_set.h`).

use std::time::Duration;

use coracle_network::netlink::message::{ACK, Batch, DUMP, Writer, attribute, text};
use coracle_network::netlink::{NetlinkError, Socket};

use super::{K3sNetwork, has_prefix};

const KUBE_ROUTER: [&str; 3] = ["KUBE-SRC-", "KUBE-DST-", "kube-router-local-pods"];
const KUBE_PROXY: [&str; 8] = [
    "KUBE-6-",
    "KUBE-CLUSTER-IP",
    "KUBE-EXTERNAL-IP",
    "KUBE-HEALTH-CHECK-",
    "KUBE-IPVS-",
    "KUBE-LOAD-BALANCER",
    "KUBE-LOOP-BACK",
    "KUBE-NODE-PORT-",
];

const CMD_DESTROY: u16 = 0x603;
const CMD_LIST: u16 = 0x607;
const ATTR_PROTOCOL: u16 = 1;
const ATTR_SETNAME: u16 = 2;
/// With `NLA_F_NET_BYTEORDER`.
const ATTR_FLAGS: u16 = 0x4006;
const PROTOCOL: u8 = 6;
const FLAG_LIST_SETNAME: u32 = 2;
const ERR_BUSY: i32 = 4100;
/// nftables releases the sets of deleted rules in the background.
const ATTEMPTS: usize = 20;
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// A set that a rule of the host refers to stays.
pub(super) fn remove(network: &K3sNetwork) -> Result<(), NetlinkError> {
    let is_owned = |name: &&String| {
        network.has_network_policy && has_prefix(name.trim_start_matches("inet6:"), &KUBE_ROUTER)
            || network.has_kube_proxy && has_prefix(name, &KUBE_PROXY)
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
