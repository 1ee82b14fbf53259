//! The node's key: on disk, replaced when it is old, and its public half in an annotation of the Node.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use coracle_apimachinery::client::{ApiError, Backoff, Client, PatchKind};
use coracle_apimachinery::error_chain::explain;
use coracle_common::files::write_durably;
use coracle_common::findings::{Code, Finding, Findings};
use coracle_common::overlay::OverlayBackend;
use serde::de::IgnoredAny;
use serde_json::json;
use tokio::runtime::Handle;
use tokio::sync::watch;

use super::Tunnel;
use crate::mailbox::Informer;
use crate::netlink::wireguard::{PrivateKey, PublicKey};
use crate::network::on_thread;
use crate::nodes::Node;
use crate::overlay::Input;
use crate::{NetworkConfig, NetworkError};

/// The public key of a node, which is empty if the node cannot use WireGuard. Only that node and administrators can write it.
pub const ANNOTATION: &str = "coracle.io/wireguard-public-key";
/// Below `DATA/agent`.
const FILE: &str = "wireguard.key";
const KEY_LIFETIME: Duration = Duration::from_secs(30 * 24 * 3600);
/// A session outlasts its first attempt at a new handshake by this much.
const MAX_SETBACK: Duration = Duration::from_secs(60);
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
const RETRY_DELAY: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(5));

/// What the other nodes are to know of this node's WireGuard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Announcement {
    /// No pair needs it.
    Unused,
    /// The kernel lacks it, or another program has its port.
    Unavailable,
    Key(PublicKey),
}

impl Announcement {
    pub(super) fn is_in(self, node: &Node) -> bool {
        match self {
            Self::Unused => true,
            Self::Unavailable => node.lacks_wireguard,
            Self::Key(key) => node.public_key == Some(key),
        }
    }
}

/// The task that rotates and publishes the key.
#[derive(Debug)]
pub(crate) struct Keeper {
    file: PathBuf,
    node_path: String,
    /// It counts as changed whenever the Node says something else, and when WireGuard is first needed.
    announcement: watch::Receiver<Announcement>,
    findings: Findings,
}

/// Reads or creates the key of the backend `wireguard-native`. An old key stays in use until a server can take the new one.
pub(crate) fn open(config: &NetworkConfig, runtime: Handle) -> Result<(Tunnel, Keeper), NetworkError> {
    let file = config.agent_dir.join(FILE);
    let key = (config.backend == OverlayBackend::WireguardNative).then(|| load(&file)).transpose()?;
    let (sender, announcement) = watch::channel(Announcement::Unused);
    let node_path = format!("/api/v1/nodes/{}", config.node_name);
    Ok((
        Tunnel::new(config, key, file.clone(), sender, runtime),
        Keeper { file, node_path, announcement, findings: config.findings.clone() },
    ))
}

pub(super) fn load(file: &Path) -> Result<PrivateKey, NetworkError> {
    std::fs::read_to_string(file).ok().and_then(|text| PrivateKey::parse(&text)).map_or_else(|| create(file), Ok)
}

fn create(file: &Path) -> Result<PrivateKey, NetworkError> {
    let key = PrivateKey::generate();
    let failed = |source| NetworkError::Storage { step: "write", path: file.to_owned(), source };
    write_durably(file, format!("{}\n", key.expose()).as_bytes(), 0o600).map_err(failed)?;
    Ok(key)
}

/// Whether the key is old or was deleted. One from the future would otherwise never be replaced.
fn is_due(file: &Path, now: SystemTime) -> bool {
    let created = std::fs::metadata(file).and_then(|file| file.modified()).ok();
    created.is_none_or(|at| now.duration_since(at).unwrap_or_else(|ahead| ahead.duration()) >= KEY_LIFETIME)
}

