//! Keeps [`Objects`] current, and watches no more than the present routes need.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coracle_apimachinery::client::Client;
use coracle_apimachinery::client::watch::Event;
use coracle_apimachinery::ordering::Gather;
use coracle_apimachinery::{json, names};
use coracle_common::ingress::NAMESPACE;
use coracle_routes::table::Name;
use coracle_routes::{Kind, Objects};
use coracle_tasks::Task;
use serde_json::Value;
use tokio::sync::mpsc;
use tokio_util::task::AbortOnDropHandle;

use crate::watch::{self, Message, Subject, Update};

/// Updates that wait for the reader, and so the most that one batch adds to those of the lists in progress.
const QUEUE_LENGTH: usize = 256;
/// Secrets and ConfigMaps of one namespace that are watched. Further ones count as missing.
const NAMESPACE_WATCHES_MAX: usize = 2_000;
const GATEWAY_GROUP: &str = "gateway.networking.k8s.io";

#[derive(Clone, Copy, PartialEq, Eq)]
enum Progress {
    Listing,
    Overdue,
    Listed,
    NotServed,
}

struct Watch {
    number: u64,
    progress: Progress,
    /// What the list in progress has not shown yet.
    unseen: BTreeSet<Name>,
    _task: AbortOnDropHandle<()>,
}

/// The objects that routes are compiled from. Dropping it ends its watches.
///
/// Of Services it holds those that routes name and those of `kube-system`.
pub struct Source {
    client: Client,
    sender: mpsc::Sender<Message>,
    receiver: mpsc::Receiver<Message>,
    watches: BTreeMap<Subject, Watch>,
    started: u64,
    objects: Objects,
    /// The names of the CustomResourceDefinitions that define routing kinds.
    definitions: BTreeSet<Name>,
    /// All Services as JSON, which is several times smaller than a [`Value`].
    services: BTreeMap<Name, Box<[u8]>>,
    backends: BTreeSet<Name>,
    /// The watches may no longer be the needed ones.
    is_stale: bool,
    is_changed: bool,
}

fn definition(kind: Kind) -> Name {
    let (group, _, plural) = kind.names();
    Name { namespace: String::new(), name: format!("{plural}.{group}") }
}

impl Source {
    /// A source that has not sent a request yet.
    pub fn new(client: Client) -> Self {
        let (sender, receiver) = mpsc::channel(QUEUE_LENGTH);
        Self {
            client,
            sender,
            receiver,
            watches: BTreeMap::new(),
            started: 0,
            objects: Objects::default(),
            definitions: BTreeSet::new(),
            services: BTreeMap::new(),
            backends: BTreeSet::new(),
            is_stale: true,
            is_changed: true,
        }
    }

    /// The objects, without their managed fields. They are complete only right after [`Source::changed`] has returned.
    pub fn objects(&self) -> &Objects {
        &self.objects
    }

    /// Whether the objects are complete and as [`Source::changed`] last left them.
    pub fn is_settled(&self) -> bool {
        !self.is_changed
    }

    /// The Services that routes name, whether they exist or not.
    pub fn backends(&self) -> &BTreeSet<Name> {
        &self.backends
    }

    /// Whether a Secret or ConfigMap has been listed, so that its absence means that it does not exist.
    pub fn is_known(&self, kind: Kind, name: &Name) -> bool {
        self.watches.get(&Subject::One(kind, name.clone())).is_some_and(|watch| watch.progress == Progress::Listed)
    }

    /// Whether the API serves a kind, and it has been listed.
    pub fn is_served(&self, kind: Kind) -> bool {
        self.watches.get(&Subject::All(kind)).is_some_and(|watch| watch.progress == Progress::Listed)
    }

    /// Whether a list of the Gateway API is overdue, so that objects of it may be missing although they exist.
    pub fn is_gateway_api_overdue(&self) -> bool {
        self.watches.iter().any(|(subject, watch)| {
            watch.progress == Progress::Overdue
                && matches!(subject, Subject::All(kind) if kind.names().0 == GATEWAY_GROUP)
        })
    }

    /// Returns after the first lists, and then when objects have changed and all that they name has been listed. Cancel safe.
    pub async fn changed(&mut self) {
        loop {
            if self.is_stale && self.has_listed() {
                self.adjust();
            } else if self.is_changed && self.has_listed() {
                self.is_changed = false;
                return;
            } else {
                let mut batch = Vec::new();
                self.receiver.recv_many(&mut batch, QUEUE_LENGTH).await;
                batch.into_iter().for_each(|message| self.receive(message));
            }
        }
    }

    fn has_listed(&self) -> bool {
        self.watches.values().all(|watch| watch.progress != Progress::Listing)
    }

