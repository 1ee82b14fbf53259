//! Staging and publishing a volume, and the reverse.
//!
//! The folder for a call is created before the call and removed after its reverse. So whichever agent finds the folder owes the
//! driver the reverse call, and a pod that never reached the driver can go without it.
//! Locks are taken in the order pod, volume.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::client::Backoff;
use coracle_apimachinery::client::resource::SECRETS;
use coracle_apimachinery::client::resource::{NODES, VOLUME_ATTACHMENTS};
use coracle_apimachinery::volume::attachment_name;
use coracle_common::pod::containers;
use coracle_host::mounts;
use futures::{FutureExt, StreamExt, stream};
use k8s_openapi::api::core::v1::{Node, Pod, Secret, SecretReference};
use k8s_openapi::api::storage::v1::VolumeAttachment;
use serde_json::json;

use super::protocol::{Arguments, Driver, Map, TIMEOUT};
use super::{CsiVolume, VolumeKey, maintenance, mount_context, root, unstage};
use crate::payload::TokenSpec;
use crate::record::Record;
use crate::{Mounted, PARALLEL, Volume, VolumeError, VolumeHost, token};

const DEFAULT_TOKEN_SECONDS: i64 = 3600;

/// Has the driver mount a volume at its target. If the caller gives up, calls that have begun still run to their end.
pub async fn set_up(host: &VolumeHost, pod: &Pod, name: &str, volume: Arc<CsiVolume>) -> Result<Mounted, VolumeError> {
    let uid = containers::uid(pod);
    let key = (uid.to_owned(), name.to_owned());
    let (csi, user, recorded) = (host.csi.clone(), key.clone(), volume.clone());
    let has_selinux = host.selinux;
    let save = move || {
        let collides =
            |other: &Arc<CsiVolume>| other.target == recorded.target && other.unique_name() != recorded.unique_name();
        if csi.volumes.borrow().values().any(collides) {
            return Err(VolumeError::Invalid(
                "an inline CSI volume of the pod has the name of a PersistentVolume".to_owned(),
            ));
        }
        if has_selinux { mount_context::add_user(&csi, user, recorded) } else { csi.add_user(user, recorded) }
    };
    host.exclusively(uid, save).await?;
    if volume.needs_attachment() {
        let late = |_| VolumeError::Invalid(format!("timed out waiting for {} to be attached", volume.unique_name()));
        tokio::time::timeout(TIMEOUT, wait_for_attachment(host, pod, &volume)).await.map_err(late)??;
    }
    let guard = host.lock(&volume.unique_name()).lock_owned().await;
    let (own_host, pod, published) = (host.clone(), pod.clone(), volume.clone());
    let calls = coracle_tasks::spawn(async move {
        let _guard = guard;
        stage_and_publish(&own_host, &pod, &key, &published).await
    });
    calls.await.map_err(|error| VolumeError::Invalid(error.to_string()))??;
    let mounted = host.set_up(uid, name, Record::Csi(volume.clone())).await?;
    if !volume.is_ready() {
        let marker = host.csi.unmounted_marker(uid, name);
        coracle_common::files::write(&marker, &[], 0o600).map_err(VolumeError::io("write", marker))?;
    }
    Ok(mounted)
}

/// Waits for one version of the Node that lists the volume as both in use and attached. The controller detaches only after it
/// has taken the volume off the second list in a version without it on the first, so the two cannot cross.
async fn wait_for_attachment(host: &VolumeHost, pod: &Pod, volume: &CsiVolume) -> Result<(), VolumeError> {
    let (name, path) = (volume.unique_name(), NODES.object("", node_name(pod)));
    let mut poll = Backoff::new(Duration::from_millis(50), Duration::from_secs(2));
    loop {
        let status = host.api.get::<Node>(&path).await?.status.unwrap_or_default();
        if status.volumes_in_use.unwrap_or_default().contains(&name)
            && status.volumes_attached.iter().flatten().any(|attached| attached.name == name)
        {
            return Ok(());
        }
        tokio::time::sleep(poll.delay()).await;
    }
}

async fn stage_and_publish(
    host: &VolumeHost,
    pod: &Pod,
    key: &VolumeKey,
    volume: &CsiVolume,
) -> Result<(), VolumeError> {
    let driver = host.csi.driver(&volume.source.driver)?;
    let staged = host.csi.other_users(key, volume).iter().any(|(uid, name)| host.csi.published(uid, name).is_some());
    if driver.stages(volume) && !staged {
        let arguments = arguments(host, pod, volume, volume.source.node_stage_secret_ref.as_ref()).await?;
        in_folder(&volume.staging, driver.stage(volume, &arguments)).await?;
    }
    publish(host, &driver, pod, volume).await?;
    // The volume is usable at its old size; maintenance retries and reports.
    if let Err(error) = maintenance::expand(host, &driver, pod, volume).await {
        tracing::debug!(%error, volume = volume.unique_name(), "failed to expand a volume");
    }
    Ok(())
}

