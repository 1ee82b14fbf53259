//! The sockets, on the loopback link of a network namespace. A UDP socket stands for WireGuard.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::process::Command;
use std::sync::Arc;

use coracle_common::overlay::WIREGUARD_PORT;
use coracle_relay::transport::{Channel, Relay, Route, Transport};
use tokio::net::UdpSocket;
use tokio::runtime::{Builder, Handle};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

use super::peers::Detour;
use super::port::{FULL_TTL, Flow, Port};
use super::proxies::Proxies;
use super::wire::Probe;
use crate::tests::{Space, is_root};

struct Recorder(UnboundedSender<(String, Vec<u8>)>);

impl Transport for Recorder {
    fn send(&self, node: &str, _channel: Channel, payload: &[u8]) {
        self.0.send((node.to_owned(), payload.to_vec())).unwrap();
    }

    fn route(&self, _node: &str) -> Route {
        Route::Unreachable
    }
}

fn in_namespace(test: impl Future<Output = ()> + Send + 'static) {
    if is_root() {
        Space::new().run(move || {
            assert!(Command::new("ip").args(["link", "set", "lo", "up"]).status().unwrap().success());
            Builder::new_current_thread().enable_all().build().unwrap().block_on(test);
        });
    }
}

async fn receive(socket: &UdpSocket) -> (Vec<u8>, SocketAddr) {
    let mut buffer = [0; 64];
    let (length, source) = socket.recv_from(&mut buffer).await.unwrap();
    (buffer[..length].to_vec(), source)
}

#[test]
fn probes_share_the_port_of_wireguard_and_responses_come_from_the_probed_address() {
    in_namespace(async {
        for ips in [["127.0.0.2", "127.0.0.1"], ["::1", "::1"]] {
            let [own, other] = ips.map(|ip| ip.parse::<IpAddr>().unwrap());
            let endpoint = SocketAddr::new(own, WIREGUARD_PORT);
            let wireguard = UdpSocket::bind(endpoint).await.unwrap();
            let port = Port::open(own.is_ipv6()).unwrap();
            let peer = UdpSocket::bind(SocketAddr::new(other, 4000)).await.unwrap();
            let probe = Probe { is_response: false, token: 7, stamp: 9 };
            peer.send_to(b"\x04data", endpoint).await.unwrap();
            peer.send_to(&Probe { stamp: 8, ..probe }.encode(), SocketAddr::new(own, 4001)).await.unwrap();
            peer.send_to(&probe.encode(), endpoint).await.unwrap();
            let flow = Flow { remote: peer.local_addr().unwrap(), local: Some(own) };
            assert_eq!(port.receive().await, Some((flow, probe)));
            assert_eq!(receive(&wireguard).await.0, b"\x04data");
            port.send(flow, FULL_TTL, b"response").unwrap();
            assert_eq!(receive(&peer).await, (b"response".to_vec(), endpoint));
        }
    });
}

#[test]
fn a_proxy_relays_only_for_wireguard_and_sends_directly_while_the_relay_drains() {
    in_namespace(async {
        let endpoint = SocketAddr::from(([127, 0, 0, 1], WIREGUARD_PORT));
        let wireguard = UdpSocket::bind(endpoint).await.unwrap();
        let other = UdpSocket::bind(SocketAddr::new(endpoint.ip(), 4000)).await.unwrap();
        let (sender, mut relayed) = unbounded_channel();
        let relay = Relay::default();
        relay.attach(Arc::new(Recorder(sender)));
        let proxies = Proxies::new(relay.clone(), Handle::current());
        let Ok(Detour::Relayed(proxy)) = proxies.relay("b") else { panic!("no proxy") };
        assert_eq!(proxies.relay("b").unwrap(), Detour::RelayLost);

        other.send_to(b"foreign", proxy).await.unwrap();
        wireguard.send_to(b"relayed", proxy).await.unwrap();
        assert_eq!(relayed.recv().await, Some(("b".to_owned(), b"relayed".to_vec())));

        let direct = other.local_addr().unwrap();
        let mut detours = BTreeMap::new();
        proxies.drain_others(&mut detours, |_| Some(direct.into()));
        assert_eq!(detours["b"], Detour::Returning(direct));
        relay.deliver("c", Channel::Wireguard as u8, b"foreign");
        relay.deliver("b", Channel::Wireguard as u8, b"late");
        assert_eq!(receive(&wireguard).await, (b"late".to_vec(), proxy));
        wireguard.send_to(b"direct", proxy).await.unwrap();
        assert_eq!(receive(&other).await, (b"direct".to_vec(), endpoint));
        assert!(relayed.is_empty());
    });
}
