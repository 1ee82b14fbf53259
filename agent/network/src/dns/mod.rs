//! The cluster DNS responder: names of Services, endpoints, pods and nodes, and a relay for all others.
//!
//! The cluster DNS address is a host address on `lo` of every node. The responder listens there on [`LISTEN_PORT`], to which the
//! service proxy rewrites port 53, so that a name server of the host can have that port on all addresses.
//!
//! # Layout
//! | module | what it holds |
//! | --- | --- |
//! | [`server`] | sockets |
//! | [`answer`] | the way of a query through a server block (pure) |
//! | `objects`, [`index`], [`zone`] | API objects, what names mean, their records (pure) |
//! | `custom`, [`corefile`], [`config`] | the ConfigMap `coredns-custom`, its syntax, the server blocks |
//! | [`rewrite`], [`template`], [`hosts`], [`upstream`] | the directives; `forward` with the health of its servers |
//! | [`relay`], [`cache`], [`exchange`] | queries to upstream servers |
//! | [`metrics`] | CoreDNS's metrics |
//!
//! | task | owns | lives |
//! | --- | --- | --- |
//! | updater | the only writer of the index and the server blocks | until shutdown |
//! | one per address and transport | its socket | until shutdown |

pub mod answer;
pub mod cache;
pub mod config;
pub mod corefile;
mod custom;
pub mod exchange;
pub mod hosts;
pub mod index;
pub mod metrics;
mod objects;
pub mod relay;
pub mod rewrite;
pub mod server;
pub mod template;
#[cfg(test)]
pub(crate) mod testing;
pub mod upstream;
pub mod zone;

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use coracle_apimachinery::client::Client;
use coracle_apimachinery::client::watch::Event;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio_util::sync::CancellationToken;

use crate::nodes::Node;
pub use coracle_common::dns::wire::PORT;
use custom::Custom;
use index::{Index, Key, Service, Slice};
use relay::Relay;
use server::Shared;

/// The port that the responder listens on: among those of Kubernetes, below node ports and ephemeral ports.
pub const LISTEN_PORT: u16 = 10253;

/// Which collection an event is from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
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

/// Starts the responder on `ports` of `addresses`. Queries for the cluster's names get `SERVFAIL` until Services, EndpointSlices
/// and namespaces were listed.
pub fn start(
    domain: &str,
    (addresses, ports): (&[IpAddr], &[u16]),
    resolv_conf: PathBuf,
    client: Client,
    events: UnboundedReceiver<(Source, Event)>,
    shutdown: &CancellationToken,
) {
    let index = Index::new(domain, addresses.to_vec());
    let shared = Arc::new(Shared::new(index, Relay::new(resolv_conf, addresses.to_vec())));
    *metrics::RESPONDER.lock() = Arc::downgrade(&shared);
    for address in addresses.iter().flat_map(|ip| ports.iter().map(|port| SocketAddr::new(*ip, *port))) {
        tokio::spawn(server::serve(shared.clone(), address, shutdown.clone()));
    }
    let (custom, shutdown) = (Custom::new(domain, addresses, client), shutdown.clone());
    tokio::spawn(async move {
        tokio::select! {
            () = shutdown.cancelled() => {}
            () = update(&shared, custom, events) => {}
        }
    });
}

/// What the lists in progress have not shown yet, and which lists are complete.
#[derive(Debug, Default)]
struct Listed {
    services: Option<BTreeSet<Key>>,
    slices: Option<BTreeSet<Key>>,
    namespaces: Option<BTreeSet<String>>,
    nodes: Option<BTreeSet<String>>,
    complete: BTreeSet<u8>,
}

async fn update(shared: &Shared, mut custom: Custom, mut events: UnboundedReceiver<(Source, Event)>) {
    let mut listed = Listed::default();
    while let Some((source, event)) = events.recv().await {
        let synced = matches!(event, Event::Synced) && !matches!(source, Source::Nodes | Source::Custom);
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
        if synced && listed.complete.len() < 3 {
            listed.complete.insert(source as u8);
            shared.ready.store(listed.complete.len() == 3, Ordering::Release);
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
