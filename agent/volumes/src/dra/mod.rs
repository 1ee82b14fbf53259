//! The node's side of dynamic resource allocation: DRA drivers prepare the devices of a pod's ResourceClaims, as CSI drivers do its
//! volumes. A call holds the locks of its claims only, so a driver that hangs delays only the pods that use it.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | here | the registered drivers, and which pod holds which claim |
//! | [`protocol`] | the gRPC messages and calls |
//! | `prepare` | [`prepare()`] and [`unprepare`] |
//! | `checkpoint` | [`Held`], the record of a pod's claim |
//! | `health` | the health that drivers report of their devices |
//! | `slices` | removes the ResourceSlices of a driver that is gone |

mod checkpoint;
mod health;
mod prepare;
pub mod protocol;
pub(crate) mod slices;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::Arc;

use coracle_apimachinery::client::ApiError;
use coracle_apimachinery::device_claim::ClaimError;
use coracle_apimachinery::ordering::Gather;
use coracle_common::pod::containers;
use k8s_openapi::api::core::v1::{Container, Pod, ResourceStatus};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use tokio::sync::watch;

use self::checkpoint::Devices;
pub use self::checkpoint::Held;
pub use self::prepare::{prepare, unprepare};
use self::protocol::{Claim, Driver};
use crate::VolumeError;
use crate::plugins::{PluginInfo, Socket};

/// Why claims were not prepared or unprepared; upstream's messages, for events.
#[derive(Debug, thiserror::Error)]
pub enum DraError {
    /// The claim does not exist yet, or is another pod's.
    #[error(transparent)]
    Claim(#[from] ClaimError),
    /// The API did not return the claim.
    #[error("fetch ResourceClaim {claim}: {error}")]
    Fetch {
        /// Its name.
        claim: String,
        /// The response.
        error: Box<ApiError>,
    },
    /// The claim is not allocated, or not reserved for the pod.
    #[error("pod {pod} is not allowed to use ResourceClaim {} ({})", claim.name, claim.uid)]
    NotReserved {
        /// Name and uid.
        pod: String,
        /// The claim.
        claim: Claim,
    },
    /// A deleted claim of the same name is still prepared.
    #[error("old ResourceClaim with same name {} and different UID {} still exists (previous pod force-deleted?!)", .0.name, .0.uid)]
    Namesake(Claim),
    /// No socket of this driver is in `plugins_registry`.
    #[error("DRA driver {0} is not registered")]
    NotRegistered(String),
    /// A call failed, or its response is invalid.
    #[error("DRA driver {driver}: {method} {why}")]
    Driver {
        /// Its name.
        driver: String,
        /// The call.
        method: &'static str,
        /// What went wrong.
        why: String,
    },
    /// The pod's record could not be written.
    #[error("checkpoint ResourceClaim state: {0}")]
    Checkpoint(io::Error),
}

/// The DRA drivers of this node and the claims of its pods.
pub struct Dra {
    /// Oldest first. During an update two sockets may stand for one name.
    drivers: watch::Sender<BTreeMap<Socket, Arc<Driver>>>,
    state: Mutex<State>,
    /// Locked after the other two.
    health: Mutex<BTreeMap<Socket, health::Reports>>,
    health_changed: watch::Sender<()>,
}

#[derive(Default)]
struct State {
    /// By the pod's uid; mirrors the checkpoints.
    pods: BTreeMap<String, Vec<Held>>,
    /// By the claim's uid. Not kept on disk: a reboot undoes what drivers have prepared.
    prepared: BTreeMap<String, Devices>,
}

impl Dra {
    /// Reads the checkpoints of a previous agent.
    pub(crate) fn load(pods_dir: &Path) -> Self {
        let folders = std::fs::read_dir(pods_dir).into_iter().flatten().flatten();
        let pods = folders.filter_map(|folder| {
            Some((folder.file_name().into_string().ok()?, read(&folder.path().join(checkpoint::FILE))?))
        });
        Self {
            drivers: watch::Sender::default(),
            state: Mutex::new(State { pods: pods.collect(), ..State::default() }),
            health: Mutex::default(),
            health_changed: watch::Sender::default(),
        }
    }

