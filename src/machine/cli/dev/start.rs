//! `coracle dev up` and `coracle dev start`, which wait until the cluster is ready.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, bail, ensure};
use coracle_dev::control::{NodeState, NodeStatus, Request, Status};
use coracle_dev::folder::{Cluster, Clusters, tail};
use coracle_dev::lifecycle::Locked;
use coracle_dev::spec::{Role, Spec};
use coracle_server::admin::endpoints;
use http::Method;
use k8s_openapi::api::core::v1::Node;
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};

use super::{UpArgs, Wait};
use crate::cli::client::{Client, Instance, print_line};
use crate::cli::credentials::dev_context;
use crate::cli::terminal::print_error;

const POLL_INTERVAL: Duration = Duration::from_millis(15);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// A node has these taints until the controllers have seen that it is Ready.
const STARTUP_TAINTS: [&str; 2] = ["node.kubernetes.io/not-ready", "node.kubernetes.io/unreachable"];
/// The first pod in the namespace `default` needs them.
const NEEDED_BY_PODS: [&str; 2] =
    ["/api/v1/namespaces/default/serviceaccounts/default", "/api/v1/namespaces/default/configmaps/kube-root-ca.crt"];

/// What a start waits for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Goal {
    Api,
    /// The user may have removed servers or objects since the cluster was created.
    Nodes,
    /// The cluster also runs a pod at once, and survives the loss of any minority of its servers.
    NewCluster,
}

/// Creates a cluster. After a failure or an interruption, it is removed again.
pub(super) fn up(clusters: &Clusters, args: UpArgs) -> anyhow::Result<()> {
    let began = Instant::now();
    let UpArgs { cluster, servers, agents, publish, api_port, offline, mount, kubeconfig, wait, server_flags } = args;
    let spec = Spec { servers, agents, offline, api_port, publish, mounts: mount, server_flags };
    spec.check()?;
    let file = dev_context::choose(kubeconfig.as_deref())?;
    let interruptions = catch_interruptions()?;
    let locked = clusters.get(&cluster.name).create(spec, file)?;
    let goal = if wait.no_wait { Goal::Api } else { Goal::NewCluster };
    let Err(error) = start(&locked, goal, began, wait.timeout, &interruptions) else { return Ok(()) };
    if let Err(error) = super::remove(locked) {
        print_error(format_args!("{error:#}; run `coracle dev down {}`", cluster.name.as_str()));
    }
    Err(error)
}

/// Starts a cluster that exists. One that does not become ready keeps running, so that the user can examine it.
pub(super) fn resume(locked: &Locked, wait: &Wait) -> anyhow::Result<()> {
    let goal = if wait.no_wait { Goal::Api } else { Goal::Nodes };
    start(locked, goal, Instant::now(), wait.timeout, &catch_interruptions()?)
}

fn catch_interruptions() -> anyhow::Result<SignalFd> {
    let signals: SigSet = [Signal::SIGINT, Signal::SIGTERM, Signal::SIGHUP].into_iter().collect();
    signals.thread_block()?;
    Ok(SignalFd::with_flags(&signals, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)?)
}

