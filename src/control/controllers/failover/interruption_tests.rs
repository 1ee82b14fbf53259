//! Interrupts the failover of fenced pods at every request of the leader, with the real node lifecycle and taint eviction beside
//! it. No pod is replaced while it may run, each runs somewhere in the end, and the node that returns is usable again.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::failover::{FENCE, FENCE_EXPIRED, FENCED_PODS, LEASE_NAMESPACE, RENEWAL_TIMEOUT, Sighting};
use coracle_apimachinery::volume::unique_name;
use coracle_controller_runtime::{Context, INFORMER_USER, Term};
use coracle_interruptions::{Call, Process, Rejection, Served, Store, Trial, interrupt_everywhere, watch_client};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::tests::owned_by;
use super::{DEFAULT_SECONDS, Vantage};
use crate::Settings;
use crate::servicelb::LoadBalancers;

const LOST: &str = "n0";
const OTHER: &str = "n1";
/// Each has a claim and a CSI volume of its name.
const PODS: [&str; 2] = ["db-0", "db-1"];
const WATCHDOG: Duration = Duration::from_secs(8);
const RENEWAL_INTERVAL: Duration = Duration::from_secs(7);
const TIMEOUT: Duration = Duration::from_secs(120);
/// It exceeds the expiry of a lease, so that a leader that has missed the return would act.
const AFTERMATH: Duration = Duration::from_secs(28);
const PAST: &str = "2026-01-01T00:00:00.000000Z";

/// When the lost node returns.
#[derive(Clone, Copy)]
enum Return {
    AfterMove,
    /// The leader has read the lease, and its mark for this pod is on the way.
    BeforeMark(&'static str),
    BeforeDeletion,
}

struct World {
    trial: Trial,
    store: Store,
    returns: Return,
    /// The methods, and the pod for which admission refuses them.
    refused: Option<(&'static [&'static str], &'static str)>,
    lost_at: Instant,
    returned_at: Option<Instant>,
    /// The pods that the node has started again.
    restarted: BTreeSet<&'static str>,
    /// The pods whose replacement may have started, or whose volume may have been attached elsewhere.
    replaced: BTreeSet<&'static str>,
}

impl World {
    fn new(trial: Trial, returns: Return) -> Self {
        let mut world = Self {
            trial,
            store: Store::default(),
            returns,
            refused: None,
            lost_at: Instant::now(),
            returned_at: None,
            restarted: BTreeSet::new(),
            replaced: BTreeSet::new(),
        };
        for name in PODS {
            world.add_pod(name);
        }
        for (node, pods) in [(LOST, BTreeSet::from(PODS)), (OTHER, BTreeSet::new())] {
            world.report_ready(node, &pods);
            renew(&mut world.store, node, &pods);
        }
        world
    }

