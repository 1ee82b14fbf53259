//! `coracle dev ls`.

use coracle_dev::control::{NodeState, NodeStatus};
use coracle_dev::folder::{Cluster, Clusters, Record};
use coracle_dev::lifecycle::State;
use coracle_dev::spec::{Publish, Role};
use serde::Serialize;

use crate::cli::client::{Output, age, print_line, print_table};
use crate::cli::terminal::{print_error, print_json};

/// One cluster in `-o json`.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Listed {
    name: String,
    state: State,
    created: String,
    servers: u8,
    agents: u8,
    offline: bool,
    /// The URL of the API while the cluster runs.
    api: Option<String>,
    publish: Vec<Publish>,
    /// Empty unless the cluster runs.
    nodes: Vec<NodeStatus>,
    warnings: Vec<String>,
    #[serde(skip)]
    age: i64,
}

pub(super) fn print(clusters: &Clusters, output: Output) -> anyhow::Result<()> {
    let mut all = Vec::new();
    for cluster in clusters.list() {
        match cluster.record() {
            Ok(record) => all.push(Listed::of(&cluster, record)),
            Err(error) => print_error(format_args!("warning: {error}")),
        }
    }
    if output == Output::Json {
        return Ok(print_json(&all)?);
    }
    print_table(
        ["NAME", "STATE", "SERVERS", "AGENTS", "API", "PORTS", "AGE"],
        &all.iter().map(Listed::row).collect::<Vec<_>>(),
    );
    for node in all.iter().flat_map(|listed| &listed.nodes) {
        if let Some(fault) = fault(node) {
            print_line(format_args!("The node {} {fault}.", node.name));
        }
    }
    for listed in &all {
        listed.warnings.iter().for_each(|warning| print_error(format_args!("warning: {}: {warning}", listed.name)));
    }
    Ok(())
}

impl Listed {
    fn of(cluster: &Cluster, Record { spec, created, .. }: Record) -> Listed {
        let (state, status) = cluster.state();
        let api = status.as_ref().map(|status| format!("https://127.0.0.1:{}", status.api_port));
        let (nodes, warnings) = status.map(|status| (status.nodes, status.warnings)).unwrap_or_default();
        Listed {
            name: cluster.name().to_owned(),
            state,
            created: jiff::Timestamp::from_second(created).unwrap_or_default().to_string(),
            servers: spec.servers,
            agents: spec.agents,
            offline: spec.offline,
            api,
            publish: spec.publish,
            nodes,
            warnings,
            age: (jiff::Timestamp::now().as_second() - created).max(0),
        }
    }

    fn row(&self) -> [String; 7] {
        let state = match self.state {
            State::Running => "running",
            State::Unresponsive => "unresponsive",
            State::Stopped => "stopped",
        };
        let working = |role| self.nodes.iter().filter(|node| node.role == role && fault(node).is_none()).count();
        let ports: Vec<String> =
            self.publish.iter().map(|publish| format!("{}:{}", publish.host_port, publish.port)).collect();
        [
            self.name.clone(),
            state.to_owned(),
            format!("{}/{}", working(Role::Server), self.servers),
            format!("{}/{}", working(Role::Agent), self.agents),
            self.api.clone().unwrap_or_else(|| "-".to_owned()),
            if ports.is_empty() { "-".to_owned() } else { ports.join(",") },
            age(self.age),
        ]
    }
}

fn fault(node: &NodeStatus) -> Option<&'static str> {
    match node.state {
        NodeState::Killed => Some("is killed"),
        NodeState::Exited => Some("has exited"),
        NodeState::Removed => Some("was removed from the cluster"),
        _ if node.cut => Some("is cut off"),
        NodeState::Waiting => Some("waits for the first server"),
        NodeState::NotReady => Some("is not Ready"),
        NodeState::Ready => None,
    }
}
