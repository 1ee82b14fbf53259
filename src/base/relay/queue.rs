//! The datagrams that wait for one connection.
//!
//! Nodes share it by deficit round-robin, and the node with the longest backlog loses its oldest datagram when it is full, as in
//! FQ-CoDel (RFC 8290). The nodes are the senders on a hub, and the destinations on a client.

use std::collections::VecDeque;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tokio::time::Instant;

use crate::metrics::Metrics;
use crate::transport::Channel;

const MAX_BYTES: usize = 1 << 20;
/// While all queues together exceed this, each is limited to [`MIN_BYTES`].
const SHARED_BYTES: usize = 16 << 20;
/// The largest datagram fits in.
const MIN_BYTES: usize = 80 << 10;
/// A shorter backlog is no sign of congestion, however old it is.
const SHORT_BACKLOG: usize = 8 << 10;
/// How many small datagrams a full queue passes over to find one to drop.
const MAX_SPARED: usize = 64;
/// What a node may send in one turn.
const QUANTUM: usize = 4 << 10;
/// The memory of a datagram beside its bytes.
const OVERHEAD: usize = 64;

pub(crate) struct Queue {
    /// The first has its turn. None is empty.
    flows: VecDeque<Flow>,
    bytes: usize,
    metrics: &'static Metrics,
}

#[derive(Default)]
struct Flow {
    node: String,
    /// They go first, so that a saturated path does not appear dead.
    probes: VecDeque<Datagram>,
    packets: VecDeque<Datagram>,
    bytes: usize,
    /// What the node has sent, less one quantum for each turn that it has passed.
    debt: usize,
}

struct Datagram {
    frame: Vec<u8>,
    queued: Instant,
}

impl Datagram {
    fn cost(&self) -> usize {
        self.frame.len() + OVERHEAD
    }
}

impl Flow {
    /// Dropping a datagram that is much smaller than the others frees little, and it is likely a ping, a query or an acknowledgment.
    fn spares(&self, datagram: &Datagram) -> bool {
        4 * datagram.cost() * self.packets.len() < self.bytes
    }

    fn take_victim(&mut self) -> Option<Datagram> {
        let index = self.packets.iter().take(MAX_SPARED).position(|datagram| !self.spares(datagram));
        self.packets.remove(index.unwrap_or(0)).or_else(|| self.probes.pop_front())
    }
}

impl Queue {
    pub fn new(metrics: &'static Metrics) -> Self {
        Self { flows: VecDeque::new(), bytes: 0, metrics }
    }

    pub fn push(&mut self, node: &str, channel: u8, frame: Vec<u8>, now: Instant) {
        let index = self.flows.iter().position(|flow| flow.node == node).unwrap_or(self.flows.len());
        if index == self.flows.len() {
            self.flows.push_back(Flow { node: node.to_owned(), ..Flow::default() });
        }
        let datagram = Datagram { frame, queued: now };
        let flow = &mut self.flows[index];
        flow.bytes += datagram.cost();
        self.bytes += datagram.cost();
        let shared = self.metrics.queued_bytes.fetch_add(datagram.cost(), Relaxed);
        if channel <= Channel::Discovery as u8 {
            flow.probes.push_back(datagram);
        } else {
            flow.packets.push_back(datagram);
        }
        let limit = if shared < SHARED_BYTES { MAX_BYTES } else { MIN_BYTES };
        while self.bytes > limit {
            let Some((index, flow)) = self.flows.iter_mut().enumerate().max_by_key(|(_, flow)| flow.bytes) else {
                break;
            };
            let Some(oldest) = flow.take_victim() else { break };
            self.release(index, &oldest);
            self.metrics.congestion_drops.fetch_add(1, Relaxed);
        }
    }

