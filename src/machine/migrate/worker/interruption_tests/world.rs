//! Two servers and an agent, with a client that writes to k3s whenever it can.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use anyhow::ensure;
use coracle_apimachinery::client::resource::{JOBS, PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES};
use coracle_apimachinery::kubernetes::GIT_VERSION;
use coracle_interruptions::{Call, Rejection, Served, Store, Trial};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::sync::mpsc;

use super::host::Connection;
use crate::changes::Inventory;
use crate::freeze;
use crate::switch::journal::{Journal, Request};
use crate::switch::machines::OFFER;
use crate::switch::rendezvous::Distribution::{self, Coracle, K3s};
use crate::switch::step::Step;
use crate::worker::host::Action;

pub const FIRST: &str = "s1";
pub const SECOND: &str = "s2";
pub const AGENT: &str = "a1";
pub const MACHINES: [&str; 3] = [FIRST, SECOND, AGENT];
pub const CLUSTER_UID: &str = "original";
/// It fails soon after Coracle has started.
const EARLY_JOB: &str = "early";
/// It succeeds while a revert stops the pods.
const LATE_JOB: &str = "late";
const SELECTED_NODE: &str = "local.path.provisioner/selected-node";
const FREEZE: [&str; 2] = ["validatingadmissionpolicies", "validatingadmissionpolicybindings"];
const IDLE: &str = "apiserver_flowcontrol_current_executing_requests{flow_schema=\"exempt\"} 1\n";

#[derive(Clone)]
pub(super) struct World {
    pub trial: Trial,
    /// All trials share it, so they only read it.
    pub data_dir: Arc<TempDir>,
    pub rendezvous: Option<mpsc::UnboundedSender<Connection>>,
    pub has_standby: bool,
    /// This action always fails.
    pub broken: Option<Action>,
    machines: BTreeMap<&'static str, Machine>,
    k3s: Store,
    coracle: Option<Store>,
    /// It follows the stored policy only after a probe, since an API server loads policies with a delay.
    is_frozen: bool,
    is_seed_current: bool,
    has_datastore_copy: bool,
    ended_jobs: BTreeSet<&'static str>,
}

#[derive(Clone, Default)]
pub(super) struct Machine {
    pub journal: Option<Journal>,
    request: Option<String>,
    has_worker: bool,
    pub k3s: Service,
    coracle: Service,
}

#[derive(Clone, Default)]
pub(super) struct Service {
    is_installed: bool,
    is_enabled: bool,
    has_gate: bool,
    is_gate_open: bool,
    pub is_running: bool,
    /// They outlive the service.
    has_pods: bool,
}

impl Service {
    fn can_start(&self) -> bool {
        self.is_installed && (self.is_gate_open || !self.has_gate)
    }

    fn start(&mut self) {
        if self.can_start() {
            self.is_running = true;
            self.has_pods = true;
        }
    }

    fn is_active(&self) -> bool {
        self.is_running || self.has_pods
    }
}

impl Machine {
    pub fn submit(&mut self, request: &Request) {
        self.request = Some(serde_json::to_string(request).unwrap());
        self.has_worker = true;
    }

    /// The journal with which a worker starts, if one does.
    pub fn resume(&self) -> Option<Journal> {
        if !self.has_worker {
            return None;
        }
        Journal::resume(self.journal.clone(), self.request.as_deref().map(|text| serde_json::from_str(text).unwrap()))
    }

    pub fn step(&self) -> Option<Step> {
        self.journal.as_ref().map(|journal| journal.step)
    }

    fn service(&mut self, distribution: Distribution) -> &mut Service {
        if distribution == K3s { &mut self.k3s } else { &mut self.coracle }
    }

    fn perform(&mut self, action: Action) -> anyhow::Result<()> {
        match action {
            Action::OpenGate(distribution) => {
                self.k3s.is_gate_open = distribution == K3s;
                self.coracle.is_gate_open = distribution == Coracle;
            }
            Action::AddGate(distribution) => self.service(distribution).has_gate = true,
            Action::RemoveGate(distribution) => {
                self.service(distribution).has_gate = false;
                self.service(distribution).is_gate_open = false;
            }
            Action::Enable(distribution) => self.service(distribution).is_enabled = true,
            Action::Disable(distribution) => {
                self.service(distribution).is_gate_open = false;
                self.service(distribution).is_enabled = false;
            }
            Action::Start(distribution) => self.service(distribution).start(),
            Action::Stop(distribution) => self.service(distribution).is_running = false,
            Action::RemoveRequest => self.request = None,
            Action::RemoveWorker => self.has_worker = false,
            Action::Install => self.coracle = Service { is_installed: true, has_gate: true, ..Service::default() },
            Action::StopContainers => self.k3s.has_pods = self.k3s.is_running,
            Action::RequireReady => {
                ensure!(self.coracle.is_running, "Coracle does not run");
            }
            Action::RemoveK3s => self.k3s = Service::default(),
            Action::StopPods => self.coracle.has_pods = false,
            Action::CleanUp => self.coracle = Service::default(),
            _ => {}
        }
        Ok(())
    }
}

