//! The loop of one volume. What it remembers only delays or spares work, and a new leader does without.

use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::client::resource::PERSISTENT_VOLUMES;
use coracle_apimachinery::client::{Backoff, Object, PatchKind};
use coracle_controller_runtime::EventType;
use coracle_volume_types::conversion::{self, Annotations};
use coracle_volume_types::replicated::{Health, RECORD, STATUS, Status};
use futures::FutureExt;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::PersistentVolume;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout};

use super::export::Export;
use super::growth::Refusal;
use super::import::Attempts;
use super::orders::Orders;
use super::secondary::Search;
use super::signals::Slot;
use super::users::{Stopping, Strays, Verdicts};
use crate::cluster::{Cluster, Failure, Outcome, decode};
use crate::former::owner;
use crate::record::Claim;

/// Between the passes of a volume that is on its way to another state.
pub(super) const PASS_INTERVAL: Duration = Duration::from_secs(1);
/// Between those of a volume that waits for something of which no signal is given.
pub(super) const WAIT_INTERVAL: Duration = Duration::from_secs(10);
/// Between those of any other.
pub(super) const IDLE_INTERVAL: Duration = Duration::from_secs(600);
/// Bounds the rate of passes, however often the volume is woken.
const PASS_PAUSE: Duration = Duration::from_millis(50);
const ERROR_BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(5));

pub(super) struct Worker {
    pub cluster: Arc<Cluster>,
    pub slot: Arc<Slot>,
    /// The first of the latest passes in which the volume did not serve.
    pub interrupted_since: Option<Instant>,
    pub orders: Orders,
    pub search: Search,
    pub verdicts: Verdicts,
    pub stopping: Stopping,
    pub strays: Strays,
    pub attempts: Attempts,
    pub export: Option<Export>,
    pub refused_growth: Option<Refusal>,
}

/// One revision of a volume.
pub(super) struct Current {
    pub object: Arc<Object>,
    pub volume: PersistentVolume,
    pub annotations: Annotations,
    /// `None` once it is deleted. The pods of a new claim with its name are not this volume's.
    pub claim: Option<Claim>,
}

impl Current {
    /// `None` if the volume is gone.
    pub fn read(cluster: &Cluster, slot: &Slot) -> Outcome<Option<Self>> {
        let Some(object) = cluster.volumes.get(&slot.key).filter(|it| it.uid == slot.uid) else { return Ok(None) };
        let volume: PersistentVolume = decode(&PERSISTENT_VOLUMES, &object)?;
        let uid = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref()?.uid.as_deref());
        let claim = owner(&volume);
        let is_bound = cluster.claims.get(&claim.key()).is_some_and(|it| Some(&*it.uid) == uid);
        let annotations = volume.metadata.annotations.clone().unwrap_or_default();
        Ok(Some(Self { object, volume, annotations, claim: is_bound.then_some(claim) }))
    }

    pub fn name(&self) -> &str {
        self.object.key.name()
    }

    pub fn has(&self, annotation: &str) -> bool {
        self.annotations.contains_key(annotation)
    }

    /// Adds the status to a patch, unless the volume has it and the patch leaves it.
    pub fn set_status(&self, patch: &mut Value, health: Health, detail: String) {
        let old: Option<Status> = conversion::decode(&self.annotations, STATUS);
        let since = old.as_ref().filter(|old| old.health == health).map(|old| old.since.clone());
        let status = Status { health, since: since.unwrap_or_else(|| format!("{:.0}", Timestamp::now())), detail };
        if old.as_ref() != Some(&status) || patch["metadata"]["annotations"].get(STATUS).is_some() {
            set(patch, STATUS, json!(status).to_string());
        }
    }

    /// Fails unless this is still the volume's revision. A null patch is not sent.
    pub async fn write(&self, cluster: &Cluster, mut patch: Value) -> Outcome {
        if patch.is_null() {
            return Ok(());
        }
        patch["metadata"]["uid"] = (*self.object.uid).into();
        patch["metadata"]["resourceVersion"] = self.object.resource_version.to_string().into();
        Ok(cluster.api.patch(&PERSISTENT_VOLUMES, &self.object.key, "", PatchKind::Merge, &patch).await.map(drop)?)
    }

    /// Records an event about the claim, or else about the volume.
    pub fn event(&self, cluster: &Cluster, kind: EventType, reason: &'static str, message: String) {
        tracing::info!(volume = self.name(), reason, detail = message, "a replicated volume has changed");
        match &self.claim {
            Some(claim) => cluster.event(claim, kind, reason, message),
            None => cluster.volume_event(&self.object, kind, reason, message),
        }
    }
}

impl Worker {
    pub fn new(cluster: Arc<Cluster>, slot: Arc<Slot>) -> Self {
        let (orders, search, verdicts, stopping, strays, attempts) = Default::default();
        let (interrupted_since, export, refused_growth) = (None, None, None);
        Self {
            cluster,
            slot,
            interrupted_since,
            orders,
            search,
            verdicts,
            stopping,
            strays,
            attempts,
            export,
            refused_growth,
        }
    }

    pub async fn run(mut self) {
        let mut backoff = ERROR_BACKOFF;
        loop {
            let delay = match self.step().boxed().await {
                Ok(delay) => {
                    backoff.reset();
                    delay
                }
                Err(Failure::Api(error)) if error.is_conflict() => Duration::ZERO,
                Err(error) => {
                    tracing::warn!(%error, volume = self.slot.key.name(), "failed to process a replicated volume; retrying");
                    backoff.delay()
                }
            };
            sleep(PASS_PAUSE).await;
            let _ = timeout(delay, self.slot.wake.notified()).await;
        }
    }

    /// Returns the delay of the next step.
    async fn step(&mut self) -> Outcome<Duration> {
        if self.slot.take_release() {
            (self.stopping, self.export) = (Stopping::NotBegun, None);
        }
        let Some(current) = Current::read(&self.cluster, &self.slot)? else { return Ok(IDLE_INTERVAL) };
        if let Some(record) = conversion::record(&current.annotations) {
            return self.pass(&current, &record).boxed().await;
        }
        if current.has(RECORD) {
            let (mut patch, detail) = (Value::Null, format!("the annotation {RECORD} cannot be decoded"));
            current.set_status(&mut patch, Health::Interrupted, detail);
            return current.write(&self.cluster, patch).await.map(|()| IDLE_INTERVAL);
        }
        (self.interrupted_since, self.export) = (None, None);
        self.without_record(&current).boxed().await
    }
}

/// Adds an annotation to a merge patch.
pub(super) fn set(patch: &mut Value, annotation: &str, value: impl Into<Value>) {
    patch["metadata"]["annotations"][annotation] = value.into();
}
