//! What the rules have found, grouped by cause.

use std::collections::{BTreeSet, HashMap};
use std::fmt::Display;

use coracle_apimachinery::ordering::Order;
use coracle_common::findings::{Code, Finding, Severity};

use crate::cluster::Cluster;
use crate::kind::Kind;
use crate::reference::Ref;

/// These report that a program fails, but not why, so evidence can [explain](Faults::suspect) them.
const SYMPTOMS_OF_PODS: [Code; 5] = [
    Code::CrashLoop,
    Code::LivenessProbeFailing,
    Code::ReadinessProbeFailing,
    Code::InitContainerStuck,
    Code::PodFailed,
];
/// The same, for those that name no pod.
const SYMPTOMS_OF_OWNERS: [Code; 3] = [Code::RequestsFailing, Code::JobFailed, Code::CronJobFailing];

/// A finding while the rules run.
pub(crate) struct Fault<'a> {
    /// Orders the report. A finding that a node or the leader has published keeps its own code.
    pub code: Code,
    pub object: Ref<'a>,
    pub related: Option<Ref<'a>>,
    pub finding: Finding,
    /// The other objects that fail because of it.
    pub affected: BTreeSet<Ref<'a>>,
    /// The fault that causes this one, and stands for it.
    cause: Option<FaultId>,
    /// Its code is that of a symptom, but it names the cause, so no evidence explains it.
    pub is_conclusive: bool,
    /// Its text ends with that of a symptom.
    quotes_symptom: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FaultId(usize);

/// The results of the rules so far.
#[derive(Default)]
pub(crate) struct Faults<'a> {
    list: Vec<Fault<'a>>,
    by_identity: HashMap<(Code, Ref<'a>, Option<Ref<'a>>), FaultId>,
    /// The first problem of each object.
    blame: HashMap<Ref<'a>, FaultId>,
    /// By the owner of a backend, the symptom of a workload that calls it.
    of_callers: HashMap<Ref<'a>, FaultId>,
}

impl<'a> Fault<'a> {
    /// A warning that reads `OBJECT WHAT`.
    pub(crate) fn new(code: Code, object: Ref<'a>, what: impl Display, remedy: impl Into<String>) -> Fault<'a> {
        let finding = Finding::coded(code, format!("{object} {what}"), remedy);
        Fault::published(code, object, finding.about(object.to_reference()))
    }

    pub(crate) fn published(code: Code, object: Ref<'a>, finding: Finding) -> Fault<'a> {
        Fault {
            code,
            object,
            related: None,
            finding,
            affected: BTreeSet::new(),
            cause: None,
            is_conclusive: false,
            quotes_symptom: false,
        }
    }

    pub(crate) fn related(self, object: Ref<'a>) -> Fault<'a> {
        Fault { related: Some(object), finding: self.finding.related_to(object.to_reference()), ..self }
    }

    pub(crate) fn command(mut self, command: Option<String>) -> Fault<'a> {
        if let Some(command) = command {
            self.finding = self.finding.with_command(command);
        }
        self
    }

    /// Ends the remedy with the command that edits the object.
    pub(crate) fn edit(self) -> Fault<'a> {
        let command = self.object.edit();
        self.command(command)
    }

    pub(crate) fn critical(mut self) -> Fault<'a> {
        self.finding.severity = Severity::Critical;
        self
    }

    pub(crate) fn conclusive(self) -> Fault<'a> {
        Fault { is_conclusive: true, ..self }
    }

    pub(crate) fn advice(self) -> Fault<'a> {
        self.advice_if(true)
    }

    pub(crate) fn advice_if(mut self, is_advice: bool) -> Fault<'a> {
        if is_advice {
            self.finding.severity = Severity::Advice;
        }
        self
    }

    pub(crate) fn objects(&self) -> impl Iterator<Item = Ref<'a>> {
        std::iter::once(self.object).chain(self.affected.iter().copied())
    }
}

impl<'a> Faults<'a> {
    /// Records a fault, unless one with the same code and objects is known and as severe.
    pub(crate) fn add(&mut self, fault: Fault<'a>) -> FaultId {
        let identity = (fault.code, fault.object, fault.related);
        let id = *self.by_identity.entry(identity).or_insert(FaultId(self.list.len()));
        match self.list.get_mut(id.0) {
            Some(known) if fault.finding.severity.rank() < known.finding.severity.rank() => {
                known.finding = fault.finding
            }
            Some(_) => {}
            None => self.list.push(fault),
        }
        self.affect(id, identity.1);
        id
    }

    /// Records a fault that no other one can be the same as.
    pub(crate) fn push(&mut self, fault: Fault<'a>) -> FaultId {
        self.list.push(fault);
        FaultId(self.list.len() - 1)
    }

    /// Records that an object fails because of a fault.
    pub(crate) fn affect(&mut self, id: FaultId, object: Ref<'a>) {
        let fault = &mut self.list[id.0];
        if fault.object != object {
            fault.affected.insert(object);
        }
        if fault.finding.is_problem() {
            self.blame.entry(object).or_insert(id);
        }
    }

    /// The problem that an object has or suffers from.
    pub(crate) fn of(&self, object: Ref<'_>) -> Option<FaultId> {
        self.blame.get(&object).copied()
    }

    /// The problem that keeps requests from within the cluster from reaching a Service. They do not need its external address.
    pub(crate) fn of_backend(&self, service: Ref<'_>) -> Option<FaultId> {
        self.of(service).filter(|id| self.get(*id).code != Code::LoadBalancerPending)
    }

