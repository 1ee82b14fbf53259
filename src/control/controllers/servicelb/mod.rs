//! Addresses for Services of type LoadBalancer. `loadBalancerClass` leaves a Service to others. No pods are made for it.
//!
//! | module | what it holds |
//! | --- | --- |
//! | `nodes` | the nodes' own addresses, as k3s's ServiceLB gives them |
//! | `holders` | the Services that had a port before the ingress proxy |
//! | `contest` | Services that another controller also serves |
//! | `pool` | addresses of `--loadbalancer-pool` |
//! | [`announce`] | which node answers for an address of the pool |

pub mod announce;
mod contest;
mod holders;
mod nodes;
mod pool;

use std::cell::LazyCell;
use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::client::resource::{CUSTOM_RESOURCE_DEFINITIONS, ENDPOINT_SLICES, NODES, SERVICES};
use coracle_apimachinery::client::{Api, ApiError, Informer, Key, Object, Subscription};
use coracle_apimachinery::failover::is_presumed_serving;
use coracle_apimachinery::json::{items, text};
use coracle_apimachinery::load_balancer::{AddressPool, METALLB_DEFINITION, OWN_PROVIDER};
use coracle_apimachinery::ordering::Gather;
use coracle_apimachinery::scan;
use coracle_controller_runtime::pass_writer::{PassWriter, Progress};
use coracle_controller_runtime::{Controller, EventType, Events, Next, Queue, Reconcile, ReconcileError, Term};
use futures::future::{BoxFuture, FutureExt};
use k8s_openapi::api::core::v1::{LoadBalancerIngress, LoadBalancerStatus, Node, Service, ServiceStatus};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::time::Instant;

use self::announce::Announcers;
use self::contest::{REWRITE_DELAY, Written};
use crate::isolation;
use crate::node::condition;

/// Upstream's label for nodes that load balancers leave out.
const EXCLUDED: &str = "node.kubernetes.io/exclude-from-external-load-balancers";
/// What a cloud controller manager puts on the Services that it serves.
pub(crate) const CLOUD_FINALIZER: &str = "service.kubernetes.io/load-balancer-cleanup";
/// The packets between nodes: service proxies leave this port alone, whatever a Service says.
const OVERLAY_PORT: (&str, i32) = ("UDP", 8472);
/// Changes within this time are one pass.
const BATCH_DELAY: Duration = Duration::from_millis(100);
/// Between passes while writes are postponed.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Where Services of type LoadBalancer get their addresses.
#[derive(Clone)]
pub enum LoadBalancers {
    /// From somebody else's controller.
    Foreign,
    /// They are the nodes' own.
    Nodes {
        /// The port of the API, which no load balancer may take.
        api_port: u16,
    },
    /// From a pool, whose addresses nodes announce.
    Pool {
        /// `--loadbalancer-pool`.
        pool: AddressPool,
        /// The way to the nodes.
        announcers: Arc<dyn Announcers>,
    },
}

/// Starts the loops.
pub fn start(term: &Term, source: &LoadBalancers) {
    holders::start(term, matches!(source, LoadBalancers::Nodes { .. }));
    match source {
        LoadBalancers::Foreign => return,
        LoadBalancers::Nodes { .. } => {}
        LoadBalancers::Pool { pool, announcers } => announce::start(term, pool, announcers),
    }
    let queue = Arc::new(Queue::default());
    let (services, nodes, slices) =
        (term.informers.of(&SERVICES), term.informers.of(&NODES), term.informers.of(&ENDPOINT_SLICES));
    let api = term.api("service-controller");
    let definitions = term.informers.of(&CUSTOM_RESOURCE_DEFINITIONS);
    let subscriptions = [&services, &nodes, &slices, &definitions].map(|informer| enqueue_all(&queue, informer)).into();
    term.start(Controller {
        name: "service-lb",
        queue,
        concurrency: 1,
        needs: vec![services.clone(), nodes.clone(), slices.clone(), definitions.clone()],
        subscriptions,
        reconcile: Arc::new(ServiceLb {
            events: term.recorder.events(&api, "service-controller"),
            api,
            services,
            nodes,
            slices,
            definitions,
            written: Arc::default(),
            source: source.clone(),
            refused: Mutex::default(),
            held: Mutex::default(),
            writer: PassWriter::default(),
            pending: Mutex::default(),
        }),
    });
}

/// Addresses and ports are shared between all Services, so there is one key for all of them.
fn enqueue_all(queue: &Arc<Queue>, informer: &Arc<Informer>) -> Subscription {
    let queue = queue.clone();
    informer.subscribe(move |_| queue.add_after(Key::new("", "all"), BATCH_DELAY))
}

