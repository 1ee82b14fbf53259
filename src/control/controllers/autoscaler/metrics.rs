//! Where samples come from: the APIs for resource, custom and external metrics.

use std::collections::BTreeMap;

use coracle_apimachinery::client::resource::segment_escape;
use coracle_apimachinery::client::{ApiError, ApiResult, Client, Target, query_escape};
use coracle_apimachinery::selector;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::autoscaling::v2::{CrossVersionObjectReference, MetricIdentifier};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::replicas::{Sample, Samples};
use coracle_apimachinery::quantity::milli_value as milli;

const RESOURCE: &str = "/apis/metrics.k8s.io/v1beta1";
const CUSTOM: [&str; 2] = ["/apis/custom.metrics.k8s.io/v1beta2", "/apis/custom.metrics.k8s.io/v1beta1"];
const EXTERNAL: &str = "/apis/external.metrics.k8s.io/v1beta1";
/// What custom metrics are measured over when they do not say it.
const CUSTOM_WINDOW: SignedDuration = SignedDuration::from_secs(60);

#[derive(Deserialize)]
struct PodMetrics {
    metadata: Metadata,
    timestamp: Timestamp,
    window: String,
    #[serde(default)]
    containers: Vec<ContainerMetrics>,
}

#[derive(Deserialize)]
struct Metadata {
    name: String,
}

#[derive(Deserialize)]
struct ContainerMetrics {
    name: String,
    usage: BTreeMap<String, Quantity>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct MetricValue {
    described_object: Metadata,
    timestamp: Timestamp,
    #[serde(alias = "window")]
    window_seconds: Option<i64>,
    value: Quantity,
}

#[derive(Deserialize)]
struct ExternalValue {
    value: Quantity,
}

/// Reads metrics as the autoscaler's own user.
pub struct Metrics {
    client: Client,
}

impl Metrics {
    /// Metrics of the API that the client reaches.
    pub fn new(client: Client) -> Metrics {
        Metrics { client }
    }

    /// Shows each item of a list, and returns their number.
    async fn each<T: DeserializeOwned>(&self, path: String, visit: &mut (dyn FnMut(T) + Send)) -> ApiResult<usize> {
        let mut count = 0;
        let read = self.client.scan(Target::all(path)).each(|item: T| {
            count += 1;
            visit(item);
        });
        read.await?.complete()?;
        Ok(count)
    }

    /// What the pods of a selector use of a resource: all their containers, or the one of that name.
    ///
    /// # Errors
    /// The API does not answer or knows nothing; the text is for people.
    pub async fn resource(
        &self,
        namespace: &str,
        selector: &str,
        resource: &str,
        container: Option<&str>,
    ) -> Result<Samples, String> {
        let path = format!("{RESOURCE}/namespaces/{namespace}/pods?labelSelector={}", query_escape(selector));
        let mut samples = Samples::new();
        let mut keep = |pod: PodMetrics| {
            if let Some(sample) = sample(&pod, resource, container) {
                samples.insert(pod.metadata.name, sample);
            }
        };
        require_any("resource", self.each::<PodMetrics>(path, &mut keep).await)?;
        Ok(samples)
    }

    async fn custom(
        &self,
        path: &str,
        metric: &MetricIdentifier,
        visit: &mut (dyn FnMut(MetricValue) + Send),
    ) -> Result<(), String> {
        let labels = metric.selector.as_ref().map(selector::format).filter(|labels| !labels.is_empty());
        let join = if path.contains('?') { "&" } else { "?" };
        let labels =
            labels.map(|labels| format!("{join}metricLabelSelector={}", query_escape(&labels))).unwrap_or_default();
        let mut count = self.each(format!("{}{path}{labels}", CUSTOM[0]), &mut *visit).await;
        if count.as_ref().is_err_and(ApiError::is_not_found) {
            count = self.each(format!("{}{path}{labels}", CUSTOM[1]), visit).await;
        }
        require_any("custom", count)
    }

    /// A custom metric of the pods of a selector.
    ///
    /// # Errors
    /// As [`Metrics::resource`].
    pub async fn pods(&self, namespace: &str, selector: &str, metric: &MetricIdentifier) -> Result<Samples, String> {
        let path = format!(
            "/namespaces/{namespace}/pods/*/{}?labelSelector={}",
            segment_escape(&metric.name),
            query_escape(selector)
        );
        let mut samples = Samples::new();
        let mut keep = |item: MetricValue| {
            let window = item.window_seconds.map_or(CUSTOM_WINDOW, SignedDuration::from_secs);
            samples
                .insert(item.described_object.name, Sample { value: milli(&item.value), at: item.timestamp, window });
        };
        self.custom(&path, metric, &mut keep).await?;
        Ok(samples)
    }

