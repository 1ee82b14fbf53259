//! The protocol for the logs of deleted pods. Only a pod's node has them, and the API has no object for them.
//!
//! | request | to | response |
//! | --- | --- | --- |
//! | `GET PATH/NAMESPACE[/POD][?workload=KIND/NAME]` | the API | a [`List`] |
//! | `GET PATH/NAMESPACE/POD/log?uid=&node=`, with the options of `pods/log` | the API | the log |
//! | `DELETE PATH/NAMESPACE[/POD][?workload=KIND/NAME]` | the API | a [`Purge`] |
//! | `POST NODE_PURGED_PODS?` [`Namespace::query`] `[&pod=][&workload=]` | a node | a [`NodePurge`] |
//! | `GET PATH?` [`Namespace::query`] `[&pod=][&workload=]` | a node | its [`DeletedPod`]s |
//! | `GET PATH/UID?` [`Namespace::query`], with the options of `pods/log` | a node | the log |
//! | `POST KUBELET_NAMESPACES` with a list of names | the API, from a node | those [`Namespace`]s that exist and are not being deleted |

use coracle_apimachinery::client::query_escape;
use serde::{Deserialize, Serialize};

use crate::query::Query;

/// The prefix on the API and on a node's service.
pub const PATH: &str = "/coracle/deleted-pods";
/// Deleted pods that a node keeps, and that one response lists.
pub const PODS_MAX: usize = 500;

/// A pod whose logs are kept.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct DeletedPod {
    pub name: String,
    pub uid: String,
    pub node: String,
    /// Its controller as `Kind/name`, such as `ReplicaSet/web-5d8f`; empty without one.
    pub owner: String,
    /// The top workload in the same form, such as `Deployment/web`. A pod without a controller is its own.
    pub workload: String,
    /// The time since its node removed it.
    pub age_seconds: u64,
    /// The containers that have a log. The first is the default.
    pub containers: Vec<DeletedContainer>,
}

/// A container's last run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct DeletedContainer {
    pub name: String,
    pub restarts: i32,
    /// It is missing if the node has not observed the end, as after a power cut.
    pub exit_code: Option<i32>,
    /// Such as `OOMKilled`.
    pub reason: String,
    /// Whether the log of the run before the last one is kept too.
    pub has_previous: bool,
}

/// The deleted pods of a namespace.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct List {
    /// The most recently deleted pod comes first.
    pub items: Vec<DeletedPod>,
    /// How many older pods were left out.
    pub omitted: usize,
    /// The nodes that have not responded, and may keep more.
    pub missing_nodes: Vec<String>,
}

/// What a purge has done on all nodes.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Purge {
    /// The pods whose logs are gone, and the nodes that have not confirmed the purge.
    pub purged: List,
    /// The selected pods that have not been deleted. Their logs stay.
    pub existing: List,
    /// The selected pods that their nodes are still removing. Their logs need another purge.
    pub terminating: List,
}

/// What a purge has done on one node.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NodePurge {
    pub purged: Vec<DeletedPod>,
    /// The selected pods whose folders the node still had before the purge.
    pub present: Vec<DeletedPod>,
}

/// One life of a namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Namespace {
    pub name: String,
    pub uid: String,
    /// The revision of the store at which it was created. Every version of its pods has a later one, and the pods of its
    /// predecessors have earlier ones. So it tells whose a pod was when the pod is gone, and without a clock.
    pub revision: u64,
}

/// A path of the API below [`PATH`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Route<'a> {
    pub namespace: &'a str,
    /// It is empty for all pods.
    pub pod: &'a str,
    pub is_log: bool,
}

impl DeletedPod {
    /// Whether `KIND/NAME` is its controller or its top workload. The case of the kind does not matter.
    pub fn belongs_to(&self, workload: &str) -> bool {
        self.owner.eq_ignore_ascii_case(workload) || self.workload.eq_ignore_ascii_case(workload)
    }
}

impl Namespace {
    /// The parameters by which a server names it to a node.
    pub fn query(&self) -> String {
        format!("namespace={}&uid={}&revision={}", query_escape(&self.name), query_escape(&self.uid), self.revision)
    }

    /// Reads [`Self::query`].
    pub fn from_query(query: &Query) -> Option<Self> {
        let revision = query.get("revision")?.parse().ok()?;
        Some(Self { name: query.get("namespace")?.to_owned(), uid: query.get("uid")?.to_owned(), revision })
    }
}

impl<'a> Route<'a> {
    /// Reads a decoded path.
    pub fn parse(path: &'a str) -> Option<Self> {
        let segments: Vec<&str> = path.strip_prefix(PATH)?.strip_prefix('/')?.split('/').collect();
        if segments.contains(&"") {
            return None;
        }
        match segments[..] {
            [namespace] => Some(Self { namespace, pod: "", is_log: false }),
            [namespace, pod] => Some(Self { namespace, pod, is_log: false }),
            [namespace, pod, "log"] => Some(Self { namespace, pod, is_log: true }),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_route_names_one_namespace_and_at_most_one_pod() {
        let parse = |rest: &str| Route::parse(&format!("{PATH}{rest}")).map(|it| format!("{} {}", it.pod, it.is_log));
        assert_eq!(parse("/shop").as_deref(), Some(" false"));
        assert_eq!(parse("/shop/log").as_deref(), Some("log false"));
        assert_eq!(parse("/shop/web/log").as_deref(), Some("web true"));
        for rest in ["", "/", "s/shop", "//web", "/shop//log", "/shop/web/exec", "/shop/web/log/x"] {
            assert_eq!(parse(rest), None, "{rest}");
        }
    }
}
