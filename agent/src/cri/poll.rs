//! The task of an external runtime. It lists sandboxes and containers every second, as upstream's kubelet does: containerd 1.6
//! has no events, and those of later runtimes can be lost.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use coracle_common::findings::{Code, Finding};
use coracle_runtime::{ContainerEvent, ContainerEventKind, ContainerState, RuntimeResult, labels};

use super::messages::{self as wire, Map};
use super::traits::Traits;
use super::{Remote, convert};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const STATUS_INTERVAL: Duration = Duration::from_secs(5);
/// How often logs are rotated and leftovers removed.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(10);
/// A restart of the runtime that takes less leaves the node Ready.
const TOLERATED_OUTAGE: Duration = Duration::from_secs(10);
const FINDING: Code = Code::RuntimeUnavailable;

/// The listed state of a sandbox or container.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Entry {
    pod_uid: String,
    sandbox: String,
    state: i32,
}

/// By container id and sandbox id; the former is empty for a sandbox.
type Listing = BTreeMap<(String, String), Entry>;

impl Remote {
    /// Never returns.
    pub(crate) async fn run_tasks(self: Arc<Self>) {
        let maintain = async {
            loop {
                if let Err(error) = self.remove_leftovers().await {
                    tracing::debug!(%error, "failed to remove leftover sandboxes");
                }
                if let Err(error) = self.rotate_logs().await {
                    tracing::debug!(%error, "failed to list the logs to rotate");
                }
                tokio::time::sleep(MAINTENANCE_INTERVAL).await;
            }
        };
        tokio::join!(Box::pin(self.poll()), Box::pin(maintain), Box::pin(self.serve_cni()));
    }

