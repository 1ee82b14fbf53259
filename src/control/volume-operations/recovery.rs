//! After a snapshot was restored: finds each volume where it is now, or restores it from its backup.
//!
//! Only a restore on a new machine falls back to backups, as far as [`crate::fallback`] allows. Otherwise a missing volume is reported.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use coracle_apimachinery::client::Key;
use coracle_apimachinery::conditions;
use coracle_apimachinery::failover::is_unseen_since_restore;
use coracle_controller_runtime::ReconcileError;
use coracle_controllers::local_path::Site;
use coracle_controllers::local_path::copies::own_folder;
use coracle_volume_types::Contents;
use coracle_volume_types::deleted::Origin;
use coracle_volume_types::replicated::Record;
use futures::FutureExt;
use futures::future::join_all;
use jiff::Timestamp;
use tokio::time::{Instant, sleep};

use crate::catalog::NoBackup;
use crate::cluster::{Failure, Outcome, listed};
use crate::fallback::{Evidence, have_coexisted, retry_delay};
use crate::former::Scope;
use crate::node::probe;
use crate::pods::{Tie, claims_of};
use crate::record::{Choice, Claim, Restore, Source, Stranded, Undecided, Whereabouts};
use crate::refusal::Refusal;
use crate::replicated::replicas;
use crate::run::{INTERVAL, Run};
use crate::survivors::Kept;
use crate::switch::{Content, Target};
use crate::volume::{FormerCopy, Volume, place};

const SERVER_LABEL: &str = "node-role.kubernetes.io/control-plane";
/// On a new machine, former servers are awaited only for this time.
const SERVER_WAIT: Duration = Duration::from_secs(10);
/// Until a lost node is NotReady and gets no new pods.
const NOT_READY_TIMEOUT: Duration = Duration::from_secs(300);
/// An export that was interrupted takes the next folder, so this many are searched.
const EXPORT_FOLDERS: u32 = 4;
/// Claims that a status records.
const UNRESTORED_MAX: usize = 500;
const UNDECIDED_MAX: usize = 100;
const PENDING_MAX: usize = 2000;

/// The nodes once they had their time to return.
struct Census {
    present: Vec<String>,
    absent: Vec<String>,
    former_servers: Vec<String>,
    /// The absent ones count as lost.
    gives_up_nodes: bool,
}

/// A claim that is not recovered yet.
struct Pending {
    claim: Claim,
    due: Instant,
    downloads: usize,
    /// When the failures began, other than the silence of its node.
    failing_since: Instant,
    cause: String,
}