fn start(
    locked: &Locked,
    goal: Goal,
    began: Instant,
    timeout: Duration,
    interruptions: &SignalFd,
) -> anyhow::Result<()> {
    let cluster = &locked.cluster;
    let mut status = locked.start()?;
    // In a cluster that was running already, the start undoes `cut` and `kill`.
    for node in
        status.nodes.iter().filter(|node| node.cut || matches!(node.state, NodeState::Killed | NodeState::Exited))
    {
        cluster.request(&Request::Heal(node.name.clone()))?;
    }
    loop {
        status = cluster.request(&Request::Status)?;
        ensure!(interruptions.read_signal()?.is_none(), "the start was interrupted");
        if let Some(node) = status.nodes.iter().find(|node| node.state == NodeState::Exited) {
            bail!("the node {} has exited{}", node.name, end_of_log(cluster, node));
        }
        match check(cluster, &status, goal) {
            Ok(()) => break,
            Err(reason) if began.elapsed() > timeout => return Err(timed_out(cluster, &status, timeout, &reason)),
            Err(_) => std::thread::sleep(POLL_INTERVAL),
        }
    }
    let record = cluster.record()?;
    let context = dev_context::add(locked, &record.kubeconfig, status.api_port)?;
    for warning in &status.warnings {
        print_error(format_args!("warning: {warning}"));
    }
    for node in status.nodes.iter().filter(|node| node.state == NodeState::Removed) {
        print_error(format_args!(
            "warning: the server {0} was removed from the cluster, and runs no pods; if kubectl still lists it, run \
             `kubectl delete node {0}`",
            node.name
        ));
    }
    let subject = if goal == Goal::Api { "The API of the cluster" } else { "The cluster" };
    print_line(format_args!("{subject} {} is ready after {:.1}s.", cluster.name(), began.elapsed().as_secs_f64()));
    print_line(format_args!("The current context in {} is {context}.", record.kubeconfig.path.display()));
    for publish in &record.spec.publish {
        print_line(format_args!("127.0.0.1:{} leads to port {} of the nodes.", publish.host_port, publish.port));
    }
    Ok(())
}

/// The error is what the cluster still lacks. The cheap checks come first, because polling the API slows its start.
fn check(cluster: &Cluster, status: &Status, goal: Goal) -> anyhow::Result<()> {
    if goal != Goal::Api
        && let Some(node) = awaited_node(status)
    {
        bail!("the node {} is not Ready", node.name);
    }
    ensure!(cluster.first_kubeconfig().exists(), "the first server has not created the cluster");
    ensure!(
        goal != Goal::NewCluster || cluster.nodes_know_all_servers(status),
        "a node has not learned of all servers"
    );
    let client = Client::open(&Instance { data_dir: cluster.first_data_dir(), config: None })?;
    let client = client.through(SocketAddr::from((Ipv4Addr::LOCALHOST, status.api_port)), REQUEST_TIMEOUT);
    client.send(Method::GET, "/readyz", &()).context("the API is not ready")?;
    if goal == Goal::Api {
        return Ok(());
    }
    for NodeStatus { name, .. } in status.nodes.iter().filter(|node| node.state != NodeState::Removed) {
        let node: Node = client.call(Method::GET, &format!("/api/v1/nodes/{name}"), &())?;
        let taints = node.spec.and_then(|spec| spec.taints).unwrap_or_default();
        ensure!(
            !taints.iter().any(|taint| STARTUP_TAINTS.contains(&taint.key.as_str())),
            "the node {name} accepts no pods"
        );
    }
    if goal == Goal::NewCluster {
        let members = client.invoke(endpoints::MEMBERS)?;
        let servers = status.nodes.iter().filter(|node| node.role == Role::Server).count();
        ensure!(members.iter().filter(|member| !member.learner).count() == servers, "a server has no vote yet");
        NEEDED_BY_PODS.iter().try_for_each(|path| client.send(Method::GET, path, &()).map(drop))?;
    }
    Ok(())
}

fn awaited_node(status: &Status) -> Option<&NodeStatus> {
    status.nodes.iter().find(|node| !matches!(node.state, NodeState::Ready | NodeState::Removed))
}

fn timed_out(cluster: &Cluster, status: &Status, timeout: Duration, reason: &anyhow::Error) -> anyhow::Error {
    let details = match awaited_node(status) {
        Some(node) if node.findings.is_empty() => end_of_log(cluster, node),
        Some(node) => node.findings.iter().map(|finding| format!("\n{}: {}", finding.what, finding.remedy)).collect(),
        None => String::new(),
    };
    anyhow!("the cluster is not ready within --timeout {}s: {reason:#}{details}", timeout.as_secs())
}

fn end_of_log(cluster: &Cluster, node: &NodeStatus) -> String {
    let lines = tail(&cluster.node_log(&node.name));
    if lines.is_empty() { String::new() } else { format!("; its log ends with:\n{}", lines.join("\n")) }
}
