//! `NodeUnstageVolume` runs after the last pod has gone, so that a failing call blocks no drain.
//!
//! The volume's record passes to a holder: a folder like a pod's. It keeps the volume in `volumesInUse`, and so attached. An earlier
//! release treats it as a deleted pod, and unstages too.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::client::Backoff;
use coracle_host::events::EventType;
use tokio::task::JoinSet;

use super::{Context, CsiVolume, VolumeKey, publish};
use crate::{VolumeError, VolumeHost, record, remove_folder};

const PREFIX: &str = "unstage-";

/// Whether a folder among those of pods is a holder.
pub fn is_holder(name: &str) -> bool {
    name.starts_with(PREFIX)
}

/// Whether it is the holder of a volume that this pod used last.
pub(super) fn is_holder_for(name: &str, uid: &str) -> bool {
    name.strip_prefix(PREFIX).and_then(|rest| rest.rsplit_once('-')).is_some_and(|(pod, _)| pod == uid)
}

/// Creates a holder. The caller has the volume's lock.
pub(super) async fn begin(host: &VolumeHost, uid: &str, volume: Arc<CsiVolume>) -> Result<(), VolumeError> {
    let (csi, holder) = (host.csi.clone(), format!("{PREFIX}{uid}-{:016x}", rand::random::<u64>()));
    host.exclusively(&holder.clone(), move || csi.add_user((holder, "volume".to_owned()), volume)).await
}

/// Runs one task for each holder.
pub(crate) async fn run(context: &Arc<Context>) {
    let (mut changes, mut begun, mut tasks) =
        (context.volumes.csi.volumes.subscribe(), BTreeSet::new(), JoinSet::new());
    loop {
        while tasks.try_join_next().is_some() {}
        let known = std::mem::take(&mut begun);
        for (key, volume) in changes.borrow_and_update().iter().filter(|(key, _)| is_holder(&key.0)) {
            begun.insert(key.0.clone());
            if !known.contains(&key.0) {
                tasks.spawn(coracle_tasks::boxed(retry(context.clone(), key.clone(), volume.clone())));
            }
        }
        let _ = changes.changed().await;
    }
}

async fn retry(context: Arc<Context>, key: VolumeKey, volume: Arc<CsiVolume>) {
    let mut drivers = context.volumes.csi.drivers.subscribe();
    let mut backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(120));
    while let Err(error) = unstage(&context.volumes, &key, &volume).await {
        let message = format!("UnmountDevice failed for volume {:?} : {error}", volume.unique_name());
        context.recorder.node(&context.node_name, EventType::Warning, "FailedUnmount", message);
        let _ = tokio::time::timeout(backoff.delay(), drivers.changed()).await;
    }
}

async fn unstage(host: &VolumeHost, key: &VolumeKey, volume: &CsiVolume) -> Result<(), VolumeError> {
    let _guard = host.lock(&volume.unique_name()).lock_owned().await;
    // A new pod takes the volume over, and stages it again.
    if host.csi.other_users(key, volume).is_empty() {
        now(host, volume).await?;
    }
    remove_folder(&host.pods_dir.join(&key.0))?;
    host.csi.remove_user(key)
}

/// The caller has the volume's lock, and is its last user.
pub(super) async fn now(host: &VolumeHost, volume: &CsiVolume) -> Result<(), VolumeError> {
    if publish::exists(&volume.staging) {
        host.csi.driver(&volume.source.driver)?.unstage(volume).await?;
    }
    volume.remove_staging()
}

/// Removes the holders that a kill or a full disk has left without a record. No holder may be in the making.
pub(super) fn remove_unfinished(pods_dir: &Path) {
    for entry in std::fs::read_dir(pods_dir).into_iter().flatten().flatten() {
        if is_holder(&entry.file_name().to_string_lossy()) && record::load(&entry.path()).is_empty() {
            let _ = remove_folder(&entry.path());
        }
    }
}
