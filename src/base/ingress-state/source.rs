//! Keeps [`Objects`] current, and watches no more than the present routes need.

use std::collections::{BTreeMap, BTreeSet};

use coracle_apimachinery::client::Client;
use coracle_apimachinery::client::watch::Event;
use coracle_apimachinery::load_balancer::METALLB_DEFINITION;
use coracle_apimachinery::{budget, json, names};
use coracle_common::ingress::NAMESPACE;
use coracle_routes::table::{Name, Origin};
use coracle_routes::{Difference, Excerpts, Kind, Objects, Packed, References};
use coracle_tasks::Task;
use serde_json::Value;
use tokio_util::task::AbortOnDropHandle;

use crate::monitors::{self, Substitutes};
use crate::queue::{Message, QUEUE_LENGTH, Queue, Update};
use crate::settings::Settings;
use crate::watch::{self, Subject};

/// Bytes of objects that are decoded on an async worker.
const INLINE_BYTES_MAX: u32 = 256 << 10;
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
    /// A single object has a task only while it is being read.
    task: Option<AbortOnDropHandle<()>>,
    /// Whether a task must begin. A read is never interrupted by a change, so that frequent changes cannot starve it.
    is_due: bool,
}

/// What has changed since the last batch.
#[derive(Debug, Default)]
pub struct Batch {
    /// The objects that differ in what compilation reads.
    pub content: BTreeSet<Origin>,
    /// Those, and the objects that differ in their status, in how routes name them, or in whether they have been listed.
    pub touched: BTreeSet<Origin>,
}

/// The objects that routes are compiled from. Dropping it ends its watches.
///
/// Of Services it holds those that routes name and those of `kube-system`, and of Secrets and ConfigMaps only [`Excerpts`].
pub struct Source {
    client: Client,
    queue: Queue,
    watches: BTreeMap<Subject, Watch>,
    started: u64,
    objects: Objects,
    /// The names of the CustomResourceDefinitions that define routing kinds or monitors, and MetalLB's.
    definitions: BTreeSet<Name>,
    /// All Services as JSON.
    services: BTreeMap<Name, Packed>,
    references: References,
    excerpts: Excerpts,
    settings: Settings,
    /// Only the leader needs them.
    substitutes: Option<Substitutes>,
    /// The changes that `references` has not followed yet.
    unfollowed: BTreeSet<Origin>,
    batch: Batch,
    /// The watches whose first list is awaited.
    listing: BTreeSet<Subject>,
    /// The watches may no longer be the needed ones.
    is_stale: bool,
    is_changed: bool,
    /// [`Source::changed`] has not returned yet.
    is_first_load: bool,
}

/// Runs a change of the state of all namespaces. The budget ends only its units for single objects, and never the change itself.
/// It leaves the async worker if it may be long, so that a cluster without routes starts no thread for it.
pub fn blocking<T>(is_long: bool, change: impl FnOnce() -> T) -> T {
    if is_long { budget::off_workers(|| budget::shared(change)) } else { budget::shared(change) }
}

fn definition(kind: Kind) -> Name {
    let (group, _, plural) = kind.names();
    Name { namespace: String::new(), name: format!("{plural}.{group}") }
}

impl Source {
    /// A source that has not sent a request yet.
    pub fn new(client: Client) -> Self {
        Self {
            client,
            queue: Queue::new(),
            watches: BTreeMap::new(),
            started: 0,
            objects: Objects::default(),
            definitions: BTreeSet::new(),
            services: BTreeMap::new(),
            references: References::default(),
            excerpts: Excerpts::default(),
            settings: Settings::default(),
            substitutes: None,
            unfollowed: BTreeSet::new(),
            batch: Batch::default(),
            listing: BTreeSet::new(),
            is_stale: true,
            is_changed: true,
            is_first_load: true,
        }
    }

    /// Also follows the monitors of Traefik's pods, while there are routes and their kinds are defined.
    #[must_use]
    pub fn with_monitors(self) -> Self {
        Self { substitutes: Some(Substitutes::default()), ..self }
    }

    /// The objects that lead the Prometheus operator to the proxies; `None` without its kinds.
    pub fn monitors(&self) -> Option<Vec<Value>> {
        self.definitions.get(&monitors::definition(monitors::WATCHED[0]))?;
        let mut all = coracle_routes::cluster::monitors::of_chart(&self.objects);
        all.extend(self.substitutes.as_ref()?.0.values().cloned());
        Some(if self.stands_for_traefik() { all } else { Vec::new() })
    }

    fn stands_for_traefik(&self) -> bool {
        self.references.has_routes() && !self.objects.cluster().has_traefik
    }

