//! `metrics.k8s.io`: what nodes and pods use. Nothing is stored: nodes measure themselves all the time and are asked when somebody
//! wants to know.

use crate::ApiServer;
use crate::kinds::resources::Resource;
use crate::routing::call::Call;
use crate::routing::negotiate::{self, Format};
use crate::routing::options::ListOptions;
use bytes::Bytes;
use coracle_apimachinery::body::{Body, BoxError};
use coracle_apimachinery::selector::Labels;
use coracle_apimachinery::status::Status;
use coracle_common::endpoint::Endpoint;
use coracle_common::routes::{self, Route};
use coracle_http::server::respond;
use coracle_storage::objects::Objects;
use futures::future::join_all;
use http::{Response, StatusCode};
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};
use std::borrow::Cow;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long an answer is used again; nodes measure every 15 seconds.
const MAX_AGE: Duration = Duration::from_secs(5);

/// The last answers of nodes.
#[derive(Default)]
pub struct UsageCache {
    nodes: Mutex<HashMap<String, (Instant, Arc<NodeUsage>)>>,
}

/// What a node says: `NodeMetrics` of itself and `PodMetrics` of its pods, without labels.
#[derive(Debug, Default, Deserialize)]
struct NodeUsage {
    node: Value,
    pods: Vec<Value>,
}

#[derive(Deserialize)]
struct Object {
    metadata: Metadata,
    #[serde(default)]
    spec: Spec,
}

#[derive(Deserialize)]
struct Metadata {
    name: String,
    #[serde(default)]
    namespace: String,
    #[serde(default)]
    labels: Labels,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Spec {
    node_name: String,
}

impl UsageCache {
    async fn of(&self, server: &ApiServer, node: &str) -> Option<Arc<NodeUsage>> {
        let known =
            self.nodes.lock().get(node).filter(|(at, _)| at.elapsed() < MAX_AGE).map(|(_, usage)| usage.clone());
        if known.is_some() {
            return known;
        }
        let usage = Arc::new(endpoint::<NodeUsage>(routes::NODE_USAGE).send(server.links().to(node)).await.ok()?);
        let mut nodes = self.nodes.lock();
        nodes.retain(|_, (at, _)| at.elapsed() < MAX_AGE);
        nodes.insert(node.to_owned(), (Instant::now(), usage.clone()));
        Some(usage)
    }

    async fn named(&self, server: &ApiServer, node: &str) -> Option<(String, Arc<NodeUsage>)> {
        Some((node.to_owned(), self.of(server, node).await?))
    }

