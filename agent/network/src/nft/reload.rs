//! Our tables beside an administrator who saves, flushes and loads the whole ruleset.
//!
//! `nft -f` is one transaction, which fails if it names a table that another process owns. So the main tables have no owner, and are
//! rewritten when another program changes them. What must not lapse in between is in a guard table, which a flush skips.

use std::io;

use super::*;
use crate::mailbox::Informer;
use crate::netlink::message::{attribute, text};
use crate::netlink::{Header, changes};

/// The upper half of the ports of the sockets that write our tables. The kernel assigns only process IDs and negative numbers.
const WRITER_PORTS: u32 = 0x6372_0000;
const WRITER_MASK: u32 = 0xffff_0000;
/// Drops the notifications of our own transactions. A large one would overflow the socket, which counts as a foreign change.
const FOREIGN_ONLY: [(u16, u8, u8, u32); 5] = [
    ((libc::BPF_LD | libc::BPF_W | libc::BPF_ABS) as u16, 0, 0, std::mem::offset_of!(libc::nlmsghdr, nlmsg_pid) as u32),
    ((libc::BPF_ALU | libc::BPF_AND) as u16, 0, 0, WRITER_MASK.to_be()),
    ((libc::BPF_JMP | libc::BPF_JEQ) as u16, 0, 1, WRITER_PORTS.to_be()),
    (libc::BPF_RET as u16, 0, 0, 0),
    (libc::BPF_RET as u16, 0, 0, u32::MAX),
];

/// A socket whose transactions are not reported as foreign changes.
pub(crate) fn writer() -> io::Result<Socket> {
    let mut attempts = (0..=!WRITER_MASK).map(|number| Socket::netfilter_at(WRITER_PORTS | number));
    let free = attempts.find(|opened| !opened.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse));
    free.unwrap_or_else(|| Err(io::ErrorKind::AddrInUse.into()))
}

/// The name of the guard of a table. It must be created with [`TABLE_OWNER`], and so ends with its socket.
///
/// `nft` prints names without quotes, so the final space is lost in a saved ruleset. Loading that creates a different table, which
/// belongs to `nft` and ends with it.
pub(crate) fn guard_name(table: &str) -> String {
    format!("{table}-guard ")
}

/// Starts a thread that sends `news` whenever another program changes the table.
pub(crate) fn report_changes<T: Clone + Send + 'static>(table: &str, informer: Informer<T>, news: T) -> io::Result<()> {
    let (table, socket) = (table.to_owned(), Socket::netfilter()?);
    socket.set_filter(&FOREIGN_ONLY)?;
    // The table's name is the first attribute of all these messages.
    let relevant = move |header: &Header, payload: &[u8]| {
        (NEWTABLE..=DELSETELEM).contains(&header.kind)
            && attribute(payload.get(4..).unwrap_or_default(), NFTA_TABLE_NAME).is_some_and(|name| text(name) == table)
    };
    changes::listen("nftables-changes", socket, &changes::NFTABLES_GROUPS, relevant, informer, news)
}
