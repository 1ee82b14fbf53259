//! `allocatedResourcesStatus`: the health of the devices of a pod's regular containers (KEP-4680).

use std::collections::BTreeMap;

use coracle_apimachinery::device_claim;
use coracle_common::pod::containers;
use k8s_openapi::api::core::v1::{Pod, PodStatus, ResourceHealth, ResourceStatus};
use tokio::sync::watch;

use super::Devices;
use crate::context::Context;

/// Devices in one status, which must stay small enough to be stored.
const MAX_DEVICES: usize = 512;

/// By the name of the container. Empty for a pod that holds no device.
pub type PodHealth = BTreeMap<String, Vec<ResourceStatus>>;

/// Follows the health of one pod's devices.
pub struct HealthWatch {
    plugins: watch::Receiver<()>,
    drivers: watch::Receiver<()>,
    has_devices: bool,
}

impl HealthWatch {
    /// One for a pod that holds no device yet.
    pub fn new(context: &Context) -> Self {
        Self { plugins: context.devices.changes(), drivers: context.volumes.dra.health_changes(), has_devices: false }
    }

    /// The health as it is now.
    pub fn read(&mut self, context: &Context, pod: &Pod) -> PodHealth {
        let (mut health, mut room) = (PodHealth::new(), MAX_DEVICES);
        let (has_grants, has_claims) =
            (context.devices.has_grants(containers::uid(pod)), device_claim::has_claims(pod));
        for container in containers::spec(pod).containers.iter().filter(|_| has_grants || has_claims) {
            let mut resources = context.devices.health(containers::uid(pod), &container.name);
            resources.extend(context.volumes.dra.health(pod, container));
            resources.retain_mut(|resource| {
                let devices = resource.resources.get_or_insert_default();
                devices.truncate(room);
                room -= devices.len();
                !devices.is_empty()
            });
            if !resources.is_empty() {
                health.insert(container.name.clone(), resources);
            }
        }
        self.has_devices = !health.is_empty();
        health
    }

    /// Returns when the result of the last [`HealthWatch::read`] may be outdated; never if it was empty. Cancel safe.
    pub async fn changed(&mut self) {
        tokio::select! {
            Ok(()) = self.plugins.changed(), if self.has_devices => {}
            Ok(()) = self.drivers.changed(), if self.has_devices => {}
            else => std::future::pending::<()>().await,
        }
    }
}

impl Devices {
    fn has_grants(&self, uid: &str) -> bool {
        self.0.state.lock().pods.contains_key(uid)
    }

    fn health(&self, uid: &str, container: &str) -> Vec<ResourceStatus> {
        let state = self.0.state.lock();
        let grants = state.pods.get(uid).into_iter().flatten().filter(|grant| grant.container == container);
        let statuses = grants.map(|grant| {
            let resource = state.resources.get(&grant.resource);
            let devices = grant.ids.iter().map(|id| {
                let health = resource.map_or("Unknown", |resource| resource.health(id));
                ResourceHealth { resource_id: id.clone(), health: Some(health.to_owned()), message: None }
            });
            ResourceStatus { name: grant.resource.clone(), resources: Some(devices.collect()) }
        });
        statuses.collect()
    }
}

/// Adds the health to a status. A container whose devices are released keeps what `old` says, which may explain its end.
pub fn show(health: &PodHealth, old: &PodStatus, status: &mut PodStatus) {
    let old = old.container_statuses.as_deref().unwrap_or_default();
    let was_shown = old.iter().any(|one| one.allocated_resources_status.is_some());
    if health.is_empty() && !was_shown {
        return;
    }
    for container in status.container_statuses.iter_mut().flatten() {
        let before = || old.iter().find(|one| one.name == container.name)?.allocated_resources_status.clone();
        let shown = health.get(&container.name).cloned().or_else(before);
        container.allocated_resources_status = shown;
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    #[test]
    fn the_last_health_outlasts_the_devices() {
        let resources =
            |health: &str| json!([{"name": "a.org/b", "resources": [{"resourceID": "d", "health": health}]}]);
        let status = |resources: Value| -> PodStatus {
            from_value(json!({"containerStatuses": [{"name": "c", "allocatedResourcesStatus": resources}]})).unwrap()
        };
        let shown = |health: Value, old: Value| {
            let mut new = status(Value::Null);
            show(&from_value(health).unwrap(), &status(old), &mut new);
            new
        };
        assert_eq!(shown(json!({"c": resources("Unhealthy")}), resources("Healthy")), status(resources("Unhealthy")));
        assert_eq!(shown(json!({}), resources("Unhealthy")), status(resources("Unhealthy")));
    }
}
