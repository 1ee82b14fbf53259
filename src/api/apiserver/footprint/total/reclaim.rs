//! Finished pods make room for an object that the limit of the cluster would otherwise refuse.
//!
//! Only the pods of the writer's namespace are deleted, so a namespace loses logs only when it needs the room itself.

use super::super::account::recount_delay;
use super::super::census::{self, SYSTEM};
use super::super::finished::FinishedPods;
use super::super::weight::{Form, Weight};
use super::{Change, Growth, KEY, cached_weight};
use crate::routing::call::Call;
use crate::service::ApiServer;
use bytes::Bytes;
use coracle_apimachinery::client::SizeEstimator;
use coracle_apimachinery::status::Status;
use coracle_storage::objects::prefix;
use coracle_storage::scan;
use coracle_store::{Store, StoreError};
use std::sync::atomic::Ordering;
use tokio::time::Instant;

/// A batch also frees the limit divided by this, so that the next objects need no search.
const BATCH_DIVISOR: u64 = 32;

/// Deletes the oldest finished pods if `created` fits then.
pub(super) async fn make_room(call: &Call<'_>, growth: Growth<'_>, created: &[u8]) -> Result<(), Status> {
    let footprints = call.server.footprints();
    let is_allowed = matches!(growth.change, Change::Creation)
        && !growth.is_dry_run
        && !matches!(growth.namespace, "" | SYSTEM)
        && call.identity.user().as_node().is_none()
        && !footprints.keeps_finished_pods.load(Ordering::Relaxed);
    if !is_allowed {
        return Ok(());
    }
    let name = scan::text(created, &["metadata", "name"]).unwrap_or_default();
    if matches!(call.server.backend().get(&call.resource.key(growth.namespace, &name)), Ok(Some(_))) {
        return Ok(());
    }
    // The other writes of the namespace wait here, and then find the room.
    let account = footprints.account(&Bytes::copy_from_slice(growth.namespace.as_bytes()), Instant::now());
    let account = account.lock_owned().await;
    {
        let mut state = footprints.total.state.lock();
        state.reclaim_after.retain(|_, time| *time > Instant::now());
        if state.excess(growth) == Some(0) || state.reclaim_after.contains_key(growth.namespace) {
            return Ok(());
        }
    }
    let server = call.server.clone();
    let namespace = growth.namespace.to_owned();
    let weight = growth.weight;
    // The task owns the lock, so that a client cannot start several by abandoning its requests.
    let task = coracle_tasks::spawn(async move {
        let _account = account;
        let begin = Instant::now();
        let growth = Growth { namespace: &namespace, weight, change: Change::Creation, is_dry_run: false };
        let has_room = delete(&server, growth).await;
        if !matches!(has_room, Ok(true)) {
            let time = Instant::now() + recount_delay(begin.elapsed());
            server.footprints().total.state.lock().reclaim_after.insert(namespace, time);
        }
        has_room.map(drop)
    });
    task.await.map_err(Status::internal)?
}

/// Returns whether `growth` fits now.
async fn delete(server: &ApiServer, growth: Growth<'_>) -> Result<bool, Status> {
    let store = server.backend().store().clone();
    let namespace = growth.namespace.to_owned();
    // A follower that is behind would delete pods for objects that are gone.
    server.backend().barrier().await?;
    let found = coracle_tasks::spawn_blocking(move || finished_pods(&store, &namespace)).await;
    let mut finished = found.map_err(Status::internal)?.map_err(Status::internal)?;
    let total = &server.footprints().total;
    let limit = total.state.lock().limit;
    finished.keep_latest(limit);
    if finished.weight() == Weight::ZERO {
        return Ok(false);
    }
    // The last count may be a minute old, and the writes admitted since may have failed.
    total.count_again(server).await;
    let excess = total.state.lock().to_reclaim(growth);
    let Some(excess) = excess else { return Ok(false) };
    if excess == 0 || finished.weight().memory < excess {
        return Ok(excess == 0);
    }
    let needed = Weight { memory: excess + limit / BATCH_DIVISOR, stored: 0 };
    let freed = finished.delete(server, growth.namespace, needed, KEY).await;
    total.count_again(server).await;
    Ok(freed.memory >= excess)
}

/// Blocks for as long as it takes to read the pods of the namespace.
fn finished_pods(store: &Store, namespace: &str) -> Result<FinishedPods, StoreError> {
    let mut finished = FinishedPods::default();
    let mut sizes = SizeEstimator::default();
    census::visit(store, prefix("", "pods", namespace).as_bytes(), &mut |row| {
        if Form::Pod.is_finished_pod(&row.value) {
            let memory = cached_weight(&mut sizes, namespace, &row.value);
            finished.offer(&row.value, row.mod_revision, Weight { memory, stored: 0 });
        }
    })?;
    Ok(finished)
}
