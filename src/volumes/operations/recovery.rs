//! After a snapshot was restored: finds each volume where it is now, or restores it from its backup.
//!
//! Only a restore on a new machine is the administrator's word to fall back to backups. Otherwise a missing volume is reported.

use std::collections::BTreeSet;
use std::time::Duration;

use coracle_apimachinery::client::Key;
use coracle_controller_runtime::ReconcileError;
use coracle_controllers::local_path::Site;
use coracle_volume_types::Place;
use futures::FutureExt;
use futures::future::join_all;
use tokio::time::{Instant, sleep};

use crate::cluster::{Failure, Outcome, listed};
use crate::former::Scope;
use crate::node::probe;
use crate::pods::{Tie, claims_of};
use crate::record::{Choice, Claim, Restore, Source};
use crate::refusal::Refusal;
use crate::run::{INTERVAL, Run};
use crate::switch::Content;
use crate::volume::{FormerCopy, Volume};

const SERVER_LABEL: &str = "node-role.kubernetes.io/control-plane";
/// On a new machine, former servers are lost unless they respond within this time.
const SERVER_WAIT: Duration = Duration::from_secs(10);
/// Until a lost node is NotReady and gets no new pods.
const NOT_READY_TIMEOUT: Duration = Duration::from_secs(300);
/// Claims that a status records.
const UNRESTORED_MAX: usize = 500;
const RETRY_DELAY: Duration = Duration::from_secs(30);

const RETRY_TIMEOUT: Duration = Duration::from_secs(6 * 3600);

/// The nodes once they had their time to return.
struct Census {
    present: Vec<String>,
    absent: Vec<String>,
}

impl Run {
    pub async fn recover(&self, is_new_machine: bool, wait: Duration) -> Outcome {
        let cluster = &self.cluster;
        let has_repository = cluster.settings.is_enabled() || cluster.stored_access().await?.is_some();
        let (deadline, census) = (Instant::now() + wait, self.census(is_new_machine, wait).await);
        let (gives_up, begun, mut failures) = (is_new_machine && has_repository, Instant::now(), Vec::new());
        let mut left = claims_of(&cluster.all_volumes());
        self.status.lock().unrestored.clear();
        for round in 0.. {
            let mut cause = None;
            for claim in std::mem::take(&mut left) {
                let result = Box::pin(self.recover_one(&claim, &census, gives_up, deadline)).await;
                self.attempts(&|| self.end_holds().boxed()).await?;
                match result {
                    Ok(()) => {}
                    Err(_) if cluster.volume(&claim).is_err() => {}
                    // On a new machine, the network, the image or the share may not be there yet.
                    Err(failure)
                        if gives_up && !matches!(failure, Failure::NoBackup(_)) && begun.elapsed() < RETRY_TIMEOUT =>
                    {
                        cause = Some(format!("{claim}: {failure}"));
                        left.push(claim);
                    }
                    Err(failure) => {
                        self.result(format!("{claim} has no data: {failure}"));
                        let last =
                            cluster.volume(&claim).ok().and_then(|volume| volume.switched_by().map(str::to_owned));
                        self.status
                            .lock()
                            .unrestored
                            .extend((failures.len() < UNRESTORED_MAX).then(|| (claim.clone(), last)));
                        failures.push(claim);
                    }
                }
            }
            if gives_up && round == 0 {
                self.attempts(&|| self.replace_pods(&census.absent).boxed()).await?;
            }
            self.status.lock().obstacle.clone_from(&cause);
            let Some(cause) = cause else { break };
            self.progress(format!("Retrying: {cause}"));
            sleep(RETRY_DELAY).await;
        }
        match failures.len() {
            0 => Ok(()),
            _ => Err(Failure::Refused(Refusal::Unrecovered(failures))),
        }
    }

