//! Hands the pods of this machine from k3s to Coracle, and back. To both it looks like a reboot: containers have exited, nothing is
//! mounted, and no CNI or CSI plug-in was called.
//!
//! | module | what it holds |
//! | --- | --- |
//! | `containerd` | starts and stops k3s's containerd |
//! | `inventory` | its containers, and their records for Coracle |
//! | `graceful` | hooks, stop order and grace periods |
//! | `processes` | the proof that nothing runs |
//! | `kubelet_root` | mounts, emptyDirs and leftovers |

pub(crate) mod containerd;
mod graceful;
mod inventory;
mod kubelet_root;
mod processes;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::{fs, io};

use coracle_agent::cri::endpoint::CHANGE_TIMEOUT;
use coracle_agent::cri::messages::Text;
use coracle_apimachinery::client::{ApiResult, Client};
use coracle_apimachinery::error_chain::explain;
use coracle_apimachinery::json;
use coracle_common::files;
use coracle_common::pod::containers::uid;
use coracle_host::mounts;
use coracle_runtime::{RuntimeError, record};
use k8s_openapi::api::core::v1::Pod;
use serde::{Deserialize, Serialize};

use self::graceful::Order;
use self::inventory::FoundPod;
use self::processes::Tasks;
pub(crate) use self::processes::has_task;
use crate::installation::Installation;
use crate::report::Report;
use crate::switch::applications::pods_on;

const RECORD: &str = "agent/hand-over.json";
const LOG: &str = "agent/hand-over-containerd.log";
const FALSE_SUCCESS: &str = "k3s may count the Jobs that the migration has stopped as succeeded";

