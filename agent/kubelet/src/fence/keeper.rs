//! The task that renews the lease for fenced pods, owns the watchdog, and stops the pods when renewals fail.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use coracle_apimachinery::client::resource::PODS;
use coracle_apimachinery::failover::{FENCE_EXPIRED, RENEWAL_TIMEOUT, wants_fence};
use coracle_common::files::write_durably;
use coracle_common::findings::{Code, Finding};
use coracle_common::pod::containers;
use coracle_runtime::watchdog::{Watchdog, WatchdogError};
use coracle_runtime::{PodSandboxFilter, PodSandboxState, record};
use k8s_openapi::api::core::v1::Pod;
use nix::time::ClockId;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::MARKER;
use super::state::{Armed, Record, Stage, State, WATCHDOG_SECONDS};
use crate::context::Context;
use crate::node::lease;

const RENEWAL_INTERVAL: Duration = Duration::from_secs(2);
/// The next renewal waits for it.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// Timers stand still during a suspension, so the clock is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const SHARED_FILE_SYSTEMS: [&str; 10] =
    ["nfs", "cifs", "smb", "ceph", "fuse.", "gfs2", "ocfs2", "lustre", "9p", "virtiofs"];
const FINDING: Code = Code::WatchdogUnusable;

/// Never returns, and sleeps while no pod is fenced.
pub async fn run(context: Arc<Context>) {
    let keeper = Keeper {
        state: &context.fence.state,
        context: &context,
        watchdog: Mutex::default(),
        had_network_mounts: false.into(),
    };
    if let Some(device) = &context.config.fence_watchdog {
        keeper.report(device, std::fs::metadata(device).err().map(Into::into));
    }
    tokio::join!(keeper.mark(), keeper.keep_renewing(), keeper.enforce(), keeper.flush());
}

fn now() -> Duration {
    // No pod runs without this clock.
    ClockId::CLOCK_BOOTTIME.now().map_or(Duration::MAX, Duration::from)
}

/// Local disks are not shared, and unstaging flushes the disk of a CSI driver.
fn has_network_mounts() -> bool {
    let is_shared = |kind: &str| SHARED_FILE_SYSTEMS.iter().any(|name| kind.starts_with(name));
    let mounts = std::fs::read("/proc/self/mounts").map(|table| String::from_utf8_lossy(&table).into_owned());
    mounts.map_or(true, |table| table.lines().filter_map(|line| line.split(' ').nth(2)).any(is_shared))
}

/// A marker that exists is durable. One whose write failed after the rename might not survive a reset, so it is removed.
fn ensure_marker(marker: &Path, write: fn(&Path, &[u8], u32) -> io::Result<()>) -> io::Result<()> {
    if marker.exists() {
        return Ok(());
    }
    write(marker, b"", 0o600).inspect_err(|_| _ = std::fs::remove_file(marker))
}

struct Keeper<'a> {
    context: &'a Context,
    state: &'a watch::Sender<State>,
    /// A new process opens it only where it may be fed.
    watchdog: Mutex<Option<Watchdog>>,
    /// When the lease ended.
    had_network_mounts: AtomicBool,
}

