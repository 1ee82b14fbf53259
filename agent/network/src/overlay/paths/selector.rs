//! The task that drives the choices: it sends their probes, and passes their results to the overlay.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::ordering::Gather;
use coracle_common::overlay::paths::{Encryption, Obstacle, Path, PeerPath};
use coracle_relay::transport::{Channel, Relay};
use futures::FutureExt;
use ipnet::IpNet;
use tokio::time::Instant;

use super::choice::{Choice, Terms};
use super::echoes::{self, Echoes};
use super::message::Message;
use super::{Backend, Event, Paths, Target, View, targets};
use crate::NetworkConfig;
use crate::mailbox::Informer;
use crate::overlay::Input;
use crate::overlay::encryption::Protection;
use crate::overlay::plan::overlay_address;
use crate::reachability::PROBED_MAX;

/// Timers fire at multiples of so many milliseconds, which bounds the turns however many nodes there are.
const TICK: u64 = 50;
/// Events cause at most so many turns in one tick.
const TURNS_PER_TICK: u32 = 16;
/// First probes are spread over so many milliseconds for each node. Each takes a neighbour entry on both machines.
const SPREAD_PER_NODE: u64 = 20;
/// With more nodes than `reachability` probes, one node after the other is probed at this interval in milliseconds.
const SWEEP_INTERVAL: u64 = 1000;
/// A response that has taken more microseconds proves nothing.
const ROUND_TRIP_MAX: u32 = 10_000_000;

/// Owns the choices of one node.
pub(crate) struct Selector {
    paths: Paths,
    relay: Relay,
    overlay: Informer<Input>,
    backend: Box<dyn Backend>,
    view: View,
    /// It has the keys of the view's targets.
    choices: BTreeMap<IpNet, Choice>,
    /// The targets of each node.
    ranges: BTreeMap<String, Vec<IpNet>>,
    echoes: Echoes,
    begun: Instant,
    /// A random offset, so that only a receiver of probes knows a current stamp.
    first_stamp: u32,
    /// The node that the sweep probed last.
    swept: String,
    sweep_due: Option<u64>,
}

impl Selector {
    pub(crate) fn new(config: &NetworkConfig, backend: Box<dyn Backend>, overlay: Informer<Input>) -> Self {
        let paths = config.paths.clone();
        let receiver = move |node: &str, payload: &[u8]| {
            if let Some(message) = Message::decode(payload) {
                paths.push(Event::Message(node.to_owned(), message));
            }
        };
        config.relay.listen(Channel::Probe, Some(Arc::new(receiver)));
        Self {
            paths: config.paths.clone(),
            relay: config.relay.clone(),
            overlay,
            backend,
            view: View::default(),
            choices: BTreeMap::new(),
            ranges: BTreeMap::new(),
            echoes: Echoes::default(),
            begun: Instant::now(),
            first_stamp: rand::random(),
            swept: String::new(),
            sweep_due: None,
        }
    }

    /// Runs until it is dropped.
    pub(crate) async fn run(&mut self) {
        loop {
            let next_tick = Instant::now() + Duration::from_millis(TICK);
            for _ in 0..TURNS_PER_TICK {
                self.turn();
                self.wait().await;
            }
            if Instant::now() < next_tick {
                tokio::time::sleep_until(next_tick).await;
            }
        }
    }

    /// Waits for an event, an echo reply or the next timer.
    async fn wait(&mut self) {
        let due = self.choices.values().filter_map(Choice::due).chain(self.sweep_due).min();
        let deadline = self.begun + Duration::from_millis(due.unwrap_or_default().next_multiple_of(TICK));
        let reply = tokio::select! {
            reply = self.echoes.reply() => Some(reply),
            () = self.paths.0.changed.notified() => None,
            () = tokio::time::sleep_until(deadline), if due.is_some() => None,
        };
        if let Some((source, sequence)) = reply {
            self.take_echo(source, sequence);
        }
        for _ in 0..PROBED_MAX {
            let Some((source, sequence)) = self.echoes.reply().now_or_never() else { break };
            self.take_echo(source, sequence);
        }
    }

