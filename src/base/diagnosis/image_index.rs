//! Which nodes have an image. The index is built only when a container lacks one.

use std::collections::HashMap;

use coracle_image_format::Reference;

use crate::model::images::NameKey;
use crate::model::pod::Pod;
use crate::snapshot::Snapshot;

/// What the nodes list, and what their containers run, since a node lists only some of its images.
pub(crate) struct ImageIndex<'a> {
    /// Two nodes are enough to name one that is not a given one.
    holders: HashMap<NameKey, (&'a str, Option<&'a str>)>,
}

impl<'a> ImageIndex<'a> {
    pub(crate) fn new(all: &'a Snapshot) -> ImageIndex<'a> {
        let is_incomplete = all.nodes.iter().any(|node| node.status.images.may_be_cut);
        let mut index = ImageIndex { holders: HashMap::new() };
        for node in &all.nodes {
            for name in &node.status.images.names {
                index.add(name.key, &node.metadata.name);
            }
        }
        // A user who may read only a namespace has no nodes, but the pods.
        if is_incomplete || all.nodes.is_empty() {
            all.pods.iter().for_each(|pod| index.add_running(pod));
        }
        index
    }

    /// A node other than `not` that has the image.
    pub(crate) fn other_holder(&self, key: NameKey, not: &str) -> Option<&'a str> {
        let (first, second) = *self.holders.get(&key)?;
        if first == not { second } else { Some(first) }
    }

    fn add_running(&mut self, pod: &'a Pod) {
        for (container, _) in pod.containers().filter(|(_, status)| status.state.running.is_some()) {
            if let Ok(name) = Reference::parse(&container.image) {
                self.add(NameKey::of(&listed_name(&name)), &pod.node_name);
            }
        }
    }

    fn add(&mut self, key: NameKey, node: &'a str) {
        let (first, second) = self.holders.entry(key).or_insert((node, None));
        if *first != node {
            second.get_or_insert(node);
        }
    }
}

/// The name as a node lists it.
pub(crate) fn listed_name(name: &Reference) -> String {
    name.digested().or_else(|| name.tagged()).unwrap_or_default()
}
