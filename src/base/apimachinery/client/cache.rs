//! The objects of one resource as last seen: ordered by key, indexed by controlling owner and by node.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::ops::{Bound, Range};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::object::{Key, Object};
use super::resource::Resource;
use super::usage::Usage;
use crate::budget::CACHED_OBJECTS;
use crate::memory::Shrink;
use crate::ordering::Order;

/// A change of one object. `new` is `None` when it is gone.
#[derive(Clone, Debug)]
pub struct Delta {
    /// The object before.
    pub old: Option<Arc<Object>>,
    /// The object now.
    pub new: Option<Arc<Object>>,
}

impl Delta {
    /// The object as it is, or as it was last.
    pub fn latest(&self) -> Option<&Arc<Object>> {
        self.new.as_ref().or(self.old.as_ref())
    }

    /// Both states that there are.
    pub fn states(&self) -> impl Iterator<Item = &Arc<Object>> {
        self.old.iter().chain(self.new.iter())
    }
}

/// Objects of one resource. Revisions decide: nothing older replaces anything newer.
#[derive(Default)]
pub struct Cache {
    objects: BTreeMap<Key, Arc<Object>>,
    by_controller: HashMap<Box<str>, HashSet<Key>>,
    /// Objects without a controller; not kept in caches of metadata.
    orphans: BTreeSet<Key>,
    by_node: HashMap<Box<str>, HashSet<Key>>,
    /// Objects that we deleted and whose deletion has not arrived on the watch yet.
    tombstones: BTreeSet<Box<str>>,
    /// All changes up to this revision have been seen on the watch.
    watched: u64,
    usage: Usage,
}

impl Drop for Cache {
    fn drop(&mut self) {
        CACHED_OBJECTS.fetch_sub(self.objects.len(), Ordering::Relaxed);
    }
}

impl Cache {
    /// An empty cache whose memory counts for `resource`.
    pub(super) fn of(resource: &Resource) -> Cache {
        let mut cache = Cache::default();
        cache.usage = Usage::new(resource.to_string());
        cache
    }

    /// The object with this key.
    pub fn get(&self, key: &str) -> Option<&Arc<Object>> {
        self.objects.get(key)
    }

