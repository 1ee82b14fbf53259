//! Connects the hub of [`coracle_relay`] to this server's port, store and tunnels.

use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::clock;
use coracle_apimachinery::defaults::{NAMESPACE, RelayMode};
use coracle_apiserver::ApiServer;
use coracle_apiserver::nodes::links::NodeLinks;
use coracle_apiserver::transport::protocols::Handler;
use coracle_common::endpoint::Endpoint;
use coracle_common::routes;
use coracle_relay::{Admission, Hub, Nodes};
use coracle_storage::objects::{ObjectError, Objects};
use futures::FutureExt;
use serde_json::Value;
use tokio::time::timeout;

use crate::Settings;

/// Only the node's connection to the hub counts as a response.
const INVITATION: Endpoint<(), ()> = Endpoint::new(routes::NODE_RELAY).within(Duration::from_secs(10));

struct ClusterNodes {
    objects: Objects,
    links: NodeLinks,
}

impl Nodes for ClusterNodes {
    fn admission(&self, node: &str) -> Admission {
        admission(&self.objects, node).unwrap_or(Admission::Unknown)
    }

    fn invite(&self, node: &str) -> bool {
        coracle_tasks::spawn(INVITATION.call.exchange(self.links.to(node)));
        self.links.get(node).is_some()
    }
}

/// The hub has no task of its own.
pub(crate) fn hub(api: &ApiServer, settings: &Settings) -> Hub {
    let nodes = ClusterNodes { objects: api.authorizer().objects().clone(), links: api.links().clone() };
    Hub::new(Box::new(nodes), settings.agent.then(|| settings.node.name.clone()))
}

/// Takes over the connections of nodes. The listener ends one whose certificate is revoked or no longer trusted.
pub(crate) fn handler(hub: Hub) -> Handler {
    Arc::new(move |stream, progress, peer, address| {
        let hub = hub.clone();
        async move {
            let Some(node) = peer.node_name() else { return };
            let validity = peer.not_after.duration_since(clock::now()).unwrap_or_default();
            let _ = timeout(validity, hub.serve(node.to_owned(), address.ip(), stream, progress)).await;
        }
        .boxed()
    })
}

/// Reads this server's copy of the store, so the relay needs no leader.
fn admission(objects: &Objects, node: &str) -> Result<Admission, ObjectError> {
    let Some(namespace) = objects.get::<Value>("", "namespaces", "", NAMESPACE)? else { return Ok(Admission::Unknown) };
    // The nodes decide which pairs need the relay for their encryption.
    if RelayMode::of(&namespace) == RelayMode::Off {
        return Ok(Admission::Disabled);
    }
    Ok(if objects.row("", "nodes", "", node)?.is_some() { Admission::Granted } else { Admission::NoNode })
}
