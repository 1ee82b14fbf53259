//! Dynamic resource allocation: whether the claims of a pod can have devices on a node (upstream's DynamicResources).
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | [`inventory`] | claims, classes, slices, and the devices that are taken |
//! | here | one attempt to place a pod |
//! | `request` | what its claims ask for |
//! | `search` | which devices of a node satisfy that |
//! | `result` | those devices as the status of a claim |
//! | [`reserve`] | the writes to claims; the only part that is not pure |

pub mod inventory;
mod request;
pub mod reserve;
mod result;
mod search;
#[cfg(test)]
mod tests;

use std::cell::RefCell;
use std::collections::HashMap;

use coracle_apimachinery::device_claim::{self, MAX_CONSUMERS, PodClaim};
use coracle_cel::{Budget, Failure};

use self::inventory::{Claim, Inventory};
use self::request::Requests;
use self::reserve::Reservation;
use self::search::{Verdicts, search};
use crate::filter::{Plugin, Rejection};
use crate::pod_info::{NodeTerm, PodInfo};
use crate::world::Node;

/// What one attempt may cost, and one node of it, in the units of CEL (about 100 ns): all other pods wait meanwhile.
const ATTEMPT_COST: u64 = 8 * Budget::PER_CALL;
const NODE_COST: u64 = 2 * Budget::PER_CALL;
/// Entries of `firstAvailable`; the first one scores so many points.
const MAX_ALTERNATIVES: usize = 8;

/// Why claims get no devices; upstream's messages.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unallocatable {
    /// Not with the claims, classes and devices as they are now.
    #[error("{0}")]
    Refused(String),
    /// A selector is faulty. No node is chosen, so that the mistake is noticed.
    #[error("running \"DynamicResources\" filter plugin: {0}")]
    Selector(String),
    /// The budget is spent.
    #[error("timed out trying to allocate devices")]
    TooExpensive,
}

impl From<Failure> for Unallocatable {
    fn from(_: Failure) -> Self {
        Unallocatable::TooExpensive
    }
}

impl Unallocatable {
    /// Decides which changes wake the pod.
    pub fn plugin(&self) -> Plugin {
        match self {
            Unallocatable::Refused(_) => Plugin::DynamicResources,
            Unallocatable::Selector(_) => Plugin::DeviceSelector,
            Unallocatable::TooExpensive => Plugin::DeviceSearch,
        }
    }
}

/// The entries of a pod's `spec.resourceClaims`.
pub fn pod_claims(pod: &PodInfo) -> &[PodClaim] {
    pod.rules.as_ref().map_or(&[], |rules| &rules.device_claims)
}

/// Whether the pod waits for something that is under way, so that there is nothing to decide or report yet.
pub fn is_early(inventory: &Inventory, pod: &PodInfo) -> bool {
    pod_claims(pod).iter().any(|entry| match &entry.claim {
        Some(key) if inventory.is_listed => {
            inventory.claim(key).is_some_and(|claim| inventory.is_being_allocated(claim))
        }
        _ => true,
    })
}

/// One attempt to place a pod that has claims.
pub struct Attempt {
    /// Claims that have their devices, and the nodes that reach those.
    allocated: Vec<(Claim, Option<Vec<NodeTerm>>)>,
    requests: Requests,
    progress: RefCell<Progress>,
}

struct Progress {
    budget: Budget,
    verdicts: Verdicts,
    /// The score of each node that was searched, or why it has none.
    nodes: HashMap<Box<str>, Result<i64, Unallocatable>>,
    /// Indexes of the allocated claims that kept the pod from a node.
    in_the_way: Vec<usize>,
}

impl Attempt {
    /// Reads the pod's claims; none if it has none.
    ///
    /// # Errors
    /// What keeps the pod from every node.
    pub fn new(inventory: &Inventory, pod: &PodInfo) -> Result<Option<Attempt>, Unallocatable> {
        if pod_claims(pod).is_empty() {
            return Ok(None);
        }
        let mut claims: Vec<&Claim> = Vec::new();
        for entry in pod_claims(pod) {
            let claim = usable(inventory, pod, entry).map_err(Unallocatable::Refused)?;
            if !claims.iter().any(|other| other.key == claim.key) {
                claims.push(claim);
            }
        }
        let (mut allocated, mut wanted) = (Vec::new(), Vec::new());
        for claim in claims {
            match device_claim::allocation(&claim.object) {
                Some(found) => allocated.push((claim.clone(), found.node_selector.as_ref().map(inventory::terms))),
                None => wanted.push(claim.clone()),
            }
        }
        let mut budget = Budget::new(ATTEMPT_COST);
        let requests = Requests::new(inventory, wanted, &mut budget)?;
        let progress = Progress { budget, verdicts: Verdicts::new(), nodes: HashMap::new(), in_the_way: Vec::new() };
        Ok(Some(Attempt { allocated, requests, progress: RefCell::new(progress) }))
    }