struct ServiceLb {
    api: Api,
    events: Events,
    services: Arc<Informer>,
    nodes: Arc<Informer>,
    slices: Arc<Informer>,
    definitions: Arc<Informer>,
    /// By uid; empty with a pool, whose addresses must match what nodes announce.
    written: Arc<Mutex<HashMap<Box<str>, Written>>>,
    source: LoadBalancers,
    /// The last refusal of each Service, by uid: an event is recorded when it changes.
    refused: Mutex<HashMap<Box<str>, String>>,
    /// The ports of the Services that were not refused in the last pass, by uid.
    held: Mutex<HashMap<Box<str>, Ports>>,
    writer: PassWriter,
    /// The writes that went into the background. Their addresses count as assigned, so that no other Service gets them meanwhile.
    pending: Mutex<HashMap<Key, Pending>>,
}

struct Pending {
    /// The write can only succeed at this version of the Service.
    resource_version: u64,
    addresses: Vec<IpAddr>,
}

fn status(addresses: &[IpAddr]) -> ServiceStatus {
    let entry = |ip: &IpAddr| LoadBalancerIngress {
        ip: Some(ip.to_string()),
        ip_mode: Some("VIP".to_owned()),
        ..LoadBalancerIngress::default()
    };
    let ingress = (!addresses.is_empty()).then(|| addresses.iter().map(entry).collect());
    ServiceStatus { load_balancer: Some(LoadBalancerStatus { ingress }), conditions: None }
}

/// Whether load balancers may use a node.
fn may_balance(object: &Object, node: &Node) -> bool {
    let serves = condition(node, "Ready").is_some_and(|it| is_presumed_serving(&it.status, it.reason.as_deref()));
    serves && object.deleting.is_none() && object.labels.get(EXCLUDED).is_none()
}

/// A node's addresses of a type.
fn addresses(node: &Node, kind: &str) -> Vec<IpAddr> {
    let all = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
    all.filter(|address| address.type_ == kind).filter_map(|address| address.address.parse().ok()).collect()
}

/// The internal and external addresses of all nodes. A node that cannot be decoded still has its addresses.
fn addresses_of_all(nodes: &Informer) -> BTreeSet<IpAddr> {
    let nodes: Vec<Arc<Object>> = nodes.read().iter().cloned().collect();
    let mut all = BTreeSet::new();
    for node in &nodes {
        let node: Value = node.decode().unwrap_or_default();
        for entry in items(&node["status"]["addresses"]) {
            if matches!(text(entry, "type"), "InternalIP" | "ExternalIP") {
                all.extend(text(entry, "address").parse::<IpAddr>().ok());
            }
        }
    }
    all
}

fn ingress(service: &Service) -> Vec<IpAddr> {
    let balancer = service.status.as_ref().and_then(|status| status.load_balancer.as_ref());
    let ingress = balancer.and_then(|balancer| balancer.ingress.as_deref()).unwrap_or_default();
    ingress.iter().filter_map(|one| one.ip.as_ref()?.parse().ok()).collect()
}

fn is_load_balancer(service: &Service) -> bool {
    service.spec.as_ref().and_then(|spec| spec.type_.as_deref()) == Some("LoadBalancer")
}

/// Protocols and numbers.
type Ports = BTreeSet<(Option<String>, i32)>;

fn ports(service: &Service) -> Ports {
    let ports = service.spec.iter().flat_map(|spec| spec.ports.iter().flatten());
    ports.map(|port| (port.protocol.clone(), port.port)).collect()
}

/// Who comes first when two Services ask for one port or address: one that only keeps what it `held`, one that has addresses, then
/// the older. So no Service takes a port from another by a change of its own.
fn rank(object: &Object, service: &Service, held: Option<&Ports>) -> impl Ord + use<> {
    let keeps = held.is_some_and(|held| ports(service).is_subset(held));
    (!keeps, ingress(service).is_empty(), object.created, object.key.to_string())
}

/// Reads only the provider's ID, so that no other field can hide a cloud.
pub(crate) fn is_in_cloud(node: &Object) -> bool {
    let json = node.json();
    let id = scan::text(&json, &["spec", "providerID"]);
    id.is_some_and(|id| !id.starts_with(OWN_PROVIDER) && !id.starts_with("k3s://"))
}

