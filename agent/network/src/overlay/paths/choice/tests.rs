//! Two choices on a simulated network.

use std::collections::VecDeque;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;

const TERMS: Terms = Terms { may_relay: true, is_ready: true, is_metered: false };
const HOUR: u64 = 3600;

#[derive(Clone, Copy)]
enum Packet {
    DirectRequest(bool),
    DirectResponse,
    RelayRequest(Mode),
    RelayResponse(Mode),
}

struct Pair {
    nodes: [Choice; 2],
    /// The share of each node's direct packets that arrive.
    direct: [f64; 2],
    has_relay: bool,
    /// Each direct probe of the first node gets an echo through the relay.
    has_relayed_echoes: bool,
    delay: u64,
    now: u64,
    underway: VecDeque<(u64, usize, Packet)>,
    random: StdRng,
}

/// What the first node did in a period.
#[derive(Debug, Default, PartialEq, Eq)]
struct Counts {
    direct: u32,
    relay: u32,
    moves: u32,
}

impl Pair {
    fn new(terms: Terms, direct: [f64; 2]) -> Self {
        let nodes = [0, 130].map(|start| Choice::new(terms, false, start));
        let random = StdRng::seed_from_u64(1);
        Self {
            nodes,
            direct,
            has_relay: true,
            has_relayed_echoes: false,
            delay: 20,
            now: 0,
            underway: VecDeque::new(),
            random,
        }
    }

    fn relayed(terms: Terms) -> Self {
        let mut pair = Self::new(terms, [0.0; 2]);
        pair.run(3);
        assert_eq!(pair.paths(), [Path::Relayed; 2]);
        pair.run(120);
        pair
    }

    fn paths(&self) -> [Path; 2] {
        self.nodes.each_ref().map(Choice::path)
    }

    fn retry(&mut self) {
        self.nodes[0].retry(self.now);
    }

    fn send(&mut self, from: usize, packet: Packet) {
        let arrives = match packet {
            Packet::DirectRequest(_) | Packet::DirectResponse => self.random.random_bool(self.direct[from]),
            Packet::RelayRequest(_) | Packet::RelayResponse(_) => self.has_relay,
        };
        if arrives {
            self.underway.push_back((self.now + self.delay, 1 - from, packet));
        }
    }

    fn deliver(&mut self, to: usize, packet: Packet) {
        match packet {
            Packet::DirectRequest(is_relayed) => {
                self.nodes[to].direct_request(is_relayed, self.now);
                self.send(to, Packet::DirectResponse);
            }
            Packet::DirectResponse => self.nodes[to].direct_response(1, self.now),
            Packet::RelayRequest(mode) => {
                if self.nodes[to].relay_request(mode, self.now) {
                    self.send(to, Packet::RelayResponse(self.nodes[to].mode()));
                }
            }
            Packet::RelayResponse(mode) => self.nodes[to].relay_response(mode, 2, self.now),
        }
    }

    fn run(&mut self, seconds: u64) -> Counts {
        let mut counts = Counts::default();
        for now in (self.now..=self.now + seconds * 1000).step_by(10) {
            self.now = now;
            let was_relayed = self.nodes[0].is_relayed();
            while let Some((_, to, packet)) = self.underway.pop_front_if(|(at, ..)| *at <= now) {
                self.deliver(to, packet);
            }
            let dues = self.nodes.each_mut().map(|node| node.poll(now));
            for (from, due) in dues.into_iter().enumerate() {
                if due.direct {
                    self.send(from, Packet::DirectRequest(self.nodes[from].is_relayed()));
                }
                if due.relay {
                    self.send(from, Packet::RelayRequest(self.nodes[from].mode()));
                }
            }
            if dues[0].direct && self.has_relayed_echoes && self.nodes[0].trusts_echoes() {
                self.nodes[0].direct_response(1, now);
            }
            counts.direct += u32::from(dues[0].direct);
            counts.relay += u32::from(dues[0].relay);
            counts.moves += u32::from(was_relayed != self.nodes[0].is_relayed());
        }
        counts
    }
}

#[test]
fn a_direct_path_costs_one_probe() {
    let mut pair = Pair::new(TERMS, [1.0; 2]);
    assert_eq!(pair.run(HOUR), Counts { direct: 1, relay: 0, moves: 0 });
    assert_eq!(pair.paths(), [Path::Direct; 2]);
    assert_eq!(pair.nodes[0].due(), None);
}

