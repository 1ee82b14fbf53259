//! The chain from routes through Services, workloads, pods and claims to nodes, and its first broken link.

use std::collections::{BTreeSet, HashMap, HashSet};

use coracle_apimachinery::ordering::Order;
use coracle_common::findings::{Code, Finding, Reference, Severity};
use serde::Serialize;

use crate::cluster::Cluster;
use crate::faults::Fault;
use crate::kind::Kind;
use crate::model::condition;
use crate::model::pod::Pod;
use crate::model::routes::Route;
use crate::node_harm::NodeHarm;
use crate::reference::Ref;
use crate::report::{self, Report};
use crate::{rules, url};

/// Links that are shown of each stage, the broken ones first.
const STAGE_MAX: usize = 8;
const ROUTE: u8 = 1;
const SERVICE: u8 = 2;

/// What to follow.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Target {
    Object { kind: Kind, namespace: String, name: String },
    Url { is_https: bool, host: String, port: u16, path: String },
}

/// A chain, and the findings that concern it.
#[derive(Clone, Debug, Serialize)]
pub struct Trace {
    pub links: Vec<Link>,
    #[serde(flatten)]
    pub report: Report,
}

/// One object of a chain.
#[derive(Clone, Debug, Serialize)]
pub struct Link {
    pub object: Reference,
    pub state: LinkState,
    pub detail: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum LinkState {
    /// The object to correct, or one that does not exist.
    Broken,
    /// It fails because of another object.
    Affected,
    Pending,
    Unchecked,
    Ok,
}

/// Why there is no chain.
#[derive(Debug, thiserror::Error)]
pub enum TraceError {
    #[error(
        "kind {0:?}: expected one such as deployment, statefulset, daemonset, job, cronjob, pod, service, ingress, httproute, pvc, hpa or node"
    )]
    UnknownKind(String),
    #[error("{0} does not exist")]
    NotFound(Box<Reference>),
    #[error("{plural} cannot be listed: {reason}")]
    Unreadable { plural: &'static str, reason: String },
}

/// The objects of a chain.
struct Chain<'c, 'a> {
    cluster: &'c Cluster<'a>,
    objects: BTreeSet<Ref<'a>>,
    /// By themselves and by their owners.
    pods: HashMap<Ref<'a>, Vec<&'a Pod>>,
}

impl LinkState {
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Broken => "broken",
            Self::Affected => "affected",
            Self::Pending => "pending",
            Self::Unchecked => "unchecked",
            Self::Ok => "ok",
        }
    }
}

pub(crate) fn follow<'a>(cluster: &Cluster<'a>, target: &'a Target) -> Result<Trace, TraceError> {
    let mut chain = Chain::new(cluster);
    let mut faults = rules::apply(cluster).resolve(cluster);
    match target {
        Target::Object { kind, namespace, name } => {
            let start = kind.named(namespace, name);
            chain.begin_at(*kind, start)?;
            // A Service with a wrong selector does not lead to the workload that it was meant for.
            chain.objects.extend(faults.iter().filter(|fault| fault.related == Some(start)).map(|fault| fault.object));
        }
        Target::Url { host, port, .. }
            if let Some(service) = url::service_of(cluster, host, *port)
                && url::route_of_host(cluster, host).is_none_or(|_| !matches!(port, 80 | 443)) =>
        {
            chain.descend(service.id());
            faults.extend(idle(cluster, service.id()));
        }
        Target::Url { host, path, .. } => {
            let Some((route, backends)) = url::route_of(cluster, host, path) else {
                return no_route(cluster, host, path);
            };
            chain.objects.extend(route.gateways().chain([route.id()]));
            backends.iter().for_each(|backend| chain.descend(backend.service));
            faults.extend(backends.iter().find_map(|backend| idle(cluster, backend.service)));
        }
    }
    faults.retain(|fault| chain.is_concerned_by(fault));
    if !matches!(target, Target::Object { kind: Kind::Node, .. }) {
        faults = faults.into_iter().filter_map(|fault| chain.weigh_node(fault)).collect();
    }
    chain.objects.extend(faults.iter().filter(|fault| fault.finding.is_problem()).map(|fault| fault.object));
    faults.order_by_key(|fault| (!fault.finding.is_problem(), stage(fault.object)));
    let mut pending = report::pending(cluster, &faults);
    pending.retain(|object| chain.objects.contains(object));
    let links = chain.links(&faults, &pending);
    Ok(Trace { links, report: Report::of(cluster, faults, pending, &|object| chain.objects.contains(&object)) })
}