impl Keeper {
    /// Runs as long as the overlay.
    pub(crate) async fn run(&mut self, client: &Client, overlay: &Informer<Input>) {
        // A private cluster runs no timer.
        if self.announcement.wait_for(|it| *it != Announcement::Unused).await.is_err() {
            return;
        }
        self.publish(client).await;
        // The latest time at which the key was in use. Peers drop its handshakes with an earlier timestamp as replays.
        let mut used_at = SystemTime::now();
        loop {
            used_at = used_at.max(SystemTime::now());
            match tokio::time::timeout(CHECK_INTERVAL, self.announcement.changed()).await {
                Ok(Ok(())) => self.publish(client).await,
                Ok(Err(_)) => return,
                Err(_) if !matches!(*self.announcement.borrow(), Announcement::Key(_)) => {}
                Err(_) if is_due(&self.file, SystemTime::now()) || used_at > SystemTime::now() + MAX_SETBACK => {
                    if self.rotate(client, overlay).await {
                        used_at = SystemTime::now();
                    }
                }
                Err(_) => {}
            }
        }
    }

    async fn publish(&mut self, client: &Client) {
        let mut retry = Backoff::new(RETRY_DELAY.0, RETRY_DELAY.1);
        loop {
            let announcement = *self.announcement.borrow_and_update();
            let key = match announcement {
                Announcement::Unused => return self.findings.set(Code::WireguardKeyRefused, None),
                Announcement::Unavailable => String::new(),
                Announcement::Key(key) => key.to_string(),
            };
            let refusal = match annotate(client, &self.node_path, key, "").await {
                Ok(()) => return self.findings.set(Code::WireguardKeyRefused, None),
                Err(error) => Some(error).filter(|error| matches!(error.code(), Some(400 | 403 | 422))),
            };
            let finding = refusal.map(|error| {
                let what = format!("other nodes cannot use WireGuard with this node: its key was refused: {error}");
                Finding::new(what, format!("let the node write the annotation {ANNOTATION} of its Node"))
            });
            self.findings.set(Code::WireguardKeyRefused, finding);
            tokio::time::sleep(retry.delay()).await;
        }
    }

    /// The node is cut off until its peers have the new key, so a dry run first shows that it can be published.
    /// Returns whether the key was replaced.
    async fn rotate(&self, client: &Client, overlay: &Informer<Input>) -> bool {
        let trial = PublicKey(rand::random()).to_string();
        if let Err(error) = annotate(client, &self.node_path, trial, "?dryRun=All").await {
            tracing::debug!(%error, "postponing the rotation of the WireGuard key");
            return false;
        }
        let file = self.file.clone();
        let created = on_thread(move || create(&file)).await;
        let finding = created.as_ref().err().map(|error| {
            let what = format!("the WireGuard key cannot be rotated: {}", explain(error));
            Finding::new(what, "make the data directory writable; the old key stays in use")
        });
        self.findings.set(Code::WireguardRotationFailed, finding);
        let Ok(key) = created else { return false };
        tracing::info!("rotating the WireGuard key");
        overlay.send(Input::Key(key));
        true
    }
}

async fn annotate(client: &Client, node_path: &str, key: String, query: &str) -> Result<(), ApiError> {
    let body = json!({"metadata": {"annotations": {ANNOTATION: key}}});
    let _: IgnoredAny = client.patch(&format!("{node_path}{query}"), PatchKind::Merge, &body).await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn the_key_is_private_outlives_a_restart_and_is_due_when_old_or_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let (file, now) = (dir.path().join(FILE), SystemTime::now());
        assert!(is_due(&file, now));
        let key = load(&file).unwrap();
        assert_eq!(load(&file).unwrap(), key);
        assert_eq!(std::fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
        assert!(!is_due(&file, now + KEY_LIFETIME / 2));
        assert!(is_due(&file, now + KEY_LIFETIME * 2) && is_due(&file, now - KEY_LIFETIME * 2));
        std::fs::write(&file, "damaged").unwrap();
        assert_ne!(load(&file).unwrap(), key);
    }
}
