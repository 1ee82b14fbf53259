//! Clients and hubs on a simulated network, with paused time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coracle_http::Io;
use coracle_http::progress::Progress;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, ReadHalf, WriteHalf, duplex, split};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use crate::connection::IDLE_TIMEOUT;
use crate::transport::{Channel, MAX_DATAGRAM, Relay, Route};
use crate::wire::Frame;
use crate::{Admission, Client, Connector, Hub, Nodes};

const SECOND: Duration = Duration::from_secs(1);
const LATENCY: Duration = Duration::from_millis(20);
const SOURCE: [u8; 4] = [198, 51, 100, 7];
const SERVERS: [&str; 3] = ["s1", "s2", "s3"];

type Name = &'static str;

/// The agents `a` and `b`, and three servers, of which `s3` has a node. Every node echoes probes as packets.
#[derive(Clone, Default)]
struct World(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    hubs: BTreeMap<Name, Hub>,
    clients: BTreeMap<Name, (Arc<Client>, Relay)>,
    wires: Vec<Wire>,
    /// Nodes and servers between which nothing new gets through.
    cuts: BTreeSet<(Name, Name)>,
    /// Nodes and servers of a release without the relay.
    old: BTreeSet<Name>,
    refusals: BTreeMap<Name, Admission>,
    /// The receiver, the sender and the size of each packet.
    packets: Vec<(Name, String, usize)>,
    dials: usize,
    bytes: usize,
    /// The next transfer waits this long for a radio.
    wake_delay: Duration,
}

struct Wire {
    ends: (Name, Name),
    is_silent: bool,
    hub_task: JoinHandle<()>,
}

struct Machine(World, Name);

impl Nodes for Machine {
    fn admission(&self, node: &str) -> Admission {
        self.0.0.lock().refusals.get(node).copied().unwrap_or(Admission::Granted)
    }

    fn invite(&self, node: &str) -> bool {
        let state = self.0.0.lock();
        let Some((node, (client, _))) = state.clients.get_key_value(node) else { return false };
        if !state.cuts.contains(&(*node, self.1)) && !state.old.contains(node) {
            client.accept_invitation(self.1);
        }
        true
    }
}

impl Connector for Machine {
    fn servers(&self) -> Vec<String> {
        SERVERS.map(str::to_owned).to_vec()
    }

    fn own_server(&self) -> Option<String> {
        SERVERS.contains(&self.1).then(|| self.1.to_owned())
    }

    fn connect<'a>(&'a self, server: &'a str) -> BoxFuture<'a, Option<(Io, Progress)>> {
        let server = SERVERS.into_iter().find(|known| *known == server).unwrap();
        let is_cut = self.0.0.lock().cuts.contains(&(self.1, server));
        Box::pin(async move {
            sleep(if is_cut { 5 * SECOND } else { 4 * LATENCY }).await;
            if is_cut { None } else { Some((self.0.connect(self.1, server)?, Progress::default())) }
        })
    }
}

impl World {
    fn new() -> Self {
        let world = Self::default();
        for server in SERVERS {
            let hub = Hub::new(Box::new(Machine(world.clone(), server)), (server == "s3").then(|| server.to_owned()));
            world.0.lock().hubs.insert(server, hub);
        }
        for node in ["a", "b", "s3"] {
            let client = Client::new(node.to_owned(), Box::new(Machine(world.clone(), node)));
            let relay = Relay::default();
            relay.attach(client.clone());
            let replies = relay.clone();
            let echo = move |sender: &str, bytes: &[u8]| replies.send(sender, Channel::Packets, bytes);
            relay.listen(Channel::Probe, Some(Arc::new(echo)));
            let state = world.0.clone();
            let record =
                move |sender: &str, bytes: &[u8]| state.lock().packets.push((node, sender.to_owned(), bytes.len()));
            relay.listen(Channel::Packets, Some(Arc::new(record)));
            tokio::spawn(client.clone().run(relay.clone()));
            world.0.lock().clients.insert(node, (client, relay));
        }
        world
    }

    fn connect(&self, node: Name, server: Name) -> Option<Io> {
        let mut state = self.0.lock();
        state.dials += 1;
        if state.old.contains(server) {
            return None;
        }
        if node == server {
            return state.hubs[server].connect_own_node();
        }
        let (client, near) = duplex(8 << 20);
        let (far, hub) = duplex(8 << 20);
        let (from_client, to_client) = split(near);
        let (from_hub, to_hub) = split(far);
        tokio::spawn(self.clone().carry(state.wires.len(), from_client, to_hub));
        tokio::spawn(self.clone().carry(state.wires.len(), from_hub, to_client));
        let hub_task =
            tokio::spawn(state.hubs[server].serve(node.to_owned(), SOURCE.into(), Box::new(hub), Progress::default()));
        state.wires.push(Wire { ends: (node, server), is_silent: false, hub_task });
        Some(Box::new(client))
    }

