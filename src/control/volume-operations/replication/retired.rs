//! Removes the copies that have left the record. It runs beside the passes, because their nodes are often dead.

use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::client::Backoff;
use coracle_volume_types::conversion::{self, RETIRED, Retired};
use coracle_volume_types::replicated::{Action, Order, State};
use futures::FutureExt;
use futures::future::join_all;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::nodes::RequestError;
use super::signals::Slot;
use super::worker::{Current, set};
use crate::cluster::{Cluster, Outcome};
use crate::former::owner;

const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(30));
/// Bounds the rate of attempts, however often the volume changes.
const PAUSE: Duration = Duration::from_millis(200);

pub(super) async fn run(cluster: Arc<Cluster>, slot: Arc<Slot>) {
    let mut backoff = RETRY_BACKOFF;
    loop {
        if matches!(remove_all(&cluster, &slot).boxed().await, Ok(true)) {
            backoff.reset();
            slot.wake_retired.notified().await;
        } else {
            sleep(PAUSE).await;
            let _ = timeout(backoff.delay(), slot.wake_retired.notified()).await;
        }
    }
}

/// Returns whether none is left.
async fn remove_all(cluster: &Cluster, slot: &Slot) -> Outcome<bool> {
    let Some(current) = Current::read(cluster, slot)? else { return Ok(true) };
    let all = conversion::retired(&current.annotations);
    let removals: Vec<_> = all.iter().map(|copy| remove(cluster, &current, copy).boxed()).collect();
    let mut gone = Vec::new();
    for (result, copy) in join_all(removals).await.into_iter().zip(&all) {
        match result {
            Ok(is_gone) => gone.extend(is_gone.then_some(copy)),
            Err(error) => tracing::debug!(?error, volume = current.name(), "failed to remove a retired copy; retrying"),
        }
    }
    if gone.is_empty() {
        return Ok(all.is_empty());
    }
    let Some(latest) = Current::read(cluster, slot)? else { return Ok(true) };
    let (mut left, mut patch) = (conversion::retired(&latest.annotations), Value::Null);
    left.retain(|copy| !gone.contains(&copy));
    set(&mut patch, RETIRED, if left.is_empty() { Value::Null } else { json!(left).to_string().into() });
    latest.write(cluster, patch).await.map(|()| left.is_empty())
}

/// Returns whether it is gone. A retired copy never returns to a record, so this needs no write before it.
async fn remove(cluster: &Cluster, current: &Current, copy: &Retired) -> Result<bool, RequestError> {
    let (volume, replica) = (current.name(), &copy.replica);
    if !cluster.has_node(&replica.node) {
        tracing::info!(volume, node = replica.node, "the node no longer exists; a retired copy remains on it");
        return Ok(true);
    }
    let ticket = cluster.report(volume, replica).await?.ticket;
    let action = Action::Remove { keeps_for: copy.is_kept.then(|| owner(&current.volume).to_string()) };
    Ok(cluster.order(volume, replica, Order { ticket, action }).await?.state == State::Missing)
}
