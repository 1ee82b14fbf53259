//! Services whose target port is not the one on which their pods listen.
//!
//! A program may listen on a port that its container does not declare, and the reverse, so a connection decides where one is
//! possible. Databases count connections without a login against the client, so only ports that appear wrong or serve HTTP get one.

use std::collections::HashSet;

use coracle_apimachinery::ordering::Order;
use coracle_common::findings::{Code, Reference};

use super::{OVERDUE, SETTLED, labels, list};
use crate::cluster::Cluster;
use crate::faults::{Fault, Faults};
use crate::model::Port;
use crate::model::network::{Service, ServicePort};
use crate::model::pod::Pod;
use crate::reference::Ref;
use crate::report::Unchecked;
use crate::snapshot::{Outcome, Probe};

const PROBES_MAX: usize = 64;
/// Workloads behind one Service that are examined, each by one pod.
const SAMPLES_MAX: usize = 4;
const HTTP_PORTS: [u16; 8] = [80, 443, 3000, 5000, 8000, 8080, 8443, 9090];
/// MySQL blocks a host after 100 aborted connections.
const MYSQL: u16 = 3306;

/// One port of a Service on one of its ready pods.
struct Check<'a> {
    service: &'a Service,
    port: &'a ServicePort,
    pod: &'a Pod,
    /// None for a name that the pod lacks.
    number: Option<u16>,
    is_declared: bool,
    is_routed: bool,
}

pub(crate) fn probes(cluster: &Cluster<'_>, is_wanted: &dyn Fn(&Reference) -> bool) -> Vec<Probe> {
    let services = cluster.all.services.iter().filter(|service| is_wanted(&service.id().to_reference()));
    let mut checks: Vec<Check> = services.flat_map(|service| checks(cluster, service)).collect();
    // A policy would drop such a probe, which then could not be told from the connection of a client.
    checks.retain(|check| check.is_suspect() || !check.is_isolated(cluster));
    checks.order_by_key(|check| (!check.is_suspect(), !check.is_routed));
    let mut seen = HashSet::new();
    let mut probes: Vec<Probe> = checks.iter().filter_map(Check::probe).filter(|it| seen.insert(it.clone())).collect();
    probes.take_turns(|probe| probe.namespace.clone());
    probes.truncate(PROBES_MAX);
    probes
}

/// The Services whose probes have no result. The caller does not tell why, so the reason lists what is possible.
pub(crate) fn untried<'a>(cluster: &Cluster<'a>, is_within: &dyn Fn(Ref<'a>) -> bool) -> Option<Unchecked> {
    let untried: Vec<_> = cluster.untried.take().into_iter().filter(|(service, ..)| is_within(*service)).collect();
    let (_, pod, port) = untried.first()?;
    let count = untried.iter().map(|(_, pod, port)| (pod, port)).collect::<HashSet<_>>().len();
    let others = if count > 1 { format!(" and {} more", count - 1) } else { String::new() };
    let mut reason = format!(
        "no connection to port {port} of {pod}{others}: the pod is unreachable, the right to get pods/proxy is missing, or the API server cannot test ports"
    );
    if count + cluster.all.outcomes.len() > PROBES_MAX {
        reason = format!("{reason}; one diagnosis tries at most {PROBES_MAX} ports");
    }
    let mut objects: Vec<Reference> = untried.iter().map(|(service, ..)| service.to_reference()).collect();
    objects.dedup();
    Some(Unchecked { objects, ..Unchecked::new("ports", reason) })
}

