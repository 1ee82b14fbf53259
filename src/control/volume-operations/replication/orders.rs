//! Sends the orders of a volume. Each costs a write, so one that keeps being needed is delayed more and more.

use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::client::Backoff;
use coracle_volume_types::replicated::{Action, Order, Replica};
use futures::future::join_all;
use tokio::time::{Instant, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::signals::Slot;
use crate::cluster::Cluster;

const BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), DELAY_MAX);
/// An order is forgotten when it has not been needed for this long after its delay.
const DELAY_MAX: Duration = Duration::from_secs(30);
/// The longest delay while a primary is frozen.
const URGENT_DELAY_MAX: Duration = Duration::from_secs(1);
const REMEMBERED_MAX: usize = 16;

pub(super) type Planned = (Replica, Action);

#[derive(Default)]
pub(super) struct Orders(Vec<Sent>);

struct Sent {
    order: Planned,
    at: Instant,
    delay: Duration,
    backoff: Backoff,
    task: Option<AbortOnDropHandle<()>>,
}

impl Sent {
    fn is_running(&self) -> bool {
        self.task.as_ref().is_some_and(|task| !task.is_finished())
    }
}

impl Orders {
    /// Whether the order may be sent now. Leaving one out is safe, because any order can fail.
    pub fn allows(&self, order: &Planned, is_urgent: bool, now: Instant) -> bool {
        self.0.iter().find(|sent| sent.order == *order).is_none_or(|sent| match is_urgent {
            true => now - sent.at >= sent.delay.min(URGENT_DELAY_MAX),
            false => now - sent.at >= sent.delay && !sent.is_running(),
        })
    }

    /// The volume needs no order, so the next one is not a repetition.
    pub fn settle(&mut self) {
        self.0.retain(Sent::is_running);
    }

    fn remember(&mut self, order: Planned, task: Option<AbortOnDropHandle<()>>, now: Instant) {
        self.0.retain(|sent| sent.is_running() || now - sent.at < sent.delay + DELAY_MAX);
        let earlier = self.0.iter().position(|sent| sent.order == order).map(|at| self.0.remove(at));
        let mut backoff = earlier.map_or(BACKOFF, |sent| sent.backoff);
        if self.0.len() >= REMEMBERED_MAX {
            self.0.remove(0);
        }
        self.0.push(Sent { order, at: now, delay: backoff.delay(), backoff, task });
    }

    /// Sends each order with its ticket. Those that take longer than `wait` go on beside the next passes, so that a node which
    /// dies during an order does not leave its peer frozen.
    pub async fn send(&mut self, cluster: &Arc<Cluster>, slot: &Arc<Slot>, all: Vec<(Planned, u64)>, wait: Duration) {
        *slot.failure.lock() = None;
        let start = |((replica, action), ticket): (Planned, u64)| {
            let (cluster, slot) = (cluster.clone(), slot.clone());
            AbortOnDropHandle::new(coracle_tasks::spawn(async move {
                if let Err(error) = cluster.order(slot.key.name(), &replica, Order { ticket, action }).await {
                    tracing::debug!(?error, volume = slot.key.name(), "an order for a copy has failed");
                    *slot.failure.lock() = Some(error.to_string());
                }
            }))
        };
        let mut tasks: Vec<_> = all.iter().cloned().map(start).collect();
        let _ = timeout(wait, join_all(&mut tasks)).await;
        for ((order, _), task) in all.into_iter().zip(tasks) {
            self.remember(order, Some(task), Instant::now());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repeated_order_waits_but_delays_neither_others_nor_a_thaw() {
        let replica = Replica { node: "a".into(), id: "1".into() };
        let (repeated, other) = ((replica.clone(), Action::Isolate), (replica, Action::Attach));
        let (mut orders, now) = (Orders::default(), Instant::now());
        for _ in 0..10 {
            orders.remember(repeated.clone(), None, now);
        }
        let soon = now + Duration::from_secs(10);
        assert!(!orders.allows(&repeated, false, soon));
        assert!(orders.allows(&repeated, false, now + DELAY_MAX));
        assert!(!orders.allows(&repeated, true, now));
        assert!(orders.allows(&repeated, true, now + URGENT_DELAY_MAX));
        assert!(orders.allows(&other, false, now));
        orders.settle();
        assert!(orders.allows(&repeated, false, now));
    }
}