    async fn census(&self, is_new_machine: bool, wait: Duration) -> Census {
        let (cluster, begun) = (&self.cluster, Instant::now());
        loop {
            let all = cluster.node_names();
            let responds =
                async |node: &String| !matches!(cluster.inspect(node, probe()).await, Err(Failure::Interrupted(_)));
            let responses = join_all(all.iter().map(responds)).await;
            let of = |wanted: bool| {
                all.iter().zip(&responses).filter(|(_, it)| **it == wanted).map(|(node, _)| node.clone()).collect()
            };
            let census = Census { present: of(true), absent: of(false) };
            let is_awaited = |node: &&String| {
                let is_server =
                    cluster.nodes.get(&Key::new("", node)).is_some_and(|node| node.labels.get(SERVER_LABEL).is_some());
                let is_replaced = is_new_machine && is_server && **node != cluster.situation.node;
                begun.elapsed() < if is_replaced { wait.min(SERVER_WAIT) } else { wait }
            };
            let awaited: Vec<_> = census.absent.iter().filter(is_awaited).collect();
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
        let own = if volume.site.is_shared {
            cluster.any_node(&[&volume.site.node]).await?
        } else {
            volume.site.node.clone()
        };
        let is_present = match cluster.inspect(&own, volume.place()).await {
            Ok(found) if found.exists => return Ok(()),
            Ok(_) => true,
            Err(Failure::OldNode(_)) => return Ok(()),
            Err(failure) if census.present.contains(&own) => return Err(failure),
            Err(_) => false,
        };
        let seek = || {
            async move {
                let _reservation = self.reserve(std::slice::from_ref(claim)).await;
                let mut nodes = cluster.node_names();
                nodes.retain(|node| !census.absent.contains(node));
                self.follow_move(claim, &nodes, false).await
            }
            .boxed()
        };
        while !self.has_switched(&cluster.volume(claim)?) && !self.attempts(&seek).await? {
            if gives_up {
                return Box::pin(self.restore_lost(claim, is_present.then_some(own))).await;
            }
            if !is_present {
                self.result(format!("{claim} stays on node {own}, which does not respond"));
                break;
            }
            if Instant::now() >= deadline {
                return Err(Failure::Refused(Refusal::FolderMissing { claim: claim.clone(), node: own }));
            }
            self.progress(format!("Waiting for a node that has {claim}"));
            sleep(INTERVAL).await;
        }
        Ok(())
    }

    /// On its `own` node, or where the other volumes of its pods are or can be.
    async fn restore_lost(&self, claim: &Claim, own: Option<String>) -> Outcome {
        let cluster = &self.cluster;
        let group = claims_of(&cluster.group(claim, Tie::Node, &|_| true)?);
        // An operator may create pods without a template, so the volumes of a lost node stay together.
        let lost = cluster.volume(claim)?.site.node;
        let is_from_there =
            |other: &Volume| self.has_switched(other) && other.former_copies().iter().any(|copy| copy.node == lost);
        let mut successor = cluster.all_volumes().into_iter().find(is_from_there).map(|other| other.site.node);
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
        let source = Source::Backup(Choice::Newest);
        self.restore(
            &Restore { claims: vec![claim.clone()], source, node: Some(node), new_claim: None, force: true },
            true,
        )
        .await?;
        // The former copies that the snapshot knows may have been lost with their disk.
        let _reservation = self.reserve(std::slice::from_ref(claim)).await;
        cluster.tidy(cluster.volume(claim)?.name(), Scope::Verify).await.map(drop)
    }

    /// Finds a volume that was moved after the snapshot; the caller has reserved it. Unless an administrator `has_named` the node,
    /// only a folder counts that has the uid in its name and was not outdated already.
    pub async fn follow_move(&self, claim: &Claim, nodes: &[String], has_named: bool) -> Outcome<bool> {
        let (cluster, claims) = (&self.cluster, std::slice::from_ref(claim));
        let volume = cluster.volume(claim)?;
        if volume.site.is_shared || !(has_named || volume.site.folder.contains(volume.name())) {
            return Ok(false);
        }
        let mut found = Vec::new();
        for node in nodes {
            let base = match Site::new(&cluster.api, &volume.request, &cluster.class(&volume.request), node).await {
                Err(ReconcileError::NotYet(_)) => continue,
                site => site?.base,
            };
            match cluster.inspect(node, Place { base: base.clone(), folder: volume.site.folder.clone() }).await {
                Err(Failure::OldNode(_)) => {}
                inspected => found.extend(inspected?.exists.then_some((node, base))),
            }
        }
        let is_outdated = |copy: &FormerCopy| {
            copy.folder.is_some()
                && copy.expires != Some(copy.since)
                && found.iter().any(|(node, _)| **node == copy.node)
        };
        if let Some(FormerCopy { node, .. }) =
            volume.former_copies().into_iter().find(|copy| is_outdated(copy) && !has_named)
        {
            return Err(Failure::Refused(Refusal::OutdatedCopy { claim: claim.clone(), node }));
        }
        let (node, base) = match &found[..] {
            [] => return Ok(false),
            [one] => one,
            _ => {
                return Err(Failure::Refused(Refusal::SeveralCopies(
                    found.iter().map(|(node, _)| String::clone(node)).collect(),
                )));
            }
        };
        let (target, old) = (self.target(&volume, node, Some(base)).await?, &volume.site.node);
        self.hold(claims).await?;
        let is_lost = !cluster.responds(old).await;
        cluster.stop(claims, is_lost.then_some(old), &|user| user.object.node.as_deref() == Some(node)).await?;
        Box::pin(self.switch(&volume, &target, &Content::Found)).await?;
        self.result(format!("{claim} was found on node {node}"));
        Ok(true)
    }

    /// While most nodes are lost, the node controller evicts nothing. Pods that must run at most once stay, unless on a server.
    async fn replace_pods(&self, lost: &[String]) -> Outcome {
        let (cluster, begun) = (&self.cluster, Instant::now());
        let mut left = BTreeSet::from_iter(lost);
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
            let is_lost = !cluster.responds(node).await;
            for pod in pods.iter().filter(|pod| is_lost && !pod.is_finished()) {
                if pod
                    .controller()
                    .is_some_and(|owner| owner.kind == "ReplicaSet" || (is_server && owner.kind == "StatefulSet"))
                {
                    cluster.delete_pod(&pod.key, &pod.uid, 0).await?;
                }
            }
        }
        Ok(())
    }
}