    /// All objects, ordered by key.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Object>> {
        self.objects.values()
    }

    /// The objects whose keys follow `key`, in order.
    pub fn after(&self, key: &Key) -> impl Iterator<Item = &Arc<Object>> {
        self.objects.range::<Key, _>((Bound::Excluded(key), Bound::Unbounded)).map(|(_, object)| object)
    }

    /// Number of objects.
    pub fn len(&self) -> usize {
        self.objects.len()
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.objects.is_empty()
    }

    /// The objects of a namespace, ordered by name.
    pub fn namespace(&self, namespace: &str) -> impl Iterator<Item = &Arc<Object>> {
        self.objects.range(keys_of(namespace)).map(|(_, object)| object)
    }

    /// What `owner` controls or could adopt, ordered by name. Costs nothing for the objects of other controllers.
    pub fn claimable_by(&self, owner: &Object) -> Vec<Arc<Object>> {
        let namespace = owner.key.namespace();
        let owned = self.controlled_by(&owner.uid).filter(|object| object.key.namespace() == namespace);
        let orphans = self.orphans.range(keys_of(namespace)).filter_map(|key| self.objects.get(key));
        let mut objects: Vec<_> = owned.chain(orphans).cloned().collect();
        objects.order_by(|a, b| a.key.cmp(&b.key));
        objects
    }

    /// The objects whose controller has the uid.
    pub fn controlled_by(&self, uid: &str) -> impl Iterator<Item = &Arc<Object>> {
        self.by_controller.get(uid).into_iter().flatten().filter_map(|key| self.objects.get(key))
    }

    /// The objects bound to a node.
    pub fn on_node(&self, node: &str) -> impl Iterator<Item = &Arc<Object>> {
        self.by_node.get(node).into_iter().flatten().filter_map(|key| self.objects.get(key))
    }

    /// Stores a state of an object that came over the watch; `None` when it is not newer.
    pub fn watched(&mut self, object: Arc<Object>) -> Option<Delta> {
        self.watched = self.watched.max(object.resource_version);
        self.put(object)
    }

    /// Stores the answer to one of our writes.
    pub fn written(&mut self, object: Arc<Object>) -> Option<Delta> {
        // The watch is past this state and does not hold the object any more: it was deleted meanwhile.
        if object.resource_version <= self.watched && !self.objects.contains_key(&object.key) {
            return None;
        }
        self.put(object)
    }

    fn put(&mut self, mut object: Arc<Object>) -> Option<Delta> {
        if self.tombstones.contains(&object.uid) {
            return None;
        }
        if let Some(current) = self.objects.get(&object.key) {
            if current.resource_version >= object.resource_version {
                return None;
            }
            // Indexes and subscribers hold the earlier key, so a new one would be a second copy.
            if let Some(object) = Arc::get_mut(&mut object) {
                object.key = current.key.clone();
            }
        }
        let old = self.objects.insert(object.key.clone(), object.clone());
        CACHED_OBJECTS.fetch_add(usize::from(old.is_none()), Ordering::Relaxed);
        self.usage.add(&object);
        if let Some(old) = &old {
            self.usage.remove(old);
        }
        if old.as_ref().is_none_or(|old| old.controller() != object.controller() || old.node != object.node) {
            old.iter().for_each(|old| self.unindex(old));
            self.index(&object);
        }
        Some(Delta { old, new: Some(object) })
    }

    /// Removes an object whose deletion at `revision` came over the watch.
    pub fn deleted(&mut self, key: &Key, uid: &str, revision: u64) -> Option<Delta> {
        self.watched = self.watched.max(revision);
        self.tombstones.remove(uid);
        let current = self.objects.get(key)?;
        if *current.uid != *uid { None } else { self.remove(key) }
    }

    /// Removes an object that we deleted.
    pub fn forget(&mut self, key: &Key, uid: &str) -> Option<Delta> {
        let current = self.objects.get(key)?;
        if *current.uid != *uid {
            return None;
        }
        self.tombstones.insert(uid.into());
        self.remove(key)
    }

    /// After a full list at `revision`: everything older that was not listed is gone.
    pub fn relisted(&mut self, listed: &HashSet<Key>, revision: u64) -> Vec<Delta> {
        self.watched = self.watched.max(revision);
        self.tombstones.clear();
        let gone: Vec<Key> = self
            .objects
            .values()
            .filter(|object| object.resource_version <= revision && !listed.contains(&object.key))
            .map(|object| object.key.clone())
            .collect();
        gone.iter().filter_map(|key| self.remove(key)).collect()
    }

    fn remove(&mut self, key: &Key) -> Option<Delta> {
        let old = self.objects.remove(key)?;
        CACHED_OBJECTS.fetch_sub(1, Ordering::Relaxed);
        self.usage.remove(&old);
        self.unindex(&old);
        Some(Delta { old: Some(old), new: None })
    }

    fn index(&mut self, object: &Object) {
        if let Some(owner) = object.controller() {
            self.by_controller.entry(owner.uid.as_str().into()).or_default().insert(object.key.clone());
        } else if object.size() > 0 {
            self.orphans.insert(object.key.clone());
        }
        if let Some(node) = &object.node {
            self.by_node.entry(Box::from(&**node)).or_default().insert(object.key.clone());
        }
    }

    fn unindex(&mut self, object: &Object) {
        if let Some(owner) = object.controller() {
            unindex(&mut self.by_controller, &owner.uid, &object.key);
        } else {
            self.orphans.remove(&object.key);
        }
        if let Some(node) = &object.node {
            unindex(&mut self.by_node, node, &object.key);
        }
    }
}

/// The keys of a namespace: '0' follows '/' in ASCII.
fn keys_of(namespace: &str) -> Range<Key> {
    Key::new("", &format!("{namespace}/"))..Key::new("", &format!("{namespace}0"))
}

