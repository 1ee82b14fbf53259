//! The parts of a report that come from the API. Of an object only the fields that are listed here are copied.

use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use coracle_apimachinery::error_chain::explain;
use coracle_apimachinery::json::{from_slice, text_at};
use http::Method;
use parking_lot::Mutex;
use serde_json::Value;

use super::part::{Part, Sink};
use super::scrubber::Scrubber;
use super::secrets::learn_named;
use crate::cli::client::{Client, Instance};

/// Ready nodes whose kubelet metrics are included.
const MAX_NODES: usize = 10;
/// A value of a Secret with this many bytes counts as secret under any key; one above the maximum is a whole file.
const SECRET_SIZES: std::ops::RangeInclusive<usize> = 16..=4096;

/// Fields are paths separated by blanks. A path continues in each item of a list, and `{a,b}` ends it in several fields.
const METADATA: &str = "metadata.{namespace,name,creationTimestamp,deletionTimestamp,generation,finalizers} \
    metadata.ownerReferences.{kind,name} status.conditions.{type,status,reason,message,lastTransitionTime}";
const WORKLOAD: &str = "spec.{replicas,paused,suspend,schedule} spec.template.spec.containers.{name,image} \
    status.{observedGeneration,replicas,readyReplicas,updatedReplicas,desiredNumberScheduled,numberReady} \
    status.{succeeded,failed,lastScheduleTime,lastSuccessfulTime}";

/// The path of a list, and its fields.
const KINDS: [(&str, &str); 10] = [
    (
        "/api/v1/nodes",
        "spec.{podCIDRs,taints,unschedulable} status.{addresses,allocatable,capacity} \
         status.nodeInfo.{architecture,containerRuntimeVersion,kernelVersion,kubeletVersion,osImage}",
    ),
    (
        "/api/v1/pods",
        "spec.{nodeName,hostNetwork,restartPolicy,runtimeClassName} status.{phase,reason,podIPs,qosClass} \
         spec.containers.{name,image,resources} spec.initContainers.{name,image,resources} \
         status.containerStatuses.{name,ready,restartCount} status.containerStatuses.state.waiting.reason \
         status.containerStatuses.state.terminated.{reason,exitCode,finishedAt} \
         status.containerStatuses.lastState.terminated.{reason,exitCode,finishedAt} \
         status.initContainerStatuses.{name,ready,restartCount} status.initContainerStatuses.state.waiting.reason \
         status.initContainerStatuses.lastState.terminated.{reason,exitCode,finishedAt}",
    ),
    ("/apis/apps/v1/deployments", WORKLOAD),
    ("/apis/apps/v1/statefulsets", WORKLOAD),
    ("/apis/apps/v1/daemonsets", WORKLOAD),
    ("/apis/batch/v1/jobs", WORKLOAD),
    ("/apis/batch/v1/cronjobs", WORKLOAD),
    ("/api/v1/services", "spec.{type,clusterIPs,ports,externalTrafficPolicy} status.loadBalancer"),
    ("/api/v1/persistentvolumeclaims", "spec.{storageClassName,accessModes,volumeName} status.{phase,capacity}"),
    (
        "/api/v1/events",
        "{type,reason,message,count,firstTimestamp,lastTimestamp,eventTime} source.{component,host} \
         involvedObject.{kind,namespace,name,fieldPath}",
    ),
];

/// The summaries and the metrics.
pub(super) fn parts(instance: &Instance) -> Vec<Part> {
    let mut parts = Vec::new();
    for (path, fields) in KINDS {
        let (plural, instance) = (path.rsplit('/').next().unwrap_or_default(), instance.clone());
        parts.push(Part::new(&format!("cluster/{plural}.jsonl"), &format!("a summary of the {plural}"), move |sink| {
            list(&Client::open(&instance)?, path, sink, &mut |object| sink.add(&summary(&object, fields).to_string()))
        }));
    }
    for (name, query) in
        [("server", ""), ("controllers", "?component=controller-manager"), ("scheduler", "?component=scheduler")]
    {
        let instance = instance.clone();
        parts.push(Part::new(&format!("metrics/{name}.txt"), &format!("metrics of the {name}"), move |sink| {
            sink.add(&text(&Client::open(&instance)?, &format!("/metrics{query}"))?)
        }));
    }
    let instance = instance.clone();
    let description = format!("metrics of up to {MAX_NODES} ready nodes");
    parts.push(Part::new("metrics/nodes.txt", &description, move |sink| node_metrics(&Client::open(&instance)?, sink)));
    parts
}

/// Has no text: it finds the values that a container may have printed into a message.
pub(super) fn secrets(instance: &Instance, scrubber: Arc<Mutex<Scrubber>>) -> Part {
    let instance = instance.clone();
    Part::new("", "the values of Secrets and of containers' variables", move |sink| {
        let client = Client::open(&instance)?;
        list(&client, "/api/v1/secrets?fieldSelector=type!%3Dhelm.sh/release.v1", sink, &mut |secret| {
            learn_secret(&secret, &mut scrubber.lock());
            Ok(())
        })?;
        list(&client, "/api/v1/pods", sink, &mut |pod| {
            learn_pod(&pod, &mut scrubber.lock());
            Ok(())
        })?;
        anyhow::ensure!(!scrubber.lock().is_full(), "there are too many");
        Ok(())
    })
}

