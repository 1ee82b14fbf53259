//! Gives a volume another folder: the common end of restores and moves.
//!
//! While the volume is held, no pod starts on it. On its own node the folders are exchanged. Elsewhere the new folder is put in
//! place first, and one write then changes the node and records the old folder, so exactly one is current at any time.

use coracle_apimachinery::client::resource::PERSISTENT_VOLUMES;
use coracle_apimachinery::client::{Key, PatchKind};
use coracle_apimachinery::volume::{FORMER_COPIES, HELD_BY};
use coracle_controllers::local_path::{Site, relocation};
use coracle_volume_types::{ASIDE_PREFIX, Action, Blank, LEASE, Place, Reply};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::PersistentVolume;
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::cluster::{Failure, Outcome};
use crate::former::encode;
use crate::host::is_staging;
use crate::node::{Workspace, unexpected};
use crate::pods::{Tie, User};
use crate::record::{Claim, NAMESPACE};
use crate::refusal::Refusal;
use crate::run::{POLL_INTERVAL, Run};
use crate::volume::{FormerCopy, SWITCHED_BY, Volume, interim_mark, place};

/// Former copies of a volume that do not expire.
const KEPT_MAX: usize = 8;
/// How long the source of a move stays.
const MOVED_KEPT: SignedDuration = SignedDuration::from_hours(24);

/// The next folder of a volume.
pub(crate) struct Target {
    pub site: Site,
    pub path: String,
    /// It is the present one.
    pub is_in_place: bool,
}

/// Where its data is.
pub(crate) enum Content {
    /// In the first folder of the workspace. `is_same`: it equals the volume's.
    Prepared {
        workspace: Workspace,
        is_same: bool,
    },
    Former(FormerCopy),
    /// At the target already.
    Found,
}

impl Target {
    pub fn blank(&self, volume: &Volume, needed: u64) -> Blank {
        Blank { place: place(&self.site), quota: if volume.is_host { 0 } else { volume.capacity() }, needed }
    }
}

/// A name that no other folder has.
pub(crate) fn aside_name(volume: &str) -> String {
    let (volume, unique) = (volume.get(..100).unwrap_or(volume), coracle_apimachinery::names::generate(""));
    format!("{ASIDE_PREFIX}{volume}-{}-{unique}", Timestamp::now().strftime("%Y%m%dT%H%M%SZ"))
}

impl Run {
    /// Whether this operation has switched the volume, also under another leader.
    pub fn has_switched(&self, volume: &Volume) -> bool {
        volume.switched_by() == Some(&self.uid)
    }

    /// The volume's place on a node: its own if that exists, that in `base`, or that which a new volume would get.
    /// A replicated volume gets a folder of this operation, since its export replaces the usual one.
    pub async fn target(&self, volume: &Volume, node: &str, base: Option<&str>) -> Outcome<Target> {
        let (cluster, own) = (&self.cluster, &volume.site);
        // A half-restored group cannot be released, so repeating its restore needs room.
        let most = if self.status.lock().is_holding { 2 * KEPT_MAX } else { KEPT_MAX };
        if volume.former_copies().iter().filter(|copy| copy.expires.is_none() && copy.exchange.is_none()).count()
            >= most
            && base.is_none()
        {
            return Err(Failure::Refused(Refusal::TooManyCopies { claim: volume.claim.clone(), most }));
        }
        cluster.require_own_folder(volume.name(), &own.node, &volume.path())?;
        // The pods of a volume above it could also replace the new folder by a link.
        if volume.is_host
            && let Some((other, _)) = cluster.overlapping(volume)?.pop()
        {
            return Err(Refusal::Overlap { path: volume.path(), volume: other, is_released: false }.into());
        }
        let has_copies = volume.record().is_some();
        let present = match !has_copies && (own.is_shared || own.node == node) {
            true => Some(cluster.inspect(node, volume.place()).await?),
            false => None,
        };
        let base = match base {
            Some(base) => base.to_owned(),
            None if own.is_shared || volume.is_host || present.as_ref().is_some_and(|found| found.exists) => {
                own.base.clone()
            }
            None => Site::new(&cluster.api, &volume.request, &cluster.class(&volume.request), node).await?.base,
        };
        let folder = if has_copies { format!("{:.100}-{:.8}", volume.name(), self.uid) } else { own.folder.clone() };
        let site = Site { node: node.to_owned(), base, folder, is_shared: own.is_shared };
        let path = cluster.inspect(node, place(&site)).await?.path;
        cluster.require_own_folder(volume.name(), node, &path)?;
        Ok(Target { is_in_place: present.is_some_and(|found| found.path == path), site, path })
    }

    pub async fn hold(&self, claims: &[Claim]) -> Outcome {
        for claim in claims {
            self.cluster.annotate(&self.cluster.volume(claim)?.object, json!({HELD_BY: self.name})).await?;
        }
        Ok(())
    }