    /// The objects, without their managed fields. They are complete only right after [`Source::changed`] has returned.
    pub fn objects(&self) -> &Objects {
        &self.objects
    }

    /// Whether the objects are complete and as [`Source::changed`] last left them.
    pub fn is_settled(&self) -> bool {
        !self.is_changed
    }

    /// For freeing decoded objects. Only the source may change them.
    pub fn objects_mut(&mut self) -> &mut Objects {
        &mut self.objects
    }

    /// What routes name, whether it exists or not.
    pub fn references(&self) -> &References {
        &self.references
    }

    /// [`Self::objects_mut`] together with [`Self::references`].
    pub fn split(&mut self) -> (&mut Objects, &References) {
        (&mut self.objects, &self.references)
    }

    /// The Secret that the leader must apply, so that the last valid values of Traefik's chart outlast a restart.
    pub fn unsaved_settings(&self) -> Option<&Value> {
        self.settings.unsaved.as_ref()
    }

    /// Whether MetalLB is installed.
    pub fn has_metallb(&self) -> bool {
        self.definitions.iter().any(|definition| definition.name == METALLB_DEFINITION)
    }

    /// Takes the changes since the last call.
    pub fn take_batch(&mut self) -> Batch {
        std::mem::take(&mut self.batch)
    }

    /// Whether a Secret or ConfigMap has been listed, so that its absence means that it does not exist.
    pub fn is_known(&self, kind: Kind, name: &Name) -> bool {
        self.watches.get(&Subject::One(kind, name.clone())).is_some_and(|watch| watch.progress == Progress::Listed)
    }

    /// Whether the API serves a kind, and it has been listed.
    pub fn is_served(&self, kind: Kind) -> bool {
        self.watches.get(&Subject::All(kind)).is_some_and(|watch| watch.progress == Progress::Listed)
    }

    /// Whether a list of the Gateway API or of IngressRoutes is overdue, so that objects of it may be missing although they exist.
    pub fn is_gateway_api_overdue(&self) -> bool {
        let kinds = Kind::ROUTING.into_iter().filter(|kind| kind.names().0 == GATEWAY_GROUP || kind.is_traefik_route());
        kinds.filter_map(|kind| self.watches.get(&Subject::All(kind))).any(|watch| watch.progress == Progress::Overdue)
    }

    /// Returns after the first lists, and then when objects have changed and all that they name has been listed. Cancel safe.
    pub async fn changed(&mut self) {
        loop {
            if self.is_stale && self.has_listed() {
                let is_long =
                    self.references.has_routes() || self.unfollowed.iter().any(|it| it.kind != Kind::IngressClass);
                blocking(is_long, || self.adjust());
            } else if self.is_changed && self.has_listed() && self.is_newly_scraped() {
                (self.settings.is_scraped, self.settings.is_current, self.is_stale) = (true, false, true);
            } else if self.is_changed && self.has_listed() {
                self.is_changed = false;
                self.is_first_load = false;
                return;
            } else {
                let mut batch = Vec::new();
                let retry_at = self.references.retry_at().filter(|_| !self.is_stale);
                let receive = self.queue.receiver.recv_many(&mut batch, QUEUE_LENGTH);
                match retry_at {
                    Some(due) => self.is_stale = tokio::time::timeout_at(due.into(), receive).await.is_err(),
                    None => _ = receive.await,
                }
                let is_long = batch.iter().map(|message| message.update.size()).sum::<u32>() > INLINE_BYTES_MAX;
                blocking(is_long, || batch.into_iter().for_each(|message| self.receive(message)));
            }
        }
    }

    fn is_newly_scraped(&self) -> bool {
        !self.settings.is_scraped
            && self.batch.content.iter().any(|origin| origin.name.namespace == NAMESPACE)
            && coracle_routes::cluster::services::scraped(&self.objects).is_some()
    }

    fn has_listed(&self) -> bool {
        self.listing.is_empty()
    }

