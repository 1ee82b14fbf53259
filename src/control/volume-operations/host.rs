//! `local` and `hostPath` volumes that an administrator has provided.
//!
//! Their path comes from the PersistentVolume alone, which tenants cannot write, and never changes. No operation moves them.
//! Their folder may be a mount point, which a restore can only fill while it is empty.

use std::collections::BTreeSet;
use std::path::Path;

use coracle_apimachinery::client::resource::{NODES, PERSISTENT_VOLUMES};
use coracle_apimachinery::client::{JSON, Key};
use coracle_apimachinery::selector;
use coracle_controllers::local_path::Site;
use coracle_volume_types::{Action, Contents, DATA_SEEN, HostFolder, LEASE, Reply, Request, STAGING, WORK};
use http::Method;
use k8s_openapi::api::core::v1::{NodeSelector, PersistentVolume};
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};

use crate::catalog::Backup;
use crate::cluster::{Cluster, Failure, Outcome, decode};
use crate::node::unexpected;
use crate::record::{Claim, Operation, Order};
use crate::refusal::Refusal;
use crate::run::POLL_INTERVAL;
use crate::skipped::{self, Reason};
use crate::volume::{Volume, WANTED, annotation};

/// On a volume whose affinity does not name one node: the node that has its data.
pub const NODE: &str = "coracle.io/backup-node";
/// Beside [`DATA_SEEN`]: [`HostFolder::installed`] of the last machine whose folder was backed up, restored or listed as unknown.
pub(crate) const SEEN_BY: &str = "coracle.io/data-seen-by";

/// The folder of any volume that can be backed up.
pub fn site(volume: &PersistentVolume) -> Option<Site> {
    locate(volume).ok().map(|(site, _)| site)
}

/// The folder of a volume, and whether an administrator has provided it.
pub(crate) fn locate(volume: &PersistentVolume) -> Result<(Site, bool), Reason> {
    if let Some(site) = Site::of(volume) {
        return Ok((site, false));
    }
    let path = path(volume)?;
    let (base, folder) = path.rsplit_once('/').ok_or(Reason::NoDirectory)?;
    let node = annotation(&volume.metadata.annotations, NODE).or_else(|| sole_node(volume)).ok_or(Reason::NoNode)?;
    let base = if base.is_empty() { "/" } else { base };
    Ok((Site { node: node.to_owned(), base: base.to_owned(), folder: folder.to_owned(), is_shared: false }, true))
}

/// In normal form.
fn path(volume: &PersistentVolume) -> Result<String, Reason> {
    let spec = volume.spec.as_ref().ok_or(Reason::NoDirectory)?;
    let path = match (&spec.local, &spec.host_path) {
        _ if spec.volume_mode.as_deref() == Some("Block") => return Err(Reason::Block),
        _ if spec.csi.is_some() => return Err(Reason::Csi),
        _ if spec.nfs.is_some() => return Err(Reason::Nfs),
        (Some(local), _) => &local.path,
        (_, Some(host)) if host.type_.as_deref().is_none_or(|it| it.is_empty() || it.starts_with("Dir")) => &host.path,
        _ => return Err(Reason::NoDirectory),
    };
    let parts: Vec<_> = path.split('/').filter(|part| !["", "."].contains(part)).collect();
    if !path.starts_with('/') || parts.is_empty() || parts.contains(&"..") {
        return Err(Reason::NoDirectory);
    }
    Ok(format!("/{}", parts.join("/")))
}

fn affinity(volume: &PersistentVolume) -> Option<&NodeSelector> {
    volume.spec.as_ref()?.node_affinity.as_ref()?.required.as_ref()
}

/// The node that the affinity names, if it admits no other.
fn sole_node(volume: &PersistentVolume) -> Option<&str> {
    let [term] = &affinity(volume)?.node_selector_terms[..] else { return None };
    let mut requirements = term.match_fields.iter().chain(&term.match_expressions).flatten();
    requirements.find_map(|it| match (it.key.as_str(), it.operator.as_str(), it.values.as_deref()?) {
        ("metadata.name" | "kubernetes.io/hostname", "In", [name]) => Some(name.as_str()),
        _ => None,
    })
}

