//! Which devices a container gets, and what they add to it.

use std::collections::{BTreeMap, BTreeSet};

use coracle_apimachinery::ordering::Gather;
use coracle_runtime::root_plan::clean;
use coracle_runtime::{ContainerConfig, Device, Mount, cdi};
use serde::{Deserialize, Serialize};

use super::messages::ContainerAllocateResponse;
use crate::setup::env::Environment;

/// The devices of one resource that one container has.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Grant {
    pub(super) container: String,
    pub(super) resource: String,
    pub(super) ids: Vec<String>,
    /// The container is an init container that ends before the next one starts, which may then have the same devices.
    pub(super) is_reusable: bool,
    /// The devices are those of `--device`.
    pub(super) is_host: bool,
    /// Its plug-in must be called before every start.
    pub(super) needs_plugin: bool,
    /// The sandbox in which `edits` hold; empty for the latest. Before the next one the machine may have rebooted.
    pub(super) sandbox: String,
    pub(super) edits: ContainerAllocateResponse,
}

impl Grant {
    /// Whether both are for one container and resource.
    pub(super) fn has_place_of(&self, other: &Self) -> bool {
        (&self.container, &self.resource) == (&other.container, &other.resource)
    }

    /// Adds the variables that the pod does not set itself.
    pub fn extend_environment(&self, environment: &mut Environment) {
        for (key, value) in &self.edits.envs {
            if environment.get(key).is_none() {
                environment.set(key.clone(), value.clone());
            }
        }
    }

    /// Adds all else. What the configuration already has at a place stays.
    pub fn extend_config(&self, config: &mut ContainerConfig, nonroot_devices: bool) {
        for mount in &self.edits.mounts {
            let container_path = clean(&mount.container_path);
            if config.mounts.iter().all(|other| clean(&other.container_path) != container_path) {
                let (host_path, readonly) = (mount.host_path.clone().into(), mount.read_only);
                config.mounts.push(Mount { container_path, host_path, readonly, ..Mount::default() });
            }
        }
        for device in &self.edits.devices {
            let container_path = clean(&device.container_path);
            if config.devices.iter().all(|other| other.container_path != container_path) {
                let (host_path, permissions) = (device.host_path.clone().into(), device.permissions.clone());
                let is_users = nonroot_devices || self.is_host;
                config.devices.push(Device { container_path, host_path, permissions, is_users });
            }
        }
        for (key, value) in &self.edits.annotations {
            config.annotations.entry(key.clone()).or_insert_with(|| value.clone());
        }
        config.cdi_devices.extend(self.edits.cdi_devices.iter().map(|device| device.name.clone()));
    }
}

/// What is wrong with a plug-in's response, if anything.
pub(super) fn fault(edits: &ContainerAllocateResponse) -> Option<String> {
    let is_variable = |key: &str, value: &str| !key.is_empty() && !key.contains(['=', '\0']) && !value.contains('\0');
    if let Some((key, _)) = edits.envs.iter().find(|(key, value)| !is_variable(key, value)) {
        return Some(format!("variable {key:?}: expected a name without \"=\", and no NUL"));
    }
    let mounts = edits.mounts.iter().flat_map(|mount| [&mount.host_path, &mount.container_path]);
    let mut paths = mounts.chain(edits.devices.iter().flat_map(|device| [&device.host_path, &device.container_path]));
    if let Some(path) = paths.find(|path| !path.starts_with('/') || path.contains('\0')) {
        return Some(format!("path {path:?}: expected an absolute path"));
    }
    if let Some(device) = edits.devices.iter().find(|device| !Device::are_permissions(&device.permissions)) {
        return Some(format!("permissions {:?}: expected letters of rwm", device.permissions));
    }
    let invalid = edits.cdi_devices.iter().find(|device| !cdi::is_qualified_name(&device.name));
    invalid.map(|device| format!("CDI device {:?}: expected VENDOR/CLASS=NAME", device.name))
}

/// The healthy devices from which a container may be served.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Candidates {
    /// What the pod holds already and the container may have, its own first. Taking these before any other keeps the pod within
    /// the number that the scheduler has counted.
    pub held: Vec<String>,
    pub free: Vec<String>,
}

impl Candidates {
    /// For the container and resource of `wanted`, in the pod `uid`.
    pub fn new(wanted: &Grant, uid: &str, healthy: &BTreeSet<&String>, pods: &BTreeMap<String, Vec<Grant>>) -> Self {
        let [mut own, mut reusable, mut taken]: [BTreeSet<&String>; 3] = Default::default();
        for (pod, grants) in pods {
            for grant in grants.iter().filter(|grant| grant.resource == wanted.resource) {
                let set = match (pod == uid, grant.has_place_of(wanted), grant.is_reusable) {
                    (true, true, _) => &mut own,
                    (true, false, true) => &mut reusable,
                    _ => &mut taken,
                };
                set.extend(&grant.ids);
            }
        }
        let reused = reusable.iter().filter(|id| !taken.contains(*id) && !own.contains(*id));
        let held = own.iter().chain(reused).filter(|id| healthy.contains(*id));
        let free = healthy.iter().filter(|id| ![&own, &reusable, &taken].iter().any(|set| set.contains(*id)));
        Self { held: held.map(|id| (*id).clone()).collect(), free: free.map(|id| (*id).clone()).collect() }
    }

