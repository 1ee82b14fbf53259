//! New claims that begin with a backup. The PersistentVolume is created only when its folder is complete.

use coracle_apimachinery::client::resource::{PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES};
use coracle_apimachinery::client::{Key, PatchKind};
use coracle_apimachinery::quantity::{self, Notation, Quantity};
use coracle_apimachinery::volume::{BACKUP_SOURCE, FORMER_COPIES, backup_source};
use coracle_controller_runtime::EventType;
use coracle_controllers::local_path::{
    NAME, SELECTED_NODE, Site, class_of, may_be_withheld, requested_size, volume_name,
};
use coracle_volume_types::{ASIDE_PREFIX, Action, Blank};
use futures::FutureExt;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use serde_json::json;

use crate::catalog::NoBackup;
use crate::cluster::{Cluster, Failure, Outcome, unless_existing};
use crate::former::encode;
use crate::record::{Choice, Claim, Restore, Source, Status};
use crate::refusal::Refusal;
use crate::restore::describe;
use crate::run::Run;
use crate::switch::{Content, Target};
use crate::unclaimed::Unclaimed;
use crate::volume::{FormerCopy, annotation, place};

/// On such a claim: a time in RFC 3339, or the ID of a backup.
pub const RESTORE_AT: &str = "coracle.io/restore-at";
/// On a claim that `coracle volume restore --as` has created: the uid of that operation.
const CREATED_BY: &str = "coracle.io/created-by";

/// Well below the age at which the diagnosis takes a restore for stalled.
const EVENT_INTERVAL: std::time::Duration = std::time::Duration::from_secs(300);

impl Choice {
    /// Reads a time in RFC 3339, or at least 8 characters of an ID.
    pub fn parse(text: &str) -> Option<Self> {
        let is_id =
            (8..=64).contains(&text.len()) && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
        if is_id { Some(Self::Id(text.to_owned())) } else { text.parse().ok().map(Self::At) }
    }
}

/// The claim whose backups fill this one: that of its `dataSourceRef`, or its predecessor that a restored snapshot lacks.
fn source_of(claim: &PersistentVolumeClaim, unclaimed: &Unclaimed) -> Option<Claim> {
    let own = Claim { namespace: claim.metadata.namespace.clone()?, name: claim.metadata.name.clone()? };
    match backup_source(claim) {
        Some(name) => Some(Claim { name: name.to_owned(), ..own }),
        None => (may_be_withheld(claim) && unclaimed.lists(&own)).then_some(own),
    }
}

impl Cluster {
    /// Whether the claim is ready for its volume: its class does not wait for a pod, or that has got a node.
    pub fn awaits_backup(&self, claim: &PersistentVolumeClaim, unclaimed: &Unclaimed) -> bool {
        let class = self.class(claim);
        let waits = class.volume_binding_mode.as_deref() == Some("WaitForFirstConsumer");
        source_of(claim, unclaimed).is_some()
            && class.provisioner == NAME
            && claim.metadata.deletion_timestamp.is_none()
            && claim.spec.as_ref().is_some_and(|spec| spec.volume_name.as_ref().is_none_or(String::is_empty))
            && (!waits || annotation(&claim.metadata.annotations, SELECTED_NODE).is_some())
            && self.volumes.get(&Key::new("", &volume_name(claim))).is_none()
    }

    /// Whether the failure of a fill no longer describes its claim.
    pub fn is_fill_outdated(&self, claim: &Claim, uid: &str, status: &Status) -> bool {
        let Ok(PersistentVolumeClaim { metadata, spec, .. }) = self.request(claim) else { return true };
        metadata.uid.as_deref() != Some(uid)
            || metadata.deletion_timestamp.is_some()
            || spec.and_then(|spec| spec.volume_name).is_some_and(|name| !name.is_empty())
            || (status.awaits_choice && annotation(&metadata.annotations, RESTORE_AT).is_some())
    }
}

impl Run {
    pub async fn fill(&self, claim: &Claim, uid: &str) -> Outcome {
        let _reservation = self.reserve(std::slice::from_ref(claim)).await;
        self.fill_reserved(claim, uid).await
    }

