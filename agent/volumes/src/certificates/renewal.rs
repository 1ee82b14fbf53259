//! The task of one source: obtains a certificate, and replaces it with its key when the signer wants that.

use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::client::Backoff;
use coracle_apimachinery::clock;
use coracle_common::pod::containers;
use coracle_common::pod_key::PodKey;
use coracle_host::events::EventType;
use k8s_openapi::api::core::v1::{Pod, PodCertificateProjection};
use tokio::sync::watch;
use tokio::time::Instant;

use super::request::{self, Outcome};
use super::{Credential, Observer, State};
use crate::metrics::CertificateCount;
use crate::{VolumeError, VolumeHost};

/// The API lets no signer demand a refresh sooner. It keeps a node whose clock is ahead from requesting without pause.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_secs(300);
/// Seconds over which refreshes are spread. With a [`CLOCK_INTERVAL`] they begin five minutes before the expiry or earlier.
const JITTER: i64 = 240;
/// Seconds after `beginRefreshAt` from which a refresh is reported as overdue.
const OVERDUE: i64 = 600;
/// The clock can step, and timers stop while the machine is suspended.
const CLOCK_INTERVAL: Duration = Duration::from_secs(60);
const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

pub(super) struct Renewal {
    pub host: VolumeHost,
    pub pod: Arc<Pod>,
    pub source: PodCertificateProjection,
    pub observer: Option<Observer>,
    pub state: watch::Sender<State>,
}

impl Renewal {
    pub async fn run(&self) {
        loop {
            let state = self.state.borrow().clone();
            let outcome = match state {
                State::Pending => {
                    let _count = self.count("not_yet_issued");
                    self.obtain().await
                }
                State::Cached(held) => self.replace(&held, Duration::ZERO).await,
                State::Issued(held) => self.replace(&held, MIN_REFRESH_INTERVAL).await,
                State::Refused(refusal) => {
                    self.warn(refusal.outcome, &refusal.to_string());
                    let _count = self.count(&refusal.outcome.to_lowercase());
                    return std::future::pending().await;
                }
            };
            self.state.send_replace(outcome.map(Arc::new).map_or_else(State::Refused, State::Issued));
            if let Some(observer) = &self.observer {
                observer.wake.notify_one();
            }
        }
    }

    async fn replace(&self, held: &Credential, min_delay: Duration) -> Outcome {
        let (since, refresh_at) = (Instant::now(), held.begin_refresh_at + rand::random_range(0..JITTER));
        let refresh = async {
            tokio::time::sleep(min_delay).await;
            wait_until(refresh_at, held, since).await;
            self.obtain().await
        };
        let report = async {
            let fresh = self.count("fresh");
            wait_until(held.begin_refresh_at + OVERDUE, held, since).await;
            drop(fresh);
            self.warn("CertificateOverdueForRefresh", "PodCertificate refresh overdue");
            let overdue = self.count("overdue_for_refresh");
            wait_until(held.not_after, held, since).await;
            drop(overdue);
            self.warn("CertificateExpired", "PodCertificate expired");
            let _expired = self.count("expired");
            std::future::pending::<Outcome>().await
        };
        tokio::select! {
            outcome = refresh => outcome,
            outcome = report => outcome,
        }
    }

    /// Repeats the request until its signer responds. All attempts use one key, so a missing signer costs no CPU time.
    async fn obtain(&self) -> Outcome {
        let (mut retry, mut key) = (RETRY, None);
        loop {
            match Box::pin(self.attempt(&mut key)).await {
                Ok(Some(outcome)) => return outcome,
                Ok(None) => {}
                Err(error) if self.host.contact.is_alone() => {
                    tracing::debug!(%error, "failed to request a pod certificate")
                }
                Err(error) => {
                    let message = format!("Failed to request a certificate from {}: {error}", self.source.signer_name);
                    self.warn("FailedCertificateRequest", &message);
                }
            }
            tokio::time::sleep(retry.delay()).await;
        }
    }

    async fn attempt(&self, key: &mut Option<PodKey>) -> Result<Option<Outcome>, VolumeError> {
        let (api, namespace) = (&self.host.api, containers::namespace(&self.pod));
        let key = match key {
            Some(key) => key,
            None => key.insert(self.host.pod_keys.clone().generate(&self.pod, &self.source.key_type).await?),
        };
        let name = request::create(api, &self.pod, &self.source, key).await?;
        Ok(request::outcome(api, namespace, &name, key).await)
    }

    fn count(&self, state: &str) -> CertificateCount {
        CertificateCount::new(&self.source.signer_name, state)
    }

    fn warn(&self, reason: &'static str, message: &str) {
        if let Some(observer) = &self.observer {
            observer.recorder.pod(&self.pod, EventType::Warning, reason, message);
        }
    }
}

/// Waits for a time in the life of a certificate. It was valid at `since`, which bounds the wait on a node whose clock is behind.
async fn wait_until(time: i64, held: &Credential, since: Instant) {
    while clock::timestamp().as_second().max(held.not_before.saturating_add_unsigned(since.elapsed().as_secs())) < time
    {
        tokio::time::sleep(CLOCK_INTERVAL).await;
    }
}
