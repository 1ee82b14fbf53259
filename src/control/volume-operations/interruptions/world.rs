//! A cluster of two nodes. Its one pod writes to two claims after every request, and starts as soon as it can.

use std::collections::{BTreeMap, BTreeSet};

use coracle_apimachinery::volume::{FORMER_COPIES, HELD_BY};
use coracle_interruptions::{Call, Rejection, Served, Store, Trial};
use coracle_volume_types::{ASIDE_PREFIX, READ, Reply, WORK, WRITE};
use serde_json::{Value, json};

use super::disk::{BASE, Data, Disk, Lineage, in_base};
use super::snapshots::Snapshots;
use crate::catalog::{self, Backup, CONSISTENT};
use crate::record::{Claim, NAMESPACE};
use crate::repository::SECRET;
use crate::restic::{LOCKED, NO_REPOSITORY};
use crate::testing;
use crate::volume::{Outcome, Volume};

pub const CLAIMS: [&str; 2] = ["data", "journal"];
const POD: &str = "db";
const VOLUMES: &str = "persistentvolumes";
const PAST: &str = "2026-01-01T00:00:00Z";

#[derive(Clone, Default)]
pub struct World {
    pub store: Store,
    pub disks: BTreeMap<String, Disk>,
    pub snapshots: Snapshots,
    /// How often the pod has written to each lineage. A copy with fewer writes is outdated.
    pub writes: BTreeMap<Lineage, u64>,
    pub trial: Trial,
    /// A request to a node, or a Job, never ends if it contains this text.
    pub stalled: Option<&'static str>,
    /// The repository has an exclusive lock that has expired.
    pub has_stale_lock: bool,
    /// The repository is gone until `restic init` runs.
    pub lacks_repository: bool,
    /// The runs of `restic unlock` that have ended.
    pub unlocks: usize,
    /// The requests so far, and their bytes in both directions.
    pub requests: usize,
    pub bytes: usize,
    logs: BTreeMap<String, String>,
}

impl World {
    /// The volumes are on `n1`, and have one backup.
    pub fn running() -> Self {
        let mut world = Self::default();
        for (name, uid) in [("kube-system", "c"), ("shop", "n"), (NAMESPACE, "o")] {
            world.store.merge("namespaces", "", name, &json!({"metadata": {"uid": uid}}));
        }
        for node in ["n1", "n2"] {
            world.store.merge(
                "nodes",
                "",
                node,
                &json!({"status": {"conditions": [{"type": "Ready", "status": "True"}]}}),
            );
        }
        for name in CLAIMS {
            let volume = testing::volume(name, &json!({}), &json!({}));
            world.store.merge("persistentvolumeclaims", "shop", name, &json!(volume.request));
            world.store.merge(VOLUMES, "", volume.name(), &json!(volume.object));
            world.store.merge(VOLUMES, "", volume.name(), &json!({"spec": {"claimRef": volume.claim}}));
            world.disk("n1").create(&in_base(name), Some(unwritten(name, Lineage::Present)));
        }
        world.store.merge("secrets", NAMESPACE, SECRET, &json!({}));
        world.store.merge("replicasets", "shop", POD, &json!({"spec": {"template": {"spec": pod_spec(None)}}}));
        let backups = CLAIMS.map(|name| {
            let mut backup = Backup { claim: claim(name), ..testing::backup("01-01T00", Outcome::Consistent) };
            backup.origin.claim = format!("earlier-{name}");
            backup
        });
        let mut tags = catalog::tags(&backups, true);
        tags.push(CONSISTENT.to_owned());
        world.snapshots.add(PAST.to_owned(), tags, CLAIMS.map(|name| unwritten(name, Lineage::Earlier)).to_vec());
        world.run_pod();
        world
    }

    pub fn with_former_copies(mut self, node: &str) -> Self {
        for name in CLAIMS {
            let aside = format!("{ASIDE_PREFIX}{name}");
            self.disk(node).create(&in_base(&aside), Some(unwritten(name, Lineage::Earlier)));
            let copies = json!([{"node": node, "base": BASE, "aside": aside, "since": PAST}]).to_string();
            let patch = json!({"metadata": {"annotations": {FORMER_COPIES: copies}}});
            self.store.merge(VOLUMES, "", &format!("pvc-{name}"), &patch);
        }
        self
    }

