//! The keys and certificates of `podCertificate` sources.
//!
//! Each source has a task, so that the pod's worker waits neither for a key nor for a signer. The task uses only the API;
//! the worker writes the files and the copy for restarts, so nothing is written after a teardown.

mod keys;
mod renewal;
mod request;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::clock;
use coracle_common::pod::containers;
use coracle_host::events::Recorder;
use coracle_tasks::Task;
use k8s_openapi::api::core::v1::{Pod, PodCertificateProjection, Volume};
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};

pub(crate) use self::keys::Keys;
use self::renewal::Renewal;
use crate::{VolumeError, VolumeHost, payload, reads};

/// How long a pod waits for its first certificates before a mount fails. With a prompt signer it gets no warning.
const FIRST_ISSUE_TIMEOUT: Duration = Duration::from_secs(3);

/// The name of a volume, and the index of a source in it.
pub type SourceId = (String, usize);

/// A key and its certificate. Times are seconds since 1970.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Credential {
    /// In PEM, like the chain.
    pub(crate) private_key: String,
    pub(crate) chain: String,
    not_before: i64,
    begin_refresh_at: i64,
    not_after: i64,
}

/// A signer's final response without a certificate.
#[derive(Debug, Clone, thiserror::Error)]
#[error("PodCertificateRequest {request} ended as {outcome}: reason={reason:?} message={message:?}")]
pub struct Refusal {
    request: String,
    /// `Denied` or `Failed`.
    outcome: &'static str,
    reason: String,
    message: String,
}

/// The pod's worker, as the tasks see it.
#[derive(Clone)]
pub struct Observer {
    /// Notified when the pod's volumes are out of date.
    pub wake: Arc<Notify>,
    /// Takes the pod's events.
    pub recorder: Recorder,
}

#[derive(Clone)]
enum State {
    Pending,
    /// From before the agent started.
    Cached(Arc<Credential>),
    Issued(Arc<Credential>),
    Refused(Refusal),
}

/// The sources of one pod. Their tasks end when this is dropped.
#[derive(Default)]
pub(crate) struct Certificates {
    pub observer: Option<Observer>,
    sources: BTreeMap<SourceId, (watch::Receiver<State>, DropGuard)>,
    /// One copy for all tasks.
    pod: Option<Arc<Pod>>,
    /// The end of the [`FIRST_ISSUE_TIMEOUT`].
    deadline: Option<Instant>,
}

impl Certificates {
    pub fn is_empty(&self) -> bool {
        self.sources.is_empty()
    }

    /// The current credentials of a volume. The first call starts their tasks.
    pub async fn get(
        &mut self,
        host: &VolumeHost,
        pod: &Pod,
        volume: &Volume,
    ) -> Result<Vec<(SourceId, Arc<Credential>)>, VolumeError> {
        let mut followed = Vec::new();
        for (index, source) in payload::sources(volume).iter().enumerate() {
            let Some(source) = &source.pod_certificate else { continue };
            let id = (volume.name.clone(), index);
            let state = self.follow(host, pod, &id, source).await;
            followed.push((id, state, source));
        }
        let deadline = *self.deadline.get_or_insert_with(|| Instant::now() + FIRST_ISSUE_TIMEOUT);
        let mut credentials = Vec::new();
        for (id, mut state, source) in followed {
            let credential = loop {
                let current = state.borrow_and_update().usable(host.contact.is_alone())?;
                if let Some(credential) = current {
                    break credential;
                }
                if !matches!(tokio::time::timeout_at(deadline, state.changed()).await, Ok(Ok(()))) {
                    if source.key_type.starts_with("RSA") && host.pod_keys.is_paced(pod) {
                        return Err(VolumeError::KeysPaced);
                    }
                    return Err(VolumeError::NotIssued { signer: source.signer_name.clone() });
                }
            };
            host.reads(pod).keep(&copy_name(&id), &*credential).await;
            credentials.push((id, credential));
        }
        Ok(credentials)
    }

    async fn follow(
        &mut self,
        host: &VolumeHost,
        pod: &Pod,
        id: &SourceId,
        source: &PodCertificateProjection,
    ) -> watch::Receiver<State> {
        if let Some((state, _)) = self.sources.get(id) {
            return state.clone();
        }
        let copy: Option<Credential> = host.reads(pod).recall(&copy_name(id)).await;
        let (state, receiver) = watch::channel(copy.map(Arc::new).map_or(State::Pending, State::Cached));
        let renewal = Renewal {
            host: host.clone(),
            pod: self.pod.get_or_insert_with(|| Arc::new(pod.clone())).clone(),
            source: source.clone(),
            observer: self.observer.clone(),
            state,
        };
        let stop = CancellationToken::new();
        let task = Task::PodCertificate.until(&stop).about(&containers::describe(pod));
        coracle_tasks::spawn(task.run_with(renewal, |renewal| Box::pin(renewal.run())));
        self.sources.insert(id.clone(), (receiver.clone(), stop.drop_guard()));
        receiver
    }
}

impl State {
    /// Many programs read their certificate once, so a pod starts with an expired copy only when no other can be requested.
    fn usable(&self, is_alone: bool) -> Result<Option<Arc<Credential>>, VolumeError> {
        match self {
            Self::Pending => Ok(None),
            Self::Cached(copy) if !is_alone && copy.not_after <= clock::timestamp().as_second() => Ok(None),
            Self::Cached(credential) | Self::Issued(credential) => Ok(Some(credential.clone())),
            Self::Refused(refusal) => Err(VolumeError::Refused(Box::new(refusal.clone()))),
        }
    }
}

/// Omits the key.
impl std::fmt::Debug for Credential {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Credential").field("not_after", &self.not_after).finish_non_exhaustive()
    }
}

fn copy_name((volume, index): &SourceId) -> String {
    format!("/{}/{volume}/{index}", reads::PRIVATE_KEYS)
}
