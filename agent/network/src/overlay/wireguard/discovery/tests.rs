use super::*;

const NAMES: [&str; 2] = ["a", "b"];
const PUBLIC: [&str; 2] = ["198.51.100.1:4001", "198.51.100.2:4002"];
/// The routers between the two sites.
const DISTANCE: u8 = 3;

fn address(text: &str) -> SocketAddr {
    text.parse().unwrap()
}

fn contacts(peer: &str, is_relayed: bool) -> BTreeMap<String, Contact> {
    let observer = Contact { observed: Some(address("198.51.100.9:51820")), ..Contact::default() };
    [(peer.to_owned(), Contact { is_relayed, ..Contact::default() }), ("observer".to_owned(), observer)].into()
}

fn node(peer: &str, is_relayed: bool, now: Instant) -> Discovery {
    let mut node = Discovery::new(vec!["10.42.0.0/16".parse().unwrap()]);
    node.set_contacts(contacts(peer, is_relayed), now);
    node
}

fn offer(step: u8, endpoints: &[&str]) -> Message {
    Message::Offer(Offer { step, token: 7, endpoints: endpoints.iter().copied().map(address).collect() })
}

fn destinations(actions: &[Action]) -> Vec<SocketAddr> {
    actions.iter().filter_map(|it| if let Action::Send { flow, .. } = it { Some(flow.remote) } else { None }).collect()
}

/// Two nodes behind routers on which a probe that arrives too early spoils the port.
struct Sites {
    nodes: [Discovery; 2],
    /// How many routers each node is behind.
    depths: [u8; 2],
    is_open: [bool; 2],
    /// The relay drops the first offer of this step.
    lost_step: Option<u8>,
    stamps: Vec<u32>,
    now: Instant,
}

impl Sites {
    fn new(depths: [u8; 2], both_relay: bool) -> Self {
        let now = Instant::now();
        let nodes = [node("b", true, now), node("a", both_relay, now)];
        Self { nodes, depths, is_open: [false; 2], lost_step: None, stamps: Vec::new(), now }
    }

    /// Runs for ten seconds. Both nodes send before either receives, so that their messages cross.
    fn run(&mut self) {
        for _ in 0..200 {
            self.now += Duration::from_millis(50);
            let now = self.now;
            let actions = self.nodes.each_mut().map(|node| node.poll(None, now));
            for (from, actions) in actions.into_iter().enumerate() {
                actions.into_iter().for_each(|action| self.carry(from, action));
            }
        }
    }

    fn carry(&mut self, from: usize, action: Action) {
        let to = 1 - from;
        let source = address(PUBLIC[from]);
        match action {
            Action::Relay(observer, Message::Query) => {
                self.nodes[from].take_message(&observer, Message::Observed(source), self.now);
            }
            Action::Relay(_, Message::Offer(offer)) if self.lost_step == Some(offer.step) => self.lost_step = None,
            Action::Relay(_, message) => self.nodes[to].take_message(NAMES[from], message, self.now),
            Action::Send { flow, ttl, probe } => {
                assert_eq!(flow.remote, address(PUBLIC[to]));
                self.is_open[from] |= ttl > self.depths[from];
                if ttl > self.depths[from] + DISTANCE {
                    assert!(self.is_open[to], "a probe with TTL {ttl} came too early at depths {:?}", self.depths);
                }
                if ttl > self.depths[from] + DISTANCE + self.depths[to] {
                    self.nodes[to].take_probe(source.into(), probe, self.now);
                }
            }
            Action::Responded { stamp, .. } => self.stamps.push(stamp),
            Action::Retry(_) => {}
        }
    }
}

#[test]
fn both_routers_are_open_before_a_probe_reaches_either() {
    for depths in [[1, 1], [1, 2], [2, 1], [1, 3], [3, 3]] {
        for both_relay in [false, true] {
            let mut sites = Sites::new(depths, both_relay);
            sites.run();
            assert_eq!(sites.nodes[0].proven("b"), Some(address(PUBLIC[1]).into()));
            assert_eq!(sites.nodes[1].proven("a"), Some(address(PUBLIC[0]).into()));
        }
    }
}