    /// The next frame. Those that have waited for more than `max_age` in a long backlog are dropped.
    pub fn pop(&mut self, max_age: Duration, now: Instant) -> Option<Vec<u8>> {
        loop {
            let flow = self.flows.front_mut()?;
            if flow.debt >= QUANTUM {
                flow.debt -= QUANTUM;
                self.flows.rotate_left(1);
                continue;
            }
            let is_probe = !flow.probes.is_empty();
            let datagram = flow.probes.pop_front().or_else(|| flow.packets.pop_front())?;
            let is_late = now - datagram.queued > max_age && flow.bytes - datagram.cost() > SHORT_BACKLOG;
            if is_probe || !is_late || flow.spares(&datagram) {
                flow.debt += datagram.cost();
                self.release(0, &datagram);
                return Some(datagram.frame);
            }
            self.release(0, &datagram);
            self.metrics.congestion_drops.fetch_add(1, Relaxed);
        }
    }

    /// Accounts for a datagram that was taken from the flow at `index`.
    fn release(&mut self, index: usize, datagram: &Datagram) {
        self.bytes -= datagram.cost();
        self.metrics.queued_bytes.fetch_sub(datagram.cost(), Relaxed);
        self.flows[index].bytes -= datagram.cost();
        if self.flows[index].bytes == 0 {
            self.flows.remove(index);
        }
    }
}

impl Drop for Queue {
    fn drop(&mut self) {
        self.metrics.queued_bytes.fetch_sub(self.bytes, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const AGE: Duration = Duration::from_secs(1);

    fn metrics() -> &'static Metrics {
        Box::leak(Box::new(Metrics::new("test")))
    }

    fn fill(queue: &mut Queue, node: &str, count: usize, size: usize, now: Instant) {
        for _ in 0..count {
            queue.push(node, Channel::Packets as u8, vec![0; size], now);
        }
    }

    fn sizes(queue: &mut Queue, now: Instant) -> Vec<usize> {
        std::iter::from_fn(|| queue.pop(AGE, now)).map(|frame| frame.len()).collect()
    }

    #[test]
    fn a_flood_loses_only_its_own_datagrams_and_gets_an_equal_share() {
        let now = Instant::now();
        let mut queue = Queue::new(metrics());
        fill(&mut queue, "flood", 100, 30_000, now);
        fill(&mut queue, "modest", 300, 1000, now);
        fill(&mut queue, "flood", 100, 30_000, now);
        let sent = sizes(&mut queue, now);
        assert!(sent.iter().sum::<usize>() <= MAX_BYTES);
        assert_eq!(sent.iter().filter(|size| **size == 1000).count(), 300);
        let ahead = sent.iter().rposition(|size| *size == 1000).unwrap() + 1 - 300;
        assert!((10..=12).contains(&ahead), "{ahead}");
    }

    #[test]
    fn all_queues_of_the_relay_share_a_bound() {
        let metrics = metrics();
        let mut queues: Vec<Queue> = (0..40).map(|_| Queue::new(metrics)).collect();
        for queue in &mut queues {
            fill(queue, "a", 20, 65_000, Instant::now());
            assert!(queue.bytes > 0);
        }
        assert!(metrics.queued_bytes.load(Relaxed) <= SHARED_BYTES + 40 * MIN_BYTES);
        drop(queues);
        assert_eq!(metrics.queued_bytes.load(Relaxed), 0);
    }

    #[test]
    fn a_ping_survives_a_flood_of_its_own_node() {
        let now = Instant::now();
        let mut queue = Queue::new(metrics());
        fill(&mut queue, "a", 1, 60, now);
        fill(&mut queue, "a", 2000, 1400, now);
        assert_eq!(sizes(&mut queue, now + 2 * AGE)[..2], [60, 1400]);
    }

    #[test]
    fn probes_go_first_and_an_old_backlog_is_cut_short() {
        let now = Instant::now();
        let mut queue = Queue::new(metrics());
        fill(&mut queue, "a", 100, 5000, now);
        queue.push("a", Channel::Probe as u8, vec![0; 9], now);
        assert_eq!(sizes(&mut queue, now + 2 * AGE), [9, 5000, 5000]);
        assert_eq!(queue.metrics.congestion_drops.load(Relaxed), 98);
    }
}
