//! ResourceSlices and their devices.

use std::collections::BTreeMap;
use std::sync::OnceLock;

use coracle_cel::Failure;
use coracle_cel::device::{self as cel, Property};
use k8s_openapi::api::core::v1::{NodeSelector, NodeSelectorTerm};
use k8s_openapi::api::resource::v1::{
    CounterSet, DeviceAttribute, DeviceCapacity, DeviceCounterConsumption, DeviceTaint, ResourcePool, ResourceSliceSpec,
};

use crate::pod_info::NodeTerm;
use crate::world::Node;

/// The nodes that can use a slice, a device or an allocation; all of them if nothing is set.
pub struct Reach {
    /// `nodeName`.
    pub node: Option<String>,
    /// `nodeSelector`.
    selector: Option<NodeSelector>,
    terms: Option<Vec<NodeTerm>>,
}

impl Reach {
    /// Reads both fields.
    pub fn new(node: Option<String>, selector: Option<NodeSelector>) -> Reach {
        let terms = selector.as_ref().map(|it| it.node_selector_terms.iter().map(|t| NodeTerm::new(t, 0)).collect());
        Reach { node: node.filter(|name| !name.is_empty()), selector, terms }
    }

    /// Whether the node is among them.
    pub fn includes(&self, node: &Node) -> bool {
        self.node.as_deref().is_none_or(|name| *name == *node.name)
            && self.terms.as_ref().is_none_or(|terms| terms.iter().any(|term| term.matches(&node.name, &node.labels)))
    }

    /// The first term of the selector that matches a node.
    pub fn term_for(&self, node: &Node) -> Option<&NodeSelectorTerm> {
        let index = self.terms.as_ref()?.iter().position(|term| term.matches(&node.name, &node.labels))?;
        self.selector.as_ref()?.node_selector_terms.get(index)
    }

    /// What [`Reach::includes`] may cost. Only the size of the object limits a selector.
    fn cost(&self) -> u64 {
        let terms = self.selector.iter().flat_map(|selector| &selector.node_selector_terms);
        let requirements =
            terms.clone().flat_map(|term| term.match_expressions.iter().chain(&term.match_fields).flatten());
        let compared: usize = requirements.map(|one| 1 + one.values.as_ref().map_or(0, Vec::len) / 16).sum();
        (1 + terms.count() + compared) as u64
    }
}

/// A device of a slice.
pub struct Device {
    /// Unique in the cluster.
    pub id: String,
    /// Unique in its pool.
    pub name: String,
    /// Its own nodes, in a slice with `perDeviceNodeSelection`.
    pub reach: Reach,
    /// `capacity`.
    pub capacity: BTreeMap<String, DeviceCapacity>,
    /// `allowMultipleAllocations`.
    pub is_shared: bool,
    /// `consumesCounters`.
    pub counters: Vec<DeviceCounterConsumption>,
    /// Those that its driver has published.
    pub taints: Vec<DeviceTaint>,
    /// `bindsToNode`.
    pub binds_to_node: bool,
    /// `bindingConditions`.
    pub binding_conditions: Vec<String>,
    /// `bindingFailureConditions`.
    pub failure_conditions: Vec<String>,
    attributes: BTreeMap<String, DeviceAttribute>,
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
            cel::Device::new(driver, self.is_shared, attributes.chain(capacity))
        });
        variable.as_ref().map_err(Clone::clone)
    }
}

/// A ResourceSlice.
pub struct Slice {
    /// `metadata.name`.
    pub name: Box<str>,
    /// `spec.driver`.
    pub driver: String,
    /// `spec.pool`.
    pub pool: ResourcePool,
    /// `driver/pool`.
    pub pool_id: String,
    /// Its nodes.
    pub reach: Reach,
    /// `spec.perDeviceNodeSelection`.
    selects_per_device: bool,
    /// `spec.sharedCounters`.
    pub counter_sets: Vec<CounterSet>,
    /// `spec.devices`.
    pub devices: Vec<Device>,
    /// What it costs to check which of them a node reaches.
    pub devices_cost: u64,
    /// What [`Slice::serves`] may cost.
    pub serves_cost: u64,
}

impl Slice {
    /// Reads a slice.
    pub fn new(name: &str, spec: ResourceSliceSpec) -> Slice {
        let devices = spec.devices.into_iter().flatten().map(|device| Device {
            id: device_id(&spec.driver, &spec.pool.name, &device.name),
            name: device.name,
            reach: Reach::new(device.node_name, device.node_selector),
            capacity: device.capacity.unwrap_or_default(),
            is_shared: device.allow_multiple_allocations == Some(true),
            counters: device.consumes_counters.unwrap_or_default(),
            taints: device.taints.unwrap_or_default(),
            binds_to_node: device.binds_to_node == Some(true),
            binding_conditions: device.binding_conditions.unwrap_or_default(),
            failure_conditions: device.binding_failure_conditions.unwrap_or_default(),
            attributes: device.attributes.unwrap_or_default(),
            variable: OnceLock::new(),
        });
        let devices: Vec<Device> = devices.collect();
        let devices_cost: u64 = devices.iter().map(|device| device.reach.cost()).sum();
        let reach = Reach::new(spec.node_name, spec.node_selector);
        let selects_per_device = spec.per_device_node_selection == Some(true);
        Slice {
            devices,
            devices_cost,
            serves_cost: reach.cost() + if selects_per_device { devices_cost } else { 0 },
            name: name.into(),
            pool_id: format!("{}/{}", spec.driver, spec.pool.name),
            driver: spec.driver,
            pool: spec.pool,
            reach,
            selects_per_device,
            counter_sets: spec.shared_counters.unwrap_or_default(),
        }
    }

    /// Whether a node can use any of it.
    pub fn serves(&self, node: &Node) -> bool {
        self.reach.includes(node)
            && (!self.selects_per_device || self.devices.iter().any(|device| device.reach.includes(node)))
    }
}

/// Only the pool's name can contain slashes, so the result is unambiguous.
pub fn device_id(driver: &str, pool: &str, device: &str) -> String {
    format!("{driver}/{pool}/{device}")
}
