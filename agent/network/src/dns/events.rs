//! Events about the objects that DNS reads.

use coracle_apimachinery::client::Client;
use coracle_apimachinery::client::watch::RawObject;
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

/// The name follows from the content, so that all nodes together create one event.
pub(super) fn warning((api_version, kind): (&str, &str), object: &RawObject, reason: &str, message: &str) -> Value {
    let RawObject { namespace, name, uid, .. } = object;
    let now = jiff::Timestamp::now().strftime("%Y-%m-%dT%H:%M:%SZ").to_string();
    json!({
        "apiVersion": "v1", "kind": "Event",
        "metadata": {"namespace": namespace, "name": format!("{name:.200}.{:.16}", hex::encode(Sha256::digest(format!("{uid} {message}"))))},
        "involvedObject": {"apiVersion": api_version, "kind": kind, "namespace": namespace, "name": name, "uid": uid},
        "type": "Warning", "reason": reason, "message": message,
        "source": {"component": "cluster-dns"}, "count": 1, "firstTimestamp": now, "lastTimestamp": now,
    })
}

pub(super) async fn create(client: Client, events: Vec<Value>) {
    for event in events {
        let path = format!("/api/v1/namespaces/{}/events", event["metadata"]["namespace"].as_str().unwrap_or_default());
        match client.create::<_, IgnoredAny>(&path, &event).await {
            Err(error) if !error.is_already_exists() => tracing::debug!(%error, "failed to record an event"),
            _ => {}
        }
    }
}
