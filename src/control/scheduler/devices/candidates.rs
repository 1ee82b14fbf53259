//! The devices of a node that each request may get, whatever the pod's other requests get.

use std::collections::HashMap;
use std::collections::hash_map::Entry;

use coracle_cel::Budget;

use super::Unallocatable;
use super::capacity::{Portion, portions};
use super::inventory::Inventory;
use super::pool::{PoolState, Summary};
use super::request::{Alternative, Requests};
use super::slice::{Device, Slice};
use crate::world::Node;

/// What it costs to keep an error, which holds a message, a [`Draw`], a [`Candidate`], and the verdict of selectors.
const ERROR_COST: u64 = 100;
const DRAW_COST: u64 = 8;
const CANDIDATE_COST: u64 = 8;
const VERDICT_COST: u64 = 8;
/// What it costs to read one capacity with its policy.
const CAPACITY_COST: u64 = 4;

/// A device for a request.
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

/// A capacity of a device or a counter of a pool: the address of that, and a number.
pub type Stock = (usize, usize);

/// What a choice takes from a stock, in units of 10⁻⁹.
pub struct Draw {
    /// From where.
    pub stock: Stock,
    /// How much; not negative.
    pub amount: i128,
    /// What the allocations of other pods have left.
    pub left: i128,
}

/// A choice that is possible on its own.
pub struct Candidate<'a> {
    /// The choice.
    pub choice: Choice<'a>,
    /// Of a shared device.
    pub capacities: Vec<Draw>,
    /// A shared device takes them once, for all its shares.
    pub counters: Vec<Draw>,
    /// A selector failed for the device. That counts only if the search cannot do without it.
    pub error: Option<Unallocatable>,
}

/// What is the same for all nodes.
#[derive(Default)]
pub struct Memo {
    /// What selectors said of devices that several nodes can use, by request, alternative and the device's address.
    verdicts: HashMap<(usize, usize, usize), bool>,
    /// What is left of the counters of a pool, by the address of its summary.
    counters: HashMap<usize, Vec<i128>>,
}

/// Finds the candidates on one node.
pub struct Survey<'s, 'a> {
    /// The cluster's devices.
    pub inventory: &'a Inventory,
    /// What the pod wants.
    pub requests: &'s Requests,
    /// The node.
    pub node: &'s Node,
    /// Its slices.
    pub slices: &'s [(&'a Slice, &'a Summary)],
    /// Kept between nodes.
    pub memo: &'s mut Memo,
    /// What may be spent.
    pub budget: &'s mut Budget,
}

impl<'a> Survey<'_, 'a> {
    /// The devices that an alternative may get. One that wants all gets none if any of them is unavailable.
    pub fn candidates(&mut self, request: usize, alternative: usize) -> Result<Vec<Candidate<'a>>, Unallocatable> {
        let (requests, slices, node) = (self.requests, self.slices, self.node);
        let wanted = &requests.requests[request].alternatives[alternative];
        let mut found = Vec::new();
        for &(slice, summary) in slices {
            self.budget.spend(1 + slice.devices_cost)?;
            if summary.state != PoolState::Complete && wanted.count.is_none() {
                let claim = &requests.claims[requests.requests[request].claim].key;
                let state = if summary.state == PoolState::Invalid { "invalid" } else { "being updated" };
                return Err(Unallocatable::Refused(format!(
                    "claim {claim}, request {}: asks for all devices, but resource pool {} is currently {state}",
                    wanted.name, slice.pool_id
                )));
            }
            let is_usable = summary.state == PoolState::Complete;
            for device in slice.devices.iter().filter(|device| is_usable && device.reach.includes(node)) {
                let is_taken = !wanted.is_admin && self.inventory.is_taken(device);
                if is_taken && wanted.count.is_some() {
                    continue;
                }
                let choice = Choice { request, alternative, slice, device };
                match self.matching(wanted, choice) {
                    Ok(None) => {}
                    Ok(Some(portions)) => match self.available(wanted, choice, summary, &portions)? {
                        Some(candidate) if !is_taken => found.push(candidate),
                        _ if wanted.count.is_none() => return Ok(Vec::new()),
                        _ => {}
                    },
                    Err(Unallocatable::TooExpensive) => return Err(Unallocatable::TooExpensive),
                    Err(error) => {
                        self.budget.spend(ERROR_COST)?;
                        let (capacities, counters) = (Vec::new(), Vec::new());
                        found.push(Candidate { choice, capacities, counters, error: Some(error) });
                    }
                }
            }
        }
        Ok(found)
    }

    /// What the request would consume of a device that has what it asks for.
    fn matching(
        &mut self,
        wanted: &Alternative,
        choice: Choice<'a>,
    ) -> Result<Option<Vec<Portion<'a>>>, Unallocatable> {
        let Choice { request, alternative, slice, device } = choice;
        let key = (request, alternative, std::ptr::from_ref(device).addr());
        let is_selected = match self.memo.verdicts.get(&key) {
            Some(known) => *known,
            None => wanted.selects(&slice.driver, device, self.budget)?,
        };
        if slice.reach.node.is_none() && self.memo.verdicts.insert(key, is_selected).is_none() {
            self.budget.spend(VERDICT_COST)?;
        }
        if !is_selected {
            return Ok(None);
        }
        let read =
            if device.is_shared { device.capacity.len() } else { wanted.capacity.len().min(device.capacity.len()) };
        self.budget.spend(CAPACITY_COST * read as u64)?;
        Ok(portions(&wanted.capacity, device))
    }

    /// None if the device is tainted, or other pods leave too little of its capacities or counters.
    fn available(
        &mut self,
        wanted: &Alternative,
        choice: Choice<'a>,
        summary: &Summary,
        portions: &[Portion<'_>],
    ) -> Result<Option<Candidate<'a>>, Unallocatable> {
        let (inventory, device) = (self.inventory, choice.device);
        if inventory.is_tainted(choice.slice, device, &wanted.tolerations, self.budget)? {
            return Ok(None);
        }
        let capacities = portions.iter().enumerate().map(|(number, portion)| Draw {
            stock: (std::ptr::from_ref(device).addr(), number),
            amount: portion.amount.nanos(),
            left: portion.total.nanos().saturating_sub(inventory.consumed(device, portion.name)),
        });
        let (capacities, counters) = (capacities.collect::<Vec<_>>(), self.counters(device, summary)?);
        if capacities.iter().chain(&counters).any(|draw| draw.amount > draw.left) {
            return Ok(None);
        }
        self.budget.spend(CANDIDATE_COST + DRAW_COST * (capacities.len() + counters.len()) as u64)?;
        Ok(Some(Candidate { choice, capacities, counters, error: None }))
    }

    fn counters(&mut self, device: &Device, summary: &Summary) -> Result<Vec<Draw>, Unallocatable> {
        let inventory = self.inventory;
        if device.counters.is_empty() || (device.is_shared && inventory.is_allocated(&device.id)) {
            return Ok(Vec::new());
        }
        let (pool, needs) = (std::ptr::from_ref(summary).addr(), summary.counters.of(&device.id));
        self.budget.spend(1 + needs.len() as u64 / 8)?;
        let left: &[i128] = match self.memo.counters.entry(pool) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => new.insert(summary.counters.left(&|id| inventory.is_allocated(id), self.budget)?),
        };
        Ok(needs.iter().map(|&(number, amount)| Draw { stock: (pool, number), amount, left: left[number] }).collect())
    }
}
