//! The metrics of a spec, one after the other: what each asks for, and its status.

use jiff::Timestamp;
use k8s_openapi::api::autoscaling::v2::{
    ContainerResourceMetricStatus, ExternalMetricStatus, HorizontalPodAutoscalerSpec, MetricIdentifier, MetricSpec,
    MetricStatus, MetricTarget, MetricValueStatus, ObjectMetricStatus, PodsMetricStatus, ResourceMetricStatus,
};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

use super::Autoscalers;
use super::replicas::{Proposal, Samples, Target, Tolerance, from_pods, from_shared_value, from_value, requests};
use coracle_apimachinery::quantity::{self, milli_value as milli};

/// Upstream's default.
const TOLERANCE: f64 = 0.1;
/// Metrics of one autoscaler: each is a request about all its pods, in every period.
const MAX_METRICS: usize = 64;

/// What is scaled.
pub struct Workload<'a> {
    pub namespace: &'a str,
    pub selector: &'a str,
    pub pods: &'a [Pod],
    /// `spec.replicas`
    pub replicas: i32,
    /// `status.replicas`
    pub observed: i32,
}

/// What all metrics say together.
#[derive(Default)]
pub struct Outcome {
    /// The largest size and the metric that asks for it; nothing when the failures forbid a change.
    pub wanted: Option<(i32, String)>,
    /// One a metric, in the order of the spec.
    pub statuses: Vec<MetricStatus>,
    /// Reason and message of each metric that has no value.
    pub failures: Vec<(&'static str, String)>,
    /// All failures in one sentence.
    pub summary: String,
}

/// One metric: what it asks for, its name for people, its status.
type Computed = (Proposal, String, MetricStatus);

impl Workload<'_> {
    /// Asks every metric.
    pub async fn compute(&self, from: &Autoscalers, spec: &HorizontalPodAutoscalerSpec, now: Timestamp) -> Outcome {
        let (mut outcome, metrics) = (Outcome::default(), spec.metrics.as_deref().unwrap_or_default());
        if let Some(refused) = too_many(metrics.len()) {
            return refused;
        }
        let (tolerance, mut first) = (tolerance(spec), None);
        for metric in metrics {
            match self.one(from, metric, tolerance, now).await {
                Ok((proposal, name, status)) => {
                    if outcome.wanted.as_ref().is_none_or(|(size, _)| proposal.replicas > *size) {
                        outcome.wanted = Some((proposal.replicas, name));
                    }
                    outcome.statuses.push(status);
                }
                Err((reason, what, why)) => {
                    first.get_or_insert_with(|| format!("failed to get {what}: {why}"));
                    outcome.failures.push((reason, why));
                    outcome.statuses.push(MetricStatus::default());
                }
            }
        }
        let (failed, count) = (outcome.failures.len(), metrics.len());
        if let Some(first) = first {
            outcome.summary = format!("invalid metrics ({failed} invalid out of {count}), first error is: {first}");
        }
        // Who does not know everything does not shrink.
        let shrinks = outcome.wanted.as_ref().is_some_and(|(size, _)| *size < self.replicas);
        if failed > 0 && (failed >= count || shrinks) {
            outcome.wanted = None;
        }
        outcome
    }

