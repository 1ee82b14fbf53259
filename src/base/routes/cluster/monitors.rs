//! What leads Prometheus to the proxies. It would find Traefik through its pods, so each monitor that needs those gets a
//! ServiceMonitor with the same labels and job beside it.

use coracle_apimachinery::defaults::NAMESPACE;
use coracle_apimachinery::json::{items, text};
use coracle_apimachinery::selector::{Labels, Selector};
use serde_json::{Value, json};

use super::services::{POD_LABELS, metadata};
use super::telemetry::{METRICS, METRICS_PORT};
use super::{NAME, members, merge};
use crate::objects::Objects;

/// That of the Prometheus operator's kinds.
pub const API_VERSION: &str = "monitoring.coreos.com/v1";
/// Begins the names of the derived objects.
pub const PREFIX: &str = "coracle-";
/// It lacks Traefik's labels, so that no other monitor scrapes the proxies a second time.
const PROXIES: &str = "traefik-proxies";
const METRICS_SERVICE: &str = "traefik-metrics";
const COMPONENT: (&str, &str) = ("app.kubernetes.io/component", METRICS);
/// What is copied of an endpoint. None names a credential.
const FIELDS: [&str; 5] = ["interval", "scrapeTimeout", "honorLabels", "honorTimestamps", "metricRelabelings"];
/// The values below `metrics.prometheus` that describe objects.
pub(super) const VALUES: [&str; 4] = ["service", "serviceMonitor", "prometheusRule", "disableAPICheck"];

/// The ServiceMonitor that stands in for a PodMonitor or ServiceMonitor, if that names the metrics port of Traefik's pods.
pub fn substitute(monitor: &Value) -> Option<Value> {
    let (own, spec) = (&monitor["metadata"], &monitor["spec"]);
    let (namespace, name, namespaces) = (text(own, "namespace"), text(own, "name"), &spec["namespaceSelector"]);
    let is_near = namespaces["any"] == true
        || items(&namespaces["matchNames"]).any(|name| name == NAMESPACE)
        || (namespaces["matchNames"][0].is_null() && namespace == NAMESPACE);
    let selector = Selector::from_json(&spec["selector"]).filter(|_| is_near)?;
    let is_metrics = |port: &Value| *port == METRICS || *port == METRICS_PORT;
    let of_pods = items(&spec["podMetricsEndpoints"])
        .find(|it| ["port", "portNumber", "targetPort"].iter().any(|key| is_metrics(&it[*key])));
    let endpoint = of_pods
        .or_else(|| items(&spec["endpoints"]).find(|it| it["port"].is_null() && is_metrics(&it["targetPort"])))?;
    let (kind, job) = match (of_pods, selector.matches(&Labels::from_pairs(POD_LABELS))) {
        (Some(_), true) => ("PodMonitor", format!("{namespace}/{name}")),
        (None, true) => ("ServiceMonitor", NAME.to_owned()),
        (None, false) if selector.matches(&Labels::from_pairs([POD_LABELS[0], POD_LABELS[1], COMPONENT])) => {
            ("ServiceMonitor", METRICS_SERVICE.to_owned())
        }
        _ => return None,
    };
    let owner = json!({"apiVersion": API_VERSION, "kind": kind, "name": name, "uid": own["uid"]});
    let name = format!("{PREFIX}{}-{name}", kind.to_lowercase());
    let metadata = json!({"namespace": namespace, "name": name, "labels": own["labels"], "ownerReferences": [owner]});
    Some(service_monitor(&metadata, endpoint, text(spec, "jobLabel"), &job))
}

