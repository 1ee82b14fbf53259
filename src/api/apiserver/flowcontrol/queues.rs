//! One priority level: its seats, and the fair queues in front of them. Pure: the clock is a parameter, and whoever waits is
//! returned when it may go on.
//!
//! Each queue has a place on a virtual clock, which advances by the seat-seconds that every active queue is due. A request moves
//! its queue on by the work that it is estimated to be, later corrected to what it was; the queue whose next request would end
//! first on that clock is served next. So a flow that uses much waits, and one that uses little does not.

use super::demand::{Demand, Wanted};
use super::work::{ESTIMATE, Work};
use coracle_strategy::flow::rules::{LevelKind, Queuing};
use coracle_strategy::flow::shuffle;
use slab::Slab;
use std::collections::{BinaryHeap, VecDeque};
use std::time::Instant;

/// A request that is worked on.
#[derive(Debug, PartialEq, Eq)]
pub struct Ticket(usize);

/// A request that waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QueuePosition {
    queue: u32,
    id: u64,
}

/// What becomes of a new request.
#[derive(Debug, PartialEq, Eq)]
pub enum Arrival {
    Served(Ticket),
    /// Its waiter is returned when its turn comes.
    Waits(QueuePosition),
    Refused(Refusal),
}

/// Why a request was not served; upstream's label of the metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    QueueFull,
    ConcurrencyLimit,
    TimeOut,
}

/// Waiters whose turn has come.
pub type Called<W> = Vec<(W, Ticket)>;

struct Waiting<N, W> {
    id: u64,
    arrived: Instant,
    /// The virtual time when it came.
    arrival: f64,
    work: Work,
    note: N,
    waiter: W,
}

struct Running<N> {
    note: N,
    /// None where requests do not queue.
    queue: Option<u32>,
    arrived: Instant,
    started: Instant,
    work: Work,
}

/// A queue exists while something waits in it or holds seats of it.
struct Queue<N, W> {
    number: u32,
    waiting: VecDeque<Waiting<N, W>>,
    /// Seat-seconds of what waits.
    waiting_work: f64,
    running: u32,
    seats: u32,
    /// The virtual time when its next request begins.
    next: f64,
}

impl<N, W> Queue<N, W> {
    /// A queue that could not use its share does not save it up: nothing begins, virtually, before it came.
    fn bound(&mut self) {
        if let Some(first) = self.waiting.front() {
            self.next = self.next.max(first.arrival);
        }
    }

    fn take(&mut self, at: usize) -> Option<Waiting<N, W>> {
        let waiting = self.waiting.remove(at)?;
        self.waiting_work = if self.waiting.is_empty() { 0.0 } else { self.waiting_work - waiting.work.estimate() };
        Some(waiting)
    }
}

/// Seats that are still in use after their request was answered.
#[derive(PartialEq, Eq)]
struct Lingering {
    until: Instant,
    queue: Option<u32>,
    seats: u32,
}

impl Ord for Lingering {
    /// The earliest is the greatest: it comes first out of the heap.
    fn cmp(&self, other: &Lingering) -> std::cmp::Ordering {
        other.until.cmp(&self.until)
    }
}

impl PartialOrd for Lingering {
    fn partial_cmp(&self, other: &Lingering) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

/// How often what has happened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    pub dispatched: u64,
    pub queue_full: u64,
    pub concurrency_limit: u64,
    pub timed_out: u64,
    /// Callers that left while they waited.
    pub cancelled: u64,
}

/// A request as operators see it.
pub struct RequestView<'a, N> {
    pub note: &'a N,
    pub queue: Option<u32>,
    /// Its position, while it waits.
    pub position: Option<usize>,
    pub work: Work,
    pub arrived: Instant,
    pub started: Option<Instant>,
}

/// A queue as operators see it.
pub struct QueueView {
    pub number: u32,
    pub waiting: usize,
    pub running: u32,
    pub seats: u32,
    pub next: f64,
    /// Seats that those who wait need at first, and at most.
    pub initial_seats: u32,
    pub max_seats: u32,
    pub waiting_work: f64,
}