    /// Starts and ends watches, and decodes the Services that routes name.
    fn adjust(&mut self) {
        if !self.follow_settings() {
            return;
        }
        self.is_stale = false;
        for origin in self.references.update(&mut self.objects, &std::mem::take(&mut self.unfollowed)) {
            let Origin { kind, name } = &origin;
            if *kind == Kind::Service {
                self.show_service(name);
            // Annotations can hold any text, and names become part of a request.
            } else if [&name.namespace, &name.name].iter().all(|part| names::dns1123_subdomain(part).is_empty()) {
                let subject = Subject::One(*kind, name.clone());
                if self.references.contains(&origin) {
                    // If it is watched already, other keys are read now than those that were kept.
                    self.start(subject);
                } else {
                    self.want(subject, false);
                }
            }
            self.batch.touched.insert(origin);
        }
        for kind in [Kind::Secret, Kind::ConfigMap] {
            let is_wanted = self.singles(kind).next().is_some();
            self.want(Subject::Changes(kind), is_wanted);
        }
        self.want(Subject::Definitions, true);
        for resource in monitors::WATCHED {
            let is_wanted = self.substitutes.is_some() && self.definitions.contains(&monitors::definition(resource));
            self.want(Subject::Monitors(resource), is_wanted && self.stands_for_traefik());
        }
        for kind in Kind::ROUTING {
            let is_wanted = match kind {
                Kind::Ingress | Kind::IngressClass => true,
                _ if kind.is_traefik_route() => true,
                Kind::ServersTransportTcp => self.objects.names(Kind::IngressRouteTcp).next().is_some(),
                // Routes that have lost their Gateway still need their status.
                _ if kind.names().0 == GATEWAY_GROUP => self.definitions.contains(&definition(kind)),
                _ => self.references.has_routes(),
            };
            self.want(Subject::All(kind), is_wanted);
        }
    }

    /// Returns false while their inputs are being listed.
    fn follow_settings(&mut self) -> bool {
        let mut kinds = Kind::ROUTING.into_iter().filter(|kind| kind.is_ingress() || *kind == Kind::Gateway);
        let inputs = self.settings.inputs(kinds.any(|kind| self.objects.names(kind).next().is_some()));
        let earlier = std::mem::replace(&mut self.settings.watched, inputs.clone());
        self.settings.is_current &= earlier == inputs;
        earlier.iter().chain(&inputs).for_each(|it| self.want(Subject::Setting(it.clone()), inputs.contains(it)));
        if self.has_listed() && !self.settings.is_current {
            let object = self.settings.digest();
            self.replace(coracle_routes::cluster::origin(), object);
        }
        self.has_listed()
    }

    fn want(&mut self, subject: Subject, is_wanted: bool) {
        if is_wanted && !self.watches.contains_key(&subject) {
            self.start(subject);
        } else if !is_wanted && self.watches.remove(&subject).is_some() {
            self.listing.remove(&subject);
            self.names(&subject).into_iter().for_each(|name| self.set(&subject, name, None));
        }
    }

    fn start(&mut self, subject: Subject) {
        self.listing.insert(subject.clone());
        let watch = Watch { number: 0, progress: Progress::Listing, unseen: BTreeSet::new(), task: None, is_due: true };
        self.watches.insert(subject.clone(), watch);
        if let Subject::One(kind, _) = &subject {
            self.want(Subject::Changes(*kind), true);
            // All objects are read when that watch has begun.
            if self.listing.contains(&Subject::Changes(*kind)) {
                return;
            }
        }
        self.spawn_if_due(&subject);
    }

    fn spawn_if_due(&mut self, subject: &Subject) {
        let Some(watch) = self.watches.get_mut(subject).filter(|it| it.is_due && it.task.is_none()) else { return };
        self.started += 1;
        let arguments = (self.client.clone(), self.queue.sender(subject.clone(), self.started), self.is_first_load);
        let task = Task::IngressWatch
            .owned()
            .run(arguments, |(client, sender, is_first_load)| watch::run(client, sender, is_first_load));
        watch.task = Some(AbortOnDropHandle::new(coracle_tasks::spawn(task)));
        watch.number = self.started;
        watch.is_due = false;
    }

    /// Reads a Secret or ConfigMap again if routes name it. Its previous state applies meanwhile.
    fn refresh(&mut self, subject: &Subject) {
        if let Some(watch) = self.watches.get_mut(subject) {
            watch.is_due = true;
            self.spawn_if_due(subject);
        }
    }

    /// The Secrets or ConfigMaps that routes name.
    fn singles(&self, kind: Kind) -> impl Iterator<Item = &Subject> {
        let from = self.watches.range(Subject::One(kind, Name::default())..).map(|(subject, _)| subject);
        from.take_while(move |subject| matches!(subject, Subject::One(other, _) if *other == kind))
    }

    /// The objects that are held for a subject.
    fn names(&self, subject: &Subject) -> BTreeSet<Name> {
        match subject {
            Subject::Definitions => self.definitions.clone(),
            Subject::Monitors(resource) => {
                let all = self.substitutes.iter().flat_map(|it| it.0.keys());
                all.filter(|(other, _)| other == resource).map(|(_, name)| name.clone()).collect()
            }
            Subject::Setting(input) => self.settings.names(input),
            Subject::All(Kind::Service) => self.services.keys().cloned().collect(),
            Subject::All(kind) => self.objects.names(*kind).cloned().collect(),
            Subject::One(_, name) => BTreeSet::from([name.clone()]),
            Subject::Changes(_) => BTreeSet::new(),
        }
    }

