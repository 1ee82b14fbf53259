//! The last response of each machine, and when to request the next.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use coracle_common::evidence::Missing;
use futures::StreamExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::network::Probes;

/// How long a caller waits for responses. A later response serves the next caller, who does not wait for that machine.
const WAIT: Duration = Duration::from_secs(2);
const PARALLEL_REQUESTS: usize = 64;
/// A response outlasts its reuse by this much, so that one lost request ends no alert.
const GRACE: Duration = Duration::from_secs(60);
/// Bytes of all responses. One of ordinary size is kept even beyond that, so that large ones displace no other.
const TOTAL_BYTES: usize = 16 << 20;
const ORDINARY_BYTES: usize = 8 << 10;

/// A machine that has evidence.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Machine {
    Node(String),
    Server(String, u64),
}

/// The result of a request.
pub(super) struct Response {
    /// The evidence, or the cause of the failure.
    pub json: Result<Arc<str>, String>,
    pub is_metered: bool,
}

/// Requests the evidence of a machine, and ends within seconds.
pub(super) type Request = Arc<dyn Fn(Machine) -> BoxFuture<'static, Response> + Send + Sync>;

/// The last response of each machine. Clones share them.
#[derive(Clone, Default)]
pub struct Responses(Arc<Shared>);

#[derive(Default)]
struct Shared {
    /// Held while responses are awaited, so that the next caller finds them.
    turn: Arc<tokio::sync::Mutex<()>>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    slots: HashMap<Machine, Slot>,
    bytes: usize,
    is_being_swept: bool,
}

#[derive(Default)]
struct Slot {
    /// When the last request ended.
    ended: Option<Instant>,
    /// When the request began that has not ended yet.
    pending: Option<Instant>,
    is_slow: bool,
    is_metered: bool,
    /// Why the last request has brought no evidence.
    failure: Option<String>,
    /// The last response, and when it expires.
    json: Option<(Arc<str>, Instant)>,
}

/// How long a response is used again. That grows with the cluster, which bounds the rate of requests.
fn reuse_time(probes: Probes, is_metered: bool, machines: usize) -> Duration {
    let (seconds, millis_per_machine) = match (probes, is_metered) {
        (Probes::Fresh, false) => (1, 2),
        (Probes::Fresh, true) => (60, 2),
        (Probes::Reused, false) => (15, 20),
        (Probes::Reused, true) => (600, 20),
    };
    Duration::from_secs(seconds) + Duration::from_millis(millis_per_machine * machines as u64)
}

/// How long a response counts. The next request to a metered node is due at any time between two rounds, which are a minute
/// apart, and its repetition takes another round.
fn lifetime(is_metered: bool, machines: usize) -> Duration {
    reuse_time(Probes::Reused, is_metered, machines) + if is_metered { 3 * GRACE } else { GRACE }
}

impl Responses {
    /// Sends a request to each machine whose response is due, and waits for those that have been quick.
    pub(super) async fn refresh(&self, machines: Vec<Machine>, request: Request, probes: Probes) {
        let turn = self.0.turn.clone().lock_owned().await;
        let (quick, slow) = self.0.state.lock().begin(machines, probes);
        if !std::mem::replace(&mut self.0.state.lock().is_being_swept, true) {
            coracle_tasks::spawn(self.clone().sweep());
        }
        coracle_tasks::spawn(self.clone().request_all(slow, request.clone()));
        let finished = coracle_tasks::spawn(self.clone().request_all(quick, request));
        // The turn outlasts a caller that disconnects.
        let waiting = coracle_tasks::spawn(async move {
            drop(tokio::time::timeout(WAIT, finished).await);
            drop(turn);
        });
        drop(waiting.await);
    }

    /// The responses that have not expired.
    pub(super) fn current(&self) -> Vec<Arc<str>> {
        let now = Instant::now();
        let state = self.0.state.lock();
        let responses = state.slots.values().filter_map(|slot| slot.json.as_ref());
        responses.filter(|(_, expiry)| *expiry > now).map(|(json, _)| json.clone()).collect()
    }

    /// The machines whose last request has failed, or is overdue, or whose first response is still awaited.
    pub(super) fn missing(&self) -> Vec<Missing> {
        let state = self.0.state.lock();
        let mut causes = BTreeMap::new();
        for (Machine::Node(name) | Machine::Server(name, _), slot) in &state.slots {
            let awaited = slot.pending.filter(|begin| slot.json.is_none() || begin.elapsed() >= WAIT);
            let awaited = awaited.map(|_| "it has not responded yet");
            causes.extend(slot.failure.as_deref().or(awaited).map(|cause| (name, cause)));
        }
        causes
            .into_iter()
            .map(|(machine, cause)| Missing { machine: machine.clone(), cause: cause.to_owned() })
            .collect()
    }