fn no_route(cluster: &Cluster<'_>, host: &str, path: &str) -> Result<Trace, TraceError> {
    require(cluster, Kind::Ingress)?;
    let mut report = Report::of(cluster, Vec::new(), Vec::new(), &|_| false);
    let finding = match url::route_of_host(cluster, host) {
        Some(route) => {
            let what = format!("has the host {host}, but no rule for the path {path}");
            Fault::new(Code::NoRoute, route.id(), what, "add that path, or use pathType: Prefix").edit().finding
        }
        None => {
            let place =
                cluster.all.namespace.as_ref().map(|name| format!(" in the namespace {name}")).unwrap_or_default();
            let what = format!("no Ingress or other route{place} has the host {host}");
            Finding::coded(Code::NoRoute, what, "create an Ingress for it, or correct the host in its rule")
        }
    };
    let is_certain = [Kind::HTTPRoute, Kind::IngressRoute].iter().all(|kind| require(cluster, *kind).is_ok());
    report.findings.push(if is_certain { finding } else { finding.with_severity(Severity::Advice) });
    Ok(Trace { links: Vec::new(), report })
}

/// Scaling to zero is no fault, but it is the reason why a URL fails.
fn idle<'a>(cluster: &Cluster<'a>, service: Ref<'a>) -> Option<Fault<'a>> {
    let selection = cluster.select(cluster.services.get(&service)?)?;
    let is_idle = selection.pods.is_empty() && selection.workloads.iter().all(|workload| workload.wanted() == 0);
    let id = selection.workloads.first().filter(|_| is_idle)?.id();
    let scale =
        (id.is(Kind::Deployment) || id.is(Kind::StatefulSet)).then(|| id.command("scale", "--replicas=1")).flatten();
    Some(
        Fault::new(Code::NoEndpoints, id, format!("is scaled to zero, so {service} has no endpoints"), "start one")
            .command(scale),
    )
}

fn require(cluster: &Cluster<'_>, kind: Kind) -> Result<(), TraceError> {
    let unreadable = cluster.all.unreadable.get(&kind);
    unreadable
        .map_or(Ok(()), |reason| Err(TraceError::Unreadable { plural: kind.info().plural, reason: reason.clone() }))
}

/// The place in a chain.
pub(crate) fn stage(object: Ref<'_>) -> u8 {
    match object.kind {
        "Gateway" => 0,
        "Ingress" | "HTTPRoute" | "GRPCRoute" | "TLSRoute" | "IngressRoute" => ROUTE,
        "Service" => SERVICE,
        "NetworkPolicy" => 3,
        "HorizontalPodAutoscaler" => 5,
        "Pod" => 6,
        "PersistentVolumeClaim" => 7,
        "Node" => 8,
        _ => 4,
    }
}

impl<'c, 'a> Chain<'c, 'a> {
    fn new(cluster: &'c Cluster<'a>) -> Self {
        let mut pods: HashMap<Ref, Vec<&Pod>> = HashMap::new();
        for pod in &cluster.all.pods {
            for key in HashSet::from([pod.id(), cluster.owner(pod), pod.metadata.controller().unwrap_or(pod.id())]) {
                pods.entry(key).or_default().push(pod);
            }
        }
        Chain { cluster, objects: BTreeSet::new(), pods }
    }

