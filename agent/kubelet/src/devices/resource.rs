//! One extended resource: where its devices come from, and what the Node shows of it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::resource::ApiResourceList;
use coracle_tasks::fair::Lane;
use k8s_openapi::api::core::v1::NodeStatus;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use tokio::time::Instant;

use super::messages::NumaNode;
use super::plugin::Plugin;

/// How long after a start of the agent the Node keeps its numbers, so that they do not change while plug-ins register again.
const REGISTRATION_GRACE: Duration = Duration::from_secs(30);
/// How long the devices of a plug-in that is gone count as capacity, as upstream.
const CAPACITY_GRACE: Duration = Duration::from_secs(300);

pub(super) enum Source {
    /// `--device`
    Host,
    Plugin(Arc<Plugin>),
    /// An earlier agent knew it. The time is this agent's start.
    Expected(Instant),
    /// Its plug-in is gone since then.
    Lost(Instant),
    /// The Node shows none of it. The name is kept, so that no container starts without devices that it asks for.
    Withdrawn,
}

/// A device.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Unit {
    pub is_healthy: bool,
    pub numa_nodes: Vec<NumaNode>,
}

pub(super) struct Resource {
    pub source: Source,
    /// By id.
    pub devices: BTreeMap<String, Unit>,
    /// Its turn lasts from the choice of devices until they are recorded. Plug-ins also expect one allocation at a time.
    pub lane: Lane,
}

impl Resource {
    pub fn new(source: Source) -> Self {
        Self { source, devices: BTreeMap::new(), lane: Lane::new(1) }
    }

    pub fn plugin(&self) -> Option<&Arc<Plugin>> {
        match &self.source {
            Source::Plugin(plugin) => Some(plugin),
            _ => None,
        }
    }

    pub fn is_available(&self) -> bool {
        matches!(self.source, Source::Host | Source::Plugin(_))
    }

    /// The ids that may be allocated.
    pub fn healthy(&self) -> impl Iterator<Item = &String> {
        self.devices.iter().filter(|(_, unit)| unit.is_healthy && self.is_available()).map(|(id, _)| id)
    }

    /// A device as a pod's status shows it. One of `--device` that is not listed is unplugged.
    pub fn health(&self, id: &str) -> &'static str {
        match (&self.source, self.devices.get(id)) {
            (Source::Host | Source::Plugin(_), Some(unit)) if unit.is_healthy => "Healthy",
            (Source::Host, _) | (Source::Plugin(_), Some(_)) => "Unhealthy",
            _ => "Unknown",
        }
    }

    /// Writes its numbers into `wanted`. False when somebody else advertises the name, so that it is no longer this node's.
    pub fn advertise(&mut self, name: &str, now: Instant, held: &NodeStatus, wanted: &mut NodeStatus) -> bool {
        let shown = |list: &Option<ApiResourceList>| list.as_ref()?.get(name).cloned();
        let count = |number: usize| Some(Quantity(number.to_string()));
        let is_offered = shown(&held.capacity).is_some_and(|amount| amount.0 != "0");
        let (capacity, allocatable) = match self.source {
            Source::Withdrawn => return !is_offered,
            Source::Expected(since) if now < since + REGISTRATION_GRACE => {
                (shown(&held.capacity), shown(&held.allocatable))
            }
            Source::Lost(since) if now < since + CAPACITY_GRACE => (count(self.devices.len()), count(0)),
            Source::Expected(_) | Source::Lost(_) if is_offered => (count(0), count(0)),
            Source::Expected(_) | Source::Lost(_) => {
                (self.source, self.devices) = (Source::Withdrawn, BTreeMap::new());
                return true;
            }
            Source::Host | Source::Plugin(_) => (count(self.devices.len()), count(self.healthy().count())),
        };
        for (list, amount) in [(&mut wanted.capacity, capacity), (&mut wanted.allocatable, allocatable)] {
            list.get_or_insert_default().extend(amount.map(|amount| (name.to_owned(), amount)));
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Capacity and allocatable as written after `seconds` to a Node that shows `held` for both; `None` for a forgotten name.
    fn written(resource: &mut Resource, start: Instant, seconds: u64, held: &str) -> Option<String> {
        let list = Some([("a.io/b".to_owned(), Quantity(held.to_owned()))].into());
        let held = NodeStatus { capacity: list.clone(), allocatable: list, ..NodeStatus::default() };
        let mut wanted = NodeStatus::default();
        let is_kept = resource.advertise("a.io/b", start + Duration::from_secs(seconds), &held, &mut wanted);
        let amounts = [wanted.capacity, wanted.allocatable].into_iter().flatten().flatten();
        is_kept.then(|| amounts.map(|(_, amount)| amount.0).collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn a_lost_resource_is_first_unallocatable_then_zero_then_free_for_others() {
        let (start, mut resource) = (Instant::now(), Resource::new(Source::Host));
        for (id, is_healthy) in [("a", true), ("b", false)] {
            resource.devices.insert(id.to_owned(), Unit { is_healthy, numa_nodes: Vec::new() });
        }
        assert_eq!(written(&mut resource, start, 0, "0").unwrap(), "2 1");
        resource.source = Source::Lost(start);
        for (seconds, held, expected) in [(299, "2", "2 0"), (300, "2", "0 0"), (310, "0", ""), (320, "0", "")] {
            assert_eq!(written(&mut resource, start, seconds, held).unwrap(), expected);
        }
        assert_eq!(written(&mut resource, start, 330, "5"), None);
    }

    #[test]
    fn a_device_is_unhealthy_when_it_is_unplugged_and_unknown_without_its_plug_in() {
        let mut resource = Resource::new(Source::Host);
        resource.devices.insert("a".to_owned(), Unit { is_healthy: true, numa_nodes: Vec::new() });
        assert_eq!([resource.health("a"), resource.health("b")], ["Healthy", "Unhealthy"]);
        resource.source = Source::Lost(Instant::now());
        assert_eq!(resource.health("a"), "Unknown");
    }

    #[test]
    fn after_a_restart_the_node_keeps_its_numbers_for_a_while() {
        let start = Instant::now();
        let mut resource = Resource::new(Source::Expected(start));
        assert_eq!(written(&mut resource, start, 29, "4").unwrap(), "4 4");
        assert_eq!(written(&mut resource, start, 30, "4").unwrap(), "0 0");
    }
}
