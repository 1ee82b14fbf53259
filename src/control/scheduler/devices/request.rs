//! The requests of a pod's unallocated claims, with their classes resolved and their selectors compiled.

use std::sync::Arc;

use coracle_apimachinery::client::Key;
use coracle_apimachinery::resource::{self, ResourceList};
use coracle_cel::device::Selector;
use coracle_cel::{Budget, Failure};
use k8s_openapi::api::resource::v1::{
    DeviceClassSpec, DeviceConstraint, DeviceRequest, DeviceSelector, DeviceToleration, ExactDeviceRequest,
};

use super::Unallocatable;
use super::inventory::{Claim, Inventory};
use super::slice::Device;

/// What it costs to read an alternative, besides its selectors and capacities.
const ALTERNATIVE_COST: u64 = 20;
/// What it costs to keep one requested capacity, whose number the API does not limit.
const CAPACITY_COST: u64 = 50;

/// A request that is satisfied by the first of its alternatives that can be.
pub struct Request {
    /// Its name.
    pub name: String,
    /// Index of its claim.
    pub claim: usize,
    /// One for `exactly`.
    pub alternatives: Vec<Alternative>,
}

/// `exactly`, or an entry of `firstAvailable`.
pub struct Alternative {
    /// `request`, or `request/subrequest`.
    pub name: String,
    /// `deviceClassName`.
    pub class_name: String,
    /// That class.
    pub class: Arc<DeviceClassSpec>,
    /// None for all devices that match.
    pub count: Option<usize>,
    /// `adminAccess`.
    pub is_admin: bool,
    /// `capacity.requests`.
    pub capacity: ResourceList,
    /// `tolerations`.
    pub tolerations: Vec<DeviceToleration>,
    /// Indexes into [`Requests::constraints`].
    pub constraints: Vec<usize>,
    /// The class's, then its own, each with its name in messages.
    selectors: Vec<(String, Selector)>,
}

impl Alternative {
    /// Whether a list of requests in a constraint or a configuration covers it.
    pub fn is_among(&self, requests: Option<&[String]>) -> bool {
        let parent = self.name.split('/').next();
        let requests = requests.unwrap_or_default();
        requests.is_empty() || requests.iter().any(|name| *name == self.name || Some(name.as_str()) == parent)
    }

    /// Whether all selectors match a device.
    pub fn selects(&self, driver: &str, device: &Device, budget: &mut Budget) -> Result<bool, Unallocatable> {
        for (name, selector) in &self.selectors {
            match device.variable(driver).and_then(|device| selector.matches(device, budget)) {
                Ok(true) => {}
                Ok(false) => return Ok(false),
                Err(Failure::Exceeded) if budget.left() == 0 => return Err(Unallocatable::TooExpensive),
                Err(error) => {
                    let id = &device.id;
                    return Err(Unallocatable::Selector(format!("{name} on device {id}: CEL runtime error: {error}")));
                }
            }
        }
        Ok(true)
    }
}

/// `matchAttribute` or `distinctAttribute`.
pub struct Constraint {
    /// With its domain.
    pub attribute: String,
    /// The values of the devices must all differ, instead of being equal.
    pub is_distinct: bool,
}

impl Constraint {
    fn new(constraint: &DeviceConstraint) -> Option<Constraint> {
        let attribute = constraint.match_attribute.as_ref().or(constraint.distinct_attribute.as_ref())?.clone();
        Some(Constraint { attribute, is_distinct: constraint.match_attribute.is_none() })
    }
}

/// All that is to be allocated for one pod.
pub struct Requests {
    /// The claims.
    pub claims: Vec<Claim>,
    /// Their requests, in order.
    pub requests: Vec<Request>,
    /// Their constraints, in order.
    pub constraints: Vec<Constraint>,
}

