//! The ConfigMaps in the namespace of the operations. Only administrators can write them.

use coracle_apimachinery::client::Key;
pub use coracle_apimachinery::volume::OPERATIONS_NAMESPACE as NAMESPACE;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::ConfigMap;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::catalog::Backup;
use crate::volume::{Volume, is_mixed};

/// The label of an operation's ConfigMap, and of its Jobs.
pub const LABEL: &str = "coracle.io/volume-operation";
/// The ConfigMap with the [`State`].
pub const STATE: &str = "state";
/// The ConfigMap that maps a namespace's name to the uid that may use the backups of all its predecessors, or to `*`.
pub const GRANTS: &str = "grants";
/// The key of a [`Status`], and of the [`State`].
pub(crate) const STATUS: &str = "status";
/// The key under which earlier releases stored the location of a repository that needs a repair. Their [`STATUS`] may lack that
/// need. The next write of the [`State`] removes the key, because [`STATE_MANAGER`] owns it.
const NEEDS_REPAIR: &str = "needs-repair";
/// The field manager of the ConfigMaps with a [`STATUS`].
pub(crate) const STATE_MANAGER: &str = "coracle-volumes";
const ORDER: &str = "order";
/// The key under which earlier releases stored some orders.
const ORDER_V2: &str = "order.v2";

/// A claim.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Claim {
    pub namespace: String,
    pub name: String,
}

/// What is to be done.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "camelCase", rename_all_fields = "camelCase")]
pub enum Order {
    /// Without claims, of all that are wanted. `may_init`: a repository that has disappeared is created anew.
    Backup {
        claims: Vec<Claim>,
        may_init: bool,
    },
    /// The backups of a namespace, or the newest of each claim in all.
    List {
        namespace: Option<String>,
        claims: Vec<String>,
        /// Lists only what a restore with this choice would use.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        choice: Option<Choice>,
    },
    Restore(Restore),
    /// Gives a claim with a `dataSourceRef` its volume.
    Fill {
        claim: Claim,
        uid: String,
    },
    Move {
        claims: Vec<Claim>,
        from: Option<String>,
        to: Option<String>,
        force: bool,
    },
    /// Removes the former copies.
    Release {
        claims: Vec<Claim>,
        /// Limits it to the copies with these names, because a restore that runs first adds another.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        only: Option<Vec<String>>,
    },
    /// Applies the retention, after a check of the repository if that is due or `must_check`.
    Maintain(Maintenance),
    /// Finds or restores the volumes of a restored snapshot.
    Recover {
        is_new_machine: bool,
        wait_seconds: u64,
        #[serde(default)]
        gives_up_nodes: bool,
    },
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Maintenance {
    pub must_check: bool,
    /// The check reads all data instead of a part.
    pub reads_all: bool,
    /// Backups that cannot be repaired are removed.
    pub discards_damaged: bool,
}

/// Gives claims of one namespace other data.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Restore {
    pub claims: Vec<Claim>,
    pub source: Source,
    /// Another node than the volume's.
    pub node: Option<String>,
    /// The name of a new claim, which gets the data instead.
    pub new_claim: Option<String>,
    /// Pods without a controller may be deleted.
    pub force: bool,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Source {
    Backup(Choice),
    /// The newest former copy.
    Former,
    Empty,
}

/// Which backup.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Choice {
    #[default]
    Newest,
    /// The newest up to this time.
    At(Timestamp),
    /// That whose ID begins so.
    Id(String),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    #[default]
    Pending,
    Running,
    Succeeded,
    Failed,
}

