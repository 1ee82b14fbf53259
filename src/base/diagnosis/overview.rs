//! Counts of what runs on each node and in each namespace.

use std::collections::{BTreeMap, HashMap};

use serde::{Deserialize, Serialize};

use crate::kind::Kind;
use crate::model::condition;
use crate::model::other::Node;
use crate::model::workload::Workload;
use crate::snapshot::Snapshot;

const SERVER_LABEL: &str = "node-role.kubernetes.io/control-plane";

/// The nodes and the namespaces that have workloads or pods, each in the order of their names.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Overview {
    /// Empty for one namespace, whose pods are only a part of a node's.
    pub nodes: Vec<NodeSummary>,
    pub namespaces: Vec<NamespaceSummary>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NodeSummary {
    pub name: String,
    pub is_ready: bool,
    pub is_cordoned: bool,
    pub is_server: bool,
    /// Its pods that have not ended.
    pub pods: usize,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamespaceSummary {
    pub name: String,
    /// Those that keep their pods running, which excludes Jobs.
    pub workloads: Readiness,
    /// Those that have not ended.
    pub pods: Readiness,
}

/// How many of some objects are ready.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Readiness {
    pub ready: usize,
    pub total: usize,
}

impl Readiness {
    #[must_use]
    pub fn is_complete(self) -> bool {
        self.ready == self.total
    }

    fn count(&mut self, is_ready: bool) {
        self.ready += usize::from(is_ready);
        self.total += 1;
    }
}

impl Snapshot {
    /// None if the pods or the Deployments could not be read, because the counts would be wrong.
    #[must_use]
    pub fn overview(&self) -> Option<Overview> {
        let is_known = |kind| self.listed.contains_key(&kind) && !self.unreadable.contains_key(&kind);
        if !is_known(Kind::Pod) || !is_known(Kind::Deployment) {
            return None;
        }
        let mut namespaces: BTreeMap<&str, NamespaceSummary> = BTreeMap::new();
        let mut pods_by_node: HashMap<&str, usize> = HashMap::new();
        for workload in self.workloads.iter().filter(|workload| is_counted(workload)) {
            let is_ready = workload.status.ready_replicas >= workload.wanted();
            namespaces.entry(&workload.metadata.namespace).or_default().workloads.count(is_ready);
        }
        for pod in self.pods.iter().filter(|pod| pod.is_active()) {
            namespaces.entry(&pod.metadata.namespace).or_default().pods.count(!pod.is_starting());
            *pods_by_node.entry(&pod.node_name).or_default() += 1;
        }
        let mut nodes: BTreeMap<&str, &Node> = BTreeMap::new();
        match self.namespace.as_deref() {
            Some(only) => namespaces.retain(|name, _| *name == only),
            None => nodes.extend(self.nodes.iter().map(|node| (&*node.metadata.name, node))),
        }
        let node = |(name, node): (&str, &Node)| NodeSummary {
            name: name.to_owned(),
            is_ready: condition(&node.status.conditions, "Ready", true).is_some(),
            is_cordoned: node.spec.unschedulable,
            is_server: node.metadata.labels.get(SERVER_LABEL).is_some(),
            pods: pods_by_node.get(name).copied().unwrap_or_default(),
        };
        let namespace = |(name, counts): (&str, NamespaceSummary)| NamespaceSummary { name: name.to_owned(), ..counts };
        Some(Overview {
            nodes: nodes.into_iter().map(node).collect(),
            namespaces: namespaces.into_iter().map(namespace).collect(),
        })
    }
}

/// A Deployment stands for its `ReplicaSet`s. A workload that is scaled to zero would count as ready while nothing runs.
fn is_counted(workload: &Workload) -> bool {
    let is_revision = workload.metadata.controller().is_some_and(|owner| owner.is(Kind::Deployment));
    !is_revision && workload.wanted() > 0 && !workload.is(Kind::Job) && !workload.is(Kind::CronJob)
}