/// Whether this is the base of [`Volume::staging`].
pub(crate) fn is_staging(base: &str) -> bool {
    Path::new(base).ends_with(STAGING.0)
}

/// Why a restore must not write to the folder. `is_forced`: an administrator accepts another disk than that of the backup.
pub(crate) fn refusal(
    volume: &Volume,
    folder: &HostFolder,
    backup: Option<&Backup>,
    is_unattended: bool,
    is_forced: bool,
) -> Option<Refusal> {
    let (claim, node, path) = (volume.claim.clone(), volume.site.node.clone(), volume.path());
    let has_files = matches!(folder.contents, Contents::Files | Contents::Unfinished);
    if has_files && folder.is_fixed {
        return Some(Refusal::MountPointHasFiles { claim, node, path });
    }
    if has_files && is_unattended {
        return Some(Refusal::FolderHasFiles { claim, node, path });
    }
    // A further mount between that mount point and the folder is no missing disk.
    let mount_point = backup?.mount_point.clone()?;
    let is_mounted = Path::new(&folder.mount_point).starts_with(&mount_point);
    (!is_mounted && (is_unattended || !is_forced)).then_some(Refusal::DiskMissing { claim, node, mount_point })
}

impl Volume {
    /// Whether its pods can run on one node only, whatever is recorded about its data.
    pub(crate) fn is_pinned_host(&self) -> bool {
        self.is_host && sole_node(&self.object).is_some()
    }

    pub(crate) fn data_seen(&self) -> Option<u64> {
        annotation(&self.object.metadata.annotations, DATA_SEEN)?.parse().ok()
    }

    /// Whether its data was last seen on another machine than that of the folder.
    pub(crate) fn is_on_new_machine(&self, folder: &HostFolder) -> bool {
        let known = annotation(&self.object.metadata.annotations, SEEN_BY).and_then(|text| text.parse::<u64>().ok());
        self.data_seen().is_some() && known != Some(folder.installed)
    }

    /// Where a restore completes the data of a folder that cannot be exchanged.
    pub(crate) fn staging(&self) -> Site {
        Site { base: format!("{}/{}", self.path(), STAGING.0), folder: STAGING.1.to_owned(), ..self.site.clone() }
    }
}

impl Cluster {
    pub async fn examine(&self, volume: &Volume) -> Outcome<HostFolder> {
        let action = Action::Examine { place: volume.place(), seen: volume.data_seen() };
        match self.call(&volume.site.node, "", action).await? {
            // The node judges by its clock, which may have been behind at its installation.
            Reply::Examined(folder) if folder.contents == Contents::Empty && volume.is_on_new_machine(&folder) => {
                Ok(HostFolder { contents: Contents::Blank, ..folder })
            }
            Reply::Examined(folder) => Ok(folder),
            _ => Err(unexpected()),
        }
    }

    /// Whether its node runs 08d1eb75, which rejects [`Action::Examine`] as a bad request.
    pub async fn is_too_old_for(&self, volume: &Volume) -> bool {
        let (node, action) = (&volume.site.node, Action::Examine { place: volume.place(), seen: volume.data_seen() });
        let Ok(body) = serde_json::to_vec(&Request { workspace: String::new(), action }) else { return false };
        let path = format!("{}/proxy/coracle/local-path/{WORK}", NODES.object("", node));
        let sent = async {
            self.api.client().send(Method::POST, &path, JSON, body).await.is_err_and(|it| it.code() == Some(400))
        };
        self.is_ready(node) && timeout(LEASE / 4, sent).await.unwrap_or(false) && self.responds(node).await
    }

    /// Whether a recovery on a new machine has yet to judge the claim's folder. A backup would make any files pass for its data.
    pub async fn awaits_recovery(&self, claim: &Claim) -> Outcome<bool> {
        let map = self.config_map(&format!("recover-{}", self.incarnation())).await?;
        Ok(map.as_ref().and_then(Operation::of).is_some_and(|it| {
            matches!(it.order, Order::Recover { is_new_machine: true, .. })
                && !it.is_finished()
                && it.status.pending.as_ref().is_none_or(|all| all.contains(claim))
        }))
    }