    /// The answers of those nodes that gave one.
    async fn of_all(&self, server: &ApiServer, nodes: BTreeSet<&str>) -> HashMap<String, Arc<NodeUsage>> {
        let mut asked = Vec::with_capacity(nodes.len());
        for node in nodes {
            asked.push(self.named(server, node));
        }
        join_all(asked).await.into_iter().flatten().collect()
    }
}

const fn endpoint<T>(route: Route) -> Endpoint<(), T> {
    Endpoint::new(route).following_link(Duration::from_secs(3), Duration::from_secs(3)).limit(16 << 20)
}

/// The response to `?history=true`, an extension for the dashboard; `None` from a node that keeps no samples.
async fn history(server: &ApiServer, pod: &Object) -> Option<Response<Body>> {
    let endpoint = endpoint::<Value>(routes::POD_USAGE).at(&pod.metadata.namespace).at(&pod.metadata.name);
    let samples = endpoint.send(server.links().to(&pod.spec.node_name)).await.ok()?;
    Some(respond(StatusCode::OK, "application/json", json!({ "history": samples }).to_string().into()))
}

/// The OpenAPI schema of `NodeMetrics` or `PodMetrics`, without the fields that all objects have.
pub fn open_api(resource: &Resource) -> Value {
    let text = |description: &str| json!({ "type": "string", "description": description });
    let usage = json!({ "type": "object", "additionalProperties": { "type": "string" },
        "description": "Quantities by resource: `cpu` in cores, averaged over the window; `memory` in bytes of the working set." });
    let (subject, field, schema) = if resource.is_namespaced() {
        let container = json!({ "type": "object", "required": ["name", "usage"],
            "properties": { "name": text("The container's name in the pod's spec."), "usage": usage } });
        ("pod", "containers", json!({ "type": "array", "items": container, "description": "The running containers." }))
    } else {
        ("node", "usage", usage)
    };
    json!({
        "type": "object",
        "description": format!("{} is the recent resource usage of a {subject}.", resource.kind),
        "required": ["timestamp", "window", field],
        "properties": {
            "timestamp": text("When the window ended."),
            "window": text("The duration over which usage was measured."),
            field: schema,
        },
    })
}

/// get and list of `NodeMetrics` and `PodMetrics`.
///
/// # Errors
/// 404 for what does not exist or was not measured yet.
pub async fn answer(call: &Call<'_>) -> Result<Response<Body>, Status> {
    let accepted = negotiate::negotiate(call.headers, true)?;
    let is_list = call.info.verb == "list";
    let found = objects(call, is_list)?;
    let is_node = !call.resource.is_namespaced();
    if !is_list
        && !is_node
        && call.query.bool("history")
        && let Some(pod) = found.first()
        && let Some(response) = history(call.server, pod).await
    {
        return Ok(response);
    }
    let nodes = found.iter().map(|object| if is_node { &*object.metadata.name } else { &*object.spec.node_name });
    let usage = call.server.usage().of_all(call.server, nodes.filter(|node| !node.is_empty()).collect()).await;
    let mut items = found.into_iter().filter_map(move |object| metrics(&object, is_node, &usage));
    let api_version = call.resource.api_version(call.info.version);
    if is_list {
        let kind = format!("{}List", call.resource.kind);
        // These kinds have no protobuf encoding here.
        if accepted.format != Format::Yaml {
            return Ok(respond(StatusCode::OK, "application/json", list_body(&kind, &api_version, items)));
        }
        return Ok(respond(StatusCode::OK, Format::Yaml.media_type(), yaml_list_body(&kind, &api_version, items)));
    }
    let mut item = items.next().ok_or_else(|| call.not_found())?;
    item["kind"] = json!(call.resource.kind);
    item["apiVersion"] = json!(api_version);
    call.format(StatusCode::OK, accepted, &item)
}

/// Encodes each item only when the client takes it, as it repeats the labels of its pod.
fn list_body(kind: &str, api_version: &str, items: impl Iterator<Item = Value> + Send + 'static) -> Body {
    let head = format!(r#"{{"kind":"{kind}","apiVersion":"{api_version}","metadata":{{}},"items":["#);
    let items = items.enumerate().map(|(at, item)| if at == 0 { item.to_string() } else { format!(",{item}") });
    streamed([head].into_iter().chain(items).chain(["]}\n".to_owned()]))
}

fn yaml_list_body(kind: &str, api_version: &str, items: impl Iterator<Item = Value> + Send + 'static) -> Body {
    let mut items = items.map(|item| coracle_schema::yaml::to_string(&json!([item]))).peekable();
    let empty = if items.peek().is_none() { " []" } else { "" };
    let head = format!("apiVersion: {api_version}\nkind: {kind}\nmetadata: {{}}\nitems:{empty}\n");
    streamed([head].into_iter().chain(items))
}

fn streamed(parts: impl Iterator<Item = String> + Send + 'static) -> Body {
    Body::stream(futures::stream::iter(parts.map(|part| Ok::<_, BoxError>(Bytes::from(part)))))
}

/// The nodes or pods that are asked for. Their labels are interned, and so shared with the caches.
fn objects(call: &Call<'_>, is_list: bool) -> Result<Vec<Object>, Status> {
    let objects: &Objects = call.server.authorizer().objects();
    let plural = &*call.resource.plural;
    if !is_list {
        let found = objects.get("", plural, call.namespace(), &call.info.name).map_err(Status::internal)?;
        return Ok(vec![found.ok_or_else(|| call.not_found())?]);
    }
    let options = ListOptions::new(call.query, call.resource, false)?;
    let found = objects.scan("", plural, call.namespace()).project(|object: Object| {
        let metadata = &object.metadata;
        let field = |name: &str| Cow::from(if name == "metadata.name" { &metadata.name } else { &metadata.namespace });
        let is_selected = options.labels.matches(&metadata.labels) && options.fields.matches(field);
        let is_measured = !call.resource.is_namespaced() || !object.spec.node_name.is_empty();
        (is_selected && is_measured).then_some(object)
    });
    Ok(found.map_err(Status::internal)?.skip_unreadable())
}

fn metrics(object: &Object, is_node: bool, usage: &HashMap<String, Arc<NodeUsage>>) -> Option<Value> {
    let metadata = &object.metadata;
    let mut item = if is_node {
        usage.get(&metadata.name)?.node.clone()
    } else {
        let pods = &usage.get(&object.spec.node_name)?.pods;
        let is_it = |pod: &&Value| {
            pod["metadata"]["name"] == *metadata.name && pod["metadata"]["namespace"] == *metadata.namespace
        };
        pods.iter().find(is_it)?.clone()
    };
    let labels: serde_json::Map<String, Value> =
        metadata.labels.iter().map(|(key, value)| (key.to_owned(), value.into())).collect();
    item["metadata"] = json!({ "name": metadata.name, "creationTimestamp": item["timestamp"] });
    if !metadata.namespace.is_empty() {
        item["metadata"]["namespace"] = json!(metadata.namespace);
    }
    if !labels.is_empty() {
        item["metadata"]["labels"] = Value::Object(labels);
    }
    Some(item)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pods_metrics_carry_its_labels() {
        let usage: NodeUsage = serde_json::from_value(json!({"node": {}, "pods": [
            {"metadata": {"name": "a", "namespace": "other"}, "containers": []},
            {"metadata": {"name": "a", "namespace": "n"}, "timestamp": "t", "containers": [{"name": "c"}]}]}))
        .unwrap();
        let usage = HashMap::from([("one".to_owned(), Arc::new(usage))]);
        let pod = |node: &str| -> Object {
            let metadata = json!({"name": "a", "namespace": "n", "labels": {"app": "web"}});
            serde_json::from_value(json!({"metadata": metadata, "spec": {"nodeName": node}})).unwrap()
        };
        let found = metrics(&pod("one"), false, &usage).unwrap();
        assert_eq!(found["metadata"]["labels"], json!({"app": "web"}));
        assert_eq!(found["containers"][0]["name"], "c");
        assert_eq!(metrics(&pod("two"), false, &usage), None);
    }

    #[tokio::test]
    async fn a_streamed_list_is_valid_at_any_length() {
        for count in 0..3 {
            let items = vec![json!({"window": "1s"}); count];
            let expected = json!({"kind": "L", "apiVersion": "g/v", "metadata": {}, "items": items});
            let yaml = yaml_list_body("L", "g/v", items.clone().into_iter()).collect(1000).await.unwrap();
            assert_eq!(serde_yaml::from_slice::<Value>(&yaml).unwrap(), expected);
            let body = list_body("L", "g/v", items.into_iter()).collect(1000).await.unwrap();
            assert_eq!(serde_json::from_slice::<Value>(&body).unwrap(), expected);
        }
    }
}
