//! Objects as the API sends them.

use std::net::IpAddr;

use coracle_apimachinery::client::watch::RawObject;
use serde_json::{Value, json};

/// `key` is `namespace/name`.
fn object(key: &str, labels: Value, field: &str, content: Value) -> RawObject {
    let (namespace, name) = key.split_once('/').unwrap();
    let uid = format!("uid-{namespace}-{name}");
    let json =
        json!({ "metadata": { "namespace": namespace, "name": name, "uid": uid, "labels": labels }, field: content });
    RawObject { namespace: namespace.into(), name: name.into(), uid, json: json.to_string().into() }
}

/// A mapping in YAML's flow style, without its braces.
pub fn yaml(mapping: &str) -> Value {
    serde_yaml::from_str(&format!("{{{mapping}}}")).unwrap()
}

pub fn namespace(name: &str, mut labels: Value) -> RawObject {
    labels["kubernetes.io/metadata.name"] = name.into();
    object(&format!("/{name}"), labels, "spec", json!({}))
}

/// Without `policyTypes` it isolates in the directions that it names.
pub fn policy(key: &str, mut spec: Value) -> RawObject {
    if spec["policyTypes"].is_null() {
        spec["policyTypes"] =
            ["Ingress", "Egress"].into_iter().filter(|one| spec.get(one.to_lowercase()).is_some()).collect();
    }
    object(key, json!({}), "spec", spec)
}

/// A pod whose TCP port 8080 is named `http`.
pub fn pod(key: &str, labels: Value, node: &str, ips: &[IpAddr]) -> RawObject {
    pod_with_ports(key, labels, node, ips, json!([{ "name": "http", "protocol": "TCP", "port": 8080 }]))
}

pub fn pod_with_ports(key: &str, labels: Value, node: &str, ips: &[IpAddr], ports: Value) -> RawObject {
    object(key, labels, "network", json!({ "nodeName": node, "ips": ips, "ports": ports }))
}
