//! ResourceQuotas: what a namespace uses of what its quotas limit.
//!
//! Admission charges a quota before the object is stored, so that for a moment a right charge looks too high: a count at that
//! moment would take it back and let the next write through. So objects that come are counted only after a while (they are
//! charged already); what goes is counted at once.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use coracle_apimachinery::client::resource::{
    DEVICE_CLASSES, PERSISTENT_VOLUME_CLAIMS, PODS, RESOURCE_CLAIMS, RESOURCE_QUOTAS, SERVICES,
};
use coracle_apimachinery::client::{Api, Informer, Informers, Key, Object, Resource, Subscription};
use coracle_apimachinery::device_claim::EXTENDED_ANNOTATION;
use coracle_apimachinery::quota::{Evaluator, devices, is_extended_quota};
use coracle_apimachinery::resource::{ResourceList, add, from_json, to_json};
use coracle_controller_runtime::{Controller, Discovery, Next, Queue, Reconcile, ReconcileError, Term};
use futures::future::{BoxFuture, FutureExt};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::ResourceQuota;
use k8s_openapi::api::resource::v1::DeviceClass;
use parking_lot::Mutex;
use serde_json::{Value, json};

/// Changes are gathered for so long.
const BATCH_DELAY: Duration = Duration::from_millis(20);
/// By then a charged object is stored, or never will be, and its charge is taken back.
const SETTLE: Duration = Duration::from_secs(5);
/// All quotas are counted again this often, whatever was missed.
const RESYNC_INTERVAL: Duration = Duration::from_secs(300);

/// Starts the loop.
pub fn start(term: &Term, discovery: &Arc<Discovery>) {
    let queue = Arc::new(Queue::default());
    let (quotas, pods) = (term.informers.of(&RESOURCE_QUOTAS), term.informers.of(&PODS));
    let (services, claims) = (term.informers.of(&SERVICES), term.informers.of(&PERSISTENT_VOLUME_CLAIMS));
    let mut subscriptions = vec![enqueue_changed(&queue, &quotas)];
    for informer in [&pods, &services, &claims] {
        subscriptions.push(enqueue_quotas(&queue, &quotas, informer, true));
    }
    let reconcile = Arc::new(Quotas {
        api: term.api("resourcequota-controller"),
        discovery: discovery.clone(),
        informers: term.informers.clone(),
        queue: queue.clone(),
        quotas: quotas.clone(),
        measured: [
            (pods.clone(), Evaluator::new("", "pods")),
            (services.clone(), Evaluator::new("", "services")),
            (claims.clone(), Evaluator::new("", "persistentvolumeclaims")),
        ],
        devices: Evaluator::new("resource.k8s.io", "resourceclaims"),
        followed: Mutex::default(),
        class_changes: OnceLock::new(),
    });
    let needs = vec![quotas, pods, services, claims];
    term.start(Controller { name: "resourcequota", queue, concurrency: 4, needs, subscriptions, reconcile });
}

/// Asks for a quota: at once when its limits are others than those it was counted for, later after a charge.
fn enqueue_changed(queue: &Arc<Queue>, quotas: &Arc<Informer>) -> Subscription {
    let queue = queue.clone();
    quotas.subscribe(move |delta| {
        let Some(new) = &delta.new else { return };
        let counted = new.decode().is_ok_and(|quota: ResourceQuota| {
            let hard = quota.spec.and_then(|spec| spec.hard).unwrap_or_default();
            quota.status.and_then(|status| status.hard).is_some_and(|counted| counted == hard)
        });
        if counted {
            queue.add_after(new.key.clone(), SETTLE);
        } else {
            queue.add(new.key.clone());
        }
    })
}

/// Asks for the quotas of a namespace when something in it comes, goes or changes what it uses (which only objects can
/// of which more than their number is `measured`).
fn enqueue_quotas(
    queue: &Arc<Queue>,
    quotas: &Arc<Informer>,
    informer: &Arc<Informer>,
    measured: bool,
) -> Subscription {
    let (queue, quotas) = (queue.clone(), quotas.clone());
    informer.subscribe(move |delta| {
        if let (Some(old), Some(new)) = (&delta.old, &delta.new)
            && (!measured
                || old.generation == new.generation
                    && old.is_finished() == new.is_finished()
                    && old.deleting.is_some() == new.deleting.is_some()
                    && old.generation != 0)
        {
            return;
        }
        let Some(latest) = delta.latest() else { return };
        let delay = if delta.old.is_none() { SETTLE } else { BATCH_DELAY };
        for quota in quotas.read().namespace(latest.key.namespace()) {
            queue.add_after(quota.key.clone(), delay);
        }
    })
}

struct Quotas {
    api: Api,
    discovery: Arc<Discovery>,
    informers: Arc<Informers>,
    queue: Arc<Queue>,
    quotas: Arc<Informer>,
    /// Kinds of which more counts than their number.
    measured: [(Arc<Informer>, Evaluator); 3],
    /// ResourceClaims are measured too, but few clusters have a quota for them.
    devices: Evaluator,
    /// Resources that are watched since a quota named them.
    followed: Mutex<HashMap<Resource, (Weak<Informer>, Subscription)>>,
    /// Set once a quota depends on the extended resources of DeviceClasses.
    class_changes: OnceLock<Subscription>,
}