impl Keeper<'_> {
    async fn until(&self, condition: impl Fn(&State) -> bool) {
        let _ = self.state.subscribe().wait_for(condition).await.map(drop);
    }

    /// Apart from the renewals, which must not wait for the disk.
    async fn mark(&self) {
        loop {
            self.until(|state| !state.pods_in(Stage::Marking).is_empty()).await;
            // One at a time, because a write would bring back the directory of a pod that has ended meanwhile.
            let next = self.state.borrow().pods_in(Stage::Marking).pop();
            if let Some(pod) = next {
                let marker = self.context.pod_dir(&pod).join(MARKER);
                // After a failure `arm` finds no marker, and reports the error of its own attempt.
                let _ = coracle_tasks::spawn_blocking(move || ensure_marker(&marker, write_durably)).await;
                self.state.send_modify(|state| {
                    let entry = state.pods.get_mut(containers::uid(&pod));
                    if let Some(entry) = entry.filter(|entry| entry.stage == Stage::Marking) {
                        entry.stage = Stage::Waiting;
                    }
                });
            }
        }
    }

    async fn keep_renewing(&self) {
        loop {
            if !self.state.borrow().needs_renewals() {
                self.context.fence.is_renewing.store(false, Ordering::Relaxed);
                self.until(State::needs_renewals).await;
            }
            // Before the renewal: the leader marks a pod and then reads the lease, so one of the two sees the other.
            let (unconfirmed, sent) = (self.state.borrow().pods_in(Stage::Unconfirmed), now());
            let renewal = timeout(RENEWAL_TIMEOUT, lease::renew(self.context)).await;
            let is_missing = matches!(&renewal, Ok(Err(error)) if error.is_not_found());
            self.context.fence.is_renewing.store(!is_missing, Ordering::Relaxed);
            if !matches!(renewal, Ok(Ok(()))) || !self.extend(sent) {
                sleep(RETRY_DELAY).await;
                continue;
            }
            let waiting = self.state.borrow().pods_in(Stage::Waiting);
            waiting.iter().for_each(|pod| self.admit(pod, sent));
            futures::future::join_all(unconfirmed.iter().map(|pod| self.confirm(pod))).await;
            sleep(RETRY_DELAY).await;
            let has_news = |state: &State| {
                let is_adopted = |stage| !state.pods_in(stage).is_empty();
                is_adopted(Stage::Unconfirmed) || (is_adopted(Stage::Waiting) && !state.is_closed)
            };
            let _ = timeout(RENEWAL_INTERVAL.saturating_sub(now().saturating_sub(sent)), self.until(has_news)).await;
        }
    }

    /// Feeds the watchdog for a renewal. Returns whether that counts.
    fn extend(&self, sent: Duration) -> bool {
        // A pod that should have stopped may have been replaced since.
        self.expire();
        let Some(device) = self.state.borrow().armed.as_ref().map(|armed| armed.device.clone()) else { return true };
        let received = now();
        if received.saturating_sub(sent) >= RENEWAL_TIMEOUT {
            return false;
        }
        let mut watchdog = self.watchdog.lock();
        let open = watchdog.take().map_or_else(|| Watchdog::open(&device), Ok);
        let fed = open.and_then(|open| watchdog.insert(open).feed());
        let is_fed = fed.is_ok();
        self.report(&device, fed.err().map(Into::into));
        if is_fed {
            self.state.send_modify(|state| state.armed.iter_mut().for_each(|armed| armed.renewed = received));
            // An outdated record only ends the lease sooner.
            let _ = self.save(None);
        }
        is_fed
    }

    /// Has a waiting pod listed by the next renewal. Without a watchdog it runs like any other pod.
    fn admit(&self, pod: &Pod, renewed: Duration) {
        if self.state.borrow().is_closed {
            return;
        }
        let device = self.context.config.fence_watchdog.as_deref().filter(|_| wants_fence(pod));
        let is_listed = device.is_some_and(|device| {
            let error = self.arm(device, pod, renewed).err();
            let is_armed = error.is_none();
            self.report(device, error);
            is_armed
        });
        self.state.send_modify(|state| {
            if let Some(entry) = state.pods.get_mut(containers::uid(pod)) {
                (entry.stage, entry.is_listed) = (Stage::Unconfirmed, is_listed);
            }
        });
    }

    fn arm(&self, device: &Path, pod: &Pod, renewed: Duration) -> Result<(), WatchdogError> {
        ensure_marker(&self.context.pod_dir(pod).join(MARKER), write_durably)?;
        if self.state.borrow().armed.is_none() {
            let (watchdog, seconds) = Watchdog::start(device, WATCHDOG_SECONDS)?;
            tracing::info!(device = %device.display(), seconds, "started the watchdog for fenced pods");
            *self.watchdog.lock() = Some(watchdog);
            self.state.send_modify(|state| state.armed = Some(Armed { device: device.to_owned(), seconds, renewed }));
        }
        Ok(self.save(Some(containers::uid(pod)))?)
    }

    fn save(&self, also: Option<&str>) -> io::Result<()> {
        let state = self.state.borrow();
        let Some(armed) = state.armed.clone() else { return Ok(()) };
        let mut pods = state.listed();
        pods.extend(also.map(str::to_owned));
        record::save(&self.context.fence.record, &Record { armed, pods })
    }

    /// Lets a pod run unless the leader has given it up.
    async fn confirm(&self, pod: &Pod) {
        let path = PODS.object(containers::namespace(pod), containers::name(pod));
        let is_kept = match timeout(CONFIRMATION_TIMEOUT, self.context.api.get::<Pod>(&path)).await {
            Ok(Ok(Pod { metadata, .. })) => {
                metadata.uid == pod.metadata.uid
                    && !metadata.annotations.is_some_and(|all| all.contains_key(FENCE_EXPIRED))
            }
            // A pod that is gone ends through the watch.
            _ => return,
        };
        self.expire();
        self.state.send_modify(|state| {
            let entry = state.pods.get_mut(containers::uid(pod));
            let Some(entry) = entry.filter(|entry| entry.stage == Stage::Unconfirmed) else { return };
            entry.set(if is_kept { Stage::Running } else { Stage::Expired });
            if is_kept && !entry.is_listed {
                let _ = std::fs::remove_file(self.context.pod_dir(pod).join(MARKER));
            }
        });
    }

    fn expire(&self) {
        if self.state.send_if_modified(|state| state.expire(now())) {
            tracing::warn!("the node's lease was not renewed; stopping the fenced pods");
            self.had_network_mounts.fetch_or(has_network_mounts(), Ordering::Relaxed);
        }
    }

    async fn enforce(&self) {
        loop {
            self.until(|state| state.armed.is_some()).await;
            self.expire();
            let _ = timeout(RENEWAL_INTERVAL, self.kill_overdue()).await;
            // A pod that has left nothing behind gets no worker.
            let is_gone = |uid: &String| !self.context.volumes.pods_dir.join(uid).exists();
            let orphans: Vec<String> = {
                let state = self.state.borrow();
                state.pods.iter().filter(|(_, entry)| entry.worker.is_none()).map(|(uid, _)| uid.clone()).collect()
            };
            orphans.into_iter().filter(is_gone).for_each(|uid| self.context.fence.release(&uid));
            self.disarm();
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Without hooks or grace: after a suspension, their replacements may be running.
    async fn kill_overdue(&self) {
        let (uids, runtime) = (self.state.borrow().overdue(), &self.context.runtime);
        futures::future::join_all(uids.into_iter().map(|uid| async move {
            let state = Some(PodSandboxState::Ready);
            let filter = PodSandboxFilter { pod_uid: Some(uid), state, ..PodSandboxFilter::default() };
            for sandbox in runtime.list_pod_sandboxes(&filter).await.unwrap_or_default() {
                if let Err(error) = runtime.stop_pod_sandbox(&sandbox.id).await {
                    tracing::warn!(%error, sandbox = sandbox.id, "failed to kill a fenced pod");
                }
            }
        }))
        .await;
    }

    fn disarm(&self) {
        let unused = |state: &State| state.armed.clone().filter(|_| !state.pods.values().any(|entry| entry.is_listed));
        let Some(Armed { device, .. }) = unused(&self.state.borrow()) else { return };
        let watchdog = self.watchdog.lock().take().map_or_else(|| Watchdog::open(&device), Ok);
        match watchdog.and_then(Watchdog::stop) {
            Ok(()) => tracing::info!("no fenced pod is left; stopped the watchdog"),
            // No timer is left to stop.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return self.report(&device, Some(error.into())),
        }
        let _ = std::fs::remove_file(&self.context.fence.record);
        self.state.send_modify(|state| state.armed = None);
    }

    /// Unlists stopped pods once their writes have left the machine. A network file system would send them when its server is back.
    async fn flush(&self) {
        let stopped = |state: &State| -> Vec<String> {
            state.pods.iter().filter(|(_, entry)| entry.stage == Stage::Stopped).map(|(uid, _)| uid.clone()).collect()
        };
        loop {
            self.until(|state| !stopped(state).is_empty()).await;
            let uids = stopped(&self.state.borrow());
            // Unpublishing leaves the file system of a disk mounted.
            self.context.volumes.csi.unstaged(&uids).await;
            // A slow disk must not cause a reset where it is not needed.
            let is_needed = self.had_network_mounts.load(Ordering::Relaxed) || has_network_mounts();
            match coracle_tasks::spawn_blocking(move || is_needed.then(nix::unistd::sync)).await {
                Ok(_) => self.state.send_modify(|state| state.pods.retain(|uid, _| !uids.contains(uid))),
                Err(_) => sleep(RETRY_DELAY).await,
            }
        }
    }

    fn report(&self, device: &Path, error: Option<WatchdogError>) {
        let finding = error.map(|error| {
            Finding::new(
                format!("--fence-watchdog {device:?} cannot be used, so no new pod is fenced: {error}"),
                "name a watchdog that no other program uses, or load `softdog`; then restart Coracle",
            )
        });
        self.context.config.findings.set(FINDING, finding);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_marker_whose_write_fails_after_the_rename_is_removed() {
        let folder = tempfile::tempdir().unwrap();
        let marker = folder.path().join(MARKER);
        let unsynced: fn(&Path, &[u8], u32) -> io::Result<()> =
            |path, bytes, _| std::fs::write(path, bytes).and(Err(io::Error::other("fsync failed")));
        assert!(ensure_marker(&marker, unsynced).is_err() && !marker.exists());
        ensure_marker(&marker, write_durably).unwrap();
        assert!(ensure_marker(&marker, unsynced).is_ok() && marker.exists(), "a durable marker is not written again");
    }
}
