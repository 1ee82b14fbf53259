//! A proxy's copy of the feed. Objects stay JSON, which is a tenth of their decoded size, and are decoded for each compilation.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use coracle_apimachinery::ordering::Gather;
use coracle_routes::Objects;
use coracle_routes::table::Target;

use super::{COMMIT, ENDPOINTS, RESET, kinds, resource, split_key};

/// What differs from the previous commit.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Changes {
    /// The table must be compiled again.
    pub has_objects: bool,
    /// An empty list is a port that has lost its endpoints.
    pub endpoints: BTreeMap<Target, Vec<SocketAddr>>,
}

/// The map. It is consistent only right after a commit.
#[derive(Default)]
pub(crate) struct Mirror {
    entries: BTreeMap<Box<str>, Box<str>>,
    /// What has not been sent since the last `reset`.
    unseen: BTreeSet<Box<str>>,
    changes: Changes,
}

impl Mirror {
    /// Applies a line without its end, and returns the changes if it is a commit.
    pub(crate) fn apply(&mut self, line: &str) -> Option<Changes> {
        if line == COMMIT.trim_end() {
            std::mem::take(&mut self.unseen).into_iter().for_each(|key| self.set(&key, None));
            return Some(std::mem::take(&mut self.changes));
        }
        if line == RESET.trim_end() {
            self.unseen = self.entries.keys().cloned().collect();
        } else if let Some(key) = line.strip_prefix("- ") {
            self.set(key, None);
        } else if let Some(entry) = line.strip_prefix("+ ")
            && let Some((end, _)) = entry.match_indices(' ').nth(1)
        {
            self.set(&entry[..end], Some(&entry[end + 1..]));
        }
        None
    }

    /// Returns changes that could not be applied, because the next commit had begun, again with that commit.
    pub(crate) fn postpone(&mut self, mut earlier: Changes) {
        earlier.has_objects |= self.changes.has_objects;
        earlier.endpoints.extend(std::mem::take(&mut self.changes.endpoints));
        self.changes = earlier;
    }

    fn set(&mut self, key: &str, json: Option<&str>) {
        self.unseen.remove(key);
        if self.entries.get(key).map(AsRef::as_ref) == json {
            return;
        }
        let previous = match json {
            Some(json) => self.entries.insert(key.into(), json.into()),
            None => self.entries.remove(key),
        };
        let Some((ENDPOINTS, service)) = split_key(key) else {
            self.changes.has_objects = true;
            return;
        };
        let ports = |json: Option<&str>| -> BTreeMap<String, Vec<SocketAddr>> {
            json.and_then(|json| serde_json::from_str(json).ok()).unwrap_or_default()
        };
        let lost = ports(previous.as_deref()).into_keys().map(|name| (name, Vec::new()));
        for (port_name, addresses) in lost.chain(ports(json)) {
            self.changes.endpoints.insert(Target::Service { service: service.clone(), port_name }, addresses);
        }
    }

    /// Decodes all objects.
    pub(crate) fn objects(&self) -> Objects {
        let kinds: BTreeMap<String, _> = kinds().map(|kind| (resource(kind), kind)).gather();
        let mut objects = Objects::default();
        for (key, json) in &self.entries {
            if let Some(kind) = key.split_once(' ').and_then(|(resource, _)| kinds.get(resource))
                && let Ok(object) = coracle_apimachinery::json::from_slice(json.as_bytes())
            {
                objects.insert(*kind, Arc::new(object));
            }
        }
        objects
    }
}