    async fn request_all(self, machines: Vec<Machine>, request: Request) {
        let requests = futures::stream::iter(machines);
        requests.for_each_concurrent(PARALLEL_REQUESTS, |machine| self.request_one(machine, &request)).await;
    }

    async fn request_one(&self, machine: Machine, request: &Request) {
        let begin = Instant::now();
        let response = request(machine.clone()).await;
        self.0.state.lock().end(machine, response, begin.elapsed() >= WAIT);
    }

    /// Frees what has expired, and ends when nothing is left.
    async fn sweep(self) {
        loop {
            tokio::time::sleep(GRACE).await;
            let mut state = self.0.state.lock();
            state.expire(Instant::now());
            if state.slots.is_empty() {
                *state = State::default();
                return;
            }
        }
    }
}

impl State {
    /// Marks the machines that are due as pending, and returns the quick and the slow ones.
    fn begin(&mut self, machines: Vec<Machine>, probes: Probes) -> (Vec<Machine>, Vec<Machine>) {
        let count = machines.len();
        // A machine that was removed is not missing.
        let members: HashSet<&Machine> = machines.iter().collect();
        self.slots
            .iter_mut()
            .filter(|(machine, _)| !members.contains(machine))
            .for_each(|(_, slot)| slot.failure = None);
        let mut quick = Vec::new();
        let mut slow = Vec::new();
        for machine in machines {
            let slot = self.slots.entry(machine.clone()).or_default();
            // A lost request to a metered node is repeated before its last response expires.
            let is_retry = slot.failure.is_some() && slot.json.is_some();
            let reuse_time = reuse_time(probes, slot.is_metered && !is_retry, count);
            if slot.pending.is_some() || slot.ended.is_some_and(|ended| ended.elapsed() < reuse_time) {
                continue;
            }
            slot.pending = Some(Instant::now());
            if slot.is_slow { slow.push(machine) } else { quick.push(machine) }
        }
        (quick, slow)
    }

    fn end(&mut self, machine: Machine, response: Response, is_slow: bool) {
        let Response { json, is_metered } = response;
        let now = Instant::now();
        let count = self.slots.len();
        let slot = self.slots.entry(machine).or_default();
        slot.ended = Some(now);
        slot.pending = None;
        slot.is_slow = is_slow;
        slot.is_metered = is_metered;
        slot.failure = json.as_ref().err().cloned();
        let Ok(json) = json else { return };
        self.bytes -= slot.json.take().map_or(0, |(earlier, _)| earlier.len());
        if json.len() <= ORDINARY_BYTES || self.bytes + json.len() <= TOTAL_BYTES {
            self.bytes += json.len();
            slot.json = Some((json, now + lifetime(is_metered, count)));
        } else {
            slot.failure = Some("the evidence of all machines is too large to keep".to_owned());
        }
    }

