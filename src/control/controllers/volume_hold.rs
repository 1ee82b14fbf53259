//! While a migration from k3s can be reverted, k3s's datastore still has the claims, so their volumes must outlast them.
//!
//! Provisioners, also those of CSI drivers, delete only `Released` volumes. So the binder holds a volume by leaving it `Bound`.

use std::time::Duration;

use coracle_apimachinery::client::resource::NAMESPACES;
use coracle_apimachinery::client::{Api, Key};
use coracle_apimachinery::{defaults, migration};
use coracle_controller_runtime::Next;
use serde_json::Value;

pub(crate) const REASON: &str = "VolumeHeld";
pub(crate) const MESSAGE: &str = "its claim is gone, but no volume is deleted before `coracle migrate --finish`";
pub(crate) const RECHECK: Next = Next::After(Duration::from_secs(5));

/// The caller's controller must need the informer of Namespaces.
pub(crate) fn is_active(api: &Api) -> Result<bool, serde_json::Error> {
    let Some(system) = api.informers().of(&NAMESPACES).get(&Key::new("", defaults::NAMESPACE)) else {
        return Ok(false);
    };
    Ok(system.decode::<Value>()?["metadata"]["annotations"][migration::FROM].is_string())
}
