//! The condition `EvictionInProgress` of a DeviceTaintRule. With the effect `None` it is a preview, made once for each spec.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::client::Key;
use coracle_apimachinery::client::error::optional;
use coracle_apimachinery::client::resource::DEVICE_TAINT_RULES;
use coracle_apimachinery::device_claim;
use coracle_apimachinery::device_taint::selects;
use coracle_apimachinery::ordering::Gather;
use coracle_controller_runtime::{Next, Reconcile, ReconcileError};
use futures::future::{BoxFuture, FutureExt};
use jiff::Timestamp;
use k8s_openapi::api::resource::v1::{DeviceTaintRule, DeviceTaintRuleSpec, ResourceClaim};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde_json::json;

use super::taints::{NO_EXECUTE, due_by_rule};
use super::{NAME, Shared};

/// Progress is reported this long after a change, with all that has happened by then.
pub(super) const STATUS_PERIOD: Duration = Duration::from_secs(10);
const CONDITION: &str = "EvictionInProgress";
const IN_PROGRESS: &str = "PodsPendingEviction";

pub(super) struct Reports(pub Arc<Shared>);

/// What a rule concerns.
#[derive(Default)]
struct Counts {
    published: usize,
    allocated: usize,
    pods: usize,
    namespaces: usize,
    evicted: usize,
}

impl Reconcile for Reports {
    fn reconcile<'a>(&'a self, key: &'a Key) -> BoxFuture<'a, Result<Next, ReconcileError>> {
        self.sync(key).boxed()
    }
}

impl Reports {
    async fn sync(&self, key: &Key) -> Result<Next, ReconcileError> {
        let Some(object) = self.0.rules.get(key) else { return Ok(Next::Done) };
        let DeviceTaintRule { spec, status, .. } = object.decode()?;
        let conditions = status.and_then(|status| status.conditions).unwrap_or_default();
        let shown =
            conditions.iter().find(|one| one.type_ == CONDITION && one.observed_generation == Some(object.generation));
        let effect = spec.taint.effect.clone();
        if shown.is_some() && effect != NO_EXECUTE {
            return Ok(Next::Done);
        }
        let (reason, message) = condition(&effect, &self.count(key, spec)?);
        if shown.is_some_and(|shown| shown.reason == reason && shown.message == message) {
            return Ok(Next::Done);
        }
        let status = if reason == IN_PROGRESS { "True" } else { "False" };
        let condition = json!({"type": CONDITION, "status": status, "reason": reason, "message": message,
            "observedGeneration": object.generation, "lastTransitionTime": Time(Timestamp::now())});
        let fields = json!({"metadata": {"uid": &*object.uid}, "status": {"conditions": [condition]}});
        optional(self.0.api.apply(&DEVICE_TAINT_RULES, key, "status", NAME, fields).await)?;
        Ok(Next::Done)
    }

    /// As if the effect were NoExecute.
    fn count(&self, key: &Key, mut rule: DeviceTaintRuleSpec) -> Result<Counts, serde_json::Error> {
        rule.taint.effect = NO_EXECUTE.to_owned();
        let (mut allocated, mut pods) = (0, BTreeSet::<Key>::new());
        let names = rule.device_selector.iter().flat_map(|one| [&one.driver, &one.pool, &one.device]).flatten();
        let mut claims = self.0.allocated_claims();
        names.for_each(|name| claims.retain(|claim| claim.mentions(name)));
        for object in claims {
            let claim: ResourceClaim = object.decode()?;
            let devices = device_claim::allocation(&claim).map(device_claim::devices).unwrap_or_default();
            allocated += devices.iter().filter(|one| selects(&rule, &one.driver, &one.pool, &one.device)).count();
            if devices.iter().any(|device| due_by_rule(&rule, device).is_some()) {
                pods.extend(self.0.holders(&object.key, &claim).iter().map(|pod| pod.key.clone()));
            }
        }
        let namespaces: BTreeSet<&str> = pods.iter().map(Key::namespace).gather();
        let taints = self.0.taints.lock();
        let (published, evicted) = (taints.selected_by(&rule), taints.evicted_by(key));
        Ok(Counts { published, allocated, pods: pods.len(), namespaces: namespaces.len(), evicted })
    }
}

/// Reason and message, in upstream's words.
fn condition(effect: &str, counts: &Counts) -> (&'static str, String) {
    let of = |count: usize, one: &str, several: &str| format!("{count} {}", if count == 1 { one } else { several });
    let namespaces = of(counts.namespaces, "namespace", "different namespaces");
    let (reason, mut message) = match effect {
        NO_EXECUTE if counts.pods > 0 => {
            (IN_PROGRESS, format!("{} to be evicted in {namespaces}.", of(counts.pods, "pod needs", "pods need")))
        }
        NO_EXECUTE if counts.evicted > 0 => ("Completed", String::new()),
        NO_EXECUTE => ("NotStarted", String::new()),
        "None" => {
            let published = of(counts.published, "published device", "published devices");
            let allocated = of(counts.allocated, "allocated device", "allocated devices");
            let pods = of(counts.pods, "pod", "pods");
            let message = format!(
                "{published} selected. {allocated} selected. {pods} would be evicted in {namespaces} if the effect was \
                 NoExecute. This information will not be updated again. Recreate the DeviceTaintRule to trigger an update."
            );
            ("NoEffect", message)
        }
        _ => ("OtherEffect", "Eviction only happens for the NoExecute effect.".to_owned()),
    };
    if counts.evicted > 0 {
        message += &format!(" {} evicted since starting the controller.", of(counts.evicted, "pod", "pods"));
    }
    (reason, message.trim_start().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_condition_counts_pending_and_evicted_pods() {
        let of = |effect: &str, pods: usize, evicted: usize| {
            let (reason, message) = condition(effect, &Counts { pods, namespaces: 1, evicted, ..Counts::default() });
            format!("{reason}: {message}")
        };
        assert_eq!(of(NO_EXECUTE, 0, 0), "NotStarted: ");
        assert_eq!(
            of(NO_EXECUTE, 2, 1),
            "PodsPendingEviction: 2 pods need to be evicted in 1 namespace. 1 pod evicted since starting the controller."
        );
        assert_eq!(of(NO_EXECUTE, 0, 3), "Completed: 3 pods evicted since starting the controller.");
        assert!(of("NoSchedule", 1, 0).starts_with("OtherEffect"));
    }
}
