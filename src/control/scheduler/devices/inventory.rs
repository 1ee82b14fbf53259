//! Claims, classes, slices and taint rules, and which devices are taken, those of bindings under way among them.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use coracle_apimachinery::client::Key;
use coracle_apimachinery::device_claim::{CLASS_RESOURCE_PREFIX, FINALIZER, allocation, devices};
use coracle_apimachinery::device_taint::{selects, tolerates};
use coracle_apimachinery::ordering::Order;
use coracle_apimachinery::quantity::Quantity;
use coracle_apimachinery::taint::SCHEDULING;
use coracle_cel::{Budget, Failure};
use k8s_openapi::api::resource::v1::{
    AllocationResult, DeviceClass, DeviceClassSpec, DeviceTaint, DeviceTaintRuleSpec, DeviceToleration, ResourceClaim,
    ResourceSliceSpec,
};

use super::extended;
use super::pool::{Pool, Slices, Summary};
use super::reserve::Reservation;
use super::result::is_same;
use super::slice::{Device, Slice, device_id};
use crate::pod_info::PodInfo;
use crate::world::{Node, Tally};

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

struct Class {
    /// Seconds since the epoch.
    created: i64,
    spec: Arc<DeviceClassSpec>,
}

/// What allocations hold, by the id of the device.
#[derive(Default)]
struct Usage {
    /// How many have the device for themselves.
    exclusive: Tally,
    shared: HashMap<String, Shares>,
}

#[derive(Default)]
struct Shares {
    count: i64,
    /// By capacity, in units of 10⁻⁹.
    consumed: BTreeMap<String, i128>,
}

impl Usage {
    /// Adds an allocation (1) or removes it (-1). Administrative access leaves a device available to others.
    fn count(&mut self, allocation: &AllocationResult, by: i64) {
        for result in devices(allocation).iter().filter(|result| result.admin_access != Some(true)) {
            let id = device_id(&result.driver, &result.pool, &result.device);
            if result.share_id.is_none() {
                self.exclusive.add(&id, by);
                continue;
            }
            let shares = self.shared.entry(id.clone()).or_default();
            shares.count += by;
            for (name, amount) in result.consumed_capacity.iter().flatten() {
                let sum = shares.consumed.entry(name.clone()).or_default();
                *sum = sum.saturating_add(Quantity::from(amount).nanos().max(0) * i128::from(by)).max(0);
            }
            if shares.count == 0 {
                self.shared.remove(&id);
            }
        }
    }
}

/// The devices of the cluster. Empty until a pod needs one.
#[derive(Default)]
pub struct Inventory {
    /// Claims, classes, slices and taint rules have all been read.
    pub is_listed: bool,
    classes: HashMap<Box<str>, Class>,
    claims: HashMap<Key, Claim>,
    /// The claims for extended resources, by [`extended::placeholder_of`].
    extended_claims: HashMap<Key, BTreeSet<Key>>,
    slices: Slices,
    pools: HashMap<String, Pool>,
    /// By the name of their node; slices of several nodes are under the empty name.
    by_node: HashMap<String, Slices>,
    /// The DeviceTaintRules that prevent allocations, by name.
    rules: HashMap<Box<str>, DeviceTaintRuleSpec>,
    usage: Usage,
    /// Allocations that are being written, by claim, each with the uid of its pod.
    assumed: HashMap<Key, (Box<str>, AllocationResult)>,
}

impl Inventory {
    /// A claim.
    pub fn claim(&self, key: &Key) -> Option<&Claim> {
        self.claims.get(key)
    }

    /// A claim for the extended resources of a pod that an earlier attempt has left, and that the scheduler can still remove.
    pub fn leftover(&self, pod: &PodInfo) -> Option<&Claim> {
        let keys = self.extended_claims.get(&extended::placeholder(pod.key.namespace(), &pod.uid))?;
        keys.iter().filter_map(|key| self.claim(key)).find(|claim| {
            let metadata = &claim.object.metadata;
            metadata.deletion_timestamp.is_none() || metadata.finalizers.iter().flatten().any(|name| name == FINALIZER)
        })
    }

