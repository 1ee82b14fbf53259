//! Which node answers for each address of the pool.
//!
//! The leader polls the nodes that announce addresses, over the link that serves `kubectl logs`: nothing is written while nothing
//! changes, and a node that died is known within two seconds. While no server leads, nodes go on with what they announce; one that
//! was cut off gives an address up when it receives another node's announcement of it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::client::resource::{ENDPOINT_SLICES, NODES, SERVICES};
use coracle_apimachinery::client::{Backoff, Informer, Key, Subscription};
use coracle_apimachinery::load_balancer::{AddressPool, Announcements};
use coracle_apimachinery::ordering::Gather;
use coracle_controller_runtime::{EventType, Events, Term};
use futures::future::{BoxFuture, join_all};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::{by_service, candidates, ingress, is_load_balancer, may_balance, only_nodes};

/// How often nodes that announce addresses are polled, and how long they may take to answer.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const POLL_TIMEOUT: Duration = Duration::from_millis(600);
/// A node that did not answer so many polls in a row is lost, and not polled for a while.
const LOST_AFTER: u32 = 2;
const LOST_NODE_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Pauses while something is unsettled.
const RETRY: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(2));
/// Changes of objects within this time are one pass.
const BATCH_DELAY: Duration = Duration::from_millis(20);
/// Pause while there is no address to announce; changes of Services end it.
const IDLE_INTERVAL: Duration = Duration::from_secs(3600);

/// The way to nodes that announce addresses.
pub trait Announcers: Send + Sync {
    /// Has a node announce these addresses and no others (`None`: whichever it does). What it says then, if it answers.
    fn announce<'a>(
        &'a self,
        node: &'a str,
        addresses: Option<&'a BTreeSet<IpAddr>>,
    ) -> BoxFuture<'a, Option<Announcements>>;

    /// Changes when a node comes or goes.
    fn changes(&self) -> watch::Receiver<u64>;
}

/// An address that is to be announced.
#[derive(Clone, Debug)]
struct Address {
    service: Key,
    /// The nodes with endpoints, if no other may answer.
    only: Option<BTreeSet<String>>,
}

impl Address {
    fn allows(&self, node: &str) -> bool {
        self.only.as_ref().is_none_or(|only| only.contains(node))
    }
}

/// Starts the loop.
pub(super) fn start(term: &Term, pool: &AddressPool, announcers: &Arc<dyn Announcers>) {
    let [services, nodes, slices] = [&SERVICES, &NODES, &ENDPOINT_SLICES].map(|resource| term.informers.of(resource));
    let changed = Arc::new(Notify::new());
    let subscribe = |informer: &Arc<Informer>| {
        let changed = changed.clone();
        informer.subscribe(move |_| changed.notify_one())
    };
    let subscriptions: Arc<[Subscription]> = [&services, &nodes, &slices].map(subscribe).into();
    let events = term.recorder.events(&term.api("service-controller"), "service-controller");
    let (pool, announcers) = (pool.clone(), announcers.clone());
    term.start_task("load-balancer-announcer", move || {
        let worker = Worker {
            pool: pool.clone(),
            announcers: announcers.clone(),
            events: events.clone(),
            services: services.clone(),
            nodes: nodes.clone(),
            slices: slices.clone(),
            changed: changed.clone(),
            _subscriptions: subscriptions.clone(),
        };
        worker.run()
    });
}

struct Worker {
    pool: AddressPool,
    announcers: Arc<dyn Announcers>,
    events: Events,
    services: Arc<Informer>,
    nodes: Arc<Informer>,
    slices: Arc<Informer>,
    /// An object has changed.
    changed: Arc<Notify>,
    _subscriptions: Arc<[Subscription]>,
}

