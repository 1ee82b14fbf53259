//! The cluster-wide settings are one record in the store. A server starts with its copy of that record, so that its node runs
//! without a leader and never with a value that will be refused. Once the store is known to be current it compares the record with its own
//! configuration, and restarts if the outcome is not what it runs with.
//!
//! # Layout
//!
//! | file | what it holds |
//! | --- | --- |
//! | [`named`] | the settings one by one, and those that a server names |
//! | [`values`] | which values fit together |
//! | [`change`] | which changes are safe (pure) |
//! | (here) | the record, its copy on disk, and following it |

pub mod change;
pub mod named;
pub mod values;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail};
use bytes::Bytes;
use coracle_auth::pki::{PkiError, files};
use coracle_storage::objects::Objects;
use coracle_store::{Compare, Op, Store, Txn, WatchRequest, prefix_end};
use serde::{Deserialize, Serialize};

use self::change::Dependents;
use self::named::{Named, Setting};
use super::cluster::Cluster;
use super::join::agreement::Agreement;
use super::{Settings, settings};

const RECORD: &str = "/coracle/settings";
/// How much of a pod's resolv.conf is read, in bytes; the pod can write to it.
const RESOLV_CONF_MAX: u64 = 4096;
/// Delay after a write or a watch that failed.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// Servers restart this far apart after a change, so that a majority stays up.
const RESTART_INTERVAL: Duration = Duration::from_secs(2);

/// `DATA/server/settings.json`.
#[derive(Debug, Serialize, Deserialize)]
struct LocalCopy {
    cluster: Agreement,
    /// What this server named when it wrote the copy, by flag.
    named: BTreeMap<String, String>,
}

impl LocalCopy {
    fn path(data_dir: &Path) -> PathBuf {
        data_dir.join("server/settings.json")
    }

    /// None when it is missing or damaged; the store has the original.
    fn read(data_dir: &Path) -> Option<LocalCopy> {
        serde_json::from_slice(&std::fs::read(LocalCopy::path(data_dir)).ok()?).ok()
    }

    fn write(&self, data_dir: &Path) -> Result<(), PkiError> {
        files::write_if_changed(&LocalCopy::path(data_dir), &serde_json::to_vec_pretty(self).unwrap_or_default(), 0o600)
    }
}

/// The cluster's settings as this server last saw them.
pub fn last_known(data_dir: &Path) -> Option<Agreement> {
    LocalCopy::read(data_dir).map(|copy| copy.cluster)
}

/// Keeps the settings that a server received when it joined.
///
/// # Errors
/// The file cannot be written.
pub fn keep_received(data_dir: &Path, cluster: Agreement) -> Result<(), PkiError> {
    LocalCopy { cluster, named: BTreeMap::new() }.write(data_dir)
}

/// The settings to start with when there is no copy: the named ones, else the ranges that the node last ran with, else the defaults.
pub fn initial(data_dir: &Path, named: &Named) -> Agreement {
    let mut base = Agreement::default();
    if settings::db(data_dir).join("wal").exists()
        && let Some((pods, services)) = coracle_network::teardown::last_ranges(&data_dir.join("agent"))
    {
        (base.cluster_cidr, base.service_cidr) = (pods, services);
    }
    named.initial(base)
}

/// Whether a pod of this machine has a cluster domain in its search list. No object records the domain, so a cluster that stored its
/// settings late may have stored the default by mistake; this lets it return to its own.
fn pods_search(data_dir: &Path, domain: &str) -> bool {
    let services = format!("svc.{domain}");
    let pods = std::fs::read_dir(data_dir.join("agent/pods")).into_iter().flatten().flatten();
    pods.filter_map(|pod| std::fs::File::open(pod.path().join("resolv.conf")).ok()).any(|file| {
        let text = std::io::read_to_string(std::io::Read::take(file, RESOLV_CONF_MAX)).unwrap_or_default();
        text.split_whitespace().any(|word| word == services)
    })
}

/// The record with its revision.
fn read(store: &Store) -> anyhow::Result<Option<(Agreement, u64)>> {
    let Some(row) = store.get(RECORD.as_bytes())? else { return Ok(None) };
    Ok(Some((serde_json::from_slice(&row.value).context("read the stored cluster settings")?, row.mod_revision)))
}

/// The settings as this server's store has them, which may be newer than those it runs with.
///
/// # Errors
/// The record cannot be read.
pub fn current(cluster: &Cluster) -> anyhow::Result<Agreement> {
    Ok(read(cluster.node.store())?.map_or_else(|| Agreement::clone(&cluster.agreement), |(stored, _)| stored))
}

/// The cluster's settings after a start of this server with the `named` ones.
fn changed_by(
    cluster: &Cluster,
    data_dir: &Path,
    named: &Named,
    stored: Option<&Agreement>,
) -> anyhow::Result<Agreement> {
    // Without other servers nobody else can have changed a setting.
    let previous = LocalCopy::read(data_dir).filter(|_| !cluster.is_alone()).map(|copy| copy.named);
    let mut dependents = Dependents::read(&Objects::new(cluster.node.store().clone()))?;
    dependents.pods_have_named_domain =
        named.has(Setting::Domain) && pods_search(data_dir, &named.values.cluster_domain);
    let server =
        |member: coracle_raft::MemberState| Some((member.name, member.address.parse::<SocketAddr>().ok()?.ip()));
    dependents.machines.extend(cluster.node.members().into_iter().filter_map(server));
    let base = stored.cloned().unwrap_or_else(|| dependents.infer(&cluster.agreement, named));
    match change::plan(&base, named, &previous.unwrap_or_default(), &dependents) {
        Ok(wanted) => Ok(wanted),
        Err(refusals) => bail!("the cluster's settings cannot be changed like this: {}", refusals.join("; ")),
    }
}