/// Services that have a load balancer or had one, unless another controller serves them. Also the addresses of those
/// that cannot be decoded, which no other Service may get.
fn candidates(services: &Informer, nodes: &Informer) -> (Vec<(Arc<Object>, Service)>, BTreeSet<IpAddr>) {
    // Most Services have none: they are not decoded.
    let mentions = |object: &&Arc<Object>| object.mentions_any(&["\"LoadBalancer\"", "\"ingress\""]);
    let found: Vec<Arc<Object>> = services.read().iter().filter(mentions).cloned().collect();
    // One pass serves all namespaces, so the Services of one must not get it set aside.
    coracle_apimachinery::budget::allow_input(found.iter().map(|object| object.size()).sum());
    // Services that were exported from k3s have the finalizer too.
    let has_cloud = LazyCell::new(|| nodes.read().iter().any(|node| is_in_cloud(node)));
    let mut ours = Vec::new();
    let mut reserved = BTreeSet::new();
    for object in found {
        let Ok(service) = isolation::decode::<Service>(&SERVICES, &object) else {
            let service: Value = object.decode().unwrap_or_default();
            let entries = items(&service["status"]["loadBalancer"]["ingress"]);
            reserved.extend(entries.filter_map(|entry| text(entry, "ip").parse::<IpAddr>().ok()));
            continue;
        };
        let spec = service.spec.as_ref();
        let is_clouds = object.finalizers.iter().any(|name| &**name == CLOUD_FINALIZER) && *has_cloud;
        if spec.is_some_and(|spec| spec.load_balancer_class.is_none()) && object.deleting.is_none() && !is_clouds {
            ours.push((object, service));
        }
    }
    (ours, reserved)
}

/// EndpointSlices by the key of their Service.
type Slices = HashMap<String, Vec<Arc<Object>>>;

fn by_service(slices: &Informer) -> Slices {
    let mut found = Slices::new();
    for slice in slices.read().iter() {
        if let Some(name) = slice.labels.get("kubernetes.io/service-name") {
            found.entry(format!("{}/{name}", slice.key.namespace())).or_default().push(Arc::clone(slice));
        }
    }
    found
}

/// With `externalTrafficPolicy: Local` the nodes with ready endpoints, as no other may answer.
fn only_nodes(slices: &Slices, object: &Object, service: &Service) -> Option<BTreeSet<String>> {
    if service.spec.as_ref().and_then(|spec| spec.external_traffic_policy.as_deref()) != Some("Local") {
        return None;
    }
    let own = slices.get(&format!("{}/{}", object.key.namespace(), object.key.name())).into_iter().flatten();
    let mut nodes = BTreeSet::new();
    for slice in own {
        let Ok(slice) = isolation::decode::<EndpointSlice>(&ENDPOINT_SLICES, slice) else { continue };
        let ready = |ready: Option<bool>| ready.unwrap_or(true);
        let endpoints =
            slice.endpoints.into_iter().flatten().filter(|one| ready(one.conditions.as_ref().and_then(|c| c.ready)));
        nodes.extend(endpoints.filter_map(|endpoint| endpoint.node_name));
    }
    Some(nodes)
}

impl ServiceLb {
    async fn sync(&self) -> Result<Next, ReconcileError> {
        self.writer.begin();
        let result = self.pass().await;
        if !self.writer.end() {
            return result;
        }
        // The backoff of one Service must not delay those that are postponed.
        if let Err(error) = result {
            tracing::warn!(error = &error as &dyn std::error::Error, "failed to update a load balancer; retrying");
        }
        Ok(Next::After(POLL_INTERVAL))
    }

    /// A pending write may still be denied, so the addresses that it gives up are `reserved`.
    fn assume_pending(&self, services: &mut [(Arc<Object>, Service)], reserved: &mut BTreeSet<IpAddr>) {
        let mut pending = self.pending.lock();
        pending.retain(|key, _| self.writer.is_postponed(key));
        for (object, service) in services {
            if let Some(write) = pending.get(&object.key)
                && write.resource_version == object.resource_version
            {
                reserved.extend(ingress(service).into_iter().filter(|ip| !write.addresses.contains(ip)));
                service.status = Some(status(&write.addresses));
            }
        }
    }

