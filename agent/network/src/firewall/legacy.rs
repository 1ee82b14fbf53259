//! The tables of `iptables-legacy`, which are read and replaced whole through socket options
//! (`linux/netfilter_ipv4/ip_tables.h`, `linux/netfilter_ipv6/ip6_tables.h`).

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::time::Duration;

use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg};
use nix::sys::socket::{AddressFamily, SockFlag, SockProtocol, SockType, socket};

use super::purge::Select;
use super::rules::Rules;
use super::table::{HOOKS, Table};
use crate::netlink::message::u32_at;
use crate::nft::Family;

const NAME: &str = "filter";
/// Every request begins with the table's name in so many bytes.
const NAME_SIZE: usize = 32;
const GET_INFO: i32 = 64;
const GET_ENTRIES: i32 = 65;
const SET_REPLACE: i32 = 64;
const SET_ADD_COUNTERS: i32 = 65;
/// `struct ipt_getinfo`.
const INFO_SIZE: usize = 84;
/// `struct ipt_get_entries` and `struct xt_counters_info` without their arrays: a name, a number and padding.
const ARRAY_HEADER: usize = 40;
/// `struct xt_counters`.
const COUNTER_SIZE: usize = 16;
/// The lock that iptables holds from reading a table to replacing it.
const LOCK: &str = "/run/xtables.lock";
const LOCK_ATTEMPTS: usize = 50;
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(20);

/// Brings the table in line with `rules`, if the host uses it.
pub fn apply(rules: &Rules, family: Family) -> io::Result<()> {
    if !exists(family, NAME) {
        return Ok(());
    }
    let kernel = Kernel::open(family, NAME)?;
    // Without the lock first, which other programs may not wait for. A failure may be due to one of them.
    if kernel.read().and_then(|table| table.with(rules)).is_ok_and(|changed| changed.is_none()) {
        return Ok(());
    }
    let _lock = lock()?;
    let old = kernel.read()?;
    let Some((new, origins)) = old.with(rules)? else { return Ok(()) };
    tracing::info!(?family, "updating Coracle's rules in the host's legacy firewall");
    kernel.replace(&old, &new, &origins)
}

/// Removes what `select` chooses from any table, if the host uses it.
pub fn purge(family: Family, name: &str, select: Select<'_>) -> io::Result<()> {
    if !exists(family, name) {
        return Ok(());
    }
    let (kernel, _lock) = (Kernel::open(family, name)?, lock()?);
    let old = kernel.read()?;
    old.without(select)?.map_or(Ok(()), |(new, origins)| kernel.replace(&old, &new, &origins))
}

/// Whether the host has put anything into the table. One that cannot be read counts as used.
///
/// That the table exists proves nothing: before Linux 5.15, [loading its module](crate::modules) creates it in the host's namespace.
pub fn is_in_use(family: Family, name: &str) -> bool {
    exists(family, name) && !Kernel::open(family, name).and_then(|kernel| kernel.read()?.is_empty()).unwrap_or(false)
}

/// Requesting a table that nobody uses would load its module and put it in the way of every packet.
fn exists(family: Family, table: &str) -> bool {
    let list = if family == Family::Ip { "ip_tables_names" } else { "ip6_tables_names" };
    let names = std::fs::read_to_string(format!("/proc/thread-self/net/{list}")).unwrap_or_default();
    names.lines().any(|name| name == table)
}

/// The table, if the host uses it and it can be read.
pub fn read(family: Family) -> Option<Table> {
    exists(family, NAME).then(|| Kernel::open(family, NAME).and_then(|kernel| kernel.read()).ok())?
}

fn lock() -> io::Result<Flock<File>> {
    let mut file = File::options().write(true).create(true).truncate(false).mode(0o600).open(LOCK)?;
    for _ in 0..LOCK_ATTEMPTS {
        match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
            Ok(lock) => return Ok(lock),
            Err((again, _)) => file = again,
        }
        std::thread::sleep(LOCK_RETRY_DELAY);
    }
    Err(io::Error::other(format!("another program holds {LOCK}")))
}

