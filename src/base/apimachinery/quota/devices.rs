//! A device of a class is also an extended resource (KEP-5004), so a ResourceClaim uses the quota of that too.

use serde_json::Value;

use super::{DEVICES_OF_CLASS, Evaluator, device_usage};
use crate::device_claim::{CLASS_RESOURCE_PREFIX, EXTENDED_ANNOTATION};
use crate::json::{items, text, text_at};
use crate::resource::{ResourceList, add};

/// The other objects on which the usage of a claim depends.
pub trait Lookup {
    /// A failed read.
    type Error;

    /// The `extendedResourceName` of a DeviceClass.
    ///
    /// # Errors
    /// It cannot be read.
    fn resource_of(&self, class: &str) -> Result<Option<String>, Self::Error>;

    /// The pod of this name in the claim's namespace.
    ///
    /// # Errors
    /// It cannot be read.
    fn pod(&self, name: &str) -> Result<Option<Value>, Self::Error>;

    /// Whether this claim is the one to which the requests of the pod with this uid may be credited.
    fn is_credited(&self, claim: &str, pod: &str) -> bool;
}

/// Name and uid of the pod for whose extended resources a claim is.
fn owner(claim: &Value) -> Option<(&str, &str)> {
    let metadata = &claim["metadata"];
    let controller = items(&metadata["ownerReferences"]).find(|owner| owner["controller"] == true)?;
    let is_pod = controller["apiVersion"] == "v1" && controller["kind"] == "Pod";
    (is_pod && metadata["annotations"][EXTENDED_ANNOTATION] == "true")
        .then(|| (text(controller, "name"), text(controller, "uid")))
}

/// What a claim uses of extended resources, beyond what its pod is charged for.
///
/// # Errors
/// Those of `lookup`.
pub fn extended_usage<L: Lookup>(claim: &Value, lookup: &L) -> Result<ResourceList, L::Error> {
    let (mut devices, mut used) = (ResourceList::new(), ResourceList::new());
    device_usage(&claim["spec"], &mut devices);
    for (name, amount) in &devices {
        let Some(class) = name.strip_suffix(DEVICES_OF_CLASS) else { continue };
        used.insert(format!("requests.{CLASS_RESOURCE_PREFIX}{class}"), *amount);
        if let Some(resource) = lookup.resource_of(class)? {
            add(&mut used, &ResourceList::from([(format!("requests.{resource}"), *amount)]));
        }
    }
    let charged = pod_usage(claim, lookup)?;
    used.retain(|name, amount| {
        amount.sub(charged.get(name).copied().unwrap_or_default());
        amount.nanos() > 0
    });
    Ok(used)
}

/// Anybody can write the annotation and the owner, so a pod's requests count for one claim only.
fn pod_usage<L: Lookup>(claim: &Value, lookup: &L) -> Result<ResourceList, L::Error> {
    let own = text_at(claim, "/metadata/name");
    let Some((name, uid)) = owner(claim).filter(|(_, uid)| lookup.is_credited(own, uid)) else {
        return Ok(ResourceList::new());
    };
    let Some(pod) = lookup.pod(name)?.filter(|pod| pod["metadata"]["uid"] == uid) else {
        return Ok(ResourceList::new());
    };
    let named = pod["status"]["extendedResourceClaimStatus"]["resourceClaimName"].as_str();
    let is_its_claim = named.is_none_or(|named| named == own);
    Ok(if is_its_claim { Evaluator::new("", "pods").usage(&pod) } else { ResourceList::new() })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// The status of the one pod, and whether a claim is credited.
    struct World(Value, bool);

    impl Lookup for World {
        type Error = ();

        fn resource_of(&self, _: &str) -> Result<Option<String>, ()> {
            Ok(Some("a.org/gpu".to_owned()))
        }

        fn pod(&self, _: &str) -> Result<Option<Value>, ()> {
            let requests = json!({"a.org/gpu": "1", "deviceclass.resource.kubernetes.io/gpu": "3"});
            let spec = json!({"containers": [{"resources": {"requests": requests}}]});
            Ok(Some(json!({"metadata": {"uid": "u"}, "spec": spec, "status": self.0})))
        }

        fn is_credited(&self, _: &str, _: &str) -> bool {
            self.1
        }
    }

    #[test]
    fn a_claim_uses_extended_resources_beyond_the_requests_of_its_pod() {
        let used = |uid: &str, world: &World| {
            let owner = json!({"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": uid, "controller": true});
            let metadata =
                json!({"name": "c", "annotations": {EXTENDED_ANNOTATION: "true"}, "ownerReferences": [owner]});
            let request = json!({"exactly": {"deviceClassName": "gpu", "count": 3}});
            let claim = json!({"metadata": metadata, "spec": {"devices": {"requests": [request]}}});
            extended_usage(&claim, world).unwrap().values().map(|amount| amount.value()).collect::<Vec<_>>()
        };
        let naming = |claim: &str| json!({"extendedResourceClaimStatus": {"resourceClaimName": claim}});
        assert_eq!(used("u", &World(json!({}), true)), [2]);
        assert_eq!(used("u", &World(naming("c"), true)), [2]);
        assert_eq!(used("u", &World(naming("other"), true)), [3, 3]);
        assert_eq!(used("u", &World(json!({}), false)), [3, 3]);
        assert_eq!(used("other", &World(json!({}), true)), [3, 3]);
    }
}
