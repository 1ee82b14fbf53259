//! One set of watches for all nodes that read the feed from this server.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use coracle_apimachinery::body::{Body, BoxError};
use coracle_apimachinery::client::Client;
use coracle_apimachinery::client::resource::{ENDPOINT_SLICES, NODES};
use coracle_apimachinery::client::watch::{Target, Watcher};
use coracle_common::findings::{Code, Findings};
use coracle_ingress_state::{Source, blocking, service};
use coracle_proxy::Peer;
use coracle_routes::table::Name;
use coracle_routes::{Kind, Options, Packed, withheld};
use coracle_tasks::Task;
use futures::future::OptionFuture;
use futures::{FutureExt, StreamExt};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::content::Content;
use super::endpoints::Endpoints;
use super::grants::Grants;
use super::lines::{Audience, Line, Reader, Shared, raise};
use super::listed::Listed;
use super::nodes::{Node, Selection};
use super::{ENDPOINTS, PEERS, key, kinds, resource, split_key};

/// Changes within this time after a commit share the next one.
const COMMIT_INTERVAL: Duration = Duration::from_millis(10);
const LIMIT_FINDING: Code = Code::IngressNamespaceLimit;
const UNHELD_FINDING: Code = Code::IngressSecretUnheld;

/// What the server knows beyond the objects that the feed watches.
pub trait Authority: Send + Sync {
    /// The name of this server's node, if it has one.
    fn own_node(&self) -> Option<&str>;

    /// Whether a node is that of a server.
    fn is_server(&self, node: &str) -> bool;

    /// Whether a pod exists and is not a mirror pod.
    fn is_ordinary_pod(&self, namespace: &str, name: &str) -> bool;

    /// Whether the cluster version still admits agents that hold all Secrets.
    fn is_upgrading(&self) -> bool;

    /// Those with which the proxies compile.
    fn options(&self) -> Options;
}

/// Serves the feed. It watches nothing while no node reads.
pub struct Hub {
    client: Client,
    authority: Arc<dyn Authority>,
    findings: Findings,
    shutdown: CancellationToken,
    running: Mutex<Weak<Running>>,
}

struct Running {
    shared: Arc<Shared>,
    findings: Findings,
    _task: AbortOnDropHandle<()>,
}

impl Drop for Running {
    fn drop(&mut self) {
        self.findings.set(LIMIT_FINDING, None);
        self.findings.set(UNHELD_FINDING, None);
    }
}

/// The state of the hub's task.
struct Publisher {
    client: Client,
    authority: Arc<dyn Authority>,
    shared: Arc<Shared>,
    findings: Findings,
    source: Source,
    content: Content,
    slices: Watcher,
    endpoints: Endpoints,
    /// The Services whose endpoints are sent.
    backends: BTreeSet<Name>,
    nodes: Listed<Node>,
    /// As they were last sent.
    peers: BTreeMap<String, Peer>,
    grants: Option<Grants>,
    /// Lines of a run that failed, which the first commit replaces.
    stale: BTreeSet<String>,
}

/// The inputs that have changed.
#[derive(Clone, Copy, Default)]
struct News {
    objects: bool,
    nodes: bool,
}

impl Hub {
    /// `client` must be allowed to read all routing kinds, Nodes, EndpointSlices, Secrets and ConfigMaps.
    pub fn new(client: Client, authority: Arc<dyn Authority>, findings: Findings, shutdown: CancellationToken) -> Self {
        Self { client, authority, findings, shutdown, running: Mutex::default() }
    }

    /// The feed of one node, which ends with the server.
    pub fn subscribe(&self, audience: Audience) -> Body {
        let mut slot = self.running.lock();
        let running = slot.upgrade().unwrap_or_else(|| {
            let (shared, findings) = (Arc::new(Shared::new()), self.findings.clone());
            let arguments = (self.client.clone(), self.authority.clone(), shared.clone(), findings.clone());
            let task = Task::IngressFeed.owned().run(arguments, |(client, authority, shared, findings)| {
                Box::pin(async move { Publisher::new(client, authority, shared, findings).await.run().await })
            });
            Arc::new(Running { shared, findings, _task: AbortOnDropHandle::new(coracle_tasks::spawn(task)) })
        });
        *slot = Arc::downgrade(&running);
        let chunks = futures::stream::unfold(Reader::new(running.shared.clone(), audience), |mut reader| async {
            Some((Ok::<_, BoxError>(reader.next().await), reader))
        });
        Body::stream(chunks.take_until(self.shutdown.clone().cancelled_owned())).holding(running)
    }
}

impl Publisher {
    /// Returns after the first lists.
    async fn new(client: Client, authority: Arc<dyn Authority>, shared: Arc<Shared>, findings: Findings) -> Box<Self> {
        let mut slices = Watcher::new(client.clone(), Target::all(ENDPOINT_SLICES.collection("")));
        let mut endpoints = Endpoints::default();
        // A route that is sent before its endpoints would respond with 503 instead of the previous route's responses.
        while !endpoints.is_listed {
            endpoints.apply(slices.next().await);
        }
        let asked = authority.clone();
        let read = Box::new(move |object: &_| Node::read(object, &*asked));
        let nodes = Box::pin(Listed::new(client.clone(), Target::all(NODES.collection("")), read)).await;
        Box::new(Self {
            source: Source::new(client.clone()),
            stale: shared.keys(),
            content: Content::default(),
            backends: BTreeSet::new(),
            peers: BTreeMap::new(),
            grants: None,
            client,
            authority,
            shared,
            findings,
            slices,
            endpoints,
            nodes,
        })
    }