pub(super) fn apply<'a>(cluster: &Cluster<'a>, faults: &mut Faults<'a>) {
    for service in &cluster.all.services {
        let checks = checks(cluster, service);
        let verdicts: Vec<Option<Fault>> = checks.iter().map(|check| check.judge(cluster)).collect();
        let is_all_wrong = verdicts.iter().all(Option::is_some);
        let working: Vec<&Check> =
            checks.iter().zip(&verdicts).filter(|(_, it)| it.is_none()).map(|(it, _)| it).collect();
        for (index, fault) in verdicts.into_iter().enumerate() {
            let (check, Some(fault)) = (&checks[index], fault) else { continue };
            // Pods that lack a named port are no endpoints of it, which does no harm while others have it.
            let is_served = |other: &Check| std::ptr::eq(other.port, check.port) && other.number.is_some();
            let meant = working.iter().find(|other| std::ptr::eq(other.port, check.port));
            let is_refused = fault.finding.is_problem();
            if let Some(meant) =
                meant.filter(|meant| check.number.is_some() && !check.is_declared && (is_refused || meant.is_declared))
            {
                faults.add(check.too_wide(cluster, meant, is_refused));
            } else if check.number.is_some() || !checks.iter().any(is_served) {
                let fault = if check.is_routed && fault.finding.is_problem() {
                    fault.critical()
                } else {
                    fault.advice_if(!is_all_wrong)
                };
                faults.add(fault);
            }
        }
    }
}

fn checks<'a>(cluster: &Cluster<'a>, service: &'a Service) -> Vec<Check<'a>> {
    // Clients of a headless Service connect to any port of the pods.
    let has_ports = &*service.spec.cluster_ip != "None" || cluster.routes.contains_key(&service.id());
    let is_settled = has_ports && !service.metadata.is_deleted() && cluster.age(&service.metadata) > SETTLED;
    let Some(selection) = is_settled.then(|| cluster.select(service)).flatten() else { return Vec::new() };
    let is_reachable = |pod: &Pod| {
        let node = cluster.nodes.get(&*pod.node_name);
        node.is_none_or(|node| crate::model::condition(&node.status.conditions, "Ready", true).is_some())
    };
    let mut owners = HashSet::new();
    let ready =
        selection.pods.into_iter().filter(|pod| pod.ready_since().is_some_and(|at| cluster.since(at) > SETTLED));
    let pods: Vec<&Pod> =
        ready.filter(|pod| is_reachable(pod) && owners.insert(cluster.owner(pod))).take(SAMPLES_MAX).collect();
    let routes = cluster.routes.get(&service.id()).map_or(&[][..], Vec::as_slice);
    let ports = &service.spec.ports;
    let declarations: usize =
        pods.iter().map(|pod| (1 + pod.spec.ports().count()) * (1 + pod.spec.containers.len())).sum();
    if !cluster.affords(&service.metadata.namespace, ports.len() * (routes.len() + ports.len() + declarations)) {
        return Vec::new();
    }
    let mut checks = Vec::new();
    for port in ports {
        let is_this =
            |named: &Port| *named == Port::Number(port.port) || matches!(named, Port::Name(name) if *name == port.name);
        let is_routed =
            port.protocol() == "TCP" && routes.iter().any(|(_, backend)| backend.port.as_ref().is_some_and(is_this));
        for pod in &pods {
            let number = pod.spec.resolve(&port.target());
            let is_declared =
                pod.spec.ports().any(|it| Some(it.container_port) == number && it.protocol() == port.protocol());
            checks.push(Check { service, port, pod, number, is_declared, is_routed });
        }
    }
    checks
}

impl<'a> Check<'a> {
    fn is_suspect(&self) -> bool {
        !self.is_declared && self.pod.spec.ports().next().is_some()
    }

    /// Whether a policy may drop or reject the probe.
    fn is_isolated(&self, cluster: &Cluster<'a>) -> bool {
        cluster.policies_of(self.pod, "Ingress").is_none_or(|policies| !policies.is_empty())
    }

