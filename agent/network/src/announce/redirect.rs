//! The nftables table that leads connections and pings for a floating address to an address of this machine.
//!
//! The table belongs to its netlink socket, so the kernel deletes it when the process dies. Before Linux 5.12 it has no owner: it
//! stays until the next start, and other programs can flush it.

use std::net::{IpAddr, SocketAddr};

use crate::netlink::route::octets;
use crate::netlink::{NetlinkError, Socket};
use crate::nft::expr::{Address, Expr};
use crate::nft::{self, Family, Hook, TABLE_OWNER, Transaction};
use crate::proxy::tables::{NF_OUTPUT, NF_PREROUTING, address_registers};
use crate::{NetworkError, names};

/// Before the service proxy's chains, so that no Service takes the port.
const PRIORITY: i32 = -110;

/// An installed table. All methods block.
#[derive(Debug)]
pub(super) struct Redirect {
    socket: Socket,
    table: String,
    from: IpAddr,
    flags: u32,
}

impl Redirect {
    /// Leads the port of `to` on the address `from` to `to`.
    pub fn install(instance_id: &str, from: IpAddr, to: SocketAddr) -> Result<Self, NetworkError> {
        let socket = Socket::netfilter().map_err(NetlinkError::from)?;
        let mut redirect =
            Self { socket, table: nft::guard_name(&names::api_table(instance_id)), from, flags: TABLE_OWNER };
        match redirect.write(to) {
            Err(error) if nft::is_unknown_flag(&error) => {
                (redirect.table, redirect.flags) = (names::api_table(instance_id), 0);
                redirect.write(to)?;
            }
            result => result?,
        }
        Ok(redirect)
    }

    /// Whether other programs cannot change the table.
    pub fn is_protected(&self) -> bool {
        self.flags & TABLE_OWNER != 0
    }

    /// Replaces the table in one transaction; established connections continue.
    pub fn write(&mut self, to: SocketAddr) -> Result<(), NetlinkError> {
        let family = Family::of(self.from);
        let mut transaction = Transaction::new(&self.table);
        transaction.replace_table(family, self.flags);
        for (chain, number) in [("prerouting", NF_PREROUTING), ("output", NF_OUTPUT)] {
            transaction.add_chain(family, chain, Some(Hook { kind: "nat", number, priority: PRIORITY }));
            for rule in rules(self.from, to) {
                transaction.add_rule(family, chain, &rule);
            }
        }
        transaction.commit(&mut self.socket)
    }

    /// Deletes the table.
    pub fn remove(mut self) -> Result<(), NetworkError> {
        Ok(delete(&mut self.socket, &self.table, Family::of(self.from))?)
    }
}

/// Deletes the table that a killed process has left on a kernel without owned tables. Blocking.
pub(crate) fn remove_stale(instance_id: &str, family: Family) -> Result<(), NetworkError> {
    let mut socket = Socket::netfilter().map_err(NetlinkError::from)?;
    Ok(delete(&mut socket, &names::api_table(instance_id), family)?)
}

fn delete(socket: &mut Socket, table: &str, family: Family) -> Result<(), NetlinkError> {
    if socket.table(family, table)?.is_none() {
        return Ok(());
    }
    let mut transaction = Transaction::new(table);
    transaction.delete_table(family);
    transaction.commit(socket)
}

fn rules(from: IpAddr, to: SocketAddr) -> [Vec<Expr>; 2] {
    let port_register = address_registers(Family::of(from));
    let port = to.port().to_be_bytes().to_vec();
    let matching = |protocol: i32| {
        vec![
            Expr::Address(Address::Destination, 0),
            Expr::Equal(0, octets(from)),
            Expr::L4Proto(0),
            Expr::Equal(0, vec![protocol as u8]),
        ]
    };
    let target = Expr::Immediate(0, octets(to.ip()));
    let mut connections = matching(libc::IPPROTO_TCP);
    connections.extend([Expr::DestinationPort(0), Expr::Equal(0, port.clone()), target.clone()]);
    connections.extend([Expr::Immediate(port_register, port), Expr::Dnat(0, port_register)]);
    // Neighbour discovery is not tracked, so it never reaches a chain of type `nat`.
    let mut pings = matching(if from.is_ipv4() { libc::IPPROTO_ICMP } else { libc::IPPROTO_ICMPV6 });
    pings.extend([target, Expr::DnatAddress(0)]);
    [connections, pings]
}