    /// Carries 500 KB a second, from behind a large buffer.
    async fn carry(self, wire: usize, mut from: ReadHalf<DuplexStream>, mut to: WriteHalf<DuplexStream>) {
        let mut buffer = vec![0; 10_000];
        loop {
            let count = from.read(&mut buffer).await.unwrap();
            let wake_delay = std::mem::take(&mut self.0.lock().wake_delay);
            sleep(LATENCY + wake_delay).await;
            if self.0.lock().wires[wire].is_silent {
                std::future::pending::<()>().await;
            }
            self.0.lock().bytes += count;
            if count == 0 || to.write_all(&buffer[..count]).await.is_err() {
                return to.shutdown().await.unwrap();
            }
        }
    }

    fn relay(&self, node: Name) -> Relay {
        self.0.lock().clients[node].1.clone()
    }

    fn silence(&self, node: Name, server: Name) {
        for wire in self.0.lock().wires.iter_mut().filter(|wire| wire.ends == (node, server)) {
            wire.is_silent = true;
        }
    }

    fn cut(&self, node: Name, server: Name) {
        self.0.lock().cuts.insert((node, server));
        self.silence(node, server);
    }

    fn open_connections(&self) -> usize {
        self.0.lock().wires.iter().filter(|wire| !wire.hub_task.is_finished()).count()
    }

    /// Probes from `a` until an echo returns, for at most this many seconds.
    async fn reaches(&self, peer: Name, seconds: u32) -> bool {
        self.0.lock().packets.clear();
        for _ in 0..4 * seconds {
            self.relay("a").send(peer, Channel::Probe, b"probe");
            sleep(SECOND / 4).await;
            if self.0.lock().packets.contains(&("a", peer.to_owned(), 5)) {
                sleep(SECOND / 4).await;
                return true;
            }
        }
        false
    }

    async fn connected() -> Self {
        let world = Self::new();
        assert!(world.reaches("b", 1).await);
        assert_eq!(world.relay("a").route("b"), through("s1"));
        world
    }
}

fn through(server: Name) -> Route {
    Route::Through(server.to_owned())
}

#[tokio::test(start_paused = true)]
async fn the_first_datagram_opens_the_route_and_disuse_closes_it() {
    let world = World::new();
    sleep(IDLE_TIMEOUT).await;
    assert_eq!(world.0.lock().dials, 0);
    for size in [MAX_DATAGRAM, MAX_DATAGRAM + 1, 0] {
        world.relay("a").send("b", Channel::Packets, &vec![7; size]);
        sleep(SECOND).await;
    }
    assert_eq!(world.0.lock().packets, [("b", "a".to_owned(), MAX_DATAGRAM), ("b", "a".to_owned(), 0)]);
    sleep(3 * IDLE_TIMEOUT).await;
    assert_eq!(world.0.lock().dials, 2);
    assert_eq!(world.open_connections(), 0);
    assert_eq!(world.relay("a").route("b"), Route::Unused);
    assert!(world.reaches("b", 1).await);
}

#[tokio::test(start_paused = true)]
async fn occasional_probes_cause_no_other_traffic() {
    let world = World::connected().await;
    world.0.lock().bytes = 0;
    for _ in 0..60 {
        sleep(60 * SECOND).await;
        assert!(world.reaches("b", 1).await);
    }
    let frame = Frame::Datagram { node: "a", channel: 0, payload: b"probe" };
    assert_eq!(world.0.lock().bytes, 60 * 4 * frame.encode().len());
}

#[tokio::test(start_paused = true)]
async fn a_radio_that_wakes_slowly_keeps_its_connection() {
    let world = World::connected().await;
    sleep(60 * SECOND).await;
    world.0.lock().wake_delay = 3 * SECOND;
    assert!(world.reaches("b", 4).await);
    assert_eq!(world.0.lock().dials, 2);
}

#[tokio::test(start_paused = true)]
async fn traffic_moves_to_another_server_when_either_node_loses_its_own() {
    for nodes in [&["a"][..], &["b"], &["a", "b"]] {
        let world = World::connected().await;
        for &node in nodes {
            world.cut(node, "s1");
        }
        assert!(world.reaches("b", 2).await, "{nodes:?}");
        assert_eq!(world.relay("b").route("a"), through("s2"));
    }
}

