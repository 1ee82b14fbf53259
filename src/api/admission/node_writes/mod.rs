//! What a node writes must not decide for others. Upstream's NodeRestriction confines a node to its own objects; this confines the
//! fields in them that other nodes and controllers act on. Only changes are checked, so stored values never block a node.
//! `docs/access.md` lists the rules, and what remains the node's choice.

mod addresses;
mod mirror;

pub use addresses::NodeNetwork;

use coracle_apimachinery::json::{items, text};
use coracle_apimachinery::migration::PENDING;
use coracle_apimachinery::status::Status;
use coracle_storage::objects::required;
use coracle_storage::scan;
use serde_json::{Value, json};

use crate::{Request, World};

const HOSTNAME: &str = "kubernetes.io/hostname";
const WIREGUARD_KEY: &str = "coracle.io/wireguard-public-key";

type Checked = Result<(), Status>;

/// Runs before webhooks and policies, whose changes have the administrator's authority.
pub fn check(world: &World, request: &Request<'_>) -> Checked {
    let Some(node) = request.identity.user().as_node() else { return Ok(()) };
    let network = world.node_network.get();
    // This process holds the keys of the cluster anyway.
    let is_own = network.is_some_and(|network| network.own_node.as_deref() == Some(node));
    if is_own || !(request.creates() || request.updates()) {
        return Ok(());
    }
    let write = Write { world, request, node, new: &*request.object, old: request.old.unwrap_or(&Value::Null) };
    write.metadata()?;
    match (request.group, request.resource, request.subresource) {
        ("", "nodes", _) => write.node_object(network),
        ("", "pods", "") => write.mirror_pod(),
        ("", "pods", "status") => network.map_or(Ok(()), |network| write.pod_addresses(network)),
        ("resource.k8s.io", "resourceslices", _) => write.pool(),
        _ => Ok(()),
    }
}

#[derive(Clone, Copy)]
struct Write<'a> {
    world: &'a World,
    request: &'a Request<'a>,
    node: &'a str,
    new: &'a Value,
    /// `Null` for a new object.
    old: &'a Value,
}

