//! How a node learns of its volumes. It may not list PersistentVolumes, so it knows those in its storage folder, those that its pods
//! mount, and those that a server names when it collects evidence.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use coracle_apimachinery::client::resource::PERSISTENT_VOLUME_CLAIMS;
use coracle_apimachinery::quantity;
use coracle_apimachinery::volume::claim_name;
use coracle_common::evidence::Evidence;
use coracle_common::evidence::volume::NodeVolume;
use coracle_common::pod::containers;
use coracle_common::room;
use coracle_volume_types::ASIDE_PREFIX;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};

use super::ledger::Source;
use super::{Measured, Presence, ROUND_TIMEOUT, Sizes, Storage};
use crate::record::{self, Record};
use crate::{VolumeHost, deleted, k3s_paths, reads, replicated};

const INTERVAL: Duration = Duration::from_secs(10);
/// However often a round is requested.
const MIN_INTERVAL: Duration = Duration::from_secs(1);
/// How often the records of the pods are read while the pods stay the same.
const PODS_INTERVAL: Duration = Duration::from_secs(60);
/// A probe of this age may be that of a concurrent round, and counts as current.
const CURRENT: Duration = Duration::from_secs(2);

/// An entry of a folder that holds volumes.
pub enum Stored {
    Volume {
        namespace: String,
        claim: String,
    },
    /// All deleted volumes.
    Deleted,
    /// The data that a restore or a move has replaced.
    Replaced,
    /// A copy of a replicated volume.
    Replica,
}

