//! How fast nodes that do not answer lose their pods. Many at once in one zone look like a fault of the network rather than
//! of the nodes, so evictions slow down or stop (upstream's rules and figures).

use std::collections::HashMap;
use std::time::Duration;

use coracle_apimachinery::selector::Labels;
use tokio::time::Instant;

/// Share of silent nodes from which a zone counts as disrupted, in percent.
const DISRUPTED_PERCENT: usize = 55;
/// Silent nodes below which a zone is never partially disrupted.
const DISRUPTED_MIN: usize = 3;
/// Size from which a disrupted zone still evicts, slowly.
const LARGE: usize = 51;
/// Time between two nodes of one zone.
const EVICTION_INTERVAL: Duration = Duration::from_secs(10);
const SECONDARY_EVICTION_INTERVAL: Duration = Duration::from_secs(100);

/// A failure domain: region and zone of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Zone(String);

impl Zone {
    /// The zone that a node's labels name; all without labels are in one.
    pub fn of(labels: &Labels) -> Zone {
        let get = |key: &str| labels.get(&format!("topology.kubernetes.io/{key}")).unwrap_or_default();
        Zone(format!("{}:{}", get("region"), get("zone")))
    }
}

/// The nodes of a zone.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Count {
    /// That are ready.
    pub ready: usize,
    /// That are not.
    pub silent: usize,
    /// That cannot be decoded. Each counts as ready or as silent, whichever evicts less.
    pub undecodable: usize,
}

/// How fast the nodes of a zone may be evicted; none: not at all.
pub fn pace(count: Count) -> Option<Duration> {
    let all = count.ready + count.silent + count.undecodable;
    // A zone without a ready node evicts at the usual pace, so the slowest case has one.
    let ready = count.ready.max(usize::from(count.undecodable > 0));
    let silent = all - ready;
    let partly = ready > 0 && silent >= DISRUPTED_MIN && silent * 100 >= all * DISRUPTED_PERCENT;
    match partly {
        false => Some(EVICTION_INTERVAL),
        true if all >= LARGE => Some(SECONDARY_EVICTION_INTERVAL),
        true => None,
    }
}

/// Gives nodes their turn.
#[derive(Debug, Default)]
pub struct EvictionRateLimiter {
    next: HashMap<Zone, Instant>,
    halted: bool,
}

impl EvictionRateLimiter {
    /// Takes in the state of all zones. When no node anywhere is ready, the fault is more likely ours than theirs: nothing
    /// is evicted. True when that has just ended.
    pub fn observe(&mut self, zones: &HashMap<Zone, Count>) -> bool {
        let may_have_silent = zones.values().any(|count| count.silent + count.undecodable > 0);
        let halted = may_have_silent && zones.values().all(|count| count.ready == 0);
        // A zone of excluded nodes has no count, but keeps its pace.
        self.next.retain(|zone, next| zones.contains_key(zone) || *next > Instant::now());
        std::mem::replace(&mut self.halted, halted) && !halted
    }

    /// Whether nothing is evicted at all.
    pub fn is_halted(&self) -> bool {
        self.halted
    }

    /// Whether a node of the zone may lose its pods now; its turn is taken then.
    pub fn take(&mut self, zone: &Zone, count: Count, now: Instant) -> bool {
        let Some(pace) = pace(count).filter(|_| !self.halted) else { return false };
        if self.next.get(zone).is_some_and(|next| *next > now) {
            return false;
        }
        self.next.insert(zone.clone(), now + pace);
        true
    }

    /// Returns the turn of a node whose taint was refused.
    pub fn give_back(&mut self, zone: &Zone) {
        self.next.remove(zone);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_of_a_zone_take_turns_and_a_disrupted_zone_stops() {
        let (mut turns, zone, now) = (EvictionRateLimiter::default(), Zone::default(), Instant::now());
        let count = |ready, silent| Count { ready, silent, undecodable: 0 };
        assert!(turns.take(&zone, count(5, 1), now));
        turns.give_back(&zone);
        assert!(turns.take(&zone, count(5, 1), now));
        assert!(!turns.take(&zone, count(5, 2), now + EVICTION_INTERVAL / 2));
        assert!(turns.take(&Zone("other".to_owned()), count(5, 2), now));
        assert!(turns.take(&zone, count(5, 2), now + EVICTION_INTERVAL));
        let later = now + 10 * SECONDARY_EVICTION_INTERVAL;
        assert!(!turns.take(&zone, count(2, 3), later));
        assert!(turns.take(&zone, count(1, 2), later), "two silent nodes are no disruption");
        assert!(turns.take(&zone, count(20, 40), later + EVICTION_INTERVAL));
        assert!(!turns.take(&zone, count(20, 40), later + EVICTION_INTERVAL * 2), "a large zone goes on slowly");
    }

    #[test]
    fn when_nobody_is_ready_nobody_is_evicted_and_its_end_is_noticed() {
        let mut turns = EvictionRateLimiter::default();
        let zones = |ready| HashMap::from([(Zone::default(), Count { ready, silent: 2, undecodable: 0 })]);
        assert!(!turns.observe(&zones(0)) && turns.is_halted());
        assert!(!turns.take(&Zone::default(), Count { silent: 2, ..Count::default() }, Instant::now()));
        assert!(turns.observe(&zones(1)) && !turns.is_halted());
        assert!(!turns.observe(&zones(1)));
        // A zone of which nothing is left evicts at the usual pace while others are alive.
        assert!(turns.take(&Zone::default(), Count { silent: 2, ..Count::default() }, Instant::now()));
    }

    #[test]
    fn an_undecodable_node_counts_as_whatever_evicts_less() {
        let with_one = |ready, silent| pace(Count { ready, silent, undecodable: 1 });
        assert_eq!(with_one(2, 2), None, "it may be the third silent node");
        assert_eq!(with_one(0, 3), None, "it may be the last ready node");
        assert_eq!(with_one(5, 1), Some(EVICTION_INTERVAL));
    }
}
