//! Deletes the pods of a claim whose devices are tainted.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::client::resource::PODS;
use coracle_apimachinery::client::{Key, Object};
use coracle_apimachinery::device_claim;
use coracle_controller_runtime::{EventType, Events, Next, Reconcile, ReconcileError};
use futures::future::{BoxFuture, FutureExt};
use jiff::Timestamp;
use k8s_openapi::api::resource::v1::ResourceClaim;
use parking_lot::Mutex;

use super::rule::STATUS_PERIOD;
use super::{ALL_CLAIMS, Shared};
use crate::eviction::evict_for;

const EVENT: &str = "DeviceTaintManagerEviction";

pub(super) struct Evictions {
    shared: Arc<Shared>,
    events: Events,
    /// The claims that are tainted, each with the rules behind that.
    planned: Mutex<HashMap<Key, BTreeSet<Key>>>,
}

impl Reconcile for Evictions {
    fn reconcile<'a>(&'a self, key: &'a Key) -> BoxFuture<'a, Result<Next, ReconcileError>> {
        self.sync(key).boxed()
    }
}

impl Evictions {
    pub fn new(shared: Arc<Shared>, events: Events) -> Evictions {
        Evictions { shared, events, planned: Mutex::default() }
    }

    async fn sync(&self, key: &Key) -> Result<Next, ReconcileError> {
        let shared = &*self.shared;
        if key.as_str() == ALL_CLAIMS {
            shared.allocated_claims().iter().for_each(|claim| shared.claim_queue.add(claim.key.clone()));
            return Ok(Next::Done);
        }
        let claim: ResourceClaim = shared.claims.get(key).map(|claim| claim.decode()).transpose()?.unwrap_or_default();
        let devices = device_claim::allocation(&claim).map(device_claim::devices).unwrap_or_default();
        let eviction = shared.taints.lock().eviction(devices);
        let before = match &eviction {
            Some(eviction) => self.planned.lock().insert(key.clone(), eviction.rules.clone()),
            None => self.planned.lock().remove(key),
        };
        self.report_to(before.iter().flatten());
        let Some(eviction) = eviction else {
            if before.is_some() {
                shared.users(key, &claim).iter().for_each(|pod| self.record(pod, "Cancelling deletion"));
            }
            return Ok(Next::Done);
        };
        self.report_to(eviction.rules.iter());
        if let Ok(left) = Duration::try_from(eviction.due.duration_since(Timestamp::now())) {
            return Ok(Next::After(left));
        }
        // A pod that cannot be deleted does not keep the others.
        let mut result = Ok(Next::Done);
        for pod in shared.users(key, &claim) {
            self.record(&pod, "Marking for deletion");
            let message = "Device Taint manager: deleting due to NoExecute taint";
            match evict_for(&shared.api, &pod, "DeletionByDeviceTaintManager", message).await {
                Ok(()) => shared.taints.lock().count_eviction(&eviction.rules),
                Err(error) => result = Err(error.into()),
            }
        }
        self.report_to(eviction.rules.iter());
        result
    }

    fn report_to<'a>(&self, rules: impl Iterator<Item = &'a Key>) {
        rules.for_each(|rule| self.shared.rule_queue.add_after(rule.clone(), STATUS_PERIOD));
    }

    fn record(&self, pod: &Object, message: &str) {
        self.events.record(&PODS, pod, EventType::Normal, EVENT, message.to_owned());
    }
}