    async fn fill_reserved(&self, claim: &Claim, uid: &str) -> Outcome {
        let result = self.attempts(&|| self.fill_once(claim, uid).boxed()).await;
        let has_volume = |request: PersistentVolumeClaim| {
            let volume = self.cluster.volumes.get(&Key::new("", &volume_name(&request)));
            request.metadata.uid.as_deref() == Some(uid) && volume.is_some()
        };
        let message = match &result {
            Ok(()) if self.cluster.request(claim).is_ok_and(has_volume) => return self.settle(claim, Some(uid)).await,
            Ok(()) => return result,
            Err(failure @ (Failure::NoBackup(_) | Failure::Claim(_))) => failure.to_string(),
            Err(_) => "the backup cannot be restored; `coracle status` shows the cause to an administrator".to_owned(),
        };
        self.cluster.event(claim, EventType::Warning, "ProvisioningFailed", message);
        result
    }

    async fn fill_once(&self, claim: &Claim, uid: &str) -> Outcome {
        let cluster = &self.cluster;
        let (unclaimed, request) = (cluster.unclaimed().await?, cluster.request(claim)?);
        let is_due = request.metadata.uid.as_deref() == Some(uid) && cluster.awaits_backup(&request, &unclaimed);
        let (true, Some(source)) = (is_due, source_of(&request, &unclaimed)) else { return Ok(()) };
        let choice = annotation(&request.metadata.annotations, RESTORE_AT).map_or(Some(Choice::Newest), Choice::parse);
        let invalid = || {
            Failure::Claim(format!("{RESTORE_AT}: expected a time such as 2026-01-31T18:00:00Z, or the ID of a backup"))
        };
        let (choice, class) = (choice.ok_or_else(invalid)?, cluster.class(&request));
        let node = match annotation(&request.metadata.annotations, SELECTED_NODE) {
            Some(node) if cluster.has_node(node) => node.to_owned(),
            Some(_) => {
                // The scheduler chooses again.
                let patch = json!({"metadata": {"uid": uid, "annotations": {SELECTED_NODE: null}}});
                cluster.api.patch(&PERSISTENT_VOLUME_CLAIMS, &claim.key(), "", PatchKind::Merge, &patch).await?;
                return Ok(());
            }
            None => self.repository_node().await?,
        };
        let site =
            Site::new(&cluster.api, &request, &class, &node).await.map_err(|error| match Failure::from(error) {
                Failure::Refused(Refusal::Provisioner(why)) => Failure::Claim(why),
                other => other,
            })?;
        let (name, found) = (volume_name(&request), cluster.inspect(&node, place(&site)).await?);
        let mut volume = site.volume(&request, &class, &cluster.node(&node)?, &found.path, None)?;
        cluster.require_own_folder(&name, &node, &found.path)?;
        // A `pathPattern` can lead to the data of an earlier claim, which every attempt sets aside under the same name.
        let (aside, base, since) = (format!("{ASIDE_PREFIX}{name}"), site.base.clone(), Timestamp::now());
        let earlier = FormerCopy {
            node: node.clone(),
            base,
            aside,
            folder: None,
            since,
            expires: None,
            exchange: None,
            interim: false,
        };
        let has_earlier = async || Outcome::Ok(cluster.inspect(&node, earlier.place(&earlier.aside)).await?.exists);
        // Only complete data gets the name. After a restore of the cluster's state, it may be newer than any backup.
        let (kind, what) = match found.exists && (site.folder.contains(&name) || has_earlier().await?) {
            true => (EventType::Normal, "the data that its node already had".to_owned()),
            false => {
                let target = Target { site, path: found.path, is_in_place: false };
                Box::pin(self.obtain(&request, &source, &choice, &target, &earlier.aside)).await?
            }
        };
        if has_earlier().await? {
            volume["metadata"]["annotations"][FORMER_COPIES] = encode(std::slice::from_ref(&earlier));
        }
        // Also for a claim that is gone by now, since only a volume's deletion removes the folder.
        unless_existing(cluster.api.create(&PERSISTENT_VOLUMES, "", &volume).await)?;
        cluster.event(claim, kind, "Restored", format!("The volume has {what}"));
        self.result(format!("{claim} on node {node} has {what}"));
        Ok(())
    }

