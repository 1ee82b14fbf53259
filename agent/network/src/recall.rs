//! The last known objects of each collection, on disk: what a node goes by when it starts and no server answers.
//!
//! One file per object in `DATA/agent/net/<collection>/`, named by a hash, holding what the network reads of it and no
//! more: heartbeats and the like change nothing and so write nothing. A collection counts once it was listed completely.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use coracle_apimachinery::client::watch::{Event, RawObject};
use coracle_apimachinery::defaults::WiderDefault;
use coracle_common::findings::{Code, Finding, Findings};
use coracle_tasks::Task;
use serde_json::{Map, Value};
use sha2::{Digest, Sha256};
use tokio::sync::oneshot;
use tokio_util::sync::DropGuard;

use super::detours::Detours;
use super::mailbox::{Inbox, Mailbox, mailbox};
use super::nodes::Node;

/// A change is written when nothing new came for so long …
const DEBOUNCE_DELAY: Duration = Duration::from_millis(300);
/// … or so long after the first one.
const MAX_DEBOUNCE_DELAY: Duration = Duration::from_secs(2);
/// Below `DATA/agent`.
pub(crate) const FOLDER: &str = "net";
/// Below `DATA/agent`. The detours follow from the paths, which no object shows.
const DETOURS_FILE: &str = "detours.json";
/// Marks a complete collection. It holds the least number of objects, which reveals a lost file.
const COMPLETE: &str = "complete";
const TEMPORARY: &str = "new";

/// A collection that the network follows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Collection {
    /// Path in the API.
    pub path: &'static str,
    /// Folder on disk.
    pub folder: &'static str,
    /// What is kept of an object, besides names and labels.
    pub keep: &'static [&'static [&'static str]],
    /// A missing object would open what must be closed. So files are synced at once, and a damaged one makes the collection unknown.
    pub is_strict: bool,
}

/// Services.
pub const SERVICES: Collection = Collection {
    path: "/api/v1/services",
    is_strict: false,
    folder: "services",
    keep: &[
        &["spec"],
        &["status", "loadBalancer"],
        &["metadata", "creationTimestamp"],
        &["metadata", "annotations", coracle_apimachinery::load_balancer::SOURCE_RANGES_ANNOTATION],
        &["metadata", "annotations", coracle_apimachinery::ingress_ports::HOLDERS_ANNOTATION],
        &["metadata", "annotations", coracle_common::ingress::ENTRY_PORTS_ANNOTATION],
        &["metadata", "annotations", coracle_common::ingress::ACCESS_LOG_ANNOTATION],
        &["metadata", "annotations", coracle_common::ingress::FRONTS_ANNOTATION],
        &["metadata", "deletionTimestamp"],
    ],
};
/// EndpointSlices.
pub const SLICES: Collection = Collection {
    path: "/apis/discovery.k8s.io/v1/endpointslices",
    is_strict: false,
    folder: "endpointslices",
    keep: &[&["addressType"], &["ports"], &["endpoints"]],
};
/// Namespaces.
pub const NAMESPACES: Collection = Collection {
    path: "/api/v1/namespaces",
    is_strict: false,
    folder: "namespaces",
    keep: &[
        &["metadata", "annotations", WiderDefault::KubeletPort.annotation()],
        &["metadata", "annotations", coracle_apimachinery::defaults::PROXY_SOURCE],
        &["metadata", "annotations", coracle_apimachinery::defaults::POD_NETWORK],
        &["metadata", "annotations", WiderDefault::Relay.annotation()],
        &["metadata", "annotations", WiderDefault::FastPath.annotation()],
        &["metadata", "annotations", coracle_apimachinery::defaults::MIGRATED],
        &["metadata", "annotations", coracle_apimachinery::defaults::POD_ENCRYPTION],
    ],
};
/// Nodes. Of the status, a change shows only the addresses, the condition `Ready` and Coracle's own features.
pub const NODES: Collection = Collection {
    path: "/api/v1/nodes?coracle-summary=true",
    is_strict: false,
    folder: "nodes",
    keep: &[
        &["spec", "podCIDR"],
        &["spec", "podCIDRs"],
        &["status", "addresses"],
        &["status", "declaredFeatures"],
        &["metadata", "annotations", crate::overlay::wireguard::keys::ANNOTATION],
        &["metadata", "annotations", coracle_apimachinery::metrics::DNS_METRICS_ANNOTATION],
        &["metadata", "annotations", coracle_apimachinery::metered::ANNOTATION],
    ],
};

