//! Keeps the logs of deleted pods for a day, where no collector of logs reads them again:
//!
//! ```text
//! DATA/agent/deleted-pods/<pod uid>/record.json
//! DATA/agent/deleted-pods/<pod uid>/<container>.log
//! DATA/agent/deleted-pods/<pod uid>/<container>.previous.log
//! ```
//!
//! A folder is filled under a hidden name and then renamed, and its record is removed first. Whatever a crash leaves is therefore
//! either complete, or has no readable record and is removed. Nothing is synced: a power cut may lose the last seconds.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | here | [`DeletedPods`], and the task that removes what has expired or lost its namespace |
//! | `record` | what is known about a deleted pod, and whose it is |
//! | `intake` | links or copies the logs of a pod here |
//! | `index` | what is kept, in memory |
//! | `policy` | how much of a pod is kept, and which pod yields to a bound (pure) |

mod index;
mod intake;
mod policy;
mod record;
#[cfg(test)]
mod tests;

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use coracle_common::deleted_pods::{DeletedPod, Namespace, NodePurge};
use coracle_common::pod::containers;
use coracle_common::routes;
use coracle_host::tree;
use coracle_volumes::pod_copy;
use k8s_openapi::api::core::v1::{Pod, PodStatus};
use parking_lot::RwLock;
use tokio::sync::{Mutex, Notify};

use crate::context::Context;
use index::{Index, Now};
pub use intake::log_name;

/// In the agent's folder. It exists only while something is kept.
pub const FOLDER: &str = "deleted-pods";
/// The pods of a rollout are deleted together, and share one pass.
const BATCH_DELAY: Duration = Duration::from_secs(1);
/// No bound is enforced while a request waits.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The deleted pods of a node.
pub struct DeletedPods {
    folder: PathBuf,
    max_bytes: u64,
    /// Shared by those that fill a hidden folder. While it is held exclusively, every hidden folder is abandoned.
    intake: Arc<RwLock<()>>,
    index: Arc<Mutex<Index>>,
    added: Notify,
}

impl DeletedPods {
    /// Reads nothing yet. With a bound of 0, nothing is kept.
    pub fn new(agent_dir: &Path, max_bytes: u64) -> Self {
        let (folder, intake) = (agent_dir.join(FOLDER), Arc::<RwLock<()>>::default());
        let index = Arc::new(Mutex::new(Index::new(folder.clone(), max_bytes, intake.clone())));
        Self { folder, max_bytes, intake, index, added: Notify::new() }
    }

    /// The pods of a namespace that `is_wanted` accepts, without their node.
    pub async fn list(
        &self,
        namespace: Namespace,
        is_wanted: impl Fn(&DeletedPod) -> bool + Send + 'static,
    ) -> Vec<DeletedPod> {
        self.with_index(move |index, now| index.list(&namespace, &is_wanted, now)).await
    }

    /// Erases the logs of the pods that [`Self::list`] would return. `pods_dir` has the folders of the node's other pods.
    ///
    /// # Errors
    /// A log may still be there.
    pub async fn erase(
        &self,
        namespace: Namespace,
        is_wanted: impl Fn(&DeletedPod) -> bool + Send + 'static,
        pods_dir: PathBuf,
    ) -> io::Result<NodePurge> {
        let erase = move |index: &mut Index| {
            // A pod's folder goes after its logs were kept, so in this order no pod is missed on its way.
            let mut present = present_pods(&pods_dir, &namespace.name)?;
            present.retain(&is_wanted);
            Ok(NodePurge { purged: index.erase(&namespace, &is_wanted, Now::read())?, present })
        };
        let erased = self.with_index(move |index, _| Some(erase(index))).await;
        erased.unwrap_or_else(|| Err(io::Error::other("the purge has panicked")))
    }