impl Write<'_> {
    fn refuse(&self, what: std::fmt::Arguments<'_>) -> Checked {
        Err(self.request.forbidden(format_args!("node {:?} is not allowed to {what}", self.node)))
    }

    /// A finalizer would outlast a revocation, and an owner makes the garbage collector or a controller act on the object.
    fn metadata(&self) -> Checked {
        let (new, old) = (&self.new["metadata"], &self.old["metadata"]);
        let is_pod_status = self.request.is_sub("", "pods", "status");
        let is_own_node =
            |owner: &Value| owner["apiVersion"] == "v1" && owner["kind"] == "Node" && owner["name"] == self.node;
        // NodeRestriction has checked that this pod is the node's.
        let is_requesting_pod = |owner: &Value| {
            let spec = &self.new["spec"];
            self.request.is("certificates.k8s.io", "podcertificaterequests")
                && *owner == json!({"apiVersion": "v1", "kind": "Pod", "name": spec["podName"], "uid": spec["podUID"]})
        };
        let may_own = !is_pod_status && self.request.resource != "nodes";
        for (field, is_allowed) in [
            ("finalizers", false),
            (
                "ownerReferences",
                may_own && items(&new["ownerReferences"]).all(|owner| is_own_node(owner) || is_requesting_pod(owner)),
            ),
            ("annotations", !is_pod_status),
        ] {
            if !is_allowed && differs(&new[field], &old[field]) {
                return self.refuse(format_args!("modify metadata.{field}"));
            }
        }
        Ok(())
    }

    fn node_object(&self, network: Option<&NodeNetwork>) -> Checked {
        if self.request.subresource.is_empty() {
            self.node_spec()?;
        }
        // The mark exempts a node from failover, and lets it choose the VXLAN identifier of all others.
        if [self.old, self.new].map(|node| node["metadata"]["annotations"][PENDING].is_string()) == [false, true] {
            return self.refuse(format_args!("set {PENDING}: only `coracle migrate` does"));
        }
        let checked = self.node_identity().and_then(|()| network.map_or(Ok(()), |it| self.node_addresses(it)));
        // A node that restarts creates its Node again, and renews its lease only after it has learned that it exists.
        if checked.is_err() && self.request.creates() && self.world.get::<Value>("", "nodes", "", self.node)?.is_some()
        {
            return Err(Status::already_exists("", "nodes", self.node));
        }
        checked
    }

    /// Fields that are not listed here belong to the cluster.
    fn node_spec(&self) -> Checked {
        let (new, old) = (&self.new["spec"], &self.old["spec"]);
        for field in [new, old].into_iter().filter_map(Value::as_object).flat_map(serde_json::Map::keys) {
            let is_allowed = match field.as_str() {
                // Neither can be changed later.
                "taints" | "providerID" => true,
                "unschedulable" => new[field] == true,
                _ => false,
            };
            if !is_allowed && differs(&new[field], &old[field]) {
                let value = &new[field];
                return self.refuse(format_args!("set spec.{field} to {value}: leave that field to the cluster"));
            }
        }
        Ok(())
    }

    /// The label attracts the pods and volumes that are pinned to a node, and peers accept a key for only one node.
    fn node_identity(&self) -> Checked {
        for (map, key) in [("labels", HOSTNAME), ("annotations", WIREGUARD_KEY)] {
            let value = text(&self.new["metadata"][map], key).trim();
            if value.is_empty() || value == text(&self.old["metadata"][map], key) || value == self.node {
                continue;
            }
            let has_it = |other: &[u8]| match key {
                HOSTNAME => holds(other, &["metadata", "name"], value),
                _ => holds(other, &["metadata", map, key], value),
            };
            if let Some(other) = self.other_node("", "nodes", &["metadata", "name"], &has_it)? {
                return self.refuse(format_args!(
                    "set {key} to {value:?}, which belongs to node {other:?}; delete that Node if its machine is gone"
                ));
            }
        }
        Ok(())
    }

    /// A slice of a later generation hides all others of its pool.
    fn pool(&self) -> Checked {
        let (driver, pool) = (text(&self.new["spec"], "driver"), text(&self.new["spec"]["pool"], "name"));
        if pool == text(&self.old["spec"]["pool"], "name") {
            return Ok(());
        }
        let is_in_pool =
            |slice: &[u8]| holds(slice, &["spec", "driver"], driver) && holds(slice, &["spec", "pool", "name"], pool);
        match self.other_node(self.request.group, self.request.resource, &["spec", "nodeName"], &is_in_pool)? {
            Some(_) => self.refuse(format_args!("use spec.pool.name {pool:?}, which has devices of other nodes")),
            None => Ok(()),
        }
    }

    /// The node name at `path` in the first matching object that is not this node's.
    fn other_node(
        &self,
        group: &str,
        plural: &str,
        path: &[&str],
        matches: &dyn Fn(&[u8]) -> bool,
    ) -> Result<Option<String>, Status> {
        required(self.world.authorizer.objects().scan(group, plural, "").find(|item| {
            let is_other = matches(item.json) && !holds(item.json, path, self.node);
            Ok(is_other.then(|| scan::text(item.json, path).unwrap_or_default().into_owned()))
        }))
    }
}

fn holds(json: &[u8], path: &[&str], value: &str) -> bool {
    scan::text(json, path).is_some_and(|found| found == value)
}

/// A zero value equals a missing field.
fn differs(new: &Value, old: &Value) -> bool {
    let is_zero = |value: &Value| match value {
        Value::Null | Value::Bool(false) => true,
        Value::String(text) => text.is_empty(),
        Value::Array(list) => list.is_empty(),
        Value::Object(map) => map.is_empty(),
        Value::Bool(true) | Value::Number(_) => false,
    };
    new != old && !(is_zero(new) && is_zero(old))
}