/// The settings of the cluster DNS: the one ConfigMap that every node may read.
pub const CUSTOM_DNS: Collection = Collection {
    path: "/api/v1/namespaces/kube-system/configmaps?fieldSelector=metadata.name%3Dcoredns-custom",
    is_strict: false,
    folder: "coredns-custom",
    keep: &[&["data"]],
};

/// What the network reads of an object's metadata.
const METADATA: [&[&str]; 4] =
    [&["metadata", "name"], &["metadata", "namespace"], &["metadata", "uid"], &["metadata", "labels"]];

/// The folder of one collection.
#[derive(Debug)]
pub(crate) struct CollectionDir {
    directory: PathBuf,
    collection: Collection,
    /// The collection has lost an object, and has not been listed since.
    pub(crate) is_damaged: bool,
    /// Hash of the content of each file.
    written: BTreeMap<String, [u8; 8]>,
    /// Files that the list in progress has not shown yet.
    unseen: Option<BTreeSet<String>>,
    /// What is to be written, or (`None`) removed.
    pending: BTreeMap<String, Option<Vec<u8>>>,
    /// A list has just been completed.
    completed: bool,
    /// The number in [`COMPLETE`]; `None` without that file.
    marked: Option<usize>,
}

fn file_name(namespace: &str, name: &str) -> String {
    hex::encode(&Sha256::digest(format!("{namespace}/{name}"))[..16])
}

fn fingerprint(content: &[u8]) -> [u8; 8] {
    let digest: [u8; 32] = Sha256::digest(content).into();
    let mut first = [0; 8];
    first.copy_from_slice(&digest[..8]);
    first
}

/// The parts of an object that are kept.
fn project(json: &[u8], keep: &[&[&str]]) -> Option<Vec<u8>> {
    let whole: Value = serde_json::from_slice(json).ok()?;
    let mut kept = Value::Object(Map::new());
    for path in METADATA.iter().chain(keep) {
        let Some(value) = path.iter().try_fold(&whole, |value, key| value.get(key)) else { continue };
        let mut place = &mut kept;
        for key in *path {
            place = place.as_object_mut()?.entry(*key).or_insert_with(|| Value::Object(Map::new()));
        }
        *place = value.clone();
    }
    serde_json::to_vec(&kept).ok()
}

/// The files of a collection, for a reader beside the process that writes them. Not all of them are objects.
pub(crate) fn stored(root: &Path, collection: &Collection) -> Vec<Vec<u8>> {
    let files = std::fs::read_dir(root.join(collection.folder)).into_iter().flatten().flatten();
    files.filter_map(|file| std::fs::read(file.path()).ok()).collect()
}

/// The first internal address that a node had when the API was last reached.
pub fn node_address(agent_dir: &Path, name: &str) -> Option<IpAddr> {
    let files = stored(&agent_dir.join(FOLDER), &NODES);
    let node = files.iter().filter_map(|json| Node::parse(json).ok()).find(|node| node.name == name)?;
    node.internal_ips.first().copied()
}

/// The detours that were last recorded.
pub(crate) fn detours(agent_dir: &Path) -> Option<Detours> {
    serde_json::from_slice(&std::fs::read(agent_dir.join(DETOURS_FILE)).ok()?).ok()
}

/// Records the detours for the stand-in of the cluster DNS, and for the next start. Blocking.
pub(crate) fn record_detours(agent_dir: &Path, detours: &Detours) {
    if let Err(error) = super::ipam::write_by_rename(&agent_dir.join(DETOURS_FILE), detours) {
        tracing::warn!(%error, "failed to record the detours for the cluster DNS");
    }
}

/// The objects of a collection that was listed completely. Changes nothing on disk.
pub(crate) fn read(root: &Path, collection: &Collection) -> Option<Vec<RawObject>> {
    let is_complete = root.join(collection.folder).join(COMPLETE).exists();
    is_complete.then(|| stored(root, collection).into_iter().filter_map(restore).collect())
}

