//! EndpointSlices of one manager: which are to be made, changed and deleted for the endpoints that are wanted, and the
//! writing of it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coracle_apimachinery::budget;
use coracle_apimachinery::client::resource::ENDPOINT_SLICES;
use coracle_apimachinery::client::{Api, ApiError, Informer, Key, Subscription};
use coracle_apimachinery::ordering::{Gather, Order};
use coracle_controller_runtime::Queue;
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointPort, EndpointSlice};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

/// Endpoints of one slice.
const MAX_ENDPOINTS: usize = 100;
/// Bytes of what the slices of one Service and family repeat: metadata and ports.
const MAX_REPEATED: usize = 8 << 20;
/// What a slice, a label and a port take beside their texts.
const OVERHEAD: (usize, usize, usize) = (1024, 16, 64);
/// Label that names the Service of a slice.
pub const SERVICE_NAME: &str = "kubernetes.io/service-name";
/// Label that names the manager of a slice.
pub const MANAGED_BY: &str = "endpointslice.kubernetes.io/managed-by";
/// Label of what belongs to a Service without an address.
pub const HEADLESS: &str = "service.kubernetes.io/headless";

/// Asks for the Service of a slice that is ours.
pub fn enqueue_service_of_slice(queue: &Arc<Queue>, slices: &Arc<Informer>, manager: &'static str) -> Subscription {
    let queue = queue.clone();
    slices.subscribe(move |delta| {
        for slice in delta.states().filter(|slice| slice.labels.get(MANAGED_BY) == Some(manager)) {
            if let Some(service) = slice.labels.get(SERVICE_NAME) {
                queue.add(Key::new(slice.key.namespace(), service));
            }
        }
    })
}

/// The slices that one manager keeps.
pub struct Slices {
    /// Writes them.
    pub api: Api,
    /// All slices.
    pub slices: Arc<Informer>,
    /// The manager, as its slices' label says.
    pub manager: &'static str,
}

impl Slices {
    /// The manager's slices of a Service.
    pub fn of(&self, service: &Key) -> Result<Vec<EndpointSlice>, serde_json::Error> {
        let cached = self.slices.read();
        let own = cached.namespace(service.namespace()).filter(|slice| {
            slice.labels.get(SERVICE_NAME) == Some(service.name())
                && slice.labels.get(MANAGED_BY) == Some(self.manager)
                && slice.deleting.is_none()
        });
        own.map(|slice| slice.decode()).collect()
    }

    /// Writes the changes; new slices first, so that no endpoint is missing in between.
    pub async fn apply(&self, namespace: &str, changes: Changes) -> Result<(), ApiError> {
        // Endpoints that are gone must leave their slices also when a quota or a policy refuses another slice.
        let mut result = Ok(());
        for slice in &changes.create {
            match self.api.create(&ENDPOINT_SLICES, namespace, slice).await {
                Err(error) if error.is_namespace_full() || matches!(error.code(), Some(400 | 403 | 422)) => {
                    result = Err(error);
                    break;
                }
                created => drop(created?),
            }
        }
        for slice in &changes.update {
            self.api.update(&ENDPOINT_SLICES, &Key::new(namespace, name(slice)), "", slice).await?;
        }
        for name in &changes.delete {
            let key = Key::new(namespace, name);
            if let Some(slice) = self.slices.get(&key) {
                self.api.delete(&ENDPOINT_SLICES, &key, &slice.uid).await?;
            }
        }
        result
    }
}

/// What is to be done about slices.
#[derive(Debug, Default, PartialEq)]
pub struct Changes {
    /// New slices.
    pub create: Vec<EndpointSlice>,
    /// Changed slices.
    pub update: Vec<EndpointSlice>,
    /// Names of slices that go.
    pub delete: Vec<String>,
}

/// The endpoints wanted for one set of ports.
pub struct Group {
    /// The ports.
    pub ports: Vec<EndpointPort>,
    /// The endpoints.
    pub endpoints: Vec<Endpoint>,
}