    /// Starts and ends watches, and decodes the Services that routes name.
    fn adjust(&mut self) {
        self.is_stale = false;
        let has_routes = coracle_routes::has_routes(&self.objects);
        let kinds = Kind::ROUTING.into_iter().filter(|kind| match kind {
            Kind::Ingress | Kind::IngressClass => true,
            // Routes that have lost their Gateway still need their status.
            _ if kind.names().0 == GATEWAY_GROUP => self.definitions.contains(&definition(*kind)),
            _ => has_routes,
        });
        let mut wanted: BTreeSet<Subject> = kinds.map(Subject::All).chain([Subject::Definitions]).gather();
        let (mut backends, mut counts) = (BTreeSet::new(), BTreeMap::<String, usize>::new());
        for (kind, name) in if has_routes { coracle_routes::references(&self.objects) } else { BTreeSet::new() } {
            if kind == Kind::Service {
                backends.insert(name);
                continue;
            }
            // Annotations can hold any text, and names become part of a request.
            let is_valid = [&name.namespace, &name.name].iter().all(|part| names::dns1123_subdomain(part).is_empty());
            let count = counts.entry(name.namespace.clone()).or_default();
            if is_valid && *count < NAMESPACE_WATCHES_MAX {
                *count += 1;
                wanted.insert(Subject::One(kind, name));
            }
        }
        let previous = std::mem::replace(&mut self.backends, backends);
        let differing: Vec<Name> = previous.symmetric_difference(&self.backends).cloned().collect();
        differing.iter().for_each(|name| self.show_service(name));
        let unwanted: Vec<Subject> = self.watches.keys().filter(|subject| !wanted.contains(subject)).cloned().collect();
        for subject in unwanted {
            self.watches.remove(&subject);
            self.names(&subject).into_iter().for_each(|name| self.set(&subject, name, None));
        }
        for subject in wanted {
            if !self.watches.contains_key(&subject) {
                self.start(subject);
            }
        }
    }

    fn start(&mut self, subject: Subject) {
        self.started += 1;
        let arguments = (self.client.clone(), subject.clone(), self.started, self.sender.clone());
        let task = Task::IngressWatch
            .owned()
            .run(arguments, |(client, subject, number, sender)| watch::run(client, subject, number, sender));
        let _task = AbortOnDropHandle::new(coracle_tasks::spawn(task));
        let watch = Watch { number: self.started, progress: Progress::Listing, unseen: BTreeSet::new(), _task };
        self.watches.insert(subject, watch);
    }

    /// The objects that are held for a subject.
    fn names(&self, subject: &Subject) -> BTreeSet<Name> {
        match subject {
            Subject::Definitions => self.definitions.clone(),
            Subject::All(Kind::Service) => self.services.keys().cloned().collect(),
            Subject::All(kind) => self.objects.all(*kind).map(|(name, _)| name.clone()).collect(),
            Subject::One(_, name) => BTreeSet::from([name.clone()]),
        }
    }

    fn receive(&mut self, (subject, number, update): Message) {
        let is_list = matches!(update, Update::NotServed | Update::Event(Event::Restarted));
        let held = if is_list { self.names(&subject) } else { BTreeSet::new() };
        let Some(watch) = self.watches.get_mut(&subject).filter(|watch| watch.number == number) else { return };
        let before = watch.progress;
        let mut changes = Vec::new();
        match update {
            Update::Overdue if before == Progress::Listing => watch.progress = Progress::Overdue,
            Update::Overdue => {}
            Update::NotServed => {
                watch.progress = Progress::NotServed;
                changes.extend(held.into_iter().map(|name| (name, None)));
            }
            Update::Event(Event::Restarted) => watch.unseen = held,
            Update::Event(Event::Synced) => {
                watch.progress = Progress::Listed;
                changes.extend(std::mem::take(&mut watch.unseen).into_iter().map(|name| (name, None)));
            }
            Update::Event(Event::Applied(object)) => {
                let name = Name { namespace: object.namespace, name: object.name };
                watch.unseen.remove(&name);
                changes.push((name, Some(object.json)));
            }
            Update::Event(Event::Deleted(object)) => {
                changes.push((Name { namespace: object.namespace, name: object.name }, None));
            }
        }
        self.is_changed |= watch.progress != before;
        changes.into_iter().for_each(|(name, json)| self.set(&subject, name, json.as_deref()));
    }

    fn set(&mut self, subject: &Subject, name: Name, json: Option<&[u8]>) {
        let kind = match subject {
            Subject::Definitions => return self.set_definition(name, json.is_some()),
            Subject::All(kind) | Subject::One(kind, _) => *kind,
        };
        let mut object = json.and_then(|json| json::from_slice::<Value>(json).ok());
        if let Some(metadata) = object.as_mut().and_then(|object| object.get_mut("metadata")?.as_object_mut()) {
            metadata.remove("managedFields");
        }
        if kind == Kind::Service {
            match object {
                Some(object) => self.services.insert(name.clone(), object.to_string().into_bytes().into()),
                None => self.services.remove(&name),
            };
            self.show_service(&name);
        } else if self.replace(kind, &name, object) {
            self.is_stale |= matches!(subject, Subject::All(_));
        }
    }

    /// Any change of a definition can change which versions are served.
    fn set_definition(&mut self, name: Name, exists: bool) {
        let Some(kind) = Kind::ROUTING.into_iter().find(|kind| definition(*kind) == name) else { return };
        if exists {
            self.definitions.insert(name);
        } else {
            self.definitions.remove(&name);
        }
        if self.watches.contains_key(&Subject::All(kind)) {
            self.start(Subject::All(kind));
        }
        (self.is_stale, self.is_changed) = (true, true);
    }

    fn show_service(&mut self, name: &Name) {
        let is_needed = name.namespace == NAMESPACE || self.backends.contains(name);
        let object = self.services.get(name).filter(|_| is_needed).and_then(|json| json::from_slice(json).ok());
        // An ExternalName Service can name another one.
        self.is_stale |= self.replace(Kind::Service, name, object);
    }

    /// Returns whether the object differs from the previous one.
    fn replace(&mut self, kind: Kind, name: &Name, object: Option<Value>) -> bool {
        if self.objects.get(kind, name) == object.as_ref() {
            return false;
        }
        match object {
            Some(object) => self.objects.insert(kind, Arc::new(object)),
            None => drop(self.objects.remove(kind, name)),
        }
        self.is_changed = true;
        true
    }
}
