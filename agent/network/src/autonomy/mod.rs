//! The endpoints of Services while the node has no API. It corrects the last known EndpointSlices by what it sees itself: the
//! addresses and readiness of its own pods, and which other nodes respond. Nothing of that is written to disk or to the API.
//!
//! | module | what it holds |
//! | --- | --- |
//! | `gate` | replaces the events of the watch for the service proxy and the DNS |
//! | `slices` | the corrections (pure) |

mod gate;
mod slices;
#[cfg(test)]
mod tests;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::client::watch::RawObject;
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep};

pub(crate) use self::gate::Gate;
pub use self::gate::Slices;
pub use self::slices::OwnPod;
use crate::NetworkConfig;
use crate::reachability::Silent;
use crate::recall::{self, Collection};

const POD_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The node's own view of endpoints. When it is dropped, that of the API applies again.
pub struct LocalEndpoints {
    gate: Arc<Gate>,
    node_name: String,
    pods_dir: PathBuf,
    /// Those that never responded count too, since this node may have booted after their failure.
    unreachable: watch::Receiver<Silent>,
}

impl LocalEndpoints {
    pub(crate) fn new(gate: Arc<Gate>, config: &NetworkConfig, unreachable: watch::Receiver<Silent>) -> Self {
        Self { gate, node_name: config.node_name.clone(), pods_dir: config.agent_dir.join("pods"), unreachable }
    }

    /// Keeps the endpoints current for the service proxy and the DNS, and publishes them in `view`. Never returns.
    pub async fn keep(&self, pods: &(dyn Fn() -> Vec<OwnPod> + Sync), view: &watch::Sender<Option<Slices>>) {
        let mut last = None;
        loop {
            let (begin, inputs) = (Instant::now(), (self.gate.version(), pods(), self.unreachable.borrow().clone()));
            if last.as_ref() != Some(&inputs)
                && let Some(slices) = self.corrected(inputs.1.clone(), inputs.2.clone()).await
            {
                self.gate.show(&slices);
                view.send_replace(Some(slices));
                last = Some(inputs);
                // A large cluster that keeps changing gets at most half a core.
                sleep(begin.elapsed()).await;
            }
            let _ = tokio::time::timeout(POD_POLL_INTERVAL, self.gate.changed.notified()).await;
        }
    }

    /// `None` while the slices are unknown.
    async fn corrected(&self, pods: Vec<OwnPod>, unreachable: Silent) -> Option<Slices> {
        if self.gate.reported().is_none() {
            let version = self.gate.version();
            self.gate.close(version, self.read(recall::SLICES).await?);
        }
        let (mut slices, services) = (self.gate.reported()?, self.read(recall::SERVICES).await.unwrap_or_default());
        let (node_name, pods_dir) = (self.node_name.clone(), self.pods_dir.clone());
        let corrected = coracle_tasks::spawn_blocking(move || {
            let is_expected = &|uid: &str| pods_dir.join(uid).exists();
            let observed =
                slices::Observed { node_name: &node_name, pods: &pods, is_expected, unreachable: &unreachable };
            observed.correct(&services, &mut slices);
            slices
        });
        corrected.await.ok().or_else(|| self.gate.reported())
    }

    async fn read(&self, collection: Collection) -> Option<Vec<RawObject>> {
        let (reply, objects) = oneshot::channel();
        self.gate.recorder.send(recall::Input::Read(collection, reply));
        objects.await.ok()?
    }
}

impl Drop for LocalEndpoints {
    fn drop(&mut self) {
        self.gate.open();
    }
}