impl Worker {
    async fn run(self) {
        for informer in [&self.services, &self.nodes, &self.slices] {
            informer.synced().await;
        }
        let (mut state, mut links) = (State::default(), self.announcers.changes());
        let mut retry = Backoff::new(RETRY.0, RETRY.1);
        let (mut wanted, mut ready) = self.observe();
        loop {
            let before = state.holders.clone();
            let is_settled = state.step(&*self.announcers, &wanted, &ready).await;
            self.record(&before, &state.holders, &wanted);
            let pause = match is_settled {
                true if wanted.is_empty() => IDLE_INTERVAL,
                true => POLL_INTERVAL,
                false => retry.delay(),
            };
            if is_settled {
                retry.reset();
            }
            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                changed = links.changed() => if changed.is_err() { return },
                () = self.changed.notified() => {
                    tokio::time::sleep(BATCH_DELAY).await;
                    (wanted, ready) = self.observe();
                }
            }
        }
    }

    /// The addresses that are to be announced, and the nodes that may.
    fn observe(&self) -> (BTreeMap<IpAddr, Address>, BTreeSet<String>) {
        let mut wanted = BTreeMap::new();
        let (services, _) = candidates(&self.services, &self.nodes);
        let slices = by_service(&self.slices);
        for (object, service) in services.iter().filter(|(_, service)| is_load_balancer(service)) {
            let only = only_nodes(&slices, object, service);
            for ip in ingress(service).into_iter().filter(|ip| self.pool.contains(*ip)) {
                wanted.insert(ip, Address { service: object.key.clone(), only: only.clone() });
            }
        }
        let nodes = self.nodes.read();
        let ready = nodes.iter().filter(|object| object.decode::<Node>().is_ok_and(|node| may_balance(object, &node)));
        (wanted, ready.map(|object| object.key.name().to_owned()).collect())
    }

    /// Says on Services which node answers for them now.
    fn record(&self, before: &Holders, now: &Holders, wanted: &BTreeMap<IpAddr, Address>) {
        for (ip, node) in now.iter().filter(|(ip, node)| before.get(*ip) != Some(*node)) {
            tracing::info!(%ip, node, "announcing a load balancer address");
            let service = wanted.get(ip).and_then(|address| self.services.get(&address.service));
            let Some(service) = service else { continue };
            // Reason and text are MetalLB's.
            let text = format!("announcing {ip} from node {node:?} with protocol \"layer2\"");
            self.events.record(&SERVICES, &service, EventType::Normal, "nodeAssigned", text);
        }
    }
}

/// Which node announces an address.
type Holders = BTreeMap<IpAddr, String>;

/// What is known in this term of leadership.
#[derive(Debug, Default)]
struct State {
    holders: Holders,
    /// What nodes announce, as they said last. Those who announce nothing are not here.
    announced: BTreeMap<String, BTreeSet<IpAddr>>,
    /// Polls in a row that a node did not answer, and when the last one was.
    silent: BTreeMap<String, (u32, Instant)>,
    /// Addresses on whose network segment some node is: only such nodes can announce them.
    near: BTreeSet<IpAddr>,
}

impl State {
    /// Brings the nodes nearer to what is wanted. False while something is unsettled.
    async fn step(
        &mut self,
        announcers: &dyn Announcers,
        wanted: &BTreeMap<IpAddr, Address>,
        ready: &BTreeSet<String>,
    ) -> bool {
        let keeps = |ip: &IpAddr, node: &str| wanted.get(ip).is_some_and(|address| address.allows(node));
        self.holders.retain(|ip, node| ready.contains(&*node) && keeps(ip, node));
        self.near.retain(|ip| wanted.contains_key(ip));
        let lacks = |(ip, address): (&IpAddr, &Address)| {
            !self.holders.contains_key(ip) && ready.iter().any(|node| address.allows(node))
        };
        if wanted.iter().any(lacks) {
            let reports = self.survey(announcers, wanted, ready).await;
            place(wanted, &reports, &self.near, &mut self.holders);
        }
        let mut sets: BTreeMap<String, BTreeSet<IpAddr>> =
            self.announced.keys().map(|node| (node.clone(), BTreeSet::new())).gather();
        for (ip, node) in &self.holders {
            sets.entry(node.clone()).or_default().insert(*ip);
        }
        // Whoever loses an address is notified before another node announces it.
        let loses = |(node, set): &(String, BTreeSet<IpAddr>)| {
            self.announced.get(node).is_some_and(|announced| !announced.is_subset(set))
        };
        let (losers, others): (Vec<_>, Vec<_>) = sets.into_iter().partition(loses);
        let is_settled = self.order(announcers, losers).await;
        self.order(announcers, others).await && is_settled
    }

    /// What the nodes announce that may get an address.
    async fn survey(
        &mut self,
        announcers: &dyn Announcers,
        wanted: &BTreeMap<IpAddr, Address>,
        ready: &BTreeSet<String>,
    ) -> BTreeMap<String, Announcements> {
        let is_lost = |node: &&String| {
            self.silent
                .get(*node)
                .is_some_and(|(polls, at)| *polls >= LOST_AFTER && at.elapsed() < LOST_NODE_POLL_INTERVAL)
        };
        let polled: Vec<&String> = ready.iter().filter(|node| !is_lost(node)).collect();
        let answers = join_all(polled.iter().map(|node| poll(announcers, node, None))).await;
        let mut reports = BTreeMap::new();
        for (node, answer) in polled.into_iter().zip(answers) {
            let Some(report) = answer else {
                self.miss(node);
                continue;
            };
            self.silent.remove(node);
            if !report.addresses.is_empty() {
                self.announced.insert(node.clone(), report.addresses.clone());
            }
            self.near.extend(wanted.keys().copied().filter(|ip| is_near(&report, *ip)));
            reports.insert(node.clone(), report);
        }
        reports
    }

