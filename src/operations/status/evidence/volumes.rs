//! The volumes that each node should have. A node may not list PersistentVolumes, so the request for its evidence names them.

use std::collections::HashMap;
use std::sync::Arc;

use coracle_common::evidence::Evidence;
use coracle_common::evidence::volume::NodeVolume;
use tokio::sync::OnceCell;

/// A node's further volumes stay unknown.
const NODE_VOLUMES_MAX: usize = 2048;
/// Bytes of their names and paths, so that they fit into one request and its response.
const NODE_TEXT_MAX: usize = 448 << 10;

/// Reads the folders of all bound claims, and blocks. `None` if the store cannot be read.
pub type VolumeList = Arc<dyn Fn() -> Option<Vec<NodeVolume>> + Send + Sync>;

/// The list for one round of requests. It is read when the first node is due.
pub(super) struct Expected {
    list: VolumeList,
    by_node: OnceCell<Option<HashMap<String, Vec<NodeVolume>>>>,
}

impl Expected {
    pub(super) fn new(list: VolumeList) -> Self {
        Self { list, by_node: OnceCell::new() }
    }

    pub(super) async fn of(&self, node: &str) -> Option<Vec<NodeVolume>> {
        let list = self.list.clone();
        let read = || async move { coracle_tasks::spawn_blocking(move || list().map(by_node)).await.ok().flatten() };
        Some(self.by_node.get_or_init(read).await.as_ref()?.get(node).cloned().unwrap_or_default())
    }
}

fn by_node(all: Vec<NodeVolume>) -> HashMap<String, Vec<NodeVolume>> {
    let mut nodes: HashMap<String, (usize, Vec<NodeVolume>)> = HashMap::new();
    for volume in all {
        let (bytes, list) = nodes.entry(volume.node.clone()).or_default();
        let texts = [&volume.namespace, &volume.claim, &volume.volume, &volume.node, &volume.path];
        let length: usize = texts.iter().map(|text| text.len()).sum();
        if list.len() < NODE_VOLUMES_MAX && *bytes + length <= NODE_TEXT_MAX {
            *bytes += length;
            list.push(volume);
        }
    }
    nodes.into_iter().map(|(node, (_, list))| (node, list)).collect()
}

/// Keeps one entry for each volume that the node was asked about, and takes only its size from the node.
pub(super) fn verify(evidence: &mut Evidence, expected: Vec<NodeVolume>) {
    let mut open: HashMap<_, _> = expected.into_iter().map(|volume| (volume.volume.clone(), volume)).collect();
    for list in [&mut evidence.missing_volumes, &mut evidence.volume_sizes] {
        let known =
            |it: NodeVolume| Some(NodeVolume { bytes: it.bytes, inodes: it.inodes, ..open.remove(&it.volume)? });
        *list = std::mem::take(list).into_iter().filter_map(known).collect();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_believed_only_about_the_volumes_that_it_was_asked_about() {
        let volume = |name: &str, claim: &str, bytes| NodeVolume {
            volume: name.to_owned(),
            claim: claim.to_owned(),
            bytes,
            ..NodeVolume::default()
        };
        let mut evidence = Evidence {
            volume_sizes: vec![volume("own", "invented", Some(1)), volume("own", "data", Some(2))],
            missing_volumes: vec![volume("of-another-node", "data", None)],
            ..Evidence::default()
        };
        verify(&mut evidence, vec![volume("own", "data", None)]);
        assert_eq!(evidence.volume_sizes, [volume("own", "data", Some(1))]);
        assert_eq!(evidence.missing_volumes, []);
    }
}
