//! The user at the other end of a connection on loopback, from the kernel's tables of TCP sockets (proc_net(5)).

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::net::{IpAddr, SocketAddr};

/// A table is not read atomically, so a row can be missed while other sockets come and go.
const ATTEMPTS: usize = 3;
// Columns of a row.
const LOCAL: usize = 1;
const REMOTE: usize = 2;
const UID: usize = 7;
const INODE: usize = 9;

/// The owner of the socket at `client` that is connected to `server`. There is none if the connection was forwarded from another
/// network namespace, or if its process has closed it.
pub(super) fn owner(client: SocketAddr, server: SocketAddr) -> Option<u32> {
    let mut tables = vec![("/proc/net/tcp6", column(mapped(client)), column(mapped(server)))];
    if client.is_ipv4() {
        tables.insert(0, ("/proc/net/tcp", column(client), column(server)));
    }
    let search = |(path, client, server): &(&str, String, String)| {
        let rows = BufReader::new(File::open(path).ok()?).lines();
        rows.map_while(Result::ok).find_map(|row| owner_in(&row, client, server))
    };
    (0..ATTEMPTS).find_map(|_| tables.iter().find_map(search))
}

fn owner_in(row: &str, client: &str, server: &str) -> Option<u32> {
    let columns: Vec<&str> = row.split_whitespace().take(INODE + 1).collect();
    // A socket that its process has closed has no inode, and is listed as root's.
    let is_open = *columns.get(INODE)? != "0";
    if is_open && columns[LOCAL] == client && columns[REMOTE] == server { columns[UID].parse().ok() } else { None }
}

/// An IPv6 socket can connect to an IPv4 address.
fn mapped(address: SocketAddr) -> SocketAddr {
    match address.ip() {
        IpAddr::V4(ip) => SocketAddr::new(ip.to_ipv6_mapped().into(), address.port()),
        IpAddr::V6(_) => address,
    }
}

/// The kernel prints an address as 32-bit words in host order.
fn column(address: SocketAddr) -> String {
    let octets = match address.ip() {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    };
    let words: String = octets.as_chunks().0.iter().map(|word| format!("{:08X}", u32::from_ne_bytes(*word))).collect();
    format!("{words}:{:04X}", address.port())
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn a_connection_has_an_owner_only_until_its_client_closes_it() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = listener.local_addr().unwrap();
        let client = TcpStream::connect(server).unwrap();
        let (_accepted, address) = listener.accept().unwrap();
        assert_eq!(owner(address, server), Some(nix::unistd::geteuid().as_raw()));
        drop(client);
        assert_eq!(owner(address, server), None);
    }
}
