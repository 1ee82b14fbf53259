//! Periodic work on published volumes. It runs beside the pods' workers, so it never delays the restart of a container.

use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::client::PatchKind;
use coracle_apimachinery::client::resource::{PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES};
use coracle_apimachinery::{conditions, quantity};
use coracle_common::grpc::Code;
use coracle_common::pod::containers;
use coracle_host::events::EventType;
use k8s_openapi::api::core::v1::{PersistentVolume, Pod};
use serde_json::{Value, json};
use tokio::task::JoinSet;

use super::protocol::{Capability, Driver};
use super::{Context, CsiVolume, VolumeKey, publish};
use crate::{VolumeError, VolumeHost, pod_copy};

/// Upstream's sync period. A node may not watch claims.
const INTERVAL: Duration = Duration::from_secs(60);
const RESIZE_CONDITIONS: [&str; 4] =
    ["Resizing", "FileSystemResizePending", "ControllerResizeError", "NodeResizeError"];

/// Visits every volume once per interval, and when a driver registers.
pub(crate) async fn run(context: &Arc<Context>) {
    let csi = &context.volumes.csi;
    let (mut drivers, mut tasks) = (csi.drivers.subscribe(), JoinSet::new());
    loop {
        let any = !drivers.borrow_and_update().is_empty();
        while tasks.try_join_next().is_some() {}
        for (key, volume) in csi.volumes.borrow().iter().filter(|_| any) {
            tasks.spawn(coracle_tasks::boxed(maintain(context.clone(), key.clone(), volume.clone())));
        }
        tokio::select! {
            _ = drivers.changed() => {}
            () = tokio::time::sleep(INTERVAL), if any => {}
        }
    }
}

async fn maintain(context: Arc<Context>, (uid, name): VolumeKey, volume: Arc<CsiVolume>) {
    let host = &context.volumes;
    let Ok(driver) = host.csi.driver(&volume.source.driver) else { return };
    // Visits do not pile up behind a driver that hangs.
    let Ok(_guard) = tokio::time::timeout(INTERVAL, host.lock(&volume.unique_name()).lock_owned()).await else {
        return;
    };
    let Some(pod) = host.csi.published(&uid, &name).and_then(|_| pod_copy::load_copy(&host.pods_dir.join(&uid))) else {
        return;
    };
    let warn = |reason, operation: &str, error: VolumeError| {
        let message = format!("MountVolume.{operation} failed for volume {name:?} : {error}");
        context.recorder.pod(&pod, EventType::Warning, reason, message);
    };
    if volume.settings.requires_republish == Some(true)
        && let Err(error) = publish::publish(host, &driver, &pod, &volume).await
    {
        warn("FailedMount", "SetUp", error);
    }
    match expand(host, &driver, &pod, &volume).await {
        Err(error) if !error.is_no_answer() => warn("VolumeResizeFailed", "NodeExpandVolume", error),
        _ => {}
    }
}

/// Grows the file system if the external resizer has handed the claim over to the node (KEP-1790).
pub(super) async fn expand(
    host: &VolumeHost,
    driver: &Driver,
    pod: &Pod,
    volume: &CsiVolume,
) -> Result<(), VolumeError> {
    let possible = driver.has(Capability::Expand) && !volume.is_published_read_only();
    let Some(name) = volume.claim.as_ref().filter(|_| possible) else { return Ok(()) };
    let path = PERSISTENT_VOLUME_CLAIMS.object(containers::namespace(pod), name);
    let mut claim: Value = host.api.get(&path).await?;
    let pending = match claim["status"]["allocatedResourceStatuses"]["storage"].as_str() {
        Some(state) => matches!(state, "NodeResizePending" | "NodeResizeInProgress"),
        // Older resizers set only the condition.
        None => conditions::is_true_json(&claim, "FileSystemResizePending"),
    };
    let Some(bound) = claim["spec"]["volumeName"].as_str().filter(|_| pending) else { return Ok(()) };
    let spec = host.api.get::<PersistentVolume>(&PERSISTENT_VOLUMES.object("", bound)).await?.spec;
    let Some(size) = spec.and_then(|spec| spec.capacity?.remove("storage")) else { return Ok(()) };
    let secrets = publish::secrets(host, volume.source.node_expand_secret_ref.as_ref()).await?;
    let result = driver.expand(volume, quantity::value(&size), &secrets).await;
    note_result(&mut claim, &size.0, &result);
    let patch =
        json!({"metadata": {"resourceVersion": claim["metadata"]["resourceVersion"]}, "status": claim["status"]});
    let _: Value = host.api.patch(&format!("{path}/status"), PatchKind::Merge, &patch).await?;
    result
}

fn note_result(claim: &mut Value, size: &str, result: &Result<(), VolumeError>) {
    let status = &mut claim["status"];
    if let Err(error) = result {
        if matches!(error.driver_code(), Some(Code::InvalidArgument | Code::OutOfRange | Code::NotFound)) {
            status["allocatedResourceStatuses"]["storage"] = json!("NodeResizeInfeasible");
        }
        return conditions::set_json(claim, "NodeResizeError", true, "", &error.to_string());
    }
    status["capacity"]["storage"] = json!(size);
    status["allocatedResourceStatuses"] = Value::Null;
    if let Some(conditions) = status["conditions"].as_array_mut() {
        conditions.retain(|condition| !RESIZE_CONDITIONS.iter().any(|kind| condition["type"] == *kind));
    }
}
