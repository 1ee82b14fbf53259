//! Runs the controller against a model of two nodes, and interrupts a conversion at each of its requests. A pod writes whenever
//! it may, and must always find its last write.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::volume::FORMER_COPIES;
use coracle_controller_runtime::Recorder;
use coracle_interruptions::{Call, Process, Rejection, Served, Store, Trial, interrupt_everywhere};
use coracle_volume_types::conversion::{self, Annotations, RETIRED, TWO};
use coracle_volume_types::replicated::{
    Action, COPIES, Disk, Endpoint, Health, Link, Live, MOUNTS, Overview, Progress, RECORD, Record, Report, Request,
    STATUS, Standing, State, Transfer,
};
use coracle_volume_types::{Reply, WORK};
use futures::FutureExt;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::interruptions::leader::{Server, connect_to};
use crate::settings::Settings;
use crate::testing;
use crate::volume::Volume;

const VOLUMES: &str = "persistentvolumes";
const NODES: [&str; 2] = ["n1", "n2"];
const TICK: Duration = Duration::from_millis(500);

/// A copy, and the number of writes that it has.
struct Copy {
    id: String,
    live: Live,
    writes: u64,
}

#[derive(Default)]
struct World {
    store: Store,
    trial: Trial,
    copies: BTreeMap<String, Copy>,
    /// The writes in each folder of `n1`.
    folders: BTreeMap<String, u64>,
    writes: u64,
    tickets: BTreeMap<String, u64>,
    requests: u64,
    fails_exports: bool,
}

impl World {
    fn new(trial: Trial) -> Self {
        let mut world = Self { trial, ..Self::default() };
        for (name, address) in NODES.into_iter().zip(["10.0.0.1", "10.0.0.2"]) {
            let status = json!({"conditions": [{"type": "Ready", "status": "True"}], "allocatable": {"pods": "9"},
                "addresses": [{"type": "InternalIP", "address": address}]});
            world.store.merge("nodes", "", name, &json!({"status": status}));
        }
        let volume = testing::volume("data", &json!({}), &json!({}));
        world.store.merge("persistentvolumeclaims", "shop", "data", &json!(volume.request));
        world.store.merge("persistentvolumeclaims", "shop", "data", &json!({"status": {"phase": "Bound"}}));
        world.store.merge(VOLUMES, "", "pvc-data", &json!(volume.object));
        world.store.merge(VOLUMES, "", "pvc-data", &json!({"spec": {"claimRef": volume.claim}}));
        world.folders.insert(volume.path(), 0);
        world.run_pod();
        world
    }

    fn volume(&self) -> Volume {
        let object = serde_json::from_value(self.store.get(VOLUMES, "pvc-data").unwrap().clone()).unwrap();
        Volume::new(object, testing::volume("data", &json!({}), &json!({})).request).unwrap()
    }

    fn annotations(&self) -> Annotations {
        self.volume().object.metadata.annotations.unwrap()
    }

