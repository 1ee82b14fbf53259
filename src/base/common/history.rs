//! A day of figures about workloads, Services, claims and nodes, as nodes and servers return it.
//!
//! Time is counted in periods before the present, because clocks differ. Period 0 is the one in progress.
//!
//! | request | to | is authorized as |
//! | --- | --- | --- |
//! | `GET PATH/namespaces[/NAME]` | the API | a list of `pods.metrics.k8s.io` |
//! | `GET PATH/nodes[/NAME]` | the API | a list or a get of `nodes.metrics.k8s.io` |
//! | `GET PATH[?namespace=KEY]` | a node | |
//!
//! Each takes `periods=NUMBER` and several `object=KIND[/NAME]`, and returns a [`History`].

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The path on a node's service, and the prefix on the API.
pub const PATH: &str = "/coracle/history";
/// The resolution.
pub const PERIOD: Duration = Duration::from_secs(300);
/// The periods of a day.
pub const PERIODS: u16 = 288;
/// The most points of one response.
pub const POINTS_MAX: usize = 40_000;
/// The object of a node's own series, which has no namespace.
pub const NODE: &str = "Node";

/// A path of the API below [`PATH`]. An empty name stands for all.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Route<'a> {
    Namespaces(&'a str),
    Nodes(&'a str),
}

impl<'a> Route<'a> {
    /// Reads a decoded path.
    pub fn parse(path: &'a str) -> Option<Self> {
        let rest = path.strip_prefix(PATH)?.strip_prefix('/')?;
        match rest.split_once('/').unwrap_or((rest, "")) {
            (_, name) if name.contains('/') => None,
            ("namespaces", name) => Some(Self::Namespaces(name)),
            ("nodes", name) => Some(Self::Nodes(name)),
            _ => None,
        }
    }
}

/// What one object did in one period. Each kind has only some of the fields.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Figures {
    /// The mean use of CPU.
    #[serde(skip_serializing_if = "is_zero")]
    pub microcores: u64,
    /// The peak of the working set.
    #[serde(skip_serializing_if = "is_zero")]
    pub memory_kib: u64,
    /// The peak of the space that is not available in a volume, or on a node's disk.
    #[serde(skip_serializing_if = "is_zero")]
    pub used_kib: u64,
    #[serde(skip_serializing_if = "is_zero")]
    pub capacity_kib: u64,
    /// Requests through the ingress proxy.
    #[serde(skip_serializing_if = "is_zero")]
    pub requests: u64,
    /// Those of the requests that got a status of 500 or above.
    #[serde(skip_serializing_if = "is_zero")]
    pub errors: u64,
    /// Restarts of containers.
    #[serde(skip_serializing_if = "is_zero")]
    pub restarts: u64,
}

impl Figures {
    /// Adds the figures of another pod or node for the same time.
    pub fn add(&mut self, other: &Self) {
        self.microcores = self.microcores.saturating_add(other.microcores);
        self.memory_kib = self.memory_kib.saturating_add(other.memory_kib);
        self.requests = self.requests.saturating_add(other.requests);
        self.errors = self.errors.saturating_add(other.errors);
        self.restarts = self.restarts.saturating_add(other.restarts);
        // All users of a volume see the same space.
        self.used_kib = self.used_kib.max(other.used_kib);
        self.capacity_kib = self.capacity_kib.max(other.capacity_kib);
    }
}

/// The periods in which an object was measured.
pub type Series = BTreeMap<u16, Figures>;

/// Series by namespace and by `KIND/NAME`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct History {
    /// A node uses the [`namespace_key`], and a server the name. The series of nodes are under the empty one.
    pub series: BTreeMap<String, BTreeMap<String, Series>>,
    /// Whether points were left out to stay within [`POINTS_MAX`].
    pub is_truncated: bool,
    /// How many nodes did not respond to the server.
    pub missing_nodes: usize,
    #[serde(skip)]
    points: usize,
}

impl History {
    /// Adds figures to a point.
    pub fn add(&mut self, namespace: &str, object: &str, period: u16, figures: &Figures) {
        let known = self.series.get_mut(namespace).and_then(|objects| objects.get_mut(object)?.get_mut(&period));
        if let Some(point) = known {
            point.add(figures);
        } else if self.points < POINTS_MAX {
            self.points += 1;
            let objects = self.series.entry(namespace.to_owned()).or_default();
            objects.entry(object.to_owned()).or_default().insert(period, *figures);
        } else {
            self.is_truncated = true;
        }
    }
}

/// What identifies a namespace in a node's records: the last 48 bits of its UID, which are random.
#[must_use]
pub fn namespace_key(uid: &str) -> &str {
    uid.rsplit('-').next().unwrap_or(uid)
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_use_of_nodes_adds_up_and_a_shared_volume_counts_once() {
        let one =
            Figures { microcores: 1, memory_kib: 2, used_kib: 3, capacity_kib: 4, requests: 5, errors: 6, restarts: 7 };
        let mut history = History::default();
        history.add("shop", "Deployment/web", 9, &one);
        history.add("shop", "Deployment/web", 9, &one);
        let expected = Figures { microcores: 2, memory_kib: 4, requests: 10, errors: 12, restarts: 14, ..one };
        assert_eq!(history.series["shop"]["Deployment/web"], Series::from([(9, expected)]));
    }

    #[test]
    fn a_route_names_at_most_one_namespace_or_node() {
        assert_eq!(Route::parse("/coracle/history/namespaces"), Some(Route::Namespaces("")));
        assert_eq!(Route::parse("/coracle/history/namespaces/shop"), Some(Route::Namespaces("shop")));
        assert_eq!(Route::parse("/coracle/history/nodes/s1"), Some(Route::Nodes("s1")));
        for rest in ["", "/", "nodes", "/pods", "/namespaces/shop/web", "/namespaces//shop"] {
            assert_eq!(Route::parse(&format!("{PATH}{rest}")), None, "{rest}");
        }
    }

    #[test]
    fn a_response_is_bounded_and_says_so() {
        let mut history = History::default();
        for number in 0..POINTS_MAX {
            history.add("shop", &format!("Job/{number}"), 0, &Figures::default());
        }
        assert!(!history.is_truncated);
        history.add("shop", "Job/last", 0, &Figures::default());
        assert!(history.is_truncated);
        assert_eq!(history.series["shop"].len(), POINTS_MAX);
    }
}
