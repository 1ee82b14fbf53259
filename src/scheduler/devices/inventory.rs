//! Claims, classes and slices, and which devices are taken, those of bindings under way among them.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::{Arc, OnceLock};

use coracle_apimachinery::client::Key;
use coracle_apimachinery::device_claim::{allocation, devices};
use coracle_cel::Failure;
use coracle_cel::device::{self as cel, Property};
use k8s_openapi::api::core::v1::NodeSelector;
use k8s_openapi::api::resource::v1::{
    AllocationResult, DeviceAttribute, DeviceCapacity, DeviceClassSpec, ResourceClaim, ResourcePool, ResourceSliceSpec,
};

use super::reserve::Reservation;
use crate::pod_info::NodeTerm;
use crate::world::{Node, Tally};

/// A device of a slice.
pub struct Device {
    /// Unique in the cluster.
    pub id: String,
    /// Unique in its pool.
    pub name: String,
    attributes: BTreeMap<String, DeviceAttribute>,
    capacity: BTreeMap<String, DeviceCapacity>,
    variable: OnceLock<Result<cel::Device, Failure>>,
}

impl Device {
    /// An attribute by its name with the domain.
    pub fn attribute(&self, driver: &str, name: &str) -> Option<&DeviceAttribute> {
        self.attributes.get(name).or_else(|| self.attributes.get(name.strip_prefix(driver)?.strip_prefix('/')?))
    }

    /// What selectors see of it.
    pub fn variable(&self, driver: &str) -> Result<&cel::Device, Failure> {
        let variable = self.variable.get_or_init(|| {
            let attributes = self.attributes.iter().filter_map(|(name, value)| {
                let text =
                    value.string.as_deref().map(Property::String).or(value.version.as_deref().map(Property::Version));
                Some((name.as_str(), value.bool.map(Property::Bool).or(value.int.map(Property::Int)).or(text)?))
            });
            let capacity =
                self.capacity.iter().map(|(name, amount)| (name.as_str(), Property::Capacity(&amount.value.0)));
            cel::Device::new(driver, attributes.chain(capacity))
        });
        variable.as_ref().map_err(Clone::clone)
    }
}

/// A ResourceSlice.
pub struct Slice {
    /// `spec.driver`.
    pub driver: String,
    /// `spec.pool`.
    pub pool: ResourcePool,
    /// `driver/pool`.
    pub pool_id: String,
    /// `spec.nodeName`.
    pub node: Option<String>,
    /// `spec.nodeSelector`.
    pub selector: Option<NodeSelector>,
    terms: Option<Vec<NodeTerm>>,
    /// `spec.devices`.
    pub devices: Vec<Device>,
}

impl Slice {
    fn new(spec: ResourceSliceSpec) -> Slice {
        let devices = spec.devices.into_iter().flatten().map(|device| Device {
            id: device_id(&spec.driver, &spec.pool.name, &device.name),
            name: device.name,
            attributes: device.attributes.unwrap_or_default(),
            capacity: device.capacity.unwrap_or_default(),
            variable: OnceLock::new(),
        });
        Slice {
            devices: devices.collect(),
            pool_id: format!("{}/{}", spec.driver, spec.pool.name),
            terms: spec.node_selector.as_ref().map(terms),
            driver: spec.driver,
            pool: spec.pool,
            node: spec.node_name,
            selector: spec.node_selector,
        }
    }

    fn node_key(&self) -> String {
        self.node.clone().unwrap_or_default()
    }
}

/// The terms of a selector, of which a node must match one.
pub fn terms(selector: &NodeSelector) -> Vec<NodeTerm> {
    selector.node_selector_terms.iter().map(|term| NodeTerm::new(term, 0)).collect()
}

/// Only the pool's name can contain slashes, so the result is unambiguous.
fn device_id(driver: &str, pool: &str, device: &str) -> String {
    format!("{driver}/{pool}/{device}")
}

/// Devices are allocated only from pools that are complete.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PoolState {
    /// All slices of the newest generation exist.
    Complete,
    /// The driver is still publishing them.
    Incomplete,
    /// Two devices have one name.
    Invalid,
}

type Slices = BTreeMap<Box<str>, Arc<Slice>>;

#[derive(Default)]
struct Pool {
    slices: Slices,
    /// The newest generation and its state; computed on first use after a change.
    summary: OnceLock<(i64, PoolState)>,
}

impl Pool {
    fn summary(&self) -> (i64, PoolState) {
        *self.summary.get_or_init(|| {
            let generation = self.slices.values().map(|slice| slice.pool.generation).max().unwrap_or(0);
            let current: Vec<_> = self.slices.values().filter(|slice| slice.pool.generation == generation).collect();
            let mut names = HashSet::new();
            let state = if !current.iter().flat_map(|slice| &slice.devices).all(|device| names.insert(&device.name)) {
                PoolState::Invalid
            } else if current.iter().all(|slice| usize::try_from(slice.pool.resource_slice_count) == Ok(current.len()))
            {
                PoolState::Complete
            } else {
                PoolState::Incomplete
            };
            (generation, state)
        })
    }
}

