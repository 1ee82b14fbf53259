//! Collects the [evidence](coracle_common::evidence) of the nodes and servers when a diagnosis needs it.
//!
//! A machine that fails to respond is reported as missing, so that its silence does not pass for the absence of faults.

mod responses;
mod volumes;

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::kubernetes::BUILD_SUFFIX;
use coracle_apimachinery::{metered, scan};
use coracle_common::endpoint::{CallError, Endpoint};
use coracle_common::evidence::volume::NodeVolume;
use coracle_common::evidence::{Collected, Evidence, MACHINE_BYTES, Missing, Observer};
use coracle_common::routes;
use coracle_storage::objects::Objects;
use futures::FutureExt;
use futures::future::BoxFuture;

pub use responses::Responses;
use responses::{Machine, Request, Response};
use volumes::Expected;
pub use volumes::VolumeList;

use crate::Server;
use crate::network::Probes;

/// The real cause may contain addresses, and the text of a machine.
const TENANT_CAUSE: &str = "it is unavailable, and an administrator's `coracle status` shows why";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const OF_NODE: Endpoint<(), Evidence> =
    Endpoint::new(routes::NODE_EVIDENCE).within(REQUEST_TIMEOUT).limit(MACHINE_BYTES);
/// A node of the previous release ignores the list, so its volumes are unknown.
const OF_NODE_AND_VOLUMES: Endpoint<Vec<NodeVolume>, Evidence> =
    Endpoint::new(routes::NODE_EVIDENCE).method("POST").within(REQUEST_TIMEOUT).limit(MACHINE_BYTES);
/// What another server has observed.
pub const OF_SERVER: Endpoint<(), Evidence> =
    Endpoint::new(routes::PEER_EVIDENCE).within(REQUEST_TIMEOUT).limit(MACHINE_BYTES);

/// Gets the evidence of the server with this id, which may be the caller's own.
pub type ServerRequest = Arc<dyn Fn(u64) -> BoxFuture<'static, Result<Evidence, CallError>> + Send + Sync>;

/// Requests the evidence that is outdated, and waits a short time for it.
pub async fn refresh(server: &Server, of_server: ServerRequest, volumes: VolumeList, probes: Probes) {
    let servers = server.node.members().into_iter().map(|member| Machine::Server(member.name, member.id));
    let mut nodes = BTreeSet::from_iter(server.links.names());
    if !server.is_witness {
        let objects = server.objects();
        nodes.extend(coracle_tasks::spawn_blocking(move || expected_nodes(&objects)).await.unwrap_or_default());
    }
    let nodes = nodes.into_iter().map(Machine::Node);
    let shared = Arc::new(server.clone());
    let expected = Arc::new(Expected::new(volumes));
    let request: Request = Arc::new(move |machine| match machine {
        Machine::Node(name) => of_node(shared.clone(), expected.clone(), name).boxed(),
        Machine::Server(_, id) => of_server(id).map(|received| response(received, false)).boxed(),
    });
    server.evidence.refresh(servers.chain(nodes).collect(), request, probes).await;
}

/// The nodes that should have a link. Other programs register Nodes too, and never open one.
fn expected_nodes(objects: &Objects) -> Vec<String> {
    let mut names = Vec::new();
    let read = objects.scan("", "nodes", "").raw(|node| {
        let version = scan::text(node.json, &["status", "nodeInfo", "kubeletVersion"]);
        names.extend(version.filter(|version| version.ends_with(BUILD_SUFFIX)).map(|_| node.name.to_owned()));
        Ok(())
    });
    // The diagnosis itself reports the Nodes that cannot be read.
    read.map(|read| read.with(names).skip_unreadable()).unwrap_or_default()
}

/// The evidence of one namespace or of all, as of the last [`refresh`]. It decodes the response of every machine, so it blocks.
pub fn current(server: &Server, namespace: Option<&str>) -> Evidence {
    let quoted = namespace.map(|name| format!("\"{name}\"")).unwrap_or_default();
    let mut collected = Collected::default();
    for json in server.evidence.current().iter().filter(|json| json.contains(&quoted)) {
        let mut evidence: Evidence = serde_json::from_str(json).unwrap_or_default();
        evidence.restrict(namespace);
        if namespace.is_some() {
            evidence.volume_sizes.iter_mut().chain(&mut evidence.missing_volumes).for_each(|it| it.path.clear());
        }
        collected.add(evidence);
    }
    let mut missing = server.evidence.missing();
    if let Some(namespace) = namespace.filter(|_| !missing.is_empty()) {
        missing = for_tenant(&server.objects(), namespace, missing);
    }
    Evidence { missing, ..collected.into_evidence() }
}

