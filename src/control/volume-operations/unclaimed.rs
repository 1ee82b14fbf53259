//! The backups of claims that are newer than a restored snapshot, so that the cluster lacks them.
//!
//! A claim that was deleted before the snapshot has no backup after the last one that the snapshot knows, and a later claim has
//! only such. Until a backup is restored or dismissed, it never expires, and a new claim of its name is filled from it.
//! The backups of a host's folder are listed too if a new machine has files there. Meanwhile that folder is not backed up.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use coracle_apimachinery::client::resource::CONFIG_MAPS;
use coracle_apimachinery::client::{Backoff, Key, PatchKind};
use coracle_apimachinery::ordering::Order as _;
pub use coracle_controllers::local_path::UNCLAIMED;
use coracle_controllers::local_path::WITHHELD;
use coracle_volume_types::{HostFolder, Place};
use futures::FutureExt;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::ConfigMap;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::catalog::{self, Backup, Receiver};
use crate::cluster::{Cluster, Outcome, listed};
use crate::host::SEEN_BY;
use crate::record::{self, Choice, Claim, NAMESPACE, Operation, Order, STATE_MANAGER, STATUS};
use crate::refusal::Refusal;
use crate::run::{INTERVAL, POLL_INTERVAL, Run};
use crate::volume::Volume;

/// Begins the name of the [`Order::List`] that searches the repository.
pub(crate) const SEARCH: &str = "search-";
/// With the longest names, so many fit a ConfigMap.
const ENTRIES_MAX: usize = 1000;
const RETRY_DELAY: (Duration, Duration) = (Duration::from_secs(20), Duration::from_secs(120));

/// The content of the ConfigMap [`UNCLAIMED`].
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Unclaimed {
    /// The repository has yet to be searched for backups after this time. Meanwhile no new claim gets an empty volume.
    pub since: Option<Timestamp>,
    /// Why the search has failed so far.
    pub failure: Option<String>,
    pub entries: Vec<Entry>,
    /// How many older ones have not fitted.
    pub omitted: usize,
}

/// The backups of one claim.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Entry {
    pub claim: Claim,
    /// That of the lost claim.
    pub uid: String,
    /// The short ID of the best one, and its time. It is empty for a host's folder whose files have kept it from being restored.
    pub backup: String,
    pub time: Timestamp,
    /// Its namespace is newer than the snapshot too.
    pub needs_grant: bool,
    /// The uid of the last operation that has begun to download one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restored_by: Option<String>,
}

/// The entries that one command restores.
#[derive(Serialize)]
pub struct Group {
    pub claims: Vec<Claim>,
    pub time: Timestamp,
    pub command: String,
    /// The claims exist, and their folders have files of unknown origin.
    #[serde(skip)]
    pub has_other_files: bool,
}

impl Unclaimed {
    pub fn of(map: &ConfigMap) -> Self {
        record::decode(map, STATUS).unwrap_or_default()
    }

    /// The `data` of its ConfigMap.
    pub fn data(&self) -> Value {
        let names = self.since.map(|_| "*".to_owned()).into_iter();
        let names: Vec<_> = names.chain(self.entries.iter().map(|entry| entry.claim.to_string())).collect();
        json!({STATUS: json!(self).to_string(), WITHHELD: names.join("\n")})
    }

    pub fn lists(&self, claim: &Claim) -> bool {
        self.entries.iter().any(|entry| entry.claim == *claim)
    }

    /// The claims of one snapshot shared pods, so they return together.
    pub fn groups(&self) -> Vec<Group> {
        let mut groups = BTreeMap::<(&str, &str), (&Entry, Vec<Claim>)>::new();
        for entry in &self.entries {
            let key = (entry.claim.namespace.as_str(), entry.backup.as_str());
            groups.entry(key).or_insert((entry, Vec::new())).1.push(entry.claim.clone());
        }
        let group = |(first, claims): (&Entry, Vec<Claim>)| {
            let names = listed(&claims).replace(',', "");
            let grant = if first.needs_grant { " --grant" } else { "" };
            let has_other_files = first.backup.is_empty();
            let choice = if has_other_files { String::new() } else { format!(" --backup {}", first.backup) };
            let command = format!("coracle volume restore {names}{choice}{grant}");
            Group { claims, time: first.time, command, has_other_files }
        };
        groups.into_values().map(group).collect()
    }

