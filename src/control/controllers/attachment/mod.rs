//! The attach/detach controller: a VolumeAttachment for each CSI volume that the pods of a node need, which the driver's external
//! attacher carries out. Keys are nodes; what to do is decided in [`plan`].

mod plan;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::client::cache::Delta;
use coracle_apimachinery::client::resource::{
    CSI_DRIVERS, NODES, PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES, PODS, VOLUME_ATTACHMENTS,
};
use coracle_apimachinery::client::{Api, Informer, Key, Object, PatchKind};
use coracle_apimachinery::conditions::is_true;
use coracle_apimachinery::ordering::Gather;
use coracle_apimachinery::volume::{CSI_PREFIX, attachment_name, claim_names, unique_name};
use coracle_controller_runtime::{Controller, EventType, Events, Next, Queue, Reconcile, ReconcileError, Term};
use futures::future::{BoxFuture, FutureExt};
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::{CSIDriver, VolumeAttachment};
use parking_lot::Mutex;
use serde_json::json;
use tokio::time::Instant;

use self::plan::{Health, Observed, State};
use super::binding::is_for;
use super::podgc::is_out_of_service;
use crate::isolation;

/// How long a node that is not ready may keep a volume that no pod there needs; upstream's.
const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(360);

/// Starts the loop.
pub fn start(term: &Term) {
    let api = term.api("attachdetach-controller");
    let this = Arc::new(Attachments {
        events: term.recorder.events(&api, "attachdetach-controller"),
        api,
        queue: Arc::default(),
        nodes: term.informers.of(&NODES),
        pods: term.informers.of(&PODS),
        claims: term.informers.of(&PERSISTENT_VOLUME_CLAIMS),
        volumes: term.informers.of(&PERSISTENT_VOLUMES),
        drivers: term.informers.of(&CSI_DRIVERS),
        attachments: term.informers.of(&VOLUME_ATTACHMENTS),
        blocked: Mutex::default(),
        deadlines: Mutex::default(),
    });
    let on = |informer: &Arc<Informer>, handler: fn(&Attachments, &Delta)| {
        let this = this.clone();
        (informer.clone(), informer.subscribe(move |delta| handler(&this, delta)))
    };
    let inputs = [
        on(&this.nodes, Attachments::node_changed),
        on(&this.pods, Attachments::pod_changed),
        on(&this.claims, Attachments::storage_changed),
        on(&this.volumes, Attachments::storage_changed),
        on(&this.attachments, Attachments::storage_changed),
        on(&this.drivers, |this, _| this.nodes.read().iter().for_each(|node| this.queue.add(node.key.clone()))),
    ];
    let (needs, subscriptions) = inputs.into_iter().unzip();
    // Two nodes at once could attach the same volume.
    let (queue, concurrency) = (this.queue.clone(), 1);
    term.start(Controller { name: "attachdetach", queue, concurrency, needs, subscriptions, reconcile: this });
}

struct Attachments {
    api: Api,
    events: Events,
    queue: Arc<Queue>,
    nodes: Arc<Informer>,
    pods: Arc<Informer>,
    claims: Arc<Informer>,
    volumes: Arc<Informer>,
    drivers: Arc<Informer>,
    attachments: Arc<Informer>,
    /// Nodes that wait for a claim to be bound or a volume to be detached elsewhere.
    blocked: Mutex<HashSet<Key>>,
    /// By node: when its stuck attachments are detached by force.
    deadlines: Mutex<HashMap<Key, HashMap<String, Instant>>>,
}

/// A volume that must be attached for pods of a node.
struct Wanted {
    unique_name: String,
    /// The PersistentVolume.
    name: String,
    driver: String,
    /// Its access modes allow several nodes.
    shared: bool,
    pods: Vec<Arc<Object>>,
}

/// By the name of the VolumeAttachment.
type WantedVolumes = BTreeMap<String, Wanted>;

impl Reconcile for Attachments {
    fn reconcile<'a>(&'a self, key: &'a Key) -> BoxFuture<'a, Result<Next, ReconcileError>> {
        self.sync(key).boxed()
    }
}

fn needs_claims(pod: &Object) -> bool {
    !pod.is_finished() && pod.mentions_any(&["\"claimName\"", "\"volumeClaimTemplate\""])
}

impl Attachments {
    fn node_changed(&self, delta: &Delta) {
        let relevant = delta.old.is_none() || delta.states().any(|node| node.mentions(CSI_PREFIX));
        if let Some(node) = delta.latest().filter(|_| relevant) {
            self.queue.add(node.key.clone());
        }
    }

    fn pod_changed(&self, delta: &Delta) {
        if let (Some(old), Some(new)) = (&delta.old, &delta.new)
            && (&old.uid, &old.node, old.is_finished()) == (&new.uid, &new.node, new.is_finished())
        {
            return;
        }
        let nodes = delta.states().filter_map(|pod| pod.node.as_ref().filter(|_| needs_claims(pod)));
        nodes.for_each(|node| self.queue.add(Key::new("", node)));
    }