/// How far an operation has come.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Status {
    pub phase: Phase,
    /// The progress, or why it has failed.
    pub message: String,
    /// Why it repeats some of its work.
    pub obstacle: Option<String>,
    /// The claims that a recovery has left without data, each with the last operation that had given it some.
    pub unrestored: Vec<(Claim, Option<String>)>,
    /// Those of them whose newest data still exists. It is a list of its own, since earlier releases read the other.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub stranded: Vec<Stranded>,
    /// Those of them for which a person must choose a backup.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub undecided: Vec<Undecided>,
    /// The silent nodes that a recovery counts as lost. It decides that once, since it may outlast other outages and leaders.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lost_nodes: Option<Vec<String>>,
    /// The claims that a recovery still waits for after its first round. The next leader touches no others.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pending: Option<Vec<Claim>>,
    /// How often a recovery has begun to download each of its latest claims, under all leaders.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub downloads: Vec<(Claim, usize)>,
    /// It has failed after it began to read a backup, so a repetition is costly.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_lost_download: bool,
    /// A fill has failed because its claim selects no backup, so it is repeated as soon as that does.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub awaits_choice: bool,
    /// What it has done.
    pub results: Vec<String>,
    /// The backups that it has made, listed or restored.
    pub backups: Vec<Backup>,
    pub finished: Option<Timestamp>,
    /// When a leader last attended to it. One that has lain for long, as under an earlier release, must not replace newer data.
    pub attended: Option<Timestamp>,
    /// Only some of its claims may be restored, so their pods stay stopped while this record exists.
    pub is_holding: bool,
    /// How many leaders have begun it.
    pub starts: u32,
    /// That of the cluster which first saw it. One from a snapshot must not run again.
    pub incarnation: Option<String>,
}

/// A claim whose data is newer than any backup, but cannot be used where it is.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Stranded {
    pub claim: Claim,
    /// A later claim of the same name is not concerned.
    pub uid: Option<String>,
    pub data: Whereabouts,
}

/// A claim whose best backup may not be the right one.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Undecided {
    pub claim: Claim,
    /// A later claim of the same name is not concerned.
    pub uid: Option<String>,
    /// The short ID of the best backup.
    pub backup: String,
    pub cause: String,
}

/// Where the data of a [`Stranded`] claim is.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Whereabouts {
    /// On its own node, while the `others` of its pods were restored elsewhere.
    LeftBehind { others: Vec<Claim> },
    /// Among the deleted volumes of a node.
    Deleted { id: String, node: String, until: Timestamp },
}

/// An operation.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Operation {
    pub name: String,
    #[serde(skip)]
    pub uid: String,
    pub order: Order,
    pub status: Status,
}

/// What the cluster knows about its repository.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct State {
    /// The rest is about this location.
    pub location: String,
    /// When it was configured.
    pub since: Option<Timestamp>,
    /// When this cluster last ran `restic init` there.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub created: Option<Timestamp>,
    /// The node that last wrote to it. From then on, a missing repository is an error.
    pub node: Option<String>,
    /// When the last upload ended. A snapshot of the cluster thereby tells which backups are newer than it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_upload: Option<Timestamp>,
    /// When the schedule last began or ended to read all data.
    pub read_in_full: Option<Timestamp>,
    /// When a maintenance last began or ended.
    pub maintained: Option<Timestamp>,
    pub checked: Option<Timestamp>,
    /// Each check reads another part of the data.
    pub checks: u32,
    /// Why the last check or pruning has failed.
    pub failure: Option<String>,
    /// Its index may list data that cannot be read, so new backups may lack that too.
    pub needs_repair: bool,
    /// A check of all data has found damage that only a command repairs, so an hourly attempt would be in vain.
    pub has_broken_packs: bool,
    /// The statuses of the volumes may describe other backups than it has.
    pub needs_listing: bool,
    /// When that listing has failed, until one succeeds.
    pub listing_failed: Option<Timestamp>,
    /// Since when the locks of others have kept it from being pruned, or a backup from being tagged.
    pub postponed: Option<Timestamp>,
    /// A claim that has begun empty because no repository was there.
    pub sought_by: Option<Claim>,
    /// When a Job was last given up on a node that did not respond. It may still be running.
    pub abandoned: Option<Timestamp>,
}

impl Claim {
    pub(crate) fn key(&self) -> Key {
        Key::new(&self.namespace, &self.name)
    }

    pub(crate) fn of(key: &Key) -> Self {
        Self { namespace: key.namespace().to_owned(), name: key.name().to_owned() }
    }
}