    /// The uids of the pods that hold claims.
    pub fn pods(&self) -> BTreeSet<String> {
        self.state.lock().pods.keys().cloned().gather()
    }

    /// The claims and devices that a container of a pod names.
    pub fn of_container(&self, pod: &Pod, container: &Container) -> Vec<Held> {
        let state = self.state.lock();
        state
            .pods
            .get(containers::uid(pod))
            .map(|held| checkpoint::of_container(held, pod, container))
            .unwrap_or_default()
    }

    /// The CDI devices that a container gets from its claims, each once.
    pub fn cdi_devices(&self, pod: &Pod, container: &Container) -> Vec<String> {
        let devices =
            self.of_container(pod, container).into_iter().flat_map(|held| held.devices.into_values().flatten());
        let mut seen = BTreeSet::new();
        devices.flat_map(|device| device.cdi_ids).filter(|id| seen.insert(id.clone())).collect()
    }

    /// The health of a container's devices, for each claim or request that it uses.
    pub fn health(&self, pod: &Pod, container: &Container) -> Vec<ResourceStatus> {
        let mut statuses = Vec::new();
        for held in self.of_container(pod, container) {
            let claim = if held.entry.is_empty() { &held.claim.name } else { &held.entry };
            for request in held.requests_of(pod, container) {
                let (mut devices, mut seen) = (Vec::new(), BTreeSet::new());
                for (driver, prepared) in &held.devices {
                    let own = prepared.iter().filter(|device| checkpoint::satisfies(device, request));
                    let reported = own.map(|device| self.health_of(driver, device));
                    devices.extend(reported.filter(|device| seen.insert(device.resource_id.clone())));
                }
                let name =
                    if request.is_empty() { format!("claim:{claim}") } else { format!("claim:{claim}/{request}") };
                statuses.push(ResourceStatus { name, resources: Some(devices) });
            }
        }
        statuses
    }

    /// Changes whenever a driver reports something else of a device.
    pub fn health_changes(&self) -> watch::Receiver<()> {
        self.health_changed.subscribe()
    }

    pub(crate) fn register(&self, socket: &Socket, info: &PluginInfo) -> Result<(), VolumeError> {
        let driver = Arc::new(Driver::from_info(&socket.path, info)?);
        tracing::info!(driver = driver.name, "DRA driver registered");
        self.drivers.send_modify(|drivers| drop(drivers.insert(socket.clone(), driver)));
        Ok(())
    }

    pub(crate) fn deregister(&self, socket: &Socket) {
        self.forget_health(socket);
        self.drivers.send_if_modified(|drivers| {
            drivers
                .remove(socket)
                .inspect(|driver| tracing::info!(driver = driver.name, "DRA driver deregistered"))
                .is_some()
        });
    }

    fn held_by(&self, uid: &str) -> Vec<Held> {
        self.state.lock().pods.get(uid).cloned().unwrap_or_default()
    }

    /// Newest first.
    fn instances(&self, name: &str) -> Vec<Arc<Driver>> {
        self.drivers.borrow().values().rev().filter(|driver| driver.name == name).cloned().collect()
    }

    /// The newest instance that accepts connections.
    async fn listening(&self, name: &str) -> Option<Arc<Driver>> {
        for driver in self.instances(name) {
            if driver.is_listening().await {
                return Some(driver);
            }
        }
        None
    }

    /// The instance to call. If none listens, the call's error says so.
    async fn driver(&self, name: &str) -> Result<Arc<Driver>, DraError> {
        let found = self.listening(name).await.or_else(|| self.instances(name).into_iter().next());
        found.ok_or_else(|| DraError::NotRegistered(name.to_owned()))
    }
}

fn read<T: DeserializeOwned>(path: &Path) -> Option<T> {
    let parsed = coracle_apimachinery::json::from_slice(&std::fs::read(path).ok()?);
    parsed.inspect_err(|error| tracing::warn!(%error, ?path, "failed to decode a DRA checkpoint")).ok()
}
