//! What CSI drivers add to scheduling: which nodes have them, how many volumes a node takes, and where there is room for a new one.

use std::collections::{HashMap, HashSet};

use coracle_apimachinery::client::Key;
use coracle_apimachinery::quantity::value;
use coracle_apimachinery::selector::Selector;
use k8s_openapi::api::storage::v1::{CSIDriver, CSINode, CSIStorageCapacity};

use super::filter::{Plugin, Rejection};
use super::pod_info::PodInfo;
use super::volumes::claims;
use super::world::{Claim, ClusterSnapshot, Node};

/// What drivers have published. Setters take `None` for an object that is gone.
#[derive(Default)]
pub struct Drivers {
    /// By node: its drivers, and the most volumes of those that have a limit.
    installed: HashMap<Key, HashMap<String, Option<usize>>>,
    /// Drivers with `preventPodSchedulingIfMissing`.
    required: HashSet<Key>,
    /// Drivers with `storageCapacity`.
    tracked: HashSet<Key>,
    capacities: HashMap<Key, Capacity>,
}

struct Capacity {
    class: String,
    nodes: Selector,
    /// The largest volume that can be made, in bytes.
    bytes: i64,
    /// The room for all volumes, in bytes.
    total: i64,
}

impl Drivers {
    /// Takes in a CSINode.
    pub fn set_node(&mut self, key: &Key, node: Option<CSINode>) {
        self.installed.remove(key);
        for driver in node.into_iter().flat_map(|node| node.spec.drivers) {
            let limit = driver.allocatable.and_then(|allocatable| usize::try_from(allocatable.count?).ok());
            self.installed.entry(key.clone()).or_default().insert(driver.name, limit);
        }
    }

    /// Takes in a CSIDriver.
    pub fn set_driver(&mut self, key: &Key, driver: Option<CSIDriver>) {
        self.tracked.remove(key);
        self.required.remove(key);
        let Some(CSIDriver { spec, .. }) = driver else { return };
        self.tracked.extend((spec.storage_capacity == Some(true)).then(|| key.clone()));
        self.required.extend((spec.prevent_pod_scheduling_if_missing == Some(true)).then(|| key.clone()));
    }

    /// Takes in a CSIStorageCapacity. One without a topology or a size offers nothing.
    pub fn set_capacity(&mut self, key: &Key, capacity: Option<CSIStorageCapacity>) {
        self.capacities.remove(key);
        self.capacities.extend(capacity.and_then(|capacity| {
            let nodes = Selector::of_label_selector(Some(&capacity.node_topology?))?;
            let total = capacity.capacity.as_ref().map(value);
            let bytes = capacity.maximum_volume_size.as_ref().map(value).or(total)?;
            let total = total.unwrap_or(bytes);
            Some((key.clone(), Capacity { class: capacity.storage_class_name, nodes, bytes, total }))
        }));
    }

    /// Whether a provisioner can make the claim's volume for a node, as far as it publishes that.
    pub fn has_room(&self, provisioner: &str, claim: &Claim, node: &Node) -> bool {
        !self.tracked.contains(provisioner) || self.capacities.values().any(|one| one.fits(claim, node))
    }

    /// The most room, in bytes, of the places where it can; none if it publishes nothing.
    pub fn room(&self, provisioner: &str, claim: &Claim, node: &Node) -> Option<i64> {
        self.tracked.get(provisioner)?;
        self.capacities.values().filter(|one| one.fits(claim, node)).map(|one| one.total).max()
    }
}

impl Capacity {
    fn fits(&self, claim: &Claim, node: &Node) -> bool {
        *self.class == *claim.class && self.bytes >= claim.request && self.nodes.matches(&node.labels)
    }
}

/// Upstream's NodeVolumeLimits. A claim that several pods use counts once.
pub fn check_limits(world: &ClusterSnapshot, pod: &PodInfo, node: &Node) -> Result<(), Rejection> {
    let installed = claims(pod).next().and_then(|_| world.csi.installed.get(&*node.name));
    let is_missing = |driver: &&str| {
        world.csi.required.contains(*driver) && !installed.is_some_and(|drivers| drivers.contains_key(*driver))
    };
    let mut drivers = claims(pod).filter_map(|claim| driver_of(world, &claim));
    if !world.csi.required.is_empty()
        && let Some(driver) = drivers.find(is_missing)
    {
        let reason = format!("{driver} CSI driver is not installed on the node");
        return Err(Rejection::new(Plugin::NodeVolumeLimits, &reason, false));
    }
    for (driver, limit) in installed.into_iter().flatten() {
        let Some(limit) = limit else { continue };
        let counts = |claim: &Key| driver_of(world, claim) == Some(driver);
        let mut used: HashSet<Key> = node.pods.iter().flat_map(|pod| claims(pod)).filter(counts).collect();
        let before = used.len();
        used.extend(claims(pod).filter(counts));
        if used.len() > before.max(*limit) {
            return Err(Rejection::new(Plugin::NodeVolumeLimits, "node(s) exceed max volume count", false));
        }
    }
    Ok(())
}