impl std::fmt::Display for Claim {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

impl Order {
    /// Begins the name of its operation.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Backup { .. } => "backup",
            Self::List { .. } => "list",
            Self::Restore(_) => "restore",
            Self::Fill { .. } => "fill",
            Self::Move { .. } => "move",
            Self::Release { .. } => "release",
            Self::Maintain { .. } => "maintain",
            Self::Recover { .. } => "recover",
        }
    }

    /// The claims that it names.
    pub fn claims(&self) -> &[Claim] {
        match self {
            Self::Backup { claims, .. }
            | Self::Move { claims, .. }
            | Self::Release { claims, .. }
            | Self::Restore(Restore { claims, .. }) => claims,
            Self::Fill { claim, .. } => std::slice::from_ref(claim),
            Self::List { .. } | Self::Maintain { .. } | Self::Recover { .. } => &[],
        }
    }

    /// The namespace of its claims, unless it has none or several.
    pub fn namespace(&self) -> Option<&str> {
        let first = self.claims().first()?.namespace.as_str();
        self.claims().iter().all(|claim| claim.namespace == first).then_some(first)
    }

    /// The ConfigMap of a new operation. Without a name, the API generates one.
    pub fn config_map(&self, name: Option<&str>) -> Value {
        let prefix = format!("{}-", self.kind());
        let metadata = json!({"name": name, "generateName": prefix, "labels": {LABEL: self.kind()}});
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {ORDER: json!(self).to_string()}})
    }
}

impl Operation {
    /// `None` for another ConfigMap, and for the order of a later release.
    pub fn of(map: &ConfigMap) -> Option<Self> {
        let (name, uid) = (map.metadata.name.clone()?, map.metadata.uid.clone()?);
        let attended = map.metadata.creation_timestamp.as_ref().map(|time| time.0);
        let status = decode(map, STATUS).unwrap_or(Status { attended, ..Status::default() });
        let order: Option<Order> = decode(map, ORDER).or_else(|| decode(map, ORDER_V2));
        // Admission lets others write the first.
        Some(Self { order: order.filter(|_| name != "kube-root-ca.crt")?, name, uid, status })
    }

    /// Drops the parts of its status that can be large.
    pub(crate) fn without_results(self) -> Self {
        Self { status: Status { backups: Vec::new(), results: Vec::new(), ..self.status }, ..self }
    }

    pub fn is_finished(&self) -> bool {
        matches!(self.status.phase, Phase::Succeeded | Phase::Failed)
    }

    /// Whether, without it, pods would start on some of the volumes with data of two moments.
    pub fn holds_mixed_group(&self, volumes: &[Volume]) -> bool {
        let held: Vec<_> = volumes.iter().filter(|volume| volume.holder() == Some(&self.name)).cloned().collect();
        matches!(self.order, Order::Restore(_))
            && !held.is_empty()
            && (self.status.is_holding || is_mixed(&held, &self.uid))
    }
}

impl State {
    pub fn of(map: &ConfigMap) -> Self {
        let mut state: Self = decode(map, STATUS).unwrap_or_default();
        state.needs_repair |= decode::<String>(map, NEEDS_REPAIR).is_some_and(|location| location == state.location);
        state
    }

    /// The fields of its ConfigMap.
    pub(crate) fn fields(&self) -> Value {
        json!({"data": {STATUS: json!(self).to_string()}})
    }

    /// Why the backups that the volumes show may not be restorable.
    pub fn problem(&self) -> Option<String> {
        match &self.failure {
            Some(failure) => Some(format!("the last check or pruning of the volume backups has failed: {failure}")),
            None if self.needs_repair => {
                Some("the repository of the volume backups is damaged, and not repaired yet".to_owned())
            }
            None => None,
        }
    }
}

/// The namespace. Its Jobs mount folders of nodes.
pub fn namespace() -> Value {
    let labels = json!({"pod-security.kubernetes.io/enforce": "privileged"});
    json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": NAMESPACE, "labels": labels}})
}

pub(crate) fn decode<T: DeserializeOwned>(map: &ConfigMap, key: &str) -> Option<T> {
    coracle_apimachinery::json::from_slice(map.data.as_ref()?.get(key)?.as_bytes()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_need_for_a_repair_is_read_from_its_former_key() {
        for (damaged, expected) in [(r#""/a""#, true), (r#""/b""#, false), ("null", false)] {
            let map = json!({"data": {"status": r#"{"location":"/a"}"#, "needs-repair": damaged}});
            assert_eq!(State::of(&serde_json::from_value(map).unwrap()).needs_repair, expected, "{damaged}");
        }
    }

    #[test]
    fn an_order_is_read_from_both_keys() {
        let order = Order::Maintain(Maintenance { reads_all: true, ..Maintenance::default() });
        let mut written = order.config_map(Some("name"));
        written["metadata"]["uid"] = json!("uid");
        let mut stored = written.clone();
        stored["data"] = json!({"order.v2": written["data"]["order"]});
        for map in [written, stored] {
            assert_eq!(Operation::of(&serde_json::from_value(map).unwrap()).unwrap().order, order);
        }
    }
}
