//! The node follows changes of the cluster's settings. Every server restarts after such a change, so requesting them whenever a
//! tunnel is established finds all of them without polling.

use std::time::Duration;

use coracle_apimachinery::client::{Backoff, Client};
use coracle_apimachinery::error_chain::explain;
use coracle_common::join::credentials::{Credentials, CredentialsError};
use coracle_common::join::protocol::ClusterSettings;
use coracle_common::routes;
use tokio::sync::Notify;

/// Delays between attempts.
const RETRY: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));

/// Returns once the cluster has other settings than `running` and they are saved for the next start.
pub(super) async fn changed(running: &ClusterSettings, credentials: &Credentials, api: &Client, connected: &Notify) {
    loop {
        connected.notified().await;
        let mut retry = Backoff::new(RETRY.0, RETRY.1);
        loop {
            match api.get::<ClusterSettings>(routes::JOIN_SETTINGS.path).await {
                Ok(current) if with_keys_of(current.clone(), running) == *running => break,
                Ok(current) => match save(current, running, credentials) {
                    Ok(()) => return,
                    Err(error) => tracing::error!(error = explain(&error), "failed to save the cluster's settings"),
                },
                Err(error) => tracing::debug!(error = explain(&error), "failed to request the cluster's settings"),
            }
            tokio::time::sleep(retry.delay()).await;
        }
    }
}

/// The generation of the keys describes the node's certificate, and changes only together with it.
fn with_keys_of(settings: ClusterSettings, keys: &ClusterSettings) -> ClusterSettings {
    ClusterSettings { key_generation: keys.key_generation, former_cas: keys.former_cas.clone(), ..settings }
}

fn save(current: ClusterSettings, running: &ClusterSettings, to: &Credentials) -> Result<(), CredentialsError> {
    let saved = to.cluster()?;
    to.keep_cluster(&with_keys_of(current, saved.as_ref().unwrap_or(running)))
}