    /// A DeviceClass.
    pub fn class(&self, name: &str) -> Option<&Arc<DeviceClassSpec>> {
        self.classes.get(name).map(|class| &class.spec)
    }

    /// The name of the class that provides an extended resource: of several the newest, then the first by name.
    pub fn provider(&self, resource: &str) -> Option<&str> {
        if let Some(name) = resource.strip_prefix(CLASS_RESOURCE_PREFIX) {
            return self.classes.get_key_value(name).map(|(name, _)| &**name);
        }
        let all =
            self.classes.iter().filter(|(_, class)| class.spec.extended_resource_name.as_deref() == Some(resource));
        all.map(|(name, class)| (Reverse(class.created), &**name)).min().map(|(_, name)| name)
    }

    /// Whether the claim's allocation is decided but not written yet.
    pub fn is_being_allocated(&self, claim: &Claim) -> bool {
        allocation(&claim.object).is_none() && self.assumed.contains_key(&claim.key)
    }

    /// Whether a claim has the device with this id, or a share of it.
    pub fn is_allocated(&self, id: &str) -> bool {
        self.usage.exclusive.get(id) > 0 || self.usage.shared.contains_key(id)
    }

    /// Whether its allocations rule out another one, whatever that consumes.
    pub fn is_taken(&self, device: &Device) -> bool {
        if device.is_shared { self.usage.exclusive.get(&device.id) > 0 } else { self.is_allocated(&device.id) }
    }

    /// What the shares of a device consume of one capacity, in units of 10⁻⁹.
    pub fn consumed(&self, device: &Device, capacity: &str) -> i128 {
        self.usage.shared.get(&device.id).and_then(|shares| shares.consumed.get(capacity)).copied().unwrap_or(0)
    }