impl World {
    pub fn new(broken: Option<Action>) -> Self {
        let mut k3s = Store::default();
        let mut machines = BTreeMap::new();
        for name in MACHINES {
            let labels = if name == AGENT { json!({}) } else { json!({"node-role.kubernetes.io/etcd": "true"}) };
            k3s.merge("nodes", "", name, &json!({"metadata": {"labels": labels, "annotations": {}}}));
            let mut service = Service { is_installed: true, is_enabled: true, ..Service::default() };
            service.start();
            machines.insert(name, Machine { k3s: service, ..Machine::default() });
        }
        let inventory = add_workloads(&mut k3s);
        let data_dir = tempfile::tempdir().unwrap();
        for folder in ["server", "agent"] {
            std::fs::create_dir(data_dir.path().join(folder)).unwrap();
        }
        inventory.save(data_dir.path()).unwrap();
        coracle_server::node_secret(data_dir.path()).unwrap();
        Self {
            trial: Trial::default(),
            data_dir: Arc::new(data_dir),
            rendezvous: None,
            has_standby: false,
            broken,
            machines,
            k3s,
            coracle: None,
            is_frozen: false,
            is_seed_current: false,
            has_datastore_copy: false,
            ended_jobs: BTreeSet::new(),
        }
    }

    pub fn machine(&mut self, name: &str) -> &mut Machine {
        self.machines.get_mut(name).unwrap()
    }

    /// What has the API port of a server.
    pub fn serving(&self, server: &str) -> Option<Distribution> {
        let machine = &self.machines[server];
        if machine.k3s.is_running { Some(K3s) } else { machine.coracle.is_running.then_some(Coracle) }
    }

    pub fn perform(&mut self, name: &str, action: Action) -> anyhow::Result<()> {
        ensure!(self.broken != Some(action), "{action:?} is broken");
        self.machine(name).perform(action)?;
        if name == FIRST {
            self.change_data(action);
        }
        self.observe();
        Ok(())
    }

    fn change_data(&mut self, action: Action) {
        match action {
            Action::CopyDatastore => self.has_datastore_copy = self.freeze_objects() == 0,
            Action::DiscardDatastoreCopy => self.has_datastore_copy = false,
            Action::LogKeptFiles => {
                let is_same = self.k3s.get("namespaces", "kube-system").unwrap()["metadata"]["uid"] == CLUSTER_UID;
                self.trial.require(is_same, "the user is invited to delete the only copy of the cluster");
            }
            Action::StartStandby => self.has_standby = true,
            Action::RemoveK3s => {
                for node in self.coracle.as_ref().unwrap().all("nodes") {
                    self.trial.require(
                        node["metadata"]["annotations"][OFFER].is_null(),
                        "k3s is gone, but a revert is on offer",
                    );
                }
            }
            Action::Seed => {
                self.coracle = Some(self.k3s.clone());
                self.is_seed_current = true;
            }
            Action::Start(Coracle) => self.end_job(EARLY_JOB, "Failed"),
            Action::StopPods => self.end_job(LATE_JOB, "Complete"),
            Action::CleanUp => self.coracle = None,
            _ => {}
        }
    }

    pub fn set_k3s_uid(&mut self, uid: &str) {
        self.k3s.merge("namespaces", "", "kube-system", &json!({"metadata": {"uid": uid}}));
    }

    pub fn move_volume(&mut self) {
        let patch = json!({"metadata": {"annotations": {SELECTED_NODE: SECOND}}});
        self.coracle.as_mut().unwrap().merge("persistentvolumes", "", "data", &patch);
    }

    pub fn has_coracle_written(&self) -> bool {
        !self.ended_jobs.is_empty()
    }

    fn end_job(&mut self, name: &'static str, condition: &str) {
        let patch = json!({"status": {"conditions": [{"type": condition, "status": "True"}]}});
        self.coracle.as_mut().unwrap().merge("jobs", "shop", name, &patch);
        self.ended_jobs.insert(name);
    }

    pub fn serve(&mut self, server: &str, call: &Call) -> Served {
        let response = match (self.serving(server).ok_or(Rejection::Unreachable)?, call.uri.path()) {
            (K3s, "/version") => respond(&json!({"gitVersion": "v1.35.1+k3s1"})),
            (Coracle, "/version") => respond(&json!({"gitVersion": GIT_VERSION})),
            (_, "/apis") => respond(&json!({"groups": []})),
            (_, "/api/v1") => respond(&json!({"resources": [
                {"name": "persistentvolumes", "kind": "PersistentVolume", "namespaced": false, "verbs": ["watch"]},
                {"name": "persistentvolumeclaims", "kind": "PersistentVolumeClaim", "namespaced": true, "verbs": ["watch"]},
            ]})),
            (_, "/metrics") => Ok(IDLE.as_bytes().to_vec()),
            (K3s, _) => self.serve_k3s(call),
            (Coracle, _) => self.coracle.as_mut().unwrap().serve(call),
        };
        self.observe();
        response
    }

