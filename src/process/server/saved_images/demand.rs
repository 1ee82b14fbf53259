//! The images that pods and workloads name.

use std::collections::{BTreeMap, BTreeSet};

use coracle_apimachinery::reading::{Gaps, Partial};
use coracle_common::cluster_images::is_in_domain;
use coracle_image_format::BUILTIN_PREFIX;
use coracle_image_format::reference::is_digest;
use coracle_image_format::saved::full_name;
use coracle_storage::objects::{ObjectError, Objects};
use serde::Deserialize;

use crate::Settings;

/// A node accepts so many digits of an ID.
const ID_DIGITS_MIN: usize = 12;
/// The names after which revisions add no more. Nothing validates a revision, so its names could take far more memory than its
/// namespace is charged.
const REVISION_NAMES_MAX: usize = 10_000;

/// The images that a backup should hold if they were imported.
#[derive(Debug, Default)]
pub(super) struct Demand {
    /// By full name: the nodes whose pods name it, and the namespaces of those pods.
    pub names: BTreeMap<String, BTreeMap<String, BTreeSet<String>>>,
    /// The backup holds this one of the names even if it was pulled.
    pub restic: Option<String>,
    /// The [`id_prefix`] of each name that has one.
    pub id_prefixes: BTreeSet<String>,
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
    /// It is a ControllerRevision, of which only a rollback makes pods.
    #[serde(skip)]
    is_revision: bool,
}

#[derive(Default, Deserialize)]
struct Revision {
    data: Workload,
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

/// Shows every pod and workload to `visit`. This blocks.
pub(super) fn each_workload(objects: &Objects, visit: &mut dyn FnMut(Workload)) -> Result<Partial, ObjectError> {
    let (objects, mut gaps) = (objects.pinned()?, Gaps::default());
    for (group, plural) in coracle_registry::USERS {
        let read = objects.scan(group, plural, "").raw(|item| {
            visit(if plural == "controllerrevisions" { Workload::of_revision(item.json) } else { item.decode()? });
            Ok(())
        });
        read?.noting(&mut gaps);
    }
    Ok(Partial::new((), gaps))
}

pub(super) fn restic(settings: &Settings) -> Option<String> {
    full_name(&settings.volumes.image())
}

/// The full names of the images of restic and helm, whose pods exist only while they work.
pub(super) fn own_images(settings: &Settings) -> impl Iterator<Item = String> + use<> {
    restic(settings).into_iter().chain(settings.helm.as_ref().and_then(|helm| full_name(&helm.image())))
}

/// The beginning of an ID, with `sha256:`, if a container with this full name may mean one.
pub(super) fn id_prefix(name: &str) -> Option<String> {
    let written = name.strip_prefix("docker.io/library/")?;
    let digits = written.strip_prefix("sha256:").or_else(|| written.strip_suffix(":latest"))?;
    let is_prefix = digits.len() >= ID_DIGITS_MIN && digits.bytes().all(|byte| byte.is_ascii_hexdigit());
    is_prefix.then(|| format!("sha256:{digits}"))
}

impl Demand {
    /// This blocks.
    pub fn read(objects: &Objects, settings: &Settings) -> Result<Demand, ObjectError> {
        let names = own_images(settings).map(|name| (name, BTreeMap::new())).collect();
        let mut demand = Demand { names, restic: restic(settings), id_prefixes: BTreeSet::new() };
        each_workload(objects, &mut |workload| demand.add(&workload))?.skip_unreadable();
        Ok(demand)
    }

    pub fn add(&mut self, workload: &Workload) {
        for name in workload.images() {
            if workload.is_revision && self.names.len() >= REVISION_NAMES_MAX {
                return;
            }
            self.id_prefixes.extend(id_prefix(&name));
            let nodes = self.names.entry(name).or_default();
            if let Some(node) = workload.node() {
                nodes.entry(node.to_owned()).or_default().insert(workload.metadata.namespace.clone());
            }
        }
    }

    /// Whether something names the image with this full name or ID.
    pub fn has(&self, name: &str) -> bool {
        self.names.contains_key(name)
            || (is_digest(name) && (ID_DIGITS_MIN..name.len()).any(|end| self.id_prefixes.contains(&name[..end])))
    }

    /// The names that the pods of a node use.
    pub fn used_on<'a>(&'a self, node: &'a str) -> impl Iterator<Item = &'a String> {
        self.names.iter().filter(move |(_, nodes)| nodes.contains_key(node)).map(|(name, _)| name)
    }

    pub fn is_restic(&self, name: &str) -> bool {
        self.restic.as_deref() == Some(name)
    }
}

impl Workload {
    /// A revision holds any JSON. What is no template, or is deeper than the decoder's limit, names no image.
    pub fn of_revision(json: &[u8]) -> Workload {
        let Revision { data } = serde_json::from_slice(json).unwrap_or_default();
        Workload { is_revision: true, ..data }
    }

    /// The node of a pod. A mirror pod has none, because a node can create one with any image, and a revision may claim anything.
    pub fn node(&self) -> Option<&str> {
        if self.is_revision || self.metadata.annotations.mirror.is_some() {
            None
        } else {
            self.spec.as_ref()?.node_name.as_deref()
        }
    }

    /// Its images as they are written. The status of a pod does not count, because its node writes that.
    pub fn references(&self) -> impl Iterator<Item = &str> {
        let mut pod = self;
        while let Some(inner) = pod.spec.as_deref() {
            pod = inner;
        }
        let volumes = pod.volumes.iter().filter_map(|volume| volume.image.as_ref());
        let all = pod.containers.iter().chain(&pod.init_containers).chain(volumes);
        all.filter_map(|container| container.image.as_deref())
    }

    /// The full names of its images, without pushed and built-in ones.
    pub fn images(&self) -> impl Iterator<Item = String> {
        self.references().filter_map(full_name).filter(|name| !is_in_domain(name) && !name.starts_with(BUILTIN_PREFIX))
    }
}