impl Run {
    pub async fn recover(&self, is_new_machine: bool, wait: Duration, gives_up_nodes: bool) -> Outcome {
        let cluster = &self.cluster;
        if !cluster.all_volumes().any(|volume| volume.is_recovered()) {
            return self.await_search().await;
        }
        let has_repository = cluster.settings.is_enabled() || cluster.stored_access().await?.is_some();
        let gives_up = is_new_machine && has_repository;
        let deadline = Instant::now() + wait;
        let census = self.census(is_new_machine, wait, gives_up_nodes || cluster.situation.is_drill).await;
        self.record_lost_nodes(&census);
        self.attempts(&|| self.save().boxed()).await?;
        let begun = Instant::now();
        let resumed = self.status.lock().pending.clone();
        let is_resumed = resumed.is_some();
        let mut left: Vec<_> = resumed
            .unwrap_or_else(|| cluster.all_volumes().filter(Volume::is_recovered).map(|volume| volume.claim).collect())
            .into_iter()
            .map(|claim| {
                let downloads = self.status.lock().downloads_of(&claim);
                Pending { claim, due: begun, downloads, failing_since: begun, cause: String::new() }
            })
            .collect();
        self.status.lock().unrestored.retain(|(claim, _)| is_resumed && left.iter().all(|it| it.claim != *claim));
        let mut failures: Vec<_> = self.status.lock().unrestored.iter().map(|(claim, _)| claim.clone()).collect();
        self.status.lock().stranded.retain(|it| failures.contains(&it.claim));
        self.status.lock().undecided.retain(|it| failures.contains(&it.claim));
        for round in 0.. {
            let due: Vec<_> = left.extract_if(.., |it| it.due <= Instant::now()).collect();
            for mut pending in due {
                let result = Box::pin(self.recover_one(&pending.claim, &census, gives_up, deadline)).await;
                let result =
                    result.and_then(|()| if gives_up { self.require_one_node(&pending.claim) } else { Ok(()) });
                self.attempts(&|| self.end_holds().boxed()).await?;
                pending.downloads += usize::from(self.has_downloaded.swap(false, Ordering::Relaxed));
                let (Err(failure), Ok(volume)) = (result, cluster.volume(&pending.claim)) else { continue };
                if matches!(failure, Failure::Refused(Refusal::NodeSilent { .. })) {
                    pending.failing_since = Instant::now();
                }
                if gives_up
                    && let Some(delay) = retry_delay(&failure, pending.downloads, pending.failing_since.elapsed())
                {
                    left.push(Pending { due: Instant::now() + delay, cause: failure.to_string(), ..pending });
                } else {
                    self.record_unrestored(&volume, &failure);
                    failures.push(pending.claim);
                }
            }
            self.status.lock().obstacle = obstacle(&left);
            if gives_up && round == 0 && !is_resumed {
                self.attempts(&|| self.replace_pods(&census).boxed()).await?;
            }
            self.record_pending(&left).await?;
            let Some(next) = left.iter().map(|pending| pending.due).min() else { break };
            self.progress(format!("Retrying: {}", obstacle(&left).unwrap_or_default()));
            tokio::time::sleep_until(next).await;
        }
        self.await_search().await?;
        if failures.is_empty() { Ok(()) } else { Err(Refusal::Unrecovered(failures).into()) }
    }

    /// Precedes the download, which may end the leader's term. The attempts of one round count once.
    pub async fn record_download(&self, claim: &Claim) -> Outcome {
        if !self.has_downloaded.load(Ordering::Relaxed) {
            self.status.lock().count_download(claim)?;
            self.has_downloaded.store(true, Ordering::Relaxed);
        }
        self.save().await
    }

    async fn record_pending(&self, left: &[Pending]) -> Outcome {
        if left.len() > PENDING_MAX {
            return Ok(());
        }
        let claims = left.iter().map(|pending| pending.claim.clone()).collect();
        let earlier = self.status.lock().pending.replace(claims);
        if earlier.is_some_and(|earlier| earlier.len() == left.len()) {
            return Ok(());
        }
        self.attempts(&|| self.save().boxed()).await
    }

    /// A node may return between the restores of two claims of a pod. Only an administrator can choose the side that counts.
    fn require_one_node(&self, claim: &Claim) -> Outcome {
        let volume = self.cluster.volume(claim)?;
        // Its node changes with a failover, and its backup must not be advised while it has a copy.
        if volume.filled_record().is_some() {
            return Ok(());
        }
        match self.followed_node(std::slice::from_ref(claim)) {
            Some(node) if node != volume.site.node && !volume.site.is_shared && !self.has_switched(&volume) => {
                Err(Refusal::LeftBehind { claim: claim.clone(), node }.into())
            }
            _ => Ok(()),
        }
    }

