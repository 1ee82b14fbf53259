//! Holds a [marked](turns) pod while another pod of its Deployment has their claim.
//!
//! The turn is the pod's record of that volume. It is written under a lock before the first container starts, outlasts restarts of
//! the agent and the machine, and is removed only after the last container has ended. A pod that has it never waits again.
//! Only a pod that could start takes the turn: the Deployment does not stop its newest pod in favour of an older one that waits.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use coracle_apimachinery::ordering::Gather;
use coracle_apimachinery::turns;
use coracle_common::pod::containers::{self, ContainerKind};
use coracle_common::pod::workload;
use coracle_host::events::EventType;
use coracle_runtime::{ContainerFilter, ContainerState, labels};
use coracle_volumes::{persistent, record};
use k8s_openapi::api::core::v1::{Container, Pod};
use tokio::sync::OwnedMutexGuard;
use tokio::time::{sleep, timeout};

use super::image_pull::PodImage;
use super::observed::{WaitReason, WaitReasons};
use super::plan::Step;
use super::start::StartError;
use super::steps::{NodeFailure, Progress, Run, Tools};
use crate::setup::files;
use crate::{pod_span, status};

/// How often a waiting pod checks whether the other one has released the claim.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How often it checks that it is still marked, and could still start.
const RECHECK_INTERVAL: Duration = Duration::from_secs(10);

/// What a worker remembers of its pod's wait.
#[derive(Default)]
pub(super) struct Wait {
    /// The pod's status shows why it is held.
    is_shown: bool,
    /// Another pod had the turn meanwhile. Its replacement must not wait for this pod's broken container.
    had_predecessor: bool,
    /// The message of the last event.
    announced: String,
    /// The images that were pulled ahead, by the container's name and image. The start then needs no registry, whatever the policy.
    images: BTreeMap<(String, Option<String>), PodImage>,
}

impl Wait {
    pub(super) fn take_image(&mut self, container: &Container) -> Option<PodImage> {
        self.images.remove(&(container.name.clone(), container.image.clone()))
    }

    pub(super) fn keep_image(&mut self, container: &Container, image: PodImage) {
        self.images.insert((container.name.clone(), container.image.clone()), image);
    }
}

pub(super) enum Turn {
    /// The pod may set up its claims. The guard keeps others from doing so meanwhile.
    Granted(Option<OwnedMutexGuard<()>>),
    /// The pod must be planned again, because it has waited or the claim has changed hands.
    Pending,
}

/// Another pod of the Deployment on this node that names one of the claims.
struct Rival {
    uid: String,
    name: String,
    /// The names of its volume and of the claim.
    claims: Vec<(String, String)>,
    is_deleted: bool,
    is_finished: bool,
}

/// Whether these steps may spend their time waiting for the pod's turn.
pub fn may_wait(pod: &Pod, steps: &[Step]) -> bool {
    turns::mark(pod).is_some() && matches!(steps, [Step::CreateSandbox { .. }])
}

impl Run {
    pub(super) async fn await_turn(&self, tools: &mut Tools) -> Result<Turn, NodeFailure> {
        let turn = match turns::mark(&self.pod) {
            Some(deployment) => {
                let contend = Box::pin(self.contend(deployment, tools));
                self.cancel.run_until_cancelled(contend).await.unwrap_or(Err(NodeFailure))
            }
            None => Ok(Turn::Granted(None)),
        };
        if tools.wait.is_shown && !matches!(turn, Ok(Turn::Pending)) {
            self.show(WaitReasons::new(), tools);
        }
        turn
    }

    async fn contend(&self, deployment: &str, tools: &mut Tools) -> Result<Turn, NodeFailure> {
        let (volumes, claims) = self.exclusive_claims().await?;
        let pod_dir = self.context.pod_dir(&self.pod);
        if volumes.iter().all(|volume| record::exists(&pod_dir, volume)) {
            return Ok(Turn::Granted(None));
        }
        let was_taken = self.holder(deployment, &claims).await?.is_some();
        if let Some(delay) = self.prepare(&volumes, was_taken, tools).await? {
            sleep(delay.min(RECHECK_INTERVAL)).await;
            return Ok(Turn::Pending);
        }
        let lock = self.context.volumes.lock(&format!("turn of {}/{deployment}", containers::namespace(&self.pod)));
        let guard = lock.lock_owned().await;
        let Some(holder) = self.holder(deployment, &claims).await? else {
            // The worker refreshes no files before the start, and they may be old by now. Its next refresh reports the failures.
            tools.volumes.refresh(&self.context.volumes, &self.pod, self.observed.ips()).await;
            return Ok(Turn::Granted(Some(guard)));
        };
        drop(guard);
        if was_taken {
            self.report_wait(&holder, tools);
            let _ = timeout(RECHECK_INTERVAL, self.release_by(&holder)).await;
        }
        Ok(Turn::Pending)
    }

    /// The names of the volumes, and of their claims, that the pod writes to and that are meant for one writer.
    async fn exclusive_claims(&self) -> Result<(Vec<&str>, BTreeSet<String>), NodeFailure> {
        let (mut volumes, mut claims) = (Vec::new(), BTreeSet::new());
        let writable: Vec<_> = turns::writable_claims(containers::spec(&self.pod)).collect();
        for (volume, claim) in writable {
            let has_one_writer = persistent::has_one_writer(&self.context.volumes, &self.pod, claim).await;
            if has_one_writer.inspect_err(|error| self.report_failed_mount(volume, error)).map_err(|_| NodeFailure)? {
                volumes.push(volume);
                claims.insert(claim.to_owned());
            }
        }
        Ok((volumes, claims))
    }

