//! HorizontalPodAutoscalers: sets the size of workloads so that their pods use what they should.
//!
//! | module | what it holds |
//! | --- | --- |
//! | [`metrics`] | samples from the metrics APIs |
//! | [`replicas`] | the size that one metric asks for |
//! | [`history`] | stabilization windows, rates of change, bounds |
//! | [`proposal`] | the metrics of a spec, one after the other, and their status |

mod history;
mod metrics;
mod proposal;
mod replicas;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::client::resource::{HORIZONTAL_POD_AUTOSCALERS, PODS};
use coracle_apimachinery::client::{Api, ApiError, Informer, Key, Object, Resource};
use coracle_apimachinery::selector::Selector;
use coracle_controller_runtime::{
    Controller, Discovery, EventType, Events, Next, Queue, Reconcile, ReconcileError, Term,
};
use futures::future::{BoxFuture, FutureExt};
use jiff::Timestamp;
use k8s_openapi::api::autoscaling::v1::Scale;
use k8s_openapi::api::autoscaling::v2::{
    HorizontalPodAutoscaler, HorizontalPodAutoscalerCondition, HorizontalPodAutoscalerSpec,
    HorizontalPodAutoscalerStatus, MetricStatus,
};
use k8s_openapi::api::core::v1::{Container, Pod, PodSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use parking_lot::Mutex;

use self::history::{Bounds, History};
use self::metrics::Metrics;
use self::proposal::Workload;

/// Upstream's period.
const SYNC_PERIOD: Duration = Duration::from_secs(15);
/// How often the size is written again after somebody else wrote the workload.
const ATTEMPTS: u32 = 5;
/// The condition that distinguishes a workload which the autoscaler has stopped from one that a person has paused (KEP-2021).
const SCALED_TO_ZERO: &str = "ScaledToZero";

/// Starts the controller.
pub fn start(term: &Term, discovery: &Arc<Discovery>) {
    let queue = Arc::new(Queue::default());
    let (autoscalers, pods) = (term.informers.of(&HORIZONTAL_POD_AUTOSCALERS), term.informers.of(&PODS));
    let new = queue.clone();
    // Only a new spec begins a period early: the controller's own writes would else begin another one at once.
    let subscriptions = vec![autoscalers.subscribe(move |delta| {
        let Some(object) = &delta.new else { return };
        if delta.old.as_ref().is_none_or(|old| old.generation != object.generation) {
            new.add(object.key.clone());
        }
    })];
    let api = term.api("horizontal-pod-autoscaler");
    let reconcile = Arc::new(Autoscalers {
        events: term.recorder.events(&api, "horizontal-pod-autoscaler"),
        metrics: Metrics::new(api.client().clone()),
        api,
        discovery: discovery.clone(),
        autoscalers: autoscalers.clone(),
        pods: pods.clone(),
        known: Mutex::default(),
    });
    let needs = vec![autoscalers, pods];
    term.start(Controller { name: "horizontalpodautoscaler", queue, concurrency: 5, needs, subscriptions, reconcile });
}

struct Autoscalers {
    events: Events,
    metrics: Metrics,
    api: Api,
    discovery: Arc<Discovery>,
    autoscalers: Arc<Informer>,
    pods: Arc<Informer>,
    known: Mutex<HashMap<Key, Known>>,
}

/// What is kept of an autoscaler between two periods.
#[derive(Default)]
struct Known {
    history: History,
    /// Which pods it counts, for others that might count them, too.
    selector: Option<Selector>,
}

/// A workload's scale and where it is.
struct Target {
    path: String,
    scale: Scale,
}

impl Target {
    fn replicas(&self) -> i32 {
        self.scale.spec.as_ref().and_then(|spec| spec.replicas).unwrap_or(0)
    }
}

impl Reconcile for Autoscalers {
    fn reconcile<'a>(&'a self, key: &'a Key) -> BoxFuture<'a, Result<Next, ReconcileError>> {
        async move {
            let Some(object) = self.autoscalers.get(key) else {
                self.known.lock().remove(key);
                return Ok(Next::Done);
            };
            let autoscaler: HorizontalPodAutoscaler = object.decode()?;
            let old = autoscaler.status.unwrap_or_default();
            let mut period = Period { this: self, object: &object, written: None, status: old.clone() };
            // The next period is the next attempt, whatever went wrong.
            if let Err(why) = period.run(&autoscaler.spec).await {
                tracing::debug!(%key, why, "failed to scale a workload");
            }
            if period.written.is_some() || period.status != old {
                self.write_status(period.written.as_ref().unwrap_or(&object), &period.status).await;
            }
            Ok(Next::After(SYNC_PERIOD))
        }
        .boxed()
    }
}

impl Autoscalers {
    async fn write_status(&self, object: &Object, status: &HorizontalPodAutoscalerStatus) {
        match self.api.update_status(&HORIZONTAL_POD_AUTOSCALERS, object, status).await {
            Err(error) if !error.is_conflict() && !error.is_not_found() => {
                self.warn(object, "FailedUpdateStatus", error.to_string());
            }
            _ => {}
        }
    }

    fn warn(&self, object: &Object, reason: &'static str, message: String) {
        self.events.record(&HORIZONTAL_POD_AUTOSCALERS, object, EventType::Warning, reason, message);
    }

    async fn resource(&self, api_version: Option<&str>, kind: &str) -> Result<Resource, String> {
        let version = api_version.unwrap_or_default();
        let catalog = self.discovery.catalog().await.map_err(|error| error.to_string())?;
        let found = catalog.kind(version, kind).cloned();
        let group = version.rsplit_once('/').map_or("", |(group, _)| group);
        found.ok_or_else(|| format!("no matches for kind {kind:?} in group {group:?}"))
    }

    async fn target(&self, namespace: &str, spec: &HorizontalPodAutoscalerSpec) -> Result<Target, String> {
        let wanted = &spec.scale_target_ref;
        let resource = self.resource(wanted.api_version.as_deref(), &wanted.kind).await?;
        let path = format!("{}/scale", resource.object(namespace, &wanted.name));
        let scale = self.api.client().get(&path).await.map_err(|error| error.to_string())?;
        Ok(Target { path, scale })
    }

    /// Writes the size; a workload that was changed meanwhile is read again.
    async fn resize(&self, target: &mut Target, replicas: i32) -> Result<(), ApiError> {
        for _ in 1..ATTEMPTS {
            target.scale.spec.get_or_insert_default().replicas = Some(replicas);
            match self.api.client().update::<_, Scale>(&target.path, &target.scale).await {
                Err(error) if error.is_conflict() => target.scale = self.api.client().get(&target.path).await?,
                written => return written.map(drop),
            }
        }
        target.scale.spec.get_or_insert_default().replicas = Some(replicas);
        self.api.client().update::<_, Scale>(&target.path, &target.scale).await.map(drop)
    }

    /// The pods of a selector; an error when another autoscaler counts some of them, too.
    fn select(&self, object: &Object, selector: Selector) -> Result<Vec<Pod>, String> {
        let namespace = object.key.namespace();
        let pods: Vec<Arc<Object>> =
            self.pods.read().namespace(namespace).filter(|pod| selector.matches(&pod.labels)).cloned().collect();
        self.known.lock().entry(object.key.clone()).or_default().selector = Some(selector);
        let mut owners = self.owners(namespace, &pods);
        if owners.len() > 1 {
            owners.sort();
            return Err(format!("[{}]", owners[..2].join(" ")));
        }
        pods.iter().map(|pod| pod.decode().map(with_resources_only).map_err(|error| error.to_string())).collect()
    }

    /// The autoscalers that count some of the pods.
    fn owners(&self, namespace: &str, pods: &[Arc<Object>]) -> Vec<String> {
        let known = self.known.lock();
        let own = known.iter().filter(|(key, _)| key.namespace() == namespace);
        let counting = own.filter(|(_, known)| {
            known.selector.as_ref().is_some_and(|selector| pods.iter().any(|pod| selector.matches(&pod.labels)))
        });
        counting.map(|(key, _)| key.to_string()).collect()
    }
}

/// One period of one autoscaler.
struct Period<'a> {
    this: &'a Autoscalers,
    object: &'a Object,
    /// The object after a write of its status within the period.
    written: Option<Arc<Object>>,
    status: HorizontalPodAutoscalerStatus,
}