    /// Fails with the reason of the condition, what was to be had, and why there is none.
    async fn one(
        &self,
        from: &Autoscalers,
        metric: &MetricSpec,
        tolerance: Tolerance,
        now: Timestamp,
    ) -> Result<Computed, (&'static str, String, String)> {
        let status = MetricStatus { type_: metric.type_.clone(), ..MetricStatus::default() };
        if let Some(source) = &metric.resource {
            let computed = self.resource(from, &source.name, None, &source.target, tolerance, now).await;
            let what = format!("{} resource metric value", source.name);
            let (proposal, name, current) = computed.map_err(|why| ("FailedGetResourceMetric", what, why))?;
            let resource = Some(ResourceMetricStatus { name: source.name.clone(), current });
            return Ok((proposal, name, MetricStatus { resource, ..status }));
        }
        if let Some(source) = &metric.container_resource {
            let container = Some(source.container.as_str());
            let computed = self.resource(from, &source.name, container, &source.target, tolerance, now).await;
            let what = format!("{} container metric value", source.container);
            let (proposal, name, current) = computed.map_err(|why| ("FailedGetContainerResourceMetric", what, why))?;
            let (name_of, container) = (source.name.clone(), source.container.clone());
            let container_resource = Some(ContainerResourceMetricStatus { name: name_of, container, current });
            return Ok((proposal, name, MetricStatus { container_resource, ..status }));
        }
        if let Some(source) = &metric.pods {
            let fail = |why| ("FailedGetPodsMetric", "pods metric value".to_owned(), why);
            let samples = from.metrics.pods(self.namespace, self.selector, &source.metric).await;
            let samples = samples.map_err(|why| fail(unable(&source.metric, &why)))?;
            let target = Target::Average(source.target.average_value.as_ref().map_or(0, milli));
            let proposal = self.of_samples(samples, &target, false, tolerance, now).map_err(fail)?;
            let current = average(proposal.usage);
            let pods = Some(PodsMetricStatus { metric: source.metric.clone(), current });
            let name = format!("pods metric {}", source.metric.name);
            return Ok((proposal, name, MetricStatus { pods, ..status }));
        }
        if let Some(source) = &metric.object {
            let fail = |why| ("FailedGetObjectMetric", "object metric value".to_owned(), why);
            let object = &source.described_object;
            let resource = from.resource(object.api_version.as_deref(), &object.kind).await.map_err(fail)?;
            let value = from.metrics.object(self.namespace, &resource.to_string(), object, &source.metric).await;
            let value = value.map_err(|why| {
                let place =
                    format!("{} on {} {}/{}", unable(&source.metric, &why), object.kind, self.namespace, object.name);
                fail(place)
            })?;
            let (proposal, current) = self.of_whole(value, &source.target, tolerance).map_err(fail)?;
            let described_object = object.clone();
            let object = Some(ObjectMetricStatus { metric: source.metric.clone(), current, described_object });
            let name = format!("{} metric {}", source.described_object.kind, source.metric.name);
            return Ok((proposal, name, MetricStatus { object, ..status }));
        }
        if let Some(source) = &metric.external {
            let fail = |why| ("FailedGetExternalMetric", format!("{} external metric value", source.metric.name), why);
            let value = from.metrics.external(self.namespace, &source.metric).await;
            let value = value.map_err(|why| {
                fail(format!("unable to get external metric {}/{}: {why}", self.namespace, source.metric.name))
            })?;
            let (proposal, current) = self.of_whole(value, &source.target, tolerance).map_err(fail)?;
            let external = Some(ExternalMetricStatus { metric: source.metric.clone(), current });
            let name = format!("external metric {}", source.metric.name);
            return Ok((proposal, name, MetricStatus { external, ..status }));
        }
        let why = format!("unknown metric source type {:?}", metric.type_);
        Err(("InvalidMetricSourceType", "metric value".to_owned(), why))
    }

    fn of_samples(
        &self,
        samples: Samples,
        target: &Target,
        is_cpu: bool,
        tolerance: Tolerance,
        now: Timestamp,
    ) -> Result<Proposal, String> {
        from_pods(self.pods, samples, target, is_cpu, self.replicas, tolerance, now)
    }

