//! Which devices of a node satisfy all requests: a depth-first search in the order of the requests and the slices.

use std::collections::{HashMap, HashSet};

use coracle_apimachinery::device_claim::MAX_DEVICES;
use coracle_cel::Budget;
use k8s_openapi::api::resource::v1::DeviceAttribute;

use super::Unallocatable;
use super::inventory::{Device, Inventory, PoolState, Slice};
use super::request::{Alternative, Requests};
use crate::world::Node;

/// A device that was chosen.
#[derive(Clone, Copy)]
pub struct Choice<'a> {
    /// Index of the request.
    pub request: usize,
    /// Index of its alternative.
    pub alternative: usize,
    /// Where the device is published.
    pub slice: &'a Slice,
    /// The device.
    pub device: &'a Device,
}

/// What selectors said of devices that several nodes can use, by request, alternative and the device's address.
pub type Verdicts = HashMap<(usize, usize, usize), bool>;

struct Candidate<'a> {
    choice: Choice<'a>,
    /// A selector failed for the device. That counts only if the search cannot do without it.
    error: Option<Unallocatable>,
}

/// By request and alternative.
type Candidates<'a> = Vec<Vec<Vec<Candidate<'a>>>>;

/// Finds devices on a node.
pub fn search<'a>(
    inventory: &'a Inventory,
    requests: &Requests,
    node: &'a Node,
    verdicts: &mut Verdicts,
    budget: &mut Budget,
) -> Result<Vec<Choice<'a>>, Unallocatable> {
    let slices: Vec<(&Slice, PoolState)> = inventory.slices_of(node).collect();
    let mut candidates = Candidates::new();
    for (index, request) in requests.requests.iter().enumerate() {
        let all = (0..request.alternatives.len())
            .map(|alternative| candidates_of(inventory, requests, (index, alternative), &slices, verdicts, budget));
        candidates.push(all.collect::<Result<_, _>>()?);
    }
    let mut search = Search {
        requests,
        candidates: &candidates,
        budget,
        chosen: Vec::new(),
        holders: HashMap::new(),
        matched: vec![Vec::new(); requests.constraints.len()],
    };
    if has_enough(requests, &candidates)? && search.satisfy(0)? {
        return Ok(search.chosen);
    }
    let error = candidates.iter().flatten().flatten().find_map(|candidate| candidate.error.clone());
    let is_invalid = slices.iter().any(|(_, state)| *state == PoolState::Invalid);
    let reason = if is_invalid { "invalid resource pools were encountered" } else { "cannot allocate all claims" };
    Err(error.unwrap_or_else(|| Unallocatable::Refused(reason.to_owned())))
}

/// The devices that an alternative may get. Those that are taken stay in the list only if it wants all: then none will do.
fn candidates_of<'a>(
    inventory: &Inventory,
    requests: &Requests,
    (request, alternative): (usize, usize),
    slices: &[(&'a Slice, PoolState)],
    verdicts: &mut Verdicts,
    budget: &mut Budget,
) -> Result<Vec<Candidate<'a>>, Unallocatable> {
    let wanted = &requests.requests[request].alternatives[alternative];
    let mut found = Vec::new();
    for &(slice, state) in slices {
        budget.spend(1 + slice.devices.len() as u64)?;
        if state != PoolState::Complete && wanted.count.is_none() {
            let claim = &requests.claims[requests.requests[request].claim].key;
            let state = if state == PoolState::Invalid { "invalid" } else { "being updated" };
            return Err(Unallocatable::Refused(format!(
                "claim {claim}, request {}: asks for all devices, but resource pool {} is currently {state}",
                wanted.name, slice.pool_id
            )));
        }
        for device in slice.devices.iter().filter(|_| state == PoolState::Complete) {
            let is_taken = !wanted.is_admin && inventory.is_taken(device);
            if is_taken && wanted.count.is_some() {
                continue;
            }
            let key = (request, alternative, std::ptr::from_ref(device).addr());
            let verdict =
                verdicts.get(&key).map_or_else(|| wanted.selects(&slice.driver, device, budget), |known| Ok(*known));
            if verdict == Err(Unallocatable::TooExpensive) {
                return Err(Unallocatable::TooExpensive);
            }
            if let (None, Ok(verdict)) = (&slice.node, &verdict) {
                verdicts.insert(key, *verdict);
            }
            match verdict {
                Ok(false) => {}
                Ok(true) if is_taken => return Ok(Vec::new()),
                verdict => {
                    // An error holds a message, so it costs more to keep.
                    budget.spend(if verdict.is_err() { 100 } else { 0 })?;
                    found.push(Candidate {
                        choice: Choice { request, alternative, slice, device },
                        error: verdict.err(),
                    });
                }
            }
        }
    }
    Ok(found)
}

