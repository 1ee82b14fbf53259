//! This server follows the record of the cluster's keys: trust, certificates, files, kubeconfigs.

use std::time::Duration;

use bytes::Bytes;
use coracle_apimachinery::clock;
use coracle_apimachinery::error_chain::explain;
use coracle_auth::pki::{PkiError, record};
use coracle_common::findings::{Code, Finding};
use coracle_store::{WatchRequest, prefix_end};
use tokio_util::sync::CancellationToken;

use super::super::admin::{Admin, certificates};
use super::super::peering;

/// Pause before a watch that ended begins anew, and before the others are asked again for a key.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Follows until `shutdown`.
pub async fn run(admin: Admin, shutdown: CancellationToken) {
    let key = record::KEYS_RECORD.as_bytes();
    let request = WatchRequest { start: Bytes::from_static(key), end: prefix_end(key), from_revision: None };
    let store = admin.cluster.node.store().clone();
    loop {
        // The watch begins before the check, so that no change falls between them.
        let watcher = store.watch(request.clone());
        let next = async {
            let complete = take_over(&admin).await;
            match watcher {
                Ok(mut watcher) if complete => drop(watcher.next().await),
                _ => tokio::time::sleep(RETRY_DELAY).await,
            }
        };
        if shutdown.run_until_cancelled(next).await.is_none() {
            return;
        }
    }
}

/// Does what the record asks for; `false` when something is missing yet.
async fn take_over(admin: &Admin) -> bool {
    let (work, cluster) = (admin.clone(), &admin.cluster);
    // Files: a disk that hangs must not hold up a worker.
    let taken = coracle_tasks::spawn_blocking(move || now(&work)).await;
    let finding = match &taken {
        Ok(Err(PkiError::WrongClusterKey(_)) | Ok(())) | Err(_) => None,
        Ok(Err(error)) => Some(Finding::new(
            format!("this server cannot synchronize the cluster's keys, tokens and revocations: {}", explain(error)),
            "make sure that its data directory is writable",
        )),
    };
    admin.settings.node.findings.set(Code::ClusterKeys, finding);
    match taken {
        Ok(Ok(())) if !cluster.keyring.lacks_sealing_key() => return true,
        Ok(Ok(()) | Err(PkiError::WrongClusterKey(_))) => peering::fetch_sealing_keys(cluster).await,
        Ok(Err(error)) => tracing::error!(error = explain(&error), "failed to load the cluster's keys; retrying"),
        Err(error) => tracing::error!(%error, "failed to load the cluster's keys; retrying"),
    }
    false
}

/// Writes the files that a server shows from its start on.
///
/// # Errors
/// The record cannot be opened, or something not be written; a sealing key that this server lacks is fetched from the others later.
pub fn at_start(admin: &Admin) -> Result<(), PkiError> {
    match now(admin) {
        Err(PkiError::WrongClusterKey(_)) => Ok(()),
        result => result,
    }
}

/// Takes the record over and makes everything anew that depends on what changed.
///
/// # Errors
/// The record cannot be opened, or something not be written.
fn now(admin: &Admin) -> Result<(), PkiError> {
    let keyring = &admin.cluster.keyring;
    let Some(revision) = keyring.take_over()? else { return Ok(()) };
    certificates::renew_due(admin, clock::now())?;
    keyring.has_followed(revision);
    Ok(())
}