    /// Events come before timeouts, so that a process that was suspended finds the responses.
    fn turn(&mut self) {
        let view = self.paths.0.view.lock().take();
        let has_view = view.is_some();
        if let Some(view) = view {
            self.set_view(view);
        }
        let events = std::mem::take(&mut *self.paths.0.events.lock());
        for event in events {
            self.take(event);
        }
        self.sweep();
        self.send_probes();
        self.update_routes();
        self.publish();
        if has_view {
            self.paths.0.known.cancel();
        }
    }

    /// The start of the current tick, so that intervals are not stretched by a late wake-up.
    fn now(&self) -> u64 {
        self.begun.elapsed().as_millis() as u64 / TICK * TICK
    }

    /// A clock in microseconds that wraps around.
    fn stamp(&self) -> u32 {
        self.first_stamp.wrapping_add(self.begun.elapsed().as_micros() as u32)
    }

    fn round_trip(&self, stamp: u32) -> Option<u32> {
        Some(self.stamp().wrapping_sub(stamp)).filter(|micros| *micros < ROUND_TRIP_MAX)
    }

    fn set_view(&mut self, view: View) {
        let could_relay = self.backend.can_relay();
        self.backend.update(&view);
        let can_relay = self.backend.can_relay();
        let affects_all =
            can_relay != could_relay || view.links != self.view.links || view.wireguard != self.view.wireguard;
        self.ranges.clear();
        for target in view.targets.values() {
            self.ranges.entry(target.node.clone()).or_default().push(target.range);
        }
        self.choices.retain(|range, _| view.targets.contains_key(range));
        let now = self.now();
        for (range, target) in &view.targets {
            let may_relay = can_relay && target.may_relay;
            let terms = Terms { may_relay, is_ready: target.is_ready, is_metered: target.is_metered };
            let start = now + rand::random_range(0..SPREAD_PER_NODE * self.ranges.len() as u64);
            match (self.view.targets.get(range), self.choices.get_mut(range)) {
                (Some(known), Some(_)) if known == target && !affects_all => {}
                (Some(known), Some(choice)) if known.node == target.node && known.protection == target.protection => {
                    choice.set_terms(terms, start);
                }
                _ => {
                    self.choices.insert(*range, Choice::new(terms, view.relayed.contains(range), start));
                }
            }
        }
        self.sweep_due = (self.ranges.len() > PROBED_MAX).then_some(self.sweep_due.unwrap_or(now));
        self.view = view;
    }

    fn take(&mut self, event: Event) {
        let now = self.now();
        match event {
            Event::Retry(node) => self.retry(&node),
            Event::Measure => self.choices.values_mut().take(PROBED_MAX).for_each(|choice| choice.retry(now)),
            Event::Response { range, stamp } => {
                if let Some(round_trip) = self.round_trip(stamp) {
                    self.take_response(range, round_trip);
                }
            }
            Event::Probed { range, is_relayed } => {
                if let Some(choice) = self.choices.get_mut(&range) {
                    choice.direct_request(is_relayed, now);
                }
            }
            Event::Message(node, message) => self.take_message(&node, message),
        }
    }

    fn take_message(&mut self, node: &str, message: Message) {
        let now = self.now();
        let round_trip = self.round_trip(message.stamp);
        let range = self.ranges.get(node).into_iter().flatten().find(|it| it.addr().is_ipv6() == message.is_ipv6);
        let Some(choice) = range.and_then(|range| self.choices.get_mut(range)) else { return };
        if message.is_response {
            if let Some(round_trip) = round_trip {
                choice.relay_response(message.mode, round_trip, now);
            }
        } else if choice.relay_request(message.mode, now) {
            let response = Message { is_response: true, mode: choice.mode(), ..message };
            self.relay.send(node, Channel::Probe, &response.encode());
        }
    }

    fn take_echo(&mut self, source: IpAddr, sequence: u16) {
        let round_trip = echoes::round_trip(sequence, self.stamp());
        if let Some(target) = targets::containing(&self.view.targets, source)
            && source == overlay_address(target.range)
            && let Some(choice) = self.choices.get(&target.range)
            && (choice.trusts_echoes() || wireguard_mtu(&self.view, target).is_some())
        {
            self.take_response(target.range, round_trip);
        }
    }

    fn take_response(&mut self, range: IpNet, round_trip: u32) {
        let now = self.now();
        let Some((target, choice)) = self.view.targets.get(&range).zip(self.choices.get_mut(&range)) else { return };
        choice.direct_response(round_trip, now);
        if target.awaits_proof {
            self.overlay.send(Input::Proven(target.clone()));
        }
    }