    pub fn count(&self) -> usize {
        self.held.len() + self.free.len()
    }

    /// `count` devices. Ids in `preferred` that are not free are ignored, as upstream.
    pub fn choose(self, count: usize, preferred: &[String]) -> Vec<String> {
        let preferred: BTreeSet<_> = preferred.iter().gather();
        let (first, last): (Vec<_>, Vec<_>) = self.free.into_iter().partition(|id| preferred.contains(id));
        self.held.into_iter().chain(first).chain(last).take(count).collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::devices::messages::{self, CdiDevice, DeviceSpec};

    fn grant(container: &str, ids: &str) -> Grant {
        let (is_reusable, ids) = (container == "init", ids.chars().map(String::from).collect());
        Grant { container: container.to_owned(), is_reusable, ids, ..Grant::default() }
    }

    /// For a container of the pod `own`, beside a pod whose init container has the device `a`. `b` is unhealthy.
    fn chosen(container: &str, own: Vec<Grant>, count: usize, preferred: &str) -> String {
        let pods = [("own".to_owned(), own), ("other".to_owned(), vec![grant("init", "a")])].into();
        let healthy = grant("", "acdef").ids;
        let candidates = Candidates::new(&grant(container, ""), "own", &healthy.iter().collect(), &pods);
        candidates.choose(count, &grant("", preferred).ids).concat()
    }

    #[test]
    fn only_healthy_devices_that_no_other_pod_holds_are_chosen() {
        assert_eq!(chosen("app", vec![], 9, ""), "cdef");
        assert_eq!(chosen("app", vec![], 2, "abfz"), "fc");
    }

    #[test]
    fn containers_reuse_the_devices_of_init_containers_once() {
        assert_eq!(chosen("app", vec![grant("init", "ef")], 1, "c"), "e");
        assert_eq!(chosen("second", vec![grant("init", "ef"), grant("app", "e")], 2, ""), "fc");
        assert_eq!(chosen("init", vec![grant("sidecar", "c")], 1, ""), "d");
    }

    #[test]
    fn a_container_keeps_what_is_still_healthy() {
        assert_eq!(chosen("app", vec![grant("app", "bf")], 2, ""), "fc");
        assert_eq!(chosen("init", vec![grant("init", "f"), grant("app", "f")], 1, ""), "f");
    }

    #[test]
    fn the_pods_own_settings_win() {
        let mount = |place: &str| messages::Mount {
            container_path: place.to_owned(),
            host_path: "/h".to_owned(),
            read_only: true,
        };
        let mut grant = grant("app", "a");
        grant.edits.envs = serde_json::from_value(json!({"A": "plug-in", "B": "plug-in"})).unwrap();
        grant.edits.mounts = vec![mount("/a/"), mount("/b")];
        let (mut environment, mut config) = (Environment::default(), ContainerConfig::default());
        environment.set("A".to_owned(), "pod".to_owned());
        config.mounts.push(Mount { container_path: "/a".to_owned(), ..Mount::default() });
        grant.extend_environment(&mut environment);
        grant.extend_config(&mut config, false);
        assert_eq!((environment.get("A"), environment.get("B")), (Some("pod"), Some("plug-in")));
        assert_eq!(config.mounts.iter().map(|mount| mount.readonly).collect::<Vec<_>>(), [false, true]);
    }

    #[test]
    fn nonsense_is_named() {
        let empty = ContainerAllocateResponse::default;
        let device = |path: &str, permissions: &str| {
            let (container_path, host_path) = (path.to_owned(), "/dev/null".to_owned());
            let devices = vec![DeviceSpec { container_path, host_path, permissions: permissions.to_owned() }];
            ContainerAllocateResponse { devices, ..empty() }
        };
        assert_eq!(fault(&device("/dev/a", "mrw")), None);
        for (edits, expected) in [
            (device("a", "r"), "path \"a\""),
            (device("/dev/a", "r\na"), "permissions"),
            (ContainerAllocateResponse { envs: [("A=".to_owned(), String::new())].into(), ..empty() }, "variable"),
            (ContainerAllocateResponse { cdi_devices: vec![CdiDevice::default()], ..empty() }, "CDI device"),
        ] {
            assert!(fault(&edits).unwrap().starts_with(expected), "{expected}");
        }
    }
}
