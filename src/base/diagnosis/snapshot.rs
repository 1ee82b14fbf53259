//! The input of the rules: objects, what is known to be complete, and the results of probes.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use coracle_apimachinery::json::from_slice;
use coracle_apimachinery::scan;
use coracle_common::evidence::{Collected, Evidence, Missing};
use coracle_common::findings::{self, Finding, Reference};
use serde::Deserialize;

use crate::allowance::{Allowance, Omission};
use crate::cluster::Cluster;
use crate::kind::Kind;
use crate::model::network::{EndpointSlice, NetworkPolicy, Service};
use crate::model::other::{
    Autoscaler, Claim, Conventional, DisruptionBudget, Event, Node, PersistentVolume, RouteFindingsMap, StorageClass,
    WebhookConfiguration,
};
use crate::model::pod::Pod;
use crate::model::pool::{Part, shorten};
use crate::model::routes::{Gateway, Route};
use crate::model::workload::Workload;
use crate::model::{Object, Text, Uid, digest};
use crate::report::{Report, Unchecked};
use crate::rules;
use crate::trace::{self, Target, Trace, TraceError};

/// The namespace and name of the ConfigMap in which Coracle's leader lists the findings about its routes.
pub const ROUTE_FINDINGS: (&str, &str) = ("kube-system", "coracle-ingress-problems");
const LOGS_MAX: usize = 16;
/// The machines without evidence that get a line of their own in a report.
const MISSING_NAMED_MAX: usize = 20;
/// Events that are kept of one object: the latest.
const EVENTS_MAX: usize = 8;
/// Bytes that are kept of each text of an event, so that no event is too large.
const MESSAGE_MAX: usize = 700;
/// Conditions that are kept of a node. They are searched for each of its pods.
const NODE_CONDITIONS_MAX: usize = 64;

/// A TCP port of a pod whose state decides a rule.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Probe {
    pub namespace: String,
    pub pod: String,
    pub node: String,
    /// The pod's, as its status claims.
    pub address: String,
    pub port: u16,
}

/// What a connection to a [`Probe`] has shown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    Open,
    Refused,
}

/// The log of a container that fails, or may fail.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Log {
    pub namespace: String,
    pub pod: String,
    pub container: String,
    /// That of the run before the current one.
    pub is_previous: bool,
    /// Older lines are not read.
    pub since_seconds: Option<u32>,
}

/// The objects of one namespace that are missing from a snapshot.
#[derive(Default)]
pub(crate) struct Omitted {
    pub kinds: BTreeSet<Kind>,
    /// The first reason for each subject of the report.
    pub reasons: BTreeMap<&'static str, String>,
}

/// The state of a cluster, or of one namespace.
#[derive(Default)]
pub struct Snapshot {
    pub(crate) now: i64,
    pub(crate) namespace: Option<String>,
    pub(crate) own_node: Option<String>,
    pub(crate) focus: Option<Target>,
    pub(crate) pods: Vec<Pod>,
    pub(crate) workloads: Vec<Workload>,
    pub(crate) services: Vec<Service>,
    pub(crate) routes: Vec<Route>,
    pub(crate) gateways: Vec<Gateway>,
    pub(crate) policies: Vec<NetworkPolicy>,
    pub(crate) claims: Vec<Claim>,
    pub(crate) volumes: Vec<PersistentVolume>,
    pub(crate) storage_classes: Vec<StorageClass>,
    pub(crate) autoscalers: Vec<Autoscaler>,
    pub(crate) budgets: Vec<DisruptionBudget>,
    pub(crate) nodes: Vec<Node>,
    pub(crate) webhooks: Vec<(Kind, WebhookConfiguration)>,
    pub(crate) conventional: Vec<Conventional>,
    /// IngressClasses and GatewayClasses.
    pub(crate) classes: Vec<(Kind, Text)>,
    /// The digest of the reference to each object of a name-only kind.
    pub(crate) names: HashSet<u64>,
    /// Namespace and name of the Services that have a ready endpoint.
    pub(crate) served: HashSet<(Text, Text)>,
    /// By their own namespace, and by the UID of their object.
    pub(crate) events: HashMap<Text, HashMap<Uid, Vec<Event>>>,
    /// The objects whose events a rule may read.
    involved: HashSet<Uid>,
    /// None if they were not read.
    pub(crate) route_findings: Option<Vec<Finding>>,
    /// None if it was not collected.
    pub(crate) evidence: Option<Collected>,
    pub(crate) missing_evidence: Vec<Unchecked>,
    pub(crate) outcomes: HashMap<Probe, Outcome>,
    pub(crate) log_lines: HashMap<Log, rules::logs::Excerpt>,
    pub(crate) quotes_output: bool,
    pub(crate) reads_ready_logs: bool,
    /// The namespace in which a kind was listed; none for all.
    pub(crate) listed: BTreeMap<Kind, Option<String>>,
    pub(crate) unreadable: BTreeMap<Kind, String>,
    /// By namespace.
    pub(crate) omitted: BTreeMap<String, Omitted>,
    pub(crate) allowance: Allowance,
}