    /// The data of a claim that was deleted after the snapshot is newer than any backup. A moved volume has it on another node.
    /// So are copies that were made after the snapshot, and those that were still being filled at its time.
    async fn require_no_newer_data(&self, volume: &Volume, census: &Census) -> Outcome {
        let cluster = &self.cluster;
        let mut nodes = Vec::new();
        for node in cluster.node_names() {
            let is_silent = census.absent.contains(&node) && !cluster.is_ready(&node);
            if !is_silent && cluster.responds(&node).await {
                nodes.push(node);
            }
        }
        cluster.require_no_copy(volume, &nodes).await?;
        // Otherwise the images may be those of retired copies, which are stale.
        if volume.filled_record().is_none() {
            let is_image = |origin: &Origin| origin.is_image && origin.volume == volume.name();
            if let Some(Kept { node, .. }) = cluster.find_deleted(&nodes, &is_image).await? {
                return Err(Refusal::NewerCopy(node).into());
            }
        }
        match cluster.find_deleted(&nodes, &|origin| !origin.is_image && origin.volume == volume.name()).await? {
            Some(Kept { id, node, minutes }) => Err(Refusal::DeletedSince { id, node, minutes }.into()),
            None => Ok(()),
        }
    }

    fn record_lost_nodes(&self, census: &Census) {
        let cluster = &self.cluster;
        // A machine that has the name of one of the snapshot's nodes replaces that node, and no other.
        let is_peer = |node: &str| match (cluster.node(&cluster.situation.node), cluster.node(node)) {
            (Ok(own), Ok(other)) => have_coexisted(&own, &other),
            _ => false,
        };
        let mut lost = census.absent.clone();
        let mut status = self.status.lock();
        match &status.lost_nodes {
            Some(earlier) => lost.retain(|node| earlier.contains(node)),
            None => lost
                .retain(|node| census.gives_up_nodes || (census.former_servers == [node.as_str()] && !is_peer(node))),
        }
        status.lost_nodes = Some(lost);
    }

    fn record_unrestored(&self, volume: &Volume, failure: &Failure) {
        let data = self.whereabouts(failure);
        let state = if data.is_some() { "is not usable" } else { "has no data" };
        let claim = &volume.claim;
        self.result(format!("{claim} {state}: {failure}"));
        let mut status = self.status.lock();
        if status.unrestored.len() < UNRESTORED_MAX {
            status.unrestored.push((claim.clone(), volume.switched_by().map(str::to_owned)));
            let uid = volume.request.metadata.uid.clone();
            if let Failure::NoBackup(NoBackup::Doubtful { id, chosen, other, .. }) = failure
                && status.undecided.len() < UNDECIDED_MAX
            {
                let (backup, cause) =
                    (id.to_string(), format!("it is doubtful whether {chosen} is the right one: {other}"));
                status.undecided.push(Undecided { claim: claim.clone(), uid: uid.clone(), backup, cause });
            }
            status.stranded.extend(data.map(|data| Stranded { claim: claim.clone(), uid, data }));
        }
    }

    fn whereabouts(&self, failure: &Failure) -> Option<Whereabouts> {
        match failure {
            Failure::Refused(Refusal::LeftBehind { claim, .. }) => {
                let others = BTreeSet::from_iter(claims_of(&self.followed_volumes(std::slice::from_ref(claim))));
                Some(Whereabouts::LeftBehind { others: others.into_iter().collect() })
            }
            Failure::Refused(Refusal::DeletedSince { id, node, minutes }) => {
                let until = Timestamp::now().checked_add(Duration::from_secs(minutes * 60)).ok()?;
                Some(Whereabouts::Deleted { id: id.clone(), node: node.clone(), until })
            }
            _ => None,
        }
    }

    fn evidence(&self, node: &str, responds: bool, census: &Census) -> Evidence {
        let cluster = &self.cluster;
        let is_lost = self.status.lock().lost_nodes.iter().flatten().any(|lost| lost == node);
        Evidence {
            responds,
            is_deleted: cluster.nodes.get(&Key::new("", node)).is_none(),
            is_only_server: is_lost && !census.gives_up_nodes,
            is_given_up: is_lost && census.gives_up_nodes,
        }
    }