    pub fn disk(&mut self, node: &str) -> &mut Disk {
        self.disks.entry(node.to_owned()).or_default()
    }

    pub fn volume(&self, name: &str) -> Volume {
        let object = self.store.get(VOLUMES, &format!("pvc-{name}")).unwrap().clone();
        let request = self.store.get("persistentvolumeclaims", name).unwrap().clone();
        Volume::new(serde_json::from_value(object).unwrap(), serde_json::from_value(request).unwrap()).unwrap()
    }

    pub fn pod_node(&self) -> Option<String> {
        self.store.get("pods", POD)?["spec"]["nodeName"].as_str().map(str::to_owned)
    }

    pub fn serve(&mut self, call: &Call) -> Served {
        let segments = call.segments();
        let body = &call.body[..];
        let workspace = call.uri.query().unwrap_or_default().trim_start_matches("workspace=");
        let is_stalled = self.stalled.is_some_and(|text| String::from_utf8_lossy(body).contains(text));
        let response = match segments[..] {
            ["nodes", ..] if is_stalled => Err(Rejection::Stalled),
            ["namespaces", _, "configmaps"] => {
                let mut map = call.json();
                let name = format!("{}{}", map["metadata"]["generateName"].as_str().unwrap(), self.requests);
                let name = map["metadata"]["name"].as_str().map_or(name, str::to_owned);
                map["metadata"]["name"] = json!(name);
                Ok(self.store.merge("configmaps", NAMESPACE, &name, &map).into_bytes())
            }
            ["nodes", node, "proxy", .., WORK] => {
                let reply = self.disk(node).perform(serde_json::from_slice(body).unwrap());
                let reply = reply.unwrap_or_else(|kind| Reply::Failed { kind, message: format!("{kind:?}") });
                Ok(serde_json::to_vec(&reply).unwrap())
            }
            ["nodes", _, "proxy", .., "replicas", "copy"] => Ok(br#"{"ticket":0,"state":"missing"}"#.to_vec()),
            ["nodes", node, "proxy", .., READ] => Ok(self.disk(node).read_part(workspace)),
            ["nodes", node, "proxy", .., WRITE] => {
                self.disk(node).write_part(workspace, body);
                Ok(Vec::new())
            }
            ["namespaces", _, "jobs"] => Ok(self.run_job(&call.json(), is_stalled).into_bytes()),
            ["namespaces", _, "pods", name, "log"] => Ok(self.logs[name].clone().into_bytes()),
            ["namespaces", _, "jobs", name] if call.method == "DELETE" => {
                self.store.remove("pods", name);
                self.store.serve(call)
            }
            ["namespaces", _, "pods", POD] if call.method == "DELETE" => self.delete_pod(call),
            ["namespaces", _, "pods"] if call.uri.query() == Some("dryRun=All") => Ok(body.to_vec()),
            _ => self.store.serve(call),
        };
        self.requests += 1;
        self.bytes += body.len() + response.as_ref().map_or(0, Vec::len);
        self.run_pod();
        response
    }

    /// A pod that is being deleted keeps writing until this is called.
    pub fn end_grace_period(&mut self) {
        if self.store.get("pods", POD).is_some_and(|pod| pod["metadata"]["deletionTimestamp"].is_string()) {
            self.store.remove("pods", POD);
            self.disks.values_mut().for_each(|disk| disk.mounted.clear());
        }
    }

    fn delete_pod(&mut self, call: &Call) -> Served {
        self.store.subject(call)?;
        let grace = call.json()["gracePeriodSeconds"].as_u64();
        self.trial.require(grace != Some(0), "the pod was given up while it ran");
        let patch = json!({"metadata": {"deletionTimestamp": PAST, "deletionGracePeriodSeconds": grace}});
        Ok(self.store.merge("pods", "shop", POD, &patch).into_bytes())
    }

    fn run_job(&mut self, job: &Value, is_stalled: bool) -> String {
        let name = job["metadata"]["name"].as_str().unwrap();
        let spec = &job["spec"]["template"]["spec"];
        let disk = self.disks.entry(spec["nodeName"].as_str().unwrap().to_owned()).or_default();
        let (code, log) = match spec["containers"][0]["args"][0].as_str().unwrap() {
            "init" if self.lacks_repository => {
                self.lacks_repository = false;
                (0, String::new())
            }
            _ if self.lacks_repository => (NO_REPOSITORY, String::new()),
            "backup" if self.has_stale_lock => (LOCKED, String::new()),
            "list" if self.has_stale_lock => (0, "a".repeat(64)),
            "cat" => (0, json!({"time": PAST, "exclusive": true}).to_string()),
            "unlock" if !is_stalled => {
                self.has_stale_lock = false;
                self.unlocks += 1;
                (0, String::new())
            }
            "list" | "unlock" => (0, String::new()),
            _ => (0, self.snapshots.run(spec, disk)),
        };
        self.logs.insert(name.to_owned(), log);
        let phase = if is_stalled { "Running" } else { "Succeeded" };
        let status = json!({"phase": phase, "containerStatuses": [{"state": {"terminated": {"exitCode": code}}}]});
        self.store.merge("pods", NAMESPACE, name, &json!({"metadata": controlled_by("Job", name), "status": status}));
        self.store.merge(
            "jobs",
            NAMESPACE,
            name,
            &json!({"metadata": {"uid": name, "labels": job["metadata"]["labels"]}}),
        )
    }

    fn run_pod(&mut self) {
        let Some(node) = self.pod_node().or_else(|| self.start_pod()) else { return };
        let disk = self.disks.entry(node).or_default();
        let lineage = disk.read(&in_base(CLAIMS[0])).map_or(Lineage::Present, |data| data.lineage);
        let writes = self.writes.entry(lineage).or_default();
        for name in CLAIMS {
            let path = in_base(name);
            let current = Data { writes: *writes, ..unwritten(name, lineage) };
            let is_current = disk.read(&path).as_ref() == Some(&current);
            self.trial.require(is_current, "the pod ran on a missing, outdated or mismatched copy");
            if is_current {
                disk.write(&path, Some(Data { writes: *writes + 1, ..current }));
            }
        }
        *writes += 1;
    }

    fn start_pod(&mut self) -> Option<String> {
        let mut nodes = BTreeSet::new();
        for volume in self.store.all(VOLUMES) {
            let annotations = &volume["metadata"]["annotations"];
            if annotations[HELD_BY].is_string() {
                return None;
            }
            nodes.insert(annotations["local.path.provisioner/selected-node"].as_str().unwrap().to_owned());
        }
        if nodes.len() > 1 {
            return None;
        }
        let node = nodes.pop_first()?;
        let disk = self.disk(&node);
        if disk.has_mount_points && CLAIMS.iter().any(|name| disk.read(&in_base(name)).is_none()) {
            return None;
        }
        let spec = pod_spec(Some(node.as_str()));
        let pod = json!({"metadata": controlled_by("ReplicaSet", POD), "spec": spec, "status": {"phase": "Running"}});
        self.store.merge("pods", "shop", POD, &pod);
        self.disk(&node).mounted = CLAIMS.map(in_base).to_vec();
        Some(node)
    }
}

pub fn claim(name: &str) -> Claim {
    Claim { namespace: "shop".to_owned(), name: name.to_owned() }
}

fn unwritten(claim: &str, lineage: Lineage) -> Data {
    Data { claim: claim.to_owned(), lineage, writes: 0 }
}

fn pod_spec(node: Option<&str>) -> Value {
    let volumes = CLAIMS.map(|name| json!({"name": name, "persistentVolumeClaim": {"claimName": name}}));
    json!({"nodeName": node, "containers": [], "volumes": volumes})
}

fn controlled_by(kind: &str, name: &str) -> Value {
    json!({"ownerReferences": [{"apiVersion": "v1", "kind": kind, "name": name, "uid": name, "controller": true}]})
}
