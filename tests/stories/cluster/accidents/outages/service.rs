//! What serves before the first outage, and must serve after each. The cheap checks come first, since they are repeated most.

use std::net::Ipv4Addr;

use http::Method;
use jiff::Timestamp;
use serde_json::{Value, json};

use super::plan::Shape;
use super::workloads::{App, PODS, Pod, has_ready_condition};
use crate::cluster::accidents::checks::{get, resolve_service};
use crate::cluster::accidents::plan::Machine;
use crate::cluster::accidents::site::Site;
use crate::cluster::accidents::user::{NODE_PORT, OBJECTS, call, page};
use crate::cluster::client::{Client, block_on};
use crate::cluster::switch::inside;

const NODE_LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
/// So many calls miss one of three endpoints less than once in a million times.
const MAX_CALLS: usize = 40;

/// All checks pass in a row. `since` is the end of the outages.
pub fn everything_serves(site: &mut Site, shape: Shape, since: Timestamp) -> Result<(), String> {
    nodes_are_ready(site, shape, since)?;
    let pods = ready_pods(site, shape, &[App::Daemon, App::Replicated, App::Lone])?;
    let shared = &*site;
    on_each(shape.nodes(), |node| {
        if shape.api_servers().contains(&node) {
            reads_and_writes(shared, node)?;
            reaches_kubelets(shared, node, &pods)?;
        }
        reaches_api(shared, node)?;
        reaches_pods(shared, node, &pods)?;
        serves_clients(shared, node)
    })?;
    match shape.witness() {
        Some(witness) => site.command(witness, "ready", 10).map(drop).map_err(|text| format!("the witness: {text}")),
        None => Ok(()),
    }
}

/// Old pods serve even if a watch hangs. New ones need the controllers, the scheduler, and each node's kubelet and proxy.
pub fn fresh_pods_serve(site: &Site, shape: Shape) -> Result<(), String> {
    let pods = ready_pods(site, shape, &[App::Fresh])?;
    on_each(shape.nodes(), |node| reaches_pods(site, node, &pods))
}

pub fn is_ready(site: &Site, server: Machine) -> Result<(), String> {
    if !site.cluster.hosts[server].kubeconfig().exists() {
        return Err(format!("server {server} has no kubeconfig"));
    }
    get(site, server, "/readyz").map(drop)
}

/// Each node has renewed its lease since then, and is Ready at its address without a taint.
pub fn nodes_are_ready(site: &Site, shape: Shape, since: Timestamp) -> Result<(), String> {
    let hosts = &site.cluster.hosts[shape.nodes()];
    let leases = get(site, 0, NODE_LEASES)?;
    for host in hosts {
        let renewed = named(&leases, &host.name)?["spec"]["renewTime"].as_str();
        if renewed.is_none_or(|time| time.parse::<Timestamp>().unwrap() < since) {
            return Err(format!("{} has not renewed its lease", host.name));
        }
    }
    let nodes = get(site, 0, "/api/v1/nodes")?;
    for host in hosts {
        let node = named(&nodes, &host.name)?;
        let taints = &node["spec"]["taints"];
        if !has_ready_condition(node) || !taints[0].is_null() {
            return Err(format!("{} is not Ready, or has taints: {taints}", host.name));
        }
        let addresses = &node["status"]["addresses"];
        let internal = addresses.as_array().into_iter().flatten().filter(|entry| entry["type"] == "InternalIP");
        if !internal.map(|entry| entry["address"].clone()).eq([json!(host.address.to_string())]) {
            return Err(format!("{} has the addresses {addresses}", host.name));
        }
    }
    Ok(())
}

/// The pods of these applications, if each has exactly its replicas and all are Ready.
fn ready_pods(site: &Site, shape: Shape, apps: &[App]) -> Result<Vec<Pod>, String> {
    let mut pods: Vec<Pod> = items(&get(site, 0, PODS)?).map(Pod::of).collect();
    pods.retain(|pod| !pod.is_deleted && apps.contains(&pod.app));
    for app in apps {
        let own: Vec<_> = pods.iter().filter(|pod| pod.app == *app).map(|pod| (&pod.node, pod.is_ready)).collect();
        if own.len() != app.replicas(shape) || own.iter().any(|(_, is_ready)| !is_ready) {
            return Err(format!("the nodes and the readiness of {} are {own:?}", app.name()));
        }
    }
    Ok(pods)
}

