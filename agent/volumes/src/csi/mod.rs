//! Volumes of CSI drivers: the node's side of the Container Storage Interface 1.x.
//!
//! Calls of drivers are asynchronous and hold the lock of one volume, so a driver that hangs takes no thread and
//! delays only the pods that use it.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | [`root`] | the kubelet's root folder, which the node shares with drivers |
//! | [`messages`] | the gRPC messages |
//! | [`protocol`] | the calls of a driver |
//! | `registration` | from a registered plug-in to the CSINode |
//! | `volume` | [`CsiVolume`], the record of a pod's volume |
//! | `mount_context` | the SELinux context of a mount |
//! | `publish` | wait for the attachment, stage, publish; and the reverse |
//! | `unstage` | unstages volumes after their last pod has gone |
//! | `maintenance` | expansion and `requiresRepublish`: one task, which has no timer while there is no driver |

pub(crate) mod maintenance;
pub mod messages;
mod mount_context;
pub mod protocol;
mod publish;
pub(crate) mod registration;
pub mod root;
pub(crate) mod unstage;
mod volume;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use coracle_apimachinery::ordering::Gather;
use tokio::sync::watch;

use self::protocol::Driver;
pub(super) use self::publish::{set_up, tear_down};
pub use self::unstage::is_holder;
pub use self::volume::CsiVolume;
use super::record::{self, Record};
use super::{Mounted, Volume, VolumeError};
pub use crate::plugins::run;
use crate::plugins::{Context, Socket};

/// The uid of a pod and the name of one of its volumes.
type VolumeKey = (String, String);

/// The drivers of this node and their volumes.
pub struct Csi {
    /// See [`root`].
    pub(crate) root: PathBuf,
    pods_dir: PathBuf,
    memory_dir: PathBuf,
    /// Oldest first. During an update two sockets may stand for one name.
    drivers: watch::Sender<BTreeMap<Socket, Arc<Driver>>>,
    /// Mirrors the records on disk.
    volumes: watch::Sender<BTreeMap<VolumeKey, Arc<CsiVolume>>>,
    /// The uid of the Node; empty until it is registered.
    pub(crate) node_uid: watch::Sender<String>,
}

impl Csi {
    /// Reads the records of a previous agent, so that no status of the node ever lacks a mounted volume.
    pub fn load(root: PathBuf, pods_dir: PathBuf, memory_dir: PathBuf) -> Self {
        unstage::remove_unfinished(&pods_dir);
        let volumes = watch::Sender::new(recorded(&pods_dir).collect());
        Self {
            root,
            pods_dir,
            memory_dir,
            drivers: watch::Sender::default(),
            volumes,
            node_uid: watch::Sender::default(),
        }
    }

    /// `status.volumesInUse` of the Node: what must not be detached.
    pub fn in_use(&self) -> Vec<String> {
        let volumes = self.volumes.borrow();
        let attached = volumes.values().filter(|volume| volume.needs_attachment());
        attached.map(|volume| volume.unique_name()).gather::<BTreeSet<_>>().into_iter().collect()
    }

    /// Changes whenever [`Csi::in_use`] may have.
    pub fn changes(&self) -> watch::Receiver<impl Sized + use<>> {
        self.volumes.subscribe()
    }

    /// The uids of the pods that have CSI volumes.
    pub fn pods(&self) -> BTreeSet<String> {
        self.volumes.borrow().keys().filter(|(uid, _)| !is_holder(uid)).map(|(uid, _)| uid.clone()).gather()
    }

    /// Returns when the volumes that these pods were the last to use are unstaged.
    pub async fn unstaged(&self, uids: &[String]) {
        let is_pending = |(name, _): &VolumeKey| uids.iter().any(|uid| unstage::is_holder_for(name, uid));
        let _ = self.volumes.subscribe().wait_for(|volumes| !volumes.keys().any(is_pending)).await.map(drop);
    }

    /// A Node that was deleted and created again gets the drivers' labels and its CSINode again.
    pub fn set_node_uid(&self, uid: &str) {
        self.node_uid.send_if_modified(|known| std::mem::replace(known, uid.to_owned()) != uid);
    }

    /// A pod's volume that is completely set up and still mounted. Needs neither driver nor API.
    pub(crate) fn published(&self, uid: &str, name: &str) -> Option<Mounted> {
        let volume = self.volumes.borrow().get(&(uid.to_owned(), name.to_owned())).cloned()?;
        let made = record::is_made(&self.pods_dir.join(uid), name, &Record::Csi(volume.clone()));
        ((made && volume.is_ready()) || self.unmounted_marker(uid, name).exists()).then(|| volume.mounted())
    }

    /// Exists for a volume that its driver has published without a mount. Like a mount, it ends with a reboot.
    fn unmounted_marker(&self, uid: &str, name: &str) -> PathBuf {
        self.memory_dir.join(uid).join("published").join(name)
    }

    /// Records a user of a volume, on disk first.
    fn add_user(&self, key: VolumeKey, volume: Arc<CsiVolume>) -> Result<(), VolumeError> {
        record::save(&self.pods_dir.join(&key.0), &key.1, &Record::Csi(volume.clone()))?;
        self.volumes.send_modify(|volumes| drop(volumes.insert(key, volume)));
        Ok(())
    }

    fn remove_user(&self, key: &VolumeKey) -> Result<(), VolumeError> {
        record::remove(&self.pods_dir.join(&key.0), &key.1)?;
        self.volumes.send_modify(|volumes| drop(volumes.remove(key)));
        Ok(())
    }

    /// Who else uses the same volume on this node.
    fn other_users(&self, key: &VolumeKey, volume: &CsiVolume) -> Vec<VolumeKey> {
        let volumes = self.volumes.borrow();
        // A holder does not count: the fence waits for that of the pod that was the last user.
        let pods = volumes.iter().filter(|(user, _)| *user != key && !is_holder(&user.0));
        let others = pods.filter(|(_, other)| other.unique_name() == volume.unique_name());
        others.map(|(user, _)| user.clone()).collect()
    }

    fn driver(&self, name: &str) -> Result<Arc<Driver>, VolumeError> {
        let found = self.drivers.borrow().values().rfind(|driver| driver.name == name).cloned();
        found.ok_or_else(|| {
            let folder = self.root.join(root::REGISTRY);
            VolumeError::Invalid(format!(
                "driver name {name} not found in the list of registered CSI drivers ({folder:?})"
            ))
        })
    }
}

fn recorded(pods_dir: &Path) -> impl Iterator<Item = (VolumeKey, Arc<CsiVolume>)> {
    record::load_all(pods_dir).filter_map(|(uid, name, record)| match record {
        Record::Csi(volume) => Some(((uid, name), volume)),
        _ => None,
    })
}