    /// Ends the search with its result.
    fn add(&mut self, found: &[Entry]) {
        if self.since.take().is_none() {
            return;
        }
        self.failure = None;
        self.entries.retain(|entry| found.iter().all(|new| new.uid != entry.uid));
        self.entries.extend_from_slice(found);
        self.entries.order_by_key(|entry| std::cmp::Reverse(entry.time));
        self.omitted = self.entries.len().saturating_sub(ENTRIES_MAX);
        self.entries.truncate(ENTRIES_MAX);
    }
}

impl std::fmt::Display for Group {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (claims, time) = (listed(&self.claims), self.time);
        if self.has_other_files {
            let rest = if self.claims.len() == 1 {
                "was not restored, because its folder on a new machine has files that may not be its data"
            } else {
                "were not restored, because their folders on a new machine have files that may not be their data"
            };
            return write!(f, "{claims} {rest}");
        }
        write!(f, "the repository has data of {claims} from {time:.0}, which the restored snapshot lacks")
    }
}

/// For each name, the last claim of the `cluster` that was backed up after `since` and has no volume. `present` has the uids of
/// the claims with a volume, and of the namespaces.
fn find(all: &[Backup], cluster: &str, since: Timestamp, present: &BTreeSet<String>) -> Vec<Entry> {
    let mut series = BTreeMap::<&str, Vec<&Backup>>::new();
    for backup in all.iter().filter(|it| it.origin.cluster == cluster && !present.contains(&it.origin.claim)) {
        series.entry(&backup.origin.claim).or_default().push(backup);
    }
    // An empty claim counts if its group has files, since that returns whole.
    let filled = BTreeSet::from_iter(all.iter().filter(|it| it.files > 0).map(|it| &it.id));
    let mut found = BTreeMap::<Claim, Entry>::new();
    for own in series.values().filter(|own| own.iter().any(|it| it.time > since)) {
        let Some(&last) = own.iter().rfind(|it| filled.contains(&it.id)) else { continue };
        let receiver = Receiver { cluster, namespace: None, needs_own: true };
        let snapshots: Vec<_> = all.iter().filter(|it| own.iter().any(|own| own.id == it.id)).cloned().collect();
        let best = catalog::choose(&snapshots, &last.claim, receiver, &Choice::Newest, last.time).unwrap_or(last);
        let entry = Entry {
            claim: best.claim.clone(),
            uid: best.origin.claim.clone(),
            backup: best.short_id().to_owned(),
            time: best.time,
            needs_grant: !present.contains(&best.origin.namespace),
            restored_by: None,
        };
        if found.get(&entry.claim).is_none_or(|other| other.time < entry.time) {
            found.insert(entry.claim.clone(), entry);
        }
    }
    found.into_values().collect()
}

fn key() -> Key {
    Key::new(NAMESPACE, UNCLAIMED)
}

impl Cluster {
    /// Costs no request in a cluster that has no such backups.
    pub async fn unclaimed(&self) -> Outcome<Unclaimed> {
        self.update_unclaimed(&|_| {}).await
    }

    /// Commands write it too. It is deleted once it is empty.
    async fn update_unclaimed(&self, change: &(dyn Fn(&mut Unclaimed) + Sync)) -> Outcome<Unclaimed> {
        if self.config_maps.get(&key()).is_none() {
            return Ok(Unclaimed::default());
        }
        let _writing = self.writing.lock().await;
        let Some(map) = self.config_map(UNCLAIMED).await? else { return Ok(Unclaimed::default()) };
        let (before, version) = (Unclaimed::of(&map), json!({"resourceVersion": map.metadata.resource_version}));
        let mut record = before.clone();
        change(&mut record);
        if record.since.is_none() && record.entries.is_empty() {
            self.api.delete_with(&CONFIG_MAPS, &key(), "", &json!({"preconditions": version})).await?;
        } else if record != before {
            let patch = json!({"metadata": version, "data": record.data()});
            self.api.patch(&CONFIG_MAPS, &key(), "", PatchKind::Merge, &patch).await?;
        }
        Ok(record)
    }

