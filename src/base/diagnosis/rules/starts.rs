//! Causes in what a container was given at its start: its image, its variables and its `/dev/shm`.
//!
//! Healthy containers have such peculiarities too, so most of them explain a failure only if the program has complained of that
//! kind of thing. The node has searched the log of the previous run, and the caller may have read that of the current one.

use coracle_apimachinery::ordering::Order;
use coracle_common::evidence::container::{Complaint, Newline, Start, rejected_words};
use coracle_common::findings::Code;

use super::full_volumes::SHARED_MEMORY_REMEDY;
use super::observed::Observed;
use super::pods::Subject;
use super::{images, list};
use crate::cluster::Cluster;
use crate::faults::{FaultId, Faults};
use crate::kind::Kind;
use crate::snapshot::Log;

/// Seconds of a run after which the errors of the previous one explain nothing.
const COMPLAINTS_VALID: u64 = 900;

pub(super) fn apply<'a>(cluster: &Cluster<'a>, faults: &mut Faults<'a>) {
    for entry in cluster.all_evidence().flat_map(|evidence| &evidence.starts) {
        let Some(observed) = Observed::of(cluster, entry) else { continue };
        let mut start = entry.observed.clone();
        if entry.age > COMPLAINTS_VALID {
            start.rejected.clear();
            start.complaints.clear();
        }
        examine(observed, start, faults);
    }
    // A container that has not been restarted may have no entry.
    let mut logs: Vec<&Log> = cluster.all.log_lines.keys().filter(|_| cluster.all.evidence.is_some()).collect();
    logs.order_by(|a, b| (&a.namespace, &a.pod).cmp(&(&b.namespace, &b.pod)));
    for log in logs {
        let subject = Subject::named(cluster, &log.namespace, &log.pod);
        if let Some(observed) = subject.and_then(|subject| Observed::new(subject, &log.container)) {
            examine(observed, Start::default(), faults);
        }
    }
}

fn examine<'a>(observed: Observed<'_, 'a>, mut start: Start, faults: &mut Faults<'a>) {
    add_log_lines(observed, &mut start);
    let symptom = observed.symptom(faults);
    let symptom_with = |complaint| symptom.filter(|_| start.complaints.contains(&complaint));
    architecture(observed, &start, symptom, faults);
    variables(observed, &start, symptom, faults);
    if let Some(symptom) = symptom_with(Complaint::SharedMemory) {
        let what = format!("has too small a /dev/shm: container {} reports no space there", observed.container.name);
        faults.suspect(observed.subject.to_edit(Code::PodVolumeFull, what, SHARED_MEMORY_REMEDY), Some(symptom));
    }
    newlines(observed, &start.newlines, symptom_with(Complaint::Value), faults);
}

fn add_log_lines(observed: Observed<'_, '_>, start: &mut Start) {
    let Subject { cluster, pod, .. } = observed.subject;
    let (namespace, name) = (&*pod.metadata.namespace, &*pod.metadata.name);
    for is_previous in [false, true] {
        let container = observed.container.name.to_string();
        let log =
            Log { namespace: namespace.to_owned(), pod: name.to_owned(), container, is_previous, since_seconds: None };
        let Some(line) = cluster.all.log_lines.get(&log).map(|it| &it.line) else { continue };
        start.complaints.extend(Complaint::all_in(line));
        let address = rejected_words(line).find_map(|word| word.strip_prefix("tcp://")?.rsplit_once(':'));
        let Some((host, _)) = address.filter(|_| start.rejected.is_empty()) else { continue };
        let mut services = cluster.all.services.iter().filter(|it| &*it.metadata.namespace == namespace);
        let service = services.find(|it| &*it.spec.cluster_ip == host.trim_matches(['[', ']']));
        start.rejected.extend(service.map(|it| it.metadata.name.to_ascii_uppercase().replace('-', "_") + "_PORT"));
    }
}

/// The label of an image may be wrong, and a node may emulate other processors, so the label alone proves nothing.
fn architecture<'a>(observed: Observed<'_, 'a>, start: &Start, symptom: Option<FaultId>, faults: &mut Faults<'a>) {
    let Observed { subject, container, status } = observed;
    let not_started = faults.of(subject.pod.id()).filter(|id| faults.get(*id).code == Code::ContainerCannotStart);
    let ends = status.into_iter().flat_map(|it| [&it.state, &it.last_state]).filter_map(|it| it.terminated.as_deref());
    let waiting = status.and_then(|it| it.state.waiting.as_deref()).map(|it| &it.message);
    let mut messages = ends.map(|end| &end.message).chain(waiting);
    let is_refused = start.complaints.contains(&Complaint::Format)
        || messages.any(|message| Complaint::all_in(message).contains(&Complaint::Format));
    let node = subject.cluster.architecture(&subject.pod.node_name).map(|it| format!(", {it}")).unwrap_or_default();
    let name = &container.name;
    if start.foreign_platform.is_empty() {
        if let Some(symptom) = symptom.filter(|_| is_refused) {
            let what = format!("has a program in container {name} that the node cannot execute (exec format error)");
            let remedy = images::format_remedy(&subject, "exec format error").unwrap_or_default();
            faults.suspect(subject.to_edit(Code::ImageArchitecture, what, &remedy), Some(symptom));
        }
    } else if let Some(failure) = not_started.or(symptom) {
        let what = format!(
            "has an image for another processor: {} of container {name} is built for {:?}, not for the node's architecture{node}",
            container.image, start.foreign_platform
        );
        let remedy =
            "use an image for that architecture, or build one for several with `docker buildx build --platform`";
        faults.suspect(subject.to_edit(Code::ImageArchitecture, what, remedy), is_refused.then_some(failure));
    }
}

fn variables<'a>(observed: Observed<'_, 'a>, start: &Start, symptom: Option<FaultId>, faults: &mut Faults<'a>) {
    let name = &observed.container.name;
    let what = if symptom.is_some() && !start.rejected.is_empty() {
        format!("container {name} rejects {}, which Kubernetes sets for a Service of that name", list(&start.rejected))
    } else if !start.overridden.is_empty() {
        let names = list(&start.overridden);
        format!(
            "Kubernetes sets {names} to the address of a Service, instead of the value in the image of container {name}"
        )
    } else {
        return;
    };
    let what = format!("gets a variable that is not meant for it: {what}");
    let remedy = "set enableServiceLinks: false in the pod's spec, or set that variable in env";
    faults.suspect(observed.subject.to_edit(Code::ServiceVariable, what, remedy), symptom);
}

fn newlines<'a>(observed: Observed<'_, 'a>, all: &[Newline], symptom: Option<FaultId>, faults: &mut Faults<'a>) {
    let Observed { subject, container, .. } = observed;
    let Some(first) = all.first() else { return };
    let sources = all.iter().map(|it| format!("{} (key {:?} of the Secret {:?})", it.variable, it.key, it.secret));
    let what = format!("gets a value that ends in a newline: container {} has it in {}", container.name, list(sources));
    let remedy =
        "store the value without it, as `printf %s VALUE | base64` does and `echo` does not, and restart the pods";
    let mut fault = subject.fault(Code::SecretNewline, what, remedy);
    let mut own = subject.pod.spec.required_sources().into_iter();
    if let Some((kind, source)) = own.find(|(kind, source)| *kind == Kind::Secret && *source.name == *first.secret) {
        let secret = kind.named(&subject.pod.metadata.namespace, &source.name);
        fault = fault.related(secret).command(secret.edit());
    }
    faults.suspect(fault, symptom);
}