    /// Whether a taint of its driver or of a rule keeps a request with these tolerations from a device.
    pub(super) fn is_tainted(
        &self,
        slice: &Slice,
        device: &Device,
        tolerations: &[DeviceToleration],
        budget: &mut Budget,
    ) -> Result<bool, Failure> {
        budget.spend(self.rules.len() as u64 / 4)?;
        let rules = self.rules.values().filter(|rule| selects(rule, &slice.driver, &slice.pool.name, &device.name));
        for taint in device.taints.iter().chain(rules.map(|rule| &rule.taint)) {
            budget.spend(1 + tolerations.len() as u64 / 4)?;
            if prevents_allocation(taint) && !tolerations.iter().any(|toleration| tolerates(toleration, taint)) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// The slices of each pool's newest generation that a node can use, in the order by which drivers express preferences: by
    /// driver, pool and name. Pools whose devices delay a pod come last.
    pub(super) fn slices_of(&self, node: &Node, budget: &mut Budget) -> Result<Vec<(&Slice, &Summary)>, Failure> {
        let mut found: Vec<(&Slice, &Summary)> = Vec::new();
        for slice in [&*node.name, ""].into_iter().filter_map(|name| self.by_node.get(name)).flat_map(Slices::values) {
            budget.spend(slice.serves_cost)?;
            let Some(summary) = self.pools.get(&slice.pool_id).map(Pool::summary) else { continue };
            if slice.pool.generation == summary.generation && slice.serves(node) {
                found.push((&**slice, summary));
            }
        }
        found.order_by(|(a, of_a), (b, of_b)| {
            let delays = of_a.has_binding_conditions.cmp(&of_b.has_binding_conditions);
            delays.then_with(|| (&a.driver, &a.pool.name, &a.name).cmp(&(&b.driver, &b.pool.name, &b.name)))
        });
        Ok(found)
    }

    /// Takes in a class, or that it is gone.
    pub fn set_class(&mut self, name: &str, class: Option<DeviceClass>) {
        self.classes.remove(name);
        if let Some(class) = class {
            let created = class.metadata.creation_timestamp.map_or(0, |time| time.0.as_second());
            self.classes.insert(name.into(), Class { created, spec: Arc::new(class.spec.unwrap_or_default()) });
        }
    }

    /// Takes in a DeviceTaintRule, or that it is gone. True if devices may have lost a taint.
    pub fn set_rule(&mut self, name: &str, spec: Option<DeviceTaintRuleSpec>) -> bool {
        let (old, new) = (self.rules.remove(name), spec.filter(|spec| prevents_allocation(&spec.taint)));
        let frees = old.is_some() && old != new;
        self.rules.extend(new.map(|spec| (Box::from(name), spec)));
        frees
    }

    /// Takes in a claim, or that it is gone. True if it has given up an allocation.
    pub fn set_claim(&mut self, key: &Key, claim: Option<ResourceClaim>) -> bool {
        let old = self.claims.remove(key);
        let (before, after) =
            (old.as_ref().and_then(|old| allocation(&old.object)), claim.as_ref().and_then(allocation));
        let frees = before.is_some() && before != after;
        before.into_iter().for_each(|allocation| self.usage.count(allocation, -1));
        after.into_iter().for_each(|allocation| self.usage.count(allocation, 1));
        if let Some(placeholder) = old.as_ref().and_then(|old| extended::placeholder_of(key, &old.object))
            && let Some(mut keys) = self.extended_claims.remove(&placeholder).filter(|keys| keys.len() > 1)
        {
            keys.remove(key);
            self.extended_claims.insert(placeholder, keys);
        }
        let Some(claim) = claim else { return frees };
        let placeholder = extended::placeholder_of(key, &claim);
        if let Some(written) = allocation(&claim) {
            self.confirm(key, written);
            placeholder.iter().for_each(|placeholder| self.confirm(placeholder, written));
        }
        if let Some(placeholder) = placeholder {
            self.extended_claims.entry(placeholder).or_default().insert(key.clone());
        }
        let writer = old.map(|old| old.writer).unwrap_or_default();
        self.claims.insert(key.clone(), Claim { key: key.clone(), object: Arc::new(claim), writer });
        frees
    }

    /// Ends an assumption that a claim now shows. Otherwise its shares would count twice while the pod waits for its devices.
    fn confirm(&mut self, key: &Key, written: &AllocationResult) {
        if self.assumed.get(key).is_some_and(|(_, assumed)| is_same(assumed, written))
            && let Some((_, assumed)) = self.assumed.remove(key)
        {
            self.usage.count(&assumed, -1);
        }
    }

    /// Takes in a slice, or that it is gone.
    pub fn set_slice(&mut self, name: &str, spec: Option<ResourceSliceSpec>) {
        let node_key = |slice: &Slice| slice.reach.node.clone().unwrap_or_default();
        if let Some(old) = self.slices.remove(name) {
            if self.pools.get_mut(&old.pool_id).is_some_and(|pool| pool.remove(name)) {
                self.pools.remove(&old.pool_id);
            }
            if let Some(mut slices) = self.by_node.remove(&node_key(&old)).filter(|slices| slices.len() > 1) {
                slices.remove(name);
                self.by_node.insert(node_key(&old), slices);
            }
        }
        let Some(slice) = spec.map(|spec| Arc::new(Slice::new(name, spec))) else { return };
        self.pools.entry(slice.pool_id.clone()).or_default().insert(slice.clone());
        self.by_node.entry(node_key(&slice)).or_default().insert(name.into(), slice.clone());
        self.slices.insert(name.into(), slice);
    }

    /// Counts the new allocations of a pod before the API shows them.
    pub fn assume(&mut self, uid: &str, reservations: &[Reservation]) {
        for reservation in reservations.iter().filter(|reservation| reservation.is_new) {
            self.usage.count(&reservation.allocation, 1);
            let assumption = (Box::from(uid), reservation.allocation.clone());
            if let Some((_, replaced)) = self.assumed.insert(reservation.claim.key.clone(), assumption) {
                self.usage.count(&replaced, -1);
            }
        }
    }

    /// Ends [`Inventory::assume`] when the pod's writes have ended. True if anything was still assumed.
    pub fn forget(&mut self, uid: &str) -> bool {
        let before = self.assumed.len();
        for (_, (_, allocation)) in self.assumed.extract_if(|_, (pod, _)| **pod == *uid) {
            self.usage.count(&allocation, -1);
        }
        self.assumed.len() < before
    }
}

/// `None`, and effects that a later version may add, are only for information.
fn prevents_allocation(taint: &DeviceTaint) -> bool {
    SCHEDULING.contains(&taint.effect.as_str())
}
