//! A proxy's copy of the feed.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use coracle_proxy::Peer;
use coracle_routes::table::{Name, Origin, Target};
use coracle_routes::{Difference, Objects};
use serde_json::Value;

use super::{COMMIT, ENDPOINTS, HOLDERS, PEERS, RESET, key, kinds, resource, split_key, split_line};

/// What differs from the previous commit.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Changes {
    pub objects: BTreeSet<Origin>,
    /// An empty list is a port that has lost its endpoints.
    pub endpoints: BTreeMap<Target, Vec<SocketAddr>>,
    /// By node.
    pub peers: BTreeMap<String, Option<Peer>>,
    /// By Secret. `None` is one that this node no longer lacks.
    pub holders: BTreeMap<Name, Option<Vec<String>>>,
}

/// The map. It is consistent only right after a commit.
#[derive(Default)]
pub(crate) struct Mirror {
    pub objects: Objects,
    /// As JSON.
    endpoints: BTreeMap<Name, Box<str>>,
    /// The keys of peers and holders.
    directions: BTreeSet<String>,
    pub is_consistent: bool,
    /// What has not been sent since the last `reset`.
    unseen: BTreeSet<String>,
    changes: Changes,
}

impl Mirror {
    /// Applies a line without its end, and returns the changes if it is a commit.
    pub(crate) fn apply(&mut self, line: &str) -> Option<Changes> {
        self.is_consistent = line == COMMIT.trim_end();
        if self.is_consistent {
            std::mem::take(&mut self.unseen).into_iter().for_each(|key| self.set(&key, None));
            return Some(std::mem::take(&mut self.changes));
        }
        if line == RESET.trim_end() {
            let objects = self.objects.origins().into_iter().map(|it| key(&resource(it.kind), &it.name));
            let endpoints = self.endpoints.keys().map(|service| key(ENDPOINTS, service));
            self.unseen = objects.chain(endpoints).chain(self.directions.iter().cloned()).collect();
        } else if let Some(key) = line.strip_prefix("- ") {
            self.set(key, None);
        } else if let Some((key, json)) = split_line(line) {
            self.set(key, Some(json));
        }
        None
    }

    /// Returns changes that could not be applied, because the next commit had begun, again with that commit.
    pub(crate) fn postpone(&mut self, earlier: Changes) {
        self.changes.objects.extend(earlier.objects);
        for (target, addresses) in earlier.endpoints {
            self.changes.endpoints.entry(target).or_insert(addresses);
        }
        for (node, peer) in earlier.peers {
            self.changes.peers.entry(node).or_insert(peer);
        }
        for (secret, nodes) in earlier.holders {
            self.changes.holders.entry(secret).or_insert(nodes);
        }
    }

    fn set(&mut self, key: &str, json: Option<&str>) {
        self.unseen.remove(key);
        let Some((named, name)) = split_key(key) else { return };
        if named == ENDPOINTS {
            self.set_endpoints(&name, json);
        } else if named == PEERS || named == HOLDERS {
            self.directions.remove(key);
            self.directions.extend(json.map(|_| key.to_owned()));
            if named == PEERS {
                self.changes.peers.insert(name.name, json.and_then(|json| serde_json::from_str(json).ok()));
            } else {
                self.changes.holders.insert(name, json.map(|json| serde_json::from_str(json).unwrap_or_default()));
            }
        } else if let Some(kind) = kinds().find(|kind| resource(*kind) == named) {
            let object: Option<Value> =
                json.and_then(|json| coracle_apimachinery::json::from_slice(json.as_bytes()).ok());
            let origin = Origin { kind, name };
            if self.objects.set(&origin, object.as_ref()) == Difference::Content {
                self.changes.objects.insert(origin);
            }
        }
    }

    fn set_endpoints(&mut self, service: &Name, json: Option<&str>) {
        let previous = match json {
            Some(json) => self.endpoints.insert(service.clone(), json.into()),
            None => self.endpoints.remove(service),
        };
        if previous.as_deref() == json {
            return;
        }
        let ports = |json: Option<&str>| -> BTreeMap<String, Vec<SocketAddr>> {
            json.and_then(|json| serde_json::from_str(json).ok()).unwrap_or_default()
        };
        let lost = ports(previous.as_deref()).into_keys().map(|name| (name, Vec::new()));
        for (port_name, addresses) in lost.chain(ports(json)) {
            self.changes.endpoints.insert(Target::Service { service: service.clone(), port_name }, addresses);
        }
    }
}