    /// Requires a search. The cluster must still be as its snapshot has left it.
    pub async fn require_search(&self) -> Outcome {
        let (state, now) = (self.state().await?, Timestamp::now());
        // Earlier releases record only the other times. One that a wrong clock has put in the future must not hide backups.
        let attempts = self.all_volumes().map(|volume| volume.status().attempted);
        let known = attempts.chain([state.last_upload, state.maintained]).flatten().filter(|time| *time <= now).max();
        let mut record = self.config_map(UNCLAIMED).await?.as_ref().map(Unclaimed::of).unwrap_or_default();
        record.since = record.since.or(known).or(Some(Timestamp::UNIX_EPOCH));
        record.failure = None;
        self.create_unclaimed(&record).await
    }

    /// Lists the backups of a host's folder that has files on a new machine. It does so once, so that a dismissal lasts.
    pub(crate) async fn list_unrestored(&self, volume: &Volume, folder: &HostFolder) -> Outcome {
        let writing = self.writing.lock().await;
        let mut record = self.config_map(UNCLAIMED).await?.as_ref().map(Unclaimed::of).unwrap_or_default();
        // The entry of a later claim of this name keeps its backups from expiring.
        let uid = volume.request.metadata.uid.clone().unwrap_or_default();
        record.entries.retain(|entry| entry.uid != uid);
        record.entries.push(Entry {
            claim: volume.claim.clone(),
            uid,
            backup: String::new(),
            time: volume.status().stored.unwrap_or_else(Timestamp::now),
            needs_grant: false,
            restored_by: None,
        });
        self.create_unclaimed(&record).await?;
        drop(writing);
        self.annotate(&volume.object, json!({SEEN_BY: folder.installed.to_string()})).await
    }

