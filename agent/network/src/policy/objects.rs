//! The API objects that rules derive from, in memory and on disk.
//!
//! Policies, namespaces and this node's pods are written to `DATA/agent/net/policy` before the kernel is changed, so a restart
//! never goes back to older rules. Pods of other nodes are not written: after a restart the table itself has their addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::time::Instant;

use coracle_apimachinery::client::watch::{Event, RawObject};

use super::directory::{Change, Directory};
use super::model::{self, Pod, Policy};
use crate::NetworkConfig;
use crate::ipam::Attachment;
use crate::proxy::model::Key;
use crate::recall::{self, Collection, CollectionDir};

/// A collection that rules derive from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source {
    Namespaces,
    Pods,
    Policies,
}

impl Source {
    /// In the order in which they are written: a policy is never on disk without the labels that it selects.
    pub const ALL: [Self; 3] = [Self::Namespaces, Self::Pods, Self::Policies];

    /// Where it is in the API and on disk.
    pub fn collection(self) -> Collection {
        match self {
            Self::Namespaces => recall::NAMESPACES,
            Self::Pods => Collection {
                path: "/api/v1/pods?view=network",
                folder: "pods",
                is_strict: false,
                keep: &[&["network"]],
            },
            Self::Policies => Collection {
                path: "/apis/networking.k8s.io/v1/networkpolicies",
                folder: "policies",
                is_strict: true,
                keep: &[&["spec"]],
            },
        }
    }
}

/// Where the objects are on disk.
pub fn folder(config: &NetworkConfig) -> PathBuf {
    config.agent_dir.join("net/policy")
}

/// Everything that is known.
#[derive(Debug, Default)]
pub struct Objects {
    pub policies: BTreeMap<Key, Policy>,
    pub directory: Directory,
    /// The policies are complete, from disk or from a server.
    pub has_policies: bool,
    /// A server has listed the pods since this process started.
    pub has_pods: bool,
    /// A list of policies is in progress.
    pub is_listing: bool,
    /// The last [`Self::save`] failed.
    pub is_unsaved: bool,
    /// When the policies of a namespace last changed, while the kernel may remember earlier drops.
    pub edited: BTreeMap<String, Instant>,
    changed: bool,
    node_name: String,
    /// By source: what the list in progress has not shown yet.
    unseen: [BTreeSet<Key>; 3],
    folder: PathBuf,
    /// By source; empty when the disk cannot be used.
    stores: Vec<CollectionDir>,
}

impl Objects {
    /// What was known when the last process ended.
    pub fn load(config: &NetworkConfig, attached: &[Attachment]) -> Self {
        let (directory, node_name) = (Directory::new(&config.cluster_dns), config.node_name.clone());
        let mut objects = Self { directory, node_name, folder: folder(config), ..Self::default() };
        if crate::cni::is_active(&config.agent_dir) {
            objects.directory.set_cni();
        }
        for attachment in attached {
            objects.directory.attach(attachment);
        }
        if let Err(error) = Source::ALL.into_iter().try_for_each(|source| objects.load_source(source)) {
            objects.abandon_disk(&error);
        }
        objects
    }

    fn load_source(&mut self, source: Source) -> io::Result<()> {
        let (store, known) = CollectionDir::open(&self.folder, &source.collection())?;
        self.stores.push(store);
        self.has_policies |= source == Source::Policies && known.is_some();
        for object in known.unwrap_or_default() {
            self.insert(source, &object)?;
        }
        Ok(())
    }

    /// Whether the policies are unknown because a file is damaged.
    pub fn is_damaged(&self) -> bool {
        self.stores.get(Source::Policies as usize).is_some_and(|store| store.is_damaged)
    }

    /// Writes what has changed. After a failure, as on a full disk, the copy is invalid until a later call succeeds.
    pub fn save(&mut self) {
        let result = self.stores.iter_mut().try_for_each(CollectionDir::write);
        let was_unsaved = std::mem::replace(&mut self.is_unsaved, result.is_err());
        let Err(error) = result else { return };
        if self.stores[Source::Policies as usize].invalidate().is_err() {
            self.abandon_disk(&error);
        } else if !was_unsaved {
            tracing::warn!(folder = %self.folder.display(), %error, "failed to store network policies; retrying");
        }
    }