/// The ServiceMonitor and the PrometheusRule that the chart's values enable.
pub fn of_chart(objects: &Objects) -> Vec<Value> {
    let values = &super::object(objects)["prometheus"];
    let metadata = |values: &Value| {
        let mut labels = json!({});
        POD_LABELS.into_iter().for_each(|(key, value)| labels[key] = value.into());
        members(&values["additionalLabels"]).for_each(|(key, value)| labels[key] = value.clone());
        let namespace = values["namespace"].as_str().filter(|it| !it.is_empty()).unwrap_or(NAMESPACE);
        json!({"namespace": namespace, "name": format!("{PREFIX}{NAME}"), "labels": labels})
    };
    // Older charts have no `enabled` here.
    let enabled = |key: &str| values.get(key).filter(|it| members(it).next().is_some() && it["enabled"] != false);
    let job = if values["service"]["enabled"] == true { METRICS_SERVICE } else { NAME };
    let monitor = enabled("serviceMonitor").map(|it| service_monitor(&metadata(it), it, text(it, "jobLabel"), job));
    let rule = enabled("prometheusRule").filter(|it| it["rules"].is_array()).map(|it| {
        let spec = json!({"groups": [{"name": NAME, "rules": it["rules"]}]});
        json!({"apiVersion": API_VERSION, "kind": "PrometheusRule", "metadata": metadata(it), "spec": spec})
    });
    monitor.into_iter().chain(rule).collect()
}

/// The Services that have only the metrics port.
pub fn services(objects: &Objects, has_monitors: bool) -> Vec<Value> {
    let (cluster, values) = (objects.cluster(), &super::object(objects)["prometheus"]["service"]);
    let Some(entry) = &cluster.metrics_entry else { return Vec::new() };
    let service = |metadata: Value| {
        let port = json!({"name": METRICS, "port": entry.container_port, "targetPort": METRICS, "protocol": "TCP"});
        json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": {"ports": [port]}})
    };
    let mut all = Vec::new();
    if values["enabled"] == true {
        let mut own = json!({"labels": {COMPONENT.0: COMPONENT.1}, "annotations": {}});
        for key in ["labels", "annotations"].into_iter().filter(|key| values[*key].is_object()) {
            merge(&mut own[key], &values[key]);
        }
        all.push(service(metadata(METRICS_SERVICE, &own)));
    }
    if has_monitors || cluster.prometheus.is_enabled == Some(true) {
        // The chart puts it on its pods.
        let annotations = json!({"prometheus.io/scrape": (!has_monitors).to_string()});
        all.push(service(json!({"name": PROXIES, "labels": proxies_labels(), "annotations": annotations})));
    }
    all
}

fn proxies_labels() -> Value {
    json!({"app.kubernetes.io/name": PROXIES})
}

fn service_monitor(metadata: &Value, source: &Value, job_label: &str, job: &str) -> Value {
    let job = POD_LABELS.into_iter().find(|(key, _)| *key == job_label).map_or(job, |(_, value)| value);
    let mut relabelings = vec![json!({"action": "replace", "targetLabel": "job", "replacement": job})];
    relabelings.extend(items(&source["relabelings"]).cloned());
    let mut endpoint = json!({"port": METRICS, "relabelings": relabelings});
    for field in FIELDS.into_iter().filter(|field| !source[*field].is_null() && source[*field] != "") {
        endpoint[field] = source[field].clone();
    }
    let (selector, namespaces) = (json!({"matchLabels": proxies_labels()}), json!({"matchNames": [NAMESPACE]}));
    let spec = json!({"endpoints": [endpoint], "selector": selector, "namespaceSelector": namespaces});
    json!({"apiVersion": API_VERSION, "kind": "ServiceMonitor", "metadata": metadata, "spec": spec})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_monitor_of_traefiks_pods_gets_a_substitute() {
        let (by_name, by_target) = (json!([{"port": METRICS}]), json!([{"targetPort": METRICS}]));
        for (list, endpoints, app, namespace, job) in [
            ("podMetricsEndpoints", &by_name, NAME, NAMESPACE, Some("a/m")),
            ("podMetricsEndpoints", &by_name, "other", NAMESPACE, None),
            ("podMetricsEndpoints", &by_name, NAME, "a", None),
            ("endpoints", &by_target, NAME, NAMESPACE, Some(NAME)),
            ("endpoints", &by_name, NAME, NAMESPACE, None),
        ] {
            let selector = json!({"matchLabels": {"app.kubernetes.io/name": app}});
            let spec = json!({list: endpoints, "selector": selector, "namespaceSelector": {"matchNames": [namespace]}});
            let found = substitute(&json!({"metadata": {"namespace": "a", "name": "m"}, "spec": spec}));
            let found = found.unwrap_or_default();
            assert_eq!(found["spec"]["endpoints"][0]["relabelings"][0]["replacement"].as_str(), job, "{spec}");
            assert_eq!(substitute(&found), None);
        }
    }
}