impl Reconcile for Quotas {
    fn reconcile<'a>(&'a self, key: &'a Key) -> BoxFuture<'a, Result<Next, ReconcileError>> {
        self.sync(key).boxed()
    }
}

impl Quotas {
    async fn sync(&self, key: &Key) -> Result<Next, ReconcileError> {
        let Some(object) = self.quotas.get(key) else { return Ok(Next::Done) };
        let quota: Value = object.decode()?;
        let hard = from_json(quota["spec"].get("hard"));
        let mut measured: Vec<_> =
            self.measured.iter().map(|(informer, evaluator)| (informer.clone(), evaluator)).collect();
        let mut around = None;
        if hard.keys().any(|name| self.devices.counts(name)) && self.has_device_claims(key.namespace()).await {
            let claims = self.follow(&RESOURCE_CLAIMS, self.informers.of(&RESOURCE_CLAIMS)).await;
            measured.push((claims.clone(), &self.devices));
            if hard.keys().any(|name| is_extended_quota(name)) {
                let (classes, pods) = (self.device_classes().await, self.informers.of(&PODS));
                around = Some(Cached::new(classes, pods, &claims, key.namespace()));
            }
        }
        let (mut usage, next) = usage(&measured, around.as_ref(), key.namespace(), &quota["spec"])?;
        let mut used = ResourceList::new();
        for name in hard.keys() {
            let is_measured = measured.iter().any(|(_, evaluator)| evaluator.counts(name));
            let amount = match usage.remove(name) {
                None if !is_measured => self.count(key.namespace(), name).await?.unwrap_or(0).into(),
                amount => amount.unwrap_or_default(),
            };
            used.insert(name.clone(), amount);
        }
        let counted = |name: &str| from_json(quota["status"].get(name));
        if counted("hard") != hard || counted("used") != used {
            let status = json!({"hard": to_json(&hard), "used": to_json(&used)});
            match self.api.update_status(&RESOURCE_QUOTAS, &object, &status).await {
                Err(error) if !error.is_not_found() => return Err(error.into()),
                _ => {}
            }
        }
        Ok(Next::After(next))
    }

    /// Needs only metadata, so that a quota for the resource of a device plug-in starts no watch.
    async fn has_device_claims(&self, namespace: &str) -> bool {
        let claims = self.follow(&RESOURCE_CLAIMS, self.informers.metadata_of(&RESOURCE_CLAIMS)).await;
        claims.read().namespace(namespace).next().is_some()
    }

    /// Their informer, once it is filled; from now on, a change of a class has all quotas counted again.
    async fn device_classes(&self) -> Arc<Informer> {
        let classes = self.informers.of(&DEVICE_CLASSES);
        classes.synced().await;
        self.class_changes.get_or_init(|| {
            let (queue, quotas) = (self.queue.clone(), self.quotas.clone());
            classes
                .subscribe(move |_| quotas.read().iter().for_each(|quota| queue.add_after(quota.key.clone(), SETTLE)))
        });
        classes
    }

    /// The informer, once it is filled; from now on, its objects' coming and going is counted.
    async fn follow(&self, resource: &Resource, informer: Arc<Informer>) -> Arc<Informer> {
        informer.synced().await;
        let (mut followed, this) = (self.followed.lock(), Arc::downgrade(&informer));
        // A definition that was deleted and created again has another informer.
        if !followed.get(resource).is_some_and(|(known, _)| known.ptr_eq(&this)) {
            followed.insert(resource.clone(), (this, enqueue_quotas(&self.queue, &self.quotas, &informer, false)));
        }
        informer
    }

    /// Number of objects of a resource that a quota names: `configmaps` or `count/deployments.apps`.
    async fn count(&self, namespace: &str, name: &str) -> Result<Option<i64>, ReconcileError> {
        const PLAIN: [&str; 4] = ["configmaps", "secrets", "replicationcontrollers", "resourcequotas"];
        let name = match name.strip_prefix("count/") {
            Some(name) => name,
            None if PLAIN.contains(&name) => name,
            None => return Ok(None),
        };
        let (plural, group) = name.split_once('.').unwrap_or((name, ""));
        let catalog = self.discovery.catalog().await?;
        let mut served =
            catalog.served.iter().filter(|one| one.resource.plural == plural && one.resource.group == group);
        let Some(resource) = served.next().filter(|one| one.can("list") && one.can("watch")).map(|one| &one.resource)
        else {
            return Ok(None);
        };
        let informer = self.follow(resource, self.informers.metadata_of(resource)).await;
        let count = informer.read().namespace(namespace).count();
        Ok(i64::try_from(count).ok())
    }
}