    async fn pass(&self) -> Result<Next, ReconcileError> {
        let (mut services, mut reserved) = candidates(&self.services, &self.nodes);
        self.assume_pending(&mut services, &mut reserved);
        let (mut balanced, others): (Vec<_>, Vec<_>) =
            services.into_iter().partition(|(_, service)| is_load_balancer(service));
        // One Service that cannot be written must not keep the others waiting.
        let mut result: Result<Next, ReconcileError> = Ok(Next::Done);
        for (object, _) in others.iter().filter(|(_, service)| !ingress(service).is_empty()) {
            if !self.writer.is_postponed(&object.key)
                && let Err(error) = self.write_status(object, Vec::new()).await
            {
                result = Err(error.into());
            }
        }
        if self.uses_nodes() && self.definitions.get(&Key::new("", METALLB_DEFINITION)).is_some() {
            let own = addresses_of_all(&self.nodes);
            balanced.retain(|(_, service)| !contest::is_metallbs(service, &|ip| own.contains(ip)));
        }
        if balanced.is_empty() {
            self.refused.lock().clear();
            self.written.lock().clear();
            return result;
        }
        balanced.sort_by_cached_key(|(object, service)| rank(object, service, self.held.lock().get(&object.uid)));
        let assigned = self.assign(&balanced, reserved);
        let placed = balanced.iter().zip(&assigned).filter(|(_, addresses)| addresses.is_ok());
        *self.held.lock() = placed.map(|((object, service), _)| (object.uid.clone(), ports(service))).collect();
        for ((object, service), addresses) in balanced.iter().zip(assigned) {
            match self.write(object, service, addresses).await {
                Ok(Next::Done) => {}
                other => result = result.and(other),
            }
        }
        let alive: BTreeSet<&str> = balanced.iter().map(|(object, _)| &*object.uid).gather();
        self.refused.lock().retain(|uid, _| alive.contains(&**uid));
        self.written.lock().retain(|uid, _| alive.contains(&**uid));
        result
    }

    fn uses_nodes(&self) -> bool {
        matches!(self.source, LoadBalancers::Nodes { .. })
    }

    /// The addresses of each Service, or why it has none.
    fn assign(
        &self,
        services: &[(Arc<Object>, Service)],
        mut reserved: BTreeSet<IpAddr>,
    ) -> Vec<Result<Vec<IpAddr>, String>> {
        let nodes: Vec<Arc<Object>> = self.nodes.read().iter().cloned().collect();
        let api_port = match &self.source {
            LoadBalancers::Pool { pool, .. } => {
                let requests: Vec<_> = services
                    .iter()
                    .map(|(object, service)| pool::Request::of(object.key.to_string(), service))
                    .collect();
                reserved.extend(addresses_of_all(&self.nodes));
                return pool::assign(pool, &reserved, &requests);
            }
            LoadBalancers::Nodes { api_port } => i32::from(*api_port),
            LoadBalancers::Foreign => return Vec::new(),
        };
        let nodes: Vec<nodes::Candidate> = nodes.iter().filter_map(|node| nodes::candidate(node)).collect();
        let slices = by_service(&self.slices);
        let holders = holders::stored(&self.services).map(|(_, holders)| holders).unwrap_or_default();
        let request = |(object, service): &(Arc<Object>, Service)| {
            nodes::Request::of(object, service, only_nodes(&slices, object, service), &holders)
        };
        let requests: Vec<nodes::Request> = services.iter().map(request).collect();
        nodes::assign(&requests, &nodes, api_port)
    }

    async fn write(
        &self,
        object: &Arc<Object>,
        service: &Service,
        addresses: Result<Vec<IpAddr>, String>,
    ) -> Result<Next, ReconcileError> {
        let addresses = match addresses {
            Ok(addresses) => {
                self.refused.lock().remove(&object.uid);
                addresses
            }
            Err(reason) => {
                let before = self.refused.lock().insert(object.uid.clone(), reason.clone());
                if before.as_ref() != Some(&reason) {
                    let text = format!("Error syncing load balancer: {reason}");
                    self.events.record(&SERVICES, object, EventType::Warning, "SyncLoadBalancerFailed", text);
                }
                Vec::new()
            }
        };
        if self.writer.is_postponed(&object.key) {
            return Ok(Next::Done);
        }
        let before = ingress(service);
        if before == addresses {
            if self.uses_nodes() {
                self.written.lock().insert(object.uid.clone(), Written { addresses, at: Instant::now() });
            }
            return Ok(Next::Done);
        }
        if self.written.lock().get(&object.uid).is_some_and(|written| written.yields(&before, &addresses)) {
            return Ok(if before.is_empty() { Next::After(REWRITE_DELAY) } else { Next::Done });
        }
        self.write_status(object, addresses).await?;
        Ok(Next::Done)
    }

