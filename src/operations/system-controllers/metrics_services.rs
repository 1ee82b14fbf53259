//! The Services by which kube-prometheus finds schedulers and controller managers. They exist while the leader runs with
//! an address for their ports, and list every member: a server that is down shows as a target that is down.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use coracle_apimachinery::client::Client;
use coracle_apimachinery::metrics::{CONTROLLER_MANAGER_PORT, SCHEDULER_PORT};
use coracle_controller_runtime::Term;
use coracle_raft::Node;
use serde_json::{Value, json};

use super::api_endpoints::matches;
use crate::objects::{apply, delete, get};

const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// The names become the label `job`.
const JOBS: [(&str, u16); 2] =
    [("kube-controller-manager", CONTROLLER_MANAGER_PORT), ("kube-scheduler", SCHEDULER_PORT)];

/// Keeps the Services current for a term of leadership, or removes them once if the ports are closed.
pub fn start(term: &Term, client: &Client, node: &Node, ports_open: [bool; 2]) {
    let (client, node) = (client.clone(), node.clone());
    term.start_task("metrics-services", move || run(client.clone(), node.clone(), ports_open));
}

async fn run(client: Client, node: Node, ports_open: [bool; 2]) {
    loop {
        let servers = node.members().into_iter().filter_map(|member| member.address.parse::<SocketAddr>().ok());
        let servers = servers.map(|address| address.ip()).collect();
        match reconcile(&client, &servers, ports_open).await {
            Ok(()) if ports_open == [false; 2] => std::future::pending().await,
            Ok(()) => {}
            Err(error) => {
                tracing::warn!(error = format!("{error:#}"), "failed to update the Services of the metrics ports")
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn reconcile(client: &Client, servers: &BTreeSet<IpAddr>, ports_open: [bool; 2]) -> anyhow::Result<()> {
    for ((job, port), is_open) in JOBS.into_iter().zip(ports_open) {
        for (path, object) in desired(job, port, servers) {
            match (get(client, &path).await?, is_open) {
                (Some(stored), true) if matches(&stored, &object) => {}
                (_, true) => apply(client, &path, &object).await?,
                (Some(_), false) => delete(client, &path).await?,
                (None, false) => {}
            }
        }
    }
    Ok(())
}

/// The Service and the Endpoints of a job, with their paths. The mirroring controller adds the EndpointSlices.
fn desired(job: &str, port: u16, servers: &BTreeSet<IpAddr>) -> [(String, Value); 2] {
    let name = format!("coracle-{job}");
    let path = |plural: &str| format!("/api/v1/namespaces/kube-system/{plural}/{name}");
    let metadata = json!({"name": name, "labels": {"app.kubernetes.io/name": job}});
    let ports = json!([{"name": "https-metrics", "port": port, "protocol": "TCP"}]);
    let addresses: Vec<Value> = servers.iter().map(|ip| json!({"ip": ip})).collect();
    let (spec, subset) =
        (json!({"clusterIP": "None", "ports": ports}), json!({"addresses": addresses, "ports": ports}));
    [
        (path("services"), json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": spec})),
        (
            path("endpoints"),
            json!({"apiVersion": "v1", "kind": "Endpoints", "metadata": metadata, "subsets": [subset]}),
        ),
    ]
}
