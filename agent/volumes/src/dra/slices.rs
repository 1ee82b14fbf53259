//! Deletes the node's ResourceSlices of a driver that is gone, so that no pod is scheduled for devices that nobody prepares.
//!
//! The names of the drivers are kept in `DATA/agent/dra-drivers.json` for those that vanish while no agent runs. Without a
//! driver, the task has no timer and sends no request.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_apimachinery::client::query_escape;
use coracle_apimachinery::client::resource::RESOURCE_SLICES;
use coracle_apimachinery::ordering::Gather;
use coracle_common::files;
use tokio::time::Instant;

use crate::plugins::Context;

const NAMES_FILE: &str = "dra-drivers.json";
/// Upstream's; it lets a driver's pod be replaced without a trace.
const GRACE: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Present,
    MissingSince(Instant),
    SlicesDeleted,
}

pub(crate) async fn run(context: &Context) {
    let (dra, path) = (&context.volumes.dra, context.volumes.pods_dir.with_file_name(NAMES_FILE));
    let mut saved: Vec<String> = super::read(&path).unwrap_or_default();
    let mut known: BTreeMap<String, State> = saved.iter().map(|name| (name.clone(), State::Present)).gather();
    let mut drivers = dra.drivers.subscribe();
    loop {
        let registered: Vec<String> = drivers.borrow_and_update().values().map(|driver| driver.name.clone()).collect();
        for name in &registered {
            known.entry(name.clone()).or_insert(State::Present);
        }
        for (name, state) in &mut known {
            *state = Box::pin(advance(context, name, *state)).await;
        }
        known.retain(|name, state| *state != State::SlicesDeleted || registered.contains(name));
        if !known.keys().eq(&saved) {
            saved = known.keys().cloned().collect();
            if let Err(error) = files::write_durably(&path, serde_json::json!(saved).to_string().as_bytes(), 0o600) {
                tracing::warn!(%error, "failed to save the names of the DRA drivers");
            }
        }
        tokio::select! {
            _ = drivers.changed() => {}
            () = tokio::time::sleep(POLL_INTERVAL), if !known.is_empty() => {}
        }
    }
}

async fn advance(context: &Context, name: &str, state: State) -> State {
    if context.volumes.dra.listening(name).await.is_some() {
        return State::Present;
    }
    match state {
        State::Present => State::MissingSince(Instant::now()),
        State::MissingSince(since) if since.elapsed() >= GRACE => {
            let selector = query_escape(&format!("spec.nodeName={},spec.driver={name}", context.node_name));
            let path = format!("{}?fieldSelector={selector}", RESOURCE_SLICES.collection(""));
            match context.volumes.api.delete(&path, &serde_json::json!({})).await {
                Ok(()) => {
                    tracing::info!(driver = name, "deleted the ResourceSlices of a DRA driver that is gone");
                    State::SlicesDeleted
                }
                Err(error) => {
                    tracing::debug!(%error, driver = name, "failed to delete the ResourceSlices of a DRA driver");
                    state
                }
            }
        }
        state => state,
    }
}