struct Kernel<'a> {
    name: &'a str,
    socket: OwnedFd,
    family: Family,
    level: i32,
}

/// The table's name and these numbers.
fn request(name: &str, numbers: &[u32]) -> Vec<u8> {
    let mut bytes = name.as_bytes().to_vec();
    bytes.resize(NAME_SIZE, 0);
    bytes.extend(numbers.iter().flat_map(|number| number.to_ne_bytes()));
    bytes
}

impl<'a> Kernel<'a> {
    fn open(family: Family, name: &'a str) -> io::Result<Self> {
        let (domain, level) = match family {
            Family::Ip => (AddressFamily::Inet, libc::IPPROTO_IP),
            Family::Ip6 => (AddressFamily::Inet6, libc::IPPROTO_IPV6),
        };
        let socket = socket(domain, SockType::Raw, SockFlag::SOCK_CLOEXEC, SockProtocol::Raw)?;
        Ok(Kernel { name, socket, family, level })
    }

    fn read(&self) -> io::Result<Table> {
        let info = self.get(GET_INFO, request(self.name, &[]), INFO_SIZE)?;
        let field = |index: usize| u32_at(&info, NAME_SIZE + 4 * index);
        let (count, size) = (field(1 + 2 * HOOKS), field(2 + 2 * HOOKS));
        let entries =
            self.get(GET_ENTRIES, request(self.name, &[size]), ARRAY_HEADER + size as usize)?.split_off(ARRAY_HEADER);
        Ok(Table {
            family: self.family,
            valid_hooks: field(0),
            heads: std::array::from_fn(|hook| field(1 + hook)),
            policies: std::array::from_fn(|hook| field(1 + HOOKS + hook)),
            count,
            entries,
        })
    }

    /// `origins` has the index in `old` of each entry of `new`, whose counters it takes over.
    fn replace(&self, old: &Table, new: &Table, origins: &[Option<usize>]) -> io::Result<()> {
        let mut counters = vec![[0_u8; COUNTER_SIZE]; old.count as usize];
        let sizes = [new.valid_hooks, new.count, new.entries.len() as u32];
        let mut replace = request(self.name, &[&sizes[..], &new.heads, &new.policies, &[old.count]].concat());
        // On armv7 the pointer is followed by four bytes of padding, because entries are aligned to eight.
        replace.extend((counters.as_mut_ptr().expose_provenance() as u64).to_le_bytes());
        replace.extend(&new.entries);
        // SAFETY: the request's pointer is to `counters`, which lives on and has room for the number of counters that it names.
        unsafe { self.set(SET_REPLACE, &replace) }?;
        let mut add = request(self.name, &[new.count, 0]);
        add.extend(
            origins.iter().flat_map(|origin| origin.and_then(|at| counters.get(at).copied()).unwrap_or_default()),
        );
        // SAFETY: this request has no pointer.
        unsafe { self.set(SET_ADD_COUNTERS, &add) }
    }

    fn get(&self, option: i32, mut buffer: Vec<u8>, size: usize) -> io::Result<Vec<u8>> {
        buffer.resize(size, 0);
        let mut length = size as libc::socklen_t;
        // SAFETY: the descriptor is open, and the buffer is live and has `length` bytes.
        let result = unsafe {
            libc::getsockopt(self.socket.as_raw_fd(), self.level, option, buffer.as_mut_ptr().cast(), &raw mut length)
        };
        Errno::result(result)?;
        Ok(buffer)
    }

    /// # Safety
    /// The kernel writes through pointers in the request.
    unsafe fn set(&self, option: i32, request: &[u8]) -> io::Result<()> {
        let length = request.len() as libc::socklen_t;
        // SAFETY: the descriptor is open, and the request is live and has `length` bytes.
        let result =
            unsafe { libc::setsockopt(self.socket.as_raw_fd(), self.level, option, request.as_ptr().cast(), length) };
        Ok(Errno::result(result).map(drop)?)
    }
}
