//! Connections that a NetworkPolicy has dropped, or that went to an address without a pod or Service.

use std::cell::RefCell;
use std::collections::{BTreeMap, HashMap, HashSet};

use coracle_apimachinery::ordering::Order;
use coracle_common::evidence::connection::{Connection, Outcome, Peer};
use coracle_common::findings::Code;

use super::attempts::RECENT;
use super::list;
use super::logs::Topic;
use super::pods::Subject;
use crate::cluster::Cluster;
use crate::faults::{Fault, FaultId, Faults};
use crate::kind::Kind;
use crate::model::network::{NetworkPolicy, Service};
use crate::model::pod::Pod;
use crate::reference::Ref;

/// Destinations or clients that are examined for one workload.
const PEERS_MAX: usize = 8;

/// None if they are not known.
type Policies<'a> = Option<Vec<&'a NetworkPolicy>>;

/// The objects of the snapshot by their address. The reader of the findings may see all of them.
pub(super) struct Addresses<'a> {
    pub pods: HashMap<&'a str, &'a Pod>,
    pub services: HashMap<&'a str, &'a Service>,
    /// By owner and direction, so that clients cannot use up the comparisons of their destination's namespace.
    policies: RefCell<HashMap<(Ref<'a>, &'static str), Policies<'a>>>,
}

/// One entry of the evidence, with its pod.
struct Attempt<'c, 'a> {
    subject: Subject<'c, 'a>,
    entry: &'a Connection,
    addresses: &'c Addresses<'a>,
}

pub(super) fn apply<'a>(cluster: &Cluster<'a>, faults: &mut Faults<'a>) {
    let mut entries: Vec<&Connection> =
        cluster.all_evidence().flat_map(|it| it.failed_connections.iter().chain(&it.dropped_clients)).collect();
    if entries.is_empty() {
        return;
    }
    // A symptom keeps its first explanation. Nothing works without names, and applications need the cluster more than the internet.
    entries.order_by_key(|entry| (entry.peer, std::cmp::Reverse(entry.outcome), &entry.address, entry.port));
    let addresses = Addresses::new(cluster);
    let mut examined: BTreeMap<(Ref, Outcome), HashSet<(&str, u16)>> = BTreeMap::new();
    let mut unexplained: HashMap<Ref, FaultId> = HashMap::new();
    for entry in entries {
        let Some(subject) = Subject::of_attempt(cluster, &entry.namespace, &entry.pod, entry.age) else { continue };
        let attempt = Attempt { subject, entry, addresses: &addresses };
        let symptom = attempt.symptom(faults);
        let peers = examined.entry((subject.owner, entry.outcome)).or_default();
        if peers.len() >= PEERS_MAX && !peers.contains(&(&entry.address, entry.port)) {
            continue;
        }
        let is_new = peers.insert((&entry.address, entry.port));
        if (symptom.is_some() || (is_new && entry.age <= RECENT))
            && let Some(fault) = attempt.examine(symptom, faults)
            && entry.outcome != Outcome::IngressDropped
            && !faults.get(fault).finding.is_problem()
        {
            unexplained.entry(subject.owner).or_insert(fault);
        }
    }
    show_to_callers(cluster, &addresses, &unexplained, faults);
}

/// A backend without a route or a probe has no symptom of its own, so its advice is also shown with a caller that fails.
fn show_to_callers<'a>(
    cluster: &Cluster<'a>,
    addresses: &Addresses<'a>,
    advice: &HashMap<Ref<'a>, FaultId>,
    faults: &mut Faults<'a>,
) {
    let mut examined = HashSet::new();
    for call in cluster.all_evidence().flat_map(|evidence| &evidence.calls).filter(|_| !advice.is_empty()) {
        let Some(caller) = Subject::of_attempt(cluster, &call.namespace, &call.pod, call.age) else { continue };
        let Some(&service) = addresses.services.get(&*call.address) else { continue };
        let is_failing = faults.symptom(caller.pod.id(), caller.owner).is_some();
        // A caller in another namespace must not use up the comparisons of this one.
        if is_failing && service.id().namespace == call.namespace && examined.insert((caller.owner, service.id())) {
            let backends = cluster.select(service).unwrap_or_default().pods;
            if let Some(fault) = backends.iter().find_map(|pod| advice.get(&cluster.owner(pod))) {
                faults.affect(*fault, caller.owner);
            }
        }
    }
}