/// The state of a priority level. `N` describes a request, `W` is how one that waits is called.
pub struct Queues<N, W> {
    kind: LevelKind,
    /// Seats that may be in use at present.
    limit: u32,
    /// In order of their numbers.
    queues: Vec<Queue<N, W>>,
    running: Slab<Running<N>>,
    lingering: BinaryHeap<Lingering>,
    seats: u32,
    waiting: usize,
    waiting_seats: u32,
    /// The virtual clock, and when it was last moved on.
    clock: f64,
    moved: Instant,
    /// The queue that was served last.
    last: u32,
    arrivals: u64,
    is_timed: bool,
    demand: Demand,
    counts: Counts,
}

impl<N, W> Queues<N, W> {
    pub fn new(kind: LevelKind, limit: u32, now: Instant) -> Queues<N, W> {
        Queues {
            kind,
            limit,
            queues: Vec::new(),
            running: Slab::new(),
            lingering: BinaryHeap::new(),
            seats: 0,
            waiting: 0,
            waiting_seats: 0,
            clock: 0.0,
            moved: now,
            last: 0,
            arrivals: 0,
            is_timed: false,
            demand: Demand::new(now),
            counts: Counts::default(),
        }
    }

    /// Changes what the level may do; requests that wait stay in their queues.
    #[must_use = "those who are called must be woken"]
    pub fn configure(&mut self, kind: LevelKind, limit: u32, now: Instant) -> Called<W> {
        self.advance(now);
        (self.kind, self.limit) = (kind, limit);
        self.dispatch(now)
    }

    /// A new request of the flow that `hash` stands for.
    pub fn arrive(
        &mut self,
        hash: u64,
        work: Work,
        now: Instant,
        note: N,
        waiter: impl FnOnce() -> W,
    ) -> (Arrival, Called<W>) {
        self.advance(now);
        let LevelKind::Queue(queuing) = self.kind else {
            if self.kind == LevelKind::Reject && !self.has_room(work.width()) {
                self.counts.concurrency_limit += 1;
                return (Arrival::Refused(Refusal::ConcurrencyLimit), Vec::new());
            }
            return (Arrival::Served(self.start(None, note, now, work, now)), Vec::new());
        };
        let number = self.choose(hash, queuing);
        let clock = self.clock;
        let at = self.queue_at(number).unwrap_or_else(|at| {
            let (waiting, next) = (VecDeque::new(), clock);
            self.queues.insert(at, Queue { number, waiting, waiting_work: 0.0, running: 0, seats: 0, next });
            at
        });
        if self.waiting == 0 && self.seats < self.limit && self.has_room(work.width()) {
            self.last = number;
            self.queues[at].next = self.queues[at].next.max(clock);
            return (Arrival::Served(self.start(Some(at), note, now, work, now)), Vec::new());
        }
        if self.seats >= self.limit && self.queues[at].waiting.len() >= queuing.length_limit as usize {
            self.drop_idle(at);
            self.counts.queue_full += 1;
            return (Arrival::Refused(Refusal::QueueFull), Vec::new());
        }
        let id = self.arrivals;
        let queue = &mut self.queues[at];
        queue.waiting.push_back(Waiting { id, arrived: now, arrival: clock, work, note, waiter: waiter() });
        queue.waiting_work += work.estimate();
        queue.bound();
        self.waiting += 1;
        self.waiting_seats += work.width();
        self.note_demand(now);
        (Arrival::Waits(QueuePosition { queue: number, id }), self.dispatch(now))
    }

    /// A request was answered.
    #[must_use = "those who are called must be woken"]
    pub fn finish(&mut self, ticket: Ticket, now: Instant) -> Called<W> {
        self.advance(now);
        let Some(Running { queue, started, work, .. }) = self.running.try_remove(ticket.0) else { return Vec::new() };
        if let Some(at) = queue.and_then(|number| self.queue_at(number).ok()) {
            let queue = &mut self.queues[at];
            let took = now.saturating_duration_since(started).as_secs_f64();
            queue.next += f64::from(work.seats) * (took - ESTIMATE.as_secs_f64());
            queue.running -= 1;
            queue.bound();
        }
        if work.extra_time.is_zero() {
            self.release(queue, work.width(), now);
        } else {
            self.lingering.push(Lingering { until: now + work.extra_time, queue, seats: work.width() });
        }
        self.dispatch(now)
    }