    /// The pod starts as soon as the volume is not held, and writes after every request until it is deleted.
    fn run_pod(&mut self) {
        let volume = self.volume();
        if self.store.get("pods", "db").is_none() {
            if conversion::is_held(&self.annotations()) {
                return;
            }
            let volumes = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]);
            let spec = json!({"nodeName": volume.site.node, "containers": [], "volumes": volumes});
            self.store.merge("pods", "shop", "db", &json!({"spec": spec, "status": {"phase": "Running"}}));
        }
        let data = match volume.path().starts_with(MOUNTS) {
            true => self.copies.get_mut(&volume.site.node).filter(|it| it.live.is_mounted).map(|it| &mut it.writes),
            false => self.folders.get_mut(&volume.path()),
        };
        self.trial.require(data.as_deref() == Some(&self.writes), "the pod ran on missing or outdated data");
        self.writes += 1;
        if let Some(data) = data {
            *data = self.writes;
        }
    }

    fn serve(&mut self, call: &Call) -> Served {
        self.requests += 1;
        let response = match call.segments()[..] {
            ["nodes", _, .., "overview"] if call.uri.query().is_some() => return Err(Rejection::Stalled),
            ["nodes", _, .., "overview"] => json!(Overview { free_bytes: u64::MAX, ..Overview::default() }),
            // The only folder that the controller inspects is a seed, which is gone.
            ["nodes", _, .., WORK] => json!(Reply::Found { inode: None, path: String::new(), free_bytes: None }),
            ["nodes", _, .., "paths"] => json!({}),
            ["nodes", node, .., "copy"] => json!(self.report(node, serde_json::from_slice(&call.body).unwrap())),
            _ => serde_json::from_slice(&self.store.serve(call)?).unwrap_or_default(),
        };
        self.run_pod();
        Ok(if response.is_null() { Vec::new() } else { response.to_string().into_bytes() })
    }

    fn report(&mut self, node: &str, Request { id, order, .. }: Request) -> Report {
        let latest = self.tickets.insert(id.clone(), self.requests);
        if let Some(order) = order.filter(|order| Some(order.ticket) == latest) {
            self.perform(node, &id, order.action);
        }
        let peer = self.copies.iter().find(|(other, _)| *other != node).map(|(_, copy)| copy.live.clone());
        let state = self.copies.get(node).filter(|copy| copy.id == id).map_or(State::Missing, |copy| {
            let link = match peer.filter(|peer| peer.peer == copy.live.own && copy.live.peer == peer.own) {
                Some(peer) => Link::Connected { peer_disk: peer.disk, percent: None },
                None if copy.live.peer.is_some() => Link::Waiting,
                None => Link::Standalone,
            };
            State::Up(Box::new(Live { link, ..copy.live.clone() }))
        });
        Report { ticket: self.requests, state, failure: None }
    }

    fn perform(&mut self, node: &str, id: &str, action: Action) {
        let is_used = self.store.get("pods", "db").is_some();
        let former = self.volume().former_copies();
        let done = |name, path: &str| Some(Transfer { name, progress: Progress::Done { path: path.to_owned() } });
        match (action, self.copies.get_mut(node).filter(|copy| copy.id == id)) {
            (Action::Create { bytes }, None) => {
                let earlier = self.copies.insert(node.to_owned(), Copy::new(id, bytes));
                self.trial.require(earlier.is_none(), "a node has two copies of the volume");
            }
            (Action::Remove { .. }, Some(_)) => drop(self.copies.remove(node)),
            (Action::Remove { .. }, None) => {}
            (Action::Connect { peer, .. }, Some(copy)) => copy.live.peer = Some(peer),
            (Action::Isolate, Some(copy)) => copy.live.peer = None,
            (Action::Initialize, Some(_)) => self.copies.values_mut().for_each(|it| it.live.disk = Disk::UpToDate),
            (Action::Promote { .. } | Action::ContinueAlone { .. }, Some(copy)) => {
                (copy.live.is_primary, copy.live.disk) = (true, Disk::UpToDate);
            }
            (Action::Import { name, from }, Some(copy)) => {
                self.trial.require(!is_used, "the folder was imported while the pod ran");
                copy.writes = self.folders[&format!("{}/{}", from.base, from.folder)];
                (copy.live.is_mounted, copy.live.mounted_bytes) = (true, copy.live.backing_bytes);
                copy.live.transfer = done(name, "");
            }
            (Action::Export { name, .. }, Some(copy)) if self.fails_exports => {
                copy.live.transfer = Some(Transfer { name, progress: Progress::Failed { message: "no room".into() } });
            }
            (Action::Export { name, to }, Some(copy)) => {
                let is_listed = former.iter().any(|it| it.folder.as_ref() == Some(&to.folder));
                self.trial.require(is_listed, "the target of the export is not recorded");
                self.trial.require(!is_used, "the volume was exported while the pod ran");
                let path = format!("/storage/{}", to.folder);
                self.folders.insert(path.clone(), copy.writes);
                copy.live.transfer = done(name, &path);
            }
            (action, _) => panic!("unexpected order: {action:?}"),
        }
        // A resync takes no time.
        let connected = self.copies.values().filter(|copy| copy.live.peer.is_some()).count();
        if connected == NODES.len() && self.copies.values().any(|copy| copy.live.disk == Disk::UpToDate) {
            self.copies.values_mut().for_each(|copy| copy.live.disk = Disk::UpToDate);
        }
    }

    fn is_replicated(&self) -> bool {
        let volume = self.volume();
        volume.replication().is_some_and(|status| status.health == Health::Replicated)
            && volume.record().is_some_and(|record| record.standing == Standing::Both)
    }

    fn is_folder(&self) -> bool {
        let annotations = self.annotations();
        self.volume().record().is_none() && !annotations.contains_key(RETIRED) && !annotations.contains_key(STATUS)
    }
}

impl Copy {
    fn new(id: &str, bytes: u64) -> Self {
        let live = Live {
            is_primary: false,
            is_frozen: false,
            is_mounted: false,
            disk: Disk::Inconsistent,
            link: Link::Standalone,
            own: Some(Endpoint { address: ([10, 0, 0, 1], 1).into(), key: id.to_owned() }),
            peer: None,
            backing_bytes: bytes,
            mounted_bytes: 0,
            transfer: None,
        };
        Self { id: id.to_owned(), live, writes: 0 }
    }
}