/// Keeps the nodes of the namespace's unfinished pods, whose names its users can read in those pods.
fn for_tenant(objects: &Objects, namespace: &str, missing: Vec<Missing>) -> Vec<Missing> {
    let mut machines = BTreeSet::from_iter(missing.into_iter().map(|missing| missing.machine));
    let mut shown = Vec::new();
    let read = objects.scan("", "pods", namespace).raw(|pod| {
        if !matches!(scan::text(pod.json, &["status", "phase"]).as_deref(), Some("Succeeded" | "Failed")) {
            let machine = scan::text(pod.json, &["spec", "nodeName"]).and_then(|node| machines.take(&*node));
            shown.extend(machine.map(|machine| Missing { machine, cause: TENANT_CAUSE.to_owned() }));
        }
        Ok(())
    });
    // The diagnosis itself reports the pods that cannot be read.
    read.map(|read| read.with(shown).skip_unreadable()).unwrap_or_default()
}

async fn of_node(server: Arc<Server>, expected: Arc<Expected>, name: String) -> Response {
    let expected = expected.of(&name).await;
    let endpoint = expected.as_ref().map_or(OF_NODE, |volumes| OF_NODE_AND_VOLUMES.with(volumes));
    let mut received = endpoint.send(server.links.to(&name)).await;
    if let Ok(evidence) = &mut received {
        volumes::verify(evidence, expected.unwrap_or_default());
    }
    let checked = move || verified(&server.objects(), &name, received);
    let failed = |error| response(Err(std::io::Error::other(error).into()), false);
    coracle_tasks::spawn_blocking(checked).await.unwrap_or_else(failed)
}

fn response(received: Result<Evidence, CallError>, is_metered: bool) -> Response {
    // Without a link, the next request costs no traffic.
    let is_metered = is_metered && !matches!(received, Err(CallError::NotConnected));
    let json = received.map(|evidence| evidence.encode(MACHINE_BYTES).into()).map_err(|error| error.brief());
    Response { json, is_metered }
}

/// Removes what the node cannot have observed. That includes the entries of deleted pods, whose namespace may have a new owner.
fn verified(objects: &Objects, node: &str, received: Result<Evidence, CallError>) -> Response {
    let row = |plural: &str, namespace: &str, name: &str| objects.row("", plural, namespace, name).ok().flatten();
    let Some(stored) = row("nodes", "", node) else { return response(Ok(Evidence::EMPTY), false) };
    let is_metered = scan::text(&stored.value, &["metadata", "annotations", metered::ANNOTATION]).is_some();
    let Ok(mut evidence) = received else { return response(received, is_metered) };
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
    response(Ok(evidence), is_metered)
}

#[cfg(test)]
mod tests {
    use coracle_storage::objects::testing::World;
    use serde_json::json;

    use super::*;

    #[test]
    fn evidence_is_expected_of_each_registered_node_of_coracle() {
        let mut world = World::new();
        for (name, version) in [("a1", format!("v1.35.4{BUILD_SUFFIX}")), ("virtual", "v1.35.4".to_owned())] {
            let status = json!({"nodeInfo": {"kubeletVersion": version}});
            world.put("", "nodes", json!({"metadata": {"name": name}, "status": status}));
        }
        assert_eq!(expected_nodes(&world.objects), ["a1"]);
    }

    #[test]
    fn a_tenant_learns_only_which_nodes_of_its_pods_are_missing() {
        let mut world = World::new();
        for (namespace, name, node, phase) in [
            ("shop", "web-1", "a1", "Running"),
            ("shop", "web-2", "a1", "Running"),
            ("shop", "job", "a2", "Succeeded"),
            ("bank", "web", "a3", "Running"),
        ] {
            let metadata = json!({"namespace": namespace, "name": name});
            world.put(
                "",
                "pods",
                json!({"metadata": metadata, "spec": {"nodeName": node}, "status": {"phase": phase}}),
            );
        }
        let missing = |machine: &str, cause: &str| Missing { machine: machine.to_owned(), cause: cause.to_owned() };
        let all = ["a1", "a2", "a3", "s1"].map(|machine| missing(machine, "10.0.0.1 refuses"));
        assert_eq!(for_tenant(&world.objects, "shop", all.into()), [missing("a1", TENANT_CAUSE)]);
    }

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
        let response = verified(&world.objects, "a1", Ok(reported.clone()));
        let kept: Evidence = serde_json::from_str(&response.json.unwrap()).unwrap();
        assert_eq!(kept.volumes, reported.volumes[..1]);
        assert_eq!(kept.responses, reported.responses[..1]);
        assert_eq!(kept.refusals, []);
        let silent = verified(&world.objects, "a1", Err(CallError::Timeout(REQUEST_TIMEOUT)));
        assert!(silent.is_metered, "also without a response");
        assert_eq!(silent.json, Err("no response within 10 s".to_owned()));
        assert_eq!(verified(&world.objects, "a2", Ok(reported)).json, Ok("{}".into()), "a2 is not registered");
    }
}
