//! Keeps pauses for a [copy](crate::consistent_copy) apart from what else the node does to the same pods.

use std::collections::VecDeque;
use std::process::ChildStdin;
use std::sync::Arc;
use std::time::Instant;

use coracle_apimachinery::volume::claim_names;
use coracle_common::pod::containers;
use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;

/// Pauses that are remembered for the probes that overlapped them.
const HISTORY_MAX: usize = 16;

/// Clones are one.
#[derive(Clone, Default)]
pub struct Pauses(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// The pods whose containers are being started or stopped.
    operations: Vec<Arc<Pod>>,
    /// The latest first.
    pauses: VecDeque<Arc<Shared>>,
}

/// The pods of volumes.
#[derive(Clone, Debug, Default)]
pub struct Users {
    pub namespace: String,
    pub claims: Vec<String>,
    /// Those that have one mounted.
    pub uids: Vec<String>,
}

struct Shared {
    users: Users,
    course: Mutex<Course>,
}

#[derive(Default)]
struct Course {
    /// Dropping it thaws the pods.
    switch: Option<ChildStdin>,
    is_interrupted: bool,
    ended: Option<Instant>,
}

/// While this lives, no pause of its pod begins.
pub struct Operation(Pauses, Arc<Pod>);

/// While this lives, the probes of its pods rest.
pub struct Pause(Arc<Shared>);

impl Users {
    fn include(&self, pod: &Pod) -> bool {
        self.uids.iter().any(|uid| uid == containers::uid(pod))
            || (containers::namespace(pod) == self.namespace
                && claim_names(pod).any(|claim| self.claims.contains(&claim)))
    }
}

impl Pauses {
    /// To be called before containers of a pod are started or stopped. It interrupts the pod's pause.
    #[must_use]
    pub fn operate(&self, pod: &Arc<Pod>) -> Operation {
        let mut state = self.0.lock();
        state.operations.push(pod.clone());
        for pause in state.pauses.iter().filter(|pause| pause.users.include(pod)) {
            let mut course = pause.course.lock();
            (course.switch, course.is_interrupted) = (None, true);
        }
        Operation(self.clone(), pod.clone())
    }

    /// Whether the pod has been paused at any time since then.
    #[must_use]
    pub fn has_paused(&self, uid: &str, since: Instant) -> bool {
        let is_recent = |pause: &Shared| pause.course.lock().ended.is_none_or(|ended| ended >= since);
        self.0.lock().pauses.iter().any(|pause| pause.users.uids.iter().any(|own| own == uid) && is_recent(pause))
    }

    /// Whether one of the pods is being started or stopped.
    pub(crate) fn is_busy(&self, users: &Users) -> bool {
        self.0.lock().operations.iter().any(|pod| users.include(pod))
    }

    /// `None` during an operation on one of the pods, or another pause of it.
    pub fn begin(&self, users: Users) -> Option<Pause> {
        let mut state = self.0.lock();
        let is_running = |pause: &Arc<Shared>| pause.course.lock().ended.is_none();
        let overlaps = |pause: &Arc<Shared>| pause.users.uids.iter().any(|uid| users.uids.contains(uid));
        if state.operations.iter().any(|pod| users.include(pod))
            || state.pauses.iter().any(|it| overlaps(it) && is_running(it))
        {
            return None;
        }
        if state.pauses.len() >= HISTORY_MAX
            && let Some(oldest) = state.pauses.iter().rposition(|pause| !is_running(pause))
        {
            state.pauses.remove(oldest);
        }
        let pause = Arc::new(Shared { users, course: Mutex::default() });
        state.pauses.push_front(pause.clone());
        Some(Pause(pause))
    }
}

impl Pause {
    /// Lets an operation thaw the pods.
    pub fn arm(&self, switch: Option<ChildStdin>) {
        let mut course = self.0.course.lock();
        course.switch = switch.filter(|_| !course.is_interrupted);
    }

    /// Whether an operation has begun on one of its pods.
    pub fn is_interrupted(&self) -> bool {
        self.0.course.lock().is_interrupted
    }
}

impl Drop for Pause {
    fn drop(&mut self) {
        *self.0.course.lock() = Course { ended: Some(Instant::now()), ..Course::default() };
    }
}

impl Drop for Operation {
    fn drop(&mut self) {
        let operations = &mut self.0.0.lock().operations;
        if let Some(own) = operations.iter().position(|pod| Arc::ptr_eq(pod, &self.1)) {
            operations.swap_remove(own);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod(namespace: &str, uid: &str, claim: &str) -> Arc<Pod> {
        let volumes = serde_json::json!([{"name": "v", "persistentVolumeClaim": {"claimName": claim}}]);
        let pod = serde_json::json!({"metadata": {"namespace": namespace, "uid": uid}, "spec": {"containers": [], "volumes": volumes}});
        Arc::new(serde_json::from_value(pod).unwrap())
    }

    #[test]
    fn only_the_pods_of_the_volume_delay_and_interrupt_its_pause() {
        let (pauses, before) = (Pauses::default(), Instant::now());
        let users = Users { namespace: "shop".into(), claims: vec!["data".into()], uids: vec!["mounted".into()] };
        for (pod, is_user) in [
            (pod("other", "mounted", "shared"), true),
            (pod("shop", "new", "data"), true),
            (pod("shop", "new", "logs"), false),
            (pod("other", "new", "data"), false),
        ] {
            let operation = pauses.operate(&pod);
            assert_eq!(pauses.begin(users.clone()).is_none(), is_user);
            drop(operation);
            let pause = pauses.begin(users.clone()).unwrap();
            assert!(pauses.begin(users.clone()).is_none());
            drop(pauses.operate(&pod));
            assert_eq!(pause.is_interrupted(), is_user);
        }
        let later = Instant::now() + std::time::Duration::from_secs(1);
        assert!(
            pauses.has_paused("mounted", before)
                && !pauses.has_paused("mounted", later)
                && !pauses.has_paused("new", before)
        );
    }
}
