//! `fieldRef` and `resourceFieldRef`: facts about a pod, for environment variables and downward API files.

use std::collections::BTreeMap;
use std::net::IpAddr;

use coracle_apimachinery::field::quote;
use coracle_apimachinery::quantity::Quantity;
use coracle_apimachinery::resource::ApiResourceList;
use coracle_common::pod::containers;
use k8s_openapi::api::core::v1::{Container, Pod, ResourceFieldSelector};

/// A selector that names nothing; the API server lets none of these through.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum FieldError {
    /// Not a field that can be referred to.
    #[error("unsupported fieldPath: {0}")]
    Field(String),
    /// Not a resource that can be referred to.
    #[error("unsupported container resource : {0}")]
    Resource(String),
    /// The container does not exist.
    #[error("container {0} not found")]
    Container(String),
}

/// What is known of the node when a field is read.
#[derive(Debug, Clone, Default)]
pub struct NodeFacts {
    /// Addresses of the node.
    pub host_ips: Vec<IpAddr>,
    /// Allocatable resources: the limit of a container that sets none.
    pub allocatable: ApiResourceList,
}

/// The value of `path`; `pod_ips` are empty until the sandbox has addresses.
///
/// # Errors
/// [`FieldError::Field`] for a path that is not supported.
pub fn field(pod: &Pod, path: &str, pod_ips: &[IpAddr], node: &NodeFacts) -> Result<String, FieldError> {
    let spec = containers::spec(pod);
    let join = |ips: &[IpAddr]| ips.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
    let first = |ips: &[IpAddr]| ips.first().map(ToString::to_string).unwrap_or_default();
    let own_ips = if containers::is_host_network(pod) { &node.host_ips } else { pod_ips };
    if let Some((map, key)) = subscript(path) {
        let map = match map {
            "metadata.labels" => &pod.metadata.labels,
            "metadata.annotations" => &pod.metadata.annotations,
            _ => return Err(FieldError::Field(path.to_owned())),
        };
        return Ok(map.as_ref().and_then(|map| map.get(key)).cloned().unwrap_or_default());
    }
    Ok(match path {
        "metadata.name" => containers::name(pod).to_owned(),
        "metadata.namespace" => containers::namespace(pod).to_owned(),
        "metadata.uid" => containers::uid(pod).to_owned(),
        "metadata.labels" => format_map(pod.metadata.labels.as_ref()),
        "metadata.annotations" => format_map(pod.metadata.annotations.as_ref()),
        "spec.nodeName" | "spec.host" => spec.node_name.clone().unwrap_or_default(),
        "spec.serviceAccountName" => spec.service_account_name.clone().unwrap_or_default(),
        "status.hostIP" => first(&node.host_ips),
        "status.hostIPs" => join(&node.host_ips),
        "status.podIP" => first(own_ips),
        "status.podIPs" => join(own_ips),
        _ => return Err(FieldError::Field(path.to_owned())),
    })
}

/// `metadata.labels['key']` in its parts.
fn subscript(path: &str) -> Option<(&str, &str)> {
    let (map, rest) = path.split_once("['")?;
    Some((map, rest.strip_suffix("']")?))
}

/// One `key="value"` per line, sorted, values quoted as Go quotes them.
pub fn format_map(map: Option<&BTreeMap<String, String>>) -> String {
    let lines: Vec<_> = map.into_iter().flatten().map(|(key, value)| format!("{key}={}", quote(value))).collect();
    lines.join("\n")
}

/// The value of a `resourceFieldRef` in units of its divisor, rounded up.
///
/// # Errors
/// When the container or resource does not exist.
pub fn resource(
    pod: &Pod,
    own: Option<&Container>,
    selector: &ResourceFieldSelector,
    node: &NodeFacts,
) -> Result<String, FieldError> {
    let named = selector.container_name.as_deref().filter(|name| !name.is_empty());
    let found = named.and_then(|name| containers::find(pod, name));
    let container = match (named, &found, own) {
        (None, _, Some(own)) => own,
        (_, Some(found), _) => &found.container,
        (name, _, _) => return Err(FieldError::Container(name.unwrap_or_default().to_owned())),
    };
    let unsupported = || FieldError::Resource(selector.resource.clone());
    let (list, name) = selector.resource.split_once('.').ok_or_else(unsupported)?;
    let limits = container.resources.as_ref().and_then(|resources| resources.limits.as_ref());
    let quantity = match list {
        // The container's, else the pod's, else all that the node has. Huge pages have no such default.
        "limits" if name.starts_with("hugepages-") => limits.and_then(|limits| limits.get(name)).cloned(),
        "limits" => {
            let of_pod = containers::spec(pod).resources.as_ref().and_then(|resources| resources.limits.as_ref());
            let lists = [limits, of_pod, Some(&node.allocatable)].into_iter().flatten();
            lists.filter_map(|list| list.get(name)).find(|limit| Quantity::from(*limit).nanos() != 0).cloned()
        }
        "requests" => {
            container.resources.as_ref().and_then(|resources| resources.requests.as_ref()?.get(name)).cloned()
        }
        _ => return Err(unsupported()),
    };
    if !matches!(name, "cpu" | "memory" | "ephemeral-storage") && !name.starts_with("hugepages-") {
        return Err(unsupported());
    }
    let value = quantity.map_or(0, |quantity| Quantity::from(&quantity).nanos());
    let divisor = selector.divisor.as_ref().map(|divisor| Quantity::from(divisor).nanos());
    let divisor = divisor.filter(|divisor| *divisor > 0).unwrap_or(1_000_000_000);
    Ok((value / divisor + i128::from(value % divisor != 0)).to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_read_as_upstream_reads_them() {
        let pod: Pod = serde_json::from_value(serde_json::json!({
            "metadata": {"name": "p", "labels": {"b": "x\"y", "a": "1"}},
            "spec": {"nodeName": "n", "containers": [{"name": "c", "resources": {"limits": {"cpu": "1250m"}, "requests": {"memory": "32Mi"}}}]}
        }))
        .unwrap();
        let node = NodeFacts {
            host_ips: vec![IpAddr::from([10, 0, 0, 1])],
            allocatable: serde_json::from_value(serde_json::json!({"memory": "1Gi", "hugepages-2Mi": "4Mi"})).unwrap(),
        };
        assert_eq!(field(&pod, "metadata.labels", &[], &node).unwrap(), "a=\"1\"\nb=\"x\\\"y\"");
        assert_eq!(field(&pod, "metadata.labels['a']", &[], &node).unwrap(), "1");
        assert_eq!(field(&pod, "status.hostIP", &[], &node).unwrap(), "10.0.0.1");
        assert_eq!(field(&pod, "spec.host", &[], &node).unwrap(), "n");
        assert!(field(&pod, "spec.hostname", &[], &node).is_err());
        let read = |resource: &str, divisor: &str| {
            let selector = ResourceFieldSelector {
                container_name: Some("c".into()),
                divisor: Some(k8s_openapi::apimachinery::pkg::api::resource::Quantity(divisor.into())),
                resource: resource.into(),
            };
            super::resource(&pod, None, &selector, &node).unwrap()
        };
        assert_eq!(read("limits.cpu", "0"), "2");
        assert_eq!(read("limits.hugepages-2Mi", "0"), "0");
        assert_eq!(read("limits.cpu", "1m"), "1250");
        assert_eq!(read("requests.memory", "1Mi"), "32");
        assert_eq!(read("limits.memory", "0"), (1_u64 << 30).to_string());
    }
}