/// Plans the slices of one address family: existing ones keep what they hold, changes touch as few as possible.
/// `skeleton` is an empty slice as a new one should begin.
pub fn plan(skeleton: &EndpointSlice, groups: Vec<Group>, existing: Vec<EndpointSlice>) -> Changes {
    let mut changes = Changes::default();
    let mut by_ports: BTreeMap<BTreeSet<String>, Vec<EndpointSlice>> = BTreeMap::new();
    for slice in existing {
        by_ports.entry(port_key(slice.ports.as_deref())).or_default().push(slice);
    }
    let groups = if groups.iter().all(|group| group.endpoints.is_empty()) && groups.len() <= 1 {
        // Without endpoints one empty slice says so.
        groups.into_iter().chain([Group { ports: Vec::new(), endpoints: Vec::new() }]).take(1).collect()
    } else {
        groups
    };
    for group in groups {
        let own = by_ports.remove(&port_key(Some(&group.ports))).unwrap_or_default();
        plan_group(skeleton, group, own, &mut changes);
    }
    // Rather than deleting a slice and creating another, the one becomes the other.
    for slice in by_ports.into_values().flatten() {
        match changes.create.pop() {
            Some(new) => changes.update.push(EndpointSlice { metadata: renewed(&slice, skeleton), ..new }),
            None => changes.delete.push(name(&slice).to_owned()),
        }
    }
    changes
}

fn length(slice: &EndpointSlice) -> usize {
    slice.endpoints.as_ref().map_or(0, Vec::len)
}

fn plan_group(skeleton: &EndpointSlice, group: Group, existing: Vec<EndpointSlice>, changes: &mut Changes) {
    let keeps_empty = group.endpoints.is_empty();
    let mut wanted: BTreeMap<String, Endpoint> =
        group.endpoints.into_iter().map(|endpoint| (endpoint_key(&endpoint), endpoint)).gather();
    let mut slices: Vec<(EndpointSlice, bool)> = Vec::new();
    for mut slice in existing {
        let before = slice.endpoints.take().unwrap_or_default();
        let kept: Vec<Endpoint> = before.iter().filter_map(|endpoint| wanted.remove(&endpoint_key(endpoint))).collect();
        let mut changed = kept != before;
        slice.endpoints = Some(kept);
        if !labels_correct(&slice, skeleton) {
            slice.metadata = renewed(&slice, skeleton);
            changed = true;
        }
        slices.push((slice, changed));
    }
    let mut wanted: Vec<Endpoint> = wanted.into_values().collect();
    slices.order_by_key(|(slice, changed)| (!changed, std::cmp::Reverse(length(slice))));
    for (slice, changed) in &mut slices {
        let room = MAX_ENDPOINTS.saturating_sub(length(slice)).min(wanted.len());
        if room > 0 {
            slice.endpoints.get_or_insert_default().extend(wanted.drain(..room));
            *changed = true;
        }
    }
    while !wanted.is_empty() {
        budget::checkpoint();
        let endpoints = Some(wanted.drain(..wanted.len().min(MAX_ENDPOINTS)).collect());
        changes.create.push(EndpointSlice { ports: Some(group.ports.clone()), endpoints, ..skeleton.clone() });
    }
    let mut kept = 0;
    for (slice, changed) in slices {
        let last = keeps_empty && kept == 0;
        if length(&slice) == 0 && !last {
            changes.delete.push(name(&slice).to_owned());
            continue;
        }
        kept += 1;
        if changed {
            changes.update.push(slice);
        }
    }
    if keeps_empty && kept == 0 {
        changes.create.push(EndpointSlice { ports: Some(group.ports), ..skeleton.clone() });
    }
}

/// Its name.
pub fn name(slice: &EndpointSlice) -> &str {
    slice.metadata.name.as_deref().unwrap_or_default()
}

/// Drops the endpoints whose slices would pass [`MAX_REPEATED`].
///
/// # Errors
/// The message for an event, when some were dropped.
pub fn fit(skeleton: &EndpointSlice, groups: &mut Vec<Group>) -> Result<(), String> {
    let labels = skeleton.metadata.labels.iter().flatten().map(|(key, value)| key.len() + value.len() + OVERHEAD.1);
    let metadata = OVERHEAD.0 + labels.sum::<usize>();
    let length = |text: &Option<String>| text.as_ref().map_or(0, String::len);
    let (mut room, mut is_cut) = (budget::liftable("endpoint-slices", MAX_REPEATED), false);
    groups.retain_mut(|group| {
        let ports = group.ports.iter().map(|port| length(&port.name) + length(&port.app_protocol) + OVERHEAD.2);
        let size = metadata + ports.sum::<usize>();
        let needed = group.endpoints.len().div_ceil(MAX_ENDPOINTS);
        let slices = needed.min(room / size);
        room -= slices * size;
        is_cut |= slices < needed;
        group.endpoints.truncate(slices * MAX_ENDPOINTS);
        slices > 0 || needed == 0
    });
    let limit = MAX_REPEATED >> 20;
    let message =
        || format!("some endpoints are omitted: the labels and ports of all slices exceed the limit of {limit} MiB");
    if is_cut { Err(message()) } else { Ok(()) }
}