    fn retry(&mut self, node: &str) {
        let now = self.now();
        for range in self.ranges.get(node).into_iter().flatten() {
            if let Some(choice) = self.choices.get_mut(range) {
                choice.retry(now);
            }
        }
    }

    fn sweep(&mut self) {
        let now = self.now();
        if self.sweep_due.is_none_or(|due| now < due) {
            return;
        }
        self.sweep_due = Some(now + SWEEP_INTERVAL);
        let next = self.ranges.range::<str, _>((Bound::Excluded(self.swept.as_str()), Bound::Unbounded)).next();
        // The empty name starts the next round.
        let node = next.map(|(node, _)| node.clone()).unwrap_or_default();
        self.retry(&node);
        self.swept = node;
    }

    fn send_probes(&mut self) {
        let now = self.now();
        let stamp = self.stamp();
        for (target, choice) in self.view.targets.values().zip(self.choices.values_mut()) {
            let due = choice.poll(now);
            if due.direct && target.obstacle.is_none() && target.protection != Protection::Relay {
                self.backend.probe(target, stamp, choice.is_relayed());
                let mtu = wireguard_mtu(&self.view, target);
                if (choice.trusts_echoes() || mtu.is_some())
                    && let Err(error) = send_echo(&mut self.echoes, self.backend.as_mut(), target, choice, stamp, mtu)
                {
                    tracing::debug!(node = target.node, %error, "failed to send an echo request");
                }
            }
            if due.relay {
                let is_ipv6 = target.range.addr().is_ipv6();
                let request = Message { is_response: false, is_ipv6, mode: choice.mode(), stamp };
                self.relay.send(&target.node, Channel::Probe, &request.encode());
            }
        }
    }

    fn update_routes(&mut self) {
        let pairs = self.view.targets.values().zip(self.choices.values());
        let relayed = pairs.filter(|(target, choice)| choice.is_relayed() || target.protection == Protection::Relay);
        let relayed: BTreeSet<IpNet> = relayed.map(|(target, _)| target.range).gather();
        if relayed != self.view.relayed {
            self.view.relayed.clone_from(&relayed);
            self.overlay.send(Input::Relayed(relayed));
        }
    }

    fn publish(&self) {
        let mut table = BTreeMap::<String, PeerPath>::new();
        for (target, choice) in self.view.targets.values().zip(self.choices.values()) {
            let may_be_former_name = target.obstacle == Some(Obstacle::SameAddress) && !target.is_ready;
            if may_be_former_name && !choice.is_relayed() {
                continue;
            }
            let peer = self.describe(target, choice);
            let known = table.entry(target.node.clone()).or_insert_with(|| peer.clone());
            let encryption = known.encryption.min(peer.encryption);
            if known.path < peer.path {
                *known = peer;
            }
            known.encryption = encryption;
        }
        self.paths.0.table.send_if_modified(|known| {
            log_moves(known, &table);
            let is_modified = *known != table;
            *known = table;
            is_modified
        });
    }

    fn describe(&self, target: &Target, choice: &Choice) -> PeerPath {
        // The probes of such a range test WireGuard, and not the path that it keeps meanwhile.
        let is_leaving_vxlan = target.protection == Protection::Wireguard && target.awaits_proof;
        let path = match choice.path() {
            _ if is_leaving_vxlan => Path::Direct,
            // That route has a proof of its own, which also holds where VXLAN and ICMP are filtered.
            _ if target.is_on_segment => Path::Direct,
            Path::Unreachable if !target.may_relay => Path::RelayOff,
            path => path,
        };
        let encryption = match target.protection {
            Protection::Wireguard if is_leaving_vxlan => Encryption::None,
            // The backend `wireguard-native` relays WireGuard's own datagrams.
            Protection::Wireguard if !path.uses_relay() || self.view.wireguard.is_none() => Encryption::Wireguard,
            Protection::Unneeded | Protection::Missing if !path.uses_relay() => Encryption::None,
            _ => Encryption::Tls,
        };
        let has_obstacle = path != Path::Direct && target.protection != Protection::Relay;
        PeerPath {
            path,
            encryption: Some(encryption),
            needs_encryption: target.needs_encryption,
            address: self.backend.address(target),
            round_trip_micros: choice.round_trip_micros().map(u64::from),
            obstacle: if has_obstacle { target.obstacle.or(choice.obstacle()) } else { None },
            server: None,
        }
    }
}