fn learn_secret(secret: &Value, scrubber: &mut Scrubber) {
    let is_public = |key: &str| key == "namespace" || key.ends_with(".crt") || key == "auth-extra-groups";
    for (key, encoded) in secret["data"].as_object().into_iter().flatten().filter(|(key, _)| !is_public(key)) {
        let bytes = STANDARD.decode(encoded.as_str().unwrap_or_default()).unwrap_or_default();
        let Some(value) = str::from_utf8(&bytes).ok().filter(|value| value.len() <= *SECRET_SIZES.end()) else {
            continue;
        };
        learn_named(if SECRET_SIZES.contains(&value.len()) { "secret" } else { key }, value, scrubber);
    }
}

/// `status` quotes termination messages, in which a container may repeat any of its variables and arguments.
fn learn_pod(pod: &Value, scrubber: &mut Scrubber) {
    let statuses = items(&pod["status"]["containerStatuses"]).chain(items(&pod["status"]["initContainerStatuses"]));
    let messages = statuses
        .flat_map(|it| ["/state/terminated/message", "/lastState/terminated/message"].map(|path| text_at(it, path)));
    let messages: String = messages.collect();
    for container in items(&pod["spec"]["containers"]).chain(items(&pod["spec"]["initContainers"])) {
        let variables = items(&container["env"]).map(|it| (text_at(it, "/name"), text_at(it, "/value")));
        let arguments = items(&container["command"]).skip(1).chain(items(&container["args"])).filter_map(Value::as_str);
        for (name, value) in variables.chain(arguments.map(|text| text.split_once('=').unwrap_or(("", text)))) {
            learn_named(if messages.contains(value) { "secret" } else { name }, value, scrubber);
        }
    }
}

fn items(list: &Value) -> std::slice::Iter<'_, Value> {
    list.as_array().map(Vec::as_slice).unwrap_or_default().iter()
}

fn text(client: &Client, path: &str) -> anyhow::Result<String> {
    Ok(String::from_utf8_lossy(&client.send(Method::GET, path, &())?).into_owned())
}

fn list(
    client: &Client,
    path: &str,
    sink: &Sink,
    each: &mut dyn FnMut(Value) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    // An object that cannot be decoded fails the part only after the others were added.
    let mut first_error = None;
    client.scan(path, &mut |json| {
        sink.check_deadline()?;
        match from_slice(json) {
            Ok(object) => each(object)?,
            Err(error) => first_error = first_error.take().or(Some(error)),
        }
        Ok(())
    })?;
    first_error.map_or(Ok(()), |error| Err(error.into()))
}

fn node_metrics(client: &Client, sink: &Sink) -> anyhow::Result<()> {
    let mut names = Vec::new();
    let listed = list(client, "/api/v1/nodes", sink, &mut |node| {
        let is_ready = items(&node["status"]["conditions"]).any(|it| it["type"] == "Ready" && it["status"] == "True");
        if is_ready && names.len() < MAX_NODES {
            names.push(text_at(&node, "/metadata/name").to_owned());
        }
        Ok(())
    });
    for name in names {
        sink.check_deadline()?;
        sink.add(&format!("# node {name}"))?;
        let metrics = text(client, &format!("/api/v1/nodes/{name}/proxy/metrics"));
        sink.add(&metrics.unwrap_or_else(|error| format!("# {}", explain(error.as_ref()))))?;
    }
    listed
}

fn summary(object: &Value, fields: &str) -> Value {
    let mut summary = Value::Null;
    for path in METADATA.split(' ').chain(fields.split(' ')) {
        copy(object, path, &mut summary);
    }
    summary
}

/// `to` is null, or has the type of `from`.
fn copy(from: &Value, path: &str, to: &mut Value) {
    if let Value::Array(items) = from {
        if to.is_null() {
            *to = vec![Value::Null; items.len()].into();
        }
        return items.iter().zip(to.as_array_mut().into_iter().flatten()).for_each(|(item, to)| copy(item, path, to));
    }
    match path.split_once('.') {
        Some((name, rest)) => from.get(name).into_iter().for_each(|inner| copy(inner, rest, &mut to[name])),
        None => {
            for name in path.trim_matches(['{', '}']).split(',') {
                from.get(name).into_iter().for_each(|value| to[name] = value.clone());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_summary_has_only_the_listed_fields() {
        let container = json!({"name": "a", "image": "i", "args": ["x"], "env": [{"name": "N", "value": "x"}]});
        let status = json!({"name": "a", "state": {"terminated": {"exitCode": 1, "message": "x"}}});
        let pod = json!({
            "metadata": {"name": "p", "annotations": {"a": "x"}, "labels": {"l": "x"}},
            "spec": {"containers": [container, {"name": "b"}]}, "status": {"containerStatuses": [status]},
        });
        let expected = json!({
            "metadata": {"name": "p"}, "spec": {"containers": [{"name": "a", "image": "i"}, {"name": "b"}]},
            "status": {"containerStatuses": [{"name": "a", "state": {"terminated": {"exitCode": 1}}}]},
        });
        assert_eq!(summary(&pod, KINDS[1].1), expected);
    }
}