    /// Whether all claims can be used on the node. Preemption frees no devices.
    ///
    /// # Errors
    /// Why not.
    pub fn check(&self, inventory: &Inventory, node: &Node) -> Result<(), Rejection> {
        let progress = &mut *self.progress.borrow_mut();
        let reaches = |terms: &Vec<NodeTerm>| terms.iter().any(|term| term.matches(&node.name, &node.labels));
        let elsewhere = |index: &usize| !self.allocated[*index].1.as_ref().is_none_or(reaches);
        let elsewhere: Vec<usize> = (0..self.allocated.len()).filter(elsewhere).collect();
        if !elsewhere.is_empty() {
            progress.in_the_way.extend(elsewhere);
            return Err(Rejection::new(Plugin::DynamicResources, "resourceclaim not available on the node", true));
        }
        let result = progress.nodes.entry(node.name.clone()).or_insert_with(|| {
            let granted = progress.budget.left().min(NODE_COST);
            let mut budget = Budget::new(granted);
            let chosen = search(inventory, &self.requests, node, &mut progress.verdicts, &mut budget);
            progress.budget.spend(granted - budget.left())?;
            let mut chosen = chosen?;
            chosen.dedup_by_key(|choice| choice.request);
            let listed = chosen.iter().filter(|choice| self.requests.requests[choice.request].alternatives.len() > 1);
            let points: usize = listed.map(|choice| MAX_ALTERNATIVES.saturating_sub(choice.alternative)).sum();
            Ok(i64::try_from(points).unwrap_or(i64::MAX))
        });
        result.as_ref().map(drop).map_err(|error| Rejection::new(error.plugin(), &error.to_string(), true))
    }

    /// Higher for a node on which earlier entries of `firstAvailable` are satisfied.
    pub fn score(&self, node: &Node) -> i64 {
        self.progress.borrow().nodes.get(&node.name).and_then(|score| score.clone().ok()).unwrap_or(0)
    }

    /// An allocated claim that kept the pod from a node and that no other pod uses.
    pub fn idle_claim(&self, pod: &PodInfo) -> Option<&Claim> {
        let progress = self.progress.borrow();
        let mut claims = progress.in_the_way.iter().map(|index| &self.allocated[*index].0);
        claims.find(|claim| device_claim::consumers(&claim.object).iter().all(|consumer| consumer.uid == *pod.uid))
    }
}

fn usable<'a>(inventory: &'a Inventory, pod: &PodInfo, entry: &PodClaim) -> Result<&'a Claim, String> {
    let key = entry.key(&pod.key).map_err(|error| error.to_string())?;
    let claim = inventory.claim(key).ok_or_else(|| format!("could not find ResourceClaim \"{key}\""))?;
    if claim.object.metadata.deletion_timestamp.is_some() {
        return Err(format!("resourceclaim \"{}\" is being deleted", key.name()));
    }
    entry.check_owner(&pod.key, &pod.uid, &claim.object).map_err(|error| error.to_string())?;
    let is_full = device_claim::consumers(&claim.object).len() >= MAX_CONSUMERS;
    if is_full && !device_claim::is_reserved_for(&claim.object, &pod.uid) {
        return Err("resourceclaim in use".to_owned());
    }
    Ok(claim)
}

/// What has to be written before the pod is bound to the node that was chosen. The search is deterministic, so it finds the same
/// devices again.
///
/// # Errors
/// The node was not checked.
pub fn reservations(inventory: &Inventory, pod: &PodInfo, node: &Node) -> Result<Vec<Reservation>, Unallocatable> {
    let Some(Attempt { allocated, requests, .. }) = Attempt::new(inventory, pod)? else { return Ok(Vec::new()) };
    let chosen = search(inventory, &requests, node, &mut Verdicts::new(), &mut Budget::new(ATTEMPT_COST))?;
    let new = requests.claims.iter().enumerate().map(|(index, claim)| Reservation {
        claim: claim.clone(),
        allocation: result::allocation(&requests, index, &chosen),
        is_new: true,
    });
    let kept = allocated.into_iter().filter_map(|(claim, _)| {
        let allocation = device_claim::allocation(&claim.object)?.clone();
        Some(Reservation { claim, allocation, is_new: false })
    });
    Ok(kept.chain(new).collect())
}
