//! Finished pods make room for an object that the limit of the cluster would otherwise refuse.
//!
//! Only the pods of the writer's namespace are deleted, so that no tenant can remove the logs of another.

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
    let (excess, limit) = {
        let mut state = footprints.total.state.lock();
        let excess = state.excess(growth).unwrap_or(0);
        if excess == 0 || !state.count.searched.insert(growth.namespace.to_owned()) {
            return Ok(());
        }
        (excess, state.limit)
    };
    let server = call.server.clone();
    let namespace = growth.namespace.to_owned();
    // The task owns the lock, so that an abandoned request leaves no deletion unrecorded.
    let task = coracle_tasks::spawn(async move {
        let _account = account;
        delete(&server, &namespace, excess, limit).await
    });
    task.await.map_err(Status::internal)?
}

async fn delete(server: &ApiServer, namespace: &str, excess: u64, limit: u64) -> Result<(), Status> {
    let store = server.backend().store().clone();
    let searched = namespace.to_owned();
    let found = coracle_tasks::spawn_blocking(move || finished_pods(&store, &searched)).await;
    let mut finished = found.map_err(Status::internal)?.map_err(Status::internal)?;
    finished.keep_latest(limit);
    if finished.weight().memory < excess {
        return Ok(());
    }
    let needed = Weight { memory: excess + limit / BATCH_DIVISOR, stored: 0 };
    let freed = finished.delete(server, namespace, needed, KEY).await;
    let mut state = server.footprints().total.state.lock();
    state.count.weight = state.count.weight.saturating_sub(freed.memory);
    if freed.memory >= excess {
        state.count.searched.remove(namespace);
    }
    Ok(())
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