    fn too_wide(&self, cluster: &Cluster<'a>, meant: &Check<'a>, is_refused: bool) -> Fault<'a> {
        let (stray, owner) = (cluster.owner(self.pod), cluster.owner(meant.pod));
        let (fails, listen) = if is_refused { ("fails", "listen on") } else { ("may fail", "declare") };
        let what = format!(
            "{fails} for a part of the connections: beside {owner}, its selector matches {stray}, which does not {listen} port {}",
            self.port.target()
        );
        let remedy = format!(
            "add a label to spec.selector that only the right pods have; they have {}",
            labels(&meant.pod.metadata.labels)
        );
        Fault::new(Code::SelectorMismatch, self.service.id(), what, remedy).related(stray).edit().advice_if(!is_refused)
    }

    /// The kubelet has connected to it.
    fn is_proven(&self) -> bool {
        let probes = self.pod.spec.all_containers().filter_map(|container| container.readiness_probe.as_deref());
        let mut ports = probes.filter_map(|probe| self.pod.spec.resolve(probe.tcp_socket.as_ref()?.port.as_ref()?));
        self.port.protocol() == "TCP" && ports.any(|port| Some(port) == self.number)
    }

    fn probe(&self) -> Option<Probe> {
        let Check { port, pod, .. } = *self;
        let number = self.number.filter(|number| *number != MYSQL && port.protocol() == "TCP" && !self.is_proven())?;
        let is_http =
            [&port.name, &port.app_protocol].iter().any(|name| name.starts_with("http") || name.starts_with("web"))
                || [number, port.port].iter().any(|number| HTTP_PORTS.contains(number));
        ((self.is_routed || is_http || self.is_suspect()) && !pod.address.is_empty()).then(|| Probe {
            namespace: pod.metadata.namespace.to_string(),
            pod: pod.metadata.name.to_string(),
            node: pod.node_name.to_string(),
            address: pod.address.to_string(),
            port: number,
        })
    }

    fn judge(&self, cluster: &Cluster<'a>) -> Option<Fault<'a>> {
        let Check { service, port, pod, .. } = *self;
        let (owner, target, probe) = (cluster.owner(pod), port.target(), self.probe());
        let is_isolated = || self.is_isolated(cluster);
        let outcome = probe.as_ref().and_then(|probe| cluster.all.outcomes.get(probe));
        let outcome = outcome.filter(|outcome| **outcome == Outcome::Open || self.is_suspect() || !is_isolated());
        if let Some(probe) = probe.as_ref().filter(|_| outcome.is_none() && !is_isolated()) {
            cluster.untried.borrow_mut().insert((service.id(), pod.id(), probe.port));
        }
        let declared = list(pod.spec.ports().map(|one| {
            let name = if one.name.is_empty() { String::new() } else { format!(" ({})", one.name) };
            let protocol =
                if one.protocol() == port.protocol() { String::new() } else { format!("/{}", one.protocol()) };
            format!("{}{protocol}{name}", one.container_port)
        }));
        let has_started = pod.ready_since().is_some_and(|at| cluster.since(at) > OVERDUE);
        let (why, remedy) = match outcome {
            Some(Outcome::Open) => return None,
            _ if self.number.is_none() => (
                format!("no container of {owner} has a port of that name; they declare {declared}"),
                "set targetPort to the number or name of the program's port",
            ),
            Some(Outcome::Refused)
                if !self.is_declared && pod.spec.ports().any(|it| Some(it.container_port) == self.number) =>
            {
                (
                    format!("with TCP, while {owner} declares {declared}"),
                    "set the protocol of the Service's port to that of the container's",
                )
            }
            Some(Outcome::Refused) if self.is_suspect() => (
                format!("{owner} refuses connections there; it declares {declared}"),
                "set targetPort to the port on which the program listens",
            ),
            Some(Outcome::Refused) if has_started => (
                format!("{owner} refuses connections there: the program listens on another port, or only on 127.0.0.1"),
                "have the program listen on 0.0.0.0, or set targetPort to its port",
            ),
            // Programs often declare only their TCP ports.
            None if self.is_suspect()
                && !self.is_proven()
                && (port.protocol() == "TCP" || service.spec.ports.len() == 1) =>
            {
                (
                    format!("{owner} declares only {declared}"),
                    "declare that port if the program listens there, or else correct targetPort and protocol",
                )
            }
            _ => return None,
        };
        let protocol = if port.protocol() == "TCP" { String::new() } else { format!("/{}", port.protocol()) };
        let what = format!("forwards port {}{protocol} to targetPort {target}, but {why}", port.port);
        let is_guess = self.number.is_some() && outcome.is_none();
        Some(Fault::new(Code::TargetPortMismatch, service.id(), what, remedy).related(owner).edit().advice_if(is_guess))
    }
}