    /// Has nodes announce these addresses and no others. False when one of them does not.
    async fn order(&mut self, announcers: &dyn Announcers, sets: Vec<(String, BTreeSet<IpAddr>)>) -> bool {
        let answers = join_all(sets.iter().map(|(node, set)| poll(announcers, node, Some(set)))).await;
        let mut all = true;
        for ((node, set), answer) in sets.into_iter().zip(answers) {
            let Some(report) = answer else {
                all = false;
                if self.miss(&node) {
                    tracing::warn!(node, "a node that announces load balancers is unresponsive; other nodes take over");
                    self.holders.retain(|_, holder| *holder != node);
                    self.announced.remove(&node);
                }
                continue;
            };
            self.silent.remove(&node);
            for ip in set.difference(&report.addresses) {
                // It has no link for it any more.
                all = false;
                self.holders.remove(ip);
            }
            match report.addresses.is_empty() {
                true => drop(self.announced.remove(&node)),
                false => drop(self.announced.insert(node, report.addresses)),
            }
        }
        all
    }

    /// Counts a poll without answer; true when the node is lost.
    fn miss(&mut self, node: &str) -> bool {
        let now = Instant::now();
        let (polls, at) = self.silent.entry(node.to_owned()).or_insert((0, now));
        (*polls, *at) = (polls.saturating_add(1), now);
        *polls >= LOST_AFTER
    }
}

async fn poll(announcers: &dyn Announcers, node: &str, addresses: Option<&BTreeSet<IpAddr>>) -> Option<Announcements> {
    tokio::time::timeout(POLL_TIMEOUT, announcers.announce(node, addresses)).await.ok().flatten()
}

/// Whether a node has a link in the network of an address.
fn is_near(report: &Announcements, ip: IpAddr) -> bool {
    report.networks.iter().filter_map(|text| text.parse::<IpNet>().ok()).any(|network| network.contains(&ip))
}