    async fn census(&self, is_new_machine: bool, wait: Duration, gives_up_nodes: bool) -> Census {
        let (cluster, begun) = (&self.cluster, Instant::now());
        let mut former_servers = cluster.node_names();
        former_servers.retain(|name| {
            *name != cluster.situation.node
                && cluster.nodes.get(&Key::new("", name)).is_some_and(|node| node.labels.get(SERVER_LABEL).is_some())
        });
        loop {
            let all = cluster.node_names();
            let responds =
                async |node: &String| !matches!(cluster.inspect(node, probe()).await, Err(Failure::Interrupted(_)));
            let responses = join_all(all.iter().map(responds)).await;
            let of = |wanted: bool| {
                all.iter().zip(&responses).filter(|(_, it)| **it == wanted).map(|(node, _)| node.clone()).collect()
            };
            let census =
                Census { present: of(true), absent: of(false), former_servers: former_servers.clone(), gives_up_nodes };
            let is_awaited = |node: &&String| {
                let is_replaced = is_new_machine && former_servers.contains(node);
                begun.elapsed() < if is_replaced { wait.min(SERVER_WAIT) } else { wait }
            };
            // A node responds before it reports, and until then its pods cannot be stopped or placed.
            let is_unseen = |name: &&String| {
                let status = cluster.node(name).ok().and_then(|node| node.status).unwrap_or_default();
                is_unseen_since_restore(
                    conditions::find(&status.conditions, "Ready").and_then(|it| it.reason.as_deref()),
                )
            };
            let unseen = census.present.iter().filter(is_unseen);
            let awaited: Vec<_> = census.absent.iter().chain(unseen).filter(is_awaited).collect();
            match awaited[..] {
                [] if census.present.iter().any(|node| cluster.is_ready(node)) => return census,
                [] => self.progress("Waiting for a node".to_owned()),
                _ => self.progress(format!(
                    "Waiting up to {} s for the nodes {}",
                    wait.as_secs(),
                    listed(awaited.iter().take(10))
                )),
            }
            sleep(INTERVAL).await;
        }
    }

    /// Without `gives_up`, a missing volume is sought until the `deadline`, since it may be on a node that the snapshot lacks.
    async fn recover_one(&self, claim: &Claim, census: &Census, gives_up: bool, deadline: Instant) -> Outcome {
        let (cluster, volume) = (&self.cluster, self.cluster.volume(claim)?);
        if volume.is_host {
            return Box::pin(self.recover_host(volume, census, gives_up)).await;
        }
        if let Some(record) = volume.filled_record()
            && Box::pin(self.may_have_copy(&volume, &record, census, gives_up)).await?
        {
            return Ok(());
        }
        let own = if volume.site.is_shared {
            cluster.any_node(&[&volume.site.node]).await?
        } else {
            volume.site.node.clone()
        };
        let is_present = match cluster.inspect(&own, volume.place()).await {
            // A node refuses to inspect the mount of copies that are lost.
            Err(_) if volume.filled_record().is_some() && cluster.responds(&own).await => true,
            Ok(found) if found.exists => return Ok(()),
            Ok(_) => true,
            Err(failure) if census.present.contains(&own) && cluster.has_node(&own) => return Err(failure),
            Err(_) => false,
        };
        // Its import has ended since the snapshot, and the replication controller goes on with the copies.
        if is_present
            && let Some(record) = volume.record().filter(|record| record.seed.is_some())
            && Box::pin(self.may_have_copy(&volume, &record, census, gives_up)).await?
        {
            return Ok(());
        }
        let seek = || {
            async move {
                let _reservation = self.reserve(std::slice::from_ref(claim)).await;
                let mut nodes = Vec::new();
                for node in cluster.node_names() {
                    // The volume's own node, if it has just returned, must not pass for the target of a move.
                    let may_have_returned = cluster.is_ready(&node) && node != cluster.volume(claim)?.site.node;
                    if !census.absent.contains(&node) || (may_have_returned && cluster.responds(&node).await) {
                        nodes.push(node);
                    }
                }
                self.follow_move(claim, &nodes, false).await
            }
            .boxed()
        };
        while !self.has_switched(&cluster.volume(claim)?) && !self.attempts(&seek).await? {
            if gives_up {
                let Some(loss) = self.evidence(&own, is_present, census).loss() else {
                    return Err(Refusal::NodeSilent { node: own }.into());
                };
                Box::pin(self.require_no_newer_data(&volume, census)).await?;
                self.result(format!("{claim} needs its backup, because {loss}"));
                return Box::pin(self.restore_lost(claim, is_present.then_some(own))).await;
            }
            if !is_present {
                self.result(format!("{claim} stays on node {own}, which does not respond"));
                break;
            }
            if Instant::now() >= deadline {
                Box::pin(self.require_no_newer_data(&volume, census)).await?;
                return Err(Failure::Refused(Refusal::FolderMissing { claim: claim.clone(), node: own }));
            }
            self.progress(format!("Waiting for a node that has {claim}"));
            sleep(INTERVAL).await;
        }
        Ok(())
    }