    /// Puts the data in its place, and describes it.
    async fn obtain(
        &self,
        request: &PersistentVolumeClaim,
        source: &Claim,
        choice: &Choice,
        target: &Target,
        aside: &str,
    ) -> Outcome<(EventType, String)> {
        let (cluster, Target { site, path, .. }) = (&self.cluster, target);
        let (claim, node) =
            (&Claim { name: request.metadata.name.clone().unwrap_or_default(), ..source.clone() }, &site.node);
        let all = self.backups_of(node, source).await?;
        if all.is_some() {
            cluster.update_state(&|state| state.sought_by = None).await?;
        }
        let backup = match self.choose(all.as_deref().unwrap_or_default(), source, choice, true).await {
            // The first deployment of a manifest that later restores itself.
            Err(Failure::NoBackup(NoBackup::None(_))) if source == claim && *choice == Choice::Newest => None,
            chosen => Some(chosen?),
        };
        // Tenants cause fills, and an `fsGroup` on the new volume would open files that their pods cannot read on the host.
        if self.name.starts_with("fill-") && backup.as_ref().is_some_and(|backup| backup.mount_point.is_some()) {
            return Err(Failure::Claim(format!(
                "only an administrator restores the backup of a local or hostPath volume: delete this claim, and run \
                 `coracle volume restore {source} --as {}`",
                claim.name
            )));
        }
        if source == claim && *choice == Choice::Newest {
            let listing = all.as_deref().unwrap_or_default();
            if let Some(objection) = Box::pin(cluster.objection(claim, backup.as_ref(), listing)).await? {
                self.status.lock().awaits_choice = true;
                return Err(Failure::Claim(objection));
            }
        }
        let quota = requested_size(request).map_or(0, |size| u64::try_from(quantity::value(size)).unwrap_or(0));
        let blank = Blank { place: place(site), quota, needed: backup.as_ref().map_or(0, |backup| backup.bytes) };
        let workspace = self.open(node, vec![blank]).await?;
        let announce = async {
            loop {
                let message = format!("Restoring a backup of {} on node {node}", source.name);
                cluster.event(claim, EventType::Normal, "Restoring", message);
                tokio::time::sleep(EVENT_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            downloaded = Box::pin(self.download(&workspace, backup.as_ref())) => downloaded?,
            never = announce => never,
        }
        cluster.require_own_folder("", node, path)?;
        cluster.call(node, "", Action::SetAside { place: place(site), aside: aside.to_owned() }).await?;
        self.put(target, &Content::Prepared { workspace, is_same: false }, &format!("{aside}-late")).await?;
        self.add_backups(backup.as_slice());
        Ok(match (backup, all) {
            (Some(backup), _) => (EventType::Normal, describe(&backup)),
            (None, Some(_)) => {
                (EventType::Normal, "an empty directory, because the repository has no backup of it".to_owned())
            }
            (None, None) => {
                cluster.update_state(&|state| state.sought_by = Some(claim.clone())).await?;
                let what = "an empty directory, because no repository exists yet; if one should, check backup-to or volume-backup";
                (EventType::Warning, what.to_owned())
            }
        })
    }

    /// Restores claims, of which those with unclaimed backups need no volume yet.
    pub async fn restore_or_create(&self, order: &Restore) -> Outcome {
        let cluster = &self.cluster;
        // The cluster may be filling one of them by itself.
        drop(self.reserve(&order.claims).await);
        let unclaimed = self.attempts(&|| cluster.unclaimed().boxed()).await?;
        let noted = |claim: &Claim, key: &str| cluster.request(claim).ok()?.metadata.annotations?.remove(key);
        let (new, bound): (Vec<_>, Vec<_>) = order.claims.iter().cloned().partition(|claim| {
            let is_lacking = unclaimed.lists(claim) && cluster.bound(claim).is_err();
            matches!(order.source, Source::Backup(_))
                && (is_lacking || noted(claim, CREATED_BY).as_ref() == Some(&self.uid))
        });
        for claim in new {
            // They shared pods, so they need one node.
            let node_of =
                |it: &Claim| cluster.volume(it).ok().map(|it| it.site.node).or_else(|| noted(it, SELECTED_NODE));
            let common = order.claims.iter().filter_map(node_of).find(|node| cluster.is_ready(node));
            let one = Restore { claims: vec![claim.clone()], node: order.node.clone().or(common), ..order.clone() };
            Box::pin(self.restore_as(&one, &claim.name)).await?;
        }
        if bound.is_empty() {
            return Ok(());
        }
        Box::pin(self.restore(&Restore { claims: bound, ..order.clone() }, false)).await
    }

    /// Creates a claim from a backup of another, which need not exist any more.
    pub async fn restore_as(&self, order: &Restore, name: &str) -> Outcome {
        let ([source], Source::Backup(choice)) = (&order.claims[..], &order.source) else {
            return Err(Failure::Refused(Refusal::NotOneSource));
        };
        let claim = Claim { name: name.to_owned(), ..source.clone() };
        let _reservation = self.reserve(std::slice::from_ref(&claim)).await;
        let uid = self.attempts(&|| self.create_claim(source, &claim, choice, order.node.as_deref()).boxed()).await?;
        self.fill_reserved(&claim, &uid).await
    }

    async fn create_claim(
        &self,
        source: &Claim,
        claim: &Claim,
        choice: &Choice,
        node: Option<&str>,
    ) -> Outcome<String> {
        let cluster = &self.cluster;
        let existing = cluster.request(claim).ok();
        if let Some(request) = &existing {
            if annotation(&request.metadata.annotations, CREATED_BY) == Some(&self.uid) {
                return Ok(request.metadata.uid.clone().unwrap_or_default());
            }
            // An application that was deployed again has brought its own claim.
            let unclaimed = cluster.unclaimed().await?;
            let is_waiting = unclaimed.lists(claim) && cluster.bound(claim).is_err();
            if !is_waiting || source_of(request, &unclaimed).as_ref() != Some(source) {
                return Err(Failure::Refused(Refusal::ClaimExists(claim.clone())));
            }
            if cluster.class(request).provisioner != NAME {
                return Err(Failure::Refused(Refusal::ForeignClass(class_of(request).to_owned())));
            }
        }
        let (mut node, is_arbitrary) = match (node, cluster.volume(source)) {
            (Some(node), _) => (cluster.node(node).map(|_| node.to_owned())?, false),
            (None, Ok(volume)) if cluster.is_ready(&volume.site.node) => (volume.site.node, false),
            _ => (cluster.choose_node(&[], "").await?.ok_or(Failure::Refused(Refusal::NoNodeForClaim))?, true),
        };
        let backup =
            self.choose(&self.backups_of(&node, source).await?.unwrap_or_default(), source, choice, false).await?;
        // Its pods may not exist yet, and only that node is known to have admitted them.
        if let Some(former) = backup.node.as_ref().filter(|former| is_arbitrary && cluster.is_ready(former))
            && cluster.obstacle(&[], former).await?.is_none()
            && cluster.responds(former).await
        {
            node.clone_from(former);
        }
        let annotations = json!({SELECTED_NODE: node, RESTORE_AT: backup.id, CREATED_BY: self.uid});
        if let Some(request) = existing {
            let patch = json!({"metadata": {"uid": request.metadata.uid, "annotations": annotations}});
            let patched =
                cluster.api.patch(&PERSISTENT_VOLUME_CLAIMS, &claim.key(), "", PatchKind::Merge, &patch).await?;
            return Ok(patched.uid.to_string());
        }
        let class = cluster.local_class(&backup.storage_class);
        let class = class.ok_or_else(|| Refusal::ForeignClass(backup.storage_class.clone()))?;
        // Nothing enforces the capacity of a `local` or `hostPath` volume, but a quota may enforce that of the new one.
        let least = if backup.mount_point.is_some() { backup.bytes.saturating_add(backup.bytes / 4) } else { 0 };
        let size = i64::try_from(backup.capacity.max(least).max(1)).unwrap_or(i64::MAX);
        let size = Quantity::from_int(size, Notation::Binary);
        let original = cluster.request(source).ok().filter(|_| class == backup.storage_class);
        let modes = original.and_then(|original| original.spec?.access_modes);
        let wanted = json!({
            "metadata": {"name": claim.name, "annotations": annotations},
            "spec": {
                "accessModes": modes.unwrap_or_else(|| vec!["ReadWriteOnce".to_owned()]),
                "storageClassName": class, "resources": {"requests": {"storage": size.to_string()}},
                "dataSourceRef": {"apiGroup": BACKUP_SOURCE.0, "kind": BACKUP_SOURCE.1, "name": source.name},
            },
        });
        Ok(cluster.api.create(&PERSISTENT_VOLUME_CLAIMS, &claim.namespace, &wanted).await?.uid.to_string())
    }
}
