//! The TCP ports that this node's pods declare on the host.
//!
//! The watch sees a pod when the kubelet does, so a port is free long before the pod's containers start.

use std::collections::BTreeMap;

use coracle_apimachinery::client::Client;
use coracle_apimachinery::client::resource::PODS;
use coracle_apimachinery::client::watch::{Event, RawObject, Target, Watcher};
use coracle_apimachinery::json::{self, items};
use serde_json::Value;

pub(super) struct PodPorts {
    watcher: Watcher,
    /// By `namespace/name`; `None` until the first list has ended.
    ports: Option<BTreeMap<String, Vec<u16>>>,
    /// The list in progress.
    listed: Option<BTreeMap<String, Vec<u16>>>,
}

impl PodPorts {
    pub(super) fn new(client: Client, node_name: &str) -> Self {
        let target = Target::all(PODS.collection("")).with_fields(format!("spec.nodeName={node_name}"));
        Self { watcher: Watcher::new(client, target), ports: None, listed: None }
    }

    pub(super) fn is_listed(&self) -> bool {
        self.ports.is_some()
    }

    /// Goes by these pods until a server lists them.
    pub(super) fn assume(&mut self, pods: &[Value]) {
        let name =
            |pod| format!("{}/{}", json::text_at(pod, "/metadata/namespace"), json::text_at(pod, "/metadata/name"));
        self.ports.get_or_insert_default().extend(pods.iter().map(|pod| (name(pod), host_ports(pod))));
    }

    pub(super) fn holder(&self, port: u16) -> Option<&str> {
        self.ports.iter().flatten().find(|(_, ports)| ports.contains(&port)).map(|(pod, _)| pod.as_str())
    }

    /// Cancel safe.
    pub(super) async fn changed(&mut self) {
        loop {
            let (object, ports) = match self.watcher.next().await {
                Event::Restarted => {
                    self.listed = Some(BTreeMap::new());
                    continue;
                }
                Event::Synced => {
                    self.ports = self.listed.take().or_else(|| self.ports.take());
                    return;
                }
                Event::Applied(object) => {
                    let ports = host_ports(&json::from_slice(&object.json).unwrap_or_default());
                    (object, ports)
                }
                Event::Deleted(object) => (object, Vec::new()),
            };
            if self.set(&object, ports) && self.listed.is_none() {
                return;
            }
        }
    }

    fn set(&mut self, pod: &RawObject, ports: Vec<u16>) -> bool {
        let Some(known) = self.listed.as_mut().or(self.ports.as_mut()) else { return false };
        let key = format!("{}/{}", pod.namespace, pod.name);
        if ports.is_empty() { known.remove(&key).is_some() } else { known.insert(key, ports.clone()) != Some(ports) }
    }
}

fn host_ports(pod: &Value) -> Vec<u16> {
    if matches!(pod["status"]["phase"].as_str(), Some("Succeeded" | "Failed")) {
        return Vec::new();
    }
    let spec = &pod["spec"];
    let field = if spec["hostNetwork"] == true { "containerPort" } else { "hostPort" };
    let ports = items(&spec["containers"]).chain(items(&spec["initContainers"])).flat_map(|one| items(&one["ports"]));
    let tcp = ports.filter(|port| port["protocol"].as_str().is_none_or(|protocol| protocol == "TCP"));
    tcp.filter_map(|port| u16::try_from(port[field].as_u64()?).ok()).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_pod_holds_its_tcp_ports_on_the_host_until_it_has_finished() {
        let ports = json!([{"containerPort": 8080, "hostPort": 80}, {"containerPort": 443, "hostPort": 443, "protocol": "UDP"}]);
        let mut pod =
            json!({"spec": {"containers": [{"ports": ports}], "initContainers": [{"ports": [{"containerPort": 81}]}]}});
        assert_eq!(host_ports(&pod), [80]);
        pod["spec"]["hostNetwork"] = true.into();
        assert_eq!(host_ports(&pod), [8080, 81]);
        pod["status"]["phase"] = "Failed".into();
        assert!(host_ports(&pod).is_empty());
    }
}