    /// The durable copies also show the pods that are gone from the API, and those that have no worker yet.
    async fn rivals(&self, deployment: &str, claims: BTreeSet<String>) -> Result<Vec<Rival>, NodeFailure> {
        let (context, pod, deployment) = (self.context.clone(), self.pod.clone(), deployment.to_owned());
        let find = move || {
            let is_related = |other: &Pod| {
                containers::namespace(other) == containers::namespace(&pod)
                    && containers::uid(other) != containers::uid(&pod)
                    && (turns::mark(other) == Some(&*deployment) || workload::of(other) == ("Deployment", &*deployment))
            };
            let related = files::load_durable(&context.volumes.pods_dir).filter(is_related);
            related.map(|other| Rival::of(&other, &claims)).filter(|rival| !rival.claims.is_empty()).collect()
        };
        pod_span::spawn_blocking(find).await.map_err(|_| NodeFailure)
    }

    async fn holder(&self, deployment: &str, claims: &BTreeSet<String>) -> Result<Option<Rival>, NodeFailure> {
        for rival in self.rivals(deployment, claims.clone()).await? {
            if self.holds_turn(&rival).await {
                return Ok(Some(rival));
            }
        }
        Ok(None)
    }

    async fn holds_turn(&self, rival: &Rival) -> bool {
        let pod_dir = self.context.volumes.pods_dir.join(&rival.uid);
        let has_record = rival.claims.iter().any(|(volume, _)| record::exists(&pod_dir, volume));
        // After a start without a server, a deleted pod has no worker that would run it or remove its records.
        let is_abandoned = rival.is_deleted && self.context.config.contact.is_alone();
        if has_record && !is_abandoned {
            return true;
        }
        if !has_record && rival.is_finished {
            return false;
        }
        let label_selector = [(labels::POD_UID.to_owned(), rival.uid.clone())].into();
        let filter = ContainerFilter { label_selector, ..ContainerFilter::default() };
        let listed = self.context.runtime.list_containers(&filter).await;
        !listed.is_ok_and(|all| all.iter().all(|container| container.state != ContainerState::Running))
    }

    async fn release_by(&self, holder: &Rival) {
        sleep(POLL_INTERVAL).await;
        while self.holds_turn(holder).await {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Does all that the start needs and that leaves the `withheld` volumes alone. Returns the delay if a container could not start.
    async fn prepare(
        &self,
        withheld: &[&str],
        is_taken: bool,
        tools: &mut Tools,
    ) -> Result<Option<Duration>, NodeFailure> {
        self.set_up_volumes(withheld, tools).await?;
        // One container may create a Secret that another reads. No running pod is stopped on that chance.
        let spec = containers::spec(&self.pod);
        tools.wait.had_predecessor |= is_taken;
        let may_supply_itself = spec.init_containers.as_ref().is_some_and(|all| !all.is_empty())
            || (spec.containers.len() > 1 && !tools.wait.had_predecessor);
        let needs_variables = is_taken || !may_supply_itself;
        let (mut reasons, mut delays) = (WaitReasons::new(), Vec::new());
        for found in containers::containers(&self.pod) {
            if found.kind == ContainerKind::Ephemeral {
                continue;
            }
            match self.rehearse(&found.container, needs_variables, tools).await {
                Ok(()) => {}
                Err(StartError::Failed(failure)) => {
                    reasons.insert(found.container.name.clone(), failure.waiting);
                    delays.push(failure.retry);
                }
                Err(StartError::Cancelled | StartError::Node) => return Err(NodeFailure),
            }
        }
        if !reasons.is_empty() {
            self.show(reasons, tools);
        }
        Ok(delays.into_iter().min())
    }

    fn report_wait(&self, holder: &Rival, tools: &mut Tools) {
        let claim = holder.claims.first().map_or("", |(_, claim)| claim);
        let message =
            format!("the pod {} must stop first, because it has the ReadWriteOnce claim {claim}", holder.name);
        if tools.wait.announced != message {
            self.context.recorder.pod(&self.pod, EventType::Normal, turns::WAITING, message.clone());
            tools.wait.announced.clone_from(&message);
        }
        let reason = WaitReason { reason: turns::WAITING.to_owned(), message };
        let all = containers::containers(&self.pod);
        let reasons = all.iter().map(|found| (found.container.name.clone(), reason.clone())).gather();
        self.show(reasons, tools);
    }

    fn show(&self, reasons: WaitReasons, tools: &mut Tools) {
        tools.wait.is_shown = !reasons.is_empty();
        let _ = self.progress.send(Progress::Held(reasons));
    }
}

impl Rival {
    fn of(pod: &Pod, claims: &BTreeSet<String>) -> Self {
        let shared = containers::spec(pod).volumes.iter().flatten().filter_map(|volume| {
            let claim = &volume.persistent_volume_claim.as_ref()?.claim_name;
            claims.contains(claim).then(|| (volume.name.clone(), claim.clone()))
        });
        Self {
            uid: containers::uid(pod).to_owned(),
            name: containers::name(pod).to_owned(),
            claims: shared.collect(),
            is_deleted: pod.metadata.deletion_timestamp.is_some(),
            is_finished: status::is_finished(pod),
        }
    }
}

#[cfg(test)]
#[path = "turn_tests.rs"]
mod tests;
