//! The cluster DNS responder: names of Services, endpoints, pods and nodes, and a relay for all others.
//!
//! The cluster DNS address is a host address on `lo` of every node. The responder listens there on [`LISTEN_PORT`], to which the
//! service proxy rewrites port 53, so that a name server of the host can have that port on all addresses.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | `serving`, [`server`] | sockets; a query from bytes to bytes |
//! | `clients` | the namespace of each pod address |
//! | [`answer`] | the way of a query through a server block (pure) |
//! | `search` | the names that a wildcard in the host's search domains must not capture |
//! | `objects`, [`index`], [`zone`] | API objects, what names mean, their records (pure) |
//! | `custom`, [`corefile`], [`config`] | the ConfigMap `coredns-custom`, its syntax, the server blocks |
//! | [`rewrite`], [`template`], [`hosts`], [`upstream`] | the directives; `forward` with the health of its servers |
//! | [`relay`], [`cache`], [`exchange`] | queries to upstream servers |
//! | [`metrics`], `events` | CoreDNS's metrics; events about objects |
//! | `succession`, [`stand_in`], `link` | restarts: the agent's side, the process that serves meanwhile, their messages |
//!
//! | task | owns | lives |
//! | --- | --- | --- |
//! | updater | the only writer of the index and the server blocks | until shutdown |
//! | succession | the standby | until the stand-in serves, after shutdown |
//! | one per address and transport | its socket | as long as the succession |

pub mod answer;
pub mod cache;
mod clients;
pub mod config;
pub mod corefile;
mod custom;
mod events;
pub mod exchange;
pub mod hosts;
pub mod index;
mod link;
pub mod metrics;
mod objects;
pub mod relay;
pub mod rewrite;
mod search;
pub mod server;
mod serving;
pub mod stand_in;
mod succession;
#[cfg(test)]
mod succession_tests;
pub mod template;
#[cfg(test)]
pub(crate) mod testing;
pub mod upstream;
pub mod zone;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use coracle_apimachinery::client::Client;
use coracle_apimachinery::client::watch::Event;
use coracle_apimachinery::quarantine::{self, SetAside, Work};
use coracle_common::findings::Findings;
use coracle_tasks::budget::Budget;
use coracle_tasks::{Critical, Task};
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use crate::detours::Detours;
use crate::nodes::Node;
use crate::recall::{self, Collection};
pub use coracle_common::dns::wire::PORT;
use custom::Custom;
use index::{Index, Key, Service, Slice};
use relay::Relay;
use server::Shared;
pub use succession::Standby;
use succession::Succession;

/// The port that the responder listens on: among those of Kubernetes, below node ports and ephemeral ports.
pub const LISTEN_PORT: u16 = 10253;

/// Which collection an event is from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Source {
    /// Services.
    Services,
    /// EndpointSlices.
    Slices,
    /// Namespaces.
    Namespaces,
    /// Nodes.
    Nodes,
    /// The ConfigMap `coredns-custom`.
    Custom,
}

impl Source {
    pub(crate) const ALL: [Self; 5] = [Self::Services, Self::Slices, Self::Namespaces, Self::Nodes, Self::Custom];

    pub(crate) fn collection(self) -> Collection {
        match self {
            Self::Services => recall::SERVICES,
            Self::Slices => recall::SLICES,
            Self::Namespaces => recall::NAMESPACES,
            Self::Nodes => recall::NODES,
            Self::Custom => recall::CUSTOM_DNS,
        }
    }
}

/// What the agent's responder and its stand-in share.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Settings {
    pub domain: String,
    pub addresses: Vec<IpAddr>,
    pub resolv_conf: PathBuf,
    pub agent_dir: PathBuf,
    pub run_dir: PathBuf,
}

impl Settings {
    /// With absolute paths: the stand-in has another working directory.
    pub(crate) fn of(config: &crate::NetworkConfig) -> Self {
        let absolute = |path: &PathBuf| std::path::absolute(path).unwrap_or_else(|_| path.clone());
        Self {
            domain: config.cluster_domain.clone(),
            addresses: config.cluster_dns.clone(),
            resolv_conf: absolute(&config.resolv_conf),
            agent_dir: absolute(&config.agent_dir),
            run_dir: config.run_dir.clone(),
        }
    }
}

/// Where the responder's objects come from.
pub(crate) struct Objects {
    pub client: Client,
    pub events: mpsc::UnboundedReceiver<(Source, Event)>,
    /// The collections whose events begin with a copy from disk.
    pub recalled: BTreeSet<Source>,
    /// Cancelled when the copies on disk are current, after shutdown.
    pub recorded: CancellationToken,
    pub detours: watch::Receiver<Detours>,
}

/// The running responder.
#[derive(Debug)]
pub(crate) struct Responder {
    /// Takes one.
    pub standby: mpsc::Sender<Standby>,
    /// Cancelled when it has handed over, after shutdown.
    pub stopped: CancellationToken,
    /// The network keeps them current.
    pub clients: Arc<clients::Clients>,
}