    fn serve_k3s(&mut self, call: &Call) -> Served {
        let refusal: Served = Err(Rejection::Forbidden(freeze::NAME.to_owned()));
        let segments = call.segments();
        match segments[..] {
            ["runtimeclasses"] => {
                let was_frozen = self.is_frozen;
                self.is_frozen = self.freeze_objects() == FREEZE.len();
                if was_frozen { refusal } else { respond(&json!({})) }
            }
            ["namespaces", namespace, "jobs", name, "status"] => {
                let status = call.json()[0]["value"].clone();
                Ok(self.k3s.merge("jobs", namespace, name, &json!({"status": status})).into_bytes())
            }
            [resource, ..] if self.is_frozen && call.method != "GET" && !FREEZE.contains(&resource) => refusal,
            _ => self.k3s.serve(call),
        }
    }

    fn freeze_objects(&self) -> usize {
        FREEZE.into_iter().filter(|resource| self.k3s.get(resource, freeze::NAME).is_some()).count()
    }

    /// Lets the client write, and checks what must hold at every moment.
    fn observe(&mut self) {
        let trial = self.trial.clone();
        let k3s_serves = [FIRST, SECOND].into_iter().any(|server| self.serving(server) == Some(K3s));
        // The loss of the policy takes effect at any moment, whereas only a probe shows that a new one has.
        if k3s_serves && !(self.is_frozen && self.freeze_objects() == FREEZE.len()) {
            self.is_seed_current = false;
            for name in &self.ended_jobs {
                trial.require(self.k3s.get("jobs", name).unwrap()["status"].is_object(), "k3s repeats a Job");
            }
        }
        trial.require(self.has_datastore_copy || !self.is_frozen, "k3s is frozen without a copy of its datastore");
        // A standby that fails to start only causes a warning.
        trial.require(self.has_standby || !self.is_frozen || trial.is_interrupted(), "k3s is frozen without a standby");
        for Machine { k3s, coracle, .. } in self.machines.values() {
            trial.require(!(k3s.can_start() && coracle.can_start()), "a boot could start both distributions");
            if coracle.is_active() {
                trial.require(!k3s_serves, "k3s serves while Coracle or its pods run");
                trial.require(!k3s.is_active(), "a machine runs the pods of both distributions");
                trial.require(self.is_seed_current, "Coracle lacks writes that k3s has accepted");
            }
        }
    }

    pub fn verify_end(&self) {
        let trial = &self.trial;
        let is_migrated = matches!(self.machines[FIRST].step(), Some(Step::Migrated | Step::Finished));
        for Machine { k3s, coracle, has_worker, request, .. } in self.machines.values() {
            let (wanted, other) = if is_migrated { (coracle, k3s) } else { (k3s, coracle) };
            trial.require(wanted.is_running && wanted.has_pods, "a machine does not run the cluster's distribution");
            trial.require(wanted.is_enabled && wanted.can_start(), "a machine would run nothing after a boot");
            trial.require(!other.is_active(), "the other distribution still runs");
            trial.require(request.is_none(), "a request is left");
            trial.require(
                is_migrated || !(*has_worker || k3s.has_gate || coracle.is_installed),
                "a unit or a gate is left",
            );
        }
        if is_migrated {
            for node in self.coracle.as_ref().unwrap().all("nodes") {
                let annotations = &node["metadata"]["annotations"];
                trial.require(annotations["migration.coracle.io/waiting"].is_null(), "a Node still counts as waiting");
                trial.require(annotations["migration.coracle.io/committed"].is_null(), "a Node stays committed");
            }
            return;
        }
        trial.require(!self.is_frozen, "k3s stays frozen");
        trial.require(self.freeze_objects() == 0, "an object of the freeze is left");
        for node in self.k3s.all("nodes") {
            trial.require(node["metadata"]["annotations"] == json!({}), "a Node keeps annotations of the migration");
        }
    }
}

/// Returns the inventory that the seed would write.
fn add_workloads(k3s: &mut Store) -> Inventory {
    k3s.merge("namespaces", "", "kube-system", &json!({"metadata": {"uid": CLUSTER_UID}}));
    let annotations = json!({"pv.kubernetes.io/provisioned-by": "rancher.io/local-path", SELECTED_NODE: AGENT});
    let volume = json!({
        "kind": "PersistentVolume", "metadata": {"annotations": annotations}, "spec": {"hostPath": {"path": "/storage/data"}},
    });
    let claim = json!({"kind": "PersistentVolumeClaim", "spec": {"volumeName": "data"}});
    let mut inventory = Inventory::default();
    for (resource, namespace, name, object) in [
        (&JOBS, "shop", EARLY_JOB, json!({"kind": "Job"})),
        (&JOBS, "shop", LATE_JOB, json!({"kind": "Job"})),
        (&PERSISTENT_VOLUMES, "", "data", volume),
        (&PERSISTENT_VOLUME_CLAIMS, "shop", "data", claim),
    ] {
        let stored = k3s.merge(&resource.plural, namespace, name, &object);
        inventory.add(resource, serde_json::from_str(&stored).unwrap());
    }
    inventory
}

fn respond(body: &Value) -> Served {
    Ok(body.to_string().into_bytes())
}
