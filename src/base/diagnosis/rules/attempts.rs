//! When a failed connection or request of a pod still matters, and which failure it can explain.

use super::SETTLED;
use super::logs::Topic;
use super::pods::Subject;
use crate::cluster::Cluster;
use crate::faults::{FaultId, Faults};

/// Seconds for which an attempt is shown as advice. TCP repeats a dropped SYN within that time.
pub(super) const RECENT: u64 = 120;

impl<'c, 'a> Subject<'c, 'a> {
    /// The pod that made an attempt `age` seconds ago. An earlier pod may have had its name or its address.
    pub(super) fn of_attempt(cluster: &'c Cluster<'a>, namespace: &str, name: &str, age: u64) -> Option<Self> {
        Subject::named(cluster, namespace, name).filter(|subject| is_within(age, cluster.age(&subject.pod.metadata)))
    }

    /// The pod's unexplained failure, if an attempt of that age is recent or belongs to a run that has failed.
    pub(super) fn symptom_of_attempt(&self, faults: &Faults<'a>, age: u64) -> Option<FaultId> {
        let statuses = self.pod.status.all_containers().filter(|status| !status.ready);
        let ends = statuses.filter_map(|it| it.state.terminated.as_deref().or(it.last_state.terminated.as_deref()));
        let mut runs = ends.filter(|end| end.exit_code != 0).map(|end| self.cluster.since(end.started_at));
        let is_related = age <= RECENT || runs.any(|started| is_within(age, started));
        faults.symptom(self.pod.id(), self.owner).filter(|symptom| is_related && !faults.is_explained(*symptom))
    }

    /// Whether the log allows an attempt that is often harmless to explain the symptom. A backend's log must support that.
    pub(super) fn log_fits(&self, faults: &Faults<'a>, symptom: FaultId, topic: Topic) -> bool {
        self.mentions(topic).unwrap_or_else(|| !faults.is_of_caller(symptom, self.owner))
    }
}

/// Allows for the time in which evidence is collected, and for clocks that differ.
fn is_within(age: u64, seconds: i64) -> bool {
    i64::try_from(age).is_ok_and(|age| age <= seconds + SETTLED)
}
