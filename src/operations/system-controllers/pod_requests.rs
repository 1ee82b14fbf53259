//! Deletes old PodCertificateRequests. Their nodes have taken the certificates, or create new requests.

use coracle_apimachinery::client::Client;
use coracle_apimachinery::client::error::optional;
use coracle_apimachinery::client::resource::POD_CERTIFICATE_REQUESTS;
use coracle_apimachinery::time::epoch;
use coracle_storage::objects::{ObjectError, Objects};
use coracle_storage::scan;

/// Seconds for which a request is kept, whatever its state.
const KEPT: i64 = 15 * 60;

/// Deletes those that are too old at `now`, in seconds since 1970. It reads the store, so an unused kind costs no cache.
///
/// # Errors
/// The store cannot be read, or the API refuses a deletion. The other deletions are still tried.
pub async fn sweep(client: &Client, objects: &Objects, now: i64) -> anyhow::Result<()> {
    let mut result = Ok(());
    for (path, uid) in expired(objects, now)? {
        match optional(client.delete_now(&path, &uid).await) {
            Err(error) if !error.is_conflict() => result = Err(error),
            _ => {}
        }
    }
    Ok(result?)
}

/// Their paths and uids.
fn expired(objects: &Objects, now: i64) -> Result<Vec<(String, String)>, ObjectError> {
    let resource = &POD_CERTIFICATE_REQUESTS;
    let mut found = Vec::new();
    let read = objects.scan_of(resource, "").raw(|item| {
        let meta = |field: &str| scan::text(item.json, &["metadata", field]).unwrap_or_default().into_owned();
        let is_old = epoch(&meta("creationTimestamp")).is_some_and(|(created, _)| created + KEPT <= now);
        if is_old && meta("deletionTimestamp").is_empty() {
            found.push((resource.object(item.namespace, item.name), meta("uid")));
        }
        Ok(())
    })?;
    Ok(read.with(found).skip_unreadable())
}

#[cfg(test)]
mod tests {
    use coracle_storage::objects::testing::World;
    use serde_json::json;

    use super::*;

    #[test]
    fn a_request_is_kept_for_a_quarter_of_an_hour() {
        let mut world = World::new();
        let metadata = json!({"namespace": "a", "name": "r", "uid": "u", "creationTimestamp": "1970-01-01T00:01:00Z"});
        world.put("certificates.k8s.io", "podcertificaterequests", json!({"metadata": metadata}));
        assert!(expired(&world.objects, 959).unwrap().is_empty());
        let path = POD_CERTIFICATE_REQUESTS.object("a", "r");
        assert_eq!(expired(&world.objects, 960).unwrap(), [(path, "u".to_owned())]);
    }
}