    /// The volumes that this operation holds.
    pub fn held_volumes(&self) -> Vec<Volume> {
        let marked: Vec<_> =
            self.cluster.volumes.read().iter().filter(|volume| volume.mentions(HELD_BY)).cloned().collect();
        let of_claim = |object: PersistentVolume| {
            let owner = object.spec?.claim_ref?;
            self.cluster.volume(&Claim { namespace: owner.namespace?, name: owner.name? }).ok()
        };
        marked
            .iter()
            .filter_map(|object| of_claim(object.decode().ok()?))
            .filter(|it| it.holder() == Some(&self.name))
            .collect()
    }

    pub async fn end_holds(&self) -> Outcome {
        for volume in self.held_volumes() {
            self.cluster.annotate(&volume.object, json!({HELD_BY: null})).await?;
        }
        Ok(())
    }

    /// The node of a volume that shares a pod with the claims and that this operation has switched. They must follow it.
    pub fn followed_node(&self, claims: &[Claim]) -> Option<String> {
        self.followed_volumes(claims).into_iter().next().map(|volume| volume.site.node)
    }

    /// The volumes of the claims' pods that this operation has switched, once for each pod.
    pub fn followed_volumes(&self, claims: &[Claim]) -> Vec<Volume> {
        let pods = self.cluster.pods_of(claims, Tie::Node).found;
        let volumes = pods.iter().flat_map(|pod| self.cluster.local_volumes(pod));
        volumes.filter(|volume| self.has_switched(volume)).collect()
    }

    /// Refuses volumes that a failed restore has left in a mixed state.
    pub fn require_free(&self, volumes: &[Volume]) -> Outcome {
        let exists =
            |name: &&str| *name != self.name && self.cluster.config_maps.get(&Key::new(NAMESPACE, name)).is_some();
        match volumes.iter().find_map(|volume| volume.holder().filter(exists)) {
            Some(other) => Err(Failure::Refused(Refusal::Held(other.to_owned()))),
            None => Ok(()),
        }
    }