impl<'a> Addresses<'a> {
    pub(super) fn new(cluster: &Cluster<'a>) -> Self {
        let pods = cluster.all.pods.iter().filter(|pod| pod.is_active() && !pod.spec.host_network);
        Addresses {
            pods: pods.map(|pod| (&*pod.address, pod)).collect(),
            services: cluster.all.services.iter().map(|service| (&*service.spec.cluster_ip, service)).collect(),
            policies: RefCell::default(),
        }
    }
}

impl<'a> Attempt<'_, 'a> {
    /// The failure that this attempt can explain. A client that is kept out makes no pod fail, but the proxy's requests do fail.
    fn symptom(&self, faults: &Faults<'a>) -> Option<FaultId> {
        let symptom = self.subject.symptom_of_attempt(faults, self.entry.age)?;
        let is_related = match (self.entry.outcome, self.entry.peer) {
            (Outcome::IngressDropped, Peer::IngressProxy) => {
                faults.get(symptom).code == Code::RequestsFailing && !faults.is_of_caller(symptom, self.subject.owner)
            }
            (Outcome::IngressDropped, _) => false,
            // Many programs send telemetry or look for updates, and work without either.
            (Outcome::EgressDropped, Peer::Other) => self.subject.log_fits(faults, symptom, Topic::Network),
            _ => true,
        };
        is_related.then_some(symptom)
    }

    fn examine(&self, symptom: Option<FaultId>, faults: &mut Faults<'a>) -> Option<FaultId> {
        let fault = match self.entry.outcome {
            Outcome::EgressDropped => self.egress(symptom, faults),
            Outcome::DroppedAtDestination => self.at_destination(),
            Outcome::IngressDropped => self.ingress(faults),
            Outcome::NoService => self.no_service(symptom, faults),
            Outcome::NoPod => self.no_pod(),
            Outcome::Connected | Outcome::Unknown => None,
        }?;
        Some(faults.suspect(fault, symptom))
    }

    fn egress(&self, symptom: Option<FaultId>, faults: &mut Faults<'a>) -> Option<Fault<'a>> {
        let policies = self.policies(self.subject.pod, "Egress")?;
        let what = format!("cannot connect to {} of {}", self.port(), self.peer());
        if self.entry.peer != Peer::Dns {
            return Some(self.dropped(&what, &policies, "egress", "that destination and port"));
        }
        // The rule about objects has the same remedy, and covers all workloads of the policy.
        let known = policies.iter().find_map(|policy| faults.find(Code::DnsDenied, policy.id()));
        match (known, symptom) {
            (Some(known), Some(symptom)) if faults.get(known).finding.is_problem() => {
                faults.explain(symptom, known);
                None
            }
            (Some(_), None) => None,
            _ => Some(self.dropped(&what, &policies, "egress", "port 53 in kube-system, with UDP and TCP")),
        }
    }

    fn at_destination(&self) -> Option<Fault<'a>> {
        let policies = match self.other_pod() {
            Some(pod) => self.policies(pod, "Ingress")?,
            None => Vec::new(),
        };
        let what = format!("cannot connect to {} of {}", self.port(), self.peer());
        Some(self.dropped(&what, &policies, "ingress", "this client and that port"))
    }

    fn ingress(&self, faults: &Faults<'a>) -> Option<Fault<'a>> {
        // A client that the reader can see has the finding.
        if self.other_pod().is_some() {
            return None;
        }
        let policies = self.policies(self.subject.pod, "Ingress")?;
        let is_reported = |policy: &&NetworkPolicy| {
            faults.of(policy.id()).is_some_and(|it| faults.get(it).code == Code::TrafficDenied)
        };
        let source = match self.entry.peer {
            Peer::IngressProxy if policies.iter().any(is_reported) => return None,
            Peer::IngressProxy => "that port from the namespaceSelector kubernetes.io/metadata.name=kube-system",
            Peer::Pod => "that port from the client's namespace",
            Peer::Dns | Peer::Other => "that port from an ipBlock with the client's address",
        };
        // Nothing is lost where a scanner tries a port that the pod does not offer. The diagnosis itself tries only such
        // ports of an isolated pod.
        let mut ports = self.subject.pod.spec.ports();
        let is_offered = ports.any(|it| it.container_port == self.entry.port && it.protocol() == self.entry.protocol);
        let what = format!("does not get the connections of {} to its {}", self.peer(), self.port());
        let matters = self.entry.peer != Peer::Other || is_offered;
        matters.then(|| self.dropped(&what, &policies, "ingress", source))
    }

    fn no_service(&self, symptom: Option<FaultId>, faults: &mut Faults<'a>) -> Option<Fault<'a>> {
        let Attempt { subject, entry, addresses } = *self;
        let Some(&service) = addresses.services.get(&*entry.address) else {
            let what =
                format!("connects to {} of {}, where no Service has a ready endpoint", self.port(), entry.address);
            let remedy = "if a Service of another namespace has that address, check its ports and pods; \
                          if the Service was created again, restart the pods that know its former address, and use its name";
            return Some(subject.fault(Code::AddressUnused, what, remedy));
        };
        let (id, ports) = (service.id(), &service.spec.ports);
        if !subject.cluster.affords(&entry.namespace, ports.len()) {
            return None;
        }
        if !ports.iter().any(|port| port.port == entry.port && port.protocol() == entry.protocol) {
            let offered = list(ports.iter().map(|port| format!("{} port {}", port.protocol(), port.port)));
            let what = format!("connects to {} of {id}, which has only {offered}", self.port());
            let remedy = "correct the port in the client's settings, or add it to the Service";
            return Some(subject.fault(Code::AddressUnused, what, remedy).related(id));
        }
        if subject.cluster.is_served(service) {
            return None;
        }
        if let Some(cause) = faults.of_backend(id) {
            faults.explain(symptom?, cause);
            return None;
        }
        // Every restart of a single replica leaves a Service without endpoints for a moment.
        let is_scaled_to_zero = || subject.cluster.select(service).is_some_and(|it| it.is_scaled_to_zero());
        // A caller in another namespace must not use up the comparisons of this one.
        let matters = symptom.is_some() || (id.namespace == entry.namespace && is_scaled_to_zero());
        (matters && subject.cluster.knows(Kind::EndpointSlice, id.namespace)).then(|| {
            let what = format!("connects to {id}, which has no ready endpoints");
            subject.fault(Code::AddressUnused, what, "start the pods of that Service, or wait for them").related(id)
        })
    }

    fn no_pod(&self) -> Option<Fault<'a>> {
        self.other_pod().is_none().then(|| {
            let what = format!("connects to the pod address {}, where no pod is reachable", self.entry.address);
            let remedy = "a pod's address changes when it is replaced: use the name of a Service with a cluster IP, \
                          or restart the client so that it resolves the name again";
            self.subject.fault(Code::AddressUnused, what, remedy)
        })
    }

    /// The policies that isolate a pod, which are empty if they are not known. None if no policy does so any more.
    fn policies(&self, pod: &'a Pod, direction: &'static str) -> Option<Vec<&'a NetworkPolicy>> {
        let cluster = self.subject.cluster;
        let mut known = self.addresses.policies.borrow_mut();
        match known.entry((cluster.owner(pod), direction)).or_insert_with(|| cluster.policies_of(pod, direction)) {
            Some(policies) => (!policies.is_empty()).then(|| policies.clone()),
            None => Some(Vec::new()),
        }
    }

    /// Policies only allow, so a drop is the work of all that select the pod.
    fn dropped(&self, what: &str, policies: &[&'a NetworkPolicy], direction: &str, allowed: &str) -> Fault<'a> {
        let remedy = format!("if that connection is intended, add an {direction} rule for {allowed}");
        let Some(first) = policies.first().map(|policy| policy.id()) else {
            let what = format!("{what}: no {direction} rule of that pod's NetworkPolicies allows it");
            return self.subject.fault(Code::ConnectionDropped, what, remedy);
        };
        let names = list(policies.iter().map(|policy| policy.id()));
        let what = format!("{what}: no {direction} rule of {names} allows it");
        self.subject.fault(Code::ConnectionDropped, what, remedy).related(first).command(first.edit())
    }

    fn other_pod(&self) -> Option<&'a Pod> {
        self.addresses.pods.get(&*self.entry.address).copied()
    }

    fn port(&self) -> String {
        format!("{} port {}", self.entry.protocol, self.entry.port)
    }

    fn peer(&self) -> String {
        let address = &self.entry.address;
        match (self.entry.peer, self.other_pod()) {
            (Peer::Dns, _) => "the cluster DNS".to_owned(),
            (Peer::IngressProxy, _) => "the ingress proxy".to_owned(),
            (_, Some(pod)) => self.subject.cluster.owner(pod).to_string(),
            (Peer::Pod, None) => format!("the pod at {address}"),
            (Peer::Other, None) if self.entry.port == 6443 && self.entry.outcome == Outcome::EgressDropped => {
                format!("{address} (the usual port of the API)")
            }
            (Peer::Other, None) => address.clone(),
        }
    }
}