    async fn write_status(&self, object: &Arc<Object>, addresses: Vec<IpAddr>) -> Result<(), ApiError> {
        match self.writer.write(&object.key, self.request(object.clone(), addresses.clone())).await {
            Progress::Ended(result) => result,
            Progress::InBackground => {
                let write = Pending { resource_version: object.resource_version, addresses };
                self.pending.lock().insert(object.key.clone(), write);
                Ok(())
            }
        }
    }

    fn request(&self, object: Arc<Object>, addresses: Vec<IpAddr>) -> BoxFuture<'static, Result<(), ApiError>> {
        let api = self.api.clone();
        let events = self.events.clone();
        let written = self.uses_nodes().then(|| self.written.clone());
        Box::pin(async move {
            api.update_status(&SERVICES, &object, &json!(status(&addresses))).await?;
            if !addresses.is_empty() {
                let text = format!("Ensured load balancer with addresses {addresses:?}");
                events.record(&SERVICES, &object, EventType::Normal, "EnsuredLoadBalancer", text);
            }
            if let Some(written) = written {
                written.lock().insert(object.uid.clone(), Written { addresses, at: Instant::now() });
            }
            Ok(())
        })
    }
}

impl Reconcile for ServiceLb {
    fn reconcile<'a>(&'a self, _: &'a Key) -> BoxFuture<'a, Result<Next, ReconcileError>> {
        self.sync().boxed()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use coracle_apimachinery::client::object::parse;

    #[test]
    fn a_service_that_has_a_port_keeps_it_against_older_ones() {
        let service = |name: &str, created: &str, addresses: serde_json::Value| {
            let value = json!({"metadata": {"name": name, "namespace": "n", "uid": name, "creationTimestamp": created},
                "status": {"loadBalancer": {"ingress": addresses}}});
            let object = parse(&SERVICES, value.to_string().as_bytes(), false).unwrap();
            let service: Service = object.decode().unwrap();
            (object, service)
        };
        let (first, second) = ("2026-01-01T00:00:01Z", "2026-01-01T00:00:02Z");
        let mut all = [
            service("a-later", second, json!([{"ip": "192.0.2.1"}])),
            service("b-new", first, json!([])),
            service("c-has", first, json!([{"ip": "192.0.2.1"}])),
        ];
        let mut order = |holder: &str| {
            let held = Ports::new();
            all.sort_by_cached_key(|(object, service)| {
                rank(object, service, (&*object.uid == holder).then_some(&held))
            });
            all.each_ref().map(|(object, _)| object.key.to_string())
        };
        assert_eq!(order(""), ["n/c-has", "n/a-later", "n/b-new"]);
        assert_eq!(order("a-later"), ["n/a-later", "n/c-has", "n/b-new"]);
    }

    #[tokio::test]
    async fn a_service_that_cannot_be_decoded_keeps_its_address_and_hides_no_other() {
        let (api, _, _) = crate::testing::scripted(Vec::new());
        let [services, nodes] = [&SERVICES, &NODES].map(|resource| api.informers().of(resource));
        for (name, ip, conditions) in
            [("bad", "192.0.2.1", json!(1)), ("timeless", "192.0.2.2", json!([{"lastTransitionTime": null}]))]
        {
            let service = json!({"metadata": {"namespace": "n", "name": name, "uid": name, "resourceVersion": "1"},
                "spec": {}, "status": {"conditions": conditions, "loadBalancer": {"ingress": [{"ip": ip}]}}});
            let object = coracle_apimachinery::client::object::parse(&SERVICES, service.to_string().as_bytes(), false);
            api.informers().observe_object(&SERVICES, &Arc::new(object.unwrap()));
        }
        let (readable, reserved) = candidates(&services, &nodes);
        assert_eq!(Vec::from_iter(readable.iter().map(|(object, _)| object.key.name())), ["timeless"]);
        assert_eq!(reserved, BTreeSet::from([IpAddr::from([192, 0, 2, 1])]));
    }

    #[tokio::test]
    async fn an_undecodable_node_keeps_its_addresses_and_its_cloud() {
        let (api, _, _) = crate::testing::scripted(Vec::new());
        let node = json!({"spec": {"unschedulable": "yes", "providerID": "aws:///a"},
            "status": {"addresses": [{"type": "InternalIP", "address": "192.0.2.1"}]}});
        crate::testing::cache(&api, &NODES, "bad", node);
        let nodes = api.informers().of(&NODES);
        assert_eq!(addresses_of_all(&nodes), BTreeSet::from([IpAddr::from([192, 0, 2, 1])]));
        assert!(is_in_cloud(&nodes.get(&Key::new("", "bad")).unwrap()));
    }
}
