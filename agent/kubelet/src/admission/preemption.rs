//! Which pods end so that a critical one fits: as few Guaranteed ones as possible, then as few Burstable, then BestEffort ones.

use std::collections::BTreeMap;

use coracle_apimachinery::qos::QosClass;
use coracle_common::pod::containers;
use coracle_runtime::qos;
use k8s_openapi::api::core::v1::Pod;

use super::{Shortage, requests};
use crate::eviction::rank;

/// Amounts by resource.
type Amounts = BTreeMap<String, i128>;

/// Even without all pods that may be preempted, this much is missing.
#[derive(Debug, thiserror::Error)]
#[error("preemption: no set of running pods found to reclaim resources: {0:?}")]
pub struct NoVictims(Amounts);

struct Candidate<'a> {
    pod: &'a Pod,
    class: QosClass,
    requests: Amounts,
}

impl Candidate<'_> {
    fn request(&self, resource: &str) -> i128 {
        self.requests.get(resource).copied().unwrap_or(0)
    }

    /// How much would still be missing without this pod: the sum of the squared fractions, each in millionths.
    fn distance(&self, missing: &Amounts) -> i128 {
        missing.iter().map(|(name, amount)| ((amount - self.request(name)).max(0) * 1_000_000 / amount).pow(2)).sum()
    }
}

/// The pods among `others` whose end makes up for the shortages.
///
/// # Errors
/// When there are none; no pod ends then.
pub fn victims<'a>(pod: &Pod, others: &[&'a Pod], shortages: &[Shortage]) -> Result<Vec<&'a Pod>, NoVictims> {
    if shortages.is_empty() {
        return Ok(Vec::new());
    }
    let missing = shortages.iter().map(|one| (one.resource.clone(), one.requested + one.used - one.capacity)).collect();
    let candidates = others.iter().filter(|other| may_preempt(pod, other));
    let mut candidates: Vec<_> =
        candidates.map(|pod| Candidate { pod, class: qos::class(pod), requests: requests(pod) }).collect();
    let unmet = remaining(&missing, &candidates);
    if !unmet.is_empty() {
        return Err(NoVictims(unmet));
    }
    let mut chosen = Vec::new();
    for class in [QosClass::Guaranteed, QosClass::Burstable, QosClass::BestEffort] {
        let mut own: Vec<_> = candidates.extract_if(.., |one| one.class == class).collect();
        // This class gives only what all of the lower ones together cannot.
        let mut left = remaining(&remaining(&missing, &candidates), &chosen);
        while !left.is_empty() {
            let order = |one: &Candidate<'_>| (one.distance(&left), one.request("memory"), one.request("cpu"));
            let Some(best) = (0..own.len()).min_by_key(|at| order(&own[*at])) else { break };
            left = remaining(&left, &own[best..=best]);
            chosen.push(own.swap_remove(best));
        }
    }
    Ok(chosen.into_iter().map(|one| one.pod).collect())
}

/// A static pod is never a victim: nothing would start it again.
fn may_preempt(pod: &Pod, other: &Pod) -> bool {
    let priorities = containers::spec(pod).priority.zip(containers::spec(other).priority);
    !rank::is_critical(other) || (!containers::is_static(other) && priorities.is_some_and(|(own, its)| own > its))
}

/// What is still missing when these pods have ended; every amount is positive.
fn remaining(missing: &Amounts, ended: &[Candidate<'_>]) -> Amounts {
    let freed = |name: &str| ended.iter().map(|one| one.request(name)).sum::<i128>();
    missing.iter().map(|(name, amount)| (name.clone(), amount - freed(name))).filter(|(_, left)| *left > 0).collect()
}
