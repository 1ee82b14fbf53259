//! Whether helm ended because of its chart or because of its surroundings.
//!
//! Helm marks a revision as failed in both cases, also on SIGTERM, but only the first may count against the release.

use coracle_apimachinery::conditions::is_true_json;
use coracle_apimachinery::json::text;
use serde_json::Value;

/// Errors that are independent of the chart.
const OUTAGES: [&str; 11] = [
    "context canceled",
    "cluster unreachable",
    "client connection lost",
    "failed calling webhook",
    "the server is currently unable",
    "the server was unable to return a response",
    "too many requests",
    "etcdserver:",
    "within the allotted timeout",
    "the server is starting",
    "shutting down",
];
/// Paths that distinguish a request to the API server from one to a chart repository.
const API_PATHS: [&str; 4] = ["/api/v1/", "/apis/", "/openapi/", "/version"];
const CONNECTION_ERRORS: [&str; 7] =
    ["dial tcp", "read tcp", "write tcp", ": eof", "unexpected eof", "http2:", "handshake timeout"];

/// `ended` is the state of the pod's container that did not succeed, and `error` its message.
pub fn is_interruption(pod: &Value, ended: &Value, error: &str) -> bool {
    let is_disrupted = !pod["metadata"]["deletionTimestamp"].is_null()
        || is_true_json(pod, "DisruptionTarget")
        || text(&pod["status"], "reason") == "Evicted";
    // 128 itself is a container that could not start.
    let is_killed = ended["exitCode"].as_i64() > Some(128) || text(ended, "reason") == "OOMKilled";
    let error = error.to_ascii_lowercase();
    let has = |markers: &[&str]| markers.iter().any(|marker| error.contains(marker));
    is_disrupted || is_killed || has(&OUTAGES) || has(&API_PATHS) && has(&CONNECTION_ERRORS)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn signals_disruptions_and_outages_are_interruptions() {
        let exited = json!({"exitCode": 1});
        for (error, expected) in [
            ("UPGRADE FAILED: context canceled", true),
            ("Kubernetes cluster unreachable", true),
            (r#"Patch "https://10.43.0.1:443/apis/apps/v1/x": dial tcp 10.43.0.1:443: connection refused"#, true),
            (r#"Get "https://charts.test/index.yaml": dial tcp 192.0.2.1:443: connection refused"#, false),
            ("UPGRADE FAILED: spec.selector: field is immutable", false),
        ] {
            assert_eq!(is_interruption(&Value::Null, &exited, error), expected, "{error}");
        }
        for pod in [
            json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}}),
            json!({"status": {"reason": "Evicted"}}),
            json!({"status": {"conditions": [{"type": "DisruptionTarget", "status": "True"}]}}),
        ] {
            assert!(is_interruption(&pod, &exited, ""), "{pod}");
        }
        let by_code = [128, 137, 255].map(|code| is_interruption(&Value::Null, &json!({"exitCode": code}), ""));
        assert_eq!(by_code, [false, true, true]);
    }
}