fn endpoint_key(endpoint: &Endpoint) -> String {
    let uid = endpoint.target_ref.as_ref().and_then(|target| target.uid.as_deref()).unwrap_or_default();
    format!("{}/{uid}", endpoint.addresses.first().map_or("", String::as_str))
}

fn port_key(ports: Option<&[EndpointPort]>) -> BTreeSet<String> {
    let text = |text: &Option<String>| text.clone().unwrap_or_default();
    ports
        .unwrap_or_default()
        .iter()
        .map(|port| {
            let number = port.port.map(|number| number.to_string()).unwrap_or_default();
            format!("{}/{}/{number}/{}", text(&port.name), text(&port.protocol), text(&port.app_protocol))
        })
        .gather()
}

fn labels_correct(slice: &EndpointSlice, skeleton: &EndpointSlice) -> bool {
    slice.metadata.labels.clone().unwrap_or_default() == skeleton.metadata.labels.clone().unwrap_or_default()
}

fn renewed(slice: &EndpointSlice, skeleton: &EndpointSlice) -> ObjectMeta {
    ObjectMeta { labels: skeleton.metadata.labels.clone(), ..slice.metadata.clone() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn endpoints(range: std::ops::Range<usize>) -> Vec<Endpoint> {
        range
            .map(|index| Endpoint {
                addresses: vec![format!("10.0.{}.{}", index / 250, index % 250)],
                ..Endpoint::default()
            })
            .collect()
    }

    fn ports(number: i32) -> Vec<EndpointPort> {
        vec![EndpointPort { port: Some(number), ..EndpointPort::default() }]
    }

    fn slice(name: &str, number: i32, endpoints: Vec<Endpoint>) -> EndpointSlice {
        let metadata = ObjectMeta { name: Some(name.to_owned()), ..ObjectMeta::default() };
        EndpointSlice { metadata, ports: Some(ports(number)), endpoints: Some(endpoints), ..EndpointSlice::default() }
    }

    fn planned(groups: Vec<Group>, existing: Vec<EndpointSlice>) -> Changes {
        plan(&EndpointSlice::default(), groups, existing)
    }

    #[test]
    fn a_service_without_endpoints_has_one_empty_slice() {
        let first = planned(vec![], vec![]);
        assert_eq!((first.create.len(), length(&first.create[0])), (1, 0));
        let empty = EndpointSlice { ports: None, ..slice("e", 0, vec![]) };
        assert_eq!(planned(vec![], vec![empty.clone()]), Changes::default());
        let filled = planned(vec![Group { ports: ports(80), endpoints: endpoints(0..1) }], vec![empty]);
        assert_eq!((filled.create.len(), filled.delete.len(), filled.update.len()), (0, 0, 1));
        assert_eq!((name(&filled.update[0]), filled.update[0].ports.clone()), ("e", Some(ports(80))));
    }

    #[test]
    fn many_endpoints_are_split_and_later_ones_fill_what_has_room() {
        let group = |count| vec![Group { ports: ports(80), endpoints: endpoints(0..count) }];
        let created = planned(group(250), vec![]);
        assert_eq!(created.create.iter().map(length).collect::<Vec<_>>(), [100, 100, 50]);
        let existing = vec![slice("full", 80, endpoints(0..100)), slice("half", 80, endpoints(100..150))];
        let grown = planned(group(160), existing.clone());
        assert_eq!((grown.create.len(), grown.update.len()), (0, 1));
        assert_eq!((name(&grown.update[0]), length(&grown.update[0])), ("half", 60));
        let shrunk = planned(group(100), existing);
        assert_eq!((shrunk.delete, shrunk.update.len()), (vec!["half".to_owned()], 0));
    }

    #[test]
    fn what_the_slices_of_a_service_repeat_is_bounded() {
        // One slice takes a mebibyte.
        let ports = vec![EndpointPort::default(); ((1 << 20) - OVERHEAD.0) / OVERHEAD.2];
        let group = |count: usize| Group { ports: ports.clone(), endpoints: vec![Endpoint::default(); count] };
        assert_eq!(fit(&EndpointSlice::default(), &mut vec![group(700), group(100)]), Ok(()));
        let mut groups = vec![group(700), group(101), group(1)];
        assert!(fit(&EndpointSlice::default(), &mut groups).unwrap_err().ends_with("limit of 8 MiB"));
        assert_eq!(groups.iter().map(|group| group.endpoints.len()).collect::<Vec<_>>(), [700, 100]);
    }
}