    /// Its toleration ends before its fence does.
    fn add_pod(&mut self, name: &str) {
        let volume = json!({"spec": {"csi": {"driver": "d", "volumeHandle": name}, "accessModes": ["ReadWriteOnce"]}});
        self.store.merge("persistentvolumes", "", name, &volume);
        let claim = json!({"spec": {"volumeName": name}, "status": {"phase": "Bound"}});
        self.store.merge("persistentvolumeclaims", "shop", name, &claim);
        let mut metadata = owned_by("StatefulSet");
        metadata["uid"] = json!(name);
        metadata["annotations"] = json!({FENCE: "true"});
        let spec = json!({
            "nodeName": LOST,
            "containers": [{"name": "c"}],
            "tolerations": [{"operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 1}],
            "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": name}}],
        });
        let status = json!({"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]});
        self.store.merge("pods", "shop", name, &json!({"metadata": metadata, "spec": spec, "status": status}));
    }

    fn report_ready(&mut self, node: &str, pods: &BTreeSet<&str>) {
        let volumes: Vec<String> = pods.iter().map(|pod| unique_name("d", pod)).collect();
        let status = json!({
            "conditions": [{"type": "Ready", "status": "True"}],
            "allocatable": {"cpu": "4", "pods": "110"},
            "volumesInUse": volumes,
        });
        self.store.merge("nodes", "", node, &json!({"status": status}));
    }

    fn serve(&mut self, call: &Call) -> Served {
        if call.segments().contains(&"proxy") {
            let lost = Sighting::Lost { seconds: self.lost_at.elapsed().as_secs() };
            let sighting = if self.returned_at.is_some() { Sighting::Responds } else { lost };
            return Ok(serde_json::to_vec(&sighting).unwrap());
        }
        if let Some((methods, pod)) = self.refused
            && methods.contains(&call.method.as_str())
            && call.segments().contains(&pod)
        {
            return Err(Rejection::Forbidden("denied by a webhook".into()));
        }
        let is_due = match self.returns {
            Return::AfterMove => false,
            Return::BeforeMark(pod) => is_marked(&call.json()) && call.segments().contains(&pod),
            Return::BeforeDeletion => call.method == "DELETE",
        };
        if is_due && self.returned_at.is_none() {
            self.bring_back();
        }
        if call.method == "DELETE" {
            self.trial.require(call.json()["gracePeriodSeconds"] == 0, "a deletion waits for the lost node");
        }
        let response = self.store.serve(call);
        self.verify_exclusion();
        response
    }

    fn advance(&mut self) {
        renew(&mut self.store, OTHER, &BTreeSet::new());
        if self.returned_at.is_some() {
            let restarted = self.restarted.clone();
            renew(&mut self.store, LOST, &restarted);
            // The status follows later than the lease, so no conflict on the Node stops the leader.
            if !self.is_ready() {
                self.report_ready(LOST, &restarted);
            }
        } else if PODS.iter().all(|pod| self.has_moved(pod)) {
            self.bring_back();
        }
    }

    /// As `coracle_kubelet::fence` does, the node renews its lease, reads its pods, and ends those that are marked.
    fn bring_back(&mut self) {
        self.returned_at = Some(Instant::now());
        renew(&mut self.store, LOST, &BTreeSet::from(PODS));
        for name in PODS {
            if self.store.get("pods", name).is_some_and(|pod| !is_marked(pod)) {
                self.restarted.insert(name);
            } else {
                self.store.remove("pods", name);
            }
        }
        self.verify_exclusion();
    }

    fn node(&self) -> &Value {
        self.store.get("nodes", LOST).unwrap()
    }

    fn is_ready(&self) -> bool {
        self.node()["status"]["conditions"][0]["status"] == "True"
    }

    fn is_mounted(&self, pod: &str) -> bool {
        self.node()["status"]["volumesInUse"].as_array().unwrap().contains(&json!(unique_name("d", pod)))
    }

    fn has_moved(&self, pod: &str) -> bool {
        self.store.get("pods", pod).is_none() && !self.is_mounted(pod)
    }

    fn verify_exclusion(&mut self) {
        // At worst the last renewal was slow, and the kernel has fed the watchdog once more.
        let is_reset = self.lost_at.elapsed() > RENEWAL_TIMEOUT + 2 * WATCHDOG;
        for name in PODS {
            let is_given_up = self.store.get("pods", name).is_none_or(|pod| pod["status"]["phase"] == "Failed");
            if is_given_up || !self.is_mounted(name) {
                self.replaced.insert(name);
            }
            if self.replaced.contains(name) {
                self.trial.require(is_reset, "a pod was replaced before the watchdog had reset its machine");
                self.trial
                    .require(!self.restarted.contains(name), "a pod was replaced although its node runs it again");
            }
        }
    }

    fn is_over(&self) -> bool {
        self.returned_at.map_or(self.lost_at.elapsed() > TIMEOUT, |at| at.elapsed() >= AFTERMATH)
    }

    fn verify_end(&self) {
        let staying: BTreeSet<&str> = match self.returns {
            Return::BeforeMark(first) => PODS.into_iter().skip_while(|pod| *pod != first).collect(),
            Return::AfterMove | Return::BeforeDeletion => BTreeSet::new(),
        };
        // The failure of one mark does not hold back the other, so an interruption can change their order.
        let is_expected = match self.returns {
            Return::BeforeMark(pod) if self.trial.is_interrupted() => self.restarted.contains(pod),
            Return::BeforeDeletion if self.trial.is_interrupted() => self.restarted.len() < PODS.len(),
            _ => self.restarted == staying,
        };
        self.trial.require(is_expected, "the node has not restarted exactly its unmarked pods");
        for name in PODS {
            self.trial.require(self.restarted.contains(name) || self.has_moved(name), "a pod runs nowhere");
        }
        let node = self.node();
        self.trial.require(self.is_ready(), "the node is not Ready");
        self.trial.require(node["spec"]["taints"][0].is_null(), "the node stays tainted");
        let annotations = node["metadata"]["annotations"].as_object();
        self.trial.require(annotations.is_none_or(|all| all.is_empty()), "the node still counts as absent");
    }
}

fn is_marked(pod: &Value) -> bool {
    pod["metadata"]["annotations"][FENCE_EXPIRED].is_string()
}

/// The leader compares revisions, not times.
fn renew(store: &mut Store, node: &str, pods: &BTreeSet<&str>) {
    let promise = json!({"pods": pods, "watchdogSeconds": WATCHDOG.as_secs(), "renewTime": PAST}).to_string();
    let lease = json!({"metadata": {"annotations": {FENCED_PODS: promise}}, "spec": {"renewTime": PAST}});
    store.merge("leases", LEASE_NAMESPACE, node, &lease);
}

fn start_controllers(term: &Term) {
    let settings = Settings {
        cluster_cidrs: Vec::new(),
        node_mask_sizes: Default::default(),
        service_cidrs: Vec::new(),
        node_monitor: Default::default(),
        failover_after: Some(DEFAULT_SECONDS),
        server: None,
        terminated_pods_kept: 0,
        root_ca_pem: watch::channel(Arc::<str>::from("")).1,
        local_storage: false,
        load_balancers: LoadBalancers::Foreign,
    };
    let vantage = Vantage::default();
    crate::node::start(term, settings.node_monitor, vantage.clone());
    crate::eviction::start(term);
    super::start(term, &settings, vantage);
}

/// Begins a new term, with empty caches, whenever one has ended.
async fn lead(trial: Trial, world: Arc<Mutex<World>>) {
    let leadership = watch::Sender::new(true);
    loop {
        let term = Process::start(&trial);
        let watched = world.clone();
        let watches = watch_client(move |uri| watched.lock().store.list_or_watch(uri));
        let served = world.clone();
        let client = term.client(Call::description, move |call| served.lock().serve(call));
        let client_for = move |user: &str| if user == INFORMER_USER { watches.clone() } else { client.clone() };
        let context = Context {
            client_for: Arc::new(client_for),
            leadership: leadership.subscribe(),
            shutdown: term.ended.clone(),
        };
        let _controllers = coracle_controller_runtime::run(context, start_controllers);
        term.ended.cancelled().await;
    }
}

#[tokio::main(flavor = "current_thread", start_paused = true)]
async fn run(trial: Trial, returns: Return) {
    let world = Arc::new(Mutex::new(World::new(trial.clone(), returns)));
    tokio::spawn(lead(trial, world.clone()));
    while !world.lock().is_over() {
        sleep(RENEWAL_INTERVAL).await;
        world.lock().advance();
    }
    world.lock().verify_end();
}

fn interrupt(returns: Return) {
    interrupt_everywhere(&["GET "], |trial| run(trial, returns));
}

#[test]
fn fenced_pods_leave_a_dead_machine_despite_every_interruption() {
    interrupt(Return::AfterMove);
}

#[test]
fn a_node_that_returns_before_the_marks_keeps_its_pods_despite_every_interruption() {
    interrupt(Return::BeforeMark(PODS[0]));
}

#[test]
fn a_node_that_returns_between_the_marks_keeps_one_pod_despite_every_interruption() {
    interrupt(Return::BeforeMark(PODS[1]));
}

#[test]
fn a_node_that_returns_after_the_marks_keeps_no_pod_despite_every_interruption() {
    interrupt(Return::BeforeDeletion);
}

/// The world after some time in which admission has refused these requests for the first pod.
async fn refusing(methods: &'static [&'static str]) -> Arc<Mutex<World>> {
    let world = World { refused: Some((methods, PODS[0])), ..World::new(Trial::default(), Return::AfterMove) };
    let world = Arc::new(Mutex::new(world));
    tokio::spawn(lead(Trial::default(), world.clone()));
    while !world.lock().is_over() {
        sleep(RENEWAL_INTERVAL).await;
        world.lock().advance();
    }
    world
}

#[tokio::test(start_paused = true)]
async fn a_pod_that_cannot_be_marked_keeps_its_volume_and_holds_back_no_other() {
    let world = refusing(&["PUT", "PATCH"]).await;
    assert!(world.lock().has_moved(PODS[1]));
    assert_eq!(world.lock().replaced, BTreeSet::from([PODS[1]]));
}

#[tokio::test(start_paused = true)]
async fn a_pod_that_cannot_be_deleted_holds_back_no_other() {
    let world = refusing(&["DELETE"]).await;
    assert_eq!(PODS.map(|pod| world.lock().has_moved(pod)), [false, true]);
}

#[tokio::test(start_paused = true)]
async fn a_dead_machine_without_pods_becomes_not_ready_before_the_grace_period_ends() {
    let mut world = World::new(Trial::default(), Return::AfterMove);
    PODS.into_iter().for_each(|pod| world.store.remove("pods", pod));
    renew(&mut world.store, LOST, &BTreeSet::new());
    let world = Arc::new(Mutex::new(world));
    tokio::spawn(lead(Trial::default(), world.clone()));
    let mut readiness = Vec::new();
    for _ in 0..5 {
        sleep(RENEWAL_INTERVAL).await;
        let mut world = world.lock();
        renew(&mut world.store, OTHER, &BTreeSet::new());
        readiness.push(world.is_ready());
    }
    // The failover is due after 15 seconds, and the grace period of the node lifecycle ends after 50.
    assert_eq!([readiness[1], readiness[4]], [true, false]);
}