    /// The path of a file of a listed pod. It has no link, although the agent's folder may be one.
    pub fn path(&self, pod: &DeletedPod, name: &str) -> io::Result<PathBuf> {
        Ok(self.folder.canonicalize()?.join(&pod.uid).join(name))
    }

    /// Brings the index up to date, and calls `work`. A disk that hangs holds one thread, not one for each caller.
    async fn with_index<T: Default + Send + 'static>(
        &self,
        work: impl FnOnce(&mut Index, Now) -> T + Send + 'static,
    ) -> T {
        let mut index = self.index.clone().lock_owned().await;
        let done = coracle_tasks::spawn_blocking(move || {
            let now = Now::read();
            index.maintain(now);
            work(&mut index, now)
        });
        done.await.unwrap_or_default()
    }

    fn keep(&self, pod: &Pod, status: &PodStatus, pod_dir: &Path) {
        if self.max_bytes == 0 {
            return;
        }
        let filling = self.intake.read();
        let kept = intake::keep(&self.folder, self.max_bytes, pod, status, pod_dir, Now::read());
        drop(filling);
        if let Err(error) = &kept {
            tracing::warn!(%error, pod = containers::describe(pod), "failed to keep the logs of a deleted pod");
        }
        // After a failure, the pass removes the hidden folder.
        if kept.unwrap_or(true) {
            self.added.notify_one();
        }
    }
}

/// Takes the logs of a pod whose files are about to be removed. It blocks, but waits for neither the API nor a sync, and a
/// failure only loses the logs.
pub fn keep(context: &Context, pod: &Pod, status: &PodStatus) {
    if !context.pressure.borrow().disk {
        context.deleted_pods.keep(pod, status, &context.pod_dir(pod));
    }
}

/// Enforces the bounds, and follows the namespaces. It never returns, and has no timer while nothing is kept.
pub async fn maintain(context: &Context) {
    let kept = &context.deleted_pods;
    loop {
        let asked = kept.with_index(|index, _| index.namespaces()).await;
        if asked.names.is_empty() {
            kept.added.notified().await;
        } else {
            // Without a response the logs stay. No reader depends on it, since each request names its namespace's uid.
            let request = context.api.create::<_, Vec<Namespace>>(routes::KUBELET_NAMESPACES.path, &asked.names);
            match tokio::time::timeout(REQUEST_TIMEOUT, request).await {
                Ok(Ok(living)) => kept.with_index(move |index, _| index.follow(&asked, &living)).await,
                Ok(Err(error)) => tracing::debug!(%error, "failed to check the namespaces of deleted pods"),
                Err(_) => tracing::debug!("timed out checking the namespaces of deleted pods"),
            }
            tokio::select! {
                () = kept.added.notified() => {}
                () = context.next_poll() => {}
            }
        }
        tokio::time::sleep(BATCH_DELAY).await;
    }
}

/// Removes all kept logs, and returns whether there were any. It blocks, and needs neither a running node nor free space.
pub fn purge(agent_dir: &Path) -> bool {
    remove(&agent_dir.join(FOLDER))
}

/// The pods of a namespace whose logs will be kept when their folders are removed.
fn present_pods(pods_dir: &Path, namespace: &str) -> io::Result<Vec<DeletedPod>> {
    let mut found = Vec::new();
    for entry in pods_dir.try_exists()?.then(|| pods_dir.read_dir()).transpose()?.into_iter().flatten() {
        let pod = pod_copy::load_copy(&entry?.path());
        let pod = pod.filter(|pod| containers::namespace(pod) == namespace && !containers::is_static(pod));
        found.extend(pod.map(|pod| intake::summary(&pod, Vec::new())));
    }
    Ok(found)
}

fn remove(path: &Path) -> bool {
    let removed = tree::remove(path);
    if let Err(error) = &removed
        && error.kind() != ErrorKind::NotFound
    {
        tracing::warn!(%error, path = %path.display(), "failed to remove the logs of deleted pods");
    }
    removed.is_ok()
}
