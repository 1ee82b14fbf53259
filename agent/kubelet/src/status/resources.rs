//! `resources` and `allocatedResources` in the status of a pod and of its containers.

use coracle_apimachinery::ordering::Gather;
use coracle_apimachinery::quantity::{Notation, Quantity};
use coracle_apimachinery::resource::{ApiResourceList, ResourceList};
use coracle_runtime::{ContainerState, ContainerStatus, LinuxContainerResources, qos};
use k8s_openapi::api::core::v1::{PodStatus, ResourceRequirements};

use super::Input;

/// Milli-CPU of the fewest shares and of the smallest quota. Up to these, a cgroup does not tell amounts apart.
const LEAST_REQUEST: i64 = 2;
const LEAST_LIMIT: i64 = 10;

/// The allocated resources of a container, with the amounts of its cgroup while it runs.
pub(super) fn of_container(allocated: &ResourceRequirements, found: &ContainerStatus) -> ResourceRequirements {
    let mut shown = allocated.clone();
    if found.state == ContainerState::Running {
        show_cgroup(&mut shown, &found.resources, false);
    }
    shown
}

/// Sets those of the pod as a whole, for a status that has its phase.
pub(super) fn of_pod(input: &Input<'_>, status: &mut PodStatus) {
    let all = qos::resources(input.pod);
    let requests = all.requests();
    let shown = match input.observed.pod_cgroup().filter(|_| status.phase.as_deref() == Some("Running")) {
        None => ResourceRequirements { claims: None, limits: to_api(all.limits()), requests: to_api(requests.clone()) },
        Some(cgroup) => {
            let mut own = all.pod_level.unwrap_or_default();
            if let Some(memory) = requests.get("memory") {
                own.requests.entry("memory".to_owned()).or_insert(*memory);
            }
            let mut shown =
                ResourceRequirements { claims: None, limits: to_api(own.limits), requests: to_api(own.requests) };
            show_cgroup(&mut shown, cgroup, true);
            shown
        }
    };
    (status.resources, status.allocated_resources) = (Some(shown), to_api(requests));
}

/// The API leaves an empty list out.
fn to_api(list: ResourceList) -> Option<ApiResourceList> {
    if list.is_empty() {
        return None;
    }
    Some(list.into_iter().map(|(name, amount)| (name, amount.into())).gather())
}

fn amount(list: Option<&ApiResourceList>, name: &str) -> Option<Quantity> {
    list?.get(name).map(Quantity::from)
}

/// Replaces the amounts that a cgroup does not have. `adds`: also shows those that `shown` does not name.
fn show_cgroup(shown: &mut ResourceRequirements, cgroup: &LinuxContainerResources, adds: bool) {
    let set = |list: &mut Option<ApiResourceList>, name: &str, actual: Option<Quantity>, least: i64| {
        let named = amount(list.as_ref(), name);
        let actual = actual.filter(|actual| Some(*actual) != named && (adds || named.is_some()));
        if let Some(actual) = actual.filter(|actual| named.unwrap_or_default().max(*actual).milli_value() > least) {
            list.get_or_insert_default().insert(name.to_owned(), actual.into());
        }
    };
    // The conversions round, so a cgroup that has what an amount converts to has that amount.
    let cpu = |list: Option<&ApiResourceList>| amount(list, "cpu").map(|cpu| cpu.milli_value());
    let shares = cgroup.cpu_shares.filter(|shares| cpu(shown.requests.as_ref()).map(qos::shares) != Some(*shares));
    let request = shares.map(qos::request);
    set(&mut shown.requests, "cpu", request.map(Quantity::from_milli), LEAST_REQUEST);
    let period = cgroup.cpu_period.unwrap_or(qos::CPU_PERIOD);
    let allocated = cpu(shown.limits.as_ref()).map(|milli| qos::quota(milli, period));
    let quota = cgroup.cpu_quota.filter(|quota| *quota > 0 && Some(*quota) != allocated);
    let limit = quota.and_then(|quota| quota.saturating_mul(1000).checked_div(period.cast_signed()));
    set(&mut shown.limits, "cpu", limit.map(Quantity::from_milli), LEAST_LIMIT);
    let memory = cgroup.memory_limit_in_bytes.filter(|bytes| *bytes > 0);
    set(&mut shown.limits, "memory", memory.map(|bytes| Quantity::from_int(bytes, Notation::Binary)), 0);
}