/// `NodePublishVolume` with current secrets and tokens.
pub(super) async fn publish(
    host: &VolumeHost,
    driver: &Driver,
    pod: &Pod,
    volume: &CsiVolume,
) -> Result<(), VolumeError> {
    let mut arguments = arguments(host, pod, volume, volume.source.node_publish_secret_ref.as_ref()).await?;
    let entry = |(key, value): (&str, &str)| (format!("csi.storage.k8s.io/{key}"), value.to_owned());
    if volume.settings.pod_info_on_mount == Some(true) {
        let info = [
            ("pod.name", containers::name(pod)),
            ("pod.namespace", containers::namespace(pod)),
            ("pod.uid", containers::uid(pod)),
            ("serviceAccount.name", containers::spec(pod).service_account_name.as_deref().unwrap_or_default()),
            ("ephemeral", if volume.claim.is_none() { "true" } else { "false" }),
        ];
        arguments.volume_context.extend(info.map(entry));
    }
    let mut tokens = serde_json::Map::new();
    for request in volume.settings.token_requests.iter().flatten() {
        let expiration_seconds = request.expiration_seconds.unwrap_or(DEFAULT_TOKEN_SECONDS);
        let spec = TokenSpec { audience: request.audience.clone(), expiration_seconds };
        let issued = token::request(&host.api, pod, &spec).await?;
        tokens.insert(spec.audience, json!(issued));
    }
    if !tokens.is_empty() {
        let as_secret = volume.settings.service_account_token_in_secrets == Some(true);
        let place = if as_secret { &mut arguments.secrets } else { &mut arguments.volume_context };
        place.extend([entry(("serviceAccount.tokens", &json!(tokens).to_string()))]);
    }
    in_folder(&volume.target_folder(), driver.publish(volume, &arguments)).await
}

/// Creates the folder for a call. A first call that has certainly failed needs no reverse, which might fail as well.
async fn in_folder(folder: &Path, call: impl Future<Output = Result<(), VolumeError>>) -> Result<(), VolumeError> {
    let first = !exists(folder);
    if first {
        root::create_folder(folder).map_err(VolumeError::io("create", folder))?;
    }
    call.await.inspect_err(|error| {
        if first && error.driver_code().is_some_and(|code| !code.is_uncertain()) {
            let _ = std::fs::remove_dir(folder);
        }
    })
}

/// Reads the parent: stat(2) would enter what is mounted there, which may hang.
pub(super) fn exists(path: &Path) -> bool {
    match std::fs::read_dir(path.with_file_name("")) {
        Ok(entries) => entries.flatten().any(|entry| entry.path() == path),
        Err(error) => error.kind() != std::io::ErrorKind::NotFound,
    }
}

async fn arguments(
    host: &VolumeHost,
    pod: &Pod,
    volume: &CsiVolume,
    secret: Option<&SecretReference>,
) -> Result<Arguments, VolumeError> {
    let mut publish_context = Map::new();
    if volume.needs_attachment() {
        let name = attachment_name(&volume.unique_name(), node_name(pod));
        let attachment: VolumeAttachment = host.api.get(&VOLUME_ATTACHMENTS.object("", &name)).await?;
        let status =
            attachment.status.filter(|status| status.attached && attachment.metadata.deletion_timestamp.is_none());
        let status = status.ok_or_else(|| VolumeError::Invalid(format!("VolumeAttachment {name} is not attached")))?;
        publish_context = status.attachment_metadata.unwrap_or_default();
    }
    let volume_context = volume.source.volume_attributes.clone().unwrap_or_default();
    Ok(Arguments { publish_context, volume_context, secrets: secrets(host, secret).await? })
}

pub(super) async fn secrets(host: &VolumeHost, reference: Option<&SecretReference>) -> Result<Map, VolumeError> {
    let Some(SecretReference { name: Some(name), namespace: Some(namespace) }) = reference else {
        return Ok(Map::new());
    };
    let secret: Secret = host.api.get(&SECRETS.object(namespace, name)).await?;
    // Never converted lossily: it may be the passphrase of a disk.
    let entries = secret.data.into_iter().flatten().map(|(key, value)| match String::from_utf8(value.0) {
        Ok(text) => Ok((key, text)),
        Err(_) => Err(VolumeError::Invalid(format!("key {key:?} of secret {namespace}/{name}: CSI requires UTF-8"))),
    });
    entries.collect()
}

fn node_name(pod: &Pod) -> &str {
    containers::spec(pod).node_name.as_deref().unwrap_or_default()
}

/// Unpublishes all CSI volumes of a pod. One failure does not stop the others.
pub async fn tear_down(host: &VolumeHost, uid: &str) -> Result<(), VolumeError> {
    let _guard = host.lock(uid).lock_owned().await;
    let mut volumes = host.csi.volumes.borrow().clone();
    volumes.retain(|key, _| key.0 == uid);
    if volumes.is_empty() {
        return Ok(());
    }
    // They keep the devices busy.
    let sub_paths = host.pods_dir.join(uid).join("volume-subpaths");
    let detach = move || Ok(mounts::separate_below(&sub_paths).and_then(|()| mounts::detach_below(&sub_paths))?);
    host.exclusively(&format!("subpaths of {uid}"), detach).await?;
    let mut calls = Vec::new();
    for (key, volume) in &volumes {
        calls.push(unpublish(host, key, volume).boxed());
    }
    let (mut calls, mut result) = (stream::iter(calls).buffer_unordered(PARALLEL).boxed(), Ok(()));
    while let Some(next) = calls.next().await {
        result = result.and(next);
    }
    result
}

async fn unpublish(host: &VolumeHost, key: &VolumeKey, volume: &Arc<CsiVolume>) -> Result<(), VolumeError> {
    let _guard = host.lock(&volume.unique_name()).lock_owned().await;
    let _ = std::fs::remove_file(host.csi.unmounted_marker(&key.0, &key.1));
    if exists(&volume.target_folder()) {
        host.csi.driver(&volume.source.driver)?.unpublish(volume).await?;
    }
    volume.remove_target()?;
    if host.csi.other_users(key, volume).is_empty() {
        // A full disk has no room for a holder, and may stay full until this pod has gone.
        let is_deferred = exists(&volume.staging) && unstage::begin(host, &key.0, volume.clone()).await.is_ok();
        if !is_deferred {
            unstage::now(host, volume).await?;
        }
    }
    host.csi.remove_user(key)
}