impl Snapshot {
    /// `now` is in seconds since 1970. With a namespace, the report has only what concerns that.
    #[must_use]
    pub fn new(now: i64, namespace: Option<&str>) -> Snapshot {
        Snapshot { now, namespace: namespace.map(str::to_owned), ..Snapshot::default() }
    }

    /// Leaves the findings that this node has published to the caller, whose are newer.
    pub fn set_own_node(&mut self, name: &str) {
        self.own_node = Some(name.to_owned());
    }

    /// Also requests the logs of workloads without a symptom. That costs too much for a diagnosis that repeats itself.
    pub fn read_ready_logs(&mut self) {
        self.reads_ready_logs = true;
    }

    /// Lets findings quote the termination messages of containers and the output of probes, which may hold secrets.
    pub fn quote_output(&mut self) {
        self.quotes_output = true;
    }

    /// Limits the probes and logs to the chain of a target.
    pub fn set_focus(&mut self, target: Target) {
        self.focus = Some(target);
    }

    /// Adds an object. One that cannot be decoded or is too large leaves its kind unchecked in its namespace.
    ///
    /// Events take less memory if the kinds that precede them in [`Kind::ALL`] are complete.
    pub fn add(&mut self, kind: Kind, json: &[u8]) {
        let part = |name| scan::text(json, &["metadata", name]).unwrap_or_default();
        // The report lists the error as unchecked.
        drop(self.add_named(kind, &part("namespace"), &part("name"), json));
    }

    /// As [`Snapshot::add`], for a caller that knows the name even if the object is damaged.
    ///
    /// # Errors
    /// The object cannot be decoded. The snapshot has recorded that and remains usable.
    pub fn add_named(&mut self, kind: Kind, namespace: &str, name: &str, json: &[u8]) -> serde_json::Result<()> {
        let object = kind.named(namespace, name);
        match self.decode(kind, namespace, name, json) {
            Ok(()) => {}
            Err(Omission::TooLarge) => {
                self.omit(kind, namespace, "large objects", &format!("they need too much memory, such as {object}"));
            }
            Err(Omission::Undecodable(error)) => {
                self.mark_incomplete(
                    kind,
                    namespace,
                    &format!("{object} cannot be decoded: {:.200}", error.to_string()),
                );
                return Err(error);
            }
        }
        Ok(())
    }

    /// Records that an object of the kind is missing in one namespace.
    pub fn mark_incomplete(&mut self, kind: Kind, namespace: &str, reason: &str) {
        self.omit(kind, namespace, kind.info().plural, reason);
    }

    fn omit(&mut self, kind: Kind, namespace: &str, subject: &'static str, reason: &str) {
        let omitted = self.omitted.entry(namespace.to_owned()).or_default();
        omitted.kinds.insert(kind);
        omitted.reasons.entry(subject).or_insert_with(|| reason.to_owned());
    }

    /// Adds an object of which only the existence matters.
    pub fn add_name(&mut self, kind: Kind, namespace: &str, name: &str) {
        self.names.insert(digest(&kind.named(namespace, name)));
        if matches!(kind, Kind::IngressClass | Kind::GatewayClass) {
            self.classes.push((kind, name.into()));
        }
    }

    /// Records that all objects of the kind were added, so that an absence is a fact.
    pub fn mark_listed(&mut self, kind: Kind, namespace: Option<&str>) {
        if kind == Kind::Pod {
            self.pods.shrink_to_fit();
        }
        self.listed.insert(kind, namespace.map(str::to_owned));
    }

    /// Records why objects of the kind are missing.
    pub fn mark_unreadable(&mut self, kind: Kind, reason: &str) {
        self.unreadable.entry(kind).or_insert_with(|| reason.to_owned());
    }