    /// Whether the volume is left to its copies. With `gives_up`, it fails while a node that may have one is merely silent.
    async fn may_have_copy(&self, volume: &Volume, record: &Record, census: &Census, gives_up: bool) -> Outcome<bool> {
        let mut silent = None;
        for replica in replicas(record) {
            let node = &replica.node;
            match self.cluster.has_copy(volume.name(), replica).await {
                Ok(true) if gives_up && replicas(record).any(|it| !census.present.contains(&it.node)) => {
                    let claim = &volume.claim;
                    self.result(format!(
                        "{claim} has a copy on node {node}; `coracle status` says if it needs a decision"
                    ));
                    return Ok(true);
                }
                Ok(true) => return Ok(true),
                Ok(false) => {}
                // A node that responds to other requests is not lost, whatever was declared.
                Err(failure) if self.cluster.responds(node).await => return Err(failure),
                Err(_) if gives_up && self.evidence(node, false, census).loss().is_some() => {}
                Err(_) => silent = Some(node.clone()),
            }
        }
        match silent {
            Some(node) if gives_up => Err(Refusal::NodeSilent { node }.into()),
            Some(node) => {
                self.result(format!("{} stays on node {node}, which does not respond", volume.claim));
                Ok(true)
            }
            None => Ok(false),
        }
    }

    /// Restores a `local` or `hostPath` volume only into a folder without files.
    async fn recover_host(&self, mut volume: Volume, census: &Census, gives_up: bool) -> Outcome {
        let (cluster, claim, own) = (&self.cluster, volume.claim.clone(), volume.site.node.clone());
        if !cluster.responds(&own).await {
            if !gives_up {
                self.result(format!("{claim} stays on node {own}, which does not respond"));
                return Ok(());
            }
            if self.evidence(&own, false, census).loss().is_none() {
                return Err(Refusal::NodeSilent { node: own }.into());
            }
            if volume.is_pinned_host() {
                return Err(Refusal::HostLost { claim, node: own }.into());
            }
            // Nothing draws its pods to a node, so the data goes where they are.
            let claims = std::slice::from_ref(&claim);
            let used =
                cluster.users(claims).into_iter().filter_map(|user| user.object.node.as_deref().map(str::to_owned));
            let near: Vec<_> = self.followed_node(claims).into_iter().chain(used).collect();
            let node = cluster.any_node(&Vec::from_iter(near.iter().map(String::as_str))).await?;
            volume = cluster.relocate(&volume, &node).await?;
        }
        let (node, was_seen) = (volume.site.node.clone(), volume.data_seen().is_some());
        let folder = cluster.examine(&volume).await?;
        match folder.contents {
            _ if self.has_switched(&volume) => Ok(()),
            // Without a recorded backup, the search lists any that exist.
            Contents::Files if gives_up && was_seen => {
                if volume.is_on_new_machine(&folder) {
                    self.attempts(&|| cluster.list_unrestored(&volume, &folder).boxed()).await?;
                    self.result(format!(
                        "{claim} was not restored, because node {node} has files in {}",
                        volume.path()
                    ));
                }
                Ok(())
            }
            Contents::Files => {
                self.result(format!(
                    "{claim} keeps the files that node {node} has in {}; if they are not its data, run \
                     `coracle volume restore {claim}` before its next backup",
                    volume.path()
                ));
                Ok(())
            }
            Contents::Empty if was_seen => Ok(()),
            _ if !gives_up && !was_seen => Ok(()),
            _ if !gives_up => Err(Refusal::NoHostData { claim, node, path: volume.path() }.into()),
            _ => match Box::pin(self.restore_newest(&claim, node)).await {
                // The snapshot may be older than its first backup, or it has never had data.
                Err(Failure::NoBackup(NoBackup::None(_))) if !was_seen => Ok(()),
                result => result,
            },
        }
    }