    /// A request stops waiting; false when it does not wait any more.
    pub fn leave(&mut self, place: QueuePosition, is_timeout: bool, now: Instant) -> bool {
        self.advance(now);
        let Ok(at) = self.queue_at(place.queue) else { return false };
        let queue = &mut self.queues[at];
        let Ok(found) = queue.waiting.binary_search_by_key(&place.id, |w| w.id) else { return false };
        let Some(left) = queue.take(found) else { return false };
        queue.bound();
        self.waiting -= 1;
        self.waiting_seats -= left.work.width();
        self.drop_idle(at);
        self.note_demand(now);
        if is_timeout {
            self.counts.timed_out += 1;
        } else {
            self.counts.cancelled += 1;
        }
        true
    }

    /// Time has passed: seats may have become free.
    #[must_use = "those who are called must be woken"]
    pub fn tick(&mut self, now: Instant) -> Called<W> {
        self.is_timed = false;
        self.advance(now);
        self.dispatch(now)
    }

    /// When somebody waits for seats that only time makes free: the time at which [`Queues::tick`] is due. None while that is
    /// already seen to.
    pub fn timer(&mut self) -> Option<Instant> {
        if self.is_timed || self.waiting == 0 {
            return None;
        }
        let next = self.lingering.peek()?.until;
        self.is_timed = true;
        Some(next)
    }

    /// What was wanted since the last call.
    pub fn take_demand(&mut self, now: Instant) -> Wanted {
        self.demand.take(now)
    }

    /// The queue for a request: of the flow's hand the one with the least waiting work.
    fn choose(&mut self, hash: u64, queuing: Queuing) -> u32 {
        self.arrivals += 1;
        if self.waiting == 0 {
            // Any queue of the hand will do: the first that would be dealt.
            return u32::try_from(hash % u64::from(queuing.queues)).unwrap_or_default();
        }
        let hand = shuffle::deal(hash, queuing.queues, queuing.hand_size);
        let hand = hand.queues();
        // Equals take turns, so that hands that overlap do not all begin with the same queue.
        let first = (self.arrivals % hand.len() as u64) as usize;
        let turn = hand[first..].iter().chain(&hand[..first]).copied();
        let work = |number: u32| self.queue_at(number).map_or(0.0, |at| self.queues[at].waiting_work);
        turn.min_by(|a, b| work(*a).total_cmp(&work(*b))).unwrap_or_default()
    }

    fn queue_at(&self, number: u32) -> Result<usize, usize> {
        self.queues.binary_search_by_key(&number, |q| q.number)
    }

    fn has_room(&self, seats: u32) -> bool {
        // What is wider than the level gets it for itself.
        if seats > self.limit { self.running.is_empty() } else { self.seats + seats <= self.limit }
    }

    fn start(&mut self, at: Option<usize>, note: N, arrived: Instant, work: Work, now: Instant) -> Ticket {
        let queue = at.map(|at| {
            let queue = &mut self.queues[at];
            queue.running += 1;
            queue.seats += work.width();
            queue.next += work.estimate();
            queue.bound();
            queue.number
        });
        self.seats += work.width();
        self.counts.dispatched += 1;
        self.note_demand(now);
        Ticket(self.running.insert(Running { note, queue, arrived, started: now, work }))
    }

    /// Serves whoever is next while there are seats.
    fn dispatch(&mut self, now: Instant) -> Called<W> {
        let mut called = Vec::new();
        while self.waiting > 0 && self.seats < self.limit {
            let Some(at) = self.next_queue() else { break };
            let queue = &mut self.queues[at];
            let Some(width) = queue.waiting.front().map(|first| first.work.width()) else { break };
            // Nobody else takes the seats meanwhile, or a wide request would never come to its turn.
            if !self.has_room(width) {
                break;
            }
            let queue = &mut self.queues[at];
            self.last = queue.number;
            let Some(Waiting { arrived, work, note, waiter, .. }) = queue.take(0) else { break };
            self.waiting -= 1;
            self.waiting_seats -= width;
            called.push((waiter, self.start(Some(at), note, arrived, work, now)));
        }
        called
    }