#[test]
fn an_attempt_outlasts_the_loss_of_any_offer() {
    for step in 0..=TTLS.len() as u8 {
        let mut sites = Sites { lost_step: Some(step), ..Sites::new([1, 2], false) };
        sites.run();
        assert_eq!(sites.lost_step, None);
        sites.nodes[0].probe("b", 5);
        sites.nodes[1].probe("a", 5);
        sites.run();
        assert_eq!(sites.stamps, [5, 5], "step {step}");
    }
}

#[test]
fn probes_get_responses_again_after_the_peer_has_restarted() {
    let mut sites = Sites::new([1, 1], true);
    for stamp in [5, 6] {
        sites.run();
        sites.nodes[0].probe("b", stamp);
        sites.run();
        sites.nodes[1] = node("a", true, sites.now);
    }
    assert_eq!(sites.stamps, [5, 6]);
}

#[test]
fn attempts_become_rare_and_end_with_the_relay() {
    let start = Instant::now();
    let mut node = node("b", true, start);
    let mut attempts = Vec::new();
    for second in 0..4000 {
        let now = start + Duration::from_secs(second);
        node.set_contacts(contacts("b", second < 2000), now);
        if node.poll(None, now).iter().any(|action| matches!(action, Action::Relay(_, Message::Query))) {
            attempts.push(second);
        }
    }
    assert_eq!(attempts, [0, 80, 180, 380, 780, 1390]);
    assert!(!node.is_active());
}

#[test]
fn an_offer_causes_few_probes_and_none_to_special_addresses() {
    let now = Instant::now();
    let mut node = node("b", false, now);
    let special = ["127.0.0.1:4000", "[fe80::1]:4000", "239.1.1.1:4000", "10.42.0.7:4000", "192.0.2.1:53"];
    let usable = ["192.0.2.1:4001", "192.0.2.1:4002", "192.0.2.1:4003", "192.0.2.1:4004", "192.0.2.1:4005"];
    node.take_message("unknown", offer(1, &usable), now);
    assert!(!node.is_active());
    for step in [1, 1, u8::MAX, 0, 1, 2] {
        node.take_message("b", offer(step, &[special, usable].concat()), now);
    }
    node.probe("b", 5);
    assert_eq!(destinations(&node.poll(None, now)), usable.map(address)[..ENDPOINTS_MAX]);
}

#[test]
fn only_a_response_with_the_token_proves_an_endpoint() {
    let now = Instant::now();
    let mut node = node("b", false, now);
    node.take_message("b", offer(1, &[]), now);
    let token = node.sessions["b"].token;
    let flow = Flow::from(address(PUBLIC[1]));
    for is_response in [false, true] {
        node.take_probe(flow, Probe { is_response, token: !token, stamp: 5 }, now);
    }
    assert!(destinations(&node.poll(None, now)).is_empty());

    node.take_probe(flow, Probe { is_response: false, token, stamp: 5 }, now);
    node.probe("b", 6);
    assert_eq!(destinations(&node.poll(None, now)), [flow.remote; 2], "a response, and a request to the same source");
    assert_eq!(node.proven("b"), None);

    let response = Probe { is_response: true, token, stamp: 6 };
    node.take_probe(flow, response, now);
    node.take_probe(address("192.0.2.1:4000").into(), response, now);
    assert_eq!(node.proven("b"), Some(flow), "the faster path wins");
}

#[test]
fn an_offer_has_what_the_server_and_the_queried_nodes_have_observed() {
    let now = Instant::now();
    let mut node = node("b", true, now);
    assert_eq!(node.poll(None, now), [Action::Relay("observer".into(), Message::Query)]);
    node.take_message("observer", Message::Observed(address(PUBLIC[0])), now);
    node.take_message("b", Message::Observed(address(PUBLIC[1])), now);
    let actions = node.poll("198.51.100.1".parse().ok(), now + QUERY_TIMEOUT);
    let [Action::Relay(_, Message::Offer(offer))] = &actions[..] else { panic!("{actions:?}") };
    assert_eq!(offer.endpoints, [PUBLIC[0], "198.51.100.1:51820"].map(address));
}