impl Period<'_> {
    fn set(&mut self, kind: &str, status: bool, reason: &str, message: impl Into<String>) {
        let status = if status { "True" } else { "False" };
        let conditions = self.status.conditions.get_or_insert_default();
        let index = conditions.iter().position(|condition| condition.type_ == kind).unwrap_or_else(|| {
            conditions.push(HorizontalPodAutoscalerCondition { type_: kind.to_owned(), ..Default::default() });
            conditions.len() - 1
        });
        let condition = &mut conditions[index];
        if condition.status != status {
            condition.last_transition_time = Some(Time(Timestamp::now()));
        }
        condition.status = status.to_owned();
        condition.reason = Some(reason.to_owned());
        condition.message = Some(message.into());
    }

    async fn run(&mut self, spec: &HorizontalPodAutoscalerSpec) -> Result<(), String> {
        let mut target = match self.this.target(self.object.key.namespace(), spec).await {
            Ok(target) => target,
            Err(why) => {
                self.this.warn(self.object, "FailedGetScale", why.clone());
                let message = format!("the HPA controller was unable to get the target's current scale: {why}");
                self.set("AbleToScale", false, "FailedGetScale", message);
                return Err(why);
            }
        };
        let message = "the HPA controller was able to get the target's current scale";
        self.set("AbleToScale", true, "SucceededGetScale", message);
        let current = target.replicas();
        let bounds = Bounds { min: spec.min_replicas.unwrap_or(1), max: spec.max_replicas };
        self.remember(|history| history.begin(current, Timestamp::now()));
        // The API leaves a zero out.
        self.status.current_replicas = Some(current).filter(|current| *current != 0);
        self.status.observed_generation = Some(self.object.generation);
        // Somebody else has started the workload, so their next zero is a pause.
        if current != 0 && is_scaled_to_zero(&self.status) {
            self.set_not_scaled_to_zero();
        }
        let (wanted, why, metrics) = if current == 0 && !may_leave_zero(spec, &self.status) {
            let message = "scaling is disabled since the replica count of the target is zero";
            self.set("ScalingActive", false, "ScalingDisabled", message);
            (current, String::new(), None)
        } else if current > bounds.max {
            (bounds.max, "Current number of replicas above Spec.MaxReplicas".to_owned(), None)
        } else if current < bounds.min {
            (bounds.min, "Current number of replicas below Spec.MinReplicas".to_owned(), None)
        } else {
            let (wanted, why, metrics) = self.by_metrics(spec, &target, bounds).await?;
            (wanted, why, Some(metrics))
        };
        if wanted != current {
            self.rescale(&mut target, current, wanted, &why).await?;
            self.status.last_scale_time = Some(Time(Timestamp::now()));
        }
        self.status.desired_replicas = wanted;
        self.status.current_metrics = metrics;
        Ok(())
    }

    fn remember<T>(&self, change: impl FnOnce(&mut History) -> T) -> T {
        change(&mut self.this.known.lock().entry(self.object.key.clone()).or_default().history)
    }

    /// The size that the metrics ask for within all limits, why, and the metrics' status.
    async fn by_metrics(
        &mut self,
        spec: &HorizontalPodAutoscalerSpec,
        target: &Target,
        bounds: Bounds,
    ) -> Result<(i32, String, Vec<MetricStatus>), String> {
        let current = target.replicas();
        let observed = target.scale.status.as_ref();
        let selector = observed.and_then(|status| status.selector.clone()).unwrap_or_default();
        let pods = self.pods(&selector);
        if pods.is_err() {
            self.status.current_metrics = None;
        }
        let pods = pods?;
        let now = Timestamp::now();
        let workload = Workload {
            namespace: self.object.key.namespace(),
            selector: &selector,
            pods: &pods,
            replicas: current,
            observed: observed.map_or(0, |status| status.replicas),
        };
        let result = workload.compute(self.this, spec, now).await;
        for (reason, message) in &result.failures {
            self.this.warn(self.object, reason, message.clone());
        }
        if let (None, Some((reason, message))) = (&result.wanted, result.failures.first()) {
            let message = format!("the HPA was unable to compute the replica count: {message}");
            self.set("ScalingActive", false, reason, message);
            self.status.current_metrics = Some(result.statuses);
            self.this.warn(self.object, "FailedComputeMetricsReplicas", result.summary.clone());
            return Err(result.summary);
        }
        let (wanted, metric) = result.wanted.unwrap_or((current, String::new()));
        let message = format!("the HPA was able to successfully calculate a replica count from {metric}");
        self.set("ScalingActive", true, "ValidMetricFound", message);
        let why =
            if wanted > current { format!("{metric} above target") } else { "All metrics below target".to_owned() };
        let settled = self.remember(|history| history.settle(spec.behavior.as_ref(), bounds, current, wanted, now));
        self.set("AbleToScale", true, settled.able.0, settled.able.1);
        let (is_limited, (reason, message)) = settled.limited;
        self.set("ScalingLimited", is_limited, reason, message);
        Ok((settled.replicas, why, result.statuses))
    }

    fn pods(&mut self, selector: &str) -> Result<Vec<Pod>, String> {
        let (reason, event, why) = match Selector::parse(selector) {
            _ if selector.is_empty() => {
                let message = "the HPA target's scale is missing a selector".to_owned();
                ("InvalidSelector", ("SelectorRequired", "selector is required".to_owned()), message)
            }
            Err(error) => {
                let why = format!("couldn't convert selector into a corresponding internal selector object: {error}");
                ("InvalidSelector", ("InvalidSelector", why.clone()), why)
            }
            Ok(parsed) => match self.this.select(self.object, parsed) {
                Ok(pods) => return Ok(pods),
                Err(owners) => {
                    let why =
                        format!("pods by selector {selector} are controlled by more than one HPA (e.g. {owners})");
                    ("AmbiguousSelector", ("AmbiguousSelector", why.clone()), why)
                }
            },
        };
        self.this.warn(self.object, event.0, event.1);
        self.set("ScalingActive", false, reason, why.clone());
        Err(why)
    }

    fn set_not_scaled_to_zero(&mut self) {
        self.set(SCALED_TO_ZERO, false, "NotScaledToZero", "the HPA controller did not scale the workload to zero");
    }

    /// A zero without its condition would never be left, so the condition is stored first.
    async fn resize(&mut self, target: &mut Target, replicas: i32) -> Result<(), ApiError> {
        if replicas == 0 {
            self.set(SCALED_TO_ZERO, true, "ScaledToZero", "the HPA controller scaled the workload to zero");
            let written = self.this.api.update_status(&HORIZONTAL_POD_AUTOSCALERS, self.object, &self.status).await?;
            self.written = Some(written);
        }
        self.this.resize(target, replicas).await
    }

    async fn rescale(&mut self, target: &mut Target, from: i32, to: i32, why: &str) -> Result<(), String> {
        if let Err(error) = self.resize(target, to).await {
            let message = format!("New size: {to}; reason: {why}; error: {error}");
            self.this.warn(self.object, "FailedRescale", message);
            let message = format!("the HPA controller was unable to update the target scale: {error}");
            self.set("AbleToScale", false, "FailedUpdateScale", message);
            return Err(error.to_string());
        }
        let message = format!("the HPA controller was able to update the target scale to {to}");
        self.set("AbleToScale", true, "SucceededRescale", message);
        if to != 0 {
            self.set_not_scaled_to_zero();
        }
        let message = format!("New size: {to}; reason: {why}");
        let events = &self.this.events;
        events.record(&HORIZONTAL_POD_AUTOSCALERS, self.object, EventType::Normal, "SuccessfulRescale", message);
        self.remember(|history| history.changed(from, to, Timestamp::now()));
        Ok(())
    }
}

