//! Dynamic resource allocation: whether the claims of a pod can have devices on a node (upstream's DynamicResources).
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | [`slice`](mod@slice), `pool` | what drivers publish; the counters that devices share |
//! | [`inventory`] | claims, classes, slices, taint rules, and the devices that are taken |
//! | here | one attempt to place a pod |
//! | [`extended`] | the claim for its extended resources |
//! | `request` | what its claims ask for |
//! | `candidates`, `capacity` | which devices of a node each request may get, and what it consumes of shared ones |
//! | `search` | which of them satisfy all requests together |
//! | `result` | those devices as the status of a claim |
//! | [`reserve`] | the writes to claims; the only part that is not pure |
//! | [`binding`] | whether their devices are ready for the pod |

pub mod binding;
mod candidates;
mod capacity;
pub mod extended;
pub mod inventory;
mod pool;
mod request;
pub mod reserve;
mod result;
mod search;
pub mod slice;
#[cfg(test)]
mod tests;

use std::cell::RefCell;
use std::collections::HashMap;
use std::collections::hash_map::Entry;

use coracle_apimachinery::client::Key;
use coracle_apimachinery::device_claim::{self, MAX_CONSUMERS, PodClaim};
use coracle_apimachinery::node_features::Feature;
use coracle_cel::{Budget, Failure};
use jiff::Timestamp;

use self::candidates::Memo;
use self::extended::{Mappings, Providers};
use self::inventory::{Claim, Inventory};
use self::request::Requests;
use self::reserve::Reservation;
use self::search::search;
use self::slice::Reach;
use crate::filter::{self, Plugin, Rejection};
use crate::pod_info::PodInfo;
use crate::world::{ClusterSnapshot, Node};

/// What one attempt may cost, and one node of it, in the units of CEL (about 100 ns): all other pods wait meanwhile.
const ATTEMPT_COST: u64 = 8 * Budget::PER_CALL;
const NODE_COST: u64 = 2 * Budget::PER_CALL;
/// What it costs to keep one of the [`Mappings`].
const MAPPING_COST: u64 = 20;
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

/// Whether a decision about the pod depends on the [`Inventory`].
pub fn may_need_devices(pod: &PodInfo) -> bool {
    !pod_claims(pod).is_empty() || !extended::demands(pod).is_empty()
}

/// Whether the pod waits for something that is under way, so that there is nothing to decide or report yet.
pub fn is_early(inventory: &Inventory, pod: &PodInfo) -> bool {
    let is_pending = |entry: &PodClaim| {
        let Some(key) = &entry.claim else { return true };
        inventory.claim(key).is_some_and(|claim| inventory.is_being_allocated(claim))
    };
    (!inventory.is_listed && may_need_devices(pod)) || pod_claims(pod).iter().any(is_pending)
}

/// One attempt to place a pod that has claims, or extended resources of a class.
pub struct Attempt {
    allocated: Vec<Allocated>,
    /// Claims that have no devices yet.
    wanted: Vec<Claim>,
    providers: Providers,
    /// See [`Inventory::leftover`]. It was made for one node, so the pod starts afresh when it is gone.
    leftover: Option<Claim>,
    progress: RefCell<Progress>,
}

/// A claim that has its devices.
struct Allocated {
    claim: Claim,
    reach: Reach,
    /// They will not become ready.
    has_failed: bool,
}

struct Progress {
    budget: Budget,
    /// By the extended resources that a node takes from classes.
    variants: HashMap<Vec<Box<str>>, Variant>,
    /// The score of each node that was searched, or why it has none.
    nodes: HashMap<Box<str>, Result<i64, Unallocatable>>,
    /// Indexes of the allocated claims that kept the pod from a node.
    in_the_way: Vec<usize>,
}

/// What is to be allocated on the nodes that have device plug-ins for the same resources.
struct Variant {
    requests: Requests,
    /// Of the last claim, if that is for extended resources.
    mappings: Mappings,
    memo: Memo,
}

