//! `--kms-endpoint`: keeps this server's cluster key encrypted under the current key of a KMS plug-in.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::client::Backoff;
use coracle_apimachinery::error_chain::explain;
use coracle_auth::pki::kms::{Envelope, current_key_id};
use coracle_auth::pki::{CLUSTER_KEY, ClusterKey, PkiError};
use coracle_common::findings::{Code, Finding, Findings};

/// How often the plug-in is asked for its key, as upstream does.
const POLL_INTERVAL: Duration = Duration::from_secs(60);
const RETRY_DELAY: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(10));

/// The value of `--kms-endpoint`.
#[derive(Clone, Debug)]
pub enum KmsEndpoint {
    /// The plug-in at this socket encrypts the cluster key.
    Socket(PathBuf),
    /// The cluster key is stored in the clear.
    Disabled,
}

impl std::str::FromStr for KmsEndpoint {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<KmsEndpoint, &'static str> {
        match text.strip_prefix("unix://") {
            Some(path) if path.starts_with('/') => Ok(KmsEndpoint::Socket(path.into())),
            None if text == "none" => Ok(KmsEndpoint::Disabled),
            _ => Err("expected unix:///PATH, unix:///@NAME or none"),
        }
    }
}

/// Brings the file of the cluster key into the wanted form, before anything else reads or creates it. Without `wanted` it keeps
/// its form. Waits for a plug-in that fails: at boot it may start after the server.
///
/// # Errors
/// The file cannot be read or written.
pub async fn prepare(data_dir: &Path, wanted: Option<&KmsEndpoint>) -> anyhow::Result<()> {
    let mut retry = Backoff::new(RETRY_DELAY.0, RETRY_DELAY.1);
    loop {
        let (path, wanted) = (data_dir.join(CLUSTER_KEY), wanted.cloned());
        match coracle_tasks::spawn_blocking(move || convert(&path, wanted)).await? {
            Err(error @ PkiError::Kms { .. }) => tracing::warn!(%error, "waiting for the KMS plug-in"),
            result => return Ok(result?),
        }
        tokio::time::sleep(retry.delay()).await;
    }
}

fn convert(path: &Path, wanted: Option<KmsEndpoint>) -> Result<(), PkiError> {
    match (ClusterKey::load(path)?, wanted) {
        (Some(key), Some(KmsEndpoint::Socket(socket))) => match rewrap(&key, &socket) {
            // The plug-in has just decrypted the file, which is all that a start needs. `follow` retries and reports.
            Err(error @ PkiError::Kms { .. }) if key.wrapped().is_some_and(|wrapped| wrapped.socket == socket) => {
                tracing::warn!(%error, "the KMS plug-in decrypts, but is not healthy");
                Ok(())
            }
            result => result,
        },
        (Some(key), Some(KmsEndpoint::Disabled)) => key.set_envelope(None),
        (None, Some(KmsEndpoint::Socket(socket))) => {
            ClusterKey::create(path, Some(Envelope::generate(&socket)?)).map(drop)
        }
        _ => Ok(()),
    }
}

/// Encrypts the file again unless it is under the plug-in's current key.
fn rewrap(key: &ClusterKey, socket: &Path) -> Result<(), PkiError> {
    let key_id = current_key_id(socket)?;
    if key.wrapped().is_none_or(|wrapped| wrapped.socket != socket || wrapped.key_id != key_id) {
        Envelope::check_listener(socket, key.path())?;
        key.set_envelope(Some(Envelope::generate(socket)?))?;
        tracing::info!(key_id, file = %key.path().display(), "encrypted under a new KMS key: back up the file again");
    }
    Ok(())
}

/// Follows rotations of the plug-in's key; returns at once without a plug-in.
pub async fn follow(key: Arc<ClusterKey>, findings: Findings) {
    while let Some(wrapped) = key.wrapped() {
        tokio::time::sleep(POLL_INTERVAL).await;
        let key = key.clone();
        let Ok(result) = coracle_tasks::spawn_blocking(move || rewrap(&key, &wrapped.socket)).await else { continue };
        let remedy = "repair the KMS plug-in before this server restarts: it cannot start unless the plug-in decrypts";
        findings.set(Code::Kms, result.err().map(|error| Finding::new(explain(&error), remedy)));
    }
}