/// Fails if [`reconcile`] would refuse these settings because of the cluster's objects.
pub(crate) fn check_change(cluster: &Cluster, data_dir: &Path, named: &Named) -> anyhow::Result<()> {
    match read(cluster.node.store()) {
        Ok(Some((stored, _))) if !named.differing(&stored).is_empty() => {
            changed_by(cluster, data_dir, named, Some(&stored)).map(drop)
        }
        _ => Ok(()),
    }
}

/// Writes what this server changes to the record, and the record to the copy. Returns whether the server already runs with the outcome.
/// The store must be current.
///
/// # Errors
/// A change is refused, or record or copy cannot be used.
pub async fn reconcile(cluster: &Cluster, settings: &Settings) -> anyhow::Result<bool> {
    let (node, named) = (&cluster.node, &settings.named);
    let wanted = loop {
        let (stored, revision) = match read(node.store())? {
            Some((stored, _)) if named.differing(&stored).is_empty() => break stored,
            Some((stored, revision)) => (Some(stored), revision),
            None => (None, 0),
        };
        let wanted = changed_by(cluster, &settings.data_dir, named, stored.as_ref())?;
        if stored.as_ref() == Some(&wanted) {
            break wanted;
        }
        let key = Bytes::from_static(RECORD.as_bytes());
        let txn = Txn {
            compare: vec![Compare::ModRevision { key: key.clone(), equals: revision }],
            then: vec![Op::Put { key, value: serde_json::to_vec(&wanted)?.into(), lease: 0 }],
            or_else: vec![],
        };
        if node.txn(txn).await.is_ok_and(|response| response.succeeded) {
            break wanted;
        }
        tokio::time::sleep(RETRY_DELAY).await;
    };
    let is_current = wanted == *cluster.agreement;
    let (copy, data_dir) = (LocalCopy { cluster: wanted, named: named.texts() }, settings.data_dir.clone());
    coracle_tasks::spawn_blocking(move || copy.write(&data_dir)).await?.context("save the cluster's settings")?;
    if is_current {
        for (what, remedy) in without_effect(settings) {
            tracing::warn!(setting = what, remedy, "a setting has no effect");
        }
    }
    Ok(is_current)
}

/// Returns when another server has changed the record and it is this server's turn to restart.
pub async fn changed(cluster: &Cluster) {
    let store = cluster.node.store();
    let key = RECORD.as_bytes();
    let request = WatchRequest { start: Bytes::from_static(key), end: prefix_end(key), from_revision: None };
    loop {
        // The watch begins before the check, so that no change falls between them.
        let watcher = store.watch(request.clone());
        if current(cluster).is_ok_and(|current| current != *cluster.agreement) {
            break;
        }
        match watcher {
            Ok(mut watcher) => drop(watcher.next().await),
            Err(_) => tokio::time::sleep(RETRY_DELAY).await,
        }
    }
    let turn = cluster.node.members().iter().filter(|member| member.id <= cluster.node.id()).count();
    tokio::time::sleep(RESTART_INTERVAL.saturating_mul(u32::try_from(turn).unwrap_or(1))).await;
}

/// What this server names in vain, each with the remedy.
pub fn without_effect(settings: &Settings) -> Vec<(String, &'static str)> {
    let (cluster, named) = (Agreement::of(settings), &settings.named);
    let overruled = named.differing(&cluster).into_iter().map(|setting| {
        let remedy =
            "another server has changed it since: remove the setting on this server, or set it to the cluster's value";
        (setting.difference(&cluster, &named.values), remedy)
    });
    let families = values::families(&cluster.cluster_cidr);
    let masks = [(Setting::MaskIpv4, true), (Setting::MaskIpv6, false)].into_iter();
    let moot = masks.filter(|(mask, ipv4)| named.has(*mask) && !families.contains(ipv4)).map(|(mask, _)| {
        (format!("--{}: --cluster-cidr has no range of this family", mask.flag()), "remove the setting")
    });
    overruled.chain(moot).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_record_has_an_api_address_only_when_one_is_set() {
        let record = serde_json::to_string(&Agreement::default()).unwrap();
        assert!(!record.contains("apiAddress"), "{record}");
        let set = Agreement { api_address: vec![[192, 0, 2, 9].into()], ..serde_json::from_str(&record).unwrap() };
        assert_eq!(serde_json::from_value::<Agreement>(serde_json::to_value(&set).unwrap()).unwrap(), set);
    }

    #[test]
    fn the_domain_of_running_pods_is_recognized() {
        let dir = tempfile::tempdir().unwrap();
        let pod = dir.path().join("agent/pods/uid");
        std::fs::create_dir_all(&pod).unwrap();
        std::fs::write(pod.join("resolv.conf"), "search default.svc.example.org svc.example.org example.org\n")
            .unwrap();
        assert!(pods_search(dir.path(), "example.org") && !pods_search(dir.path(), "org"));
    }
}