    fn begin_at(&mut self, kind: Kind, start: Ref<'a>) -> Result<(), TraceError> {
        let (cluster, all) = (self.cluster, self.cluster.all);
        if self.detail(start).is_none() {
            require(cluster, kind)?;
            return Err(TraceError::NotFound(start.to_reference().into()));
        }
        let autoscaler = all.autoscalers.iter().find(|one| one.id() == start);
        self.descend(start);
        autoscaler.into_iter().for_each(|one| self.descend(one.target()));
        for route in all.routes.iter().filter(|route| route.id() == start || route.gateways().any(|it| it == start)) {
            self.objects.extend(route.gateways().chain([route.id()]));
            route.backends().iter().for_each(|backend| self.descend(backend.service));
        }
        // What leads to it belongs to the chain, without what else that leads to.
        for service in
            all.services.iter().filter(|one| *one.metadata.namespace == *start.namespace && stage(start) >= SERVICE)
        {
            let selection = cluster.select(service).unwrap_or_default();
            let mut selected =
                selection.pods.iter().map(|pod| pod.id()).chain(selection.workloads.iter().map(|it| it.id()));
            if service.id() == start
                || (stage(start) > SERVICE && selected.any(|object| self.objects.contains(&object)))
            {
                let routes = cluster.routes.get(&service.id()).into_iter().flatten().map(|(route, _)| route.id());
                self.objects.extend(routes.chain([service.id()]));
            }
        }
        let autoscalers = all.autoscalers.iter().filter(|one| one.target() == start);
        self.objects.extend(autoscalers.map(|one| one.id()));
        Ok(())
    }

    /// The other backends of a route do not matter.
    fn is_concerned_by(&self, fault: &Fault<'a>) -> bool {
        let is_within = |object: Ref<'a>| self.objects.contains(&object);
        if stage(fault.object) == ROUTE {
            return is_within(fault.object) && fault.related.is_none_or(|it| !it.is(Kind::Service) || is_within(it));
        }
        fault
            .objects()
            .any(|object| is_within(object) && (stage(object) != ROUTE || fault.object.is(Kind::Certificate)))
    }

    /// Unrelated applications share a node, so its fault is their problem only if they depend on what is broken.
    fn weigh_node(&self, fault: Fault<'a>) -> Option<Fault<'a>> {
        if !fault.object.is(Kind::Node) || fault.affected.iter().any(|object| self.objects.contains(object)) {
            return Some(fault);
        }
        match NodeHarm::of(&fault.finding) {
            NodeHarm::Pods => Some(fault),
            NodeHarm::Routes => {
                let routes = || self.cluster.all.routes.iter().filter(|route| self.objects.contains(&route.id()));
                routes().next()?;
                Some(fault.advice_if(!routes().any(Route::is_served_by_coracle)))
            }
            NodeHarm::Possible => Some(fault.advice()),
            NodeHarm::Unrelated => None,
        }
    }

    /// Adds a Service, workload, pod or claim with everything below it.
    fn descend(&mut self, object: Ref<'a>) {
        let cluster = self.cluster;
        if !self.objects.insert(object) {
            return;
        }
        if let Some(selection) = cluster.services.get(&object).and_then(|service| cluster.select(service)) {
            let workloads = selection.workloads.iter().map(|workload| workload.id());
            workloads.chain(selection.pods.iter().map(|pod| pod.id())).for_each(|next| self.descend(next));
        }
        self.objects.extend(cluster.node_of(object).map(|node| node.id()));
        for pod in self.pods.get(&object).cloned().unwrap_or_default() {
            self.objects.extend([pod.id(), cluster.owner(pod)]);
            if !matches!(&*pod.status.phase, "Succeeded" | "Failed") {
                self.objects.extend(Some(Kind::Node.named("", &pod.node_name)).filter(|node| !node.name.is_empty()));
                cluster.claims_of(pod).into_iter().for_each(|claim| self.descend(claim));
            }
        }
    }

    fn links(&self, faults: &[Fault<'a>], pending: &[Ref<'a>]) -> Vec<Link> {
        let problems = || faults.iter().filter(|fault| fault.finding.is_problem());
        let broken: HashSet<Ref> = problems().map(|fault| fault.object).collect();
        let affected: HashSet<Ref> = problems().flat_map(Fault::objects).collect();
        let pending: HashSet<Ref> = pending.iter().copied().collect();
        let untried = self.cluster.untried.borrow();
        let silent: HashSet<Ref> =
            untried.iter().filter(|(service, ..)| self.objects.contains(service)).map(|(_, pod, _)| *pod).collect();
        let state = |object: Ref<'a>| match self.pods.get(&object).filter(|_| object.is(Kind::Pod)) {
            _ if broken.contains(&object) => LinkState::Broken,
            _ if affected.contains(&object) => LinkState::Affected,
            Some(pods) if pods.iter().any(|pod| pod.is_starting()) => LinkState::Pending,
            _ if pending.contains(&object) => LinkState::Pending,
            _ if silent.contains(&object) || self.lacks_evidence(object) => LinkState::Unchecked,
            _ => LinkState::Ok,
        };
        let mut objects: Vec<(Ref, LinkState)> = self.objects.iter().map(|object| (*object, state(*object))).collect();
        objects.order_by_key(|(object, state)| (stage(*object), *state));
        let stages = objects.chunk_by(|a, b| stage(a.0) == stage(b.0));
        let link = |&(object, state): &(Ref<'a>, LinkState)| {
            let (state, detail) = match self.detail(object) {
                Some(detail) if state == LinkState::Unchecked && self.lacks_evidence(object) => {
                    (state, format!("{detail}, but its evidence was not seen"))
                }
                Some(detail) => (state, detail),
                None if state < LinkState::Unchecked => (state, String::new()),
                None if self.cluster.is_missing(object) => (LinkState::Broken, "does not exist".to_owned()),
                None => (LinkState::Unchecked, String::new()),
            };
            Link { object: object.to_reference(), state, detail }
        };
        stages.flat_map(|stage| stage.iter().take(STAGE_MAX)).map(link).collect()
    }