/// Ends the walks when the node stops.
struct Running(&'static Sizes);

impl Drop for Running {
    fn drop(&mut self) {
        self.0.ledger.lock().clear();
    }
}

impl Sizes {
    /// Keeps the results current, and never returns. `pods` gives the unfinished pods that have claims, each with whether it has
    /// started. A node without volumes makes no system calls after its first round.
    pub async fn watch(&'static self, host: &VolumeHost, pods: impl Fn() -> Vec<(Arc<Pod>, bool)>) {
        let _running = Running(self);
        let mut settled: Option<(Vec<String>, Instant)> = None;
        let mut is_woken = true;
        loop {
            let pods = pods();
            let uids: Vec<String> = pods.iter().map(|(pod, _)| containers::uid(pod).to_owned()).collect();
            if settled.as_ref().is_none_or(|(known, then)| *known != uids || then.elapsed() > PODS_INTERVAL) {
                let mut mounted = Vec::new();
                for (pod, _) in &pods {
                    let (folder, pod) = (host.pods_dir.join(containers::uid(pod)), pod.clone());
                    let read = coracle_tasks::spawn_blocking(move || of_pod(&folder, &pod));
                    mounted.extend(read.await.unwrap_or_default());
                }
                self.ledger.lock().report(Source::Pods, mounted, Instant::now());
                // A pod that has not started may still get records.
                settled = pods.iter().all(|(_, has_started)| *has_started).then(|| (uids, Instant::now()));
            }
            if is_woken || !self.ledger.lock().is_empty() {
                let folder = host.storage_dir.clone();
                let listing = coracle_tasks::spawn_blocking(move || self.list_storage(&folder));
                drop(tokio::time::timeout(ROUND_TIMEOUT, listing).await);
                self.round().await;
                tokio::time::sleep(MIN_INTERVAL).await;
            }
            is_woken = tokio::time::timeout(INTERVAL, self.wake.notified()).await.is_ok();
        }
    }

    /// Takes the list of the volumes that a server expects here, and reports those that are found, and those that are missing.
    pub async fn check(&'static self, host: &VolumeHost, expected: Vec<NodeVolume>) -> Evidence {
        let mut located = Vec::new();
        for volume in expected {
            if let Some(path) = self.locate(host, &volume).await {
                located.push((path, volume));
            }
        }
        self.check_located(located).await
    }

    pub(super) async fn check_located(&'static self, expected: Vec<(PathBuf, NodeVolume)>) -> Evidence {
        let began = Instant::now();
        let named = expected.iter().map(|(path, volume)| Measured {
            path: path.clone(),
            namespace: volume.namespace.clone(),
            claim: volume.claim.clone(),
            revision: Some(volume.revision),
            requested: Some(volume.capacity),
            ..Measured::default()
        });
        self.ledger.lock().report(Source::Server, named.collect(), began);
        if !expected.is_empty() {
            self.round().await;
        }
        let mut evidence = Evidence::default();
        for (path, volume) in expected {
            let found = self.ledger.lock().of(&path, began.elapsed() + CURRENT).unwrap_or_default();
            let (bytes, inodes) = found.size.map(|size| (size.bytes, size.inodes)).unzip();
            match found.presence {
                Presence::Exists => evidence.volume_sizes.push(NodeVolume { bytes, inodes, ..volume }),
                Presence::Missing if !volume.is_created_on_use => evidence.missing_volumes.push(volume),
                Presence::Missing | Presence::Unknown => {}
            }
        }
        evidence
    }

    /// The path that a pod would mount.
    async fn locate(&'static self, host: &VolumeHost, volume: &NodeVolume) -> Option<PathBuf> {
        let path = PathBuf::from(&volume.path);
        if !volume.is_host_path || !path.starts_with(k3s_paths::DATA_DIR) {
            return path.is_absolute().then_some(path);
        }
        let (host, text) = (host.clone(), volume.path.clone());
        let resolving = coracle_tasks::spawn_blocking(move || self.guarded(&path, || k3s_paths::resolve(&host, text)));
        let resolved = tokio::time::timeout(ROUND_TIMEOUT, resolving).await.ok()?.ok()??;
        resolved.ok().map(PathBuf::from)
    }

    pub(super) fn list_storage(&self, folder: &Path) {
        let list = || {
            let entries = fs::read_dir(folder).into_iter().flatten().flatten();
            let volumes = entries.map(|entry| entry.path()).filter_map(|path| {
                let Stored::Volume { namespace, claim } = Stored::of(&path)? else { return None };
                Some(Measured { path, namespace, claim, ..Measured::default() })
            });
            let volumes: Vec<_> = volumes.collect();
            let storage = if volumes.is_empty() { None } else { storage_at(folder) };
            (volumes, storage)
        };
        if let Some((volumes, storage)) = self.guarded(folder, list) {
            let mut ledger = self.ledger.lock();
            ledger.report(Source::StorageFolder, volumes, Instant::now());
            ledger.storage = storage;
        }
    }
}

fn storage_at(folder: &Path) -> Option<Storage> {
    let device = folder.metadata().ok()?.dev();
    Some(Storage { path: folder.to_owned(), device, space: room::measure(folder).ok()? })
}

impl Stored {
    /// Decides by the name alone. That of a volume is `pvc-UID_NAMESPACE_CLAIM`.
    pub fn of(path: &Path) -> Option<Self> {
        match path.file_name()?.to_str()? {
            deleted::FOLDER => Some(Self::Deleted),
            name if name.starts_with(ASIDE_PREFIX) => Some(Self::Replaced),
            name if name.starts_with(replicated::COPY_PREFIX) => Some(Self::Replica),
            name => {
                let (namespace, claim) = name.strip_prefix("pvc-")?.split_once('_')?.1.split_once('_')?;
                Some(Self::Volume { namespace: namespace.to_owned(), claim: claim.to_owned() })
            }
        }
    }
}

/// The claims of a pod, without their sizes. It reads only the pod's `folder`, so it needs no server. This blocks.
pub fn of_pod(folder: &Path, pod: &Pod) -> Vec<Measured> {
    let (uid, namespace) = (containers::uid(pod), containers::namespace(pod));
    let mut found = Vec::new();
    for (name, record) in record::load(folder) {
        let (path, is_read_only) = match record {
            Record::Local(local) => (local.path, local.read_only),
            Record::HostPath(host_path) => (PathBuf::from(host_path.source.path), host_path.read_only),
            _ => continue,
        };
        let volume = containers::spec(pod).volumes.iter().flatten().find(|volume| volume.name == name);
        let Some(claim) = volume.and_then(|volume| claim_name(pod, volume)) else { continue };
        let key = PERSISTENT_VOLUME_CLAIMS.object(namespace, &claim);
        let copy: Option<PersistentVolumeClaim> = reads::copy_of_pod(folder, &key);
        let capacity = copy.and_then(|copy| copy.status?.capacity?.remove("storage"));
        found.push(Measured {
            path,
            namespace: namespace.to_owned(),
            claim,
            revision: pod.metadata.resource_version.as_ref().and_then(|text| text.parse().ok()),
            requested: capacity.and_then(|size| u64::try_from(quantity::value(&size)).ok()),
            pods: if is_read_only { Vec::new() } else { vec![uid.to_owned()] },
            ..Measured::default()
        });
    }
    found
}
