//! A container that a node's evidence is about, and the failure that the evidence may explain.

use coracle_common::evidence::container::OfContainer;
use coracle_common::findings::Code;

use super::pods::Subject;
use crate::cluster::Cluster;
use crate::faults::{FaultId, Faults};
use crate::model::pod::{Container, ContainerStatus};

/// Seconds by which the clocks of a node and a server may differ.
const CLOCK_MARGIN: i64 = 5;

#[derive(Clone, Copy)]
pub(super) struct Observed<'c, 'a> {
    pub subject: Subject<'c, 'a>,
    pub container: &'a Container,
    pub status: Option<&'a ContainerStatus>,
}

impl<'c, 'a> Subject<'c, 'a> {
    /// None if the pod is gone, is being deleted or has succeeded.
    pub(super) fn named(cluster: &'c Cluster<'a>, namespace: &str, name: &str) -> Option<Self> {
        let pod = cluster.pod(namespace, name)?;
        let is_over = pod.metadata.is_deleted() || &*pod.status.phase == "Succeeded";
        (!is_over).then(|| Subject { cluster, pod, owner: cluster.owner(pod) })
    }
}

impl<'c, 'a> Observed<'c, 'a> {
    pub(super) fn new(subject: Subject<'c, 'a>, name: &str) -> Option<Self> {
        let container = subject.pod.spec.all_containers().find(|it| &*it.name == name)?;
        let status = subject.pod.status.all_containers().find(|it| &*it.name == name);
        Some(Observed { subject, container, status })
    }

    /// None if the entry is about an earlier pod of that name.
    pub(super) fn of<T>(cluster: &'c Cluster<'a>, entry: &OfContainer<T>) -> Option<Self> {
        let subject = Subject::named(cluster, &entry.namespace, &entry.pod)?;
        if i64::try_from(entry.age).ok()? > cluster.age(&subject.pod.metadata) + CLOCK_MARGIN {
            return None;
        }
        Observed::new(subject, &entry.container)
    }

    /// The failure of the pod, unless it is that of another container. Any of them can make requests fail.
    pub(super) fn symptom(&self, faults: &Faults<'a>) -> Option<FaultId> {
        let symptom = faults.symptom(self.subject.pod.id(), self.subject.owner)?;
        let has_failed = |status: &ContainerStatus| match &status.state.terminated {
            Some(end) => end.exit_code != 0 || status.restart_count > 0,
            None => !status.ready || status.last_state.terminated.is_some(),
        };
        (faults.get(symptom).code == Code::RequestsFailing || self.status.is_some_and(has_failed)).then_some(symptom)
    }
}
