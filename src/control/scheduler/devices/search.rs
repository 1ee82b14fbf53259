//! Which devices of a node satisfy all requests: a depth-first search in the order of the requests and the slices.

use std::collections::{HashMap, HashSet};

use coracle_apimachinery::device_claim::MAX_DEVICES;
use coracle_cel::Budget;
use k8s_openapi::api::resource::v1::DeviceAttribute;

use super::Unallocatable;
use super::candidates::{Candidate, Choice, Draw, Memo, Stock, Survey};
use super::inventory::Inventory;
use super::pool::PoolState;
use super::request::{Alternative, Request, Requests};
use crate::world::Node;

/// By request and alternative.
type Candidates<'a> = Vec<Vec<Vec<Candidate<'a>>>>;

/// Finds devices on a node.
pub fn search<'a>(
    inventory: &'a Inventory,
    requests: &Requests,
    node: &Node,
    memo: &mut Memo,
    budget: &mut Budget,
) -> Result<Vec<Choice<'a>>, Unallocatable> {
    if requests.requests.is_empty() {
        return Ok(Vec::new());
    }
    let slices = inventory.slices_of(node, budget)?;
    let mut survey = Survey { inventory, requests, node, slices: &slices, memo, budget: &mut *budget };
    let mut candidates = Candidates::new();
    for (index, request) in requests.requests.iter().enumerate() {
        let all = (0..request.alternatives.len()).map(|alternative| survey.candidates(index, alternative));
        candidates.push(all.collect::<Result<_, _>>()?);
    }
    let mut search = Search {
        requests,
        candidates: &candidates,
        limits: limits(requests, &candidates),
        budget,
        chosen: Vec::new(),
        holders: HashMap::new(),
        drawn: HashMap::new(),
        matched: vec![Vec::new(); requests.constraints.len()],
    };
    if has_enough(requests, &candidates)? && search.satisfy(0)? {
        return Ok(search.chosen);
    }
    let error = candidates.iter().flatten().flatten().find_map(|candidate| candidate.error.clone());
    let is_invalid = slices.iter().any(|(_, summary)| summary.state == PoolState::Invalid);
    let reason = if is_invalid { "invalid resource pools were encountered" } else { "cannot allocate all claims" };
    Err(error.unwrap_or_else(|| Unallocatable::Refused(reason.to_owned())))
}

/// Whether there are as many devices as the requests need at least. Without this check, the search would try every order of too few.
fn has_enough(requests: &Requests, candidates: &Candidates<'_>) -> Result<bool, Unallocatable> {
    let (mut of_claims, mut exclusive) = (vec![0usize; requests.claims.len()], 0usize);
    for (request, lists) in requests.requests.iter().zip(candidates) {
        let counts = request.alternatives.iter().zip(lists).map(|(wanted, list)| wanted.count.unwrap_or(list.len()));
        let (least, before) = (counts.min().unwrap_or(0), of_claims[request.claim]);
        if least > MAX_DEVICES - before {
            return Err(Unallocatable::Refused(format!(
                "claim {}, request {}: adding {least} devices exceeds the claim limit of {MAX_DEVICES}, with {before} already accounted for",
                requests.claims[request.claim].key, request.name
            )));
        }
        of_claims[request.claim] += least;
        let may_share = lists.iter().flatten().any(|candidate| candidate.choice.device.is_shared);
        if !may_share && !request.alternatives.iter().any(|wanted| wanted.is_admin) {
            exclusive += least;
        }
    }
    let mut distinct = HashSet::new();
    let devices = candidates.iter().flatten().flatten().filter(|one| distinct.insert(&one.choice.device.id));
    let are_possible =
        requests.requests.iter().zip(candidates).all(|(request, lists)| fewest(request, lists).is_some());
    Ok(are_possible && devices.take(exclusive).count() == exclusive)
}

