//! Unpacks the images of k3s's containerd into Coracle's store while k3s runs, so that no pod needs a registry.

mod containerd;
mod pull_records;

use std::collections::BTreeSet;
use std::path::Path;

use coracle_agent::cri::endpoint::CallError;
use coracle_apimachinery::error_chain::explain;
use coracle_image_format::{ImageError, format_size};
use coracle_images::ImageStore;
use coracle_images::collect::{Thresholds, disk};
use coracle_runtime::RuntimeError;

use self::containerd::{Containerd, Layer, Listed};
use crate::containers::containerd::{is_running, start, stop};
use crate::installation::{Installation, Role};
use crate::report::Report;

/// Of the disk. k3s evicts pods below 5 %, however large it is.
const KEPT_PERCENT: u64 = 6;

/// Why images were not imported.
#[derive(Debug, thiserror::Error)]
pub enum ImagesError {
    #[error(transparent)]
    Call(#[from] CallError),
    #[error(transparent)]
    Runtime(#[from] RuntimeError),
    #[error(transparent)]
    Store(#[from] ImageError),
    #[error("{} are needed, but k3s would evict pods if more than {} were written", format_size(*.needed), format_size(*.spare))]
    Room { needed: u64, spare: u64 },
    #[error("start k3s's containerd")]
    Start(#[source] std::io::Error),
    #[error("the blob {0} is missing or damaged in containerd's store; pull or import the image again")]
    Blob(String),
    #[error("the disk would be more than {0} % full")]
    Threshold(u8),
    #[error("import the image {0}")]
    Image(String, #[source] Box<ImagesError>),
}

/// The result of [`import`].
#[derive(Debug, Default)]
pub struct Imported {
    pub images: usize,
    pub warnings: Vec<String>,
}

/// Reports whether the images of this machine's containers fit into `data_dir`.
pub async fn check(k3s: &Installation, data_dir: &Path, report: &mut Report) {
    // When the check is repeated after the import, the images have taken their space already.
    if !k3s.has_node || k3s.runtime_endpoint.is_some() || data_dir.join(coracle_images::store::FOLDER).exists() {
        return;
    }
    let subject = format!("images on {}", k3s.node_name);
    if is_stranded(k3s).await {
        let text = "k3s's containerd is not running, so disk space is checked only while they are copied";
        return report.differs("images-unchecked", subject, text, "keep as much space free as they take");
    }
    match Box::pin(check_room(k3s, data_dir, report)).await {
        Ok(bytes) => {
            report.unchanged("images", subject, format!("are copied from containerd and take {}", format_size(bytes)))
        }
        Err(error @ ImagesError::Room { .. }) => {
            report.blocks(
                "images-no-room",
                subject,
                error,
                "k3s keeps its copy until --finish; `k3s crictl rmi --prune` removes unused images",
            );
        }
        Err(error) => report.blocks(
            "images-unreadable",
            subject,
            explain(&error),
            "check that k3s runs and that `k3s crictl images` works",
        ),
    }
}

/// An agent that starts after its servers have moved waits for them, and never starts its containerd.
async fn is_stranded(k3s: &Installation) -> bool {
    k3s.role == Role::Agent && !is_running().await
}

/// Returns the bytes of the images that are copied, and reports each of the others.
async fn check_room(k3s: &Installation, data_dir: &Path, report: &mut Report) -> Result<u64, ImagesError> {
    let (containerd, all) = Containerd::open(&k3s.data_dir).await?;
    let folder = data_dir.ancestors().find(|folder| folder.exists()).unwrap_or(data_dir);
    let (mut bytes, mut seen) = (0, BTreeSet::new());
    for listed in &all {
        let (mut total, mut added) = (bytes, BTreeSet::new());
        let fits = async {
            for layer in containerd.read(listed)?.1 {
                if !seen.contains(&layer.diff_id) && added.insert(layer.diff_id.clone()) {
                    total += containerd.size(&layer).await;
                }
            }
            admit(listed, folder, if added.is_empty() { 0 } else { total })
        };
        match fits.await {
            Ok(()) => {
                bytes = total;
                seen.extend(added);
            }
            Err(error) if listed.is_used => return Err(error),
            Err(error) => report.differs(
                "images-left-out",
                format!("Image {}", listed.name),
                format!("no container uses it, and it is left out: {error}. On a full disk k3s deletes its copy too"),
                "free disk space; or, if no registry has it, first save it elsewhere with `k3s ctr images export`",
            ),
        }
    }
    Ok(bytes)
}

/// No image may cause evictions, and an unused one must not be collected at once.
fn admit(listed: &Listed, folder: &Path, bytes: u64) -> Result<(), ImagesError> {
    let ((size, used), thresholds) = (disk(folder), Thresholds::default());
    if !listed.is_used && bytes > 0 && thresholds.excess((size, used + bytes)) > 0 {
        return Err(ImagesError::Threshold(thresholds.high));
    }
    let spare = spare_bytes((size, used));
    if bytes > spare { Err(ImagesError::Room { needed: bytes, spare }) } else { Ok(()) }
}

/// What can be written to a disk before k3s evicts pods. A disk of unknown size has no limit.
pub(crate) fn spare_bytes((size, used): (u64, u64)) -> u64 {
    if size == 0 { u64::MAX } else { (size - used).saturating_sub(size / 100 * KEPT_PERCENT) }
}

/// Imports every image; `progress` gets their names. One that no container uses is left out, with a warning, if it fails.
pub async fn import(
    k3s: &Installation,
    data_dir: &Path,
    progress: &(dyn Fn(&str) + Sync),
) -> Result<Imported, ImagesError> {
    if !k3s.has_node {
        return Ok(Imported::default());
    }
    let is_stranded = is_stranded(k3s).await;
    if is_stranded {
        Box::pin(start(&k3s.data_dir, data_dir)).await.map_err(ImagesError::Start)?;
    }
    let imported = Box::pin(import_all(k3s, data_dir, progress)).await;
    if is_stranded {
        stop().await;
    }
    imported
}

async fn import_all(
    k3s: &Installation,
    data_dir: &Path,
    progress: &(dyn Fn(&str) + Sync),
) -> Result<Imported, ImagesError> {
    let mut imported = Imported::default();
    let (containerd, all) = Containerd::open(&k3s.data_dir).await?;
    // As its agent, which drops the layers that a power cut may have damaged.
    let store = ImageStore::open(&data_dir.join(coracle_images::store::FOLDER), true)?;
    for listed in all {
        progress(&listed.name);
        match Box::pin(import_one(&containerd, &listed, &store, k3s)).await {
            Ok(()) => imported.images += 1,
            Err(error) if listed.is_used => return Err(ImagesError::Image(listed.name, error.into())),
            Err(error) => {
                imported.warnings.push(format!("the unused image {} is left out: {}", listed.name, explain(&error)))
            }
        }
    }
    Ok(imported)
}

async fn import_one(
    containerd: &Containerd,
    listed: &Listed,
    store: &ImageStore,
    k3s: &Installation,
) -> Result<(), ImagesError> {
    let (mut image, layers) = containerd.read(listed)?;
    let mut bytes = 0;
    for layer in &layers {
        if stored_id(layer, store).is_none() {
            // A rebuilt layer is also on the disk as a tar.
            bytes += containerd.size(layer).await * if layer.blob.is_some() { 1 } else { 2 };
        }
    }
    admit(listed, &store.layers_folder(), bytes)?;
    for layer in &layers {
        image.layers.push(unpack(containerd, layer, store).await?.clone());
    }
    if listed.is_pinned() {
        return Ok(store.inherit(image, Some(&k3s.data_dir.join("agent/images"))).map(drop)?);
    }
    Ok(pull_records::apply(&k3s.kubelet_root, store, &store.inherit(image, None)?.id)?)
}

fn stored_id<'a>(layer: &'a Layer, store: &ImageStore) -> Option<&'a String> {
    [&layer.diff_id, &layer.chain_id].into_iter().find(|id| store.has_layer(id))
}

/// Returns the layer's id in the store.
async fn unpack<'a>(containerd: &Containerd, layer: &'a Layer, store: &ImageStore) -> Result<&'a String, ImagesError> {
    if let Some(id) = stored_id(layer, store) {
        return Ok(id);
    }
    if let Some(blob) = &layer.blob {
        store.inherit_layer(&layer.diff_id, blob)?;
        return Ok(&layer.diff_id);
    }
    let unpacked =
        containerd.rebuild(layer).await.and_then(|tar| Ok(store.inherit_rebuilt_layer(&layer.chain_id, &tar)?));
    unpacked.and(containerd::release().await).map(|_| &layer.chain_id)
}
