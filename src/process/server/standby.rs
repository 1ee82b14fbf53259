//! Detects that the cluster is large enough for [standby caches](coracle_controller_runtime::standby).

use std::time::Duration;

use coracle_auth::node::PREFIX as PODS;
use coracle_controller_runtime::standby::STANDBY_PODS;
use coracle_store::{RangeRequest, Store, StoreError, WatchRequest, prefix_end};

/// The shortest time between two counts. Without a change of a pod there is none.
const COUNT_INTERVAL: Duration = Duration::from_secs(10);

/// Resolves once the store has [`STANDBY_PODS`] pods.
pub async fn needed(store: Store) {
    loop {
        match is_large_or_wait(&store).await {
            Ok(true) => return,
            Ok(false) => {}
            Err(error) => tracing::debug!(%error, "failed to count the pods"),
        }
        tokio::time::sleep(COUNT_INTERVAL).await;
    }
}

/// Returns true at once, or false when the count may have changed.
async fn is_large_or_wait(store: &Store) -> Result<bool, StoreError> {
    let end = prefix_end(PODS.as_bytes());
    let request =
        RangeRequest { start: PODS.into(), end, limit: 1, keys_only: true, count: true, ..RangeRequest::default() };
    let pods = store.range(&request)?;
    if pods.count >= STANDBY_PODS as u64 {
        return Ok(true);
    }
    let changes = WatchRequest { start: request.start, end: request.end, from_revision: Some(pods.revision + 1) };
    // A watch that fails is a reason to count again too.
    let _changed = store.watch(changes)?.next().await;
    Ok(false)
}