impl Attempt {
    /// Reads the pod's claims; none if it needs no devices.
    ///
    /// # Errors
    /// What keeps the pod from every node.
    pub fn new(inventory: &Inventory, pod: &PodInfo) -> Result<Option<Attempt>, Unallocatable> {
        if !may_need_devices(pod) {
            return Ok(None);
        }
        let (providers, leftover) = (Providers::new(inventory, pod), inventory.leftover(pod).cloned());
        if pod_claims(pod).is_empty() && providers.is_empty() && leftover.is_none() {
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
                Some(found) => allocated.push(Allocated {
                    claim: claim.clone(),
                    reach: Reach::new(None, found.node_selector.clone()),
                    has_failed: binding::time_left(&claim.object, Timestamp::now()).is_err(),
                }),
                None => wanted.push(claim.clone()),
            }
        }
        let mut budget = Budget::new(ATTEMPT_COST);
        let requests = Requests::new(inventory, wanted.clone(), &mut budget)?;
        let variants = HashMap::from([(Vec::new(), Variant { requests, mappings: Vec::new(), memo: Memo::default() })]);
        let progress = RefCell::new(Progress { budget, variants, nodes: HashMap::new(), in_the_way: Vec::new() });
        Ok(Some(Attempt { allocated, wanted, providers, leftover, progress }))
    }

    /// Whether the pod gets an extended resource from a class on this node, instead of from what the node has allocatable.
    pub fn provides(&self, resource: &str, node: &Node) -> bool {
        self.providers.provides(resource, node)
    }

    /// Whether all claims can be used on the node. Preemption frees no devices.
    ///
    /// # Errors
    /// Why not.
    pub fn check(&self, inventory: &Inventory, pod: &PodInfo, node: &Node) -> Result<(), Rejection> {
        if self.leftover.is_some() {
            return Err(Rejection::new(Plugin::ResourceClaim, "cannot schedule extended resource claim", true));
        }
        let progress = &mut *self.progress.borrow_mut();
        let is_unavailable = |(_, one): &(usize, &Allocated)| one.has_failed || !one.reach.includes(node);
        let unavailable: Vec<usize> =
            self.allocated.iter().enumerate().filter(is_unavailable).map(|(at, _)| at).collect();
        if !unavailable.is_empty() {
            progress.in_the_way.extend(unavailable);
            return Err(Rejection::new(Plugin::DynamicResources, "resourceclaim not available on the node", true));
        }
        let resources = self.providers.on(node);
        if !resources.is_empty() {
            filter::features(Feature::DraExtendedResource.into(), node)?;
        }
        let result = progress.nodes.entry(node.name.clone()).or_insert_with(|| {
            let variant = self.variant(inventory, pod, resources, &mut progress.variants, &mut progress.budget)?;
            let granted = progress.budget.left().min(NODE_COST);
            let mut budget = Budget::new(granted);
            let chosen = search(inventory, &variant.requests, node, &mut variant.memo, &mut budget);
            progress.budget.spend(granted - budget.left())?;
            let mut chosen = chosen?;
            chosen.dedup_by_key(|choice| choice.request);
            let listed = chosen.iter().filter(|one| variant.requests.requests[one.request].alternatives.len() > 1);
            let points: usize = listed.map(|choice| MAX_ALTERNATIVES.saturating_sub(choice.alternative)).sum();
            Ok(i64::try_from(points).unwrap_or(i64::MAX))
        });
        result.as_ref().map(drop).map_err(|error| Rejection::new(error.plugin(), &error.to_string(), true))
    }

    fn variant<'v>(
        &self,
        inventory: &Inventory,
        pod: &PodInfo,
        resources: Vec<Box<str>>,
        variants: &'v mut HashMap<Vec<Box<str>>, Variant>,
        budget: &mut Budget,
    ) -> Result<&'v mut Variant, Unallocatable> {
        let new = match variants.entry(resources) {
            Entry::Occupied(known) => return Ok(known.into_mut()),
            Entry::Vacant(new) => new,
        };
        let (claim, mappings) = self.providers.claim(pod, new.key())?;
        budget.spend(MAPPING_COST * mappings.len() as u64)?;
        let requests = Requests::new(inventory, self.wanted.iter().cloned().chain([claim]).collect(), budget)?;
        Ok(new.insert(Variant { requests, mappings, memo: Memo::default() }))
    }

    /// Higher for a node on which earlier entries of `firstAvailable` are satisfied.
    pub fn score(&self, node: &Node) -> i64 {
        self.progress.borrow().nodes.get(&node.name).and_then(|score| score.clone().ok()).unwrap_or(0)
    }

    /// The claim to give up when no node was found.
    pub fn release(&self, world: &ClusterSnapshot, pod: &PodInfo) -> Option<Release> {
        if let Some(leftover) = &self.leftover {
            return Some(Release::Delete(leftover.key.clone()));
        }
        // Pods that wait together for devices that have failed would otherwise keep them for each other.
        let is_idle = |one: &&Allocated| {
            device_claim::consumers(&one.claim.object).iter().all(|consumer| {
                let is_unbound = consumer.resource == "pods" && world.placed(&consumer.uid).is_none();
                consumer.uid == *pod.uid || (one.has_failed && is_unbound)
            })
        };
        let progress = self.progress.borrow();
        let idle = progress.in_the_way.iter().map(|index| &self.allocated[*index]).find(is_idle)?;
        Some(Release::Deallocate(idle.claim.key.clone()))
    }
}

/// A claim that is in the way of its pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Release {
    /// No other pod uses it, and its devices are in the wrong place or have failed.
    Deallocate(Key),
    /// An earlier attempt has created it for extended resources.
    Delete(Key),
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
    let Some(attempt) = Attempt::new(inventory, pod)? else { return Ok(Vec::new()) };
    let mut variants = std::mem::take(&mut attempt.progress.borrow_mut().variants);
    let mut budget = Budget::new(ATTEMPT_COST);
    let Variant { requests, mappings, memo } =
        attempt.variant(inventory, pod, attempt.providers.on(node), &mut variants, &mut budget)?;
    let chosen = search(inventory, requests, node, memo, &mut budget)?;
    let mut reservations = Vec::new();
    for Allocated { claim, .. } in attempt.allocated {
        let Some(allocation) = device_claim::allocation(&claim.object).cloned() else { continue };
        reservations.push(Reservation { claim, allocation, is_new: false, mappings: Vec::new() });
    }
    for (index, claim) in requests.claims.iter().enumerate() {
        reservations.push(Reservation {
            claim: claim.clone(),
            allocation: result::allocation(requests, index, &chosen, node),
            is_new: true,
            mappings: if index < attempt.wanted.len() { Vec::new() } else { std::mem::take(mappings) },
        });
    }
    Ok(reservations)
}