    /// Whether an interrupted attempt of the operation with this uid has made an exchange in place. If the volume is to go
    /// to the node `destination`, another one that does not respond is taken to have made none.
    pub async fn has_exchanged(&self, volume: &Volume, uid: &str, destination: Option<&str>) -> Outcome<bool> {
        for copy in volume.former_copies() {
            let Some((_, inode)) = copy.exchange.as_ref().filter(|(operation, _)| operation == uid) else {
                continue;
            };
            let is_here = volume.site.is_shared || copy.node == volume.site.node;
            if !is_here && uid != self.uid {
                continue;
            }
            // A node that is merely silent may still reach a shared folder, so only the deletion of its Node dispenses with it.
            if volume.site.is_shared && self.cluster.nodes.get(&Key::new("", &copy.node)).is_none() {
                let found = self.cluster.inspect(&self.cluster.any_node(&[]).await?, volume.place()).await?.inode;
                let unseen = || Failure::Refused(Refusal::ShareNotMounted(volume.name().to_owned()));
                if found.ok_or_else(unseen)? == *inode {
                    return Ok(true);
                }
                continue;
            }
            let is_dispensable = !volume.site.is_shared && destination.is_some_and(|node| node != copy.node);
            if is_dispensable && self.cluster.is_silent(&copy.node).await {
                continue;
            }
            // That attempt may still be syncing, and exchange afterwards.
            self.bounded(&copy.node, uid, Action::Close).await?;
            if is_here && is_staging(&copy.base) && self.cluster.unpack(volume).await? {
                return Ok(true);
            }
            if is_here && self.cluster.inspect(&copy.node, volume.place()).await?.inode == Some(*inode) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// The volume must be held, and its pods stopped.
    pub async fn switch(&self, volume: &Volume, target: &Target, content: &Content) -> Outcome {
        let (cluster, node, now) = (&self.cluster, &target.site.node, Timestamp::now());
        let interim = volume.switched_by() == Some(&interim_mark(&self.uid));
        let copy_at = |site: &Site, is_pending: bool, expires| FormerCopy {
            node: site.node.clone(),
            base: site.base.clone(),
            aside: aside_name(volume.name()),
            folder: is_pending.then(|| site.folder.clone()),
            since: now,
            expires,
            exchange: None,
            interim,
        };

        let mut copies = self.held(volume).await?.former_copies();
        let record = async |copies: &[FormerCopy], more: &[&FormerCopy]| {
            let all: Vec<_> = copies.iter().chain(more.iter().copied()).cloned().collect();
            cluster.annotate(&volume.object, json!({FORMER_COPIES: encode(&all)})).await
        };
        let (replaced, mut unfinished) = (copy_at(&target.site, false, None), None);
        if !target.is_in_place && !matches!(content, Content::Found) {
            // What lies there is set aside first, so that it is never taken for this operation's own leftover.
            let is_there = |copy: &FormerCopy| copy.node == *node && copy.folder.as_ref() == Some(&target.site.folder);
            if !copies.iter().any(is_there) {
                copies.push(copy_at(&target.site, true, None));
            }
            record(&copies, &[]).await?;
            for copy in std::mem::take(&mut copies) {
                let is_met = is_there(&copy)
                    && cluster.inspect(node, copy.place(&target.site.folder)).await?.path == target.path;
                copies.extend(if is_met {
                    cluster.advance(volume.name(), &copy, node, None, None).await?
                } else {
                    Some(copy)
                });
            }
            unfinished = Some(copy_at(&target.site, true, matches!(content, Content::Prepared { .. }).then_some(now)));
        }
        let new = match content {
            Content::Prepared { workspace, .. } => workspace.folders.first().and_then(|path| path.rsplit_once('/')),
            Content::Former(copy) => Some((copy.base.as_str(), copy.aside.as_str())),
            Content::Found => None,
        };
        let inode = match new.map(|(base, folder)| Place { base: base.to_owned(), folder: folder.to_owned() }) {
            Some(new) => cluster.inspect(node, new).await?.inode,
            None => None,
        };
        let intended = FormerCopy { exchange: Some((self.uid.clone(), inode.unwrap_or(0))), ..replaced.clone() };
        record(&copies, &[&intended].into_iter().chain(&unfinished).collect::<Vec<_>>()).await?;
        let has_replaced = self.put(target, content, &replaced.aside).await?;
        if is_staging(&target.site.base) && !cluster.unpack(volume).await? {
            return Err(Failure::Interrupted(format!("the restored data of {} has disappeared", volume.claim)));
        }
        copies.retain(|copy| !matches!(content, Content::Former(used) if used.aside == copy.aside));
        copies.extend(has_replaced.then_some(replaced));
        let (mut patch, current) = (json!({}), self.held(volume).await?);
        if !target.is_in_place {
            let is_same = matches!(content, Content::Prepared { is_same: true, .. });
            if is_same {
                copies.iter_mut().for_each(|copy| copy.expires = copy.expires.map(|_| now));
            }
            if current.filled_record().is_none() {
                copies.push(copy_at(&volume.site, true, now.checked_add(MOVED_KEPT).ok().filter(|_| is_same)));
            }
            let class = cluster.class(&volume.request);
            let wanted =
                target.site.volume(&volume.request, &class, &cluster.node(node)?, &target.path, Some(volume.name()))?;
            patch = relocation(&current.object, &wanted);
        }
        patch["metadata"]["annotations"][FORMER_COPIES] = encode(&copies);
        patch["metadata"]["annotations"][SWITCHED_BY] = self.uid.as_str().into();
        patch["metadata"]["resourceVersion"] = json!(current.object.metadata.resource_version);
        cluster.api.patch(&PERSISTENT_VOLUMES, &Key::new("", volume.name()), "", PatchKind::Merge, &patch).await?;
        // The scheduler may have bound one before it saw the hold.
        for User { object, .. } in cluster.users(std::slice::from_ref(&volume.claim)) {
            if !target.site.is_shared
                && object.deleting.is_none()
                && object.node.as_deref().is_some_and(|own| own != node)
            {
                cluster.delete_pod(&object.key, &object.uid, 1).await?;
            }
        }
        Ok(())
    }

    /// Returns whether something was set aside. A node tears a stopped pod's volumes down a moment later.
    pub async fn put(&self, target: &Target, content: &Content, aside: &str) -> Outcome<bool> {
        let (begun, aside) = (Instant::now(), aside.to_owned());
        let workspace = match content {
            Content::Found => return Ok(false),
            Content::Prepared { workspace, .. } => workspace.clone(),
            Content::Former(_) => self.open(&target.site.node, Vec::new()).await?,
        };
        loop {
            let action = match content {
                Content::Former(copy) => {
                    Action::Revert { place: place(&target.site), from: copy.aside.clone(), aside: aside.clone() }
                }
                _ => Action::Commit { aside: aside.clone() },
            };
            match self.cluster.work(&workspace, action).await {
                Ok(Reply::Placed { has_replaced }) => return Ok(has_replaced),
                Err(Failure::InUse(_)) if begun.elapsed() < LEASE / 4 => sleep(POLL_INTERVAL).await,
                other => return other.and(Err(unexpected())),
            }
        }
    }

    /// The volume as the API has it, if this operation still holds it in the same place.
    async fn held(&self, volume: &Volume) -> Outcome<Volume> {
        let object = self.cluster.api.get(&PERSISTENT_VOLUMES, &Key::new("", volume.name())).await?;
        let now = Volume::new(object, volume.request.clone())
            .filter(|now| now.holder() == Some(&self.name) && now.site == volume.site)
            // An import begins without a change of the place.
            .filter(|now| now.record().is_some() == volume.record().is_some());
        now.ok_or_else(|| Failure::Interrupted(format!("the volume of {} was changed meanwhile", volume.claim)))
    }
}