/// A ResourceClaim.
#[derive(Clone)]
pub struct Claim {
    /// Its key.
    pub key: Key,
    /// The object.
    pub object: Arc<ResourceClaim>,
    /// Pods that share the claim reserve it in turn; at once, all but one write would conflict.
    pub writer: Arc<tokio::sync::Mutex<()>>,
}

/// The devices of the cluster. Empty until a pod needs one.
#[derive(Default)]
pub struct Inventory {
    /// Claims, classes and slices have all been read.
    pub is_listed: bool,
    /// DeviceClasses by name.
    pub classes: HashMap<Box<str>, Arc<DeviceClassSpec>>,
    claims: HashMap<Key, Claim>,
    slices: Slices,
    pools: HashMap<String, Pool>,
    /// By the name of their node; slices of several nodes are under the empty name.
    by_node: HashMap<String, Slices>,
    /// How many allocations have each device.
    taken: Tally,
    /// Allocations that are being written, by claim, each with the uid of its pod.
    assumed: HashMap<Key, (Box<str>, AllocationResult)>,
}

impl Inventory {
    /// A claim.
    pub fn claim(&self, key: &Key) -> Option<&Claim> {
        self.claims.get(key)
    }

    /// Whether the claim's allocation is decided but not written yet.
    pub fn is_being_allocated(&self, claim: &Claim) -> bool {
        allocation(&claim.object).is_none() && self.assumed.contains_key(&claim.key)
    }

    /// Whether a claim has the device for itself.
    pub fn is_taken(&self, device: &Device) -> bool {
        self.taken.get(&device.id) > 0
    }

    /// The slices of each pool's newest generation that a node can use, its own first.
    pub fn slices_of<'a>(&'a self, node: &'a Node) -> impl Iterator<Item = (&'a Slice, PoolState)> {
        let slices = [&*node.name, ""].into_iter().filter_map(|name| self.by_node.get(name)).flat_map(Slices::values);
        slices.filter_map(|slice| {
            let (generation, state) = self.pools.get(&slice.pool_id)?.summary();
            let matches = |terms: &Vec<NodeTerm>| terms.iter().any(|term| term.matches(&node.name, &node.labels));
            (slice.pool.generation == generation && slice.terms.as_ref().is_none_or(matches))
                .then_some((&**slice, state))
        })
    }

    /// Takes in a claim, or that it is gone. True if it has given up an allocation.
    pub fn set_claim(&mut self, key: &Key, claim: Option<ResourceClaim>) -> bool {
        let old = self.claims.remove(key);
        let (before, after) =
            (old.as_ref().and_then(|old| allocation(&old.object)), claim.as_ref().and_then(allocation));
        let frees = before.is_some() && before != after;
        before.into_iter().for_each(|allocation| count(&mut self.taken, allocation, -1));
        after.into_iter().for_each(|allocation| count(&mut self.taken, allocation, 1));
        if let Some(claim) = claim {
            let writer = old.map(|old| old.writer).unwrap_or_default();
            self.claims.insert(key.clone(), Claim { key: key.clone(), object: Arc::new(claim), writer });
        }
        frees
    }

    /// Takes in a slice, or that it is gone.
    pub fn set_slice(&mut self, name: &str, spec: Option<ResourceSliceSpec>) {
        if let Some(old) = self.slices.remove(name) {
            if let Some(mut pool) = self.pools.remove(&old.pool_id).filter(|pool| pool.slices.len() > 1) {
                pool.slices.remove(name);
                self.pools.insert(old.pool_id.clone(), Pool { slices: pool.slices, summary: OnceLock::new() });
            }
            if let Some(mut slices) = self.by_node.remove(&old.node_key()).filter(|slices| slices.len() > 1) {
                slices.remove(name);
                self.by_node.insert(old.node_key(), slices);
            }
        }
        let Some(slice) = spec.map(Slice::new).map(Arc::new) else { return };
        let pool = self.pools.entry(slice.pool_id.clone()).or_default();
        pool.slices.insert(name.into(), slice.clone());
        pool.summary.take();
        self.by_node.entry(slice.node_key()).or_default().insert(name.into(), slice.clone());
        self.slices.insert(name.into(), slice);
    }

    /// Counts the new allocations of a pod before the API shows them.
    pub fn assume(&mut self, uid: &str, reservations: &[Reservation]) {
        for reservation in reservations.iter().filter(|reservation| reservation.is_new) {
            count(&mut self.taken, &reservation.allocation, 1);
            self.assumed.insert(reservation.claim.key.clone(), (uid.into(), reservation.allocation.clone()));
        }
    }

    /// Ends [`Inventory::assume`] when the pod's writes have ended. True if anything was assumed.
    pub fn forget(&mut self, uid: &str) -> bool {
        let before = self.assumed.len();
        for (_, (_, allocation)) in self.assumed.extract_if(|_, (pod, _)| **pod == *uid) {
            count(&mut self.taken, &allocation, -1);
        }
        self.assumed.len() < before
    }
}

/// Administrative access leaves a device available to others.
fn count(taken: &mut Tally, allocation: &AllocationResult, by: i64) {
    for result in devices(allocation).iter().filter(|result| result.admin_access != Some(true)) {
        taken.add(&device_id(&result.driver, &result.pool, &result.device), by);
    }
}