#[test]
fn an_idle_relayed_pair_only_retries_the_direct_path() {
    assert_eq!(Pair::relayed(TERMS).run(HOUR), Counts { direct: 120, relay: 0, moves: 0 });
    let metered = Terms { is_metered: true, ..TERMS };
    assert_eq!(Pair::relayed(metered).run(HOUR), Counts { direct: 60, relay: 0, moves: 0 });
}

#[test]
fn a_path_that_works_in_one_direction_is_not_direct() {
    let mut pair = Pair::new(TERMS, [1.0, 0.0]);
    assert_eq!(pair.run(600).moves, 1);
    assert_eq!(pair.paths(), [Path::Relayed; 2]);
    assert_eq!(pair.nodes.each_ref().map(Choice::obstacle), [Some(Obstacle::NoResponse), Some(Obstacle::OneWay)]);
}

#[test]
fn silence_on_both_paths_moves_nothing() {
    let mut pair = Pair { has_relay: false, ..Pair::new(TERMS, [0.0; 2]) };
    assert_eq!(pair.run(600).moves, 0);
    assert_eq!(pair.paths(), [Path::Unreachable; 2]);
    pair.has_relay = true;
    pair.direct = [1.0; 2];
    assert_eq!(pair.run(60).moves, 0);
    assert_eq!(pair.paths(), [Path::Direct; 2]);

    let mut pair = Pair { has_relay: false, ..Pair::relayed(TERMS) };
    pair.retry();
    assert_eq!(pair.run(600).moves, 0);
    assert_eq!(pair.nodes[0].path(), Path::RelayLost);
}

#[test]
fn a_node_that_is_off_is_not_sought_through_the_relay_until_it_is_ready() {
    let mut pair = Pair { has_relay: false, ..Pair::new(Terms { is_ready: false, ..TERMS }, [0.0; 2]) };
    assert_eq!(pair.run(600).relay, QUICK_PROBES);
    pair.has_relay = true;
    pair.nodes[0].set_terms(TERMS, pair.now);
    pair.run(2);
    assert_eq!(pair.paths(), [Path::Relayed; 2]);
}

#[test]
fn both_nodes_return_once_whatever_the_delay_and_also_without_the_relay() {
    for (delay, has_relay) in [(10, true), (400, true), (900, true), (10, false)] {
        let mut pair = Pair { direct: [1.0; 2], delay, has_relay, ..Pair::relayed(TERMS) };
        assert_eq!(pair.run(60).moves, 1, "{delay} ms");
        assert_eq!(pair.paths(), [Path::Direct; 2], "{delay} ms");
        assert_eq!(pair.run(600), Counts::default(), "{delay} ms");
    }
}

#[test]
fn echoes_through_a_recovered_relay_do_not_prove_the_direct_path() {
    let mut pair = Pair { has_relay: false, ..Pair::relayed(TERMS) };
    pair.retry();
    pair.run(100);
    pair.has_relay = true;
    pair.delay = 400;
    pair.has_relayed_echoes = true;
    assert_eq!(pair.run(100).moves, 0);
    assert_eq!(pair.paths(), [Path::Relayed; 2]);
}

#[test]
fn a_lossy_direct_path_is_kept() {
    let mut pair = Pair { delay: 200, ..Pair::new(TERMS, [0.9; 2]) };
    for _ in 0..1000 {
        pair.retry();
        assert_eq!(pair.run(3).moves, 0);
    }
}

#[test]
fn a_flapping_direct_path_is_given_up() {
    let mut pair = Pair::relayed(TERMS);
    let mut moves = 0;
    for share in [1.0, 0.0].repeat(50) {
        pair.direct = [share; 2];
        pair.retry();
        moves += pair.run(10).moves;
    }
    assert_eq!(moves, 4);
}

#[test]
fn a_node_that_has_forgotten_the_relay_follows_the_other_at_once() {
    let mut pair = Pair { direct: [1.0, 0.0], ..Pair::relayed(TERMS) };
    pair.nodes[0] = Choice::new(TERMS, false, pair.now);
    pair.run(1);
    assert_eq!(pair.paths(), [Path::Relayed; 2]);
}

#[test]
fn a_node_whose_switch_is_off_neither_uses_nor_proves_the_relay() {
    let mut pair = Pair::relayed(TERMS);
    pair.nodes[0].set_terms(Terms { may_relay: false, ..TERMS }, pair.now);
    pair.nodes[1].retry(pair.now);
    assert_eq!(pair.run(60).relay, 0);
    assert_eq!(pair.paths(), [Path::Unreachable, Path::RelayLost]);
}