/// The number of devices of the smallest alternative that has enough candidates.
fn fewest(request: &Request, lists: &[Vec<Candidate<'_>>]) -> Option<usize> {
    let counts = request.alternatives.iter().zip(lists).filter_map(|(wanted, list)| {
        let count = wanted.count.unwrap_or(list.len());
        (1..=list.len()).contains(&count).then_some(count)
    });
    counts.min()
}

/// For each request, how many devices its claim may have with it, so that the claim's later requests still fit.
fn limits(requests: &Requests, candidates: &Candidates<'_>) -> Vec<usize> {
    let (mut left, mut limits) = (vec![MAX_DEVICES; requests.claims.len()], Vec::new());
    for (request, lists) in requests.requests.iter().zip(candidates).rev() {
        limits.push(left[request.claim]);
        left[request.claim] = left[request.claim].saturating_sub(fewest(request, lists).unwrap_or(0));
    }
    limits.reverse();
    limits
}

struct Search<'s, 'a> {
    requests: &'s Requests,
    candidates: &'s Candidates<'a>,
    budget: &'s mut Budget,
    /// See [`limits`].
    limits: Vec<usize>,
    chosen: Vec<Choice<'a>>,
    /// The claims that have chosen each device.
    holders: HashMap<&'a str, Vec<usize>>,
    /// What the chosen devices take together.
    drawn: HashMap<Stock, i128>,
    /// For each constraint, the attribute of every chosen device that it covers.
    matched: Vec<Vec<&'a DeviceAttribute>>,
}

impl<'a> Search<'_, 'a> {
    /// Satisfies this request and all later ones.
    fn satisfy(&mut self, index: usize) -> Result<bool, Unallocatable> {
        let (requests, candidates) = (self.requests, self.candidates);
        let Some(request) = requests.requests.get(index) else { return Ok(true) };
        let of_claim = self.chosen.iter().rev().take_while(|one| requests.requests[one.request].claim == request.claim);
        let room = self.limits[index].saturating_sub(of_claim.count());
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
        for (at, candidate) in list.iter().enumerate().take((list.len() + 1).saturating_sub(count)) {
            if !self.take(wanted, candidate)? {
                continue;
            }
            if self.choose(index, wanted, &list[at + 1..], count - 1)? {
                return Ok(true);
            }
            self.give_back(wanted, candidate);
        }
        Ok(false)
    }

    /// Adds a device to the chosen ones, if it goes with them.
    fn take(&mut self, wanted: &Alternative, candidate: &Candidate<'a>) -> Result<bool, Unallocatable> {
        let draw_count = candidate.capacities.len() + candidate.counters.len();
        self.budget.spend((2 + wanted.constraints.len() + draw_count) as u64)?;
        let Choice { request, slice, device, .. } = candidate.choice;
        let claim = self.requests.requests[request].claim;
        let holders = self.holders.get(device.id.as_str()).map_or(&[][..], Vec::as_slice);
        let is_first = holders.is_empty();
        let is_held = if wanted.is_admin { holders.contains(&claim) } else { !is_first };
        if is_held && !device.is_shared {
            return Ok(false);
        }
        if let Some(error) = &candidate.error {
            return Err(error.clone());
        }
        let left = |draw: &Draw| draw.left.saturating_sub(self.drawn.get(&draw.stock).copied().unwrap_or(0));
        if draws(candidate, is_first).any(|draw| draw.amount > left(draw)) {
            return Ok(false);
        }
        let attributes = wanted.constraints.iter().map(|at| {
            let (constraint, others) = (&self.requests.constraints[*at], &self.matched[*at]);
            let attribute = device.attribute(&slice.driver, &constraint.attribute)?;
            let holds = match constraint.is_distinct {
                true => !others.contains(&attribute),
                false => others.first().is_none_or(|first| *first == attribute),
            };
            holds.then_some(attribute)
        });
        let Some(attributes) = attributes.collect::<Option<Vec<_>>>() else { return Ok(false) };
        wanted.constraints.iter().zip(attributes).for_each(|(at, attribute)| self.matched[*at].push(attribute));
        self.count(candidate, is_first, 1);
        self.holders.entry(&device.id).or_default().push(claim);
        self.chosen.push(candidate.choice);
        Ok(true)
    }

    /// Undoes the last [`Search::take`].
    fn give_back(&mut self, wanted: &Alternative, candidate: &Candidate<'a>) {
        let device = candidate.choice.device;
        self.chosen.pop();
        let holders = self.holders.entry(&device.id).or_default();
        holders.pop();
        let was_first = holders.is_empty();
        self.count(candidate, was_first, -1);
        for constraint in &wanted.constraints {
            self.matched[*constraint].pop();
        }
    }

    fn count(&mut self, candidate: &Candidate<'a>, is_first: bool, sign: i128) {
        for draw in draws(candidate, is_first) {
            let sum = self.drawn.entry(draw.stock).or_default();
            *sum = sum.saturating_add(sign * draw.amount);
        }
    }
}

/// What a candidate takes. `is_first` says that no other request has chosen its device.
fn draws<'c>(candidate: &'c Candidate<'_>, is_first: bool) -> impl Iterator<Item = &'c Draw> + use<'c> {
    let counters: &[Draw] = if is_first || !candidate.choice.device.is_shared { &candidate.counters } else { &[] };
    candidate.capacities.iter().chain(counters)
}