impl Requests {
    /// Reads the claims. Compiling costs one unit for each byte.
    pub fn new(inventory: &Inventory, claims: Vec<Claim>, budget: &mut Budget) -> Result<Requests, Unallocatable> {
        let (mut requests, mut constraints) = (Vec::new(), Vec::new());
        for (index, claim) in claims.iter().enumerate() {
            let Some(spec) = claim.object.spec.as_ref().and_then(|spec| spec.devices.as_ref()) else { continue };
            let own = spec.constraints.iter().flatten();
            let own: Vec<_> = own.filter_map(|one| Some((Constraint::new(one)?, one.requests.as_deref()))).collect();
            for request in spec.requests.iter().flatten() {
                let mut alternatives = Vec::new();
                for (name, exact) in choices(request) {
                    let mut alternative = alternative(inventory, &claim.key, name, exact, budget)?;
                    let applicable = own.iter().enumerate().filter(|(_, (_, names))| alternative.is_among(*names));
                    alternative.constraints = applicable.map(|(at, _)| constraints.len() + at).collect();
                    alternatives.push(alternative);
                }
                requests.push(Request { name: request.name.clone(), claim: index, alternatives });
            }
            constraints.extend(own.into_iter().map(|(constraint, _)| constraint));
        }
        Ok(Requests { claims, requests, constraints })
    }
}

/// Both forms of a request as one.
fn choices(request: &DeviceRequest) -> impl Iterator<Item = (String, ExactDeviceRequest)> {
    let listed = request.first_available.iter().flatten().map(|one| {
        let exact = ExactDeviceRequest {
            device_class_name: one.device_class_name.clone(),
            selectors: one.selectors.clone(),
            allocation_mode: one.allocation_mode.clone(),
            count: one.count,
            capacity: one.capacity.clone(),
            tolerations: one.tolerations.clone(),
            ..ExactDeviceRequest::default()
        };
        (format!("{}/{}", request.name, one.name), exact)
    });
    request.exactly.iter().map(|exact| (request.name.clone(), exact.clone())).chain(listed)
}

fn alternative(
    inventory: &Inventory,
    claim: &Key,
    name: String,
    request: ExactDeviceRequest,
    budget: &mut Budget,
) -> Result<Alternative, Unallocatable> {
    let class_name = request.device_class_name;
    let Some(class) = inventory.class(&class_name).cloned() else {
        return Err(Unallocatable::Refused(format!("request {name}: device class {class_name} does not exist")));
    };
    let mut selectors = compile(&format!("class {class_name}"), class.selectors.as_deref(), budget)?;
    selectors.extend(compile(&format!("claim {claim}"), request.selectors.as_deref(), budget)?);
    let count = usize::try_from(request.count.unwrap_or(1)).unwrap_or(usize::MAX);
    let count = (request.allocation_mode.as_deref() != Some("All")).then_some(count);
    let is_admin = request.admin_access == Some(true);
    let capacity = resource::from_api(request.capacity.as_ref().and_then(|capacity| capacity.requests.as_ref()));
    budget.spend(ALTERNATIVE_COST + CAPACITY_COST * capacity.len() as u64)?;
    let (tolerations, constraints) = (request.tolerations.unwrap_or_default(), Vec::new());
    Ok(Alternative { name, class_name, class, count, is_admin, capacity, tolerations, constraints, selectors })
}

fn compile(
    owner: &str,
    selectors: Option<&[DeviceSelector]>,
    budget: &mut Budget,
) -> Result<Vec<(String, Selector)>, Unallocatable> {
    let compiled = selectors.into_iter().flatten().enumerate().map(|(index, selector)| {
        let source = selector.cel.as_ref().map_or("", |cel| &cel.expression);
        budget.spend(source.len() as u64)?;
        let name = format!("{owner}: selector #{index}");
        match Selector::compile(source) {
            Ok(selector) => Ok((name, selector)),
            Err(error) => Err(Unallocatable::Selector(format!("{name}: CEL compile error: {error}"))),
        }
    });
    compiled.collect()
}