fn unindex(index: &mut HashMap<Box<str>, HashSet<Key>>, value: &str, key: &Key) {
    if let Some(keys) = index.get_mut(value) {
        keys.remove(key);
        keys.shrink_if_sparse();
        if keys.is_empty() {
            index.remove(value);
            index.shrink_if_sparse();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::object::parse;
    use crate::client::resource::PODS;

    fn pod(name: &str, uid: &str, revision: u64, node: &str) -> Arc<Object> {
        let json = serde_json::json!({
            "metadata": {"name": name, "namespace": "n", "uid": uid, "resourceVersion": revision.to_string(),
                "ownerReferences": [{"apiVersion": "v1", "kind": "X", "name": "x", "uid": "owner", "controller": true}]},
            "spec": {"nodeName": node}});
        Arc::new(parse(&PODS, json.to_string().as_bytes(), false).unwrap())
    }

    #[test]
    fn a_write_is_seen_at_once_and_its_echo_on_the_watch_is_no_news() {
        let mut cache = Cache::default();
        assert!(cache.written(pod("a", "1", 5, "")).is_some());
        assert!(cache.watched(pod("a", "1", 5, "")).is_none());
        assert!(cache.watched(pod("a", "1", 4, "")).is_none());
        assert!(cache.watched(pod("a", "1", 6, "")).is_some());
    }

    #[test]
    fn an_answer_that_arrives_after_the_deletion_does_not_bring_a_ghost_back() {
        let mut cache = Cache::default();
        cache.watched(pod("a", "1", 5, ""));
        assert!(cache.deleted(&Key::new("n", "a"), "1", 6).is_some());
        assert!(cache.written(pod("a", "1", 5, "")).is_none());
        assert!(cache.written(pod("a", "2", 7, "")).is_some());
    }

    #[test]
    fn after_our_own_deletion_older_events_do_not_bring_the_object_back() {
        let mut cache = Cache::default();
        cache.watched(pod("a", "1", 5, ""));
        assert!(cache.forget(&Key::new("n", "a"), "1").is_some());
        assert!(cache.watched(pod("a", "1", 6, "")).is_none());
        assert!(cache.deleted(&Key::new("n", "a"), "1", 7).is_none());
        assert!(cache.watched(pod("a", "2", 8, "")).is_some());
    }

    #[test]
    fn a_list_removes_what_it_does_not_hold_unless_it_is_newer_than_the_list() {
        let mut cache = Cache::default();
        cache.watched(pod("old", "1", 5, ""));
        cache.written(pod("new", "2", 50, ""));
        let gone = cache.relisted(&HashSet::new(), 40);
        assert_eq!(gone.len(), 1);
        assert!(cache.get("n/new").is_some() && cache.get("n/old").is_none());
    }

    #[test]
    fn indexes_follow_the_objects() {
        let mut cache = Cache::default();
        cache.watched(pod("a", "1", 1, ""));
        cache.watched(pod("a", "1", 2, "node"));
        assert_eq!((cache.on_node("node").count(), cache.controlled_by("owner").count()), (1, 1));
        assert_eq!((cache.namespace("n").count(), cache.namespace("nn").count()), (1, 0));
        cache.deleted(&Key::new("n", "a"), "1", 3);
        assert_eq!((cache.on_node("node").count(), cache.controlled_by("owner").count()), (0, 0));
    }

    #[test]
    fn a_controller_can_claim_its_own_objects_and_the_orphans_of_its_namespace() {
        let orphan = |namespace: &str, name: &str, revision: &str| {
            let json =
                serde_json::json!({"metadata": {"name": name, "namespace": namespace, "resourceVersion": revision}});
            Arc::new(parse(&PODS, json.to_string().as_bytes(), false).unwrap())
        };
        let claimable = |cache: &Cache, uid| -> String {
            cache.claimable_by(&pod("x", uid, 1, "")).iter().map(|object| object.key.name()).collect()
        };
        let mut cache = Cache::default();
        for object in [orphan("n", "a", "1"), pod("b", "", 2, ""), orphan("n2", "c", "3")] {
            cache.watched(object);
        }
        assert_eq!([claimable(&cache, "owner"), claimable(&cache, "other")], ["ab", "a"]);
        // One is adopted, the other released.
        cache.watched(pod("a", "", 4, ""));
        cache.watched(orphan("n", "b", "5"));
        assert_eq!([claimable(&cache, "owner"), claimable(&cache, "other")], ["ab", "b"]);
    }
}