/// The size of the echo requests that probe WireGuard in a VXLAN cluster. They always take that link, so a reply on any path shows
/// that it carries the largest packets of pods to the node. That node proves the other direction.
fn wireguard_mtu(view: &View, target: &Target) -> Option<u32> {
    view.wireguard.filter(|_| target.protection == Protection::Wireguard).map(|(_, mtu)| mtu)
}

/// A request bypasses a route that does not lead to the direct path, because the node's agent may be down.
fn send_echo(
    echoes: &mut Echoes,
    backend: &mut dyn Backend,
    target: &Target,
    choice: &Choice,
    stamp: u32,
    size: Option<u32>,
) -> io::Result<()> {
    let source = overlay_address(target.own_range);
    let destination = overlay_address(target.range);
    let echo = echoes.socket(destination.is_ipv6())?;
    let sequence = echoes::sequence(stamp);
    let bypasses = choice.is_relayed() || target.awaits_proof || size.is_some();
    let packet = || echo.ip_packet(source, destination, sequence, size.unwrap_or_default());
    if (bypasses && backend.send_directly(target, &packet())) || size.is_some() {
        return Ok(());
    }
    echo.send(destination, sequence, 0)
}

fn log_moves(before: &BTreeMap<String, PeerPath>, after: &BTreeMap<String, PeerPath>) {
    for (node, peer) in after {
        let was_relayed = before.get(node).is_some_and(|known| known.path.uses_relay());
        match (was_relayed, peer.path.uses_relay()) {
            (false, true) => {
                let reason = peer.obstacle.map_or_else(|| "the pair needs encryption".to_owned(), |it| it.to_string());
                tracing::info!(node, %reason, "relaying the pod traffic of a node through a server");
            }
            (true, false) => tracing::info!(node, "no longer relaying the pod traffic of a node"),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use parking_lot::Mutex;

    use super::*;
    use crate::mailbox::mailbox;
    use crate::tests::{Space, config, is_root};

    /// Responds to each probe at once, and counts them by range.
    struct Responder(Paths, Arc<Mutex<BTreeMap<IpNet, u32>>>);

    impl Backend for Responder {
        fn update(&mut self, _view: &View) {}

        fn probe(&mut self, target: &Target, stamp: u32, _is_relayed: bool) {
            *self.1.lock().entry(target.range).or_default() += 1;
            self.0.responded(target.range, stamp);
        }
    }

    fn target(number: u32) -> Target {
        let range = |number: u32| IpNet::new(Ipv4Addr::from_bits(0x0a2a_0000 + (number << 8)).into(), 24).unwrap();
        Target {
            node: format!("n{number}"),
            range: range(number),
            own_range: range(0),
            address: None,
            hop: None,
            obstacle: None,
            is_on_segment: false,
            needs_encryption: false,
            protection: Protection::Unneeded,
            may_relay: true,
            awaits_proof: false,
            is_ready: true,
            is_metered: false,
        }
    }

    /// The probes that each of so many nodes gets in three minutes.
    async fn count_probes(nodes: u32) -> Vec<u32> {
        let config = config("0000e3a", "n0", std::path::Path::new(""));
        let counts = Arc::new(Mutex::new(BTreeMap::new()));
        let (overlay, _inbox) = mailbox::<Input>();
        let backend = Box::new(Responder(config.paths.clone(), counts.clone()));
        let mut selector = Selector::new(&config, backend, overlay.informer());
        let targets = (1..=nodes).map(target).map(|target| (target.range, target)).collect();
        config.paths.set_view(View { targets, ..View::default() });
        tokio::time::timeout(Duration::from_secs(180), selector.run()).await.unwrap_err();
        counts.lock().values().copied().collect()
    }

    #[test]
    fn direct_paths_are_probed_again_only_if_there_are_too_many_nodes_to_ping() {
        if !is_root() {
            return;
        }
        // The namespace has no routes, so the echo requests go nowhere.
        let [few, many] = Space::new().run(|| {
            let runtime =
                tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
            [128, 150].map(|nodes| runtime.block_on(count_probes(nodes)))
        });
        assert_eq!(few, [1; 128]);
        assert_eq!(many.len(), 150);
        assert!(many.iter().all(|count| (2..=3).contains(count)), "{many:?}");
    }
}
