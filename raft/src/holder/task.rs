//! Claims the member while this process is inactive; otherwise spreads and saves the records.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::FutureExt;
use futures::future::join_all;

use super::gate::Summary;
use super::{HolderState, claim};
use crate::peers::Peers;

/// Carries a [`Summary`].
pub(crate) const SUMMARY_PATH: &str = "/holder/summary";
const INTERVAL: Duration = Duration::from_secs(1);
const REFUSED_INTERVAL: Duration = Duration::from_secs(3);
/// Log indexes are saved soon after a peer has come or gone, which is when disks are imaged and replaced. The delay then doubles up
/// to this, which spares an idle disk.
const MAX_SAVE_DELAY: Duration = Duration::from_secs(3600);

pub(crate) async fn run(peers: Arc<Peers>) {
    loop {
        while !peers.holders.is_active() {
            if let Err(error) = claim::attempt(&peers).await {
                tracing::warn!(%error, "failed to save the claim to this member; retrying");
            }
            save(&peers).await;
            let is_refused = matches!(*peers.holders.state.borrow(), HolderState::Refused(_));
            tokio::time::sleep(if is_refused { REFUSED_INTERVAL } else { INTERVAL }).await;
        }
        hold(&peers).await;
        save(&peers).await;
    }
}

/// Returns when this process becomes inactive. A member without peers has no timer.
async fn hold(peers: &Arc<Peers>) {
    let holders = &peers.holders;
    let (mut state, mut contact) = (holders.state.subscribe(), peers.own_contact());
    let (mut sent, mut reached) = (Summary::default(), Vec::new());
    let (mut last_save, mut delay, mut is_failing) = (Instant::now(), INTERVAL, false);
    while holders.is_active() {
        claim::note_machine(peers);
        let members: Vec<u64> = holders.membership().nodes().map(|(id, _)| *id).collect();
        let reachable: Vec<u64> = members.iter().copied().filter(|id| peers.is_reachable(*id)).collect();
        if holders.connected.notified().now_or_never().is_some() || reachable != reached {
            (reached, delay) = (reachable, INTERVAL);
        }
        let saved = holders.saved.lock().await.clone();
        let current = holders.current();
        let is_due = last_save.elapsed() >= delay && current != saved;
        if is_due || (!is_failing && current.without_indexes() != saved.without_indexes()) {
            is_failing = !save(peers).await;
            (last_save, delay) = (Instant::now(), (2 * delay).min(MAX_SAVE_DELAY));
        }
        let summary = holders.summary();
        if summary != sent {
            let body = Bytes::from(serde_json::to_vec(&summary).unwrap_or_default());
            let calls = reached.iter().map(|id| peers.call(*id, SUMMARY_PATH, body.clone()));
            // A peer that misses it receives the next one, or that of the next handshake.
            let _ = tokio::time::timeout(INTERVAL, join_all(calls)).await;
            sent = summary;
        }
        let is_idle = members == [peers.identity.id] && !is_failing;
        tokio::select! {
            () = tokio::time::sleep(INTERVAL), if !is_idle => {}
            () = holders.connected.notified(), if is_idle => tokio::time::sleep(INTERVAL).await,
            _ = contact.changed() => {}
            _ = state.changed() => {}
        }
    }
}

/// Whether it succeeded.
pub(crate) async fn save(peers: &Peers) -> bool {
    let saved = peers.holders.save().await;
    saved.inspect_err(|error| tracing::warn!(%error, "failed to save the records of the members")).is_ok()
}