/// Starts the responder on `ports` of its addresses. Queries for the cluster's names get `SERVFAIL` until Services, EndpointSlices
/// and namespaces were listed or read from disk, unless a stand-in serves until then.
pub(crate) fn start(
    settings: Settings,
    ports: &[u16],
    objects: Objects,
    findings: Findings,
    shutdown: &CancellationToken,
) -> Responder {
    let Objects { client, events, recalled, recorded, detours } = objects;
    let updater = Updater::new(&settings, Some(client));
    let shared = updater.shared.clone();
    shared.index.write().detours = Some(detours);
    let clients = shared.clients.clone();
    *metrics::RESPONDER.lock() = Arc::downgrade(&shared);
    let (progress, loaded) = watch::channel(updater.loaded(&recalled));
    let task = Task::DnsIndex.until(shutdown).may_return();
    // A restart skips the event that caused it, so that one object does not stop the updates of all names.
    coracle_tasks::spawn(task.run_with(
        (events, updater, progress, recalled),
        |(events, updater, progress, recalled)| {
            Box::pin(async move {
                while let Some((source, event)) = events.recv().await {
                    let is_synced = matches!(event, Event::Synced);
                    updater.take(source, event);
                    if is_synced {
                        progress.send_replace(updater.loaded(recalled));
                    }
                }
            })
        },
    ));
    let ((sender, standby), stopped) = (mpsc::channel(1), CancellationToken::new());
    let (ports, shutdown, guard) = (ports.to_vec(), shutdown.clone(), stopped.clone().drop_guard());
    let succession = Succession { settings, ports, shared, loaded, standby, recorded, findings, shutdown };
    coracle_tasks::spawn(async move {
        Critical::DnsHandover.run(Box::pin(succession.run())).await;
        drop(guard);
    });
    Responder { standby: sender, stopped, clients }
}

/// How far the index is filled.
#[derive(Debug, Clone, Copy)]
struct Loaded {
    /// With all that was on disk.
    recalled: bool,
    /// With Services, EndpointSlices and namespaces.
    listed: bool,
}

/// What the lists in progress have not shown yet, and which lists are complete.
#[derive(Debug, Default)]
struct Listed {
    services: Option<BTreeSet<Key>>,
    slices: Option<BTreeSet<Key>>,
    namespaces: Option<BTreeSet<String>>,
    nodes: Option<BTreeSet<String>>,
    complete: BTreeSet<Source>,
}

/// The only writer of the index and the server blocks.
struct Updater {
    shared: Arc<Shared>,
    custom: Custom,
    listed: Listed,
    /// Creates the events; a stand-in has none.
    client: Option<Client>,
    /// For one object.
    budget: Budget,
}

impl Updater {
    fn new(settings: &Settings, client: Option<Client>) -> Self {
        let Settings { domain, addresses, resolv_conf, .. } = settings;
        let shared =
            Shared::new(Index::new(domain, addresses.clone()), Relay::new(resolv_conf.clone(), addresses.clone()));
        Self {
            shared: Arc::new(shared),
            custom: Custom::new(domain, addresses, client.clone()),
            listed: Listed::default(),
            client,
            budget: Budget::OBJECT,
        }
    }

    /// Each Service and EndpointSlice is a unit of work. One that is set aside has no names.
    fn take(&mut self, source: Source, event: Event) {
        let (object, exists) = match &event {
            Event::Applied(object) => (object.clone(), true),
            Event::Deleted(object) => (object.clone(), false),
            Event::Restarted | Event::Synced => return self.apply(source, event),
        };
        let (component, kind) = match source {
            Source::Services => ("dns-services", ("v1", "Service")),
            Source::Slices => ("dns-endpointslices", ("discovery.k8s.io/v1", "EndpointSlice")),
            Source::Namespaces | Source::Nodes | Source::Custom => return self.apply(source, event),
        };
        let key = format!("{}/{}", object.namespace, object.name);
        let (work, version) = (Work { component, key: &key }, || quarantine::digest((&object.json, exists)));
        if let Err(SetAside { message }) = work.attempt(self.budget, &version, || self.apply(source, event)) {
            if let Some((client, message)) = self.client.clone().zip(message) {
                let warning = events::warning(kind, &object, quarantine::REASON, &message);
                coracle_tasks::spawn(events::create(client, vec![warning]));
            }
            self.apply(source, Event::Deleted(object));
        }
    }

    fn apply(&mut self, source: Source, event: Event) {
        let Self { shared, custom, listed, .. } = self;
        let is_synced = matches!(event, Event::Synced);
        match source {
            Source::Services => services(&mut shared.index.write(), &mut listed.services, event),
            Source::Slices => slices(&mut shared.index.write(), &mut listed.slices, event),
            Source::Namespaces => namespaces(&mut shared.index.write(), &mut listed.namespaces, event),
            Source::Nodes => nodes(&mut shared.index.write(), &mut listed.nodes, event),
            Source::Custom => {
                if let Some(config) = custom.take(event) {
                    *shared.config.write() = config;
                }
            }
        }
        if is_synced && listed.complete.insert(source) {
            let needed = [Source::Services, Source::Slices, Source::Namespaces];
            shared.ready.store(needed.iter().all(|source| listed.complete.contains(source)), Ordering::Release);
        }
    }

