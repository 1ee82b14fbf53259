//! Generates the keys of all pods. An RSA key takes seconds of CPU time that no pod's limit covers, so they are paced.

use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use coracle_common::pod::containers;
use coracle_common::pod_key::{KeyType, PodKey};
use coracle_tasks::cpu_clock;
use coracle_tasks::fair::{Lane, Owner, Turn};
use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::VolumeError;

const POD: Allowance = Allowance { burst: 4, slowdown: 10 };
/// Also bounds pods that are recreated again and again.
const NAMESPACE: Allowance = Allowance { burst: 32, slowdown: 4 };

struct Allowance {
    /// Keys that are generated without a pause.
    burst: usize,
    /// Further keys take this multiple of their CPU time.
    slowdown: u32,
}

/// The node's key generator. Slow keys take one core at most and do not delay quick ones.
pub(crate) struct Keys {
    quick: Lane,
    slow: Lane,
    pods: Pace,
    namespaces: Pace,
}

/// A token bucket for each owner. A token returns the later, the more its key has cost.
struct Pace {
    allowance: Allowance,
    /// One key at a time, because its cost is known only afterwards.
    order: Lane,
    /// When the used tokens return, in ascending order.
    returns: Mutex<BTreeMap<Owner, VecDeque<Instant>>>,
}

impl Default for Keys {
    fn default() -> Self {
        Self { quick: Lane::new(1), slow: Lane::new(1), pods: Pace::new(POD), namespaces: Pace::new(NAMESPACE) }
    }
}

impl Keys {
    pub(super) async fn generate(self: Arc<Self>, pod: &Pod, key_type: &str) -> Result<PodKey, VolumeError> {
        let kind = KeyType::parse(key_type).ok_or_else(|| VolumeError::Unsupported(format!("keyType {key_type:?}")))?;
        let (namespace, pod) = owners(pod);
        let turns = if kind.is_slow() {
            self.admit_slow(namespace, pod).await
        } else {
            vec![self.quick.enter(namespace).await]
        };
        // The work keeps its turns and is charged even if the pod is deleted meanwhile.
        let work = coracle_tasks::spawn_blocking(move || {
            let _turns = turns;
            let begin = cpu_clock::now();
            let key = PodKey::generate(kind);
            if kind.is_slow() {
                self.charge(namespace, pod, cpu_clock::now().saturating_sub(begin));
            }
            key
        });
        Ok(work.await.map_err(|error| VolumeError::io("run", PathBuf::new())(std::io::Error::other(error)))??)
    }

    /// Whether the pod or its namespace has used up its burst of RSA keys.
    pub(super) fn is_paced(&self, pod: &Pod) -> bool {
        let (namespace, pod) = owners(pod);
        self.pods.next_token(pod).max(self.namespaces.next_token(namespace)) > Some(Instant::now())
    }

    /// In this order, a pod that pauses holds nothing of its namespace, and a namespace nothing of the node.
    async fn admit_slow(&self, namespace: Owner, pod: Owner) -> Vec<Turn> {
        let of_pod = self.pods.enter(pod).await;
        let of_namespace = self.namespaces.enter(namespace).await;
        let of_node = self.slow.enter(namespace).await;
        vec![of_node, of_namespace, of_pod]
    }

    fn charge(&self, namespace: Owner, pod: Owner, cost: Duration) {
        self.pods.charge(pod, cost);
        self.namespaces.charge(namespace, cost);
    }
}

impl Pace {
    fn new(allowance: Allowance) -> Self {
        Self { allowance, order: Lane::per_owner(1), returns: Mutex::default() }
    }

    async fn enter(&self, owner: Owner) -> Turn {
        let turn = self.order.enter(owner).await;
        if let Some(time) = self.next_token(owner) {
            tokio::time::sleep_until(time).await;
        }
        turn
    }

    /// `None` if the owner has a token left.
    fn next_token(&self, owner: Owner) -> Option<Instant> {
        self.returns.lock().get(&owner)?.iter().nth_back(self.allowance.burst - 1).copied()
    }

    fn charge(&self, owner: Owner, cost: Duration) {
        let now = Instant::now();
        let mut returns = self.returns.lock();
        returns.retain(|_, times| {
            times.retain(|time| *time > now);
            !times.is_empty()
        });
        let times = returns.entry(owner).or_default();
        let last = times.back().copied().unwrap_or(now);
        times.push_back(last + cost * self.allowance.slowdown);
    }
}

fn owners(pod: &Pod) -> (Owner, Owner) {
    (Owner::new(containers::namespace(pod), ""), Owner::new("", containers::uid(pod)))
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;
    use tokio::time::sleep;

    use super::*;

    const COST: Duration = Duration::from_secs(1);

    /// Seconds until a pod has all its keys.
    async fn start(keys: &Keys, namespace: u64, pod: u64, count: usize) -> u64 {
        let begin = Instant::now();
        let generate = |_| async move {
            let _turns = keys.admit_slow(Owner(namespace), Owner(pod)).await;
            sleep(COST).await;
            keys.charge(Owner(namespace), Owner(pod), COST);
        };
        join_all((0..count).map(generate)).await;
        begin.elapsed().as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn a_pod_with_many_rsa_keys_takes_a_tenth_of_a_core_and_delays_no_other() {
        let keys = Keys::default();
        let (many, sibling, neighbour) =
            tokio::join!(start(&keys, 1, 1, 64), start(&keys, 1, 2, 1), start(&keys, 2, 3, 1));
        assert_eq!(many, 602);
        assert!(sibling <= 3, "{sibling}");
        assert!(neighbour <= 3, "{neighbour}");
        assert_eq!(start(&keys, 1, 1, 64).await, 640, "a renewal gets no new burst");
    }

    #[tokio::test(start_paused = true)]
    async fn pods_that_are_recreated_take_a_quarter_of_a_core() {
        let keys = Keys::default();
        let mut seconds = Vec::new();
        for pod in 0..20 {
            seconds.push(start(&keys, 1, pod, 4).await);
        }
        assert_eq!(seconds[..8], [4; 8]);
        assert_eq!(seconds[12..], [16; 8]);
        assert_eq!(start(&keys, 2, 20, 4).await, 4);

        sleep(COST * 200).await;
        assert_eq!(start(&keys, 1, 21, 4).await, 4);
        assert_eq!(keys.pods.returns.lock().len(), 1);
    }
}
