//! What the relay counts. The values are atomics, because they change with each datagram.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};

use coracle_apimachinery::metrics::Text;

/// The metrics of a server's hub.
pub static HUB: Metrics = Metrics::new("coracle_relay");
/// The metrics of a node's client.
pub static CLIENT: Metrics = Metrics::new("coracle_relay_client");

/// The sums over all connections of one side.
pub struct Metrics {
    prefix: &'static str,
    pub(crate) connections: AtomicUsize,
    pub(crate) queued_bytes: AtomicUsize,
    pub(crate) sent_bytes: AtomicU64,
    pub(crate) received_bytes: AtomicU64,
    pub(crate) congestion_drops: AtomicU64,
    pub(crate) no_route_drops: AtomicU64,
}

impl Metrics {
    pub(crate) const fn new(prefix: &'static str) -> Self {
        Self {
            prefix,
            connections: AtomicUsize::new(0),
            queued_bytes: AtomicUsize::new(0),
            sent_bytes: AtomicU64::new(0),
            received_bytes: AtomicU64::new(0),
            congestion_drops: AtomicU64::new(0),
            no_route_drops: AtomicU64::new(0),
        }
    }

    /// Writes all values.
    pub fn write(&self, text: &mut Text) {
        let name = format!("{}_connections", self.prefix);
        text.gauge(&name, "Open relay connections.", &[], self.connections.load(Relaxed) as u64);
        let name = format!("{}_queued_bytes", self.prefix);
        text.gauge(&name, "Memory of the datagrams that wait to be sent.", &[], self.queued_bytes.load(Relaxed) as u64);
        let name = format!("{}_bytes_total", self.prefix);
        text.metric(&name, "counter", "Bytes on relay connections, without TLS and TCP.");
        text.sample(&name, &[("direction", "received")], self.received_bytes.load(Relaxed));
        text.sample(&name, &[("direction", "sent")], self.sent_bytes.load(Relaxed));
        let name = format!("{}_dropped_datagrams_total", self.prefix);
        text.metric(&name, "counter", "Datagrams that the relay dropped.");
        text.sample(&name, &[("reason", "congestion")], self.congestion_drops.load(Relaxed));
        text.sample(&name, &[("reason", "no_route")], self.no_route_drops.load(Relaxed));
    }
}