fn describe(call: &Call) -> String {
    match &call.json()["order"]["action"] {
        Value::String(action) => format!("{action} {}", call.uri.path()),
        Value::Object(action) => format!("{} {}", action.keys().next().unwrap(), call.uri.path()),
        _ if call.uri.path().ends_with("/copy") => format!("report {}", call.uri.path()),
        _ => call.description(),
    }
}

async fn lead(trial: Trial, world: Arc<Mutex<World>>) {
    loop {
        let (term, served, watched) = (Process::start(&trial), world.clone(), world.clone());
        let client = term.client(describe, move |call| served.lock().serve(call));
        let api = connect_to(client, move |uri| watched.lock().store.list_or_watch(uri), &term);
        let events = Recorder::new().0.events(&api, "test");
        term.ended.run_until_cancelled(super::run(api, events, Settings::default(), Arc::new(Server)).boxed()).await;
    }
}

async fn convert(world: &Mutex<World>, copies: Value, is_done: fn(&World) -> bool) {
    world.lock().store.merge(VOLUMES, "", "pvc-data", &json!({"metadata": {"annotations": {COPIES: copies}}}));
    for _ in 0..240 {
        sleep(TICK).await;
        if is_done(&world.lock()) {
            break;
        }
    }
    let world = world.lock();
    world.trial.require(is_done(&world), &format!("the conversion has not ended: {:?}", world.annotations()));
    world.trial.require(world.store.get("pods", "db").is_some(), "the pod does not run");
}

#[tokio::main(flavor = "current_thread", start_paused = true)]
async fn convert_and_back(trial: Trial) {
    let world = Arc::new(Mutex::new(World::new(trial.clone())));
    tokio::spawn(lead(trial.clone(), world.clone()));
    convert(&world, TWO.into(), World::is_replicated).await;
    let former = world.lock().volume().former_copies();
    trial.require(matches!(&former[..], [seed] if seed.expires.is_some()), "the folder is not listed for removal");
    convert(&world, Value::Null, World::is_folder).await;
    trial.require(world.lock().copies.is_empty(), "a copy is left");
    let volume = world.lock().volume();
    let is_listed = volume.former_copies().iter().any(|it| it.folder.as_ref() == Some(&volume.site.folder));
    trial.require(!is_listed, "the volume's own folder is listed for removal");
}

#[test]
fn a_conversion_and_its_reversal_outlast_every_interruption() {
    interrupt_everywhere(&["GET ", "report "], convert_and_back);
}

#[tokio::test(start_paused = true)]
async fn an_idle_replicated_volume_causes_no_write_and_only_the_polls() {
    let world = Arc::new(Mutex::new(World::new(Trial::default())));
    tokio::spawn(lead(Trial::default(), world.clone()));
    convert(&world, TWO.into(), World::is_replicated).await;
    sleep(TICK * 10).await;
    let state = || {
        let world = world.lock();
        (world.volume().object.metadata.resource_version, world.requests)
    };
    let before = state();
    sleep(Duration::from_secs(40)).await;
    assert!(world.lock().is_replicated());
    assert_eq!(state(), before);
}

#[tokio::test(start_paused = true)]
async fn the_pod_gets_the_copies_back_if_the_export_keeps_failing() {
    let world = Arc::new(Mutex::new(World { fails_exports: true, ..World::new(Trial::default()) }));
    tokio::spawn(lead(Trial::default(), world.clone()));
    convert(&world, TWO.into(), World::is_replicated).await;
    convert(&world, Value::Null, |world| world.annotations().contains_key(COPIES)).await;
    assert!(world.lock().annotations().contains_key(COPIES));
    assert!(world.lock().store.get("pods", "db").is_some());
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_from_during_the_import_keeps_the_copies_once_the_folder_is_gone() {
    let world = Arc::new(Mutex::new(World::new(Trial::default())));
    let seed = world.lock().volume().place();
    tokio::spawn(lead(Trial::default(), world.clone()));
    convert(&world, TWO.into(), World::is_replicated).await;
    let filled = world.lock().volume().record().unwrap();
    let earlier = json!(Record { incarnation: filled.incarnation + 1, seed: Some(seed), ..filled.clone() }).to_string();
    let patch = json!({"metadata": {"annotations": {RECORD: earlier, FORMER_COPIES: null}}});
    world.lock().store.merge(VOLUMES, "", "pvc-data", &patch);
    sleep(TICK * 20).await;
    assert!(world.lock().is_replicated());
    assert_eq!(world.lock().volume().filled_record().unwrap().primary, filled.primary);
}