/// Whether there are as many devices as the requests need at least. Without this check, the search would try every order of too few.
fn has_enough(requests: &Requests, candidates: &Candidates<'_>) -> Result<bool, Unallocatable> {
    let (mut of_claims, mut exclusive) = (vec![0usize; requests.claims.len()], 0usize);
    for (request, lists) in requests.requests.iter().zip(candidates) {
        let counts = request.alternatives.iter().zip(lists).map(|(wanted, list)| wanted.count.unwrap_or(list.len()));
        let least = counts.min().unwrap_or(0);
        of_claims[request.claim] = of_claims[request.claim].saturating_add(least);
        if !request.alternatives.iter().any(|wanted| wanted.is_admin) {
            exclusive = exclusive.saturating_add(least);
        }
    }
    if let Some((claim, count)) = requests.claims.iter().zip(of_claims).find(|(_, count)| *count > MAX_DEVICES) {
        return Err(Unallocatable::Refused(format!(
            "claim {}: number of requested devices {count} exceeds the claim limit of {MAX_DEVICES}",
            claim.key
        )));
    }
    let mut distinct = HashSet::new();
    let devices = candidates.iter().flatten().flatten().filter(|one| distinct.insert(&one.choice.device.id));
    Ok(devices.take(exclusive).count() == exclusive)
}

struct Search<'s, 'a> {
    requests: &'s Requests,
    candidates: &'s Candidates<'a>,
    budget: &'s mut Budget,
    chosen: Vec<Choice<'a>>,
    /// The claims that have chosen each device.
    holders: HashMap<&'a str, Vec<usize>>,
    /// For each constraint, the attribute of every chosen device that it covers. All are equal.
    matched: Vec<Vec<&'a DeviceAttribute>>,
}

impl<'a> Search<'_, 'a> {
    /// Satisfies this request and all later ones.
    fn satisfy(&mut self, index: usize) -> Result<bool, Unallocatable> {
        let (requests, candidates) = (self.requests, self.candidates);
        let Some(request) = requests.requests.get(index) else { return Ok(true) };
        let of_claim = self.chosen.iter().rev().take_while(|one| requests.requests[one.request].claim == request.claim);
        let room = MAX_DEVICES.saturating_sub(of_claim.count());
        for (wanted, list) in request.alternatives.iter().zip(&candidates[index]) {
            self.budget.spend(1)?;
            let count = wanted.count.unwrap_or(list.len());
            if (1..=room).contains(&count) && self.choose(index, wanted, list, count)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Takes `count` devices of the list in its order, so that no set is tried twice, and goes on with the next request.
    fn choose(
        &mut self,
        index: usize,
        wanted: &Alternative,
        list: &[Candidate<'a>],
        count: usize,
    ) -> Result<bool, Unallocatable> {
        if count == 0 {
            return self.satisfy(index + 1);
        }
        let claim = self.requests.requests[index].claim;
        for (at, candidate) in list.iter().enumerate().take((list.len() + 1).saturating_sub(count)) {
            self.budget.spend(2 + wanted.constraints.len() as u64)?;
            let Choice { slice, device, .. } = candidate.choice;
            let holders = self.holders.get(device.id.as_str()).map_or(&[][..], Vec::as_slice);
            if if wanted.is_admin { holders.contains(&claim) } else { !holders.is_empty() } {
                continue;
            }
            if let Some(error) = &candidate.error {
                return Err(error.clone());
            }
            let attributes = wanted.constraints.iter().map(|constraint| {
                let attribute = device.attribute(&slice.driver, &self.requests.constraints[*constraint])?;
                self.matched[*constraint].first().is_none_or(|first| *first == attribute).then_some(attribute)
            });
            let Some(attributes) = attributes.collect::<Option<Vec<_>>>() else { continue };
            wanted.constraints.iter().zip(attributes).for_each(|(at, attribute)| self.matched[*at].push(attribute));
            self.holders.entry(&device.id).or_default().push(claim);
            self.chosen.push(candidate.choice);
            if self.choose(index, wanted, &list[at + 1..], count - 1)? {
                return Ok(true);
            }
            self.chosen.pop();
            self.holders.entry(&device.id).or_default().pop();
            for constraint in &wanted.constraints {
                self.matched[*constraint].pop();
            }
        }
        Ok(false)
    }
}