    /// Adds the ConfigMap [`ROUTE_FINDINGS`], or that it does not exist.
    pub fn add_route_findings(&mut self, config_map: Option<&[u8]>) {
        let decoded = from_slice::<RouteFindingsMap>(config_map.unwrap_or(b"{}")).ok();
        self.route_findings = decoded.map(|map| findings::parse(&map.data.problems));
    }

    /// Adds what nodes and servers have observed. It may change the result of [`Snapshot::probes`] and [`Snapshot::logs`].
    pub fn add_evidence(&mut self, evidence: Evidence) {
        let (named, further) = evidence.missing.split_at(evidence.missing.len().min(MISSING_NAMED_MAX));
        self.missing_evidence.extend(named.iter().map(|Missing { machine, cause }| Unchecked {
            objects: vec![Reference::node(machine)],
            ..Unchecked::new(format!("the evidence of {machine}"), cause)
        }));
        if !further.is_empty() {
            self.missing_evidence.push(Unchecked {
                objects: further.iter().map(|missing| Reference::node(&missing.machine)).collect(),
                ..Unchecked::new("the evidence of further machines", "it could not be collected")
            });
        }
        self.evidence.get_or_insert_default().add(evidence);
    }

    /// Records why a cluster that has evidence did not provide it.
    pub fn mark_evidence_unreadable(&mut self, reason: &str) {
        self.missing_evidence.push(Unchecked::new("the evidence", reason));
    }

    /// The ports that the rules want to have tried, once all objects are added.
    #[must_use]
    pub fn probes(&self) -> Vec<Probe> {
        rules::ports::probes(&Cluster::new(self), &self.in_focus())
    }

    /// Records the result of a probe. A timeout or a lack of rights is none.
    pub fn observe(&mut self, probe: Probe, outcome: Outcome) {
        self.outcomes.insert(probe, outcome);
    }

    /// The logs that findings would quote. Logs may hold secrets, so they are only for a user who may read them.
    #[must_use]
    pub fn logs(&self) -> Vec<Log> {
        let cluster = Cluster::new(self);
        rules::apply(&cluster);
        let is_wanted = self.in_focus();
        let all = cluster.wanted_logs.take().into_iter().chain(cluster.further_logs.take());
        let wanted = all.filter(|(owner, _)| is_wanted(owner)).map(|(_, log)| log);
        let mut seen = HashSet::new();
        wanted.filter(|log| seen.insert(log.clone())).take(LOGS_MAX).collect()
    }

    /// Adds the last lines of a log.
    pub fn add_log(&mut self, log: Log, tail: &str) {
        self.log_lines.extend(rules::logs::excerpt(tail).map(|excerpt| (log, excerpt)));
    }

    /// Everything that is wrong.
    #[must_use]
    pub fn diagnose(&self) -> Report {
        let cluster = Cluster::new(self);
        Report::new(&cluster, rules::apply(&cluster).resolve(&cluster))
    }

    /// The chain from routes to nodes that `target` is part of.
    ///
    /// # Errors
    /// The target does not exist, or its kind could not be read.
    pub fn trace(&self, target: &Target) -> Result<Trace, TraceError> {
        trace::follow(&Cluster::new(self), target)
    }

    fn in_focus(&self) -> impl Fn(&Reference) -> bool {
        let links = self.focus.as_ref().map(|target| self.trace(target).map(|trace| trace.links).unwrap_or_default());
        move |object| links.as_ref().is_none_or(|links| links.iter().any(|link| link.object == *object))
    }