    fn storage_changed(&self, delta: &Delta) {
        delta.states().flat_map(|attachment| &attachment.node).for_each(|node| self.queue.add(Key::new("", node)));
        self.blocked.lock().iter().for_each(|node| self.queue.add(node.clone()));
    }

    async fn sync(&self, key: &Key) -> Result<Next, ReconcileError> {
        // Before the caches are read, so that no change in between is missed.
        self.blocked.lock().insert(key.clone());
        let node = self.nodes.get(key).map(|node| isolation::decode::<Box<Node>>(&NODES, &node)).transpose()?;
        let (wanted, are_bound) = self.wanted(key.name());
        if are_bound.is_err() {
            // The node reports the unknown volumes as in use, and without a deadline they stay attached.
            self.deadlines.lock().remove(key);
        }
        let observed = self.observe(key.name(), node.as_deref(), &wanted);
        let (now, known) = (Instant::now(), self.deadlines.lock().remove(key).unwrap_or_default());
        let deadline = |name: &str| known.get(name).copied().unwrap_or(now + UNMOUNT_TIMEOUT);
        let plan = plan::plan(&observed, |name| deadline(name) <= now);
        for name in &plan.stuck {
            self.deadlines.lock().entry(key.clone()).or_default().insert((*name).to_owned(), deadline(name));
        }
        if let Some(node) = &node {
            self.write_attached(key, node, &plan.attached, &wanted).await?;
        }
        // A node has the volumes of many namespaces, so a refusal concerns only its own volume.
        let mut result: Result<(), ReconcileError> = Ok(());
        for name in &plan.detach {
            if let Some(attachment) = self.attachments.get(&Key::new("", name)) {
                let deleted = self.api.delete(&VOLUME_ATTACHMENTS, &attachment.key, &attachment.uid).await;
                result = result.and(deleted.map(drop).map_err(ReconcileError::from));
            }
        }
        let mut are_requested = true;
        for name in &plan.attach {
            match self.attach(name, key.name(), &wanted[*name]).await {
                Ok(is_requested) => are_requested &= is_requested,
                Err(error) => result = Err(error),
            }
        }
        result?;
        // The error causes retries, because the correction of a pod does not enqueue its node.
        if are_bound? && are_requested {
            self.blocked.lock().remove(key);
        }
        Ok(plan.stuck.iter().map(|name| deadline(name) - now).min().map_or(Next::Done, Next::After))
    }

    /// What the pods of a node need, and whether all their claims are bound. An error means that they may need more.
    fn wanted(&self, node: &str) -> (WantedVolumes, serde_json::Result<bool>) {
        let pods: Vec<_> = self.pods.read().on_node(node).cloned().collect();
        let mut wanted = WantedVolumes::new();
        let mut are_bound = true;
        let mut failure = None;
        for pod in pods.iter().filter(|pod| needs_claims(pod)) {
            let decoded = match isolation::decode(&PODS, pod) {
                Ok(decoded) => decoded,
                Err(error) => {
                    failure = Some(error);
                    continue;
                }
            };
            for claim in claim_names(&decoded) {
                match self.bound_volume(&Key::new(pod.key.namespace(), &claim)) {
                    Ok(Some(volume)) => {
                        let Some(volume) = self.attachable(volume) else { continue };
                        let name = attachment_name(&volume.unique_name, node);
                        wanted.entry(name).or_insert(volume).pods.push(pod.clone());
                    }
                    Ok(None) => are_bound = false,
                    Err(error) => failure = Some(error),
                }
            }
        }
        (wanted, failure.map_or(Ok(are_bound), Err))
    }

    fn bound_volume(&self, claim: &Key) -> serde_json::Result<Option<PersistentVolume>> {
        let Some(claim) = self.claims.get(claim).filter(|claim| claim.phase() == "Bound") else { return Ok(None) };
        let claim: PersistentVolumeClaim = isolation::decode(&PERSISTENT_VOLUME_CLAIMS, &claim)?;
        let name = claim.spec.as_ref().and_then(|spec| spec.volume_name.as_deref());
        let Some(volume) = name.and_then(|name| self.volumes.get(&Key::new("", name))) else { return Ok(None) };
        let volume: PersistentVolume = isolation::decode(&PERSISTENT_VOLUMES, &volume)?;
        Ok(is_for(&volume, &claim).then_some(volume))
    }