    /// On its `own` node, or where the other volumes of its pods are or can be.
    async fn restore_lost(&self, claim: &Claim, own: Option<String>) -> Outcome {
        let cluster = &self.cluster;
        let group = claims_of(&cluster.group(claim, Tie::Node, &|_| true)?);
        // An operator may create pods without a template, so the volumes of a lost node stay together.
        let lost = cluster.volume(claim)?.site.node;
        let is_from_there =
            |other: &Volume| self.has_switched(other) && other.former_copies().iter().any(|copy| copy.node == lost);
        let mut successor = cluster.all_volumes().find(is_from_there).map(|other| other.site.node);
        if let Some(node) = successor.clone()
            && !matches!(cluster.obstacle(&group, &node).await, Ok(None))
        {
            successor = None;
        }
        let node = match own.or_else(|| self.followed_node(&group)).or(successor) {
            Some(node) => node,
            None => match cluster.choose_node(&group, "").await? {
                Some(node) => node,
                None => cluster.any_node(&[]).await?,
            },
        };
        Box::pin(self.restore_newest(claim, node)).await
    }

    async fn restore_newest(&self, claim: &Claim, node: String) -> Outcome {
        // The newest backup may be that of a later claim of this name, which the search must not list afterwards.
        self.await_search().await?;
        let (cluster, source) = (&self.cluster, Source::Backup(Choice::Newest));
        self.restore(
            &Restore { claims: vec![claim.clone()], source, node: Some(node), new_claim: None, force: true },
            true,
        )
        .await?;
        // The former copies that the snapshot knows may have been lost with their disk.
        let _reservation = self.reserve(std::slice::from_ref(claim)).await;
        let volume = cluster.volume(claim)?;
        self.attempts(&|| cluster.tidy(volume.name(), Scope::Verify).boxed()).await.map(drop)
    }