/// Finds a node for each address that has none: one in the address's network, else, where there is none, any with that family;
/// of these who announces the address already, else who has the fewest.
fn place(
    wanted: &BTreeMap<IpAddr, Address>,
    reports: &BTreeMap<String, Announcements>,
    near: &BTreeSet<IpAddr>,
    holders: &mut Holders,
) {
    for (ip, address) in wanted {
        if holders.contains_key(ip) {
            continue;
        }
        let has_family = |report: &Announcements| report.networks.iter().any(|text| text.contains(':') == ip.is_ipv6());
        let can = |report: &Announcements| if near.contains(ip) { is_near(report, *ip) } else { has_family(report) };
        let able = reports.iter().filter(|(node, report)| address.allows(node) && can(report));
        let burden = |node: &str| holders.values().filter(|holder| *holder == node).count();
        let chosen = able.min_by_key(|(node, report)| (!report.addresses.contains(ip), burden(node), *node));
        if let Some(node) = chosen.map(|(node, _)| node.clone()) {
            holders.insert(*ip, node);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::future::FutureExt;
    use parking_lot::Mutex;

    /// Nodes by name: what they announce, and whether they answer.
    #[derive(Default)]
    struct Nodes {
        nodes: Mutex<BTreeMap<String, (Announcements, bool)>>,
        changes: watch::Sender<u64>,
    }

    impl Announcers for Nodes {
        fn announce<'a>(
            &'a self,
            node: &'a str,
            addresses: Option<&'a BTreeSet<IpAddr>>,
        ) -> BoxFuture<'a, Option<Announcements>> {
            let mut nodes = self.nodes.lock();
            let Some((report, true)) = nodes.get_mut(node) else { return std::future::pending().boxed() };
            if let Some(addresses) = addresses {
                report.addresses.clone_from(addresses);
            }
            let answer = report.clone();
            let alive = nodes.values().filter(|(_, alive)| *alive);
            let all: Vec<IpAddr> = alive.flat_map(|(report, _)| report.addresses.iter().copied()).collect();
            assert_eq!(all.len(), all.iter().collect::<BTreeSet<_>>().len(), "two nodes announce one address");
            std::future::ready(Some(answer)).boxed()
        }

        fn changes(&self) -> watch::Receiver<u64> {
            self.changes.subscribe()
        }
    }

    impl Nodes {
        fn new(all: &[(&str, &str)]) -> Self {
            let nodes = Self::default();
            for (name, network) in all {
                let report = Announcements { networks: vec![(*network).to_owned()], ..Announcements::default() };
                nodes.nodes.lock().insert((*name).to_owned(), (report, true));
            }
            nodes
        }

        fn set_alive(&self, node: &str, alive: bool) {
            self.nodes.lock().get_mut(node).unwrap().1 = alive;
        }
    }

    fn wanted(all: &[(&str, Option<&[&str]>)]) -> BTreeMap<IpAddr, Address> {
        let address = |only: &Option<&[&str]>| Address {
            service: Key::new("n", "s"),
            only: only.map(|only| only.iter().map(|node| (*node).to_owned()).collect()),
        };
        all.iter().map(|(ip, only)| (ip.parse().unwrap(), address(only))).collect()
    }

    fn names(all: &[&str]) -> BTreeSet<String> {
        all.iter().map(|name| (*name).to_owned()).collect()
    }

    /// Steps until all is settled; who has which address, and how long it took.
    async fn settle(
        state: &mut State,
        nodes: &Nodes,
        wanted: &BTreeMap<IpAddr, Address>,
        ready: &[&str],
    ) -> (String, Duration) {
        let begin = Instant::now();
        while !state.step(nodes, wanted, &names(ready)).await {
            tokio::time::sleep(RETRY.0).await;
        }
        let held: Vec<String> = state.holders.iter().map(|(ip, node)| format!("{ip}={node}")).collect();
        (held.join(" "), begin.elapsed())
    }

    const NETWORK: &str = "192.0.2.0/24";
    const TWO: [(&str, Option<&[&str]>); 2] = [("192.0.2.100", None), ("192.0.2.101", None)];

    #[tokio::test(start_paused = true)]
    async fn another_node_takes_over_within_two_seconds_and_keeps_what_it_has() {
        let nodes = Nodes::new(&[("a", NETWORK), ("b", NETWORK), ("far", "198.51.100.0/24")]);
        let (mut state, wanted, ready) = (State::default(), wanted(&TWO), ["a", "b", "far"]);
        assert_eq!(settle(&mut state, &nodes, &wanted, &ready).await.0, "192.0.2.100=a 192.0.2.101=b");
        nodes.set_alive("a", false);
        let (held, took) = settle(&mut state, &nodes, &wanted, &ready).await;
        assert_eq!(held, "192.0.2.100=b 192.0.2.101=b");
        assert!(took + POLL_INTERVAL < Duration::from_secs(2), "{took:?}");
        // It was started anew.
        nodes.nodes.lock().get_mut("a").unwrap().0.addresses.clear();
        nodes.set_alive("a", true);
        assert_eq!(settle(&mut state, &nodes, &wanted, &ready).await.0, "192.0.2.100=b 192.0.2.101=b");
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_leader_leaves_addresses_where_they_are() {
        let nodes = Nodes::new(&[("a", NETWORK), ("b", NETWORK)]);
        nodes.nodes.lock().get_mut("b").unwrap().0.addresses =
            ["192.0.2.100", "192.0.2.101", "192.0.2.9"].map(|ip| ip.parse().unwrap()).into();
        let (held, _) = settle(&mut State::default(), &nodes, &wanted(&TWO), &["a", "b"]).await;
        assert_eq!(held, "192.0.2.100=b 192.0.2.101=b");
        assert_eq!(nodes.nodes.lock()["b"].0.addresses.len(), 2, "what nobody wants is given up");
    }

    #[tokio::test(start_paused = true)]
    async fn nodes_that_are_not_ready_or_have_no_endpoint_give_addresses_up() {
        let nodes = Nodes::new(&[("a", NETWORK), ("b", NETWORK)]);
        let (mut state, one) = (State::default(), [("192.0.2.100", None)]);
        assert_eq!(settle(&mut state, &nodes, &wanted(&one), &["a", "b"]).await.0, "192.0.2.100=a");
        assert_eq!(settle(&mut state, &nodes, &wanted(&one), &["b"]).await.0, "192.0.2.100=b");
        let local: [(&str, Option<&[&str]>); 1] = [("192.0.2.100", Some(&["a"]))];
        assert_eq!(settle(&mut state, &nodes, &wanted(&local), &["a", "b"]).await.0, "192.0.2.100=a");
        let nobody: [(&str, Option<&[&str]>); 1] = [("192.0.2.100", Some(&[]))];
        assert_eq!(settle(&mut state, &nodes, &wanted(&nobody), &["a", "b"]).await.0, "");
        assert!(nodes.nodes.lock().values().all(|(report, _)| report.addresses.is_empty()));
    }

    #[tokio::test(start_paused = true)]
    async fn an_address_of_no_nodes_network_is_announced_by_any_with_its_family() {
        let nodes = Nodes::new(&[("a", "2001:db8::/64"), ("b", NETWORK)]);
        let routed = [("203.0.113.5", None)];
        assert_eq!(settle(&mut State::default(), &nodes, &wanted(&routed), &["a", "b"]).await.0, "203.0.113.5=b");
    }
}