    fn receive(&mut self, Message { subject, number, update, .. }: Message) {
        let is_list = matches!(update, Update::NotServed | Update::Event(Event::Restarted));
        let held = if is_list { self.names(&subject) } else { BTreeSet::new() };
        let Some(watch) = self.watches.get_mut(&subject).filter(|watch| watch.number == number) else { return };
        let before = watch.progress;
        let is_synced = matches!(update, Update::Event(Event::Synced));
        let (mut changes, mut outdated) = (Vec::new(), Vec::new());
        match update {
            Update::Changed(name) => {
                if let Subject::Changes(kind) = &subject {
                    outdated.push(Subject::One(*kind, name));
                }
            }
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
        if is_synced && matches!(subject, Subject::One(..)) {
            watch.task = None;
        }
        let has_progressed = watch.progress != before;
        if has_progressed {
            self.is_changed = true;
            self.listing.remove(&subject);
            if let Subject::One(kind, name) = &subject {
                self.batch.touched.insert(Origin { kind: *kind, name: name.clone() });
            }
        }
        changes.into_iter().for_each(|(name, json)| self.set(&subject, name, json.as_deref()));
        match &subject {
            Subject::Changes(kind) if is_synced || has_progressed => outdated.extend(self.singles(*kind).cloned()),
            Subject::One(..) => self.spawn_if_due(&subject),
            _ => {}
        }
        outdated.iter().for_each(|single| self.refresh(single));
    }

    fn set(&mut self, subject: &Subject, name: Name, json: Option<&[u8]>) {
        let kind = match subject {
            Subject::Definitions => return self.set_definition(name, json.is_some()),
            Subject::Monitors(resource) => {
                self.is_changed |= self.substitutes.as_mut().is_some_and(|all| all.set(resource, name, json));
                return;
            }
            Subject::Setting(input) => {
                (self.is_stale, self.is_changed) = (true, true);
                return self.settings.set(input, name, json);
            }
            Subject::All(kind) | Subject::Changes(kind) | Subject::One(kind, _) => *kind,
        };
        let mut object = json.and_then(|json| json::from_slice::<Value>(json).ok());
        if let Some(metadata) = object.as_mut().and_then(|object| object.get_mut("metadata")?.as_object_mut()) {
            metadata.remove("managedFields");
        }
        if kind == Kind::Service {
            match object {
                Some(object) => self.services.insert(name.clone(), object.to_string().into()),
                None => self.services.remove(&name),
            };
            self.show_service(&name);
        } else if matches!(subject, Subject::One(..)) {
            let outcome = self.excerpts.follow(&self.objects, &self.references, Origin { kind, name }, object);
            outcome.states.into_iter().for_each(|(origin, state)| self.replace(origin, state));
            outcome.admitted.into_iter().for_each(|origin| self.start(Subject::One(origin.kind, origin.name)));
        } else {
            self.replace(Origin { kind, name }, object);
        }
    }

    /// Any change of a definition can change which versions are served.
    fn set_definition(&mut self, name: Name, exists: bool) {
        let kind = Kind::ROUTING.into_iter().find(|kind| definition(*kind) == name);
        let resource = monitors::WATCHED.into_iter().find(|resource| monitors::definition(resource) == name);
        let subject = kind.map(Subject::All).or(resource.map(Subject::Monitors));
        if subject.is_none() && name.name != METALLB_DEFINITION {
            return;
        }
        if exists {
            self.definitions.insert(name);
        } else {
            self.definitions.remove(&name);
        }
        if let Some(subject) = subject.filter(|subject| self.watches.contains_key(subject)) {
            self.start(subject);
        }
        (self.is_stale, self.is_changed) = (true, true);
    }

    fn show_service(&mut self, name: &Name) {
        let origin = Origin { kind: Kind::Service, name: name.clone() };
        let is_needed = name.namespace == NAMESPACE || self.references.contains(&origin);
        let object = self.services.get(name).filter(|_| is_needed).and_then(|json| json::from_slice(&json.text()).ok());
        self.replace(origin, object);
    }

    fn replace(&mut self, origin: Origin, object: Option<Value>) {
        match self.objects.set(&origin, object.as_ref()) {
            Difference::None => return,
            Difference::Status => {}
            Difference::Content => {
                if Kind::ROUTING.contains(&origin.kind) || origin.kind == Kind::Settings {
                    self.is_stale = true;
                    self.unfollowed.insert(origin.clone());
                }
                self.batch.content.insert(origin.clone());
            }
        }
        self.batch.touched.insert(origin);
        self.is_changed = true;
    }
}