/// The events of a list with these objects.
pub(crate) fn replay(objects: Vec<RawObject>) -> impl Iterator<Item = Event> {
    [Event::Restarted].into_iter().chain(objects.into_iter().map(Event::Applied)).chain([Event::Synced])
}

/// An object from what was kept of it.
fn restore(json: Vec<u8>) -> Option<RawObject> {
    let value: Value = serde_json::from_slice(&json).ok()?;
    let text = |key: &str| value.pointer(key).and_then(Value::as_str).unwrap_or_default().to_owned();
    let object = RawObject {
        namespace: text("/metadata/namespace"),
        name: text("/metadata/name"),
        uid: text("/metadata/uid"),
        json: Bytes::from(json),
    };
    (!object.name.is_empty()).then_some(object)
}

impl CollectionDir {
    /// Opens the folder; also returns what is in it, when it is complete. Files that cannot be understood are removed.
    pub(crate) fn open(root: &Path, collection: &Collection) -> io::Result<(Self, Option<Vec<RawObject>>)> {
        let directory = root.join(collection.folder);
        std::fs::create_dir_all(&directory)?;
        let mut shelf = Self {
            directory,
            collection: *collection,
            is_damaged: false,
            written: BTreeMap::new(),
            unseen: None,
            pending: BTreeMap::new(),
            completed: false,
            marked: None,
        };
        let mut objects = Vec::new();
        for entry in std::fs::read_dir(&shelf.directory)? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            let content = std::fs::read(entry.path())?;
            if name == COMPLETE {
                shelf.marked = Some(String::from_utf8_lossy(&content).parse().unwrap_or(0));
                continue;
            }
            let print = fingerprint(&content);
            match restore(content).filter(|object| file_name(&object.namespace, &object.name) == name) {
                Some(object) => {
                    objects.push(object);
                    shelf.written.insert(name, print);
                }
                // It stays until a list replaces it, so that the next start finds it too.
                None if collection.is_strict && entry.path().extension().is_none() && name != TEMPORARY => {
                    shelf.is_damaged = true;
                    shelf.written.insert(name, print);
                }
                // The count in the marker reveals the loss to later starts.
                None => {
                    shelf.is_damaged |= hex::decode(&name).is_ok();
                    std::fs::remove_file(entry.path())?;
                }
            }
        }
        shelf.is_damaged |= shelf.marked.is_some_and(|count| count > objects.len());
        shelf.is_damaged |= !collection.is_strict && shelf.marked.is_none() && !objects.is_empty();
        let known = (shelf.marked.is_some() && !(collection.is_strict && shelf.is_damaged)).then_some(objects);
        Ok((shelf, known))
    }

    /// Notes an event for the next [`Self::write`].
    pub(crate) fn take(&mut self, event: Event) {
        match event {
            Event::Restarted => {
                let pending = self.pending.iter().filter(|(_, content)| content.is_some()).map(|(name, _)| name);
                self.unseen = Some(self.written.keys().chain(pending).cloned().collect());
            }
            Event::Synced => {
                for name in self.unseen.take().into_iter().flatten() {
                    self.pending.insert(name, None);
                }
                (self.completed, self.is_damaged) = (true, false);
            }
            Event::Applied(object) => {
                let name = file_name(&object.namespace, &object.name);
                if let Some(unseen) = &mut self.unseen {
                    unseen.remove(&name);
                }
                if let Some(content) = project(&object.json, self.collection.keep) {
                    self.pending.insert(name, Some(content));
                }
            }
            Event::Deleted(object) => {
                let name = file_name(&object.namespace, &object.name);
                self.pending.remove(&name);
                if self.written.contains_key(&name) {
                    self.pending.insert(name, None);
                }
            }
        }
    }

    /// Writes what has changed. What fails stays pending.
    pub(crate) fn write(&mut self) -> io::Result<()> {
        if let Some(count) = self.marked {
            // First, so that an interrupted removal does not look like a loss.
            self.mark(count.saturating_sub(self.pending.values().filter(|content| content.is_none()).count()))?;
        }
        while let Some((name, content)) = self.pending.pop_first() {
            if let Err(error) = self.write_file(&name, content.as_deref()) {
                self.pending.insert(name, content);
                return Err(error);
            }
        }
        if self.completed || self.marked.is_some() {
            self.mark(self.written.len())?;
        }
        self.completed = false;
        Ok(())
    }

    fn mark(&mut self, count: usize) -> io::Result<()> {
        if self.is_damaged || self.marked == Some(count) {
            return Ok(());
        }
        let path = self.directory.join(COMPLETE);
        // A number that is too low after a power cut is harmless.
        if self.marked > Some(count) {
            coracle_common::files::write_durably(&path, count.to_string().as_bytes(), 0o600)?;
        } else {
            coracle_common::files::write(&path, count.to_string().as_bytes(), 0o600)?;
            coracle_host::writeback::schedule(&path);
        }
        self.marked = Some(count);
        Ok(())
    }

    /// Makes the collection unknown to the next start, until a [`Self::write`] succeeds. Needs no free space.
    pub(crate) fn invalidate(&mut self) -> io::Result<()> {
        if self.marked.take().is_some() {
            self.completed = true;
            std::fs::remove_file(self.directory.join(COMPLETE))?;
            std::fs::File::open(&self.directory)?.sync_all()?;
        }
        Ok(())
    }

    fn write_file(&mut self, name: &str, content: Option<&[u8]>) -> io::Result<()> {
        let (path, print) = (self.directory.join(name), content.map(fingerprint));
        if self.written.get(name) == print.as_ref() {
            return Ok(());
        }
        match content {
            Some(content) if self.collection.is_strict => coracle_common::files::write_durably(&path, content, 0o600)?,
            Some(content) => {
                let temporary = self.directory.join(TEMPORARY);
                std::fs::write(&temporary, content)?;
                std::fs::rename(&temporary, &path)?;
            }
            None if path.exists() => std::fs::remove_file(&path)?,
            None => {}
        }
        coracle_host::writeback::schedule(&path);
        match print {
            Some(print) => self.written.insert(name.to_owned(), print),
            None => self.written.remove(name),
        };
        Ok(())
    }

    fn report(&self, findings: &Findings) {
        let finding = self.is_damaged.then(|| {
            let what = format!("the cache in {} is damaged, so this node lacks objects", self.directory.display());
            Finding::new(what, "restore the connection to a majority of the servers; the node then fetches them again")
        });
        findings.set_for(Code::NetworkCacheDamaged, self.collection.folder, finding);
    }

    /// All objects, with the changes that are not written yet; `None` if some are unknown.
    fn current(&self) -> Option<Vec<RawObject>> {
        if !self.completed && self.marked.is_none() {
            return None;
        }
        let unchanged = self.written.keys().filter(|name| !self.pending.contains_key(*name));
        let stored = unchanged.map(|name| restore(std::fs::read(self.directory.join(name)).ok()?));
        stored.chain(self.pending.values().flatten().cloned().map(restore)).collect()
    }
}