    /// The queue whose first request would end first on the virtual clock; equals take turns.
    fn next_queue(&self) -> Option<usize> {
        let first = self.queues.partition_point(|q| q.number <= self.last);
        let turn = (first..self.queues.len()).chain(0..first);
        let end = |at: usize| self.queues[at].waiting.front().map(|w| self.queues[at].next + w.work.estimate());
        let ends = turn.filter_map(|at| Some((at, end(at)?)));
        ends.min_by(|a, b| a.1.total_cmp(&b.1)).map(|(at, _)| at)
    }

    /// Moves the virtual clock to now and frees the seats that lingered until then.
    fn advance(&mut self, now: Instant) {
        while let Some(first) = self.lingering.peek().filter(|first| first.until <= now) {
            let until = first.until;
            let Some(Lingering { queue, seats, .. }) = self.lingering.pop() else { break };
            self.move_clock(until);
            self.release(queue, seats, until);
        }
        self.move_clock(now);
    }

    fn move_clock(&mut self, now: Instant) {
        let passed = now.saturating_duration_since(self.moved).as_secs_f64();
        self.moved = self.moved.max(now);
        match u32::try_from(self.queues.len()) {
            // Without queues nobody remembers a virtual time: it begins anew, which keeps it precise.
            Ok(0) => self.clock = 0.0,
            Ok(active) => {
                let used = self.limit.min(self.seats + self.waiting_seats);
                self.clock += passed * f64::from(used) / f64::from(active);
            }
            Err(_) => {}
        }
    }

    fn release(&mut self, queue: Option<u32>, seats: u32, now: Instant) {
        self.seats -= seats;
        if let Some(at) = queue.and_then(|number| self.queue_at(number).ok()) {
            self.queues[at].seats -= seats;
            self.drop_idle(at);
        }
        self.note_demand(now);
    }

    fn drop_idle(&mut self, at: usize) {
        let queue = &self.queues[at];
        if queue.waiting.is_empty() && queue.running == 0 && queue.seats == 0 {
            self.queues.remove(at);
        }
    }

    fn note_demand(&mut self, now: Instant) {
        self.demand.set(self.seats + self.waiting_seats, now);
    }

    /// Whether nothing waits or runs.
    pub fn is_idle(&self) -> bool {
        self.waiting == 0 && self.running.is_empty()
    }

    pub fn counts(&self) -> Counts {
        self.counts
    }

    /// Requests that wait, requests that are worked on, seats in use, seats that may be.
    pub fn load(&self) -> (usize, usize, u32, u32) {
        (self.waiting, self.running.len(), self.seats, self.limit)
    }

    /// The queues in use.
    pub fn queues(&self) -> impl Iterator<Item = QueueView> + '_ {
        self.queues.iter().map(|q| QueueView {
            number: q.number,
            waiting: q.waiting.len(),
            running: q.running,
            seats: q.seats,
            next: q.next,
            initial_seats: q.waiting.iter().map(|w| w.work.seats).sum(),
            max_seats: q.waiting.iter().map(|w| w.work.width()).sum(),
            waiting_work: q.waiting_work,
        })
    }

    /// What waits, then what runs.
    pub fn requests(&self) -> impl Iterator<Item = RequestView<'_, N>> {
        let waiting = self.queues.iter().flat_map(|q| {
            q.waiting.iter().enumerate().map(|(position, w)| RequestView {
                note: &w.note,
                queue: Some(q.number),
                position: Some(position),
                work: w.work,
                arrived: w.arrived,
                started: None,
            })
        });
        waiting.chain(self.running.iter().map(|(_, r)| RequestView {
            note: &r.note,
            queue: r.queue,
            position: None,
            work: r.work,
            arrived: r.arrived,
            started: Some(r.started),
        }))
    }
}

#[cfg(test)]
#[path = "queues_tests.rs"]
mod tests;