    async fn run(&mut self) {
        let mut needs_grants = self.shared.needs_grants.subscribe();
        self.source.changed().await;
        let mut news = News { objects: true, nodes: true };
        loop {
            let begins_grants = *needs_grants.borrow_and_update() && self.grants.is_none() && self.source.is_settled();
            if begins_grants {
                self.grants = Some(Box::pin(Grants::new(self.client.clone(), self.authority.clone())).await);
            }
            self.commit(news, begins_grants);
            tokio::time::sleep(COMMIT_INTERVAL).await;
            news = News::default();
            let is_settled = self.source.is_settled();
            tokio::select! {
                () = self.source.changed() => news.objects = true,
                event = self.slices.next() => self.endpoints.apply(event),
                () = self.nodes.changed() => news.nodes = true,
                Some(()) = OptionFuture::from(self.grants.as_mut().map(|it| Box::pin(it.due(is_settled)))) => {}
                Ok(()) = needs_grants.changed() => {}
            }
            while let Some(event) = tokio::task::unconstrained(self.slices.next()).now_or_never() {
                self.endpoints.apply(event);
            }
            while tokio::task::unconstrained(self.nodes.changed()).now_or_never().is_some() {
                news.nodes = true;
            }
        }
    }

    fn commit(&mut self, news: News, begins_grants: bool) {
        let mut changes = if news.objects || begins_grants { self.object_lines(begins_grants) } else { Vec::new() };
        if let Some(grants) = self.grants.as_mut().filter(|grants| grants.is_behind() && self.source.is_settled()) {
            blocking(true, || grants.compile(self.source.objects_mut(), &BTreeSet::new()));
        }
        let changed = std::mem::take(&mut self.endpoints.changed);
        let backends = changed.intersection(&self.backends);
        changes
            .extend(backends.map(|service| (key(ENDPOINTS, service), self.endpoints.line(service).map(Packed::from))));
        if news.nodes {
            changes.extend(self.peer_lines());
            self.grants.iter_mut().for_each(|grants| grants.is_stale = true);
        }
        let mut lines = self.restrict(changes);
        for (key, _) in &lines {
            self.stale.remove(key);
        }
        lines.extend(std::mem::take(&mut self.stale).into_iter().map(|key| (key, None)));
        self.shared.commit(lines);
        if self.grants.is_some() {
            raise(&self.shared.has_grants);
        }
    }

    /// The lines of the objects that have changed, or with `is_whole` of all.
    fn object_lines(&mut self, is_whole: bool) -> Vec<(String, Option<Packed>)> {
        let mut batch = self.source.take_batch();
        let (objects, references) = self.source.split();
        if is_whole {
            batch.content.extend(objects.origins());
            batch.touched.extend(objects.origins());
        }
        let lines = blocking(true, || {
            self.grants.iter_mut().for_each(|grants| grants.compile(objects, &batch.content));
            self.content.update(objects, references, &mut batch.touched)
        });
        let mut changes = Vec::from_iter(lines);
        self.findings.set(LIMIT_FINDING, self.content.finding());
        for origin in batch.touched.into_iter().filter(|origin| origin.kind == Kind::Service) {
            // The endpoints of our own Service are the nodes, which external names must not reach.
            if self.content.is_enabled && (references.contains(&origin) || origin.name == service::name()) {
                self.endpoints.changed.extend(self.backends.insert(origin.name.clone()).then_some(origin.name));
            } else if self.backends.remove(&origin.name) {
                changes.push((key(ENDPOINTS, &origin.name), None));
            }
        }
        changes
    }

    fn peer_lines(&mut self) -> Vec<(String, Option<Packed>)> {
        let peers = Selection::new(&self.nodes.all, self.authority.own_node()).peers();
        let earlier = std::mem::replace(&mut self.peers, peers);
        let line = |node: &String| {
            let key = key(PEERS, &Name::new("", node));
            let json = self.peers.get(node).and_then(|peer| serde_json::to_string(peer).ok());
            (key.clone(), json.map(|json| format!("+ {key} {json}\n").into()))
        };
        let names = earlier.keys().chain(self.peers.keys());
        names.filter(|node| earlier.get(*node) != self.peers.get(*node)).map(line).collect()
    }

    /// Every line that may hold a credential leaves this function with a restriction.
    fn restrict(&mut self, changes: Vec<(String, Option<Packed>)>) -> Vec<(String, Option<Line>)> {
        let (mut lines, mut secrets) = (Vec::new(), Vec::new());
        let kinds: BTreeMap<String, Kind> = kinds().map(|kind| (resource(kind), kind)).collect();
        for (key, text) in changes {
            match split_key(&key).and_then(|(resource, name)| withheld::secret_name(*kinds.get(resource)?, &name)) {
                Some(name) if self.grants.is_some() => secrets.push((name, text)),
                Some(_) => {
                    lines.push((key, text.map(|text| Line::restricted(text, BTreeSet::new(), Packed::default()))))
                }
                None => lines.push((key, text.map(Line::from))),
            }
        }
        if let Some(grants) = self.grants.as_mut().filter(|grants| grants.is_stale || !secrets.is_empty()) {
            let selection = Selection::new(&self.nodes.all, self.authority.own_node());
            lines.extend(blocking(true, || grants.restrict(secrets, &selection)));
            self.findings.set(UNHELD_FINDING, grants.finding());
        }
        lines
    }
}