/// What the writing thread receives.
#[derive(Debug)]
pub enum Input {
    /// From the watch of the collection with this number.
    Event(usize, Event),
    /// The collection with this number is in use, so its damage is a finding until the next list.
    Report(usize, Findings),
    /// Requests the objects after all earlier events.
    Read(Collection, oneshot::Sender<Option<Vec<RawObject>>>),
    /// The machine shuts down. Its next boot needs the state from before its endpoints and load balancers were withdrawn.
    Freeze,
}

/// The writing thread's mailbox.
pub type Recorder = Mailbox<Input>;

/// The state of the writing thread.
struct Writer {
    shelves: Vec<Option<CollectionDir>>,
    reported: Vec<(usize, Findings)>,
    is_frozen: bool,
    is_failing: bool,
}

impl Writer {
    fn run(&mut self, inbox: &Inbox<Input>) {
        while let Ok(input) = inbox.receive(None) {
            self.take(input);
            let goes_on = inbox.coalesce(DEBOUNCE_DELAY, MAX_DEBOUNCE_DELAY, |input| self.take(input));
            self.write();
            if !goes_on {
                return;
            }
        }
    }

    fn take(&mut self, input: Input) {
        match input {
            Input::Event(index, event) => {
                if let Some(Some(shelf)) = self.shelves.get_mut(index) {
                    shelf.take(event);
                }
            }
            Input::Read(collection, reply) => {
                let shelf = self.shelves.iter().flatten().find(|shelf| shelf.collection == collection);
                drop(reply.send(shelf.and_then(CollectionDir::current)));
            }
            Input::Report(index, findings) => self.reported.push((index, findings)),
            Input::Freeze => {
                self.write();
                self.is_frozen = true;
            }
        }
    }