fn reads_and_writes(site: &Site, server: Machine) -> Result<(), String> {
    is_ready(site, server)?;
    let name = format!("written-{}", rand::random::<u64>());
    match site.cluster.call(server, Method::POST, OBJECTS, Some(&json!({"metadata": {"name": name}}))) {
        Ok((201, _)) => get(site, server, &format!("{OBJECTS}/{name}")).map(drop),
        other => Err(format!("a write: {other:?}")),
    }
}

/// Reads a log on each node, and executes a command in a pod that calls a Service by its name.
fn reaches_kubelets(site: &Site, server: Machine, pods: &[Pod]) -> Result<(), String> {
    for pod in pods.iter().filter(|pod| pod.app == App::Daemon) {
        get(site, server, &format!("{PODS}/{}/log?tailLines=1", pod.name))?;
    }
    let lone = pods.iter().find(|pod| pod.app == App::Lone).unwrap();
    let path = format!("{PODS}/{}/exec?stdout=true&stderr=true&command=wget&command=-qO-&command=web", lone.name);
    let client = Client::new(site.cluster.credential(), site.cluster.hosts[server].api());
    match site.cluster.client(server, move || async move { client.exec(&path).await }).join().unwrap() {
        Ok(output) if output.contains("web-") && output.contains("Success") => Ok(()),
        other => Err(format!("exec: {other:?}")),
    }
}

/// Calls the Service `kubernetes`, as a pod would.
fn reaches_api(site: &Site, node: Machine) -> Result<(), String> {
    let credential = site.cluster.credential();
    on_machine(site, node, move || {
        let mut client = Client::new(credential, (resolve("kubernetes")?, 443).into());
        match block_on(client.call(Method::GET, "/readyz", None)) {
            Ok((200, _)) => Ok(()),
            other => Err(format!("the Service kubernetes: {other:?}")),
        }
    })
}

/// Every pod responds through its Service, so the node avoids none.
fn reaches_pods(site: &Site, node: Machine, pods: &[Pod]) -> Result<(), String> {
    let pods = pods.to_vec();
    on_machine(site, node, move || {
        on_each(App::ALL.into_iter().filter(|app| pods.iter().any(|pod| pod.app == *app)), |app| {
            let address = resolve(app.name())?;
            let mut missing: Vec<_> = pods.iter().filter(|pod| pod.app == app).collect();
            for _ in 0..MAX_CALLS {
                let response = page(address, 80)?;
                missing.retain(|pod| !response.contains(pod.name.as_str()));
                if missing.is_empty() {
                    return Ok(());
                }
            }
            Err(format!("no call reaches {missing:?}"))
        })
    })
}

/// Calls the node port and the Ingress from the spare machine.
fn serves_clients(site: &Site, node: Machine) -> Result<(), String> {
    let address = site.cluster.hosts[node].address;
    on_machine(site, site.spare, move || call(address, NODE_PORT).and_then(|()| call(address, 80)))
}

fn resolve(service: &str) -> Result<Ipv4Addr, String> {
    resolve_service(service).map_err(|error| format!("DNS for {service}: {error}"))
}

fn on_machine(
    site: &Site,
    machine: Machine,
    check: impl FnOnce() -> Result<(), String> + Send + 'static,
) -> Result<(), String> {
    inside(&site.cluster.hosts[machine].namespace, check).join().unwrap()
}

/// Runs the checks at once, in the network of the calling thread.
fn on_each<T: Copy + Send + std::fmt::Debug>(
    subjects: impl Iterator<Item = T>,
    check: impl Fn(T) -> Result<(), String> + Sync,
) -> Result<(), String> {
    let check = &check;
    std::thread::scope(|scope| {
        let threads: Vec<_> = subjects.map(|subject| (subject, scope.spawn(move || check(subject)))).collect();
        for (subject, thread) in threads {
            thread.join().unwrap().map_err(|failure| format!("{subject:?}: {failure}"))?;
        }
        Ok(())
    })
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list["items"].as_array().into_iter().flatten()
}

fn named<'a>(list: &'a Value, name: &str) -> Result<&'a Value, String> {
    items(list).find(|item| item["metadata"]["name"] == name).ok_or_else(|| format!("{} lacks {name}", list["kind"]))
}