/// The objects around the ResourceClaims of a namespace.
struct Cached<'a> {
    classes: Arc<Informer>,
    pods: Arc<Informer>,
    namespace: &'a str,
    /// By the uid of a pod, the oldest claim for its extended resources.
    oldest: HashMap<String, Arc<Object>>,
    /// By class, so that each is decoded once.
    resources: Mutex<HashMap<String, Option<String>>>,
}

impl<'a> Cached<'a> {
    fn new(classes: Arc<Informer>, pods: Arc<Informer>, claims: &Informer, namespace: &'a str) -> Cached<'a> {
        let mut oldest: HashMap<String, Arc<Object>> = HashMap::new();
        let claims: Vec<Arc<Object>> = claims.read().namespace(namespace).cloned().collect();
        for claim in claims.iter().filter(|claim| claim.mentions(EXTENDED_ANNOTATION)) {
            if let Some(owner) = claim.controller()
                && oldest.get(&owner.uid).is_none_or(|known| claim.created < known.created)
            {
                oldest.insert(owner.uid.clone(), claim.clone());
            }
        }
        Cached { classes, pods, namespace, oldest, resources: Mutex::default() }
    }
}

impl devices::Lookup for Cached<'_> {
    type Error = serde_json::Error;

    fn resource_of(&self, class: &str) -> serde_json::Result<Option<String>> {
        let mut resources = self.resources.lock();
        if let Some(known) = resources.get(class) {
            return Ok(known.clone());
        }
        let Some(object) = self.classes.get(&Key::new("", class)) else { return Ok(None) };
        let resource = object.decode::<DeviceClass>()?.spec.and_then(|spec| spec.extended_resource_name);
        resources.insert(class.to_owned(), resource.clone());
        Ok(resource)
    }

    fn pod(&self, name: &str) -> serde_json::Result<Option<Value>> {
        let Some(object) = self.pods.get(&Key::new(self.namespace, name)) else { return Ok(None) };
        let pod: Value = object.decode()?;
        let is_charged = object.deleting.is_none_or(|deleted| charged_for(&pod, deleted, Timestamp::now()).is_some());
        Ok(is_charged.then_some(pod))
    }

    fn is_credited(&self, claim: &str, pod: &str) -> bool {
        self.oldest.get(pod).is_some_and(|oldest| oldest.key.name() == claim)
    }
}

/// What the objects of a namespace use, as far as the scopes of a quota's `spec` take them in, and when to count again.
fn usage(
    measured: &[(Arc<Informer>, &Evaluator)],
    around: Option<&Cached<'_>>,
    namespace: &str,
    spec: &Value,
) -> Result<(ResourceList, Duration), serde_json::Error> {
    let (mut usage, mut next, now) = (ResourceList::new(), RESYNC_INTERVAL, Timestamp::now());
    for (informer, evaluator) in measured {
        let all: Vec<Arc<Object>> = informer.read().namespace(namespace).cloned().collect();
        for object in all {
            let deleted = object.deleting.filter(|_| *informer.resource() == PODS);
            let mut object: Value = object.decode()?;
            match deleted.map(|deleted| charged_for(&object, deleted, now)) {
                Some(Some(left)) => next = next.min(left.saturating_add(BATCH_DELAY)),
                Some(None) => object["status"]["phase"] = "Failed".into(),
                None => {}
            }
            if evaluator.in_scope(spec, &object) {
                add(&mut usage, &evaluator.usage(&object));
                if let Some(around) = around.filter(|_| *informer.resource() == RESOURCE_CLAIMS) {
                    add(&mut usage, &devices::extended_usage(&object, around)?);
                }
            }
        }
    }
    Ok((usage, next))
}

/// How much longer a deleted pod counts. As in upstream, one that its lost node cannot end makes room for its replacement.
fn charged_for(pod: &Value, deleted: Timestamp, now: Timestamp) -> Option<Duration> {
    let grace = SignedDuration::from_secs(pod["metadata"]["deletionGracePeriodSeconds"].as_i64().unwrap_or(0));
    Duration::try_from(deleted.duration_since(now).saturating_add(grace)).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Model;

    #[tokio::test(start_paused = true)]
    async fn claims_are_watched_and_counted_only_for_a_quota_that_limits_devices() {
        const GPUS: &str = "gpu.deviceclass.resource.k8s.io/devices";
        let model = Model::led_by(|term| start(term, &Discovery::new(term.api("discovery"))));
        let request =
            json!({"name": "r", "exactly": {"deviceClassName": "gpu", "allocationMode": "ExactCount", "count": 2}});
        model.lock().store.merge("resourceclaims", "n", "c", &json!({"spec": {"devices": {"requests": [request]}}}));
        for (resource, used, watches_claims) in [("pods", "0", false), (GPUS, "2", true)] {
            model.lock().store.merge("resourcequotas", "n", "q", &json!({"spec": {"hard": {resource: "5"}}}));
            tokio::time::sleep(2 * SETTLE).await;
            let model = model.lock();
            assert_eq!(model.store.get("resourcequotas", "q").unwrap()["status"]["used"][resource], used);
            assert_eq!(model.watched.iter().any(|path| path.ends_with("/resourceclaims")), watches_claims);
        }
    }
}
