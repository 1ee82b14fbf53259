//! The bytes that a node exchanges with its cluster, as a carrier would count them. Headers and acknowledgements are estimated.

use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::metrics::Text;

/// IPv4, and TCP with timestamps.
const TCP_HEADERS: usize = 52;
const SEGMENT: usize = 1448;

/// The API and the tunnels.
pub static SERVERS: Traffic = Traffic(AtomicU64::new(0));
/// Pings of other nodes, and checks of direct routes.
pub static PEERS: Traffic = Traffic(AtomicU64::new(0));
/// The connections to the relay, with the traffic of pods in them.
pub static RELAY: Traffic = Traffic(AtomicU64::new(0));

/// The sum of both directions.
#[derive(Debug)]
pub struct Traffic(AtomicU64);

impl Traffic {
    /// Counts an IP packet to or from `peer`.
    pub fn add_packet(&self, peer: IpAddr, payload: usize) {
        let header = if peer.is_ipv6() { 40 } else { 20 };
        self.0.fetch_add((header + payload) as u64, Ordering::Relaxed);
    }

    /// Counts one read or write on a TCP connection. About every second segment gets an acknowledgement of its own.
    pub fn add_segments(&self, payload: usize) {
        let headers = payload.div_ceil(SEGMENT) * TCP_HEADERS * 3 / 2;
        self.0.fetch_add((headers + payload) as u64, Ordering::Relaxed);
    }
}

/// Writes the metric.
pub fn write(text: &mut Text) {
    let name = "coracle_node_traffic_bytes_total";
    text.metric(name, "counter", "Bytes that the node has sent and received, with estimated IP and TCP headers.");
    for (kind, traffic) in [("servers", &SERVERS), ("peers", &PEERS), ("relay", &RELAY)] {
        text.sample(name, &[("kind", kind)], traffic.0.load(Ordering::Relaxed));
    }
}