    fn write(&mut self) {
        self.reported.retain(|(index, findings)| {
            let Some(Some(shelf)) = self.shelves.get(*index) else { return false };
            shelf.report(findings);
            shelf.is_damaged
        });
        let was_failing = std::mem::take(&mut self.is_failing);
        for shelf in self.shelves.iter_mut().flatten().filter(|_| !self.is_frozen) {
            let Err(error) = shelf.write() else { continue };
            self.is_failing = true;
            if !was_failing {
                tracing::warn!(folder = %shelf.directory.display(), %error, "cannot write the last known network state");
            }
        }
    }
}

/// Reads what is known of each collection from `DATA/agent/net`, and starts the thread that keeps it current. A folder
/// that cannot be used is reported in the log; the node works without, until it has to start without a server. `running`
/// is dropped when every recorder is gone and its last change is written.
///
/// # Errors
/// No thread could be started.
pub fn recall(
    root: &Path,
    collections: &[Collection],
    running: DropGuard,
) -> io::Result<(Recorder, Vec<Option<Vec<RawObject>>>)> {
    let (mut shelves, mut known) = (Vec::new(), Vec::new());
    for collection in collections {
        match CollectionDir::open(root, collection) {
            Ok((shelf, objects)) => {
                shelves.push(Some(shelf));
                known.push(objects);
            }
            Err(error) => {
                tracing::error!(folder = %root.display(), collection = collection.folder, %error, "cannot store the last known network state on disk");
                shelves.push(None);
                known.push(None);
            }
        }
    }
    let (sender, inbox) = mailbox();
    std::thread::Builder::new().name("network-recall".into()).spawn(move || {
        let _running = running;
        let mut writer = Writer { shelves, reported: Vec::new(), is_frozen: false, is_failing: false };
        Task::NetworkRecall.run_blocking("", &mut |_| writer.run(&inbox));
    })?;
    Ok((sender, known))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(name: &str, more: &str) -> RawObject {
        let json = format!(
            r#"{{"metadata":{{"name":"{name}","annotations":{{"a":"b"}}}},"spec":{{"podCIDR":"10.42.0.0/24"}}{more}}}"#
        );
        RawObject { namespace: String::new(), name: name.into(), uid: String::new(), json: json.into() }
    }

    fn files(root: &Path) -> Vec<(String, std::time::SystemTime)> {
        let entries = std::fs::read_dir(root.join("nodes")).unwrap().map(Result::unwrap);
        entries.map(|e| (e.file_name().into_string().unwrap(), e.metadata().unwrap().modified().unwrap())).collect()
    }

    #[test]
    fn a_node_without_a_server_keeps_the_ports_of_entry_points() {
        use coracle_common::ingress::{ENTRY_PORTS_ANNOTATION, FRONTS_ANNOTATION};
        let annotations = serde_json::json!({ENTRY_PORTS_ANNOTATION: "853", FRONTS_ANNOTATION: "traefik"});
        let service = serde_json::json!({"metadata": {"annotations": annotations}});
        let kept = project(service.to_string().as_bytes(), SERVICES.keep).unwrap();
        assert_eq!(serde_json::from_slice::<Value>(&kept).unwrap(), service);
    }

    #[test]
    fn what_was_listed_completely_is_known_after_a_restart_without_what_has_gone() {
        let root = tempfile::tempdir().unwrap();
        let (mut shelf, known) = CollectionDir::open(root.path(), &NODES).unwrap();
        assert!(known.is_none());
        for event in [Event::Restarted, Event::Applied(node("a", "")), Event::Applied(node("b", ""))] {
            shelf.take(event);
        }
        shelf.write().unwrap();
        assert!(CollectionDir::open(root.path(), &NODES).unwrap().1.is_none(), "half a list is none");
        shelf.take(Event::Synced);
        shelf.take(Event::Deleted(node("b", "")));
        shelf.write().unwrap();
        let (mut shelf, known) = CollectionDir::open(root.path(), &NODES).unwrap();
        let known = known.unwrap();
        assert_eq!(known.iter().map(|object| object.name.as_str()).collect::<Vec<_>>(), ["a"]);
        let text = std::str::from_utf8(&known[0].json).unwrap();
        assert!(text.contains("podCIDR") && !text.contains("annotations"), "{text}");
        // The next list does not show it any more.
        for event in [Event::Restarted, Event::Applied(node("c", "")), Event::Synced] {
            shelf.take(event);
        }
        shelf.write().unwrap();
        let known = CollectionDir::open(root.path(), &NODES).unwrap().1.unwrap();
        assert_eq!(known.iter().map(|object| object.name.as_str()).collect::<Vec<_>>(), ["c"]);
    }

    #[test]
    fn a_strict_collection_with_a_damaged_file_is_unknown_until_the_next_list() {
        let root = tempfile::tempdir().unwrap();
        let open = || CollectionDir::open(root.path(), &Collection { is_strict: true, ..NODES }).unwrap();
        for _ in 0..2 {
            let (mut shelf, known) = open();
            assert!(known.is_none());
            replay(vec![node("a", ""), node("b", "")]).for_each(|event| shelf.take(event));
            shelf.write().unwrap();
            assert_eq!(open().1.unwrap().len(), 2);
            std::fs::write(root.path().join("nodes").join(file_name("", "a")), b"").unwrap();
            assert!(open().1.is_none());
        }
    }

    #[test]
    fn a_strict_collection_tells_a_lost_file_from_a_deleted_object() {
        let root = tempfile::tempdir().unwrap();
        let open = || CollectionDir::open(root.path(), &Collection { is_strict: true, ..NODES }).unwrap();
        let (mut shelf, _) = open();
        for event in replay(vec![node("a", ""), node("b", "")]).chain([Event::Deleted(node("b", ""))]) {
            shelf.take(event);
            shelf.write().unwrap();
        }
        assert_eq!(open().1.unwrap().len(), 1);
        std::fs::remove_file(root.path().join("nodes").join(file_name("", "a"))).unwrap();
        let (mut shelf, _) = open();
        shelf.write().unwrap();
        assert!(open().1.is_none());
        replay(Vec::new()).for_each(|event| shelf.take(event));
        shelf.write().unwrap();
        assert!(open().1.unwrap().is_empty());
    }

    #[test]
    fn a_change_of_what_nobody_reads_writes_nothing_and_a_damaged_file_is_removed() {
        let root = tempfile::tempdir().unwrap();
        let (mut shelf, _) = CollectionDir::open(root.path(), &NODES).unwrap();
        shelf.take(Event::Applied(node("a", "")));
        shelf.write().unwrap();
        let before = files(root.path());
        shelf.take(Event::Applied(node("a", r#","status":{"conditions":[{"type":"Ready"}]}"#)));
        shelf.write().unwrap();
        assert_eq!(files(root.path()), before);
        std::fs::write(root.path().join("nodes/torn"), b"{").unwrap();
        CollectionDir::open(root.path(), &NODES).unwrap();
        assert_eq!(files(root.path()), before);
    }

    #[tokio::test]
    async fn a_lost_object_is_reported_at_each_start_until_the_next_list() {
        let root = tempfile::tempdir().unwrap();
        let start = async |has_api: bool| {
            let (findings, recorded) = (Findings::default(), tokio_util::sync::CancellationToken::new());
            let (recorder, known) = recall(root.path(), &[NODES], recorded.clone().drop_guard()).unwrap();
            recorder.send(Input::Report(0, findings.clone()));
            if has_api {
                replay(vec![node("a", ""), node("b", "")]).for_each(|event| recorder.send(Input::Event(0, event)));
            }
            drop(recorder);
            recorded.cancelled().await;
            (known[0].as_ref().map_or(0, Vec::len), findings.list().len())
        };
        let object = file_name("", "a");
        for (name, is_deleted, served) in [(&*object, false, 1), (&*object, true, 1), (COMPLETE, true, 0)] {
            assert_eq!((start(true).await.1, start(false).await), (0, (2, 0)));
            let file = root.path().join("nodes").join(name);
            let damaged = if is_deleted { std::fs::remove_file(file) } else { std::fs::write(file, "{") };
            damaged.unwrap();
            assert_eq!([start(false).await, start(false).await], [(served, 1); 2], "{name}");
        }
    }
}