    /// Finds a volume that was moved after the snapshot; the caller has reserved it. Unless an administrator `has_named` the node,
    /// only a folder counts that has the uid in its name and was not outdated already.
    pub async fn follow_move(&self, claim: &Claim, nodes: &[String], has_named: bool) -> Outcome<bool> {
        let (cluster, claims) = (&self.cluster, std::slice::from_ref(claim));
        let volume = cluster.volume(claim)?;
        // A replicated volume may have been converted back.
        let is_mount = volume.filled_record().is_some();
        if volume.site.is_shared || !(has_named || is_mount || volume.site.folder.contains(volume.name())) {
            return Ok(false);
        }
        let exported = (0..EXPORT_FOLDERS).map(|number| own_folder(&volume.object, number));
        let folders = if is_mount { exported.collect() } else { vec![volume.site.folder.clone()] };
        let mut found = Vec::new();
        for node in nodes {
            let new = match Site::new(&cluster.api, &volume.request, &cluster.class(&volume.request), node).await {
                Err(ReconcileError::NotYet(_)) => continue,
                site => site?,
            };
            for site in folders.iter().map(|folder| Site { folder: folder.clone(), ..new.clone() }) {
                if cluster.inspect(node, place(&site)).await?.exists {
                    found.push((node, site));
                }
            }
        }
        let former = volume.former_copies();
        let lies_at = |copy: &FormerCopy, site: &Site| {
            copy.node == site.node && copy.folder.as_ref().is_some_and(|folder| !is_mount || *folder == site.folder)
        };
        // An export avoids the folders of former copies, so one that the snapshot does not list is newer than those.
        let is_unlisted = |(_, site): &(&String, Site)| !former.iter().any(|copy| lies_at(copy, site));
        if is_mount && found.iter().any(is_unlisted) {
            found.retain(is_unlisted);
        }
        let is_outdated =
            |copy: &FormerCopy| copy.expires != Some(copy.since) && found.iter().any(|(_, site)| lies_at(copy, site));
        if let Some(FormerCopy { node, .. }) = former.into_iter().find(|copy| is_outdated(copy) && !has_named) {
            return Err(Failure::Refused(Refusal::OutdatedCopy { claim: claim.clone(), node }));
        }
        let (node, site) = match &found[..] {
            [] => return Ok(false),
            [one] => one,
            _ => {
                return Err(Failure::Refused(Refusal::SeveralCopies(
                    found.iter().map(|(node, _)| String::clone(node)).collect(),
                )));
            }
        };
        if is_mount {
            // The folder may be that of an export which was withdrawn.
            cluster.require_no_copy(&volume, nodes).await?;
        }
        let target = if volume.record().is_some() {
            Target { site: site.clone(), path: cluster.inspect(node, place(site)).await?.path, is_in_place: false }
        } else {
            self.target(&volume, node, Some(&site.base)).await?
        };
        let old = &volume.site.node;
        self.hold(claims).await?;
        let is_lost = cluster.is_silent(old).await;
        cluster.stop(claims, is_lost.then_some(old), &|user| user.object.node.as_deref() == Some(node)).await?;
        Box::pin(self.switch(&volume, &target, &Content::Found)).await?;
        self.result(format!("{claim} was found on node {node}"));
        Ok(true)
    }

    /// While most nodes are lost, the node controller evicts nothing. Pods that must run at most once stay, unless on a server.
    async fn replace_pods(&self, census: &Census) -> Outcome {
        let (cluster, begun) = (&self.cluster, Instant::now());
        let mut left = BTreeSet::from_iter(&census.absent);
        while let Some(&node) = left.iter().find(|node| !cluster.is_ready(node)).or(left.first()) {
            if cluster.is_ready(node) && begun.elapsed() < NOT_READY_TIMEOUT && !cluster.responds(node).await {
                self.progress(format!("Waiting to replace the pods of node {node}"));
                sleep(INTERVAL).await;
                continue;
            }
            left.remove(node);
            let is_server =
                cluster.nodes.get(&Key::new("", node)).is_some_and(|node| node.labels.get(SERVER_LABEL).is_some());
            let pods: Vec<_> = cluster.pods.read().on_node(node).cloned().collect();
            let is_lost = cluster.is_silent(node).await;
            let may_run = self.evidence(node, false, census).loss().is_none();
            for pod in pods.iter().filter(|pod| is_lost && !pod.is_finished()) {
                // It may still be writing to its volume.
                if may_run && pod.mentions("claimName") {
                    continue;
                }
                if pod.controller().is_some_and(|owner| {
                    owner.kind == "ReplicaSet" || (is_server && !may_run && owner.kind == "StatefulSet")
                }) {
                    cluster.delete_pod(&pod.key, &pod.uid, 0).await?;
                }
            }
        }
        Ok(())
    }
}

/// The first causes, each with its first claims.
fn obstacle(left: &[Pending]) -> Option<String> {
    let causes: BTreeSet<&str> = left.iter().map(|pending| pending.cause.as_str()).collect();
    let describe = |cause: &str| {
        let claims: BTreeSet<_> = left.iter().filter(|it| it.cause == cause).map(|it| &it.claim).collect();
        format!("{}: {cause}", listed(claims.iter().take(5)))
    };
    causes.into_iter().take(3).map(describe).reduce(|all, next| format!("{all}; {next}"))
}
