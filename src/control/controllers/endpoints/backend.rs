//! What a Service has behind it: its pods as endpoints. Shared by EndpointSlices and Endpoints.

use std::cmp::Ordering;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::address::not_endpoint;
use coracle_apimachinery::client::{Informer, Object, Subscription};
use coracle_controller_runtime::Queue;
use serde::Deserialize;

/// Changes of pods are gathered for this long, so that a burst makes one update.
const BATCH_DELAY: Duration = Duration::from_millis(5);

/// The fields of a Service that matter here.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ServiceSpec {
    pub ports: Vec<ServicePort>,
    #[serde(rename = "clusterIP")]
    pub cluster_ip: String,
    pub ip_families: Vec<String>,
    pub publish_not_ready_addresses: bool,
    #[serde(rename = "type")]
    pub kind: String,
    pub traffic_distribution: Option<String>,
}

/// A port of a Service.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ServicePort {
    pub name: String,
    pub protocol: Option<String>,
    pub port: i32,
    pub target_port: Option<TargetPort>,
    pub app_protocol: Option<String>,
}

/// Number or name of a container's port.
#[derive(Debug, Deserialize)]
#[serde(untagged)]
pub enum TargetPort {
    Number(i32),
    Name(String),
}

impl ServiceSpec {
    /// Reads a cached Service.
    pub fn of(service: &Object) -> Result<ServiceSpec, serde_json::Error> {
        #[derive(Deserialize)]
        struct Service {
            #[serde(default)]
            spec: ServiceSpec,
        }
        Ok(service.decode::<Service>()?.spec)
    }

    /// Without an address of its own.
    pub fn is_headless(&self) -> bool {
        self.cluster_ip == "None"
    }

    /// Whether an address is set (`None` and the empty string are not).
    pub fn has_address(&self) -> bool {
        !self.cluster_ip.is_empty() && self.cluster_ip != "None"
    }
}

/// A pod behind a Service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServicePod {
    /// Empty for a node's DNS responder.
    pub name: String,
    pub uid: String,
    pub ips: Vec<String>,
    pub node: Option<String>,
    pub hostname: Option<String>,
    /// The pod is ready.
    pub serving: bool,
    /// When that last changed, in seconds since the epoch; 0 if unknown.
    pub ready_since: i64,
    /// The pod is being deleted.
    pub terminating: bool,
    pub ports: Ports,
}

/// The ports of a backend. Backends with the same ports share one list.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ports(pub Arc<[BackendPort]>);

impl Ord for Ports {
    fn cmp(&self, other: &Ports) -> Ordering {
        if Arc::ptr_eq(&self.0, &other.0) { Ordering::Equal } else { self.0.cmp(&other.0) }
    }
}

impl PartialOrd for Ports {
    fn partial_cmp(&self, other: &Ports) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl std::ops::Deref for Ports {
    type Target = [BackendPort];

    fn deref(&self) -> &[BackendPort] {
        &self.0
    }
}

/// Ports in all different lists of one Service. Named target ports can give each pod a list of its own.
pub const MAX_PORTS: usize = 50_000;

/// The numbers that a pod gives to named target ports, by name and protocol.
type NamedPorts = BTreeMap<(String, String), i32>;

/// The different lists of ports of one Service.
struct PortLists<'a> {
    spec: &'a ServiceSpec,
    /// Names and protocols of its named target ports.
    named: HashSet<(&'a str, &'a str)>,
    lists: HashMap<NamedPorts, Ports>,
}

impl<'a> PortLists<'a> {
    fn new(spec: &'a ServiceSpec) -> Self {
        let named = spec.ports.iter().filter_map(|port| match &port.target_port {
            Some(TargetPort::Name(name)) => Some((name.as_str(), port.protocol.as_deref().unwrap_or("TCP"))),
            _ => None,
        });
        PortLists { spec, named: named.collect(), lists: HashMap::new() }
    }

    /// The ports of a pod with these containers; `None` for a list past [`MAX_PORTS`].
    fn of(&mut self, containers: &[&Container]) -> Option<Ports> {
        let mut numbers = NamedPorts::new();
        for port in containers.iter().flat_map(|container| &container.ports) {
            let (name, protocol) = (port.name.as_str(), port.protocol.as_deref().unwrap_or("TCP"));
            if self.named.contains(&(name, protocol)) {
                numbers.entry((name.to_owned(), protocol.to_owned())).or_insert(port.container_port);
            }
        }
        if let Some(known) = self.lists.get(&numbers) {
            return Some(known.clone());
        }
        if (self.lists.len() + 1) * self.spec.ports.len() > MAX_PORTS {
            return None;
        }
        let ports = Ports(self.spec.ports.iter().filter_map(|port| backend_port(port, &numbers)).collect());
        self.lists.insert(numbers, ports.clone());
        Some(ports)
    }
}

