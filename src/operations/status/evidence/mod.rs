//! Collects the [evidence](coracle_common::evidence) of the nodes and servers when a diagnosis needs it.
//!
//! A machine that is cut off, or whose release has no evidence, contributes none.

mod responses;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::{metered, scan};
use coracle_common::evidence::{Collected, Evidence, MACHINE_BYTES, Observer, PATH};
use coracle_storage::objects::Objects;
use futures::FutureExt;
use futures::future::BoxFuture;

pub use responses::Responses;
use responses::{Machine, Request, Response};

use crate::Server;
use crate::network::{self, Probes};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Gets the evidence of the server with this id, which may be the caller's own.
pub type ServerRequest = Arc<dyn Fn(u64) -> BoxFuture<'static, Option<Evidence>> + Send + Sync>;

/// Requests the evidence that is outdated, and waits a short time for it.
pub async fn refresh(server: &Server, of_server: ServerRequest, probes: Probes) {
    let servers = server.node.members().into_iter().map(|member| Machine::Server(member.id));
    let machines = servers.chain(server.links.names().into_iter().map(Machine::Node)).collect();
    let shared = Arc::new(server.clone());
    let request: Request = Arc::new(move |machine| match machine {
        Machine::Node(name) => of_node(shared.clone(), name).boxed(),
        Machine::Server(id) => {
            let received = tokio::time::timeout(REQUEST_TIMEOUT, of_server(id));
            let encoded = |evidence: Evidence| Arc::from(evidence.encode(MACHINE_BYTES));
            received
                .map(move |received| Response { json: received.ok().flatten().map(encoded), is_metered: false })
                .boxed()
        }
    });
    server.evidence.refresh(machines, request, probes).await;
}

/// The evidence of one namespace or of all, as of the last [`refresh`]. It decodes the response of every machine, so it blocks.
pub fn current(responses: &Responses, namespace: Option<&str>) -> Evidence {
    let quoted = namespace.map(|name| format!("\"{name}\"")).unwrap_or_default();
    let mut collected = Collected::default();
    for json in responses.current().iter().filter(|json| json.contains(&quoted)) {
        let mut evidence: Evidence = serde_json::from_str(json).unwrap_or_default();
        evidence.restrict(namespace);
        collected.add(evidence);
    }
    collected.into_evidence()
}

async fn of_node(server: Arc<Server>, name: String) -> Response {
    let request = network::request::<Evidence>(&server, &name, PATH, MACHINE_BYTES);
    let received = tokio::time::timeout(REQUEST_TIMEOUT, request).await.ok().flatten();
    let checked = move || verified(&server.objects(), &name, received);
    coracle_tasks::spawn_blocking(checked).await.unwrap_or_default()
}

/// Removes what the node cannot have observed. That includes the entries of deleted pods, whose namespace may have a new owner.
fn verified(objects: &Objects, node: &str, received: Option<Evidence>) -> Response {
    let row = |plural: &str, namespace: &str, name: &str| objects.row("", plural, namespace, name).ok().flatten();
    let Some(stored) = row("nodes", "", node) else { return Response::default() };
    let is_metered = scan::text(&stored.value, &["metadata", "annotations", metered::ANNOTATION]).is_some();
    let Some(mut evidence) = received else { return Response { json: None, is_metered } };
    let is_on_node = |namespace: &str, pod: &str| {
        let stored = row("pods", namespace, pod);
        stored.is_some_and(|pod| scan::text(&pod.value, &["spec", "nodeName"]).is_some_and(|name| name == node))
    };
    let mut pods = HashMap::new();
    let mut namespaces = HashMap::new();
    evidence.retain(&mut |namespace, observer| match observer {
        Observer::NodeOf(pod) => {
            *pods.entry((namespace.to_owned(), pod.to_owned())).or_insert_with(|| is_on_node(namespace, pod))
        }
        Observer::AnyNode => {
            *namespaces.entry(namespace.to_owned()).or_insert_with(|| row("namespaces", "", namespace).is_some())
        }
        Observer::Server => false,
    });
    Response { json: Some(evidence.encode(MACHINE_BYTES).into()), is_metered }
}

#[cfg(test)]
mod tests {
    use coracle_storage::objects::testing::World;
    use serde_json::json;

    use super::*;

    #[test]
    fn a_node_is_believed_only_about_what_it_can_observe() {
        let mut world = World::new();
        let annotations = json!({metered::ANNOTATION: "true"});
        world.put("", "nodes", json!({"metadata": {"name": "a1", "annotations": annotations}}));
        world.put("", "namespaces", json!({"metadata": {"name": "shop"}}));
        for (name, node) in [("own", "a1"), ("other", "a2")] {
            world.put("", "pods", json!({"metadata": {"namespace": "shop", "name": name}, "spec": {"nodeName": node}}));
        }
        let volumes = ["own", "other", "deleted"].map(|pod| json!({"namespace": "shop", "pod": pod}));
        let responses = ["shop", "invented"].map(|namespace| json!({"namespace": namespace}));
        let reported = json!({"volumes": volumes, "responses": responses, "refusals": [{"namespace": "shop"}]});
        let reported: Evidence = serde_json::from_value(reported).unwrap();
        let response = verified(&world.objects, "a1", Some(reported.clone()));
        let kept: Evidence = serde_json::from_str(&response.json.unwrap()).unwrap();
        assert_eq!(kept.volumes, reported.volumes[..1]);
        assert_eq!(kept.responses, reported.responses[..1]);
        assert_eq!(kept.refusals, []);
        assert!(verified(&world.objects, "a1", None).is_metered, "also without a response");
        assert_eq!(verified(&world.objects, "a2", Some(reported)).json, None, "a2 is not registered");
    }
}
