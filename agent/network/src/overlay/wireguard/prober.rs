//! Connects [`Discovery`] to the relay, to WireGuard's port and to the choice of paths.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use coracle_relay::transport::{Channel, Relay};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::discovery::{Action, Contact, Discovery};
use super::port::{Flow, Port};
use super::wire::{Message, Probe};
use crate::NetworkConfig;
use crate::overlay::paths::{Backend, Paths, Target, View};

/// Probes the direct paths of relayed peers. Clones share the state.
#[derive(Debug, Clone)]
pub(crate) struct Prober {
    discovery: Arc<Mutex<Discovery>>,
    changed: Arc<Notify>,
}

/// The sockets for IPv4 and IPv6, while a search is active.
type Ports = [Option<Port>; 2];

impl Prober {
    pub(super) fn new(config: &NetworkConfig) -> Self {
        let excluded = config.cluster_cidrs.iter().chain(&config.service_cidrs).copied().collect();
        let prober = Self { discovery: Arc::new(Mutex::new(Discovery::new(excluded))), changed: Arc::default() };
        let shared = prober.clone();
        let receiver = move |node: &str, payload: &[u8]| {
            if let Some(message) = Message::decode(payload) {
                shared.change(|discovery| discovery.take_message(node, message, Instant::now()));
            }
        };
        config.relay.listen(Channel::Discovery, Some(Arc::new(receiver)));
        prober
    }

    pub(super) fn set_contacts(&self, contacts: BTreeMap<String, Contact>) {
        self.change(|discovery| discovery.set_contacts(contacts, Instant::now()));
    }

    pub(super) fn proven(&self, node: &str) -> Option<Flow> {
        self.discovery.lock().proven(node)
    }

    fn change(&self, change: impl FnOnce(&mut Discovery)) {
        change(&mut self.discovery.lock());
        self.changed.notify_one();
    }

    /// Runs until it is dropped.
    pub(crate) async fn run(self, relay: Relay, paths: Paths) {
        let mut ports = Ports::default();
        loop {
            let due = self.turn(&relay, &paths, &mut ports);
            let received = tokio::select! {
                received = receive(ports[0].as_ref()) => received,
                received = receive(ports[1].as_ref()) => received,
                () = self.changed.notified() => None,
                () = tokio::time::sleep_until(due.unwrap_or_else(Instant::now).into()), if due.is_some() => None,
            };
            if let Some((flow, probe)) = received {
                self.discovery.lock().take_probe(flow, probe, Instant::now());
            }
            tokio::task::yield_now().await;
        }
    }

    /// Performs the pending actions, and returns when the next ones are due.
    fn turn(&self, relay: &Relay, paths: &Paths, ports: &mut Ports) -> Option<Instant> {
        let public_ip = relay.observed_ip();
        let actions = self.discovery.lock().poll(public_ip, Instant::now());
        for action in actions {
            tracing::trace!(?action, "searching for a direct path");
            match action {
                Action::Relay(node, message) => relay.send(&node, Channel::Discovery, &message.encode()),
                Action::Retry(node) => paths.retry(&node),
                Action::Responded { range, stamp } => paths.responded(range, stamp),
                Action::Send { flow, ttl, probe } => {
                    if let Err(error) = send(ports, flow, ttl, probe) {
                        tracing::debug!(endpoint = %flow.remote, %error, "failed to probe a WireGuard endpoint");
                    }
                }
            }
        }
        let discovery = self.discovery.lock();
        for (port, is_ipv6) in ports.iter_mut().zip([false, true]) {
            if !discovery.is_active() {
                *port = None;
            } else if port.is_none() {
                // A kernel may lack the family. Sending reports the error.
                *port = Port::open(is_ipv6).ok();
            }
        }
        discovery.due()
    }
}

impl Backend for Prober {
    fn update(&mut self, _view: &View) {}

    fn probe(&mut self, target: &Target, stamp: u32, is_relayed: bool) {
        if is_relayed {
            self.change(|discovery| discovery.probe(&target.node, stamp));
        } else {
            self.change(|discovery| discovery.confirm(&target.node, stamp));
        }
    }

    /// Drops the packet unless WireGuard has found a direct endpoint itself, since its route would lead to the relay.
    fn send_directly(&mut self, target: &Target, _packet: &[u8]) -> bool {
        self.discovery.lock().observed(&target.node).is_none()
    }

    fn address(&self, target: &Target) -> Option<IpAddr> {
        self.discovery.lock().observed(&target.node).map(|endpoint| endpoint.ip()).or(target.address)
    }
}

fn send(ports: &mut Ports, flow: Flow, ttl: u8, probe: Probe) -> io::Result<()> {
    Port::in_slot(&mut ports[usize::from(flow.remote.is_ipv6())], flow)?.send(flow, ttl, &probe.encode())
}

async fn receive(port: Option<&Port>) -> Option<(Flow, Probe)> {
    match port {
        Some(port) => port.receive().await,
        None => std::future::pending().await,
    }
}