    async fn resource(
        &self,
        from: &Autoscalers,
        resource: &str,
        container: Option<&str>,
        target: &MetricTarget,
        tolerance: Tolerance,
        now: Timestamp,
    ) -> Result<(Proposal, String, MetricValueStatus), String> {
        let kind = if target.average_value.is_some() { "usage" } else { "utilization" };
        let failed = |why: String| format!("failed to get {resource} {kind}: {why}");
        let samples = from.metrics.resource(self.namespace, self.selector, resource, container).await;
        let samples = samples.map_err(|why| failed(format!("unable to get metrics for resource {resource}: {why}")))?;
        let (wanted, name) = match (&target.average_value, target.average_utilization) {
            (Some(value), _) => (Target::Average(milli(value)), format!("{resource} resource")),
            (None, Some(percent)) => {
                let requests = requests(self.pods, resource, container).map_err(failed)?;
                let of = if container.is_some() { "container resource" } else { "resource" };
                let name = format!("{resource} {of} utilization (percentage of request)");
                (Target::Utilization(percent, requests), name)
            }
            (None, None) => {
                let why = "invalid resource metric source: neither an average utilization target nor an average value (usage) target was set";
                return Err(why.to_owned());
            }
        };
        let proposal = self.of_samples(samples, &wanted, resource == "cpu", tolerance, now).map_err(failed)?;
        let average_value = Some(if resource == "memory" { bytes(proposal.usage) } else { decimal(proposal.usage) });
        let average_utilization = proposal.utilization;
        Ok((proposal, name, MetricValueStatus { average_value, average_utilization, value: None }))
    }

    /// For a value that all pods share.
    fn of_whole(
        &self,
        value: i64,
        target: &MetricTarget,
        tolerance: Tolerance,
    ) -> Result<(Proposal, MetricValueStatus), String> {
        if let Some(share) = &target.average_value {
            let proposal = from_shared_value(value, milli(share), self.observed, tolerance);
            return Ok((proposal, average(proposal.usage)));
        }
        let Some(whole) = &target.value else {
            return Err("neither a value target nor an average value target was set".to_owned());
        };
        let proposal = from_value(self.pods, value, milli(whole), self.replicas, tolerance)?;
        Ok((proposal, MetricValueStatus { value: Some(decimal(value)), ..MetricValueStatus::default() }))
    }
}

/// The outcome for more metrics than are read.
fn too_many(metrics: usize) -> Option<Outcome> {
    let summary =
        (metrics > MAX_METRICS).then(|| format!("spec.metrics has {metrics} entries; the limit is {MAX_METRICS}"))?;
    Some(Outcome { failures: vec![("TooManyMetrics", summary.clone())], summary, ..Outcome::default() })
}

fn unable(metric: &MetricIdentifier, why: &str) -> String {
    format!("unable to get metric {}: {why}", metric.name)
}

fn average(milli: i64) -> MetricValueStatus {
    MetricValueStatus { average_value: Some(decimal(milli)), ..MetricValueStatus::default() }
}

/// A quantity of thousandths.
fn decimal(milli: i64) -> Quantity {
    quantity::Quantity::from_milli(milli).into()
}

/// A quantity of thousandths of bytes, as metrics-server writes memory.
fn bytes(milli: i64) -> Quantity {
    quantity::Quantity::from_int(milli / 1000, quantity::Notation::Binary).into()
}

fn tolerance(spec: &HorizontalPodAutoscalerSpec) -> Tolerance {
    #[allow(clippy::cast_precision_loss, reason = "a ratio")]
    let own = |rules: Option<&k8s_openapi::api::autoscaling::v2::HPAScalingRules>| {
        rules.and_then(|rules| rules.tolerance.as_ref()).map_or(TOLERANCE, |tolerance| milli(tolerance) as f64 / 1000.0)
    };
    let behavior = spec.behavior.as_ref();
    Tolerance {
        down: own(behavior.and_then(|behavior| behavior.scale_down.as_ref())),
        up: own(behavior.and_then(|behavior| behavior.scale_up.as_ref())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_autoscaler_with_too_many_metrics_names_the_limit() {
        assert!(too_many(64).is_none());
        let refused = too_many(65).unwrap();
        assert_eq!((refused.wanted, refused.summary.as_str()), (None, "spec.metrics has 65 entries; the limit is 64"));
    }

    #[test]
    fn each_direction_may_have_its_own_tolerance() {
        let spec = serde_json::json!({"maxReplicas": 3, "scaleTargetRef": {"kind": "Deployment", "name": "d"},
            "behavior": {"scaleUp": {"tolerance": "250m"}}});
        let found = tolerance(&serde_json::from_value(spec).unwrap());
        assert_eq!((found.down, found.up), (TOLERANCE, 0.25));
    }
}
