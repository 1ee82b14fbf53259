//! Addresses of load balancers on a segment of two machines.

use std::net::{IpAddr, UdpSocket};
use std::sync::mpsc::channel;

use coracle_apimachinery::load_balancer::Announcements;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::*;
use crate::announce::Announcer;

const ADDRESSES: [&str; 2] = ["192.0.2.100", "2001:db8::100"];

/// A machine with an announcer, which ends with it.
struct Machine {
    space: Space,
    announcer: Announcer,
    end: CancellationToken,
}

impl Drop for Machine {
    fn drop(&mut self) {
        self.end.cancel();
    }
}

impl Machine {
    fn new(space: Space) -> Self {
        let end = CancellationToken::new();
        let (sender, started) = channel();
        let shutdown = end.clone();
        // A thread of that namespace, with its runtime.
        space.run(move || {
            std::thread::spawn(move || {
                block_on(async {
                    sender.send(Announcer::start(watch::channel(Vec::new()).1, None, shutdown.clone())).unwrap();
                    shutdown.cancelled().await;
                });
            });
        });
        Self { space, announcer: started.recv().unwrap(), end }
    }

    fn announce(&self, addresses: Option<&[&str]>) -> Announcements {
        let addresses = addresses.map(|all| all.iter().map(|ip| ip.parse().unwrap()).collect());
        block_on(self.announcer.announce(addresses)).unwrap()
    }

    /// The hardware address that this machine sends packets for `ip` to.
    fn finds(&self, ip: &str) -> Option<String> {
        let to: IpAddr = ip.parse().unwrap();
        let any = if to.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
        self.space.run(move || UdpSocket::bind(any).unwrap().send_to(b"?", (to, 9))).unwrap();
        let known = self.space.command(&format!("ip neighbour show {ip}"));
        let mut words = known.split_whitespace().skip_while(|word| *word != "lladdr");
        words.nth(1).map(str::to_owned)
    }
}

fn machines() -> [Machine; 2] {
    let (a, b) = (Space::new(), Space::new());
    for space in [&a, &b] {
        space.without_duplicate_address_detection();
    }
    a.wire("wire", &b, "wire".into());
    for (space, own) in [(&a, 1), (&b, 2)] {
        space.address("wire", &format!("192.0.2.{own}/24"));
        space.address("wire", &format!("2001:db8::{own}/64"));
    }
    [a, b].map(Machine::new)
}

#[test]
fn an_announced_address_is_found_and_belongs_to_whom_the_leader_names_last() {
    if !is_root() {
        return;
    }
    let [node, other] = machines();
    for ip in ADDRESSES {
        assert_eq!(other.finds(ip), None, "{ip}");
    }
    let report = node.announce(Some(&ADDRESSES));
    assert_eq!(report.addresses.len(), 2);
    assert_eq!(report.networks, ["192.0.2.0/24", "2001:db8::/64"]);
    for ip in ADDRESSES {
        until("it is found", || other.finds(ip).is_some());
    }
    // Nobody confirms the first one any more, and the second one speaks up.
    other.announce(Some(&ADDRESSES));
    until("the first one gives them up", || {
        other.announce(Some(&ADDRESSES));
        node.announce(None).addresses.is_empty()
    });
    for ip in ADDRESSES {
        until("the second one is found", || node.finds(ip).is_some());
    }
    assert!(other.announce(Some(&[])).addresses.is_empty());
}