fn driver_of<'a>(world: &'a ClusterSnapshot, claim: &Key) -> Option<&'a str> {
    let claim = world.claims.get(claim)?;
    match world.volumes.get(&claim.volume) {
        Some(volume) => volume.driver.as_deref(),
        None => world.classes.get(&claim.class)?.provisioner.as_deref(),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::{Value, from_value, json};

    use super::*;
    use crate::filter::{PodState, check};
    use crate::testing::{node, pod, world};

    /// Nodes `a` and `b`, and the claims `one` and `two` of 2 GiB, which wait for the driver `d`.
    fn cluster(allowed_topologies: Value, mode: &str) -> ClusterSnapshot {
        let mut world = world(&["a", "b"].map(|name| node(name, json!({"metadata": {"labels": {"zone": name}}}))), &[]);
        let class = json!({"provisioner": "d", "volumeBindingMode": "WaitForFirstConsumer", "allowedTopologies": allowed_topologies});
        world.set_class("c", &from_value(class).unwrap());
        let spec =
            json!({"storageClassName": "c", "accessModes": [mode], "resources": {"requests": {"storage": "2Gi"}}});
        for name in ["one", "two"] {
            world.set_claim(&Key::new("n", name), &from_value(json!({"spec": spec})).unwrap());
        }
        world
    }

    fn user(name: &str, claim: &str) -> Arc<PodInfo> {
        pod(name, json!({"spec": {"volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": claim}}]}}))
    }

    fn feasible(world: &ClusterSnapshot, claim: &str) -> String {
        let pod = user("new", claim);
        let state = PodState::new(world, &pod);
        world.nodes().filter(|node| check(world, &state, &pod, node).is_ok()).map(|node| &*node.name).collect()
    }

    #[test]
    fn a_full_node_takes_only_pods_whose_volumes_it_has() {
        let mut world = cluster(json!([]), "ReadWriteOnce");
        let limit = json!({"spec": {"drivers": [{"name": "d", "nodeID": "a", "allocatable": {"count": 1}}]}});
        world.csi.set_node(&Key::new("", "a"), from_value(limit).unwrap());
        world.assume(&user("old", "one"), "a");
        assert_eq!([feasible(&world, "one"), feasible(&world, "two")], ["ab", "b"]);
    }

    #[test]
    fn a_volume_is_provisioned_where_its_class_allows_and_its_driver_has_room() {
        let only_a = json!([{"matchLabelExpressions": [{"key": "zone", "values": ["a"]}]}]);
        assert_eq!(feasible(&cluster(only_a, "ReadWriteOnce"), "one"), "a");
        let mut world = cluster(json!([]), "ReadWriteOnce");
        world.csi.set_driver(&Key::new("", "d"), from_value(json!({"spec": {"storageCapacity": true}})).unwrap());
        for (zone, size) in [("a", "1Gi"), ("b", "2Gi")] {
            let room =
                json!({"storageClassName": "c", "capacity": size, "nodeTopology": {"matchLabels": {"zone": zone}}});
            world.csi.set_capacity(&Key::new("n", zone), from_value(room).unwrap());
        }
        assert_eq!(feasible(&world, "one"), "b");
    }

    #[test]
    fn a_driver_can_keep_pods_from_nodes_that_lack_it() {
        let mut world = cluster(json!([]), "ReadWriteOnce");
        let installed = json!({"spec": {"drivers": [{"name": "d", "nodeID": "b"}]}});
        world.csi.set_node(&Key::new("", "b"), from_value(installed).unwrap());
        for (prevents, expected) in [(true, "b"), (false, "ab")] {
            let driver = json!({"spec": {"preventPodSchedulingIfMissing": prevents}});
            world.csi.set_driver(&Key::new("", "d"), from_value(driver).unwrap());
            assert_eq!(feasible(&world, "one"), expected);
        }
    }

    #[test]
    fn the_node_with_the_most_free_storage_is_preferred() {
        let mut world = cluster(json!([]), "ReadWriteOnce");
        let scores = |world: &ClusterSnapshot| {
            crate::volumes::scores(world, &user("new", "one"), &world.nodes().collect::<Vec<_>>())
        };
        assert_eq!(scores(&world), Some(vec![0, 0]));
        world.csi.set_driver(&Key::new("", "d"), from_value(json!({"spec": {"storageCapacity": true}})).unwrap());
        for (zone, size) in [("a", "4Gi"), ("b", "20Gi")] {
            let room =
                json!({"storageClassName": "c", "capacity": size, "nodeTopology": {"matchLabels": {"zone": zone}}});
            world.csi.set_capacity(&Key::new("n", zone), from_value(room).unwrap());
        }
        assert_eq!(scores(&world), Some(vec![50, 90]));
        let existing =
            json!({"storageClassName": "c", "accessModes": ["ReadWriteOnce"], "capacity": {"storage": "8Gi"}});
        world.set_volume("v", &from_value(json!({"spec": existing})).unwrap());
        assert_eq!(scores(&world), Some(vec![75, 75]));
    }

    #[test]
    fn a_read_write_once_pod_claim_has_one_pod_in_the_cluster() {
        let mut world = cluster(json!([]), "ReadWriteOncePod");
        world.assume(&user("old", "one"), "a");
        assert_eq!([feasible(&world, "one"), feasible(&world, "two")], ["", "ab"]);
    }
}