    /// From then on, no pod starts on a missing folder, or on the empty one of a later machine.
    pub async fn record_seen(&self, volume: &Volume, folder: &HostFolder) -> Outcome {
        let seen = json!({DATA_SEEN: folder.observed.to_string(), SEEN_BY: folder.installed.to_string()});
        self.annotate(&volume.object, seen).await
    }

    /// Waits until no pod has the folder mounted. A node tears a stopped pod's volumes down a moment later.
    pub async fn examine_unused(&self, volume: &Volume) -> Outcome<HostFolder> {
        let begun = Instant::now();
        loop {
            let folder = self.examine(volume).await?;
            if !folder.is_used || folder.contents == Contents::Missing {
                return Ok(folder);
            }
            if begun.elapsed() > LEASE / 4 {
                return Err(Failure::InUse(format!("a pod still uses {}", volume.path())));
            }
            sleep(POLL_INTERVAL * 4).await;
        }
    }

    /// Finishes the filling of a folder that was empty. Returns whether it has the data.
    pub async fn unpack(&self, volume: &Volume) -> Outcome<bool> {
        match self.examine(volume).await?.contents {
            Contents::Unfinished => {
                self.call(&volume.site.node, "", Action::Unpack { place: volume.place() }).await.map(|_| true)
            }
            contents => Ok(contents == Contents::Files),
        }
    }

    /// The other volumes whose folders are, contain or lie in that of this one, with their paths.
    pub fn overlapping(&self, volume: &Volume) -> Outcome<Vec<(String, String)>> {
        let others: Vec<_> = self.volumes.read().iter().filter(|it| it.key.name() != volume.name()).cloned().collect();
        let (own, mut found) = (volume.path(), Vec::new());
        let top = own.split('/').nth(1).unwrap_or_default();
        for object in others.iter().filter(|it| it.mentions(top)) {
            let other: PersistentVolume = decode(&PERSISTENT_VOLUMES, object)?;
            let Ok(path) = path(&other) else { continue };
            let is_nested = Path::new(&own).starts_with(&path) || Path::new(&path).starts_with(&own);
            if is_nested && admits(self, &other, &volume.site.node) {
                found.push((object.key.name().to_owned(), path));
            }
        }
        Ok(found)
    }

    /// Records the nodes of the volumes whose claims ask for backups.
    pub async fn locate_requested(&self) -> Outcome {
        let wanted = format!("\"{WANTED}\":\"true\"");
        let claims: Vec<_> =
            self.claims.read().iter().filter(|it| it.mentions(&wanted)).map(|it| Claim::of(&it.key)).collect();
        for claim in claims {
            if self.request(&claim).is_ok_and(|it| skipped::choice(&it.metadata) == Some(true)) {
                self.locate_claim(&claim).await?;
            }
        }
        Ok(())
    }

    /// Records the node of a volume that names none: the only one that it admits, or else the only one on which its pods run.
    pub async fn locate_claim(&self, claim: &Claim) -> Outcome {
        let Err(Failure::Refused(Refusal::Unsupported(_, Reason::NoNode))) = self.volume(claim) else { return Ok(()) };
        let (volume, _) = self.bound(claim)?;
        let mut nodes = BTreeSet::from_iter(self.node_names().into_iter().filter(|it| admits(self, &volume, it)));
        if nodes.len() > 1 {
            let users = self.users(std::slice::from_ref(claim));
            let running = || users.iter().filter(|user| user.object.phase() == "Running");
            nodes.retain(|node| running().any(|user| user.object.node.as_deref() == Some(node.as_str())));
        }
        match nodes.first() {
            Some(node) if nodes.len() == 1 => self.annotate(&volume, json!({NODE: node})).await,
            _ => Ok(()),
        }
    }