#[tokio::test(start_paused = true)]
async fn a_closed_connection_is_replaced_without_a_timeout() {
    let world = World::connected().await;
    world.0.lock().old.insert("s1");
    world.0.lock().wires.iter().for_each(|wire| wire.hub_task.abort());
    assert!(world.reaches("b", 1).await);
}

#[tokio::test(start_paused = true)]
async fn a_node_with_a_new_address_returns_to_the_only_server() {
    for node in ["a", "b"] {
        let world = World::connected().await;
        world.0.lock().old.extend(["s2", "s3"]);
        sleep(5 * SECOND).await;
        world.silence(node, "s1");
        assert!(world.reaches("b", 2).await, "{node}");
    }
}

#[tokio::test(start_paused = true)]
async fn nodes_find_the_one_server_that_both_reach() {
    let world = World::new();
    world.cut("a", "s1");
    world.cut("b", "s2");
    assert!(world.reaches("b", 2).await);
    assert_eq!(world.relay("a").route("b"), through("s3"));
}

#[tokio::test(start_paused = true)]
async fn the_node_of_a_server_is_reached_through_its_own_hub() {
    let world = World::connected().await;
    assert!(world.reaches("s3", 1).await);
    assert_eq!(world.relay("a").route("s3"), through("s3"));
    assert_eq!(world.relay("s3").route("a"), through("s3"));
    assert_eq!(world.relay("a").observed_ip(), Some(SOURCE.into()));
    let (mut copy, stream) = duplex(100);
    tokio::spawn(world.0.lock().hubs["s3"].serve(
        "s3".to_owned(),
        SOURCE.into(),
        Box::new(stream),
        Progress::default(),
    ));
    assert_eq!(copy.read(&mut [0]).await.unwrap(), 0, "another machine took the name of the server's node");
}

#[tokio::test(start_paused = true)]
async fn old_releases_are_retried_rarely_and_used_after_their_upgrade() {
    for (old, seconds) in [(&["b"][..], 11), (&SERVERS, 5)] {
        let world = World::new();
        world.0.lock().old.extend(old);
        assert!(!world.reaches("b", 100).await);
        assert_eq!(world.relay("a").route("b"), Route::Unreachable);
        assert!(world.0.lock().dials < 150);
        world.0.lock().old.clear();
        assert!(world.reaches("b", seconds).await);
    }
}

#[tokio::test(start_paused = true)]
async fn deletion_and_the_switch_apply_to_open_connections() {
    for (node, admission, route) in [
        ("a", Admission::NoNode, Route::Unreachable),
        ("b", Admission::NoNode, Route::Unreachable),
        ("a", Admission::Disabled, Route::Disabled),
    ] {
        let world = World::connected().await;
        world.0.lock().refusals.insert(node, Admission::Unknown);
        sleep(2 * SECOND).await;
        assert!(world.reaches("b", 1).await);
        world.0.lock().refusals.insert(node, admission);
        sleep(SECOND).await;
        assert!(!world.reaches("b", 5).await);
        assert_eq!(world.relay("a").route("b"), route);
        world.0.lock().refusals.clear();
        assert!(world.reaches("b", 11).await);
    }
}

#[tokio::test(start_paused = true)]
async fn a_flood_neither_delays_another_sender_nor_breaks_the_connection() {
    let world = World::connected().await;
    let flooder = world.relay("s3");
    world.cut("b", "s1");
    world.cut("b", "s2");
    assert!(world.reaches("b", 3).await);
    let end = Instant::now() + 10 * SECOND;
    tokio::spawn(async move {
        while Instant::now() < end {
            (0..100).for_each(|_| flooder.send("b", Channel::Packets, &[0; 1400]));
            sleep(LATENCY).await;
        }
    });
    sleep(SECOND).await;
    let dials = world.0.lock().dials;
    while Instant::now() + SECOND < end {
        assert!(world.reaches("b", 1).await);
        assert!(world.0.lock().packets.len() > 100);
    }
    assert_eq!(world.0.lock().dials, dials);
}

#[tokio::test(start_paused = true)]
async fn a_node_has_few_relay_connections_and_a_malformed_frame_ends_only_its_own() {
    let world = World::connected().await;
    let mut streams: Vec<Io> = (0..10).map(|_| world.connect("c", "s1").unwrap()).collect();
    sleep(SECOND).await;
    assert_eq!(world.open_connections(), 2 + 4);
    // A hub passes on no frame that only hubs send.
    streams[9].write_all(&Frame::Absent("b").encode()).await.unwrap();
    streams[9].write_all(b"\x01\0\0\0\0").await.unwrap();
    timeout(SECOND, streams[9].read_to_end(&mut Vec::new())).await.unwrap().unwrap();
    assert_eq!(world.open_connections(), 2 + 3);
    assert!(world.reaches("b", 1).await);
}
