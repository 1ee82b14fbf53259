//! A priority level on a simulated clock.

use super::*;
use std::collections::BTreeMap;
use std::time::Duration;

const QUEUING: Queuing = Queuing { queues: 64, hand_size: 6, length_limit: 50 };
const SERVICE: Duration = Duration::from_millis(10);

/// Callers that send the next request when one is answered.
struct World {
    queues: Queues<u64, u64>,
    now: Instant,
    /// By the time when it ends.
    running: BTreeMap<(Instant, usize), (u64, Ticket)>,
    served: BTreeMap<u64, u32>,
    refused: u32,
}

impl World {
    fn new(kind: LevelKind, limit: u32) -> World {
        let now = Instant::now();
        let queues = Queues::new(kind, limit, now);
        World { queues, now, running: BTreeMap::new(), served: BTreeMap::new(), refused: 0 }
    }

    fn start(&mut self, called: Called<u64>) {
        for (flow, ticket) in called {
            self.running.insert((self.now + SERVICE, ticket.0), (flow, ticket));
        }
    }

    fn send(&mut self, flow: u64, work: Work) -> Option<QueuePosition> {
        let (arrival, called) =
            self.queues.arrive(flow.wrapping_mul(0x9e37_79b9_7f4a_7c15), work, self.now, flow, || flow);
        self.start(called);
        match arrival {
            Arrival::Served(ticket) => self.start(vec![(flow, ticket)]),
            Arrival::Waits(place) => return Some(place),
            Arrival::Refused(_) => self.refused += 1,
        }
        None
    }

    fn send_all(&mut self, count: usize, flow: u64, work: Work) {
        for _ in 0..count {
            self.send(flow, work);
        }
    }

    /// Answers the request that ends first; returns its flow.
    fn step(&mut self) -> Option<u64> {
        let ((end, _), (flow, ticket)) = self.running.pop_first()?;
        self.now = end;
        *self.served.entry(flow).or_default() += 1;
        let called = self.queues.finish(ticket, end);
        self.start(called);
        Some(flow)
    }

    /// So many answers to callers that go on asking.
    fn run(&mut self, answers: usize) {
        for _ in 0..answers {
            let flow = self.step().unwrap();
            self.send(flow, Work::ONE);
        }
    }

    fn served(&self, flow: u64) -> u32 {
        self.served.get(&flow).copied().unwrap_or(0)
    }
}

#[test]
fn an_elephant_does_not_hold_up_mice() {
    let mut world = World::new(LevelKind::Queue(QUEUING), 10);
    world.send_all(250, 1, Work::ONE);
    assert_eq!(world.queues.load(), (240, 10, 10, 10));
    let (mice, begin) = (2..6, world.now);
    for mouse in mice.clone() {
        world.send(mouse, Work::ONE);
    }
    world.run(4000);
    let passed = (world.now - begin).as_secs_f64() / SERVICE.as_secs_f64();
    for mouse in mice {
        // Alone, it would be served once in each service time.
        let served = f64::from(world.served(mouse)) / passed;
        assert!(served > 0.45, "mouse {mouse}: {served}");
    }
    assert_eq!(world.refused, 0);
}

#[test]
fn busy_flows_share_alike_however_many_requests_they_send() {
    let mut world = World::new(LevelKind::Queue(QUEUING), 12);
    world.send_all(200, 1, Work::ONE);
    world.send_all(40, 2, Work::ONE);
    world.run(6000);
    let share = f64::from(world.served(2)) / 6000.0;
    assert!((0.4..0.6).contains(&share), "{share}");
}

#[test]
fn full_queues_refuse_and_others_are_served() {
    let mut world = World::new(LevelKind::Queue(QUEUING), 1);
    world.send_all(400, 1, Work::ONE);
    assert_eq!(world.refused, 400 - 1 - 6 * 50);
    assert_eq!(world.queues.counts().queue_full, 99);
    assert!(world.send(2, Work::ONE).is_some());
    let until = (0..100).position(|_| world.step() == Some(2));
    assert!(
        until.is_some_and(|steps| steps < 8),
        "its turn comes after each of the other's queues at the latest: {until:?}"
    );
}

#[test]
fn without_queues_what_finds_no_seat_is_refused() {
    let mut world = World::new(LevelKind::Reject, 3);
    world.send_all(5, 1, Work::ONE);
    assert_eq!((world.refused, world.queues.load().1), (2, 3));
    world.step();
    world.send(2, Work::ONE);
    assert_eq!(world.refused, 2);
}

#[test]
fn exempt_requests_never_wait() {
    let mut world = World::new(LevelKind::Exempt, 0);
    world.send_all(5000, 1, Work::seats(10));
    assert_eq!((world.refused, world.queues.load().1), (0, 5000));
    while world.step().is_some() {}
    assert!(world.queues.is_idle());
    assert_eq!(world.queues.load().2, 0);
}

#[test]
fn a_wide_request_gets_its_turn_and_one_that_is_wider_than_the_level_the_whole_of_it() {
    let mut world = World::new(LevelKind::Queue(QUEUING), 4);
    world.send_all(4, 1, Work::ONE);
    world.send(2, Work::seats(4));
    world.send(3, Work::seats(9));
    let order: Vec<u64> = std::iter::from_fn(|| world.step()).collect();
    assert_eq!(order, [1, 1, 1, 1, 2, 3]);
    assert!(world.queues.is_idle());
}

#[test]
fn whoever_leaves_the_queue_holds_nobody_up() {
    let mut world = World::new(LevelKind::Queue(QUEUING), 1);
    world.send(1, Work::ONE);
    let place = world.send(2, Work::ONE).unwrap();
    world.send(3, Work::ONE);
    assert!(world.queues.leave(place, true, world.now));
    assert!(!world.queues.leave(place, true, world.now));
    assert_eq!(world.queues.counts().timed_out, 1);
    assert_eq!(std::iter::from_fn(|| world.step()).collect::<Vec<_>>(), [1, 3]);
    assert_eq!(world.queues.queues().count(), 0);
}

#[test]
fn an_event_keeps_its_seats_until_watchers_have_it() {
    let mut world = World::new(LevelKind::Queue(QUEUING), 2);
    let write = Work { seats: 1, extra_seats: 2, extra_time: Duration::from_millis(5) };
    world.send(1, write);
    world.send(2, Work::ONE);
    assert_eq!(world.step(), Some(1));
    assert_eq!(world.queues.load(), (1, 0, 2, 2));
    let due = world.queues.timer().unwrap();
    assert_eq!(due, world.now + write.extra_time);
    assert_eq!(world.queues.timer(), None, "somebody sees to it");
    let called = world.queues.tick(due);
    assert_eq!(called.len(), 1);
    assert_eq!(world.queues.load(), (0, 1, 1, 2));
}

#[test]
fn more_seats_call_those_who_wait() {
    let mut world = World::new(LevelKind::Queue(QUEUING), 1);
    for flow in 0..5 {
        world.send(flow, Work::ONE);
    }
    assert_eq!(world.queues.configure(LevelKind::Queue(QUEUING), 4, world.now).len(), 3);
}