    fn attachable(&self, volume: PersistentVolume) -> Option<Wanted> {
        let (name, spec) = (volume.metadata.name?, volume.spec?);
        let source = spec.csi?;
        let driver =
            self.drivers.get(&Key::new("", &source.driver)).and_then(|driver| driver.decode::<CSIDriver>().ok());
        driver.is_none_or(|driver| driver.spec.attach_required != Some(false)).then(|| Wanted {
            unique_name: unique_name(&source.driver, &source.volume_handle),
            name,
            driver: source.driver,
            shared: spec.access_modes.iter().flatten().any(|mode| mode.ends_with("Many")),
            pods: Vec::new(),
        })
    }

    /// Also passes the attachers' errors on to the pods.
    fn observe(&self, name: &str, node: Option<&Node>, wanted: &WantedVolumes) -> Observed {
        let mut attachments = BTreeMap::new();
        // Attachments under other names than `attachment_name` gives are somebody else's.
        let is_ours = |name: &str| name.strip_prefix("csi-").is_some_and(|hash| hash.len() == 64);
        for object in self.attachments.read().on_node(name).filter(|object| is_ours(object.key.name())) {
            let attachment = isolation::decode::<VolumeAttachment>(&VOLUME_ATTACHMENTS, object);
            let status = attachment.unwrap_or_default().status.unwrap_or_default();
            if let (Some(error), Some(volume)) = (status.attach_error, wanted.get(object.key.name())) {
                let why = error.message.unwrap_or_default();
                self.warn(volume, &format!("AttachVolume.Attach failed for volume {:?} : {why}", volume.name));
            }
            let state = match (object.deleting, status.attached) {
                (Some(_), _) => State::Detaching,
                (None, true) => State::Attached,
                (None, false) => State::Attaching,
            };
            attachments.insert(object.key.name().to_owned(), state);
        }
        let status = node.and_then(|node| node.status.as_ref());
        let in_use = status.iter().flat_map(|status| status.volumes_in_use.iter().flatten());
        Observed {
            health: match node {
                None => Health::Missing,
                Some(node) if is_out_of_service(node) => Health::OutOfService,
                Some(_) if status.is_some_and(|status| is_true(&status.conditions, "Ready")) => Health::Ready,
                Some(_) => Health::NotReady,
            },
            wanted: wanted.iter().map(|(name, volume)| (name.clone(), volume.unique_name.clone())).collect(),
            in_use: in_use.map(|volume| (attachment_name(volume, name), volume.clone())).collect(),
            attachments,
        }
    }

    /// Fails if the Node has changed: its kubelet may have begun to use a volume that is about to be detached.
    async fn write_attached(
        &self,
        key: &Key,
        node: &Node,
        attached: &BTreeSet<&str>,
        wanted: &WantedVolumes,
    ) -> Result<(), ReconcileError> {
        let listed = node.status.as_ref().and_then(|status| status.volumes_attached.as_deref()).unwrap_or_default();
        let listed: BTreeSet<&str> = listed.iter().map(|volume| volume.name.as_str()).gather();
        if listed == *attached {
            return Ok(());
        }
        let list: Vec<_> = attached.iter().map(|name| json!({"name": name, "devicePath": ""})).collect();
        let patch = json!({"metadata": {"resourceVersion": node.metadata.resource_version}, "status": {"volumesAttached": list}});
        self.api.patch(&NODES, key, "status", PatchKind::Merge, &patch).await?;
        for volume in attached.difference(&listed).filter_map(|name| wanted.get(&attachment_name(name, key.name()))) {
            let message = format!("AttachVolume.Attach succeeded for volume {:?}", volume.name);
            self.record(volume, EventType::Normal, "SuccessfulAttachVolume", &message);
        }
        Ok(())
    }

    /// Returns false while another node has the volume exclusively, which includes the time of detaching.
    async fn attach(&self, name: &str, node: &str, volume: &Wanted) -> Result<bool, ReconcileError> {
        // By handle, because two PersistentVolumes may stand for one disk.
        let has_it = |other: &Arc<Object>| {
            other.node.as_ref().is_some_and(|node| other.key.name() == attachment_name(&volume.unique_name, node))
        };
        if !volume.shared && self.attachments.read().iter().any(has_it) {
            let why = "Volume is already exclusively attached to one node and can't be attached to another";
            self.warn(volume, &format!("Multi-Attach error for volume {:?} {why}", volume.name));
            return Ok(false);
        }
        let spec =
            json!({"attacher": volume.driver, "nodeName": node, "source": {"persistentVolumeName": volume.name}});
        self.api.create(&VOLUME_ATTACHMENTS, "", &json!({"metadata": {"name": name}, "spec": spec})).await?;
        Ok(true)
    }

    fn warn(&self, volume: &Wanted, message: &str) {
        self.record(volume, EventType::Warning, "FailedAttachVolume", message);
    }

    fn record(&self, volume: &Wanted, kind: EventType, reason: &'static str, message: &str) {
        volume.pods.iter().for_each(|pod| self.events.record(&PODS, pod, kind, reason, message.to_owned()));
    }
}