    fn loaded(&self, recalled: &BTreeSet<Source>) -> Loaded {
        Loaded {
            recalled: recalled.is_subset(&self.listed.complete),
            listed: self.shared.ready.load(Ordering::Acquire),
        }
    }
}

fn services(index: &mut Index, unseen: &mut Option<BTreeSet<Key>>, event: Event) {
    match event {
        Event::Restarted => *unseen = Some(index.service_keys().into_iter().collect()),
        Event::Synced => {
            unseen.take().into_iter().flatten().for_each(|key| index.set_service(&key, None));
        }
        Event::Applied(object) => {
            let key = (object.namespace, object.name);
            if let Some(unseen) = unseen {
                unseen.remove(&key);
            }
            match Service::parse(&object.json) {
                Ok(service) => index.set_service(&key, Some(service)),
                Err(error) => tracing::warn!(namespace = key.0, service = key.1, %error, "cannot read Service"),
            }
        }
        Event::Deleted(object) => index.set_service(&(object.namespace, object.name), None),
    }
}

fn slices(index: &mut Index, unseen: &mut Option<BTreeSet<Key>>, event: Event) {
    match event {
        Event::Restarted => *unseen = Some(index.slice_keys().into_iter().collect()),
        Event::Synced => {
            unseen.take().into_iter().flatten().for_each(|key| index.set_slice(&key, None));
        }
        Event::Applied(object) => {
            let key = (object.namespace, object.name);
            if let Some(unseen) = unseen {
                unseen.remove(&key);
            }
            match Slice::parse(&object.json) {
                Ok(slice) => index.set_slice(&key, slice),
                Err(error) => tracing::warn!(namespace = key.0, slice = key.1, %error, "cannot read EndpointSlice"),
            }
        }
        Event::Deleted(object) => index.set_slice(&(object.namespace, object.name), None),
    }
}

fn namespaces(index: &mut Index, unseen: &mut Option<BTreeSet<String>>, event: Event) {
    match event {
        Event::Restarted => *unseen = Some(index.namespace_keys().into_iter().collect()),
        Event::Synced => {
            unseen.take().into_iter().flatten().for_each(|name| index.set_namespace(&name, false));
        }
        Event::Applied(object) => {
            if let Some(unseen) = unseen {
                unseen.remove(&object.name);
            }
            index.set_namespace(&object.name, true);
        }
        Event::Deleted(object) => index.set_namespace(&object.name, false),
    }
}

fn nodes(index: &mut Index, unseen: &mut Option<BTreeSet<String>>, event: Event) {
    match event {
        Event::Restarted => *unseen = Some(index.node_keys().into_iter().collect()),
        Event::Synced => unseen.take().into_iter().flatten().for_each(|name| index.set_node(&name, Vec::new())),
        Event::Applied(object) => {
            if let Some(unseen) = unseen {
                unseen.remove(&object.name);
            }
            match Node::parse(&object.json) {
                Ok(node) => index.set_node(&object.name, node.internal_ips),
                Err(error) => tracing::warn!(node = object.name, %error, "cannot read Node"),
            }
        }
        Event::Deleted(object) => index.set_node(&object.name, Vec::new()),
    }
}

#[cfg(test)]
mod tests {
    use coracle_apimachinery::client::watch::RawObject;

    use super::*;

    #[tokio::test]
    async fn a_service_that_is_set_aside_has_an_event_and_no_name_until_it_changes() {
        let (addresses, resolv_conf, agent_dir, run_dir) = Default::default();
        let settings = Settings { domain: "cluster.local".to_owned(), addresses, resolv_conf, agent_dir, run_dir };
        let (client, requests) = coracle_apimachinery::client::testing::scripted(vec![(201, "{}".to_owned())]);
        let mut updater = Updater::new(&settings, Some(client));
        for (last, is_set_aside) in [(1, false), (2, true), (3, false)] {
            let json = format!(r#"{{"spec":{{"clusterIP":"10.43.0.{last}"}}}}"#).into();
            let object = RawObject { namespace: "costly".to_owned(), name: "s".to_owned(), uid: String::new(), json };
            updater.budget.cpu = if is_set_aside { std::time::Duration::ZERO } else { Budget::OBJECT.cpu };
            updater.take(Source::Services, Event::Applied(object));
            assert_eq!(updater.shared.index.read().service_keys().is_empty(), is_set_aside);
        }
        tokio::task::yield_now().await;
        let requests = requests.lock();
        assert!(requests.len() == 1 && requests[0].contains("/namespaces/costly/events"), "{requests:?}");
    }
}
