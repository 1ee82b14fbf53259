//! Failures whose cause lies in a backend, such as a database behind an API behind a web server.
//!
//! A backend without a route or a probe has no symptom of its own. Only calls that the kernel has seen count as a dependency, and
//! only within a namespace, so that no tenant can turn the advice of another into a problem.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use coracle_common::findings::Code;

use super::connections::Addresses;
use super::logs::Topic;
use super::pods::Subject;
use crate::cluster::Cluster;
use crate::faults::{FaultId, Faults};
use crate::reference::Ref;

/// Backends that are examined for one failure, the nearest first, and the addresses of each that are followed.
const BACKENDS_MAX: usize = 6;
const CALLS_MAX: usize = 32;
/// Errors of backends that one finding quotes.
const QUOTES_MAX: usize = 2;

/// What is at an address that a workload calls.
#[derive(Clone, Copy, Default)]
struct Callee<'c, 'a> {
    service: Option<Ref<'a>>,
    ready_pod: Option<Subject<'c, 'a>>,
}

type Calls<'c, 'a> = HashMap<Ref<'a>, Vec<Callee<'c, 'a>>>;

pub(super) fn apply<'a>(cluster: &Cluster<'a>, faults: &mut Faults<'a>) {
    let mut called: HashMap<Ref, BTreeSet<&str>> = HashMap::new();
    let mut failing: BTreeMap<Ref, (Subject, FaultId)> = BTreeMap::new();
    for call in cluster.all_evidence().flat_map(|evidence| &evidence.calls) {
        let Some(caller) = Subject::of_attempt(cluster, &call.namespace, &call.pod, call.age) else { continue };
        called.entry(caller.owner).or_default().insert(&call.address);
        if let Some(failure) = failure_of(caller, faults) {
            failing.entry(caller.owner).or_insert((caller, failure));
        }
    }
    if failing.is_empty() {
        return;
    }
    let namespaces: BTreeSet<&str> = failing.keys().map(|owner| owner.namespace).collect();
    called.retain(|owner, _| namespaces.contains(owner.namespace));
    let calls = resolve(cluster, called);
    for (caller, failure) in failing.into_values() {
        examine(caller, failure, &calls, faults);
    }
}

/// A running program passes on the errors of its backends. Requests that fail without a confirmation count too.
fn failure_of<'a>(caller: Subject<'_, 'a>, faults: &Faults<'a>) -> Option<FaultId> {
    let failure = faults.symptom(caller.pod.id(), caller.owner);
    let failure = failure.or_else(|| faults.find(Code::RequestsFailing, caller.owner))?;
    let fault = faults.get(failure);
    let is_open = !fault.is_conclusive && !faults.is_explained(failure);
    (is_open && matches!(fault.code, Code::RequestsFailing | Code::ReadinessProbeFailing)).then_some(failure)
}

fn resolve<'c, 'a>(cluster: &'c Cluster<'a>, called: HashMap<Ref<'a>, BTreeSet<&'a str>>) -> Calls<'c, 'a> {
    let addresses = Addresses::new(cluster);
    let find = |namespace: &str, address: &str| {
        let service = addresses.services.get(address).copied().filter(|it| &*it.metadata.namespace == namespace);
        let pods = match service {
            Some(service) => cluster.select(service).unwrap_or_default().pods,
            None => Vec::from_iter(addresses.pods.get(address).copied()),
        };
        let ready = pods.into_iter().find(|pod| &*pod.metadata.namespace == namespace && pod.ready_since().is_some());
        let ready_pod = ready.map(|pod| Subject { cluster, pod, owner: cluster.owner(pod) });
        Callee { service: service.map(|it| it.id()), ready_pod }
    };
    let mut known: HashMap<(&str, &str), Callee> = HashMap::new();
    let mut calls = Calls::new();
    for (owner, targets) in called {
        let namespace = owner.namespace;
        let callee = |address| *known.entry((namespace, address)).or_insert_with(|| find(namespace, address));
        calls.insert(owner, targets.into_iter().take(CALLS_MAX).map(callee).collect());
    }
    calls
}

fn examine<'a>(front: Subject<'_, 'a>, failure: FaultId, calls: &Calls<'_, 'a>, faults: &mut Faults<'a>) {
    let is_problem = faults.get(failure).finding.is_problem();
    let mut reached = vec![front.owner];
    let mut backends = Vec::new();
    let mut visited = 0;
    while let Some(&caller) = reached.get(visited) {
        visited += 1;
        for callee in calls.get(&caller).into_iter().flatten() {
            if let Some(cause) = callee.service.and_then(|service| outage(service, failure, faults))
                && is_problem
                // Without logs, an optional backend that has long been down would hide a new outage, and its alert.
                && front.cluster.all.quotes_output
                && front.log_fits(faults, failure, Topic::Network)
            {
                faults.explain(failure, cause);
            }
            if let Some(backend) = callee.ready_pod.filter(|it| !reached.contains(&it.owner))
                && backends.len() < BACKENDS_MAX
            {
                reached.push(backend.owner);
                backends.push(backend);
            }
        }
    }
    if faults.is_explained(failure) {
        return;
    }
    let mut quotes = Vec::new();
    for backend in backends {
        let container = backend.pod.spec.containers.first();
        let error = container.and_then(|it| backend.error_behind(&it.name, front.owner));
        quotes.extend(error.map(|line| format!("; it depends on {}, whose log has: {line}", backend.owner)));
        if is_problem {
            faults.suspect_backend(backend.owner, failure);
        }
    }
    faults.finding_mut(failure).what.extend(quotes.into_iter().take(QUOTES_MAX));
}

/// The problem that the callers of a Service suffer from. One between the ingress proxy and the Service is not theirs.
fn outage(service: Ref<'_>, failure: FaultId, faults: &Faults<'_>) -> Option<FaultId> {
    let id = faults.of_backend(service).filter(|id| *id != failure)?;
    let fault = faults.get(id);
    let is_of_proxy = fault.code == Code::TrafficDenied || (fault.code == Code::RequestsFailing && fault.is_conclusive);
    (!is_of_proxy).then_some(id)
}