    /// The fault of an object with this code that concerns no other object, also if it is advice.
    pub(crate) fn find(&self, code: Code, object: Ref<'_>) -> Option<FaultId> {
        self.by_identity.get(&(code, object, None)).copied()
    }

    pub(crate) fn is_explained(&self, id: FaultId) -> bool {
        self.get(id).cause.is_some()
    }

    pub(crate) fn count(&self) -> usize {
        self.list.len()
    }

    pub(crate) fn get(&self, id: FaultId) -> &Fault<'a> {
        &self.list[id.0]
    }

    pub(crate) fn finding_mut(&mut self, id: FaultId) -> &mut Finding {
        &mut self.list[id.0].finding
    }

    /// Whether an object has a fault of its own with these codes that concerns `related`.
    pub(crate) fn has(&self, codes: &[Code], object: Ref<'_>, related: Ref<'_>) -> bool {
        codes.iter().any(|code| self.by_identity.contains_key(&(*code, object, Some(related))))
    }

    /// Makes a fault a consequence of another. A webhook that keeps its own pods from starting stays the cause.
    pub(crate) fn explain(&mut self, effect: FaultId, cause: FaultId) {
        if self.list[effect.0].cause.is_none() && self.root(cause) != effect {
            self.list[effect.0].cause = Some(self.root(cause));
        }
    }

    /// The problem of a pod, of its owner or of a [caller](Faults::suspect_backend), if that reports a failure of the program
    /// without its cause.
    pub(crate) fn symptom(&self, pod: Ref<'_>, owner: Ref<'_>) -> Option<FaultId> {
        let is_among = |id: &FaultId, codes: &[Code]| codes.contains(&self.get(*id).code);
        let own = match self.of(pod) {
            Some(id) => (is_among(&id, &SYMPTOMS_OF_PODS) || is_among(&id, &SYMPTOMS_OF_OWNERS)).then_some(id),
            // The first problem of the owner may be that of another replica.
            None => self
                .of(owner)
                .filter(|id| is_among(id, &SYMPTOMS_OF_OWNERS))
                .or_else(|| self.find(Code::RequestsFailing, owner).filter(|id| self.get(*id).finding.is_problem())),
        };
        own.filter(|id| !self.get(*id).is_conclusive).or_else(|| self.of_callers.get(&owner).copied())
    }

    /// Lets the evidence about a backend explain the symptom of a workload that calls it.
    pub(crate) fn suspect_backend(&mut self, backend: Ref<'a>, symptom: FaultId) {
        self.of_callers.entry(backend).or_insert(symptom);
    }

    /// Whether a symptom of this owner is that of a caller. That needs stronger evidence than its own.
    pub(crate) fn is_of_caller(&self, symptom: FaultId, owner: Ref<'_>) -> bool {
        self.of_callers.get(&owner) == Some(&symptom)
    }

    pub(crate) fn suspects_backends(&self) -> bool {
        !self.of_callers.is_empty()
    }

    /// Records an observation that healthy applications have too, such as throttling. It is advice, unless it explains a
    /// [symptom](Faults::symptom). Then it replaces that finding, whose text it quotes, so the remedy is that of the cause.
    ///
    /// The caller passes only a symptom that the observation can cause. A symptom keeps its first explanation.
    pub(crate) fn suspect(&mut self, mut fault: Fault<'a>, symptom: Option<FaultId>) -> FaultId {
        let Some(effect) = symptom.filter(|id| self.get(*id).cause.is_none()) else { return self.add(fault.advice()) };
        let symptom = self.get(effect);
        let own = symptom.finding.what.strip_prefix(&format!("{} ", fault.object));
        let result = own.map_or_else(|| symptom.finding.what.clone(), |rest| format!("it {rest}"));
        fault.finding.what = format!("{}; as a likely result, {result}", fault.finding.what);
        fault.finding.severity = symptom.finding.severity;
        let what = fault.finding.what.clone();
        let cause = self.add(fault);
        // The fault may be known as a problem already, but without the symptom.
        let known = &mut self.list[cause.0];
        if !known.quotes_symptom {
            known.finding.what = what;
            known.quotes_symptom = true;
        }
        self.explain(effect, cause);
        cause
    }

    fn root(&self, id: FaultId) -> FaultId {
        std::iter::successors(Some(id), |id| self.list[id.0].cause).last().unwrap_or(id)
    }

    /// The root causes with their consequences, in the order of a report.
    pub(crate) fn resolve(mut self, cluster: &Cluster<'a>) -> Vec<Fault<'a>> {
        for index in 0..self.list.len() {
            let root = self.root(FaultId(index));
            if root.0 != index {
                let objects: Vec<Ref> = self.list[index].objects().collect();
                objects.into_iter().for_each(|object| self.affect(root, object));
            }
        }
        self.list.retain(|fault| fault.cause.is_none());
        let is_down = |object: Ref<'a>| {
            cluster.workloads.get(&object).is_some_and(|one| one.wanted() > 0 && one.status.ready_replicas == 0)
        };
        for fault in &mut self.list {
            if fault.finding.is_problem() && fault.objects().any(is_down) {
                fault.finding.severity = Severity::Critical;
            }
        }
        self.list.order_by_key(|fault| {
            let (finding, is_node) = (&fault.finding, fault.object.is(Kind::Node));
            (!finding.is_problem(), !is_node, finding.severity.rank(), fault.code, fault.object)
        });
        self.list
    }
}