    /// An outdated copy is worse than none: without one the next start leaves the table alone until a server answers.
    fn abandon_disk(&mut self, error: &io::Error) {
        self.stores.clear();
        let removed = std::fs::remove_dir_all(&self.folder).is_ok();
        tracing::error!(folder = %self.folder.display(), %error, removed, "cannot store network policies on disk");
    }

    /// What has changed since the last call.
    pub fn refresh(&mut self) -> Change {
        let change = self.directory.refresh();
        self.edited.retain(|_, time| time.elapsed() < crate::attempts::RETENTION);
        if std::mem::take(&mut self.changed) { Change::Rules } else { change }
    }

    /// Takes an event of a watch.
    pub fn take(&mut self, source: Source, mut event: Event) {
        match &event {
            Event::Restarted => {
                self.is_listing |= source == Source::Policies;
                self.unseen[source as usize] = match source {
                    Source::Namespaces => self.directory.namespace_keys(),
                    Source::Pods => self.directory.pod_keys(),
                    Source::Policies => self.policies.keys().cloned().collect(),
                };
            }
            Event::Applied(object) => match self.insert(source, object) {
                Ok(true) => {}
                Ok(false) => event = Event::Deleted(object.clone()),
                Err(error) => return tracing::warn!(?source, object = %key(object), %error, "cannot read an object"),
            },
            Event::Deleted(object) => self.remove(source, key(object)),
            Event::Synced => {
                self.is_listing &= source != Source::Policies;
                std::mem::take(&mut self.unseen[source as usize]).into_iter().for_each(|key| self.remove(source, key));
                self.has_policies |= source == Source::Policies;
                if source == Source::Pods && !std::mem::replace(&mut self.has_pods, true) {
                    // Members that were inherited from the table end here.
                    self.directory.track(BTreeMap::new());
                    self.changed = true;
                }
            }
        }
        if let Some(store) = self.stores.get_mut(source as usize) {
            store.take(event);
        }
    }

    /// Returns whether the object belongs on disk.
    fn insert(&mut self, source: Source, object: &RawObject) -> serde_json::Result<bool> {
        let key = key(object);
        self.unseen[source as usize].remove(&key);
        match source {
            Source::Namespaces => {
                self.directory.set_namespace(&key.name, Some(model::labels(&serde_json::from_slice(&object.json)?)));
            }
            Source::Pods => {
                let (pod, node) = Pod::parse(&object.json)?;
                let is_local = node == self.node_name;
                self.directory.set_pod(key, (is_local || !pod.ips.is_empty()).then_some(pod));
                return Ok(is_local);
            }
            Source::Policies => {
                let policy = Policy::parse(&object.json)?;
                if self.policies.get(&key) != Some(&policy) {
                    self.note_edit(&key);
                }
                self.policies.insert(key, policy);
            }
        }
        Ok(true)
    }

    fn remove(&mut self, source: Source, key: Key) {
        match source {
            Source::Namespaces => self.directory.set_namespace(&key.name, None),
            Source::Pods => self.directory.set_pod(key, None),
            Source::Policies => {
                if self.policies.remove(&key).is_some() {
                    self.note_edit(&key);
                }
            }
        }
    }

    fn note_edit(&mut self, policy: &Key) {
        self.changed = true;
        self.edited.insert(policy.namespace.clone(), Instant::now());
    }
}

/// Namespace and name of an object.
pub fn key(object: &RawObject) -> Key {
    Key { namespace: object.namespace.clone(), name: object.name.clone() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_copy_on_disk_is_invalid_only_while_writes_fail() {
        let root = tempfile::tempdir().unwrap();
        let mut objects = Objects { folder: root.path().to_owned(), ..Objects::default() };
        Source::ALL.into_iter().try_for_each(|source| objects.load_source(source)).unwrap();
        let is_saved = |objects: &mut Objects| {
            objects.save();
            recall::read(root.path(), &Source::Policies.collection()).is_some()
        };
        objects.take(Source::Policies, Event::Synced);
        assert!(is_saved(&mut objects));
        let obstacle = root.path().join("namespaces/new");
        std::fs::create_dir(&obstacle).unwrap();
        let json = r#"{"metadata":{"name":"n"}}"#.into();
        let namespace = RawObject { namespace: String::new(), name: "n".into(), uid: String::new(), json };
        objects.take(Source::Namespaces, Event::Applied(namespace));
        assert!(!is_saved(&mut objects));
        std::fs::remove_dir(obstacle).unwrap();
        assert!(is_saved(&mut objects));
    }
}