    /// Makes the folder of that path on another node the volume's. The one on its former node is left alone.
    pub async fn relocate(&self, volume: &Volume, node: &str) -> Outcome<Volume> {
        self.node(node)?;
        if volume.is_pinned_host() || !admits(self, &volume.object, node) {
            return Err(volume.immovable());
        }
        self.annotate(&volume.object, json!({NODE: node})).await?;
        self.volume(&volume.claim)
    }
}

/// Whether pods on the node can mount the volume.
fn admits(cluster: &Cluster, volume: &PersistentVolume, name: &str) -> bool {
    let node = cluster.nodes.get(&Key::new("", name));
    affinity(volume).zip(node).is_none_or(|(affinity, node)| selector::node::matches(affinity, name, &node.labels))
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;
    use crate::testing::{backup, volume};

    #[test]
    fn only_a_directory_of_a_known_node_is_located() {
        let on = |nodes: &[&str]| {
            let term =
                json!({"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": nodes}]});
            json!({"required": {"nodeSelectorTerms": [term]}})
        };
        let local = |path: &str| json!({"local": {"path": path}, "nodeAffinity": on(&["n1"])});
        let cases: [(Value, Result<&str, Reason>); 10] = [
            (local("/mnt//ssd/"), Ok("n1 /mnt ssd")),
            (local("/data"), Ok("n1 / data")),
            (local("/"), Err(Reason::NoDirectory)),
            (local("/mnt/../etc"), Err(Reason::NoDirectory)),
            (json!({"local": {"path": "/dev/sdb"}, "volumeMode": "Block"}), Err(Reason::Block)),
            (json!({"local": {"path": "/data"}, "nodeAffinity": on(&["n1", "n2"])}), Err(Reason::NoNode)),
            (json!({"hostPath": {"path": "/data"}}), Err(Reason::NoNode)),
            (json!({"hostPath": {"path": "/run/a.sock", "type": "Socket"}}), Err(Reason::NoDirectory)),
            (json!({"nfs": {"server": "nas", "path": "/data"}}), Err(Reason::Nfs)),
            (json!({"csi": {"driver": "d", "volumeHandle": "h"}}), Err(Reason::Csi)),
        ];
        for (spec, expected) in cases {
            let found = locate(&serde_json::from_value(json!({"metadata": {}, "spec": spec})).unwrap());
            let found = found.map(|(site, _)| format!("{} {} {}", site.node, site.base, site.folder));
            assert_eq!(found, expected.map(str::to_owned), "{spec}");
        }
    }

    #[test]
    fn a_restore_writes_neither_over_files_unattended_nor_beside_a_missing_disk() {
        let volume = volume("data", &json!({}), &json!({}));
        let saved = backup("06-01T03", crate::volume::Outcome::Consistent);
        let saved = Backup { mount_point: Some("/mnt/ssd".into()), ..saved };
        for (contents, is_fixed, mount_point, is_unattended, is_forced, expected) in [
            (Contents::Files, false, "/mnt/ssd", false, false, ""),
            (Contents::Files, false, "/mnt/ssd", true, true, "has files"),
            (Contents::Files, true, "/mnt/ssd", false, true, "cannot be set aside"),
            (Contents::Blank, true, "/mnt/ssd/db", true, true, ""),
            (Contents::Blank, false, "/", true, true, "no disk mounted at /mnt/ssd"),
            (Contents::Missing, false, "/mnt", false, false, "no disk mounted at /mnt/ssd"),
            (Contents::Missing, false, "/", false, true, ""),
        ] {
            let folder = HostFolder {
                contents,
                is_fixed,
                is_used: false,
                mount_point: mount_point.into(),
                observed: 0,
                installed: 0,
            };
            let found = refusal(&volume, &folder, Some(&saved), is_unattended, is_forced).map(|it| it.to_string());
            assert_eq!(found.is_some(), !expected.is_empty(), "{folder:?}: {found:?}");
            assert!(found.unwrap_or_default().contains(expected), "{folder:?}");
        }
    }
}