/// Why the pods were not handed over.
#[derive(Debug, thiserror::Error)]
pub enum ContainersError {
    #[error(transparent)]
    Runtime(#[from] RuntimeError),
    #[error("access {}", .0.display())]
    File(PathBuf, #[source] io::Error),
    #[error("the processes {0:?} of k3s's containers did not end on SIGKILL; reboot the machine")]
    Survivors(Vec<i32>),
    #[error("{} is still mounted; unmount it or reboot the machine", .0.display())]
    Mounted(PathBuf),
}

/// What is no longer available once k3s has stopped.
#[derive(Default, Serialize, Deserialize)]
struct Record {
    /// The folder from which k3s ran containerd.
    programs: PathBuf,
    /// By uid.
    pods: BTreeMap<String, Order>,
    /// Containers of pods that run to completion, which may exit with 0 on being stopped although their work is not done.
    interrupted: BTreeSet<String>,
    /// From then on the mounts in the kubelet's directory are Coracle's.
    is_complete: bool,
    /// The warning that this replaces a damaged record, which each repetition gives again.
    loss: Option<String>,
}

impl Record {
    fn load_or_replace(k3s: &Installation, data_dir: &Path) -> Record {
        let path = data_dir.join(RECORD);
        record::load(&path).unwrap_or_else(|error| {
            let effect = "containers stop in no order, and interrupted Jobs may count as succeeded";
            let loss = Some(format!("{effect}: read {}: {error}", path.display()));
            Record { programs: k3s.data_dir.join(containerd::CURRENT_PROGRAMS), loss, ..Record::default() }
        })
    }

    fn save(&self, data_dir: &Path) -> Result<(), ContainersError> {
        let path = data_dir.join(RECORD);
        let write = || files::write_durably(&path, &serde_json::to_vec(self)?, 0o600);
        files::private_folder(&data_dir.join("agent")).and_then(|()| write()).map_err(failed(&path))
    }
}

fn recorded_programs(data_dir: &Path) -> Option<PathBuf> {
    record::load::<Record>(&data_dir.join(RECORD)).ok().map(|record| record.programs)
}

/// The result of [`stop`].
#[derive(Debug, Default)]
pub struct Stopped {
    /// Those that ran.
    pub containers: usize,
    pub warnings: Vec<String>,
}

/// Reports a runtime whose pods cannot be handed over.
pub async fn check(k3s: &Installation, report: &mut Report) {
    let programs = containerd::programs(&k3s.data_dir, None).await;
    if let Some(endpoint) = k3s.runtime_endpoint.as_ref().filter(|_| k3s.has_node) {
        report.blocks(
            "external-runtime",
            format!("container-runtime-endpoint {endpoint}"),
            "pods are handed over only from k3s's own containerd",
            "drain the node, remove the setting and restart k3s; set it for Coracle after the migration",
        );
    } else if k3s.has_node
        && let Err(error) = containerd::probe(&k3s.data_dir, &programs)
    {
        report.blocks(
            "containerd-unusable",
            programs.join("containerd").display(),
            format!("it is needed to stop the containers, but cannot be run with its config.toml: {error}"),
            "restart k3s, which writes both",
        );
    }
}

/// Records what [`stop`] needs from the API of either system. Returns warnings.
pub async fn prepare(k3s: &Installation, data_dir: &Path, api: &Client) -> Result<Vec<String>, ContainersError> {
    let mut warnings = Vec::new();
    if k3s.has_node {
        let pods = Box::pin(orders(api, &k3s.node_name)).await.unwrap_or_else(|error| {
            warnings.push(format!("sidecars and storage drivers may not be stopped last: {}", explain(&error)));
            record::load::<Record>(&data_dir.join(RECORD)).map(|earlier| earlier.pods).unwrap_or_default()
        });
        let programs = containerd::programs(&k3s.data_dir, recorded_programs(data_dir)).await;
        Record { programs, pods, ..Record::default() }.save(data_dir)?;
    }
    Ok(warnings)
}

async fn orders(api: &Client, node: &str) -> ApiResult<BTreeMap<String, Order>> {
    let orders = pods_on(api, node, |pod| {
        let pod: Pod = json::from_slice(pod.to_string().as_bytes()).ok()?;
        Some((uid(&pod).to_owned(), Order::of(&pod)))
    });
    Ok(orders.await?.into_iter().collect())
}

/// Runs containerd while k3s is stopped: without it, containers block once the pipes of their output are full. Returns warnings.
pub async fn keep_logging(k3s: &Installation, data_dir: &Path) -> Vec<String> {
    if k3s.has_node
        && let Err(error) = containerd::start(&k3s.data_dir, data_dir).await
    {
        return vec![format!("k3s's containerd did not start, so containers that log may block: {error}")];
    }
    Vec::new()
}

/// Ends [`keep_logging`], so that k3s can start.
pub async fn end_logging() {
    containerd::stop().await;
}

/// Stops k3s's containers, and gives their history and emptyDirs to Coracle. Neither k3s nor Coracle may run.
pub async fn stop(k3s: &Installation, data_dir: &Path) -> Result<Stopped, ContainersError> {
    let (path, mut stopped) = (data_dir.join(RECORD), Stopped::default());
    if !k3s.has_node {
        return Ok(stopped);
    }
    // k3s has stopped, so failing would leave neither distribution running.
    let mut record = Record::load_or_replace(k3s, data_dir);
    stopped.warnings.extend(record.loss.clone());
    if record.is_complete {
        return Ok(stopped);
    }
    let mut folders = kubelet_root::volume_folders(&k3s.kubelet_root);
    let ended = Box::pin(end_containers(k3s, &mut record, &folders, data_dir, &mut stopped)).await;
    containerd::stop().await;
    ended?;
    folders.push(containerd::STATE.into());
    stopped.warnings.extend(kubelet_root::unmount(&folders)?);
    for [theirs, ours] in kubelet_root::empty_dirs(&k3s.kubelet_root, data_dir) {
        stopped.warnings.extend(kubelet_root::move_empty_dir(&theirs, &ours));
    }
    sync(&path).map_err(failed(&path))?;
    Record { is_complete: true, ..record }.save(data_dir)?;
    Ok(stopped)
}

/// Stops the containers of a k3s that was started by hand after [`stop`]. They lack their emptyDirs, and [`give_back`] unmounts their
/// volumes. Coracle's pods must have stopped. Returns warnings.
pub async fn stop_strays(k3s: &Installation, data_dir: &Path) -> Result<Vec<String>, ContainersError> {
    let mut record = Record::load_or_replace(k3s, data_dir);
    let mut stopped = Stopped::default();
    if record.is_complete && Tasks::find().is_any_running() {
        let folders = kubelet_root::volume_folders(&k3s.kubelet_root);
        let ended = Box::pin(end_containers(k3s, &mut record, &folders, data_dir, &mut stopped)).await;
        containerd::stop().await;
        ended?;
        stopped.warnings.extend(kubelet_root::unmount(&[containerd::STATE.into()])?);
    }
    Ok(stopped.warnings)
}

/// Stops them, and writes their records for Coracle.
async fn end_containers(
    k3s: &Installation,
    record: &mut Record,
    volumes: &[PathBuf],
    data_dir: &Path,
    stopped: &mut Stopped,
) -> Result<(), ContainersError> {
    let mut tasks = Tasks::find();
    let started = containerd::start(&k3s.data_dir, data_dir).await;
    if let Err(error) = &started {
        stopped.warnings.push(format!(
            "k3s's containerd did not start, so containers get SIGTERM without hooks, and pods that finished during the migration run again: {error}"
        ));
        if record.pods.values().any(|order| order.is_finite) {
            stopped.warnings.push(format!("after a revert, {FALSE_SUCCESS}"));
        }
    } else {
        let pods = inventory::list().await?;
        tasks.extend(pods.iter().flat_map(FoundPod::ids));
        stopped.containers = pods.iter().flat_map(FoundPod::running).count();
        let finite = pods.iter().filter(|pod| record.pods.get(&pod.metadata.uid).is_some_and(|order| order.is_finite));
        let reacting = finite
            .flat_map(FoundPod::running)
            .filter(|found| found.annotation(graceful::PRE_STOP).is_some() || processes::handles_sigterm(&found.id));
        record.interrupted.extend(reacting.map(|found| found.id.clone()));
        record.save(data_dir)?;
        let has_served = has_served(volumes)?;
        let is_last = |pod: &&FoundPod| {
            has_served && record.pods.get(&pod.metadata.uid).is_some_and(|order| order.may_serve_volumes)
        };
        let (last, first): (Vec<_>, Vec<_>) = pods.iter().partition(is_last);
        stopped.warnings.extend(graceful::stop(&first, &record.pods).await);
        stopped.warnings.extend(kubelet_root::unmount(volumes)?);
        stopped.warnings.extend(graceful::stop(&last, &record.pods).await);
    }
    // Only the bundle of a running sandbox names its namespace.
    for path in processes::network_namespaces() {
        mounts::detach(&path)
            .map_err(|error| error.source)
            .and_then(|()| kubelet_root::remove(&path))
            .map_err(failed(&path))?;
    }
    tasks.terminate().await;
    tasks.kill(started.is_ok()).await?;
    let pods = if started.is_ok() { inventory::list().await? } else { Vec::new() };
    // First, because a repetition no longer finds what is removed.
    pods.iter().try_for_each(|pod| pod.hand_over(data_dir, &record.interrupted)).map_err(failed(data_dir))?;
    if !record.interrupted.is_empty() {
        sync(data_dir).map_err(failed(data_dir))?;
        stopped.warnings.extend(remove_interrupted(&pods, record).await);
    }
    Ok(())
}

/// After a revert, k3s would take their exit with 0 for a success. A container that has vanished counts as killed. Returns warnings.
async fn remove_interrupted(pods: &[FoundPod], record: &Record) -> Vec<String> {
    let mut warnings = Vec::new();
    for id in pods.iter().flat_map(FoundPod::succeeded).filter(|id| record.interrupted.contains(*id)) {
        if let Err(error) = containerd::runtime().end("RemoveContainer", &Text::from(id), CHANGE_TIMEOUT).await {
            warnings.push(format!("after a revert, k3s would count the container {id} as succeeded: {error}"));
        }
    }
    warnings
}

/// Ends a [`stop`] that will not be completed; [`end_logging`] must follow. Returns warnings.
pub async fn abandon(k3s: &Installation, data_dir: &Path) -> Vec<String> {
    let record = Record::load_or_replace(k3s, data_dir);
    if record.is_complete || record.interrupted.is_empty() {
        return Vec::from_iter(record.loss.filter(|_| k3s.has_node));
    }
    let listed = match containerd::start(&k3s.data_dir, data_dir).await {
        Ok(()) => inventory::list().await.map_err(|error| error.to_string()),
        Err(error) => Err(error.to_string()),
    };
    match listed {
        Ok(pods) => {
            let mut warnings = remove_interrupted(&pods, &record).await;
            for pod in pods.iter().filter(|pod| pod.running().any(|found| record.interrupted.contains(&found.id))) {
                let name = format!("{}/{}", pod.metadata.namespace, pod.metadata.name);
                warnings
                    .push(format!("{name} may have had its stop signal, and k3s counts an exit with 0 as a success"));
            }
            warnings
        }
        Err(why) => vec![format!("{FALSE_SUCCESS}: {why}")],
    }
}

/// Whether a volume is mounted that a pod may serve. It must be written back before that pod stops.
fn has_served(folders: &[PathBuf]) -> Result<bool, ContainersError> {
    let is_served =
        |point: &PathBuf| point.iter().any(|part| part == "kubernetes.io~csi" || part == "kubernetes.io~nfs");
    Ok(kubelet_root::mounted_below(folders)?.iter().any(is_served))
}

/// The folders below which Coracle mounts volumes.
fn own_volume_folders(k3s: &Installation, data_dir: &Path) -> Vec<PathBuf> {
    [kubelet_root::volume_folders(&k3s.kubelet_root), vec![data_dir.join("agent/pods")]].concat()
}

/// Unmounts Coracle's volumes if its storage drivers, the only pods that still run, are needed for that. Returns warnings.
pub fn write_back(k3s: &Installation, data_dir: &Path) -> Vec<String> {
    let folders = own_volume_folders(k3s, data_dir);
    let unmount =
        || if k3s.has_node && has_served(&folders)? { kubelet_root::unmount(&folders) } else { Ok(Vec::new()) };
    unmount().unwrap_or_else(|error| vec![explain(&error)])
}

/// Makes the kubelet's directory k3s's again, after Coracle and its pods have stopped. Returns warnings.
///
/// `has_stopped` is whether [`stop`] is known to have succeeded. It stands in for a damaged record, which must not block k3s's start.
pub fn give_back(k3s: &Installation, data_dir: &Path, has_stopped: bool) -> Result<Vec<String>, ContainersError> {
    let path = data_dir.join(RECORD);
    if !path.exists() {
        return Ok(Vec::new());
    }
    let folders = own_volume_folders(k3s, data_dir);
    // Until the hand-over is complete, the mounts are k3s's, and its containers may still use them.
    let is_complete = record::load::<Record>(&path).map_or(has_stopped, |record| record.is_complete);
    let mut warnings = if is_complete { kubelet_root::unmount(&folders)? } else { Vec::new() };
    // Coracle's mount points are where the emptyDirs return.
    warnings.extend(coracle_volumes::csi::root::purge(&data_dir.join("agent/pods")).iter().map(ToString::to_string));
    for [theirs, ours] in kubelet_root::empty_dirs(&k3s.kubelet_root, data_dir) {
        warnings.extend(kubelet_root::move_empty_dir(&ours, &theirs));
    }
    // Without this link, removing Coracle's pods leaves the logs that k3s's containers refer to.
    for pod in entries(&k3s.kubelet_root.join("pods")).iter().filter(|pod| pod.join("containers").exists()) {
        let link = data_dir
            .join("agent/pods")
            .join(pod.file_name().unwrap_or_default())
            .join(coracle_kubelet::setup::pod_logs::LINK);
        kubelet_root::remove(&link).map_err(failed(&link))?;
    }
    sync(&path).and_then(|()| fs::remove_file(&path)).map_err(failed(&path))?;
    Ok(warnings)
}

/// Removes what only a revert would need.
pub fn finish(k3s: &Installation, data_dir: &Path) -> Result<(), ContainersError> {
    if data_dir.join(RECORD).exists() {
        kubelet_root::remove_leftovers(&k3s.kubelet_root, data_dir)?;
    }
    [LOG, RECORD]
        .map(|name| data_dir.join(name))
        .iter()
        .try_for_each(|path| kubelet_root::remove(path).map_err(failed(path)))
}

fn failed(path: &Path) -> impl FnOnce(io::Error) -> ContainersError {
    move |error| ContainersError::File(path.to_owned(), error)
}

/// None for a folder that is missing.
fn entries(folder: &Path) -> Vec<PathBuf> {
    fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

/// Writes the file system of `path` to disk.
fn sync(path: &Path) -> io::Result<()> {
    Ok(nix::unistd::syncfs(fs::File::open(path)?)?)
}
