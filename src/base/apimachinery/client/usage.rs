//! The memory that the caches of each resource hold, for `/metrics`.

use std::collections::BTreeMap;

use parking_lot::Mutex;

use super::object::Object;
use crate::memory::Component;
use crate::metrics::Text;

/// The typical bytes of an object's reference counts and of its entries in the indexes.
const OVERHEAD: usize = 150;

static BY_RESOURCE: Mutex<BTreeMap<String, usize>> = Mutex::new(BTreeMap::new());

/// The memory of one cache. A base of documents counts once, for as long as a cached object refers to it.
#[derive(Default)]
pub(super) struct Usage {
    resource: String,
    bytes: usize,
    /// The number of users of each base, by its address.
    bases: BTreeMap<usize, usize>,
}

impl Usage {
    pub(super) fn new(resource: String) -> Usage {
        Usage { resource, bytes: 0, bases: BTreeMap::new() }
    }

    pub(super) fn add(&mut self, object: &Object) {
        let mut bytes = unshared(object);
        if let Some(base) = object.document.base() {
            let users = self.bases.entry(base.as_ptr().addr()).or_default();
            *users += 1;
            if *users == 1 {
                bytes += base.len();
            }
        }
        self.set(self.bytes + bytes);
    }

    /// Reverses [`Usage::add`].
    pub(super) fn remove(&mut self, object: &Object) {
        let mut bytes = unshared(object);
        if let Some(base) = object.document.base()
            && let Some(users) = self.bases.get_mut(&base.as_ptr().addr())
        {
            *users -= 1;
            if *users == 0 {
                self.bases.remove(&base.as_ptr().addr());
                bytes += base.len();
            }
        }
        self.set(self.bytes - bytes);
    }

    fn set(&mut self, bytes: usize) {
        let before = std::mem::replace(&mut self.bytes, bytes);
        Component::Informers.add(bytes.saturating_sub(before));
        Component::Informers.subtract(before.saturating_sub(bytes));
        let mut all = BY_RESOURCE.lock();
        match all.get_mut(&self.resource) {
            Some(total) if *total + bytes > before => *total = *total + bytes - before,
            None if bytes > 0 => {
                all.insert(self.resource.clone(), bytes);
            }
            _ => {
                all.remove(&self.resource);
            }
        }
    }
}

impl Drop for Usage {
    fn drop(&mut self) {
        self.set(0);
    }
}

fn unshared(object: &Object) -> usize {
    OVERHEAD + size_of::<Object>() + object.key.as_str().len() + object.uid.len() + object.document.own_size()
}

/// Writes a sample for each resource that has cached objects.
pub fn write(text: &mut Text) {
    const NAME: &str = "coracle_informer_memory_bytes";
    text.metric(NAME, "gauge", "Estimated memory of the cached objects of each resource.");
    let all = BY_RESOURCE.lock().clone();
    for (resource, bytes) in all {
        text.sample(NAME, &[("resource", resource.as_str())], bytes as u64);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::object::parse;
    use crate::client::resource::PODS;

    #[test]
    fn a_base_counts_once_until_its_last_user_leaves() {
        let [first, second] = ["a", "b"].map(|name| {
            let json = serde_json::json!({"metadata": {"name": name, "namespace": "usage"}, "x": "x".repeat(5000)});
            parse(&PODS, json.to_string().as_bytes(), false).unwrap()
        });
        let reported = || BY_RESOURCE.lock().get("samples").copied();
        let mut usage = Usage::new("samples".to_owned());
        usage.add(&first);
        usage.add(&second);
        usage.remove(&first);
        assert_eq!(reported(), Some(first.size() + unshared(&second)));
        usage.remove(&second);
        assert_eq!(reported(), None);
        usage.add(&first);
        drop(usage);
        assert_eq!(reported(), None);
    }
}