    /// A custom metric of one object, whose resource is `plural.group`; in thousandths.
    ///
    /// # Errors
    /// As [`Metrics::resource`].
    pub async fn object(
        &self,
        namespace: &str,
        resource: &str,
        object: &CrossVersionObjectReference,
        metric: &MetricIdentifier,
    ) -> Result<i64, String> {
        let path = match resource {
            // Whatever name is given: an autoscaler sees only its own namespace.
            "namespaces" => format!("/namespaces/{namespace}/metrics/{}", segment_escape(&metric.name)),
            _ => format!(
                "/namespaces/{namespace}/{resource}/{}/{}",
                segment_escape(&object.name),
                segment_escape(&metric.name)
            ),
        };
        let mut first: Option<i64> = None;
        self.custom(&path, metric, &mut |item: MetricValue| first = first.or(Some(milli(&item.value)))).await?;
        Ok(first.unwrap_or_default())
    }

    /// The sum of an external metric, in thousandths.
    ///
    /// # Errors
    /// As [`Metrics::resource`].
    pub async fn external(&self, namespace: &str, metric: &MetricIdentifier) -> Result<i64, String> {
        let labels = metric.selector.as_ref().map(selector::format).unwrap_or_default();
        let path = format!(
            "{EXTERNAL}/namespaces/{namespace}/{}?labelSelector={}",
            segment_escape(&metric.name),
            query_escape(&labels)
        );
        let mut sum = 0_i64;
        let mut add = |item: ExternalValue| sum = sum.saturating_add(milli(&item.value));
        require_any("external", self.each::<ExternalValue>(path, &mut add).await)?;
        Ok(sum)
    }
}

/// The errors have upstream's words.
fn require_any(api: &str, count: ApiResult<usize>) -> Result<(), String> {
    match count {
        Ok(0) => Err(format!("no metrics returned from {api} metrics API")),
        Ok(_) => Ok(()),
        Err(error) => Err(format!("unable to fetch metrics from {api} metrics API: {error}")),
    }
}

fn sample(pod: &PodMetrics, resource: &str, container: Option<&str>) -> Option<Sample> {
    let value = match container {
        Some(container) => milli(pod.containers.iter().find(|one| one.name == container)?.usage.get(resource)?),
        None if pod.containers.is_empty() => return None,
        None => pod
            .containers
            .iter()
            .try_fold(0i64, |sum, one| Some(sum.saturating_add(milli(one.usage.get(resource)?))))?,
    };
    Some(Sample { value, at: pod.timestamp, window: window(&pod.window) })
}

/// A duration as Go writes it; a minute for what is none.
fn window(text: &str) -> SignedDuration {
    text.parse().unwrap_or(CUSTOM_WINDOW)
}

#[cfg(test)]
mod tests {
    use super::*;
    use coracle_apimachinery::client::testing::scripted;
    use serde_json::json;

    #[tokio::test]
    async fn containers_are_added_up_and_a_pod_with_a_gap_has_no_sample() {
        let pod = |name: &str, containers: serde_json::Value| json!({"metadata": {"name": name}, "timestamp": "2026-01-01T00:00:00Z", "window": "15.5s", "containers": containers});
        let usage = |name: &str, usage: serde_json::Value| json!({"name": name, "usage": usage});
        let list = json!({"items": [
            pod("a", json!([usage("x", json!({"cpu": "250m"})), usage("y", json!({"cpu": "1500000n"}))])),
            pod("b", json!([usage("x", json!({"cpu": "1"})), usage("y", json!({}))])),
        ]});
        let (client, requests) = scripted(vec![(200, list.to_string()), (200, list.to_string())]);
        let metrics = Metrics::new(client);
        let samples = metrics.resource("n", "app=web", "cpu", None).await.unwrap();
        assert_eq!(samples.iter().map(|(name, one)| (name.as_str(), one.value)).collect::<Vec<_>>(), [("a", 252)]);
        assert_eq!(samples["a"].window, SignedDuration::from_millis(15_500));
        let one = metrics.resource("n", "app=web", "cpu", Some("x")).await.unwrap();
        assert_eq!(one["b"].value, 1000);
        assert_eq!(
            requests.lock()[0],
            "GET /apis/metrics.k8s.io/v1beta1/namespaces/n/pods?labelSelector=app%3Dweb&limit=500"
        );
    }

    #[tokio::test]
    async fn custom_metrics_fall_back_on_the_older_version_and_must_not_be_empty() {
        let item = json!({"describedObject": {"name": "a"}, "timestamp": "2026-01-01T00:00:00Z", "value": "2"});
        let [one, none] = [json!({"items": [item]}), json!({"items": []})].map(|list| (200, list.to_string()));
        let (client, requests) = scripted(vec![(404, String::new()), one, none]);
        let metrics = Metrics::new(client);
        let metric = MetricIdentifier { name: "m".to_owned(), selector: None };
        assert_eq!(metrics.pods("n", "x", &metric).await.unwrap()["a"].value, 2000);
        assert_eq!(requests.lock()[1], format!("GET {}/namespaces/n/pods/*/m?labelSelector=x&limit=500", CUSTOM[1]));
        assert_eq!(metrics.pods("n", "x", &metric).await.err().unwrap(), "no metrics returned from custom metrics API");
    }
}