    fn decode(&mut self, kind: Kind, namespace: &str, name: &str, json: &[u8]) -> Result<(), Omission> {
        let mut input = Input { kind, namespace, json, allowance: &mut self.allowance, involved: &mut self.involved };
        match kind {
            Kind::Pod => self.pods.push(input.pod(self.now)?),
            Kind::Deployment
            | Kind::ReplicaSet
            | Kind::StatefulSet
            | Kind::DaemonSet
            | Kind::ReplicationController
            | Kind::Job
            | Kind::CronJob => self.workloads.push(input.object()?),
            Kind::Ingress | Kind::HTTPRoute | Kind::GRPCRoute | Kind::TLSRoute | Kind::IngressRoute => {
                self.routes.push(input.object()?);
            }
            Kind::Gateway => self.gateways.push(input.object()?),
            Kind::Service => self.services.push(input.object()?),
            Kind::EndpointSlice => self.add_slice(from_slice(json)?),
            Kind::NetworkPolicy => self.policies.push(input.object()?),
            Kind::PersistentVolumeClaim => self.claims.push(input.object()?),
            Kind::PersistentVolume => self.volumes.push(input.object()?),
            Kind::StorageClass => self.storage_classes.push(self.allowance.admit(namespace, from_slice(json)?)?),
            Kind::HorizontalPodAutoscaler => self.autoscalers.push(input.object()?),
            Kind::PodDisruptionBudget => self.budgets.push(input.object()?),
            Kind::Node => self.nodes.push(input.node()?),
            Kind::ValidatingWebhookConfiguration | Kind::MutatingWebhookConfiguration => {
                self.webhooks.push((kind, self.allowance.admit(namespace, from_slice(json)?)?));
            }
            Kind::Namespace
            | Kind::APIService
            | Kind::Certificate
            | Kind::Issuer
            | Kind::ClusterIssuer
            | Kind::HelmRelease
            | Kind::Kustomization => self.conventional.push(input.object()?),
            Kind::Event => self.add_event(namespace, from_slice(json)?)?,
            Kind::IngressClass | Kind::GatewayClass | Kind::Secret | Kind::ConfigMap | Kind::ServiceAccount => {
                self.add_name(kind, namespace, name);
            }
        }
        Ok(())
    }

    fn add_slice(&mut self, EndpointSlice { metadata, endpoints }: EndpointSlice) {
        let is_ready = endpoints.iter().any(|endpoint| endpoint.conditions.ready != Some(false));
        if let Some(service) = metadata.labels.get("kubernetes.io/service-name").filter(|_| is_ready) {
            self.served.insert((metadata.namespace, service.into()));
        }
    }

    fn add_event(&mut self, namespace: &str, mut event: Event) -> Result<(), Omission> {
        // Most events are these, and they explain nothing.
        if matches!(&*event.reason, "Scheduled" | "Created" | "Started" | "ScalingReplicaSet") {
            return Ok(());
        }
        let uid = event.involved_object.uid;
        let is_complete = |kind: &Kind| self.listed.contains_key(kind) || self.unreadable.contains_key(kind);
        if !self.involved.contains(&uid) && Kind::ALL.iter().filter(|kind| kind.has_events()).all(is_complete) {
            return Ok(());
        }
        for text in [&mut event.message, &mut event.reason, &mut event.kind, &mut event.involved_object.field_path] {
            shorten(text, MESSAGE_MAX);
        }
        let event = self.allowance.admit(namespace, event)?;
        let events = self.events.entry(namespace.into()).or_default().entry(uid).or_default();
        // Of two in one second the warning is the later.
        let order = |event: &Event| (event.time(), event.is_warning());
        events.reserve_exact(1);
        events.insert(events.partition_point(|other| order(other) <= order(&event)), event);
        if events.len() > EVENTS_MAX {
            events.remove(0);
        }
        Ok(())
    }
}

/// One object on its way into a snapshot.
struct Input<'a> {
    kind: Kind,
    namespace: &'a str,
    json: &'a [u8],
    allowance: &'a mut Allowance,
    involved: &'a mut HashSet<Uid>,
}

impl Input<'_> {
    fn object<Spec: Part, Status: Part>(&mut self) -> Result<Object<Spec, Status>, Omission>
    where
        Object<Spec, Status>: for<'de> Deserialize<'de>,
    {
        let object: Object<Spec, Status> = Object { kind: Some(self.kind), ..from_slice(self.json)? };
        if self.kind.has_events() {
            self.involved.insert(object.metadata.uid);
        }
        self.allowance.admit(self.namespace, object)
    }

    fn pod(&mut self, now: i64) -> Result<Pod, Omission> {
        let pod = Pod::new(from_slice(self.json)?, now);
        if pod.needs_events() {
            self.involved.insert(pod.metadata.uid);
        }
        self.allowance.admit(self.namespace, pod)
    }

    fn node(&mut self) -> Result<Node, Omission> {
        let mut node = Node { kind: Some(Kind::Node), ..from_slice(self.json)? };
        let published = scan::text(self.json, &["metadata", "annotations", "coracle.io/findings"]);
        if let Some(text) = published {
            // Parsing applies the limits of published findings.
            node.spec.published = serde_json::to_string(&findings::parse(&text))?;
        }
        let conditions = node.status.conditions.into_vec().into_iter();
        let read = conditions.filter(|it| &*it.kind == "Ready" || it.kind.ends_with("Pressure"));
        node.status.conditions = read.take(NODE_CONDITIONS_MAX).collect();
        self.allowance.admit(self.namespace, node)
    }
}