    fn expire(&mut self, now: Instant) {
        let count = self.slots.len();
        self.slots.retain(|_, slot| {
            if let Some((json, _)) = slot.json.take_if(|(_, expiry)| *expiry <= now) {
                self.bytes -= json.len();
            }
            let lifetime = lifetime(slot.is_metered, count);
            slot.pending.is_some() || slot.json.is_some() || slot.ended.is_some_and(|ended| now < ended + lifetime)
        });
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;
    use crate::evidence::REQUEST_TIMEOUT;

    /// Nodes that respond with their names, and behave as those say.
    #[derive(Clone, Default)]
    struct Nodes {
        responses: Responses,
        requested: Arc<Mutex<Vec<String>>>,
    }

    impl Nodes {
        /// Returns how long the caller has waited.
        async fn refresh(&self, names: &[&str], probes: Probes) -> Duration {
            let requested = self.requested.clone();
            let request: Request = Arc::new(move |machine| {
                let Machine::Node(name) = machine else { unreachable!() };
                requested.lock().push(name.clone());
                async move {
                    match name.as_str() {
                        "slow" => tokio::time::sleep(2 * WAIT).await,
                        "silent" => tokio::time::sleep(REQUEST_TIMEOUT).await,
                        _ => {}
                    }
                    Response {
                        is_metered: name == "metered",
                        json: (name != "silent").then(|| name.into()).ok_or("timeout".to_owned()),
                    }
                }
                .boxed()
            });
            let begin = Instant::now();
            let machines = names.iter().map(|name| Machine::Node((*name).to_owned())).collect();
            self.responses.refresh(machines, request, probes).await;
            begin.elapsed()
        }

        fn current(&self) -> Vec<String> {
            let mut names: Vec<String> = self.responses.current().iter().map(ToString::to_string).collect();
            names.sort();
            names
        }

        fn requests_to(&self, name: &str) -> usize {
            self.requested.lock().iter().filter(|requested| *requested == name).count()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_or_silent_node_is_waited_for_once() {
        let nodes = Nodes::default();
        let names = ["quick", "silent", "slow"];
        assert_eq!(nodes.refresh(&names, Probes::Fresh).await, WAIT);
        assert_eq!(nodes.current(), ["quick"]);
        assert_eq!(nodes.refresh(&names, Probes::Fresh).await, Duration::ZERO);
        assert_eq!(nodes.requests_to("silent"), 1);
        tokio::time::sleep(2 * REQUEST_TIMEOUT).await;
        assert_eq!(nodes.refresh(&names, Probes::Fresh).await, Duration::ZERO);
        assert_eq!(nodes.current(), ["quick", "slow"]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_machine_without_a_response_is_missing_with_the_cause() {
        let nodes = Nodes::default();
        let missing =
            || Vec::from_iter(nodes.responses.missing().iter().map(|it| format!("{}: {}", it.machine, it.cause)));
        nodes.refresh(&["quick", "silent", "slow"], Probes::Fresh).await;
        assert_eq!(missing(), ["silent: it has not responded yet", "slow: it has not responded yet"]);
        tokio::time::sleep(REQUEST_TIMEOUT).await;
        assert_eq!(missing(), ["silent: timeout"]);
        nodes.refresh(&["quick"], Probes::Fresh).await;
        assert_eq!(missing(), [""; 0]);
    }

    #[tokio::test(start_paused = true)]
    async fn an_earlier_response_does_not_hide_that_a_machine_has_stopped_responding() {
        let nodes = Nodes::default();
        nodes.refresh(&["frozen"], Probes::Fresh).await;
        tokio::time::sleep(WAIT).await;
        let never: Request = Arc::new(|_| std::future::pending().boxed());
        nodes.responses.refresh(vec![Machine::Node("frozen".to_owned())], never, Probes::Fresh).await;
        assert_eq!(Vec::from_iter(nodes.responses.missing().into_iter().map(|it| it.machine)), ["frozen"]);
    }

    #[tokio::test(start_paused = true)]
    async fn rounds_rarely_request_a_metered_node_and_nothing_stays_after_them() {
        let nodes = Nodes::default();
        for _ in 0..60 {
            nodes.refresh(&["metered", "quick"], Probes::Reused).await;
            tokio::time::sleep(Duration::from_secs(60)).await;
            assert_eq!(nodes.current(), ["metered", "quick"]);
        }
        assert_eq!(nodes.requests_to("quick"), 60);
        assert_eq!(nodes.requests_to("metered"), 6);
        tokio::time::sleep(Duration::from_secs(800)).await;
        assert_eq!(nodes.responses.0.state.lock().slots.len(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn one_lost_request_to_a_metered_node_leaves_no_gap() {
        let responses = Responses::default();
        let requests = Arc::new(Mutex::new(0));
        let counted = requests.clone();
        let request: Request = Arc::new(move |_| {
            *counted.lock() += 1;
            let is_lost = *counted.lock() == 2;
            async move {
                tokio::time::sleep(if is_lost { REQUEST_TIMEOUT } else { WAIT / 2 }).await;
                Response { is_metered: true, json: (!is_lost).then(|| "{}".into()).ok_or("timeout".to_owned()) }
            }
            .boxed()
        });
        for round in 0..20 {
            responses.refresh(vec![Machine::Node("a1".to_owned())], request.clone(), Probes::Reused).await;
            assert_eq!(responses.current().len(), 1, "round {round}");
            tokio::time::sleep(Duration::from_secs(60)).await;
        }
        assert_eq!(*requests.lock(), 3);
    }

    #[tokio::test(start_paused = true)]
    async fn callers_cannot_multiply_the_requests_to_a_large_cluster() {
        let nodes = Nodes::default();
        let names: Vec<String> = (0..5000).map(|number| format!("n{number}")).collect();
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        for _ in 0..10 {
            nodes.refresh(&names, Probes::Fresh).await;
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        assert_eq!(nodes.requested.lock().len(), 5000);
        assert_eq!(nodes.current().len(), 5000);
    }
}