fn is_scaled_to_zero(status: &HorizontalPodAutoscalerStatus) -> bool {
    status.conditions.iter().flatten().any(|one| one.type_ == SCALED_TO_ZERO && one.status == "True")
}

/// Whether a workload without replicas is the autoscaler's to start again.
fn may_leave_zero(spec: &HorizontalPodAutoscalerSpec, status: &HorizontalPodAutoscalerStatus) -> bool {
    let needs_no_pods =
        spec.metrics.iter().flatten().any(|metric| matches!(metric.type_.as_str(), "Object" | "External"));
    is_scaled_to_zero(status) && (needs_no_pods || spec.min_replicas != Some(0))
}

/// All pods of a target are in memory together, and a decoded spec takes many times its footprint.
fn with_resources_only(mut pod: Pod) -> Pod {
    let reduce = |containers: Vec<Container>| -> Vec<Container> {
        let reduced = |Container { name, resources, restart_policy, .. }| Container {
            name,
            resources,
            restart_policy,
            ..Container::default()
        };
        containers.into_iter().map(reduced).collect()
    };
    pod.spec = pod.spec.map(|spec| PodSpec {
        containers: reduce(spec.containers),
        init_containers: spec.init_containers.map(reduce),
        resources: spec.resources,
        ..PodSpec::default()
    });
    pod
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_workload_that_the_autoscaler_has_stopped_leaves_zero() {
        for (min, metric, scaled, expected) in [
            (0, "External", "True", true),
            (0, "External", "False", false),
            (0, "Resource", "True", false),
            (2, "Resource", "True", true),
            (2, "Object", "False", false),
        ] {
            let spec = json!({"minReplicas": min, "maxReplicas": 3, "metrics": [{"type": metric}]});
            let status = json!({"conditions": [{"type": SCALED_TO_ZERO, "status": scaled}]});
            let found =
                may_leave_zero(&serde_json::from_value(spec).unwrap(), &serde_json::from_value(status).unwrap());
            assert_eq!(found, expected, "{min} {metric} {scaled}");
        }
    }
}
