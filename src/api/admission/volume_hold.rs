//! No volume is deleted while a migration from k3s can be reverted. The binder does not release those with the policy `Delete`, so
//! one that it has released must not get that policy: its provisioner would act at once.

use coracle_apimachinery::status::Status;
use coracle_apimachinery::{defaults, migration};
use serde_json::Value;

use super::{Request, World};

pub fn check(world: &World, request: &Request<'_>) -> Result<(), Status> {
    let deletes = |volume: &Value| volume["spec"]["persistentVolumeReclaimPolicy"] == "Delete";
    let is_retained = |volume: &Value| volume["status"]["phase"] == "Released" && !deletes(volume);
    if !(request.is("", "persistentvolumes") && request.old.is_some_and(is_retained) && deletes(&*request.object)) {
        return Ok(());
    }
    let system: Value = world.get("", "namespaces", "", defaults::NAMESPACE)?.unwrap_or_default();
    if system["metadata"]["annotations"][migration::FROM].is_null() {
        return Ok(());
    }
    Err(request.forbidden(
        "spec.persistentVolumeReclaimPolicy: Delete would delete this released volume, which k3s may still need: \
         run `coracle migrate --finish` first",
    ))
}