    async fn create_unclaimed(&self, record: &Unclaimed) -> Outcome {
        self.create_namespace().await?;
        self.api.apply(&CONFIG_MAPS, &key(), "", STATE_MANAGER, json!({"data": record.data()})).await?;
        while self.config_maps.get(&key()).is_none() {
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Creates the operation of a search that is due, also after it was cancelled.
    pub async fn submit_search(&self, unclaimed: &Unclaimed, operations: &[Operation]) -> Outcome {
        let name = format!("{SEARCH}{}", self.incarnation());
        if unclaimed.since.is_none() || operations.iter().any(|it| it.name == name) {
            return Ok(());
        }
        self.submit(&Order::List { namespace: None, claims: Vec::new(), choice: None }, Some(&name)).await
    }
}

impl Run {
    /// Retries until it succeeds or is dismissed.
    pub async fn search(&self) -> Outcome {
        let (cluster, mut backoff) = (&self.cluster, Backoff::new(RETRY_DELAY.0, RETRY_DELAY.1));
        while let Some(since) = self.attempts(&|| cluster.unclaimed().boxed()).await?.since {
            let Ok(node) = self.repository_node().await else {
                self.progress("Waiting for a node".to_owned());
                sleep(INTERVAL).await;
                continue;
            };
            self.progress("Searching the repository for claims that are newer than the snapshot".to_owned());
            if let Err(failure) = self.attempts(&|| self.search_once(&node, since).boxed()).await {
                let cause = Some(failure.to_string());
                self.status.lock().obstacle.clone_from(&cause);
                let record = |it: &mut Unclaimed| it.failure = it.since.and(cause.clone());
                self.attempts(&|| cluster.update_unclaimed(&record).boxed()).await?;
                sleep(backoff.delay()).await;
            }
        }
        Ok(())
    }

    async fn search_once(&self, node: &str, since: Timestamp) -> Outcome {
        let cluster = &self.cluster;
        let all = if self.has_no_repository(node).await? { Vec::new() } else { self.list_whole(node).await? };
        // If the snapshot knows no backup of a host's folder, pods may have begun on the empty one of a new machine.
        let has_its_disks = cluster.situation.recovery.as_ref().is_some_and(|it| !it.is_new_machine);
        let guarded = cluster.all_volumes().filter(|it| has_its_disks || !it.is_host || it.data_seen().is_some());
        let mut present = BTreeSet::from_iter(guarded.filter_map(|it| it.request.metadata.uid));
        let namespaces = BTreeSet::from_iter(all.iter().map(|backup| &backup.claim.namespace));
        present.extend(namespaces.into_iter().filter_map(|name| cluster.namespace_uid(name).ok()));
        let found = find(&all, &cluster.namespace_uid("kube-system")?, since, &present);
        cluster.update_unclaimed(&|record| record.add(&found)).await.map(drop)
    }

    /// A cluster that has never backed up a volume may lack restic's image.
    async fn has_no_repository(&self, node: &str) -> Outcome<bool> {
        let (cluster, access) = (&self.cluster, self.cluster.access().await?);
        if cluster.state().await?.node.is_some() {
            return Ok(false);
        }
        let Some(folder) = access.folder() else {
            // Without the setting, this server's bucket may be another than that of the repository.
            return Ok(cluster.settings.is_enabled() && cluster.host.lacks_bucket_repository().await);
        };
        cluster.inspect_repository(folder, node).await?;
        let config = Place { base: folder.trim_end_matches('/').to_owned(), folder: "config".to_owned() };
        if cluster.inspect(node, config).await?.exists {
            return Ok(false);
        }
        let (host, path) = (cluster.host.clone(), folder.to_owned());
        if coracle_tasks::spawn_blocking(move || host.is_disk_absent(&path)).await.unwrap_or(true) {
            return Err(Refusal::RepositoryDiskAbsent(folder.to_owned()).into());
        }
        Ok(true)
    }

    /// Returns once the search has ended or failed.
    pub async fn await_search(&self) -> Outcome {
        loop {
            let record = self.attempts(&|| self.cluster.unclaimed().boxed()).await?;
            if record.since.is_none() || record.failure.is_some() {
                return Ok(());
            }
            self.progress("Waiting for the list of backups".to_owned());
            sleep(INTERVAL).await;
        }
    }

    /// Precedes a download, so that a later leader of this operation knows what it has restored.
    pub async fn note_download(&self, backup: &Backup) -> Outcome {
        let note = |record: &mut Unclaimed| {
            for entry in record.entries.iter_mut().filter(|entry| entry.uid == backup.origin.claim) {
                entry.restored_by = Some(self.uid.clone());
            }
        };
        self.cluster.update_unclaimed(&note).await.map(drop)
    }

    /// Removes the entries whose data this operation has given to the claim of their name.
    pub async fn settle(&self, claim: &Claim, uid: Option<&str>) -> Outcome {
        let is_settled = |entry: &Entry| {
            let is_restored = entry.backup.is_empty() || entry.restored_by.as_ref() == Some(&self.uid);
            entry.claim == *claim && (is_restored || Some(entry.uid.as_str()) == uid)
        };
        let settle = |record: &mut Unclaimed| record.entries.retain(|entry| !is_settled(entry));
        self.attempts(&|| self.cluster.update_unclaimed(&settle).boxed()).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::Origin;
    use crate::testing::{at, backup};
    use crate::volume::Outcome::{Consistent, Empty, Inconsistent};

    #[test]
    fn only_the_own_claims_from_after_the_snapshot_are_listed() {
        let of = |name: &str, time: &str, state, [cluster, namespace]: [&str; 2]| Backup {
            claim: Claim { namespace: namespace.into(), name: name.into() },
            origin: Origin { cluster: cluster.into(), namespace: namespace.into(), claim: name.into() },
            ..backup(time, state)
        };
        let all = [
            of("deleted", "06-01T00", Consistent, ["c", "shop"]),
            of("present", "06-03T00", Consistent, ["c", "shop"]),
            of("foreign", "06-03T01", Consistent, ["other", "shop"]),
            of("unused", "06-03T02", Empty, ["c", "shop"]),
            of("db", "06-03T03", Consistent, ["c", "shop"]),
            of("log", "06-03T03", Empty, ["c", "shop"]),
            of("db", "06-03T04", Inconsistent, ["c", "shop"]),
            of("pages", "06-03T05", Consistent, ["c", "wiki"]),
        ];
        let present = ["present", "shop"].map(str::to_owned).into();
        let entries = find(&all, "c", at("2026-06-02T00:00:00Z"), &present);
        let groups = Unclaimed { entries, ..Unclaimed::default() }.groups();
        assert_eq!(
            groups.iter().map(|group| &group.command).collect::<Vec<_>>(),
            [
                "coracle volume restore shop/db shop/log --backup 06-03T03",
                "coracle volume restore wiki/pages --backup 06-03T05 --grant"
            ]
        );
    }
}
