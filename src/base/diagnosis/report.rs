//! The result of a diagnosis.

use std::collections::HashSet;

use coracle_apimachinery::ordering::Order;
use coracle_common::findings::{Code, Finding, Reference, Severity};
use serde::{Deserialize, Serialize};

use crate::cluster::Cluster;
use crate::faults::Fault;
use crate::kind::{Kind, Scope};
use crate::model::workload::Workload;
use crate::reference::Ref;
use crate::rules::ports;
use crate::traffic::{self, Traffic};

/// Findings of a shortened report, and the affected objects of each.
const FINDINGS_SHOWN: usize = 50;
const AFFECTED_SHOWN: usize = 20;
/// The subject for skipped pods that belong to no known workload.
pub(crate) const FURTHER_PODS: &str = "further pods";

/// What is wrong, what is not decided yet, and what was not examined.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Report {
    /// Root causes: those of nodes, then the others by severity, and advice last.
    pub findings: Vec<Finding>,
    /// Workloads and lone pods that are not ready and have no finding, such as during a start or a rollout.
    pub pending: Vec<Reference>,
    pub unchecked: Vec<Unchecked>,
    /// The Services that have had requests through the ingress proxy. None if that is not known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub traffic: Option<Vec<Traffic>>,
}

/// Something that the rules needed and did not get.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unchecked {
    /// The plural of a kind, `routes`, `ports`, `selectors`, `large objects`, `further pods` or `the evidence of MACHINE`.
    pub subject: String,
    pub reason: String,
    /// The only objects or namespaces that it concerns; all if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub objects: Vec<Reference>,
}

impl Unchecked {
    pub fn new(subject: impl Into<String>, reason: impl Into<String>) -> Unchecked {
        Unchecked { subject: subject.into(), reason: reason.into(), objects: Vec::new() }
    }

    /// Whether an entry with this subject can hide a finding about an object in its namespace.
    #[must_use]
    pub fn may_hide(subject: &str, object: &Reference) -> bool {
        subject != FURTHER_PODS || Kind::of(&object.api_version, &object.kind).is_none_or(|kind| kind == Kind::Pod)
    }
}

impl Report {
    pub(crate) fn new<'a>(cluster: &Cluster<'a>, mut faults: Vec<Fault<'a>>) -> Report {
        let namespace = cluster.all.namespace.as_deref();
        let is_within = |object: Ref| {
            namespace.is_none_or(|name| object.namespace == name || object == Kind::Namespace.named("", name))
        };
        faults.retain(|fault| fault.objects().chain(fault.related).any(is_within));
        let pending = pending(cluster, &faults).into_iter().filter(|object| is_within(*object)).collect();
        Report::of(cluster, faults, pending, &is_within)
    }

    pub(crate) fn of<'a>(
        cluster: &Cluster<'a>,
        faults: Vec<Fault<'a>>,
        pending: Vec<Ref<'a>>,
        is_within: &dyn Fn(Ref<'a>) -> bool,
    ) -> Report {
        let namespace = cluster.all.namespace.as_deref();
        let is_covered =
            |kind: &&Kind| !kind.is_evidence() && (namespace.is_none() || kind.info().scope != Scope::Cluster);
        for kind in Kind::ALL.iter().filter(is_covered) {
            cluster.knows(*kind, namespace.unwrap_or_default());
        }
        let finding = |fault: Fault| {
            let mut affected = Vec::from_iter(fault.affected);
            // There are many pods, and a shortened list should keep the others.
            affected.order_by_key(|object| (object.is(Kind::Pod), crate::trace::stage(*object)));
            Finding { affected: affected.into_iter().map(Ref::to_reference).collect(), ..fault.finding }
        };
        let mut unchecked = cluster.unchecked();
        unchecked.extend(ports::untried(cluster, is_within));
        unchecked.extend(cluster.all.missing_evidence.iter().cloned());
        Report {
            findings: faults.into_iter().map(finding).collect(),
            pending: pending.into_iter().map(Ref::to_reference).collect(),
            unchecked,
            traffic: traffic::of(cluster, is_within),
        }
    }

    /// Keeps so many findings in their order, and returns the others. Problems are kept before advice. Namespaces take turns, and
    /// so do the codes in each, so that many alike hide no other.
    pub fn limit_findings(&mut self, count: usize) -> Vec<Finding> {
        let findings = &self.findings;
        let group = |index: usize| (findings[index].is_problem(), findings[index].namespace());
        let mut order: Vec<usize> = (0..findings.len()).collect();
        order.take_turns(|index| (group(*index), &findings[*index].code));
        order.take_turns(|index| group(*index));
        order.order_by_key(|index| !findings[*index].is_problem());
        let shown: HashSet<usize> = order.into_iter().take(count).collect();
        let mut hidden = Vec::new();
        for (index, finding) in std::mem::take(&mut self.findings).into_iter().enumerate() {
            if shown.contains(&index) {
                self.findings.push(finding);
            } else {
                hidden.push(finding);
            }
        }
        hidden
    }

    /// Keeps so many pending objects. Namespaces take turns.
    pub fn limit_pending(&mut self, count: usize) {
        limit(&mut self.pending, count);
    }

    /// The report for one screen.
    #[must_use]
    pub fn shortened(mut self) -> Report {
        self.limit_pending(FINDINGS_SHOWN);
        self.unchecked.iter_mut().for_each(|one| limit(&mut one.objects, AFFECTED_SHOWN));
        let hidden = self.limit_findings(FINDINGS_SHOWN);
        let hidden_problems = hidden.iter().filter(|finding| finding.is_problem()).count();
        for finding in &mut self.findings {
            finding.affected = finding.affected.iter().take(AFFECTED_SHOWN).cloned().collect();
        }
        let rest = match (hidden_problems, hidden.len()) {
            (_, 0) => None,
            (0, count) => Some((format!("{count} more pieces of advice"), Severity::Advice)),
            (count, _) => Some((format!("{count} more problems"), Severity::Warning)),
        };
        self.findings.extend(rest.map(|(what, severity)| {
            let finding = Finding::coded(Code::MoreFindings, what, "list those of one namespace or object");
            finding.with_command("coracle status -n NAMESPACE [KIND/NAME]".to_owned()).with_severity(severity)
        }));
        self
    }
}

fn limit(objects: &mut Vec<Reference>, count: usize) {
    if objects.len() > count {
        objects.take_turns(|object| object.namespace.clone());
        objects.truncate(count);
    }
}

pub(crate) fn pending<'a>(cluster: &Cluster<'a>, faults: &[Fault<'a>]) -> Vec<Ref<'a>> {
    let problems = faults.iter().filter(|fault| fault.finding.is_problem());
    let is_incomplete = |one: &&Workload| {
        let is_rolling =
            one.is(Kind::Deployment) && !one.spec.paused && one.status.updated_replicas < one.status.replicas;
        one.status.ready_replicas < one.wanted() || is_rolling
    };
    let workloads = cluster.all.workloads.iter().filter(is_incomplete).map(|one| cluster.top(one.id()));
    let pods = cluster.all.pods.iter().filter(|pod| pod.is_starting()).map(|pod| cluster.owner(pod));
    let crowded = cluster.crowded.borrow();
    let pods = pods.filter(|owner| !crowded.contains(owner.namespace) || cluster.workloads.contains_key(owner));
    let candidates = workloads.chain(pods);
    let mut unexplained: HashSet<Ref> = candidates.clone().collect();
    for object in problems.flat_map(Fault::objects) {
        unexplained.remove(&object);
    }
    candidates.filter(|object| unexplained.remove(object)).collect()
}