    async fn poll(&self) {
        let (mut known, mut responded, mut checked) = (Listing::new(), Instant::now(), Instant::now());
        loop {
            let is_ready = {
                let state = self.state.lock();
                state.failure.is_none() && state.traits.status.runtime_ready && state.traits.status.network_ready
            };
            let round = async {
                if !is_ready || checked.elapsed() >= STATUS_INTERVAL {
                    let traits = Traits::read(&self.endpoint).await?;
                    self.state.lock().traits = traits;
                    self.configure_network()?;
                    checked = Instant::now();
                }
                self.list().await
            };
            let failure = match round.await {
                Ok(listing) => {
                    // Workers that failed to observe their pod try again at once.
                    if self.state.lock().failure.is_some() {
                        known.clear();
                    }
                    changes(&known, &listing).for_each(|event| drop(self.events.send(event)));
                    self.forget_unlisted(&listing);
                    (known, responded) = (listing, Instant::now());
                    None
                }
                Err(error) => Some(error.to_string()),
            };
            let lasting = failure.as_ref().filter(|_| responded.elapsed() > TOLERATED_OUTAGE);
            let finding = lasting
                .map(|error| Finding::blocking(error, "start or restart the container runtime, and read its log"));
            self.options.findings.set(FINDING, finding);
            self.state.lock().failure = failure;
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn list_all(&self) -> RuntimeResult<(Vec<wire::PodSandbox>, Vec<wire::Container>)> {
        let label_selector = self.owned(Map::new());
        let sandboxes = wire::PodSandboxFilter { label_selector: label_selector.clone(), ..Default::default() };
        let containers = wire::ContainerFilter { label_selector, ..Default::default() };
        Ok((self.endpoint.sandboxes(sandboxes).await?, self.endpoint.containers(containers).await?))
    }

    async fn list(&self) -> RuntimeResult<Listing> {
        let (sandboxes, containers) = self.list_all().await?;
        let sandboxes = sandboxes.into_iter().map(|one| {
            let pod_uid = one.metadata.unwrap_or_default().uid;
            ((String::new(), one.id.clone()), Entry { pod_uid, sandbox: one.id, state: one.state })
        });
        let containers = containers.into_iter().map(|mut one| {
            let pod_uid = one.labels.remove(labels::POD_UID).unwrap_or_default();
            ((one.id, String::new()), Entry { pod_uid, sandbox: one.pod_sandbox_id, state: one.state })
        });
        Ok(sandboxes.chain(containers).collect())
    }

    fn forget_unlisted(&self, listing: &Listing) {
        let has_sandbox = |id: &String| listing.contains_key(&(String::new(), id.clone()));
        let mut state = self.state.lock();
        state.sandboxes.retain(|id, _| has_sandbox(id));
        state.unwanted.retain(has_sandbox);
        state.containers.retain(|id, _| listing.contains_key(&(id.clone(), String::new())));
    }

    /// Cleans up after a killed agent, after calls that timed out, and after whoever removed a sandbox with `crictl`.
    async fn remove_leftovers(&self) -> RuntimeResult<()> {
        let begin = Instant::now();
        let (sandboxes, containers) = self.list_all().await?;
        let listed = || sandboxes.iter().filter_map(|sandbox| Some((sandbox, sandbox.metadata.as_ref()?)));
        let uids: Vec<String> = self.state.lock().pods.keys().cloned().collect();
        for uid in uids.iter().filter(|uid| listed().all(|(_, metadata)| metadata.uid != **uid)) {
            let _releasing = self.releasing.lock().await;
            let created = self.state.lock().pods.get(uid).and_then(|pod| pod.created);
            if created.is_some_and(|created| created <= begin) {
                self.release(uid).await?;
            }
        }
        for (sandbox, metadata) in listed() {
            let is_leftover = {
                let state = self.state.lock();
                // The runtime finished it after the call had been given up.
                let is_late = sandbox.state == wire::SANDBOX_READY
                    && !state.pods.contains_key(&metadata.uid)
                    && containers.iter().all(|container| container.pod_sandbox_id != sandbox.id);
                is_late || state.unwanted.contains(&sandbox.id)
            };
            if is_leftover && let Err(error) = self.remove(&sandbox.id).await {
                tracing::warn!(%error, sandbox = sandbox.id, "failed to remove a sandbox");
            }
        }
        Ok(())
    }
}

/// The events that lead from one listing to the next.
fn changes<'a>(before: &'a Listing, now: &'a Listing) -> impl Iterator<Item = ContainerEvent> + 'a {
    let changed =
        now.iter().filter(|(key, entry)| before.get(*key) != Some(*entry)).map(|(key, entry)| (key, entry, true));
    let gone = before.iter().filter(|(key, _)| !now.contains_key(*key)).map(|(key, entry)| (key, entry, false));
    changed.chain(gone).filter_map(|((container, _), entry, exists)| {
        let kind = match (container.is_empty(), convert::container_state(entry.state)) {
            (true, _) if exists && entry.state == wire::SANDBOX_READY => return None,
            (true, _) => ContainerEventKind::SandboxLost,
            _ if !exists => ContainerEventKind::ContainerDeleted,
            (_, ContainerState::Created) => ContainerEventKind::ContainerCreated,
            (_, ContainerState::Running) => ContainerEventKind::ContainerStarted,
            (_, ContainerState::Exited | ContainerState::Unknown) => ContainerEventKind::ContainerStopped,
        };
        let (sandbox_id, pod_uid) = (entry.sandbox.clone(), entry.pod_uid.clone());
        Some(ContainerEvent { kind, sandbox_id, pod_uid, container_id: container.clone(), at: SystemTime::now() })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_difference_between_two_listings_is_an_event() {
        let listing = |entries: &[(&str, i32)]| -> Listing {
            let entry = |state| Entry { pod_uid: "u".to_owned(), sandbox: "s".to_owned(), state };
            entries.iter().map(|(id, state)| (((*id).to_owned(), String::new()), entry(*state))).collect()
        };
        let before = listing(&[("", 0), ("same", 1), ("ends", 1), ("goes", 2)]);
        let now = listing(&[("", 1), ("same", 1), ("ends", 2), ("new", 1)]);
        let kinds: Vec<_> =
            changes(&before, &now).map(|event| format!("{:?} {}", event.kind, event.container_id)).collect();
        assert_eq!(kinds, ["SandboxLost ", "ContainerStopped ends", "ContainerStarted new", "ContainerDeleted goes"]);
    }
}
