//! What a cluster's API shows of its Kubernetes version.

use coracle_apimachinery::kubernetes;
use http::Method;
use serde_json::{Value, json};

use super::super::hosts::Cluster;
use crate::assert_eventually;

/// Group versions and resources that Kubernetes 1.35 lacks.
const NEW_KINDS: [(&str, &str); 5] = [
    ("admissionregistration.k8s.io/v1", "mutatingadmissionpolicies"),
    ("certificates.k8s.io/v1", "clustertrustbundles"),
    ("certificates.k8s.io/v1", "podcertificaterequests"),
    ("resource.k8s.io/v1", "devicetaintrules"),
    ("storagemigration.k8s.io/v1", "storageversionmigrations"),
];
/// Paths, and a text that only the newer API has there.
const NEW_TEXTS: [(&str, &str); 7] = [
    ("/apis", "storagemigration.k8s.io"),
    ("/apis/apiregistration.k8s.io/v1/apiservices/v1.storagemigration.k8s.io", "Available"),
    ("/apis/rbac.authorization.k8s.io/v1/clusterroles/system:cluster-trust-bundle-discovery", "clustertrustbundles"),
    ("/apis/rbac.authorization.k8s.io/v1/clusterroles/system:kube-scheduler", "resourceclaims/binding"),
    ("/apis/rbac.authorization.k8s.io/v1/clusterroles/system:monitoring", "/statusz"),
    ("/apis/rbac.authorization.k8s.io/v1/clusterroles/system:node", "podcertificaterequests"),
    ("/openapi/v3/api/v1", "evictionResponders"),
];
/// Part of a pod's spec that upstream refuses from 1.36 on.
const LEADING_ZEROS: &str = r#"{"hostAliases": [{"ip": "192.000.002.007", "hostnames": ["legacy"]}]}"#;

pub fn send(
    cluster: &Cluster,
    server: usize,
    method: Method,
    path: &str,
    body: &Value,
) -> Result<(u16, Value), String> {
    cluster.call(server, method, path, Some(body)).map_err(|failure| format!("{path}: {failure:?}"))
}

/// The object, or null if there is none.
pub fn read(cluster: &Cluster, server: usize, path: &str) -> Result<Value, String> {
    match cluster.get(server, path) {
        Ok((200, object)) => Ok(object),
        Ok((404, _)) => Ok(Value::Null),
        other => Err(format!("{path}: {other:?}")),
    }
}

pub fn items<'a>(document: &'a Value, key: &str) -> &'a [Value] {
    document[key].as_array().map(Vec::as_slice).unwrap_or_default()
}

/// A pod of the built-in image with these further fields in its spec.
pub fn pod(name: &str, mut spec: Value) -> Value {
    spec["containers"] = json!([{"name": "hello", "image": "coracle.local/hello"}]);
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec})
}

/// A volume with the ClusterTrustBundle `roots` in the file `roots.pem`.
fn trust_volume() -> Value {
    json!({"name": "trust", "projected": {"sources": [{"clusterTrustBundle": {"name": "roots", "path": "roots.pem"}}]}})
}

/// Each difference from Kubernetes 1.35, and whether this server behaves as the newer one.
fn differences(cluster: &Cluster, server: usize) -> Result<Vec<(String, bool)>, String> {
    let mut found = Vec::new();
    for (group_version, resource) in NEW_KINDS {
        let discovery = read(cluster, server, &format!("/apis/{group_version}"))?;
        let is_listed = items(&discovery, "resources").iter().any(|row| row["name"] == resource);
        found.push((format!("{resource} in discovery"), is_listed));
        let list = read(cluster, server, &format!("/apis/{group_version}/{resource}"))?;
        found.push((format!("a list of {resource}"), !list.is_null()));
    }
    let aggregated = cluster.kubectl(server, &["api-resources", "-o", "name"])?;
    found.push(("aggregated discovery".to_owned(), aggregated.contains("clustertrustbundles")));
    for (path, text) in NEW_TEXTS {
        found.push((format!("{text} in {path}"), read(cluster, server, path)?.to_string().contains(text)));
    }

    // The created object, or null if it is refused with these words.
    let create = |resource: &str, object: Value, refusal: Option<&str>| {
        let path = format!("/api/v1/namespaces/default/{resource}?dryRun=All&fieldValidation=Strict");
        match send(cluster, server, Method::POST, &path, &object)? {
            (201, created) => Ok(created),
            (400 | 422, status) if refusal.is_some_and(|words| status.to_string().contains(words)) => Ok(Value::Null),
            other => Err(format!("{object}: {other:?}")),
        }
    };
    let grouped = pod("grouped", json!({"schedulingGroup": {"podGroupName": "a"}}));
    found.push(("a new field".to_owned(), !create("pods", grouped, Some("unknown field"))?.is_null()));
    let trusting = create("pods", pod("trusting", json!({"volumes": [trust_volume()]})), None)?;
    found.push(("a gated field".to_owned(), trusting["spec"].to_string().contains("clusterTrustBundle")));
    let service =
        json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "1st"}, "spec": {"clusterIP": "None"}});
    found.push(("a Service's name".to_owned(), !create("services", service, Some("DNS-1035"))?.is_null()));
    Ok(found)
}

/// Creates a pod with leading zeros in an address, as a dry run.
fn try_leading_zeros(cluster: &Cluster, server: usize) -> Result<String, String> {
    let overrides = format!(r#"--overrides={{"spec": {LEADING_ZEROS}}}"#);
    let legacy = ["run", "legacy", "--image=coracle.local/hello", "--dry-run=server", overrides.as_str()];
    cluster.kubectl(server, &legacy)
}

/// Makes a cluster of the previous release accept what one that began with Kubernetes 1.35 may have stored.
pub fn forget_strict_validation(cluster: &Cluster) {
    cluster.kubectl(0, &["annotate", "namespace", "kube-system", "defaults.coracle.io/strict-validation-"]).unwrap();
    for server in cluster.servers() {
        assert_eventually!(60, "validation is lenient", try_leading_zeros(cluster, server));
    }
}

/// Every server has the API and the system objects of this release's version of Kubernetes.
pub fn assert_current(cluster: &Cluster) {
    for server in cluster.servers() {
        assert_eventually!(60, format!("{} serves {}", cluster.hosts[server].name, kubernetes::SERIES), {
            let mut missing = differences(cluster, server)?;
            missing.retain(|(_, is_shown)| !is_shown);
            if missing.is_empty() { Ok(()) } else { Err(format!("{missing:?}")) }
        });
    }
}
