//! The images that pods and workloads name.

use std::collections::{BTreeMap, BTreeSet};

use coracle_common::cluster_images::is_in_domain;
use coracle_image_format::BUILTIN_PREFIX;
use coracle_image_format::saved::full_name;
use coracle_storage::objects::{ObjectError, Objects};
use serde::Deserialize;

const WORKLOADS: [(&str, &str); 8] = [
    ("", "pods"),
    ("", "replicationcontrollers"),
    ("apps", "daemonsets"),
    ("apps", "deployments"),
    ("apps", "replicasets"),
    ("apps", "statefulsets"),
    ("batch", "cronjobs"),
    ("batch", "jobs"),
];

/// The images that a backup should hold if they were imported.
#[derive(Debug, Default)]
pub(super) struct Demand {
    /// By full name: the nodes whose pods name it, and the namespaces of those pods.
    pub names: BTreeMap<String, BTreeMap<String, BTreeSet<String>>>,
    /// The backup holds this one of the names even if it was pulled.
    pub restic: Option<String>,
}

/// A pod, a workload, or one of the objects between a workload and its containers.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Workload {
    metadata: Metadata,
    #[serde(alias = "template", alias = "jobTemplate")]
    spec: Option<Box<Workload>>,
    node_name: Option<String>,
    containers: Vec<Container>,
    init_containers: Vec<Container>,
    volumes: Vec<Volume>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Metadata {
    namespace: String,
    annotations: Annotations,
}

#[derive(Default, Deserialize)]
struct Annotations {
    #[serde(rename = "kubernetes.io/config.mirror")]
    mirror: Option<String>,
}

#[derive(Deserialize)]
struct Container {
    #[serde(alias = "reference")]
    image: Option<String>,
}

#[derive(Deserialize)]
struct Volume {
    image: Option<Container>,
}

impl Demand {
    /// This blocks.
    pub fn read(objects: &Objects, restic: Option<String>) -> Result<Demand, ObjectError> {
        let mut demand = Demand { names: restic.iter().map(|name| (name.clone(), BTreeMap::new())).collect(), restic };
        for (group, plural) in WORKLOADS {
            objects.scan(group, plural, "").each(|workload: Workload| demand.add(&workload))?.skip_unreadable();
        }
        Ok(demand)
    }

    pub fn add(&mut self, workload: &Workload) {
        for name in workload.images() {
            let nodes = self.names.entry(name).or_default();
            if let Some(node) = workload.node() {
                nodes.entry(node.to_owned()).or_default().insert(workload.metadata.namespace.clone());
            }
        }
    }

    pub fn is_restic(&self, name: &str) -> bool {
        self.restic.as_deref() == Some(name)
    }
}

impl Workload {
    /// The node of a pod. A mirror pod has none, because a node can create one with any image.
    pub fn node(&self) -> Option<&str> {
        if self.metadata.annotations.mirror.is_some() { None } else { self.spec.as_ref()?.node_name.as_deref() }
    }

    /// The full names of its images, without pushed and built-in ones.
    pub fn images(&self) -> Vec<String> {
        if let Some(inner) = &self.spec {
            return inner.images();
        }
        let volumes = self.volumes.iter().filter_map(|volume| volume.image.as_ref());
        let all = self.containers.iter().chain(&self.init_containers).chain(volumes);
        let names = all.filter_map(|container| full_name(container.image.as_deref()?));
        names.filter(|name| !is_in_domain(name) && !name.starts_with(BUILTIN_PREFIX)).collect()
    }
}
