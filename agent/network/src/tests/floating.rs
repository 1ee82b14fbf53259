//! The API address on a segment of two machines.

use std::net::{SocketAddr, UdpSocket};
use std::sync::mpsc::channel;
use std::time::Duration;

use nix::sys::socket::{AddressFamily, SockFlag, SockProtocol, SockType, socket};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::*;
use crate::announce::floating::{FloatingAddress, Report};

const ADDRESSES: [&str; 2] = ["192.0.2.100", "2001:db8::100"];

/// A machine that serves its name on port 6443 and can hold an address.
struct Machine {
    space: Space,
    address: FloatingAddress,
    _runtime: DropGuard,
}

impl Machine {
    fn new(space: Space, name: &'static str, ip: &str) -> Self {
        let (ip, listen): (IpAddr, SocketAddr) = (ip.parse().unwrap(), "[::]:6443".parse().unwrap());
        space.serve(listen, name);
        let (end, (sender, started)) = (CancellationToken::new(), channel());
        let shutdown = end.clone();
        space.run(move || {
            std::thread::spawn(move || {
                block_on(async {
                    sender.send(FloatingAddress::start(name.to_owned(), ip, listen)).unwrap();
                    shutdown.cancelled().await;
                });
            });
        });
        Self { space, address: started.recv().unwrap(), _runtime: end.drop_guard() }
    }

    fn renew(&self) -> Report {
        block_on(self.address.renew())
    }

    fn reaches(&self, ip: &str) -> Option<String> {
        let at = SocketAddr::new(ip.parse().unwrap(), 6443);
        self.space.probe(&at.to_string()).ok().map(|(name, _)| name)
    }

    fn pings(&self, ip: &str) -> bool {
        let ip: IpAddr = ip.parse().unwrap();
        // A raw IPv4 socket takes the checksum from the sender and returns the IP header.
        let (family, protocol, request, (offset, reply)) = match ip {
            IpAddr::V4(_) => (AddressFamily::Inet, SockProtocol::Icmp, [8, 0, 0xf7, 0xff, 0, 0, 0, 0], (20, 0)),
            IpAddr::V6(_) => (AddressFamily::Inet6, SockProtocol::IcmpV6, [128, 0, 0, 0, 0, 0, 0, 0], (0, 129)),
        };
        self.space.run(move || {
            let socket = UdpSocket::from(socket(family, SockType::Raw, SockFlag::SOCK_CLOEXEC, protocol).unwrap());
            socket.set_read_timeout(Some(Duration::from_millis(300))).unwrap();
            socket.connect((ip, 0)).and_then(|()| socket.send(&request)).unwrap();
            let mut received = [0xff; 128];
            socket.recv(&mut received).is_ok() && received[offset] == reply
        })
    }

    fn mac(&self) -> String {
        let link = self.space.command("ip -o link show wire");
        link.split_whitespace().skip_while(|word| *word != "link/ether").nth(1).unwrap().to_owned()
    }
}

fn machines(ip: &str) -> [Machine; 2] {
    let (a, b) = (Space::new(), Space::new());
    for space in [&a, &b] {
        space.without_duplicate_address_detection();
    }
    a.wire("wire", &b, "wire".into());
    for (space, own) in [(&a, 1), (&b, 2)] {
        space.address("wire", &format!("192.0.2.{own}/24"));
        space.address("wire", &format!("2001:db8::{own}/64"));
    }
    let both = [Machine::new(a, "a", ip), Machine::new(b, "b", ip)];
    for own in ["192.0.2.1", "2001:db8::1"] {
        until("the link works", || both[1].reaches(own).is_some());
    }
    both
}

#[test]
fn the_holder_is_reached_from_both_machines_and_loses_the_address_with_its_lease() {
    if !is_root() {
        return;
    }
    for ip in ADDRESSES {
        let [a, b] = machines(ip);
        for client in [&a, &b] {
            until("the holder is reached", || a.renew().held && client.reaches(ip).as_deref() == Some("a"));
        }
        until("it responds to ping", || a.renew().held && b.pings(ip));
        assert!(!a.space.command("ip address").contains(ip), "no link has the address");
        let has_rules = |rules: String| rules.contains("coracle-a-api") && rules.contains(&format!("daddr {ip} "));
        until("the table is listed", || a.renew().held && has_rules(a.space.command("nft list ruleset")));
        until("the other machine takes over", || b.renew().held && a.reaches(ip).as_deref() == Some("b"));
        assert_eq!(a.space.command("nft list ruleset"), "");
        block_on(b.address.release());
        assert_eq!(b.space.command("nft list ruleset"), "");
    }
}

#[test]
fn an_address_of_another_machine_is_reported_and_not_taken() {
    if !is_root() {
        return;
    }
    for ip in ADDRESSES {
        let [a, b] = machines(ip);
        b.space.command(&format!("ip address add {ip} dev wire"));
        until("the other machine has it", || a.reaches(ip).as_deref() == Some("b"));
        let refused = Report { used_by: Some(b.mac()), ..Report::default() };
        // On a busy machine the response to a probe can be late.
        until("the probe finds it", || {
            block_on(a.address.release());
            a.renew() == refused
        });
        assert_eq!(b.renew().obstacle.as_deref(), Some("the link wire of this machine has the address"));

        b.space.command(&format!("ip address del {ip} dev wire"));
        until("it is taken once it is free", || a.renew().held);
        b.space.command(&format!("ip address add {ip} dev wire"));
        until("the holder reports the rival", || a.renew().held && block_on(a.address.inspect()).used_by.is_some());
    }
}

#[test]
fn the_address_follows_the_state_of_its_link() {
    if !is_root() {
        return;
    }
    let [a, b] = machines(ADDRESSES[0]);
    until("it is held", || a.renew().held);
    b.space.command("ip link set wire down");
    until("it is given up", || a.renew().obstacle.as_deref() == Some("the link wire has no carrier"));
    assert_eq!(a.space.command("nft list ruleset"), "");
    b.space.command("ip link set wire up");
    until("it is back", || a.renew().held && b.reaches(ADDRESSES[0]).as_deref() == Some("a"));
}