    /// Whether this is a node whose evidence could not be collected. A gap that names no node concerns all.
    fn lacks_evidence(&self, object: Ref<'a>) -> bool {
        let mut gaps = self.cluster.all.missing_evidence.iter();
        object.is(Kind::Node)
            && gaps.any(|gap| gap.objects.is_empty() || gap.objects.iter().any(|node| node.name == object.name))
    }

    /// The state of an object in a few words; none if it is not in the snapshot.
    fn detail(&self, object: Ref<'a>) -> Option<String> {
        let (cluster, all) = (self.cluster, self.cluster.all);
        if let Some(workload) = cluster.workloads.get(&object) {
            return Some(match workload.kind {
                Some(Kind::CronJob) => workload.spec.schedule.to_string(),
                Some(Kind::Job) => workload.end().map_or("Running", |end| &end.kind).to_owned(),
                _ => format!("{} of {} ready", workload.status.ready_replicas, workload.wanted()),
            });
        }
        if let Some(service) = cluster.services.get(&object) {
            let ports = service.spec.ports.iter().take(4).map(|port| format!("{} -> {}", port.port, port.target()));
            return Some(ports.collect::<Vec<_>>().join(", ") + &service.spec.external_name);
        }
        if let Some(pod) = self.pods.get(&object).and_then(|pods| pods.first()).filter(|_| object.is(Kind::Pod)) {
            let waiting = pod.containers().find_map(|(_, status)| status.state.waiting.as_deref());
            return Some(waiting.map_or(&pod.status.phase, |waiting| &waiting.reason).to_string());
        }
        if let Some(node) = cluster.nodes.get(object.name).filter(|node| node.id() == object) {
            return Some(
                if condition(&node.status.conditions, "Ready", true).is_some() { "Ready" } else { "NotReady" }
                    .to_owned(),
            );
        }
        if let Some(route) = all.routes.iter().find(|route| route.id() == object) {
            let hosts: BTreeSet<&str> = route.branches().into_iter().flat_map(|branch| branch.hosts).collect();
            return Some(hosts.into_iter().take(4).collect::<Vec<_>>().join(", "));
        }
        let mut others = (all.gateways.iter().map(|one| one.id()))
            .chain(all.autoscalers.iter().map(|one| one.id()))
            .chain(all.policies.iter().map(|one| one.id()))
            .chain(all.budgets.iter().map(|one| one.id()))
            .chain(all.volumes.iter().map(|one| one.id()))
            .chain(all.conventional.iter().map(|one| one.id()))
            .chain(all.webhooks.iter().map(|(kind, one)| kind.named("", &one.metadata.name)));
        let claim = cluster.claims.get(&object).map(|claim| claim.status.phase.to_string());
        claim.or_else(|| others.any(|other| other == object).then(String::new))
    }
}
