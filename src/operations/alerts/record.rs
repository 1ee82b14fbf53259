//! What a receiver was told. The ConfigMap passes it to the next sender. The copy in the run directory, which is in memory, serves
//! while the store is closed or takes no writes.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use coracle_apimachinery::client::{ApiError, PatchKind};
use coracle_apimachinery::error_chain::explain;
use coracle_common::findings::{Finding, Reference, Severity};
use coracle_common::instance::Instance;
use coracle_storage::objects::{ObjectError, Objects, decode};
use jiff::Timestamp;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::observation::Source;
use crate::Server;

const NAMESPACE: &str = "kube-system";
/// Its keys are the IDs of receivers, its values their [`Record`]s.
const NAME: &str = "coracle-alerts";
/// Bytes of the text that is kept for the message about the end.
const SUMMARY_MAX: usize = 200;
const STORE_TIMEOUT: Duration = Duration::from_secs(5);

/// By [`super::observation::key`].
pub(super) type Alerts = BTreeMap<String, Alert>;

/// A problem whose beginning was posted, or waits for the receiver.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Alert {
    pub(super) code: String,
    /// The name under which it was posted, which Alertmanager needs again for its end.
    pub(super) cluster: String,
    /// The highest so far.
    pub(super) severity: Severity,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) object: Option<Reference>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) related: Option<Reference>,
    pub(super) summary: String,
    pub(super) since: Timestamp,
    pub(super) source: Source,
    /// What its source could not check when it last found the problem, and so does not need to end it.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) gaps: BTreeSet<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Record {
    /// What messages call the cluster without `--alert-cluster-name`.
    pub(super) cluster: String,
    pub(super) alerts: Alerts,
}

/// One server's knowledge of a record.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct Replica {
    pub(super) current: Record,
    /// As last read from the ConfigMap. The difference to `current` is what only this server knows.
    stored: Record,
    /// The problems that have lasted but were not posted yet. They are posted even if they end first.
    pub(super) unsent: Alerts,
    /// For a start that cannot read the store.
    pub(super) is_drill: bool,
}

/// The file of a [`Replica`].
pub(super) struct ReplicaFile {
    path: PathBuf,
    written: Replica,
}

#[derive(Debug, thiserror::Error)]
enum SyncError {
    #[error("the store did not respond in time")]
    Timeout,
    #[error("reading the ConfigMap")]
    Read(#[from] ObjectError),
    #[error("writing the ConfigMap")]
    Write(#[from] ApiError),
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ConfigMap {
    data: BTreeMap<String, String>,
}

impl Alert {
    pub(super) fn new(source: &Source, finding: &Finding, since: Timestamp) -> Self {
        Self {
            code: finding.code.to_string(),
            cluster: String::new(),
            severity: finding.severity,
            object: finding.object.as_deref().cloned(),
            related: finding.related.as_deref().cloned(),
            summary: super::message::truncated(&finding.what, SUMMARY_MAX),
            since,
            source: source.clone(),
            gaps: BTreeSet::new(),
        }
    }
}

impl Replica {
    /// Takes over what other servers have stored, and stores what only this one knows. A failure is repaired by a later call.
    /// `in_use`: the receivers of all servers, if known; the records of others are deleted.
    pub(super) async fn synchronize(&mut self, server: &dyn Server, receiver: &str, in_use: Option<&BTreeSet<String>>) {
        let limit = STORE_TIMEOUT + server.node().write_slack();
        let exchange = tokio::time::timeout(limit, Box::pin(self.exchange(server, receiver, in_use)));
        if let Err(error) = exchange.await.unwrap_or(Err(SyncError::Timeout)) {
            tracing::debug!(error = explain(&error), "failed to update the record of alerts");
        }
    }

    async fn exchange(
        &mut self,
        server: &dyn Server,
        id: &str,
        in_use: Option<&BTreeSet<String>>,
    ) -> Result<(), SyncError> {
        let node = server.node();
        // Without a majority, the local store is the best that this server can know.
        let is_current = node.has_majority() && node.read_barrier().await.is_ok();
        let row = Objects::new(node.store().clone()).row("", "configmaps", NAMESPACE, NAME)?;
        let ConfigMap { data } = row.as_ref().map(decode).transpose()?.unwrap_or_default();
        self.rebase(data.get(id).and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default());
        if !is_current || self.current.alerts == self.stored.alerts {
            return Ok(());
        }
        let unused = data.keys().filter(|other| in_use.is_some_and(|in_use| !in_use.contains(*other)));
        let mut changed: BTreeMap<&str, Option<String>> = unused.map(|other| (other.as_str(), None)).collect();
        changed.insert(id, Some(serde_json::to_string(&self.current).map_err(ApiError::Json)?));
        let client = server.client();
        let path = format!("/api/v1/namespaces/{NAMESPACE}/configmaps");
        let _: IgnoredAny = match row {
            Some(row) => {
                let body = json!({"metadata": {"resourceVersion": row.mod_revision.to_string()}, "data": changed});
                client.patch(&format!("{path}/{NAME}"), PatchKind::Merge, &body).await?
            }
            None => {
                let body =
                    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": NAME}, "data": changed});
                client.create(&path, &body).await?
            }
        };
        self.stored = self.current.clone();
        Ok(())
    }

    /// A three-way merge, in which the changes of this server win.
    fn rebase(&mut self, stored: Record) {
        let (base, own) = (std::mem::replace(&mut self.stored, stored.clone()), std::mem::take(&mut self.current));
        let Record { cluster, mut alerts } = stored;
        alerts.retain(|key, _| own.alerts.contains_key(key) || !base.alerts.contains_key(key));
        alerts.extend(own.alerts.into_iter().filter(|(key, alert)| base.alerts.get(key) != Some(alert)));
        self.current = Record { cluster: if cluster.is_empty() { own.cluster } else { cluster }, alerts };
    }
}

impl ReplicaFile {
    /// Also returns its content; an empty one after a reboot.
    pub(super) fn open(data_dir: &Path, receiver: &str) -> (Self, Replica) {
        let path = Instance::of(data_dir).run_dir().join(format!("alerts-{receiver}.json"));
        let read = std::fs::read(&path).ok().and_then(|text| serde_json::from_slice(&text).ok());
        let replica: Replica = read.unwrap_or_default();
        (Self { path, written: replica.clone() }, replica)
    }

    pub(super) fn write_if_changed(&mut self, replica: &Replica) {
        if self.written == *replica {
            return;
        }
        self.written = replica.clone();
        let (temporary, text) = (self.path.with_extension("new"), serde_json::to_vec(replica).unwrap_or_default());
        if let Err(error) = std::fs::write(&temporary, text).and_then(|()| std::fs::rename(&temporary, &self.path)) {
            // A server without a node may run as a user who has no run directory.
            tracing::debug!(%error, path = %self.path.display(), "failed to write the record of alerts");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(keys: &[&str]) -> Record {
        let alert = Alert::new(&Source::Servers, &Finding::new("", ""), Timestamp::UNIX_EPOCH);
        Record { cluster: "shop".into(), alerts: keys.iter().map(|key| (key.to_string(), alert.clone())).collect() }
    }

    #[test]
    fn what_both_sides_of_a_partition_have_posted_is_merged() {
        let stored = record(&["kept", "ended here", "ended there"]);
        let mut replica =
            Replica { current: record(&["kept", "begun here", "ended there"]), stored, ..Replica::default() };
        // The second read follows a write that has failed.
        for _ in 0..2 {
            replica.rebase(record(&["kept", "ended here", "begun there"]));
            assert_eq!(replica.current, record(&["kept", "begun here", "begun there"]));
        }
    }
}