/// A port of a backend.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BackendPort {
    pub name: String,
    pub protocol: String,
    pub port: i32,
    pub app_protocol: Option<String>,
}

#[derive(Deserialize)]
struct Pod {
    #[serde(default)]
    spec: PodSpec,
    #[serde(default)]
    status: PodStatus,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PodSpec {
    hostname: Option<String>,
    subdomain: Option<String>,
    containers: Vec<Container>,
    init_containers: Vec<Container>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Container {
    ports: Vec<ContainerPort>,
    restart_policy: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ContainerPort {
    name: String,
    container_port: i32,
    protocol: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PodStatus {
    #[serde(rename = "podIP")]
    pod_ip: String,
    #[serde(rename = "podIPs")]
    pod_ips: Vec<PodIp>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct PodIp {
    ip: String,
}

/// The pods that a Service's selector finds and that have an address and have not ended, ordered by name; and whether
/// some were left out for [`MAX_PORTS`].
pub fn backends(service: &Object, spec: &ServiceSpec, pods: &Informer, nodes: &Informer) -> (Vec<ServicePod>, bool) {
    let Some(selector) = service.selector.as_deref().filter(|selector| !selector.is_empty()) else {
        return (Vec::new(), false);
    };
    let found: Vec<Arc<Object>> = pods
        .read()
        .namespace(service.key.namespace())
        .filter(|pod| pod.pod.ip.is_some() && !pod.is_finished() && selector.matches(&pod.labels))
        .cloned()
        .collect();
    let mut lists = PortLists::new(spec);
    let mut backends = Vec::new();
    let mut is_cut = false;
    for pod in &found {
        match backend(service, &mut lists, pod) {
            Ok(Some(backend)) => backends.push(backend),
            Ok(None) => is_cut = true,
            Err(error) => crate::isolation::report(pods.resource(), pod, &error),
        }
    }
    if found.is_empty() {
        backends.extend(super::dns::for_pending_nodes(service, spec, nodes));
    }
    backends.extend(super::dns::responders(service, spec, nodes));
    (backends, is_cut)
}

fn backend(
    service: &Object,
    lists: &mut PortLists<'_>,
    object: &Object,
) -> Result<Option<ServicePod>, serde_json::Error> {
    let pod: Pod = object.decode()?;
    let mut ips: Vec<String> = pod.status.pod_ips.into_iter().map(|ip| ip.ip).collect();
    if ips.is_empty() {
        ips.push(pod.status.pod_ip);
    }
    // Pods with the host's network on a machine that has nothing but loopback.
    ips.retain(|ip| ip.parse().is_ok_and(|ip| not_endpoint(ip).is_empty()));
    let ours = pod.spec.subdomain.as_deref() == Some(service.key.name());
    let sidecars = pod.spec.init_containers.iter().filter(|init| init.restart_policy.as_deref() == Some("Always"));
    let containers: Vec<&Container> = pod.spec.containers.iter().chain(sidecars).collect();
    let Some(ports) = lists.of(&containers) else { return Ok(None) };
    Ok(Some(ServicePod {
        name: object.key.name().to_owned(),
        uid: object.uid.to_string(),
        ips,
        node: object.node.as_deref().map(str::to_owned),
        hostname: pod.spec.hostname.filter(|hostname| ours && !hostname.is_empty()),
        serving: object.pod.ready,
        ready_since: object.pod.ready_since,
        terminating: object.deleting.is_some(),
        ports,
    }))
}

/// `None` when no container has a port of the wanted name.
pub fn backend_port(port: &ServicePort, numbers: &NamedPorts) -> Option<BackendPort> {
    let protocol = port.protocol.as_deref().unwrap_or("TCP");
    let number = match &port.target_port {
        None | Some(TargetPort::Number(0)) => port.port,
        Some(TargetPort::Number(number)) => *number,
        Some(TargetPort::Name(name)) => *numbers.get(&(name.clone(), protocol.to_owned()))?,
    };
    Some(BackendPort {
        name: port.name.clone(),
        protocol: protocol.to_owned(),
        port: number,
        app_protocol: port.app_protocol.clone(),
    })
}

/// Asks for the Services that a changed pod is, or was, behind.
pub fn enqueue_services(queue: &Arc<Queue>, services: &Arc<Informer>, pods: &Arc<Informer>) -> Subscription {
    let (queue, services) = (queue.clone(), services.clone());
    pods.subscribe(move |delta| {
        if let (Some(old), Some(new)) = (&delta.old, &delta.new)
            && old.uid == new.uid
            && old.pod == new.pod
            && old.labels == new.labels
            && old.node == new.node
            && old.is_finished() == new.is_finished()
            && old.deleting.is_some() == new.deleting.is_some()
        {
            return;
        }
        let Some(latest) = delta.latest() else { return };
        for service in services.read().namespace(latest.key.namespace()) {
            let Some(selector) = service.selector.as_deref().filter(|selector| !selector.is_empty()) else { continue };
            if delta.states().any(|pod| selector.matches(&pod.labels)) {
                queue.add_after(service.key.clone(), BATCH_DELAY);
            }
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use coracle_apimachinery::client::object::parse;
    use coracle_apimachinery::client::resource::{NODES, PODS, SERVICES};
    use serde_json::json;

    #[test]
    fn named_ports_are_found_by_name_and_protocol_and_hostnames_belong_to_their_subdomain() {
        let service = json!({"metadata": {"name": "web", "namespace": "n"}, "spec": {"ports": [
            {"name": "http", "port": 80, "targetPort": "web"}, {"name": "dns", "port": 53, "protocol": "UDP", "targetPort": "web"},
            {"name": "raw", "port": 9, "targetPort": 7}, {"name": "same", "port": 5}]}});
        let service = parse(&SERVICES, service.to_string().as_bytes(), false).unwrap();
        let spec = ServiceSpec::of(&service).unwrap();
        let pod = json!({"metadata": {"name": "p", "namespace": "n", "uid": "u"}, "spec": {"hostname": "h", "subdomain": "web",
            "containers": [{"ports": [{"name": "web", "containerPort": 8080}]}]},
            "status": {"podIP": "10.0.0.1", "podIPs": [{"ip": "10.0.0.1"}, {"ip": "fd00::1"}]}});
        let pod = parse(&PODS, pod.to_string().as_bytes(), false).unwrap();
        let backend = backend(&service, &mut PortLists::new(&spec), &pod).unwrap().unwrap();
        let ports: Vec<(&str, i32)> = backend.ports.iter().map(|port| (port.name.as_str(), port.port)).collect();
        assert_eq!(ports, [("http", 8080), ("raw", 7), ("same", 5)]);
        assert_eq!((backend.hostname.as_deref(), backend.ips.len()), (Some("h"), 2));
    }

    #[test]
    fn pods_share_their_lists_of_ports_and_different_ones_are_bounded() {
        let mut ports = vec![serde_json::json!({"port": 80}); 9999];
        ports.push(serde_json::json!({"port": 81, "targetPort": "web"}));
        let spec: ServiceSpec = serde_json::from_value(serde_json::json!({"ports": ports})).unwrap();
        let mut lists = PortLists::new(&spec);
        let mut of = |number: i32| {
            let ports = vec![ContainerPort { name: "web".to_owned(), container_port: number, protocol: None }];
            lists.of(&[&Container { ports, restart_policy: None }])
        };
        let first = of(1).unwrap();
        assert_eq!(
            (2..=6).map(|number| Some(of(number)?[9999].port)).collect::<Vec<_>>(),
            [Some(2), Some(3), Some(4), Some(5), None]
        );
        assert!(Arc::ptr_eq(&first.0, &of(1).unwrap().0));
    }

    #[tokio::test]
    async fn an_undecodable_pod_gets_no_traffic_and_hides_no_other() {
        let (api, ..) = crate::testing::scripted(Vec::new());
        let [pods, nodes] = [&PODS, &NODES].map(|resource| api.informers().of(resource));
        for (name, hostname) in [("a", json!("a")), ("b", json!(1)), ("c", json!("c"))] {
            let pod = json!({"metadata": {"labels": {"app": "web"}}, "spec": {"hostname": hostname},
                "status": {"podIP": "10.42.0.2"}});
            crate::testing::cache(&api, &PODS, name, pod);
        }
        let service = json!({"metadata": {"namespace": "n", "name": "web"}, "spec": {"selector": {"app": "web"}}});
        let service = parse(&SERVICES, service.to_string().as_bytes(), false).unwrap();
        let (found, is_cut) = backends(&service, &ServiceSpec::default(), &pods, &nodes);
        assert_eq!(Vec::from_iter(found.iter().map(|pod| pod.name.as_str())), ["a", "c"]);
        assert!(!is_cut);
    }
}
